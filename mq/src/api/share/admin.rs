//! The requests about the members and the start offsets of share groups.
//!
//! The members are in group 0. Each start offset is in the group of its partition, so a description of the offsets
//! queries all groups.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::try_join_all;
use triune_member::MemberClient;
use triune_member::api::FIRST_GROUP;

use super::{code_in, coordinator_code, write_share};
use crate::TopicDescription;
use crate::api::catalog::{distinct, find_topics};
use crate::api::errors::{Rejection, Results};
use crate::api::metrics::KafkaMetrics;
use crate::api::permissions::{AclOperation, Permissions};
use crate::api::routing::Router;
use crate::api::{LEADER_WAIT_MAX, Shared};
use crate::share::{Heartbeat, Op, Partition, Reset, ShareReply};
use crate::store::requests;
use crate::wire::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, AlteredSharePartition, AlteredShareTopic,
    ConsumerGroupHeartbeatResponse, DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeletedShareTopic,
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, DescribedShareGroup, ErrorCode, RequestHeader,
    ShareGroupDescribeRequest, ShareGroupDescribeResponse, ShareGroupHeartbeatRequest, ShareOffsetsGroup,
    ShareOffsetsOfGroup, ShareOffsetsPartition, ShareOffsetsTopic,
};

/// Serves the requests of share groups that need no share session.
#[derive(Debug)]
pub(in crate::api) struct ShareAdminHandler {
    member_client: Arc<MemberClient>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
}

