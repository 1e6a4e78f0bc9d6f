//! Fetch and ListOffsets.
//!
//! Fetch reads the local replica: everything in it is committed, so lag only delays records. There are no fetch
//! sessions.
//!
//! 1. A large request waits for room in a shared budget, and then waits only briefly for records.
//! 2. A large response holds room in another budget until it is written. Without room, the response is made smaller, so
//!    a client that does not read holds up only the batches that exceed the default limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep_until};
use triune_member::api::{Call, FIRST_GROUP, Refusal};
use triune_transport::{GroupId, Nanos};

use super::errors::{Kind, Rejection, Results, all_refused, each, lookup_name, merge};
use super::rights::{Need, Rights};
use super::routing::{Part, in_request_order};
use super::{KafkaApi, LEADER_WAIT_MAX, unexpected};
use crate::store::{MqStore, Query, QueueReply, limits};
use crate::tasks::reads::{finish, finish_fetch};
use crate::wire::{
    AbortedTransaction, ErrorCode, FetchPartitionResponse, FetchRequest, FetchResponse, FetchableTopicResponse,
    ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse, Records,
};
use crate::{
    Aborted, BATCH_BYTES_DEFAULT, FETCH_BYTES_MAX, Fetch, FetchPartition, Fetched, FoundOffset, OffsetQuery,
    OffsetTarget,
};

