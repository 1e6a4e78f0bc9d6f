//! The leader of group 0 changes its configuration, one step at a time, until it matches the member table.
//!
//! The *member table* in group 0 says which members should vote. Operators change only that table, and the consensus
//! configurations follow it. A member votes under the ID of its *disk*. The *edge* is the part of a member that submits
//! commands, and its *tick* is a timer that runs while work remains.
//!
//! `system/reconcile.rs` computes the steps, and the edge's tick calls [`Edge::reconcile`] to request one. A step that
//! drops a disk waits until a *poll* confirms that every other group has made the same change. The poll sends each
//! group a *probe*, a command without effect:
//!
//! ```text
//! the local replicas show the change ──▶ probe each group's log, twice ──▶ all answers show the change ──▶ the step
//!                                         ╰── starts over if the table or group 0's configuration changes
//! ```
//! 1. The local replicas may lag. A probe returns the active configuration at its own position in the log.
//! 2. After the first probe, no leader of the group acts on a member table older than the one that requires the step
//!    (`Probe::table_index_min`), so the change is not reverted.
//! 3. The first probe shows that the change is committed, and the second is proposed only after that. Once the second is
//!    committed, a quorum of the new voters has the change on disk and no longer needs the disk that it left out.
//! 4. A promotion or removal that needs unreachable members is withdrawn, so that its client gets an error.
//!
//! A cluster with a [placement table](crate::placement) needs no poll, because each group confirms its own moves.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use triune_consensus::{AdminError, AdminOp, ConfigChange, Configuration};
use triune_transport::{GroupId, Nanos};

use super::window::{Duty, Pending, Waiter};
use super::{AdminWait, Edge};
use crate::format::command::{ControlOp, Probe};
use crate::machine::queues::Turn;
use crate::system::op::MemberChange;
use crate::system::reconcile::{ConfigStep, steps_of_first_group};
use crate::system::{Intent, MemberRecord, Op};

/// The progress of the configuration changes that the leader of group 0 requests.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// When group 0's next step began to wait for another group.
    behind_since: Option<Nanos>,
    /// Selects the step to request next. It advances with each refusal.
    next: usize,
    /// When a step that a client waits for was first refused, by member ID and kind of change.
    refused_since: BTreeMap<(u64, Intent), Nanos>,
    poll: Option<ConfigPoll>,
}

/// The configurations of the other groups, asked for through their logs.
#[derive(Debug)]
struct ConfigPoll {
    /// The member table and group 0's configuration when the poll began.
    members: Arc<Vec<MemberRecord>>,
    config: Arc<Configuration>,
    /// The sequence numbers of the unanswered probes.
    unanswered: BTreeMap<GroupId, u64>,
    /// The answers of both passes.
    found: Vec<Configuration>,
    /// Whether the unanswered probes are those of the second pass.
    is_second: bool,
}

impl Steps {
    /// Records the configuration in which a probe was applied, if the poll waits for that probe.
    pub(super) fn on_probed(&mut self, group: GroupId, seq: u64, config: &Configuration) {
        if let Some(poll) = self.poll.as_mut().filter(|poll| poll.unanswered.get(&group) == Some(&seq)) {
            poll.unanswered.remove(&group);
            poll.found.push(config.clone());
        }
    }

    /// Notes that the replica has refused a step that was requested at `at`.
    pub(super) fn on_refused(&mut self, intent: Option<(u64, Intent)>, error: &AdminError, at: Nanos) {
        self.next = self.next.wrapping_add(1);
        if let (Some(intent), AdminError::LearnerLags | AdminError::NoQuorum) = (intent, error) {
            self.refused_since.entry(intent).or_insert(at);
        }
    }
}

impl Edge {
    /// Returns the changes that group 0's configuration needs to match the member table.
    pub(super) fn missing_steps(&self) -> Vec<ConfigStep> {
        steps_of_first_group(&self.state.members, &self.state.config)
    }

