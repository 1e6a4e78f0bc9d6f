//! Cluster-wide invariants specific to Zab. `zab_model` checks that disks follow the paper's steps.
//!
//! | check | says | called |
//! |--|--|--|
//! | Z1 | one leader is elected per epoch, and only it sends leader messages | `sent` |
//! | Z2 | f.a ≤ f.p on every disk, neither goes back, an epoch is promised to one leader | `durable` |
//! | Z3 | the initial history of an epoch has every committed entry | `sent` (NEWLEADER) |
//! | Z4 | ACK-LD: history and f.a are on the sender's disk | `sent` |
//! | Z5 | agreement, total order, integrity | the common checks (G1, G2) |
//! | Z6 | only the leader of its epoch creates a transaction | `written` |
//! | Z7 | DIFF, NEWLEADER and proposals of one synchronization leave no gap, no commit comes before its proposal | `sent` |
//! | Z8 | neither TRUNC nor a pull truncates what is committed | `sent`, `stepped` |
//! | Z9 | no counter overflows | [`Zab::check_invariants`] |
//! | Z10, G10 | `matched` is never too high | `check_leader` |

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use triune_storage::{Epoch, Index, IoSeq, Position, StreamBatch};
use triune_transport::NodeId;

use super::zab_model::Model;
use super::{Cluster, DurabilityRequirement, Image, Ledger, State, Subject, Watch, observer::has_or_repairs};
use crate::zab::{SyncId, Zab, ZabMsg, ZabState, hard_state_of, repair_target_of};
use crate::{Config, Configuration, Entry, Protocol, Role, StateHash};

impl Subject for Zab {
    type Watch = ZabWatch;
    // Zab's model works on disks, and its watch calls it.
    type Model = ();

    const SOMETIMES: &'static [&'static str] = &["logs corrupted", "quorum systems", "quorums other than majorities"];
    const NEEDS_SESSIONS: bool = true;
    const QUIESCES: bool = false;
    const QUORUMS: bool = true;

    fn draw(cfg: &mut Config, mut below: impl FnMut(u64) -> u64) {
        // Some seeds exercise counter rollover.
        cfg.zxid_counter_max = if below(4) == 0 { 20 + below(200) } else { u64::from(u32::MAX) };
    }

    fn check_invariants(&self) {
        Self::check_invariants(self);
    }

    fn state(&self) -> State {
        let ZabState { role, accepted, current: _, leader, last, commit, applied, base, config_index } =
            Self::state(self);
        State { role, epoch: accepted, leader, last, commit, applied, base, config_index }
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

    /// A change of the configuration needs quorums of the old and of the new.
    fn commits(&self, index: Index, has_stored: impl Fn(NodeId) -> bool) -> bool {
        self.configurations_deciding(index).all(|config| config.is_commit_quorum(&has_stored))
    }

    fn durability_requirement(msg: &ZabMsg) -> DurabilityRequirement {
        let stored = match msg {
            ZabMsg::AckLeader { last: index, .. } | ZabMsg::Ack { index, .. } => Some(*index),
            ZabMsg::AckEpoch { summary, .. } => Some(summary.last.index),
            _ => None,
        };
        DurabilityRequirement { epoch: msg.epoch(), stored }
    }

    fn durable_epoch(state: &Bytes) -> Epoch {
        hard_state_of(state).map_or(Epoch::ZERO, |(accepted, _, _)| accepted)
    }

    fn repairing(state: &Bytes) -> Index {
        repair_target_of(state)
    }
}

/// Tracks durable promises and the message streams from leaders.
#[derive(Clone, Debug, Default)]
pub struct ZabWatch {
    /// f.p and f.a of each disk.
    epochs: BTreeMap<NodeId, (Epoch, Epoch)>,
    /// To whom each disk promised an epoch.
    promises: BTreeMap<(NodeId, Epoch), NodeId>,
    /// The elected leader of each epoch.
    elected: BTreeMap<Epoch, NodeId>,
    /// For each leader and follower, the newest synchronization between them.
    streams: BTreeMap<(NodeId, NodeId), SyncStream>,
    /// Which epoch a replica leads, or led before its step.
    leads: BTreeMap<NodeId, Epoch>,
    /// The newest transaction of an epoch.
    proposed: BTreeMap<Epoch, Index>,
    model: Model,
}

