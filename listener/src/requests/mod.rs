//! One record for each request, on all ports, and what a member keeps of those records.
//!
//! ```text
//!                                       ┌─▶ totals by user and by stage ─▶ /metrics
//!                                       ├─▶ the audit log, if it is denied or marked
//!                                       ├─▶ Traces, if it is sampled
//! port ─ Record ─▶ Recorder::record ────┼─▶ the latest slow requests ──┐
//!                                       └─▶ the hottest clients ───────┼─▶ Requests::report
//! port ─ Subject ─▶ Recorder::count_use ──▶ the hottest keys, topics ──┘
//! ```
//! A port gets its [`Recorder`] from [`Requests::add_port`]. An asynchronous handler runs under an [`OpenRequest`], which
//! measures its stages and records it even if it is cancelled. A port with a state machine fills the [`Record`] itself.
//!
//! 1. A record has names, sizes and times. It never has a value or a password.
//! 2. All memory is allocated when a port is added. Recording takes one lock of that port, and makes no allocation,
//!    system call or wake-up unless the lock is contended. A slow request may also write a line to the log, an
//!    audited one wakes the writer of the [`AuditLog`], and a traced one may wake the exporter of the [`Traces`].
//! 3. Nothing happens between requests, so an idle member stays idle.
//! 4. A report has the names of users and keys. Its reader must check who may see them.

mod audit;
mod context;
mod hottest;
mod record;
mod totals;
mod traces;

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use triune_member::Stopwatch;
use triune_member::clock::boot_time;
use triune_member::host::Timings;
use triune_transport::Nanos;

pub use self::audit::{AuditBatch, AuditEntry, AuditFrom, AuditLog, AuditPage, AuditQuery, AuditStore};
pub use self::context::TraceContext;
use self::hottest::Hottest;
pub use self::hottest::Load;
pub use self::record::{AuditKind, Caller, Name, Outcome, Record, Subject};
use self::totals::Totals;
use self::traces::Parents;
pub use self::traces::{TraceSettings, TracedRequest, Traces};
use crate::metrics::{Collector, MemberStatus, Page};

/// The records of all ports of one member. A clone shares them.
#[derive(Clone, Debug)]
pub struct Requests {
    slow_after: Nanos,
    audit_log: AuditLog,
    traces: Option<Traces>,
    ports: Arc<Mutex<Vec<Recorder>>>,
}

/// The slow requests and the busiest keys and clients of one port.
#[derive(Debug)]
pub struct PortReport {
    /// The name that the port was added with.
    pub port: &'static str,
    /// The latest slow requests, oldest first.
    pub slow: Vec<Record>,
    /// The recent time that `subjects` and `clients` cover: 10 to 20 seconds.
    pub period: Duration,
    /// The keys or topics with the most requests, in no order. A load may be too low, but not too high.
    pub subjects: Vec<(Subject, Load)>,
    /// The clients with the most requests, likewise. Connections with the same user, IP address and name are one
    /// client, which has the address of the last one that was used.
    pub clients: Vec<(Caller, Load)>,
}

impl Requests {
    /// The default latency threshold for slow requests.
    pub const SLOW_AFTER: Duration = Duration::from_millis(100);

    /// Starts without a port. A request is slow if it takes at least `slow_after`. Without `traces`, none is traced.
    pub fn new(slow_after: Duration, audit_log: AuditLog, traces: Option<Traces>) -> Self {
        Self { slow_after: slow_after.into(), audit_log, traces, ports: Arc::default() }
    }

    /// Returns the recorder for a port. It takes about 300 KiB.
    pub fn add_port(&self, port: &'static str) -> Recorder {
        let state = State {
            totals: Totals::new(),
            slow: VecDeque::with_capacity(SLOW_RECORDS_MAX),
            next_log_at: Nanos::ZERO,
            subjects: Hottest::new(),
            clients: Hottest::new(),
        };
        let port = Port {
            name: port,
            slow_after: self.slow_after,
            audit_log: self.audit_log.clone(),
            traces: self.traces.clone(),
            state: state.into(),
        };
        let recorder = Recorder(Some(Arc::new(port)));
        self.ports.lock().push(recorder.clone());
        recorder
    }

