//! What the protocols log at `debug`. The simulation makes elections fail in every way, deterministically.

use std::fs::{self, File};
use std::sync::mpsc;

use triune_consensus::invariants::Subject;
use triune_consensus::paxos::Paxos;
use triune_consensus::raft::Raft;
use triune_consensus::world::{self, Plan};
use triune_consensus::zab::Zab;

use crate::harness::scratch;

/// One test for all three: `tracing` caches per process whether a log statement is enabled.
#[test]
fn every_protocol_explains_its_elections_and_behaves_the_same_while_it_does() {
    check::<Raft>(&[
        "log is behind",
        "term is out of date",
        "heard from a leader",
        "no quorum: the campaign timed out",
    ]);
    check::<Paxos>(&["already promised a higher ballot", "no quorum: too few voters responded"]);
    check::<Zab>(&["heard from a leader", "is a candidate itself", "no quorum: the campaign timed out"]);
}

/// Runs seeds until each expected text has been logged.
fn check<S: Subject>(own: &[&str]) {
    let common = [
        "campaigning: requesting",
        "vote granted",
        "vote rejected",
        "not campaigning",
        "stepping down: no quorum responded within the election timeout silent=[n",
        "configuration change appended",
    ];
    let mut missing = [&common, own].concat();
    let dir = scratch();
    for seed in 1..=200 {
        let lines = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_ansi(false);
        let subscriber = lines.with_writer(File::create(dir.join("log")).unwrap()).finish();
        let logged = tracing::subscriber::with_default(subscriber, || trace::<S>(seed));
        assert!(logged == trace::<S>(seed), "seed {seed}: logging changed the trace");
        let log = fs::read_to_string(dir.join("log")).unwrap();
        for line in log.lines().filter(|line| line.contains("vote rejected") || line.contains("not campaigning")) {
            assert!(line.contains("reason=\""), "seed {seed}: {line}");
        }
        missing.retain(|text| !log.contains(text));
        if missing.is_empty() {
            return fs::remove_dir_all(dir).unwrap();
        }
    }
    panic!("{} never logged {missing:?}", std::any::type_name::<S>());
}

fn trace<S: Subject>(seed: u64) -> Vec<String> {
    let (sender, lines) = mpsc::channel();
    world::watch::<S>(seed, &Plan::of(3_000), move |line| sender.send(line.to_string()).unwrap()).unwrap();
    lines.try_iter().collect()
}