/// The messages that a leader has sent in one synchronization.
#[derive(Clone, Copy, Debug, Default)]
struct SyncStream {
    sync: SyncId,
    /// The last position sent, if it is known.
    last: Option<Position>,
}

impl Watch<Zab> for ZabWatch {
    fn written(&mut self, node: NodeId, replica: &Zab, batch: &StreamBatch) {
        self.model.written(node, replica, batch);
        let state = replica.state();
        for entry in &batch.entries {
            let Position { epoch, index } = entry.position;
            let newest = self.proposed.entry(epoch).or_default();
            if index > *newest {
                let leads = state.role == Role::Leader && state.accepted == epoch;
                let led = self.leads.get(&node) == Some(&epoch);
                assert!(leads || led, "Z6: {node} creates {:?}, but does not lead its epoch", entry.position);
                *newest = index;
            }
        }
    }

    fn durable(&mut self, node: NodeId, image: &Image) {
        self.model.durable(node, image);
        let Some((accepted, promised, current)) = image.state.as_ref().and_then(hard_state_of) else {
            return;
        };
        assert!(current <= accepted, "Z2: {node} adopted the history of an epoch it did not promise");
        let before = self.epochs.insert(node, (accepted, current)).unwrap_or_default();
        assert!(before.0 <= accepted, "Z2: f.p of {node} decreased");
        assert!(before.1 <= current, "Z2: f.a of {node} decreased");
        if let Some(leader) = promised {
            let first = *self.promises.entry((node, accepted)).or_insert(leader);
            assert_eq!(first, leader, "Z2: {node} promised {accepted:?} twice");
        }
    }

    fn sent(&mut self, from: NodeId, to: NodeId, msg: &ZabMsg, ledger: &Ledger, cluster: &impl Cluster<Zab>) {
        match msg {
            ZabMsg::AckEpoch { epoch, promised: true, .. } => {
                let promised = self.promises.get(&(from, *epoch)).copied();
                assert_eq!(promised, Some(to), "G4: {from} promises {to} what its disk does not");
            }
            ZabMsg::NewEpoch { epoch, .. } => {
                let own = self.promises.get(&(from, *epoch)).copied();
                assert_eq!(own, Some(from), "G4: {from} asks for an epoch that its own disk does not promise it");
            }
            ZabMsg::AckLeader { epoch, last, .. } => {
                let image = cluster.image(from).expect("a sender has a disk");
                let repairing = image.state.as_ref().map_or(Index::ZERO, repair_target_of);
                assert_eq!(repairing, Index::ZERO, "G12: {from} sends ACK-LD, its disk's history is corrupt");
                let current = self.epochs.get(&from).map(|(_, current)| *current);
                // `None`, a disk without a hard state, is less than any `Some` and fails the check.
                assert!(current >= Some(*epoch), "Z4: {from} sends ACK-LD, its disk's f.a is {current:?}");
                let stored = image.last().index.max(image.applied.index);
                assert!(
                    current > Some(*epoch) || stored >= *last,
                    "Z4: {from} sends ACK-LD for {last:?}, its disk ends at {stored:?}"
                );
            }
            ZabMsg::Trunc { sync, to: place, epoch, .. } => {
                self.check_leader_message(from, *epoch);
                self.streams.insert((from, to), SyncStream { sync: *sync, last: Some(*place) });
                check_trunc(to, *epoch, *place, ledger, cluster);
            }
            ZabMsg::Diff { epoch, sync, prev, entries } | ZabMsg::Inform { epoch, sync, prev, entries } => {
                self.check_leader_message(from, *epoch);
                self.check_no_gap(from, to, *sync, *prev, end_of(*prev, entries));
            }
            ZabMsg::NewLeader { epoch, sync, last, .. } => {
                self.check_leader_message(from, *epoch);
                self.check_no_gap(from, to, *sync, *last, *last);
                check_has_committed(from, *epoch, ledger, cluster);
            }
            ZabMsg::Propose { epoch, sync, prev, commit, entries } => {
                self.check_leader_message(from, *epoch);
                let last = end_of(*prev, entries);
                self.check_no_gap(from, to, *sync, *prev, last);
                assert!(*commit <= last.index, "Z7: {from} commits {commit:?} at {to} before it proposed it");
            }
            ZabMsg::Offer { meta, .. } => {
                // The stream continues after the snapshot. It may already have, because only the offer waits for a
                // write.
                let place = meta.descriptor.position;
                if let Some(stream) = self.streams.get_mut(&(from, to)) {
                    stream.last = stream.last.filter(|last| *last >= place);
                }
            }
            ZabMsg::Commit { epoch, sync, commit } | ZabMsg::UpToDate { epoch, sync, commit } => {
                self.check_leader_message(from, *epoch);
                let stream = self.streams.get(&(from, to)).filter(|stream| stream.sync == *sync);
                let sent = stream.and_then(|stream| stream.last).map(|last| last.index);
                // `None` means that nothing was sent in this synchronization, and fails the check.
                assert!(sent >= Some(*commit), "Z7: {from} commits {commit:?} at {to} before it proposed it");
            }
            _ => {}
        }
    }

