//! Every protocol with participants and coordinator as separate processes over TCP, killed with -9 at each step of a
//! transaction: before and after each write of the log, before each message. Plain, and on the disk that forgets what
//! was not synced.
//!
//! The parent is the client. It submits a transfer, retries with the same id if the coordinator is killed, and checks
//! that all stores match the outcome with no branch in doubt.
//!
//! The parent also owns the sites' clocks, and advances them only while all sites are idle. A running site therefore
//! never times out, however busy the machine is. Three-phase commit is safe only under that condition.
//!
//! A child is this same binary, running the "test" `site_process` with its settings in the environment.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a test")]

#[path = "process/site.rs"]
mod site;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// How long a cluster may take to become quiet.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Half the sites' resend interval.
const TICK_MS: u64 = 25;
/// How long a killed participant stays down at most: long enough for the others to time out on it.
const DOWN_TICKS: u64 = 60;
/// Covers the lazy writes and the acknowledgements that follow an outcome.
const CLEANUP_TICKS: u64 = 6;

/// The entry point of the child processes.
#[test]
fn site_process() {
    if let Ok(settings) = std::env::var(site::SETTINGS) {
        site::run(&settings);
    }
}

struct Process {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

struct Cluster {
    dir: PathBuf,
    ports: Vec<u16>,
    disk: &'static str,
    protocol: &'static str,
    processes: Vec<Option<Process>>,
    flush_round: u64,
}

impl Cluster {
    fn new(name: &str, disk: &'static str, protocol: &'static str) -> Self {
        let dir = std::env::temp_dir().join(format!("triune-txn-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let sites = site::sites(protocol);
        let ports = (0..sites).map(|_| free_port()).collect();
        Self { dir, ports, disk, protocol, processes: (0..sites).map(|_| None).collect(), flush_round: 0 }
    }

    fn nodes(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.ports.len() as u64
    }

    fn coordinator(&self) -> u64 {
        self.ports.len() as u64
    }

    /// Starts a site that dies at its `die_at`-th step (0: never).
    fn start(&mut self, node: u64, die_at: u64) {
        let dir = self.dir.join(node.to_string());
        std::fs::create_dir_all(&dir).unwrap();
        let ports = self.ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
        let settings = format!("{node} {ports} {} {} {} {die_at}", dir.display(), self.disk, self.protocol);
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["site_process", "--exact", "--nocapture", "--test-threads=1"])
            .env(site::SETTINGS, settings)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        self.processes[node as usize - 1] = Some(Process { child, stdin, stdout });
        // It may die before it is up.
        if self.answer(node).is_none() {
            self.kill(node);
        }
    }

    /// The site's next reply, or `None` if it is dead.
    fn answer(&mut self, node: u64) -> Option<String> {
        let process = self.processes[node as usize - 1].as_mut()?;
        loop {
            let mut line = String::new();
            if process.stdout.read_line(&mut line).ok()? == 0 {
                return None;
            }
            // The test harness also writes to standard output.
            if let Some((_, answer)) = line.split_once(site::REPLY_PREFIX) {
                return Some(answer.trim().to_owned());
            }
        }
    }

    fn ask(&mut self, node: u64, question: &str) -> Option<String> {
        let process = self.processes[node as usize - 1].as_mut()?;
        let asked = writeln!(process.stdin, "{question}").and_then(|()| process.stdin.flush());
        let answer = asked.ok().and_then(|()| self.answer(node));
        if answer.is_none() {
            self.kill(node);
        }
        answer
    }

    fn kill(&mut self, node: u64) {
        if let Some(mut process) = self.processes[node as usize - 1].take() {
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }

    fn kill_all(&mut self) {
        self.nodes().for_each(|node| self.kill(node));
    }

    /// Restarts every stopped site, without a planned crash.
    fn restart_stopped(&mut self) {
        let dead = self.nodes().filter(|node| match &mut self.processes[*node as usize - 1] {
            Some(process) => process.child.try_wait().unwrap().is_some(),
            None => true,
        });
        let dead: Vec<u64> = dead.collect();
        for node in dead {
            self.kill(node);
            self.start(node, 0);
        }
        self.wait_until_idle();
    }

    /// Returns the responses of the sites that are running.
    fn ask_all(&mut self, question: &str) -> Vec<String> {
        self.nodes().filter_map(|node| self.ask(node, question)).collect()
    }

    /// Waits until all running sites are connected, and every frame sent so far has arrived or is lost.
    fn flush_links(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        self.flush_round += 1;
        loop {
            let running = self.nodes().filter(|node| self.processes[*node as usize - 1].is_some());
            let running = running.map(|node| node.to_string()).collect::<Vec<_>>().join(" ");
            if self.ask_all(&format!("flush {} {running}", self.flush_round)).iter().all(|done| done == "true") {
                return;
            }
            assert!(Instant::now() < deadline, "sites {running} do not connect");
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Waits until no frame is in flight and no site has work to do.
    fn wait_until_idle(&mut self) {
        loop {
            let before = self.ask_all("steps");
            self.flush_links();
            if self.ask_all("steps") == before {
                return;
            }
        }
    }

    /// Advances the clocks of an idle cluster, and waits until it is idle again.
    fn tick(&mut self) {
        self.ask_all(&format!("advance {TICK_MS}"));
        self.wait_until_idle();
    }

    /// Submits a transfer under one id until it has an outcome.
    fn transfer(&mut self) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let (mut id, mut ticks) = (None, 0);
        self.wait_until_idle();
        loop {
            assert!(Instant::now() < deadline, "no outcome");
            id = id.or_else(|| self.ask(self.coordinator(), "begin"));
            ticks += 1;
            match id.as_ref().and_then(|id| self.ask(self.coordinator(), &format!("transfer {id}"))).as_deref() {
                Some(outcome @ ("commit" | "abort")) => return outcome.to_owned(),
                Some("wait") if ticks % DOWN_TICKS != 0 => self.tick(),
                Some("wait") | None => self.restart_stopped(),
                other => panic!("{other:?}"),
            }
        }
    }

    /// Waits until no branch is held, checks that the balances agree, and returns the amount moved.
    fn moved(&mut self) -> i64 {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.restart_stopped();
            self.tick();
            let answers: Option<Vec<String>> = (1..self.coordinator()).map(|node| self.ask(node, "balance")).collect();
            let parse = |answer: &String| {
                let (balance, held) = answer.split_once(' ').unwrap();
                (held == "0").then(|| balance.parse::<i64>().unwrap())
            };
            let balances: Option<Vec<i64>> = answers.and_then(|answers| answers.iter().map(parse).collect());
            if let Some([payer, payees @ ..]) = balances.as_deref() {
                assert!(payees.iter().all(|payee| -payer == *payee), "mixed: {payer}, {payees:?}");
                return -payer;
            }
            assert!(Instant::now() < deadline, "a participant stays in doubt");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
        remove(&self.dir);
    }
}

/// A port below the ephemeral range, so that nothing else takes it while its site is down.
fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let next =
        |_| 10_000 + ((std::process::id() % 1_000 * 8_403 + NEXT.fetch_add(1, Ordering::Relaxed)) % 22_000) as u16;
    (0..1_000).map(next).find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()).unwrap()
}

fn remove(dir: &Path) {
    if !std::thread::panicking() {
        let _ = std::fs::remove_dir_all(dir);
    }
}

/// Kills `victim` at its 1st, 2nd, 3rd … step of a transfer until it survives one; returns how often it died.
fn kill_at_each_step(victim: u64, disk: &'static str, protocol: &'static str) -> u64 {
    for die_at in 1.. {
        let mut cluster = Cluster::new(&format!("{victim}-{disk}-{protocol}-{die_at}"), disk, protocol);
        for node in cluster.nodes() {
            cluster.start(node, if node == victim { die_at } else { 0 });
        }
        let outcome = cluster.transfer();
        let before = if outcome == "commit" { 10 } else { 0 };
        cluster.moved();
        (0..CLEANUP_TICKS).for_each(|_| cluster.tick());
        let died = cluster.died_before(victim, die_at);
        assert_eq!(cluster.moved(), before, "{victim} died at step {die_at}, outcome {outcome}");
        if !died {
            return die_at - 1;
        }
        // With all sites running, another transfer commits and survives a crash of all.
        println!("{victim} died at step {die_at}");
        assert_eq!(cluster.transfer(), "commit");
        cluster.kill_all();
        assert_eq!(cluster.moved(), before + 10, "{victim} died at step {die_at}, then all");
    }
    unreachable!("a transfer has an end")
}

impl Cluster {
    /// Whether the victim died at its step: it leaves a note before it does.
    fn died_before(&self, victim: u64, die_at: u64) -> bool {
        self.dir.join(victim.to_string()).join(format!("died-{die_at}")).exists()
    }
}

fn kill_each_site(disk: &'static str, protocol: &'static str) {
    for victim in 1..=site::sites(protocol) {
        let deaths = kill_at_each_step(victim, disk, protocol);
        println!("{protocol}, {disk} disk: node {victim} killed at {deaths} steps");
        assert!(deaths >= 3, "node {victim} has more steps than {deaths}");
    }
}

#[test]
fn two_phase_killed_at_each_step_loses_and_mixes_nothing() {
    kill_each_site("plain", "two-phase");
}

#[test]
fn two_phase_killed_at_each_step_on_a_disk_that_forgets_what_was_not_synced() {
    kill_each_site("lossy", "two-phase");
}

#[test]
fn presumed_commit_killed_at_each_step_on_a_disk_that_forgets() {
    kill_each_site("lossy", "presumed-commit");
}

#[test]
fn three_phase_killed_at_each_step_loses_and_mixes_nothing() {
    kill_each_site("plain", "three-phase");
}

#[test]
fn three_phase_killed_at_each_step_on_a_disk_that_forgets() {
    kill_each_site("lossy", "three-phase");
}

#[test]
fn e3pc_killed_at_each_step_loses_and_mixes_nothing() {
    kill_each_site("plain", "e3pc");
}

#[test]
fn e3pc_killed_at_each_step_on_a_disk_that_forgets() {
    kill_each_site("lossy", "e3pc");
}

#[test]
fn paxos_commit_killed_at_each_step_loses_and_mixes_nothing() {
    kill_each_site("plain", "paxos-commit");
}

#[test]
fn paxos_commit_killed_at_each_step_on_a_disk_that_forgets() {
    kill_each_site("lossy", "paxos-commit");
}

#[test]
fn faster_paxos_commit_killed_at_each_step_on_a_disk_that_forgets() {
    kill_each_site("lossy", "paxos-commit-faster");
}

/// The tests above can fail: where syncs do nothing, a crash of all loses the money that was moved.
#[test]
fn without_syncs_the_same_crashes_lose_what_was_promised() {
    let mut cluster = Cluster::new("nosync", "lossy,nosync", "two-phase");
    cluster.nodes().for_each(|node| cluster.start(node, 0));
    assert_eq!(cluster.transfer(), "commit");
    assert_eq!(cluster.moved(), 10);
    cluster.kill_all();
    assert_ne!(cluster.moved(), 10);
}
