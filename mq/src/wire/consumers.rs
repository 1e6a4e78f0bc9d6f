//! Messages of the consumer group protocol of KIP-848.

use super::codec::{DecodeError, Reader, Wire, Writer, broker_messages, messages};
use super::error_code::ErrorCode;

messages! {
    /// A field that is null or -1 has not changed since the last heartbeat.
    pub struct ConsumerGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        member_epoch: i32,
        instance_id: Option<String>,
        rack_id: Option<String>,
        rebalance_timeout_ms: i32 = -1,
        subscribed_topic_names: Option<Vec<String>>,
        subscribed_topic_regex [1..]: Option<String>,
        server_assignor: Option<String>,
        topic_partitions: Option<Vec<AssignedTopic>>,
    }

    pub struct AssignedTopic {
        topic_id: u128,
        partitions: Vec<i32>,
    }

    pub struct ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
        member_id: Option<String>,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<Assignment>,
    }

    pub struct Assignment {
        topic_partitions: Vec<AssignedTopic>,
    }
}

impl Wire for Option<Assignment> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        // A nullable structure starts with one byte: -1 for null, and 1 if the structure follows.
        (reader.read::<i8>()? >= 0).then(|| reader.read()).transpose()
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(assignment) => writer.variant(1, assignment),
            None => (-1_i8).encode(writer),
        }
    }
}

messages! {
    pub struct DescribedConsumerGroup {
        error_code: ErrorCode,
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: String,
        members: Vec<DescribedConsumer>,
        authorized_operations: i32 = i32::MIN,
    }

    pub struct DescribedConsumer {
        member_id: String,
        instance_id: Option<String>,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        subscribed_topic_regex: Option<String>,
        assignment: DescribedAssignment,
        target_assignment: DescribedAssignment,
        /// 1 is a member that uses this protocol.
        member_type [1..]: i8 = 1,
    }

    pub struct DescribedAssignment {
        topic_partitions: Vec<DescribedAssignedTopic>,
    }

    pub struct DescribedAssignedTopic {
        topic_id: u128,
        topic_name: String,
        partitions: Vec<i32>,
    }
}

broker_messages! {
    struct ConsumerGroupDescribeRequest {
        group_ids: Vec<String>,
        include_authorized_operations: bool,
    }

    struct ConsumerGroupDescribeResponse {
        throttle_time_ms: i32,
        groups: Vec<DescribedConsumerGroup>,
    }
}
