//! Checks the cluster-wide safety invariants that Raft, Multi-Paxos and Zab share.
//!
//! | check | says | called |
//! |--|--|--|
//! | G1 | one command at one position, everywhere | [`Observer::applied`], [`Observer::stepped`] |
//! | G3 | what is committed stays on the disks of a quorum | [`Observer::check_state`] |
//! | G4 | a message promises only what is on the sender's disk | [`Observer::sent`] |
//! | G5 | what is newly committed is durable on a quorum of the configuration in effect | `stepped` |
//! | G6 | epochs, commits and applied indexes never decrease | `stepped`, [`Observer::restarted`] |
//! | G7 | base ≤ applied ≤ committed ≤ last | [`Subject::check_invariants`] |
//! | G9 | a read's index is not below what was applied anywhere when it began | [`Observer::read`] |
//! | R1, P2, Z1 | one leader per epoch | `stepped` |
//! | R3, P2, Z6 | one entry, one content, one predecessor | [`Observer::written`] |
//! | R4, P3, Z3 | a leader has every committed entry | `stepped` |
//! | R10, Z8 | a snapshot ends at a committed position, above the commit | [`Observer::installed`] |
//!
//! A violation panics with the invariant's name. Exhaustive search also calls [`Observer::check_state`] in every state,
//! and includes the observer in the state ([`Observer::hash_into`]).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use triune_storage::{Entry, Epoch, Index, Position, StreamBatch};
use triune_transport::NodeId;

use super::{Cluster, DurabilityRequirement, Image, Ledger, State, Subject, Watch};
use crate::{Role, SnapshotDescriptor, StateHash};

/// Records a cluster's history and checks the invariants against it.
#[derive(Clone, Debug)]
pub struct Observer<S: Subject> {
    ledger: Ledger,
    seen: BTreeMap<NodeId, Seen>,
    /// The checks that only this protocol has.
    watch: S::Watch,
}

/// What the observer remembers of one replica.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    state: State,
    /// The highest epoch in which the replica has sent a message.
    epoch_sent_max: Epoch,
}

impl<S: Subject> Default for Observer<S> {
    fn default() -> Self {
        Self { ledger: Ledger::default(), seen: BTreeMap::new(), watch: S::Watch::default() }
    }
}

impl<S: Subject> Observer<S> {
    /// Creates an observer for a new cluster.
    pub fn new() -> Self {
        Self::default()
    }

    /// The highest index that any replica applied.
    pub fn applied_max(&self) -> Index {
        Index(self.ledger.applied.len() as u64)
    }

    /// Checks a write that `node` has requested. It is not durable yet.
    pub fn written(&mut self, node: NodeId, replica: &S, batch: &StreamBatch) {
        self.watch.written(node, replica, batch);
        for entry in &batch.entries {
            let at = entry.position;
            let Some(before) = epoch_before(replica, entry, batch) else {
                continue;
            };
            let now = (content(entry), before);
            let first = *self.ledger.entries.entry(at).or_insert(now);
            assert_eq!(first, now, "R3: {node} holds another entry at {at:?}, or another before it");
        }
    }

    /// Checks the new durable contents of the disk of `node`.
    pub fn durable(&mut self, node: NodeId, image: &Image) {
        let repairing = image.state.as_ref().is_some_and(|state| S::repairing(state) > Index::ZERO);
        // The write that stores a repair target must also truncate the corruption above the applied index.
        let left = image.corrupt.range(image.applied.index.next()..).next();
        assert!(!repairing || left.is_none(), "G12: {node} keeps writing without truncating the hole at {left:?}");
        self.watch.durable(node, image);
    }

    /// Checks a message that `from` sends against that node's disk.
    pub fn sent(&mut self, from: NodeId, to: NodeId, msg: &S::Msg, cluster: &impl Cluster<S>) {
        let DurabilityRequirement { epoch: Some(epoch), stored } = S::durability_requirement(msg) else {
            return;
        };
        let image = cluster.image(from).expect("a sender has a disk");
        let durable = image.state.as_ref().map_or(Epoch::ZERO, S::durable_epoch);
        assert!(epoch <= durable, "G4: {from} sends {epoch:?}, but its disk has {durable:?}");
        let seen = self.seen.entry(from).or_default();
        seen.epoch_sent_max = seen.epoch_sent_max.max(epoch);
        // A later leader may have changed the log since.
        if let Some(index) = stored.filter(|_| durable == epoch) {
            let last = image.last().index.max(image.applied.index);
            assert!(index <= last, "G4: {from} confirms {index:?}, its disk ends at {last:?}");
        }
        self.watch.sent(from, to, msg, &self.ledger, cluster);
    }

