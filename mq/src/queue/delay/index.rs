//! The earliest records that wait in one partition of a delay topic, ordered by their slot: due time, then offset.
//!
//! The scheduler fills it while it reads the partition, and takes records out when they are due. Its size is bounded.
//! Records that do not fit spill, and only their earliest slot and lowest offset are remembered. When all listed
//! records have been delivered, the scheduler reads the partition again. The index is not replicated.

use std::collections::{BTreeMap, BTreeSet};

use super::Slot;

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The listed records, each with its size in bytes.
    slots: BTreeMap<Slot, u32>,
    /// The offsets of the listed records.
    offsets: BTreeSet<i64>,
    /// The earliest slot and the lowest offset among the records that did not fit. All in `slots` are earlier.
    overflow: Option<(Slot, i64)>,
}

impl Index {
    /// Adds a record, and spills the latest ones beyond `len_max`.
    pub(super) fn insert(&mut self, slot: Slot, bytes: usize, len_max: usize) {
        // Listing it would let it be delivered before an earlier record that has spilled.
        if self.overflow.is_some_and(|(earliest, _)| earliest < slot) {
            return self.spill(slot);
        }
        self.slots.insert(slot, bytes as u32);
        self.offsets.insert(slot.offset);
        while self.slots.len() > len_max
            && let Some((latest, _)) = self.slots.pop_last()
        {
            self.offsets.remove(&latest.offset);
            self.spill(latest);
        }
    }

    /// Removes the earliest record if it is due. Returns its slot and size.
    pub(super) fn pop_due(&mut self, now_ms: i64) -> Option<(Slot, usize)> {
        let (slot, bytes) = self.slots.first_entry().filter(|first| first.key().due_ms <= now_ms)?.remove_entry();
        self.offsets.remove(&slot.offset);
        Some((slot, bytes as usize))
    }

    /// Returns the earliest due time of all waiting records, listed or not.
    pub(super) fn next_due_ms(&self) -> Option<i64> {
        self.slots.keys().next().copied().or(self.overflow.map(|(earliest, _)| earliest)).map(|slot| slot.due_ms)
    }

    /// Returns the lowest offset of all waiting records, listed or not.
    pub(super) fn lowest_offset(&self) -> Option<i64> {
        self.offsets.first().copied().into_iter().chain(self.overflow.map(|(_, offset)| offset)).min()
    }

    /// Whether records wait, but none of them is listed.
    pub(super) fn is_exhausted(&self) -> bool {
        self.slots.is_empty() && self.overflow.is_some()
    }

    fn spill(&mut self, slot: Slot) {
        let (earliest, offset) = self.overflow.unwrap_or((slot, slot.offset));
        self.overflow = Some((earliest.min(slot), offset.min(slot.offset)));
    }
}
