//! A topic's requested replication factor and replica assignments.
//!
//! Neither decides where records are stored. A partition has a copy on every member that hosts its group. The Kafka
//! port only uses them to select which of those copies it lists, because tools compare that list with their
//! configuration, and some replace a topic that differs.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use crate::QueueError;

/// How many replicas each partition of a topic is listed with, and on which brokers.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Replication {
    /// The number of replicas of a partition without an [`Assignment`]. 0 means the cluster's default.
    #[prost(uint32, tag = "1")]
    factor: u32,
    /// The encoded [`Assignments`]. Most requests copy a topic's description, and this copy takes constant time.
    #[prost(bytes = "bytes", tag = "2")]
    assigned: Bytes,
}

/// The brokers that a client has chosen for one partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Assignment {
    /// The partition's index.
    #[prost(int32, tag = "1")]
    pub partition: i32,
    /// The ids of the brokers, with the preferred leader first.
    #[prost(int32, repeated, tag = "2")]
    pub brokers: Vec<i32>,
}

#[derive(Message)]
struct Assignments(#[prost(message, repeated, tag = "1")] Vec<Assignment>);

impl Replication {
    /// Leaves the choice of brokers to the cluster.
    pub const fn of_factor(factor: u32) -> Self {
        Self { factor, assigned: Bytes::new() }
    }

    /// Returns the number of replicas of the partitions without an assignment, or `None` for the cluster's default.
    pub fn factor(&self) -> Option<usize> {
        (self.factor > 0).then_some(self.factor as usize)
    }

    /// Returns the chosen brokers by partition, in time linear in their number.
    pub fn assigned(&self) -> BTreeMap<i32, Vec<i32>> {
        let Assignments(all) = Assignments::decode(&self.assigned[..]).unwrap_or_default();
        all.into_iter().map(|it| (it.partition, it.brokers)).collect()
    }

    /// Adds or replaces assignments in a topic of `partitions` partitions.
    pub(crate) fn with(self, changes: &[Assignment], partitions: i32) -> Result<Self, QueueError> {
        if changes.is_empty() {
            return Ok(self);
        }
        let mut assigned = self.assigned();
        for Assignment { partition, brokers } in changes {
            if !(0..partitions).contains(partition) {
                return Err(QueueError::UnknownTopicOrPartition);
            }
            assigned.insert(*partition, brokers.clone());
        }
        // A tool changes the factor by reassigning every partition. Those that are added later must follow, and as in
        // Kafka they follow the first.
        let first = assigned.get(&0).filter(|_| assigned.len() == partitions as usize);
        let factor = first.map_or(self.factor, |brokers| brokers.len() as u32);
        let all = assigned.into_iter().map(|(partition, brokers)| Assignment { partition, brokers }).collect();
        Ok(Self { factor, assigned: Assignments(all).encode_to_vec().into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_factor_changes_when_the_last_partition_is_reassigned() {
        let assign = |partition| [Assignment { partition, brokers: vec![2, 1] }];
        let half = Replication::of_factor(3).with(&assign(0), 2).unwrap();
        assert_eq!(half.factor(), Some(3));
        assert_eq!(half.clone().with(&assign(2), 2), Err(QueueError::UnknownTopicOrPartition));
        let whole = half.with(&assign(1), 2).unwrap();
        assert_eq!(whole.factor(), Some(2));
        assert_eq!(whole.assigned(), [(0, vec![2, 1]), (1, vec![2, 1])].into());
    }
}
