//! Admin messages that describe a cluster.

use super::codec::{DecodeError, Reader, Wire, Writer, broker_messages};
use super::error_code::ErrorCode;
use super::groups::TopicPartitions;

broker_messages! {
    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool,
        endpoint_type [1..]: i8 = 1,
        include_fenced_brokers [2..]: bool,
    }

    struct DescribeClusterResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        endpoint_type [1..]: i8 = 1,
        cluster_id: String,
        controller_id: i32 = -1,
        brokers: Vec<DescribeClusterBroker>,
        cluster_authorized_operations: i32 = i32::MIN,
    }

    struct DescribeClusterBroker {
        broker_id: i32,
        host: String,
        port: i32,
        rack: Option<String>,
        is_fenced [2..]: bool,
    }
}

broker_messages! {
    struct DescribeTopicPartitionsRequest {
        topics: Vec<TopicName>,
        response_partition_limit: i32 = 2_000,
        cursor: Option<PartitionCursor>,
    }

    struct TopicName {
        name: String,
    }

    struct PartitionCursor {
        topic_name: String,
        partition_index: i32,
    }

    struct DescribeTopicPartitionsResponse {
        throttle_time_ms: i32,
        topics: Vec<DescribedTopic>,
        next_cursor: Option<PartitionCursor>,
    }

    struct DescribedTopic {
        error_code: ErrorCode,
        name: Option<String>,
        topic_id: u128,
        is_internal: bool,
        partitions: Vec<DescribedPartition>,
        topic_authorized_operations: i32 = i32::MIN,
    }

    struct DescribedPartition {
        error_code: ErrorCode,
        partition_index: i32,
        leader_id: i32,
        leader_epoch: i32 = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        eligible_leader_replicas: Vec<i32>,
        last_known_elr: Vec<i32>,
        offline_replicas: Vec<i32>,
    }
}

impl Wire for Option<PartitionCursor> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        // A nullable structure starts with one byte: -1 for null, and 1 if the structure follows.
        (reader.read::<i8>()? >= 0).then(|| reader.read()).transpose()
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(cursor) => writer.variant(1, cursor),
            None => (-1_i8).encode(writer),
        }
    }
}

broker_messages! {
    struct DescribeLogDirsRequest {
        topics: Option<Vec<TopicPartitions>>,
    }

    struct DescribeLogDirsResponse {
        throttle_time_ms: i32,
        error_code [3..]: ErrorCode,
        results: Vec<LogDir>,
    }

    struct LogDir {
        error_code: ErrorCode,
        log_dir: String,
        topics: Vec<LogDirTopic>,
        total_bytes [4..]: i64 = -1,
        usable_bytes [4..]: i64 = -1,
        is_cordoned [5..]: bool,
    }

    struct LogDirTopic {
        name: String,
        partitions: Vec<LogDirPartition>,
    }

    struct LogDirPartition {
        partition_index: i32,
        partition_size: u64,
        offset_lag: i64,
        is_future_key: bool,
    }
}

broker_messages! {
    struct ElectLeadersRequest {
        election_type [1..]: i8,
        topic_partitions: Option<Vec<TopicPartitions>>,
        timeout_ms: i32,
    }

    struct ElectLeadersResponse {
        throttle_time_ms: i32,
        error_code [1..]: ErrorCode,
        replica_election_results: Vec<TopicElection>,
    }

    struct TopicElection {
        topic: String,
        partition_result: Vec<PartitionElection>,
    }

    struct PartitionElection {
        partition_id: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

broker_messages! {
    struct ListConfigResourcesRequest {
        resource_types [1..]: Vec<i8>,
    }

    struct ListConfigResourcesResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        config_resources: Vec<ConfigResource>,
    }

    struct ConfigResource {
        resource_name: String,
        resource_type [1..]: i8,
    }
}

broker_messages! {
    struct AlterPartitionReassignmentsRequest {
        timeout_ms: i32,
        allow_replication_factor_change [1..]: bool = true,
        topics: Vec<ReassignableTopic>,
    }

    struct ReassignableTopic {
        name: String,
        partitions: Vec<ReassignablePartition>,
    }

    struct ReassignablePartition {
        partition_index: i32,
        replicas: Option<Vec<i32>>,
    }

    struct AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        allow_replication_factor_change [1..]: bool = true,
        error_code: ErrorCode,
        error_message: Option<String>,
        responses: Vec<ReassignedTopic>,
    }

    struct ReassignedTopic {
        name: String,
        partitions: Vec<ReassignedPartition>,
    }

    struct ReassignedPartition {
        partition_index: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

broker_messages! {
    struct ListPartitionReassignmentsRequest {
        timeout_ms: i32,
        topics: Option<Vec<TopicPartitions>>,
    }

    struct ListPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        /// Always empty, so the type of its elements is omitted.
        topics: Vec<i8>,
    }
}

broker_messages! {
    struct DescribeQuorumRequest {
        topics: Vec<QuorumRequestTopic>,
    }

    struct QuorumRequestTopic {
        topic_name: String,
        partitions: Vec<QuorumRequestPartition>,
    }

    struct QuorumRequestPartition {
        partition_index: i32,
    }

    struct DescribeQuorumResponse {
        error_code: ErrorCode,
        topics: Vec<QuorumTopic>,
    }

    struct QuorumTopic {
        topic_name: String,
        partitions: Vec<QuorumPartition>,
    }

    struct QuorumPartition {
        partition_index: i32,
        error_code: ErrorCode,
        leader_id: i32 = -1,
        leader_epoch: i32,
        high_watermark: i64,
        current_voters: Vec<ReplicaState>,
        observers: Vec<ReplicaState>,
    }

    struct ReplicaState {
        replica_id: i32,
        log_end_offset: i64 = -1,
        last_fetch_timestamp [1..]: i64 = -1,
        last_caught_up_timestamp [1..]: i64 = -1,
    }
}
