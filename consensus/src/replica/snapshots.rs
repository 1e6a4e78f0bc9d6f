//! The snapshot side of [`Replica`]. The application's state is one byte string, which is sent to peers, received from
//! them, and saved by the application.
//!
//! ```text
//!  the log has grown ──▶ Save(copy) ───────────▶ Saved ───────▶ the log is compacted
//!  a peer lags ────────▶ Serialize(copy) ──────▶ Serialized ──▶ the peer gets an offer
//!  a snapshot arrived ─▶ Save(received bytes) ─▶ Saved ───────▶ the install ends
//! ```
//! Between an output and its response, the replica continues, and its role can change.
//!
//! 1. At most one `Serialize` and two `Save`s await their responses, which bounds the copies of the state.
//! 2. No save of the replica's own state begins while a `Serialize` awaits its response. It could compact the entries
//!    that follow that snapshot, which would then be useless to the peer, at every attempt.
//!
//! A saved state is little-endian: version `u8`, CRC32C of all that follows it `u32`, epoch `u64`, index `u64`,
//! configuration index `u64`, the configuration after its `u32` length, then the application's bytes.
//!
//! `Replica::execute` passes the protocol's snapshot operations here.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::{Index, Position};
use triune_transport::Nanos;

use super::{App, OUTGOING_MAX, OutputOf, Replica, ReplicaConfig, ReplicaOutput, Saving};
use crate::{
    ConfigEntry, Configuration, Input, MachineEffect, Protocol, SnapshotDescriptor, SnapshotEvent, SnapshotMeta,
    SnapshotOp,
};

const SAVED_VERSION: u8 = 2;
/// The version whose checksum covers only the application's bytes.
const SAVED_VERSION_1: u8 = 1;

/// A copy of the state that is to be written to the disk.
#[derive(Debug)]
pub struct SnapshotToSave(Box<StateCopy>);

/// A copy of the state that is to be sent to peers.
#[derive(Debug)]
pub struct SnapshotToSend(Box<StateCopy>);

/// A state that is ready to be sent to peers.
#[derive(Clone, Debug)]
pub struct SerializedSnapshot {
    /// Boxed, because it would otherwise enlarge every request.
    meta: Box<SnapshotMeta>,
    state: Bytes,
}

/// The state at one position, not yet serialized.
struct StateCopy {
    descriptor: SnapshotDescriptor,
    serialize: Box<dyn FnOnce() -> Bytes + Send>,
}

impl SnapshotToSave {
    /// Returns the bytes to save, which [`Replica::recover`] takes at the next start. It runs the function from
    /// [`App::snapshot`], so call it on another thread than the replica's.
    pub fn serialize(self) -> Bytes {
        let StateCopy { descriptor, serialize } = *self.0;
        encode_saved(descriptor, &serialize())
    }
}

impl SnapshotToSend {
    /// Runs the function from [`App::snapshot`], and computes the checksum. Call it on another thread than the
    /// replica's.
    pub fn serialize(self) -> SerializedSnapshot {
        let StateCopy { descriptor, serialize } = *self.0;
        let state = serialize();
        let meta = SnapshotMeta { descriptor, bytes: state.len() as u64, crc: crc32c::crc32c(&state) };
        SerializedSnapshot { meta: Box::new(meta), state }
    }
}

impl fmt::Debug for StateCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateCopy").field("descriptor", &self.descriptor).finish_non_exhaustive()
    }
}

impl<P: Protocol, A: App> Replica<P, A> {
    /// Executes a snapshot operation. Returns its result, if that is available immediately.
    pub(super) fn on_snapshot_op(
        &mut self,
        op: SnapshotOp,
        out: &mut Vec<MachineEffect<OutputOf<P, A>>>,
    ) -> Option<SnapshotEvent> {
        match op {
            SnapshotOp::Take { at_least } => self.take(at_least, out),
            SnapshotOp::Read { req, position, offset, len_max } => {
                let data = self.outgoing.get(&position).and_then(|state| chunk(state, offset, len_max));
                Some(SnapshotEvent::Chunk { req, offset, data })
            }
            SnapshotOp::Write { meta, offset, data } => Some(self.receive(meta, offset, &data)),
            SnapshotOp::Install { meta } => self.install(&meta, out),
            SnapshotOp::Drop { position } => {
                self.outgoing.remove(&position);
                self.incoming.take_if(|(meta, _)| meta.descriptor.position == position);
                None
            }
        }
    }

