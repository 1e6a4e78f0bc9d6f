//! Linearizable reads: what Paxos adds to `parts::reads`.
//!
//! A leader confirms reads only after its whole adopted log is decided. A heartbeat round checks that a quorum has not
//! promised a higher ballot, so no other leader had decided anything when the round was sent. The lease is the time
//! after a round during which acceptors reject other candidates.

use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use super::{Paxos, wire::PaxosMsg};
use crate::parts::{Audience, ReadMsg, ReadRole, Reads, RoundId, SendContext, ServesReads, lease_until};
use crate::{Effects, ReadId, ReadMode, Role};

impl ReadMsg for PaxosMsg {
    fn request(ballot: Epoch, ctx: RoundId) -> Self {
        Self::ReadIndex { ballot, ctx }
    }

    fn response(ctx: RoundId, index: Index) -> Self {
        Self::ReadIndexReply { ctx, index }
    }
}

impl ServesReads for Paxos {
    fn reads_mut(&mut self) -> (&mut Reads, SendContext<'_>) {
        let after = self.after_hard_state();
        (&mut self.reads, SendContext { cfg: &self.cfg, now: self.now, epoch: self.promised, after })
    }

    fn read_role(&self) -> ReadRole {
        match (self.role, self.leader) {
            (Role::Leader, _) if self.knows_all_decisions() => {
                ReadRole::Leader { commit: self.decided, is_immediate: self.may_read_immediately() }
            }
            (Role::Follower, Some(leader)) if !self.amnesia => ReadRole::Follower(leader),
            _ => ReadRole::NoLeader,
        }
    }

    fn send_round(&mut self, round: u64, audience: Audience, out: &mut Effects<PaxosMsg>) {
        self.send_heartbeats(round, audience, out);
    }

    fn quorum_responded(&self, round: u64, requester: Option<NodeId>) -> bool {
        let Some(lead) = self.lead.as_ref() else { return false };
        let answered = |node: NodeId| lead.peers.get(&node).is_some_and(|peer| peer.round >= round);
        self.config().is_read_quorum(|node| node == self.cfg.node || Some(node) == requester || answered(node))
    }

    fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Effects<PaxosMsg>) {
        self.confirm_or_queue_reads(ids, out);
    }

    fn on_lease_request(&mut self, out: &mut Effects<PaxosMsg>) {
        let Some(lead) = self.lead.as_mut() else { return };
        let is_round_due = lead.lease_demand.add(self.now, &self.cfg);
        if is_round_due {
            self.broadcast_heartbeat(out);
        }
    }
}

impl Paxos {
    /// Whether reads need no round: this leader knows all decisions, and is the sole voter or has a lease.
    fn may_read_immediately(&self) -> bool {
        let alone = self.config().is_read_quorum(|node| node == self.cfg.node);
        let leased = self.cfg.read == ReadMode::Lease && self.lease_end().is_some_and(|until| self.now < until);
        self.knows_all_decisions() && (alone || leased)
    }

    /// The end of this leader's lease, by its own clock. No quorum can promise another ballot before then.
    pub(super) fn lease_end(&self) -> Option<Nanos> {
        let lead = self.lead.as_ref().filter(|lead| !lead.lease_void)?;
        lease_until(self.config(), &self.cfg, self.now, |node| lead.peers.get(&node).map(|peer| peer.no_vote_until))
    }
}
