//! Ballot leader election (Omni-Paxos 5) selects a quorum-connected replica. It ignores logs, because the winner adopts
//! the best log in its quorum.
//!
//! Each replica polls every voter for its ballot four times per minimum election timeout. A reply proves connectivity
//! in both directions and is valid for that timeout. After each round:
//!
//! | observation | action | paper |
//! |--|--|--|
//! | no quorum responds | it is not connected; a leader steps down | 5.2, `qc = false` |
//! | this replica, or a member of every quorum, hears from a leader | nothing | – (pre-vote) |
//! | a connected replica has a new highest ballot | wait for it, or campaign if it is this replica | `checkLeader` |
//! | none of these | pick a higher ballot, after a delay if the priority is low | `checkLeader` |
//!
//! The second row is an addition. In the paper, one broken link to the leader causes an election. Here a replica picks
//! a new ballot only if a quorum hears from no leader, so the promise that makes leases safe also keeps leadership
//! stable. A leader that loses its quorum steps down. If a replica has promised a higher ballot anyway, the leader
//! outbids it.
//!
//! The paper puts priorities in the ballot. Here [`crate::Config::priority`] only decides which replica campaigns
//! first, so an established low-priority leader is not replaced.
//!
//! 1. (P7) Only a quorum-connected replica campaigns. A leader that loses its quorum steps down.
//! 2. For the minimum election timeout after hearing from a leader, a replica does not pick or promise another ballot,
//!    unless that leader requests it. A crash hint shortens this time to what the replica has promised for that
//!    leader's lease (see `parts::failover`). An extra poll at each of its turns then serves as the pre-vote.
//!
//! A replica is quorum-connected while a quorum responds to its polls.
//!
//! # Transfer
//! Leadership transfer, as in Raft (thesis 3.10): stop proposing, update the target and ask it to campaign, all within
//! a deadline. The Paxos papers use priorities instead.
//!
//! 1. After sending `Lead`, the leader serves no lease reads in its ballot. That message lets acceptors vote early, and
//!    may arrive after the transfer has timed out.
//! 2. At the deadline the transfer ends and proposals resume.
//! 3. The target's `Prepare` names the ballot of the leader that asked. It lifts no promise made to a later leader.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::{Epoch, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

use super::{Paxos, ballot, prepare::Campaign, wire::PaxosMsg};
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::{Replicates, RoundId, explain};
use crate::{AdminError, AdminId, Effects, Role};

/// The number of election rounds in the minimum election timeout.
const ROUNDS_PER_TIMEOUT: u64 = 4;

/// The state of ballot leader election.
#[derive(Clone, Debug)]
pub(super) struct Connectivity {
    /// The highest ballot that this replica has picked. Invariant (P2): never decreases; zero (none yet) after a
    /// restart.
    ballot: Epoch,
    /// Whether a quorum responded within the election timeout.
    connected: bool,
    /// The highest known ballot of a candidate.
    candidate_ballot: Epoch,
    /// When `candidate_ballot` was first seen.
    candidate_seen_at: Nanos,
    /// Since when a quorum has had no leader. Used only for the priority delay: the time for which a replica with a low
    /// priority lets others campaign first.
    vacant_since: Option<Nanos>,
    /// The number of the current election round.
    round: u64,
    /// The last reply of each voter.
    heard: BTreeMap<NodeId, LastReply>,
    /// The peers that are known to have the active configuration. A non-voter without a leader keeps announcing it to
    /// the other voters (see `migration`).
    knows: BTreeSet<NodeId>,
    /// When the next round begins.
    at: Nanos,
}

/// A voter's last `BeatReply`, and when it arrived.
#[derive(Clone, Copy, Debug)]
struct LastReply {
    at: Nanos,
    ballot: Epoch,
    connected: bool,
    led: bool,
}

impl Connectivity {
    pub(super) const fn new(promised: Epoch) -> Self {
        Self {
            ballot: Epoch::ZERO,
            connected: false,
            candidate_ballot: promised,
            candidate_seen_at: Nanos::ZERO,
            vacant_since: None,
            round: 0,
            heard: BTreeMap::new(),
            knows: BTreeSet::new(),
            at: Nanos::ZERO,
        }
    }

    pub(super) const fn at(&self) -> Nanos {
        self.at
    }

    pub(super) const fn ballot(&self) -> Epoch {
        self.ballot
    }

    pub(super) const fn is_connected(&self) -> bool {
        self.connected
    }

    /// Records a candidate's ballot, which then gets time to win.
    pub(super) fn record_candidate(&mut self, ballot: Epoch, now: Nanos) {
        if ballot > self.candidate_ballot {
            self.candidate_ballot = ballot;
            self.candidate_seen_at = now;
        }
    }

