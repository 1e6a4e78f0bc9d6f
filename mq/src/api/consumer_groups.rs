//! The requests of consumer groups, and their committed offsets. The rules are in [`crate::consumer_group`].
//!
//! A consumer group's state is in group 0. The handlers check permissions, write or read there, and adapt the
//! reply to the request's version.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use triune_member::MemberClient;
use triune_member::api::FIRST_GROUP;

use super::auditing::OffsetResets;
use super::brokers::BrokerDirectory;
use super::catalog::{distinct, find_topics};
use super::cluster::Cluster;
use super::errors::{Kind, code_of, consumer_group_result};
use super::metrics::KafkaMetrics;
use super::patterns::subscription;
use super::permissions::{AclOperation, Permissions};
use super::recording::record_changes;
use super::rewind::adjust_offsets;
use super::routing::{Router, call_with_retries};
use super::topic_ids::{name_topics, unnamed};
use super::{LEADER_WAIT_MAX, Shared, embedded, unexpected};
use crate::consumer_group::{ConsumerGroupReply, EMBEDDED_HOST, Heartbeat, Join, Op, Query};
use crate::store::requests::{self, QueueCall};
use crate::wire::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse,
    DescribeGroupsRequest, DescribeGroupsResponse, DescribedConsumerGroup, DescribedGroup, ErrorCode, HeartbeatRequest,
    HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, ListGroupsRequest,
    ListGroupsResponse, ListedGroup, MemberIdentity, OffsetCommitRequest, OffsetCommitResponse,
    OffsetCommitResponseTopic, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic, RequestHeader, SyncGroupRequest,
    SyncGroupResponse, TopicPartitions,
};

/// Passes the requests of consumer groups to their coordinator.
#[derive(Debug)]
pub(super) struct ConsumerGroupsHandler {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    brokers: Arc<BrokerDirectory>,
    metrics: Arc<KafkaMetrics>,
    initial_rebalance_delay: Duration,
}

