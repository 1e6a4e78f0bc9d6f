//! Cluster-wide invariants specific to Multi-Paxos.
//!
//! | check | says | called |
//! |--|--|--|
//! | P1 | a disk's promise never falls, and it accepted nothing above it | `durable` |
//! | P1, G4 | a promise names the log on the sender's disk, unless decided entries have replaced its end | `sent` |
//! | P2 | only a ballot's leader sends leader messages | `sent` |
//! | P5 | only an undecided suffix is truncated | `written` |
//! | P5, G10 | what an acceptor confirms equals the leader's log, and `matched` is never too high | `sent`, `check_leader` |
//! | P6 | the next configuration's ballots begin exactly after the stop-sign | `applied` |
//!
//! The rest of P2 (one value per ballot and slot) and P3 (a leader has all decided entries) are R3 and R4 of the
//! [`super::Observer`]. P4 is G5 with the configuration that decides an index. P7 is not visible from outside, so each
//! replica asserts it when it campaigns and after each election round.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position, StreamBatch};
use triune_transport::NodeId;

use super::{
    Cluster, DurabilityRequirement, Image, Ledger, PaxosModel, State, Subject, Watch, observer::has_or_repairs,
};
use crate::paxos::{AcceptOutcome, Paxos, PaxosMsg, PaxosState, config_of, hard_state_of, repair_target_of};
use crate::{Configuration, EntryKind, Protocol, Role, StateHash};

impl Subject for Paxos {
    type Watch = PaxosWatch;
    type Model = PaxosModel;

    const SOMETIMES: &'static [&'static str] = &["quorum systems", "logs corrupted", "quorums other than majorities"];
    const NEEDS_SESSIONS: bool = false;
    const QUIESCES: bool = false;
    const QUORUMS: bool = true;

    fn check_invariants(&self) {
        Self::check_invariants(self);
    }

    fn state(&self) -> State {
        let PaxosState { role, promised, accepted: _, leader, last, decided, applied, base, config_index } =
            Self::state(self);
        State { role, epoch: promised, leader, last, commit: decided, applied, base, config_index }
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

    fn commits(&self, index: Index, has_stored: impl Fn(NodeId) -> bool) -> bool {
        // A stop-sign is decided by the configuration that it ends.
        self.configuration_before(index).is_commit_quorum(has_stored)
    }

    fn durability_requirement(msg: &PaxosMsg) -> DurabilityRequirement {
        let stored = match msg {
            PaxosMsg::Accepted { outcome: AcceptOutcome::Matched(index), .. } => Some(*index),
            _ => None,
        };
        DurabilityRequirement { epoch: msg.ballot(), stored }
    }

    fn durable_epoch(state: &Bytes) -> Epoch {
        hard_state_of(state).unwrap_or_default().0
    }

    fn repairing(state: &Bytes) -> Index {
        repair_target_of(state)
    }
}

/// Tracks durable promises and configuration boundaries.
#[derive(Clone, Debug, Default)]
pub struct PaxosWatch {
    promised: BTreeMap<NodeId, Epoch>,
    /// The index of the stop-sign applied last by any replica, and the number of the configuration that it began. The
    /// number is 0 before the first stop-sign.
    stopped: (Index, u64),
}

impl Watch<Paxos> for PaxosWatch {
    fn written(&mut self, node: NodeId, replica: &Paxos, batch: &StreamBatch) {
        if let Some(first) = batch.truncate_from {
            let decided = replica.state().decided.max(replica.state().applied);
            let new = batch.entries.first().map(|entry| entry.position.index);
            // `decided` is read after the step, which may have replaced the truncated entries and then decided the new
            // ones.
            assert!(first > decided || new == Some(first), "P5: {node} truncates {first:?}, {decided:?} is decided");
        }
    }

    fn durable(&mut self, node: NodeId, image: &Image) {
        let Some((promised, accepted)) = image.state.as_ref().and_then(hard_state_of) else {
            return;
        };
        assert!(accepted <= promised, "P1: {node} accepted {accepted:?} above its promise {promised:?}");
        let before = self.promised.insert(node, promised).unwrap_or_default();
        assert!(promised >= before, "P1: the promise of {node} fell from {before:?} to {promised:?}");
    }

