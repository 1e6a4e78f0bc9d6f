//! CreatePartitions, DeleteRecords, ElectLeaders, and the requests about reassignments.
//!
//! A partition stays in its group, and the groups elect their own leaders. So no election is ever needed, and no
//! reassignment is ever in progress.
//!
//! Each request checks the permissions, and passes the items that are left to the queue. `passed` separates those
//! items, and `merge` puts their results back in place. `scatter` splits partitions by group.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_transport::GroupId;

use super::catalog::{AlterMode, alter_topics, find_topics};
use super::cluster::Cluster;
use super::errors::{
    Kind, Rejection, Results, all_rejected, check_writable, each, lookup_name, merge, passed, topics_of,
};
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use super::{LEADER_WAIT_MAX, Shared};
use crate::store::requests;
use crate::wire::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, CreatePartitionsRequest,
    CreatePartitionsResponse, CreatePartitionsTopicResult, DeleteRecordsPartitionResult, DeleteRecordsRequest,
    DeleteRecordsResponse, DeleteRecordsTopicResult, ElectLeadersRequest, ElectLeadersResponse, ErrorCode,
    ListPartitionReassignmentsResponse, PartitionElection, ReassignablePartition, ReassignedPartition, ReassignedTopic,
    TopicElection,
};
use crate::{DeleteRecords, TopicChange};

/// Serves an administrator's requests about the partitions of existing topics.
#[derive(Debug)]
pub(super) struct PartitionsHandler {
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
}

impl PartitionsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
        }
    }

    pub(super) async fn create_partitions(
        &self,
        permissions: &Permissions,
        request: CreatePartitionsRequest,
    ) -> CreatePartitionsResponse {
        let names: Vec<_> = request.topics.iter().map(|topic| lookup_name(&topic.name).to_owned()).collect();
        let found =
            topics_of(self.router.read(requests::describe_topics(names)).await, request.topics.len(), Kind::Admin);
        let capacity = self.cluster.capacity();
        let changes = request.topics.iter().zip(found).map(|(topic, found)| {
            permissions.topic(AclOperation::Alter, &topic.name)?;
            // For an unknown topic, the change reports the error.
            let assignments = match found {
                Err(rejection) if rejection.code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => Vec::new(),
                found => capacity.added_to(&found?, topic)?,
            };
            let name = lookup_name(&topic.name).into();
            Ok(TopicChange { name, partitions: Some(topic.count), edits: Vec::new(), assignments })
        });
        let results =
            alter_topics(&self.router, changes.collect(), AlterMode::from_validate_only(request.validate_only)).await;
        let results = request.topics.into_iter().zip(results).map(|(topic, result)| {
            let (error_code, error_message) = self.metrics.outcome(result);
            CreatePartitionsTopicResult { name: topic.name, error_code, error_message }
        });
        CreatePartitionsResponse { throttle_time_ms: 0, results: results.collect() }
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
        let found = find_topics(&self.router, &Permissions::All, &Vec::from_iter(wanted.keys().cloned())).await;
        let capacity = self.cluster.capacity();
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

        let results = alter_topics(&self.router, changes, AlterMode::Apply).await;
        for (((name, partitions), checked), result) in wanted.into_iter().zip(checks).zip(results) {
            let partitions = partitions.iter().zip(checked).map(|(wanted, check)| {
                let (error_code, error_message) =
                    self.metrics.outcome(check.and(result.as_ref().map_err(Rejection::clone)));
                ReassignedPartition { partition_index: wanted.partition_index, error_code, error_message }
            });
            response.responses.push(ReassignedTopic { name, partitions: partitions.collect() });
        }
        response
    }

    pub(super) fn list_reassignments(&self, permissions: &Permissions) -> ListPartitionReassignmentsResponse {
        ListPartitionReassignmentsResponse {
            error_code: self.metrics.count(permissions.cluster(AclOperation::Describe).into()),
            ..Default::default()
        }
    }

    /// Reports that no partition needs an election. As in Kafka, a request for all partitions leaves those out.
    pub(super) async fn elect_leaders(
        &self,
        permissions: &Permissions,
        request: ElectLeadersRequest,
    ) -> ElectLeadersResponse {
        if let Err(code) = permissions.cluster(AclOperation::Alter) {
            return ElectLeadersResponse { error_code: self.metrics.count(code), ..Default::default() };
        }
        let topics = request.topic_partitions.unwrap_or_default();
        let names: Vec<_> = topics.iter().map(|topic| topic.name.clone()).collect();
        let found = find_topics(&self.router, permissions, &names).await;
        let results = found.into_iter().zip(topics).map(|(found, topic)| {
            let partitions = topic.partitions.into_iter().map(|partition_id| {
                let error_code = match &found {
                    Ok(found) if (0..found.partitions).contains(&partition_id) => ErrorCode::ELECTION_NOT_NEEDED,
                    Ok(_) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
                    Err(rejection) => rejection.code,
                };
                PartitionElection { partition_id, error_code, error_message: None }
            });
            TopicElection { topic: topic.name, partition_result: partitions.collect() }
        });
        ElectLeadersResponse { replica_election_results: results.collect(), ..Default::default() }
    }

    pub(super) async fn delete_records(
        &self,
        permissions: &Permissions,
        request: DeleteRecordsRequest,
    ) -> DeleteRecordsResponse {
        let mut deletions = Vec::new();
        for topic in &request.topics {
            let name = lookup_name(&topic.name);
            let right =
                permissions.topic(AclOperation::Delete, &topic.name).map_err(Rejection::from).and(check_writable(name));
            for wanted in &topic.partitions {
                let below = Some(wanted.offset).filter(|offset| *offset != END);
                deletions.push(match right.clone() {
                    Ok(()) => Ok(DeleteRecords { topic: name.into(), partition: wanted.partition_index, below }),
                    Err(rejection) => Err(rejection),
                });
            }
        }
        let (checks, allowed) = passed(deletions);

        let log = |group, deletions| self.log_deletions(group, deletions);
        let results = if allowed.is_empty() {
            Vec::new()
        } else {
            self.router.scatter(allowed, |it| (&it.topic, it.partition), log).await
        };

        let mut results = merge(checks, results);
        let topics = request.topics.into_iter().map(|topic| {
            let partitions =
                topic.partitions.iter().zip(&mut results).map(|(wanted, result)| DeleteRecordsPartitionResult {
                    partition_index: wanted.partition_index,
                    low_watermark: *result.as_ref().unwrap_or(&-1),
                    error_code: self.metrics.outcome(result).0,
                });
            DeleteRecordsTopicResult { partitions: partitions.collect(), name: topic.name }
        });
        DeleteRecordsResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    async fn log_deletions(&self, group: GroupId, deletions: Vec<DeleteRecords>) -> Results<i64> {
        let count = deletions.len();
        match self.router.call_in(group, requests::delete_records(deletions), LEADER_WAIT_MAX).await {
            Ok(offsets) => each(offsets),
            // Clients send this request to the partition's leader, and retry the same errors as for Produce.
            Err(error) => all_rejected(count, &error, Kind::Produce),
        }
    }
}

/// Represents the high watermark.
const END: i64 = -1;
