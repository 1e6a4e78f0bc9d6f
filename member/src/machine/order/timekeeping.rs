//! Connects the clocks to the peers, the logs and the APIs.

use triune_transport::{GroupId, NodeId};

use super::Order;
use super::clock::SKEW_MS_MAX;
use crate::api::{FIRST_GROUP, Output};
use crate::format::command::{Command, ControlOp, Envelope, Probe};
use crate::machine::forward::Forward;
use crate::machine::queues::{ToClock, Turn};

impl Order {
    pub(super) fn step_clocks(&mut self, turn: &mut Turn<'_>, message: ToClock) {
        let before = self.clocks.get();
        match message {
            ToClock::Wall { ms, at } => self.clocks.on_wall(at, ms),
            ToClock::Report(from, report) => self.clocks.on_report(turn.now, from, report),
            ToClock::Logged { group, time, is_end } => {
                self.slots.entry(group).and_modify(|slot| slot.day_offset_ms = time.day_offset_ms);
                self.clocks.on_stamp(time.log_ms);
                if is_end && group == FIRST_GROUP {
                    self.clocks.on_log_end(time);
                }
            }
        }
        let voters = self.views().next().map(|(_, view)| view.config.voters.clone());
        self.clocks.review(turn.now, voters.unwrap_or_default());
        let after = self.clocks.get();
        if let Some(clock) = after.filter(|_| after != before) {
            turn.output(Output::Clock(clock));
        }

        let is_tick = matches!(message, ToClock::Wall { .. });
        // A new leader must not wait for the next second if it has missed all reports.
        let needs_time = after.is_none() && matches!(message, ToClock::Logged { is_end: true, .. });
        if is_tick || needs_time || before.is_some() != after.is_some() {
            self.links.keys().for_each(|peer| self.send_time(turn, *peer));
        } else if let (ToClock::Report(from, report), Some(_)) = (message, after)
            && report.time.is_none()
        {
            self.send_time(turn, from);
        }
        if is_tick {
            self.log_skew();
        }
        let has_stepped =
            |offset_ms: i64| after.is_some_and(|clock| clock.day_offset_ms.abs_diff(offset_ms) > LAG_MS_MAX);
        if is_tick || before.is_none_or(|clock| has_stepped(clock.day_offset_ms)) {
            let outdated = self.slots.iter().filter(|(_, slot)| slot.role.leads() && has_stepped(slot.day_offset_ms));
            for group in outdated.map(|(group, _)| *group).collect::<Vec<_>>() {
                self.log_time(turn, group);
            }
        }
    }

    pub(super) fn send_time(&self, turn: &mut Turn<'_>, peer: NodeId) {
        turn.send(peer, FIRST_GROUP, &Forward::Time(self.clocks.report(turn.now)));
    }

    /// Reads and the next start take the time of day from the log, so even an idle group must learn of a step.
    fn log_time(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let probe = ControlOp::Probe(Probe::default()).encode();
        self.propose(turn, None, Command::new(Envelope { group, ..Envelope::default() }, probe), None);
    }

    fn log_skew(&mut self) {
        let ahead_ms = self.clocks.skew_ms();
        let disagrees = ahead_ms.abs() > SKEW_MS_MAX;
        match (std::mem::replace(&mut self.disagrees, disagrees), disagrees) {
            (false, true) => tracing::warn!(
                ahead_ms,
                "this machine's clock disagrees with the majority, whose time of day is used; check time synchronization"
            ),
            (true, false) => tracing::info!("this machine's clock agrees with the majority again"),
            _ => {}
        }
    }
}

/// How far the time of day in an idle group's log may drift from the leader's.
const LAG_MS_MAX: u64 = 100;
