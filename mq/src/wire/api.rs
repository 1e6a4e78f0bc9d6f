//! The table of APIs and their versions, and the headers of requests and responses.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::acls::*;
use super::admin::*;
use super::cluster::*;
use super::codec::{DecodeError, Reader, Wire, Writer};
use super::consumers::*;
use super::describe::*;
use super::groups::*;
use super::quotas::*;
use super::records::*;
use super::sasl::*;
use super::shares::*;
use super::transactions::*;

/// Ties the body of a request to its API.
pub trait Api: Wire {
    /// The API's key, which goes into the request's header.
    const KEY: ApiKey;
    /// The type of the response.
    type Response: Wire;
}

macro_rules! apis {
    ($($key:literal $name:ident $versions:expr, $flexible:literal, $request:ty => $response:ty;)*) => {
        /// A supported API. The discriminant is its number on the wire.
        #[allow(missing_docs, reason = "Kafka's protocol guide describes the APIs")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ApiKey {
            $($name = $key,)*
        }

        impl ApiKey {
            /// All supported APIs, in the order of their keys.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name in Kafka's protocol guide.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Returns the versions that this codec reads and writes.
            pub const fn versions(self) -> RangeInclusive<i16> {
                match self {
                    $(Self::$name => $versions,)*
                }
            }

            const fn is_flexible(self, version: i16) -> bool {
                match self {
                    $(Self::$name => version >= $flexible,)*
                }
            }
        }

        /// The body of any supported request.
        #[allow(missing_docs, reason = "Kafka's protocol guide describes the APIs")]
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request {
            $($name($request),)*
        }

        impl Request {
            /// Appends the request as a frame, like [`Writer::request`].
            #[cfg(feature = "testing")]
            pub fn encode(&self, version: i16, correlation_id: i32, client_id: &str, writer: &mut Writer) {
                match self {
                    $(Self::$name(body) => writer.request(version, correlation_id, client_id, body),)*
                }
            }

            fn decode_body(key: ApiKey, reader: &mut Reader) -> Result<Self, DecodeError> {
                match key {
                    $(ApiKey::$name => Ok(Self::$name(reader.read()?)),)*
                }
            }
        }

        $(impl Api for $request {
            const KEY: ApiKey = ApiKey::$name;
            type Response = $response;
        })*
    };
}

