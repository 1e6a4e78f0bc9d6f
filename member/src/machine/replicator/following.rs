//! Decides whether this member follows the log of each group, and notifies the stores and the ports.
//!
//! A client that waits for a change cannot distinguish an idle log from one that its member no longer applies. So every
//! port terminates its subscriptions, client-side caches, blocking calls, long polls and watches on this one signal.
//!
//! | the member stops following | if |
//! |---|---|
//! | immediately | it has a [`StorageFault`] or no memory for the group, or the group's state is corrupt or diverged and not repaired yet |
//! | after more than an election timeout | it does not hear from a leader, or leads and does not hear from a quorum |
//! | after the same time | it applies nothing, because it needs a snapshot or its own work is stuck |
//!
//! Lag does not count. A replica that applies entries as they arrive is following, however late they are.

use std::collections::BTreeMap;
use std::ops::Bound;

use triune_consensus::{Index, View};
use triune_transport::{GroupId, Nanos, NodeId};

use super::{ReplicaSlot, Replicator};
use crate::api::{Condition, FIRST_GROUP, Health, Output};
use crate::machine::queues::{StorageFault, ToFrontend, ToGroup, Turn};

/// The inputs that all groups share.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// When each peer's replicas last sent a frame.
    last_contact: BTreeMap<NodeId, Nanos>,
    fault: Option<StorageFault>,
}

/// Whether one replica follows its log.
#[derive(Debug, Default)]
pub(super) struct FollowState {
    /// The last review at which it was in contact and not stuck, or else the first review.
    confirmed_at: Option<Nanos>,
    reviewed_at: Nanos,
    /// The base of the log at the start. A state from before it is lost, and only a snapshot can repair it.
    base: Index,
    /// The index of the last snapshot that it has begun to receive.
    snapshot_index: Index,
    /// The applied index at the last review that needed it.
    applied: Index,
    is_interrupted: bool,
}

impl Following {
    pub(super) fn on_frame(&mut self, now: Nanos, from: NodeId) {
        self.last_contact.insert(from, now);
    }
}

impl FollowState {
    pub(super) fn new(view: &View<()>) -> Self {
        Self { base: view.base.index, applied: view.applied, ..Self::default() }
    }

    pub(super) const fn on_snapshot_chunk(&mut self, snapshot_index: Index) {
        self.snapshot_index = snapshot_index;
    }
}

impl Replicator {
    /// Reviews all groups. Call it periodically, and when a storage fault may have begun or ended.
    pub(super) fn review_following(&mut self, turn: &mut Turn<'_>) {
        let health = self.health.status(turn.now);
        let fault = self.storage_fault(health);
        if fault != self.following.fault {
            self.following.fault = fault;
            turn.queues.frontend.push_back(ToFrontend::StorageFault(fault));
        }
        let mut start = Bound::Unbounded;
        while let Some((&group, _)) = self.slots.range((start, Bound::Unbounded)).next() {
            self.review_following_of(turn, group, health);
            start = Bound::Excluded(group);
        }
    }

    pub(super) fn review_following_of(&mut self, turn: &mut Turn<'_>, group: GroupId, health: Health) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let confirmed_at = *slot.follow.confirmed_at.get_or_insert(turn.now);
        let last_contact = &self.following.last_contact;
        let is_heard = |disk| disk == self.node || last_contact.get(&disk).is_some_and(|at| *at > confirmed_at);
        let has_contact = slot.has_contact(is_heard);
        let is_stuck = slot.check_stuck(health);
        let is_confirmed = has_contact && !is_stuck;
        if is_confirmed {
            slot.follow.confirmed_at = Some(turn.now);
        }

        let timeout = self.factory.config.election_max.max(ELECTION_MAX_DEFAULT).after(ELECTION_MARGIN);
        // After a pause of the process, the first review may precede the frames that have arrived meanwhile.
        let has_failed_twice = !is_confirmed && slot.follow.reviewed_at > confirmed_at;
        slot.follow.reviewed_at = turn.now;
        let has_timed_out = has_failed_twice && turn.now.since(confirmed_at) >= timeout;
        let fault = self.following.fault;
        let has_state = slot.follow.applied >= slot.follow.base && !self.digests.diverged.contains(&group);
        // The leader's other frames still arrive, so an ignored group would seem to be in contact.
        let is_following = fault.is_none() && has_state && !has_timed_out && !self.space.ignores_group(group);
        if slot.set_following(turn, group, is_following) {
            if group != FIRST_GROUP {
                tracing::debug!(%group, is_following, has_contact, has_state, is_stuck, ?fault, "following changed");
            } else if is_following {
                tracing::info!("this member follows the log again");
            } else {
                tracing::info!(has_contact, has_state, is_stuck, ?fault, "this member is not following the log");
            }
        }
    }

    fn storage_fault(&self, health: Health) -> Option<StorageFault> {
        if self.space.falls_behind() {
            Some(StorageFault::Full)
        } else if health.condition == Condition::Stalled {
            Some(StorageFault::Stalled)
        } else {
            None
        }
    }
}

impl ReplicaSlot {
    /// Publishes the signal if it has changed, and returns whether it has.
    pub(super) fn set_following(&mut self, turn: &mut Turn<'_>, group: GroupId, is_following: bool) -> bool {
        let has_changed = self.follow.is_interrupted == is_following;
        if has_changed {
            self.follow.is_interrupted = !is_following;
            turn.push_group(group, ToGroup::Following(is_following));
            turn.output(Output::Following { group, is_following });
        }
        has_changed
    }

    fn has_contact(&self, is_heard: impl Fn(NodeId) -> bool) -> bool {
        if !self.role.leads() {
            return self.role.leader.is_some_and(is_heard);
        }
        // The shared heartbeat wakes a quiescent leader whose followers stop responding.
        let has_answered = |voter| self.aliases.disk_of(voter).is_some_and(&is_heard);
        self.quiescent || self.replica.view().config.is_commit_quorum(has_answered)
    }

    /// Returns whether the replica has applied nothing since the last call, for a reason that concerns only this member.
    fn check_stuck(&mut self, health: Health) -> bool {
        // A long entry is long on all members, so a pause counts only if this member is much slower than the others.
        let is_slow = health.condition >= Condition::Slow;
        let needs_snapshot = self.follow.applied < self.follow.snapshot_index.max(self.follow.base);
        if !is_slow && !needs_snapshot && !health.is_disk_stuck() {
            return false;
        }
        let view = self.replica.view();
        if view.applied > self.follow.applied {
            self.follow.applied = view.applied;
            return false;
        }
        needs_snapshot || health.is_disk_stuck() || view.applied < view.commit
    }
}

/// A shorter election timeout does not make clients leave sooner.
const ELECTION_MAX_DEFAULT: Nanos = Nanos::from_secs(2);
/// The time for the election itself. With the interval of the reviews, clients are notified within 3 s by default.
const ELECTION_MARGIN: Nanos = Nanos::from_millis(750);
