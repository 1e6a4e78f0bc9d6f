//! Runs the phases of a benchmark. In a closed loop, each client sends after its previous response. In an open loop,
//! the first idle client sends each request when it is due.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use triune_listener::Dialer;
use triune_member::internal::process::cpu_time;

use super::keys::key;
use super::latency::{histogram, micros};
use super::process::Usage;
use super::report::{Errors, Report};
use super::watch::Watchers;
use super::wire::{CallError, Connection};
use super::workload::{Random, Source, Workload, put};
use super::{Access, Login, Options};

/// Runs all phases.
pub(super) async fn run(options: Options, access: Access<'_>) -> anyhow::Result<Report> {
    let connections = connect(&options, access).await?;
    // A wrong process ID should fail before the load, not after it.
    Usage::of(&options.pids).context("--pids")?;

    if options.workload.reads() {
        fill(&options, &connections).await.context("cannot write the initial keys")?;
    }
    let load = options.workload == Workload::Load;
    let warmup = if load { Duration::ZERO } else { options.warmup };
    if !warmup.is_zero() {
        drive(&options, &connections, Limit { ops: u64::MAX, time: warmup }, Instant::now()).await;
    }

    // The watch workload measures its delays from this moment.
    let epoch = Instant::now();
    let watchers = match options.workload {
        Workload::Watch => Some(Watchers::open(&options, &connections, epoch).await.context("cannot watch")?),
        _ => None,
    };
    let ops = if load { Some(u64::from(options.keys.div_ceil(options.txn_ops))) } else { options.ops };
    let time = if ops.is_some() { Duration::MAX } else { options.duration };
    let limit = Limit { ops: ops.unwrap_or(u64::MAX), time };

    let server_before = Usage::of(&options.pids)?;
    let own_before = own_cpu_time()?;
    let began = Instant::now();
    let outcome = drive(&options, &connections, limit, epoch).await;
    let elapsed = began.elapsed();
    let deliveries = match watchers {
        Some(watchers) => Some(watchers.finish(outcome.latency.len()).await),
        None => None,
    };
    let server = Usage::of(&options.pids)?.since(&server_before);
    let own_cpu = own_cpu_time()?.saturating_sub(own_before);
    Ok(Report { options, elapsed, latency: outcome.latency, errors: outcome.errors, deliveries, server, own_cpu })
}

fn own_cpu_time() -> anyhow::Result<Duration> {
    Ok(cpu_time().context("cannot read the CPU time of this process")?.total())
}

/// A phase ends when it reaches either limit.
#[derive(Clone, Copy)]
struct Limit {
    ops: u64,
    time: Duration,
}

/// The measurements of one phase.
struct Outcome {
    latency: Histogram<u64>,
    errors: Errors,
}

/// What the clients of a phase share.
struct Shared {
    limit: Limit,
    began: Instant,
    /// How many requests the clients have begun.
    taken: Cell<u64>,
    /// The time between two requests in an open loop.
    gap: Option<Duration>,
    outcome: RefCell<Outcome>,
}

async fn connect(options: &Options, access: Access<'_>) -> anyhow::Result<Vec<Rc<Connection>>> {
    let mut connections = Vec::new();
    for endpoint in options.endpoints.iter().cycle().take(options.connections() as usize) {
        let opened = Connection::open(Dialer::new(endpoint, access.tls.cloned())?).await;
        let mut connection = opened.with_context(|| format!("cannot connect to {endpoint}"))?;
        if let Some(Login { user, password }) = access.login {
            connection.log_in(user, password).await.with_context(|| format!("cannot log in as {user}"))?;
        }
        connections.push(Rc::new(connection));
    }
    Ok(connections)
}

/// Puts every key once, in order, by all clients.
async fn fill(options: &Options, connections: &[Rc<Connection>]) -> anyhow::Result<()> {
    let next = Rc::new(Cell::new(0));
    let value = value(options);
    let mut clients = JoinSet::new();
    for (_, connection) in (0..options.clients.min(options.keys)).zip(connections.iter().cycle()) {
        let next = Rc::clone(&next);
        let connection = Rc::clone(connection);
        let value = value.clone();
        let keys = options.keys;
        clients.spawn_local(async move {
            while next.get() < keys {
                let number = next.replace(next.get() + 1);
                put(key(number), value.clone()).send(&connection).await?;
            }
            Ok::<(), CallError>(())
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended??;
    }
    Ok(())
}

/// Runs one phase with all clients.
async fn drive(options: &Options, connections: &[Rc<Connection>], limit: Limit, epoch: Instant) -> Outcome {
    let outcome = Outcome { latency: histogram(), errors: Errors::default() };
    let gap = options.rate.map(|rate| Duration::from_secs(1) / rate);
    let began = Instant::now();
    let shared = Rc::new(Shared { limit, began, taken: Cell::new(0), gap, outcome: RefCell::new(outcome) });
    let value = value(options);
    let mut clients = JoinSet::new();
    for (number, connection) in (0..options.clients).zip(connections.iter().cycle()) {
        let seed = options.seed.wrapping_mul(0x9e37_79b9).wrapping_add(number.into());
        let source = Source::new(options, value.clone(), seed);
        let stamp = (options.workload == Workload::Watch).then_some(epoch);
        clients.spawn_local(client(Rc::clone(&shared), Rc::clone(connection), source, stamp, options.value_bytes));
    }
    while clients.join_next().await.is_some() {}
    let shared = Rc::into_inner(shared).expect("all clients have ended");
    shared.outcome.into_inner()
}

/// Sends until the phase ends. With `stamp`, values carry the time of the put, for the watchers.
async fn client(
    shared: Rc<Shared>,
    connection: Rc<Connection>,
    mut source: Source,
    stamp: Option<Instant>,
    bytes: u32,
) {
    let mut random = Random::new(u64::from(bytes));
    while let Some((number, start)) = shared.next_start().await {
        let call = match stamp {
            Some(epoch) => put(key(random.below(STAMPED_KEYS)), super::watch::stamped(epoch, start, bytes)),
            None => source.next(number),
        };
        let answer = call.send(&connection).await;
        shared.record(start, &answer);
        if let Err(CallError::Connection(_)) = answer {
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }
}

impl Shared {
    /// Waits until the next request is due. Returns its number and start time, or `None` when the phase is over.
    async fn next_start(&self) -> Option<(u64, Instant)> {
        let number = self.taken.replace(self.taken.get() + 1);
        let now = Instant::now();
        if number >= self.limit.ops || now.duration_since(self.began) >= self.limit.time {
            return None;
        }
        let Some(gap) = self.gap else { return Some((number, now)) };
        let due = self.began + gap.mul_f64(number as f64);
        if due.duration_since(self.began) >= self.limit.time {
            return None;
        }
        if due <= now {
            // Every client was busy when the request was due, so that wait counts as latency.
            return Some((number, due));
        }
        tokio::time::sleep_until(due.into()).await;
        // The timer has millisecond resolution. Oversleeping does not count as server latency.
        Some((number, Instant::now()))
    }

    fn record(&self, start: Instant, answer: &Result<(), CallError>) {
        let mut outcome = self.outcome.borrow_mut();
        match answer {
            Ok(()) => outcome.latency.saturating_record(micros(start.elapsed())),
            Err(error) => outcome.errors.count(error),
        }
    }
}

fn value(options: &Options) -> Bytes {
    let mut random = Random::new(options.seed);
    (0..options.value_bytes).map(|_| random.next().to_le_bytes()[0]).collect()
}

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// Few keys: the watch workload measures delivery, not the key space.
const STAMPED_KEYS: u32 = 1_000;
