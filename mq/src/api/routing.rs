//! Routes the partitions of a request to their groups, as the placement of each topic says. All other calls go to group 0.
//!
//! A member rejects calls for a data group that it does not host.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use triune_member::api::FIRST_GROUP;
use triune_transport::GroupId;

use super::KafkaApi;
use super::errors::Results;
use crate::store::requests::{self};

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

/// The inverse of [`KafkaApi::split`], given the positions and the results of all parts.
pub(super) fn in_request_order<R>(positions: Vec<usize>, results: Vec<Vec<R>>) -> Vec<R> {
    let mut slots: Vec<_> = positions.iter().map(|_| None).collect();
    for (place, result) in positions.into_iter().zip(results.into_iter().flatten()) {
        *slots.get_mut(place).expect("each item has one position") = Some(result);
    }
    slots.into_iter().map(|slot| slot.expect("the store returns a result for every item")).collect()
}