    /// Discards the progress after a change of leader or term.
    pub(super) fn forget_steps(&mut self) {
        self.steps.refused_since.clear();
        self.end_poll();
    }

    /// Moves the configuration a step towards what the member table asks for. Retried at every tick; the replica
    /// refuses what cannot be done yet.
    pub(super) fn reconcile(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        if !self.state.established || !self.first().role.leads() {
            self.steps.behind_since = None;
            return;
        }
        // A leader that shuts down leaves the steps to its successor. Only one request to the replica runs at a time.
        if self.duties.is_stopping() || !self.admin.is_empty() {
            return;
        }

        // `waiting` gets the steps that the other groups are not ready for, as far as the local replicas show.
        let has_placement_table = self.state.placement.has_data_groups();
        let seems_done = |step: &ConfigStep| {
            if has_placement_table {
                !self.is_member_still_needed(step)
            } else {
                step.is_done_in(self.state.others.iter())
            }
        };
        let (mut steps, waiting): (Vec<_>, Vec<_>) = self.missing_steps().into_iter().partition(seems_done);
        // With a placement table, a removal waits until all groups have moved off the member. That may take hours, and
        // goes on after its call has timed out. So a waiting step is never withdrawn there.
        self.withdraw_refused(now, &steps, if has_placement_table { &[] } else { &waiting });
        // A request that is being withdrawn must not take effect afterwards.
        if self.first().is_pending(Duty::Withdraw) {
            steps.retain(|step| step.intent.is_none());
        }
        if !has_placement_table {
            self.retain_confirmed(turn, &mut steps, waiting.is_empty());
        }
        if steps.is_empty() {
            return;
        }
        // Rotate through the steps, so that a refused one does not block the others.
        let ConfigStep { change, context, intent } = steps.swap_remove(self.steps.next % steps.len());
        let op = AdminOp::Change { change, context: context.encode_to_vec().into() };
        self.request_admin(turn, AdminWait::Reconcile { intent, at: now }, op);
    }

    /// Whether the step removes a member that a group may still need.
    fn is_member_still_needed(&self, step: &ConfigStep) -> bool {
        let member = self.state.members.iter().filter(|record| record.member_id == step.context.member);
        step.context.removes && member.flat_map(MemberRecord::peers).any(|(disk, _)| self.state.placement.names(disk))
    }

    /// Drops the steps that the other groups have not confirmed. `none_waits` says that no further step waits for them.
    fn retain_confirmed(&mut self, turn: &mut Turn<'_>, steps: &mut Vec<ConfigStep>, none_waits: bool) {
        let drops_disk = steps.iter().any(ConfigStep::drops_disk);
        let is_polled = if drops_disk { self.poll() } else { false };
        let awaits_poll = drops_disk && !is_polled;
        if none_waits && !awaits_poll {
            self.steps.behind_since = None;
        } else {
            // Another group has not confirmed the change yet. If that lasts, this member may be cut off from the group,
            // so it hands the leadership of group 0 to another member.
            let since = *self.steps.behind_since.get_or_insert(turn.now);
            if self.state.config.voters.len() > 1 && turn.now >= since.after(BEHIND_PATIENCE) {
                self.steps.behind_since = None;
                steps.clear();
                return self.resign(turn);
            }
        }

        if !is_polled {
            steps.retain(|step| !step.drops_disk());
        } else if let Some(poll) = &self.steps.poll {
            let count = steps.len();
            steps.retain(|step| step.is_done_in(poll.found.iter()));
            if steps.len() < count {
                // The poll came too early for some step. Repeat it even if other steps remain: the replica may keep
                // refusing those.
                self.end_poll();
            }
        }
    }

