//! Delays a leadership transfer until the stores have finished what they serve under the leader's lease.
//!
//! This concerns leased stores (`Properties::is_leased`). The cache, for example, must deliver its last publications.
//! Every transfer and every configuration change passes through [`Replicator::admin`]. If it would end this member's
//! leadership of such a group, the store first picks a successor that is ready, and drains. That is the handover:
//!
//! ```text
//! request ─▶ Output::HandOver ─ the store's process drains ─▶ Request::HandedOver ─▶ transfer to that member
//! ```
//! A leader that is to remove itself transfers its leadership instead. The successor then makes the change.
//!
//! With Multi-Paxos, any other change ends the term too, although this member goes on leading. It is then its own
//! successor, and the store only finishes what its clients have in flight.
//!
//! A fenced group has no handover. It serves nothing under its lease, and lifting the fence may need another leader.

use triune_consensus::{AdminError, AdminId, AdminOp, ConfigChange, Input};
use triune_transport::{GroupId, NodeId};

use super::Replicator;
use crate::api::{FIRST_GROUP, Output};
use crate::machine::queues::{ToFrontend, Turn};

/// The ID of a request whose outcome is ignored. All others count from 1.
pub(super) const UNTRACKED: AdminId = AdminId(0);

impl Replicator {
    /// Transfers a leadership that this member is unfit for to the replica `to`. The caller retries it if it fails.
    pub(super) fn transfer(&mut self, turn: &mut Turn<'_>, group: GroupId, to: NodeId) {
        self.admin(turn, group, UNTRACKED, AdminOp::Transfer { to: Some(to) });
    }

    /// Passes a request to the group's replica, immediately or after a handover.
    pub(super) fn admin(&mut self, turn: &mut Turn<'_>, group: GroupId, id: AdminId, op: AdminOp) {
        if self.slots.get(&group).is_some_and(|slot| slot.is_fenced) {
            self.abandon_handover(turn, group);
        }

        // Empty `candidates` mean that no handover is needed or possible.
        let candidates = self.successors(group, &op).unwrap_or_default();
        let Some(slot) = self.slots.get_mut(&group) else { return };
        // One handover runs at a time.
        if slot.handover.is_some() {
            self.on_admin_done(turn, group, id, Err(AdminError::InProgress));
        } else if op == (AdminOp::Transfer { to: None }) && slot.replica.view().config.voters.len() == 1 {
            // A store resigns because it cannot serve in this term, such as after a handover to a member that has since
            // been removed. Without a successor, only an election gives it another.
            self.input(turn, group, Input::Admin { id, op: AdminOp::StepDown });
        } else if candidates.is_empty() {
            self.input(turn, group, Input::Admin { id, op });
        } else {
            tracing::debug!(%group, ?candidates, "handing over before the term ends");
            slot.handover = Some((id, op));
            turn.output(Output::HandOver { group, epoch: slot.role.epoch.0, candidates });
        }
    }

    /// Ends the handover of term `epoch`. `to` is the member that is ready to lead, if any is.
    pub(super) fn on_handed_over(&mut self, turn: &mut Turn<'_>, group: GroupId, epoch: u64, to: Option<NodeId>) {
        let Some(slot) = self.slots.get_mut(&group).filter(|slot| slot.role.epoch.0 == epoch) else { return };
        let Some((id, op)) = slot.handover.take() else { return };
        if let Some(disk) = to.filter(|disk| *disk != self.node) {
            let config = slot.replica.view().config;
            let replica = slot.aliases.replicas_on(disk).into_iter().find(|replica| config.voters.contains(replica));
            // The replica rejects a successor that is no longer a voter.
            let to = replica.or(to);
            return self.input(turn, group, Input::Admin { id, op: AdminOp::Transfer { to } });
        }
        let is_own_successor = to.is_some();
        match op {
            AdminOp::Transfer { .. } => {
                tracing::debug!(%group, "keeping the leadership, because no member is ready to take it");
                self.on_admin_done(turn, group, id, Err(AdminError::TimedOut));
            }
            // The store serves no more in this term, so the term must end even if the change no longer ends it.
            AdminOp::Change { change, .. } if is_own_successor && !self.is_still_possible(group, &change) => {
                self.on_admin_done(turn, group, id, Err(AdminError::TimedOut));
                self.admin(turn, group, UNTRACKED, AdminOp::Transfer { to: None });
            }
            // No member is ready, so the change would go ahead without a transfer. But the handover may have
            // taken seconds, and a member that the change makes a voter can be gone by now. So it must still be the
            // next step.
            AdminOp::Change { change, .. } if group != FIRST_GROUP && !self.is_due(group, &change) => {
                self.on_admin_done(turn, group, id, Err(AdminError::TimedOut));
            }
            op => self.input(turn, group, Input::Admin { id, op }),
        }
    }

