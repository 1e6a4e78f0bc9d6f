//! The true time, and the checker of the clocks that the members publish.
//!
//! 1. Log time is never ahead of the true time, whatever is done to the system clocks and to one monotonic clock. Only a
//!    start of most voters takes it from the system clocks. It falls behind only by the time that a clock was frozen.
//! 2. One wrong system clock among three or more does not affect any member's wall-clock time.
//! 3. In the end, every member has the wall-clock time of a majority.
//!
//! A client does not see the log time of its entry. The entry is stamped between the call and the response, and the
//! errors seen here give a checker bounds for it.

use std::collections::BTreeSet;

use triune_member::api::Time;
use triune_sim::Clock;
use triune_transport::{Nanos, NodeId};

use crate::member::node::{DRIFT_PPM, Node};

/// The clocks at one moment.
pub struct Clocks<'a> {
    pub now: Nanos,
    pub nodes: &'a [Node],
    pub error: ClockError,
}

/// The minimum and maximum difference so far between any member's log time and the true time, in ms.
#[derive(Clone, Copy, Default)]
pub struct ClockError(i64, i64);

#[derive(Default)]
pub struct ClockChecker {
    pub error: ClockError,
    stepped: BTreeSet<usize>,
    /// The sum of all steps.
    steps_ms: u64,
    /// The member whose monotonic clock jumps.
    jumper: Option<usize>,
    /// The sum of all freezes of monotonic clocks.
    frozen_ms: u64,
    /// The error that the last start of most voters may have left.
    excused_ms: u64,
    /// A wrong clock may have decided the wall-clock time.
    was_misled: bool,
}

impl Clocks<'_> {
    pub fn true_ms(&self) -> u64 {
        true_ms(self.now)
    }

    /// Returns `None` while the member does not know the cluster's time.
    pub fn time(&self, member: usize) -> Option<Time> {
        self.nodes[member].time(self.now)
    }

    /// Returns a lower bound on the log time of an entry that was requested at the true time `sent_ms`.
    pub const fn log_ms_min(&self, sent_ms: u64) -> u64 {
        sent_ms.saturating_add_signed(self.error.0 - MARGIN_MS)
    }

    /// Returns an upper bound on the log time of every entry so far.
    pub fn log_ms_max(&self) -> u64 {
        self.true_ms().saturating_add_signed(self.error.1 + MARGIN_MS)
    }
}

impl ClockChecker {
    pub fn stepped(&mut self, member: usize, ms: i64) {
        self.stepped.insert(member);
        self.steps_ms += ms.unsigned_abs();
        self.was_misled |= self.stepped.len() > 1;
    }

    /// Whether the member's monotonic clock may jump: it must remain a minority.
    pub fn try_jump(&mut self, nodes: &[Node], member: usize) -> bool {
        let mut views = nodes.iter().filter_map(|node| node.member.as_ref()?.view());
        views.all(|view| view.config.voters.len() >= 2) && *self.jumper.get_or_insert(member) == member
    }

    pub const fn froze(&mut self, span: Nanos) {
        self.frozen_ms += span.as_millis();
    }

    /// Checks a member's clocks. `is_first` if it has just learned the cluster's time.
    pub fn observe(&mut self, now: Nanos, nodes: &[Node], member: usize, is_first: bool) -> Result<(), String> {
        let node = &nodes[member];
        let (Some(time), Some(view)) = (node.time(now), node.member.as_ref().and_then(|it| it.view())) else {
            return Ok(());
        };
        if node.frozen_at.is_some() {
            return Ok(());
        }
        let voters = &view.config.voters;
        let knows = |other: &&Node| other.id != node.id && voters.contains(&other.id) && other.time(now).is_some();
        let may_be_cold = is_first && nodes.iter().filter(knows).count() <= voters.len() / 2;
        if may_be_cold && self.steps_ms > 0 {
            // A wrong clock looks like downtime, and does so again if the wall-clock time was corrected in between.
            self.excused_ms = self.error.1.unsigned_abs() + self.steps_ms;
        }
        self.was_misled |= self.steps_ms > 0 && (may_be_cold || voters.len() < 3);

        let [log_ms, wall_time_ms] =
            [time.log_ms, time.wall_time_ms()].map(|ms| ms.cast_signed() - true_ms(now).cast_signed());
        self.error = ClockError(self.error.0.min(log_ms), self.error.1.max(log_ms));
        let error_ms_max = ERROR_MS_MAX + now.as_millis() * DRIFT_PPM as u64 / 1_000_000 + self.excused_ms;
        if log_ms.unsigned_abs() > error_ms_max + if log_ms < 0 { self.frozen_ms } else { 0 } {
            return Err(format!("the log time of {} is off by {log_ms} ms", node.name));
        }
        if wall_time_ms.unsigned_abs() > error_ms_max + self.frozen_ms && !self.was_misled {
            return Err(format!("one wrong clock has moved the wall-clock time of {} by {wall_time_ms} ms", node.name));
        }
        Ok(())
    }
}

pub fn follow_majority(now: Nanos, nodes: &[Node], voters: &[NodeId]) -> bool {
    let walls = || nodes.iter().filter(|node| voters.contains(&node.id)).map(|node| node.clock.wall_ms_at(now));
    nodes.iter().filter(|node| !node.gone).all(|node| {
        node.time(now).map(|time| time.wall_time_ms().cast_signed()).is_some_and(|wall_time_ms| {
            let is_majority = |count| count > voters.len() / 2;
            // An even number of voters can be split in half. Any time between the halves is right then.
            !is_majority(walls().filter(|wall| *wall < wall_time_ms - SKEW_MS_MAX).count())
                && !is_majority(walls().filter(|wall| *wall > wall_time_ms + SKEW_MS_MAX).count())
        })
    })
}

fn true_ms(now: Nanos) -> u64 {
    Clock::default().wall_ms_at(now).cast_unsigned()
}

/// Covers rounding, and the drift between two observations.
const MARGIN_MS: i64 = 10;
/// A report counts for this long, and a clock that is set by it can be off by as much.
const ERROR_MS_MAX: u64 = 3_000;
const SKEW_MS_MAX: i64 = 1_600;