    /// Withdraws a client's request that has been impossible for too long. `ready` steps go to the replica of group 0;
    /// `waiting` steps are not yet done in the other groups.
    fn withdraw_refused(&mut self, now: Nanos, ready: &[ConfigStep], waiting: &[ConfigStep]) {
        // The leaders of the other groups do not report their refusals, so they are inferred from this member's links.
        let blocked: Vec<_> =
            waiting.iter().filter(|step| self.lacks_members(step)).filter_map(|step| step.intent).collect();
        let refused_since = &mut self.steps.refused_since;
        refused_since
            .retain(|intent, _| blocked.contains(intent) || ready.iter().any(|step| step.intent == Some(*intent)));
        for intent in blocked {
            refused_since.entry(intent).or_insert(now);
        }

        let withdrawal_if_due = |(member, intent): (u64, Intent), since: Nanos| {
            let patience = if intent == Intent::Promote { PROMOTE_PATIENCE } else { self.config.election_max };
            (now >= since.after(patience)).then_some(MemberChange::new(member, intent))
        };
        let withdrawal = self.steps.refused_since.iter().find_map(|(intent, since)| withdrawal_if_due(*intent, *since));
        if let Some(op) = withdrawal
            && !self.first().is_pending(Duty::Withdraw)
        {
            self.steps.refused_since.remove(&(op.member, op.intent()));
            self.propose_system(now, Duty::Withdraw, Op::MemberWithdraw(op));
        }
    }

    /// Whether the step leaves too few reachable voters for a quorum.
    fn lacks_members(&self, step: &ConfigStep) -> bool {
        let is_reachable = |node| self.is_reachable(node);
        let ConfigChange::Remove(node) = step.change else { return false };
        let mut rest = Configuration::clone(&self.state.config);
        let was_voter = rest.voters.remove(&node);
        let has_quorums = rest.is_commit_quorum(is_reachable) && rest.is_election_quorum(is_reachable);
        was_voter && !has_quorums
    }

    /// Starts or continues the poll. Returns whether every other group has answered twice.
    fn poll(&mut self) -> bool {
        self.repeat_lost_probes();
        let is_current = |poll: &ConfigPoll| {
            // A change of either makes a new `Arc`, so comparing the pointers is enough.
            Arc::ptr_eq(&poll.members, &self.state.members) && Arc::ptr_eq(&poll.config, &self.state.config)
        };
        // The answers of the first pass are kept for the second. Any other new pass starts from nothing.
        let (is_second, found) = match &mut self.steps.poll {
            Some(poll) if !is_current(poll) => (false, Vec::new()),
            Some(poll) if !poll.unanswered.is_empty() => return false,
            Some(poll) if poll.is_second => return true,
            Some(poll) => (true, std::mem::take(&mut poll.found)),
            None => (false, Vec::new()),
        };
        self.end_poll();
        let mut unanswered = BTreeMap::new();
        for group in (1..self.config.form.groups).map(GroupId) {
            unanswered.insert(group, self.probe(group));
        }
        let members = Arc::clone(&self.state.members);
        let config = Arc::clone(&self.state.config);
        // In a cluster of one group there is nobody to ask.
        let done = unanswered.is_empty();
        self.steps.poll = Some(ConfigPoll { members, config, unanswered, found, is_second: is_second || done });
        done
    }

    /// Queues a probe for the group, and returns its sequence number.
    fn probe(&mut self, group: GroupId) -> u64 {
        let probe = ControlOp::Probe(Probe { table_index_min: self.state.index.0 });
        // The probe has no deadline. It is sent again until it is answered or the poll ends.
        self.lane(group).push(Pending::new(Waiter::Nobody, probe.encode(), Nanos::MAX))
    }

    /// Replaces the probes that were given up. One that reaches this member inside a snapshot has no answer.
    fn repeat_lost_probes(&mut self) {
        let Some(mut poll) = self.steps.poll.take() else { return };
        for (group, seq) in &mut poll.unanswered {
            if self.lane(*group).window.get_mut(*seq).is_none() {
                *seq = self.probe(*group);
            }
        }
        self.steps.poll = Some(poll);
    }

