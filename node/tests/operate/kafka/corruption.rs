//! Corrupts the files of one member, while another lags and the only intact copy of the last writes is down.
//!
//! With two healthy peers, a member that loses writes does no harm, so such a test would prove nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use triune_storage::{FileDisk, OrderedStore as _, RedbConfig, RedbStore, StoreBatch, Table};

use super::bit_rot::flip;
use super::client::{batch, produce};
use super::storage::{read, segment_bytes};
use super::{command, connect};
use crate::harness::{Cluster, Server, output, total, triune, until};
use crate::redis::{Redis, leader};
use crate::{channel, get, put, runtime};

const INTACT: usize = 0;
const FAULTY: usize = 1;
const LAGGING: usize = 2;

const STATE: &str = "groups/0/state";
const SHARED: &str = "groups/shared";
const WRITES: usize = 70;
/// The lagging member misses the writes from this one on. The others still have them in their logs.
const FIRST_MISSED: usize = 60;

#[derive(Clone, Copy, Debug)]
enum FileFault {
    Delete,
    Empty,
    /// Truncates the second half of the written bytes.
    Truncate,
    Zero,
    /// Zeroes the second half of the written bytes.
    ZeroTail,
    /// Flips a bit in each value, and one in the middle.
    Flip,
    OlderCopy,
    OtherMembersCopy,
    /// Swaps two files.
    Swap,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Groups {
    One,
    /// The topic is in a data group. The missed writes also begin a new log segment.
    WithData,
}

/// A stopped cluster, with copies of its directories from which each case starts.
struct Scenario {
    cluster: Cluster,
}

impl Scenario {
    fn new(groups: Groups) -> Self {
        let flags = ["--storage-segment-size=1MiB", "--consensus-log-retention-size=8KiB"];
        let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &flags);
        if groups == Groups::WithData {
            cluster.add_data_groups(1);
        }
        command(&cluster, "topic create t", "").unwrap();
        for n in 0..WRITES {
            if n == 1 {
                cluster.pause(FAULTY);
                copy(&cluster.data(FAULTY), &cluster.data(FAULTY).with_extension("older"));
                cluster.resume(FAULTY);
            }
            if n == FIRST_MISSED {
                cluster.terminate(LAGGING);
                until("it has stopped", || cluster.exited(LAGGING));
            }
            // The filler must not push the missed writes out of the logs.
            if n == FIRST_MISSED && groups == Groups::WithData {
                cluster.kill_all();
                cluster.flag("--consensus-log-retention-size=8MiB");
                cluster.launch(INTACT);
                cluster.launch(FAULTY);
                cluster.await_ready(INTACT);
            }
            if n == WRITES - 3 && groups == Groups::WithData {
                write(&cluster, INTACT, "filler", &"x".repeat(1_000_000));
            }
            write(&cluster, INTACT, &n.to_string(), &value(n));
            until("a record is accepted", || connect(&cluster, INTACT).produce(&produce("t", batch(value(n)))).ok());
            // The last of these flushes shows that the one before it has compacted the start of the log.
            if [0, FIRST_MISSED - 2, FIRST_MISSED - 1].contains(&n) {
                let bytes = (n + 1) * batch(value(n)).len();
                until("it is flushed", || (segment_bytes(&cluster, FAULTY) >= bytes).then_some(()));
            }
        }
        cluster.kill_all();
        for member in 0..3 {
            copy(&cluster.data(member), &cluster.data(member).with_extension("saved"));
        }
        Self { cluster }
    }

    /// Lists the faulty member's files whose names end with `suffix`.
    fn files(&self, suffix: &str) -> Vec<String> {
        let mut find = Command::new("find");
        find.arg(self.cluster.data(FAULTY).with_extension("saved")).args(["-type", "f", "-printf", "%P\n"]);
        let mut files: Vec<_> =
            output(&mut find).unwrap().lines().filter(|it| it.ends_with(suffix)).map(String::from).collect();
        files.sort();
        files
    }

