//! Messages that write and read records.

use bytes::Bytes;

use super::codec::{Records, messages};
use super::error_code::ErrorCode;

messages! {
    pub struct InitProducerIdRequest {
        transactional_id: Option<String>,
        transaction_timeout_ms: i32,
        producer_id [3..]: i64 = -1,
        producer_epoch [3..]: i16 = -1,
    }

    pub struct InitProducerIdResponse {
        throttle_time_ms: i32,
        error_code: ErrorCode,
        producer_id: i64 = -1,
        producer_epoch: i16,
    }
}

messages! {
    pub struct ProduceRequest {
        transactional_id: Option<String>,
        acks: i16,
        timeout_ms: i32,
        topic_data: Vec<TopicProduceData>,
    }

    pub struct TopicProduceData {
        name [0..=12]: String,
        topic_id [13..]: u128,
        partition_data: Vec<PartitionProduceData>,
    }

    pub struct PartitionProduceData {
        index: i32,
        records: Bytes,
    }

    pub struct ProduceResponse {
        responses: Vec<TopicProduceResponse>,
        throttle_time_ms: i32,
    }

    pub struct TopicProduceResponse {
        name [0..=12]: String,
        topic_id [13..]: u128,
        partition_responses: Vec<PartitionProduceResponse>,
    }

    pub struct PartitionProduceResponse {
        index: i32,
        error_code: ErrorCode,
        base_offset: i64,
        log_append_time_ms: i64 = -1,
        log_start_offset [5..]: i64 = -1,
        record_errors [8..]: Vec<BatchIndexAndErrorMessage>,
        error_message [8..]: Option<String>,
    }

    pub struct BatchIndexAndErrorMessage {
        batch_index: i32,
        batch_index_error_message: Option<String>,
    }
}

messages! {
    pub struct FetchRequest {
        replica_id [0..=14]: i32 = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        isolation_level: i8,
        session_id [7..]: i32,
        session_epoch [7..]: i32 = -1,
        topics: Vec<FetchTopic>,
        forgotten_topics_data [7..]: Vec<ForgottenTopic>,
        rack_id [11..]: String,
    }

    pub struct FetchTopic {
        topic [0..=12]: String,
        topic_id [13..]: u128,
        partitions: Vec<FetchPartition>,
    }

    pub struct FetchPartition {
        partition: i32,
        current_leader_epoch [9..]: i32 = -1,
        fetch_offset: i64,
        last_fetched_epoch [12..]: i32 = -1,
        log_start_offset [5..]: i64 = -1,
        partition_max_bytes: i32,
    }

    pub struct ForgottenTopic {
        topic [0..=12]: String,
        topic_id [13..]: u128,
        partitions: Vec<i32>,
    }

    pub struct FetchResponse {
        throttle_time_ms: i32,
        error_code [7..]: ErrorCode,
        session_id [7..]: i32,
        responses: Vec<FetchableTopicResponse>,
    }

    pub struct FetchableTopicResponse {
        topic [0..=12]: String,
        topic_id [13..]: u128,
        partitions: Vec<FetchPartitionResponse>,
    }

    pub struct FetchPartitionResponse {
        partition_index: i32,
        error_code: ErrorCode,
        high_watermark: i64,
        last_stable_offset: i64 = -1,
        log_start_offset [5..]: i64 = -1,
        aborted_transactions: Option<Vec<AbortedTransaction>>,
        preferred_read_replica [11..]: i32 = -1,
        records: Records,
    }

    pub struct AbortedTransaction {
        producer_id: i64,
        first_offset: i64,
    }
}

messages! {
    pub struct ListOffsetsRequest {
        replica_id: i32,
        isolation_level [2..]: i8,
        topics: Vec<ListOffsetsTopic>,
        timeout_ms [10..]: i32,
    }

    pub struct ListOffsetsTopic {
        name: String,
        partitions: Vec<ListOffsetsPartition>,
    }

    pub struct ListOffsetsPartition {
        partition_index: i32,
        current_leader_epoch [4..]: i32 = -1,
        timestamp: i64,
    }

    pub struct ListOffsetsResponse {
        throttle_time_ms [2..]: i32,
        topics: Vec<ListOffsetsTopicResponse>,
    }

    pub struct ListOffsetsTopicResponse {
        name: String,
        partitions: Vec<ListOffsetsPartitionResponse>,
    }

    pub struct ListOffsetsPartitionResponse {
        partition_index: i32,
        error_code: ErrorCode,
        timestamp: i64 = -1,
        offset: i64 = -1,
        leader_epoch [4..]: i32 = -1,
    }
}
