//! The cluster's two clocks, as this member knows them. Leaders stamp every command with both.
//!
//! **Log time** measures elapsed time. It advances as far as a majority of the voters has seen it advance, and no step of
//! the wall-clock time moves it. All members and groups share it, so a deadline means the same everywhere. **Wall-clock
//! time** is the time on which a majority of the voters agrees. It can step in either direction.
//!
//! ```text
//! unknown ─┬─ a recent report from a member that knows the time ─────────────────────▶ known
//!     ▲    └─ leads group 0, has applied its log, and has recent reports of a majority ─▶ known
//!     └────── the monotonic clock skips, or no peer responds ◀──────────────────────────┘
//! ```
//! Each status that a member sends to a peer has a [`Report`].
//!
//! 1. A member runs the clocks with its own monotonic clock, but only briefly. It cannot tell a jump of that clock from a
//!    pause, so after either it asks its peers. A single voter is its own majority, and never asks.
//! 2. Its log time follows the majority's in both directions. After a correction of a few seconds, what it shows
//!    stands still instead of going back.
//! 3. Only the second way to start derives log time from the wall-clock time, and only for the voters that have restarted.
//!    That is how downtime counts.
//! 4. The wall-clock time moves only as far as a majority agrees.
//!
//! A read-only member shows one fixed time instead. Its clocks still run underneath, for the reports.
//!
//! Replication does not depend on either clock for safety.

mod samples;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use triune_transport::{Nanos, NodeId};

use self::samples::{Bounds, Sample, Samples, origin};
use super::health::TICK;
use crate::format::time::{ClusterClock, Report, Time};
use crate::machine::queues::STALL_MIN;

/// The two clocks, and the reports that they are set by. A clock is kept as its origin: what it showed, in ms, when
/// this member's monotonic clock showed 0. So it runs without being updated.
#[derive(Debug)]
pub(crate) struct Clocks {
    node: NodeId,
    /// The origin of this member's system clock.
    own_wall: i64,
    samples: Samples,
    /// The voters of group 0. Only their clocks count.
    voters: BTreeSet<NodeId>,
    /// The clocks as of the last review that knew the time. `None` until the first.
    last: Option<ClusterClock>,
    reviewed_at: Nanos,
    /// A log time that a majority is known to have reached. It takes one member's word to learn that.
    reached_ms: u64,
    /// The highest log time that an applied entry of any group has.
    stamp_ms: u64,
    /// The end of group 0's log, while this member leads the group and has applied it.
    log_end: Option<Time>,
    /// The time that a read-only member shows.
    stopped_at: Option<Time>,
    /// The origin of log time that [`Self::take_gain`] measures from.
    gain_base: Option<i64>,
}

impl Clocks {
    pub(crate) fn new(node: NodeId, now: Nanos, wall_ms: u64, stamp_ms: u64, election_min: Nanos) -> Self {
        // A report can wait a tick for its echo, and the next one takes another. A network on which the rest takes longer
        // than an election timeout keeps no leader either.
        let report_age_max = election_min.after(TICK).after(TICK);
        Self {
            node,
            own_wall: origin(wall_ms, now),
            samples: Samples::new(now, report_age_max),
            voters: BTreeSet::new(),
            last: None,
            reviewed_at: now,
            reached_ms: 0,
            stamp_ms,
            log_end: None,
            stopped_at: None,
            gain_base: None,
        }
    }

    /// Makes [`Self::shown`] show this time from now on.
    pub(crate) const fn stop_at(&mut self, time: Time) {
        self.stopped_at = Some(time);
    }

    /// The clocks for this member's stamps and APIs. `None` until they have started.
    pub(super) fn shown(&self) -> Option<ClusterClock> {
        self.last.map(|clock| self.stopped_at.map_or(clock, ClusterClock::stopped_at))
    }

    /// Returns `None` while this member does not know the time.
    pub(super) fn time(&self, now: Nanos) -> Option<Time> {
        self.shown()?.at(now)
    }

    /// The origin of log time, if this member knows the time.
    pub(super) fn known_origin(&self, now: Nanos) -> Option<i64> {
        self.last.filter(|clock| now < clock.until).map(|clock| clock.origin_ms)
    }

    /// Returns what the own monotonic clock has gained on log time, once that is worth a correction of the leader's timers.
    pub(super) fn take_gain(&mut self, now: Nanos) -> Option<Nanos> {
        let origin = self.known_origin(now);
        let gained_ms = self.gain_base.zip(origin).map_or(0, |(base, origin)| base - origin);
        if !(1..GAIN_MS_MIN).contains(&gained_ms) {
            self.gain_base = origin;
        }
        (gained_ms >= GAIN_MS_MIN).then(|| Nanos::from_millis(gained_ms.cast_unsigned()))
    }