// Key, name, versions, first flexible version (99 if none), messages.
apis! {
     0 Produce         3..=13,  9, ProduceRequest => ProduceResponse;
     1 Fetch           4..=18, 12, FetchRequest => FetchResponse;
     2 ListOffsets     1..=11,   6, ListOffsetsRequest => ListOffsetsResponse;
     3 Metadata        0..=13,  9, MetadataRequest => MetadataResponse;
     8 OffsetCommit    2..=10,   8, OffsetCommitRequest => OffsetCommitResponse;
     9 OffsetFetch     1..=10,   6, OffsetFetchRequest => OffsetFetchResponse;
    10 FindCoordinator 0..=6,   3, FindCoordinatorRequest => FindCoordinatorResponse;
    11 JoinGroup       0..=9,   6, JoinGroupRequest => JoinGroupResponse;
    12 Heartbeat       0..=4,   4, HeartbeatRequest => HeartbeatResponse;
    13 LeaveGroup      0..=5,   4, LeaveGroupRequest => LeaveGroupResponse;
    14 SyncGroup       0..=5,   4, SyncGroupRequest => SyncGroupResponse;
    15 DescribeGroups  0..=6,   5, DescribeGroupsRequest => DescribeGroupsResponse;
    16 ListGroups      0..=5,   3, ListGroupsRequest => ListGroupsResponse;
    17 SaslHandshake   0..=1,  99, SaslHandshakeRequest => SaslHandshakeResponse;
    18 ApiVersions     0..=5,   3, ApiVersionsRequest => ApiVersionsResponse;
    19 CreateTopics    2..=7,   5, CreateTopicsRequest => CreateTopicsResponse;
    20 DeleteTopics    1..=6,   4, DeleteTopicsRequest => DeleteTopicsResponse;
    21 DeleteRecords   0..=2,   2, DeleteRecordsRequest => DeleteRecordsResponse;
    22 InitProducerId  0..=5,   2, InitProducerIdRequest => InitProducerIdResponse;
    23 OffsetForLeaderEpoch 2..=4, 4, OffsetForLeaderEpochRequest => OffsetForLeaderEpochResponse;
    24 AddPartitionsToTxn 0..=3,   3, AddPartitionsToTxnRequest => TxnPartitionsResponse;
    25 AddOffsetsToTxn 0..=4,   3, AddOffsetsToTxnRequest => AddOffsetsToTxnResponse;
    26 EndTxn          0..=5,   3, EndTxnRequest => EndTxnResponse;
    28 TxnOffsetCommit 0..=6,   3, TxnOffsetCommitRequest => TxnOffsetCommitResponse;
    29 DescribeAcls    1..=3,   2, AclFilter => DescribeAclsResponse;
    30 CreateAcls      1..=3,   2, CreateAclsRequest => CreateAclsResponse;
    31 DeleteAcls      1..=3,   2, DeleteAclsRequest => DeleteAclsResponse;
    32 DescribeConfigs 1..=4,   4, DescribeConfigsRequest => DescribeConfigsResponse;
    33 AlterConfigs    0..=2,   2, AlterConfigsRequest => AlterConfigsResponse;
    35 DescribeLogDirs 1..=5,   2, DescribeLogDirsRequest => DescribeLogDirsResponse;
    36 SaslAuthenticate 0..=2,   2, SaslAuthenticateRequest => SaslAuthenticateResponse;
    37 CreatePartitions 0..=3,  2, CreatePartitionsRequest => CreatePartitionsResponse;
    42 DeleteGroups    0..=2,   2, DeleteGroupsRequest => DeleteGroupsResponse;
    43 ElectLeaders 0..=2,   2, ElectLeadersRequest => ElectLeadersResponse;
    44 IncrementalAlterConfigs 0..=1, 1, IncrementalAlterConfigsRequest => AlterConfigsResponse;
    45 AlterPartitionReassignments 0..=1,  0, AlterPartitionReassignmentsRequest => AlterPartitionReassignmentsResponse;
    46 ListPartitionReassignments 0..=0,   0, ListPartitionReassignmentsRequest => ListPartitionReassignmentsResponse;
    47 OffsetDelete    0..=0,  99, OffsetDeleteRequest => OffsetDeleteResponse;
    48 DescribeClientQuotas 0..=1,   1, DescribeClientQuotasRequest => DescribeClientQuotasResponse;
    49 AlterClientQuotas 0..=1,   1, AlterClientQuotasRequest => AlterClientQuotasResponse;
    50 DescribeUserScramCredentials 0..=0,   0, DescribeUserScramCredentialsRequest => DescribeUserScramCredentialsResponse;
    51 AlterUserScramCredentials 0..=0,   0, AlterUserScramCredentialsRequest => AlterUserScramCredentialsResponse;
    55 DescribeQuorum  0..=1,   0, DescribeQuorumRequest => DescribeQuorumResponse;
    60 DescribeCluster 0..=2,   0, DescribeClusterRequest => DescribeClusterResponse;
    61 DescribeProducers 0..=0,   0, DescribeProducersRequest => DescribeProducersResponse;
    65 DescribeTransactions 0..=0,   0, DescribeTransactionsRequest => DescribeTransactionsResponse;
    66 ListTransactions 0..=2,   0, ListTransactionsRequest => ListTransactionsResponse;
    68 ConsumerGroupHeartbeat 0..=1,   0, ConsumerGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse;
    69 ConsumerGroupDescribe 0..=1,   0, ConsumerGroupDescribeRequest => ConsumerGroupDescribeResponse;
    74 ListConfigResources 0..=1,   0, ListConfigResourcesRequest => ListConfigResourcesResponse;
    75 DescribeTopicPartitions 0..=0,   0, DescribeTopicPartitionsRequest => DescribeTopicPartitionsResponse;
    76 ShareGroupHeartbeat 1..=1,   0, ShareGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse;
    77 ShareGroupDescribe 1..=1,   0, ShareGroupDescribeRequest => ShareGroupDescribeResponse;
    78 ShareFetch      1..=2,   0, ShareFetchRequest => ShareFetchResponse;
    79 ShareAcknowledge 1..=2,   0, ShareAcknowledgeRequest => ShareAcknowledgeResponse;
    90 DescribeShareGroupOffsets 0..=1,   0, DescribeShareGroupOffsetsRequest => DescribeShareGroupOffsetsResponse;
    91 AlterShareGroupOffsets 0..=0,   0, AlterShareGroupOffsetsRequest => AlterShareGroupOffsetsResponse;
    92 DeleteShareGroupOffsets 0..=0,   0, DeleteShareGroupOffsetsRequest => DeleteShareGroupOffsetsResponse;
}