impl KafkaApi {
    /// The caller keeps `room` until the response is written.
    pub(super) async fn fetch<'a>(
        &'a self,
        rights: &Rights,
        mut request: FetchRequest,
        room: &mut Option<SemaphorePermit<'a>>,
    ) -> FetchResponse {
        if request.session_epoch > 0 {
            let error_code = self.metrics.count(ErrorCode::FETCH_SESSION_ID_NOT_FOUND);
            return FetchResponse { error_code, ..Default::default() };
        }
        drop_repeats(&mut request);
        let denied: Vec<_> =
            request.topics.extract_if(.., |topic| rights.topic(Need::Read, &topic.topic).is_err()).collect();
        if request.topics.is_empty() && !denied.is_empty() {
            tokio::time::sleep(ERROR_DELAY).await;
        }
        // A consumer gets only the offsets of the partitions that it should read elsewhere.
        let nearer = self.nearer_brokers(&request).await;
        if nearer.iter().any(Option::is_some) {
            request.max_wait_ms = 0;
            request.max_bytes = if nearer.contains(&None) { request.max_bytes } else { 0 };
        }
        let bytes = memory_bytes(&request);
        let _request_room = if bytes > SMALL_BYTES_MAX {
            request.max_wait_ms = request.max_wait_ms.min(LARGE_WAIT_MS_MAX);
            let bytes = bytes.min(self.bridge.gauges().max(limits::FETCH_REQUEST_BYTES));
            self.fetch_requests.acquire_many(bytes as u32).await.ok()
        } else {
            None
        };
        let mut results = self.fetch_partitions(&request, room).await;
        if !self.reserve_after_read(results.iter().flatten().map(size).sum(), room) {
            // The consumer asks again.
            results.iter_mut().flatten().max_by_key(|fetched| size(fetched)).into_iter().for_each(drop_records);
            tokio::time::sleep(ERROR_DELAY).await;
        }
        request.topics.extend(denied);
        let denials = std::iter::repeat_with(|| Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED.into()));
        let mut response = self.fetch_response(request, results.into_iter().chain(denials));
        for (partition, broker) in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions).zip(nearer) {
            if let Some(broker) = broker.filter(|_| partition.error_code == ErrorCode::NONE) {
                (partition.preferred_read_replica, partition.records) = (broker, Records::default());
            }
        }
        response
    }

    /// A long poll must not deliver records that were written after its user lost the right to them.
    pub(super) fn without_revoked(&self, rights: &Rights, mut response: FetchResponse) -> FetchResponse {
        for topic in &mut response.responses {
            let Err(code) = rights.topic(Need::Read, &topic.topic) else { continue };
            for partition in topic.partitions.iter_mut().filter(|partition| partition.error_code != code) {
                *partition = self.fetched(partition.partition_index, Err(code.into()));
            }
        }
        response
    }

    /// Tells the client to refresh what it knows about the cluster.
    pub(super) async fn refuse_fetch(&self, request: FetchRequest) -> FetchResponse {
        tokio::time::sleep(ERROR_DELAY).await;
        self.fetch_response(request, std::iter::repeat(Err(ErrorCode::NOT_LEADER_OR_FOLLOWER.into())))
    }

    pub(super) async fn list_offsets(&self, rights: &Rights, request: ListOffsetsRequest) -> ListOffsetsResponse {
        let (mut queries, mut checks, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for topic in &request.topics {
            if let Err(code) = rights.topic(Need::Describe, &topic.name) {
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
                let query = |target| OffsetQuery { topic: name.into(), partition: wanted.partition_index, target };
                let target = check_epoch(wanted.current_leader_epoch).and(target(wanted.timestamp));
                checks.push(target.map(|target| queries.push(query(target))));
            }
        }
        let find = |group, queries| self.find_offsets(group, queries, request.isolation_level == READ_COMMITTED);
        let mut results = merge(checks, self.scatter(queries, |it| (&it.topic, it.partition), find).await);
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
                let mut response =
                    ListOffsetsPartitionResponse { partition_index: wanted.partition_index, ..Default::default() };
                match result {
                    Ok(FoundOffset { offset, timestamp_ms }) => {
                        (response.offset, response.timestamp) = (offset, timestamp_ms);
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

    /// With `read_committed`, a partition ends at its last stable offset.
    pub(super) async fn find_offsets(
        &self,
        group: GroupId,
        mut queries: Vec<OffsetQuery>,
        read_committed: bool,
    ) -> Results<FoundOffset> {
        let count = queries.len();
        if read_committed {
            queries.extend_from_within(..);
            queries.iter_mut().skip(count).for_each(|query| query.target = OffsetTarget::LastStable);
        }
        let mut found =
            match self.call_in(group, Call::read::<MqStore>(Query::Offsets(queries), true), LEADER_WAIT_MAX).await {
                Ok(QueueReply::Offsets(plan)) => each(finish(plan).await),
                Ok(other) => unexpected(&other),
                Err(refusal) => all_refused(count, &refusal, Kind::Read),
            };
        for (end, found) in found.split_off(count).into_iter().zip(&mut found) {
            if let (Ok(end), Ok(found)) = (end, found)
                && found.offset >= end.offset
            {
                *found = if found.timestamp_ms == -1 { end } else { FoundOffset { offset: -1, timestamp_ms: -1 } };
            }
        }
        found
    }

    /// Returns a voter in the consumer's rack for each partition, or nothing if this member is in it (KIP-392).
    async fn nearer_brokers(&self, request: &FetchRequest) -> Vec<Option<i32>> {
        let rack = request.rack_id.as_str();
        if rack.is_empty() || self.settings.rack.as_deref() == Some(rack) {
            return Vec::new();
        }
        let find = |group, items: Vec<_>| std::future::ready(vec![Ok(self.voter_in_rack(group, rack)); items.len()]);
        let found = Box::pin(self.scatter(to_fetch(request).partitions, |it| (&it.topic, it.partition), find)).await;
        found.into_iter().map(Result::unwrap_or_default).collect()
    }

    async fn fetch_partitions<'a>(
        &'a self,
        request: &FetchRequest,
        room: &mut Option<SemaphorePermit<'a>>,
    ) -> Results<Fetched> {
        let (fetch, began) = (to_fetch(request), Instant::now());
        let (mut results, cut_off) = if self.is_spread() {
            Box::pin(self.fetch_from_groups(fetch, room)).await
        } else {
            let results = self.fetch_in(FIRST_GROUP, fetch, || to_fetch(request), room).await;
            let cut_off = if self.is_cut_off() { (0..results.len()).collect() } else { Vec::new() };
            (results, cut_off)
        };
        if results.iter().any(may_be_lag) {
            self.confirm_errors(request, &mut results).await;
        }
        check_epochs(request, &mut results);
        for place in cut_off {
            let result = results.get_mut(place).expect("each place has a result");
            if result.as_ref().map_or(0, size) == 0 {
                *result = Err(Rejection::refused(&Refusal::NoLeader, Kind::Read));
            }
        }
        if !has_records(&results) && results.iter().any(Result::is_err) {
            sleep_until(began + ERROR_DELAY).await;
        }
        results
    }

    /// Adds to `room` what the records need. If there is none left, reads a smaller copy of the fetch, made by `again`.
    async fn fetch_in<'a>(
        &'a self,
        group: GroupId,
        fetch: Fetch,
        again: impl FnOnce() -> Fetch,
        room: &mut Option<SemaphorePermit<'a>>,
    ) -> Results<Fetched> {
        let count = fetch.partitions.len();
        let mut answer = self.plan(group, fetch).await;
        if let Ok(QueueReply::Fetch(plan)) = &answer
            && !self.reserve(plan.bytes_max(), room)
        {
            drop(answer);
            answer = self.plan(group, Fetch { bytes_max: SMALL_BYTES_MAX, wait: Nanos::ZERO, ..again() }).await;
        }
        finished(count, answer).await
    }

    /// Waits until any group has its share of the records, then lets the groups use up the request's limit in turn.
    /// Also returns the places of the partitions in whose groups this member is cut off.
    async fn fetch_from_groups<'a>(
        &'a self,
        mut fetch: Fetch,
        room: &mut Option<SemaphorePermit<'a>>,
    ) -> (Results<Fetched>, Vec<usize>) {
        let parts = self.split(std::mem::take(&mut fetch.partitions), |it| (&it.topic, it.partition)).await;
        fetch.bytes_min = fetch.bytes_min.div_ceil(parts.len().max(1));
        let hosted: Vec<_> = parts.iter().filter(|part| self.hosts(part.group)).collect();
        if hosted.len() < parts.len() {
            // The consumer must learn soon that it is at the wrong member. The other partitions use that time to wait.
            fetch.wait = fetch.wait.min(ERROR_DELAY.into());
        }
        let of = |part: &Part<FetchPartition>| Fetch { partitions: part.items.clone(), ..fetch.clone() };
        let cut_off =
            || Vec::from_iter(parts.iter().filter(|it| self.is_cut_off_in(it.group)).flat_map(|it| it.places.clone()));
        match parts.as_slice() {
            [only] => return (self.fetch_in(only.group, of(only), || of(only), room).await, cut_off()),
            _ if hosted.is_empty() => {}
            _ => drop(select_all(hosted.iter().map(|part| Box::pin(self.plan(part.group, of(part))))).await),
        }
        let (mut bytes_max, mut used, mut all) =
            (fetch.bytes_max.min(FETCH_BYTES_MAX), 0, Vec::<Results<Fetched>>::new());
        let mut first_served = usize::MAX;
        for part in &parts {
            let rest =
                |bytes_max: usize| Fetch { bytes_max: bytes_max.saturating_sub(used), wait: Nanos::ZERO, ..of(part) };
            let mut answer = self.plan(part.group, rest(bytes_max)).await;
            if let Ok(QueueReply::Fetch(plan)) = &answer
                && !self.reserve(used + plan.bytes_max(), room)
            {
                bytes_max = bytes_max.min(SMALL_BYTES_MAX);
                answer = self.plan(part.group, rest(bytes_max)).await;
            }
            let mut results = finished(part.items.len(), answer).await;
            for ((wanted, place), result) in part.items.iter().zip(&part.places).zip(&mut results) {
                let Some(fetched) = result.as_mut().ok().filter(|fetched| size(fetched) > 0) else { continue };
                // Each group lets its first batch exceed the limits, but a response may have only one such batch. It
                // belongs to the first partition with records, because consumers move the served ones to the end.
                let exceeds = used > 0 && (used + size(fetched) > bytes_max || size(fetched) > wanted.bytes_max);
                if exceeds && *place > first_served {
                    drop_records(fetched);
                    continue;
                } else if exceeds {
                    all.iter_mut().flatten().flatten().for_each(drop_records);
                    used = 0;
                }
                (used, first_served) = (used + size(fetched), first_served.min(*place));
            }
            all.push(results);
        }
        (in_request_order(parts.iter().flat_map(|part| part.places.clone()).collect(), all), cut_off())
    }

    pub(super) async fn plan(&self, group: GroupId, fetch: Fetch) -> Result<QueueReply, Refusal> {
        self.call_in(group, Call::read::<MqStore>(Query::Fetch(fetch), false), LEADER_WAIT_MAX).await
    }

    /// Grows `room` for a response of this size. Returns false if the budget is used up.
    fn reserve<'a>(&'a self, bytes: usize, room: &mut Option<SemaphorePermit<'a>>) -> bool {
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        let missing = bytes.saturating_sub(room.as_ref().map_or(0, SemaphorePermit::num_permits));
        let Ok(mut more) = self.fetch_responses.try_acquire_many(missing as u32) else {
            self.metrics.shortened_fetches.inc();
            return false;
        };
        room.take().into_iter().for_each(|held| more.merge(held));
        *room = Some(more);
        true
    }

    /// A first batch may exceed all limits, so its size is known only once it is read. Returns whether there is room.
    pub(super) fn reserve_after_read<'a>(&'a self, bytes: usize, room: &mut Option<SemaphorePermit<'a>>) -> bool {
        let reserved = room.as_ref().map_or(SMALL_BYTES_MAX, SemaphorePermit::num_permits);
        let budget = self.bridge.gauges().max(limits::FETCH_RESPONSE_BYTES);
        bytes <= reserved + BATCH_BYTES_DEFAULT || self.reserve(bytes.min(budget), room)
    }

    /// This replica may lag behind the one that the client used before. A wrong OFFSET_OUT_OF_RANGE would make the client
    /// reset its position, and skip or repeat records.
    async fn confirm_errors(&self, request: &FetchRequest, results: &mut Results<Fetched>) {
        let mut fetch = Fetch { bytes_max: 0, wait: Nanos::ZERO, ..to_fetch(request) };
        let mut doubts = results.iter().map(may_be_lag);
        fetch.partitions.retain(|_| doubts.next() == Some(true));
        let partitions = std::mem::take(&mut fetch.partitions);
        let wait_max = if results.iter().any(Result::is_ok) { CONFIRM_WAIT_MAX } else { LEADER_WAIT_MAX };
        let confirm = |group, partitions: Vec<_>| {
            let (count, query) = (partitions.len(), Query::Fetch(Fetch { partitions, ..fetch.clone() }));
            async move { finished(count, self.call_in(group, Call::read::<MqStore>(query, true), wait_max).await).await }
        };
        let mut confirmed = self.scatter(partitions, |it| (&it.topic, it.partition), confirm).await;
        if has_records(results) || self.is_spread() {
            // The other partitions or groups may have used up the request's limit.
            confirmed.iter_mut().flatten().for_each(|fetched| fetched.records.clear());
        }
        results.iter_mut().filter(|result| may_be_lag(result)).zip(confirmed).for_each(|(slot, new)| *slot = new);
    }

    fn fetch_response(
        &self,
        request: FetchRequest,
        mut results: impl Iterator<Item = Result<Fetched, Rejection>>,
    ) -> FetchResponse {
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut results);
            let partitions = partitions.map(|(wanted, result)| self.fetched(wanted.partition, result)).collect();
            FetchableTopicResponse { topic: topic.topic, topic_id: topic.topic_id, partitions }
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
        let to_wire = |Aborted { producer_id, first_offset, .. }| AbortedTransaction { producer_id, first_offset };
        match result {
            Ok(Fetched { high_watermark, last_stable_offset, aborted, log_start_offset, records }) => {
                FetchPartitionResponse {
                    high_watermark,
                    last_stable_offset,
                    aborted_transactions: Some(aborted.into_iter().map(to_wire).collect()),
                    log_start_offset,
                    records: Records(records),
                    ..blank
                }
            }
            Err(rejection) => FetchPartitionResponse { error_code: self.metrics.count(rejection.code), ..blank },
        }
    }
}

