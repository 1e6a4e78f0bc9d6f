//! A rewind takes a group back to an earlier state: a restore, or a forced recovery. Clients have seen numbers that the
//! group has forgotten, such as revisions and offsets. This file says how far those numbers jump ahead.
//!
//! ```text
//! number
//!   │                      ╭──── second restore
//!   │            ╭──── first restore                 both start on the floor, a line that rises with the time
//!   │  ── backup ── lost
//!   ╰──────────────────────────────▶ time
//! ```
//! 1. A number jumps at least to the floor, which depends only on the time of the rewind. So a later rewind passes an
//!    earlier one, even if it starts from another backup, from an etcd snapshot, or from nothing.
//! 2. It also jumps by at least the same rate for the time since the group's last entry. That covers a number that was
//!    above the floor already.
//! 3. Jumps do not add up. However often a cluster is restored, its numbers stay near the floor.
//!
//! Both depend on the clocks, and on a group that issues fewer than ten million numbers of one kind in a second.
//!
//! Revisions have a floor that rises a hundredth as fast, which allows 100,000 a second on average. They stay
//! below 10^14 until 2054. Scripts store revisions as fencing tokens, and Lua prints only 14 digits of a number.

use crate::format::time::Time;

/// What the stores learn at the first command after a rewind. It is equal on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rewound {
    /// The log time of that command.
    pub stamp_ms: u64,
    /// How far the numbers jump. `None` after an exact restore, which must look like a restart of all members.
    pub jump: Option<Jump>,
    /// Whether this cluster replaces the old one, which is fenced and permanently retired.
    pub is_promotion: bool,
    /// Whether this is a forced recovery, after which each group may lack different entries. Restored groups fit together.
    pub is_forced: bool,
}

/// Advances a number past all that clients can have seen before a rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Jump {
    floor: i64,
    distance_min: i64,
}

/// A rewind that waits for its first command. It is part of the group's applied state.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct PendingRewind {
    #[prost(bool, tag = "1")]
    pub(crate) is_exact: bool,
    #[prost(bool, tag = "2")]
    pub(crate) is_promotion: bool,
    #[prost(bool, tag = "3")]
    pub(crate) is_forced: bool,
}

impl Jump {
    /// Returns the jump at the time `now`. `last` is the time of the last entry that the group has kept, if it is known.
    pub fn new(last: Option<Time>, now: Time) -> Self {
        // A clock that is behind the last entry cannot tell how much time is lost, so it must be guessed.
        let guess_ms = if is_behind(last, now) { GUESS_MS } else { 0 };
        let passed_ms = last.map_or(0, |last| now.log_ms.saturating_sub(last.log_ms));
        // Log time lags if the wall-clock time was once stepped forward, and then differs between backups.
        let since_epoch_ms = now.log_ms.max(now.wall_time_ms()).saturating_sub(EPOCH_MS);
        let numbers_in = |ms: u64| ms.saturating_add(guess_ms).saturating_mul(PER_MS).min(NUMBER_MAX).cast_signed();
        Self { floor: numbers_in(since_epoch_ms), distance_min: numbers_in(passed_ms.max(1)) }
    }

    /// Returns the jump at the time `now` for a group whose last entry is unknown.
    pub(crate) fn to_floor(now: Time) -> Self {
        Self::new(None, now)
    }

    /// Returns where `number` continues. That is above `number`, unless it has reached 2^61.
    pub fn ahead_of(self, number: i64) -> i64 {
        let target = number.saturating_add(self.distance_min).max(self.floor);
        target.min(NUMBER_MAX.cast_signed()).max(number)
    }

    /// Like [`Self::ahead_of`], for a number that rises by less than 100,000 a second on average. The result has at most
    /// 14 digits until 2054, unless `revision` has more.
    pub fn ahead_of_revision(self, revision: i64) -> i64 {
        // A long revision can come with an etcd snapshot. Only the high floor keeps rule 1 for it.
        if revision >= SHORT_REVISION_END {
            return self.ahead_of(revision);
        }
        let short = Self { floor: self.floor / SHORT_DIVISOR, distance_min: self.distance_min / SHORT_DIVISOR };
        short.ahead_of(revision)
    }
}

