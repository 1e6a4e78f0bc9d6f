//! Numbers a new leader through the log, before it serves.
//!
//! Terms have gaps, but these numbers have none. So a member can tell whether the publications of one leader directly
//! follow those of the last one that it has heard (`local/publishing.rs`).

use tracing::debug;
use triune_transport::{GroupId, Nanos};

use crate::leader::local::Stage;
use crate::leader::router::Router;
use crate::messages::{DurableRequest, TICK};
use crate::model::partition::{Step, StepResult};

/// The progress of a leader in [`Stage::Starting`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Registration {
    #[default]
    Idle,
    /// The step is in the log, under this call.
    InFlight(u64),
    /// The log has rejected the step.
    Failed { retry_at: Nanos },
}

impl Registration {
    /// Sends the step if the group's leader needs it, and has applied the entries of earlier terms.
    pub(super) fn advance(&mut self, router: &mut Router, group: GroupId) {
        let Some(leader) = &router.by_group[group].local_leader else { return };
        let is_due = match *self {
            Self::Idle => true,
            Self::InFlight(_) => false,
            Self::Failed { retry_at } => retry_at <= router.time.now,
        };
        if is_due && leader.begun && leader.stage == Stage::Starting {
            let epoch = leader.epoch;
            debug!(node = router.settings.node.0, group = group.0, epoch, "registering a new cache leader");
            // The step is for this term only. If it followed that of the next leader, it would look like a gap.
            let request = DurableRequest::InTerm(epoch, Box::new(DurableRequest::Step(Step::RegisterLeader(epoch))));
            *self = Self::InFlight(router.request(group, request));
        }
    }

    /// Handles the result of a call, which may not be this one's.
    pub(super) fn on_result(&mut self, router: &mut Router, group: GroupId, call: u64, result: &StepResult) {
        if !matches!(*self, Self::InFlight(own) if own == call) {
            return;
        }
        if let StepResult::LeaderNumber(number) = *result {
            *self = Self::Idle;
            router.with_leader(group, |leader, _| leader.start_serving(number));
        } else {
            *self = Self::Failed { retry_at: router.time.now.after(TICK) };
        }
    }

    pub(super) fn cancel(&mut self, router: &mut Router) {
        if let Self::InFlight(call) = *self {
            router.cancel(call);
        }
        *self = Self::Idle;
    }
}
