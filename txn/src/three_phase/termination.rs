//! The termination protocol of three-phase commit: what participants do when the coordinator is dead (Skeen 1981, 4 and
//! 6; Bernstein, Hadzilacos, Goodman 1987, 7.5: "the cooperative termination protocol with election").
//!
//! This file has the state and the rules; `participant.rs` sends the messages. A participant counts as operational if
//! it responds and has not crashed since it voted.
//!
//! ```text
//!  waits for rank r ── timeout ──▶ asks it once ── timeout ──▶ r + 1: elects that one, or leads
//!                                                                 │
//!                        leads: StateReq ── all answer or are dead ──▶ the rule
//!                                                                 │
//!                                                                 ├─ a site decided: the same
//!                                                                 ├─ no site pre-committed: abort
//!                                                                 └─ else: PreCommit to the waiting sites, then commit
//! ```
//!
//! | rule (7.5) | among operational participants | does |
//! |--|--|--|
//! | TR1, TR2 | one has decided (it responds with the outcome) | the same |
//! | TR3 | all wait | force *abort*, notify all |
//! | TR4 | one has pre-committed | pre-commit the waiting sites, then force *commit*, notify all |
//!
//! 1. While an operational participant waits, no site has committed. While one has pre-committed, no site has aborted.
//!    Both require accurate failure detection.
//! 2. A participant that has crashed since voting never leads, and its state is ignored, because others may have
//!    decided meanwhile. It announces its restart, and sites that wait for it elect the next leader.
//! 3. After a total failure, every site must report its state. The outcome is commit if any had pre-committed, and
//!    abort otherwise. (The paper waits for the last site to fail; waiting for all includes it.) This is why
//!    pre-commits and this protocol's decisions are forced.
//! 4. A participant ignores ranks below the one that it follows.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{Rank, State};
use crate::commit::cohort::digest_write;
use crate::commit::{Address, Digest, IoSeq, Journal, Outcome};
use triune_transport::NodeId;

/// A participant's state in the termination protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Termination {
    pub(super) state: State,
    /// The rank of the leader that this participant follows. It never decreases.
    pub(super) rank: Rank,
    /// Whether an inquiry to the leader is unanswered.
    pub(super) has_inquired: bool,
    /// Whether this participant has crashed since it voted yes.
    pub(super) has_crashed: bool,
    /// The states reported by other restarted sites.
    pub(super) recovered_states: BTreeMap<Address, State>,
    /// Set while this participant is the backup coordinator.
    pub(super) lead: Option<Lead>,
    /// The write that makes this state durable. Messages that reveal the state wait for it.
    pub(super) after: IoSeq,
}

/// The state of a backup coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lead {
    /// How often this stage's message was sent.
    pub(super) attempts: u32,
    pub(super) stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The reported states. `None` for a participant that has crashed.
    Collecting(BTreeMap<NodeId, Option<State>>),
    /// The participants that have not acknowledged the pre-commit.
    PreCommitting(BTreeSet<NodeId>),
}

/// How a backup coordinator treats the participants that have not responded. `participant.rs` chooses, by the number of
/// attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silent {
    Awaited,
    /// They were asked `Config::vote_attempts` times, so the protocol continues without them.
    Dead,
}

/// The result of the termination rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// TR3: all operational participants wait.
    Abort,
    /// TR4: pre-commit these participants first.
    PreCommit(BTreeSet<NodeId>),
}

impl Termination {
    pub(super) const fn new(state: State) -> Self {
        Self {
            state,
            rank: Rank(0),
            has_inquired: false,
            has_crashed: false,
            recovered_states: BTreeMap::new(),
            lead: None,
            after: IoSeq::NONE,
        }
    }

    /// Starts from the state that the log shows after a restart.
    pub(super) fn after_crash(state: State) -> Self {
        Self { has_crashed: true, ..Self::new(state) }
    }

    /// Follows `rank`, if it is not below the one followed. Returns whether it does.
    pub(super) fn follow(&mut self, rank: Rank) -> bool {
        if rank < self.rank {
            return false;
        }
        if rank > self.rank {
            self.lead = None;
        }
        self.rank = rank;
        self.has_inquired = false;
        true
    }

    /// Makes this participant the backup coordinator of the rank that it follows.
    pub(super) fn begin(&mut self) {
        assert!(!self.has_crashed, "a restarted participant must not lead");
        self.lead = Some(Lead { attempts: 0, stage: Stage::Collecting(BTreeMap::new()) });
    }

    /// The participants that have not responded.
    pub(super) fn awaited(&self, me: NodeId, participants: &[NodeId]) -> Vec<NodeId> {
        match self.lead.as_ref().map(|lead| &lead.stage) {
            None => Vec::new(),
            Some(Stage::Collecting(reported)) => {
                participants.iter().filter(|node| **node != me && !reported.contains_key(node)).copied().collect()
            }
            Some(Stage::PreCommitting(waiting)) => waiting.iter().copied().collect(),
        }
    }