/// Whether the wall-clock time is wrong, because it precedes the group's last entry or the floor's epoch.
pub(crate) fn is_behind(last: Option<Time>, now: Time) -> bool {
    now.wall_time_ms().saturating_add(SKEW_MS) < last.map_or(0, Time::wall_time_ms).max(EPOCH_MS)
}

// These values decide the results of entries, so they are part of the log's format.
const PER_MS: u64 = 10_000;
const SHORT_DIVISOR: i64 = 100;
const SHORT_REVISION_END: i64 = 10_i64.pow(14);
/// The floor is 0 at the start of 2023. It stays below 2^53, and so exact in floating-point numbers, until 2051.
const EPOCH_MS: u64 = 1_672_531_200_000;
/// The clocks of two healthy members can differ by this much.
const SKEW_MS: u64 = 60_000;
/// The time that counts as lost in addition if the clock is behind: one hour.
const GUESS_MS: u64 = 3_600_000;
/// No jump goes beyond this. The stores accept twice as much, so that a wrong clock cannot use up their numbers.
const NUMBER_MAX: u64 = 1 << 61;

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    const fn at(log_ms: u64) -> Time {
        Time { log_ms, wall_offset_ms: 0 }
    }

    #[test]
    fn a_later_rewind_passes_an_earlier_one_whatever_it_starts_from() {
        let first = Jump::new(Some(at(NOON - DAY)), at(NOON)).ahead_of(100);
        let stepped = Time { log_ms: NOON - DAY, wall_offset_ms: DAY.cast_signed() };
        for (last, now) in [
            (Some(at(NOON - DAY)), at(NOON + 1_000)),
            (Some(at(NOON - 1)), at(NOON + 1_000)),
            (None, at(NOON + 1_000)),
            (Some(stepped), Time { log_ms: stepped.log_ms + 1_000, ..stepped }),
        ] {
            assert_eq!(Jump::new(last, now).ahead_of(200), first + 10_000_000, "{last:?}");
        }
    }

    #[test]
    fn short_revisions_have_14_digits_and_pass_those_of_an_earlier_rewind() {
        let jump = |last, now| Jump::new(Some(at(last)), at(now));
        let first = jump(NOON - DAY, NOON).ahead_of_revision(100);
        assert_eq!(jump(NOON - 1, NOON + 1_000).ahead_of_revision(200), first + 100_000);
        assert_eq!(jump(NOON, NOON + 1_000).ahead_of_revision(first), first + 100_000);
        let start_of_2054 = 2_650_838_400_000;
        assert!(jump(NOON, start_of_2054).ahead_of_revision(first) < SHORT_REVISION_END);
    }

    #[test]
    fn a_long_revision_stays_on_the_high_floor() {
        let long = Jump::new(None, at(NOON)).ahead_of(1);
        assert!(long > SHORT_REVISION_END);
        let later = Jump::new(None, at(NOON + DAY));
        assert_eq!(later.ahead_of_revision(long), later.ahead_of(1));
    }

    #[test]
    fn jumps_do_not_add_up() {
        let mut number = 1;
        for day in 1..=3_650 {
            number = Jump::new(Some(at(NOON + (day - 1) * DAY)), at(NOON + day * DAY)).ahead_of(number);
        }
        assert_eq!(number, Jump::new(None, at(NOON + 3_650 * DAY)).ahead_of(1));
        assert!(number < 1 << 53);
    }

    #[test]
    fn a_number_above_the_floor_jumps_by_the_time_that_has_passed() {
        assert_eq!(Jump::new(Some(at(NOON)), at(NOON + 7)).ahead_of(1 << 60), (1 << 60) + 70_000);
    }

    #[test]
    fn a_clock_that_is_behind_counts_as_an_hour() {
        let number = Jump::new(None, at(NOON)).ahead_of(1);
        let behind = Time { log_ms: NOON, wall_offset_ms: -DAY.cast_signed() };
        assert!(Jump::new(Some(at(NOON)), behind).ahead_of(number) >= number + 36_000_000_000);
        assert!(Jump::new(None, at(0)).ahead_of(1) >= 36_000_000_000);
    }

    #[test]
    fn no_clock_makes_a_number_overflow_or_go_back() {
        let jump = Jump::new(Some(at(0)), at(u64::MAX));
        assert_eq!([1, 1 << 62, i64::MAX].map(|number| jump.ahead_of(number)), [1 << 61, 1 << 62, i64::MAX]);
    }
}
