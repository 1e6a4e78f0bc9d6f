//! Validates replication factors and replica assignments, and serves AlterPartitionReassignments.
//!
//! No records move: a partition stays in its group. A reassignment only changes which replicas are listed
//! (`listing.rs`), so it completes immediately. A replication factor above the real number of copies is rejected,
//! because it would overstate durability.

use std::collections::{BTreeMap, BTreeSet};

use triune_member::placement::DATA_VOTERS;

use super::KafkaApi;
use super::errors::Rejection;
use super::partitions::AlterMode;
use super::permissions::{AclOperation, Permissions};
use crate::wire::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, CreatableTopic, CreatePartitionsTopic,
    ErrorCode, ReassignablePartition, ReassignedPartition, ReassignedTopic,
};
use crate::{Assignment, QueueError, Replication, TopicChange, TopicDescription};

/// The replicas that the cluster can give a partition.
pub(super) struct Capacity {
    /// The ids of all started members, including those that are down.
    brokers: BTreeSet<i32>,
    has_data_groups: bool,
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
        // A topic that was restored from a cluster with several global groups can have partitions in both.
        let is_in_data_groups = topic.groups().any(|group| group != 0);
        if is_in_data_groups { self.default_factor() } else { self.brokers.len() }
    }

    /// Checks one partition of AlterPartitionReassignments. `factor` is the number of replicas that it must keep.
    fn reassignment(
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

impl KafkaApi {
    pub(super) fn capacity(&self) -> Capacity {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let started = topology.members.iter().filter(|member| member.is_started());
        Capacity {
            brokers: started.map(|member| member.ordinal.cast_signed()).collect(),
            has_data_groups: topology.placement.data_groups() > 0,
        }
    }

    pub(super) async fn reassign_partitions(
        &self,
        permissions: &Permissions,
        request: AlterPartitionReassignmentsRequest,
    ) -> AlterPartitionReassignmentsResponse {
        let allow_replication_factor_change = request.allow_replication_factor_change;
        let mut response =
            AlterPartitionReassignmentsResponse { allow_replication_factor_change, ..Default::default() };
        if let Err(code) = permissions.cluster(AclOperation::Alter) {
            response.error_code = self.metrics.count(code);
            return response;
        }

        let mut wanted = BTreeMap::<String, Vec<ReassignablePartition>>::new();
        for topic in request.topics {
            wanted.entry(topic.name).or_default().extend(topic.partitions);
        }
        // As in Kafka, permission to alter the cluster covers every topic.
        let found = self.find_topics(&Permissions::All, &Vec::from_iter(wanted.keys().cloned())).await;
        let capacity = self.capacity();
        let mut checks = Vec::new();
        let mut changes = Vec::new();
        for (topic, (name, partitions)) in found.into_iter().zip(&wanted) {
            let assigned = topic.as_ref().map(|topic| topic.replication.assigned()).unwrap_or_default();
            let check = |wanted: &ReassignablePartition| {
                let topic = topic.as_ref().map_err(Rejection::clone)?;
                let factor = assigned.get(&wanted.partition_index).map_or_else(|| capacity.factor_of(topic), Vec::len);
                capacity.reassignment(topic, wanted, (!allow_replication_factor_change).then_some(factor))
            };
            let checked: Vec<_> = partitions.iter().map(check).collect();
            let assignments = checked.iter().flatten().cloned().collect();
            changes.push(topic.map(|_| TopicChange { name: name.clone(), assignments, ..TopicChange::default() }));
            checks.push(checked);
        }

        let results = self.alter_topics(changes, AlterMode::Apply).await;
        for (((name, partitions), checked), result) in wanted.into_iter().zip(checks).zip(results) {
            let partitions = partitions.iter().zip(checked).map(|(wanted, check)| {
                let (error_code, error_message) = self.outcome(check.and(result.as_ref().map_err(Rejection::clone)));
                ReassignedPartition { partition_index: wanted.partition_index, error_code, error_message }
            });
            response.responses.push(ReassignedTopic { name, partitions: partitions.collect() });
        }
        response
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
