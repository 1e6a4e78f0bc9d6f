//! What a member does without a client: it forms the cluster, announces its addresses, raises the quota's alarm, hands
//! over its leaderships at shutdown, and helps removed members to learn of their removal.
//!
//! Each duty is derived from the current state at the end of every turn, so a lost command needs no retry logic.

use triune_transport::Nanos;

use super::Edge;
use super::timing::WAIT_MAX;
use super::window::{Duty, Pending, Waiter};
use crate::api::{AlarmKind, FIRST_GROUP, Output};
use crate::format::command::{Body, ConfigSettled, ControlOp};
use crate::machine::forward::Forward;
use crate::machine::queues::{ToOrder, ToState, Turn};
use crate::store::Ops;
use crate::system::op::AlarmOp;
use crate::system::{self, MemberRecord, alarm_number};

#[derive(Debug, Default)]
pub(super) struct Duties {
    pub(super) needs_alarm: bool,
    /// The member table has matched this member's own description at least once since its start.
    pub(super) is_announced: bool,
    phase: Phase,
    leaderless_at: Option<Nanos>,
    farewell_at: Option<Nanos>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Serving,
    Draining,
    Drained,
}

impl Duties {
    pub(super) fn is_stopping(&self) -> bool {
        self.phase != Phase::Serving
    }

    pub(super) fn is_draining(&self) -> bool {
        self.phase == Phase::Draining
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.leaderless_at.into_iter().chain(self.farewell_at).min()
    }
}

impl Edge {
    pub(super) fn do_duties(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        if self.state.established && self.state.members.is_empty() && !self.config.form.members.is_empty() {
            self.propose_system(now, Duty::Form, system::Op::FormCluster(self.config.form.clone()));
        }
        if self.first().session.is_some() && !self.first().is_pending(Duty::Announce) && self.needs_announcing() {
            self.propose_system(now, Duty::Announce, system::Op::MemberUpdate(self.config.announce.clone()));
        }
        let member = self.state.header.member_id;
        if member != 0 && !self.first().is_pending(Duty::Alarm) && std::mem::take(&mut self.duties.needs_alarm) {
            let op = AlarmOp { clear: false, member, alarm: alarm_number(AlarmKind::Quota) };
            self.propose_system(now, Duty::Alarm, system::Op::Alarm(op));
        }
        if self.state.established && !self.state.settled {
            let op = ConfigSettled { config_index: self.state.config_index.0 };
            self.propose_duty(now, Duty::Settle, ControlOp::ConfigSettled(op).encode());
        }
        if self.duties.is_draining() {
            self.drain(turn);
        }
        self.report_no_leader(turn);
        self.notify_removed(turn);
    }

    pub(super) fn begin_drain(&mut self, turn: &mut Turn<'_>) {
        self.duties.phase = Phase::Draining;
        // The peers must not hand back what they are about to get.
        self.gossip.repeat_at = None;
        turn.queues.state.push_back(ToState::Drain);
        turn.queues.order.push_back(ToOrder::Drain);
    }

    pub(super) fn propose_system(&mut self, now: Nanos, duty: Duty, op: system::Op) {
        self.propose_duty(now, duty, Ops::One(op.into()).encode(None));
    }

    /// Does nothing while an earlier command for the same duty is pending.
    fn propose_duty(&mut self, now: Nanos, duty: Duty, body: Body) {
        let deadline = now.after(self.time_limit(WAIT_MAX));
        let version_max = self.config.version_max;
        let lane = self.lane(FIRST_GROUP);
        let only_in = matches!(duty, Duty::Form | Duty::Settle | Duty::Withdraw | Duty::Move | Duty::Vote)
            .then_some(lane.role.epoch);
        if !lane.is_pending(duty) && (only_in.is_none() || lane.role.leads()) {
            let mut pending = Pending { only_in, ..Pending::new(Waiter::Duty(duty), body, deadline) };
            if duty == Duty::Form {
                pending.command.envelope.version = version_max;
            }
            lane.push(pending);
        }
    }

    /// After the first match the table is left alone, so an address changed by an operator holds until the next start.
    fn needs_announcing(&mut self) -> bool {
        let own = &self.config.announce;
        let record = self.state.members.iter().find(|record| record.disk == own.disk);
        let Some(record) = record.filter(|_| !self.duties.is_announced) else { return false };
        self.duties.is_announced =
            (&record.version, &record.peer_addr, &record.client_urls, &record.addrs, record.version_max)
                == (&own.version, &own.peer_addr, &own.client_urls, &own.addrs, own.version_max);
        !self.duties.is_announced
    }

    /// The order machine hands over the other groups.
    fn drain(&mut self, turn: &mut Turn<'_>) {
        if self.state.config.voters.len() <= 1 || !self.lanes.values().any(|lane| lane.role.leads()) {
            self.duties.phase = Phase::Drained;
            turn.output(Output::Drained);
        } else if self.first().role.leads() && self.admin.is_empty() {
            self.resign(turn);
        }
    }

    /// A member without a leader may have been removed. Any frame makes its peers tell it so.
    fn report_no_leader(&mut self, turn: &mut Turn<'_>) {
        let disks = self.state.members.iter().flat_map(MemberRecord::peers).map(|(node, _)| node);
        let mut peers = disks.filter(|node| *node != self.config.node).peekable();
        if self.first().role.leader.is_some() || peers.peek().is_none() {
            self.duties.leaderless_at = None;
            return;
        }
        let next = turn.now.after(self.config.election_max).after(self.config.election_max);
        if turn.now >= *self.duties.leaderless_at.get_or_insert(next) {
            self.duties.leaderless_at = Some(next);
            peers.for_each(|peer| turn.send(peer, FIRST_GROUP, &Forward::Leaderless));
        }
    }

    /// A member that was removed before it received the member table sends no frames. It only keeps a link open.
    fn notify_removed(&mut self, turn: &mut Turn<'_>) {
        let mut linked = self.links.keys().filter_map(|node| self.state.gone.get_key_value(node)).peekable();
        if !self.state.settled || linked.peek().is_none() {
            self.duties.farewell_at = None;
        } else if self.duties.farewell_at.is_none_or(|at| turn.now >= at) {
            self.duties.farewell_at = Some(turn.now.after(self.config.election_max));
            for (node, addr) in linked {
                turn.output(Output::Farewell { node: *node, addr: addr.clone() });
                turn.send(*node, FIRST_GROUP, &Forward::Removed);
            }
        }
    }
}
