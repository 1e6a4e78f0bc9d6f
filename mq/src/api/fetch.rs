//! Fetch and ListOffsets.
//!
//! The partitions of a request may be in several groups. Each group returns a plan, whose records may still have to be
//! read from disk.
//!
//! Fetch reads the local replica: everything in it is committed, so lag only delays records. There are no fetch
//! sessions.
//!
//! 1. A large request waits for capacity in a shared budget, and then waits only briefly for records.
//! 2. A large response holds a reservation in another budget until it is written. If that budget is exhausted, the
//!    response is made smaller, so a client that does not read blocks only the batches that exceed the default limit.
//! 3. An error that may come from lag is confirmed with a linearizable read before the client sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep_until};
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_transport::{GroupId, Nanos};

use super::errors::{Kind, Rejection, Results, all_rejected, each, lookup_name, merge, topics_of};
use super::permissions::{AclOperation, Permissions};
use super::routing::{Part, in_request_order};
use super::{KafkaApi, LEADER_WAIT_MAX};
use crate::store::{limits, requests};
use crate::tasks::reads::{finish, finish_fetch};
use crate::wire::{
    AbortedTransaction, ErrorCode, FetchPartitionResponse, FetchRequest, FetchResponse, FetchableTopicResponse,
    ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse, Records,
};
use crate::{
    Aborted, BATCH_BYTES_DEFAULT, FETCH_BYTES_MAX, Fetch, FetchPartition, FetchPlan, Fetched, FoundOffset,
    OFFSETS_TOPIC, OffsetQuery, OffsetTarget,
};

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

