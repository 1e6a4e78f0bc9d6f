//! An idle group quiesces: it sends nothing and has no timer. This follows CockroachDB's quiescence, which tracks the
//! liveness of nodes separately from that of groups ([`crate::heartbeat`]).
//!
//! | replica | quiesces | wakes |
//! |--|--|--|
//! | leader | after `quiesce_after` idle heartbeats; it sends `Quiesce` to the peers that have the whole log | on a request; when a peer campaigns, requests entries or probes; when a peer's node goes silent or returns |
//! | follower | on `Quiesce`, if its log equals the leader's | on a read; on a message from its leader; when the leader's node goes silent or returns |
//!
//! 1. Safety does not depend on quiescence. It only stops the timer; state and promises are unchanged.
//! 2. A quiescent leader has no lease and confirms nothing: a read or proposal wakes it first. Once awake it has the
//!    shortest election timeout to hear from a quorum, as a new leader has.
//! 3. A quiescent follower assumes that its leader is alive and does not vote. The application must report when the
//!    leader's node goes silent. The follower then counts that time towards its election timeout, so failover is as
//!    fast as in a group that is awake.
//! 4. A replica that quiesces alone is woken: a leader by a follower's campaign, a follower by the next heartbeat. That
//!    is the only cost of a lost `Quiesce`.
//! 5. A peer that has been silent for the maximum election timeout does not keep the group awake. It catches up when
//!    its node is heard from again, its link reconnects, or it campaigns or probes the leader.
//!
//! A replica monitors the nodes that it depends on: a follower its leader, and a leader all peers. A probe is a
//! heartbeat reply with round zero, sent unsolicited to wake a quiescent leader.