    fn sent(&mut self, from: NodeId, to: NodeId, msg: &PaxosMsg, ledger: &Ledger, cluster: &impl Cluster<Paxos>) {
        match msg {
            PaxosMsg::Promise { ballot, accepted, last } => {
                let image = cluster.image(from).expect("a sender has a disk");
                let (disk_promised, disk_accepted) = image.state.as_ref().and_then(hard_state_of).unwrap_or_default();
                // The promise has waited for a sync, which can also cover later writes. A leader may have changed the
                // log in those, or a log migration may have replaced its end with decided entries.
                let has_same_ballots = disk_promised == *ballot && disk_accepted == *accepted;
                if has_same_ballots && !has_decided_entry(image, last.index, ledger) {
                    assert!(
                        image.contains(*last) || image.applied >= *last,
                        "P1: {from} promises a log its disk lacks"
                    );
                }
            }
            PaxosMsg::Accepted { ballot, outcome: AcceptOutcome::Matched(index) } => {
                check_acknowledgement(from, to, *ballot, *index, cluster);
            }
            PaxosMsg::Accept(accept) => assert_is_leader(from, accept.ballot, ledger),
            PaxosMsg::Heartbeat { ballot, .. } => assert_is_leader(from, *ballot, ledger),
            // Ballot zero marks a log migration from a non-leader.
            PaxosMsg::Offer { ballot, .. } | PaxosMsg::Chunk { ballot, .. } if *ballot > Epoch::ZERO => {
                assert_is_leader(from, *ballot, ledger);
            }
            _ => {}
        }
    }

    fn applied(&mut self, node: NodeId, entry: &Entry) {
        let at = entry.position.index;
        let number = config_of(entry.position.epoch);
        let (stopped, next) = self.stopped;
        if at > stopped && next > 0 {
            assert_eq!(number, next, "P6: {node} applies {:?} after the stop-sign at {stopped:?}", entry.position);
        }
        if at > stopped && entry.kind == EntryKind::Config as u8 {
            self.stopped = (at, number + 1);
        }
    }

    fn check_leader(&self, node: NodeId, replica: &Paxos, cluster: &impl Cluster<Paxos>) {
        let ballot = replica.state().promised;
        for peer in replica.view().detail.peers {
            let Some(image) = cluster.image(peer.node).filter(|_| peer.matched > Index::ZERO) else { continue };
            let durable = image.state.as_ref().map_or(Epoch::ZERO, Paxos::durable_epoch);
            let stored = replica.epoch_at(peer.matched).map(|epoch| Position { epoch, index: peer.matched });
            // A peer that has moved on to a later leader may have truncated the entry. `stored` is `None` if this
            // leader has compacted it away.
            let kept = durable > ballot || stored.is_none_or(|stored| has_or_repairs::<Paxos>(image, stored));
            assert!(kept, "P5: {node} believes that {} holds {stored:?}, its disk does not", peer.node);
        }
    }

    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { promised, stopped: (index, number) } = self;
        hash.by_node(promised, |hash, promised| hash.number(promised.0));
        hash.number(index.0);
        hash.number(*number);
    }
}

fn assert_is_leader(from: NodeId, ballot: Epoch, ledger: &Ledger) {
    assert_eq!(ledger.leader_of(ballot), Some(from), "P2: {from} acts as leader of {ballot:?}");
}

/// Checks that an acknowledged entry equals the leader's, unless the sender has since moved to a later epoch.
fn check_acknowledgement(from: NodeId, to: NodeId, ballot: Epoch, index: Index, cluster: &impl Cluster<Paxos>) {
    let image = cluster.image(from).expect("a sender has a disk");
    if image.state.as_ref().map_or(Epoch::ZERO, Paxos::durable_epoch) > ballot {
        return;
    }
    let leads = |paxos: &&Paxos| paxos.state().role == Role::Leader && paxos.state().promised == ballot;
    let theirs = cluster.replica(to).filter(leads).and_then(|paxos| paxos.epoch_at(index));
    let ours = image.entry(index).map(|entry| entry.position.epoch);
    if ours == Some(ballot) && index > image.applied.index {
        let (_, accepted) = image.state.as_ref().and_then(hard_state_of).unwrap_or_default();
        assert_eq!(accepted, ballot, "P5: {from} acknowledges {index:?} without having accepted its ballot");
    }
    if let (Some(theirs), Some(ours)) = (theirs, ours) {
        assert_eq!(ours, theirs, "P5: {from} confirms {index:?} to {to}, which has a different entry there");
    }
}

/// Whether `index` is decided, and the disk has the decided entry there.
fn has_decided_entry(image: &Image, index: Index, ledger: &Ledger) -> bool {
    image.entry(index).is_some_and(|entry| ledger.committed_epoch(index) == Some(entry.position.epoch))
}
