//! A replica's writes: the batch of the current step, and the writes that are not durable yet.
//!
//! Handlers collect their changes in a [`Batch`]. At the end of the step, [`Io::flush`] emits it as one numbered write.
//! A message that depends on a write carries its number, and the gate delays the message until that write is durable.
//!
//! 1. There is at most one `Persist` per step, and writes are numbered without gaps.
//! 2. [`Io::covers`] returns the write that makes an index durable. After a truncation, only the write of the
//!    replacement entry covers the index.

use std::collections::VecDeque;

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position, StreamBatch, StreamId};
use triune_transport::GroupId;

#[cfg(feature = "check")]
use super::StateHash;
use crate::{Effect, Effects, FetchId};

/// What this step must make durable, as one write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    /// Discards the whole log, which then starts after this position.
    pub(crate) reset: Option<Position>,
    /// Discards the entries from this index on, before `entries` are appended.
    pub(crate) truncate_from: Option<Index>,
    pub(crate) entries: Vec<Entry>,
    /// Whether the hard state must be written.
    pub(crate) hard_state_changed: bool,
    /// Discards the entries up to this index. It needs no write of its own, so [`Self::is_empty`] ignores it.
    pub(crate) release: Option<Index>,
}

impl Batch {
    pub(crate) const fn is_empty(&self) -> bool {
        self.reset.is_none() && self.truncate_from.is_none() && self.entries.is_empty() && !self.hard_state_changed
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { reset, truncate_from, entries, hard_state_changed, release } = self;
        hash.option(*reset, StateHash::position);
        hash.option(*truncate_from, StateHash::index);
        hash.each(entries.iter(), StateHash::entry);
        hash.flag(*hard_state_changed);
        hash.option(*release, StateHash::index);
    }
}

/// Numbers a replica's writes, and tracks which of them are durable.
#[derive(Clone, Debug)]
pub(crate) struct Io {
    /// The newest write that was requested.
    last: IoSeq,
    /// Every write up to this one is durable.
    durable: IoSeq,
    /// The write that contains the current hard state.
    hard_state_write: IoSeq,
    /// The pending writes that contain entries, oldest first.
    pending: VecDeque<PendingWrite>,
    /// The log is durable up to here.
    durable_last: Index,
}

/// A write that is not durable yet, with the range of indexes that it still covers.
#[derive(Clone, Copy, Debug)]
struct PendingWrite {
    seq: IoSeq,
    first: Index,
    last: Index,
}

impl Io {
    /// Starts without pending writes. Numbering continues after `last`, and the log is durable up to `durable_last`.
    pub(crate) const fn new(last: IoSeq, durable_last: Index) -> Self {
        Self { last, durable: last, hard_state_write: IoSeq::NONE, pending: VecDeque::new(), durable_last }
    }

    /// The newest write that was requested.
    #[cfg(any(feature = "check", feature = "zab"))]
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

    /// The write that contains the hard state as of the previous step.
    pub(crate) const fn hard_state_write(&self) -> IoSeq {
        self.hard_state_write
    }

    /// The write after which the hard state, as this step leaves it, is durable.
    pub(crate) const fn after_hard_state(&self, batch: &Batch) -> IoSeq {
        if batch.hard_state_changed { self.last.next() } else { self.hard_state_write }
    }

    /// The write after which the log is durable up to `index`.
    pub(crate) fn covers(&self, index: Index) -> IoSeq {
        if index <= self.durable_last {
            return IoSeq::NONE;
        }
        // An index in no pending write was appended in this step, so this step's write covers it.
        let pending = self.pending.iter().find(|write| write.first <= index && index <= write.last);
        pending.map_or(self.last.next(), |write| write.seq)
    }

    /// Records that the entries from `index` on were truncated, so pending writes no longer cover them.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        for write in &mut self.pending {
            write.last = write.last.min(index.prev());
        }
        self.pending.retain(|write| write.first <= write.last);
        self.durable_last = self.durable_last.min(index.prev());
    }

    /// Records that the log restarts after `base`. That index counts as durable only once this step's write is.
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
        while let Some(write) = self.pending.pop_front_if(|write| write.seq <= seq) {
            self.durable_last = self.durable_last.max(write.last);
        }
        true
    }

    /// Emits the step's batch as one write, unless it is empty. `last` is the end of the log. `state` encodes the hard
    /// state, and is called only if that has changed.
    pub(crate) fn flush<M>(
        &mut self,
        batch: &mut Batch,
        group: GroupId,
        epoch: Epoch,
        last: Index,
        state: impl FnOnce() -> Bytes,
        out: &mut Effects<M>,
    ) {
        if let Some(upto) = batch.release.take() {
            out.push(Effect::Release { upto });
        }
        if batch.is_empty() {
            return;
        }
        let Batch { reset, truncate_from, entries, hard_state_changed, release: _ } = std::mem::take(batch);
        let seq = self.last.next();
        self.last = seq;
        // The write covers the indexes from its new base or its first entry on. One with only a hard state covers none.
        let first = reset.map(|base| base.index).or_else(|| entries.first().map(|entry| entry.position.index));
        if let Some(first) = first {
            self.pending.push_back(PendingWrite { seq, first, last });
        }
        if hard_state_changed {
            self.hard_state_write = seq;
        }
        let state = hard_state_changed.then(state);
        let stream = StreamId(group.0);
        out.push(Effect::Persist(StreamBatch { stream, seq, epoch, reset, truncate_from, entries, state }));
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // All writes are counted from the newest durable one.
        let Self { last, durable: _, hard_state_write, pending, durable_last } = self;
        hash.write(*last);
        hash.write(*hard_state_write);
        hash.each(pending.iter(), |hash, PendingWrite { seq, first, last }| {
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