    fn stepped(&mut self, node: NodeId, replica: &Zab, before: &State, after: &State, ledger: &Ledger) {
        check_removed(node, replica, before, after, ledger);
        if after.role == Role::Leader {
            self.leads.insert(node, after.epoch);
        } else {
            self.leads.remove(&node);
        }
    }

    fn commits(&mut self, node: NodeId, replica: &Zab, _: &State, cluster: &impl Cluster<Zab>) {
        self.check_leader(node, replica, cluster);
    }

    fn check_leader(&self, node: NodeId, replica: &Zab, cluster: &impl Cluster<Zab>) {
        let epoch = replica.state().accepted;
        for peer in replica.view().detail.peers.iter().filter(|peer| peer.synced) {
            let Some(image) = cluster.image(peer.node) else { continue };
            let Some((accepted, _, current)) = image.state.as_ref().and_then(hard_state_of) else { continue };
            assert!(current >= epoch, "Z4: {node} believes that {} adopted its history, its disk did not", peer.node);
            let stored = replica.epoch_at(peer.matched).map(|epoch| Position { epoch, index: peer.matched });
            // A peer that has moved on to a later leader may have truncated the entry. `stored` is `None` if this
            // leader has compacted it away.
            let kept = accepted > epoch || stored.is_none_or(|stored| has_or_repairs::<Zab>(image, stored));
            assert!(kept, "Z10: {node} believes that {} holds {stored:?}, its disk does not", peer.node);
        }
    }

    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { epochs, promises, elected, streams, leads, proposed, model } = self;
        hash.by_node(epochs, |hash, (accepted, current)| {
            hash.number(accepted.0);
            hash.number(current.0);
        });
        hash.by_node(leads, |hash, epoch| hash.number(epoch.0));
        model.hash_into(hash);
        // A sum does not depend on the order of the items, which changes when nodes are renamed.
        let mut bag = 0_u128;
        for ((node, epoch), leader) in promises {
            let mut one = hash.empty();
            one.node(*node);
            one.number(epoch.0);
            one.node(*leader);
            bag = bag.wrapping_add(one.finish());
        }
        for ((from, to), SyncStream { sync, last }) in streams {
            let mut one = hash.empty();
            one.node(*from);
            one.node(*to);
            one.number(sync.0.boot);
            one.number(sync.0.count);
            one.number(last.map_or(u64::MAX, |last| last.index.0));
            bag = bag.wrapping_add(one.finish());
        }
        hash.number(bag as u64);
        hash.number((bag >> 64) as u64);
        for (epoch, leader) in elected {
            hash.number(epoch.0);
            hash.node(*leader);
        }
        for (epoch, index) in proposed {
            hash.number(epoch.0);
            hash.number(index.0);
        }
    }
}