    /// Restarts the priority delay, because there is a leader or a candidate that will retry.
    pub(super) const fn restart_priority_delay(&mut self) {
        self.vacant_since = None;
    }

    pub(super) fn knows_config(&self, node: NodeId) -> bool {
        self.knows.contains(&node)
    }

    pub(super) fn record_knows_config(&mut self, node: NodeId) {
        self.knows.insert(node);
    }

    /// Forgets which peers know the configuration, because a new one has begun.
    pub(super) fn clear_config_acks(&mut self) {
        self.knows.clear();
    }

    fn answered(&self, node: NodeId, now: Nanos, timeout: Nanos) -> Option<&LastReply> {
        self.heard.get(&node).filter(|heard| now.since(heard.at) < timeout)
    }

    /// Whether a voter responded within `timeout`.
    pub(super) fn is_reachable(&self, node: NodeId, now: Nanos, timeout: Nanos) -> bool {
        self.answered(node, now, timeout).is_some()
    }

    #[cfg(feature = "check")]
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { ballot, connected, candidate_ballot, candidate_seen_at, vacant_since, round, heard, knows, at: _ } =
            self;
        hash.nodes(knows);
        hash.epoch(*ballot);
        hash.flag(*connected);
        hash.epoch(*candidate_ballot);
        hash.age(*candidate_seen_at);
        hash.option(*vacant_since, StateHash::age);
        hash.number(*round);
        hash.by_node(heard, |hash, LastReply { at, ballot, connected, led }| {
            hash.age(*at);
            hash.epoch(*ballot);
            hash.flag(*connected);
            hash.flag(*led);
        });
    }
}

impl Paxos {
    /// The length of an election round.
    fn round_length(&self) -> Nanos {
        Nanos(self.cfg.election_min.0 / ROUNDS_PER_TIMEOUT).max(self.cfg.heartbeat)
    }

    /// Schedules the first round, immediately for a sole voter.
    pub(super) fn start_election_rounds(&mut self) {
        // Even a sole voter keeps the promise that it made to its last leader before the restart.
        let is_alone = self.is_quorum(|node| node == self.cfg.node);
        self.connectivity.at = if is_alone {
            self.now.max(self.failover.no_vote_until(&self.cfg))
        } else {
            self.now.after(self.round_length())
        };
    }

    /// Whether this replica is a voter with an intact log and state.
    pub(super) fn may_campaign(&self) -> bool {
        let is_intact = !self.amnesia && self.repair.is_none() && !self.apply.has_lost_state();
        self.config().voters.contains(&self.cfg.node) && is_intact && !self.receiver.is_installing()
    }

