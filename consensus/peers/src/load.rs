//! The workload for all libraries: closed-loop proposers with a fresh 128 B payload per command. Every latency is
//! recorded.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;

/// Bytes of a command.
pub const PAYLOAD: usize = 128;

/// Entries applied between two compactions of the log, everywhere.
pub const COMPACT_EVERY: u64 = 10_000;

/// A running cluster of three, seen by a proposer. Clones share it.
pub trait Cluster: Clone + Send + Sync + 'static {
    /// Proposes at the leader and waits until the leader has applied it.
    fn propose(&self, payload: Bytes) -> impl Future<Output = ()> + Send;
}

/// What one run of one cell measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    pub ops_per_s: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    /// User and system time of the whole process, proposers included.
    pub cpu_us_per_op: f64,
}

impl Stats {
    pub fn of(latencies: &Histogram<u64>, wall: Duration, cpu: Duration) -> Self {
        let ops = latencies.len().max(1) as f64;
        let at = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
        Self {
            ops_per_s: ops / wall.as_secs_f64(),
            p50_us: at(0.5),
            p99_us: at(0.99),
            p999_us: at(0.999),
            cpu_us_per_op: cpu.as_secs_f64() * 1e6 / ops,
        }
    }

    /// The run whose throughput is the median.
    pub fn median(mut runs: Vec<Self>) -> Self {
        runs.sort_by(|a, b| a.ops_per_s.total_cmp(&b.ops_per_s));
        runs.get(runs.len() / 2).copied().unwrap_or_default()
    }
}

/// A histogram that covers all possible latencies.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the bounds are in order")
}

pub fn payload() -> Bytes {
    Bytes::copy_from_slice(&[7; PAYLOAD])
}

/// `proposers` tasks propose one command each, wait, and propose again, for `warm_up` and then `time`.
pub async fn closed_loop<C: Cluster>(cluster: C, proposers: usize, warm_up: Duration, time: Duration) -> Stats {
    let begin = Instant::now() + warm_up;
    let end = begin + time;
    let mut tasks = Vec::with_capacity(proposers);
    for _ in 0..proposers {
        let cluster = cluster.clone();
        tasks.push(tokio::spawn(async move {
            let mut latencies = Vec::<u32>::with_capacity(1 << 12);
            let mut now = Instant::now();
            while now < end {
                let asked = now;
                cluster.propose(payload()).await;
                now = Instant::now();
                if asked >= begin && now < end {
                    let nanos = now.duration_since(asked).as_nanos();
                    latencies.push(u32::try_from(nanos).unwrap_or(u32::MAX));
                }
            }
            latencies
        }));
    }
    tokio::time::sleep_until(begin.into()).await;
    let before = cpu_time();
    tokio::time::sleep_until(end.into()).await;
    let cpu = cpu_time() - before;
    let mut latencies = histogram();
    for task in tasks {
        for nanos in task.await.expect("a proposer does not panic") {
            latencies.saturating_record(u64::from(nanos));
        }
    }
    Stats::of(&latencies, time, cpu)
}

/// User and system time of this process so far.
pub fn cpu_time() -> Duration {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::uninit();
    // SAFETY: the kernel fills the struct it is given, and `RUSAGE_SELF` cannot fail.
    let usage = unsafe {
        libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr());
        usage.assume_init()
    };
    let of = |t: libc::timeval| Duration::new(t.tv_sec as u64, t.tv_usec as u32 * 1000);
    of(usage.ru_utime) + of(usage.ru_stime)
}
