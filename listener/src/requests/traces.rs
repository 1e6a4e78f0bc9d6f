//! Samples requests for tracing, and buffers them until an exporter takes them. It does not know OTLP.
//!
//! ```text
//! Record + the callers' contexts ─ Sampling ─▶ bounded queue ─ Traces::next_batch ─▶ the program's exporter
//! ```
//! 1. A port never waits for the exporter. If the queue is full, the request is dropped and counted.
//! 2. A request that is not sampled costs no allocation and no lock. The exporter is woken at most twice for a batch,
//!    and never while nothing is traced.
//! 3. A traced request has neither a user nor a key, because the readers of traces may lack permission to see those.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;
use triune_member::Stages;
use triune_transport::Nanos;

use super::context::TraceContext;
use super::record::{Outcome, Record};
use crate::metrics::Page;

/// The traced requests of one member that wait for their export. A clone shares them.
#[derive(Clone, Debug)]
pub struct Traces(Arc<Queue>);

/// Which requests are traced, and how they are batched.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TraceSettings {
    /// Whether a request with a context is traced exactly if its caller records the trace. Default `true`.
    pub follows_caller: bool,
    /// The share of all other requests that is traced, from 0 to 1. Default 0.
    pub ratio: f64,
    /// The maximum number of requests that wait. Default 2,048.
    pub queue_len_max: usize,
    /// The maximum number of requests in a batch. It must be from 1 to `queue_len_max`. Default 512.
    pub batch_len_max: usize,
    /// How long a batch waits to become full. Default 5 s.
    pub batch_delay: Duration,
}

/// One request, as a part of one trace. A batch that belongs to several traces gives one of these for each.
#[derive(Clone, Copy, Debug)]
pub struct TracedRequest {
    /// The caller's span, or `None` if the request begins a trace.
    pub parent: Option<TraceContext>,
    /// The name that the port was added with.
    pub port: &'static str,
    /// See [`Record::operation`].
    pub operation: &'static str,
    /// The other end of the connection. It is unspecified if there is none.
    pub client: SocketAddr,
    /// The number of requests that were served together.
    pub count: u64,
    /// See [`Record::outcome`].
    pub outcome: Outcome,
    /// See [`Record::began_at`].
    pub began_at: Nanos,
    /// See [`Record::waiting`].
    pub waiting: Nanos,
    /// The rest of the request's time.
    pub stages: Stages,
}

/// The trace contexts of one request.
#[derive(Debug, Default)]
pub(super) struct Parents {
    /// Whether there is any, even one that is not sampled. The request then begins no trace of its own.
    has_any: bool,
    sampled: Vec<TraceContext>,
}

#[derive(Debug)]
struct Queue {
    settings: TraceSettings,
    requests: Mutex<VecDeque<TracedRequest>>,
    /// Notified when a batch begins, and when it is full.
    progress: Notify,
    exported: Counter,
    dropped: Counter,
}

impl Default for TraceSettings {
    fn default() -> Self {
        Self {
            follows_caller: true,
            ratio: 0.0,
            queue_len_max: 2048,
            batch_len_max: 512,
            batch_delay: Duration::from_secs(5),
        }
    }
}

impl Traces {
    /// Creates an empty queue. One task should call [`Self::next_batch`] from now on.
    pub fn new(settings: TraceSettings) -> Self {
        Self(Arc::new(Queue {
            settings,
            requests: Mutex::default(),
            progress: Notify::new(),
            exported: Counter::default(),
            dropped: Counter::default(),
        }))
    }

    /// Waits for a request, and then until a batch is full or its delay is over. Returns that batch.
    ///
    /// # Cancel safety
    /// No request is lost if the future is dropped.
    pub async fn next_batch(&self) -> Vec<TracedRequest> {
        let TraceSettings { batch_len_max, batch_delay, .. } = self.0.settings;
        self.wait_for_len(1).await;
        let _is_full = tokio::time::timeout(batch_delay, self.wait_for_len(batch_len_max)).await;
        self.take_batch()
    }

    /// Returns the oldest requests immediately. The batch is empty if none waits.
    pub fn take_batch(&self) -> Vec<TracedRequest> {
        let mut requests = self.0.requests.lock();
        let len = requests.len().min(self.0.settings.batch_len_max);
        requests.drain(..len).collect()
    }

    /// Counts the requests of a batch that the collector has accepted.
    pub fn count_exported(&self, requests: usize) {
        self.0.exported.inc_by(requests as u64);
    }

    /// Counts the requests of a batch that was abandoned.
    pub fn count_dropped(&self, requests: usize) {
        self.0.dropped.inc_by(requests as u64);
    }

