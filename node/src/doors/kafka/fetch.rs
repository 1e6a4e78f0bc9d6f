//! Fetch and ListOffsets.
//!
//! Fetch reads the local replica: everything in it is committed, so lag only delays records. There are no fetch
//! sessions, and both isolation levels see the same records.

use std::collections::BTreeSet;
use std::time::Duration;

use triune_mq::wire::{
    ErrorCode, FetchPartitionResponse, FetchRequest, FetchResponse, FetchableTopicResponse,
    ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse, Records,
};
use triune_mq::{Fetch, FetchPartition, Fetched, FoundOffset, OffsetQuery, OffsetTarget};
use triune_transport::Nanos;

use super::errors::{Kind, Rejection, Results, all_refused, each, lookup_name, merge};
use super::{KafkaDoor, unexpected};
use crate::doors::segments::finish;
use crate::member::api::Refusal;
use crate::member::stores::mq::{Answer, Query};

impl KafkaDoor {
    pub(super) async fn fetch(&self, request: FetchRequest) -> FetchResponse {
        if request.session_epoch > 0 {
            let error_code = self.metrics.count(ErrorCode::FETCH_SESSION_ID_NOT_FOUND);
            return FetchResponse { error_code, ..Default::default() };
        }
        let results = self.fetch_partitions(&request).await;
        self.fetch_response(request, results.into_iter())
    }

    /// Tells the client to refresh what it knows about the cluster.
    pub(super) async fn refuse_fetch(&self, request: FetchRequest) -> FetchResponse {
        tokio::time::sleep(ERROR_DELAY).await;
        self.fetch_response(request, std::iter::repeat(Err(ErrorCode::NOT_LEADER_OR_FOLLOWER.into())))
    }

    pub(super) async fn list_offsets(&self, request: ListOffsetsRequest) -> ListOffsetsResponse {
        let (mut queries, mut checks, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for topic in &request.topics {
            let name = lookup_name(&topic.name);
            for wanted in &topic.partitions {
                // A search by time may read 1 MiB, so a request must not repeat it.
                if !name.is_empty() && !seen.insert((name, wanted.partition_index)) {
                    checks.push(Err(ErrorCode::INVALID_REQUEST.into()));
                    continue;
                }
                let query = |target| OffsetQuery { topic: name.into(), partition: wanted.partition_index, target };
                checks.push(target(wanted.timestamp).map(|target| queries.push(query(target))));
            }
        }
        let found = match self.read(Query::Offsets(queries)).await {
            Ok(Answer::Offsets(plan)) => each(finish(plan).await),
            Ok(other) => unexpected(&other),
            Err(refusal) => all_refused(checks.len(), &refusal, Kind::Read),
        };
        let mut results = merge(checks, found);
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
                let mut response =
                    ListOffsetsPartitionResponse { partition_index: wanted.partition_index, ..Default::default() };
                match result {
                    Ok(FoundOffset { offset, timestamp_ms }) => {
                        (response.offset, response.timestamp) = (offset, timestamp_ms)
                    }
                    Err(rejection) => response.error_code = self.metrics.count(rejection.code),
                }
                response
            });
            ListOffsetsTopicResponse { partitions: partitions.collect(), name: topic.name }
        });
        ListOffsetsResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    async fn fetch_partitions(&self, request: &FetchRequest) -> Results<Fetched> {
        let fetch = to_fetch(request);
        let count = fetch.partitions.len();
        let mut results = finished(count, self.read_local(Query::Fetch(fetch)).await).await;
        if results.iter().any(Result::is_err) {
            // This replica may lag behind the one that the client used before. A wrong OFFSET_OUT_OF_RANGE would make
            // the client reset its position, and skip or repeat records.
            let fetch = Fetch { wait: Nanos::ZERO, ..to_fetch(request) };
            results = finished(count, self.read(Query::Fetch(fetch)).await).await;
        }
        if results.iter().flatten().all(|fetched| fetched.records.is_empty()) {
            if self.is_cut_off() {
                results = all_refused(count, &Refusal::NoLeader, Kind::Read);
            }
            if results.iter().any(Result::is_err) {
                tokio::time::sleep(ERROR_DELAY).await;
            }
        }
        results
    }

    fn fetch_response(
        &self,
        request: FetchRequest,
        mut results: impl Iterator<Item = Result<Fetched, Rejection>>,
    ) -> FetchResponse {
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut results);
            let partitions = partitions.map(|(wanted, result)| self.fetched(wanted.partition, result)).collect();
            FetchableTopicResponse { topic: topic.topic, partitions }
        });
        FetchResponse { responses: topics.collect(), ..Default::default() }
    }

    fn fetched(&self, partition_index: i32, result: Result<Fetched, Rejection>) -> FetchPartitionResponse {
        let blank = FetchPartitionResponse {
            partition_index,
            high_watermark: -1,
            aborted_transactions: Some(Vec::new()),
            ..Default::default()
        };
        match result {
            Ok(Fetched { high_watermark, log_start_offset, records }) => FetchPartitionResponse {
                high_watermark,
                last_stable_offset: high_watermark,
                log_start_offset,
                records: Records(records),
                ..blank
            },
            Err(rejection) => FetchPartitionResponse { error_code: self.metrics.count(rejection.code), ..blank },
        }
    }
}

fn to_fetch(request: &FetchRequest) -> Fetch {
    let unsigned = |number: i32| usize::try_from(number).unwrap_or(0);
    let partitions = request.topics.iter().flat_map(|topic| {
        let name = lookup_name(&topic.topic);
        topic.partitions.iter().map(move |wanted| FetchPartition {
            topic: name.into(),
            partition: wanted.partition,
            offset: wanted.fetch_offset,
            bytes_max: unsigned(wanted.partition_max_bytes),
        })
    });
    Fetch {
        partitions: partitions.collect(),
        bytes_min: unsigned(request.min_bytes),
        bytes_max: unsigned(request.max_bytes),
        wait: Nanos::from_millis(unsigned(request.max_wait_ms) as u64).min(WAIT_MAX.into()),
    }
}

async fn finished(count: usize, answer: Result<Answer, Refusal>) -> Results<Fetched> {
    match answer {
        Ok(Answer::Fetch(plan)) => each(finish(plan).await),
        Ok(other) => unexpected(&other),
        Err(refusal) => all_refused(count, &refusal, Kind::Read),
    }
}

fn target(timestamp: i64) -> Result<OffsetTarget, Rejection> {
    match timestamp {
        0.. => Ok(OffsetTarget::Time(timestamp)),
        -1 => Ok(OffsetTarget::Latest),
        -2 => Ok(OffsetTarget::Earliest),
        -3 => Ok(OffsetTarget::MaxTimestamp),
        _ => Err(ErrorCode::UNSUPPORTED_VERSION.into()),
    }
}

/// Consumers repeat a failed fetch at once.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// Bounds how long a consumer stays at a member that is cut off.
const WAIT_MAX: Duration = Duration::from_secs(300);