    /// Resets all directories, corrupts the files, and starts the faulty member.
    fn inject(&mut self, files: &[&str], fault: FileFault) {
        eprintln!("{fault:?} {files:?}");
        let cluster = &mut self.cluster;
        cluster.kill_all();
        for dir in (0..3).map(|member| cluster.data(member)) {
            remove(&dir);
            remove(&dir.with_extension("log"));
            copy(&dir.with_extension("saved"), &dir);
        }
        let dir = cluster.data(FAULTY);
        for (file, other) in files.iter().zip(files.iter().rev()) {
            let path = dir.join(file);
            match fault {
                FileFault::Delete => remove(&path),
                FileFault::Empty => edit(&path, |bytes, _| bytes.clear()),
                FileFault::Truncate => edit(&path, Vec::truncate),
                FileFault::Zero => edit(&path, |bytes, _| bytes.fill(0)),
                FileFault::ZeroTail => edit(&path, |bytes, middle| bytes[middle..].fill(0)),
                FileFault::Flip => {
                    flip(&path, b"value ", 0);
                    edit(&path, |bytes, middle| {
                        if let Some(byte) = bytes.get_mut(middle) {
                            *byte ^= 2;
                        }
                    });
                }
                FileFault::OlderCopy => replace(&path, dir.with_extension("older").join(file)),
                FileFault::OtherMembersCopy => replace(&path, cluster.data(LAGGING).join(file)),
                FileFault::Swap => replace(&path, dir.with_extension("saved").join(other)),
            }
        }
        cluster.launch(FAULTY);
    }

    /// The faulty member has its log, so it and the lagging one recover without the intact one.
    fn expect_repair(&mut self) {
        self.cluster.launch(LAGGING);
        self.expect_all_writes(LAGGING);
        self.expect_all_writes(FAULTY);
    }

    /// The faulty member reports the problem, and nothing is lost once the intact one is back.
    fn expect_wait(&mut self) {
        let cluster = &mut self.cluster;
        cluster.launch(LAGGING);
        let reasons = ["corrupt", "has no identity", "belongs to member"];
        let reason =
            until("it gives a reason", || reasons.into_iter().find(|it| cluster.log_text(FAULTY).contains(it)));
        if reason == "belongs to member" {
            cluster.kill(FAULTY);
            remove(&cluster.data(FAULTY));
            cluster.launch(FAULTY);
        }
        // A read waits for a leader. That gives the two the time for an election that would lose the writes.
        if let Some(last) = lookup(cluster, LAGGING, WRITES - 1) {
            assert_eq!(last, value(WRITES - 1));
        }
        cluster.launch(INTACT);
        for member in 0..3 {
            self.expect_all_writes(member);
        }
    }

    fn expect_all_writes(&mut self, member: usize) {
        self.cluster.await_ready(member);
        for n in [0, FIRST_MISSED, WRITES - 1] {
            assert_eq!(until("a read succeeds", || lookup(&self.cluster, member, n)), value(n));
        }
        let records = read(&mut connect(&self.cluster, member), "t", WRITES);
        assert_eq!(records, Vec::from_iter((0..WRITES).map(value)));
    }
}

fn value(n: usize) -> String {
    format!("value {n:03}")
}

fn write(cluster: &Cluster, member: usize, key: &str, value: &str) {
    let endpoint = &cluster.endpoints()[member];
    until("a put succeeds", || runtime().block_on(async { put(&channel(endpoint), key, value.as_bytes()).await.ok() }));
}

/// Returns an empty string for a missing key, and `None` if the read fails.
fn lookup(cluster: &Cluster, member: usize, key: usize) -> Option<String> {
    let endpoint = &cluster.endpoints()[member];
    until("the port is open", || std::net::TcpStream::connect(endpoint).ok());
    let found = runtime().block_on(async { get(&channel(endpoint), &key.to_string(), false).await }).ok()?;
    Some(String::from_utf8(found.unwrap_or_default()).unwrap())
}

fn copy(from: &Path, to: &Path) {
    output(Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to)).unwrap();
}