impl ConsumerGroupsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            brokers: Arc::clone(&shared.brokers),
            metrics: Arc::clone(&shared.metrics),
            initial_rebalance_delay: shared.settings.initial_rebalance_delay,
        }
    }

    pub(super) async fn join_group(
        &self,
        permissions: &Permissions,
        request: JoinGroupRequest,
        header: &RequestHeader,
        address: IpAddr,
    ) -> JoinGroupResponse {
        let member_id = request.member_id.clone();
        log_reason("consumer is joining its group", &request.group_id, request.reason.as_deref());
        let join = Join {
            request,
            client_id: String::from_utf8_lossy(&header.client_id).into(),
            client_host: format!("/{address}"),
            // From version 4 on, a new consumer first gets its id, and then joins again with it (KIP-394).
            two_steps: header.version >= 4,
            initial_delay_ms: self.initial_rebalance_delay.as_millis() as i32,
            can_skip_assignment: header.version >= 9,
        };
        match self.change_consumer_group(permissions, Op::Join(join)).await {
            ConsumerGroupReply::Joined(response) => response,
            other => JoinGroupResponse { error_code: self.count_reply_code(&other), member_id, ..Default::default() },
        }
    }

    pub(super) async fn sync_group(&self, permissions: &Permissions, request: SyncGroupRequest) -> SyncGroupResponse {
        match self.change_consumer_group(permissions, Op::Sync(request)).await {
            ConsumerGroupReply::Synced(response) => response,
            other => SyncGroupResponse { error_code: self.count_reply_code(&other), ..Default::default() },
        }
    }

    /// Passes a classic heartbeat to the leader, without logging it.
    ///
    /// Success without a leader is safe: the next leader restarts the session, and the log checks each commit's
    /// generation.
    pub(super) async fn heartbeat(&self, permissions: &Permissions, request: HeartbeatRequest) -> HeartbeatResponse {
        let error_code = if let Err(code) = permissions.consumer_group(AclOperation::Read, &request.group_id) {
            self.metrics.count(code)
        } else if self.cluster.known_leader(FIRST_GROUP).is_some() {
            // A separate task, so that a slow leader still gets the heartbeat after the client has its response.
            let member_client = Arc::clone(&self.member_client);
            let QueueCall { call, response } = requests::heartbeat(request);
            let task =
                tokio::spawn(
                    async move { call_with_retries(&member_client, FIRST_GROUP, call, LEADER_WAIT_MAX).await },
                );
            match timeout(HEARTBEAT_WAIT_MAX, task).await {
                Ok(Ok(reply)) => self.count_reply_code(&consumer_group_result(reply.map(response))),
                // The leader is slow. That counts as success, as a missing leader does.
                _ => ErrorCode::NONE,
            }
        } else if !self.member_client.is_following(FIRST_GROUP) {
            self.metrics.count(UNAVAILABLE)
        } else {
            ErrorCode::NONE
        };
        HeartbeatResponse { throttle_time_ms: 0, error_code }
    }

    pub(super) async fn consumer_heartbeat(
        &self,
        permissions: &Permissions,
        request: ConsumerGroupHeartbeatRequest,
        header: &RequestHeader,
        address: IpAddr,
    ) -> ConsumerGroupHeartbeatResponse {
        let client_id = String::from_utf8_lossy(&header.client_id).into();
        let client_host = if embedded::is_caller() { EMBEDDED_HOST.to_owned() } else { format!("/{address}") };
        let error_code = match subscription(&self.router, permissions, &request).await {
            Ok(matches) => {
                let heartbeat = Heartbeat { request, client_id, client_host, matches };
                match self.change_consumer_group(permissions, Op::Heartbeat(heartbeat)).await {
                    ConsumerGroupReply::Heartbeat(response) => return response,
                    other => self.count_reply_code(&other),
                }
            }
            Err(code) => self.metrics.count(code),
        };
        let message = match error_code {
            ErrorCode::GROUP_ID_NOT_FOUND => {
                "the group is a share group, or has members that cannot be mixed with group.protocol=consumer".into()
            }
            code => code.to_string(),
        };
        ConsumerGroupHeartbeatResponse { error_code, error_message: Some(message), ..Default::default() }
    }

    pub(super) async fn describe_consumers(
        &self,
        permissions: &Permissions,
        request: ConsumerGroupDescribeRequest,
    ) -> ConsumerGroupDescribeResponse {
        let replies = self.for_each_consumer_group(request.group_ids, |id| {
            permissions.consumer_group(AclOperation::Describe, &id)?;
            Ok(requests::read_consumer_group(Query::DescribeConsumers(id)).linearizable())
        });
        let groups = replies.await.into_iter().map(|(group_id, reply)| {
            let error_code = match reply {
                ConsumerGroupReply::Consumers(mut group) => {
                    if request.include_authorized_operations {
                        group.authorized_operations = permissions.group_operations(&group_id);
                    }
                    // The description names topics, so the user needs permission to describe each of them.
                    let assignments = group.members.iter().flat_map(|it| [&it.assignment, &it.target_assignment]);
                    let assigned = assignments.flat_map(|it| &it.topic_partitions).map(|topic| &topic.topic_name);
                    let named = group.members.iter().flat_map(|it| &it.subscribed_topic_names);
                    let allowed =
                        named.chain(assigned).try_for_each(|name| permissions.topic(AclOperation::Describe, name));
                    let Err(code) = allowed else {
                        return group;
                    };
                    self.metrics.count(code)
                }
                other => self.count_reply_code(&other),
            };
            DescribedConsumerGroup { group_id, error_code, ..Default::default() }
        });
        ConsumerGroupDescribeResponse { throttle_time_ms: 0, groups: groups.collect() }
    }

    pub(super) async fn leave_group(
        &self,
        permissions: &Permissions,
        mut request: LeaveGroupRequest,
        version: i16,
    ) -> LeaveGroupResponse {
        let is_single = version < 3;
        if is_single {
            request.members = vec![MemberIdentity { member_id: request.member_id.clone(), ..Default::default() }];
        }
        let reason = request.members.first().and_then(|member| member.reason.as_deref());
        log_reason("consumer is leaving its group", &request.group_id, reason);
        match self.change_consumer_group(permissions, Op::Leave(request)).await {
            ConsumerGroupReply::Left(members) => {
                let error_code = members.first().filter(|_| is_single).map_or(ErrorCode::NONE, |only| only.error_code);
                LeaveGroupResponse { throttle_time_ms: 0, error_code, members }
            }
            other => LeaveGroupResponse { error_code: self.count_reply_code(&other), ..Default::default() },
        }
    }

    pub(super) async fn offset_commit(
        &self,
        permissions: &Permissions,
        mut request: OffsetCommitRequest,
        resets: &mut OffsetResets,
    ) -> OffsetCommitResponse {
        let by_id = unnamed(request.topics.iter_mut().map(|it| (it.topic_id, &mut it.name)));
        let ids = name_topics(&self.router, by_id).await;
        let denied = take_denied(&self.metrics, permissions, &mut request);
        let mut topics = match self.change_consumer_group(permissions, Op::Commit(request.clone())).await {
            ConsumerGroupReply::Committed(topics) => topics,
            other => request.results(|_, _| self.count_reply_code(&other)),
        };
        record_changes(resets.find(&request, &topics));
        topics.extend(denied);
        ids.restore_committed(&mut topics);
        OffsetCommitResponse { throttle_time_ms: 0, topics }
    }

    /// Serves OffsetFetch. From version 8 on, a request covers several consumer groups, and each is returned once.
    pub(super) async fn offset_fetch(
        &self,
        permissions: &Permissions,
        request: OffsetFetchRequest,
        version: i16,
    ) -> OffsetFetchResponse {
        if version < 8 {
            return self.offsets_of(permissions, request).await;
        }

        let mut groups = Vec::<OffsetFetchResponseGroup>::new();
        let mut seen = BTreeSet::new();
        for mut asked in request.groups {
            let group_id = asked.group_id.clone();
            if !seen.insert(group_id.clone()) {
                continue;
            }
            let one = OffsetFetchRequest {
                group_id: group_id.clone(),
                topics: asked.topics.take(),
                groups: vec![asked],
                require_stable: request.require_stable,
            };
            let OffsetFetchResponse { topics, error_code, .. } = match groups.last() {
                // Without a leader, each further read would wait as long again.
                Some(last) if last.error_code == UNAVAILABLE => {
                    OffsetFetchResponse { error_code: UNAVAILABLE, ..Default::default() }
                }
                _ if version >= 10 => self.offsets_by_id(permissions, one).await,
                _ => self.offsets_of(permissions, one).await,
            };
            groups.push(OffsetFetchResponseGroup { group_id, topics, error_code });
        }
        OffsetFetchResponse { groups, ..Default::default() }
    }

    /// Like [`Self::offsets_of`], for the versions that identify topics by id.
    async fn offsets_by_id(&self, permissions: &Permissions, mut request: OffsetFetchRequest) -> OffsetFetchResponse {
        let wanted = unnamed(request.topics.iter_mut().flatten().map(|it| (it.topic_id, &mut it.name)));
        let ids = name_topics(&self.router, wanted).await;
        let wants_all = request.topics.is_none();
        let mut response = self.offsets_of(permissions, request).await;
        for topic in &mut response.topics {
            topic.topic_id = ids.restore(&topic.name, topic.partitions.iter_mut().map(|it| &mut it.error_code));
        }

        // A request for all offsets has supplied no ids, so they are looked up. A topic that is not found keeps the id
        // 0, and is omitted.
        if wants_all {
            let names: Vec<_> = response.topics.iter().map(|topic| topic.name.clone()).collect();
            let found = find_topics(&self.router, permissions, &names).await;
            for (found, topic) in found.into_iter().zip(&mut response.topics) {
                topic.topic_id = found.map_or(0, |found| u128::from_be_bytes(found.id));
            }
            response.topics.retain(|topic| topic.topic_id != 0);
        }
        response
    }

    /// Reads the committed offsets of one consumer group.
    async fn offsets_of(&self, permissions: &Permissions, request: OffsetFetchRequest) -> OffsetFetchResponse {
        let reply = match permissions.consumer_group(AclOperation::Describe, &request.group_id) {
            Ok(()) => self.read_consumer_group(Query::Offsets(request.clone())).await,
            Err(code) => ConsumerGroupReply::Code(code),
        };
        let (mut topics, mut error_code) = match reply {
            ConsumerGroupReply::Offsets(topics) => (topics, ErrorCode::NONE),
            other => (Vec::new(), self.count_reply_code(&other)),
        };
        topics.retain(|topic| permissions.topic(AclOperation::Describe, &topic.name).is_ok());
        if let Err(code) = adjust_offsets(&self.router, &request.group_id, &mut topics).await {
            topics.clear();
            error_code = self.metrics.count(code);
        }

        for topic in request.topics.into_iter().flatten() {
            // Version 1 has no code for the whole response, so an error is repeated for each partition.
            let Err(error_code) = error_code.into_result().and(permissions.topic(AclOperation::Describe, &topic.name))
            else {
                continue;
            };
            let failed = |partition_index| OffsetFetchResponsePartition {
                partition_index,
                committed_offset: -1,
                error_code,
                ..Default::default()
            };
            let partitions = topic.partition_indexes.into_iter().map(failed).collect();
            topics.push(OffsetFetchResponseTopic { topic_id: 0, name: topic.name, partitions });
        }
        OffsetFetchResponse { topics, error_code, ..Default::default() }
    }

    pub(super) async fn offset_delete(
        &self,
        permissions: &Permissions,
        mut request: OffsetDeleteRequest,
    ) -> OffsetDeleteResponse {
        let denied: Vec<_> = request
            .topics
            .extract_if(.., |topic| permissions.topic(AclOperation::Read, &topic.name).is_err())
            .collect();
        let reply = match permissions.consumer_group(AclOperation::Delete, &request.group_id) {
            Ok(()) => consumer_group_result(
                self.router.write(requests::change_consumer_group(Op::DeleteOffsets(request))).await,
            ),
            Err(code) => ConsumerGroupReply::Code(code),
        };
        let ConsumerGroupReply::Committed(mut topics) = reply else {
            return OffsetDeleteResponse { error_code: self.count_reply_code(&reply), ..Default::default() };
        };
        topics.extend(TopicPartitions::results(&denied, |_, _| {
            self.metrics.count(ErrorCode::TOPIC_AUTHORIZATION_FAILED)
        }));
        OffsetDeleteResponse { topics, ..Default::default() }
    }

    pub(super) async fn list_groups(
        &self,
        permissions: &Permissions,
        request: ListGroupsRequest,
    ) -> ListGroupsResponse {
        let mut groups = match self.router.read(requests::list_consumer_groups()).await {
            Ok(groups) => groups,
            Err(error) => {
                let error_code = self.metrics.count(code_of(&error, Kind::ConsumerGroup));
                return ListGroupsResponse { error_code, ..Default::default() };
            }
        };
        match self.list_shares().await {
            Ok(shares) => groups.extend(shares),
            Err(code) => {
                return ListGroupsResponse { error_code: self.metrics.count(code), ..Default::default() };
            }
        }

        // Clients query every broker and concatenate the lists, so only one broker returns any.
        if !self.brokers.serves_lists().await {
            groups.clear();
        }
        groups.retain(|group| permissions.consumer_group(AclOperation::Describe, &group.group_id).is_ok());
        let states: BTreeSet<_> = request.states_filter.iter().map(|state| state.to_lowercase()).collect();
        groups.retain(|group| states.is_empty() || states.contains(&group.group_state.to_lowercase()));
        let types: BTreeSet<_> = request.types_filter.iter().map(|name| name.to_lowercase()).collect();
        groups.retain(|group| types.is_empty() || types.contains(&group.group_type));
        ListGroupsResponse { groups, ..Default::default() }
    }

    pub(super) async fn describe_groups(
        &self,
        permissions: &Permissions,
        request: DescribeGroupsRequest,
        version: i16,
    ) -> DescribeGroupsResponse {
        let replies = self.for_each_consumer_group(request.groups, |id| {
            permissions.consumer_group(AclOperation::Describe, &id)?;
            Ok(requests::read_consumer_group(Query::Describe(id)).linearizable())
        });
        let groups = replies.await.into_iter().map(|(group_id, reply)| match reply {
            ConsumerGroupReply::Described(group) if version >= 6 && group.group_state == "Dead" => {
                let error_message = Some(format!("Group {group_id} not found."));
                DescribedGroup { error_code: ErrorCode::GROUP_ID_NOT_FOUND, error_message, ..group }
            }
            ConsumerGroupReply::Described(group) if request.include_authorized_operations => {
                DescribedGroup { authorized_operations: permissions.group_operations(&group_id), ..group }
            }
            ConsumerGroupReply::Described(group) => group,
            other => DescribedGroup { group_id, error_code: self.count_reply_code(&other), ..Default::default() },
        });
        DescribeGroupsResponse { throttle_time_ms: 0, groups: groups.collect() }
    }

    pub(super) async fn delete_groups(
        &self,
        permissions: &Permissions,
        request: DeleteGroupsRequest,
    ) -> DeleteGroupsResponse {
        let replies = self.for_each_consumer_group(request.groups_names, |id| {
            permissions.consumer_group(AclOperation::Delete, &id)?;
            Ok(requests::change_consumer_group(Op::Delete(id)))
        });
        let result = |(group_id, reply)| DeletableGroupResult { group_id, error_code: self.count_reply_code(&reply) };
        DeleteGroupsResponse { throttle_time_ms: 0, results: replies.await.into_iter().map(result).collect() }
    }

    /// Logs the operation. A join or a sync may have to wait for the other consumers. The queue then returns `Wait`,
    /// and a read of the local replica waits for the outcome.
    async fn change_consumer_group(&self, permissions: &Permissions, op: Op) -> ConsumerGroupReply {
        if let Err(code) = permissions.consumer_group(AclOperation::Read, op.group_id()) {
            return ConsumerGroupReply::Code(code);
        }
        let wait = match consumer_group_result(self.router.write(requests::change_consumer_group(op)).await) {
            ConsumerGroupReply::Wait(wait) => requests::read_consumer_group(Query::Wait(wait)),
            reply => return reply,
        };
        consumer_group_result(self.member_client.while_following(FIRST_GROUP, self.router.read_local(wait)).await)
    }

    async fn read_consumer_group(&self, query: Query) -> ConsumerGroupReply {
        consumer_group_result(self.router.read(requests::read_consumer_group(query)).await)
    }

    /// Makes one call for each consumer group. After one that finds no leader, the others fail without a call.
    async fn for_each_consumer_group(
        &self,
        ids: Vec<String>,
        call: impl Fn(String) -> Result<QueueCall<ConsumerGroupReply>, ErrorCode>,
    ) -> Vec<(String, ConsumerGroupReply)> {
        let mut replies = Vec::new();
        for id in distinct(ids) {
            let reply = match replies.last() {
                Some((_, ConsumerGroupReply::Code(UNAVAILABLE))) => ConsumerGroupReply::Code(UNAVAILABLE),
                _ => match call(id.clone()) {
                    Ok(call) => consumer_group_result(self.router.call_in(FIRST_GROUP, call, LEADER_WAIT_MAX).await),
                    Err(code) => ConsumerGroupReply::Code(code),
                },
            };
            replies.push((id, reply));
        }
        replies
    }

    /// Returns and counts the code of a reply that has nothing else.
    fn count_reply_code(&self, reply: &ConsumerGroupReply) -> ErrorCode {
        match reply {
            ConsumerGroupReply::Code(code) => self.metrics.count(*code),
            other => unexpected(other),
        }
    }

    async fn list_shares(&self) -> Result<Vec<ListedGroup>, ErrorCode> {
        let now_ms = self.member_client.clock.now().log_ms;
        self.router
            .read(requests::list_share_groups(now_ms))
            .await
            .map_err(|error| code_of(&error, Kind::ConsumerGroup))
    }
}