/// Every partition stays in leader epoch 0, and -1 stands for any. A client with another one has it from another cluster.
fn check_epoch(current_leader_epoch: i32) -> Result<(), Rejection> {
    match current_leader_epoch {
        -1 | 0 => Ok(()),
        1.. => Err(ErrorCode::UNKNOWN_LEADER_EPOCH.into()),
        _ => Err(ErrorCode::FENCED_LEADER_EPOCH.into()),
    }
}

/// Like Kafka, it ignores negative epochs.
fn check_epochs(request: &FetchRequest, results: &mut Results<Fetched>) {
    let wanted = request.topics.iter().flat_map(|topic| &topic.partitions);
    for (wanted, result) in wanted.zip(results).filter(|(_, result)| result.is_ok()) {
        if let Err(rejection) = check_epoch(wanted.current_leader_epoch.max(0)) {
            *result = Err(rejection);
        } else if wanted.last_fetched_epoch > 0 {
            *result = Err(ErrorCode::OFFSET_OUT_OF_RANGE.into());
        }
    }
}

/// Like Kafka, answers a partition once.
fn drop_repeats(request: &mut FetchRequest) {
    let mut seen = BTreeMap::<&str, BTreeSet<i32>>::new();
    for topic in &mut request.topics {
        let seen = seen.entry(&topic.topic).or_default();
        topic.partitions.retain(|wanted| seen.insert(wanted.partition));
        topic.partitions.shrink_to_fit();
    }
}

