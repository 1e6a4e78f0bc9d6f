//! A leadership transfer in progress (Raft thesis 3.10): its request, target and deadline.
//!
//! The leader rejects proposals, brings the target up to date, and asks it to campaign. Each protocol sends that
//! request with its own message, and resends it while the target responds to heartbeats. This state outlives the
//! leadership, so that the outcome can be reported. When it times out, proposals resume.
//!
//! A replica that still leads gives up after the minimum election timeout. A target with a bad link may have begun a
//! term that it cannot win, and then deposes the leader at any later time. The election that follows adds to the pause.
//!
//! The file also responds to a request to step down, which names no successor and needs no state.

use triune_transport::{Nanos, NodeId};

#[cfg(feature = "check")]
use super::StateHash;
use crate::{AdminError, AdminId, Config, Configuration, Effect, Effects, ProposeError, Role};

/// The requested transfer, if there is one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfer(Option<Request>);

#[derive(Clone, Debug)]
struct Request {
    id: AdminId,
    target: NodeId,
    /// When a replica that still leads gives up.
    resume_at: Nanos,
    /// When one that has stepped down stops waiting for its successor.
    deadline: Nanos,
    /// Whether the target was asked to campaign.
    notified: bool,
}

/// Why a replica campaigns.
#[cfg(any(feature = "raft", feature = "zab"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CampaignKind {
    /// On its own initiative. Voters keep their promise to the last leader.
    Election,
    /// At the leader's request, which lifts that promise.
    Transfer,
}

/// Responds to [`AdminOp::StepDown`](crate::AdminOp::StepDown), and returns whether the replica must step down.
pub(crate) fn respond_to_step_down<M>(id: AdminId, role: Role, leader: Option<NodeId>, out: &mut Effects<M>) -> bool {
    let leads = role == Role::Leader;
    if leads {
        tracing::debug!("stepping down: requested by the application");
    }
    let outcome = if leads { Ok(()) } else { Err(AdminError::NotLeader { leader }) };
    out.push(Effect::Admin { id, outcome });
    leads
}

impl Transfer {
    /// Checks the target `to` of a leader's transfer. `None` means that the request named no target, and the leader
    /// found no recently active voter.
    pub(crate) fn target(&self, to: Option<NodeId>, config: &Configuration) -> Result<NodeId, AdminError> {
        if self.is_in_progress() {
            return Err(AdminError::InProgress);
        }
        match to {
            // A witness votes but stores no payloads, so it could not replicate them. Only Raft has witnesses.
            Some(node) if config.is_witness(node) => Err(AdminError::Invalid("a witness cannot lead")),
            Some(node) if config.voters.contains(&node) => Ok(node),
            _ => Err(AdminError::Invalid("the target is not a voter")),
        }
    }

    /// Begins a transfer, or responds to the request if there is nothing to do. Returns whether a transfer began.
    pub(crate) fn begin<M>(
        &mut self,
        id: AdminId,
        target: Result<NodeId, AdminError>,
        cfg: &Config,
        now: Nanos,
        out: &mut Effects<M>,
    ) -> bool {
        match target {
            Ok(target) if target != cfg.node => {
                assert!(self.0.is_none(), "one transfer at a time");
                let resume_at = now.after(cfg.election_min);
                let deadline = now.after(cfg.election_max);
                self.0 = Some(Request { id, target, resume_at, deadline, notified: false });
                true
            }
            // The request is rejected, or its target already leads.
            outcome => {
                out.push(Effect::Admin { id, outcome: outcome.map(|_| ()) });
                false
            }
        }
    }

    /// Whether a transfer is in progress. The leader rejects proposals meanwhile.
    pub(crate) const fn is_in_progress(&self) -> bool {
        self.0.is_some()
    }

    /// Why a replica in `role` rejects proposals, if it does. `leader` is the one that it knows.
    pub(crate) fn propose_error(&self, role: Role, leader: Option<NodeId>) -> Option<ProposeError> {
        match role {
            Role::Leader if self.is_in_progress() => Some(ProposeError::Transferring),
            Role::Leader => None,
            _ => Some(ProposeError::NotLeader { leader }),
        }
    }

    pub(crate) fn deadline(&self, role: Role) -> Option<Nanos> {
        self.0.as_ref().map(|request| if role == Role::Leader { request.resume_at } else { request.deadline })
    }

    /// The target, until it has been asked to campaign.
    pub(crate) fn unnotified_target(&self) -> Option<NodeId> {
        self.0.as_ref().filter(|request| !request.notified).map(|request| request.target)
    }

    /// Records that the target was asked to campaign.
    pub(crate) const fn mark_notified(&mut self) {
        if let Some(request) = self.0.as_mut() {
            request.notified = true;
        }
    }

    /// Records that `from` has responded to a heartbeat, and so still follows this leader. Returns whether it is the
    /// target and must be asked again. Otherwise one lost request would stop all proposals until the timeout.
    pub(crate) fn should_resend_to(&mut self, from: NodeId, cfg: &Config, now: Nanos) -> bool {
        let Some(request) = self.0.as_mut().filter(|request| request.target == from) else { return false };
        // An early response has probably crossed the request.
        let is_overdue = now.after(cfg.election_max) >= request.deadline.after(cfg.heartbeat);
        request.notified &= !is_overdue;
        is_overdue
    }

    /// Reports the result once a leader is known or this replica stops.
    pub(crate) fn finish<M>(&mut self, leader: Option<NodeId>, out: &mut Effects<M>) {
        if let Some(Request { id, target, .. }) = self.0.take() {
            let outcome = if leader == Some(target) { Ok(()) } else { Err(AdminError::Unknown) };
            out.push(Effect::Admin { id, outcome });
        }
    }

    /// Fails the transfer at its deadline.
    pub(crate) fn expire<M>(&mut self, role: Role, now: Nanos, out: &mut Effects<M>) {
        let is_due = self.deadline(role).is_some_and(|deadline| now >= deadline);
        if let Some(Request { id, .. }) = self.0.take_if(|_| is_due) {
            out.push(Effect::Admin { id, outcome: Err(AdminError::TimedOut) });
        }
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.option(self.0.as_ref(), |hash, Request { id, target, resume_at, deadline, notified }| {
            hash.number(id.0);
            hash.node(*target);
            hash.until(*resume_at);
            hash.until(*deadline);
            hash.flag(*notified);
        });
    }
}
