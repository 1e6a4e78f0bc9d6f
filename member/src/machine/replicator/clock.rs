//! The cluster's two clocks, as this member knows them. Leaders stamp every command with both.
//!
//! **Log time** measures elapsed time. It runs with the monotonic clock, and no step of the wall-clock time moves it.
//! All members and groups share it, so a deadline means the same everywhere. **Wall-clock time** is the time on which a
//! majority of the voters agrees. It can step in either direction.
//!
//! ```text
//! unset ─┬─ a report from a member whose clocks run ──────────────────────────▶ running
//!        └─ leads group 0, has applied its log, and has heard from a majority ─▶ running
//! ```
//! Each status that a member sends to a peer has a [`Report`].
//!
//! 1. Log time never goes back. A member adopts any later one that it sees, so a delayed report does no harm.
//! 2. Only the second way to start derives log time from the wall-clock time. That is how downtime counts.
//! 3. The wall-clock time moves only as far as a majority agrees: see `WallRange`.
//!
//! A read-only member shows one fixed time instead. Its clocks still run underneath, for the reports.
//!
//! Replication does not depend on either clock for safety.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{Nanos, NodeId};

use crate::format::time::{ClusterClock, Report, Time};

/// The two clocks, and the reports that they are set by. A clock is kept as its origin: what it showed, in ms, when
/// this member's monotonic clock showed 0. So it runs without being updated.
#[derive(Debug)]
pub(crate) struct Clocks {
    node: NodeId,
    /// The origins of the system clocks of this member and of its connected peers.
    walls: BTreeMap<NodeId, i64>,
    /// The voters of group 0. Only their system clocks count.
    voters: BTreeSet<NodeId>,
    /// The cluster's clocks, or `None` while they are unset.
    running: Option<Origins>,
    /// The highest log time that an applied entry of any group has.
    stamp_ms: u64,
    /// The end of group 0's log, once this member has applied it as the leader.
    log_end: Option<Time>,
    /// The time that a read-only member shows.
    stopped_at: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Origins {
    log: i64,
    day: i64,
}

/// The wall-clock times that a majority supports, as origins. A majority of the voters is at or after `earliest`, and a
/// majority at or before `latest`. If all of three or five have reported, both are the median. If two of three
/// disagree, the range reaches from one to the other.
struct WallRange {
    earliest: i64,
    latest: i64,
}

impl Clocks {
    pub(crate) fn new(node: NodeId, now: Nanos, wall_ms: u64, stamp_ms: u64) -> Self {
        let walls = [(node, origin(wall_ms, now))].into();
        Self { node, walls, voters: BTreeSet::new(), running: None, stamp_ms, log_end: None, stopped_at: None }
    }

    /// Makes [`Self::get`] show this time from now on.
    pub(crate) const fn stop_at(&mut self, time: Time) {
        self.stopped_at = Some(time);
    }

    /// Returns `None` while the clocks are unset.
    pub(super) fn get(&self) -> Option<ClusterClock> {
        let running = self.running?.clock();
        let Some(Time { log_ms, wall_offset_ms }) = self.stopped_at else { return Some(running) };
        Some(ClusterClock { origin_ms: origin(log_ms, Nanos::ZERO), wall_offset_ms, is_stopped: true })
    }

    /// How far this member's system clock is ahead of the cluster's wall-clock time.
    pub(super) fn skew_ms(&self) -> i64 {
        self.running.map_or(0, |origins| self.own_wall() - origins.day)
    }

    pub(super) fn report(&self, now: Nanos) -> Report {
        let wall_ms = now.as_millis().saturating_add_signed(self.own_wall());
        Report { wall_ms, time: self.running.map(|origins| origins.clock().at(now)) }
    }

    /// The system clock showed `wall_ms` at the monotonic time `at`.
    pub(super) fn on_wall(&mut self, at: Nanos, wall_ms: u64) {
        self.walls.insert(self.node, origin(wall_ms, at));
    }

    /// Handles a peer's report. It starts the clocks here if they are unset and the peer's run.
    pub(super) fn on_report(&mut self, now: Nanos, from: NodeId, report: Report) {
        if let Some(time) = report.time {
            let log = origin(time.log_ms, now) - ROUNDING_MS;
            let own = self.running.get_or_insert(Origins { log, day: origin(time.wall_time_ms(), now) });
            own.log = own.log.max(log);
            // A report that has waited, in the network or during a pause, looks like a clock that is behind.
            if own.log - log > DELAY_MS_MAX {
                return;
            }
        }
        self.walls.insert(from, origin(report.wall_ms, now));
    }

