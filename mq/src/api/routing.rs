//! Makes the handlers' calls to the queue, with their request stamps, retries and audit records.
//!
//! The partitions of a request go to their groups, as the placement of each topic says. All other calls go to group 0.
//! A member rejects calls for a data group that it does not host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use triune_member::MemberClient;
use triune_member::api::{Call, Consistency, FIRST_GROUP, RequestError, WaitPolicy};
use triune_member::store::Ops;
use triune_transport::{GroupId, Nanos};

use super::cluster::Cluster;
use super::errors::Results;
use super::request_stamp::SharedProgress;
use super::{BUSY_PAUSE, LEADER_WAIT_MAX, auditing, recording, request_stamp};
use crate::store::requests::{self, QueueCall, QueueRead};
use crate::store::{Op, QueueReply};
use crate::{Fetch, FetchPlan};

/// Sends the handlers' calls to the queue in the right group.
#[derive(Debug)]
pub(super) struct Router {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    /// The member's progress in each group. Writes carry it in a request stamp, so that the queue can reject one that
    /// its client's later requests have overtaken.
    progress: Arc<SharedProgress>,
}

/// The items of a request that belong to one group.
pub(super) struct Part<T> {
    pub(super) group: GroupId,
    /// The position of each item in the request.
    pub(super) positions: Vec<usize>,
    pub(super) items: Vec<T>,
}

/// Returns the topic and the partition that an item names.
type PartitionOf<T> = fn(&T) -> (&str, i32);

impl Router {
    pub(super) const fn new(
        member_client: Arc<MemberClient>,
        cluster: Arc<Cluster>,
        progress: Arc<SharedProgress>,
    ) -> Self {
        Self { member_client, cluster, progress }
    }

    /// Writes to group 0.
    pub(super) async fn write<T>(&self, write: QueueCall<T>) -> Result<T, RequestError> {
        self.call_in(FIRST_GROUP, write, LEADER_WAIT_MAX).await
    }

    /// Makes a linearizable read in group 0, which sees every write that was acknowledged before.
    pub(super) async fn read<T>(&self, query: QueueRead<T>) -> Result<T, RequestError> {
        self.call_in(FIRST_GROUP, query.linearizable(), LEADER_WAIT_MAX).await
    }

    /// Reads this member's replica of group 0. The read needs no leader, may see stale state, and waits as long as the
    /// query allows.
    pub(super) async fn read_local<T>(&self, query: QueueRead<T>) -> Result<T, RequestError> {
        self.call_in(FIRST_GROUP, query.local(), LEADER_WAIT_MAX).await
    }

    /// Makes a call in `group`, and waits up to `wait_max` for a leader. A write gets its connection's stamp first.
    /// For an administrator's change, that can add up to a second.
    pub(super) async fn call_in<T>(
        &self,
        group: GroupId,
        call: QueueCall<T>,
        wait_max: Duration,
    ) -> Result<T, RequestError> {
        self.call_untyped(group, call.call, wait_max).await.map(call.response)
    }

    /// The part of [`Self::call_in`] that is compiled once for all response types.
    async fn call_untyped(&self, group: GroupId, call: Call, wait_max: Duration) -> Result<QueueReply, RequestError> {
        if !is_local(&call) && self.cluster.is_leaderless(group) {
            return Err(RequestError::NoLeader);
        }
        if can_be_redirected(&call) {
            self.cluster.redirect_if_slow(group)?;
        }
        let changes = auditing::changes_of_call(&call);
        let result = match request_stamp::add(&self.member_client, &self.progress, group, call).await {
            Ok(call) => call_with_retries(&self.member_client, group, call, wait_max).await,
            Err(error) => Err(error),
        };
        recording::record_changes(auditing::with_outcomes(changes, &result));
        if let Err(error) = &result {
            request_stamp::after_failure(error);
        }
        result
    }

    /// Asks the local replica of `group` for the plan of a fetch. It waits as long as `fetch` says, but only while this
    /// member follows the group's log.
    pub(super) async fn plan_fetch(&self, group: GroupId, fetch: Fetch) -> Result<FetchPlan, RequestError> {
        let read = |fetch| self.call_in(group, requests::fetch(fetch).local(), LEADER_WAIT_MAX);
        if self.member_client.is_following(group) {
            self.member_client.while_following(group, read(fetch)).await
        } else {
            read(Fetch { wait: Nanos::ZERO, ..fetch }).await
        }
    }

