//! Replaces a leader whose links are too bad to serve, but good enough to prevent an election.
//!
//! One heartbeat a second keeps the followers from voting, and a handover would have to cross the same bad links. So
//! the others act by themselves, and need no message from the leader:
//!
//! ```text
//! a peer's link keeps failing ─▶ accuse it ─ a quorum of a group does ─▶ drop its frames ─▶ one accuser campaigns
//! ```
//! `health.rs` finds the peer, and carries the *accusation* to the other members in its reports.
//!
//! 1. Dropping a frame is always safe. Each replica keeps its promise to the old leader, so leases hold.
//! 2. Frames are dropped only while the accusers are a quorum, so the group can go on without the accused. One bad link
//!    ousts nobody.
//! 3. They are dropped only until the group has another leader. The accused then follows as well as it can.
//! 4. An accusation ends after a fixed time. If the accusers could not elect a leader, the next one waits as long again.
//!    They may need the accused, for example to repair a log.
//! 5. A member accuses one peer at a time. Until that has a quorum, it yields to that of another peer that covers more
//!    groups. Otherwise a peer that has just stopped, and leads nothing, would shield a bad leader.
//!
//! A member is named by its *disk* ID. In a data group, its replica has another ID.

use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::{AdminOp, Epoch, Input, Role, Wake};
use triune_transport::{GroupId, Nanos, NodeId};

use super::Order;
use super::handover::UNTRACKED;
use crate::machine::queues::Turn;

/// This member's claim that the links of a peer are unreliable.
#[derive(Debug)]
pub(super) struct Accusation {
    pub(super) peer: NodeId,
    since: Nanos,
    /// The groups that have had no other leader since then.
    groups: BTreeSet<GroupId>,
    /// Since when the accusers have been a quorum of one of `groups`.
    quorum_since: Option<Nanos>,
    /// The epoch of each of `groups` at the last tick that found a quorum of accusers.
    epochs: BTreeMap<GroupId, Epoch>,
}

impl Accusation {
    /// Follows a change of the group's leader (rule 3).
    pub(super) fn on_leader(&mut self, group: GroupId, leader: Option<NodeId>) {
        if leader.is_some_and(|leader| leader != self.peer) {
            self.groups.remove(&group);
        }
    }

    /// Whether `other` replaces this accusation (rule 5).
    fn yields_to(&self, other: &Self) -> bool {
        self.quorum_since.is_none() && other.peer != self.peer && other.groups.len() > self.groups.len()
    }

    /// Records the epoch of the group's replica at this tick. Returns whether the replica has followed another
    /// candidate into that epoch since the last.
    fn note_epoch(&mut self, group: GroupId, role: Role, epoch: Epoch) -> bool {
        let previous = self.epochs.insert(group, epoch);
        role == Role::Follower && previous.is_some_and(|previous| previous < epoch)
    }
}

impl Order {
    /// Begins or ends an accusation, and drives the elections that follow from it. It runs at each tick of `health`.
    /// `voters` are those of group 0.
    pub(super) fn review_accusation(&mut self, turn: &mut Turn<'_>, voters: &BTreeSet<NodeId>) {
        let now = turn.now;
        let unit = self.health.unit;
        let duration = Nanos(ACCUSATION_UNITS * unit.0);
        let ended = self.health.accusation.take_if(|it| now.since(it.since) >= duration);
        let has_failed =
            ended.and_then(|it| it.quorum_since).is_some_and(|at| now.since(at).0 >= ELECTION_UNITS * unit.0);
        if has_failed {
            self.health.no_accusation_before = now.after(duration);
        }
        if now >= self.health.no_accusation_before
            && let Some(new) = self.best_accusation(now, voters)
            && self.health.accusation.as_ref().is_none_or(|old| old.yields_to(&new))
        {
            let peer = new.peer;
            tracing::debug!(%peer, "the link to this peer keeps failing; offering to replace it as a leader");
            self.health.accusation = Some(new);
        }
        let Some(accusation) = &self.health.accusation else { return };
        let accused = accusation.peer;
        // The promises to the old leader last this long. A leader that is simply dead has been replaced by then.
        let is_overdue = now.since(accusation.since) >= unit;
        let mut has_quorum = false;
        for group in accusation.groups.clone() {
            let Some(mut accusers) = self.accusing_quorum(group, accused) else { continue };
            has_quorum = true;
            // A sleeping replica would not notice that frames are missing.
            self.input_about(turn, group, accused, |peer| Input::Wake(Wake::Silent(peer)));
            // The random timers can take another election timeout, and can split the vote. So all accusers pick the
            // same candidate, which differs from group to group.
            accusers.retain(|disk| self.space.may_lead(*disk));
            let candidate = accusers.get(group.0 as usize % accusers.len().max(1));
            // A campaign just after a vote would depose that candidate as it wins, and the next election would have to
            // wait for the promises to it.
            let has_just_voted = self.note_epoch(group);
            if is_overdue && candidate == Some(&self.node) && !has_just_voted {
                self.input(turn, group, Input::Admin { id: UNTRACKED, op: AdminOp::Campaign });
            }
        }
        if let Some(accusation) = &mut self.health.accusation {
            accusation.quorum_since = has_quorum.then_some(accusation.quorum_since.unwrap_or(now));
        }
    }

