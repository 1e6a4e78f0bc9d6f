//! Messages between members outside the consensus protocol: commands and requests for a leader, and their responses.
//!
//! They have the common frame header, whose `kind` is 0 in a replica's frames. Commands have a channel of their own, so
//! that no other message waits behind them.
//!
//! ```text
//! 0         2      4       8
//! │ version │ kind │ group │ body …        little-endian
//! ```
//! The decoder never allocates by a length or a count before it has seen the bytes behind it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use triune_consensus::{FRAME_HEADER_BYTES, FRAME_VERSION, ProposeError};
use triune_transport::{Channel, GroupId};

use super::peer_status::PeerStatus;
use crate::format::command::{Command, ControlOp, Envelope};
use crate::format::cut::CutPoint;
use crate::ids::CommandId;
use crate::placement::Transferred;
use crate::store::LeaderRequest;
use crate::store::list::StoreList;
use crate::version::ClusterVersion;

/// A message from one member to another. The frame's header names the group that it concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a message is decoded and handled at once, and never stored")]
pub(crate) enum Forward {
    /// Commands for the group's leader to log.
    Propose(Vec<Command>),
    /// These copies of the receiver's commands were not logged.
    Rejected(Vec<(CommandId, Rejection)>),
    /// A request that only the leader can serve. The sender chooses `req`, and the response echoes it.
    LeaderRequest { req: u64, request: LeaderRequest },
    /// The leader's response. `None` means that the leader request must be retried, possibly to another leader.
    Response { req: u64, response: Option<Bytes> },
    /// A committed entry has replaced the receiver's disk.
    Replaced,
    /// A committed entry has removed the receiver from the cluster.
    Removed,
    /// The sender has no leader. It gets a response only if it was removed or replaced. A learner never campaigns, so
    /// it has no other way to learn that.
    Leaderless,
    /// The sender's report on itself, four times a second.
    Status(PeerStatus),
    /// The cluster version, sent when a link opens. It stops a binary that is too old even to read a snapshot.
    Version(ClusterVersion),
    /// From the leader of a data group, to every member.
    LeaderGossip(LeaderGossip),
    /// A store's command, for the leader to propose under its own session. It gets no response, and may be lost.
    Offer(Command),
    /// A step of a cut, between the leader of group 0 and the other leaders.
    Cut(CutFrame),
}

impl Forward {
    pub(crate) const fn channel(&self) -> Channel {
        match self {
            Self::Status(_) => Channel::Heartbeat,
            Self::Propose(_) | Self::Offer(_) | Self::Rejected(_) => Channel::Forward,
            _ => Channel::Service,
        }
    }
}

/// What the members without a replica of a data group need to know of it. See `frontend/placement/gossip.rs`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LeaderGossip {
    /// The term in which the sender leads.
    #[prost(uint64, tag = "1")]
    pub(crate) epoch: u64,
    /// Counts the frames of one leader.
    #[prost(uint64, tag = "2")]
    pub(crate) seq: u64,
    /// The bytes that one replica of the group takes on disk.
    #[prost(uint64, tag = "3")]
    pub(crate) stored_bytes: u64,
    /// The progress of the snapshot that the leader is sending, if any.
    #[prost(message, optional, tag = "4")]
    pub(crate) transferred: Option<Transferred>,
    /// What the group's store has last published for the other members. Empty if it has published nothing.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) published: Bytes,
    /// Whether the leader rejects the writes that need `Space::Spare`.
    #[prost(bool, tag = "6")]
    pub(crate) is_short: bool,
    /// The ID of the sender's replica.
    #[prost(fixed64, tag = "7")]
    pub(crate) replica: u64,
    /// The memory that one replica of the group takes.
    #[prost(uint64, tag = "8")]
    pub(crate) memory_bytes: u64,
}

/// One step of a cut. See `replicator/cut.rs`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct CutFrame {
    /// A random ID for the attempt.
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(enumeration = "CutStep", tag = "2")]
    pub(crate) step: i32,
    /// In `Hold`, how long the receiver holds at most.
    #[prost(uint64, tag = "3")]
    pub(crate) hold_ns: u64,
    /// In `Held` and `Confirmed`, the groups that the sender leads.
    #[prost(message, repeated, tag = "4")]
    pub(crate) points: Vec<CutPoint>,
}

