//! Passes committed entries to the state machine in order, with a bounded backlog, and only once they are durable.
//!
//! ```text
//!        applied           handed            commit
//!  ─────────│─────────────────│─────────────────│────►
//!           │ ahead: its steps│ from the cache, or fetched
//! ```
//! 1. `applied ≤ handed ≤ commit`.
//! 2. An entry is handed over with the write that makes it durable here (G7: applied ≤ durable).

use std::collections::VecDeque;

use triune_storage::{Entry, Index, IoSeq};

use super::{Fetches, Io, Log, StateHash, cost};
use crate::{Effect, Effects, FetchId};

/// Payload in one [`Effect::Apply`].
const APPLY_BYTES_MAX: usize = 4 << 20;
/// Payload handed to the state machine and not yet reported applied.
const APPLY_AHEAD_BYTES_MAX: usize = 64 << 20;

/// What was handed to the state machine, and what it has applied.
#[derive(Clone, Debug)]
pub(crate) struct Applying {
    handed: Index,
    applied: Index,
    ahead: VecDeque<(Index, usize)>,
    /// Invariant: the sum of `ahead`.
    ahead_bytes: usize,
    fetch: Option<FetchId>,
}

/// How the apply path handled fetched entries.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fetched {
    /// Taken, or dropped since the log has changed.
    Taken,
    /// Required entries are missing from the disk.
    Gone,
    /// The fetch belongs to another caller.
    NotAsked(Option<Vec<Entry>>),
}

impl Applying {
    /// Starts with the state machine at `applied`.
    pub(crate) const fn new(applied: Index) -> Self {
        Self { handed: applied, applied, ahead: VecDeque::new(), ahead_bytes: 0, fetch: None }
    }

    /// The highest applied index.
    pub(crate) const fn applied(&self) -> Index {
        self.applied
    }

    /// Whether it has applied all it was given.
    pub(crate) fn is_idle(&self) -> bool {
        self.applied == self.handed
    }

    /// Emits committed entries; each batch waits until it is durable here, unless `ungated` (a known bug).
    pub(crate) fn emit<M>(
        &mut self,
        log: &Log,
        io: &Io,
        commit: Index,
        fetches: &mut Fetches,
        ungated: bool,
        out: &mut Effects<M>,
    ) {
        while self.handed < commit && self.ahead_bytes < APPLY_AHEAD_BYTES_MAX && self.fetch.is_none() {
            let first = self.handed.next();
            let mut entries = out.spare_entries();
            match log.cached(first, commit, APPLY_BYTES_MAX, &mut entries) {
                Some(bytes) => self.hand_over(entries, bytes, io, ungated, out),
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

    fn hand_over<M>(&mut self, entries: Vec<Entry>, bytes: usize, io: &Io, ungated: bool, out: &mut Effects<M>) {
        let Some(last) = entries.last().map(|entry| entry.position.index) else {
            unreachable!("an apply of nothing");
        };
        self.handed = last;
        self.ahead.push_back((last, bytes));
        self.ahead_bytes += bytes;
        let after = if ungated { IoSeq::NONE } else { io.covers(last) };
        out.push(Effect::Apply { entries, after });
    }

    /// The state machine has applied everything ≤ `upto`.
    pub(crate) fn on_applied(&mut self, upto: Index) {
        assert!(upto <= self.handed, "the state machine reports what it was not given");
        self.applied = self.applied.max(upto);
        while self.ahead.front().is_some_and(|(last, _)| *last <= upto) {
            self.ahead_bytes -= self.ahead.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    /// Handles fetched entries. They are dropped if the log has changed since the request.
    pub(crate) fn on_entries<M>(
        &mut self,
        req: FetchId,
        entries: Option<Vec<Entry>>,
        (log, io, commit): (&Log, &Io, Index),
        ungated: bool,
        out: &mut Effects<M>,
    ) -> Fetched {
        if self.fetch != Some(req) {
            return Fetched::NotAsked(entries);
        }
        self.fetch = None;
        match entries {
            Some(mut entries) if log.confirms(self.handed.next(), &entries) => {
                entries.retain(|entry| entry.position.index <= commit);
                let bytes = entries.iter().map(cost).sum();
                self.hand_over(entries, bytes, io, ungated, out);
                Fetched::Taken
            }
            Some(_) => Fetched::Taken,
            None => Fetched::Gone,
        }
    }

    /// Cancels the pending fetch.
    pub(crate) const fn forget_fetch(&mut self) {
        self.fetch = None;
    }

    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { handed, applied, ahead, ahead_bytes: _, fetch } = self;
        hash.index(*handed);
        hash.index(*applied);
        hash.each(ahead.iter(), |hash, (index, bytes)| {
            hash.index(*index);
            hash.number(*bytes as u64);
        });
        hash.option(*fetch, |hash, req| hash.number(req.0));
    }

    pub(crate) fn check_invariants(&self, log: &Log, commit: Index) {
        assert!(log.base().index <= self.applied, "G7: released beyond what is applied");
        assert!(self.applied <= self.handed, "G7: applied what was not handed over");
        assert!(self.handed <= commit, "G7: applying beyond the commit");
        assert!(commit <= log.last().index, "G7: committed beyond the log");
    }
}
