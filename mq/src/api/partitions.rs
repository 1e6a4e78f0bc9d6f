//! CreatePartitions, DeleteRecords and OffsetForLeaderEpoch.
//!
//! Each handler checks the permissions, and passes the items that are left to the queue. `passed` separates those
//! items, and `merge` puts their results back in place. `scatter` splits partitions by group.

use std::collections::BTreeSet;

use triune_transport::GroupId;

use super::errors::{
    Kind, Rejection, Results, all_rejected, check_writable, each, lookup_name, merge, passed, topics_of,
};
use super::permissions::{AclOperation, Permissions};
use super::{KafkaApi, LEADER_WAIT_MAX};
use crate::store::requests;
use crate::wire::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult, DeleteRecordsPartitionResult,
    DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult, EpochEndOffset, ErrorCode,
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderTopicResult,
};
use crate::{DeleteRecords, TopicChange, TopicDescription};

/// Whether a request makes its changes, or only checks them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AlterMode {
    Apply,
    ValidateOnly,
}

impl AlterMode {
    /// Converts a request's field of that name.
    pub(super) const fn from_validate_only(validate_only: bool) -> Self {
        if validate_only { Self::ValidateOnly } else { Self::Apply }
    }
}

impl KafkaApi {
    pub(super) async fn create_partitions(
        &self,
        permissions: &Permissions,
        request: CreatePartitionsRequest,
    ) -> CreatePartitionsResponse {
        let names: Vec<_> = request.topics.iter().map(|topic| lookup_name(&topic.name).to_owned()).collect();
        let found = topics_of(self.read(requests::describe_topics(names)).await, request.topics.len(), Kind::Admin);
        let capacity = self.capacity();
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
        let results = self.alter_topics(changes.collect(), AlterMode::from_validate_only(request.validate_only)).await;
        let results = request.topics.into_iter().zip(results).map(|(topic, result)| {
            let (error_code, error_message) = self.outcome(result);
            CreatePartitionsTopicResult { name: topic.name, error_code, error_message }
        });
        CreatePartitionsResponse { throttle_time_ms: 0, results: results.collect() }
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
            self.scatter(allowed, |it| (&it.topic, it.partition), log).await
        };

        let mut results = merge(checks, results);
        let topics = request.topics.into_iter().map(|topic| {
            let partitions =
                topic.partitions.iter().zip(&mut results).map(|(wanted, result)| DeleteRecordsPartitionResult {
                    partition_index: wanted.partition_index,
                    low_watermark: *result.as_ref().unwrap_or(&-1),
                    error_code: self.outcome(result).0,
                });
            DeleteRecordsTopicResult { partitions: partitions.collect(), name: topic.name }
        });
        DeleteRecordsResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    /// Serves OffsetForLeaderEpoch. All records have epoch 0, which ends at the high watermark. As in Kafka, an unknown
    /// epoch has no end.
    pub(super) async fn epoch_ends(
        &self,
        permissions: &Permissions,
        request: OffsetForLeaderEpochRequest,
    ) -> OffsetForLeaderEpochResponse {
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|wanted| ListOffsetsPartition {
                partition_index: wanted.partition,
                current_leader_epoch: wanted.current_leader_epoch,
                timestamp: END,
            });
            let partitions = partitions.collect();
            ListOffsetsTopic { name: topic.topic.clone(), partitions }
        });
        let ends =
            self.list_offsets(permissions, ListOffsetsRequest { topics: topics.collect(), ..Default::default() }).await;

        let topics = request.topics.into_iter().zip(ends.topics).map(|(topic, ends)| {
            let partitions = topic.partitions.iter().zip(ends.partitions).map(|(wanted, end)| {
                let is_known = wanted.leader_epoch == 0 && end.error_code == ErrorCode::NONE;
                let (leader_epoch, end_offset) = if is_known { (0, end.offset) } else { (-1, -1) };
                EpochEndOffset { error_code: end.error_code, partition: wanted.partition, leader_epoch, end_offset }
            });
            OffsetForLeaderTopicResult { partitions: partitions.collect(), topic: topic.topic }
        });
        OffsetForLeaderEpochResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    /// Makes the changes that have passed the API's checks, unless two of them name the same topic.
    pub(super) async fn alter_topics(
        &self,
        changes: Results<TopicChange>,
        mode: AlterMode,
    ) -> Results<TopicDescription> {
        let mut seen = BTreeSet::new();
        let mut repeated = BTreeSet::new();
        // `lookup_name` has replaced each invalid name by the empty one. Those are not duplicates.
        for TopicChange { name, .. } in changes.iter().flatten().filter(|change| !change.name.is_empty()) {
            if !seen.insert(name) {
                repeated.insert(name.clone());
            }
        }
        let changes = changes.into_iter().map(|change| match change? {
            change if repeated.contains(&change.name) => {
                Err(Rejection::new(ErrorCode::INVALID_REQUEST, "duplicate topic in request"))
            }
            change => check_writable(&change.name).and(Ok(change)),
        });
        let (checks, valid) = passed(changes.collect());

        let count = valid.len();
        // Without a valid change there is nothing to log.
        let reply = if mode == AlterMode::ValidateOnly || count == 0 {
            self.read(requests::validate_changes(valid)).await
        } else {
            self.write(requests::alter_topics(valid)).await
        };
        merge(checks, topics_of(reply, count, Kind::Admin)).collect()
    }

    /// Counts an error, and returns it as the two fields of a response.
    pub(super) fn outcome<T>(&self, result: Result<T, Rejection>) -> (ErrorCode, Option<String>) {
        match result {
            Ok(_) => (ErrorCode::NONE, None),
            Err(Rejection { code, message }) => (self.metrics.count(code), Some(message)),
        }
    }

    async fn log_deletions(&self, group: GroupId, deletions: Vec<DeleteRecords>) -> Results<i64> {
        let count = deletions.len();
        match self.call_in(group, requests::delete_records(deletions), LEADER_WAIT_MAX).await {
            Ok(offsets) => each(offsets),
            // Clients send this request to the partition's leader, and retry the same errors as for Produce.
            Err(error) => all_rejected(count, &error, Kind::Produce),
        }
    }
}

/// Represents the high watermark.
const END: i64 = -1;
