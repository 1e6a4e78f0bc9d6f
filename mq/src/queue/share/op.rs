//! The operations and queries of share groups, their replies, and their encoding in the log.
//!
//! A consumer acquires records, which locks them, and then acknowledges them. A record fails if it is rejected or
//! reaches the delivery count limit, and may then go to the dead-letter topic. `group_id` always names the share group.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::settings::{GroupSettings, Rules};
use crate::consumer_group::Backlog;
use crate::queue::groups::message::Reset;
use crate::wire::{
    AcknowledgementBatch, AcquiredRecords, ConsumerGroupHeartbeatResponse, DecodeError, DescribedShareGroup, ErrorCode,
    ListedGroup, Reader, ShareGroupHeartbeatRequest, ShareOffsetsTopic, Wire, Writer, from_stored, messages, to_stored,
};

/// A topic's id and the index of a partition.
pub type Partition = (u128, i32);

/// A change of one share group. It goes through the log.
///
/// The first four belong in the group that the share group's name selects, and the others in the group of their
/// partitions.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Joins, leaves or continues.
    Heartbeat(Heartbeat),
    /// Changes settings. The share group need not exist.
    Configure(Configure),
    /// Sets or removes start offsets of a share group without members, in all groups.
    Reset(Reset),
    /// Removes a share group without members, and its progress in all groups. Its settings stay.
    Delete(String),
    /// Begins to consume partitions.
    Start(Start),
    /// Locks records for a consumer.
    Acquire(Acquire),
    /// Releases or renews locks, and appends dead letters.
    Acknowledge(Acknowledge),
    /// Sets whether retention by time waits for the share group.
    Hold(Hold),
}

messages! {
    /// A ShareGroupHeartbeat request and what the broker knows about its sender.
    pub struct Heartbeat {
        request: ShareGroupHeartbeatRequest,
        client_id: String,
        client_host: String,
    }

    /// New values by the names of their settings. `None` restores the default.
    pub struct Configure {
        group_id: String,
        edits: BTreeMap<String, Option<String>>,
    }

    /// The offsets at which a share group begins. It has no effect on a partition that has a start offset.
    pub struct Start {
        group_id: String,
        /// The offset for each partition. -1 is the end of the partition.
        starts: BTreeMap<Partition, i64>,
    }

    /// Makes retention by time wait for a share group that keeps dead letters, or ends that. The settings may be in
    /// another group than the partition, so a poll logs this when it finds that they differ from the window.
    pub struct Hold {
        group_id: String,
        partitions: Vec<Partition>,
        holds_records: bool,
    }

    /// Acquires the requested records that are still available.
    pub struct Acquire {
        group_id: String,
        holder: LockHolder,
        rules: Rules,
        acquisitions: Vec<Acquisition>,
    }
    /// Offsets that the proposer has read, in ascending order.
    pub struct Acquisition {
        partition: Partition,
        ranges: Vec<OffsetRange>,
    }
    /// Consecutive offsets of one kind.
    pub struct OffsetRange {
        offsets: Range<i64>,
        /// False for markers, aborted records, and what retention or compaction has removed.
        has_records: bool,
    }

    /// The acknowledgements of one consumer.
    pub struct Acknowledge {
        group_id: String,
        holder: LockHolder,
        rules: Rules,
        /// Releases the locks of the holder's session, in the partitions without acknowledgements.
        ends_session: bool,
        acknowledgements: Vec<PartitionAcks>,
    }
    /// The acknowledgements for one partition. Without any, it archives the partition's exhausted records.
    pub struct PartitionAcks {
        partition: Partition,
        /// The acknowledgements in ascending order. If the holder lacks one of the locks, none has an effect.
        acks: Vec<Ack>,
        copies: Copies,
    }
    /// The acknowledgement of consecutive records.
    pub struct Ack {
        offsets: Range<i64>,
        ack_type: AcknowledgeType,
    }
}

/// The owner of a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockHolder {
    /// A hash of the member id. The member can acknowledge a record in any of its sessions.
    pub(super) member: u64,
    pub(super) session: u64,
}

