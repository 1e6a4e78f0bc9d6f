//! Housekeeping, which needs no client: bootstrapping the member table, announcing addresses, raising and clearing the
//! quota alarm, transferring leaderships at shutdown, and notifying removed members.
//!
//! The frontend derives these tasks from the current state after each turn, so a lost command needs no retry logic.

use triune_transport::{Nanos, NodeId};

use super::Frontend;
use super::timing::WAIT_MAX;
use super::window::{InternalCommand, Pending, Waiter};
use crate::api::{AlarmKind, FIRST_GROUP, Output};
use crate::format::command::{Body, ConfigSettled, ControlOp};
use crate::machine::forward::Forward;
use crate::machine::queues::{ToReplicator, ToState, Turn};
use crate::store::Ops;
use crate::system::op::AlarmOp;
use crate::system::{self, MemberRecord, alarm_number};

#[derive(Debug, Default)]
pub(super) struct Housekeeping {
    /// A write was rejected because of the quota, and the alarm has yet to be proposed.
    pub(super) needs_alarm: bool,
    /// The member table has matched this member's own description at least once since its start.
    pub(super) is_announced: bool,
    phase: Phase,
    /// When the peers are next notified that this member has no leader.
    leaderless_at: Option<Nanos>,
    /// When the removed members that are still connected are next notified of their removal.
    notify_removed_at: Option<Nanos>,
}

/// The phase of the shutdown. While draining, the member transfers its leaderships.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Serving,
    Draining,
    Drained,
}

impl Housekeeping {
    pub(super) fn is_stopping(&self) -> bool {
        self.phase != Phase::Serving
    }

    pub(super) fn is_draining(&self) -> bool {
        self.phase == Phase::Draining
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.leaderless_at.into_iter().chain(self.notify_removed_at).min()
    }
}

impl Frontend {
    /// Runs at the end of each turn.
    pub(super) fn run_housekeeping(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        let is_initial_member = !self.config.form.members.is_empty();
        // In a new cluster, the first leader writes the member table.
        if self.state.established && self.state.members.is_empty() && is_initial_member {
            self.propose_system(now, InternalCommand::Form, system::Op::FormCluster(self.config.form.clone()));
        }
        self.announce(now);

        let member = self.state.header.member_id;
        // An alarm names its member, whose ID is 0 until the member table lists this disk.
        if self.housekeeping.needs_alarm && member != 0 && !self.first().is_pending(InternalCommand::Alarm) {
            self.housekeeping.needs_alarm = false;
            let quota_bytes = self.config.limits.quota_bytes;
            tracing::warn!(quota_bytes, "the store has reached this member's quota; raising NOSPACE for the cluster");
            let op = AlarmOp { clear: false, member, alarm: alarm_number(AlarmKind::Quota) };
            self.propose_system(now, InternalCommand::Alarm, system::Op::Alarm(op));
        }
        self.clear_quota_alarm(now);
        // The commit of any entry after the configuration proves that a quorum has the configuration. This entry
        // records that proof.
        if self.state.established && !self.state.settled {
            let op = ConfigSettled { config_index: self.state.config_index.0 };
            self.propose_internal(now, InternalCommand::Settle, ControlOp::ConfigSettled(op).encode());
        }
        if self.housekeeping.is_draining() {
            self.drain(turn);
        }
        self.report_no_leader(turn);
        self.notify_removed(turn);
    }

    /// Clears the quota's alarm when there is space again. The margin keeps the next write from raising it again.
    ///
    /// Quotas can differ, so each member clears its own alarm. The leader clears that of a member that is down or removed.
    fn clear_quota_alarm(&mut self, now: Nanos) {
        let limits = &self.config.limits;
        if !limits.clears_quota_alarm || self.state.bytes > limits.quota_bytes / 10 * 9 {
            return;
        }
        let is_up = |member| {
            let record = self.state.members.iter().find(|record| record.member_id == member);
            record.is_some_and(|record| self.is_reachable(NodeId(record.disk)))
        };
        let may_clear = |member| member == self.state.header.member_id || (self.first().role.leads() && !is_up(member));
        let alarm = self.state.quota_alarms.iter().copied().find(|member| may_clear(*member));
        if let Some(member) = alarm
            && !self.first().is_pending(InternalCommand::Alarm)
        {
            tracing::info!(member, "the store is below the quota again; clearing NOSPACE");
            let op = AlarmOp { clear: true, member, alarm: alarm_number(AlarmKind::Quota) };
            self.propose_system(now, InternalCommand::Alarm, system::Op::Alarm(op));
        }
    }