impl ApiKey {
    /// Returns the newest version in which a client names its topics, and requests the offsets of one consumer group.
    pub const fn version_by_name(self) -> i16 {
        match self {
            Self::Produce | Self::Fetch => 12,
            Self::OffsetCommit => 9,
            Self::OffsetFetch => 7,
            Self::TxnOffsetCommit | Self::DeleteTopics => 5,
            _ => *self.versions().end(),
        }
    }
}

/// What precedes the body of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API, which selects the body's type.
    pub key: ApiKey,
    /// The version of the request and of its response.
    pub version: i16,
    /// The client's id for the request, which the response echoes.
    pub correlation_id: i32,
    /// The `client.id`. Empty if null; not checked for UTF-8.
    pub client_id: Bytes,
}

impl RequestHeader {
    /// Reads the header from the start of a frame without its size. Returns `None` if [`Request::decode`] would fail
    /// there.
    pub(crate) fn peek(start: &[u8]) -> Option<Self> {
        // The longest header: 8 bytes of numbers, and a client id with its length of 2 bytes.
        const BYTES_MAX: usize = 10 + i16::MAX as usize;
        Self::read(&mut Reader::new(Bytes::copy_from_slice(start.get(..BYTES_MAX).unwrap_or(start)))).ok()
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let key = reader.read()?;
        let version = reader.read()?;
        let correlation_id = reader.read()?;
        let supported = ApiKey::ALL.iter().find(|api| **api as i16 == key && api.versions().contains(&version));
        let key = *supported.ok_or(DecodeError::Unsupported { key, version, correlation_id })?;
        // The client id has a classic length in flexible versions too.
        Ok(Self { key, version, correlation_id, client_id: reader.raw_string()?.unwrap_or_default() })
    }
}

impl Request {
    /// The maximum number of array elements in one request. It bounds the work and the response that a request can
    /// cause.
    pub(crate) const ELEMENTS_MAX: usize = 100_000;

    /// Decodes a frame without its size prefix. Like Kafka, it ignores bytes after the body.
    ///
    /// # Errors
    /// If the frame is malformed, or its API or version is not supported.
    pub fn decode(frame: Bytes) -> Result<(RequestHeader, Self), DecodeError> {
        let mut reader = Reader::new(frame);
        reader.elements_left = Self::ELEMENTS_MAX;
        let header = RequestHeader::read(&mut reader)?;
        reader.version = header.version;
        reader.flexible = header.key.is_flexible(header.version);
        reader.skip_tags()?;
        Self::decode_body(header.key, &mut reader).map(|request| (header, request))
    }
}

impl Writer {
    /// Appends a request with its size prefix and header.
    ///
    /// # Panics
    /// If the frame exceeds 2 GiB.
    pub fn request<A: Api>(&mut self, version: i16, correlation_id: i32, client_id: &str, body: &A) {
        self.frame(|writer| {
            (A::KEY as i16).encode(writer);
            version.encode(writer);
            correlation_id.encode(writer);
            writer.flexible = false;
            writer.string(client_id);
            writer.version = version;
            writer.flexible = A::KEY.is_flexible(version);
            writer.empty_tags();
            body.encode(writer);
        });
    }

    /// Appends a frame without a header. SASL tokens have this form after a version 0 handshake.
    pub(crate) fn raw_token(&mut self, token: &Bytes) {
        self.flexible = false;
        token.encode(self);
    }

    /// Appends the response to `request` with its size prefix and header.
    ///
    /// # Panics
    /// If the frame exceeds 2 GiB.
    pub(crate) fn response(&mut self, request: &RequestHeader, body: &impl Wire) {
        self.version = request.version;
        self.flexible = request.key.is_flexible(request.version);
        self.frame(|writer| {
            request.correlation_id.encode(writer);
            // A client reads this one header before it knows the broker's versions, so it never has tags.
            if request.key != ApiKey::ApiVersions {
                writer.empty_tags();
            }
            body.encode(writer);
        });
    }
}

/// Decodes a frame without its size prefix into the correlation id and the response to an `A` of `version`.
///
/// # Errors
/// If the frame is malformed.
pub fn decode_response<A: Api>(frame: Bytes, version: i16) -> Result<(i32, A::Response), DecodeError> {
    let mut reader = Reader::new(frame);
    reader.version = version;
    reader.flexible = A::KEY.is_flexible(version);
    let correlation_id = reader.read()?;
    if A::KEY != ApiKey::ApiVersions {
        reader.skip_tags()?;
    }
    Ok((correlation_id, reader.read()?))
}