    /// Outputs a copy of the state for peers. Fails immediately if the state is older than `at_least`.
    fn take(&mut self, at_least: Index, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) -> Option<SnapshotEvent> {
        if self.descriptor.position.index < at_least || self.descriptor.position == Position::ZERO {
            return Some(SnapshotEvent::Taken(None));
        }
        // After a change of role, the protocol has forgotten its last request. The response to that one serves for
        // both, and the protocol asks again if it is too old.
        if !self.is_serializing {
            self.is_serializing = true;
            let snapshot = SnapshotToSend(self.state_copy(self.app.snapshot()));
            out.push(MachineEffect::Output(ReplicaOutput::Serialize(snapshot)));
        }
        None
    }

    /// Keeps the snapshot for peers, and reports it to the protocol, which drops it if it is no longer needed.
    pub(super) fn on_serialized(
        &mut self,
        now: Nanos,
        SerializedSnapshot { meta, state }: SerializedSnapshot,
        out: &mut Vec<MachineEffect<OutputOf<P, A>>>,
    ) {
        self.is_serializing = false;
        self.outgoing.insert(meta.descriptor.position, state);
        while self.outgoing.len() > OUTGOING_MAX {
            self.outgoing.pop_first();
        }
        self.advance(now, Input::Snapshot(SnapshotEvent::Taken(Some(*meta))), out);
        self.save_if_due(out);
    }

    /// Appends a chunk to the incoming snapshot. A duplicate chunk is ignored, and a gap fails the transfer.
    fn receive(&mut self, meta: SnapshotMeta, offset: u64, data: &[u8]) -> SnapshotEvent {
        let position = meta.descriptor.position;
        // The first chunk of another snapshot replaces a partial one.
        if offset == 0 {
            self.incoming.take_if(|(receiving, _)| *receiving != meta);
        }
        let (receiving, state) = self.incoming.get_or_insert_with(|| (meta.clone(), BytesMut::new()));
        let upto = state.len() as u64;
        let fits = *receiving == meta && upto.saturating_add(data.len() as u64) <= meta.bytes;
        if !fits || meta.bytes > self.config.snapshot_bytes_max || offset > upto {
            self.incoming = None;
            return SnapshotEvent::Failed { position };
        }
        if offset == upto {
            state.extend_from_slice(data);
        }
        SnapshotEvent::Written { position, upto: state.len() as u64 }
    }

    /// Verifies and restores the received snapshot. Returns `None` if the response has to wait until the state is
    /// saved.
    fn install(&mut self, meta: &SnapshotMeta, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) -> Option<SnapshotEvent> {
        let position = meta.descriptor.position;
        let received = self.incoming.take().filter(|(receiving, _)| receiving == meta).map(|(_, state)| state.freeze());
        // An empty state needs no chunk.
        let state = received.unwrap_or_default();
        if state.len() as u64 != meta.bytes || crc32c::crc32c(&state) != meta.crc {
            return Some(SnapshotEvent::Failed { position });
        }

        assert!(position.index > self.descriptor.position.index, "a snapshot is never installed below what is applied");
        if let Err(error) = self.app.restore(state.clone()) {
            tracing::warn!(?position, error, "the application rejected a snapshot");
            return Some(SnapshotEvent::Failed { position });
        }

        self.descriptor = meta.descriptor.clone();
        // Forget the results that were kept for pending proposals. Their outcome is now reported as unknown.
        self.early.clear();
        self.unsaved_bytes = 0;
        // The protocol discards its log once it receives `Installed`, so the state must be saved before that.
        let installed = if self.config.durable {
            self.saving.push_back(Saving { descriptor: self.descriptor.clone(), is_received: true });
            let snapshot = SnapshotToSave(self.state_copy(move || state));
            out.push(MachineEffect::Output(ReplicaOutput::Save(snapshot)));
            None
        } else {
            self.saved = position.index;
            Some(SnapshotEvent::Installed(self.descriptor.clone()))
        };
        self.fail_skipped(out);
        self.serve_ready_reads(out);
        installed
    }