    /// How far this member's system clock is ahead of the cluster's wall-clock time.
    pub(super) fn skew_ms(&self) -> i64 {
        self.last.map_or(0, |clock| self.own_wall - clock.origin_ms - clock.wall_offset_ms)
    }

    pub(super) fn report_for(&self, now: Nanos, peer: NodeId) -> Report {
        let is_known = self.known_origin(now).is_some();
        Report {
            sent_at_ns: now.0,
            echo: self.samples.echo_for(now, peer),
            wall_ms: now.as_millis().saturating_add_signed(self.own_wall),
            log_ms: self.last.map(|clock| now.as_millis().saturating_add_signed(clock.origin_ms)),
            wall_offset_ms: self.last.map_or(0, |clock| clock.wall_offset_ms),
            is_known,
            wants_reply: !is_known,
            reached_ms: self.reached_ms,
        }
    }

    /// The system clock showed `wall_ms` at the monotonic time `at`.
    pub(super) fn on_wall(&mut self, at: Nanos, wall_ms: u64) {
        self.own_wall = origin(wall_ms, at);
    }

    pub(super) fn on_report(&mut self, now: Nanos, from: NodeId, report: Report) {
        self.reached_ms = self.reached_ms.max(report.reached_ms);
        self.samples.insert(now, from, report);
    }

    pub(super) fn on_link_down(&mut self, peer: NodeId) {
        self.samples.remove(peer);
    }

    /// An entry with this stamp was applied.
    pub(super) fn on_stamp(&mut self, stamp_ms: u64) {
        self.stamp_ms = self.stamp_ms.max(stamp_ms);
    }

    pub(super) const fn set_log_end(&mut self, end: Option<Time>) {
        self.log_end = end;
    }

    /// Starts or adjusts the clocks. Call it after each of the inputs above, and more often than [`STALL_MIN`].
    pub(super) fn review(&mut self, now: Nanos, voters: BTreeSet<NodeId>) {
        self.voters = voters;
        if now.since(std::mem::replace(&mut self.reviewed_at, now)) >= STALL_MIN {
            self.samples.distrust_before(now);
        }
        let is_alone = self.voters.iter().eq([&self.node]);
        let until = if is_alone { Nanos::MAX } else { self.samples.valid_until().min(now.after(STALL_MIN)) };
        let agreed = match self.last {
            Some(clock) if now < clock.until => Some((self.follow_majority(now, clock), clock.wall_offset_ms)),
            _ => self.adopt(now).or_else(|| self.start(now)),
        };
        let Some((log, wall_offset_ms)) = agreed else { return };

        // A stamp is one leader's word, so it does not move the clock of others. Only one that no running clock can have
        // produced does, such as that of a data group which has outlived group 0 before a cold start.
        let error_ms_max = 2 * self.samples.age_max.as_millis();
        let least_ms = self.reached_ms.max(self.stamp_ms.saturating_sub(error_ms_max));
        let log = log.max(origin(least_ms, now) - ROUNDING_MS);
        let log_ms = now.as_millis().saturating_add_signed(log);
        let shown_ms = self.last.map_or(0, |clock| clock.at(now).unwrap_or(clock.last_known()).log_ms);
        self.last = Some(ClusterClock {
            origin_ms: log,
            wall_offset_ms: self.follow_walls(now, log + wall_offset_ms) - log,
            floor_ms: shown_ms.clamp(log_ms, log_ms + error_ms_max).max(self.stamp_ms),
            until,
            is_stopped: false,
        });

        let readings = self.votes(now, log_ms, |sample| sample.report.log_ms.filter(|_| sample.report.is_known));
        self.reached_ms = self.reached_ms.max(self.reached_by_majority(readings).unwrap_or(0));
    }

    /// Returns the origin of log time that is closest to this member's own, among those that a majority supports.
    fn follow_majority(&self, now: Nanos, own: ClusterClock) -> i64 {
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::FastestClockWins.is_injected() {
            let bounds = self.samples.recent(now).filter_map(|(_, sample)| sample.log_origin());
            return bounds.fold(own.origin_ms, |origin, bounds| origin.max(bounds.earliest));
        }
        let votes = self.votes(now, Bounds::exact(own.origin_ms), Sample::known_log_origin);
        match self.majority_bounds(votes) {
            Some(bounds) => bounds.nearest(own.origin_ms),
            // Too few have reported to move the time ahead. But each peer that keeps it known can hold it back, also a learner.
            None => {
                let bounds = self.samples.recent(now).filter_map(|(_, sample)| sample.known_log_origin());
                bounds.fold(own.origin_ms, |origin, bounds| origin.min(bounds.latest))
            }
        }
    }

