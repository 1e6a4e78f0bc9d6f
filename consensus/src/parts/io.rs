//! A replica's writes: the current step's batch and the writes in progress.
//!
//! 1. At most one `Persist` per step; writes are numbered without gap.
//! 2. [`Io::covers`] returns the write that makes an index durable. After a truncation, only the write of the
//!    replacement entry covers the index.

use std::collections::VecDeque;

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position, StreamBatch, StreamId};
use triune_transport::GroupId;

use super::StateHash;
use crate::{Effect, Effects, FetchId};

/// What this step must make durable, as one write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) reset: Option<Position>,
    pub(crate) truncate_from: Option<Index>,
    pub(crate) entries: Vec<Entry>,
    /// The hard state changed.
    pub(crate) state: bool,
}

impl Batch {
    pub(crate) const fn is_empty(&self) -> bool {
        self.reset.is_none() && self.truncate_from.is_none() && self.entries.is_empty() && !self.state
    }

    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { reset, truncate_from, entries, state } = self;
        hash.option(*reset, StateHash::position);
        hash.option(*truncate_from, StateHash::index);
        hash.each(entries.iter(), StateHash::entry);
        hash.flag(*state);
    }
}

/// The writes in progress.
#[derive(Clone, Debug)]
pub(crate) struct Io {
    /// The newest write asked for.
    last: IoSeq,
    durable: IoSeq,
    /// The write that holds the hard state as it is now.
    hard: IoSeq,
    /// Pending writes that contain entries, with the indexes that each still covers. Ascending.
    pending: VecDeque<(IoSeq, Index, Index)>,
    /// The log is durable up to here.
    durable_last: Index,
}

impl Io {
    /// Starts without pending writes. Numbering continues after `last`, and the log is durable up to `durable_last`.
    pub(crate) const fn new(last: IoSeq, durable_last: Index) -> Self {
        Self { last, durable: last, hard: IoSeq::NONE, pending: VecDeque::new(), durable_last }
    }

    /// The newest write asked for.
    pub(crate) const fn last(&self) -> IoSeq {
        self.last
    }

    /// The number of this step's write, if there is one.
    pub(crate) fn next(&self) -> IoSeq {
        self.last.next()
    }

    /// Every write ≤ this is durable.
    pub(crate) const fn durable(&self) -> IoSeq {
        self.durable
    }

    /// The log is durable up to here.
    pub(crate) const fn durable_last(&self) -> Index {
        self.durable_last
    }

    /// The write that holds the hard state as of the last step.
    pub(crate) const fn hard(&self) -> IoSeq {
        self.hard
    }

    /// The write after which the hard state, as this step leaves it, is durable.
    pub(crate) const fn after_hard(&self, batch: &Batch) -> IoSeq {
        if batch.state { self.last.next() } else { self.hard }
    }

    /// The write after which the log is durable up to `index`.
    pub(crate) fn covers(&self, index: Index) -> IoSeq {
        if index <= self.durable_last {
            return IoSeq::NONE;
        }
        let pending = self.pending.iter().find(|(_, first, last)| *first <= index && index <= *last);
        pending.map_or(self.last.next(), |(seq, _, _)| *seq)
    }

    /// Entries from `index` on were overwritten, so pending writes no longer cover them.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        self.pending.retain_mut(|(_, first, last)| {
            *last = (*last).min(index.prev());
            first <= last
        });
        self.durable_last = self.durable_last.min(index.prev());
    }

    /// The log restarts after `base`, once this step's write is durable.
    pub(crate) fn reset(&mut self, base: Index) {
        self.pending.clear();
        self.durable_last = base.prev();
    }

    /// Marks every write ≤ `seq` as durable. Returns whether that changed anything.
    pub(crate) fn persisted(&mut self, seq: IoSeq) -> bool {
        assert!(seq <= self.last, "completion of a write that was not requested");
        if seq <= self.durable {
            return false;
        }
        self.durable = seq;
        while let Some((_, _, last)) = self.pending.pop_front_if(|(at, _, _)| *at <= seq) {
            self.durable_last = self.durable_last.max(last);
        }
        true
    }

    /// Writes the step's batch as one record; `last` is the end of the log, `state` the hard state if it changed.
    pub(crate) fn flush<M>(
        &mut self,
        batch: &mut Batch,
        group: GroupId,
        epoch: Epoch,
        last: Index,
        state: impl FnOnce() -> Bytes,
        out: &mut Effects<M>,
    ) {
        if batch.is_empty() {
            return;
        }
        let Batch { reset, truncate_from, entries, state: changed } = std::mem::take(batch);
        let seq = self.last.next();
        self.last = seq;
        let first = reset.map(|base| base.index).or_else(|| entries.first().map(|entry| entry.position.index));
        if let Some(first) = first {
            self.pending.push_back((seq, first, last));
        }
        if changed {
            self.hard = seq;
        }
        let state = changed.then(state);
        let stream = StreamId(group.0);
        out.push(Effect::Persist(StreamBatch { stream, seq, epoch, reset, truncate_from, entries, state }));
    }

    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // All writes are counted from the newest durable one.
        let Self { last, durable: _, hard, pending, durable_last } = self;
        hash.write(*last);
        hash.write(*hard);
        hash.each(pending.iter(), |hash, (seq, first, last)| {
            hash.write(*seq);
            hash.index(*first);
            hash.index(*last);
        });
        hash.index(*durable_last);
    }
}

/// Issues fetch ids, so that stale responses can be recognised.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fetches(u64);

impl Fetches {
    /// Returns an unused id.
    pub(crate) const fn next(&mut self) -> FetchId {
        self.0 += 1;
        FetchId(self.0)
    }
}
