//! Kafka's error codes, as far as this broker sends them.

use std::fmt;

use super::codec::{DecodeError, Reader, Wire, Writer};

/// The outcome of a request or of one of its parts. The default is success. It prints as Kafka's name.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ErrorCode(pub i16);

macro_rules! codes {
    ($($code:literal $name:ident $text:literal;)*) => {
        impl ErrorCode {
            $(#[doc = $text] pub const $name: Self = Self($code);)*

            const fn name_and_text(self) -> Option<(&'static str, &'static str)> {
                match self {
                    $(Self::$name => Some((stringify!($name), $text)),)*
                    _ => None,
                }
            }
        }
    };
}

codes! {
    -1 UNKNOWN_SERVER_ERROR "the broker failed unexpectedly";
    0 NONE "success";
    1 OFFSET_OUT_OF_RANGE "the offset is out of range";
    2 CORRUPT_MESSAGE "the record batch is truncated or fails its checksum";
    3 UNKNOWN_TOPIC_OR_PARTITION "the topic or partition does not exist";
    5 LEADER_NOT_AVAILABLE "the cluster has no leader; retry";
    6 NOT_LEADER_OR_FOLLOWER "this broker cannot serve the partition; refresh the metadata and retry";
    7 REQUEST_TIMED_OUT "the request timed out and may have taken effect";
    8 BROKER_NOT_AVAILABLE "the broker that the client expects is not at this address";
    10 MESSAGE_TOO_LARGE "the record batch exceeds the broker's size limit";
    12 OFFSET_METADATA_TOO_LARGE "the metadata of the offset is too long";
    14 COORDINATOR_LOAD_IN_PROGRESS "the coordinator is not ready, or has reached a limit; retry";
    15 COORDINATOR_NOT_AVAILABLE "the coordinator cannot serve; find it again and retry";
    16 NOT_COORDINATOR "this broker cannot serve the group; find the coordinator again and retry";
    17 INVALID_TOPIC_EXCEPTION "a topic name must have 1 to 249 letters, digits, dots, underscores or hyphens";
    19 NOT_ENOUGH_REPLICAS "a majority of the voters is fewer than min.insync.replicas";
    21 INVALID_REQUIRED_ACKS "acks must be -1, 0 or 1";
    22 ILLEGAL_GENERATION "the group is in another generation; rejoin";
    23 INCONSISTENT_GROUP_PROTOCOL "the member has no protocol in common with the group";
    24 INVALID_GROUP_ID "the group id is empty or too long";
    25 UNKNOWN_MEMBER_ID "the member is not in the group; rejoin without an id";
    26 INVALID_SESSION_TIMEOUT "the session timeout is outside the allowed range";
    27 REBALANCE_IN_PROGRESS "the group is rebalancing; rejoin";
    28 INVALID_COMMIT_OFFSET_SIZE "the group's offsets exceed the size limit";
    29 TOPIC_AUTHORIZATION_FAILED "not authorized to access this topic";
    30 GROUP_AUTHORIZATION_FAILED "not authorized to access this group";
    31 CLUSTER_AUTHORIZATION_FAILED "not authorized to perform this operation";
    32 INVALID_TIMESTAMP "the timestamp of a record is outside the topic's limits";
    33 UNSUPPORTED_SASL_MECHANISM "the broker does not support this SASL mechanism";
    34 ILLEGAL_SASL_STATE "the request is not the next step of the login";
    35 UNSUPPORTED_VERSION "the broker does not support this version or feature";
    36 TOPIC_ALREADY_EXISTS "a topic with this name exists";
    37 INVALID_PARTITIONS "the number of partitions is outside the allowed range";
    38 INVALID_REPLICATION_FACTOR "the replication factor must be -1, or from 1 to the number of copies";
    39 INVALID_REPLICA_ASSIGNMENT "assigned partitions must be numbered from 0 without gaps";
    40 INVALID_CONFIG "the setting is not supported";
    41 NOT_CONTROLLER "this broker cannot change topics now; refresh the metadata and retry";
    42 INVALID_REQUEST "the request is not valid";
    44 POLICY_VIOLATION "the request exceeds a limit of the cluster";
    45 OUT_OF_ORDER_SEQUENCE_NUMBER "an earlier batch of this producer is missing";
    47 INVALID_PRODUCER_EPOCH "the producer has used a newer epoch";
    48 INVALID_TXN_STATE "the request is invalid in the current state of the producer's transaction";
    49 INVALID_PRODUCER_ID_MAPPING "the producer id does not belong to this transactional id";
    50 INVALID_TRANSACTION_TIMEOUT "the transaction timeout must be between 1 ms and --mq-transaction-timeout-max";
    53 TRANSACTIONAL_ID_AUTHORIZATION_FAILED "not authorized to use this transactional id";
    54 SECURITY_DISABLED "authentication is off, so no ACL would apply";
    55 OPERATION_NOT_ATTEMPTED "another part of the request failed";
    56 KAFKA_STORAGE_ERROR "the broker's disk is full or corrupt, or its bucket is unavailable; see `triune status`";
    58 SASL_AUTHENTICATION_FAILED "the user name or password is wrong";
    59 UNKNOWN_PRODUCER_ID "the broker has no state for this producer";
    68 NON_EMPTY_GROUP "the group still has members";
    69 GROUP_ID_NOT_FOUND "the group does not exist";
    70 FETCH_SESSION_ID_NOT_FOUND "the fetch session does not exist; send a full fetch";
    74 FENCED_LEADER_EPOCH "the leader epoch is obsolete; refresh the metadata and retry";
    75 UNKNOWN_LEADER_EPOCH "the partition never had this leader epoch; refresh the metadata and retry";
    76 UNSUPPORTED_COMPRESSION_TYPE "zstd needs version 7 of Produce";
    79 MEMBER_ID_REQUIRED "rejoin with the member id in this response";
    81 GROUP_MAX_SIZE_REACHED "the group has reached its maximum size";
    82 FENCED_INSTANCE_ID "another member has joined with this instance id";
    84 ELECTION_NOT_NEEDED "the cluster chooses the leaders itself";
    85 NO_REASSIGNMENT_IN_PROGRESS "the partition has no reassignment to cancel";
    86 GROUP_SUBSCRIBED_TO_TOPIC "a member of the group subscribes to the topic";
    87 INVALID_RECORD "the record batch is not valid";
    88 UNSTABLE_OFFSET_COMMIT "an open transaction may change this offset; retry";
    90 PRODUCER_FENCED "a newer producer has this transactional id, or the transaction has timed out";
    91 RESOURCE_NOT_FOUND "the user has no such credential";
    92 DUPLICATE_RESOURCE "duplicate credential in request";
    93 UNACCEPTABLE_CREDENTIAL "the name, salt, hash or number of iterations is outside the allowed range";
    100 UNKNOWN_TOPIC_ID "no topic has this id";
    105 TRANSACTIONAL_ID_NOT_FOUND "the transactional id does not exist";
    110 FENCED_MEMBER_EPOCH "the member's epoch is obsolete; abandon all partitions and rejoin";
    111 UNRELEASED_INSTANCE_ID "a running member has this instance id";
    112 UNSUPPORTED_ASSIGNOR "the assignor must be uniform or range";
    113 STALE_MEMBER_EPOCH "the member has a newer epoch; retry after the next heartbeat";
    114 MISMATCHED_ENDPOINT_TYPE "this is a broker, not a controller";
    121 INVALID_RECORD_STATE "the consumer does not hold the lock of a record, or must not renew it";
    122 SHARE_SESSION_NOT_FOUND "the share session does not exist; open a new one";
    123 INVALID_SHARE_SESSION_EPOCH "the request is not the next one of its share session; open a new one";
    128 INVALID_REGULAR_EXPRESSION "the pattern is not valid or is too large";
    129 REBOOTSTRAP_REQUIRED "this is not the broker or cluster that the client expects";
    133 SHARE_SESSION_LIMIT_REACHED "the limit on share sessions has been reached; retry";
}

impl ErrorCode {
    /// Converts the code for use with `?`.
    ///
    /// # Errors
    /// Any code but [`ErrorCode::NONE`].
    pub fn into_result(self) -> Result<(), Self> {
        if self == Self::NONE { Ok(()) } else { Err(self) }
    }
}

impl From<Result<(), Self>> for ErrorCode {
    fn from(result: Result<(), Self>) -> Self {
        result.err().unwrap_or(Self::NONE)
    }
}

impl fmt::Debug for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name_and_text() {
            Some((name, _)) => f.write_str(name),
            None => write!(f, "{}", self.0),
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name_and_text() {
            Some((name, text)) => write!(f, "{text} ({name})"),
            None => write!(f, "Kafka error {}", self.0),
        }
    }
}

impl std::error::Error for ErrorCode {}

impl Wire for ErrorCode {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.read().map(Self)
    }

    fn encode(&self, writer: &mut Writer) {
        self.0.encode(writer);
    }
}