    /// Records a trace context of a request.
    pub(super) fn add_parent(&self, parents: &mut Parents, context: TraceContext) {
        parents.has_any = true;
        let is_sampled = match self.0.settings.follows_caller {
            true => context.is_sampled(),
            // All members decide alike, by the random end of the ID.
            false => self.is_within_ratio((context.trace_id as u64) << 8),
        };
        if is_sampled && parents.sampled.len() < PARENTS_MAX && !parents.sampled.contains(&context) {
            parents.sampled.push(context);
        }
    }

    /// Queues a completed request, once for each trace that it belongs to.
    pub(super) fn add(&self, port: &'static str, record: &Record, parents: &Parents) {
        // Any client can send a context, and could fill the queue with it. The audit log has these requests.
        if record.outcome == Outcome::Denied {
            return;
        }
        for parent in &parents.sampled {
            self.push(port, record, Some(*parent));
        }
        // Fibonacci hashing makes a random number of the time. Idle consumers would fill the traces with long polls.
        let random = record.began_at.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if !parents.has_any && !record.is_long_poll && self.is_within_ratio(random) {
            self.push(port, record, None);
        }
    }

    pub(super) fn export_metrics(&self, page: &mut Page) {
        let Queue { exported, dropped, .. } = &*self.0;
        page.counter("triune_traces_exported", "Traced requests exported to the collector", exported.get());
        page.counter("triune_traces_dropped", "Traced requests dropped before reaching the collector", dropped.get());
    }

    fn is_within_ratio(&self, random: u64) -> bool {
        // 53 bits are exact as a float, so the fraction is below 1.
        let fraction = (random >> 11) as f64 / (1_u64 << 53) as f64;
        fraction < self.0.settings.ratio
    }

    fn push(&self, port: &'static str, record: &Record, parent: Option<TraceContext>) {
        let Record { operation, caller, count, outcome, began_at, stages, .. } = *record;
        let waiting = record.waiting();
        let request =
            TracedRequest { parent, port, operation, client: caller.addr, count, outcome, began_at, waiting, stages };

        let mut requests = self.0.requests.lock();
        if requests.len() >= self.0.settings.queue_len_max {
            return self.count_dropped(1);
        }
        requests.push_back(request);
        let len = requests.len();
        drop(requests);
        if len == 1 || len == self.0.settings.batch_len_max {
            self.0.progress.notify_one();
        }
    }

    async fn wait_for_len(&self, len: usize) {
        // `notify_one` leaves a permit, so a request between the check and the wait is not missed.
        while self.0.requests.lock().len() < len {
            self.0.progress.notified().await;
        }
    }
}

/// The maximum number of traces that one batch of records or SQL transactions shows up in.
const PARENTS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::record::Caller;

    /// Adds a request with contexts that have these IDs and flags.
    fn add(traces: &Traces, began_at: u64, contexts: &[(u128, u8)]) {
        let mut parents = Parents::default();
        for &(trace_id, flags) in contexts {
            traces.add_parent(&mut parents, TraceContext { trace_id, span_id: 1, flags });
        }
        traces.add("etcd", &Record::new("Put", Caller::default(), Nanos(began_at)), &parents);
    }

    fn taken(traces: &Traces) -> Vec<Option<u128>> {
        traces.take_batch().iter().map(|request| request.parent.map(|parent| parent.trace_id)).collect()
    }

    #[test]
    fn by_default_only_the_caller_decides() {
        let traces = Traces::new(TraceSettings::default());
        add(&traces, 0, &[]);
        add(&traces, 0, &[(1, 0), (2, 1), (3, 3), (2, 1)]);
        assert_eq!(taken(&traces), [Some(2), Some(3)]);
    }

    #[test]
    fn a_ratio_chooses_among_the_requests_without_a_context() {
        let traces = Traces::new(TraceSettings { ratio: 0.01, ..TraceSettings::default() });
        for micros in 0..10_000 {
            add(&traces, micros * 1000, &[]);
            add(&traces, micros * 1000, &[(1, 0)]);
        }
        let taken = taken(&traces);
        assert!((90..110).contains(&taken.len()) && taken.iter().all(Option::is_none), "{taken:?}");
    }

    #[test]
    fn a_ratio_can_overrule_the_caller() {
        let traces = Traces::new(TraceSettings { follows_caller: false, ratio: 0.5, ..TraceSettings::default() });
        add(&traces, 0, &[(1, 0), (u128::MAX, 1)]);
        assert_eq!(taken(&traces), [Some(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_batch_leaves_at_once_and_a_full_queue_drops() {
        let settings = TraceSettings { queue_len_max: 3, batch_len_max: 2, ..TraceSettings::default() };
        let traces = Traces::new(settings);
        add(&traces, 0, &[(1, 1), (2, 1), (3, 1), (4, 1)]);
        assert_eq!(traces.0.dropped.get(), 1);

        let start = tokio::time::Instant::now();
        assert_eq!((traces.next_batch().await.len(), start.elapsed()), (2, Duration::ZERO));
        assert_eq!((traces.next_batch().await.len(), start.elapsed()), (1, settings.batch_delay));
    }
}