/// How a consumer acknowledges a record. The positive numbers are the protocol's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AcknowledgeType {
    /// The record is processed.
    #[default]
    Accept = 1,
    /// The record may be delivered again.
    Release = 2,
    /// The record cannot be processed.
    Reject = 3,
    /// The acquisition lock is extended.
    Renew = 4,
    /// The program never saw the record. It is released, and the delivery does not count. Only the typed client may
    /// send this.
    Undo = -1,
}

/// What an [`Op::Acknowledge`] has left unchanged in a partition, because copies were missing or the entry was full.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Remainder {
    /// The acknowledgements to log again.
    pub acks: Vec<Ack>,
    /// The records that wait for their dead letters. If it is empty, the acknowledgement is complete.
    pub offsets: Vec<Range<i64>>,
}

/// A read that any replica serves from its own state.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// The settings of a share group or consumer group.
    Settings(String),
    /// The members of a share group at this log time.
    Describe(String, u64),
    /// The share groups that this group coordinates, with their states at this log time.
    List(u64),
    /// The ids for which this group has a share group or settings.
    Names,
    /// The start offsets and lags of a share group in this group's partitions.
    Offsets(String),
    /// One page of share groups from this id on, with their members at this log time.
    Backlogs(String, u64),
}

/// The result of an [`Op`] or a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub enum ShareReply {
    /// The whole request failed, or it has no result but this code.
    Code(ErrorCode),
    /// The member's epoch and assignment. The message has the same form as for a consumer group.
    Heartbeat(ConsumerGroupHeartbeatResponse),
    /// The locked records of each acquisition.
    Acquired(Vec<Vec<AcquiredRecords>>),
    /// One result for each partition. `INVALID_CONFIG` means that the dead-letter topic has rejected a record, which
    /// keeps its lock. The other acknowledgements have taken effect then.
    Acknowledged(Vec<Result<Remainder, ErrorCode>>),
    /// The settings, and whether the share group exists.
    Settings(GroupSettings, bool),
    /// The response to [`Query::Describe`].
    Described(DescribedShareGroup),
    /// The share groups, sorted by id.
    Listed(Vec<ListedGroup>),
    /// The ids, sorted.
    Names(Vec<String>),
    /// The offsets, sorted by topic and index.
    Offsets(Vec<ShareOffsetsTopic>),
    /// The backlogs, sorted by id.
    Backlogs(Vec<Backlog>),
}

impl Op {
    /// Returns the id of the share group that the operation changes.
    pub(crate) fn group_id(&self) -> &str {
        match self {
            Self::Heartbeat(Heartbeat { request: ShareGroupHeartbeatRequest { group_id, .. }, .. })
            | Self::Configure(Configure { group_id, .. })
            | Self::Reset(Reset { group_id, .. })
            | Self::Delete(group_id)
            | Self::Start(Start { group_id, .. })
            | Self::Hold(Hold { group_id, .. })
            | Self::Acquire(Acquire { group_id, .. })
            | Self::Acknowledge(Acknowledge { group_id, .. }) => group_id,
        }
    }

    /// Returns whether the operation can send messages to other groups. Do not apply it while the outbox is full.
    pub(crate) const fn may_send(&self) -> bool {
        match self {
            Self::Acknowledge(ack_op) => !ack_op.rules.dead_letter_topic.is_empty(),
            op => matches!(op, Self::Reset(_) | Self::Delete(_)),
        }
    }

