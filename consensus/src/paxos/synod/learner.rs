//! The learner (*Paxos Made Simple* 2.3): a value is chosen once a majority accepted it in one ballot.
//!
//! A learned value never changes.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::NodeId;

use super::{Ballot, Vote};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Learner<V> {
    votes: BTreeMap<Ballot, BTreeSet<NodeId>>,
    chosen: Option<V>,
}

impl<V> Default for Learner<V> {
    fn default() -> Self {
        Self { votes: BTreeMap::new(), chosen: None }
    }
}

impl<V: Clone + Eq> Learner<V> {
    pub(super) const fn chosen(&self) -> Option<&V> {
        self.chosen.as_ref()
    }

    /// Handles phase 2b. Returns the value if it is newly chosen.
    pub(super) fn on_vote(&mut self, from: NodeId, vote: Vote<V>, quorum: usize) -> Option<V> {
        let voters = self.votes.entry(vote.ballot).or_default();
        voters.insert(from);
        if voters.len() < quorum {
            return None;
        }
        match &self.chosen {
            Some(chosen) => {
                assert!(*chosen == vote.value, "two values were chosen");
                None
            }
            None => {
                self.chosen = Some(vote.value.clone());
                Some(vote.value)
            }
        }
    }
}
