//! An idle group sleeps: it sends nothing and has no timer. This follows CockroachDB's quiescence, which tracks the
//! liveness of nodes separately from that of groups ([`crate::heartbeat`]).
//!
//! ```text
//!                 idle for `sleep_after` heartbeats: Sleep(term, last) to all that hold the whole log
//!   leader  awake ───────────────────────────────────────────────────────────────────────────────▶ asleep
//!           asleep ── proposal, read, request; a peer that campaigns, asks or knocks; a peer's node silent or back ──▶ awake
//!   follower awake ── Sleep(term, last), whole log here, all of it committed ──▶ asleep
//!           asleep ── its leader speaks, or campaigns; its leader's node silent or back; a read here ──▶ awake
//! ```
//! 1. Safety does not depend on sleep. It only stops the timer; state and promises are unchanged.
//! 2. A sleeping leader has no lease and confirms nothing: a read or proposal wakes it first. Once awake it has the
//!    shortest election timeout to hear a quorum, as a new leader has.
//! 3. A sleeping follower assumes that its leader is alive and does not vote. The embedder must report when the
//!    leader's node goes silent. The follower then counts that time towards its election timeout, so failover is as
//!    fast as in a group that is awake.
//! 4. A replica that sleeps alone is woken: a leader by a follower's campaign, a follower by the next heartbeat. That
//!    is the only cost of a lost `Sleep`.
//! 5. A peer that has been silent for the maximum election timeout does not keep the group awake. It catches up when
//!    its node is heard again, its link reconnects, or it campaigns or probes the leader.

