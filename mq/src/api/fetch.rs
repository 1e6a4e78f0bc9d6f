//! Fetch.
//!
//! The partitions of a request may be in several groups. Each group returns a plan, whose records may still have to be
//! read from disk.
//!
//! Fetch reads the local replica: everything in it is committed, so lag only delays records. There are no fetch
//! sessions.
//!
//! 1. A large request waits for capacity in a shared budget, and then waits only briefly for records.
//! 2. A response holds a reservation in the member's pool until it is written. If that is exhausted, the response is
//!    made smaller.
//! 3. An error that may come from lag is confirmed with a linearizable read before the client sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};
use triune_member::MemberClient;
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_transport::{GroupId, Nanos};

use super::cluster::Cluster;
use super::errors::{Kind, Rejection, Results, all_rejected, each, lookup_name, topics_of};
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::response_budget::{ResponseBudget, SMALL_BYTES_MAX};
use super::routing::{Part, Router, in_request_order};
use super::{LEADER_WAIT_MAX, Shared, permits};
use crate::store::{limits, requests};
use crate::tasks::reads::finish_fetch;
use crate::wire::{
    AbortedTransaction, ErrorCode, FetchPartitionResponse, FetchRequest, FetchResponse, FetchableTopicResponse, Records,
};
use crate::{Aborted, FETCH_BYTES_MAX, Fetch, FetchPartition, FetchPlan, Fetched};

/// Reads records from the local replicas.
#[derive(Debug)]
pub(super) struct FetchHandler {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    /// The memory that large requests share while they wait. A permit is a byte.
    pub(super) request_budget: Semaphore,
}

impl FetchHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            request_budget: Semaphore::new(permits(&shared.member_client, limits::FETCH_REQUEST_BYTES)),
        }
    }

    /// Serves a Fetch. The caller keeps `budget` until the response is written.
    pub(super) async fn fetch(
        &self,
        permissions: &Permissions,
        mut request: FetchRequest,
        budget: &mut ResponseBudget,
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
            self.request_budget.acquire_many(bytes as u32).await.ok()
        } else {
            None
        };

        let mut results = self.fetch_partitions(&request, budget).await;
        if !budget.reserve(results.iter().flatten().map(size).sum()) {
            // The consumer will fetch the records again.
            results.iter_mut().flatten().for_each(drop_records);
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
                *partition = fetched(&self.metrics, partition.partition_index, Err(code.into()));
            }
        }
        response
    }

    /// Fails all partitions with a code that makes the client refresh its metadata.
    pub(super) async fn reject_fetch(&self, request: FetchRequest) -> FetchResponse {
        tokio::time::sleep(ERROR_DELAY).await;
        self.fetch_response(request, std::iter::repeat(Err(ErrorCode::NOT_LEADER_OR_FOLLOWER.into())))
    }

    /// Returns a replica in the consumer's rack for each partition, or nothing if this member is in it (KIP-392).
    async fn nearer_brokers(&self, request: &FetchRequest) -> Vec<Option<i32>> {
        let rack = request.rack_id.as_str();
        if rack.is_empty() || self.cluster.zone() == Some(rack) {
            return Vec::new();
        }
        let names = request.topics.iter().map(|topic| lookup_name(&topic.topic).to_owned()).collect();
        let found =
            topics_of(self.router.read_local(requests::describe_topics(names)).await, request.topics.len(), Kind::Read);
        let capacity = self.cluster.capacity();
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let replica_hosts_of = |group| {
            let leader = topology.members.iter().find(|member| Some(member.node()) == topology.leader_of(group));
            let leader = leader.filter(|member| self.cluster.reaches(&topology, member.node()));
            self.cluster.replica_hosts(&topology, group, leader.map(|member| member.ordinal.cast_signed()), None)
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
    async fn fetch_partitions(&self, request: &FetchRequest, budget: &mut ResponseBudget) -> Results<Fetched> {
        let fetch = to_fetch(request);
        let began = Instant::now();
        let (mut results, isolated) = if self.router.is_sharded() {
            Box::pin(self.fetch_from_groups(fetch, budget)).await
        } else {
            let results = self.fetch_in(FIRST_GROUP, fetch, || to_fetch(request), budget).await;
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

    /// Extends `budget` to cover the records. If the budget is exhausted, runs the smaller fetch that `again`
    /// builds.
    async fn fetch_in(
        &self,
        group: GroupId,
        fetch: Fetch,
        again: impl FnOnce() -> Fetch,
        budget: &mut ResponseBudget,
    ) -> Results<Fetched> {
        let count = fetch.partitions.len();
        let mut reply = self.plan_or_redirect(group, fetch).await;
        if let Ok(plan) = &reply
            && !budget.reserve(plan.bytes_max())
        {
            drop(reply);
            reply =
                self.plan_or_redirect(group, Fetch { bytes_max: SMALL_BYTES_MAX, wait: Nanos::ZERO, ..again() }).await;
        }
        finished(count, reply).await
    }

    /// Waits until any group has its share of the records, then lets the groups use up the request's limit in turn.
    /// Also returns the request positions of the partitions in whose groups this member is isolated.
    async fn fetch_from_groups(&self, mut fetch: Fetch, budget: &mut ResponseBudget) -> (Results<Fetched>, Vec<usize>) {
        let parts = self.router.split(std::mem::take(&mut fetch.partitions), |it| (&it.topic, it.partition)).await;
        fetch.bytes_min = fetch.bytes_min.div_ceil(parts.len().max(1));
        let hosted: Vec<_> = parts.iter().filter(|part| self.cluster.hosts(part.group)).collect();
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
                return (self.fetch_in(only.group, fetch_of(only), || fetch_of(only), budget).await, isolated());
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
                && !budget.reserve(used + plan.bytes_max())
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

    async fn plan_or_redirect(&self, group: GroupId, fetch: Fetch) -> Result<FetchPlan, RequestError> {
        self.cluster.redirect_if_slow(group)?;
        self.router.plan_fetch(group, fetch).await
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
            async move { finished(count, self.router.call_in(group, query.linearizable(), wait_max).await).await }
        };

        let mut confirmed = self.router.scatter(partitions, |it| (&it.topic, it.partition), confirm).await;
        if has_records(results) || self.router.is_sharded() {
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
            let partitions =
                partitions.map(|(wanted, result)| fetched(&self.metrics, wanted.partition, result)).collect();
            FetchableTopicResponse { topic: topic.topic, topic_id: topic.topic_id, partitions }
        });
        FetchResponse { responses: topics.collect(), ..Default::default() }
    }
}

pub(super) fn fetched(
    metrics: &KafkaMetrics,
    partition_index: i32,
    result: Result<Fetched, Rejection>,
) -> FetchPartitionResponse {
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
        Err(rejection) => FetchPartitionResponse { error_code: metrics.count(rejection.code), ..blank },
    }
}

/// Checks a client's leader epoch. Every partition stays in epoch 0, and -1 means any, so a client with another epoch
/// has it from another cluster.
pub(super) fn check_epoch(current_leader_epoch: i32) -> Result<(), Rejection> {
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

pub(super) const READ_COMMITTED: i8 = 1;
/// The minimum time before a Fetch fails. Consumers retry a failed one immediately.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// The longest poll. It bounds how long a consumer stays at an isolated member.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// How long healthy partitions wait while the error of another one is confirmed.
const CONFIRM_WAIT_MAX: Duration = Duration::from_millis(300);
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