impl ZabWatch {
    /// Z1: only the elected leader of `epoch` sends leader messages.
    fn check_leader_message(&mut self, node: NodeId, epoch: Epoch) {
        let first = *self.elected.entry(epoch).or_insert(node);
        assert_eq!(first, node, "Z1: two leaders in {epoch:?}");
    }

    /// Z7: the messages of one synchronization have no gaps.
    fn check_no_gap(&mut self, from: NodeId, to: NodeId, sync: SyncId, prev: Position, last: Position) {
        let stream = self.streams.entry((from, to)).or_default();
        if stream.sync != sync {
            *stream = SyncStream { sync, last: None };
        }
        if let Some(sent) = stream.last {
            assert_eq!(sent, prev, "Z7: {from} leaves a gap in its messages to {to}");
        }
        stream.last = Some(last);
    }
}

/// The end of entries that follow `prev` without a gap.
fn end_of(prev: Position, entries: &[Entry]) -> Position {
    let mut last = prev;
    for entry in entries {
        assert_eq!(entry.position.index, last.index.next(), "Z7: a message leaves out a transaction");
        last = entry.position;
    }
    last
}

/// Z3: checks that an elected leader's history contains every committed entry, unless its epoch is over.
fn check_has_committed(node: NodeId, epoch: Epoch, ledger: &Ledger, cluster: &impl Cluster<Zab>) {
    let Some(replica) = cluster.replica(node).filter(|_| ledger.leaders_after(epoch) == 0) else {
        return;
    };
    let base = replica.state().base;
    let last = ledger.committed_max();
    for index in (base.0..=last.0).map(Index) {
        let stored = replica.epoch_at(index);
        let committed = ledger.committed_epoch(index);
        assert!(committed.is_none() || stored == committed, "Z3: {node}, elected in {epoch:?}, lacks {index:?}");
    }
}

/// Z8: a step removes no committed entry from the history, even if the replica does not know that it is committed. A
/// quorum of an older configuration may depend on this copy.
fn check_removed(node: NodeId, replica: &Zab, before: &State, after: &State, ledger: &Ledger) {
    let predecessor =
        |at: &Position| ledger.entries.get(at).map(|(_, epoch)| Position { epoch: *epoch, index: at.index.prev() });
    let is_removed = |at: &Position| at.index > after.base && replica.epoch_at(at.index) != Some(at.epoch);
    for at in iter::successors(Some(before.last), predecessor).take_while(is_removed) {
        // A leader of an epoch before the commit may lack the entry, and can still truncate a lagging replica's copy.
        let is_committed = ledger.committer_of(at).is_some_and(|epoch| epoch <= after.epoch);
        assert!(!is_committed, "Z8: {node} truncates {at:?}, which is committed");
    }
}

/// Z8: a TRUNC of epoch `sent_in` truncates nothing committed at a node that could still obey it.
fn check_trunc(node: NodeId, sent_in: Epoch, place: Position, ledger: &Ledger, cluster: &impl Cluster<Zab>) {
    let Some(image) = cluster.image(node) else {
        return;
    };
    // A deposed leader may respond to an old ACK-E. A node that has durably promised a later epoch ignores the
    // response.
    if image.state.as_ref().and_then(hard_state_of).is_some_and(|(accepted, ..)| accepted > sent_in) {
        return;
    }
    for entry in image.entries.iter().filter(|entry| entry.position.index > place.index) {
        let Position { epoch, index } = entry.position;
        assert_ne!(
            ledger.committed_epoch(index),
            Some(epoch),
            "Z8: {node} is asked to truncate {index:?}, which is committed"
        );
    }
}