use triune_storage::{Epoch, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::wire::RaftMsg;
use super::{Raft, Role};
use crate::parts::{AppendOutcome, has_bug};
use crate::parts::{Progress, RoundId};
use crate::{Effects, Input, Wake};

impl Raft {
    /// Puts an idle group to sleep instead of sending a heartbeat. Returns whether it did.
    pub(super) fn fall_asleep(&mut self, out: &mut Effects<RaftMsg>) -> bool {
        if self.cfg.sleep_after == 0 {
            return false;
        }
        let idle = self.is_idle();
        let last = self.log.last();
        let Some(lead) = self.lead.as_mut() else { return false };
        let active = std::mem::replace(&mut lead.active, false);
        lead.idle_beats = if idle && !active { lead.idle_beats + 1 } else { 0 };
        if lead.idle_beats < self.cfg.sleep_after {
            return false;
        }
        self.asleep = true;
        let whole = |(node, peer): (&NodeId, &Progress)| (peer.matched == last.index).then_some(*node);
        let notified: Vec<NodeId> = self.lead.iter().flat_map(|lead| &lead.peers).filter_map(whole).collect();
        for node in notified {
            self.send(node, Channel::Heartbeat, RaftMsg::Sleep { term: self.term, last }, IoSeq::NONE, out);
        }
        true
    }

    /// Whether nothing is in progress, and every peer that answers holds everything.
    fn is_idle(&self) -> bool {
        let Some(lead) = self.lead.as_ref() else { return false };
        let last = self.log.last().index;
        let rests = self.commit == last && self.apply.applied() == last && self.io.durable_last() == last;
        // Use the index acknowledged in this term. After a reconnect, nothing prompts the peer to repeat it.
        let settled = |peer: &Progress| {
            peer.matched == last || self.now.since(peer.heard_at.max(lead.awake_at)) >= self.cfg.election_max
        };
        // Ignore the grace period after waking, or the leader could sleep without a quorum.
        let recent = |peer: &Progress| self.now.since(peer.heard_at) < self.cfg.election_min;
        let heard = |node: NodeId| node == self.cfg.node || lead.peers.get(&node).is_some_and(recent);
        rests
            && self.config().is_commit_quorum(heard)
            && self.has_committed_in_term()
            && lead.change.is_none()
            && !self.config().is_joint()
            && self.reads.is_empty()
            && !self.transfer.is_under_way()
            && lead.peers.values().all(settled)
    }

    /// Follows the leader into sleep if this log is up to date.
    pub(super) fn on_sleep(&mut self, from: NodeId, term: Epoch, last: Position, out: &mut Effects<RaftMsg>) {
        let whole = self.hear_leader(from, term, last.index, out) && self.repair.is_none();
        if !whole || self.receiver.is_installing() || self.log.last() != last {
            return;
        }
        // The same end in the same term: the logs are equal, and the leader had committed all of it.
        self.commit_to(last.index, out);
        let busy = !self.reads.is_empty() || self.transfer.is_under_way();
        self.asleep = self.cfg.sleep_after > 0 && self.commit == last.index && !busy;
    }

    /// Wakes a sleeping replica if the input involves its peers.
    pub(super) fn wake_on_input(&mut self, input: &Input<RaftMsg>) {
        debug_assert!(self.asleep, "woke a replica that was not asleep");
        let leads = self.lead.is_some();
        let monitored = |node: &NodeId| match &self.lead {
            Some(lead) => lead.peers.contains_key(node),
            None => self.leader == Some(*node),
        };
        let wakes = match input {
            Input::Propose(_) | Input::Admin { .. } => leads,
            Input::Read(_) => true,
            Input::Message { .. } | Input::Link { .. } | Input::Wake(_) if leads && has_bug!(self.cfg, SleepDeaf) => {
                false
            }
            Input::Link { peer, up, .. } => (*up || !leads) && monitored(peer),
            Input::Wake(Wake::Silent(_)) if !leads && has_bug!(self.cfg, SleepThroughSilence) => false,
            Input::Wake(Wake::Silent(node) | Wake::Heard(node)) => monitored(node),
            // Answer any requester, including a former peer.
            Input::Message { msg: RaftMsg::ReadIndex { .. }, .. } => leads,
            Input::Message { from, msg, .. } => monitored(from) && self.ends_sleep(msg),
            _ => false,
        };
        if !wakes {
            return;
        }
        self.wake();
        if let (Input::Wake(Wake::Silent(_)), false) = (input, leads) {
            // The minimum timeout has already passed, so only the random part remains.
            self.shorten_election_timeout();
        }
    }

    /// Whether a message from its leader, or to a leader from its peer, ends the sleep.
    fn ends_sleep(&self, msg: &RaftMsg) -> bool {
        match msg {
            RaftMsg::PreVote { .. } | RaftMsg::Vote { .. } | RaftMsg::SuffixAsk { .. } => true,
            // Ignore late replies to messages sent before sleeping.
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

    /// A woken leader sends a heartbeat immediately. Other replicas restart their election timer.
    pub(super) fn wake(&mut self) {
        if !std::mem::replace(&mut self.asleep, false) {
            return;
        }
        match self.lead.as_mut() {
            Some(lead) => (lead.awake_at, lead.heartbeat_at, lead.idle_beats) = (self.now, self.now, 0),
            None => self.restart_election_timer(),
        }
    }

    /// Records activity, which postpones sleep.
    pub(super) fn note_active(&mut self) {
        if let Some(lead) = self.lead.as_mut() {
            lead.active = true;
        }
    }

    /// A learner cannot campaign, so it probes for a leader that may be asleep.
    pub(super) fn probe_leader(&self, to: NodeId, out: &mut Effects<RaftMsg>) {
        if self.cfg.sleep_after > 0 {
            let msg = RaftMsg::HeartbeatReply { term: self.term, round: RoundId::default(), silence: Nanos::ZERO };
            self.send(to, Channel::Heartbeat, msg, self.after_hard(), out);
        }
    }

    /// Probes every known voter.
    pub(super) fn probe_all_voters(&self, out: &mut Effects<RaftMsg>) {
        if self.config().learners.contains(&self.cfg.node) {
            let voters = self.config().members().into_iter().filter(|node| self.config().is_voter(*node));
            voters.filter(|node| *node != self.cfg.node).for_each(|node| self.probe_leader(node, out));
        }
    }

    pub(super) fn check_sleep(&self) {
        if self.asleep {
            assert!(matches!(self.role, Role::Leader | Role::Follower), "a candidate does not sleep");
            assert!(self.reads.is_empty(), "a sleeping replica has waiting requests");
            assert!(self.leader.is_some(), "a sleeping replica must know its leader");
            assert!(self.lease_end().is_none(), "a sleeping leader has no lease");
        }
    }
}
