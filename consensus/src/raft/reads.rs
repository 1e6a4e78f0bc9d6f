//! Linearizable reads (thesis 6.4): what Raft adds to `parts::reads`.
//!
//! A leader confirms reads only after it has committed an entry of its own term. The lease (6.4.1) is the time after a
//! heartbeat round during which followers refuse to vote for other candidates.

use triune_storage::{Epoch, Index};
use triune_transport::{Nanos, NodeId};

use super::{Raft, wire::RaftMsg};
use crate::parts::{Audience, ReadMsg, ReadRole, Reads, RoundId, SendContext, ServesReads, lease_until};
use crate::{Effect, Effects, ReadError, ReadId, ReadMode, Role};

impl ReadMsg for RaftMsg {
    fn request(term: Epoch, ctx: RoundId) -> Self {
        Self::ReadIndex { term, ctx }
    }

    fn response(ctx: RoundId, index: Index) -> Self {
        Self::ReadIndexReply { ctx, index }
    }
}

impl ServesReads for Raft {
    fn reads_mut(&mut self) -> (&mut Reads, SendContext<'_>) {
        let after = self.after_hard_state();
        (&mut self.reads, SendContext { cfg: &self.cfg, now: self.now, epoch: self.term, after })
    }

    fn read_role(&self) -> ReadRole {
        match (self.role, self.leader) {
            (Role::Leader, _) if self.has_committed_in_term() => {
                ReadRole::Leader { commit: self.commit, is_immediate: self.may_read_immediately() }
            }
            (Role::Follower, Some(leader)) if !self.amnesia => ReadRole::Follower(leader),
            _ => ReadRole::NoLeader,
        }
    }

    fn send_round(&mut self, round: u64, audience: Audience, out: &mut Effects<RaftMsg>) {
        self.send_heartbeats(round, audience, out);
    }

    fn quorum_responded(&self, round: u64, requester: Option<NodeId>) -> bool {
        let Some(lead) = self.lead.as_ref() else { return false };
        let answered = |node: NodeId| lead.peers.get(&node).is_some_and(|peer| peer.round >= round);
        self.config().is_read_quorum(|node| node == self.cfg.node || Some(node) == requester || answered(node))
    }

    fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Effects<RaftMsg>) {
        self.record_activity();
        if self.config().is_witness(self.cfg.node) {
            for id in ids {
                out.push(Effect::Read { id, outcome: Err(ReadError::Witness) });
            }
            return;
        }
        self.confirm_or_queue_reads(ids, out);
    }

    fn on_lease_request(&mut self, out: &mut Effects<RaftMsg>) {
        self.record_activity();
        let Some(lead) = self.lead.as_mut() else { return };
        let is_round_due = lead.lease_demand.add(self.now, &self.cfg);
        if is_round_due {
            self.broadcast_heartbeat(out);
        }
    }
}

impl Raft {
    /// Whether reads need no heartbeat round: this leader knows the commit index, and is the only voter or has a lease.
    fn may_read_immediately(&self) -> bool {
        let alone = self.config().is_read_quorum(|node| node == self.cfg.node);
        let leased = self.cfg.read == ReadMode::Lease && self.lease_end().is_some_and(|until| self.now < until);
        self.has_committed_in_term() && (alone || leased)
    }

    /// The end of this leader's lease, by its own clock. No other leader can be elected before then.
    pub(super) fn lease_end(&self) -> Option<Nanos> {
        let lead = self.lead.as_ref().filter(|lead| !lead.lease_void && !self.quiescent)?;
        lease_until(self.config(), &self.cfg, self.now, |node| lead.peers.get(&node).map(|peer| peer.no_vote_until))
    }
}