    /// Whether the nodes that satisfy `has` are a quorum for both phases. With fewer, a leader could be elected but
    /// decide nothing.
    fn is_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.config().is_election_quorum(&has) && self.config().is_commit_quorum(&has)
    }

    /// Whether a recent message from a leader prevents voting for another.
    pub(super) fn has_active_leader(&self) -> bool {
        self.role == Role::Leader || self.now < self.failover.no_vote_until(&self.cfg)
    }

    /// Ends an election round: acts on its replies, then polls the voters again.
    pub(super) fn on_election_round(&mut self, out: &mut Effects<PaxosMsg>) {
        self.connectivity.at = self.now.after(self.round_length());
        self.check_leader(out);
        assert!(
            self.connectivity.connected || self.role == Role::Follower,
            "P7: a leader or candidate is not quorum-connected"
        );
        self.announce_stop_sign(out);
        self.connectivity.round += 1;
        self.poll_voters(out);
    }

    /// Asks the other voters for their ballots, and whether they hear from a leader.
    pub(super) fn poll_voters(&self, out: &mut Effects<PaxosMsg>) {
        let round = RoundId { boot: self.cfg.boot, count: self.connectivity.round };
        if self.config().voters.contains(&self.cfg.node) {
            for &node in self.config().voters.iter().filter(|node| **node != self.cfg.node) {
                self.send(node, Channel::Heartbeat, PaxosMsg::BeatRequest { round }, IoSeq::NONE, out);
            }
        }
    }

    pub(super) fn on_beat_request(&self, from: NodeId, round: RoundId, out: &mut Effects<PaxosMsg>) {
        let ballot = self.connectivity.ballot;
        let led = self.has_active_leader();
        let connected = self.connectivity.connected && self.may_campaign();
        let msg = PaxosMsg::BeatReply { round, ballot, connected, led };
        self.send(from, Channel::Heartbeat, msg, IoSeq::NONE, out);
    }

    pub(super) fn on_beat_reply(&mut self, from: NodeId, round: RoundId, ballot: Epoch, connected: bool, led: bool) {
        // Ignore replies to old rounds.
        let recent = round.boot == self.cfg.boot && round.count + ROUNDS_PER_TIMEOUT > self.connectivity.round;
        if recent && self.config().is_voter(from) {
            self.connectivity.heard.insert(from, LastReply { at: self.now, ballot, connected, led });
        }
    }

    /// The paper's `checkLeader`: acts on the recent replies.
    fn check_leader(&mut self, out: &mut Effects<PaxosMsg>) {
        let me = self.cfg.node;
        let now = self.now;
        let timeout = self.cfg.election_min;
        let answered = |node: NodeId| self.connectivity.answered(node, now, timeout);
        let connected = self.may_campaign() && self.is_quorum(|node| node == me || answered(node).is_some());
        self.connectivity.connected = connected;
        if !connected {
            self.log_disconnected();
            self.lose_quorum(out);
            return;
        }
        match self.role {
            Role::Leader => {}
            Role::Candidate => self.resend_prepare(out),
            _ => self.elect(out),
        }
    }

    fn log_disconnected(&self) {
        // A learner is never quorum-connected. That matters only while it has no leader.
        if !tracing::enabled!(tracing::Level::DEBUG) || (self.role == Role::Follower && self.has_active_leader()) {
            return;
        }
        let silent = explain::voters(self.config(), |node| node != self.cfg.node && !self.is_reachable(node));
        if !self.may_campaign() {
            tracing::debug!(reason = self.log_problem().unwrap_or(explain::NOT_A_VOTER), "not campaigning");
        } else if self.role == Role::Follower {
            tracing::debug!(?silent, "no quorum: too few voters responded to start a campaign");
        } else {
            tracing::debug!(?silent, "stepping down: no quorum responded within the election timeout");
        }
    }

    pub(super) fn log_problem(&self) -> Option<&'static str> {
        explain::log_problem(self.amnesia, self.repair.is_some())
            .or(explain::state_problem(&self.receiver, &self.apply))
    }

    /// Steps down, or forgets a silent leader, after losing the quorum.
    pub(super) fn lose_quorum(&mut self, out: &mut Effects<PaxosMsg>) {
        self.connectivity.restart_priority_delay();
        if self.role != Role::Follower {
            self.become_follower(self.promised, None, out);
        } else if !self.has_active_leader() {
            self.leader = None;
        }
    }

    /// Runs on a quorum-connected follower after each round: waits, picks a higher ballot, or campaigns. The table at
    /// the top of this file lists the cases.
    fn elect(&mut self, out: &mut Effects<PaxosMsg>) {
        let me = self.cfg.node;
        let now = self.now;
        let timeout = self.cfg.election_min;
        if self.has_active_leader() {
            self.connectivity.restart_priority_delay();
            return;
        }

        self.leader = None;
        let answered = |node: NodeId| self.connectivity.answered(node, now, timeout);
        let is_leaderless = |node| node == me || answered(node).is_some_and(|heard| !heard.led);
        if !self.config().is_election_quorum(is_leaderless) {
            tracing::debug!(
                voters = ?explain::voters(self.config(), |node| answered(node).is_some_and(|heard| heard.led)),
                reason = "other voters heard from a leader, or restarted, within the election timeout",
                "not campaigning"
            );
            self.connectivity.restart_priority_delay();
            return;
        }

        let voters = self.config().voters.iter().filter_map(|node| answered(*node));
        let others = voters.filter(|heard| heard.connected).map(|heard| heard.ballot).max();
        let best = others.unwrap_or_default().max(self.connectivity.ballot);
        // Every voter reports the ballot that it has picked. One that is higher than all seen so far may campaign.
        if best > self.connectivity.candidate_ballot.max(self.promised) {
            let own = best == self.connectivity.ballot;
            // The priority delay also applies to a ballot left from a lost election.
            if own && self.defers_to_priority() {
                return;
            }
            tracing::debug!(ballot = ?best, own, "the highest quorum-connected ballot may campaign");
            self.connectivity.record_candidate(best, now);
            if own {
                self.become_candidate(Campaign::Election, out);
            }
            return;
        }

        // The highest known ballot has not produced a leader. It gets half a timeout before it is outbid.
        let is_overdue = now.since(self.connectivity.candidate_seen_at) >= Nanos(timeout.0 / 2);
        if !is_overdue || self.defers_to_priority() {
            return;
        }

        if ballot::config_of(self.connectivity.candidate_ballot) > self.config_number() {
            // The highest ballot is from a configuration unknown here. Its candidate has not sent us that
            // configuration, and may have lost it. Forget the ballot, or `pick_ballot` could never exceed it.
            self.connectivity.candidate_ballot = self.promised;
        }

        let has_ballot = self.pick_ballot();
        // A sole voter need not wait for other ballots.
        if has_ballot && self.config().is_election_quorum(|node| node == me) {
            self.become_candidate(Campaign::Election, out);
        }
    }

    /// Handles [`AdminOp::Campaign`](crate::AdminOp::Campaign). It saves the rounds that compare the ballots.
    pub(super) fn campaign_early(&mut self, out: &mut Effects<PaxosMsg>) {
        if self.role == Role::Candidate {
            // An acceptor that still heard from the old leader has ignored the request, and may be free by now.
            self.request_promises(out);
        }
        if self.role != Role::Follower
            || self.has_active_leader()
            || !self.connectivity.connected
            || !self.may_campaign()
        {
            return;
        }
        let has_ballot = self.pick_ballot();
        if has_ballot {
            self.become_candidate(Campaign::Election, out);
        }
    }

    pub(super) fn on_crash_hint(&mut self, peer: NodeId) {
        if self.role == Role::Follower && self.leader == Some(peer) {
            self.failover.on_crash_hint(peer, self.promised, self.now, &self.configs.at(self.decided).1, &self.cfg);
        }
    }

    /// Campaigns after a crash hint, once a quorum has responded in this replica's turn that it hears from no leader.
    /// Without that check, one false hint would force a working leader into a new ballot.
    pub(super) fn campaign_if_leaderless(&mut self, out: &mut Effects<PaxosMsg>) {
        let Some(turn_at) = self.failover.last_turn(self.promised) else { return };
        let has_no_leader = |reply: &LastReply| reply.at >= turn_at && !reply.led;
        if self.is_quorum(|node| node == self.cfg.node || self.connectivity.heard.get(&node).is_some_and(has_no_leader))
        {
            self.campaign_early(out);
        }
    }

    /// Whether this replica still waits for those with a higher priority. The first call starts the delay.
    fn defers_to_priority(&mut self) -> bool {
        let priority_delay = self.cfg.priority_delay();
        if priority_delay == Nanos::ZERO {
            return false;
        }
        let vacant_since = *self.connectivity.vacant_since.get_or_insert(self.now);
        self.now.since(vacant_since) < priority_delay
    }

    /// Picks a ballot above all known ones. Returns false if there is none, for example because this replica is not a
    /// voter.
    pub(super) fn pick_ballot(&mut self) -> bool {
        let above = self.promised.max(self.connectivity.candidate_ballot).max(self.connectivity.ballot);
        match ballot::next(self.config(), self.config_number(), self.cfg.node, above) {
            Some(ballot) => {
                tracing::debug!(?ballot, "new ballot chosen");
                self.connectivity.ballot = ballot;
                true
            }
            None => false,
        }
    }
}

