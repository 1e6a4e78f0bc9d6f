//! Cluster-wide invariants specific to Raft.
//!
//! | check | says | called |
//! |--|--|--|
//! | G4, R7 | a vote granted, or requested, is on the sender's disk; one per term | `durable`, `sent` |
//! | R1 | only a term's leader sends leader messages | `sent` |
//! | R2 | a leader only appends | `written` |
//! | R6 | counting commits entries of the leader's own term | `commits` |
//! | R8 | one uncommitted configuration, after a commit of the own term | `stepped` |
//! | R9, G10 | what a follower confirms equals the leader's log, and `matched` is never too high | `sent`, `check_leader` |

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_storage::{Epoch, Index, IoSeq, Position, StreamBatch};
use triune_transport::NodeId;

use super::{
    Cluster, DurabilityRequirement, Image, Ledger, RaftModel, State, Subject, Watch, observer::has_or_repairs,
};
use crate::raft::{AppendOutcome, Raft, RaftMsg, RaftState, hard_state_of, repair_target_of};
use crate::{Configuration, Protocol, Role, StateHash};

impl Subject for Raft {
    type Watch = RaftWatch;
    type Model = RaftModel;

    const SOMETIMES: &'static [&'static str] = &[
        "joint configurations",
        "leaders that stepped down without quorum",
        "quorum systems",
        "logs corrupted",
        "quorums other than majorities",
    ];
    const NEEDS_SESSIONS: bool = false;
    const QUIESCES: bool = true;
    const QUORUMS: bool = true;

    fn check_invariants(&self) {
        Self::check_invariants(self);
    }

    fn state(&self) -> State {
        let RaftState { role, term, leader, last, commit, applied, base, config_index } = Self::state(self);
        State { role, epoch: term, leader, last, commit, applied, base, config_index }
    }

    fn epoch_at(&self, index: Index) -> Option<Epoch> {
        Self::epoch_at(self, index)
    }

    fn configuration(&self) -> (Index, &Configuration) {
        Self::configuration(self)
    }

    fn durable(&self) -> IoSeq {
        Self::durable(self)
    }

    fn summary(&self) -> String {
        Self::summary(self)
    }

    fn durability_requirement(msg: &RaftMsg) -> DurabilityRequirement {
        let epoch = match msg {
            // A pre-vote's term may never begin.
            RaftMsg::PreVote { .. } | RaftMsg::PreVoteReply { granted: true, .. } => None,
            msg => msg.term(),
        };
        let stored = match msg {
            RaftMsg::AppendReply { outcome: AppendOutcome::Matched(index), .. } => Some(*index),
            _ => None,
        };
        DurabilityRequirement { epoch, stored }
    }

    fn durable_epoch(state: &Bytes) -> Epoch {
        hard_state_of(state).unwrap_or_default().0
    }

    fn repairing(state: &Bytes) -> Index {
        repair_target_of(state)
    }
}

/// Remembers the votes on the disks.
#[derive(Clone, Debug, Default)]
pub struct RaftWatch {
    /// Each durable vote, with the end of the voter's log at that time.
    votes: BTreeMap<(NodeId, Epoch), (NodeId, Position)>,
}

impl Watch<Raft> for RaftWatch {
    fn written(&mut self, node: NodeId, replica: &Raft, batch: &StreamBatch) {
        if batch.truncate_from.is_some() {
            assert_ne!(replica.state().role, Role::Leader, "R2: leader {node} truncated its log");
        }
    }

    fn durable(&mut self, node: NodeId, image: &Image) {
        let Some((term, Some(vote))) = image.state.as_ref().and_then(hard_state_of) else {
            return;
        };
        let (first, _) = *self.votes.entry((node, term)).or_insert_with(|| (vote, image.last()));
        assert_eq!(first, vote, "R7: {node} voted twice in {term:?}");
    }

