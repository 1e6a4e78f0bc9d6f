//! Exchanges a [`PeerStatus`] with each peer, and decides from it which members may lead.
//!
//! | part | used by |
//! |---|---|
//! | health | `health.rs` and `eviction.rs` |
//! | availability | `space.rs`, and every choice of a leader |
//! | stand-ins, blocked groups | `space.rs` |
//! | spare disk space and memory | the planner |
//! | footprints and their limit | `footprints.rs` |
//! | clocks | `clock/` |
//! | digests | `digests.rs` |
//! | the progress of the replicas | `health.rs`, and the APIs as [`Output::Replicas`] |
//!
//! 1. A status is sent at each tick of `health.rs`, when a link opens, and when the availability or the blocked
//!    groups change. So is one with footprints that cannot wait.
//! 2. It needs no disk, and travels with the heartbeats, so neither a slow disk nor bulk data delays it.
//! 3. It counts until its link closes or [`STATUS_TIMEOUT`] passes. So a silent peer blocks no writes.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{GroupId, Nanos, NodeId};

use super::{ReplicaSlot, Replicator};
use crate::api::{DiskLevel, FIRST_GROUP, MemoryLevel, Output, ReplicaProgress};
use crate::machine::forward::Forward;
use crate::machine::peer_status::{Availability, PeerStatus};
use crate::machine::queues::{ToClock, ToFrontend, Turn};

/// What the peers have last reported, and what this member has.
#[derive(Debug, Default)]
pub(super) struct Peers {
    received: BTreeMap<NodeId, Received>,
    published_out_of_service: Vec<NodeId>,
    published_diverged: Vec<NodeId>,
    published_lower_priority: Vec<NodeId>,
    sent_availability: Availability,
    sent_blocked_groups: BTreeSet<GroupId>,
    sent_replicas: Vec<ReplicaProgress>,
    /// When `sent_replicas` is resent, even if it has not changed.
    repeat_replicas_at: Nanos,
    /// The groups in which this member has not caught up since its start. `None` means all.
    pub(super) catching_up: Option<BTreeSet<GroupId>>,
}

#[derive(Debug, Default)]
struct Received {
    availability: Availability,
    spare_bytes: Option<u64>,
    stand_in_disks: Vec<u64>,
    blocked_groups: Vec<u32>,
    at: Nanos,
}

impl Peers {
    /// Returns `None` if the peer is silent.
    pub(super) fn get(&self, peer: NodeId) -> Option<Availability> {
        self.received.get(&peer).map(|received| received.availability)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, Availability)> {
        self.received.iter().map(|(peer, received)| (*peer, received.availability))
    }

    fn select(&self, which: impl Fn(Availability) -> bool) -> Vec<NodeId> {
        self.iter().filter(|(_, availability)| which(*availability)).map(|(peer, _)| peer).collect()
    }

    /// See [`Availability::priority_penalty`].
    pub(super) fn priority_penalty(&self, peer: NodeId) -> u32 {
        self.get(peer).map_or(0, |availability| availability.priority_penalty)
    }

    /// Whether `peer` can stand in for this member, whose memory is at `level`.
    pub(super) fn can_stand_in(&self, peer: NodeId, level: MemoryLevel) -> bool {
        match self.get(peer) {
            Some(availability) => availability.can_stand_in(level),
            // The fault may be in this member's own links, so a silent peer counts unless another misses it too.
            None => self.received.values().all(|witness| witness.stand_in_disks.contains(&peer.0)),
        }
    }

    /// Whether the group needs a peer that is short of memory.
    pub(super) fn blocks(&self, group: GroupId) -> bool {
        self.received.values().any(|received| received.blocked_groups.contains(&group.0))
    }

    fn stand_ins_for(&self, receiver: NodeId) -> Vec<u64> {
        // A receiver that has not reported on this link yet may have fallen behind.
        let level = self
            .get(receiver)
            .filter(|it| !it.ignores_groups)
            .map_or(MemoryLevel::Stuck, |availability| availability.memory());
        if level == MemoryLevel::Ample {
            return Vec::new();
        }
        self.iter().filter(|(_, availability)| availability.can_stand_in(level)).map(|(peer, _)| peer.0).collect()
    }

    pub(super) fn on_caught_up(&mut self, group: GroupId) {
        if let Some(groups) = &mut self.catching_up {
            groups.remove(&group);
        }
    }
}