    /// Returns whether the operation can append dead letters.
    pub(crate) fn may_append(&self) -> bool {
        let Self::Acknowledge(Acknowledge { rules, acknowledgements, .. }) = self else { return false };
        let is_ready = |it: &PartitionAcks| !rules.copies_records || !it.copies.is_empty();
        !rules.dead_letter_topic.is_empty() && acknowledgements.iter().any(|it| it.may_fail() && is_ready(it))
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

impl OffsetRange {
    /// Splits the range at the log's start, which may have moved since the proposer read it. Either part may be empty.
    pub(super) fn after_deletion(&self, log_start: i64) -> [Self; 2] {
        let Range { start, end } = self.offsets;
        [
            Self { offsets: start..end.min(log_start), has_records: false },
            Self { offsets: start.max(log_start)..end, has_records: self.has_records },
        ]
    }
}

impl PartitionAcks {
    /// Returns whether these acknowledgements can make a record fail. A release does that after the last delivery.
    pub(crate) fn may_fail(&self) -> bool {
        self.acks.is_empty()
            || self.acks.iter().any(|ack| matches!(ack.ack_type, AcknowledgeType::Release | AcknowledgeType::Reject))
    }
}

impl LockHolder {
    /// Identifies a member in one session. `session` is a random number that it keeps until it loses its connection.
    pub fn new(member_id: &str, session: u64) -> Self {
        // FNV-1a. Members of one share group can use each other's ids anyway, so a chosen collision gains nothing.
        let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        Self { member: member_id.bytes().fold(0xcbf2_9ce4_8422_2325, step), session }
    }
}

impl Ack {
    /// Converts the batches of one partition. A gap counts as accepted.
    ///
    /// # Errors
    /// `INVALID_REQUEST` if they overlap or descend, or have unknown types or a wrong number of them.
    pub fn parse(batches: &[AcknowledgementBatch]) -> Result<Vec<Self>, ErrorCode> {
        let mut acks = Vec::<Self>::new();
        for AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types } in batches {
            let mut first = *first_offset;
            let end = last_offset.saturating_add(1);
            let is_ordered = (acks.last().map_or(0, |last| last.offsets.end)..end).contains(&first);
            // One type covers the whole batch. Otherwise each offset has its own.
            if !is_ordered || (types.len() != 1 && types.len() as i64 != end - first) {
                return Err(ErrorCode::INVALID_REQUEST);
            }
            for run in types.chunk_by(|a, b| a == b) {
                let ack_type =
                    run.first().and_then(|number| AcknowledgeType::of(if *number == GAP { 1 } else { *number }));
                let offsets = first..if types.len() == 1 { end } else { first + run.len() as i64 };
                first = offsets.end;
                acks.push(Self { offsets, ack_type: ack_type.ok_or(ErrorCode::INVALID_REQUEST)? });
            }
        }
        Ok(acks)
    }
}

impl AcknowledgeType {
    fn of(number: i8) -> Option<Self> {
        [Self::Accept, Self::Release, Self::Reject, Self::Renew, Self::Undo].into_iter().find(|it| *it as i8 == number)
    }
}

impl Wire for Op {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.read::<i8>()? {
            1 => Self::Heartbeat(reader.read()?),
            2 => Self::Configure(reader.read()?),
            3 => Self::Reset(reader.read()?),
            4 => Self::Delete(reader.read()?),
            5 => Self::Start(reader.read()?),
            6 => Self::Acquire(reader.read()?),
            7 => Self::Acknowledge(reader.read()?),
            8 => Self::Hold(reader.read()?),
            _ => return Err(DecodeError::Malformed("unknown share group operation")),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Heartbeat(body) => writer.variant(1, body),
            Self::Configure(body) => writer.variant(2, body),
            Self::Reset(body) => writer.variant(3, body),
            Self::Delete(body) => writer.variant(4, body),
            Self::Start(body) => writer.variant(5, body),
            Self::Acquire(body) => writer.variant(6, body),
            Self::Acknowledge(body) => writer.variant(7, body),
            Self::Hold(body) => writer.variant(8, body),
        }
    }
}

impl Wire for AcknowledgeType {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Self::of(reader.read()?).ok_or(DecodeError::Malformed("unknown acknowledgement type"))
    }

    fn encode(&self, writer: &mut Writer) {
        (*self as i8).encode(writer);
    }
}

impl Wire for LockHolder {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { member: reader.read()?, session: reader.read()? })
    }

    fn encode(&self, writer: &mut Writer) {
        (self.member, self.session).encode(writer);
    }
}

impl Wire for Range<i64> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(reader.read()?..reader.read()?)
    }

    fn encode(&self, writer: &mut Writer) {
        (self.start, self.end).encode(writer);
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok((reader.read()?, reader.read()?))
    }

    fn encode(&self, writer: &mut Writer) {
        self.0.encode(writer);
        self.1.encode(writer);
    }
}

/// The type that a consumer sends if it has found no record at the offset.
const GAP: i8 = 0;

/// Records by their offsets, each as an uncompressed batch. One that is gone or too large is empty.
pub type Copies = BTreeMap<i64, Bytes>;