    /// Whether the group's replica must not get the frames of the member `from`.
    pub(super) fn is_ousted(&self, group: GroupId, from: NodeId) -> bool {
        let is_accused =
            self.health.accusation.as_ref().is_some_and(|it| it.peer == from && it.groups.contains(&group));
        is_accused && self.accusing_quorum(group, from).is_some()
    }

    /// Calls [`Accusation::note_epoch`] with the state of the group's replica.
    fn note_epoch(&mut self, group: GroupId) -> bool {
        let Some(accusation) = &mut self.health.accusation else { return false };
        let Some(slot) = self.slots.get(&group) else { return false };
        let view = slot.replica.view();
        accusation.note_epoch(group, view.role, view.epoch)
    }

    /// The accusation that would cover most groups. Among equals, it is that of the peer with the worst link.
    fn best_accusation(&self, now: Nanos, voters: &BTreeSet<NodeId>) -> Option<Accusation> {
        // A member that has been removed falls silent too, but it will lead nothing.
        let is_voter = |peer: &NodeId| self.slots.keys().any(|group| self.hosts_of(*group).contains(peer));
        let peers = self.health.unreliable_peers(now, voters).into_iter().filter(is_voter);
        peers.map(|peer| self.accusation_of(now, peer)).max_by_key(|accusation| accusation.groups.len())
    }

    fn accusation_of(&self, now: Nanos, peer: NodeId) -> Accusation {
        let slots = self.slots.iter().filter(|(_, slot)| slot.role.leader.is_none_or(|leader| leader == peer));
        let groups = slots.map(|(group, _)| *group).collect();
        Accusation { peer, since: now, groups, quorum_since: None, epochs: BTreeMap::new() }
    }

    /// The disks of the group's voters that accuse `accused`. `None` unless they are a quorum (rule 2).
    fn accusing_quorum(&self, group: GroupId, accused: NodeId) -> Option<Vec<NodeId>> {
        let slot = self.slots.get(&group)?;
        let config = slot.replica.view().config;
        let accuser = |voter: NodeId| slot.aliases.disk_of(voter).filter(|disk| self.health.accuses(*disk, accused));
        let accuses = |voter: NodeId| accuser(voter).is_some();
        let is_quorum = config.is_election_quorum(accuses) && config.is_commit_quorum(accuses);
        is_quorum.then(|| config.voters.iter().copied().filter_map(accuser).collect())
    }
}

/// An accusation lasts this many minimum election timeouts.
const ACCUSATION_UNITS: u64 = 4;
/// A quorum of accusers that has elected nobody in this many minimum election timeouts has failed.
const ELECTION_UNITS: u64 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_vote_for_another_candidate_delays_a_campaign_and_only_for_one_tick() {
        let group = GroupId(1);
        let mut accusation = Accusation {
            peer: NodeId(1),
            since: Nanos::ZERO,
            groups: BTreeSet::from([group]),
            quorum_since: None,
            epochs: BTreeMap::new(),
        };
        assert!(!accusation.note_epoch(group, Role::Follower, Epoch(1)));
        assert!(accusation.note_epoch(group, Role::Follower, Epoch(2)));
        assert!(!accusation.note_epoch(group, Role::Follower, Epoch(2)));
        assert!(!accusation.note_epoch(group, Role::Candidate, Epoch(3)));
    }
}
