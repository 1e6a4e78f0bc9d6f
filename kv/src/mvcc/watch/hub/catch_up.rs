//! Brings watches that are behind up to date. One pass over history serves many of them.
//!
//! The pass moves towards the present. A watch joins when the pass reaches its next revision. A watch that arrives
//! behind the pass waits for the next one, so newcomers never delay a watch that is further ahead (the circular scan of
//! disk schedulers).
//!
//! There are two such passes, each a `Lane`, and they alternate. Watches that will leave soon, because they are near
//! the current revision or fill a response quickly, use the short lane. Otherwise each of their responses would wait
//! for a scan of all history.
//!
//! ```text
//!            ┌─ one key with few changes: read through the index ─────────┐
//! arrived ───┴─▶ waiting ──▶ reading ──▶ the pass reaches the present ────┴─▶ live
//!    ▲                          │ enough for one response
//!    └─── the client takes it ──┘
//! ```
//!
//! 1. A watch leaves the pass with whole revisions only.
//! 2. A watch holds at most one response of history, so a slow client neither delays the pass nor grows memory.
//! 3. Nothing below the compaction is read. A watch that needs it is cancelled.

use std::collections::BTreeSet;

use triune_storage::StoreError;

use super::gather::{Batch, Gathering};
use super::{Watcher, WatcherHub, empty_response};
use crate::mvcc::budget::{Budget, cost};
use crate::mvcc::index::Point;
use crate::mvcc::op::Revision;
use crate::mvcc::revision::Rev;
use crate::mvcc::store::Store;
use crate::mvcc::watch::interval::{KeySpan, SpanIndex, WatcherKey};
use crate::mvcc::watch::{CancelReason, WatchResponse};

/// The watches that are behind and have no response queued.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Watches that have no lane yet.
    arrived: BTreeSet<WatcherKey>,
    long: Lane,
    short: Lane,
    /// Which lane has the current step.
    is_short_turn: bool,
    /// Extra budget for the changes applied since the last slice. Without it, writers could outrun the passes.
    allowance: usize,
}

/// One pass over history, with the watches that it serves and those that wait for it.
#[derive(Debug, Default)]
struct Lane {
    /// By the first revision that each one needs.
    waiting: BTreeSet<(Revision, WatcherKey)>,
    reading: BTreeSet<WatcherKey>,
    /// The key ranges of the watches in `reading`.
    spans: SpanIndex,
    pass: Gathering,
}

impl CatchUp {
    pub(super) fn add(&mut self, key: WatcherKey) {
        self.arrived.insert(key);
    }

    pub(super) fn forget(&mut self, key: WatcherKey, watcher: &Watcher) {
        self.arrived.remove(&key);
        for lane in [&mut self.long, &mut self.short] {
            lane.waiting.remove(&(watcher.next, key));
            if lane.reading.remove(&key) {
                lane.spans.remove(&watcher.span, key);
                lane.pass.take(key);
            }
        }
    }

    /// Adds budget for new changes. Call it once for them, and once more for each watch that is behind and will want
    /// them.
    pub(super) fn keep_pace(&mut self, changes: usize, bytes: usize) {
        if !self.is_empty() {
            let work = changes * cost::SEEK + bytes / RESPONSE_BYTES_PER_UNIT;
            self.allowance = ALLOWANCE_MAX.min(self.allowance + work);
        }
    }

    /// In how many sets the watch is. A watch that is behind and has nothing queued must be in exactly one.
    #[cfg(test)]
    pub(super) fn places_of(&self, key: WatcherKey, watcher: &Watcher) -> usize {
        let places = |lane: &Lane| {
            usize::from(lane.waiting.contains(&(watcher.next, key))) + usize::from(lane.reading.contains(&key))
        };
        usize::from(self.arrived.contains(&key)) + places(&self.long) + places(&self.short)
    }

    fn is_empty(&self) -> bool {
        self.arrived.is_empty() && self.long.is_empty() && self.short.is_empty()
    }