use triune_storage::{Epoch, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::Raft;
use super::wire::RaftMsg;
use crate::parts::{AppendOutcome, Replicates, has_bug};
use crate::parts::{Progress, RoundId};
use crate::{Effects, Input, Wake};

impl Raft {
    /// Quiesces an idle group instead of sending a heartbeat. Returns whether it did.
    pub(super) fn try_quiesce(&mut self, out: &mut Effects<RaftMsg>) -> bool {
        if self.cfg.quiesce_after == 0 {
            return false;
        }

        let idle = self.is_idle();
        let last = self.log.last();
        let Some(lead) = self.lead.as_mut() else { return false };
        // Heartbeats come faster under a brief lease. Counting them would shorten the time until the group quiesces.
        let active = std::mem::replace(&mut lead.active, false) || lead.lease_demand.needs_brief(self.now);
        lead.idle_heartbeats = if idle && !active { lead.idle_heartbeats + 1 } else { 0 };
        if lead.idle_heartbeats < self.cfg.quiesce_after {
            return false;
        }

        self.quiescent = true;
        for (&node, peer) in self.lead.iter().flat_map(|lead| &lead.peers) {
            if peer.matched == last.index {
                self.send(node, Channel::Heartbeat, RaftMsg::Quiesce { term: self.term, last }, IoSeq::NONE, out);
            }
        }
        true
    }

    /// Whether nothing is in progress, and every peer that responds has the whole log.
    fn is_idle(&self) -> bool {
        let Some(lead) = self.lead.as_ref() else { return false };
        let last = self.log.last().index;
        let is_log_settled = self.commit == last && self.apply.applied() == last && self.io.durable_last() == last;
        // A peer needs nothing if it has the whole log or has gone silent (invariant 5). `matched` counts even if the
        // peer is being probed after a reconnect, because nothing prompts it to acknowledge again.
        let needs_nothing = |peer: &Progress| {
            peer.matched == last || self.now.since(peer.heard_at.max(lead.awake_at)) >= self.cfg.election_max
        };

        // The quorum must have really responded. If the time of waking counted as a response, as it does above, the
        // leader could quiesce again without one.
        let recent = |peer: &Progress| self.now.since(peer.heard_at) < self.cfg.election_min;
        let heard = |node: NodeId| node == self.cfg.node || lead.peers.get(&node).is_some_and(recent);
        is_log_settled
            && self.config().is_commit_quorum(heard)
            && self.has_committed_in_term()
            && lead.change.is_none()
            && !self.config().is_joint()
            && self.reads.is_empty()
            && self.batch_deadline().is_none()
            && !self.transfer.is_in_progress()
            && lead.peers.values().all(needs_nothing)
            && !lead.peers.values().any(Progress::has_lost_state)
    }

    /// Quiesces with the leader if this log is up to date.
    pub(super) fn on_quiesce(&mut self, from: NodeId, term: Epoch, last: Position, out: &mut Effects<RaftMsg>) {
        let is_following = self.accept_leader(from, term, last.index, out);
        if !is_following || self.repair.is_some() || self.receiver.is_installing() || self.log.last() != last {
            return;
        }
        // The same end in the same term: the logs are equal, and the leader had committed all of it.
        self.commit_to(last.index, out);
        let busy = !self.reads.is_empty() || self.transfer.is_in_progress() || self.apply.has_lost_state();
        self.quiescent = self.cfg.quiesce_after > 0 && self.commit == last.index && !busy;
    }

    /// Wakes a quiescent replica if the input involves its peers.
    pub(super) fn wake_on_input(&mut self, input: &Input<RaftMsg>) {
        debug_assert!(self.quiescent, "woke a replica that was not quiescent");
        let leads = self.lead.is_some();
        let monitored = |node: &NodeId| match &self.lead {
            Some(lead) => lead.peers.contains_key(node),
            None => self.leader == Some(*node),
        };
        let wakes = match input {
            Input::Propose(_) | Input::Admin { .. } | Input::Lease => leads,
            Input::Read(_) | Input::LeaseRead(_) => true,
            Input::Message { .. } | Input::Link { .. } | Input::Wake(_)
                if leads && has_bug!(self.cfg, QuiescentLeaderIgnoresPeers) =>
            {
                false
            }
            // A follower also wakes when its leader's link ends. A leader wakes only for a new link.
            Input::Link { peer, up, .. } => (*up || !leads) && monitored(peer),
            Input::CrashHint(peer) => !leads && monitored(peer),
            Input::Wake(Wake::Silent(_)) if !leads && has_bug!(self.cfg, QuiescentFollowerNeverWakes) => false,
            Input::Wake(Wake::Silent(node) | Wake::Heard(node)) => monitored(node),
            // Respond to any requester, including a former peer.
            Input::Message { msg: RaftMsg::ReadIndex { .. }, .. } => leads,
            Input::Message { from, msg, .. } => monitored(from) && self.ends_quiescence(msg),
            _ => false,
        };
        if !wakes {
            return;
        }

        self.wake();
        if !leads && matches!(input, Input::Wake(Wake::Silent(_))) {
            // The minimum timeout has already passed, so only the random part remains.
            self.shorten_election_timeout();
        }
    }

    /// Whether a message from a monitored peer wakes this replica.
    fn ends_quiescence(&self, msg: &RaftMsg) -> bool {
        match msg {
            RaftMsg::PreVote { .. } | RaftMsg::Vote { .. } | RaftMsg::SuffixRequest { .. } => true,
            // Late replies to messages from before quiescence are ignored. A leader wakes only for another term, a
            // probe (round zero) or a rejected append.
            RaftMsg::HeartbeatReply { term, round, .. } => {
                self.lead.is_some() && (*term != self.term || *round == RoundId::default())
            }
            RaftMsg::AppendReply { term, outcome } => {
                self.lead.is_some() && (*term != self.term || matches!(outcome, AppendOutcome::Rejected { .. }))
            }
            // Leader messages wake the replica in their handlers. The others do not wake it.
            _ => false,
        }
    }

    /// Wakes the replica if it is quiescent. A leader sends a heartbeat immediately, and other replicas restart their
    /// election timer.
    pub(super) fn wake(&mut self) {
        if !self.quiescent {
            return;
        }
        self.quiescent = false;
        match self.lead.as_mut() {
            Some(lead) => {
                lead.awake_at = self.now;
                lead.heartbeat_at = self.now;
                lead.idle_heartbeats = 0;
            }
            None => self.restart_election_timer(),
        }
    }

    /// Records activity, which postpones quiescence.
    pub(super) fn record_activity(&mut self) {
        if let Some(lead) = self.lead.as_mut() {
            lead.active = true;
        }
    }

    /// Sends a heartbeat reply without a round, which wakes `to` if it is a quiescent leader. A learner needs this,
    /// because it cannot wake the leader by campaigning.
    pub(super) fn probe_leader(&self, to: NodeId, out: &mut Effects<RaftMsg>) {
        if self.cfg.quiesce_after > 0 {
            let msg = RaftMsg::HeartbeatReply { term: self.term, round: RoundId::default(), vote_delay: Nanos::ZERO };
            self.send(to, Channel::Heartbeat, msg, self.after_hard_state(), out);
        }
    }

    /// Probes every voter, if this replica is a learner or has lost its state.
    pub(super) fn probe_all_voters(&self, out: &mut Effects<RaftMsg>) {
        if self.config().learners.contains(&self.cfg.node) || self.apply.has_lost_state() {
            let voters = self.config().members().into_iter().filter(|node| self.config().is_voter(*node));
            for node in voters.filter(|node| *node != self.cfg.node) {
                self.probe_leader(node, out);
            }
        }
    }
}