    pub(super) fn on_link_down(&mut self, peer: NodeId) {
        self.walls.remove(&peer);
    }

    /// An entry with this stamp was applied.
    pub(super) fn on_stamp(&mut self, stamp_ms: u64) {
        self.stamp_ms = self.stamp_ms.max(stamp_ms);
    }

    pub(super) const fn on_log_end(&mut self, time: Time) {
        self.log_end = Some(time);
    }

    /// Starts or adjusts the clocks. Call it after each of the inputs above.
    pub(super) fn review(&mut self, now: Nanos, voters: BTreeSet<NodeId>) {
        self.voters = voters;
        if self.running.is_none() {
            self.running = self.start(now);
        }

        let own = self.own_wall();
        let range = self.wall_range();
        let Some(origins) = &mut self.running else { return };
        origins.log = origins.log.max(origin(self.stamp_ms, now) - ROUNDING_MS);
        let Some(range) = range else { return };
        let day = range.choose(origins.day, own);
        // A difference that is only rounding must not count as a step.
        if (day - origins.day).abs() > ROUNDING_MS {
            origins.day = day;
        }
    }

    /// Starts after the whole cluster was down. The wall-clock time is the only evidence of how long that took.
    fn start(&self, now: Nanos) -> Option<Origins> {
        let end = self.log_end?;
        let range = self.wall_range()?;
        // If the voters disagree, take the earliest clock: it is better that keys expire late than early. But ignore a
        // clock that is behind the log's last wall-clock time, because it must be wrong.
        let logged = origin(end.wall_time_ms(), now);
        let plausible = self.votes().filter(|wall| *wall >= logged - SKEW_MS_MAX).min();
        let day = range.choose(plausible.unwrap_or(logged), self.own_wall());
        // With the offset of the last entry, log time advances by the downtime. It never starts behind an entry.
        let log = day.saturating_sub(end.wall_offset_ms).max(origin(self.stamp_ms.max(end.log_ms), now));
        Some(Origins { log: log.min(Time::MS_MAX), day })
    }

    /// Returns `None` until a majority of the voters has reported.
    fn wall_range(&self) -> Option<WallRange> {
        let mut votes: Vec<_> = self.votes().collect();
        votes.sort_unstable();
        // A majority remains if this many votes are left out at either end. With too few votes, both lookups fail.
        let minority = self.voters.len() / 2;
        Some(WallRange { latest: *votes.get(minority)?, earliest: *votes.iter().nth_back(minority)? })
    }

    /// The origins of the system clocks of the voters that have reported.
    fn votes(&self) -> impl Iterator<Item = i64> {
        self.voters.iter().filter_map(|voter| self.walls.get(voter)).copied()
    }

    fn own_wall(&self) -> i64 {
        *self.walls.get(&self.node).expect("a member has no link to itself that could go down")
    }
}

impl Origins {
    const fn clock(self) -> ClusterClock {
        ClusterClock { origin_ms: self.log, wall_offset_ms: self.day - self.log, is_stopped: false }
    }
}

impl WallRange {
    /// Moves `day` into the range. The own clock is preferred if it is close, because no network delays its readings.
    fn choose(&self, day: i64, own: i64) -> i64 {
        let day = day.clamp(self.earliest, self.latest);
        if (own - day).abs() <= SKEW_MS_MAX { own } else { day }
    }
}

/// The origin of a clock that showed `shown_ms` at the monotonic time `at`.
fn origin(shown_ms: u64, at: Nanos) -> i64 {
    shown_ms.min(Time::MS_MAX.cast_unsigned()).cast_signed() - at.as_millis().cast_signed()
}

/// System clocks that differ by no more than this agree.
pub(super) const SKEW_MS_MAX: i64 = 1_000;
/// The system clock in a report is ignored if the report's log time lags by more than this.
const DELAY_MS_MAX: i64 = 500;
/// Both clocks of a reading are rounded down. Without this margin, members would push each other's log time ahead.
const ROUNDING_MS: i64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_700_000_000_000;
    const DAY: u64 = 86_400_000;

