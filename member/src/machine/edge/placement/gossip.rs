//! What members tell each other outside the logs, in a cluster with data groups. None of it is stored.
//!
//! | frame | from | says | sent |
//! |---|---|---|---|
//! | gossip | a data group's leader | that it leads, the size, a lack of space, the copy in progress, what its store published | each second, and when the store publishes |
//! | gossip | every member | its spare disk space, and whether it is shutting down | each second |
//!
//! The highest term wins, and gossip that is not repeated expires. An outdated leader costs a client one hop.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{GroupId, Nanos, NodeId};

use crate::machine::forward::{Forward, LeaderGossip};
use crate::machine::queues::{Fact, ToState, Turn};

#[derive(Debug, Default)]
pub(crate) struct GossipTable {
    /// What this member says about its own replicas when it leads them, and whether that cannot wait.
    own: BTreeMap<GroupId, (LeaderGossip, bool)>,
    heard: BTreeMap<GroupId, Heard>,
    /// By disk, including this one. A disk that was never measured has no limit.
    spare_bytes: BTreeMap<NodeId, u64>,
    /// As last told to the host.
    short: BTreeSet<GroupId>,
    pub(crate) repeat_at: Option<Nanos>,
    pub(crate) is_urgent: bool,
}

#[derive(Debug)]
struct Heard {
    /// `None` once it has fallen silent.
    leader: Option<NodeId>,
    gossip: LeaderGossip,
    at: Nanos,
}

impl GossipTable {
    pub(crate) fn on_fact(&mut self, group: GroupId, fact: Fact) {
        let (gossip, is_urgent) = self.own.entry(group).or_default();
        match fact {
            Fact::Replica(replica) => gossip.replica = replica.0,
            Fact::StoredBytes(bytes) => gossip.stored_bytes = bytes,
            Fact::Transferred(transferred) => gossip.transferred = transferred,
            Fact::Published(published) => (gossip.published, *is_urgent, self.is_urgent) = (published, true, true),
        }
    }

    /// Returns whether the group has another leader now.
    pub(crate) fn on_gossip(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        from: NodeId,
        gossip: LeaderGossip,
    ) -> bool {
        let last = self.heard.get(&group);
        if last.is_some_and(|last| {
            last.leader.is_some() && (last.gossip.epoch, last.gossip.seq) >= (gossip.epoch, gossip.seq)
        }) {
            return false;
        }
        if !gossip.published.is_empty() && last.is_none_or(|last| last.gossip.published != gossip.published) {
            turn.queues.state.push_back(ToState::LeaderGossip(group, gossip.published.clone()));
        }
        let last = self.heard.insert(group, Heard { leader: Some(from), gossip, at: turn.now });
        last.is_none_or(|last| last.leader != Some(from))
    }

    /// Forgets the leaders that `is_gone` selects by their disk and the time of their last gossip. Returns their groups.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(NodeId, Nanos) -> bool) -> Vec<GroupId> {
        let gone = |(group, heard): (&GroupId, &mut Heard)| {
            heard.leader.take_if(|it| is_gone(*it, heard.at)).and(Some(*group))
        };
        self.heard.iter_mut().filter_map(gone).collect()
    }

    /// Returns the frames for the groups in `led`, each with its term and whether it is short of space. Unless `all`
    /// are due, only the urgent ones.
    pub(crate) fn take(&mut self, led: Vec<(GroupId, u64, bool)>, all: bool) -> Vec<(GroupId, Forward)> {
        self.is_urgent = false;
        let frame = |(group, epoch, is_short)| {
            let (gossip, is_urgent) = self.own.get_mut(&group)?;
            (gossip.epoch, gossip.seq, gossip.is_short) = (epoch, gossip.seq + 1, is_short);
            (std::mem::take(is_urgent) || all).then(|| (group, Forward::LeaderGossip(gossip.clone())))
        };
        led.into_iter().filter_map(frame).collect()
    }

    /// The newest gossip of a group. `leads` tells whether this member makes them.
    pub(crate) fn of(&self, group: GroupId, leads: bool) -> Option<&LeaderGossip> {
        let own = || self.own.get(&group).map(|(gossip, _)| gossip);
        self.heard.get(&group).filter(|_| !leads).map(|heard| &heard.gossip).or_else(own)
    }

    pub(crate) fn set_spare_bytes(&mut self, disk: NodeId, bytes: u64) {
        self.spare_bytes.insert(disk, bytes);
    }

    pub(crate) fn spare_bytes(&self, disk: NodeId) -> u64 {
        self.spare_bytes.get(&disk).copied().unwrap_or(u64::MAX)
    }

    /// Returns the groups that are short of space, if they have changed.
    pub(crate) fn take_short(&mut self, leads: impl Fn(GroupId) -> bool) -> Option<BTreeSet<GroupId>> {
        let known = self.heard.keys().chain(self.own.keys()).copied();
        let short =
            known.filter(|group| self.of(*group, leads(*group)).is_some_and(|gossip| gossip.is_short)).collect();
        (self.short != short).then(|| {
            self.short = short;
            self.short.clone()
        })
    }
}

pub(crate) const REPEAT_EVERY: Nanos = Nanos::from_secs(1);
pub(crate) const GOSSIP_LIFE: Nanos = Nanos::from_millis(3_500);
