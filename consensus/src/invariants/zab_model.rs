//! A specification of Zab that considers only disks: every write that becomes durable must be one of its steps.
//! [`super::ZabWatch`] calls it.
//!
//! A disk has the promised epoch f.p, the current epoch f.a and a history h. An epoch e begins when its leader adopts
//! its own history. That fixes the initial history I_e, and β_e grows by what the leader proposes. ∘ is concatenation.
//!
//! | step | before → after | allowed when |
//! |--|--|--|
//! | promise (f.1.2) | f.p → e | e > f.p |
//! | become (phase 2, or the pull of phase 1) | h → h' | f.a < f.p; towards I_e ∘ β_e, if e = f.p has begun |
//! | take (f.2.1) | f.a → e | f.p = e, and I_e is a prefix of h, h one of I_e ∘ β_e |
//! | accept (f.3.2) | h grows | f.a = f.p = e, and h stays a prefix of I_e ∘ β_e |
//! | install (SNAP) | h → nothing after a snapshot | the snapshot is committed (checked where it is installed) |
//! | repair | h → what was left of it, and grows | it was corrupted, and its hard state says so until the repair ends |
//!
//! Several may be one write. While it is repaired, h still counts as it was. Not modelled: quorum membership (checked
//! where something is committed).

use std::collections::BTreeMap;

use triune_storage::{Epoch, Index, Position, StreamBatch};
use triune_transport::NodeId;

use super::Image;
use crate::StateHash;
use crate::zab::{Zab, hard_state_of, repair_target_of};

/// All disks, and all epochs that have begun.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    disks: BTreeMap<NodeId, Disk>,
    epochs: BTreeMap<Epoch, History>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Disk {
    /// The promised epoch, f.p.
    accepted: Epoch,
    /// The current epoch, f.a.
    current: Epoch,
    /// The end of h; while that is repaired, where it ended before.
    last: Position,
}

/// The history of one epoch's leader: I_e ∘ β_e.
#[derive(Clone, Debug)]
struct History {
    leader: NodeId,
    /// The end of I_e.
    initial: Index,
    /// Entries up to here were compacted, so they are committed.
    base: Index,
    /// The epoch of each transaction.
    epochs: BTreeMap<Index, Epoch>,
}

impl History {
    fn contains(&self, position: Position) -> bool {
        position.index <= self.base || self.epochs.get(&position.index) == Some(&position.epoch)
    }
}

impl Model {
    /// Records a requested write, which may begin an epoch or extend its history.
    pub(super) fn written(&mut self, node: NodeId, replica: &Zab, batch: &StreamBatch) {
        let state = batch.state.as_ref().and_then(hard_state_of);
        // A replica that has promised the epoch to itself, and now sets f.a to it, begins that epoch as its leader.
        if let Some((accepted, Some(promised), current)) = state
            && promised == node
            && accepted == current
        {
            self.epochs.entry(current).or_insert_with(|| initial_history(node, replica, batch));
        }
        for entry in &batch.entries {
            let Position { epoch, index } = entry.position;
            if let Some(history) = self.epochs.get_mut(&epoch).filter(|history| history.leader == node) {
                history.epochs.insert(index, epoch);
            }
        }
    }

    /// Checks that the new contents of a disk follow from the old ones by the steps of the specification.
    pub(super) fn durable(&mut self, node: NodeId, image: &Image) {
        let Some((accepted, _, current)) = image.state.as_ref().and_then(hard_state_of) else {
            return;
        };
        let before = self.disks.get(&node).copied().unwrap_or_default();
        let repairing = image.state.as_ref().is_some_and(|state| repair_target_of(state) > Index::ZERO);
        let last = if repairing { before.last } else { image.last().max(image.applied) };
        let after = Disk { accepted, current, last };
        assert!(accepted >= before.accepted, "promise: f.p of {node} decreased");
        if repairing || after.last != before.last || current != before.current {
            self.check_history_change(node, &before, &after, image);
        }
        self.disks.insert(node, after);
    }

    /// Hashes the state that affects later checks.
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { disks, epochs } = self;
        hash.by_node(disks, |hash, Disk { accepted, current, last }| {
            hash.epoch(*accepted);
            hash.epoch(*current);
            hash.position(*last);
        });
        hash.each(epochs.iter(), |hash, (epoch, History { leader, initial, base, epochs })| {
            hash.epoch(*epoch);
            hash.node(*leader);
            hash.index(*initial);
            hash.index(*base);
            hash.each(epochs.iter(), |hash, (index, epoch)| {
                hash.index(*index);
                hash.epoch(*epoch);
            });
        });
    }

    /// Checks a change of the history or of f.a.
    fn check_history_change(&self, node: NodeId, before: &Disk, after: &Disk, image: &Image) {
        if after.current != before.current {
            assert!(after.current > before.current, "take: f.a of {node} decreased");
            let history = self.epochs.get(&after.current);
            let history =
                history.unwrap_or_else(|| panic!("take: {node} takes {:?}, which has not begun", after.current));
            let is_complete = after.last.index >= history.initial;
            assert!(is_complete, "take: {node} takes {:?} with a part of its initial history", after.current);
        } else if after.current == after.accepted {
            assert!(after.last >= before.last, "accept: the history of {node} shrinks in {:?}", after.current);
        }

        // While f.a is older, the history moves towards the promised epoch's. A pull precedes the start of that epoch.
        let towards = self.epochs.get(&after.current).filter(|_| after.current == after.accepted);
        let Some(history) = towards else {
            return;
        };

        for entry in image.entries.iter().filter(|entry| entry.position.index > image.applied.index) {
            let is_in_history = history.contains(entry.position);
            assert!(is_in_history, "{node} holds {:?}, which is not of {:?}", entry.position, after.current);
        }
    }
}

/// I_e, as its leader has it before this write's own proposals.
fn initial_history(node: NodeId, replica: &Zab, batch: &StreamBatch) -> History {
    let state = replica.state();
    let own = batch.entries.iter().find(|entry| entry.position.epoch == state.current).map(|e| e.position.index.prev());
    let initial = own.unwrap_or(state.last.index);
    let above = (state.base.0 + 1..=initial.0).map(Index);
    let epochs = above.filter_map(|index| replica.epoch_at(index).map(|epoch| (index, epoch))).collect();
    History { leader: node, initial, base: state.base, epochs }
}
