//! Encodes and decodes the Kafka protocol, for brokers and for clients.
//!
//! ```text
//! request    size:i32  api_key:i16  version:i16  correlation_id:i32  client_id  [tags]  body
//! response   size:i32  correlation_id:i32  [tags]  body
//! ```
//!
//! 1. Decoding allocates at most 16 times the size of the input, plus 2 KiB.
//! 2. Record batches are opaque here. They are never copied when decoded, and large ones not when encoded.
//! 3. Tagged fields are skipped when decoding. Only the features in ApiVersions are written.
//!
//! Messages and fields have the names of Apache Kafka's protocol guide, which describes them. To add an API, declare
//! its two messages and add a line to the table in `api.rs`. A field is declared as `name [versions]: Type = default`,
//! from which the macros in `codec.rs` derive its encoding.
//!
//! This module has the messages that a simple client needs, and those that the store's messages contain.
//! `testing::wire` has all others, and the broker's decoder.
//!
//! ```
//! use triune_mq::wire::{ApiVersionsRequest, Writer};
//!
//! let mut writer = Writer::default();
//! writer.request(0, 17, "me", &ApiVersionsRequest::default());
//! assert_eq!(writer.to_bytes(), &b"\0\0\0\x0c\0\x12\0\0\0\0\0\x11\0\x02me"[..]);
//! ```

#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports the messages of the broker"))]

mod acls;
mod admin;
mod api;
#[cfg(feature = "testing")]
pub(crate) mod broker;
mod cluster;
mod codec;
mod consumers;
mod describe;
mod error_code;
mod groups;
mod quotas;
mod records;
mod sasl;
mod shares;
#[cfg(test)]
mod tests;
mod transactions;

pub(crate) use acls::*;
pub(crate) use admin::*;
pub use admin::{
    AlterConfigsResourceResponse, AlterConfigsResponse, AlterableConfig, CreatePartitionsAssignment,
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult,
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopic, DeleteRecordsTopicResult, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource,
    RESOURCE_GROUP, RESOURCE_TOPIC,
};
pub use api::{Api, ApiKey, decode_response};
pub(crate) use api::{Request, RequestHeader};
pub(crate) use cluster::*;
pub use cluster::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, CreatableReplicaAssignment, CreatableTopic,
    CreatableTopicConfig, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse, DescribeConfigsRequest,
    DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
    DescribeConfigsSynonym, Feature, MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};
pub use codec::{DecodeError, Reader, Records, Wire, Writer};
pub(crate) use codec::{from_stored, from_versioned, messages, to_stored, to_versioned};
pub(crate) use consumers::*;
pub use consumers::{
    AssignedTopic, Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, DescribedAssignedTopic,
    DescribedAssignment, DescribedConsumer, DescribedConsumerGroup,
};
pub(crate) use describe::*;
pub use error_code::ErrorCode;
pub use groups::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    DescribedGroup, DescribedGroupMember, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest,
    JoinGroupRequestProtocol, JoinGroupResponse, JoinGroupResponseMember, LeaveGroupRequest, LeaveGroupResponse,
    ListGroupsRequest, ListGroupsResponse, ListedGroup, MemberIdentity, MemberResponse, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchRequestGroup,
    OffsetFetchRequestTopic, OffsetFetchResponse, OffsetFetchResponseGroup, OffsetFetchResponsePartition,
    OffsetFetchResponseTopic, SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse, TopicPartitions,
};
pub(crate) use quotas::*;
pub use records::{
    AbortedTransaction, BatchIndexAndErrorMessage, FetchPartition, FetchPartitionResponse, FetchRequest, FetchResponse,
    FetchTopic, FetchableTopicResponse, ForgottenTopic, InitProducerIdRequest, InitProducerIdResponse,
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
    ListOffsetsTopicResponse, PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
pub(crate) use sasl::*;
pub use sasl::{SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse};
pub(crate) use shares::*;
pub use shares::{
    AcknowledgementBatch, AcquiredRecords, AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
    AlteredSharePartition, AlteredShareTopic, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
    DescribedShareGroup, DescribedShareMember, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
    ShareGroupHeartbeatRequest, ShareOffsetsGroup, ShareOffsetsOfGroup, ShareOffsetsPartition, ShareOffsetsTopic,
    ShareStart, ShareStartsTopic,
};
pub(crate) use transactions::*;
pub use transactions::{DescribedTransaction, ListedTransaction, PartitionProducers, ProducerState, TopicProducers};
