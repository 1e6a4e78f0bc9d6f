//! The proposer (*Paxos Made Simple* 2.2): one ballot, through phase 1 to one proposal.
//!
//! ```text
//!   Promising ── a majority promised ──► Proposed
//! ```
//! Invariant (P2): it proposes one value in its ballot, once; a second one in the same ballot could be chosen as well.

use std::collections::BTreeMap;

use triune_transport::NodeId;

use super::{Ballot, Vote};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Proposer<V> {
    ballot: Ballot,
    /// The value to propose if no acceptor has voted.
    value: V,
    promises: BTreeMap<NodeId, Option<Vote<V>>>,
    proposed: bool,
}

impl<V: Clone> Proposer<V> {
    pub(super) const fn new(ballot: Ballot, value: V) -> Self {
        Self { ballot, value, promises: BTreeMap::new(), proposed: false }
    }

    pub(super) const fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Handles phase 1b. With a quorum, returns the value to propose (P2c).
    pub(super) fn on_promise(&mut self, from: NodeId, accepted: Option<Vote<V>>, quorum: usize) -> Option<Vote<V>> {
        if self.proposed {
            return None;
        }
        self.promises.insert(from, accepted);
        if self.promises.len() < quorum {
            return None;
        }
        self.proposed = true;
        let highest = std::mem::take(&mut self.promises).into_values().flatten().max_by_key(|vote| vote.ballot);
        Some(Vote { ballot: self.ballot, value: highest.map_or_else(|| self.value.clone(), |vote| vote.value) })
    }
}
