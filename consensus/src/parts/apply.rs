//! Passes committed entries to the state machine in order, with a bounded backlog, and only once they are durable.
//!
//! Each protocol calls [`Applying::emit`] at the end of a step. Entries come from the log's cache or, if they were
//! evicted, from a read of the disk.
//!
//! ```text
//!        applied           emitted            commit
//!  ─────────│─────────────────│─────────────────│────►
//!           │     backlog     │ not yet emitted │
//! ```
//! 1. `applied ≤ emitted ≤ commit`.
//! 2. Each [`Effect::Apply`] waits for the write that makes its entries durable on this replica (G7).
//! 3. If the state machine restarts from before the start of the log, nothing is emitted until a snapshot has replaced
//!    its state (see `snapshots`).

use std::collections::VecDeque;

use triune_storage::{Entry, Index, IoSeq};

#[cfg(feature = "check")]
use super::StateHash;
use super::{Fetches, Io, Log, cost};
use crate::{Effect, Effects, FetchId};

/// The limit on the payload of one [`Effect::Apply`].
const APPLY_BYTES_MAX: usize = 4 << 20;
/// The limit on payload that was emitted and not yet reported as applied.
const BACKLOG_BYTES_MAX: usize = 64 << 20;

/// How far the state machine has been given entries, and how far it has applied them.
#[derive(Clone, Debug)]
pub(crate) struct Applying {
    /// The last index passed on in an [`Effect::Apply`].
    emitted: Index,
    /// The last index that the state machine has reported as applied.
    applied: Index,
    /// The last index and the size of each emitted batch that is not applied yet.
    backlog: VecDeque<(Index, usize)>,
    /// Invariant: the sum of `backlog`.
    backlog_bytes: usize,
    /// The pending disk read for entries that are no longer cached.
    fetch: Option<FetchId>,
    /// The start of the log, if the state machine is behind it.
    snapshot_needed: Option<Index>,
}

/// What [`Applying::on_entries`] did with fetched entries.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fetched {
    /// The entries were emitted, or dropped because the log has changed.
    Taken,
    /// Required entries are missing from the disk.
    Gone,
    /// The fetch belongs to another caller.
    NotRequested(Option<Vec<Entry>>),
}

impl Applying {
    /// Starts with the state machine at `applied`.
    pub(crate) const fn new(applied: Index) -> Self {
        Self {
            emitted: applied,
            applied,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            fetch: None,
            snapshot_needed: None,
        }
    }

    /// Starts with the state machine at `applied`, and a log that begins after `base`.
    pub(crate) fn recover(applied: Index, base: Index) -> Self {
        Self { snapshot_needed: (applied < base).then_some(base), ..Self::new(applied) }
    }

    /// The least index of a snapshot that repairs the state, if the log alone cannot.
    pub(crate) const fn snapshot_needed(&self) -> Option<Index> {
        self.snapshot_needed
    }

    /// Whether the state machine waits for such a snapshot.
    pub(crate) const fn has_lost_state(&self) -> bool {
        self.snapshot_needed.is_some()
    }

    /// Whether the state is lost, and a snapshot at `index` would repair it.
    pub(crate) fn is_repaired_by(&self, index: Index) -> bool {
        self.snapshot_needed.is_some_and(|at_least| index >= at_least)
    }

    /// The highest applied index.
    pub(crate) const fn applied(&self) -> Index {
        self.applied
    }

    /// Whether the state machine has applied all emitted entries.
    pub(crate) fn is_idle(&self) -> bool {
        self.applied == self.emitted
    }

    /// Emits the entries up to `commit`, as far as the backlog allows. `ungated` injects a bug: the entries do not wait
    /// for their write.
    pub(crate) fn emit<M>(
        &mut self,
        log: &Log,
        io: &Io,
        commit: Index,
        fetches: &mut Fetches,
        ungated: bool,
        out: &mut Effects<M>,
    ) {
        if self.has_lost_state() {
            return;
        }
        while self.emitted < commit && self.backlog_bytes < BACKLOG_BYTES_MAX && self.fetch.is_none() {
            let first = self.emitted.next();
            let mut entries = out.spare_entries();
            match log.cached(first, commit, APPLY_BYTES_MAX, &mut entries) {
                Some(bytes) => self.emit_batch(entries, bytes, io, ungated, out),
                None => {
                    out.recycle(entries);
                    let req = fetches.next();
                    self.fetch = Some(req);
                    let last = commit.min(log.cache_first().prev());
                    out.push(Effect::Fetch { req, first, last, bytes_max: APPLY_BYTES_MAX });
                }
            }
        }
    }

    fn emit_batch<M>(&mut self, entries: Vec<Entry>, bytes: usize, io: &Io, ungated: bool, out: &mut Effects<M>) {
        let Some(last) = entries.last().map(|entry| entry.position.index) else {
            unreachable!("an apply batch is never empty");
        };
        self.emitted = last;
        self.backlog.push_back((last, bytes));
        self.backlog_bytes += bytes;
        let after = if ungated { IoSeq::NONE } else { io.covers(last) };
        out.push(Effect::Apply { entries, after });
    }

    /// Records that the state machine has applied everything ≤ `upto`.
    pub(crate) fn on_applied(&mut self, upto: Index) {
        assert!(upto <= self.emitted, "the state machine reports what it was not given");
        self.applied = self.applied.max(upto);
        while let Some((_, bytes)) = self.backlog.pop_front_if(|(last, _)| *last <= upto) {
            self.backlog_bytes -= bytes;
        }
    }

    /// Handles fetched entries. They are dropped if the log has changed since the request.
    #[expect(clippy::too_many_arguments, reason = "borrows separate fields of the replica")]
    pub(crate) fn on_entries<M>(
        &mut self,
        req: FetchId,
        entries: Option<Vec<Entry>>,
        log: &Log,
        io: &Io,
        commit: Index,
        ungated: bool,
        out: &mut Effects<M>,
    ) -> Fetched {
        if self.fetch != Some(req) {
            return Fetched::NotRequested(entries);
        }
        self.fetch = None;
        match entries {
            Some(mut entries) if log.confirms(self.emitted.next(), &entries) => {
                entries.retain(|entry| entry.position.index <= commit);
                let bytes = entries.iter().map(cost).sum();
                self.emit_batch(entries, bytes, io, ungated, out);
                Fetched::Taken
            }
            Some(_) => Fetched::Taken,
            None => Fetched::Gone,
        }
    }

    /// Cancels the pending fetch.
    pub(crate) const fn cancel_fetch(&mut self) {
        self.fetch = None;
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { emitted, applied, backlog, backlog_bytes: _, fetch, snapshot_needed } = self;
        hash.option(*snapshot_needed, StateHash::index);
        hash.index(*emitted);
        hash.index(*applied);
        hash.each(backlog.iter(), |hash, (index, bytes)| {
            hash.index(*index);
            hash.number(*bytes as u64);
        });
        hash.option(*fetch, |hash, req| hash.number(req.0));
    }

    #[cfg(feature = "check")]
    pub(crate) fn check_invariants(&self, log: &Log, commit: Index) {
        assert!(
            log.base().index <= self.snapshot_needed.unwrap_or(self.applied),
            "G7: compacted beyond the applied index"
        );
        assert!(self.applied <= self.emitted, "G7: applied entries that were not emitted");
        assert!(self.emitted <= commit, "G7: applying beyond the commit");
        assert!(commit <= log.last().index, "G7: committed beyond the log");
    }
}