    /// Applies the termination rule to the operational sites, including the leader. All others must have responded or
    /// be dead. Returns `None` unless this participant leads and is still collecting states.
    pub(super) fn rule(&self) -> Option<Rule> {
        let Some(Lead { stage: Stage::Collecting(reported), .. }) = &self.lead else { return None };
        let operational = || reported.iter().filter_map(|(node, state)| state.map(|state| (*node, state)));
        let is_committable = self.state == State::PreCommit || operational().any(|(_, s)| s == State::PreCommit);
        if !is_committable {
            return Some(Rule::Abort);
        }
        Some(Rule::PreCommit(operational().filter(|(_, s)| *s == State::Wait).map(|(node, _)| node).collect()))
    }

    /// Returns the outcome if all sites have restarted: commit if any of them had pre-committed. `sites` is their
    /// number, with the coordinator and this participant.
    pub(super) fn total_failure(&self, sites: usize) -> Option<Outcome> {
        let is_total = self.has_crashed && self.recovered_states.len() + 1 == sites;
        let is_committable =
            self.state == State::PreCommit || self.recovered_states.values().any(|s| *s == State::PreCommit);
        is_total.then_some(Outcome::commit_if(is_committable))
    }

    /// Hashes the state, so that the model checker recognizes one that it has seen.
    pub(super) fn digest(&self, journal: &Journal, to: &mut Digest<'_>) {
        to.u64(self.state as u64);
        to.u64(u64::from(self.rank.0));
        to.bool(self.has_inquired);
        to.bool(self.has_crashed);
        digest_write(journal, self.after, to);
        to.unordered(&self.recovered_states, |to, (site, state)| {
            to.address(*site);
            to.u64(*state as u64);
        });
        to.u64(self.lead.as_ref().map_or(0, |lead| 1 + u64::from(lead.attempts)));
        match self.lead.as_ref().map(|lead| &lead.stage) {
            None => {}
            Some(Stage::Collecting(reported)) => to.unordered(reported, |to, (node, state)| {
                to.node(*node);
                // `State` is 0 or 1, so 2 is free for a crashed participant.
                to.u64(state.map_or(2, |state| state as u64));
            }),
            Some(Stage::PreCommitting(waiting)) => {
                to.bool(true);
                to.unordered(waiting, |to, node| to.node(*node));
            }
        }
    }
}

/// The site that leads in `rank`: the coordinator in rank 0, and then the participants in turn, wrapping around.
pub(super) fn leader_of(rank: Rank, coordinator: NodeId, participants: &[NodeId]) -> Address {
    let place = (rank.0 as usize).checked_sub(1).and_then(|k| participants.get(k % participants.len().max(1)));
    place.map_or(Address::coordinator(coordinator), |node| Address::participant(*node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(own: State, reported: &[(u64, Option<State>)]) -> Option<Rule> {
        let mut termination = Termination::new(own);
        termination.begin();
        let reported = reported.iter().map(|(node, state)| (NodeId(*node), *state)).collect();
        termination.lead = Some(Lead { attempts: 1, stage: Stage::Collecting(reported) });
        termination.rule()
    }

    /// 7.5, TR3 and TR4. Crashed sites are ignored.
    #[test]
    fn the_rule_counts_only_operational_participants() {
        use State::{PreCommit, Wait};
        assert_eq!(rule(Wait, &[(2, Some(Wait)), (3, Some(Wait))]), Some(Rule::Abort));
        assert_eq!(rule(Wait, &[(2, None), (3, Some(Wait))]), Some(Rule::Abort));
        assert_eq!(rule(Wait, &[]), Some(Rule::Abort));
        let first = |nodes: &[u64]| Some(Rule::PreCommit(nodes.iter().map(|n| NodeId(*n)).collect()));
        assert_eq!(rule(Wait, &[(2, Some(PreCommit)), (3, Some(Wait))]), first(&[3]));
        assert_eq!(rule(PreCommit, &[(2, Some(Wait)), (3, None)]), first(&[2]));
        assert_eq!(rule(PreCommit, &[]), first(&[]));
    }

    /// Backups take turns, in the order of their ids.
    #[test]
    fn ranks_go_round() {
        let participants = [NodeId(1), NodeId(2)];
        let leaders: Vec<Address> = (0..4).map(|rank| leader_of(Rank(rank), NodeId(9), &participants)).collect();
        let expected = [Address::coordinator(NodeId(9)), Address::participant(NodeId(1))];
        assert_eq!(leaders[..2], expected);
        assert_eq!((leaders[2], leaders[3]), (Address::participant(NodeId(2)), leaders[1]));
    }

    /// Only when every other site has said that it crashed as well.
    #[test]
    fn a_total_failure_is_known_when_all_are_back() {
        let mut termination = Termination::after_crash(State::Wait);
        termination.recovered_states.insert(Address::participant(NodeId(2)), State::PreCommit);
        assert_eq!(termination.total_failure(3), None);
        termination.recovered_states.insert(Address::coordinator(NodeId(9)), State::Wait);
        assert_eq!(termination.total_failure(3), Some(Outcome::Commit));
    }
}
