//! The format of a command in the log: an envelope, a head and payload sections.
//!
//! ```text
//! 0    2     4       8         16    24            32         40     48           56
//! │ver │flags│ group │ session │ seq │ acked below │ stamp ms │ seed │ day offset │ head …        little-endian
//! ```
//! The sender fills in everything up to the stamp, and the leader the rest. `ver` is the cluster version. Bit 0 of `flags`
//! is `needs_prepare`, and the other 15 bits are `follows`.
//!
//! The head is a list of protobuf fields. Each field numbered 16 or higher is an operation, and its number selects the
//! store. Field 15, if present, comes first and names the principal whose permissions the operations need. Field 14 is
//! empty. It precedes an operation that is alone in its entry, and is still applied as a transaction.
//!
//! 1. A command keeps its `(session, seq)` when it is resent.
//! 2. An operation's number is never reused. A member that meets an unknown number stops instead of skipping it.
//!
//! Sections hold large values, which are not copied. A session identifies one run of the sending member, and the group
//! deduplicates commands by `(session, seq)`. The stamp is the leader's log time.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, message, skip_field};
use triune_transport::GroupId;

use crate::format::cut::Fence;
use crate::ids::CommandId;
use crate::limits::LoggedLimits;
use crate::version::ClusterVersion;

/// The content of one log entry: an operation for each store that it affects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    pub(crate) envelope: Envelope,
    /// The encoded operations.
    pub(crate) head: Bytes,
    /// The operations' large values, which are never copied into the head.
    pub(crate) sections: Vec<Bytes>,
}

impl Command {
    pub(crate) fn new(envelope: Envelope, body: Body) -> Self {
        Self { envelope, head: body.head.into(), sections: body.sections }
    }

    pub(crate) fn bytes(&self) -> usize {
        ENVELOPE_BYTES + self.head.len() + self.sections.iter().map(Bytes::len).sum::<usize>()
    }
}

/// The fixed fields in front of every command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct Envelope {
    /// Flag bit 0: the leader's stores must first add what only they know to the operations. Never set in the log.
    pub(crate) needs_prepare: bool,
    /// If not 0, the command is skipped unless the one with the number `seq - follows` in its session is applied.
    pub(crate) follows: u16,
    /// The cluster has at least this version once the command is committed.
    pub(crate) version: ClusterVersion,
    pub(crate) group: GroupId,
    pub(crate) id: CommandId,
    /// The sender no longer waits for any command below this sequence number.
    pub(crate) acked_below: u64,
    /// The log time at which the leader proposed the command.
    pub(crate) stamp_ms: u64,
    /// The wall-clock time minus `stamp_ms`.
    pub(crate) wall_offset_ms: i64,
    /// The only source of randomness for the command's operations.
    pub(crate) seed: u64,
}

impl Envelope {
    /// The highest value of `follows`.
    pub(crate) const FOLLOWS_MAX: u16 = u16::MAX >> 1;

    /// The sequence number of the command that must be applied before this one.
    pub(crate) fn predecessor(&self) -> Option<u64> {
        (self.follows > 0).then(|| self.id.seq.saturating_sub(self.follows.into()))
    }

    /// Appends the envelope to `buf`.
    pub(crate) fn put(&self, buf: &mut BytesMut) {
        buf.put_u16_le(self.version.0.into());
        buf.put_u16_le(self.follows << 1 | u16::from(self.needs_prepare));
        buf.put_u32_le(self.group.0);
        for word in [self.id.session, self.id.seq, self.acked_below, self.stamp_ms, self.seed] {
            buf.put_u64_le(word);
        }
        buf.put_i64_le(self.wall_offset_ms);
    }

    /// Removes the envelope from the front of `bytes`. The caller decides whether its version is too new.
    pub(crate) fn take(bytes: &mut Bytes) -> Result<Self, CommandError> {
        if bytes.len() < ENVELOPE_BYTES {
            return Err(CommandError::Malformed);
        }
        let version = match u8::try_from(bytes.get_u16_le()).map(ClusterVersion) {
            Ok(version) if version >= ClusterVersion::OLDEST => version,
            _ => return Err(CommandError::Malformed),
        };
        let flags = bytes.get_u16_le();
        Ok(Self {
            version,
            needs_prepare: flags & 1 == 1,
            follows: flags >> 1,
            group: GroupId(bytes.get_u32_le()),
            id: CommandId { session: bytes.get_u64_le(), seq: bytes.get_u64_le() },
            acked_below: bytes.get_u64_le(),
            stamp_ms: bytes.get_u64_le(),
            seed: bytes.get_u64_le(),
            wall_offset_ms: bytes.get_i64_le(),
        })
    }
}

