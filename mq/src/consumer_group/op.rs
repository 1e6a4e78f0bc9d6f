//! The operations, queries and replies of the coordinator of consumer groups, and the encoding of the operations.
//!
//! The broker's handlers build them, and the coordinator applies each operation with its `Entry`.

use bytes::Bytes;

use super::assignor::Topic;
use super::commits::{CommitPage, CommitsFrom};
use crate::wire::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, DecodeError, DescribedConsumerGroup, DescribedGroup,
    ErrorCode, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, ListedGroup, MemberResponse,
    OffsetCommitRequest, OffsetCommitResponseTopic, OffsetDeleteRequest, OffsetFetchRequest, OffsetFetchResponseTopic,
    Reader, SyncGroupRequest, SyncGroupResponse, Wire, Writer, from_stored, messages, to_stored,
};

/// A change of one consumer group. It goes through the log.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Applies a JoinGroup. Returns [`ConsumerGroupReply::Joined`] or [`ConsumerGroupReply::Wait`].
    Join(Join),
    /// Applies a SyncGroup. Returns [`ConsumerGroupReply::Synced`] or [`ConsumerGroupReply::Wait`].
    Sync(SyncGroupRequest),
    /// Removes the request's `members`. Old versions send `member_id` instead, which the handler copies there.
    Leave(LeaveGroupRequest),
    /// Stores offsets.
    Commit(OffsetCommitRequest),
    /// Removes an empty group and its offsets.
    Delete(String),
    /// Removes members that have timed out. The leader's timers propose it.
    Expire(Expire),
    /// Joins, leaves or continues under the protocol of KIP-848.
    Heartbeat(Heartbeat),
    /// Removes offsets of topics that no member subscribes to. Returns [`ConsumerGroupReply::Committed`].
    DeleteOffsets(OffsetDeleteRequest),
}

messages! {
    /// A JoinGroup request and what the broker knows about its sender.
    pub struct Join {
        request: JoinGroupRequest,
        client_id: String,
        client_host: String,
        /// From version 4 on, a new member first gets an id and then joins with it (KIP-394).
        two_steps: bool,
        /// How long a group without members waits for more of them (KIP-134).
        initial_delay_ms: i32,
        /// From version 9 on, a group leader can be told to keep the assignment (KIP-814).
        can_skip_assignment: bool,
    }

    /// A ConsumerGroupHeartbeat request and what the broker knows about its sender.
    pub struct Heartbeat {
        request: ConsumerGroupHeartbeatRequest,
        client_id: String,
        client_host: String,
        /// The topics that the consumer's pattern selects, if it has one.
        matches: Matches,
    }

    /// The topics that a pattern selects. The broker finds them, because that is slow and depends on the user's
    /// permissions.
    pub struct Matches {
        /// The pattern that was matched. The topics are ignored unless it is the consumer's current one.
        pattern: String,
        topics: Vec<String>,
    }

    /// Removes members that have timed out, unless the group has since moved to another generation or phase.
    pub struct Expire {
        group_id: String,
        generation: i32,
        phase: Phase,
        member_ids: Vec<String>,
        /// The rebalance timeout has passed, so the next generation forms without waiting for static members.
        is_overdue: bool,
    }
}

/// A read that any replica serves from its own state.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// Committed offsets. Partitions without one get -1. The group is the one in `group_id`. The first of `groups` only
    /// names the requesting consumer, if any, so that its epoch can be checked (KIP-848).
    Offsets(OffsetFetchRequest),
    /// All groups.
    List,
    /// The members of one group.
    Describe(String),
    /// The members of one group that uses KIP-848.
    DescribeConsumers(String),
    /// The pattern of a consumer, given its group id and its member id.
    Matches(String, String),
    /// The topics that one group was reading at a rewind, until its members have had time to return.
    InterruptedTopics(String),
    /// The commits of all groups, in their order.
    Commits {
        /// The first commit.
        from: CommitsFrom,
        /// The size of their records, which only the first may exceed.
        bytes_max: usize,
    },
    /// The outcome of a join or sync.
    Wait(Wait),
}

/// A join or sync that is recorded and waits for other members. Valid at any replica that has applied it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub(super) group_id: String,
    pub(super) member_id: String,
    pub(super) instance_id: Option<String>,
    /// The generation and the phase that the group must leave before the request completes.
    pub(super) stage: (i32, Phase),
}

