//! The leader of group 0 changes its configuration, one step at a time, until it matches the member table.
//!
//! The member table specifies which members should vote. Operators change only that table, and the consensus
//! configurations follow it.
//!
//! `system/reconcile.rs` computes the steps, and the frontend's tick calls [`Frontend::reconcile`] to request one.
//!
//! 1. A disk that leaves group 0 is told to stop. So that step waits until no row of the [placement
//!    table](crate::placement) names the disk: every data group has then confirmed that it no longer needs it.
//! 2. A promotion, demotion or removal that needs unreachable members is withdrawn, so that its client gets an error.

use std::collections::BTreeMap;

use prost::Message as _;
use triune_consensus::{AdminError, AdminOp};
use triune_transport::Nanos;

use super::window::InternalCommand;
use super::{AdminWait, Frontend};
use crate::machine::queues::Turn;
use crate::system::op::MemberChange;
use crate::system::reconcile::{ConfigStep, steps_of_first_group};
use crate::system::{Intent, MemberRecord, Op};

/// The progress of the configuration changes that the leader of group 0 requests.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// Whether group 0's configuration differs from what the member table specifies.
    pub(super) is_any_missing: bool,
    /// Selects the step to request next. It advances with each rejection.
    next: usize,
    /// When a step that a client waits for was first rejected, by member ID and kind of change.
    rejected_since: BTreeMap<(u64, Intent), Nanos>,
}

impl Steps {
    /// Records that the replica has rejected a step that was requested at `at`.
    pub(super) fn on_rejected(&mut self, intent: Option<(u64, Intent)>, error: &AdminError, at: Nanos) {
        self.next = self.next.wrapping_add(1);
        if let (Some(intent), AdminError::LearnerLags | AdminError::NoQuorum) = (intent, error) {
            self.rejected_since.entry(intent).or_insert(at);
        }
    }
}

impl Frontend {
    /// Returns the changes that group 0's configuration needs to match the member table.
    pub(super) fn missing_steps(&self) -> Vec<ConfigStep> {
        steps_of_first_group(&self.state.members, &self.state.config)
    }

    /// Discards the progress after a change of leader or term.
    pub(super) fn forget_steps(&mut self) {
        self.steps.rejected_since.clear();
    }

    /// Moves the configuration a step towards what the member table specifies. Retried at every tick; the replica
    /// rejects what cannot be done yet.
    pub(super) fn reconcile(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        if !self.state.established || !self.first().role.leads() {
            return;
        }
        // A leader that shuts down leaves the steps to its successor. Only one request to the replica runs at a time.
        if self.housekeeping.is_stopping() || !self.admin.is_empty() {
            return;
        }

        // A removal waits until the data groups have moved off the member. That may take hours, and continues after its
        // call has timed out. So a waiting step is never withdrawn.
        let mut steps = self.missing_steps();
        steps.retain(|step| !self.waits_for_groups(step));
        self.withdraw_rejected(now, &steps);
        // A request that is being withdrawn must not take effect afterwards.
        if self.first().is_pending(InternalCommand::Withdraw) {
            steps.retain(|step| step.intent.is_none());
        }
        if steps.is_empty() {
            return;
        }
        // Rotate through the steps, so that a rejected one does not block the others.
        let ConfigStep { change, context, intent } = steps.swap_remove(self.steps.next % steps.len());
        let op = AdminOp::Change { change, context: context.encode_to_vec().into() };
        self.request_admin(turn, AdminWait::Reconcile { intent, at: now }, op);
    }

    /// Whether the step removes a member that a data group may still need.
    ///
    /// Any other disk that is dropped has been lost. The planner moves the groups off it only once the member table has
    /// its successor, so such a step cannot wait for that.
    fn waits_for_groups(&self, step: &ConfigStep) -> bool {
        let member = self.state.members.iter().filter(|record| record.member_id == step.context.member);
        step.context.removes && member.flat_map(MemberRecord::peers).any(|(disk, _)| self.state.placement.names(disk))
    }

