//! `triune bench etcd`: a load generator for any server that implements the etcd v3 API.
//!
//! It uses one thread and plain HTTP/2 streams, to leave the CPU to the servers. A closed loop keeps `--clients`
//! requests in flight. In an open loop (`--rate`), latency counts from the time at which a request was due, which
//! avoids coordinated omission. Delays of this process's own timer are not counted.
//!
//! Phases: connect, fill the keys (reads need them), warm up unrecorded, measure. Server CPU is read from `/proc`
//! right before and after the measured phase. The `load` workload has one phase: each key is put once.

mod drive;
mod keys;
mod latency;
mod process;
mod report;
mod resume;
mod watch;
mod wire;
mod workload;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use rustls::ClientConfig;
use triune_member::settings;

use super::credentials::Credentials;
use workload::Workload;

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Benchmark any server that implements the etcd v3 API
    Etcd {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        credentials: Credentials,
    },
}

impl Action {
    /// Runs the benchmark and prints the report. The run fails if all requests failed, or if events or keys are missing.
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let Self::Etcd { options, credentials } = self;
        let login = credentials.login()?;
        let login = login.as_ref().map(|(user, password)| Login { user, password });
        let json = options.json;
        let report = measure(options, Access { tls: credentials.tls()?.as_ref(), login })?;
        report.print(json);
        Ok(if report.is_valid() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// The options of `triune bench etcd`.
#[derive(Debug, Clone, Args)]
pub(super) struct Options {
    /// Comma-separated client addresses (host:port) of the members
    #[arg(long, value_name = "ADDRESSES", default_value = "127.0.0.1:2379")]
    #[arg(value_delimiter = ',', value_parser = crate::cli::trimmed)]
    #[arg(env = "TRIUNE_ENDPOINTS")]
    endpoints: Vec<String>,
    /// Type of requests
    #[arg(long, value_enum, default_value_t = Workload::Put, ignore_case = true)]
    workload: Workload,
    /// Number of concurrent requests; with --rate, their maximum
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Number of connections that the clients share [default: one per endpoint]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: Option<u32>,
    /// Send this many requests per second [default: as fast as the server responds]
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Stop after this many requests [default: see --duration]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    ops: Option<u64>,
    /// Duration of the measurement, if --ops is not given
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = |text: &str| settings::positive_duration(text).map_err(expected))]
    duration: Duration,
    /// Duration of the warm-up before the measurement
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    #[arg(value_parser = |text: &str| settings::duration(text).map_err(expected))]
    warmup: Duration,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Size of each value
    #[arg(long = "value-size", value_name = "SIZE", default_value = "256B", value_parser = value_size)]
    value_bytes: u32,
    /// Percentage of linearizable reads in the mixed workload; the rest are puts
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=100))]
    read_percent: u32,
    /// Puts per transaction in the load workload; 1 sends plain puts
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=128))]
    txn_ops: u32,
    /// Number of watches, for the watch and resume workloads
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    watchers: u32,
    /// Process ids of all servers, comma-separated, to measure their CPU and memory
    #[arg(long, value_name = "PIDS", value_delimiter = ',')]
    pids: Vec<u32>,
    /// Random seed for choosing keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
}

fn value_size(text: &str) -> Result<u32, String> {
    match settings::size(text).map_err(expected)? {
        bytes @ 8..=1_048_576 => Ok(bytes as u32),
        _ => Err(expected("a size from 8B to 1MiB")),
    }
}

fn expected(values: &str) -> String {
    format!("expected {values}")
}

/// TLS settings and credentials for the servers.
#[derive(Clone, Copy)]
struct Access<'a> {
    /// The TLS settings, or `None` for plaintext connections.
    tls: Option<&'a ClientConfig>,
    /// The credentials, or `None` to connect anonymously.
    login: Option<Login<'a>>,
}

/// The credentials for etcd's `Authenticate` call.
#[derive(Clone, Copy)]
struct Login<'a> {
    user: &'a str,
    password: &'a str,
}

impl Options {
    fn connections(&self) -> u32 {
        let least = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX).max(1);
        self.connections.unwrap_or(least)
    }
}

fn measure(options: Options, access: Access<'_>) -> anyhow::Result<report::Report> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start the runtime")?;
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, drive::run(options, access))
}
