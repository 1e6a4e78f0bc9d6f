//! Leadership transfer: stop proposing, bring the target up to date, tell it to take over; with a deadline. Not in the
//! paper.
//!
//! ```text
//!   leader                                    target                      the others
//!   refuses proposals until the deadline
//!   the target holds everything ── Lead ──▶   Look(transfer) ──────────▶  CEPOCH, whomever they hear
//!                                             NEWEPOCH(lifted) ────────▶  ACK-E, whomever they hear
//! ```
//! 1. After sending `Lead`, the leader serves no lease reads in its epoch. That message lets followers vote early, and
//!    may arrive after the transfer has timed out.
//! 2. At the deadline the transfer ends and proposals resume.

use triune_storage::{Epoch, IoSeq};
use triune_transport::{Channel, NodeId};

use super::{Zab, peer::Peer, wire::ZabMsg};
use crate::{AdminError, AdminId, Effects, Role};

impl Zab {
    pub(super) fn on_transfer(&mut self, id: AdminId, to: Option<NodeId>, out: &mut Effects<ZabMsg>) {
        let target = match self.role {
            Role::Leader => self.transfer.target(to.or_else(|| self.best_follower()), self.config()),
            _ => Err(AdminError::NotLeader { leader: self.leader() }),
        };
        if self.transfer.begin(id, target, &self.cfg, self.now, out) {
            self.drive_transfer(out);
        }
    }

    /// The recently active voter with the longest matched log that can lead.
    pub(super) fn best_follower(&self) -> Option<NodeId> {
        let lead = self.lead.as_ref()?;
        let fit = |(node, peer): &(&NodeId, &Peer)| {
            self.config().voters.contains(node) && self.now.since(peer.progress.heard_at) < self.cfg.election_min
        };
        lead.peers.iter().filter(fit).max_by_key(|(node, peer)| (peer.held(), **node)).map(|(node, _)| *node)
    }

    /// Tells the target to take over as soon as it holds the whole history.
    pub(super) fn drive_transfer(&mut self, out: &mut Effects<ZabMsg>) {
        let last = self.log.last().index;
        let (Some(lead), Some(target)) = (self.lead.as_mut(), self.transfer.unnotified_target()) else {
            return;
        };
        if lead.peers.get(&target).is_some_and(|peer| peer.took_history && peer.held() == last) {
            self.transfer.tell();
            lead.lease_void = true;
            let epoch = lead.epoch;
            self.send(target, Channel::Vote, ZabMsg::Lead { epoch }, IoSeq::NONE, out);
        }
    }

    /// The leader hands over to this replica.
    pub(super) fn on_lead(&mut self, from: NodeId, epoch: Epoch, out: &mut Effects<ZabMsg>) {
        let led = self.follow.as_ref().is_some_and(|follow| follow.leader == from && follow.epoch == epoch);
        if led && epoch == self.accepted && self.may_lead() {
            self.start_looking(true, out);
        }
    }

    /// Reports the result of a transfer once a leader is known.
    pub(super) fn settle_transfer(&mut self, out: &mut Effects<ZabMsg>) {
        self.transfer.settle(self.leader(), out);
    }
}
