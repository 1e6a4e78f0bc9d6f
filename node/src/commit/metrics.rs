//! The metrics of one commit: how many transactions across stores end in which way, and how long they take.

use std::time::Instant;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use triune_listener::metrics::{Collector, Page};
use triune_member::api::{Header, Status};

/// The transactions that this member has coordinated. Every series exists from the start.
#[derive(Debug)]
pub(crate) struct CommitMetrics {
    /// Those of the etcd port.
    pub(super) etcd: Series,
    /// Those of the Redis ports.
    pub(super) redis: Series,
    /// The batches of SQL transactions.
    pub(super) source: Series,
}

/// The transactions of one kind of client.
#[derive(Debug)]
pub(super) struct Series {
    /// In the order of [`Outcome`].
    outcomes: [Counter; 4],
    seconds: Histogram,
}

/// How a transaction has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome {
    Committed,
    /// A compare, a guard or a `WATCH` was false. The failure branch of an etcd transaction has run.
    GuardFailed,
    /// Nothing has changed.
    Refused,
    /// It may have taken effect.
    Unknown,
}

/// A transaction that has begun. It is counted when this is dropped, so also if its client hangs up.
pub(super) struct Attempt<'a> {
    series: &'a Series,
    began: Instant,
    /// What is true if the transaction ends now.
    pub(super) outcome: Outcome,
}

impl Series {
    /// Begins a transaction. It counts as refused until it is sent.
    pub(super) fn begin(&self) -> Attempt<'_> {
        Attempt { series: self, began: Instant::now(), outcome: Outcome::Refused }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.series.seconds.observe(self.began.elapsed().as_secs_f64());
        if let Some(counter) = self.series.outcomes.get(self.outcome as usize) {
            counter.inc();
        }
    }
}

impl Default for CommitMetrics {
    fn default() -> Self {
        let series =
            || Series { outcomes: Default::default(), seconds: Histogram::new(exponential_buckets(0.000_25, 2.0, 17)) };
        Self { etcd: series(), redis: series(), source: series() }
    }
}

#[tonic::async_trait]
impl Collector for CommitMetrics {
    async fn collect(&self, page: &mut Page, _: Option<(&Header, &Status)>) {
        let mut outcomes = Vec::new();
        let mut seconds = Vec::new();
        for (origin, series) in [("etcd", &self.etcd), ("redis", &self.redis), ("source", &self.source)] {
            for (outcome, counter) in OUTCOMES.into_iter().zip(&series.outcomes) {
                outcomes.push(([("origin", origin), ("outcome", outcome)], counter.clone()));
            }
            seconds.push(([("origin", origin)], series.seconds.clone()));
        }
        page.family("triune_commits", "Transactions across stores that have ended", outcomes);
        page.family("triune_commit_duration_seconds", "Time until such a transaction has ended", seconds);
    }
}

const OUTCOMES: [&str; 4] = ["committed", "guard_failed", "refused", "unknown"];