    /// Returns the slow requests and the hottest keys, topics and clients of each port.
    pub fn report(&self) -> Vec<PortReport> {
        self.each_port(Port::report)
    }

    /// Returns the name of each port, with the durations of all its requests that were not long polls.
    pub fn timings(&self) -> Vec<(&'static str, Timings)> {
        self.each_port(|port| (port.name, port.state.lock().totals.timed.clone()))
    }

    fn each_port<T>(&self, read: impl Fn(&Port) -> T) -> Vec<T> {
        self.ports.lock().iter().filter_map(|recorder| recorder.0.as_deref()).map(read).collect()
    }
}

#[async_trait]
impl Collector for Requests {
    async fn collect(&self, page: &mut Page, _: Option<MemberStatus<'_>>) {
        totals::export(page, &self.each_port(|port| (port.name, port.state.lock().totals.clone())));
        self.audit_log.export(page);
        if let Some(traces) = &self.traces {
            traces.export_metrics(page);
        }
    }
}

/// Collects the records of one port. A clone shares them. The default belongs to no port, and drops all records.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Option<Arc<Port>>);

impl Recorder {
    /// Begins the record of a request. Its outcome is [`Outcome::Unanswered`] until the port sets another.
    pub fn open(&self, operation: &'static str, caller: Caller) -> OpenRequest<'_> {
        let record = Record { outcome: Outcome::Unanswered, ..Record::new(operation, caller, boot_time()) };
        OpenRequest { record, stopwatch: Stopwatch::default(), recorder: self, parents: Parents::default() }
    }

    /// Records a completed request, with its trace context.
    pub fn record(&self, record: &Record, context: Option<TraceContext>) {
        let mut parents = Parents::default();
        self.add_parents(&mut parents, context);
        self.record_under(record, &parents);
    }

    /// Only makes an entry in the audit log. This is for one of several changes that share a record.
    pub fn audit(&self, kind: AuditKind, record: &Record) {
        if let Some(port) = &self.0 {
            port.audit_log.add(kind, Some(port.name), record);
        }
    }

    /// Counts requests for a key or a topic. This is separate from [`Self::record`], because one record can represent
    /// many subjects. The port may then count only a sample.
    pub fn count_use(&self, subject: &Subject, load: Load) {
        if let Some(port) = &self.0 {
            let now = boot_time();
            port.state.lock().subjects.add(now, subject, (), load);
        }
    }

    fn add_parents(&self, parents: &mut Parents, contexts: impl IntoIterator<Item = TraceContext>) {
        let Some(traces) = self.0.as_ref().and_then(|port| port.traces.as_ref()) else { return };
        for context in contexts {
            traces.add_parent(parents, context);
        }
    }

    fn record_under(&self, record: &Record, parents: &Parents) {
        let Some(port) = &self.0 else { return };
        port.record(record);
        if let Some(kind) = if record.outcome == Outcome::Denied { Some(AuditKind::Denial) } else { record.audit } {
            self.audit(kind, record);
        }
        if let Some(traces) = &port.traces {
            traces.add(port.name, record, parents);
        }
    }
}

/// A request that is being served. It is recorded when this is dropped.
#[derive(Debug)]
pub struct OpenRequest<'a> {
    /// The port fills in what it learns. The duration and the stages are set at the end.
    pub record: Record,
    /// Run the handler under this.
    pub stopwatch: Stopwatch,
    /// Where the record goes.
    pub recorder: &'a Recorder,
    parents: Parents,
}

impl OpenRequest<'_> {
    /// Makes the request a part of its callers' traces. If the member exports no traces, the iterator is not advanced,
    /// so a search for contexts costs nothing.
    pub fn join_traces(&mut self, contexts: impl IntoIterator<Item = TraceContext>) {
        self.recorder.add_parents(&mut self.parents, contexts);
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.record.duration = boot_time().since(self.record.began_at);
        self.record.stages = self.stopwatch.stages();
        self.recorder.record_under(&self.record, &self.parents);
    }
}

#[derive(Debug)]
struct Port {
    name: &'static str,
    slow_after: Nanos,
    audit_log: AuditLog,
    traces: Option<Traces>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    totals: Totals,
    /// Oldest first.
    slow: VecDeque<Record>,
    /// The time from which another slow request is logged.
    next_log_at: Nanos,
    subjects: Hottest<Subject, ()>,
    /// Each with the TCP port of its last request.
    clients: Hottest<ClientId, u16>,
}

