//! Aggregates one member's timer samples into time series that cover the last hour.
//!
//! Time is divided into slots of 20 seconds, and each has one point. The point of the current slot is replaced with
//! every reading, so a plot shows a change immediately.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use triune_member::host::Timings;

use crate::report::{HISTORY_MS, Point, SLOT_MS, Series};

/// The points of each timer, by its name.
#[derive(Debug, Default)]
pub(crate) struct History(BTreeMap<&'static str, Track>);

/// A timer at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// The cluster's Unix time in ms, so that the slots of all members line up. It can jump.
    pub(crate) at_ms: u64,
    /// The member's monotonic time.
    pub(crate) uptime: Duration,
    pub(crate) timings: Timings,
}

#[derive(Debug)]
struct Track {
    points: VecDeque<Point>,
    /// The reading at which the last point begins.
    base: Reading,
    latest: Reading,
}

/// The rate of a counter over the last [`METER_WINDOW`].
#[derive(Debug, Default)]
pub(crate) struct Meter(VecDeque<(Duration, u64)>);

impl History {
    /// Records a sample of a timer. The first sample only sets the baseline.
    pub(crate) fn add(&mut self, name: &'static str, reading: Reading) {
        match self.0.get_mut(name) {
            Some(track) => track.add(reading),
            None => {
                self.0.insert(name, Track { points: VecDeque::new(), base: reading.clone(), latest: reading });
            }
        }
    }

    pub(crate) fn series(&self) -> Series {
        self.0.iter().map(|(name, track)| ((*name).to_owned(), track.points.clone())).collect()
    }
}

impl Track {
    fn add(&mut self, reading: Reading) {
        let previous = std::mem::replace(&mut self.latest, reading);
        if previous.at_ms / SLOT_MS == self.latest.at_ms / SLOT_MS {
            self.points.pop_back();
        } else {
            self.base = previous;
        }
        if self.points.len() as u64 == HISTORY_MS / SLOT_MS {
            self.points.pop_front();
        }
        self.points.push_back(point(&self.base, &self.latest));
    }
}

impl Meter {
    /// Records the counter's value at a monotonic time.
    pub(crate) fn add(&mut self, uptime: Duration, total: u64) {
        self.0.push_back((uptime, total));
        // The first sample is the latest one that is at least as old as the window.
        while self.0.get(1).is_some_and(|(at, _)| *at + METER_WINDOW <= uptime) {
            self.0.pop_front();
        }
    }

    /// Returns the increase per second, or `None` until there are two samples.
    pub(crate) fn rate(&self) -> Option<f64> {
        match (self.0.front(), self.0.back()) {
            (Some((from, first)), Some((to, last))) if from < to => {
                Some(last.saturating_sub(*first) as f64 / to.saturating_sub(*from).as_secs_f64())
            }
            _ => None,
        }
    }
}

fn point(from: &Reading, to: &Reading) -> Point {
    let timings = to.timings.since(&from.timings);
    let ms = |time: Duration| time.as_micros() as f32 / 1_000.0;
    Point {
        at_ms: to.at_ms,
        rate: timings.count() as f32 / (to.uptime - from.uptime).as_secs_f32(),
        mean_ms: timings.mean().map(ms),
        p50_ms: timings.percentile(50).map(ms),
        p99_ms: timings.percentile(99).map(ms),
    }
}

pub(crate) const METER_WINDOW: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_meter_forgets_a_burst_after_its_window() {
        let mut meter = Meter::default();
        let rates = [(0, 7), (5, 57), (10, 57), (15, 57)].map(|(seconds, total)| {
            meter.add(Duration::from_secs(seconds), total);
            meter.rate()
        });
        assert_eq!(rates, [None, Some(10.0), Some(5.0), Some(0.0)]);
    }

    #[test]
    fn an_hour_is_kept_and_a_slow_request_shows_only_in_its_own_slot() {
        let mut history = History::default();
        let mut timings = Timings::default();
        for seconds in (0..=7_204).step_by(2) {
            timings.add(4, Duration::from_millis(if seconds == 7_190 { 900 } else { 1 }));
            let uptime = Duration::from_secs(seconds);
            history.add("etcd", Reading { at_ms: seconds * 1_000, uptime, timings: timings.clone() });
        }
        let points = history.series().remove("etcd").unwrap();
        assert_eq!((points[0].at_ms, points[179].at_ms, points.len()), (3_638_000, 7_204_000, 180));
        assert!(points.iter().all(|point| point.rate == 2.0 && point.p50_ms.unwrap() < 1.2));
        let slow = Vec::from_iter(points.iter().filter(|point| point.p99_ms.unwrap() > 800.0).map(|it| it.at_ms));
        assert_eq!(slow, [7_198_000]);
    }
}