// Transfer.
impl Paxos {
    pub(super) fn on_transfer(&mut self, id: AdminId, to: Option<NodeId>, out: &mut Effects<PaxosMsg>) {
        let target = match self.role {
            Role::Leader if to.is_some_and(|node| self.has_peer_lost_state(node)) => {
                Err(AdminError::Invalid("the target is waiting for a snapshot"))
            }
            Role::Leader => self.transfer.target(to.or_else(|| self.best_follower()), self.config()),
            _ => Err(AdminError::NotLeader { leader: self.leader }),
        };
        let has_begun = self.transfer.begin(id, target, &self.cfg, self.now, out);
        if has_begun {
            self.drive_transfer(out);
        }
    }

    /// The recently active voter with the longest matched log that can lead.
    pub(super) fn best_follower(&self) -> Option<NodeId> {
        let lead = self.lead.as_ref()?;
        let voters = lead.peers.iter().filter(|(node, peer)| {
            self.config().voters.contains(node) && self.now.since(peer.heard_at) < self.cfg.election_min
        });
        let voters = voters.filter(|(_, peer)| !peer.has_lost_state());
        voters.max_by_key(|(node, peer)| (peer.matched, **node)).map(|(node, _)| *node)
    }

    /// Asks the target of a transfer to campaign, as soon as it has the whole log.
    pub(super) fn drive_transfer(&mut self, out: &mut Effects<PaxosMsg>) {
        let (Some(lead), Some(target)) = (self.lead.as_mut(), self.transfer.unnotified_target()) else {
            return;
        };
        if lead.peers.get(&target).is_some_and(|peer| peer.matched == self.log.last().index) {
            self.transfer.mark_notified();
            lead.lease_void = true;
            let ballot = self.promised;
            self.send(target, Channel::Vote, PaxosMsg::Lead { ballot }, self.after_hard_state(), out);
        }
    }

    /// Campaigns immediately because the leader of `ballot` has requested it, unless a higher ballot was promised
    /// since.
    pub(super) fn on_lead(&mut self, ballot: Epoch, out: &mut Effects<PaxosMsg>) {
        if self.role != Role::Follower || self.promised > ballot || !self.may_campaign() {
            return;
        }
        let has_ballot = self.pick_ballot();
        if has_ballot {
            self.become_candidate(Campaign::Transfer(ballot), out);
        }
    }
}
