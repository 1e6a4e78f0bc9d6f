//! Leadership transfer, as in Raft (thesis 3.10): stop proposing, update the target and ask it to campaign, all within
//! a deadline. The Paxos papers use priorities instead.
//!
//! 1. After sending `Lead`, the leader serves no lease reads in its ballot. That message lets acceptors vote early, and
//!    may arrive after the transfer has timed out.
//! 2. At the deadline the transfer ends and proposals resume.

use triune_storage::Epoch;
use triune_transport::{Channel, NodeId};

use super::{Paxos, wire::PaxosMsg};
use crate::{AdminError, AdminId, Effects, Role};

impl Paxos {
    pub(super) fn on_transfer(&mut self, id: AdminId, to: Option<NodeId>, out: &mut Effects<PaxosMsg>) {
        let target = match self.role {
            Role::Leader => self.transfer.target(to.or_else(|| self.best_follower()), self.config()),
            _ => Err(AdminError::NotLeader { leader: self.leader }),
        };
        if self.transfer.begin(id, target, &self.cfg, self.now, out) {
            self.drive_transfer(out);
        }
    }

    /// The recently active voter with the longest matched log that can lead.
    pub(super) fn best_follower(&self) -> Option<NodeId> {
        let lead = self.lead.as_ref()?;
        let voters = lead.peers.iter().filter(|(node, peer)| {
            self.config().voters.contains(node) && self.now.since(peer.heard_at) < self.cfg.election_min
        });
        voters.max_by_key(|(node, peer)| (peer.matched, **node)).map(|(node, _)| *node)
    }

    /// Tells the target to campaign as soon as it holds the whole log.
    pub(super) fn drive_transfer(&mut self, out: &mut Effects<PaxosMsg>) {
        let (Some(lead), Some(target)) = (self.lead.as_mut(), self.transfer.unnotified_target()) else {
            return;
        };
        if lead.peers.get(&target).is_some_and(|peer| peer.matched == self.log.last().index) {
            self.transfer.tell();
            lead.lease_void = true;
            let ballot = self.promised;
            self.send(target, Channel::Vote, PaxosMsg::Lead { ballot }, self.after_hard(), out);
        }
    }

    pub(super) fn on_lead(&mut self, ballot: Epoch, out: &mut Effects<PaxosMsg>) {
        if self.role == Role::Follower && self.promised <= ballot && self.may_campaign() && self.draw() {
            self.become_candidate(true, false, out);
        }
    }
}