/// The head and the sections of a command that is being encoded.
#[derive(Debug, Default)]
pub struct Body {
    head: Vec<u8>,
    /// The bytes of the head that do not count towards the size limit of a request.
    pub(crate) exempt_bytes: usize,
    /// Large values. They reach the log and the other members without a copy.
    pub sections: Vec<Bytes>,
}

impl Body {
    /// Creates a body whose head has a capacity of `bytes`.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { head: Vec::with_capacity(bytes), ..Self::default() }
    }

    pub(crate) const fn head_bytes(&self) -> usize {
        self.head.len()
    }

    /// Adds a field that is encoded already, for example one that [`take_any_field`] has returned.
    pub(crate) fn put_encoded(&mut self, number: u32, field: &Bytes) {
        prost::encoding::bytes::encode(number, field, &mut self.head);
    }

    /// Adds an operation under one of its store's numbers.
    pub fn put_field(&mut self, number: u32, op: &impl Message) {
        self.head.reserve_exact(message::encoded_len(number, op));
        message::encode(number, op, &mut self.head);
    }

    /// Leaves `bytes` of the fields so far out of the request's size, because the server has added them.
    pub fn exempt(&mut self, bytes: usize) {
        self.exempt_bytes = self.head.len().min(self.exempt_bytes + bytes);
    }

    /// Returns the fields that `encode` writes, instead of adding them to the head. Its sections are added.
    pub fn nested(&mut self, encode: impl FnOnce(&mut Self)) -> Bytes {
        let outer = std::mem::take(&mut self.head);
        encode(self);
        std::mem::replace(&mut self.head, outer).into()
    }
}

/// Decodes the principal of a head. A command without one comes from the member itself, or was checked by its API.
pub(crate) fn principal<P: Message + Default>(head: &Bytes) -> Result<Option<P>, CommandError> {
    let mut rest = &head[..];
    let (number, _) = decode_key(&mut rest)?;
    if number != PRINCIPAL {
        return Ok(None);
    }
    Ok(Some(P::decode_length_delimited(head.slice_ref(rest))?))
}

/// Whether field 14 precedes the first operation of a head. It marks a transaction across stores that has only one
/// operation.
pub(crate) fn is_lone_commit(mut head: &[u8]) -> bool {
    while let Ok((number @ ..OP_NUMBER_MIN, wire_type)) = decode_key(&mut head) {
        if number == LONE_COMMIT {
            return true;
        }
        if skip_field(wire_type, number, &mut head, DecodeContext::default()).is_err() {
            return false;
        }
    }
    false
}

/// The sections of an entry that no operation has consumed yet.
pub type Payload = std::vec::IntoIter<Bytes>;

/// Removes the next operation from `head`, and returns its number and its encoding.
///
/// # Errors
/// If `head` does not begin with a whole field.
pub fn take_field(head: &mut Bytes) -> Result<(u32, Bytes), CommandError> {
    loop {
        let (number, field) = take_any_field(head)?;
        if number >= OP_NUMBER_MIN {
            return Ok((number, field));
        }
    }
}

/// Like [`take_field`], but also returns the fields that are not operations.
pub(crate) fn take_any_field(head: &mut Bytes) -> Result<(u32, Bytes), CommandError> {
    let (number, WireType::LengthDelimited) = decode_key(head)? else { return Err(CommandError::Malformed) };
    let len = usize::try_from(decode_varint(head)?).ok().filter(|len| *len <= head.len());
    Ok((number, head.split_to(len.ok_or(CommandError::Malformed)?)))
}

/// Why a command cannot be decoded. A member that finds one in its log stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum CommandError {
    #[error("malformed command")]
    Malformed,
    /// A newer version wrote it, or this member lacks the store.
    #[error("unknown operation {op}")]
    Unknown { op: u32 },
}

impl From<prost::DecodeError> for CommandError {
    fn from(_: prost::DecodeError) -> Self {
        Self::Malformed
    }
}

/// An operation on the group itself. It is always alone in its entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ControlOp {
    /// Replaces the group's replicated limits.
    SetLimits(LoggedLimits),
    OpenSession(OpenSession),
    ConfigSettled(ConfigSettled),
    Probe(Probe),
    /// Raises or lifts the fence.
    Fence(Fence),
}