    const fn lane(&mut self) -> &mut Lane {
        if self.is_short_turn { &mut self.short } else { &mut self.long }
    }
}

impl Lane {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.reading.is_empty()
    }

    /// The first waiting watch that this pass can still serve.
    fn ahead(&self) -> Option<(Revision, WatcherKey)> {
        // A pass in the middle of a revision cannot serve that revision whole, so it takes watches from the next one
        // on.
        let from = self.pass.next.main + Revision::from(self.pass.next.sub > 0);
        self.waiting.range((from, WatcherKey(0))..).next().copied()
    }
}

impl WatcherHub {
    /// Whether [`WatcherHub::catch_up`] has work. Creating a watch, an apply or a poll can make this true.
    #[must_use]
    pub(crate) fn is_catching_up(&self) -> bool {
        !self.catch_up.is_empty()
    }

    /// Reads a slice of history for the watches that are behind, and queues their responses.
    ///
    /// # Errors
    /// A storage error.
    pub(crate) fn catch_up(&mut self, store: &Store, budget: &mut Budget) -> Result<(), StoreError> {
        budget.grant(std::mem::take(&mut self.catch_up.allowance));
        self.catch_up.is_short_turn = !self.catch_up.is_short_turn;
        while self.is_catching_up() && !budget.is_spent() {
            if self.catch_up.lane().is_empty() {
                self.catch_up.is_short_turn = !self.catch_up.is_short_turn;
            }
            match self.catch_up.arrived.pop_first() {
                Some(key) => self.receive(key, store, budget)?,
                None => self.advance_pass(store, budget)?,
            }
            budget.spend(WATCH_COST);
        }
        Ok(())
    }

    /// Cancels a watch that has arrived, serves it through the index, or lets it wait for the pass.
    fn receive(&mut self, key: WatcherKey, store: &Store, budget: &mut Budget) -> Result<(), StoreError> {
        let Some(watcher) = self.watchers.get(&key) else { return Ok(()) };
        if watcher.next < store.compacted() {
            let stream = watcher.stream;
            let id = watcher.id;
            let canceled = Some(CancelReason::Compacted);
            let compact_revision = store.compacted();
            self.drop_watch(stream, id);
            self.queue_response(
                stream,
                WatchResponse { canceled, compact_revision, ..empty_response(id, store.revision()) },
            );
        } else if let Some(points) = self.few_changes(watcher, store) {
            let mut reader = store.reader();
            let changes: Result<Vec<_>, _> = points.into_iter().map(|point| reader.charged(point, budget)).collect();
            let batch = Batch::of_changes(store, watcher, &changes?, budget)?;
            self.deliver(key, batch, store.revision(), store);
        } else if watcher.dense || store.revision() - watcher.next < self.limits.catch_up_revisions as Revision {
            // A `dense` watch has filled a response from history before, and probably fills the next one soon.
            self.catch_up.short.waiting.insert((watcher.next, key));
        } else {
            self.catch_up.long.waiting.insert((watcher.next, key));
        }
        Ok(())
    }

    /// All changes that a watch of one key has missed, if they make one small response.
    fn few_changes(&self, watcher: &Watcher, store: &Store) -> Option<Vec<Point>> {
        let KeySpan::Point(key) = &watcher.span else { return None };
        // The index may no longer list a key that was deleted at the compacted revision.
        if watcher.next <= store.compacted() {
            return None;
        }
        let count_max = INDEXED_CHANGES_MAX.min(self.limits.catch_up_revisions);
        let missed = store.index.get(key).into_iter().flat_map(|versions| versions.since(watcher.next));
        let points: Vec<Point> = missed.take(count_max + 1).collect();
        let bytes: u64 = points.iter().map(|point| point.bytes()).sum();
        (points.len() <= count_max && bytes <= INDEXED_BYTES_MAX).then_some(points)
    }

