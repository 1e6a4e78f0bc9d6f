//! Messages about brokers, topics and their settings.

use super::codec::{DecodeError, Reader, Wire, Writer, broker_messages, messages};
use super::error_code::ErrorCode;

messages! {
    pub struct ApiVersionsRequest {
        client_software_name [3..]: String,
        client_software_version [3..]: String,
        cluster_id [5..]: Option<String>,
        node_id [5..]: i32 = -1,
    }

    pub struct ApiVersion {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    pub struct Feature {
        name: String,
        min_version: i16,
        max_version: i16,
    }
}

#[allow(missing_docs, reason = "Kafka's protocol guide describes the fields")]
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApiVersionsResponse {
    pub error_code: ErrorCode,
    pub api_keys: Vec<ApiVersion>,
    /// The features, each of which is also finalized at its highest version. Decoding skips them.
    pub supported_features: Vec<Feature>,
}

impl Wire for ApiVersionsResponse {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { error_code: reader.read()?, api_keys: reader.read()?, supported_features: Vec::new() })
    }

    fn encode(&self, writer: &mut Writer) {
        let throttle_time_ms = 0_i32;
        let features_epoch = 1_i64;
        self.error_code.encode(writer);
        self.api_keys.encode(writer);
        if writer.version >= 1 {
            throttle_time_ms.encode(writer);
        }
        // librdkafka requests version 3, and its older releases misread some tagged fields.
        if writer.version < 4 {
            writer.empty_tags();
            return;
        }
        let mut finalized = self.supported_features.clone();
        for feature in &mut finalized {
            feature.min_version = feature.max_version;
        }
        writer.tags(&[&|tag| self.supported_features.encode(tag), &|tag| features_epoch.encode(tag), &|tag| {
            finalized.encode(tag)
        }]);
    }
}

messages! {
    pub struct MetadataRequest {
        topics: Option<Vec<MetadataRequestTopic>>,
        allow_auto_topic_creation [4..]: bool = true,
        include_cluster_authorized_operations [8..=10]: bool,
        include_topic_authorized_operations [8..]: bool,
    }

    pub struct MetadataRequestTopic {
        topic_id [10..]: u128,
        name: Option<String>,
    }

    pub struct MetadataResponse {
        throttle_time_ms [3..]: i32,
        brokers: Vec<MetadataResponseBroker>,
        cluster_id [2..]: Option<String>,
        controller_id [1..]: i32 = -1,
        topics: Vec<MetadataResponseTopic>,
        cluster_authorized_operations [8..=10]: i32 = i32::MIN,
        error_code [13..]: ErrorCode,
    }

    pub struct MetadataResponseBroker {
        node_id: i32,
        host: String,
        port: i32,
        rack [1..]: Option<String>,
    }

    pub struct MetadataResponseTopic {
        error_code: ErrorCode,
        name: Option<String>,
        topic_id [10..]: u128,
        is_internal [1..]: bool,
        partitions: Vec<MetadataResponsePartition>,
        topic_authorized_operations [8..]: i32 = i32::MIN,
    }

    pub struct MetadataResponsePartition {
        error_code: ErrorCode,
        partition_index: i32,
        leader_id: i32,
        leader_epoch [7..]: i32 = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        offline_replicas [5..]: Vec<i32>,
    }
}

broker_messages! {
    struct FindCoordinatorRequest {
        key [0..=3]: String,
        key_type [1..]: i8,
        coordinator_keys [4..]: Vec<String>,
    }

    struct FindCoordinatorResponse {
        throttle_time_ms [1..]: i32,
        error_code [0..=3]: ErrorCode,
        error_message [1..=3]: Option<String>,
        node_id [0..=3]: i32,
        host [0..=3]: String,
        port [0..=3]: i32,
        coordinators [4..]: Vec<FoundCoordinator>,
    }

    struct FoundCoordinator {
        key: String,
        node_id: i32,
        host: String,
        port: i32,
        error_code: ErrorCode,
        error_message: Option<String>,
    }
}

messages! {
    pub struct CreateTopicsRequest {
        topics: Vec<CreatableTopic>,
        timeout_ms: i32 = 60_000,
        validate_only: bool,
    }

    pub struct CreatableTopic {
        name: String,
        num_partitions: i32,
        replication_factor: i16,
        assignments: Vec<CreatableReplicaAssignment>,
        configs: Vec<CreatableTopicConfig>,
    }

    pub struct CreatableReplicaAssignment {
        partition_index: i32,
        broker_ids: Vec<i32>,
    }

    pub struct CreatableTopicConfig {
        name: String,
        value: Option<String>,
    }

    pub struct CreateTopicsResponse {
        throttle_time_ms: i32,
        topics: Vec<CreatableTopicResult>,
    }

    pub struct CreatableTopicResult {
        name: String,
        topic_id [7..]: u128,
        error_code: ErrorCode,
        error_message: Option<String>,
        num_partitions [5..]: i32 = -1,
        replication_factor [5..]: i16 = -1,
        configs [5..]: Option<Vec<CreatableTopicConfigs>>,
    }

    pub struct CreatableTopicConfigs {
        name: String,
        value: Option<String>,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
    }
}

messages! {
    pub struct DeleteTopicsRequest {
        topics [6..]: Vec<DeleteTopicState>,
        topic_names [0..=5]: Vec<String>,
        timeout_ms: i32,
    }

    pub struct DeleteTopicState {
        name: Option<String>,
        topic_id: u128,
    }

    pub struct DeleteTopicsResponse {
        throttle_time_ms: i32,
        responses: Vec<DeletableTopicResult>,
    }

    pub struct DeletableTopicResult {
        name: Option<String>,
        topic_id [6..]: u128,
        error_code: ErrorCode,
        error_message [5..]: Option<String>,
    }
}

messages! {
    pub struct DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource>,
        include_synonyms: bool,
        include_documentation [3..]: bool,
    }

    pub struct DescribeConfigsResource {
        resource_type: i8,
        resource_name: String,
        configuration_keys: Option<Vec<String>>,
    }

    pub struct DescribeConfigsResponse {
        throttle_time_ms: i32,
        results: Vec<DescribeConfigsResult>,
    }

    pub struct DescribeConfigsResult {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        configs: Vec<DescribeConfigsResourceResult>,
    }

    pub struct DescribeConfigsResourceResult {
        name: String,
        value: Option<String>,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
        synonyms: Vec<DescribeConfigsSynonym>,
        config_type [3..]: i8,
        documentation [3..]: Option<String>,
    }

    pub struct DescribeConfigsSynonym {
        name: String,
        value: Option<String>,
        source: i8,
    }
}
