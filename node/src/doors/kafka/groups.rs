//! Consumer groups and committed offsets. The rules are in [`triune_mq::group`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use triune_mq::group::{Answer, Join, Op, Query};
use triune_mq::wire::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    DescribedGroup, ErrorCode, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupResponse, ListGroupsRequest, ListGroupsResponse, MemberIdentity, OffsetCommitRequest,
    OffsetCommitResponse, OffsetFetchRequest, OffsetFetchResponse, OffsetFetchResponsePartition,
    OffsetFetchResponseTopic, RequestHeader, SyncGroupRequest, SyncGroupResponse,
};

use super::errors::{Kind, code_of};
use super::topics::distinct;
use super::{HOLD_MAX, KafkaDoor, unexpected};
use crate::doors::Client;
use crate::member::api::{Call, Refusal};
use crate::member::stores::{LeaderRequest, mq};

impl KafkaDoor {
    pub(super) async fn join_group(
        &self,
        request: JoinGroupRequest,
        header: &RequestHeader,
        client: &Client,
    ) -> JoinGroupResponse {
        let member_id = request.member_id.clone();
        let join = Join {
            request,
            client_id: String::from_utf8_lossy(&header.client_id).into(),
            client_host: format!("/{}", client.remote.ip()),
            two_steps: header.version >= 4,
        };
        match self.change_group(Op::Join(join)).await {
            Answer::Joined(response) => response,
            other => JoinGroupResponse { error_code: self.code(&other), member_id, ..Default::default() },
        }
    }

    pub(super) async fn sync_group(&self, request: SyncGroupRequest) -> SyncGroupResponse {
        match self.change_group(Op::Sync(request)).await {
            Answer::Synced(response) => response,
            other => SyncGroupResponse { error_code: self.code(&other), ..Default::default() },
        }
    }

    /// Success without a leader is safe: the next leader restarts the session, and commits are fenced by the log.
    pub(super) async fn heartbeat(self: &Arc<Self>, request: HeartbeatRequest) -> HeartbeatResponse {
        let error_code = if self.is_cut_off() {
            self.metrics.count(UNAVAILABLE)
        } else if self.knows_leader() {
            // A task of its own, so that a slow leader still gets the heartbeat after the client has its response.
            let (door, call) = (Arc::clone(self), Call::ask(LeaderRequest::Mq(request.into())));
            match timeout(HEARTBEAT_WAIT_MAX, tokio::spawn(async move { door.call(call, HOLD_MAX).await })).await {
                Ok(Ok(answer)) => self.code(&group_answer(answer)),
                _ => ErrorCode::NONE,
            }
        } else {
            ErrorCode::NONE
        };
        HeartbeatResponse { throttle_time_ms: 0, error_code }
    }

    pub(super) async fn leave_group(&self, mut request: LeaveGroupRequest, version: i16) -> LeaveGroupResponse {
        let is_single = version < 3;
        if is_single {
            request.members = vec![MemberIdentity { member_id: request.member_id.clone(), ..Default::default() }];
        }
        match self.change_group(Op::Leave(request)).await {
            Answer::Left(members) => {
                let error_code = members.first().filter(|_| is_single).map_or(ErrorCode::NONE, |only| only.error_code);
                LeaveGroupResponse { throttle_time_ms: 0, error_code, members }
            }
            other => LeaveGroupResponse { error_code: self.code(&other), ..Default::default() },
        }
    }

    pub(super) async fn offset_commit(&self, request: OffsetCommitRequest) -> OffsetCommitResponse {
        let topics = match self.change_group(Op::Commit(request.clone())).await {
            Answer::Committed(topics) => topics,
            other => request.results(|_, _| self.code(&other)),
        };
        OffsetCommitResponse { throttle_time_ms: 0, topics }
    }

