//! Leadership transfer (thesis 3.10). The leader stops accepting proposals, brings the target up to date, and sends it
//! `TimeoutNow`. `parts::transfer` keeps the request and its deadline.
//!
//! 1. After sending `TimeoutNow`, the leader serves no lease reads in its term. That message lets followers vote early,
//!    and may arrive after the transfer has timed out.
//! 2. At the deadline the transfer ends and proposals resume.

use triune_storage::IoSeq;
use triune_transport::{Channel, Nanos, NodeId};

use super::{Raft, wire::RaftMsg};
use crate::parts::{CampaignKind, Replicates};
use crate::{AdminError, AdminId, Effects, Role};

impl Raft {
    pub(super) fn on_transfer(&mut self, id: AdminId, to: Option<NodeId>, out: &mut Effects<RaftMsg>) {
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
        let heard = |at: Nanos| self.now.since(at) < self.cfg.election_min;
        let leads = |node: NodeId| self.config().voters.contains(&node) && !self.config().is_witness(node);
        let voters = lead.peers.iter().filter(|(node, peer)| leads(**node) && heard(peer.heard_at));
        let voters = voters.filter(|(_, peer)| !peer.has_lost_state());
        voters.max_by_key(|(node, peer)| (peer.matched, **node)).map(|(node, _)| *node)
    }

    /// Asks the target of a transfer to campaign, as soon as it has the whole log.
    pub(super) fn drive_transfer(&mut self, out: &mut Effects<RaftMsg>) {
        let (Some(lead), Some(target)) = (self.lead.as_mut(), self.transfer.unnotified_target()) else {
            return;
        };
        if lead.peers.get(&target).is_some_and(|peer| peer.matched == self.log.last().index) {
            self.transfer.mark_notified();
            lead.lease_void = true;
            let term = self.term;
            self.send(target, Channel::Vote, RaftMsg::TimeoutNow { term }, IoSeq::NONE, out);
        }
    }

    /// Campaigns immediately, without a pre-vote, because the leader has requested it.
    pub(super) fn on_timeout_now(&mut self, out: &mut Effects<RaftMsg>) {
        if self.role != Role::Leader && self.may_campaign() {
            self.become_candidate(CampaignKind::Transfer, out);
        }
    }
}