    /// Begins a shutdown, and notifies the state machine and the replicator.
    pub(super) fn begin_drain(&mut self, turn: &mut Turn<'_>) {
        self.housekeeping.phase = Phase::Draining;
        turn.queues.state.push_back(ToState::Drain);
        turn.queues.replicator.push_back(ToReplicator::Drain);
    }

    pub(super) fn propose_system(&mut self, now: Nanos, kind: InternalCommand, op: system::Op) {
        self.propose_internal(now, kind, Ops::One(op.into()).encode(None));
    }

    /// Proposes a command to group 0, unless an earlier one of the same kind is pending.
    fn propose_internal(&mut self, now: Nanos, kind: InternalCommand, body: Body) {
        let deadline = now.after(self.time_limit(WAIT_MAX));
        let version_max = self.config.version_max;
        let pipeline = self.pipeline(FIRST_GROUP);
        if pipeline.is_pending(kind) || (kind.is_for_leader() && !pipeline.role.leads()) {
            return;
        }

        let mut pending = Pending::new(Waiter::Internal(kind), body, deadline);
        if kind.is_for_leader() {
            pending.decided_in = Some(pipeline.role.epoch);
        }
        if kind == InternalCommand::Form {
            // A new cluster starts with the newest version of its first leader.
            pending.command.envelope.version = version_max;
        }
        pipeline.push(pending);
    }

    /// Writes this member's version and addresses into the member table, unless it has them.
    ///
    /// After the first match the table is left alone, so an address changed by an operator holds until the next start.
    fn announce(&mut self, now: Nanos) {
        // Without a session of this run, the local table may still be the one from before the start.
        let is_table_current = self.first().session.is_some();
        if self.housekeeping.is_announced || !is_table_current || self.first().is_pending(InternalCommand::Announce) {
            return;
        }
        let own = &self.config.announce;
        let Some(record) = self.state.members.iter().find(|record| record.disk == own.disk) else { return };
        self.housekeeping.is_announced = record.version == own.version
            && record.version_max == own.version_max
            && record.peer_addr == own.peer_addr
            && record.client_urls == own.client_urls
            && record.addrs == own.addrs;
        if !self.housekeeping.is_announced {
            self.propose_system(now, InternalCommand::Announce, system::Op::MemberUpdate(self.config.announce.clone()));
        }
    }

    /// Transfers the leadership of group 0, and reports when no leadership is left. The replicator transfers the
    /// others.
    fn drain(&mut self, turn: &mut Turn<'_>) {
        let has_successor = self.state.config.voters.len() > 1;
        if !has_successor || !self.pipelines.values().any(|pipeline| pipeline.role.leads()) {
            self.housekeeping.phase = Phase::Drained;
            turn.output(Output::Drained);
        } else if self.first().role.leads() && self.admin.is_empty() {
            // No transfer or configuration change is in flight. A transfer that has failed is thus retried here.
            self.resign(turn);
        }
    }

    /// Sends the peers a frame periodically while this member has no leader. It may have been removed without knowing
    /// it, and the peers respond to any frame of a removed member with `Forward::Removed`.
    fn report_no_leader(&mut self, turn: &mut Turn<'_>) {
        let disks = self.state.members.iter().flat_map(MemberRecord::peers).map(|(node, _)| node);
        let mut peers = disks.filter(|node| *node != self.config.node).peekable();
        if self.first().role.leader.is_some() || peers.peek().is_none() {
            self.housekeeping.leaderless_at = None;
            return;
        }
        // The interval is two election timeouts, so an ordinary election causes no frame.
        let next = turn.now.after(self.config.election_max).after(self.config.election_max);
        let due = *self.housekeeping.leaderless_at.get_or_insert(next);
        if turn.now >= due {
            self.housekeeping.leaderless_at = Some(next);
            for peer in peers {
                turn.send(peer, FIRST_GROUP, &Forward::Leaderless);
            }
        }
    }

    /// Notifies the removed members that are still connected of their removal. One that was removed before it received
    /// the member table sends no frame that could be answered. It only keeps a link open.
    fn notify_removed(&mut self, turn: &mut Turn<'_>) {
        let mut still_connected = self.links.keys().filter_map(|node| self.state.gone.get_key_value(node)).peekable();
        // Until the configuration is settled, the remaining voters may still need the removed one.
        if !self.state.settled || still_connected.peek().is_none() {
            self.housekeeping.notify_removed_at = None;
        } else if self.housekeeping.notify_removed_at.is_none_or(|at| turn.now >= at) {
            self.housekeeping.notify_removed_at = Some(turn.now.after(self.config.election_max));
            for (node, addr) in still_connected {
                turn.output(Output::RemovedPeer { node: *node, addr: addr.clone() });
                turn.send(*node, FIRST_GROUP, &Forward::Removed);
            }
        }
    }
}
