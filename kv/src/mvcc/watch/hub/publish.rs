//! Publishes a large revision to the live watches, in time slices.
//!
//! Watches with the same range and options get the same response. It is gathered once, for one of them.
//!
//! Later entries wait meanwhile, so the slices are limited. If a revision needs more, the watches that it may concern
//! fall behind, and read it from the history in the background.

use std::collections::BTreeMap;

use triune_storage::StoreError;

use super::WatcherHub;
use super::gather::{Batch, Gathering};
use crate::mvcc::budget::{Budget, cost};
use crate::mvcc::history::Row;
use crate::mvcc::op::Revision;
use crate::mvcc::revision::Rev;
use crate::mvcc::store::Store;
use crate::mvcc::watch::interval::{KeySpan, SpanIndex, WatcherKey};

/// A partly published revision. Watches with the same range and options form a class.
#[derive(Debug)]
pub(super) struct Publishing {
    gathering: Gathering,
    /// The range of the first watch of each class.
    spans: SpanIndex,
    /// All watches of each class, by its first.
    classes: BTreeMap<WatcherKey, Vec<WatcherKey>>,
    /// The number of slices so far.
    slices: usize,
}

impl WatcherHub {
    /// Does what [`WatcherHub::notify`] does for the write that has just ended, in slices. Returns whether it is done.
    /// Until then, do not use the hub or the store for anything else.
    ///
    /// # Errors
    /// A storage error.
    pub(crate) fn publish(&mut self, store: &Store, budget: &mut Budget) -> Result<bool, StoreError> {
        let revision = store.revision();
        let changes = store.last_change_count();
        // A write that has changed no key creates no new revision, and has nothing to publish.
        if self.watchers.is_empty() || revision <= self.notified {
            self.notified = revision;
            return Ok(true);
        }

        // Slicing begins with a walk over all watches, which is not worthwhile for a few changes.
        let is_small = changes <= self.watchers.len().div_ceil(WATCHES_PER_CHANGE).min(SMALL_CHANGES_MAX);
        if self.publishing.is_none() && (is_small || budget.covers(changes * cost::SEEK)) {
            budget.spend(changes * cost::SEEK);
            self.notify(store, &store.last_events())?;
            return Ok(true);
        }

        let mut work = self.publishing.take().unwrap_or_else(|| self.classify(revision));
        work.gathering.read(store, &work.spans, |key| self.watchers.get(&key), revision + 1, &self.limits, budget)?;
        if work.gathering.next.main <= revision {
            // Stop as soon as the rate of progress shows that the slices will not suffice. The first one does not
            // count, because it had only what the write had left of its budget.
            let is_on_pace = work.gathering.next.sub as usize * SLICES_MAX >= changes * work.slices;
            work.slices += 1;
            if is_on_pace && work.slices < SLICES_MAX {
                self.publishing = Some(work);
                return Ok(false);
            }
            self.leave_to_catch_up(store, self.concerned(store, work.classes));
            self.ready.extend(&self.waiting);
            return Ok(true);
        }

        self.notified = revision;
        // The watches that are behind have more history to read now, and get more budget for it.
        self.catch_up.keep_pace(changes, 0);
        for (first, batch) in work.gathering.into_batches() {
            let shared = Batch::new(batch.into_events());
            for key in work.classes.remove(&first).unwrap_or_default() {
                self.enqueue(key, revision, shared.clone());
            }
        }
        // This revision may be the start that a stream's progress request has waited for.
        self.ready.extend(&self.waiting);
        Ok(true)
    }

    /// Returns those watches whose range overlaps a row of the last write. The others can stay live.
    fn concerned(&self, store: &Store, classes: BTreeMap<WatcherKey, Vec<WatcherKey>>) -> Vec<WatcherKey> {
        // The lowest key of each row in ascending order, with the highest key of all rows up to that one.
        let mut bounds: Vec<_> = store.last_rows().map(Row::key_bounds).collect();
        bounds.sort_unstable();
        let mut highest: &[u8] = &[];
        for (_, last) in &mut bounds {
            highest = highest.max(*last);
            *last = highest;
        }
        let overlaps = |span: &KeySpan| {
            let begun = bounds.partition_point(|(first, _)| span.reaches(first));
            bounds.get(..begun).and_then(<[_]>::last).is_some_and(|(_, last)| *last >= span.start())
        };
        let is_concerned = |first: &WatcherKey| self.watchers.get(first).is_some_and(|watcher| overlaps(&watcher.span));
        classes.into_iter().filter(|(first, _)| is_concerned(first)).flat_map(|(_, class)| class).collect()
    }

    /// Sorts the live watches that want `revision` into classes.
    fn classify(&self, revision: Revision) -> Publishing {
        let mut spans = SpanIndex::default();
        let mut firsts = BTreeMap::new();
        let mut classes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, watcher) in self.watchers.iter().filter(|(_, watcher)| watcher.live && watcher.next <= revision) {
            let class = (&watcher.span, watcher.prev_kv, watcher.no_put, watcher.no_delete);
            let first = *firsts.entry(class).or_insert(*key);
            if first == *key {
                spans.insert(&watcher.span, first);
            }
            classes.entry(first).or_default().push(*key);
        }
        Publishing { gathering: Gathering::new(Rev::new(revision, 0)), spans, classes, slices: 0 }
    }
}

/// Classifying this many watches costs about as much as reading one previous value.
const WATCHES_PER_CHANGE: usize = 8;
const SMALL_CHANGES_MAX: usize = 512;
/// With the default budget, about 40 ms: enough for 15,000 events with their previous KVs.
const SLICES_MAX: usize = 32;
