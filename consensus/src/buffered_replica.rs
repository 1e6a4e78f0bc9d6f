//! [`BufferedReplica`] combines one replica with its durability gate and its frame codec, like `RawNode` in etcd's Raft
//! library.
//!
//! A driver, machine or simulator has one per group. It decodes, steps, gates and encodes; it contains no protocol
//! logic.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::IoSeq;
use triune_transport::{FrameParts, GroupId, LinkSession, Nanos, NodeId};

use crate::{
    Config, Effect, Effects, Entry, Gate, Input, Proposal, Protocol, RecoverError, Recovered, View, Wire, WireError,
};

/// The version of the frame header. Frames of other versions are rejected.
pub const FRAME_VERSION: u16 = 1;

/// Bytes before the message: version `u16`, reserved `u16`, group `u32`, little-endian.
pub const FRAME_HEADER_BYTES: usize = 8;

/// Reads which group a frame is for, without decoding it.
///
/// # Errors
/// When it is too short, or of another version.
pub fn frame_group(frame: &[u8]) -> Result<GroupId, WireError> {
    let mut header = frame.get(..FRAME_HEADER_BYTES).ok_or(WireError::Truncated)?;
    if header.get_u16_le() != FRAME_VERSION {
        return Err(WireError::Malformed { field: "frame version" });
    }
    header.advance(2);
    Ok(GroupId(header.get_u32_le()))
}

/// One replica of one group behind its gate.
#[derive(Clone, Debug)]
pub struct BufferedReplica<P: Protocol> {
    group: GroupId,
    replica: P,
    gate: Gate<P::Msg>,
    /// The buffer that the replica's step fills. It also keeps the spare vectors.
    effects: Effects<P::Msg>,
    /// The effects that have passed the gate. Empty between steps.
    released: Vec<Effect<P::Msg>>,
    /// The block from which outgoing frames are cut.
    buf: BytesMut,
    /// Names the replica in everything it logs. Disabled unless `debug` was on when the replica was created.
    span: tracing::Span,
}

impl<P: Protocol> BufferedReplica<P> {
    /// Rebuilds the replica from its disk.
    ///
    /// # Errors
    /// As [`Protocol::recover`].
    pub fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError> {
        let group = cfg.group;
        let durable = from.last_seq;
        let span = tracing::debug_span!(parent: None, "replica", node = %cfg.node, %group);
        Ok(Self {
            group,
            replica: span.in_scope(|| P::recover(cfg, now, from))?,
            gate: Gate::new(durable),
            effects: Effects::default(),
            released: Vec::new(),
            buf: BytesMut::new(),
            span,
        })
    }

    /// Steps the replica; appends to `out` what may be executed *now*, in order. Sends carry whole frames.
    pub fn step(&mut self, now: Nanos, input: Input<P::Msg>, out: &mut Vec<Effect<FrameParts>>) {
        let _entered = self.span.enter();
        if let Input::Persisted(seq) = input {
            self.gate.persisted(seq, &mut self.released);
        }
        self.replica.step(now, input, &mut self.effects);
        self.gate.admit(&mut self.effects, &mut self.released);
        for effect in self.released.drain(..) {
            out.push(encode(self.group, effect, &mut self.buf, &mut self.effects));
        }
    }

    /// Returns the entry vector of a completed [`Effect::Persist`] or [`Effect::Apply`] for reuse.
    pub fn recycle(&mut self, entries: Vec<Entry>) {
        self.effects.recycle(entries);
    }

    /// Returns an empty vector for the next [`Input::Propose`], reusing an allocation if possible.
    pub fn spare_proposals(&mut self) -> Vec<Proposal> {
        self.effects.spare_proposals()
    }

    /// Steps the replica with a frame from a peer.
    ///
    /// # Errors
    /// When the frame is not a message for this group; the replica is untouched.
    pub fn receive(
        &mut self,
        now: Nanos,
        from: NodeId,
        link: LinkSession,
        mut frame: Bytes,
        out: &mut Vec<Effect<FrameParts>>,
    ) -> Result<(), WireError> {
        if frame_group(&frame)? != self.group {
            return Err(WireError::Malformed { field: "group" });
        }
        frame.advance(FRAME_HEADER_BYTES);
        let msg = P::Msg::decode_into(frame, || self.effects.spare_entries())?;
        self.step(now, Input::Message { from, link, msg }, out);
        Ok(())
    }

    /// When to step with [`Input::Timeout`] next.
    pub fn next_deadline(&self) -> Option<Nanos> {
        self.replica.next_deadline()
    }

    /// Whether the replica is quiescent.
    pub fn is_quiescent(&self) -> bool {
        self.replica.is_quiescent()
    }

    /// See [`Protocol::lease`].
    pub fn lease(&self) -> Option<Nanos> {
        self.replica.lease()
    }

    /// Returns the replica's current status.
    pub fn view(&self) -> View<P::Detail> {
        self.replica.view()
    }

    /// The replica itself, for checks.
    pub const fn replica(&self) -> &P {
        &self.replica
    }

    /// Every write ≤ this is durable.
    pub const fn durable(&self) -> IoSeq {
        self.gate.durable()
    }
}

/// Frames are cut from blocks of this size, so that a small one costs no allocation. A larger frame gets its own.
const BLOCK_BYTES: usize = 32 << 10;
/// Sections of at least this size are shared with the frame. For a smaller one, a copy costs less than a further slice.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// Encodes the message of a send as a frame. Other effects only change their type.
fn encode<M: Wire>(
    group: GroupId,
    effect: Effect<M>,
    buf: &mut BytesMut,
    spare: &mut Effects<M>,
) -> Effect<FrameParts> {
    match effect {
        Effect::Send { to, channel, msg, after } => {
            let sections = msg.entries().iter().flat_map(|entry| &entry.sections).map(Bytes::len);
            let shared_bytes: usize = sections.filter(|len| *len >= SHARED_BYTES_MIN).sum();
            let room = FRAME_HEADER_BYTES + msg.encoded_len().saturating_sub(shared_bytes);
            if buf.capacity() < room {
                buf.reserve(room.max(BLOCK_BYTES));
            }
            buf.put_u16_le(FRAME_VERSION);
            // The reserved field. A node-level heartbeat has 1 there (see `heartbeat`).
            buf.put_u16_le(0);
            buf.put_u32_le(group.0);
            // Large sections are left out of `buf`. Each is listed with the offset at which it belongs.
            let mut shared = Vec::new();
            msg.encode_with(buf, &mut |buf, section| match section.len() {
                SHARED_BYTES_MIN.. => shared.push((buf.len(), section.clone())),
                _ => buf.put_slice(section),
            });
            if let Some(entries) = msg.into_entries() {
                spare.recycle(entries);
            }
            Effect::Send { to, channel, msg: FrameParts::new(buf.split().freeze(), shared), after }
        }
        Effect::Persist(batch) => Effect::Persist(batch),
        Effect::Apply { entries, after } => Effect::Apply { entries, after },
        Effect::Reply { id, outcome, after } => Effect::Reply { id, outcome, after },
        Effect::Read { id, outcome } => Effect::Read { id, outcome },
        Effect::Admin { id, outcome } => Effect::Admin { id, outcome },
        Effect::Fetch { req, first, last, bytes_max } => Effect::Fetch { req, first, last, bytes_max },
        Effect::Snapshot(op) => Effect::Snapshot(op),
        Effect::Release { upto } => Effect::Release { upto },
        Effect::Role(change) => Effect::Role(change),
        Effect::LogLost => Effect::LogLost,
    }
}