/// The result of an [`Op`] or a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub enum ConsumerGroupReply {
    /// The whole request failed, or it has no result but this code.
    Code(ErrorCode),
    /// Continue with [`Query::Wait`].
    Wait(Wait),
    /// The member's generation, or the id to join with.
    Joined(JoinGroupResponse),
    /// The member's assignment.
    Synced(SyncGroupResponse),
    /// One result for each member in the request.
    Left(Vec<MemberResponse>),
    /// One result for each partition in the request.
    Committed(Vec<OffsetCommitResponseTopic>),
    /// The committed offsets, for [`Query::Offsets`].
    Offsets(Vec<OffsetFetchResponseTopic>),
    /// The commits, for [`Query::Commits`].
    Commits(CommitPage),
    /// All consumer groups, sorted by id.
    Listed(Vec<ListedGroup>),
    /// One consumer group. An unknown one has the state `Dead`.
    Described(DescribedGroup),
    /// One consumer group under KIP-848, for [`Query::DescribeConsumers`].
    Consumers(DescribedConsumerGroup),
    /// A consumer's pattern and its matches. The pattern is empty if the consumer has none.
    Matches(Matches),
    /// The sorted names, for [`Query::InterruptedTopics`].
    InterruptedTopics(Vec<String>),
    /// The consumer's epoch and assignment.
    Heartbeat(ConsumerGroupHeartbeatResponse),
}

/// The state of a group. Clients see the names of the variants, which are Kafka's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The group has no members, but may have offsets.
    #[default]
    Empty = 0,
    /// The group waits for every member's JoinGroup.
    PreparingRebalance = 1,
    /// The group waits for its leader's assignment.
    CompletingRebalance = 2,
    /// Every member has an assignment.
    Stable = 3,
}

impl Op {
    /// Returns the group that the operation changes.
    pub(crate) fn group_id(&self) -> &str {
        match self {
            Self::Join(Join { request: JoinGroupRequest { group_id, .. }, .. })
            | Self::Sync(SyncGroupRequest { group_id, .. })
            | Self::Leave(LeaveGroupRequest { group_id, .. })
            | Self::Commit(OffsetCommitRequest { group_id, .. })
            | Self::Heartbeat(Heartbeat { request: ConsumerGroupHeartbeatRequest { group_id, .. }, .. })
            | Self::DeleteOffsets(OffsetDeleteRequest { group_id, .. })
            | Self::Delete(group_id)
            | Self::Expire(Expire { group_id, .. }) => group_id,
        }
    }

    /// Encodes the operation for the log.
    pub fn to_bytes(&self) -> Bytes {
        to_stored(self)
    }

    /// The inverse of [`Op::to_bytes`].
    ///
    /// # Errors
    /// If the bytes are corrupt or were written by a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        from_stored(bytes)
    }
}

impl Wire for Op {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.read::<i8>()? {
            1 => Self::Join(reader.read()?),
            2 => Self::Sync(reader.read()?),
            3 => Self::Leave(reader.read()?),
            4 => {
                let request = reader.read()?;
                Self::Commit(OffsetCommitRequest { retention_time_ms: reader.read()?, ..request })
            }
            5 => Self::Delete(reader.read()?),
            6 => Self::Expire(reader.read()?),
            7 => Self::Heartbeat(reader.read()?),
            8 => Self::DeleteOffsets(reader.read()?),
            _ => return Err(DecodeError::Malformed("unknown group operation")),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Join(body) => writer.variant(1, body),
            Self::Sync(body) => writer.variant(2, body),
            Self::Leave(body) => writer.variant(3, body),
            Self::Commit(body) => {
                writer.variant(4, body);
                // `to_stored` writes requests in wire version 9, which no longer has this field.
                body.retention_time_ms.encode(writer);
            }
            Self::Delete(body) => writer.variant(5, body),
            Self::Expire(body) => writer.variant(6, body),
            Self::Heartbeat(body) => writer.variant(7, body),
            Self::DeleteOffsets(body) => writer.variant(8, body),
        }
    }
}

impl Wire for Phase {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let number: i8 = reader.read()?;
        let all = [Self::Empty, Self::PreparingRebalance, Self::CompletingRebalance, Self::Stable];
        all.into_iter().find(|phase| *phase as i8 == number).ok_or(DecodeError::Malformed("unknown group phase"))
    }

    fn encode(&self, writer: &mut Writer) {
        (*self as i8).encode(writer);
    }
}

/// What an operation needs to know about its log entry. It must be equal at all replicas.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    /// The entry's log time.
    pub stamp_ms: u64,
    /// A number that no other entry has. Member ids are derived from it.
    pub unique: u128,
    /// Looks up a topic by its name.
    pub topic: &'a dyn Fn(&str) -> Option<Topic>,
}

/// Truncates a client id to 255 bytes, because it is stored with each member and becomes part of its id.
pub(super) fn shortened(client_id: &str) -> &str {
    client_id.split_at(client_id.floor_char_boundary(255)).0
}