    /// Takes the origin of log time and the wall-clock offset from the peers that know the time. Of several, the slowest
    /// counts: if it is behind, the majority moves this member ahead later.
    fn adopt(&self, now: Nanos) -> Option<(i64, i64)> {
        let known = |(_, sample): (_, &Sample)| Some((sample.known_log_origin()?, sample.report.wall_offset_ms));
        let (bounds, offset_ms) = self.samples.recent(now).filter_map(known).min_by_key(|(it, _)| it.latest)?;
        // After a mere pause, the own clock is within the bounds, and more precise than they are.
        Some((bounds.nearest(self.last.map_or(i64::MIN, |clock| clock.origin_ms)), offset_ms))
    }

    /// Decides the time when no member knows it. Each voter votes with the log time that its monotonic clock has reached.
    fn start(&self, now: Nanos) -> Option<(i64, i64)> {
        let end = self.log_end?;
        let walls = self.votes(now, self.own_wall, |sample| Some(sample.wall_origin()));
        // If the voters disagree, take the earliest clock: it is better that keys expire late than early. But ignore a
        // clock that is behind the log's last wall-clock time, because it must be wrong.
        let logged = origin(end.wall_time_ms(), now);
        let plausible = walls.clone().filter(|wall| *wall >= logged - SKEW_MS_MAX).min();
        let day = self.choose_wall(walls, plausible.unwrap_or(logged))?;
        // For a voter that has restarted, the wall-clock time is the only evidence of how long that took.
        let after_downtime = day.saturating_sub(end.wall_offset_ms).min(Time::MS_MAX);

        let own = self.last.map_or(after_downtime, |clock| clock.origin_ms);
        let vote = |sample: &Sample| Some(sample.log_origin().unwrap_or(Bounds::exact(after_downtime)));
        let log = self.majority_bounds(self.votes(now, Bounds::exact(own), vote))?.nearest(own);
        let log = log.max(origin(self.stamp_ms.max(end.log_ms), now));
        Some((log, self.last.map_or(day - log, |clock| clock.wall_offset_ms)))
    }

    /// Returns the origin of the wall-clock time, which was `day` so far.
    fn follow_walls(&self, now: Nanos, day: i64) -> i64 {
        let walls = self.votes(now, self.own_wall, |sample| sample.is_prompt().then(|| sample.wall_origin()));
        // A difference that is only rounding must not count as a step.
        self.choose_wall(walls, day).filter(|chosen| (chosen - day).abs() > ROUNDING_MS).unwrap_or(day)
    }

    /// Moves `day` into the range that a majority supports. If all of three or five have reported, that is the median. If
    /// two of three disagree, it reaches from one to the other. Returns `None` without the votes of a majority.
    fn choose_wall(&self, walls: impl Iterator<Item = i64> + Clone, day: i64) -> Option<i64> {
        let earliest = self.reached_by_majority(walls.clone())?;
        let Reverse(latest) = self.reached_by_majority(walls.map(Reverse))?;
        let day = day.clamp(earliest, latest);
        // The own clock is preferred if it is close, because no network delays its readings.
        Some(if (self.own_wall - day).abs() <= SKEW_MS_MAX { self.own_wall } else { day })
    }

    /// The votes of the voters that have reported recently. This member's is `own`.
    fn votes<T: Clone>(
        &self,
        now: Nanos,
        own: T,
        vote: impl Fn(&Sample) -> Option<T> + Clone,
    ) -> impl Iterator<Item = T> + Clone {
        let of_voters = self.samples.recent(now).filter(|(peer, _)| self.voters.contains(peer));
        of_voters.filter_map(move |(_, sample)| vote(sample)).chain(self.voters.contains(&self.node).then_some(own))
    }

    /// The highest of the few `votes` that a majority is at or after.
    fn reached_by_majority<T: Ord>(&self, votes: impl Iterator<Item = T> + Clone) -> Option<T> {
        let support = |vote: &T| votes.clone().filter(|other| other >= vote).count();
        votes.clone().filter(|vote| support(vote) > self.voters.len() / 2).max()
    }

    /// Bounds on the highest origin that a majority is at or after.
    fn majority_bounds(&self, votes: impl Iterator<Item = Bounds> + Clone) -> Option<Bounds> {
        let earliest = self.reached_by_majority(votes.clone().map(|vote| vote.earliest))?;
        Some(Bounds { earliest, latest: self.reached_by_majority(votes.map(|vote| vote.latest))? })
    }
}

/// System clocks that differ by no more than this agree.
pub(super) const SKEW_MS_MAX: i64 = 1_000;
/// Smaller gains of the monotonic clock add up before they are reported.
const GAIN_MS_MIN: i64 = 10;
/// Both clocks of a reading are rounded down. Without this margin, members would push each other's log time.
const ROUNDING_MS: i64 = 1;