fn remove(path: &Path) {
    output(Command::new("rm").arg("-rf").arg(path)).unwrap();
}

fn replace(path: &Path, source: PathBuf) {
    remove(path);
    if source.exists() {
        copy(&source, path);
    }
}

/// Passes a file's bytes to `change`, with the middle of those that were written.
fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
    change(&mut bytes, middle);
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_truncated_log_does_not_vote() {
    let mut scenario = Scenario::new(Groups::One);
    scenario.inject(&[&scenario.files(".seg").pop().unwrap()], FileFault::Truncate);
    scenario.expect_wait();
}

#[test]
fn a_member_with_corrupt_state_files_votes_but_serves_only_after_a_snapshot() {
    let mut scenario = Scenario::new(Groups::WithData);
    scenario.inject(&[STATE, SHARED], FileFault::Zero);
    let cluster = &scenario.cluster;
    let endpoint = &cluster.endpoints()[FAULTY];
    until("the status names it", || {
        let status =
            Command::new(env!("CARGO_BIN_EXE_triune")).args(["status", "--endpoints", endpoint]).output().unwrap();
        String::from_utf8_lossy(&status.stdout).find("A state file was corrupt or missing (reported by m1)")
    });
    let local_read = runtime().block_on(async { get(&channel(endpoint), "0", true).await });
    assert_eq!(local_read.unwrap_err().code(), tonic::Code::Unavailable);
    assert!(cluster.data(FAULTY).join("retired-state-1").join(STATE).exists());
    scenario.expect_repair();
}

#[test]
fn the_segments_of_a_missing_state_file_are_moved_aside() {
    let mut scenario = Scenario::new(Groups::One);
    let segments = scenario.files(".log");
    assert!(!segments.is_empty());
    for fault in [FileFault::Delete, FileFault::Empty] {
        scenario.inject(&[STATE], fault);
        scenario.cluster.await_log(FAULTY, "a state file is missing or empty");
        let aside = scenario.cluster.data(FAULTY).join("retired-state-1");
        until("the segments are moved aside", || segments.iter().all(|file| aside.join(file).exists()).then_some(()));
    }
    scenario.expect_repair();
}

fn corrupt_every_file(groups: Groups) {
    use FileFault::{Delete, Empty, Flip, OlderCopy, OtherMembersCopy, Swap, Truncate, Zero, ZeroTail};

    let mut scenario = Scenario::new(groups);
    let files = scenario.files("");
    let (log, rest): (Vec<_>, Vec<_>) =
        files.iter().map(String::as_str).partition(|it| it.ends_with(".seg") || *it == "identity");
    let (state, rest): (Vec<_>, Vec<_>) =
        rest.into_iter().partition(|it| it.starts_with("mq/") || [STATE, SHARED].contains(it));
    for fault in [Delete, Empty, Truncate, Zero, ZeroTail, Flip, OlderCopy, OtherMembersCopy] {
        for file in &log {
            scenario.inject(&[file], fault);
            match (*file, fault) {
                ("identity", OlderCopy) => scenario.expect_repair(),
                _ => scenario.expect_wait(),
            }
        }
        for file in &state {
            scenario.inject(&[file], fault);
            scenario.expect_repair();
        }
        scenario.inject(&rest, fault);
        scenario.expect_repair();
    }
    scenario.inject(&["wal", "groups"], Delete);
    scenario.expect_wait();
    scenario.inject(&["wal"], OtherMembersCopy);
    scenario.expect_wait();
    scenario.inject(&log[log.len() - 2..], Swap);
    scenario.expect_wait();
    scenario.inject(&state[..2], Swap);
    scenario.expect_repair();
}

#[test]
#[ignore = "minutes: .ci/long has it"]
fn no_file_fault_loses_a_write_with_one_group() {
    corrupt_every_file(Groups::One);
}

#[test]
#[ignore = "minutes: .ci/long has it"]
fn no_file_fault_loses_a_write_with_data_groups() {
    corrupt_every_file(Groups::WithData);
}

