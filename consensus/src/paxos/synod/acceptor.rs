//! The acceptor (*Paxos Made Simple* 2.2, 2.3): promises and accepts.
//!
//! | | ballot below the promise | equal or above |
//! |--|--|--|
//! | 1a | no reply | promise it (1b) |
//! | 2a | no reply | promise and accept it (2b) |
//!
//! Invariant (P1): `accepted.ballot ≤ promised`, and neither decreases.

use super::{Ballot, Vote};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Acceptor<V> {
    promised: Ballot,
    accepted: Option<Vote<V>>,
}

impl<V: Clone + Eq> Acceptor<V> {
    pub(super) fn new(promised: Ballot, accepted: Option<Vote<V>>) -> Self {
        let acceptor = Self { promised, accepted };
        acceptor.check_invariants();
        acceptor
    }

    pub(super) const fn promised(&self) -> Ballot {
        self.promised
    }

    pub(super) const fn accepted(&self) -> Option<&Vote<V>> {
        self.accepted.as_ref()
    }

    /// Phase 1b. Returns `None` if the ballot is rejected. Otherwise returns whether the durable state has changed.
    pub(super) fn promise(&mut self, ballot: Ballot) -> Option<bool> {
        if ballot < self.promised {
            return None;
        }
        let changed = ballot > self.promised;
        self.promised = ballot;
        self.check_invariants();
        Some(changed)
    }

    /// Phase 2b. Returns `None` if the vote is rejected. Otherwise returns whether the durable state has changed.
    pub(super) fn accept(&mut self, vote: &Vote<V>) -> Option<bool> {
        let mut changed = self.promise(vote.ballot)?;
        if self.accepted.as_ref() != Some(vote) {
            self.accepted = Some(vote.clone());
            changed = true;
        }
        self.check_invariants();
        Some(changed)
    }

    fn check_invariants(&self) {
        let below = self.accepted.as_ref().is_none_or(|vote| vote.ballot <= self.promised);
        assert!(below, "P1: accepted above what was promised");
    }
}
