//! The durable contents of one simulated replica's disk, as a plain value.
//!
//! Simulations apply each write to an [`Image`] when it becomes durable, and restart replicas from it. The checkers
//! compare messages with it, to see that a replica promises nothing that a crash could lose.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use triune_storage::{Entry, EpochRange, Index, IoSeq, Position, StreamBatch};

use crate::{Configuration, Recovered, SnapshotDescriptor};

/// The durable log and hard state of one replica.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// The log starts after this.
    pub base: Position,
    /// The log, as it was written.
    pub entries: VecDeque<Entry>,
    /// Entries that are known to exist but are unreadable.
    pub corrupt: BTreeSet<Index>,
    /// The hard state.
    pub state: Option<Bytes>,
    /// The newest durable write.
    pub seq: IoSeq,
    /// The position that the state machine has durably applied.
    pub applied: Position,
}

impl Image {
    /// Makes a write durable.
    ///
    /// # Panics
    /// If the write does not follow the previous one, or does not fit the log.
    pub fn write(&mut self, batch: StreamBatch) {
        assert_eq!(batch.seq, self.seq.next(), "writes are numbered without gap");
        self.seq = batch.seq;
        if let Some(base) = batch.reset {
            self.base = base;
            self.entries.clear();
            self.corrupt.clear();
        }
        if let Some(index) = batch.truncate_from {
            assert!(index > self.base.index, "a truncation below the base");
            self.entries.truncate(usize::try_from(index.0 - self.base.index.0 - 1).unwrap_or(usize::MAX));
            self.corrupt.split_off(&index);
        }

        for entry in batch.entries {
            assert_eq!(entry.position.index, self.last().index.next(), "a write leaves a gap");
            self.entries.push_back(entry);
        }
        if batch.state.is_some() {
            self.state = batch.state;
        }
    }

    /// Forgets the log up to `upto`.
    pub fn release(&mut self, upto: Index) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.position.index <= upto) {
            self.base = entry.position;
        }
        self.corrupt = self.corrupt.split_off(&self.base.index.next());
    }

    /// Corrupts the existing entries in this range.
    pub fn corrupt_entries(&mut self, first: Index, last: Index) {
        let existing = first.0.max(self.base.index.0 + 1)..=last.0.min(self.last().index.0);
        self.corrupt.extend(existing.map(Index));
    }

    /// The position of the last entry, corrupt or not.
    pub fn last(&self) -> Position {
        self.entries.back().map_or(self.base, |entry| entry.position)
    }

    /// The entry at `index`.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        let at = index.0.checked_sub(self.base.index.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Whether the log or the state machine contains this committed position. A corrupt entry counts, because its
    /// replica casts no vote that could lose it.
    pub(crate) fn contains(&self, position: Position) -> bool {
        position.index <= self.base.index.max(self.applied.index)
            || self.entry(position.index).is_some_and(|e| e.position == position)
    }

    /// Returns the end of the written log and of its readable part. Entries that the state machine holds count as
    /// readable.
    #[cfg(any(feature = "raft", feature = "paxos"))]
    pub(super) fn ends(&self) -> (Position, Position) {
        let applied = self.applied;
        let last = self.last();
        let contains_applied =
            applied.index <= self.base.index || self.entry(applied.index).is_some_and(|e| e.position == applied);
        // A snapshot was installed, and the log's reset is not durable yet.
        if !contains_applied {
            return (applied, applied);
        }
        let Some(hole) = self.corrupt.range(applied.index..).next() else {
            return (last, last);
        };
        let kept = hole.prev();
        let intact = if kept <= applied.index { applied } else { self.entry(kept).map_or(self.base, |e| e.position) };
        (last, intact)
    }

    /// Responds to [`crate::Effect::Fetch`].
    pub fn read(&self, first: Index, last: Index, bytes_max: usize) -> Option<Vec<Entry>> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        for index in first.0..=last.0 {
            let Some(entry) = self.entry(Index(index)).filter(|_| !self.corrupt.contains(&Index(index))) else {
                break;
            };
            bytes += entry.payload_bytes();
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(entry.clone());
        }
        (!entries.is_empty()).then_some(entries)
    }

    /// The state that recovery would find.
    pub fn recovered(&self, applied: Option<SnapshotDescriptor>, formed: Option<Configuration>) -> Recovered {
        let mut runs: Vec<EpochRange> = Vec::new();
        let mut holes: Vec<(Index, Index)> = Vec::new();
        for entry in &self.entries {
            let Position { epoch, index } = entry.position;
            if self.corrupt.contains(&index) {
                match holes.last_mut() {
                    Some((_, last)) if last.next() == index => *last = index,
                    _ => holes.push((index, index)),
                }
                continue;
            }
            match runs.last_mut() {
                Some(run) if run.epoch == epoch && run.last.next() == index => run.last = index,
                _ => runs.push(EpochRange { epoch, first: index, last: index }),
            }
        }
        let payload_bytes = self.entries.iter().map(|entry| entry.payload_bytes() as u64).sum();
        Recovered {
            state: self.state.clone(),
            base: self.base,
            runs,
            holes,
            payload_bytes,
            applied,
            last_seq: self.seq,
            formed,
        }
    }
}