/// Starts a cluster with a cache value that only a snapshot or the scrub reads from the state files.
fn start_with_cold_value(scrub: &'static str) -> Cluster {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &[scrub, "--consensus-log-retention-size=0"]);
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);
    // Together they are larger than the state file's page cache.
    for key in 0..100 {
        assert!(redis.call(&format!("SETRANGE {key} 50000 precious")).contains("50008"));
    }
    command(&cluster, "topic create t", "").unwrap();
    for _ in 0..2 {
        let before = segment_bytes(&cluster, 0);
        command(&cluster, "produce t", "x").unwrap();
        until("all have flushed", || (0..3).all(|member| segment_bytes(&cluster, member) > before).then_some(()));
    }
    cluster
}

fn expect_cold_value(cluster: &mut Cluster, member: usize) {
    cluster.await_ready(member);
    assert!(Redis::connect(&cluster.redis_addrs()[member]).call("GETRANGE 0 50000 -1").contains("precious"));
}

#[test]
fn a_leader_that_cannot_read_its_snapshot_hands_over_and_keeps_its_vote() {
    let mut cluster = start_with_cold_value("--storage-scrub-interval=0");
    let leader = leader(&cluster);
    let empty = (leader + 1) % 3;
    assert!(flip(&cluster.data(leader).join(STATE), b"precious", 0) > 0);
    cluster.kill(empty);
    remove(&cluster.data(empty));
    cluster.launch(empty);
    cluster.await_log(leader, "a snapshot has repaired the state");
    expect_cold_value(&mut cluster, leader);
    expect_cold_value(&mut cluster, empty);
}

#[test]
fn the_scrub_repairs_each_state_file_before_the_next_is_corrupt() {
    let mut cluster = start_with_cold_value("--storage-scrub-interval=1ms");
    for member in 0..3 {
        assert!(flip(&cluster.data(member).join(STATE), b"precious", 0) > 0);
        cluster.await_log(member, "a snapshot has repaired the state");
        expect_cold_value(&mut cluster, member);
    }
}

/// Restarts a member with a state file that is intact, but has another digest.
fn restart_diverged(cluster: &mut Cluster, member: usize) {
    cluster.kill(member);
    let disk = FileDisk::open(cluster.data(member)).unwrap();
    let file = RedbStore::open(&disk, STATE, RedbConfig::default()).unwrap();
    // The row of the applied state is a protobuf message, in which the last value of a field counts. 9 is its hash chain.
    let applied = file.get(Table(4), b"mark").unwrap().unwrap();
    let changed = [&applied[..], &[9 << 3 | 1], b"diverged"].concat();
    file.commit(StoreBatch { ops: vec![(Table(4), "mark".into(), Some(changed.into()))] }).unwrap();
    drop(file);
    drop(disk);
    cluster.launch(member);
}

#[test]
fn a_diverged_member_is_repaired_until_it_has_kept_too_many_old_states() {
    let mut cluster = start_with_cold_value("--storage-scrub-interval=0");
    let data = cluster.data(FAULTY);
    restart_diverged(&mut cluster, FAULTY);
    cluster.await_log(FAULTY, "differs from that of a majority");
    cluster.await_log(FAULTY, "a snapshot has repaired the state");
    expect_cold_value(&mut cluster, FAULTY);
    assert!(data.join("retired-state-1").join(STATE).exists());
    assert!(total(&cluster.metrics(INTACT).unwrap(), "triune_digest_mismatches_total") > Some(0));

    for name in ["retired-state-8", "retired-state-9"] {
        fs::create_dir(data.join(name)).unwrap();
    }
    restart_diverged(&mut cluster, FAULTY);
    cluster.await_log(FAULTY, "earlier repairs have left too many files");
    let diverged = |cluster: &Cluster| total(&cluster.metrics(FAULTY)?, "triune_groups_diverged");
    assert_eq!(until("it reports", || diverged(&cluster)), 1);
    until("the status has the problem", || {
        let series = "triune_problems{alert=\"TriuneStateDiverged\"}";
        total(&cluster.metrics(FAULTY)?, series).filter(|problems| *problems == 1)
    });
    remove(&data.join("retired-state-8"));
    until("it has restarted", || diverged(&cluster).filter(|groups| *groups == 0));
    assert!(data.join("retired-state-10").join(STATE).exists());
    expect_cold_value(&mut cluster, FAULTY);
    assert!(!cluster.data(INTACT).join("retired-state-1").exists());
}

