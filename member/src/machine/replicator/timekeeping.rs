//! Connects the cluster's clocks (`clock/`) to the peers, the logs and the APIs.
//!
//! After each input, the replicator reports changes to its host and its peers. If the wall-clock time has stepped, a
//! leader also logs a no-op, because the stores take the time from the log.

use triune_transport::{GroupId, Nanos};

use super::Replicator;
use super::clock::SKEW_MS_MAX;
use crate::api::{FIRST_GROUP, Output};
use crate::format::command::{Command, ControlOp, Envelope, Probe};
use crate::machine::queues::{ToClock, ToState, Turn};

impl Replicator {
    pub(super) fn step_clocks(&mut self, turn: &mut Turn<'_>, message: ToClock) {
        let now = turn.now;
        let (before, origin_before) = (self.clocks.shown(), self.clocks.known_origin(now));
        if origin_before.is_none() {
            // What was gained meanwhile has been reported as a stall.
            self.clocks.take_gain(now);
        }
        self.update_clocks(now, message);
        let (after, origin_after) = (self.clocks.shown(), self.clocks.known_origin(now));
        if let Some(clock) = after
            && after != before
        {
            turn.output(Output::Clock(clock));
        }
        // The leader's timers run on the monotonic clock, so what that has gained on the majority must not count.
        if let Some(gain) = self.clocks.take_gain(now) {
            turn.queues.state.push_back(ToState::Stalled { since: now.since(gain) });
        }

        // The host sends the system clock once a second.
        let is_tick = matches!(message, ToClock::Wall { .. });
        let has_started = origin_before.is_none() && origin_after.is_some();
        // A leader accepts no command while it does not know the time, so it must not wait for the periodic reports.
        let needs_time = origin_after.is_none() && matches!(message, ToClock::Logged { is_end: true, .. });
        if has_started || needs_time {
            self.broadcast_status(turn);
        } else if let ToClock::Report(from, report) = message
            && report.wants_reply
        {
            self.reply_with_status(turn, from);
        }
        if is_tick {
            self.log_skew();
        }

        let Some(after) = self.clocks.time(now) else { return };
        // Each group that this member leads logs the new offset if its log has another. That is checked each second,
        // and immediately when the clocks start or step.
        let has_stepped = |offset_ms: i64| after.wall_offset_ms.abs_diff(offset_ms) > LAG_MS_MAX;
        if is_tick || before.is_none_or(|clock| has_stepped(clock.wall_offset_ms)) {
            let outdated = self.slots.iter().filter(|(_, slot)| slot.role.leads() && has_stepped(slot.wall_offset_ms));
            let outdated: Vec<_> = outdated.map(|(group, _)| *group).collect();
            for group in outdated {
                self.log_time(turn, group);
            }
        }
    }

    fn update_clocks(&mut self, now: Nanos, message: ToClock) {
        match message {
            ToClock::Review => {}
            ToClock::Wall { ms, at } => self.clocks.on_wall(at, ms),
            ToClock::Report(from, report) => self.clocks.on_report(now, from, report),
            ToClock::Logged { group, time, is_end } => {
                if let Some(slot) = self.slots.get_mut(&group) {
                    slot.wall_offset_ms = time.wall_offset_ms;
                }
                self.clocks.on_stamp(time.log_ms);
                if group == FIRST_GROUP {
                    self.clocks.set_log_end(is_end.then_some(time));
                }
            }
        }
        let voters = self.views().next().map(|(_, view)| view.config.voters);
        self.clocks.review(now, voters.unwrap_or_default());
    }

    /// Logs a no-op, for its stamp. Reads and the next start take the wall-clock time from the log, so even an idle
    /// group must learn of a step.
    fn log_time(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let probe = ControlOp::Probe(Probe::default()).encode();
        let command = Command::new(Envelope { group, ..Envelope::default() }, probe);
        self.propose_local(turn, command);
    }

    fn log_skew(&mut self) {
        let ahead_ms = self.clocks.skew_ms();
        let disagrees = ahead_ms.abs() > SKEW_MS_MAX;
        let disagreed = std::mem::replace(&mut self.clock_disagrees, disagrees);
        match (disagreed, disagrees) {
            (false, true) => tracing::warn!(
                ahead_ms,
                "this machine's clock disagrees with the majority, whose wall-clock time is used; check time synchronization"
            ),
            (true, false) => tracing::info!("this machine's clock agrees with the majority again"),
            _ => {}
        }
    }
}

/// How far the wall-clock time in an idle group's log may drift from the leader's.
const LAG_MS_MAX: u64 = 100;