impl CutFrame {
    pub(crate) const fn new(id: u64, step: CutStep) -> Self {
        Self { id, step: step as i32, hold_ns: 0, points: Vec::new() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(crate) enum CutStep {
    /// The attempt is over. An unknown step reads as this one.
    Abandon = 0,
    Hold = 1,
    Held = 2,
    Confirm = 3,
    Confirmed = 4,
}

/// Why a leader did not log a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The receiver does not lead, is not ready to, or is transferring its leadership.
    NotLeader,
    /// The receiver has too many commands in progress.
    Busy,
}

impl Rejection {
    pub(crate) const fn of(error: &ProposeError) -> Self {
        match error {
            ProposeError::Busy => Self::Busy,
            _ => Self::NotLeader,
        }
    }
}

/// Whether a frame is a [`Forward`] message. The replicas use the same channels.
pub(crate) fn is_forward(channel: Channel, frame: &[u8]) -> bool {
    match channel {
        Channel::Forward | Channel::Service => kind_of(frame) != 0,
        Channel::Heartbeat => kind_of(frame) == STATUS,
        _ => false,
    }
}

/// The kind of a frame; 0 belongs to the replica.
fn kind_of(frame: &[u8]) -> u16 {
    frame.get(2..4).map_or(0, |mut two| two.get_u16_le())
}

/// Starts a frame in `buf`.
fn header(buf: &mut BytesMut, kind: u16, group: GroupId) {
    buf.put_u16_le(FRAME_VERSION);
    buf.put_u16_le(kind);
    buf.put_u32_le(group.0);
}

/// Appends a command to a frame of commands, and starts the frame if `buf` is empty.
pub(crate) fn put_command(buf: &mut BytesMut, command: &Command) {
    if buf.is_empty() {
        header(buf, PROPOSE, command.envelope.group);
    }
    command.envelope.put(buf);
    put_bytes(buf, &command.head);
    buf.put_u32_le(u32::try_from(command.sections.len()).unwrap_or(u32::MAX));
    for section in &command.sections {
        put_bytes(buf, section);
    }
}

pub(crate) fn encode(group: GroupId, message: &Forward) -> Bytes {
    let mut buf = BytesMut::new();
    match message {
        Forward::Propose(commands) => {
            header(&mut buf, PROPOSE, group);
            for command in commands {
                put_command(&mut buf, command);
            }
        }
        Forward::Rejected(commands) => {
            header(&mut buf, REJECTED, group);
            for (id, why) in commands {
                buf.put_u64_le(id.session);
                buf.put_u64_le(id.seq);
                buf.put_u8(u8::from(*why == Rejection::Busy));
            }
        }
        Forward::LeaderRequest { req, request } => {
            header(&mut buf, LEADER_REQUEST, group);
            buf.put_u64_le(*req);
            buf.put_u32_le(request.store);
            put_bytes(&mut buf, &request.body);
        }
        Forward::Response { req, response } => {
            header(&mut buf, RESPONSE, group);
            buf.put_u64_le(*req);
            if let Some(response) = response {
                put_bytes(&mut buf, response);
            }
        }
        Forward::LeaderGossip(gossip) => put_protobuf(&mut buf, LEADER_GOSSIP, group, gossip),
        Forward::Status(status) => put_protobuf(&mut buf, STATUS, group, status),
        Forward::Offer(command) => {
            header(&mut buf, OFFER, group);
            put_command(&mut buf, command);
        }
        Forward::Cut(frame) => put_protobuf(&mut buf, CUT, group, frame),
        Forward::Replaced => header(&mut buf, REPLACED, group),
        Forward::Removed => header(&mut buf, REMOVED, group),
        Forward::Leaderless => header(&mut buf, LEADERLESS, group),
        Forward::Version(version) => {
            header(&mut buf, VERSION, group);
            buf.put_u8(version.0);
        }
    }
    buf.freeze()
}

/// Returns `None` if the frame is malformed, or has a command that these `stores` cannot apply.
pub(crate) fn decode(mut frame: Bytes, stores: &StoreList) -> Option<(GroupId, Forward)> {
    if frame.len() < FRAME_HEADER_BYTES || frame.get_u16_le() != FRAME_VERSION {
        return None;
    }
    let kind = frame.get_u16_le();
    let group = GroupId(frame.get_u32_le());
    let message = match kind {
        PROPOSE => Forward::Propose(take_all(frame, |frame| take_command(frame, stores))?),
        REJECTED => Forward::Rejected(take_all(frame, take_rejection)?),
        LEADER_REQUEST => {
            let req = frame.try_get_u64_le().ok()?;
            let store = frame.try_get_u32_le().ok()?;
            Forward::LeaderRequest { req, request: LeaderRequest { store, body: take_bytes(&mut frame)? } }
        }
        RESPONSE => {
            let req = frame.try_get_u64_le().ok()?;
            Forward::Response { req, response: if frame.is_empty() { None } else { Some(take_bytes(&mut frame)?) } }
        }
        LEADER_GOSSIP => Forward::LeaderGossip(LeaderGossip::decode(take_bytes(&mut frame)?).ok()?),
        STATUS => Forward::Status(PeerStatus::decode(take_bytes(&mut frame)?).ok()?),
        OFFER => Forward::Offer(take_command(&mut frame, stores)?),
        CUT => Forward::Cut(CutFrame::decode(take_bytes(&mut frame)?).ok()?),
        REPLACED => Forward::Replaced,
        REMOVED => Forward::Removed,
        LEADERLESS => Forward::Leaderless,
        VERSION => Forward::Version(ClusterVersion(frame.try_get_u8().ok()?)),
        _ => return None,
    };
    Some((group, message))
}

/// Decodes items with `take` until the frame ends.
fn take_all<T>(mut frame: Bytes, take: impl Fn(&mut Bytes) -> Option<T>) -> Option<Vec<T>> {
    let mut items = Vec::new();
    while frame.has_remaining() {
        items.push(take(&mut frame)?);
    }
    Some(items)
}

fn take_rejection(frame: &mut Bytes) -> Option<(CommandId, Rejection)> {
    let id = CommandId { session: frame.try_get_u64_le().ok()?, seq: frame.try_get_u64_le().ok()? };
    Some((id, if frame.try_get_u8().ok()? == 0 { Rejection::NotLeader } else { Rejection::Busy }))
}

fn take_command(frame: &mut Bytes, stores: &StoreList) -> Option<Command> {
    let envelope = Envelope::take(frame).ok()?;
    let head = take_bytes(frame)?;
    // Check the operations before the command can be logged. A member stops at an entry that it cannot read, so a
    // malformed command would stop them all.
    if ControlOp::decode(&head).ok()?.is_none() {
        stores.check_framing(head.clone()).ok()?;
    }
    let mut sections = Vec::new();
    for _ in 0..frame.try_get_u32_le().ok()? {
        sections.push(take_bytes(frame)?);
    }
    Some(Command { envelope, head, sections })
}

/// Writes a whole frame whose body is one protobuf message behind its length.
fn put_protobuf(buf: &mut BytesMut, kind: u16, group: GroupId, message: &impl prost::Message) {
    let len = message.encoded_len();
    buf.reserve(FRAME_HEADER_BYTES + size_of::<u32>() + len);
    header(buf, kind, group);
    buf.put_u32_le(u32::try_from(len).unwrap_or(u32::MAX));
    message.encode(buf).expect("the space is reserved");
}

fn put_bytes(buf: &mut BytesMut, bytes: &Bytes) {
    buf.put_u32_le(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    buf.put_slice(bytes);
}

fn take_bytes(frame: &mut Bytes) -> Option<Bytes> {
    let len = frame.try_get_u32_le().ok()? as usize;
    if len > frame.len() {
        return None;
    }
    Some(frame.split_to(len))
}

// The kinds of frames.
const PROPOSE: u16 = 1;
const REPLACED: u16 = 5;
const REMOVED: u16 = 6;
const LEADERLESS: u16 = 7;
const REJECTED: u16 = 8;
const LEADER_REQUEST: u16 = 9;
const RESPONSE: u16 = 10;
const VERSION: u16 = 17;
const LEADER_GOSSIP: u16 = 18;
const OFFER: u16 = 20;
const CUT: u16 = 25;
const STATUS: u16 = 26;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ReplicaProgress;
    use crate::machine::peer_status::{Availability, DigestSample, HealthReport};

    const SYSTEM_OP: &[u8] = b"\x8a\x01\0";

    fn decode(frame: Bytes) -> Option<(GroupId, Forward)> {
        super::decode(frame, &StoreList::default())
    }

    #[test]
    fn a_command_without_a_known_operation_is_dropped() {
        for head in [&b""[..], b"\x8a\x01", b"\x82\x7f\0"] {
            let command = Command { envelope: Envelope::default(), head: head.into(), sections: Vec::new() };
            assert_eq!(decode(encode(GroupId(0), &Forward::Propose(vec![command]))), None);
        }
    }

    fn samples() -> Vec<Forward> {
        let id = CommandId { session: 9, seq: 4 };
        let envelope = Envelope { id, acked_below: 2, ..Envelope::default() };
        let command =
            Command { envelope, head: SYSTEM_OP.into(), sections: vec![Bytes::new(), Bytes::from_static(b"payload")] };
        vec![
            Forward::Replaced,
            Forward::Removed,
            Forward::Leaderless,
            Forward::Status(PeerStatus {
                health: HealthReport {
                    sent_at_ns: 1,
                    echo_ns: 2,
                    uptime_ns: 3,
                    delay_ns: 4,
                    condition: 2,
                    suspect_disk: Some(5),
                    breaks: 6,
                },
                availability: Availability {
                    disk: 4,
                    memory: 1,
                    memory_budget_bytes: 8,
                    is_stopping: true,
                    is_repairing: false,
                    priority_penalty: 0,
                    ignores_groups: false,
                    has_diverged: true,
                },
                spare_bytes: Some(7),
                clocks: crate::format::time::Report {
                    sent_at_ns: 6,
                    echo: Some(crate::format::time::Echo { sent_at_ns: 2, held_ns: 3 }),
                    wall_ms: 1,
                    log_ms: Some(5),
                    wall_offset_ms: -3,
                    is_known: true,
                    wants_reply: true,
                    reached_ms: 4,
                },
                replicas: vec![ReplicaProgress {
                    group: 1,
                    commit: 3,
                    applied: 2,
                    is_starting: true,
                    has_leader: true,
                }],
                stand_in_disks: Vec::new(),
                spare_memory_bytes: None,
                blocked_groups: Vec::new(),
                digests: vec![DigestSample { group: 1, replica: 2, epoch: 3, index: 4, digest: 5, is_outvoted: false }],
                footprints: Vec::new(),
                footprint_limit: None,
            }),
            Forward::Version(ClusterVersion(30)),
            Forward::LeaderGossip(LeaderGossip { epoch: 3, published: "gossip".into(), ..LeaderGossip::default() }),
            Forward::Cut(CutFrame { points: vec![CutPoint::default()], ..CutFrame::new(7, CutStep::Held) }),
            Forward::Offer(command.clone()),
            Forward::Propose(vec![command.clone(), Command { sections: vec![], ..command }]),
            Forward::Rejected(vec![(id, Rejection::NotLeader), (id, Rejection::Busy)]),
            Forward::LeaderRequest { req: 1, request: LeaderRequest { store: 32, body: "body".into() } },
            Forward::Response { req: 2, response: None },
            Forward::Response { req: 2, response: Some(Bytes::new()) },
        ]
    }

    #[test]
    fn messages_read_as_written() {
        for message in samples() {
            let frame = encode(GroupId(2), &message);
            assert!(is_forward(message.channel(), &frame));
            assert_eq!(decode(frame), Some((GroupId(2), message)));
        }
    }

    /// Never change a line of the file. A new kind of message adds one, and so does a new sample.
    #[test]
    fn messages_have_the_released_bytes() {
        let lines = String::from_iter(samples().iter().map(|message| format!("{:x}\n", encode(GroupId(2), message))));
        assert!(lines == include_str!("forward.hex"), "the messages are now:\n{lines}");
    }

    #[test]
    fn cut_frames_never_panic_and_never_read_as_the_whole() {
        for message in samples() {
            let frame = encode(GroupId(2), &message);
            for len in 0..frame.len() {
                assert_ne!(decode(frame.slice(..len)), Some((GroupId(2), message.clone())));
            }
        }
    }

    #[test]
    fn a_count_beyond_the_input_allocates_nothing() {
        let mut buf = BytesMut::new();
        header(&mut buf, PROPOSE, GroupId(0));
        Envelope::default().put(&mut buf);
        put_bytes(&mut buf, &SYSTEM_OP.into());
        buf.put_u32_le(u32::MAX);
        assert_eq!(decode(buf.freeze()), None);
    }
}