impl ControlOp {
    pub(crate) fn encode(self) -> Body {
        let mut body = Body::default();
        match &self {
            Self::SetLimits(op) => body.put_field(SET_LIMITS, op),
            Self::OpenSession(op) => body.put_field(OPEN_SESSION, op),
            Self::ConfigSettled(op) => body.put_field(CONFIG_SETTLED, op),
            Self::Probe(op) => body.put_field(PROBE, op),
            Self::Fence(op) => body.put_field(FENCE, op),
        }
        body
    }

    /// Returns `None` if the head holds operations of stores.
    pub(crate) fn decode(mut head: &[u8]) -> Result<Option<Self>, CommandError> {
        Ok(Some(match decode_key(&mut head)?.0 {
            SET_LIMITS => Self::SetLimits(Message::decode_length_delimited(head)?),
            OPEN_SESSION => Self::OpenSession(Message::decode_length_delimited(head)?),
            CONFIG_SETTLED => Self::ConfigSettled(Message::decode_length_delimited(head)?),
            PROBE => Self::Probe(Message::decode_length_delimited(head)?),
            FENCE => Self::Fence(Message::decode_length_delimited(head)?),
            _ => return Ok(None),
        }))
    }
}

/// Opens the session of one run of a member, and closes that member's older sessions. `node` is the member's disk ID,
/// and `boot` a random ID for the run.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct OpenSession {
    #[prost(fixed64, tag = "1")]
    pub(crate) node: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) boot: u64,
}

/// The leader has applied the configuration at this index. Once this entry is committed, a quorum of the new voters has
/// that configuration on disk, and the disks that it left out are no longer needed.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct ConfigSettled {
    #[prost(fixed64, tag = "1")]
    pub(crate) config_index: u64,
}

/// A no-op command. It shows its sender that the group can commit, and in which configuration.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Probe {
    /// From this entry on, a leader changes the group's configuration only if it has applied group 0 up to this index.
    #[prost(fixed64, tag = "1")]
    pub(crate) table_index_min: u64,
}

/// The size of an encoded [`Envelope`].
pub(crate) const ENVELOPE_BYTES: usize = 56;

// The numbers of the fields of a head.
pub(crate) const LONE_COMMIT: u32 = 14;
pub(crate) const PRINCIPAL: u32 = 15;
pub(crate) const OP_NUMBER_MIN: u32 = 16;
const OPEN_SESSION: u32 = 16;
const CONFIG_SETTLED: u32 = 26;
const SET_LIMITS: u32 = 27;
const FENCE: u32 = 29;
const PROBE: u32 = 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_envelope_round_trips_and_leaves_the_head() {
        let envelope = Envelope {
            needs_prepare: true,
            follows: Envelope::FOLLOWS_MAX,
            version: ClusterVersion::OLDEST,
            group: GroupId(3),
            id: CommandId { session: 5, seq: 7 },
            acked_below: 6,
            stamp_ms: 11,
            wall_offset_ms: -17,
            seed: 13,
        };
        let mut buf = BytesMut::new();
        envelope.put(&mut buf);
        assert_eq!(buf.len(), ENVELOPE_BYTES);
        let released = "2200ffff030000000500000000000000070000000000000006000000000000000b000000000000000d00000000\
            000000efffffffffffffff";
        assert_eq!(format!("{buf:x}"), released);
        buf.extend_from_slice(b"head");
        let mut bytes = buf.freeze();
        assert_eq!(Envelope::take(&mut bytes), Ok(envelope));
        assert_eq!(&bytes[..], b"head");
    }

    #[test]
    fn a_truncated_or_older_envelope_is_rejected() {
        let mut buf = BytesMut::new();
        Envelope::default().put(&mut buf);
        for len in 0..ENVELOPE_BYTES {
            assert_eq!(Envelope::take(&mut Bytes::copy_from_slice(&buf[..len])), Err(CommandError::Malformed));
        }
        buf[0] = ClusterVersion::OLDEST.0 - 1;
        assert_eq!(Envelope::take(&mut buf.freeze()), Err(CommandError::Malformed));
    }

    #[test]
    fn fields_below_16_are_skipped_and_a_truncated_head_is_rejected() {
        let head = Bytes::from_static(b"\x0a\x01k\xfa\x03\x02op");
        assert_eq!(take_field(&mut head.clone()), Ok((63, "op".into())));
        for len in 0..head.len() {
            assert_eq!(take_field(&mut head.slice(..len)), Err(CommandError::Malformed));
        }
    }
}