    /// Begins a save if one is due and no snapshot is in progress. The end of each snapshot calls this too, because a full
    /// log may apply nothing until it is compacted.
    pub(super) fn save_if_due(&mut self, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let ReplicaConfig { save_every, save_bytes, .. } = self.config;
        let has_entries = save_every > 0 && self.descriptor.position.index.0 - self.saved.0 >= save_every;
        let has_bytes = save_bytes > 0 && self.unsaved_bytes >= save_bytes.max(self.saved_bytes);
        let is_due = self.saving.is_empty() && !self.is_serializing && (has_entries || has_bytes);
        if !is_due {
            return;
        }
        self.unsaved_bytes = 0;
        self.saving.push_back(Saving { descriptor: self.descriptor.clone(), is_received: false });
        if self.config.durable {
            let snapshot = SnapshotToSave(self.state_copy(self.app.snapshot()));
            out.push(MachineEffect::Output(ReplicaOutput::Save(snapshot)));
        }
    }

    /// Notifies the protocol that the oldest state in `saving` is durable. That ends an install, or lets the log be
    /// compacted. On a full disk, `ForceCompact` compacts it further than usual.
    pub(super) fn on_saved(&mut self, now: Nanos, bytes: u64, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let Some(Saving { descriptor, is_received }) = self.saving.pop_front() else { return };
        self.saved = descriptor.position.index;
        self.saved_bytes = bytes;
        let input = if is_received {
            Input::Snapshot(SnapshotEvent::Installed(descriptor))
        } else if self.full {
            Input::ForceCompact { upto: self.saved }
        } else {
            Input::Compact { upto: self.saved }
        };
        self.advance(now, input, out);
        self.save_if_due(out);
    }

    /// Pairs `serialize`, which yields the current state, with the current position.
    fn state_copy(&self, serialize: impl FnOnce() -> Bytes + Send + 'static) -> Box<StateCopy> {
        Box::new(StateCopy { descriptor: self.descriptor.clone(), serialize: Box::new(serialize) })
    }
}

/// Up to `len_max` bytes of `state` from `offset` on; `None` beyond its end.
fn chunk(state: &Bytes, offset: u64, len_max: usize) -> Option<Bytes> {
    let offset = usize::try_from(offset).ok().filter(|offset| *offset <= state.len())?;
    Some(state.slice(offset..offset.saturating_add(len_max).min(state.len())))
}

fn encode_saved(descriptor: SnapshotDescriptor, state: &[u8]) -> Bytes {
    let config = ConfigEntry { config: descriptor.config, context: Bytes::new() }.encode();
    let mut header = Vec::new();
    header.put_u64_le(descriptor.position.epoch.0);
    header.put_u64_le(descriptor.position.index.0);
    header.put_u64_le(descriptor.config_index.0);
    header.put_u32_le(u32::try_from(config.len()).unwrap_or(u32::MAX));
    header.put_slice(&config);

    let mut buf = BytesMut::with_capacity(5 + header.len() + state.len());
    buf.put_u8(SAVED_VERSION);
    buf.put_u32_le(crc32c::crc32c_append(crc32c::crc32c(&header), state));
    buf.put_slice(&header);
    buf.put_slice(state);
    buf.freeze()
}

/// Decodes a saved state into the descriptor and the application's state. `None` if it is corrupt.
pub(super) fn decode_saved(mut saved: Bytes) -> Option<(SnapshotDescriptor, Bytes)> {
    let version = saved.try_get_u8().ok()?;
    let crc = saved.try_get_u32_le().ok()?;
    let body = saved.clone();
    let position = Position::new(saved.try_get_u64_le().ok()?, saved.try_get_u64_le().ok()?);
    let config_index = Index(saved.try_get_u64_le().ok()?);
    let config_len = saved.try_get_u32_le().ok()? as usize;
    if config_len > saved.len() {
        return None;
    }
    let config: Configuration = ConfigEntry::decode(saved.split_to(config_len)).ok()?.config;
    let covered = match version {
        SAVED_VERSION => &body,
        SAVED_VERSION_1 => &saved,
        _ => return None,
    };
    // The same bound as on the wire, so that incrementing the position cannot overflow.
    let intact = crc32c::crc32c(covered) == crc && position.epoch.0.max(position.index.0) <= u64::MAX / 2;
    intact.then_some((SnapshotDescriptor { position, config, config_index }, saved))
}