/// Removes the topics whose offsets the user must not commit, and returns their results.
pub(super) fn take_denied(
    metrics: &KafkaMetrics,
    permissions: &Permissions,
    request: &mut OffsetCommitRequest,
) -> Vec<OffsetCommitResponseTopic> {
    let group = permissions.consumer_group(AclOperation::Read, &request.group_id);
    let topics =
        request.topics.extract_if(.., |topic| permissions.topic(AclOperation::Read, &topic.name).is_err()).collect();
    let code = group.err().unwrap_or(ErrorCode::TOPIC_AUTHORIZATION_FAILED);
    OffsetCommitRequest { topics, ..Default::default() }.results(|_, _| metrics.count(code))
}

/// Logs the reason that a client gives for a rebalance (KIP-800).
fn log_reason(what: &str, group: &str, reason: Option<&str>) {
    if let Some(reason) = reason.filter(|reason| !reason.is_empty()) {
        tracing::debug!(group, reason, "{what}");
    }
}

/// How long a heartbeat waits for the leader. Some consumers stop reading meanwhile. It must exceed two round trips
/// between members, or a consumer never learns of a rebalance.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_secs(1);
/// The code for "no leader".
const UNAVAILABLE: ErrorCode = ErrorCode::NOT_COORDINATOR;
