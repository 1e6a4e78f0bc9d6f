//! The newest changes in memory: all unflushed ones, and a bounded cache of flushed ones.
//!
//! `Store` pushes each row as pending, calls `begin_flush` when it builds the batch of a flush, and `finish_flush` when
//! that batch is durable.
//!
//! ```text
//!        ◀─ cached, evictable ─▶◀─ in flight ─▶◀─ pending ─▶
//!  disk  │ ………………………………………… │
//!  front └──────────────────────┴──────────────┴────────────┘ back
//! ```
//!
//! Invariants: revisions ascend from front to back; nothing in flight or pending is ever evicted.

use std::collections::VecDeque;

use super::history::{Change, Row};
use super::revision::Rev;

#[derive(Debug, Default)]
pub(crate) struct Tail {
    rows: VecDeque<Row>,
    /// The number of rows at the front that are on disk too.
    cached: usize,
    /// The number of rows after those, which a flush is writing. The rest is pending.
    in_flight: usize,
    /// The size of the flushed rows.
    cached_bytes: usize,
}

impl Tail {
    pub(crate) fn push(&mut self, row: Row) {
        assert!(self.last().is_none_or(|last| last < row.first()), "history only grows at its end");
        self.rows.push_back(row);
    }

    /// The put at `rev`, if it is here.
    pub(crate) fn get(&self, rev: Rev) -> Option<&Change> {
        let first = self.first().filter(|first| *first <= rev)?;
        // While every revision has one row, the position is known without a search.
        let guess = self.rows.get((rev.main - first.main) as usize).filter(|row| row.last() == rev);
        match guess.or_else(|| self.since(rev).next())? {
            Row::Put(change) if change.rev == rev => Some(change),
            _ => None,
        }
    }

    /// The rows that have changes at or after `from`, in ascending order.
    pub(crate) fn since(&self, from: Rev) -> impl Iterator<Item = &Row> {
        self.rows.range(self.rows.partition_point(|row| row.last() < from)..)
    }

    /// The newest `count` rows, in ascending order. They must not be flushed yet.
    pub(crate) fn newest(&self, count: usize) -> impl Iterator<Item = &Row> {
        self.rows.range(self.rows.len() - count..)
    }

    pub(crate) fn last(&self) -> Option<Rev> {
        self.rows.back().map(Row::last)
    }

    /// The oldest change here: everything before it is on disk alone.
    pub(crate) fn first(&self) -> Option<Rev> {
        self.rows.front().map(Row::first)
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.rows.len() > self.cached + self.in_flight
    }

    /// Marks the pending rows as in flight, and returns them. If the last flush failed on a full disk, its rows stay in
    /// flight too. They are not returned again, because the caller still has them.
    pub(crate) fn begin_flush(&mut self) -> impl ExactSizeIterator<Item = &Row> + Clone {
        let from = self.cached + self.in_flight;
        self.in_flight = self.rows.len() - self.cached;
        self.rows.range(from..)
    }

    /// Marks the rows in flight as flushed and evictable.
    pub(crate) fn finish_flush(&mut self, cache_bytes_max: usize) {
        let flushed = self.rows.range(self.cached..self.cached + self.in_flight);
        self.cached_bytes += flushed.map(cost).sum::<usize>();
        self.cached += std::mem::take(&mut self.in_flight);
        while self.cached_bytes > cache_bytes_max
            && self.cached > 0
            && let Some(evicted) = self.rows.pop_front()
        {
            self.cached_bytes -= cost(&evicted);
            self.cached -= 1;
        }
        // A burst of writes leaves a large buffer.
        if self.rows.len() < self.rows.capacity() / 4 {
            self.rows.shrink_to(2 * self.rows.len());
        }
    }
}

fn cost(row: &Row) -> usize {
    size_of::<Row>() + row.bytes()
}
