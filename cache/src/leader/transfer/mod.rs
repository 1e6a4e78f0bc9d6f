//! How a group passes from one leader to the next, and slots from one group to another.
//!
//! A new leader logs a registration before it serves (`registration`). Before a planned change of term, it finds a
//! successor and delivers its last messages (`handover`). In a slot migration (`mover`), the operator sets the desired
//! slot map, the goal, in the log of group 0. Each move towards it has five phases, and each phase is logged as a
//! `Layout`.
//!
//! The server calls `Transfers::advance` after each event. All work is derived from the current state, so a lost
//! message or a crash needs no path of its own.

mod handover;
mod mover;
mod registration;

use triune_transport::{GroupId, Nanos};

use self::handover::Handover;
use self::mover::Mover;
use self::registration::Registration;
use crate::leader::router::{GroupState, PerGroup, Router};
use crate::messages::{DurableRequest, DurableResult, FIRST_GROUP};
use crate::model::partition::{Layout, Ownership, Step, StepResult};

/// The changes of leaders and slots in which this member takes part.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    successions: PerGroup<Succession>,
    /// Whether this member is shutting down. It then declines to be a successor.
    is_stopping: bool,
    /// The layout that begins the next move. `None` if the slots match the goal, or a move is in progress.
    plan: Option<Layout>,
    /// Set while a leader on this member drives a move.
    mover: Option<Mover>,
}

/// This member's part in how one group passes from one term to the next.
#[derive(Debug, Default)]
struct Succession {
    registration: Registration,
    /// Set while this member's leader prepares the end of its term.
    handover: Option<Handover>,
    /// How the last handover ended.
    handed_over: Option<HandoverEnd>,
    /// At a candidate for the next term, the read that shows that its replica is up to date.
    catch_up_call: Option<u64>,
    /// The call that logs a layout which the group has missed.
    repair_call: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct HandoverEnd {
    at: Nanos,
    /// False if no candidate was ready.
    has_successor: bool,
}

impl Transfers {
    pub(crate) fn add_group(&mut self, group: GroupId) {
        self.successions.add(group);
    }

    /// Drops the state of a group that has become inactive.
    pub(crate) fn forget_group(&mut self, group: GroupId) {
        self.successions[group] = Succession::default();
    }

    /// Records that this member leads the group in a new term.
    pub(crate) fn begin_term(&mut self, group: GroupId) {
        self.successions[group].handed_over = None;
    }

    /// Drops all work of the group's term, which has ended.
    pub(crate) fn end_term(&mut self, router: &mut Router, group: GroupId) {
        let succession = &mut self.successions[group];
        succession.registration.cancel(router);
        succession.handover = None;
        succession.catch_up_call = None;
    }

    /// Plans the next move from the current layout towards the goal. The argument is the state of group 0, because only
    /// its log has the goal.
    pub(crate) fn plan_move(&mut self, Ownership { layout, goal, .. }: &Ownership) {
        self.plan = layout.plan(goal);
    }

    /// Takes the next step of every transfer. The server calls it after each event.
    pub(crate) fn advance(&mut self, router: &mut Router) {
        for group in router.led_groups() {
            if let GroupState { local_leader: Some(leader), ownership, .. } = &mut router.by_group[group] {
                leader.adopt_layout(&ownership.layout);
            }
            self.successions[group].registration.advance(router, group);
            self.advance_handover(router, group);
        }
        self.advance_move(router);
    }

    /// Gives the data groups that this member leads their slots back, if a forced recovery has lost the entries about them.
    pub(crate) fn repair_layouts(&mut self, router: &mut Router) {
        for group in router.led_groups().filter(|group| *group != FIRST_GROUP) {
            let GroupState { has_begun, ownership, .. } = &router.by_group[group];
            if *has_begun
                && self.successions[group].repair_call.is_none()
                && let Some(layout) = router.layout.missed_by(group, &ownership.layout)
            {
                self.successions[group].repair_call =
                    Some(router.request(group, DurableRequest::Step(Step::Advance(layout))));
            }
        }
    }

    /// Handles the result of a request that a transfer has made: a step of a move, a registration, or a successor's read
    /// to catch up. Each part ignores a `call` that is not its own.
    pub(crate) fn on_result(&mut self, router: &mut Router, call: u64, result: DurableResult) {
        let result = match result {
            DurableResult::Step(result) => result,
            DurableResult::NotRun if self.mover.as_ref().is_some_and(|mover| mover.waits_for(call)) => {
                StepResult::Again
            }
            // An error and an unknown outcome both count as a rejection, because a step is idempotent.
            _ => StepResult::Rejected,
        };
        for group in router.groups() {
            let succession = &mut self.successions[group];
            succession.repair_call.take_if(|repair| *repair == call);
            succession.registration.on_result(router, group, call, &result);
            self.on_caught_up(router, group, call, &result);
        }
        if let Some(mover) = &mut self.mover {
            mover.on_result(router.time.now, call, result);
        }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self, router: &Router) {
        for group in router.groups() {
            let leads = router.by_group[group].local_leader.is_some();
            assert!(self.successions[group].handover.is_none() || leads, "a handover has outlived its leader");
        }
    }
}
