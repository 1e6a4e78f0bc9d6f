//! Messages of the classic consumer group protocol, and committed offsets.

use bytes::Bytes;

use super::codec::messages;
use super::error_code::ErrorCode;

messages! {
    pub struct JoinGroupRequest {
        group_id: String,
        session_timeout_ms: i32,
        rebalance_timeout_ms [1..]: i32 = -1,
        member_id: String,
        group_instance_id [5..]: Option<String>,
        protocol_type: String,
        protocols: Vec<JoinGroupRequestProtocol>,
        reason [8..]: Option<String>,
    }

    pub struct JoinGroupRequestProtocol {
        name: String,
        metadata: Bytes,
    }

    pub struct JoinGroupResponse {
        throttle_time_ms [2..]: i32,
        error_code: ErrorCode,
        generation_id: i32 = -1,
        protocol_type [7..]: Option<String>,
        /// The chosen protocol. It may be null from version 7 on.
        protocol_name: Option<String> = Some(String::new()),
        leader: String,
        skip_assignment [9..]: bool,
        member_id: String,
        members: Vec<JoinGroupResponseMember>,
    }

    pub struct JoinGroupResponseMember {
        member_id: String,
        group_instance_id [5..]: Option<String>,
        metadata: Bytes,
    }
}

messages! {
    pub struct SyncGroupRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        group_instance_id [3..]: Option<String>,
        protocol_type [5..]: Option<String>,
        protocol_name [5..]: Option<String>,
        assignments: Vec<SyncGroupRequestAssignment>,
    }

    pub struct SyncGroupRequestAssignment {
        member_id: String,
        assignment: Bytes,
    }

    pub struct SyncGroupResponse {
        throttle_time_ms [1..]: i32,
        error_code: ErrorCode,
        protocol_type [5..]: Option<String>,
        protocol_name [5..]: Option<String>,
        assignment: Bytes,
    }
}

messages! {
    pub struct HeartbeatRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        group_instance_id [3..]: Option<String>,
    }

    pub struct HeartbeatResponse {
        throttle_time_ms [1..]: i32,
        error_code: ErrorCode,
    }
}

messages! {
    pub struct LeaveGroupRequest {
        group_id: String,
        member_id [0..=2]: String,
        members [3..]: Vec<MemberIdentity>,
    }

    pub struct MemberIdentity {
        member_id: String,
        group_instance_id: Option<String>,
        reason [5..]: Option<String>,
    }

    pub struct LeaveGroupResponse {
        throttle_time_ms [1..]: i32,
        error_code: ErrorCode,
        members [3..]: Vec<MemberResponse>,
    }

    pub struct MemberResponse {
        member_id: String,
        group_instance_id: Option<String>,
        error_code: ErrorCode,
    }
}

messages! {
    pub struct OffsetCommitRequest {
        group_id: String,
        generation_id: i32 = -1,
        member_id: String,
        group_instance_id [7..]: Option<String>,
        retention_time_ms [0..=4]: i64 = -1,
        topics: Vec<OffsetCommitRequestTopic>,
    }

    pub struct OffsetCommitRequestTopic {
        name [0..=9]: String,
        topic_id [10..]: u128,
        partitions: Vec<OffsetCommitRequestPartition>,
    }

    pub struct OffsetCommitRequestPartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch [6..]: i32 = -1,
        committed_metadata: Option<String>,
    }

    pub struct OffsetCommitResponse {
        throttle_time_ms [3..]: i32,
        topics: Vec<OffsetCommitResponseTopic>,
    }

    pub struct OffsetCommitResponseTopic {
        name [0..=9]: String,
        topic_id [10..]: u128,
        partitions: Vec<OffsetCommitResponsePartition>,
    }

    pub struct OffsetCommitResponsePartition {
        partition_index: i32,
        error_code: ErrorCode,
    }
}