/// Estimates what a waiting request takes. The API and the member each copy the name for every partition.
fn memory_bytes(request: &FetchRequest) -> usize {
    request.topics.iter().map(|topic| topic.partitions.len() * (2 * lookup_name(&topic.topic).len() + 256)).sum()
}

fn may_be_lag(result: &Result<Fetched, Rejection>) -> bool {
    matches!(
        result,
        Err(Rejection { code: ErrorCode::OFFSET_OUT_OF_RANGE | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, .. })
    )
}

fn size(fetched: &Fetched) -> usize {
    fetched.records.iter().map(|records| records.len()).sum()
}

fn drop_records(fetched: &mut Fetched) {
    (fetched.records, fetched.aborted) = Default::default();
}

fn has_records(results: &Results<Fetched>) -> bool {
    results.iter().flatten().any(|fetched| !fetched.records.is_empty())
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
        read_committed: request.isolation_level == READ_COMMITTED,
        bytes_min: unsigned(request.min_bytes),
        bytes_max: unsigned(request.max_bytes),
        wait: Nanos::from_millis(unsigned(request.max_wait_ms) as u64).min(WAIT_MAX.into()),
    }
}

async fn finished(count: usize, answer: Result<QueueReply, Refusal>) -> Results<Fetched> {
    match answer {
        Ok(QueueReply::Fetch(plan)) => each(finish_fetch(plan).await),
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
        -4 => Ok(OffsetTarget::EarliestLocal),
        -5 => Ok(OffsetTarget::LatestTiered),
        -6 => Ok(OffsetTarget::EarliestPending),
        _ => Err(ErrorCode::UNSUPPORTED_VERSION.into()),
    }
}

const READ_COMMITTED: i8 = 1;
/// Consumers repeat a failed fetch at once.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// Bounds how long a consumer stays at a member that is cut off.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// How long healthy partitions wait while the error of another one is confirmed.
const CONFIRM_WAIT_MAX: Duration = Duration::from_millis(300);
/// Up to this size, a request or a response needs no room in the budget. By default, one batch can be as large.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// The default of `fetch.max.wait.ms`. Other large requests may be waiting for the room.
const LARGE_WAIT_MS_MAX: i32 = 500;
