//! Messages of share groups (KIP-932), with the additions of KIP-1206, KIP-1222 and KIP-1226.

use super::codec::{Records, broker_messages, messages};
use super::consumers::{AssignedTopic, DescribedAssignment};
use super::error_code::ErrorCode;
use super::groups::TopicPartitions;

messages! {
    /// A field that is null has not changed since the last heartbeat.
    pub struct ShareGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        member_epoch: i32,
        rack_id: Option<String>,
        subscribed_topic_names: Option<Vec<String>>,
    }

    pub struct ShareGroupDescribeRequest {
        group_ids: Vec<String>,
        include_authorized_operations: bool,
    }

    pub struct ShareGroupDescribeResponse {
        throttle_time_ms: i32,
        groups: Vec<DescribedShareGroup>,
    }

    pub struct DescribedShareGroup {
        error_code: ErrorCode,
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: String,
        members: Vec<DescribedShareMember>,
        authorized_operations: i32 = i32::MIN,
    }

    pub struct DescribedShareMember {
        member_id: String,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        assignment: DescribedAssignment,
    }
}

messages! {
    pub struct AcknowledgementBatch {
        first_offset: i64,
        last_offset: i64,
        /// One for all offsets, or one for each.
        acknowledge_types: Vec<i8>,
    }

    pub struct AcquiredRecords {
        first_offset: i64,
        last_offset: i64,
        delivery_count: i16,
    }
}

broker_messages! {
    struct ShareFetchRequest {
        group_id: Option<String>,
        member_id: Option<String>,
        /// 0 opens a session and -1 closes it.
        share_session_epoch: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        max_records: i32,
        batch_size: i32,
        /// With 0, `max_records` may be exceeded to finish a batch. With 1, it is exact.
        share_acquire_mode [2..]: i8,
        is_renew_ack [2..]: bool,
        topics: Vec<ShareTopic>,
        forgotten_topics_data: Vec<AssignedTopic>,
    }

    struct ShareTopic {
        topic_id: u128,
        partitions: Vec<SharePartition>,
    }

    struct SharePartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch>,
    }

    struct ShareFetchResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        acquisition_lock_timeout_ms: i32,
        responses: Vec<ShareFetchedTopic>,
        node_endpoints: Vec<NodeEndpoint>,
    }

    struct ShareFetchedTopic {
        topic_id: u128,
        partitions: Vec<ShareFetchedPartition>,
    }

    struct ShareFetchedPartition {
        partition_index: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        acknowledge_error_code: ErrorCode,
        acknowledge_error_message: Option<String>,
        current_leader: LeaderIdAndEpoch,
        records: Records,
        acquired_records: Vec<AcquiredRecords>,
    }

    struct LeaderIdAndEpoch {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }

    struct NodeEndpoint {
        node_id: i32,
        host: String,
        port: i32,
        rack: Option<String>,
    }

    struct ShareAcknowledgeRequest {
        group_id: Option<String>,
        member_id: Option<String>,
        share_session_epoch: i32,
        is_renew_ack [2..]: bool,
        topics: Vec<ShareTopic>,
    }

    struct ShareAcknowledgeResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        acquisition_lock_timeout_ms [2..]: i32,
        responses: Vec<ShareAcknowledgedTopic>,
        node_endpoints: Vec<NodeEndpoint>,
    }

    struct ShareAcknowledgedTopic {
        topic_id: u128,
        partitions: Vec<ShareAcknowledgedPartition>,
    }

    struct ShareAcknowledgedPartition {
        partition_index: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        current_leader: LeaderIdAndEpoch,
    }
}

messages! {
    pub struct ShareOffsetsTopic {
        topic_name: String,
        topic_id: u128,
        partitions: Vec<ShareOffsetsPartition>,
    }

    pub struct ShareOffsetsPartition {
        partition_index: i32,
        start_offset: i64 = -1,
        leader_epoch: i32 = -1,
        lag [1..]: i64 = -1,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

messages! {
    pub struct DescribeShareGroupOffsetsRequest {
        groups: Vec<ShareOffsetsOfGroup>,
    }

    pub struct ShareOffsetsOfGroup {
        group_id: String,
        /// Null selects all topics.
        topics: Option<Vec<TopicPartitions>>,
    }

    pub struct DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        groups: Vec<ShareOffsetsGroup>,
    }

    pub struct ShareOffsetsGroup {
        group_id: String,
        topics: Vec<ShareOffsetsTopic>,
        error_code: ErrorCode,
        error_message: Option<String>,
    }

    pub struct AlterShareGroupOffsetsRequest {
        group_id: String,
        topics: Vec<ShareStartsTopic>,
    }

    pub struct ShareStartsTopic {
        topic_name: String,
        partitions: Vec<ShareStart>,
    }

    pub struct ShareStart {
        partition_index: i32,
        start_offset: i64,
    }

    pub struct AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        responses: Vec<AlteredShareTopic>,
    }

    pub struct AlteredShareTopic {
        topic_name: String,
        topic_id: u128,
        partitions: Vec<AlteredSharePartition>,
    }

    pub struct AlteredSharePartition {
        partition_index: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

broker_messages! {
    struct DeleteShareGroupOffsetsRequest {
        group_id: String,
        topics: Vec<ShareTopicName>,
    }

    struct ShareTopicName {
        topic_name: String,
    }

    struct DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        responses: Vec<DeletedShareTopic>,
    }

    struct DeletedShareTopic {
        topic_name: String,
        topic_id: u128,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}