    fn review(clocks: &mut Clocks, now: Nanos) -> Option<(u64, u64)> {
        clocks.review(now, [1, 2, 3].map(NodeId).into());
        clocks.get().map(|clock| clock.at(now)).map(|time| (time.log_ms, time.wall_time_ms()))
    }

    /// Starts member 1 of three after all were down. It has reports from as many peers as there are further `walls`.
    fn start(end: Time, walls: &[u64]) -> (Clocks, Option<(u64, u64)>) {
        let mut clocks = Clocks::new(NodeId(1), Nanos::ZERO, walls[0], end.log_ms);
        clocks.on_log_end(end);
        for (peer, &wall_ms) in (2..).zip(&walls[1..]) {
            clocks.on_report(Nanos::ZERO, NodeId(peer), Report { wall_ms, time: None });
        }
        let shown = review(&mut clocks, Nanos::ZERO);
        (clocks, shown)
    }

    const fn ended_at(log_ms: u64) -> Time {
        Time { log_ms, wall_offset_ms: 0 }
    }

    #[test]
    fn downtime_counts_as_a_majority_sees_it() {
        let end = ended_at(NOON - 5_000);
        assert_eq!(start(end, &[NOON]).1, None);
        for wrong in [NOON + DAY, NOON - DAY] {
            assert_eq!(start(end, &[wrong, NOON, NOON]).1, Some((NOON, NOON)));
            assert_eq!(start(end, &[wrong, NOON]).1, Some((NOON, NOON)));
            assert_eq!(start(end, &[NOON, wrong]).1, Some((NOON, NOON)));
        }
    }

    #[test]
    fn a_step_before_the_downtime_does_not_count_as_downtime() {
        let end = Time { log_ms: NOON - 5_000, wall_offset_ms: DAY.cast_signed() };
        assert_eq!(start(end, &[NOON + DAY; 3]).1, Some((NOON, NOON + DAY)));
    }

    #[test]
    fn log_time_goes_on_from_a_stamp_that_is_ahead() {
        let (mut clocks, _) = start(ended_at(NOON + DAY), &[NOON; 3]);
        assert_eq!(review(&mut clocks, Nanos::from_secs(2)), Some((NOON + DAY + 2_000, NOON + 2_000)));
    }

    #[test]
    fn stopped_clocks_show_one_time_and_report_the_real_one() {
        let (mut clocks, _) = start(ended_at(NOON - DAY), &[NOON; 3]);
        clocks.stop_at(ended_at(NOON - DAY));
        let now = Nanos::from_secs(2);
        assert_eq!(review(&mut clocks, now), Some((NOON - DAY, NOON - DAY)));
        assert_eq!(clocks.report(now).time, Some(ended_at(NOON + 2_000)));
        assert_eq!(clocks.skew_ms(), 0);
    }

    #[test]
    fn a_step_moves_only_the_wall_time_and_only_with_a_majority() {
        for wall_ms in [NOON + DAY, NOON - DAY] {
            let (mut clocks, _) = start(ended_at(NOON), &[NOON; 3]);
            clocks.on_wall(Nanos::ZERO, wall_ms);
            assert_eq!(review(&mut clocks, Nanos::ZERO), Some((NOON, NOON)));
            assert_eq!(clocks.skew_ms().unsigned_abs(), DAY);
            clocks.on_link_down(NodeId(3));
            assert_eq!(review(&mut clocks, Nanos::ZERO), Some((NOON, NOON)));
            clocks.on_report(Nanos::ZERO, NodeId(2), Report { wall_ms, time: Some(ended_at(NOON)) });
            assert_eq!(review(&mut clocks, Nanos::ZERO), Some((NOON, wall_ms)));
            assert_eq!(clocks.skew_ms(), 0);
        }
    }

    #[test]
    fn reports_that_waited_during_a_pause_change_nothing() {
        let (mut clocks, _) = start(ended_at(NOON), &[NOON; 3]);
        let now = Nanos::from_secs(60);
        for peer in [2, 3] {
            clocks.on_report(now, NodeId(peer), Report { wall_ms: NOON, time: Some(ended_at(NOON)) });
        }
        assert_eq!(review(&mut clocks, now), Some((NOON + 60_000, NOON + 60_000)));
    }
}
