//! Derives topic rates from the reports that console users request. Nothing is measured while the console is unused.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::consumer_group::LagReport;

/// The latest report and up to two earlier ones, each with its time, oldest first.
#[derive(Debug, Default)]
pub(super) struct Reports(VecDeque<(Instant, Arc<LagReport>)>);

impl Reports {
    pub(super) fn latest(&self) -> Option<&(Instant, Arc<LagReport>)> {
        self.0.back()
    }

    pub(super) fn add(&mut self, now: Instant, report: Arc<LagReport>) {
        self.0.retain(|(at, _)| now - *at < AGE_MAX);
        // The latest report stays only if it is far enough from the one before.
        if let [.., (before, _), (latest, _)] = self.0.make_contiguous()
            && *latest - *before < SPACING
        {
            self.0.pop_back();
        }
        if self.0.len() > 2 {
            self.0.pop_front();
        }
        self.0.push_back((now, report));
    }

    /// Returns the offsets that the topic has gained per second, from the oldest report that has it to the latest.
    pub(super) fn rate(&self, topic: &str) -> Option<f64> {
        let mut readings = self.0.iter().filter_map(|(at, report)| Some((*at, end_sum(report, topic)?)));
        let (began, first) = readings.next()?;
        let (ended, last) = readings.next_back()?;
        // The offsets fall if the topic was deleted and recreated.
        (last >= first).then(|| (last - first) as f64 / (ended - began).as_secs_f64())
    }
}

fn end_sum(report: &LagReport, topic: &str) -> Option<i128> {
    let place = report.topics.binary_search_by(|(name, _)| name.as_str().cmp(topic)).ok()?;
    let (_, partitions) = report.topics.get(place)?;
    let counts =
        (0..).zip(partitions).map(|(index, offsets)| report.gaps.get(topic, index).count_outside(0..offsets.end));
    Some(counts.map(i128::from).sum())
}

/// While a page is open, a rate covers one to two times this.
const SPACING: Duration = Duration::from_secs(10);
const AGE_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_needs_two_recent_reports_and_forgets_an_old_burst() {
        let began = Instant::now();
        let mut reports = Reports::default();
        let mut rate_after = |seconds, end| {
            let report = LagReport { topics: vec![("t".into(), vec![0..end, 0..7])], ..LagReport::default() };
            reports.add(began + Duration::from_secs(seconds), report.into());
            reports.rate("t")
        };
        assert_eq!(rate_after(0, 0), None);
        assert_eq!(rate_after(2, 1_000), Some(500.0));
        let rates = Vec::from_iter((2..15).map(|step| rate_after(2 * step, 1_000 + 6 * step.cast_signed())));
        assert_eq!(rates.last(), Some(&Some(3.0)));
        assert_eq!(rate_after(100, 5_000), None);
    }
}
