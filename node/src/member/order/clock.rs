//! The leader's clock: milliseconds since 1970 that never jump.
//!
//! It advances with the monotonic clock and slews towards the wall clock by at most 10 % of the elapsed time. Setting
//! the system time therefore never reorders timestamps. Replication does not depend on them for safety.

use triune_transport::Nanos;

/// A clock that follows the wall clock without jumping.
#[derive(Clone, Debug)]
pub(crate) struct LeaderClock {
    /// The clock's value at `at`, in nanoseconds since 1970.
    shown: u128,
    at: Nanos,
    /// The wall clock, and when it was read.
    wall: (u128, Nanos),
}

impl LeaderClock {
    /// Starts at the wall clock's time.
    pub(crate) const fn new(now: Nanos, wall_ms: u64) -> Self {
        let wall = wall_ms as u128 * NS_PER_MS;
        Self { shown: wall, at: now, wall: (wall, now) }
    }

    /// Records a new reading of the wall clock.
    pub(crate) fn wall(&mut self, now: Nanos, wall_ms: u64) {
        self.advance(now);
        self.wall = (u128::from(wall_ms) * NS_PER_MS, now);
    }

    /// The time now, in ms. Never less than before.
    pub(crate) fn now_ms(&mut self, now: Nanos) -> u64 {
        self.advance(now);
        u64::try_from(self.shown / NS_PER_MS).unwrap_or(u64::MAX)
    }

    fn advance(&mut self, now: Nanos) {
        let passed = u128::from(now.since(self.at).0);
        self.at = self.at.max(now);
        let target = self.wall.0 + u128::from(now.since(self.wall.1).0);
        let (slew_max, plain) = (passed / SLEW_DIVISOR, self.shown + passed);
        self.shown = target.clamp(plain - slew_max, plain + slew_max);
    }
}

const NS_PER_MS: u128 = 1_000_000;
/// The correction is at most the elapsed time divided by this.
const SLEW_DIVISOR: u128 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wall_clock_set_ahead_is_followed_by_a_tenth() {
        let mut clock = LeaderClock::new(Nanos::ZERO, 1_000);
        clock.wall(Nanos::ZERO, 100_000);
        assert_eq!(clock.now_ms(Nanos::from_secs(10)), 12_000);
    }

    #[test]
    fn a_wall_clock_set_back_slows_it_and_never_turns_it() {
        let mut clock = LeaderClock::new(Nanos::ZERO, 100_000);
        clock.wall(Nanos::ZERO, 1_000);
        let mut last = clock.now_ms(Nanos::ZERO);
        for s in 1..100 {
            let shown = clock.now_ms(Nanos::from_secs(s));
            assert_eq!(shown - last, 900);
            last = shown;
        }
    }

    #[test]
    fn it_meets_the_wall_clock_and_stays_with_it() {
        let mut clock = LeaderClock::new(Nanos::ZERO, 0);
        clock.wall(Nanos::ZERO, 500);
        assert_eq!(clock.now_ms(Nanos::from_secs(5)), 5_500);
        assert_eq!(clock.now_ms(Nanos::from_secs(50)), 50_500);
        assert_eq!(clock.now_ms(Nanos::from_secs(49)), 50_500);
    }
}