    pub(super) async fn offset_fetch(&self, request: OffsetFetchRequest) -> OffsetFetchResponse {
        let error_code = match self.read_group(Query::Offsets(request.clone())).await {
            Answer::Offsets(topics) => return OffsetFetchResponse { topics, ..Default::default() },
            other => self.code(&other),
        };
        // Version 1 has only the codes of the partitions.
        let failed = |partition_index| OffsetFetchResponsePartition {
            partition_index,
            committed_offset: -1,
            error_code,
            ..Default::default()
        };
        let topics = request.topics.into_iter().flatten().map(|topic| OffsetFetchResponseTopic {
            name: topic.name,
            partitions: topic.partition_indexes.into_iter().map(failed).collect(),
        });
        OffsetFetchResponse { throttle_time_ms: 0, topics: topics.collect(), error_code }
    }

    pub(super) async fn list_groups(&self, request: ListGroupsRequest) -> ListGroupsResponse {
        let mut groups = match self.read_group(Query::List).await {
            Answer::Listed(groups) => groups,
            other => return ListGroupsResponse { error_code: self.code(&other), ..Default::default() },
        };
        // Clients ask every broker and concatenate the answers.
        if self.brokers().await.is_some_and(|brokers| brokers.preferred.node_id != brokers.own_id) {
            groups.clear();
        }
        let states: BTreeSet<_> = request.states_filter.iter().map(|state| state.to_lowercase()).collect();
        groups.retain(|group| states.is_empty() || states.contains(&group.group_state.to_lowercase()));
        ListGroupsResponse { groups, ..Default::default() }
    }

    pub(super) async fn describe_groups(&self, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
        let answers =
            self.for_each_group(request.groups, |id| Call::read(mq::Query::Group(Query::Describe(id).into()), true));
        let groups = answers.await.into_iter().map(|(group_id, answer)| match answer {
            Answer::Described(group) => group,
            other => DescribedGroup { group_id, error_code: self.code(&other), ..Default::default() },
        });
        DescribeGroupsResponse { throttle_time_ms: 0, groups: groups.collect() }
    }

    pub(super) async fn delete_groups(&self, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
        let answers = self.for_each_group(request.groups_names, |id| Call::write(mq::Op::from(Op::Delete(id)))).await;
        let result = |(group_id, answer)| DeletableGroupResult { group_id, error_code: self.code(&answer) };
        DeleteGroupsResponse { throttle_time_ms: 0, results: answers.into_iter().map(result).collect() }
    }

    /// Logs the operation. If it has to wait for other members of the group, it waits at this replica.
    async fn change_group(&self, op: Op) -> Answer {
        let wait = match group_answer(self.write(op.into()).await) {
            Answer::Wait(wait) => mq::Query::Group(Query::Wait(wait).into()),
            answer => return answer,
        };
        let mut outcome = std::pin::pin!(self.read_local(wait));
        while !self.is_cut_off() {
            if let Ok(answer) = timeout(HOLD_MAX, &mut outcome).await {
                return group_answer(answer);
            }
        }
        Answer::Code(UNAVAILABLE)
    }

    async fn read_group(&self, query: Query) -> Answer {
        group_answer(self.read(mq::Query::Group(query.into())).await)
    }

    /// Makes one call per group, until one finds no leader.
    async fn for_each_group(&self, ids: Vec<String>, call: fn(String) -> Call) -> Vec<(String, Answer)> {
        let mut answers = Vec::new();
        for id in distinct(ids) {
            let answer = match answers.last() {
                Some((_, Answer::Code(UNAVAILABLE))) => Answer::Code(UNAVAILABLE),
                _ => group_answer(self.call(call(id.clone()), HOLD_MAX).await),
            };
            answers.push((id, answer));
        }
        answers
    }

    fn code(&self, answer: &Answer) -> ErrorCode {
        match answer {
            Answer::Code(code) => self.metrics.count(*code),
            other => unexpected(other),
        }
    }
}

fn group_answer(answer: Result<mq::Answer, Refusal>) -> Answer {
    match answer {
        Ok(mq::Answer::Group(answer)) => *answer,
        Ok(other) => unexpected(&other),
        Err(refusal) => Answer::Code(code_of(&refusal, Kind::Group)),
    }
}

/// Some consumers stop reading while a heartbeat is held. It must exceed two round trips between members, or a
/// consumer never learns of a rebalance.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_secs(1);
const UNAVAILABLE: ErrorCode = ErrorCode::NOT_COORDINATOR;