    /// Withdraws a client's request that has been impossible for too long. `ready` steps go to the replica of group 0.
    fn withdraw_rejected(&mut self, now: Nanos, ready: &[ConfigStep]) {
        self.steps.rejected_since.retain(|intent, _| ready.iter().any(|step| step.intent == Some(*intent)));
        let withdrawal_if_due = |(member, intent): (u64, Intent), since: Nanos| {
            let delay = if intent == Intent::Promote { PROMOTE_DELAY } else { self.config.election_max };
            (now >= since.after(delay)).then_some(MemberChange::new(member, intent))
        };
        let withdrawal =
            self.steps.rejected_since.iter().find_map(|(intent, since)| withdrawal_if_due(*intent, *since));
        if let Some(op) = withdrawal
            && !self.first().is_pending(InternalCommand::Withdraw)
        {
            self.steps.rejected_since.remove(&(op.member, op.intent()));
            self.propose_system(now, InternalCommand::Withdraw, Op::MemberWithdraw(op));
        }
    }
}

/// How long a promotion is retried before it fails. A new leader needs this time to learn the learner's
/// progress.
const PROMOTE_DELAY: Nanos = Nanos::from_millis(200);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use triune_consensus::{ConfigChange, Configuration, Role};
    use triune_transport::{GroupId, NodeId};

    use super::super::FrontendConfig;
    use super::*;
    use crate::machine::queues::{Queues, ToReplica, ToReplicator};
    use crate::placement::{FIRST_DATA_GROUP, Row};

    /// The leader of five reachable members with one data group, which has `row`.
    fn leader(leaving: &[u64], row: Row) -> Frontend {
        let mut frontend = Frontend::new(FrontendConfig {
            node: NodeId(1),
            election_max: Nanos::from_secs(2),
            ..FrontendConfig::default()
        });
        let record = |disk| {
            let intent = if leaving.contains(&disk) { Intent::Remove } else { Intent::None };
            MemberRecord { disk, member_id: disk, intent: intent.into(), ..MemberRecord::default() }
        };
        frontend.pipeline(GroupId(0)).role.role = Role::Leader;
        frontend.links = (2..=5).map(|disk| (NodeId(disk), Nanos::ZERO)).collect();
        frontend.state.established = true;
        frontend.state.members = Arc::new((1..=5).map(record).collect());
        frontend.state.config = Arc::new(Configuration::of((1..=5).map(NodeId)));
        Arc::make_mut(&mut frontend.state.placement).rows.insert(FIRST_DATA_GROUP, row);
        frontend
    }

    /// One tick, in which group 0 rejects any change. Returns the disk that the leader tried to remove.
    fn tick(frontend: &mut Frontend) -> Option<u64> {
        let turn = &mut Turn { now: Nanos::ZERO, queues: &mut Queues::default(), out: &mut Vec::new() };
        frontend.reconcile(turn);
        let Some(ToReplicator::Replica(
            _,
            ToReplica::Admin { id, op: AdminOp::Change { change: ConfigChange::Remove(disk), .. } },
        )) = turn.queues.replicator.pop_back()
        else {
            return None;
        };
        frontend.on_admin(turn, id, &Err(AdminError::NoQuorum));
        Some(disk.0)
    }

    #[test]
    fn a_voter_is_removed_only_after_the_other_groups_have_confirmed_that_they_do_without() {
        let mut row = Row::with_initial_voters(vec![1, 2, 5]);
        assert_eq!(tick(&mut leader(&[5], row.clone())), None);
        row.retarget(vec![1, 2, 3], 10);
        assert_eq!(tick(&mut leader(&[5], row.clone())), None);
        row.end_move();
        assert_eq!(tick(&mut leader(&[5], row)), Some(5));
    }

    #[test]
    fn a_rejected_step_does_not_block_another() {
        let mut frontend = leader(&[4, 5], Row::with_initial_voters(vec![1, 2, 3]));
        assert_eq!([(); 2].map(|()| tick(&mut frontend)), [Some(4), Some(5)]);
    }
}
