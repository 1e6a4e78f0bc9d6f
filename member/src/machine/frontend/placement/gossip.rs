//! Gossip about data groups, which members exchange outside the logs. None of it is stored.
//!
//! Members without a replica need it to find the group's leader and to plan moves. `placement/mod.rs` sends the frames,
//! and passes the received ones to the table in this file.
//!
//! A leader sends its [`LeaderGossip`] each second, after its election, and when its store publishes something.
//!
//! The highest term wins, and gossip that is not refreshed expires. An outdated leader costs a client one hop.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{GroupId, Nanos, NodeId};

use crate::machine::forward::{Forward, LeaderGossip};
use crate::machine::queues::{GossipUpdate, ToState, Turn};

/// The latest gossip that this member has received, and its own.
#[derive(Debug, Default)]
pub(crate) struct GossipTable {
    /// The gossip about this member's replicas, which is sent while they lead.
    own: BTreeMap<GroupId, Own>,
    /// The gossip from leaders on other members.
    received: BTreeMap<GroupId, Received>,
    /// The groups that are short of space, as the host knows them.
    short: BTreeSet<GroupId>,
    /// When all gossip is sent next. `None` means immediately.
    pub(crate) repeat_at: Option<Nanos>,
    /// Whether the gossip about some group must be sent in this turn.
    pub(crate) is_urgent: bool,
}

/// The last gossip from a group's leader on another member, and when it arrived.
#[derive(Debug)]
struct Received {
    /// The sender, or `None` once its gossip has expired.
    leader: Option<NodeId>,
    gossip: LeaderGossip,
    at: Nanos,
}

/// This member's gossip about one group. It is urgent after an election, or if the group's store has published
/// something since the last frame. It is then sent immediately, and not at the next interval.
#[derive(Debug, Default)]
struct Own {
    gossip: LeaderGossip,
    is_urgent: bool,
}

/// A data group that this member leads.
pub(super) struct LedGroup {
    pub(super) group: GroupId,
    pub(super) epoch: u64,
    /// Whether the group rejects the writes that need spare disk space.
    pub(super) is_short: bool,
}

impl GossipTable {
    /// Updates the gossip about this member's replica of `group`.
    pub(crate) fn update_own(&mut self, group: GroupId, update: GossipUpdate) {
        let own = self.own.entry(group).or_default();
        match update {
            GossipUpdate::Replica(replica) => own.gossip.replica = replica.0,
            GossipUpdate::Size(size) => {
                own.gossip.stored_bytes = size.stored_bytes;
                own.gossip.memory_bytes = size.memory_bytes;
            }
            GossipUpdate::Transferred(transferred) => own.gossip.transferred = transferred,
            GossipUpdate::Published(published) => {
                own.gossip.published = published;
                own.is_urgent = true;
                self.is_urgent = true;
            }
        }
    }

    /// Schedules this member's gossip about `group` for this turn, if it has any.
    pub(crate) fn hurry(&mut self, group: GroupId) {
        if let Some(own) = self.own.get_mut(&group) {
            own.is_urgent = true;
            self.is_urgent = true;
        }
    }

    /// Records a leader's gossip, unless newer gossip is known. Returns whether the leader or its epoch is new.
    pub(crate) fn on_gossip(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        from: NodeId,
        gossip: LeaderGossip,
    ) -> bool {
        let last = self.received.get(&group);
        // Expired gossip never takes precedence. After an operator has forced the group onto one surviving replica, the
        // new term may be lower than the last one received.
        let is_outdated = |last: &Received| {
            last.leader.is_some() && (last.gossip.epoch, last.gossip.seq) >= (gossip.epoch, gossip.seq)
        };
        if last.is_some_and(is_outdated) {
            return false;
        }
        // `published` is opaque here. It goes to the local stores, but only when it has changed.
        if !gossip.published.is_empty() && last.is_none_or(|last| last.gossip.published != gossip.published) {
            turn.queues.state.push_back(ToState::LeaderGossip(group, gossip.published.clone()));
        }
        let epoch = gossip.epoch;
        let last = self.received.insert(group, Received { leader: Some(from), gossip, at: turn.now });
        last.is_none_or(|last| last.leader != Some(from) || last.gossip.epoch != epoch)
    }

    /// The epoch in the last gossip from another member, or 0.
    pub(super) fn received_epoch(&self, group: GroupId) -> u64 {
        self.received.get(&group).map_or(0, |received| received.gossip.epoch)
    }

    /// Forgets the leaders that `is_gone` selects by their disk and the time of their last gossip. Returns their groups.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(NodeId, Nanos) -> bool) -> Vec<GroupId> {
        let mut groups = Vec::new();
        for (group, received) in &mut self.received {
            if received.leader.is_some_and(|leader| is_gone(leader, received.at)) {
                received.leader = None;
                groups.push(*group);
            }
        }
        groups
    }

    /// Returns the frames for the groups in `led`: for `all` of them, or only for the urgent ones.
    pub(super) fn take_frames(&mut self, led: Vec<LedGroup>, all: bool) -> Vec<(GroupId, Forward)> {
        self.is_urgent = false;
        let mut frames = Vec::new();
        for LedGroup { group, epoch, is_short } in led {
            let Some(own) = self.own.get_mut(&group) else { continue };
            own.gossip.epoch = epoch;
            own.gossip.seq += 1;
            own.gossip.is_short = is_short;
            if all || own.is_urgent {
                own.is_urgent = false;
                frames.push((group, Forward::LeaderGossip(own.gossip.clone())));
            }
        }
        frames
    }

    /// The newest gossip about a group. `leads` indicates whether this member leads it.
    pub(crate) fn of(&self, group: GroupId, leads: bool) -> Option<&LeaderGossip> {
        match self.received.get(&group) {
            Some(received) if !leads => Some(&received.gossip),
            _ => self.own.get(&group).map(|own| &own.gossip),
        }
    }

    /// Returns the groups that are short of space, if they have changed.
    pub(crate) fn take_short(&mut self, leads: impl Fn(GroupId) -> bool) -> Option<BTreeSet<GroupId>> {
        let known = self.received.keys().chain(self.own.keys()).copied();
        let short =
            known.filter(|group| self.of(*group, leads(*group)).is_some_and(|gossip| gossip.is_short)).collect();
        if self.short == short {
            return None;
        }
        self.short = short;
        Some(self.short.clone())
    }
}

pub(crate) const REPEAT_EVERY: Nanos = Nanos::from_secs(1);
/// A leader is forgotten if its gossip is not refreshed within this time.
pub(crate) const GOSSIP_LIFE: Nanos = Nanos::from_millis(3_500);
