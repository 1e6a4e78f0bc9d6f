//! The log's index in memory, which the writer and recovery fill and readers search.
//!
//! For each stream it has a slot of 20 bytes with the location of each intact entry, a range for each epoch, and a hole
//! for each range of entries lost to corruption.
//!
//! ```text
//! base                                           last
//!  ├──────────────┼──────────────────────────────┤
//!  released       slots and holes
//! ```
//!
//! 1. Each index in `base + 1 ..= last` has a slot or lies in a hole. Both are in index order.
//! 2. Segments never decrease along `slots`, so the first slot names the oldest segment that the stream needs.
//! 3. `runs` covers exactly the indexes that have a slot.
//! 4. Holes are stored as ranges that do not touch. Their length comes from the disk, so it must not cost memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::format::Salt;
use super::types::Hole;
use crate::{DiskFile, Epoch, EpochRange, Index, Position, StreamId};

/// An open segment file. It is not reused while an `Arc` of it exists.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) seq: u64,
    pub(super) path: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) size: u64,
    pub(super) salt: Salt,
}

/// Where an entry's record and payload lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) segment: u32,
    /// The offset of the entry's record in the segment.
    pub(super) record: u32,
    /// The offset of the entry's payload in the segment.
    pub(super) data: u32,
    /// The length of the payload, in bytes.
    pub(super) len: u32,
    /// The number of sections, which determines the record's length.
    pub(super) sections: u16,
}

/// The index of one stream.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamLog {
    /// The position up to which entries are released.
    pub(super) base: Position,
    slots: VecDeque<Slot>,
    runs: VecDeque<EpochRange>,
    holes: Vec<Hole>,
    /// The number of indexes in `holes`.
    hole_count: u64,
}

impl StreamLog {
    pub(super) fn last_index(&self) -> Index {
        Index(self.base.index.0 + self.slots.len() as u64 + self.hole_count)
    }

    /// The last entry's position. If that entry is in a hole, the epoch is the last known one.
    pub(super) fn last(&self) -> Position {
        let epoch = self.runs.back().map_or(self.base.epoch, |run| run.epoch);
        Position { epoch, index: self.last_index() }
    }

    /// The slot of an intact entry.
    pub(super) fn slot(&self, index: Index) -> Option<&Slot> {
        // For a released index, `slots_from` begins at the first slot, which belongs to another entry.
        self.slots_from(index).next().filter(|_| index > self.base.index)
    }

    /// The slots from `index` up to the next hole.
    pub(super) fn slots_from(&self, index: Index) -> impl Iterator<Item = &Slot> {
        let next_hole = self.holes.iter().find(|hole| hole.last >= index);
        let end = next_hole.map_or(self.slots.len(), |hole| self.slots_upto(hole.first));
        self.slots.range(self.slots_upto(index.prev())..end)
    }

    /// The number of slots at or below `index`.
    fn slots_upto(&self, index: Index) -> usize {
        let index = index.clamp(self.base.index, self.last_index());
        (index.0 - self.base.index.0 - self.lost_upto(index)) as usize
    }

    /// The number of indexes at or below `index` that lie in holes.
    fn lost_upto(&self, index: Index) -> u64 {
        let begun = self.holes.iter().take_while(|hole| hole.first <= index);
        begun.map(|hole| hole.last.min(index).0 - hole.first.0 + 1).sum()
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = EpochRange> + '_ {
        self.runs.iter().copied()
    }

    pub(super) fn intact_count(&self) -> usize {
        self.slots.len()
    }

    /// The payload of the intact entries. O(n).
    pub(super) fn payload_bytes(&self) -> u64 {
        self.slots.iter().map(|slot| u64::from(slot.len)).sum()
    }

    /// Adds an intact entry at the next index.
    pub(super) fn push(&mut self, epoch: Epoch, slot: Slot) {
        let index = self.last_index().next();
        self.slots.push_back(slot);
        match self.runs.back_mut() {
            Some(run) if run.epoch == epoch && run.last.next() == index => run.last = index,
            _ => self.runs.push_back(EpochRange { epoch, first: index, last: index }),
        }
    }

    /// Marks everything after the last entry up to `upto` as existing and lost.
    pub(super) fn push_holes(&mut self, upto: Index) {
        let last = self.last_index();
        if upto <= last {
            return;
        }
        self.hole_count += upto.0 - last.0;
        match self.holes.last_mut() {
            Some(hole) if hole.last == last => hole.last = upto,
            _ => self.holes.push(Hole { first: last.next(), last: upto }),
        }
    }

    /// Drops the entries and holes from `index` on.
    pub(super) fn truncate_from(&mut self, index: Index) {
        if index > self.last_index() {
            return;
        }
        self.slots.truncate(self.slots_upto(index.prev()));
        self.hole_count = self.lost_upto(index.prev());
        self.holes.retain(|hole| hole.first < index);
        if let Some(hole) = self.holes.last_mut() {
            hole.last = hole.last.min(index.prev());
        }
        while let Some(run) = self.runs.back_mut() {
            if run.last < index {
                break;
            }
            if run.first < index {
                run.last = index.prev();
                break;
            }
            self.runs.pop_back();
        }
    }