/// The identity shared by the connections of one application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ClientId {
    ip: IpAddr,
    user: Name,
    name: Name,
}

impl Port {
    fn record(&self, record: &Record) {
        let now = record.began_at.after(record.duration);
        let Caller { user, addr, name } = record.caller;
        let load = Load { requests: record.count, bytes: record.bytes };

        let mut state = self.state.lock();
        state.totals.add(record);
        state.clients.add(now, &ClientId { ip: addr.ip(), user, name }, addr.port(), load);
        if record.is_long_poll || record.duration < self.slow_after {
            return;
        }

        state.totals.slow += record.count;
        if state.slow.len() == SLOW_RECORDS_MAX {
            state.slow.pop_front();
        }
        state.slow.push_back(*record);
        if now >= state.next_log_at {
            state.next_log_at = now.after(LOG_INTERVAL);
            drop(state);
            self.log_slow(record);
        }
    }

    /// Names neither the user nor the key, because the readers of the log may lack permission to see them.
    fn log_slow(&self, record: &Record) {
        tracing::info!(
            port = self.name,
            operation = record.operation,
            outcome = record.outcome.name(),
            ms = record.duration.as_millis(),
            waiting_ms = record.waiting().as_millis(),
            replicating_ms = record.stages.replicating.as_millis(),
            syncing_ms = record.stages.syncing.as_millis(),
            applying_ms = record.stages.applying.as_millis(),
            "slow request"
        );
    }

    fn report(&self) -> PortReport {
        let now = boot_time();
        let mut state = self.state.lock();
        let caller = |ClientId { ip, user, name }, port| Caller { user, addr: SocketAddr::new(ip, port), name };
        PortReport {
            port: self.name,
            slow: state.slow.iter().copied().collect(),
            period: hottest::period(now).into(),
            subjects: state
                .subjects
                .items_seen(now, sightings_min)
                .into_iter()
                .map(|(subject, (), load)| (subject, load))
                .collect(),
            clients: state.clients.items(now).into_iter().map(|(id, port, load)| (caller(id, port), load)).collect(),
        }
    }
}

/// The slow requests that each port keeps.
const SLOW_RECORDS_MAX: usize = 128;
/// Each port logs at most one slow request in this time.
const LOG_INTERVAL: Nanos = Nanos::from_secs(10);

/// A key that was seen once is not hot, however quiet its port is. A topic is ranked by its bytes, so one request counts.
const fn sightings_min(subject: &Subject) -> u64 {
    if matches!(subject, Subject::Key(..)) { 2 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_slow_requests_are_kept_and_no_long_poll() {
        let requests = Requests::new(Duration::from_nanos(1000), AuditLog::default(), None);
        let recorder = requests.add_port("etcd");
        let lasting = |nanos| Record { duration: Nanos(nanos), ..Record::new("Put", Caller::default(), Nanos::ZERO) };
        for nanos in (0..2000).chain([999]) {
            recorder.record(&lasting(nanos), None);
        }
        recorder.record(&Record { is_long_poll: true, ..lasting(5000) }, None);
        let kept = Vec::from_iter(requests.report()[0].slow.iter().map(|record| record.duration.0));
        assert_eq!(kept, Vec::from_iter(2000 - SLOW_RECORDS_MAX as u64..2000));
    }

    #[test]
    fn a_cancelled_request_is_recorded_and_a_pool_of_connections_is_one_client() {
        let requests = Requests::new(Duration::ZERO, AuditLog::default(), None);
        let recorder = requests.add_port("etcd");
        for port in [5000, 5001] {
            drop(recorder.open("Put", Caller { addr: ([192, 0, 2, 1], port).into(), ..Caller::default() }));
        }
        let report = requests.report().remove(0);
        assert_eq!(report.slow[0].outcome, Outcome::Unanswered);
        let [(caller, load)] = report.clients[..] else { panic!("{:?}", report.clients) };
        assert_eq!((caller.addr.port(), load.requests), (5001, 2));
    }
}
