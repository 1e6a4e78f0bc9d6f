//! Runs two implementations of an operation in turn, and prints their medians as a row of a table.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::BoxFuture;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

/// The numbers of concurrent callers. Each is a task, and has its own key.
const CALLERS: [usize; 2] = [1, 32];
const PAIRS: usize = 5;
const RUN_TIME: Duration = Duration::from_millis(500);

/// The value of all operations, about 100 bytes as JSON.
#[derive(Serialize, Deserialize)]
pub struct Order {
    cents: u64,
    address: String,
}

impl Order {
    pub fn sample() -> Self {
        Self { cents: 450, address: "x".repeat(74) }
    }
}

/// One call, for the caller with this number.
pub type Operation = Arc<dyn Fn(usize) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Each call gets a clone of `client`, as a request handler would.
pub fn operation<C, F>(client: &C, call: fn(C, usize) -> F) -> Operation
where
    C: Clone + Send + Sync + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    let client = client.clone();
    Arc::new(move |caller| Box::pin(call(client.clone(), caller)))
}

struct Run {
    cpu_us: f64,
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
}

pub fn print_header(peer: &str) {
    println!("\nEach cell has the embedded client, then {peer}.\n");
    println!("| operation | callers | CPU (µs) | CPU ratio | per second | p50 (µs) | p99 (µs) |");
    println!("|--|--:|--:|--:|--:|--:|--:|");
}

pub async fn compare(name: &str, ours: Operation, theirs: Operation) -> Result<()> {
    for callers in CALLERS {
        let mut pairs = Vec::new();
        for _ in 0..=PAIRS {
            pairs.push([run(callers, &ours).await?, run(callers, &theirs).await?]);
        }
        let _warm_up = pairs.remove(0);
        let both = |figure: fn(&Run) -> f64| {
            let [ours, theirs] = [0, 1].map(|side| median(pairs.iter().map(|pair| figure(&pair[side]))));
            format!("{ours:.1} / {theirs:.1}")
        };
        println!(
            "| {name} | {callers} | {} | {:.2} | {} | {} | {} |",
            both(|run| run.cpu_us),
            median(pairs.iter().map(|[ours, theirs]| ours.cpu_us / theirs.cpu_us)),
            both(|run| run.per_second),
            both(|run| run.p50_us),
            both(|run| run.p99_us),
        );
    }
    Ok(())
}

pub fn free_addr() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

async fn run(callers: usize, operation: &Operation) -> Result<Run> {
    let cpu_before = cpu_time_us();
    let start = Instant::now();
    let tasks: JoinSet<_> = (0..callers).map(|it| call_until(start + RUN_TIME, Arc::clone(operation), it)).collect();
    let mut latencies = tasks.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    let count = latencies.len();
    let cpu_us = (cpu_time_us() - cpu_before) / count as f64;
    let per_second = count as f64 / start.elapsed().as_secs_f64();
    latencies.sort_by(f64::total_cmp);
    Ok(Run { cpu_us, per_second, p50_us: latencies[count / 2], p99_us: latencies[count * 99 / 100] })
}

/// Returns the latency of each call, in µs.
async fn call_until(end: Instant, operation: Operation, caller: usize) -> Result<Vec<f64>> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < end {
        let sent = Instant::now();
        operation(caller).await?;
        latencies.push(sent.elapsed().as_secs_f64() * 1e6);
    }
    Ok(latencies)
}

fn cpu_time_us() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