    /// Takes one step: a watch leaves the pass, a watch joins it, or the pass advances.
    fn advance_pass(&mut self, store: &Store, budget: &mut Budget) -> Result<(), StoreError> {
        let lane = self.catch_up.lane();
        let at = lane.pass.next;
        let Some(first) = lane.reading.first().copied() else {
            // Skip what no watch needs, or begin the next pass.
            if let Some((next, key)) = lane.ahead().or_else(|| lane.waiting.first().copied()) {
                lane.pass = Gathering::new(Rev::new(next, 0));
                self.join_pass(key);
            }
            return Ok(());
        };

        let is_out_of_history = at.main > store.revision() || at.main < store.compacted();
        // The pass has reached the present, or a compaction has overtaken it. Its watches leave one by one, and
        // `receive` cancels those that need compacted revisions.
        if is_out_of_history {
            self.leave_pass(first, store, budget);
        } else if at.sub == 0
            && let Some(key) = lane.pass.full.pop()
        {
            // A full watch leaves only between two revisions (invariant 1).
            self.leave_pass(key, store, budget);
        } else if let Some((_, key)) = lane.ahead().filter(|(next, _)| *next == at.main) {
            self.join_pass(key);
        } else {
            let end = lane.ahead().map_or(store.revision() + 1, |(next, _)| next);
            lane.pass.read(store, &lane.spans, |key| self.watchers.get(&key), end, &self.limits, budget)?;
        }
        Ok(())
    }

    fn join_pass(&mut self, key: WatcherKey) {
        let watcher = self.watchers.get(&key).expect("a dropped watch does not wait");
        let lane = self.catch_up.lane();
        lane.waiting.remove(&(watcher.next, key));
        lane.reading.insert(key);
        lane.spans.insert(&watcher.span, key);
    }

    fn leave_pass(&mut self, key: WatcherKey, store: &Store, budget: &mut Budget) {
        let lane = self.catch_up.lane();
        // `full` may still name a watch that has left for another reason.
        let Some(watcher) = self.watchers.get(&key).filter(|_| lane.reading.contains(&key)) else { return };
        let batch = lane.pass.take(key);
        let upto = lane.pass.next.main - 1;
        // The response is built and encoded next. Charging for that now spreads many responses over many slices.
        budget.spend(batch.as_ref().map_or(0, |batch| batch.bytes / RESPONSE_BYTES_PER_UNIT));
        self.catch_up.forget(key, watcher);
        self.deliver(key, batch, upto, store);
    }

    /// Gives a watch that is behind its events up to revision `upto`.
    fn deliver(&mut self, key: WatcherKey, batch: Option<Batch>, upto: Revision, store: &Store) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        let Some(stream) = self.streams.get_mut(&watcher.stream) else { return };
        watcher.next = upto + 1;
        // A live watch with a full queue would drop it at the next event and read the same history again.
        let has_capacity = batch.as_ref().is_none_or(|batch| batch.bytes < self.limits.queue_bytes_max);
        watcher.live = upto >= store.revision() && has_capacity;
        if watcher.live {
            stream.behind -= 1;
            if stream.progress_wanted {
                self.ready.insert(watcher.stream);
            }
        }
        match batch {
            Some(batch) => self.enqueue(key, upto, batch),
            None if watcher.live => {}
            // The watch has no events so far and is still behind, so it arrives again.
            None => self.catch_up.add(key),
        }
    }
}

/// The cost of moving a watch from one state to the next.
const WATCH_COST: usize = 4 * cost::TREE;
const RESPONSE_BYTES_PER_UNIT: usize = 16;
/// The most extra budget for one slice: about 20 ms. Beyond it, heartbeats matter more than keeping pace.
const ALLOWANCE_MAX: usize = 1 << 20;
/// Up to these limits a watch of one key reads its own rows. Above them it shares the rows of the pass.
const INDEXED_CHANGES_MAX: usize = 64;
const INDEXED_BYTES_MAX: u64 = 64 << 10;
