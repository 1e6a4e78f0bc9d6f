//! Leader eviction: replaces a leader whose links are too bad to serve, but good enough to prevent an election.
//!
//! One heartbeat a second keeps the followers from voting, and a leadership transfer would have to cross the same bad
//! links. So the others act by themselves, and need no message from the leader:
//!
//! ```text
//! a peer's link keeps failing ─▶ suspect it ─ a quorum of a group does ─▶ drop its frames ─▶ one witness campaigns
//! ```
//! `health.rs` finds the peer, and carries the suspicion to the other members in its reports. The members that share a
//! suspicion are its witnesses.
//!
//! 1. Dropping a frame is always safe. Each replica keeps its promise to the old leader, so leases hold.
//! 2. Frames are dropped only while the witnesses are a quorum, so the group can continue without the suspect. One bad
//!    link evicts no leader.
//! 3. They are dropped only until the group has another leader. The suspect then follows as well as it can.
//! 4. A suspicion lasts a fixed time, which counts from its quorum if it has one. If the witnesses could not elect a
//!    leader, the next one waits as long again. They may need the suspect, for example to repair a log.
//! 5. A member suspects one peer at a time. Until that has a quorum, it yields to that of another peer that covers more
//!    groups. Otherwise a peer that has just stopped, and leads nothing, would shield a bad leader.
//! 6. The promises to the old leader take a whole election timeout, so no other step waits for a tick of `health`. A
//!    witness joins a suspicion when it learns of it, and the candidate retries at the rate of heartbeats.
//! 7. If a member has helped to evict two different leaders in a short time, it pauses. The whole network is probably
//!    bad, and then the links of every leader break most, because they carry the most frames.

use std::collections::BTreeSet;

use triune_consensus::{AdminOp, Input, Role, Wake};
use triune_transport::{GroupId, Nanos, NodeId};

use super::Replicator;
use super::handover::UNTRACKED;
use crate::machine::queues::{RoleState, Turn};

/// This member's assessment that the links of a peer are unreliable.
#[derive(Debug)]
pub(super) struct Suspicion {
    pub(super) peer: NodeId,
    since: Nanos,
    /// The groups that it leads, or that have had no other leader since then.
    groups: BTreeSet<GroupId>,
    /// Since when the witnesses have been a quorum of one of `groups`.
    quorum_since: Option<Nanos>,
    /// When the candidates try next. It is set while there is a quorum.
    pub(super) campaign_at: Option<Nanos>,
}

impl Suspicion {
    /// Handles a change of the group's leader (rule 3).
    pub(super) fn on_leader(&mut self, group: GroupId, leader: Option<NodeId>) {
        if leader.is_some_and(|leader| leader != self.peer) {
            self.groups.remove(&group);
        }
    }

    /// Whether `other`, which is about another peer, replaces this suspicion (rule 5).
    fn yields_to(&self, other: &Self) -> bool {
        self.quorum_since.is_none() && other.groups.len() > self.groups.len()
    }
}

/// When a replica last followed another into a newer epoch.
#[derive(Debug, Default)]
pub(super) struct LastVote(Option<Nanos>);

impl LastVote {
    /// Handles a change of the replica's role.
    pub(super) fn on_role(&mut self, now: Nanos, before: RoleState, after: RoleState) {
        if after.role == Role::Follower && after.epoch > before.epoch {
            self.0 = Some(now);
        }
    }

    /// Whether that candidate still has time to win. `unit` is the minimum election timeout.
    fn is_recent(&self, now: Nanos, unit: Nanos) -> bool {
        self.0.is_some_and(|at| now.since(at).0 < unit.0 / VOTE_GRACE_PARTS)
    }
}

