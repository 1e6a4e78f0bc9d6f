//! The Zab side of linearizable reads (`parts::reads`). A ping round proves that no other leader exists.
//!
//! ZooKeeper's `sync` only flushes the channel from the leader, without confirming leadership. Here `Sync` returns an
//! index that a ping round has confirmed.
//!
//! 1. Only an established leader responds: it knows what is committed.
//! 2. A follower responds to a ping only if it has promised no later epoch. If a quorum responds to a round sent after
//!    a read arrived, no later leader committed anything before that read.
//! 3. The lease: after a round, a follower does not campaign or promise another leader for the time in its reply. That
//!    commitment is durable before the reply is sent.

use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use super::{Zab, wire::ZabMsg};
use crate::parts::{Audience, ReadMsg, ReadRole, Reads, SendContext, ServesReads, lease_until};
use crate::{Effects, ReadId, ReadMode, Role, RoundId};

impl ReadMsg for ZabMsg {
    fn request(epoch: Epoch, ctx: RoundId) -> Self {
        Self::Sync { epoch, ctx }
    }

    fn response(ctx: RoundId, index: Index) -> Self {
        Self::SyncReply { ctx, index }
    }
}

impl ServesReads for Zab {
    fn reads_mut(&mut self) -> (&mut Reads, SendContext<'_>) {
        let after = self.after_hard_state();
        (&mut self.reads, SendContext { cfg: &self.cfg, now: self.now, epoch: self.accepted, after })
    }

    fn read_role(&self) -> ReadRole {
        match (self.role, self.leader()) {
            (Role::Leader, _) => ReadRole::Leader { commit: self.commit, is_immediate: self.may_read_immediately() },
            (Role::Follower, Some(leader)) if !self.amnesia => ReadRole::Follower(leader),
            _ => ReadRole::NoLeader,
        }
    }

    fn send_round(&mut self, round: u64, audience: Audience, out: &mut Effects<ZabMsg>) {
        self.send_pings(round, audience, out);
    }

    fn quorum_responded(&self, round: u64, requester: Option<NodeId>) -> bool {
        // A prospective leader also has peers, but does not know what is committed.
        let Some(lead) = self.lead.as_ref().filter(|_| self.role == Role::Leader) else { return false };
        let answered = |node: NodeId| lead.peers.get(&node).is_some_and(|peer| peer.progress.round >= round);
        let counts = |node: NodeId| node == self.cfg.node || Some(node) == requester || answered(node);
        self.possible_configs().all(|(_, config)| config.is_read_quorum(counts))
    }

    fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Effects<ZabMsg>) {
        self.queue_reads(ids, out);
    }

    fn on_lease_request(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.as_mut().filter(|_| self.role == Role::Leader) else { return };
        let is_round_due = lead.lease_demand.add(self.now, &self.cfg);
        if is_round_due {
            self.broadcast_ping(out);
        }
    }
}

impl Zab {
    /// Whether no round is needed: the only voter, or a leader within its lease.
    fn may_read_immediately(&self) -> bool {
        let alone = self.possible_configs().all(|(_, config)| config.is_read_quorum(|node| node == self.cfg.node));
        let leased = self.cfg.read == ReadMode::Lease && self.lease_end().is_some_and(|until| self.now < until);
        alone || leased
    }

    /// The end of this leader's lease, by its own clock. No other leader can be elected before then.
    pub(super) fn lease_end(&self) -> Option<Nanos> {
        let leads = self.role == Role::Leader;
        let lead = self.lead.as_ref().filter(|lead| leads && !lead.lease_void)?;
        let until = |node: NodeId| lead.peers.get(&node).map(|peer| peer.progress.no_vote_until);
        // A change that is in progress may elect by either configuration.
        let leases = self.possible_configs().map(|(_, config)| lease_until(config, &self.cfg, self.now, until));
        // `None` sorts first, so there is no lease unless every configuration grants one.
        leases.min()?
    }
}
