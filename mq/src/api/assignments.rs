//! Validates replication factors and replica assignments.
//!
//! No records move: a partition stays in its group. A reassignment only changes which replicas are listed
//! (`listing.rs`), so it completes immediately. A replication factor above the real number of copies is rejected,
//! because it would overstate durability.

use std::collections::BTreeSet;

use triune_member::placement::DATA_VOTERS;

use super::errors::Rejection;
use crate::wire::{CreatableTopic, CreatePartitionsTopic, ErrorCode, ReassignablePartition};
use crate::{Assignment, QueueError, Replication, TopicDescription};

/// The replicas that the cluster can give a partition.
pub(super) struct Capacity {
    /// The ids of all started members, including those that are down.
    pub(super) brokers: BTreeSet<i32>,
    pub(super) has_data_groups: bool,
}

impl Capacity {
    /// The replication factor of a topic that is created without one.
    pub(super) fn default_factor(&self) -> usize {
        self.brokers.len().clamp(1, DATA_VOTERS)
    }

    /// Checks the factor or the assignments of a new topic.
    pub(super) fn replication_of(&self, topic: &CreatableTopic) -> Result<Replication, Rejection> {
        // A data group has fewer copies than there are members, and gets all new topics.
        let copies = if self.has_data_groups { self.default_factor() } else { self.brokers.len() };
        let factor = i32::from(topic.replication_factor);
        let Some(first) = topic.assignments.first() else {
            let factor = if factor == DEFAULT { self.default_factor() } else { factor.try_into().unwrap_or(0) };
            check_factor(factor, copies)?;
            return Ok(Replication::of_factor(factor as u32));
        };

        if (topic.num_partitions, factor) != (DEFAULT, DEFAULT) {
            let message = "with assignments, the number of partitions and the replication factor must be -1";
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
        }
        let partitions = topic.assignments.len() as i32;
        let indexes: BTreeSet<_> = topic.assignments.iter().map(|assignment| assignment.partition_index).collect();
        if !indexes.into_iter().eq(0..partitions) {
            return Err(ErrorCode::INVALID_REPLICA_ASSIGNMENT.into());
        }
        let mut assignments = Vec::new();
        for assigned in &topic.assignments {
            check_length(&assigned.broker_ids, first.broker_ids.len())?;
            assignments.push(self.assignment(assigned.partition_index, &assigned.broker_ids, copies)?);
        }
        Ok(Replication::default().with(&assignments, partitions)?)
    }

    /// Checks the assignments for the partitions that CreatePartitions adds to `topic`.
    pub(super) fn added_to(
        &self,
        topic: &TopicDescription,
        request: &CreatePartitionsTopic,
    ) -> Result<Vec<Assignment>, Rejection> {
        let added = topic.partitions..request.count;
        // Without a new partition, the queue reports the wrong count.
        let Some(lists) = request.assignments.as_ref().filter(|it| !it.is_empty() && !added.is_empty()) else {
            return Ok(Vec::new());
        };
        if lists.len() != added.len() {
            return Err(invalid(format!("{} partitions are added, but {} are assigned", added.len(), lists.len())));
        }
        let mut assignments = Vec::new();
        for (partition, list) in added.zip(lists) {
            check_length(&list.broker_ids, self.factor_of(topic))?;
            assignments.push(self.assignment(partition, &list.broker_ids, self.copies_of(topic))?);
        }
        Ok(assignments)
    }

    /// Returns the number of replicas of the topic's partitions that have no assignment.
    pub(super) fn factor_of(&self, topic: &TopicDescription) -> usize {
        topic.replication.factor().unwrap_or_else(|| self.default_factor())
    }

    fn copies_of(&self, topic: &TopicDescription) -> usize {
        let is_in_data_groups = topic.groups().any(|group| group != 0);
        if is_in_data_groups { self.default_factor() } else { self.brokers.len() }
    }

    /// Checks one partition of AlterPartitionReassignments. `factor` is the number of replicas that it must keep.
    pub(super) fn reassignment(
        &self,
        topic: &TopicDescription,
        wanted: &ReassignablePartition,
        factor: Option<usize>,
    ) -> Result<Assignment, Rejection> {
        if !(0..topic.partitions).contains(&wanted.partition_index) {
            return Err(QueueError::UnknownTopicOrPartition.into());
        }
        // A null list cancels a reassignment.
        let brokers = wanted.replicas.as_ref().ok_or(ErrorCode::NO_REASSIGNMENT_IN_PROGRESS)?;
        let assignment = self.assignment(wanted.partition_index, brokers, self.copies_of(topic))?;
        if factor.is_some_and(|factor| factor != brokers.len()) {
            let message = "the request would change the replication factor, and does not allow that";
            return Err(Rejection::new(ErrorCode::INVALID_REPLICATION_FACTOR, message));
        }
        Ok(assignment)
    }

    fn assignment(&self, partition: i32, brokers: &[i32], copies: usize) -> Result<Assignment, Rejection> {
        if let Some(unknown) = brokers.iter().find(|id| !self.brokers.contains(*id)) {
            return Err(invalid(format!("broker {unknown} does not exist")));
        }
        if BTreeSet::from_iter(brokers).len() < brokers.len() {
            return Err(invalid("duplicate broker in replica assignment"));
        }
        check_factor(brokers.len(), copies).map_err(|rejection| invalid(rejection.message))?;
        Ok(Assignment { partition, brokers: brokers.to_vec() })
    }
}

fn check_factor(factor: usize, copies: usize) -> Result<(), Rejection> {
    let factor_max = copies.min(FACTOR_MAX);
    if (1..=factor_max).contains(&factor) {
        return Ok(());
    }
    let message = format!("a partition can have 1 to {factor_max} replicas; the cluster keeps {copies} copies of it");
    Err(Rejection::new(ErrorCode::INVALID_REPLICATION_FACTOR, message))
}

fn check_length(brokers: &[i32], factor: usize) -> Result<(), Rejection> {
    if brokers.len() == factor { Ok(()) } else { Err(invalid(format!("each partition must have {factor} replicas"))) }
}

fn invalid(message: impl ToString) -> Rejection {
    Rejection::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, message)
}

/// The value that selects the broker's default.
pub(super) const DEFAULT: i32 = -1;
/// The maximum number of replicas of a partition. It bounds the size of a topic's row.
const FACTOR_MAX: usize = 16;
