//! The Zab side of linearizable reads (`parts::reads`). A ping round proves that no other leader exists.
//!
//! ZooKeeper's `sync` only flushes the channel from the leader, without confirming leadership. Here `Sync` returns an
//! index that a ping round has confirmed.
//!
//! 1. Only an established leader answers: it knows what is committed.
//! 2. A follower answers a ping only if it has promised no later epoch. If a quorum answers a round sent after a read
//!    arrived, no later leader committed anything before that read.
//! 3. The lease: after a round, a follower does not campaign or promise another leader for the time in its reply. That
//!    commitment is durable before the reply is sent.

use triune_storage::Index;
use triune_transport::{Channel, Nanos, NodeId};

use super::{Zab, wire::ZabMsg};
use crate::parts::{ReadAction, ReadMsg, ReadRole, by_own_clock, has_bug, lease_until};
use crate::{Effects, ReadId, ReadMode, Role, RoundId};

impl ReadMsg for ZabMsg {
    fn answer(ctx: RoundId, index: Index) -> Self {
        Self::SyncReply { ctx, index }
    }
}

impl Zab {
    pub(super) fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Effects<ZabMsg>) {
        self.reads.take(ids, self.now, out);
        self.drive_reads(out);
    }

    /// Starts a heartbeat round (leader) or a read-index request (follower) for waiting reads.
    pub(super) fn drive_reads(&mut self, out: &mut Effects<ZabMsg>) {
        if self.reads.is_empty() {
            return;
        }
        let question = self.reads.drive(self.read_role(), self.now, has_bug!(self.cfg, ReadIdReused), out);
        self.ask(question, out);
    }

    fn ask(&mut self, question: Option<ReadAction>, out: &mut Effects<ZabMsg>) {
        match question {
            Some(ReadAction::Round(count)) => self.send_pings(count, out),
            Some(ReadAction::Ask(leader, ctx)) => {
                self.send(leader, Channel::Heartbeat, ZabMsg::Sync { ctx }, self.after_hard(), out);
            }
            None => {}
        }
    }

    fn read_role(&self) -> ReadRole {
        match (self.role, self.leader()) {
            (Role::Leader, _) => ReadRole::Leader { commit: self.commit, at_once: self.may_read_at_once() },
            (Role::Follower, Some(leader)) => ReadRole::Follower(leader),
            _ => ReadRole::Nobody,
        }
    }

    /// Whether no round is needed: the only voter, or a leader within its lease.
    fn may_read_at_once(&self) -> bool {
        let alone = self.configs_in_question().all(|(_, config)| config.is_read_quorum(|node| node == self.cfg.node));
        let leased = self.cfg.read == ReadMode::Lease && self.lease_end().is_some_and(|until| self.now < until);
        alone || leased
    }

    /// Until when, by this leader's clock, no other leader can have been elected.
    pub(super) fn lease_end(&self) -> Option<Nanos> {
        let leads = self.role == Role::Leader;
        let lead = self.lead.as_ref().filter(|lead| leads && !lead.lease_void)?;
        let own = self.now.after(by_own_clock(self.cfg.election_min, &self.cfg));
        let until = |node: NodeId| {
            let peer = lead.peers.get(&node);
            if node == self.cfg.node { own } else { peer.map_or(Nanos::ZERO, |peer| peer.progress.silent_until) }
        };
        // A change that is in progress may elect by either configuration.
        let leases = self.configs_in_question().map(|(_, config)| lease_until(config, until));
        leases.min().flatten()
    }

    pub(super) fn on_sync(&mut self, from: NodeId, ctx: RoundId, out: &mut Effects<ZabMsg>) {
        if self.role == Role::Leader {
            self.reads.take_question(from, ctx, self.now);
            self.drive_reads(out);
        }
    }

    pub(super) fn on_sync_reply(&mut self, from: NodeId, ctx: RoundId, index: Index, out: &mut Effects<ZabMsg>) {
        if self.role == Role::Follower && self.leader() == Some(from) && self.reads.on_answer(ctx, index, out) {
            self.drive_reads(out);
        }
    }

    /// Confirms the waiting reads if a quorum has answered their round.
    pub(super) fn confirm_reads(&mut self, out: &mut Effects<ZabMsg>) {
        let (Some(lead), Some(round)) = (self.lead.as_ref(), self.reads.round()) else {
            return;
        };
        if self.role != Role::Leader {
            return;
        }
        let answered = |node: NodeId| {
            node == self.cfg.node || lead.peers.get(&node).is_some_and(|peer| peer.progress.round >= round)
        };
        if self.configs_in_question().all(|(_, config)| config.is_read_quorum(answered)) {
            self.reads.confirm(out);
            self.drive_reads(out);
        }
    }

    pub(super) fn adopt_reads(&mut self) {
        self.reads.adopt();
    }

    /// Fails reads after an election timeout, and retransmits a follower's request.
    pub(super) fn expire_reads(&mut self, out: &mut Effects<ZabMsg>) {
        self.reads.expire(self.now, self.cfg.election_max, out);
        if let ReadRole::Follower(leader) = self.read_role() {
            let question = self.reads.repeat(leader, self.now, &self.cfg, has_bug!(self.cfg, ReadIdReused));
            self.ask(question, out);
        }
        self.drive_reads(out);
    }

    /// When a follower retransmits its read-index request.
    pub(super) fn question_deadline(&self) -> Option<Nanos> {
        match self.read_role() {
            ReadRole::Follower(_) => self.reads.question_deadline(&self.cfg),
            _ => None,
        }
    }
}
