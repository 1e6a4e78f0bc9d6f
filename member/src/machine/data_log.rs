//! The log of a data group on this disk, and the replica that it belongs to. See [`crate::placement`].
//!
//! A data group can move off this member and back, each time as a new replica with a new ID. A forced recovery assigns
//! an existing log to a new replica ID. The replicator passes each write of such a log through this file.
//!
//! The hard state ends with the ID of the replica that wrote it, as a little-endian `u64`. So a member can tell after any
//! crash whether a log is still wanted, and whether a forced recovery has taken it over.

use bytes::{Buf as _, Bytes};
use triune_consensus::{Position, Recovered};
use triune_storage::{EpochRange, StreamBatch, StreamId};
use triune_transport::{GroupId, NodeId};

/// The replica that a data group's log on this disk belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// No replica has written a hard state.
    Nobody,
    Replica(NodeId),
    /// The log was emptied, but the rows may still be there.
    Erased,
}

/// What a start would find in a data group's log once all writes are durable. It has the positions of the entries, not
/// their contents. The replicator keeps it up to date, so that it can rebuild a replica while the member runs.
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

    /// Returns the log as the protocol has written it, without the replica's ID.
    pub(crate) fn recovered(&self) -> Recovered {
        Recovered { state: self.split_state().map(|(state, _)| state), ..self.0.clone() }
    }

    /// Appends the ID of `replica` to the hard state in `batch`, if it has one, and records the write.
    pub(super) fn write(&mut self, replica: NodeId, batch: &mut StreamBatch) {
        if self.0.state.as_deref() == Some(TOMBSTONE) {
            self.0.state = None;
        }
        if let Some(state) = &mut batch.state {
            *state = [&state[..], &replica.0.to_le_bytes()].concat().into();
        }
        self.follow(batch);
    }

    /// Returns the write that empties the log. Its sequence number follows those of the erased replica.
    pub(super) fn erase(&mut self, group: GroupId) -> StreamBatch {
        let batch = StreamBatch {
            stream: StreamId(group.0),
            seq: self.0.last_seq.next(),
            reset: Some(Position::ZERO),
            state: Some(Bytes::from_static(TOMBSTONE)),
            ..StreamBatch::default()
        };
        self.follow(&batch);
        batch
    }

    /// Forgets the entries up to `base`, which may have been compacted.
    pub(super) fn release(&mut self, base: Position) {
        let log = &mut self.0;
        if base.index > log.base.index {
            log.base = base;
            log.holes.retain(|(_, last)| *last > base.index);
            log.runs.retain(|run| run.last > base.index);
            for run in &mut log.runs {
                run.first = run.first.max(base.index.next());
            }
        }
    }

    /// Changes the description as `batch` changes the log.
    fn follow(&mut self, batch: &StreamBatch) {
        let log = &mut self.0;
        if let Some(base) = batch.reset {
            log.base = base;
            log.runs = Vec::new();
            log.holes = Vec::new();
        }
        if let Some(from) = batch.truncate_from {
            log.holes.retain(|(first, _)| *first < from);
            log.runs.retain(|run| run.first < from);
            for run in &mut log.runs {
                run.last = run.last.min(from.prev());
            }
        }
        for Position { epoch, index } in batch.entries.iter().map(|entry| entry.position) {
            match log.runs.last_mut() {
                Some(run) if run.epoch == epoch && run.last.next() == index => run.last = index,
                _ => log.runs.push(EpochRange { epoch, first: index, last: index }),
            }
        }
        if batch.state.is_some() {
            log.state.clone_from(&batch.state);
        }
        log.last_seq = batch.seq;
    }

    /// Splits the hard state into the protocol's part and the replica's ID. `None` if it is absent or the tombstone.
    fn split_state(&self) -> Option<(Bytes, NodeId)> {
        let mut state = self.0.state.clone()?;
        let mut replica = state.split_off(state.len().checked_sub(size_of::<u64>())?);
        Some((state, NodeId(replica.get_u64_le())))
    }
}

/// The hard state of an erased log. It is shorter than any hard state that ends with an ID.
const TOMBSTONE: &[u8] = &[0];
