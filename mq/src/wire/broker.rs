//! What only the Kafka port and tests use. `testing::wire` exports it.

pub use super::acls::*;
pub use super::admin::{
    AlterConfigsRequest, AlterConfigsResource, EpochEndOffset, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic, OffsetForLeaderTopicResult,
    RESOURCE_BROKER,
};
pub use super::api::{Request, RequestHeader};
pub use super::cluster::{FindCoordinatorRequest, FindCoordinatorResponse, FoundCoordinator};
pub use super::consumers::{ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse};
pub use super::describe::*;
pub use super::groups::{DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse};
pub use super::quotas::*;
pub use super::sasl::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult, ScramCredentialDeletion, ScramCredentialUpsertion, UserName,
};
pub use super::shares::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeletedShareTopic, LeaderIdAndEpoch, NodeEndpoint,
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgedPartition, ShareAcknowledgedTopic,
    ShareFetchRequest, ShareFetchResponse, ShareFetchedPartition, ShareFetchedTopic, SharePartition, ShareTopic,
    ShareTopicName,
};
pub use super::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, DescribeProducersRequest,
    DescribeProducersResponse, DescribeTransactionsRequest, DescribeTransactionsResponse, EndTxnRequest,
    EndTxnResponse, ListTransactionsRequest, ListTransactionsResponse, TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
    TxnOffsetCommitResponseTopic, TxnPartitionsResponse,
};