impl Replicator {
    /// Begins or ends a suspicion, and looks for its quorum. It runs at each tick of `health`, and when a peer's
    /// suspicion changes. `voters` are those of group 0.
    pub(super) fn review_suspicion(&mut self, now: Nanos, voters: &BTreeSet<NodeId>) {
        let duration = Nanos(SUSPICION_UNITS * self.health.unit.0);
        let ended = self.health.suspicion.take_if(|it| now.since(it.quorum_since.unwrap_or(it.since)) >= duration);
        if ended.is_some_and(|it| it.quorum_since.is_some()) {
            self.health.no_suspicion_before = now.after(duration);
        }
        if now >= self.health.no_suspicion_before
            && let Some(new) = self.best_suspicion(now, voters)
        {
            self.adopt_suspicion(new);
        }

        let has_quorum = self.health.suspicion.as_ref().is_some_and(|suspicion| {
            suspicion.groups.iter().any(|group| self.suspecting_quorum(*group, suspicion.peer).is_some())
        });
        // The first campaign leaves time for the other witnesses to join, so that all pick the same candidate.
        let first_campaign_at = now.after(self.factory.config.heartbeat);
        let Some(suspicion) = &mut self.health.suspicion else { return };
        suspicion.quorum_since = has_quorum.then_some(suspicion.quorum_since.unwrap_or(now));
        suspicion.campaign_at = has_quorum.then_some(suspicion.campaign_at.unwrap_or(first_campaign_at));
        if has_quorum {
            let peer = suspicion.peer;
            self.note_eviction(now, peer);
        }
    }

    /// Rule 7.
    fn note_eviction(&mut self, now: Nanos, peer: NodeId) {
        let pause = Nanos(PAUSE_UNITS * self.health.unit.0);
        let previous = self.health.last_eviction.replace((peer, now));
        if previous.is_some_and(|(other, at)| other != peer && now.since(at).0 < 2 * pause.0) {
            tracing::debug!(%peer, "evicting a second leader in a short time; pausing further evictions");
            self.health.no_suspicion_before = now.after(pause);
        }
    }

    /// Drives the elections in the groups whose witnesses are a quorum, if that is due.
    pub(super) fn replace_suspect(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        let is_due = |suspicion: &&mut Suspicion| suspicion.campaign_at.is_some_and(|at| now >= at);
        let Some(suspicion) = self.health.suspicion.as_mut().filter(is_due) else { return };
        suspicion.campaign_at = Some(now.after(self.factory.config.heartbeat));
        let suspect = suspicion.peer;
        let groups = suspicion.groups.clone();
        // A member with a lowered priority first lets the timers of the others run.
        let defers = self.factory.config.priority < u8::MAX && now.since(suspicion.since) < self.health.unit;
        for group in groups {
            let Some(mut witnesses) = self.suspecting_quorum(group, suspect) else { continue };
            // A quiescent replica would not notice that frames are missing.
            self.input_about(turn, group, suspect, |peer| Input::Wake(Wake::Silent(peer)));
            // The random timers can take another election timeout, and can split the vote. So all witnesses pick the
            // same candidate, which differs from group to group.
            witnesses.retain(|disk| self.may_lead(*disk));
            let candidate = witnesses.get(group.0 as usize % witnesses.len().max(1));
            if candidate == Some(&self.node) && !defers && !self.has_just_voted(now, group) {
                self.input(turn, group, Input::Admin { id: UNTRACKED, op: AdminOp::Campaign });
            }
        }
    }

    /// Whether the group's replica must not get the frames of the member `from`.
    pub(super) fn is_evicted(&self, group: GroupId, from: NodeId) -> bool {
        let is_suspected =
            self.health.suspicion.as_ref().is_some_and(|it| it.peer == from && it.groups.contains(&group));
        is_suspected && self.suspecting_quorum(group, from).is_some()
    }