    fn sent(&mut self, from: NodeId, to: NodeId, msg: &RaftMsg, ledger: &Ledger, cluster: &impl Cluster<Raft>) {
        let term = msg.term().unwrap_or_default();
        match msg {
            RaftMsg::VoteReply { granted: true, .. } => {
                let vote = self.votes.get(&(from, term)).map(|(vote, _)| *vote);
                assert_eq!(vote, Some(to), "G4: {from} grants {to} a vote its disk does not hold");
            }
            RaftMsg::Vote { last, .. } => {
                let image = cluster.image(from).expect("a sender has a disk");
                let own = self.votes.get(&(from, term)).filter(|(vote, _)| *vote == from);
                let stored = own.map(|(_, stored)| (*stored).max(image.applied));
                assert!(own.is_some(), "G4: {from} campaigns without a durable vote for itself");
                assert!(stored >= Some(*last), "G4: {from} campaigns with a log its disk lacks");
            }
            RaftMsg::AppendReply { outcome: AppendOutcome::Matched(index), .. } => {
                check_acknowledgement(from, to, term, *index, cluster);
            }
            RaftMsg::Append { .. } | RaftMsg::Heartbeat { .. } | RaftMsg::Offer { .. } | RaftMsg::Chunk { .. } => {
                assert_eq!(ledger.leader_of(term), Some(from), "R1: {from} acts as leader of {term:?}");
            }
            _ => {}
        }
    }

    fn stepped(&mut self, node: NodeId, replica: &Raft, before: &State, after: &State, _: &Ledger) {
        let led = |state: &State| state.role == Role::Leader && state.epoch == after.epoch;
        if led(before) && led(after) && after.config_index > before.config_index {
            let own = replica.epoch_at(after.commit) == Some(after.epoch);
            assert!(own, "R8: leader {node} changes the configuration before it committed in its term");
            assert!(before.config_index <= after.commit, "R8: two uncommitted configurations at {node}");
        }
    }

    fn commits(&mut self, _: NodeId, replica: &Raft, after: &State, _: &impl Cluster<Raft>) {
        let own = replica.epoch_at(after.commit) == Some(after.epoch);
        assert!(own, "R6: committed an older term's entry by counting replicas");
    }

    fn check_leader(&self, node: NodeId, replica: &Raft, cluster: &impl Cluster<Raft>) {
        let term = replica.state().term;
        for peer in replica.view().detail.peers {
            let Some(image) = cluster.image(peer.node).filter(|_| peer.matched > Index::ZERO) else { continue };
            let durable = image.state.as_ref().map_or(Epoch::ZERO, Raft::durable_epoch);
            let stored = replica.epoch_at(peer.matched).map(|epoch| Position { epoch, index: peer.matched });
            // A peer that has moved on to a later leader may have truncated the entry. `stored` is `None` if this
            // leader has compacted it away.
            let kept = durable > term || stored.is_none_or(|stored| has_or_repairs::<Raft>(image, stored));
            assert!(kept, "R9: {node} believes that {} holds {stored:?}, its disk does not", peer.node);
        }
    }

    fn hash_into(&self, hash: &mut StateHash<'_>) {
        // A sum does not depend on the order of the votes, which changes when nodes are renamed.
        let mut bag = 0_u128;
        for ((node, epoch), (vote, last)) in &self.votes {
            let mut one = hash.empty();
            one.node(*node);
            one.number(epoch.0);
            one.node(*vote);
            one.number(last.epoch.0);
            one.number(last.index.0);
            bag = bag.wrapping_add(one.finish());
        }
        hash.number(self.votes.len() as u64);
        hash.number(bag as u64);
        hash.number((bag >> 64) as u64);
    }
}

/// Checks that an acknowledged entry equals the leader's, unless the sender has since moved to a later epoch.
fn check_acknowledgement(from: NodeId, to: NodeId, term: Epoch, index: Index, cluster: &impl Cluster<Raft>) {
    let image = cluster.image(from).expect("a sender has a disk");
    if image.state.as_ref().map_or(Epoch::ZERO, Raft::durable_epoch) > term {
        return;
    }
    let leader = cluster.replica(to).filter(|raft| raft.state().role == Role::Leader && raft.state().term == term);
    let theirs = leader.and_then(|raft| raft.epoch_at(index));
    let ours = image.entry(index).map(|entry| entry.position.epoch);
    if let (Some(theirs), Some(ours)) = (theirs, ours) {
        assert_eq!(ours, theirs, "R9: {from} confirms {index:?} to {to}, which has a different entry there");
    }
}