messages! {
    pub struct OffsetFetchRequest {
        group_id [0..=7]: String,
        topics [0..=7]: Option<Vec<OffsetFetchRequestTopic>>,
        groups [8..]: Vec<OffsetFetchRequestGroup>,
        require_stable [7..]: bool,
    }

    pub struct OffsetFetchRequestGroup {
        group_id: String,
        member_id [9..]: Option<String>,
        member_epoch [9..]: i32 = -1,
        topics: Option<Vec<OffsetFetchRequestTopic>>,
    }

    pub struct OffsetFetchRequestTopic {
        name [0..=9]: String,
        topic_id [10..]: u128,
        partition_indexes: Vec<i32>,
    }

    pub struct OffsetFetchResponse {
        throttle_time_ms [3..]: i32,
        topics [0..=7]: Vec<OffsetFetchResponseTopic>,
        error_code [2..=7]: ErrorCode,
        groups [8..]: Vec<OffsetFetchResponseGroup>,
    }

    pub struct OffsetFetchResponseGroup {
        group_id: String,
        topics: Vec<OffsetFetchResponseTopic>,
        error_code: ErrorCode,
    }

    pub struct OffsetFetchResponseTopic {
        name [0..=9]: String,
        topic_id [10..]: u128,
        partitions: Vec<OffsetFetchResponsePartition>,
    }

    pub struct OffsetFetchResponsePartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch [5..]: i32 = -1,
        metadata: Option<String>,
        error_code: ErrorCode,
    }
}

messages! {
    pub struct ListGroupsRequest {
        states_filter [4..]: Vec<String>,
        types_filter [5..]: Vec<String>,
    }

    pub struct ListGroupsResponse {
        throttle_time_ms [1..]: i32,
        error_code: ErrorCode,
        groups: Vec<ListedGroup>,
    }

    pub struct ListedGroup {
        group_id: String,
        protocol_type: String,
        group_state [4..]: String,
        group_type [5..]: String,
    }
}

messages! {
    pub struct DescribeGroupsRequest {
        groups: Vec<String>,
        include_authorized_operations [3..]: bool,
    }

    pub struct DescribeGroupsResponse {
        throttle_time_ms [1..]: i32,
        groups: Vec<DescribedGroup>,
    }

    pub struct DescribedGroup {
        error_code: ErrorCode,
        error_message [6..]: Option<String>,
        group_id: String,
        group_state: String,
        protocol_type: String,
        protocol_data: String,
        members: Vec<DescribedGroupMember>,
        authorized_operations [3..]: i32 = i32::MIN,
    }

    pub struct DescribedGroupMember {
        member_id: String,
        group_instance_id [4..]: Option<String>,
        client_id: String,
        client_host: String,
        member_metadata: Bytes,
        member_assignment: Bytes,
    }
}

messages! {
    pub struct DeleteGroupsRequest {
        groups_names: Vec<String>,
    }

    pub struct DeleteGroupsResponse {
        throttle_time_ms: i32,
        results: Vec<DeletableGroupResult>,
    }

    pub struct DeletableGroupResult {
        group_id: String,
        error_code: ErrorCode,
    }

    pub struct OffsetDeleteRequest {
        group_id: String,
        topics: Vec<TopicPartitions>,
    }

    pub struct OffsetDeleteResponse {
        error_code: ErrorCode,
        throttle_time_ms: i32,
        topics: Vec<OffsetCommitResponseTopic>,
    }
}

messages! {
    pub struct TopicPartitions {
        name: String,
        partitions: Vec<i32>,
    }
}

impl TopicPartitions {
    /// Builds the topics of a response from the outcome of each partition.
    pub(crate) fn results(topics: &[Self], outcome: impl Fn(&str, i32) -> ErrorCode) -> Vec<OffsetCommitResponseTopic> {
        let results = topics.iter().map(|Self { name, partitions }| {
            let result = |&partition_index| OffsetCommitResponsePartition {
                partition_index,
                error_code: outcome(name, partition_index),
            };
            OffsetCommitResponseTopic {
                topic_id: 0,
                name: name.clone(),
                partitions: partitions.iter().map(result).collect(),
            }
        });
        results.collect()
    }
}
