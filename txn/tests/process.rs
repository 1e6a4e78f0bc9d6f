//! Every protocol with participants and coordinator as separate processes over TCP, killed with -9 at each step of a
//! transaction: before and after each write of the log, before each message. Plain, and on the disk that forgets what
//! was not synced.
//!
//! The parent is the client: it asks for a transfer, asks again under the same id when the coordinator was killed,
//! and then looks whether both stores agree with the one outcome it heard, with nobody left in doubt.
//!
//! A child is this same binary, running the "test" `site_process` with its orders in the environment.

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
const PATIENCE: Duration = Duration::from_secs(60);

/// Only of use to the parent, which runs it in processes of its own.
#[test]
fn site_process() {
    if let Ok(orders) = std::env::var(site::ORDERS) {
        site::run(&orders);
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
}

impl Cluster {
    fn new(name: &str, disk: &'static str, protocol: &'static str) -> Self {
        let dir = std::env::temp_dir().join(format!("triune-txn-{}-{name}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        let sites = site::sites(protocol);
        let ports = (0..sites).map(|_| free_port()).collect();
        Self { dir, ports, disk, protocol, processes: (0..sites).map(|_| None).collect() }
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
        let orders = format!("{node} {ports} {} {} {} {die_at}", dir.display(), self.disk, self.protocol);
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["site_process", "--exact", "--nocapture", "--test-threads=1"])
            .env(site::ORDERS, orders)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        self.processes[node as usize - 1] = Some(Process { child, stdin, stdout });
        // It may die before it is up.
        if self.answer(node).is_none() {
            self.bury(node);
        }
    }

    /// The next line it says to us; `None` when it is dead.
    fn answer(&mut self, node: u64) -> Option<String> {
        let process = self.processes[node as usize - 1].as_mut()?;
        loop {
            let mut line = String::new();
            if process.stdout.read_line(&mut line).ok()? == 0 {
                return None;
            }
            // The test harness talks too.
            if let Some((_, answer)) = line.split_once(site::SAYS) {
                return Some(answer.trim().to_owned());
            }
        }
    }

    fn ask(&mut self, node: u64, question: &str) -> Option<String> {
        let process = self.processes[node as usize - 1].as_mut()?;
        let asked = writeln!(process.stdin, "{question}").and_then(|()| process.stdin.flush());
        let answer = asked.ok().and_then(|()| self.answer(node));
        if answer.is_none() {
            self.bury(node);
        }
        answer
    }

    fn bury(&mut self, node: u64) {
        if let Some(mut process) = self.processes[node as usize - 1].take() {
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }

    fn bury_all(&mut self) {
        self.nodes().for_each(|node| self.bury(node));
    }

    /// Restarts every stopped site, without a planned crash.
    fn revive(&mut self) {
        let dead = self.nodes().filter(|node| match &mut self.processes[*node as usize - 1] {
            Some(process) => process.child.try_wait().unwrap().is_some(),
            None => true,
        });
        let dead: Vec<u64> = dead.collect();
        for node in dead {
            self.bury(node);
            self.start(node, 0);
        }
    }

    /// Moves 10 from node 1 to every other, asking under one id until there is an outcome.
    fn transfer(&mut self) -> String {
        let deadline = Instant::now() + PATIENCE;
        let mut id = None;
        loop {
            assert!(Instant::now() < deadline, "no outcome");
            let id = match &id {
                Some(id) => String::clone(id),
                None => match self.ask(self.coordinator(), "begin") {
                    Some(new) => id.insert(new).clone(),
                    None => {
                        self.revive();
                        continue;
                    }
                },
            };
            match self.ask(self.coordinator(), &format!("transfer {id} 10")).as_deref() {
                Some(outcome @ ("commit" | "abort")) => return outcome.to_owned(),
                Some("wait") | None => {
                    self.revive();
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// Moves 10 in a cluster that is whole. A late copy of another transaction may hold the lock for a moment, and a busy
    /// machine may be late to vote.
    fn transfer_all_well(&mut self) {
        let deadline = Instant::now() + PATIENCE;
        while self.transfer() != "commit" {
            assert!(Instant::now() < deadline, "a whole cluster commits nothing");
        }
    }

    /// Waits until nobody holds anything, and returns how much has moved: by every balance the same.
    fn moved(&mut self) -> i64 {
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.revive();
            let answers: Option<Vec<String>> = (1..self.coordinator()).map(|node| self.ask(node, "balance")).collect();
            let parse = |answer: &String| {
                let (balance, held) = answer.split_once(' ').unwrap();
                (held == "0").then(|| balance.parse::<i64>().unwrap())
            };
            let balances: Option<Vec<i64>> = answers.and_then(|answers| answers.iter().map(parse).collect());
            if let Some([giver, takers @ ..]) = balances.as_deref() {
                assert!(takers.iter().all(|taker| 100 - giver == *taker), "mixed: {giver}, {takers:?}");
                return 100 - giver;
            }
            assert!(Instant::now() < deadline, "somebody stays in doubt");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.bury_all();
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
        // The victim may still die while it cleans up. Missing such a step ends the series early but fails nothing.
        let limit = Instant::now() + Duration::from_millis(150);
        while !cluster.died_before(victim, die_at) && Instant::now() < limit {
            std::thread::sleep(Duration::from_millis(10));
        }
        let died = cluster.died_before(victim, die_at);
        assert_eq!(cluster.moved(), before, "{victim} died at step {die_at}, heard {outcome}");
        if !died {
            return die_at - 1;
        }
        // The cluster is whole: another one goes through, and a crash of all at once loses nothing.
        println!("{victim} died at step {die_at}");
        cluster.transfer_all_well();
        cluster.bury_all();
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

fn everybody(disk: &'static str, protocol: &'static str) {
    for victim in 1..=site::sites(protocol) {
        let deaths = kill_at_each_step(victim, disk, protocol);
        println!("{protocol}, {disk} disk: node {victim} killed at {deaths} steps");
        assert!(deaths >= 3, "node {victim} has more steps than {deaths}");
    }
}

#[test]
fn two_phase_killed_at_each_step_loses_and_mixes_nothing() {
    everybody("plain", "two-phase");
}

#[test]
fn two_phase_killed_at_each_step_on_a_disk_that_forgets_what_was_not_synced() {
    everybody("lossy", "two-phase");
}

#[test]
fn presumed_commit_killed_at_each_step_on_a_disk_that_forgets() {
    everybody("lossy", "presumed-commit");
}

#[test]
fn three_phase_killed_at_each_step_loses_and_mixes_nothing() {
    everybody("plain", "three-phase");
}

#[test]
fn three_phase_killed_at_each_step_on_a_disk_that_forgets() {
    everybody("lossy", "three-phase");
}

#[test]
fn e3pc_killed_at_each_step_loses_and_mixes_nothing() {
    everybody("plain", "e3pc");
}

#[test]
fn e3pc_killed_at_each_step_on_a_disk_that_forgets() {
    everybody("lossy", "e3pc");
}

#[test]
fn paxos_commit_killed_at_each_step_loses_and_mixes_nothing() {
    everybody("plain", "paxos-commit");
}

#[test]
fn paxos_commit_killed_at_each_step_on_a_disk_that_forgets() {
    everybody("lossy", "paxos-commit");
}

#[test]
fn faster_paxos_commit_killed_at_each_step_on_a_disk_that_forgets() {
    everybody("lossy", "paxos-commit-faster");
}

/// The tests above can fail: where syncs do nothing, a crash of all loses the money that was moved.
#[test]
fn without_syncs_the_same_crashes_lose_what_was_promised() {
    let mut cluster = Cluster::new("nosync", "lossy,nosync", "two-phase");
    cluster.nodes().for_each(|node| cluster.start(node, 0));
    cluster.transfer_all_well();
    assert_eq!(cluster.moved(), 10);
    cluster.bury_all();
    assert_ne!(cluster.moved(), 10);
}
