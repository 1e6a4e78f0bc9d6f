//! Compares Triune's consensus, in one process, with openraft 0.9.21, raft-rs 0.7.0 and omnipaxos 0.2.4: the same three
//! replicas, load and runtime for each.
//!
//! `cargo run --release` prints both tables as markdown, then as JSON. See README.md for what is compared, and what
//! not.

mod load;
mod omni_paxos;
mod openraft_peer;
mod raft_rs;
mod triune;

use std::time::Duration;

use load::Stats;
use serde_json::json;
use triune_consensus::paxos::Paxos;
use triune_consensus::raft::Raft;
use triune_consensus::zab::Zab;

const PROPOSERS: [usize; 3] = [1, 64, 1024];

const USAGE: &str = "\
usage: triune-consensus-peers [--table cores|drivers] [--only PEER] [--proposers N]
                              [--runs 3] [--ms 2000] [--json]
PEER: 'triune raft', 'triune paxos', 'triune zab', openraft, raft-rs, 'raft-rs, late commit' or omnipaxos";

struct Options {
    table: Option<String>,
    only: Option<String>,
    proposers: Option<usize>,
    runs: usize,
    time: Duration,
    json: bool,
}

impl Options {
    fn parse() -> Result<Self, String> {
        let mut options =
            Self { table: None, only: None, proposers: None, runs: 3, time: Duration::from_millis(2000), json: false };
        let mut args = std::env::args().skip(1);
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
            let number = |text: String| text.parse::<usize>().map_err(|_| format!("{text} is not a number"));
            match arg.as_str() {
                "--table" => options.table = Some(value()?),
                "--only" => options.only = Some(value()?),
                "--proposers" => options.proposers = Some(number(value()?)?.max(1)),
                "--runs" => options.runs = number(value()?)?.max(1),
                "--ms" => options.time = Duration::from_millis(number(value()?)?.max(1) as u64),
                "--json" => options.json = true,
                _ => return Err(format!("{arg} is not a known option")),
            }
        }
        Ok(options)
    }
}

/// The prefix of Triune's rows, before the protocol name.
const OURS: &str = "triune ";

/// Runs one cell once.
type Run = fn(usize, Duration) -> Stats;

struct Table {
    name: &'static str,
    title: &'static str,
    peers: &'static [(&'static str, Run)],
}

const TABLES: [Table; 2] = [
    Table {
        name: "cores",
        title: "Cores wired by a loop, one thread",
        peers: &[
            ("triune raft", triune::cores::<Raft>),
            ("triune paxos", triune::cores::<Paxos>),
            ("triune zab", triune::cores::<Zab>),
            ("openraft", openraft_peer::one_thread),
            ("raft-rs", raft_rs::cores),
            ("raft-rs, late commit", raft_rs::lazy_cores),
            ("omnipaxos", omni_paxos::cores),
        ],
    },
    Table {
        name: "drivers",
        title: "The shipped driver, two tokio workers",
        peers: &[
            ("triune raft", triune::driver::<Raft>),
            ("triune paxos", triune::driver::<Paxos>),
            ("triune zab", triune::driver::<Zab>),
            ("openraft", openraft_peer::driver),
            ("raft-rs", raft_rs::driver),
            ("raft-rs, late commit", raft_rs::lazy_driver),
            ("omnipaxos", omni_paxos::driver),
        ],
    },
];

/// A cell's proposers, its peer and the median of its runs.
type Row = (usize, &'static str, Stats);

fn main() {
    let options = Options::parse().unwrap_or_else(|problem| {
        eprintln!("{problem}\n{USAGE}");
        std::process::exit(2)
    });
    let mut all = Vec::new();
    for table in TABLES {
        if options.table.as_ref().is_some_and(|name| name != table.name) {
            continue;
        }
        let rows = measure(&table, &options);
        print_markdown(&table, &rows);
        all.push((table.name, rows));
    }
    if options.json {
        println!("{:#}", as_json(&all));
    }
}

/// Interleaves the libraries' runs, so that machine noise affects all of them equally.
fn measure(table: &Table, options: &Options) -> Vec<Row> {
    let mut rows = Vec::new();
    for proposers in PROPOSERS.into_iter().filter(|n| options.proposers.is_none_or(|only| only == *n)) {
        let peers = table.peers.iter().filter(|(name, _)| options.only.as_ref().is_none_or(|only| only == name));
        let mut cells = peers.map(|(name, run)| (*name, *run, Vec::new())).collect::<Vec<_>>();
        for _ in 0..options.runs {
            for (_, run, stats) in &mut cells {
                stats.push(run(proposers, options.time));
            }
        }
        rows.extend(cells.into_iter().map(|(name, _, stats)| (proposers, name, Stats::median(stats))));
    }
    rows
}

fn print_markdown(table: &Table, rows: &[Row]) {
    println!("### {}\n", table.title);
    let ours: Vec<&str> = table.peers.iter().filter_map(|(name, _)| name.strip_prefix(OURS)).collect();
    print!("| proposers | | commands/s |");
    ours.iter().for_each(|name| print!(" our {name} is |"));
    println!(" p50 µs | p99 µs | p99.9 µs | CPU µs/command |");
    println!("|--:|--|--:|{}--:|--:|--:|--:|", "--:|".repeat(ours.len()));
    for (proposers, name, stats) in rows {
        let ratio = |protocol: &&str| {
            let is = |name: &str| name.strip_prefix(OURS) == Some(protocol);
            let ours = rows.iter().find(|(n, name, _)| n == proposers && is(name));
            let ratio = ours.map_or(f64::NAN, |(_, _, ours)| ours.ops_per_s / stats.ops_per_s);
            format!("{ratio:.2} × | ")
        };
        let ratios: String = ours.iter().map(ratio).collect();
        let Stats { ops_per_s, p50_us, p99_us, p999_us, cpu_us_per_op } = stats;
        println!(
            "| {proposers} | {name} | {ops_per_s:.0} | {ratios}{p50_us:.1} | {p99_us:.1} | {p999_us:.1} | {cpu_us_per_op:.2} |"
        );
    }
    println!();
}

fn as_json(tables: &[(&str, Vec<Row>)]) -> serde_json::Value {
    let tables = tables.iter().map(|(name, rows)| {
        let rows = rows.iter().map(|(proposers, peer, stats)| {
            json!({
                "proposers": proposers,
                "peer": peer,
                "commands_per_s": stats.ops_per_s,
                "p50_us": stats.p50_us,
                "p99_us": stats.p99_us,
                "p999_us": stats.p999_us,
                "cpu_us_per_command": stats.cpu_us_per_op,
            })
        });
        json!({ "table": name, "rows": rows.collect::<Vec<_>>() })
    });
    json!(tables.collect::<Vec<_>>())
}

/// The runtime of every driver: two workers.
fn two_workers() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads can be spawned")
}

/// How long a cell warms up.
const WARM_UP: Duration = Duration::from_millis(300);
