//! Linearizable reads: what Paxos adds to `parts::reads`.
//!
//! A leader confirms reads only after its whole adopted log is decided. A heartbeat round checks that a quorum has not
//! promised a higher ballot, so no other leader had decided anything when the round was sent. The lease is the time
//! after a round during which acceptors refuse other candidates.

use triune_storage::Index;
use triune_transport::{Channel, Nanos, NodeId};

use super::{Paxos, wire::PaxosMsg};
use crate::parts::{ReadAction, ReadMsg, ReadRole, RoundId, by_own_clock, has_bug, lease_until};
use crate::{Effect, Effects, ReadId, ReadMode, Role};

impl ReadMsg for PaxosMsg {
    fn answer(ctx: RoundId, index: Index) -> Self {
        Self::ReadIndexReply { ctx, index }
    }
}

impl Paxos {
    pub(super) fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Effects<PaxosMsg>) {
        if self.role == Role::Leader && self.may_read_at_once() {
            let index = self.decided;
            ids.into_iter().for_each(|id| out.push(Effect::Read { id, outcome: Ok(index) }));
            return;
        }
        self.reads.take(ids, self.now, out);
        self.drive_reads(out);
    }

    /// Whether reads need no round: this leader knows all decisions, and is the sole voter or holds a lease.
    fn may_read_at_once(&self) -> bool {
        let alone = self.config().is_read_quorum(|node| node == self.cfg.node);
        let leased = self.cfg.read == ReadMode::Lease && self.lease_end().is_some_and(|until| self.now < until);
        self.is_ready() && (alone || leased)
    }

    /// Until when, by this leader's clock, no other ballot can have been promised by a quorum.
    pub(super) fn lease_end(&self) -> Option<Nanos> {
        let lead = self.lead.as_ref().filter(|lead| !lead.lease_void)?;
        let me = self.cfg.node;
        let own = self.now.after(by_own_clock(self.cfg.election_min, &self.cfg));
        lease_until(self.config(), |node| {
            if node == me { own } else { lead.peers.get(&node).map_or(Nanos::ZERO, |peer| peer.silent_until) }
        })
    }

    fn read_role(&self) -> ReadRole {
        match (self.role, self.leader) {
            (Role::Leader, _) if self.is_ready() => {
                ReadRole::Leader { commit: self.decided, at_once: self.may_read_at_once() }
            }
            (Role::Follower, Some(leader)) => ReadRole::Follower(leader),
            _ => ReadRole::Nobody,
        }
    }

    /// Starts a heartbeat round (leader) or a read-index request (follower) for waiting reads.
    pub(super) fn drive_reads(&mut self, out: &mut Effects<PaxosMsg>) {
        if self.reads.is_empty() {
            return;
        }
        let question = self.reads.drive(self.read_role(), self.now, has_bug!(self.cfg, PaxosReadIdReused), out);
        self.put_question(question, out);
    }

    fn put_question(&mut self, question: Option<ReadAction>, out: &mut Effects<PaxosMsg>) {
        match question {
            Some(ReadAction::Round(count)) => self.send_heartbeats(count, out),
            Some(ReadAction::Ask(leader, ctx)) => {
                self.send(leader, Channel::Heartbeat, PaxosMsg::ReadIndex { ctx }, self.after_hard(), out);
            }
            None => {}
        }
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, ctx: RoundId, out: &mut Effects<PaxosMsg>) {
        if self.role == Role::Leader {
            self.reads.take_question(from, ctx, self.now);
            self.drive_reads(out);
        }
    }

    pub(super) fn on_read_index_reply(
        &mut self,
        from: NodeId,
        ctx: RoundId,
        index: Index,
        out: &mut Effects<PaxosMsg>,
    ) {
        if self.role != Role::Leader && self.leader == Some(from) && self.reads.on_answer(ctx, index, out) {
            self.drive_reads(out);
        }
    }

    /// Confirms the waiting reads if a quorum has answered their round.
    pub(super) fn confirm_reads(&mut self, out: &mut Effects<PaxosMsg>) {
        let (Some(lead), Some(round)) = (self.lead.as_ref(), self.reads.round()) else {
            return;
        };
        let me = self.cfg.node;
        let answered = |node: NodeId| node == me || lead.peers.get(&node).is_some_and(|peer| peer.round >= round);
        if self.config().is_read_quorum(answered) {
            self.reads.confirm(out);
            self.drive_reads(out);
        }
    }

    /// Redirects local reads to a new leader. Followers repeat their own requests.
    pub(super) fn reroute_reads(&mut self, out: &mut Effects<PaxosMsg>) {
        self.reads.reroute();
        self.drive_reads(out);
    }

    /// Fails reads after an election timeout, and retransmits a follower's request.
    pub(super) fn expire_reads(&mut self, out: &mut Effects<PaxosMsg>) {
        self.reads.expire(self.now, self.cfg.election_max, out);
        if let Some(leader) = self.leader.filter(|_| self.role == Role::Follower) {
            let question = self.reads.repeat(leader, self.now, &self.cfg, has_bug!(self.cfg, PaxosReadIdReused));
            self.put_question(question, out);
        }
        self.drive_reads(out);
    }

    /// When a follower retransmits its read-index request.
    pub(super) fn question_deadline(&self) -> Option<Nanos> {
        let asks = self.role == Role::Follower && self.leader.is_some();
        self.reads.question_deadline(&self.cfg).filter(|_| asks)
    }
}
