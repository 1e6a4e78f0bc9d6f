//! ListOffsets and OffsetForLeaderEpoch.

use std::collections::BTreeSet;
use std::sync::Arc;

use triune_transport::GroupId;

use super::audit_topic::AuditTopic;
use super::errors::{Kind, Rejection, Results, all_rejected, each, lookup_name, merge};
use super::fetch::{READ_COMMITTED, check_epoch};
use super::metrics::KafkaMetrics;
use super::offsets_topic::OffsetsTopic;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use super::{LEADER_WAIT_MAX, Shared};
use crate::store::requests;
use crate::tasks::reads::finish;
use crate::wire::{
    EpochEndOffset, ErrorCode, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopic, ListOffsetsTopicResponse, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderTopicResult,
};
use crate::{FoundOffset, OFFSETS_TOPIC, OffsetQuery, OffsetTarget};

/// Looks up offsets in partitions and in the views.
#[derive(Debug)]
pub(super) struct ListOffsetsHandler {
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    offsets_topic: OffsetsTopic,
    audit_topic: AuditTopic,
}

/// Kafka's `isolation.level`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IsolationLevel {
    /// A partition ends at its high watermark.
    ReadUncommitted,
    /// A partition ends at its last stable offset.
    ReadCommitted,
}

impl IsolationLevel {
    const fn from_wire(level: i8) -> Self {
        if level == READ_COMMITTED { Self::ReadCommitted } else { Self::ReadUncommitted }
    }
}

impl ListOffsetsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            offsets_topic: OffsetsTopic::new(shared),
            audit_topic: AuditTopic::new(shared),
        }
    }

    pub(super) async fn list_offsets(
        &self,
        permissions: &Permissions,
        request: ListOffsetsRequest,
    ) -> ListOffsetsResponse {
        let mut queries = Vec::new();
        let mut checks = Vec::new();
        let mut seen = BTreeSet::new();
        for topic in &request.topics {
            if let Err(code) = permissions.topic(AclOperation::Describe, &topic.name) {
                checks.resize(checks.len() + topic.partitions.len(), Err(code.into()));
                continue;
            }
            let name = lookup_name(&topic.name);
            for wanted in &topic.partitions {
                // A search by time may read 1 MiB, so a request must not repeat it.
                if !name.is_empty() && !seen.insert((name, wanted.partition_index)) {
                    checks.push(Err(ErrorCode::INVALID_REQUEST.into()));
                    continue;
                }
                match check_epoch(wanted.current_leader_epoch).and(target(wanted.timestamp)) {
                    Ok(target) => {
                        queries.push(OffsetQuery { topic: name.into(), partition: wanted.partition_index, target });
                        checks.push(Ok(()));
                    }
                    Err(rejection) => checks.push(Err(rejection)),
                }
            }
        }

        // The queue does not know the views, so its results for those are replaced.
        let of_view = queries.iter().enumerate().filter(|(_, query)| crate::names::is_view(&query.topic));
        let of_view: Vec<_> = of_view.map(|(place, query)| (place, query.clone())).collect();
        let find = |group, queries| {
            find_offsets(&self.router, group, queries, IsolationLevel::from_wire(request.isolation_level))
        };
        let mut found = self.router.scatter(queries, |it| (&it.topic, it.partition), find).await;
        for (place, OffsetQuery { topic, partition, target }) in of_view {
            *found.get_mut(place).expect("each query has a result") = if topic == OFFSETS_TOPIC {
                self.offsets_topic.find_commit(permissions, partition, target).await
            } else {
                self.audit_topic.find_audit_entry(partition, target).await
            };
        }

        let mut results = merge(checks, found);
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
                let mut response =
                    ListOffsetsPartitionResponse { partition_index: wanted.partition_index, ..Default::default() };
                match result {
                    Ok(FoundOffset { offset, timestamp_ms }) => {
                        response.offset = offset;
                        response.timestamp = timestamp_ms;
                        response.leader_epoch = if offset < 0 { -1 } else { 0 };
                    }
                    Err(rejection) => response.error_code = self.metrics.count(rejection.code),
                }
                response
            });
            ListOffsetsTopicResponse { partitions: partitions.collect(), name: topic.name }
        });
        ListOffsetsResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    /// Serves OffsetForLeaderEpoch. All records have epoch 0, which ends at the high watermark. As in Kafka, an unknown
    /// epoch has no end.
    pub(super) async fn epoch_ends(
        &self,
        permissions: &Permissions,
        request: OffsetForLeaderEpochRequest,
    ) -> OffsetForLeaderEpochResponse {
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|wanted| ListOffsetsPartition {
                partition_index: wanted.partition,
                current_leader_epoch: wanted.current_leader_epoch,
                timestamp: END,
            });
            let partitions = partitions.collect();
            ListOffsetsTopic { name: topic.topic.clone(), partitions }
        });
        let ends =
            self.list_offsets(permissions, ListOffsetsRequest { topics: topics.collect(), ..Default::default() }).await;

        let topics = request.topics.into_iter().zip(ends.topics).map(|(topic, ends)| {
            let partitions = topic.partitions.iter().zip(ends.partitions).map(|(wanted, end)| {
                let is_known = wanted.leader_epoch == 0 && end.error_code == ErrorCode::NONE;
                let (leader_epoch, end_offset) = if is_known { (0, end.offset) } else { (-1, -1) };
                EpochEndOffset { error_code: end.error_code, partition: wanted.partition, leader_epoch, end_offset }
            });
            OffsetForLeaderTopicResult { partitions: partitions.collect(), topic: topic.topic }
        });
        OffsetForLeaderEpochResponse { throttle_time_ms: 0, topics: topics.collect() }
    }
}