impl KafkaApi {
    /// Serves a Fetch. The caller keeps `reservation` until the response is written.
    pub(super) async fn fetch<'a>(
        &'a self,
        permissions: &Permissions,
        mut request: FetchRequest,
        reservation: &mut Option<SemaphorePermit<'a>>,
    ) -> FetchResponse {
        // An epoch above 0 continues a fetch session.
        if request.session_epoch > 0 {
            let error_code = self.metrics.count(ErrorCode::FETCH_SESSION_ID_NOT_FOUND);
            return FetchResponse { error_code, ..Default::default() };
        }

        drop_repeats(&mut request);
        let denied: Vec<_> = request
            .topics
            .extract_if(.., |topic| permissions.topic(AclOperation::Read, &topic.topic).is_err())
            .collect();
        if request.topics.is_empty() && !denied.is_empty() {
            tokio::time::sleep(ERROR_DELAY).await;
        }

        // For a partition with a broker in the consumer's rack, the response names that broker and has no records. It
        // is sent without waiting, and reads as little as possible if that applies to all partitions.
        let nearer = self.nearer_brokers(&request).await;
        if nearer.iter().any(Option::is_some) {
            request.max_wait_ms = 0;
            if !nearer.contains(&None) {
                request.max_bytes = 0;
            }
        }

        let bytes = memory_bytes(&request);
        let _request_reservation = if bytes > SMALL_BYTES_MAX {
            request.max_wait_ms = request.max_wait_ms.min(LARGE_WAIT_MS_MAX);
            let bytes = bytes.min(self.member_client.gauges().max(limits::FETCH_REQUEST_BYTES));
            self.fetch_requests.acquire_many(bytes as u32).await.ok()
        } else {
            None
        };

        let mut results = self.fetch_partitions(&request, reservation).await;
        if !self.reserve_after_read(results.iter().flatten().map(size).sum(), reservation) {
            // There is no memory for the largest batch. The consumer will fetch it again.
            if let Some(largest) = results.iter_mut().flatten().max_by_key(|fetched| size(fetched)) {
                drop_records(largest);
            }
            tokio::time::sleep(ERROR_DELAY).await;
        }

        // The denied topics go last, where the results of the others have ended.
        request.topics.extend(denied);
        let denials = std::iter::repeat_with(|| Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED.into()));
        let mut response = self.fetch_response(request, results.into_iter().chain(denials));
        for (partition, broker) in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions).zip(nearer) {
            if let Some(broker) = broker.filter(|_| partition.error_code == ErrorCode::NONE) {
                partition.preferred_read_replica = broker;
                partition.records = Records::default();
            }
        }
        response
    }

    /// Removes the topics' records that `permissions` no longer cover. A long poll must not deliver what was written
    /// after its user lost access.
    pub(super) fn without_revoked(&self, permissions: &Permissions, mut response: FetchResponse) -> FetchResponse {
        for topic in &mut response.responses {
            let Err(code) = permissions.topic(AclOperation::Read, &topic.topic) else { continue };
            for partition in topic.partitions.iter_mut().filter(|partition| partition.error_code != code) {
                *partition = self.fetched(partition.partition_index, Err(code.into()));
            }
        }
        response
    }

    /// Fails all partitions with a code that makes the client refresh its metadata.
    pub(super) async fn reject_fetch(&self, request: FetchRequest) -> FetchResponse {
        tokio::time::sleep(ERROR_DELAY).await;
        self.fetch_response(request, std::iter::repeat(Err(ErrorCode::NOT_LEADER_OR_FOLLOWER.into())))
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
        let find =
            |group, queries| self.find_offsets(group, queries, IsolationLevel::from_wire(request.isolation_level));
        let mut found = self.scatter(queries, |it| (&it.topic, it.partition), find).await;
        for (place, OffsetQuery { topic, partition, target }) in of_view {
            *found.get_mut(place).expect("each query has a result") = if topic == OFFSETS_TOPIC {
                self.find_commit(permissions, partition, target).await
            } else {
                self.find_audit_entry(partition, target).await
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

    /// Looks up offsets in `group`.
    pub(super) async fn find_offsets(
        &self,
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
        let mut found = match self.call_in(group, call, LEADER_WAIT_MAX).await {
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

    /// Returns a replica in the consumer's rack for each partition, or nothing if this member is in it (KIP-392).
    async fn nearer_brokers(&self, request: &FetchRequest) -> Vec<Option<i32>> {
        let rack = request.rack_id.as_str();
        if rack.is_empty() || self.settings.zone.as_deref() == Some(rack) {
            return Vec::new();
        }
        let names = request.topics.iter().map(|topic| lookup_name(&topic.topic).to_owned()).collect();
        let found =
            topics_of(self.read_local(requests::describe_topics(names)).await, request.topics.len(), Kind::Read);
        let capacity = self.capacity();
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let replica_hosts_of = |group| {
            let leader = topology.members.iter().find(|member| Some(member.node()) == topology.leader_of(group));
            let leader = leader.filter(|member| self.reaches(&topology, member.node()));
            self.replica_hosts(&topology, group, leader.map(|member| member.ordinal.cast_signed()), None)
        };

        let mut by_group = BTreeMap::new();
        let mut nearer = Vec::new();
        for (wanted, topic) in request.topics.iter().zip(found) {
            let Ok(topic) = topic else {
                nearer.extend(wanted.partitions.iter().map(|_| None));
                continue;
            };
            let assigned = topic.replication.assigned();
            for partition in wanted.partitions.iter().map(|it| it.partition) {
                let group = GroupId(topic.placement.group_of(partition));
                let replica_hosts = by_group.entry(group).or_insert_with(|| replica_hosts_of(group));
                nearer.push(
                    replica_hosts
                        .in_rack(&replica_hosts.list(capacity.factor_of(&topic), assigned.get(&partition)), rack),
                );
            }
        }
        nearer
    }

    /// Reads the partitions from the local replicas, and waits for records if the request allows that.
    async fn fetch_partitions<'a>(
        &'a self,
        request: &FetchRequest,
        reservation: &mut Option<SemaphorePermit<'a>>,
    ) -> Results<Fetched> {
        let fetch = to_fetch(request);
        let began = Instant::now();
        let (mut results, isolated) = if self.is_sharded() {
            Box::pin(self.fetch_from_groups(fetch, reservation)).await
        } else {
            let results = self.fetch_in(FIRST_GROUP, fetch, || to_fetch(request), reservation).await;
            let isolated =
                if self.member_client.is_following(FIRST_GROUP) { Vec::new() } else { (0..results.len()).collect() };
            (results, isolated)
        };

        if results.iter().any(may_be_lag) {
            self.confirm_errors(request, &mut results).await;
        }
        check_epochs(request, &mut results);
        // An empty response would keep a consumer on an isolated member, so it becomes an error.
        for position in isolated {
            let result = results.get_mut(position).expect("each position has a result");
            if result.as_ref().map_or(0, size) == 0 {
                *result = Err(Rejection::rejected(&RequestError::NoLeader, Kind::Read));
            }
        }

        if !has_records(&results) && results.iter().any(Result::is_err) {
            sleep_until(began + ERROR_DELAY).await;
        }
        results
    }

    /// Extends `reservation` to cover the records. If the budget is exhausted, runs the smaller fetch that `again`
    /// builds.
    async fn fetch_in<'a>(
        &'a self,
        group: GroupId,
        fetch: Fetch,
        again: impl FnOnce() -> Fetch,
        reservation: &mut Option<SemaphorePermit<'a>>,
    ) -> Results<Fetched> {
        let count = fetch.partitions.len();
        let mut reply = self.plan_or_redirect(group, fetch).await;
        if let Ok(plan) = &reply
            && !self.reserve(plan.bytes_max(), reservation)
        {
            drop(reply);
            reply =
                self.plan_or_redirect(group, Fetch { bytes_max: SMALL_BYTES_MAX, wait: Nanos::ZERO, ..again() }).await;
        }
        finished(count, reply).await
    }

    /// Waits until any group has its share of the records, then lets the groups use up the request's limit in turn.
    /// Also returns the request positions of the partitions in whose groups this member is isolated.
    async fn fetch_from_groups<'a>(
        &'a self,
        mut fetch: Fetch,
        reservation: &mut Option<SemaphorePermit<'a>>,
    ) -> (Results<Fetched>, Vec<usize>) {
        let parts = self.split(std::mem::take(&mut fetch.partitions), |it| (&it.topic, it.partition)).await;
        fetch.bytes_min = fetch.bytes_min.div_ceil(parts.len().max(1));
        let hosted: Vec<_> = parts.iter().filter(|part| self.hosts(part.group)).collect();
        if hosted.len() < parts.len() {
            // This member lacks a replica of some partitions, and the consumer must learn that soon. A failure is
            // delayed by `ERROR_DELAY` anyway, so the other partitions wait that long for records.
            fetch.wait = fetch.wait.min(ERROR_DELAY.into());
        }

        let fetch_of = |part: &Part<FetchPartition>| Fetch { partitions: part.items.clone(), ..fetch.clone() };
        let isolated = || {
            Vec::from_iter(
                parts
                    .iter()
                    .filter(|it| !self.member_client.is_following(it.group))
                    .flat_map(|it| it.positions.clone()),
            )
        };
        match parts.as_slice() {
            [only] => {
                return (self.fetch_in(only.group, fetch_of(only), || fetch_of(only), reservation).await, isolated());
            }
            _ if hosted.is_empty() => {}
            // This only waits. The plans are made again below, within the limit that is left for each.
            _ => {
                let _ =
                    select_all(hosted.iter().map(|part| Box::pin(self.plan_or_redirect(part.group, fetch_of(part)))))
                        .await;
            }
        }

        let mut bytes_max = fetch.bytes_max.min(FETCH_BYTES_MAX);
        let mut used = 0;
        let mut all = Vec::<Results<Fetched>>::new();
        // The earliest position in the request that has records so far, or `usize::MAX` if none has.
        let mut first_served = usize::MAX;
        for part in &parts {
            let rest = |bytes_max: usize| Fetch {
                bytes_max: bytes_max.saturating_sub(used),
                wait: Nanos::ZERO,
                ..fetch_of(part)
            };
            let mut reply = self.plan_or_redirect(part.group, rest(bytes_max)).await;
            if let Ok(plan) = &reply
                && !self.reserve(used + plan.bytes_max(), reservation)
            {
                bytes_max = bytes_max.min(SMALL_BYTES_MAX);
                reply = self.plan_or_redirect(part.group, rest(bytes_max)).await;
            }

            let mut results = finished(part.items.len(), reply).await;
            for ((wanted, place), result) in part.items.iter().zip(&part.positions).zip(&mut results) {
                let Some(fetched) = result.as_mut().ok().filter(|fetched| size(fetched) > 0) else { continue };
                // Each group lets its first batch exceed the limits, but a response may have only one such batch. It
                // belongs to the first partition with records, because consumers move the served ones to the end.
                let exceeds = used > 0 && (used + size(fetched) > bytes_max || size(fetched) > wanted.bytes_max);
                if exceeds && *place > first_served {
                    drop_records(fetched);
                    continue;
                } else if exceeds {
                    // This partition precedes all that were served, so its batch replaces their records.
                    for earlier in all.iter_mut().flatten().flatten() {
                        drop_records(earlier);
                    }
                    used = 0;
                }
                used += size(fetched);
                first_served = first_served.min(*place);
            }
            all.push(results);
        }
        (in_request_order(parts.iter().flat_map(|part| part.positions.clone()).collect(), all), isolated())
    }

    /// Asks the local replica of `group` for the plan of a fetch. It waits as long as `fetch` says, but only while this
    /// member follows the group's log.
    pub(super) async fn plan(&self, group: GroupId, fetch: Fetch) -> Result<FetchPlan, RequestError> {
        let read = |fetch| self.call_in(group, requests::fetch(fetch).local(), LEADER_WAIT_MAX);
        if self.member_client.is_following(group) {
            self.member_client.while_following(group, read(fetch)).await
        } else {
            read(Fetch { wait: Nanos::ZERO, ..fetch }).await
        }
    }

    async fn plan_or_redirect(&self, group: GroupId, fetch: Fetch) -> Result<FetchPlan, RequestError> {
        self.redirect_if_slow(group)?;
        self.plan(group, fetch).await
    }

    /// Extends `reservation` for a response of this size. Returns false if the budget is used up.
    fn reserve<'a>(&'a self, bytes: usize, reservation: &mut Option<SemaphorePermit<'a>>) -> bool {
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        let missing = bytes.saturating_sub(reservation.as_ref().map_or(0, SemaphorePermit::num_permits));
        let Ok(mut more) = self.fetch_responses.try_acquire_many(missing as u32) else {
            self.metrics.shortened_fetches.inc();
            return false;
        };
        if let Some(reserved) = reservation.take() {
            more.merge(reserved);
        }
        *reservation = Some(more);
        true
    }

    /// Extends `reservation` for the `bytes` that were really read, and returns whether that succeeded. A first batch
    /// may exceed all limits, so its size is known only once it is read.
    pub(super) fn reserve_after_read<'a>(
        &'a self,
        bytes: usize,
        reservation: &mut Option<SemaphorePermit<'a>>,
    ) -> bool {
        let reserved = reservation.as_ref().map_or(SMALL_BYTES_MAX, SemaphorePermit::num_permits);
        let budget = self.member_client.gauges().max(limits::FETCH_RESPONSE_BYTES);
        // One batch of the default size may exceed the reservation. A response that is larger than the whole budget
        // takes all of it, or it could never be sent.
        bytes <= reserved + BATCH_BYTES_DEFAULT || self.reserve(bytes.min(budget), reservation)
    }

    /// Retries, as a linearizable read, the partitions whose error may come from lag.
    ///
    /// This replica may lag behind the one that the client used before. A wrong OFFSET_OUT_OF_RANGE would make the
    /// client reset its position, and skip or repeat records.
    async fn confirm_errors(&self, request: &FetchRequest, results: &mut Results<Fetched>) {
        let mut fetch = Fetch { bytes_max: 0, wait: Nanos::ZERO, ..to_fetch(request) };
        let wanted = std::mem::take(&mut fetch.partitions).into_iter().zip(results.iter());
        let partitions: Vec<_> = wanted.filter(|(_, result)| may_be_lag(result)).map(|(wanted, _)| wanted).collect();
        let wait_max = if results.iter().any(Result::is_ok) { CONFIRM_WAIT_MAX } else { LEADER_WAIT_MAX };
        let confirm = |group, partitions: Vec<_>| {
            let count = partitions.len();
            let query = requests::fetch(Fetch { partitions, ..fetch.clone() });
            async move { finished(count, self.call_in(group, query.linearizable(), wait_max).await).await }
        };

        let mut confirmed = self.scatter(partitions, |it| (&it.topic, it.partition), confirm).await;
        if has_records(results) || self.is_sharded() {
            // Even a limit of 0 lets a first batch through. It is dropped, because the other partitions or groups may
            // have used up the request's limit.
            for fetched in confirmed.iter_mut().flatten() {
                fetched.records.clear();
            }
        }
        for (slot, result) in results.iter_mut().filter(|result| may_be_lag(result)).zip(confirmed) {
            *slot = result;
        }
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

    pub(super) fn fetched(&self, partition_index: i32, result: Result<Fetched, Rejection>) -> FetchPartitionResponse {
        let blank = FetchPartitionResponse {
            partition_index,
            high_watermark: -1,
            aborted_transactions: Some(Vec::new()),
            ..Default::default()
        };
        let to_wire = |Aborted { producer_id, first_offset, .. }| AbortedTransaction { producer_id, first_offset };
        match result.map(Fetched::without_ended_aborts) {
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

/// Checks a client's leader epoch. Every partition stays in epoch 0, and -1 means any, so a client with another epoch
/// has it from another cluster.
fn check_epoch(current_leader_epoch: i32) -> Result<(), Rejection> {
    match current_leader_epoch {
        -1 | 0 => Ok(()),
        1.. => Err(ErrorCode::UNKNOWN_LEADER_EPOCH.into()),
        _ => Err(ErrorCode::FENCED_LEADER_EPOCH.into()),
    }
}

/// Fails the partitions for which the client names a leader epoch above 0. Like Kafka, it ignores negative epochs.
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

/// Removes duplicate partitions. Like Kafka, the port returns each partition once.
fn drop_repeats(request: &mut FetchRequest) {
    let mut seen = BTreeMap::<&str, BTreeSet<i32>>::new();
    for topic in &mut request.topics {
        let seen = seen.entry(&topic.topic).or_default();
        topic.partitions.retain(|wanted| seen.insert(wanted.partition));
        topic.partitions.shrink_to_fit();
    }
}

/// Estimates the memory of a waiting request. The API and the member each copy the name for every partition.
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
    fetched.records = Vec::new();
    fetched.aborted = Vec::new();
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

/// Executes the plan in `reply`, which may read segment files. A request error fails all `count` partitions.
async fn finished(count: usize, reply: Result<FetchPlan, RequestError>) -> Results<Fetched> {
    match reply {
        Ok(plan) => each(finish_fetch(plan).await),
        Err(error) => all_rejected(count, &error, Kind::Read),
    }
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

const READ_COMMITTED: i8 = 1;
/// The minimum time before a Fetch fails. Consumers retry a failed one immediately.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// The longest poll. It bounds how long a consumer stays at an isolated member.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// How long healthy partitions wait while the error of another one is confirmed.
const CONFIRM_WAIT_MAX: Duration = Duration::from_millis(300);
/// Up to this size, a request or a response needs no reservation in the budget. By default, one batch can be as large.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// The longest poll of a large request, for whose memory others may be waiting. It is Kafka's default for any poll.
const LARGE_WAIT_MS_MAX: i32 = 500;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_waits_for_up_to_5_minutes() {
        for (max_wait_ms, wait_ms) in [(299_999, 299_999), (300_001, 300_000)] {
            let request = FetchRequest { max_wait_ms, ..FetchRequest::default() };
            assert_eq!(to_fetch(&request).wait, Nanos::from_millis(wait_ms));
        }
    }
}