    /// Makes `new` this member's suspicion, unless it has one that stays (rule 5).
    fn adopt_suspicion(&mut self, new: Suspicion) {
        let peer = new.peer;
        match &mut self.health.suspicion {
            // The suspect may have won an election since, or have been given a group.
            Some(old) if old.peer == peer => {
                let led = self.slots.iter().filter(|(_, slot)| slot.role.leader == Some(peer));
                old.groups.extend(led.map(|(group, _)| *group));
            }
            Some(old) if !old.yields_to(&new) => {}
            suspicion => {
                tracing::debug!(%peer, "the link to this peer keeps failing; proposing to evict it as a leader");
                *suspicion = Some(new);
            }
        }
    }

    /// Whether the group's replica has just followed another candidate. A campaign would depose that one as it wins,
    /// and the next election would have to wait for the promises to it.
    fn has_just_voted(&self, now: Nanos, group: GroupId) -> bool {
        self.slots.get(&group).is_some_and(|slot| slot.last_vote.is_recent(now, self.health.unit))
    }

    /// The suspicion that would cover most groups. Among equals, it is that of the peer with the worst link.
    fn best_suspicion(&self, now: Nanos, voters: &BTreeSet<NodeId>) -> Option<Suspicion> {
        // A member that has been removed stops responding too, but it will lead nothing.
        let is_voter = |peer: &NodeId| self.slots.keys().any(|group| self.hosts_of(*group).contains(peer));
        let peers = self.health.unreliable_peers(now, voters).into_iter().filter(is_voter);
        peers.map(|peer| self.suspicion_of(now, peer)).max_by_key(|suspicion| suspicion.groups.len())
    }

    fn suspicion_of(&self, now: Nanos, peer: NodeId) -> Suspicion {
        let slots = self.slots.iter().filter(|(_, slot)| slot.role.leader.is_none_or(|leader| leader == peer));
        let groups = slots.map(|(group, _)| *group).collect();
        Suspicion { peer, since: now, groups, quorum_since: None, campaign_at: None }
    }

    /// The disks of the group's voters that suspect `suspect`. `None` unless they are a quorum (rule 2).
    fn suspecting_quorum(&self, group: GroupId, suspect: NodeId) -> Option<Vec<NodeId>> {
        let slot = self.slots.get(&group)?;
        let config = slot.replica.view().config;
        let witness = |voter: NodeId| slot.aliases.disk_of(voter).filter(|disk| self.health.suspects(*disk, suspect));
        let suspects = |voter: NodeId| witness(voter).is_some();
        let is_quorum = config.is_election_quorum(suspects) && config.is_commit_quorum(suspects);
        is_quorum.then(|| config.voters.iter().copied().filter_map(witness).collect())
    }
}

/// A suspicion lasts this many minimum election timeouts.
const SUSPICION_UNITS: u64 = 4;
/// The pause of rule 7, in minimum election timeouts. The two evictions must be within twice that time.
const PAUSE_UNITS: u64 = 5;
/// A candidate that has received this member's vote has one part in this many of the minimum election timeout to win.
const VOTE_GRACE_PARTS: u64 = 3;

#[cfg(test)]
mod tests {
    use triune_consensus::Epoch;

    use super::*;

    /// Whether a follower of epoch 1 holds back its campaign, `elapsed_ms` after it has taken `role` in `epoch`.
    fn holds_back(role: Role, epoch: u64, elapsed_ms: u64) -> bool {
        let before = RoleState { role: Role::Follower, epoch: Epoch(1), ..RoleState::default() };
        let after = RoleState { role, epoch: Epoch(epoch), ..before };
        let changed_at = Nanos::from_secs(5);
        let mut vote = LastVote::default();
        vote.on_role(changed_at, before, after);
        vote.is_recent(changed_at.after(Nanos::from_millis(elapsed_ms)), Nanos::from_secs(1))
    }

    #[test]
    fn only_a_vote_for_another_candidate_delays_a_campaign_and_only_briefly() {
        assert!(holds_back(Role::Follower, 2, 300));
        assert!(!holds_back(Role::Follower, 2, 400));
        assert!(!holds_back(Role::Follower, 1, 0));
        assert!(!holds_back(Role::Candidate, 2, 0));
    }
}
