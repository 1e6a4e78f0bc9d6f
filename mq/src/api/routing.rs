//! Routes each call to its group.
//!
//! A member rejects calls for a data group that it does not host.
//!
//! | about | group |
//! |---|---|
//! | a partition | as its topic's placement says |
//! | a consumer group or a transactional id | by the hash of the name |
//! | all consumer groups or transactions | every global group |
//! | anything else | group 0 |

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_transport::GroupId;

use super::errors::Results;
use super::{BUSY_PAUSE, KafkaApi, LEADER_WAIT_MAX};
use crate::GroupLayout;
use crate::store::requests::{self, QueueCall, QueueRead};
use crate::store::routing::group_of;

/// The items of a request that belong to one group.
pub(super) struct Part<T> {
    pub(super) group: GroupId,
    /// The position of each item in the request.
    pub(super) positions: Vec<usize>,
    pub(super) items: Vec<T>,
}

/// Returns the topic and the partition that an item names.
type PartitionOf<T> = fn(&T) -> (&str, i32);

impl KafkaApi {
    /// Waits until the queue's groups are known. A new cluster chooses them just after bootstrap.
    pub(super) async fn learn_layout(&self) {
        while self.layout.get().is_none() {
            match self.call_in(FIRST_GROUP, requests::layout().local(), LEADER_WAIT_MAX).await {
                Ok(Some(layout)) => {
                    // Another connection may have been faster, with the same layout.
                    let _ = self.layout.set(layout);
                }
                _ => sleep(BUSY_PAUSE).await,
            }
        }
    }

    /// Lists the groups that have coordinators. Every member has them.
    pub(super) fn global_groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (0..self.layout().count).map(GroupId)
    }

    /// Whether the queue is sharded across several groups.
    pub(super) fn is_sharded(&self) -> bool {
        // This `placement` is the cluster's table of which members store which group. It is used once data groups
        // exist.
        self.layout().count > 1 || self.member_client.topology().borrow().placement.has_data_groups()
    }

    /// Returns the global group that coordinates this consumer group or transactional id.
    pub(super) fn group_of_name(&self, name: &str) -> GroupId {
        GroupId(self.layout().of_name(name))
    }

    /// Makes a call that is not about partitions, in the group that the table above names.
    pub(super) async fn call<T>(&self, call: QueueCall<T>, wait_max: Duration) -> Result<T, RequestError> {
        self.call_in(group_of(self.layout(), &call.call), call, wait_max).await
    }

    /// Makes one linearizable read in each global group.
    pub(super) async fn read_all<T>(&self, query: impl Fn(GroupId) -> QueueRead<T>) -> Result<Vec<T>, RequestError> {
        let read = |group| self.call_in(group, query(group).linearizable(), LEADER_WAIT_MAX);
        join_all(self.global_groups().map(read)).await.into_iter().collect()
    }

    /// Like [`Self::read_all`], and concatenates the lists that the groups return.
    pub(super) async fn list_all<T>(
        &self,
        query: impl Fn(GroupId) -> QueueRead<Vec<T>>,
    ) -> Result<Vec<T>, RequestError> {
        Ok(self.read_all(query).await?.into_iter().flatten().collect())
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

    /// Returns the layout. A connection waits for `learn_layout` before it is served, so no request sees the default.
    pub(super) fn layout(&self) -> GroupLayout {
        self.layout.get().copied().unwrap_or_default()
    }
}

/// The inverse of [`KafkaApi::split`], given the positions and the results of all parts.
pub(super) fn in_request_order<R>(positions: Vec<usize>, results: Vec<Vec<R>>) -> Vec<R> {
    let mut slots: Vec<_> = positions.iter().map(|_| None).collect();
    for (place, result) in positions.into_iter().zip(results.into_iter().flatten()) {
        *slots.get_mut(place).expect("each item has one position") = Some(result);
    }
    slots.into_iter().map(|slot| slot.expect("the store returns a result for every item")).collect()
}