/// Starts a cluster of one member, with records in segment files that its log no longer has.
fn start_alone() -> Cluster {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    cluster.flag("--consensus-log-retention-size=0");
    cluster.launch(0);
    cluster.await_ready(0);
    command(&cluster, "topic create t", "").unwrap();
    for _ in 0..3 {
        let before = segment_bytes(&cluster, 0);
        command(&cluster, "produce t", "x").unwrap();
        until("it has flushed", || (segment_bytes(&cluster, 0) > before).then_some(()));
    }
    cluster
}

#[test]
fn the_only_member_keeps_its_segments_when_its_state_file_is_missing() {
    let mut cluster = start_alone();
    cluster.kill(0);
    let before = segment_bytes(&cluster, 0);
    remove(&cluster.data(0).join(STATE));
    cluster.launch(0);
    until("it refuses to start", || cluster.exited(0));
    assert!(cluster.log_text(0).contains("left in place"), "{}", cluster.log_tail(0));
    assert_eq!(segment_bytes(&cluster, 0), before);
}

#[test]
fn a_forced_recovery_keeps_the_segments_when_the_state_file_is_missing() {
    let mut cluster = start_alone();
    cluster.kill(0);
    let before = segment_bytes(&cluster, 0);
    remove(&cluster.data(0).join(STATE));
    let error = triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &cluster.data(0)]).unwrap_err();
    assert!(error.contains("the state cannot be opened"), "{error}");
    assert_eq!(segment_bytes(&cluster, 0), before);
}

#[test]
fn an_initial_member_that_started_alone_repairs_its_state_from_later_members() {
    let mut cluster = start_alone();
    write(&cluster, 0, "0", &value(0));
    let endpoint = cluster.endpoints().remove(0);
    for _ in 0..2 {
        let member = cluster.reserve();
        let name = format!("m{member}");
        let peers = cluster.peer_addrs();
        until("the member is added", || {
            triune(&[&"member", &"add", &name, &"--peer-addr", &peers[member], &"--endpoints", &endpoint]).ok()
        });
        cluster.start_by(member, &[("--join", peers[0].clone())]);
        cluster.launch(member);
        cluster.await_ready(member);
    }
    until("all three vote", || {
        let list = triune(&[&"member", &"list", &"--endpoints", &endpoint]).ok()?;
        (list.matches("voter").count() == 3).then_some(())
    });

    cluster.kill(0);
    edit(&cluster.data(0).join(STATE), |bytes, _| bytes.fill(0));
    cluster.launch(0);
    cluster.await_log(0, "moved a corrupt state file aside");
    assert_eq!(until("a read succeeds", || lookup(&cluster, 0, 0)), value(0));
}

#[test]
fn a_corrupt_row_on_every_member_does_not_stop_the_cluster() {
    let cluster = start_with_cold_value("--storage-scrub-interval=1ms");
    (0..3).for_each(|member| cluster.pause(member));
    for member in 0..3 {
        assert!(flip(&cluster.data(member).join(STATE), b"precious", 0) > 0);
    }
    (0..3).for_each(|member| cluster.resume(member));

    let has_retired = |member: usize| cluster.data(member).join("retired-state-1").exists();
    let waits = |member: usize| cluster.log_text(member).matches("serving from a corrupt state file").count() >= 3;
    until("each has decided", || (0..3).all(|member| has_retired(member) || waits(member)).then_some(()));
    let member = (0..3).find(|member| !has_retired(*member)).expect("one member keeps its state");
    write(&cluster, member, "0", &value(0));
}