    /// Drops everything, and continues after `base`.
    pub(super) fn reset(&mut self, base: Position) {
        *self = Self { base, ..Self::default() };
    }

    /// Raises the base and drops the entries up to it.
    pub(super) fn release(&mut self, base: Position) {
        if base.index <= self.base.index {
            return;
        }
        self.slots.drain(..self.slots_upto(base.index));
        // A burst of small entries can leave room for millions of slots.
        if self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(SLOTS_KEPT_MIN.max(2 * self.slots.len()));
        }
        self.hole_count -= self.lost_upto(base.index);
        self.holes.retain(|hole| hole.last > base.index);
        if let Some(hole) = self.holes.first_mut() {
            hole.first = hole.first.max(base.index.next());
        }
        self.base = base;
        while let Some(run) = self.runs.front_mut() {
            if run.first > base.index {
                break;
            }
            if run.last > base.index {
                run.first = base.index.next();
                break;
            }
            self.runs.pop_front();
        }
    }

    /// The position of entry `index`; in a hole, with the last known epoch before it.
    pub(super) fn position(&self, index: Index) -> Position {
        let run = self.runs.iter().rev().find(|run| run.first <= index);
        Position { epoch: run.map_or(self.base.epoch, |run| run.epoch), index }
    }

    pub(super) fn holes(&self) -> Vec<Hole> {
        self.holes.clone()
    }

    pub(super) fn hole_count(&self) -> u64 {
        self.hole_count
    }

    /// The oldest segment that holds a live entry.
    pub(super) fn first_segment(&self) -> Option<u64> {
        self.slots.front().map(|slot| u64::from(slot.segment))
    }
}

/// All streams and the segments in use. The writer and the readers share it under a lock.
#[derive(Debug, Default)]
pub(super) struct LogIndex {
    pub(super) streams: BTreeMap<StreamId, StreamLog>,
    pub(super) segments: BTreeMap<u64, Arc<Segment>>,
}

/// The capacity below which a stream's slots do not shrink, so that a short log never reallocates.
const SLOTS_KEPT_MIN: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(segment: u32) -> Slot {
        Slot { segment, record: 1, data: 2, len: 3, sections: 0 }
    }

    #[test]
    fn runs_follow_pushes_truncations_and_releases() {
        let mut log = StreamLog::default();
        for (epoch, n) in [(1, 3), (2, 3), (4, 2)] {
            for _ in 0..n {
                log.push(Epoch(epoch), slot(epoch as u32));
            }
        }
        assert_eq!(log.last(), Position::new(4, 8));
        log.truncate_from(Index(6));
        assert_eq!(log.last(), Position::new(2, 5));
        log.release(Position::new(1, 2));
        let run = |epoch, first, last| EpochRange { epoch: Epoch(epoch), first: Index(first), last: Index(last) };
        assert_eq!(log.runs().collect::<Vec<_>>(), vec![run(1, 3, 3), run(2, 4, 5)]);
        assert_eq!(log.position(Index(4)), Position::new(2, 4));
        log.push_holes(Index(7));
        log.push(Epoch(5), slot(5));
        assert_eq!(log.holes(), vec![Hole { first: Index(6), last: Index(7) }]);
        assert_eq!(log.last(), Position::new(5, 8));
        log.truncate_from(Index(1));
        assert_eq!((log.last(), log.runs().count()), (Position::new(1, 2), 0));
    }

    #[test]
    fn released_slots_return_their_memory() {
        let mut log = StreamLog::default();
        (0..100_000).for_each(|_| log.push(Epoch(1), slot(1)));
        log.release(Position::new(1, 99_990));
        assert!(log.slots.capacity() <= 2 * SLOTS_KEPT_MIN);
        assert_eq!(log.payload_bytes(), 10 * 3);
    }

    #[test]
    fn holes_agree_with_one_element_per_index_after_any_five_operations() {
        for script in 0..7_u32.pow(5) {
            let (mut log, mut model, mut base) = (StreamLog::default(), Vec::new(), 0);
            for step in 0..5 {
                let last = base + model.len() as u64;
                match u64::from(script / 7_u32.pow(step) % 7) {
                    0 => {
                        log.push(Epoch(1), slot(step));
                        model.push(Some(slot(step)));
                    }
                    n @ (1 | 2) => {
                        log.push_holes(Index(last + n));
                        model.extend((0..n).map(|_| None));
                    }
                    op @ (3 | 4) => {
                        log.truncate_from(Index((last + 1).saturating_sub(op - 2)));
                        model.truncate(model.len().saturating_sub(op as usize - 2));
                    }
                    op => {
                        base += op - 4;
                        log.release(Position::new(1, base));
                        model.drain(..model.len().min(op as usize - 4));
                    }
                }
            }
            assert_eq!(log.last_index(), Index(base + model.len() as u64), "script {script}");
            for at in 0..=model.len() {
                let intact = model[at..].iter().map_while(Option::as_ref);
                assert!(log.slots_from(Index(base + 1 + at as u64)).eq(intact), "script {script}");
            }
        }
    }
}
