//! Outcome and latency metrics of cross-store transactions.

use std::sync::Arc;
use std::time::Instant;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use triune_console::{CommitCounts, CommitStats};
use triune_listener::metrics::{Collector, MemberStatus, Page};
use triune_member::host::{Timer, Timings};

/// The transactions that this member has coordinated. Every series exists from the start.
#[derive(Debug)]
pub(crate) struct CommitMetrics {
    /// Those of the etcd port.
    pub(super) etcd: Series,
    /// Those of the Redis ports.
    pub(super) redis: Series,
    /// The batches of SQL transactions.
    pub(super) source: Series,
    /// Those of the program that embeds this member.
    pub(super) embedded: Series,
    /// The durations of all kinds, for the console.
    timer: Arc<Timer>,
}

/// The transactions of one kind of client.
#[derive(Debug)]
pub(super) struct Series {
    /// In the order of [`Outcome`], without `Repeated`.
    outcomes: [Counter; 4],
    seconds: Histogram,
    /// Shared with the other kinds.
    timer: Arc<Timer>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome {
    Committed,
    /// A compare, a guard or a `WATCH` was false. The failure branch of an etcd transaction has run.
    GuardFailed,
    /// Nothing has changed.
    Rejected,
    /// It may have taken effect.
    Unknown,
    /// The rows that a store of the application has read were changed. Only the attempt that follows is counted.
    Repeated,
}

/// An in-flight transaction. It is counted on drop, so also if the client disconnects.
pub(super) struct Attempt<'a> {
    series: &'a Series,
    began: Instant,
    /// The outcome to record if the attempt is dropped now.
    pub(super) outcome: Outcome,
}

impl Series {
    /// Begins a transaction. It counts as rejected until it is sent.
    pub(super) fn begin(&self) -> Attempt<'_> {
        Attempt { series: self, began: Instant::now(), outcome: Outcome::Rejected }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Some(counter) = self.series.outcomes.get(self.outcome as usize) else { return };
        counter.inc();
        let took = self.began.elapsed();
        self.series.seconds.observe(took.as_secs_f64());
        self.series.timer.add(took);
    }
}

impl Default for CommitMetrics {
    fn default() -> Self {
        let timer = Arc::<Timer>::default();
        let series = || Series {
            outcomes: Default::default(),
            seconds: Histogram::new(exponential_buckets(0.000_25, 2.0, 17)),
            timer: Arc::clone(&timer),
        };
        Self { etcd: series(), redis: series(), source: series(), embedded: series(), timer }
    }
}

impl CommitMetrics {
    fn by_origin(&self) -> [(&'static str, &Series); 4] {
        [("etcd", &self.etcd), ("redis", &self.redis), ("source", &self.source), ("embedded", &self.embedded)]
    }
}

impl CommitStats for CommitMetrics {
    fn counts(&self) -> Vec<CommitCounts> {
        let counts = |(origin, series): (&str, &Series)| {
            let [committed, guard_failed, rejected, unknown] = series.outcomes.each_ref().map(Counter::get);
            CommitCounts { origin: origin.into(), committed, guard_failed, rejected, unknown }
        };
        self.by_origin().map(counts).into()
    }

    fn timings(&self) -> Timings {
        self.timer.read()
    }
}

#[tonic::async_trait]
impl Collector for CommitMetrics {
    async fn collect(&self, page: &mut Page, _: Option<MemberStatus<'_>>) {
        let mut outcomes = Vec::new();
        let mut seconds = Vec::new();
        for (origin, series) in self.by_origin() {
            for (outcome, counter) in OUTCOMES.into_iter().zip(&series.outcomes) {
                outcomes.push(([("origin", origin), ("outcome", outcome)], counter.clone()));
            }
            seconds.push(([("origin", origin)], series.seconds.clone()));
        }
        page.family("triune_commits", "Completed cross-store transactions", outcomes);
        page.family("triune_commit_duration_seconds", "Latency of cross-store transactions", seconds);
    }
}

const OUTCOMES: [&str; 4] = ["committed", "guard_failed", "rejected", "unknown"];