impl Replicator {
    /// Whether `member`, which may be this one, can be given a leadership. Its fitness ranks those that can.
    pub(super) fn may_lead(&self, member: NodeId) -> bool {
        let availability = self.availability_of(member);
        let has_space = availability.disk() < DiskLevel::Full && !availability.is_stuck();
        // If all members shut down together, the handover must still be tried. Its failure is what lets a leader stop
        // without waiting for a successor.
        let is_staying = !availability.is_stopping || self.placement.draining;
        let has_state = !availability.is_repairing && !availability.has_diverged;
        self.is_connected(member) && has_space && is_staying && has_state
    }

    /// Whether `member` is this one, or has a link to it.
    pub(super) fn is_connected(&self, member: NodeId) -> bool {
        member == self.node || self.links.contains_key(&member)
    }

    /// The availability of `member`, which may be this one. A silent peer counts as fully available (rule 3).
    pub(super) fn availability_of(&self, member: NodeId) -> Availability {
        if member != self.node {
            return self.peers.get(member).unwrap_or_default();
        }
        Availability {
            disk: self.space.pressure.own.into(),
            memory: self.space.pressure.own_memory.into(),
            memory_budget_bytes: self.space.memory.map_or(0, |used| used.budget.0),
            is_stopping: self.placement.draining,
            is_repairing: !self.repairing.is_empty(),
            has_diverged: !self.digests.diverged.is_empty(),
            ignores_groups: !self.space.ignored_groups.is_empty(),
            priority_penalty: (u8::MAX - self.factory.config.priority).into(),
        }
    }

    pub(super) fn on_peer_status(&mut self, turn: &mut Turn<'_>, from: NodeId, status: PeerStatus) {
        let PeerStatus { health, availability, spare_bytes, replicas, stand_in_disks, blocked_groups, .. } = status;
        let is_same = |last: &Received| last.availability == availability && last.blocked_groups == blocked_groups;
        if !self.peers.received.get(&from).is_some_and(is_same) {
            self.space.review_at = Some(turn.now);
        }
        let received = Received { availability, spare_bytes, stand_in_disks, blocked_groups, at: turn.now };
        let previous = self.peers.received.insert(from, received);
        if previous.is_none() {
            self.publish_responsive(turn);
        }
        if let Some(bytes) = status.spare_memory_bytes {
            turn.queues.frontend.push_back(ToFrontend::SpareMemory(from, bytes));
        }
        if previous.is_none_or(|previous| previous.spare_bytes != spare_bytes) {
            // A disk of unknown size reports 0 while it is full, and nothing afterwards. That must replace the 0.
            turn.queues.frontend.push_back(ToFrontend::SpareBytes(from, spare_bytes.unwrap_or(u64::MAX)));
        }
        if !replicas.is_empty() {
            self.on_peer_progress(turn.now, from, &replicas);
            turn.output(Output::Replicas { member: from, replicas });
        }
        for report in status.footprints {
            self.footprints.on_report(turn.now, report);
        }
        if let Some(limit) = status.footprint_limit {
            self.footprints.on_peer_limit(turn.now, from, limit);
        }
        self.on_peer_digests(turn, from, &status.digests);
        self.publish_availability(turn);
        self.on_health_report(turn, from, health);
        self.step_clocks(turn, ToClock::Report(from, status.clocks));
    }

    /// Tells the host which peers are out of service, have diverged or have a lower priority, if that has changed.
    fn publish_availability(&mut self, turn: &mut Turn<'_>) {
        let out_of_service = self.peers.select(|peer| peer.is_stopping || peer.is_repairing);
        if out_of_service != self.peers.published_out_of_service {
            self.peers.published_out_of_service.clone_from(&out_of_service);
            turn.output(Output::OutOfService(out_of_service));
        }

        let diverged = self.peers.select(|peer| peer.has_diverged);
        if diverged != self.peers.published_diverged {
            self.peers.published_diverged.clone_from(&diverged);
            turn.output(Output::DivergedPeers(diverged));
        }

        let own_penalty = u32::from(u8::MAX - self.factory.config.priority);
        let lower_priority = self.peers.select(|peer| peer.priority_penalty > own_penalty);
        if lower_priority != self.peers.published_lower_priority {
            self.peers.published_lower_priority.clone_from(&lower_priority);
            turn.output(Output::LowerPriority(lower_priority));
        }
    }

    pub(super) fn on_peer_down(&mut self, turn: &mut Turn<'_>, peer: NodeId) {
        if self.peers.received.remove(&peer).is_some() {
            self.publish_responsive(turn);
        }
        self.space.review_at = Some(turn.now);
        self.clocks.on_link_down(peer);
        self.health.on_link_down(turn.now, peer);
        turn.output(Output::Disconnected(peer));
    }