    /// Checks the state of `node` after it has handled an input.
    pub fn stepped(&mut self, node: NodeId, cluster: &impl Cluster<S>) {
        let Some(replica) = cluster.replica(node) else {
            return;
        };

        let state = replica.state();
        let before = self.seen.get(&node).map_or_else(State::default, |seen| seen.state);
        assert!(state.epoch >= before.epoch, "G6: {node} went back from {:?} to {:?}", before.epoch, state.epoch);
        assert!(state.commit >= before.commit, "G6: the commit index of {node} decreased");
        assert!(state.applied >= before.applied, "G6: the applied index of {node} decreased");
        assert!(state.base >= before.base, "G7: the base of {node} decreased");
        if state.role == Role::Leader {
            self.check_leadership(node, replica, &state, &before);
        }

        self.watch.stepped(node, replica, &before, &state, &self.ledger);
        if state.commit > before.commit {
            // A leader that commits its own removal steps down in the same step, or continues in another epoch.
            let led = before.role == Role::Leader || state.role == Role::Leader;
            self.check_commit(node, replica, &state, led, cluster);
        }
        self.seen.entry(node).or_default().state = state;
    }

    /// Checks that an epoch has one leader (R1), and that a new leader has every committed entry (R4).
    fn check_leadership(&mut self, node: NodeId, replica: &S, state: &State, before: &State) {
        let first = *self.ledger.leaders.entry(state.epoch).or_insert(node);
        assert_eq!(first, node, "R1: two leaders in {:?}", state.epoch);
        if before.role == Role::Leader && before.epoch == state.epoch {
            return;
        }
        // A leader elected late, in an epoch already over, need not have what newer ones committed.
        for (index, (epoch, by)) in (1..).zip(&self.ledger.committed) {
            let index = Index(index);
            if index >= state.base && *by < state.epoch {
                let stored = replica.epoch_at(index);
                assert_eq!(stored, Some(*epoch), "R4: new leader {node} lacks the committed entry {index:?}");
            }
        }
    }

    /// Checks a commit index that has advanced. `led` says whether the replica led before or after the step.
    fn check_commit(&mut self, node: NodeId, replica: &S, state: &State, led: bool, cluster: &impl Cluster<S>) {
        let known = self.ledger.committed.len() as u64;
        // This replica is the first to commit these entries, so it must lead and have a quorum for each.
        if state.commit.0 > known {
            assert!(led, "G5: {node} committed {:?} before any leader", state.commit);
            self.watch.commits(node, replica, state, cluster);
            for index in known + 1..=state.commit.0 {
                let index = Index(index);
                let epoch = replica.epoch_at(index).expect("a leader knows what it commits");
                let position = Position { epoch, index };
                let has_stored =
                    |peer: NodeId| cluster.image(peer).is_some_and(|image| has_or_repairs::<S>(image, position));
                let config = replica.configuration().1;
                let enough = replica.commits(index, has_stored);
                assert!(enough, "G5: {position:?} committed without a durable quorum of {config:?}");
                self.ledger.committed.push((epoch, state.epoch));
            }
        }

        let epoch = self.ledger.committed_epoch(state.commit);
        let stored = replica.epoch_at(state.commit);
        assert_eq!(stored, epoch, "R5: {node} committed another entry at {:?}", state.commit);
    }

    /// Checks an entry that `node` passes to its state machine.
    pub fn applied(&mut self, node: NodeId, entry: &Entry) {
        let at = entry.position;
        let committed = self.ledger.committed_epoch(at.index);
        assert_eq!(committed, Some(at.epoch), "G1: {node} applies {at:?}, which is not committed");
        let hash = content(entry);
        let slot = usize::try_from(at.index.0).unwrap_or(usize::MAX) - 1;
        match self.ledger.applied.get(slot) {
            Some(first) => assert_eq!(*first, hash, "G1: {node} applies another command at {at:?}"),
            None => {
                assert_eq!(slot, self.ledger.applied.len(), "G1: {node} skipped entries before {at:?}");
                self.ledger.applied.push(hash);
            }
        }
        self.watch.applied(node, entry);
    }

    /// Checks the `index` of a confirmed read. `began_at` is the [`Observer::applied_max`] from when the read began.
    pub fn read(&self, node: NodeId, began_at: Index, index: Index) {
        assert!(index >= began_at, "G9: a read at {node} is confirmed at {index:?}, {began_at:?} was applied before");
    }

    /// Checks a snapshot that `node` has installed.
    pub fn installed(&self, node: NodeId, descriptor: &SnapshotDescriptor) {
        let at = descriptor.position;
        let committed = self.ledger.committed_epoch(at.index);
        assert_eq!(committed, Some(at.epoch), "R10: {node} installed {at:?}, not committed");
        let before = self.seen.get(&node).map_or(Index::ZERO, |seen| seen.state.commit);
        let has_lost_state = self.seen.get(&node).is_some_and(|seen| seen.state.applied < seen.state.base);
        assert!(at.index > before || has_lost_state, "R10: {node} installed a snapshot below its commit");
    }