/// Looks up offsets in `group`.
pub(super) async fn find_offsets(
    router: &Router,
    group: GroupId,
    mut queries: Vec<OffsetQuery>,
    isolation: IsolationLevel,
) -> Results<FoundOffset> {
    let count = queries.len();
    if isolation == IsolationLevel::ReadCommitted {
        // The same read also gets each partition's end, as a second query.
        queries.extend_from_within(..);
        for query in queries.iter_mut().skip(count) {
            query.target = OffsetTarget::LastStable;
        }
    }
    let call = requests::list_offsets(queries).linearizable();
    let mut found = match router.call_in(group, call, LEADER_WAIT_MAX).await {
        Ok(plan) => each(finish(plan).await),
        Err(error) => all_rejected(count, &error, Kind::Read),
    };
    // An offset at or after the end becomes the end, or "not found" if it belongs to a record.
    let ends = found.split_off(count);
    for (end, found) in ends.into_iter().zip(&mut found) {
        if let (Ok(end), Ok(found)) = (end, found)
            && found.offset >= end.offset
        {
            *found = if found.timestamp_ms == -1 { end } else { FoundOffset { offset: -1, timestamp_ms: -1 } };
        }
    }
    found
}

/// Decodes the timestamp of ListOffsets, whose negative values name special offsets.
fn target(timestamp: i64) -> Result<OffsetTarget, Rejection> {
    match timestamp {
        0.. => Ok(OffsetTarget::Time(timestamp)),
        -1 => Ok(OffsetTarget::Latest),
        -2 => Ok(OffsetTarget::Earliest),
        -3 => Ok(OffsetTarget::MaxTimestamp),
        -4 => Ok(OffsetTarget::EarliestLocal),
        -5 => Ok(OffsetTarget::LatestTiered),
        -6 => Ok(OffsetTarget::EarliestPending),
        _ => Err(ErrorCode::UNSUPPORTED_VERSION.into()),
    }
}

/// The timestamp with which ListOffsets asks for the high watermark.
const END: i64 = -1;