    /// Whether a change that has waited for a handover to this member itself is still due, and would be accepted.
    fn is_still_possible(&self, group: GroupId, change: &ConfigChange) -> bool {
        let is_accepted = self.slots.get(&group).is_some_and(|slot| slot.replica.ends_epoch_with(change));
        is_accepted && (group == FIRST_GROUP || self.is_due(group, change))
    }

    /// Fails the request that waits for a handover, because the term is over or the group is fenced.
    pub(super) fn abandon_handover(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if let Some((id, _)) = slot.handover.take() {
            self.on_admin_done(turn, group, id, Err(AdminError::NotLeader { leader: None }));
        }
    }

    /// Returns the outcome of a request to its sender: the frontend for group 0, and `placement` for the others.
    pub(super) fn on_admin_done(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        id: AdminId,
        outcome: Result<(), AdminError>,
    ) {
        if group == FIRST_GROUP {
            turn.queues.frontend.push_back(ToFrontend::AdminDone { id, outcome });
        } else {
            self.placement.on_done(turn.now, group, id);
        }
    }

    /// The disks of the members that may lead after `op`, best first. `None` if it needs no handover.
    fn successors(&mut self, group: GroupId, op: &AdminOp) -> Option<Vec<NodeId>> {
        let slot =
            self.slots.get(&group).filter(|slot| self.factory.is_leased && slot.role.leads() && !slot.is_fenced)?;
        let own = slot.aliases.own().unwrap_or(self.node);
        let wanted = match op {
            AdminOp::Transfer { to } => *to,
            AdminOp::Change { change: ConfigChange::Remove(old) | ConfigChange::Replace { old, .. }, .. }
                if *old == own =>
            {
                None
            }
            AdminOp::Change { change, .. } if slot.replica.ends_epoch_with(change) => return Some(vec![self.node]),
            _ => return None,
        };
        // A request without a `wanted` successor leaves the choice to this member. So does a shutdown, where any fit
        // member is better than none.
        let may_choose = wanted.is_none() || self.placement.draining;
        let goal = self.placement.goal_of(group);
        let is_candidate = |(replica, disk): &(NodeId, NodeId)| {
            let is_healthy = goal.voters.contains(replica) && self.may_lead(*disk);
            *replica != own && (Some(*replica) == wanted || (may_choose && is_healthy))
        };
        let config = slot.replica.view().config;
        let voters = config.voters.iter().filter_map(|replica| Some((*replica, slot.aliases.disk_of(*replica)?)));
        let mut candidates = Vec::from_iter(voters.filter(is_candidate));
        // The wanted member comes first. Equally healthy ones follow at random, so that one that cannot win an election
        // is not chosen every time.
        candidates.sort_by_cached_key(|(replica, disk)| {
            (Some(*replica) != wanted, self.health.fitness(*disk), self.peers.priority_penalty(*disk), self.rng.draw())
        });
        Some(candidates.into_iter().map(|(_, disk)| disk).collect())
    }
}
