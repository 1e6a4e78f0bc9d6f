//! The newest changes in memory: all unflushed ones, and a bounded cache of flushed ones.
//!
//! A *flush* writes changes to the disk. `Store` pushes each change as *pending*, calls `begin_flush` when it builds
//! the batch of a flush, and `finish_flush` when that batch is durable.
//!
//! ```text
//!        ◀─ cached, evictable ─▶◀─ in flight ─▶◀─ pending ─▶
//!  disk  │ ………………………………………… │
//!  front └──────────────────────┴──────────────┴────────────┘ back
//! ```
//!
//! Invariants: revisions ascend from front to back; nothing in flight or pending is ever evicted.

use std::collections::VecDeque;

use super::op::KeyValue;
use super::outcome::{Event, EventKind};
use super::revision::Rev;

/// One change.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) rev: Rev,
    pub(crate) kind: EventKind,
    /// In a deletion: the key and the revision alone.
    pub(crate) kv: KeyValue,
}

impl Change {
    pub(crate) fn event(&self) -> Event {
        Event { kind: self.kind, kv: self.kv.clone(), prev_kv: None }
    }

    /// The size of the key and the value.
    pub(crate) fn bytes(&self) -> usize {
        self.kv.key.len() + self.kv.value.len()
    }

    fn cost(&self) -> usize {
        size_of::<Self>() + self.bytes()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Tail {
    changes: VecDeque<Change>,
    /// The number of changes at the front that are on disk too.
    cached: usize,
    /// The number of changes after those, which a flush is writing. The rest is pending.
    in_flight: usize,
    /// The size of the flushed changes.
    cached_bytes: usize,
}

impl Tail {
    pub(crate) fn push(&mut self, change: Change) {
        assert!(self.changes.back().is_none_or(|last| last.rev < change.rev), "history only grows at its end");
        self.changes.push_back(change);
    }

    pub(crate) fn get(&self, rev: Rev) -> Option<&Change> {
        let first = self.first().filter(|first| *first <= rev)?;
        // While every revision has one change, the position is known without a search.
        if let Some(change) = self.changes.get((rev.main - first.main) as usize).filter(|change| change.rev == rev) {
            return Some(change);
        }
        let at = self.changes.binary_search_by_key(&rev, |change| change.rev).ok()?;
        self.changes.get(at)
    }

    /// The changes at or after `from`, in ascending order.
    pub(crate) fn since(&self, from: Rev) -> impl Iterator<Item = &Change> {
        self.changes.range(self.changes.partition_point(|change| change.rev < from)..)
    }

    /// The newest `count` changes, in ascending order. They must not be flushed yet.
    pub(crate) fn newest(&self, count: usize) -> impl ExactSizeIterator<Item = &Change> {
        self.changes.range(self.changes.len() - count..)
    }

    pub(crate) fn last(&self) -> Option<Rev> {
        self.changes.back().map(|change| change.rev)
    }

    /// The oldest change here: everything before it is on disk alone.
    pub(crate) fn first(&self) -> Option<Rev> {
        self.changes.front().map(|change| change.rev)
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.changes.len() > self.cached + self.in_flight
    }

    /// Marks the pending changes as in flight, and returns them. If the disk has refused the last flush, its changes
    /// stay in flight too. They are not returned again, because the caller still has their rows.
    pub(crate) fn begin_flush(&mut self) -> impl Iterator<Item = &Change> {
        let from = self.cached + self.in_flight;
        self.in_flight = self.changes.len() - self.cached;
        self.changes.range(from..)
    }

    /// Marks the changes in flight as flushed and evictable.
    pub(crate) fn finish_flush(&mut self, cache_bytes_max: usize) {
        let flushed = self.changes.range(self.cached..self.cached + self.in_flight);
        self.cached_bytes += flushed.map(Change::cost).sum::<usize>();
        self.cached += std::mem::take(&mut self.in_flight);
        while self.cached_bytes > cache_bytes_max
            && self.cached > 0
            && let Some(evicted) = self.changes.pop_front()
        {
            self.cached_bytes -= evicted.cost();
            self.cached -= 1;
        }
    }
}
