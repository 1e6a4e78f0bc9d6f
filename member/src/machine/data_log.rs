//! The log of a data group on this disk, and the replica that it belongs to. See [`crate::placement`].
//!
//! The hard state ends with the ID of the replica that wrote it, as a little-endian `u64`. So a member can tell after any
//! crash whether a log is still wanted, and whether a forced recovery has taken it over.

use bytes::{Buf as _, Bytes};
use triune_consensus::{Position, Recovered};
use triune_storage::{Run, StreamBatch, StreamId};
use triune_transport::{GroupId, NodeId};

/// Whose log it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// No replica has written a hard state.
    Nobody,
    Replica(NodeId),
    /// The log was emptied, but the rows may still be there.
    Erased,
}

/// Describes what a start would find once all writes are durable. A replica can so be rebuilt while the member runs.
#[derive(Debug, Default)]
pub(crate) struct DataLog(Recovered);

impl From<Recovered> for DataLog {
    fn from(log: Recovered) -> Self {
        Self(log)
    }
}

impl DataLog {
    pub(crate) fn owner(&self) -> Owner {
        match self.split_state() {
            Some((_, replica)) => Owner::Replica(replica),
            None if self.0.state.is_some() => Owner::Erased,
            None => Owner::Nobody,
        }
    }

    /// Returns it as the protocol has written it.
    pub(crate) fn recovered(&self) -> Recovered {
        Recovered { state: self.split_state().map(|(state, _)| state), ..self.0.clone() }
    }

    /// Completes a write of `replica`, and takes note of it.
    pub(super) fn write(&mut self, replica: NodeId, batch: &mut StreamBatch) {
        self.0.state.take_if(|state| *state == TOMBSTONE);
        batch.state = batch.state.take().map(|state| [&state[..], &replica.0.to_le_bytes()].concat().into());
        self.follow(batch);
    }

    /// Returns the write that empties it. The numbers of its writes go on.
    pub(super) fn erase(&mut self, group: GroupId) -> StreamBatch {
        let (stream, seq, state) = (StreamId(group.0), self.0.last_seq.next(), Some(Bytes::from_static(TOMBSTONE)));
        let batch = StreamBatch { stream, seq, reset: Some(Position::ZERO), state, ..StreamBatch::default() };
        self.follow(&batch);
        batch
    }

    /// Forgets the entries up to `base`, which the disk may have released.
    pub(super) fn release(&mut self, base: Position) {
        let log = &mut self.0;
        if base.index > log.base.index {
            log.base = base;
            log.holes.retain(|(_, last)| *last > base.index);
            log.runs.retain(|run| run.last > base.index);
            log.runs.iter_mut().for_each(|run| run.first = run.first.max(base.index.next()));
        }
    }

    fn follow(&mut self, batch: &StreamBatch) {
        let log = &mut self.0;
        if let Some(base) = batch.reset {
            (log.base, log.runs, log.holes) = (base, Vec::new(), Vec::new());
        }
        if let Some(from) = batch.truncate_from {
            log.holes.retain(|(first, _)| *first < from);
            log.runs.retain(|run| run.first < from);
            log.runs.iter_mut().for_each(|run| run.last = run.last.min(from.prev()));
        }
        for Position { epoch, index } in batch.entries.iter().map(|entry| entry.position) {
            match log.runs.last_mut() {
                Some(run) if run.epoch == epoch && run.last.next() == index => run.last = index,
                _ => log.runs.push(Run { epoch, first: index, last: index }),
            }
        }
        (log.state, log.last_seq) = (batch.state.clone().or(log.state.take()), batch.seq);
    }

    fn split_state(&self) -> Option<(Bytes, NodeId)> {
        let mut state = self.0.state.clone()?;
        let mut replica = state.split_off(state.len().checked_sub(size_of::<u64>())?);
        Some((state, NodeId(replica.get_u64_le())))
    }
}

/// Shorter than any hard state with its ID.
const TOMBSTONE: &[u8] = &[0];
