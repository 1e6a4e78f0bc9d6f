//! The true time, and how far a member's wall clock or the time in a log can be from it.
//!
//! A client does not see the log time of its entry. The entry is stamped between the call and the answer, so this gives
//! a checker bounds for it.

use triune_sim::Clock;
use triune_transport::Nanos;

use crate::node::Node;

/// The clocks at one moment.
pub struct Clocks<'a> {
    pub now: Nanos,
    pub nodes: &'a [Node],
    pub error: ClockError,
}

/// A bound in ms on the errors of all clocks so far. It never shrinks, because log time never goes back.
#[derive(Clone, Copy)]
pub struct ClockError(u64);

impl Clocks<'_> {
    pub fn true_ms(&self) -> u64 {
        Clock::default().wall_ms_at(self.now).cast_unsigned()
    }

    pub fn wall_ms(&self, member: usize) -> u64 {
        self.nodes[member].clock.wall_ms_at(self.now).cast_unsigned()
    }

    /// Returns a lower bound on the log time of an entry that was asked for at the true time `sent_ms`.
    pub const fn log_ms_min(&self, sent_ms: u64) -> u64 {
        sent_ms - self.error.0
    }

    /// Returns an upper bound on the log time of every entry so far.
    pub fn log_ms_max(&self) -> u64 {
        self.true_ms() + self.error.0
    }
}

impl ClockError {
    /// Covers rounding, drift, and the time that a reading of the wall clock waits in a member's queues.
    pub const WITHOUT_FAULTS: Self = Self(25);

    pub const fn wall_jumped(&mut self, ms: i64) {
        self.0 += ms.unsigned_abs();
    }

    /// A member that resumes takes a reading of the wall clock that can be a second old.
    pub const fn member_resumed(&mut self) {
        self.0 += 1_000;
    }
}