    /// Checks a replica that has just restarted from its disk.
    pub fn restarted(&mut self, node: NodeId, replica: &S) {
        let seen = self.seen.entry(node).or_default();
        let state = replica.state();
        assert!(
            state.epoch >= seen.epoch_sent_max,
            "G6: {node} forgot {:?}, in which it sent messages",
            seen.epoch_sent_max
        );
        seen.state = state;
    }

    /// Checks the invariants that hold between steps: one running leader per epoch (R1), log matching (R3), the
    /// protocol's leader invariants and, if the configuration never changed, durability of commits on a quorum (G3).
    pub fn check_state(&self, nodes: &[NodeId], cluster: &impl Cluster<S>) {
        check_log_matching(nodes, cluster);
        // The newest configuration of any running replica, with its index.
        let mut config = None;
        for (node, replica) in nodes.iter().filter_map(|node| cluster.replica(*node).map(|replica| (*node, replica))) {
            let state = replica.state();
            let has_voters = !replica.configuration().1.voters.is_empty();
            if has_voters {
                config = config.max(Some(replica.configuration()));
            }
            if state.role == Role::Leader {
                assert_eq!(self.ledger.leader_of(state.epoch), Some(node), "R1: two leaders in {:?}", state.epoch);
                self.watch.check_leader(node, replica, cluster);
            }
        }

        // Index 0 means the initial configuration. After a change, older commits need not be on a quorum of the newest
        // one.
        let Some((Index::ZERO, config)) = config else { return };
        for (index, (epoch, _)) in (1..).zip(&self.ledger.committed) {
            let position = Position { epoch: *epoch, index: Index(index) };
            let has_stored =
                |peer: NodeId| cluster.image(peer).is_some_and(|image| has_or_repairs::<S>(image, position));
            assert!(
                config.is_commit_quorum(has_stored),
                "G3: {position:?} is committed and not on the disks of a quorum any more"
            );
        }
    }

    /// Hashes the state that affects later checks. Entry contents are omitted, because the position determines them
    /// (R3, checked at every write).
    pub fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { ledger: Ledger { committed, applied, entries, leaders }, seen, watch } = self;
        hash.number(committed.len() as u64);
        for (epoch, by) in committed {
            hash.number(epoch.0);
            hash.number(by.0);
        }
        hash.number(applied.len() as u64);
        hash.number(entries.len() as u64);
        for (at, (_, before)) in entries {
            hash.number(at.epoch.0);
            hash.number(at.index.0);
            hash.number(before.0);
        }
        hash.number(leaders.len() as u64);
        for (epoch, leader) in leaders {
            hash.number(epoch.0);
            hash.node(*leader);
        }
        // Ordered by the renamed nodes.
        hash.by_node(seen, |hash, seen| hash.number(seen.epoch_sent_max.0));
        watch.hash_into(hash);
    }

    /// Like [`Observer::hash_into`], including entry contents.
    pub fn hash_whole(&self, hash: &mut StateHash<'_>) {
        self.hash_into(hash);
        let contents = self.ledger.entries.values().map(|(content, _)| content);
        for content in contents.chain(&self.ledger.applied) {
            hash.number(*content);
        }
    }
}

/// The epoch of the entry before `entry`, from the same write or from the replica's log.
fn epoch_before<S: Subject>(replica: &S, entry: &Entry, batch: &StreamBatch) -> Option<Epoch> {
    let before = entry.position.index.prev();
    let within = batch.entries.iter().find(|e| e.position.index == before);
    within.map(|e| e.position.epoch).or_else(|| replica.epoch_at(before))
}

/// Whether this disk contains a committed position, or records that it must repair it.
pub(super) fn has_or_repairs<S: Subject>(image: &Image, position: Position) -> bool {
    image.contains(position) || image.state.as_ref().is_some_and(|state| S::repairing(state) >= position.index)
}

/// Checks log matching (R3): an entry has the same predecessor on every disk.
fn check_log_matching<S: Subject>(nodes: &[NodeId], cluster: &impl Cluster<S>) {
    let mut log: BTreeMap<Position, Option<Position>> = BTreeMap::new();
    for (&node, image) in nodes.iter().filter_map(|node| cluster.image(*node).map(|image| (node, image))) {
        let mut before = Some(image.base).filter(|base| *base != Position::ZERO);
        for entry in &image.entries {
            let known = *log.entry(entry.position).or_insert(before);
            assert_eq!(known, before, "R3: {node} holds {:?} after a different entry", entry.position);
            before = Some(entry.position);
        }
    }
}

/// A hash of an entry's kind and payload.
fn content(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    (entry.kind, &entry.head, &entry.sections).hash(&mut hasher);
    hasher.finish()
}