    /// Forgets the peers that are connected but silent (rule 3).
    pub(super) fn expire_statuses(&mut self, turn: &mut Turn<'_>) {
        let count = self.peers.received.len();
        self.peers.received.retain(|_, received| turn.now.since(received.at) < STATUS_TIMEOUT);
        if self.peers.received.len() < count {
            self.space.review_at = Some(turn.now);
            self.publish_responsive(turn);
        }
    }

    fn publish_responsive(&self, turn: &mut Turn<'_>) {
        turn.output(Output::Responsive(self.peers.received.keys().copied().collect()));
    }

    pub(super) fn broadcast_status_if_changed(&mut self, turn: &mut Turn<'_>) {
        if self.availability_of(self.node) != self.peers.sent_availability
            || self.space.blocked_groups != self.peers.sent_blocked_groups
            || self.footprints.is_urgent
        {
            self.broadcast_status(turn);
        }
    }

    /// Sends this member's status to all connected peers.
    pub(super) fn broadcast_status(&mut self, turn: &mut Turn<'_>) {
        self.peers.sent_availability = self.availability_of(self.node);
        self.peers.sent_blocked_groups.clone_from(&self.space.blocked_groups);
        self.footprints.on_broadcast();
        let replicas = self.take_due_replicas(turn.now);
        let mut due_digests = self.take_due_digests(turn.now);
        for peer in self.links.keys() {
            let digests = due_digests.remove(peer).unwrap_or_default();
            let status = PeerStatus { replicas: replicas.clone(), digests, ..self.status_for(turn.now, *peer) };
            turn.send(*peer, FIRST_GROUP, &Forward::Status(status));
        }
        if !replicas.is_empty() {
            turn.output(Output::Replicas { member: self.node, replicas });
        }
    }

    /// Sends this member's status to a peer that cannot wait for the next tick.
    pub(super) fn send_status(&self, turn: &mut Turn<'_>, peer: NodeId) {
        turn.send(peer, FIRST_GROUP, &Forward::Status(self.status_for(turn.now, peer)));
    }

    /// Responds to a peer that has asked for the time.
    pub(super) fn reply_with_status(&self, turn: &mut Turn<'_>, peer: NodeId) {
        let mut status = self.status_for(turn.now, peer);
        // Otherwise two members without the time would never stop.
        status.clocks.wants_reply = false;
        turn.send(peer, FIRST_GROUP, &Forward::Status(status));
    }

    /// This member's status, without its replicas and their digests.
    fn status_for(&self, now: Nanos, peer: NodeId) -> PeerStatus {
        PeerStatus {
            health: self.health.report_for(now, peer),
            availability: self.availability_of(self.node),
            spare_bytes: self.space.spare_bytes(),
            clocks: self.clocks.report_for(now, peer),
            replicas: Vec::new(),
            digests: Vec::new(),
            stand_in_disks: self.peers.stand_ins_for(peer),
            spare_memory_bytes: self.space.spare_memory_bytes(),
            blocked_groups: self.space.blocked_groups.iter().map(|group| group.0).collect(),
            footprints: self.footprints.reports(),
            footprint_limit: self.footprints.own_limit,
        }
    }

    /// Returns the progress of all replicas if it has changed or must be resent, and otherwise nothing.
    fn take_due_replicas(&mut self, now: Nanos) -> Vec<ReplicaProgress> {
        let replicas: Vec<_> = self.slots.iter().map(|(group, slot)| self.progress_of(*group, slot)).collect();
        if replicas == self.peers.sent_replicas && now < self.peers.repeat_replicas_at {
            return Vec::new();
        }
        self.peers.sent_replicas.clone_from(&replicas);
        self.peers.repeat_replicas_at = now.after(REPEAT_REPLICAS_EVERY);
        replicas
    }

    fn progress_of(&self, group: GroupId, slot: &ReplicaSlot) -> ReplicaProgress {
        let view = slot.replica.view();
        ReplicaProgress {
            group: group.0,
            commit: view.commit.0,
            applied: view.applied.0,
            is_starting: self.peers.catching_up.as_ref().is_none_or(|groups| groups.contains(&group)),
            has_leader: slot.role.leader.is_some(),
        }
    }
}

/// How long a status counts if no other follows.
const STATUS_TIMEOUT: Nanos = Nanos::from_secs(3);
const REPEAT_REPLICAS_EVERY: Nanos = Nanos::from_secs(1);