impl ShareAdminHandler {
    pub(in crate::api) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
        }
    }

    pub(in crate::api) async fn share_heartbeat(
        &self,
        permissions: &Permissions,
        request: ShareGroupHeartbeatRequest,
        header: &RequestHeader,
        address: IpAddr,
    ) -> ConsumerGroupHeartbeatResponse {
        let client_id = String::from_utf8_lossy(&header.client_id).into();
        let client_host = format!("/{address}");
        let mut names = request.subscribed_topic_names.iter().flatten();
        let allowed = permissions.consumer_group(AclOperation::Read, &request.group_id);
        let code =
            match allowed.and_then(|()| names.try_for_each(|name| permissions.topic(AclOperation::Describe, name))) {
                Ok(()) => match self.coordinate(Op::Heartbeat(Heartbeat { request, client_id, client_host })).await {
                    ShareReply::Heartbeat(response) => return response,
                    other => code_in(&other),
                },
                Err(code) => code,
            };
        let message = match code {
            ErrorCode::GROUP_ID_NOT_FOUND => "this id belongs to a consumer group; choose another one".into(),
            code => code.to_string(),
        };
        let error_code = self.metrics.count(code);
        ConsumerGroupHeartbeatResponse { error_code, error_message: Some(message), ..Default::default() }
    }

    pub(in crate::api) async fn describe_shares(
        &self,
        permissions: &Permissions,
        request: ShareGroupDescribeRequest,
    ) -> ShareGroupDescribeResponse {
        let mut groups = Vec::<DescribedShareGroup>::new();
        for group_id in distinct(request.group_ids) {
            let described = match groups.last() {
                // Without a leader, each further read would wait as long again.
                Some(last) if last.error_code == UNAVAILABLE => Err(UNAVAILABLE),
                _ => self.describe_share(permissions, &group_id).await,
            };
            groups.push(match described {
                Ok(group) if request.include_authorized_operations => {
                    DescribedShareGroup { authorized_operations: permissions.group_operations(&group_id), ..group }
                }
                Ok(group) => group,
                Err(code) => {
                    let (error_code, error_message) = self.metrics.outcome(Err::<(), _>(code.into()));
                    DescribedShareGroup { group_id, error_code, error_message, ..Default::default() }
                }
            });
        }
        ShareGroupDescribeResponse { throttle_time_ms: 0, groups }
    }

    pub(in crate::api) async fn describe_share_offsets(
        &self,
        permissions: &Permissions,
        mut request: DescribeShareGroupOffsetsRequest,
    ) -> DescribeShareGroupOffsetsResponse {
        request.groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
        request.groups.dedup_by(|a, b| a.group_id == b.group_id);
        let mut groups = Vec::<ShareOffsetsGroup>::new();
        for wanted in request.groups {
            let found = match groups.last() {
                Some(last) if last.error_code == UNAVAILABLE => Err(UNAVAILABLE),
                _ => self.offsets_of_share(permissions, &wanted).await,
            };
            let (error_code, error_message) = self.metrics.outcome(found.as_ref().map_err(|code| (*code).into()));
            let group_id = wanted.group_id;
            let topics = found.unwrap_or_default();
            groups.push(ShareOffsetsGroup { group_id, topics, error_code, error_message });
        }
        DescribeShareGroupOffsetsResponse { throttle_time_ms: 0, groups }
    }

    pub(in crate::api) async fn alter_share_offsets(
        &self,
        permissions: &Permissions,
        request: AlterShareGroupOffsetsRequest,
    ) -> AlterShareGroupOffsetsResponse {
        let altered = self.try_alter_share_offsets(permissions, request).await;
        let (error_code, error_message) = self.metrics.outcome(altered.as_ref().map_err(|code| (*code).into()));
        let responses = altered.unwrap_or_default();
        AlterShareGroupOffsetsResponse { throttle_time_ms: 0, error_code, error_message, responses }
    }

    pub(in crate::api) async fn delete_share_offsets(
        &self,
        permissions: &Permissions,
        request: DeleteShareGroupOffsetsRequest,
    ) -> DeleteShareGroupOffsetsResponse {
        let group_id = request.group_id;
        let names = distinct(request.topics.into_iter().map(|it| it.topic_name));
        let topics = self.readable_topics(permissions, &names).await;
        // A `Reset` deletes the offsets of these topics. The share group's coordinator passes it on to their groups.
        let forgotten = topics.iter().flatten().map(id_of).collect();
        let code = match permissions.consumer_group(AclOperation::Delete, &group_id) {
            Ok(()) => code_in(&self.coordinate(Op::Reset(Reset { group_id, forgotten, ..Reset::default() })).await),
            Err(code) => code,
        };

        let results = names.into_iter().zip(topics).filter(|_| code == ErrorCode::NONE).map(|(topic_name, topic)| {
            let topic_id = topic.as_ref().map_or(0, id_of);
            let (error_code, error_message) = self.metrics.outcome(topic);
            DeletedShareTopic { topic_name, topic_id, error_code, error_message }
        });
        let (error_code, error_message) = self.metrics.outcome(code.into_result().map_err(Rejection::from));
        DeleteShareGroupOffsetsResponse { throttle_time_ms: 0, error_code, error_message, responses: results.collect() }
    }

    async fn describe_share(&self, permissions: &Permissions, id: &str) -> Result<DescribedShareGroup, ErrorCode> {
        permissions.consumer_group(AclOperation::Describe, id)?;
        let call = requests::describe_share_group(id.into(), self.member_client.clock.now().log_ms);
        let group = self.router.read(call).await.map_err(coordinator_code)??;
        let mut names = group.members.iter().flat_map(|member| &member.subscribed_topic_names);
        names.try_for_each(|name| permissions.topic(AclOperation::Describe, name))?;
        Ok(group)
    }

    /// Returns all start offsets of a share group, by the names of their topics.
    async fn share_offsets(&self, id: &str) -> Result<BTreeMap<String, ShareOffsetsTopic>, ErrorCode> {
        let first = self.router.read(requests::share_offsets(id.into())).await.map_err(coordinator_code)?;
        // This member may lack a replica of a data group, so it queries their leaders.
        let table = self.member_client.topology().borrow().placement.clone();
        let call = requests::share_offsets_from_leader(id.into());
        let calls = table.data_rows().map(|(group, _)| self.router.call_in(group, call.clone(), LEADER_WAIT_MAX));
        let of_data_groups = try_join_all(Vec::from_iter(calls)).await.map_err(coordinator_code)?;
        let mut all = BTreeMap::<_, ShareOffsetsTopic>::new();
        for topics in [first].into_iter().chain(of_data_groups) {
            for mut topic in topics? {
                if let Some(earlier) = all.remove(&topic.topic_name) {
                    topic.partitions.extend(earlier.partitions);
                }
                topic.partitions.sort_by_key(|partition| partition.partition_index);
                all.insert(topic.topic_name.clone(), topic);
            }
        }
        Ok(all)
    }

    async fn offsets_of_share(
        &self,
        permissions: &Permissions,
        wanted: &ShareOffsetsOfGroup,
    ) -> Result<Vec<ShareOffsetsTopic>, ErrorCode> {
        permissions.consumer_group(AclOperation::Describe, &wanted.group_id)?;
        let mut all = self.share_offsets(&wanted.group_id).await?;
        all.retain(|name, _| permissions.topic(AclOperation::Describe, name).is_ok());
        let Some(topics) = &wanted.topics else { return Ok(all.into_values().collect()) };
        let topics = topics.iter().map(|topic| {
            let known = all.get(&topic.name);
            let error_code = permissions.topic(AclOperation::Describe, &topic.name).into();
            let partitions = topic.partitions.iter().map(|&partition_index| {
                let blank = ShareOffsetsPartition { partition_index, error_code, ..Default::default() };
                find(known, partition_index).cloned().unwrap_or(blank)
            });
            let topic_id = known.map_or(0, |known| known.topic_id);
            ShareOffsetsTopic { topic_name: topic.name.clone(), topic_id, partitions: partitions.collect() }
        });
        Ok(topics.collect())
    }

    async fn try_alter_share_offsets(
        &self,
        permissions: &Permissions,
        AlterShareGroupOffsetsRequest { group_id, topics }: AlterShareGroupOffsetsRequest,
    ) -> Result<Vec<AlteredShareTopic>, ErrorCode> {
        permissions.consumer_group(AclOperation::Read, &group_id)?;
        let names: Vec<_> = topics.iter().map(|topic| topic.topic_name.clone()).collect();
        let found = self.readable_topics(permissions, &names).await;
        let check = |found: &Result<TopicDescription, Rejection>, index, offset: i64| -> Result<Partition, ErrorCode> {
            match found {
                Ok(topic) if !(0..topic.partitions).contains(&index) => Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
                Ok(_) if offset < 0 => Err(ErrorCode::INVALID_REQUEST),
                Ok(topic) => Ok((id_of(topic), index)),
                Err(rejection) => Err(rejection.code),
            }
        };

        let wanted =
            topics.iter().zip(&found).flat_map(|(topic, found)| topic.partitions.iter().map(move |it| (found, it)));
        let starts = wanted
            .flat_map(|(found, it)| Some((check(found, it.partition_index, it.start_offset).ok()?, it.start_offset)));
        let reset = Reset { group_id: group_id.clone(), starts: starts.collect(), forgotten: Vec::new() };
        if !reset.starts.is_empty() {
            code_in(&self.coordinate(Op::Reset(reset)).await).into_result()?;
        }

        // The coordinator passes the offsets on to the groups of their partitions. A group that has reached its limit
        // on offsets drops a new one, and cannot notify the coordinator. So the result is read back.
        let stored = self.share_offsets(&group_id).await?;
        let results = topics.into_iter().zip(&found).map(|(topic, found)| {
            let partitions = topic.partitions.iter().map(|it| {
                let is_stored =
                    find(stored.get(&topic.topic_name), it.partition_index).ok_or(ErrorCode::POLICY_VIOLATION);
                let result = check(found, it.partition_index, it.start_offset).and(is_stored);
                let (error_code, error_message) = self.metrics.outcome(result.map_err(Rejection::from));
                AlteredSharePartition { partition_index: it.partition_index, error_code, error_message }
            });
            let topic_id = found.as_ref().map_or(0, id_of);
            AlteredShareTopic { partitions: partitions.collect(), topic_name: topic.topic_name, topic_id }
        });
        Ok(results.collect())
    }

    async fn readable_topics(&self, permissions: &Permissions, names: &[String]) -> Results<TopicDescription> {
        let found = find_topics(&self.router, permissions, names).await.into_iter().zip(names);
        found
            .map(|(topic, name)| permissions.topic(AclOperation::Read, name).map_err(Rejection::from).and(topic))
            .collect()
    }

    /// Logs an operation in group 0, which coordinates the share group.
    async fn coordinate(&self, op: Op) -> ShareReply {
        let outcome = write_share(&self.router, FIRST_GROUP, op).await;
        outcome.unwrap_or_else(|error| ShareReply::Code(coordinator_code(error)))
    }
}

fn find(topic: Option<&ShareOffsetsTopic>, index: i32) -> Option<&ShareOffsetsPartition> {
    let partitions = &topic?.partitions;
    partitions.get(partitions.binary_search_by_key(&index, |it| it.partition_index).ok()?)
}

const fn id_of(topic: &TopicDescription) -> u128 {
    u128::from_be_bytes(topic.id)
}

/// The code for "no leader".
const UNAVAILABLE: ErrorCode = ErrorCode::NOT_COORDINATOR;