    /// Drops the poll, and takes its unanswered probes out of their groups' lists of commands to send.
    fn end_poll(&mut self) {
        let Some(poll) = self.steps.poll.take() else { return };
        for (group, seq) in poll.unanswered {
            self.lane(group).window.take(seq);
        }
    }
}

/// How long a leader waits for the other groups before it transfers its leadership.
const BEHIND_PATIENCE: Nanos = Nanos::from_secs(10);
/// How long a manual promotion is retried before it fails. A new leader needs this time to learn the learner's
/// progress.
const PROMOTE_PATIENCE: Nanos = Nanos::from_millis(200);

#[cfg(test)]
mod tests {
    use triune_consensus::Role;
    use triune_transport::NodeId;

    use super::super::{EdgeConfig, FormCluster};
    use super::*;
    use crate::machine::queues::{Queues, ToOrder, ToReplica};

    fn voters(disks: &[u64]) -> Configuration {
        Configuration::of(disks.iter().copied().map(NodeId))
    }

    /// The leader of five members with two groups. Its replica of group 1 already lacks the disks that are `leaving`.
    fn leader(leaving: &[u64]) -> Edge {
        let mut edge = Edge::new(EdgeConfig {
            node: NodeId(1),
            form: FormCluster { groups: 2, ..FormCluster::default() },
            election_max: Nanos::from_secs(2),
            ..EdgeConfig::default()
        });
        let record = |disk| {
            let intent = if leaving.contains(&disk) { Intent::Remove } else { Intent::None };
            MemberRecord { disk, member_id: disk, intent: intent.into(), ..MemberRecord::default() }
        };
        edge.lane(GroupId(0)).role.role = Role::Leader;
        edge.state.established = true;
        edge.state.members = Arc::new((1..=5).map(record).collect());
        edge.state.config = Arc::new(voters(&[1, 2, 3, 4, 5]));
        edge.state.others =
            Arc::new([Configuration::of((1..=5).filter(|disk| !leaving.contains(disk)).map(NodeId))].into());
        edge
    }

    /// One tick, in which group 1 answers probes with these voters and group 0 refuses any change. Returns the disk that
    /// the leader tried to remove.
    fn tick(edge: &mut Edge, group_1: &[u64]) -> Option<u64> {
        let turn = &mut Turn { now: Nanos::ZERO, queues: &mut Queues::default(), out: &mut Vec::new() };
        edge.reconcile(turn);
        for seq in edge.lanes[&GroupId(1)].window.find(|_| true) {
            edge.steps.on_probed(GroupId(1), seq, &voters(group_1));
        }
        let Some(ToOrder::Replica(
            _,
            ToReplica::Admin { id, op: AdminOp::Change { change: ConfigChange::Remove(disk), .. } },
        )) = turn.queues.order.pop_back()
        else {
            return None;
        };
        edge.on_admin(turn, id, &Err(AdminError::NoQuorum));
        Some(disk.0)
    }

    #[test]
    fn a_voter_is_removed_only_if_both_probes_show_it_removed() {
        let (old, new): (&[u64], &[u64]) = (&[1, 2, 3, 4, 5], &[1, 2, 3, 4]);
        for (first, second, removed) in [(old, old, None), (new, old, None), (old, new, None), (new, new, Some(5))] {
            let mut edge = leader(&[5]);
            let ticks = [first, second, new].map(|answer| tick(&mut edge, answer));
            assert_eq!(ticks, [None, None, removed], "{first:?}, then {second:?}");
        }
    }

    #[test]
    fn a_refused_step_does_not_block_one_that_the_poll_missed() {
        let mut edge = leader(&[4, 5]);
        assert_eq!([(); 3].map(|()| tick(&mut edge, &[1, 2, 3, 4])), [None, None, Some(5)]);
        assert!((0..10).any(|_| tick(&mut edge, &[1, 2, 3]) == Some(4)));
    }
}