    /// Whether the queue is sharded across several groups.
    pub(super) fn is_sharded(&self) -> bool {
        self.member_client.topology().borrow().placement.has_data_groups()
    }

    /// Runs `call` in all groups of the items concurrently, and returns the results in the order of the items.
    pub(super) async fn scatter<T, R, F: Future<Output = Results<R>>>(
        &self,
        items: Vec<T>,
        partition_of: PartitionOf<T>,
        call: impl Fn(GroupId, Vec<T>) -> F,
    ) -> Results<R> {
        if !self.is_sharded() {
            return call(FIRST_GROUP, items).await;
        }
        let parts = self.split(items, partition_of).await.into_iter();
        let (positions, calls): (Vec<_>, Vec<_>) =
            parts.map(|part| (part.positions, call(part.group, part.items))).unzip();
        in_request_order(positions.concat(), join_all(calls).await)
    }

    /// Divides `items` by group, and returns the parts in the order of their first items.
    ///
    /// Topics that this member does not know go to group 0, which can say whether they exist.
    pub(super) async fn split<T>(&self, items: Vec<T>, partition_of: PartitionOf<T>) -> Vec<Part<T>> {
        let mut names: Vec<_> = items.iter().map(|item| partition_of(item).0).collect();
        names.dedup();
        let query = requests::describe_topics(names.into_iter().map(str::to_owned).collect());
        let placements: BTreeMap<_, _> = match self.read_local(query).await {
            Ok(topics) => topics.into_iter().flatten().map(|it| (it.name, it.placement)).collect(),
            // Without placements, all items go to group 0. That is safe: a group rejects a partition that it does not
            // have, and the client gets NOT_LEADER_OR_FOLLOWER and retries.
            Err(_) => BTreeMap::new(),
        };

        let mut parts = Vec::<Part<T>>::new();
        for (place, item) in items.into_iter().enumerate() {
            let (topic, partition) = partition_of(&item);
            let group = GroupId(placements.get(topic).map_or(0, |placement| placement.group_of(partition)));
            match parts.iter_mut().find(|part| part.group == group) {
                Some(part) => {
                    part.positions.push(place);
                    part.items.push(item);
                }
                None => parts.push(Part { group, positions: vec![place], items: vec![item] }),
            }
        }
        parts
    }
}

/// The inverse of [`Router::split`], given the positions and the results of all parts.
pub(super) fn in_request_order<R>(positions: Vec<usize>, results: Vec<Vec<R>>) -> Vec<R> {
    let mut slots: Vec<_> = positions.iter().map(|_| None).collect();
    for (place, result) in positions.into_iter().zip(results.into_iter().flatten()) {
        *slots.get_mut(place).expect("each item has one position") = Some(result);
    }
    slots.into_iter().map(|slot| slot.expect("the store returns a result for every item")).collect()
}

/// Makes a call, and retries it while the member is busy: Kafka applies backpressure instead of failing requests.
pub(super) async fn call_with_retries(
    member_client: &MemberClient,
    group: GroupId,
    call: Call,
    wait_max: Duration,
) -> Result<QueueReply, RequestError> {
    let deadline = Instant::now() + wait_max;
    let is_local = is_local(&call);
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        // A local read needs no leader, and a long poll sets its own time limit.
        let wait = WaitPolicy { timeout: (!is_local).then(|| left.into()), ..WaitPolicy::default() };
        match member_client.call(call.clone().in_group(group)).wait_policy(wait).await {
            Ok((_, reply)) => return Ok(reply.downcast().expect("the queue responds to its own calls")),
            Err(error) if error.rejection == RequestError::Busy && left > 2 * BUSY_PAUSE => sleep(BUSY_PAUSE).await,
            Err(error) => return Err(error.rejection),
        }
    }
}

/// Whether this is a write after whose rejection the client looks up the partition's leader or the coordinator again.
fn can_be_redirected(call: &Call) -> bool {
    let Call::Write { ops: Ops::One(op), .. } = call else { return false };
    matches!(op.get::<Op>(), Some(Op::Produce(_) | Op::ProduceAs(..) | Op::Transaction(_) | Op::ConsumerGroup(_)))
}

const fn is_local(call: &Call) -> bool {
    matches!(call, Call::Read { consistency: Consistency::Local, .. })
}
