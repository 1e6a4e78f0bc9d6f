//! Group 0 and 199 data groups on three members. An idle group needs no thread, file or socket of its own. A command wakes its group,
//! the groups of a dead leader hold elections, and a forced recovery of the last survivor keeps all groups.
//!
//! `TRIUNE_FULL=1` also measures CPU time, syncs and frames while idle, which needs a quiet machine. The member's unit
//! tests count frames and writes in simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use triune_member::placement::FIRST_DATA_GROUP;

use super::order::Violation;
use crate::harness::{Cluster, MEMBERS, Server, until_async};

pub async fn rest_wake_elect_recover(_protocol: &'static str, _seed: u64, full: bool) -> Result<(), Violation> {
    let alone = Groups::start(1).await;
    let one = alone.idle_resources().await;
    let baseline = if full { Some(alone.check_idle_rates().await) } else { None };
    drop(alone);

    let mut groups = Groups::start(GROUPS).await;
    groups.probe_all(&[0, 1, 2]).await;
    let many = groups.idle_resources().await;
    if let Some(baseline) = baseline {
        let ratio = groups.check_idle_rates().await / baseline;
        eprintln!("{GROUPS} idle groups take {ratio:.2} times the CPU time of one");
        assert!(ratio <= CPU_RATIO_MAX, "idle groups take too much CPU time");
    }
    for (at, (one, many)) in one.iter().zip(&many).enumerate() {
        eprintln!("m{at} idle: one group {one:?}, {GROUPS} groups {many:?}");
        assert!(many.threads <= one.threads + TRANSIENT_MAX, "m{at}: groups need threads");
        assert!(many.sockets <= one.sockets + TRANSIENT_MAX, "m{at}: groups need sockets");
        assert!(many.files <= one.files + TRANSIENT_MAX, "m{at}: groups need files");
    }

    let (group, waker) = (FIRST_DATA_GROUP.0 + 7, 1);
    groups.probe(waker, group).await;
    assert!(groups.sleeping(0).await.len() > GROUPS as usize - 20, "one command wakes one group");
    groups.await_rest(&[0, 1, 2]).await;
    let syncs = groups.syncs(0).await;
    groups.probe_all(&[0]).await;
    let synced = groups.syncs(0).await - syncs;
    eprintln!("{GROUPS} commands, one for each group, in {synced} syncs");
    assert!(synced < f64::from(GROUPS), "groups share syncs: {synced}");

    groups.await_rest(&[0, 1, 2]).await;
    let led = groups.led_by(0, 0).await;
    assert!(led.len() > GROUPS as usize / 5, "leaders are spread: m0 leads {}", led.len());
    let before = groups.list(1).await;
    groups.cluster.kill(0);
    let killed = Instant::now();
    groups
        .wait("every group of the dead has a new leader", async |groups| {
            let now = groups.list(1).await;
            now.iter().zip(&before).all(|(now, was)| {
                now["leader"] != NOBODY && (now["leader"] != was["leader"] || !led.contains(&id(was)))
            })
        })
        .await;
    eprintln!("{} quiescent groups lost their leader; all have another after {:?}", led.len(), killed.elapsed());
    groups.probe_all(&[1, 2]).await;
    groups.await_rest(&[1, 2]).await;
    groups.cluster.launch(0);
    groups.probe_all(&[0]).await;
    groups.await_rest(&[0, 1, 2]).await;
    groups.agree(&[0, 1, 2]).await;

    // Only one directory survives. Most groups have flushed their logs into rows by now.
    let held = groups.list(2).await;
    groups.cluster.kill_all();
    for at in [0, 1] {
        std::fs::remove_dir_all(groups.cluster.data(at)).expect("a directory of ours");
    }
    let data = groups.cluster.data(2).display().to_string();
    let recover = Command::new(env!("CARGO_BIN_EXE_triune"))
        .args(["recover", "--force-new-cluster", "--data-dir", &data])
        .stdin(Stdio::null())
        .output()
        .expect("our own binary");
    let report = String::from_utf8_lossy(&recover.stdout).into_owned();
    assert!(recover.status.success(), "{report}{}", String::from_utf8_lossy(&recover.stderr));
    let forced = report.lines().filter(|line| line.starts_with("group ") && line.contains("entries stay")).count();
    assert_eq!(forced, GROUPS as usize, "{report}");
    groups.cluster.start_by(2, &[]);
    groups.cluster.launch(2);
    groups.probe_all(&[2]).await;
    let after = groups.list(2).await;
    for (was, now) in held.iter().zip(&after) {
        assert_eq!((&now["role"], &now["voters"]), (&"leader".into(), &1.into()), "{now}");
        let more = now["applied"].as_u64().unwrap() - was["applied"].as_u64().unwrap();
        assert!(more >= 3, "nothing is lost, and the new configuration, the new term, the command came: {was} {now}");
    }
    groups.cluster.check_running();
    Ok(())
}

/// A cluster with `count` groups, including group 0.
struct Groups {
    cluster: Cluster,
    count: u32,
    admin: Vec<String>,
}

/// What a member holds open.
#[derive(Debug)]
struct Resources {
    threads: usize,
    sockets: usize,
    files: usize,
}

impl Groups {
    async fn start(count: u32) -> Self {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        cluster.bootstrap();
        if count > 1 {
            cluster.add_data_groups(count as usize - 1);
        }
        let admin = cluster.admin_addrs();
        let groups = Self { cluster, count, admin };
        groups
            .wait("every member leads or follows in every group", async |groups| {
                for at in 0..MEMBERS {
                    let list = groups.list(at).await;
                    if list.len() != count as usize || list.iter().any(|group| group["leader"] == NOBODY) {
                        return false;
                    }
                }
                true
            })
            .await;
        groups
    }

    async fn wait(&self, what: &str, done: impl AsyncFn(&Self) -> bool) {
        until_async(what, async || done(self).await.then_some(())).await;
    }

    /// Every group as a member knows it; empty while it does not respond.
    async fn list(&self, at: usize) -> Vec<Value> {
        let body = http(&self.admin[at], "GET", "/groups").await;
        body.map(|body| serde_json::from_str(&body).expect("a list of groups")).unwrap_or_default()
    }

    async fn stats(&self, at: usize) -> BTreeMap<String, f64> {
        let text = http(&self.admin[at], "GET", "/metrics").await.expect("metrics");
        let line =
            |line: &str| line.rsplit_once(' ').map(|(name, value)| (name.to_owned(), value.parse().unwrap_or(0.0)));
        text.lines().filter(|line| !line.starts_with('#')).filter_map(line).collect()
    }

    async fn syncs(&self, at: usize) -> f64 {
        self.stats(at).await["triune_log_syncs_total"]
    }

    /// The groups whose replica at this member is quiescent.
    async fn sleeping(&self, at: usize) -> BTreeSet<u64> {
        self.list(at).await.iter().filter(|group| group["quiescent"] == true).map(id).collect()
    }

    /// The groups that `leader` leads as far as `asked` knows.
    async fn led_by(&self, asked: usize, leader: usize) -> BTreeSet<u64> {
        let led = self.list(leader).await;
        let led: BTreeSet<u64> = led.iter().filter(|group| group["role"] == "leader").map(id).collect();
        let known = self.list(asked).await;
        known.iter().filter(|group| led.contains(&id(group)) && id(group) != 0).map(id).collect()
    }

    /// Sends a command through a group's log, from this member; waits until it is applied there.
    async fn probe(&self, at: usize, group: u32) {
        probe(&self.admin[at], group).await;
    }

    /// The same for every group, 16 at a time.
    async fn probe_all(&self, members: &[usize]) {
        let mut lanes = tokio::task::JoinSet::new();
        for (at, lane) in members.iter().flat_map(|at| (0..16).map(move |lane| (*at, lane))) {
            let (addr, count) = (self.admin[at].clone(), self.count);
            lanes.spawn_local(async move {
                let groups = std::iter::once(0).chain(FIRST_DATA_GROUP.0..).take(count as usize);
                for group in groups.skip(lane).step_by(16) {
                    probe(&addr, group).await;
                }
            });
        }
        while let Some(ended) = lanes.join_next().await {
            ended.expect("every group commits");
        }
    }

    /// Waits until all groups except 0 are quiescent on these members.
    async fn await_rest(&self, members: &[usize]) {
        self.wait("all groups but 0 sleep", async |groups| {
            for at in members {
                if groups.sleeping(*at).await.len() + 1 != groups.count as usize {
                    return false;
                }
            }
            true
        })
        .await;
    }

    async fn idle_resources(&self) -> Vec<Resources> {
        self.await_rest(&[0, 1, 2]).await;
        (0..MEMBERS).map(|at| resources(self.cluster.pid(at))).collect()
    }

    /// Checks each member's syncs and frames. Returns the share of one core that all members use together.
    async fn check_idle_rates(&self) -> f64 {
        // The last commands are still flushed and compacted out of the log after their groups quiesce.
        tokio::time::sleep(2 * REST).await;
        let mut before = Vec::new();
        for at in 0..MEMBERS {
            before.push((self.stats(at).await, cpu_ticks(self.cluster.pid(at)), Instant::now()));
        }
        tokio::time::sleep(REST).await;
        let mut cpu_total = 0.0;
        for (at, (was, ticks, began)) in before.into_iter().enumerate() {
            let pid = self.cluster.pid(at);
            let spent = (cpu_ticks(pid) - ticks) as f64 / TICKS_PER_S;
            let cpu = spent / began.elapsed().as_secs_f64();
            let now = self.stats(at).await;
            let grown = |name: &str| (now[name] - was[name]) as u64;
            let (syncs, frames) = (grown("triune_log_syncs_total"), grown("triune_peer_frames_sent_total"));
            let led = self.led_by(at, at).await.len() as u64;
            eprintln!("m{at} idle for {REST:?}: {cpu:.3} cores, {syncs} syncs, {frames} frames, leads {led} groups");
            assert_eq!(syncs, 0, "m{at} syncs while it is idle");
            let frames_max = MEMBER_FRAMES_MAX + led * GOSSIP_FRAMES_MAX;
            assert!(frames <= frames_max, "m{at} sends {frames} frames while it is idle, more than {frames_max}");
            cpu_total += cpu;
        }
        cpu_total
    }

    /// Waits until all replicas of each group have the same state.
    async fn agree(&self, members: &[usize]) {
        let state =
            |group: &Value| (id(group), group["applied"].clone(), group["digest"].clone(), group["leader"].clone());
        self.wait("all replicas are equal", async |groups| {
            let first = groups.list(members[0]).await;
            let first: Vec<_> = first.iter().skip(1).map(state).collect();
            for at in members {
                if !groups.list(*at).await.iter().skip(1).map(state).eq(first.iter().cloned()) {
                    return false;
                }
            }
            true
        })
        .await;
    }
}

async fn probe(admin: &str, group: u32) {
    let path = format!("/groups/{group}/probe");
    until_async(&format!("group {group} commits for {admin}"), async || http(admin, "POST", &path).await).await;
}

fn id(group: &Value) -> u64 {
    group["group"].as_u64().expect("a group's number")
}

/// User and system time of a process, in ticks: fields 14 and 15, counted after the name in parentheses.
fn cpu_ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("our own child");
    let (_, fields) = stat.rsplit_once(')').expect("a name in parentheses");
    fields.split_whitespace().skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum()
}

fn resources(pid: u32) -> Resources {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("our own child").count();
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("our own child");
    let targets: Vec<_> = open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok()).collect();
    let sockets = targets.iter().filter(|target| target.to_string_lossy().starts_with("socket:")).count();
    Resources { threads, sockets, files: targets.iter().filter(|target| target.is_absolute()).count() }
}

/// The response body, or `None` unless the status is 200.
async fn http(addr: &str, method: &str, path: &str) -> Option<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(addr).await.ok()?;
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        head.starts_with("HTTP/1.1 200").then(|| body.to_owned())
    };
    tokio::time::timeout(ANSWER_MAX, exchange).await.ok()?
}

const GROUPS: u32 = 200;
/// Allows for probes, connections that are closing and pooled threads. Far below one per group.
const TRANSIENT_MAX: usize = GROUPS as usize / 8;
const NOBODY: &str = "0000000000000000";
/// How long CPU time is counted.
const REST: Duration = Duration::from_secs(10);
/// The idle cluster's CPU time, relative to that with only group 0. An absolute bound would depend on the host.
const CPU_RATIO_MAX: f64 = 2.5;
/// Each of two peers gets ten heartbeats a second and at most as many reports, such as those of health. The rest is a
/// margin.
const MEMBER_FRAMES_MAX: u64 = 2 * 2 * 10 * REST.as_secs() + 20;
/// The leader of a data group sends its gossip to both peers once a second. Its heartbeats would be ten times as many.
/// The count lasts a little longer than [`REST`], so it can include one more round.
const GOSSIP_FRAMES_MAX: u64 = 2 * (REST.as_secs() + 1);
/// `USER_HZ` on Linux.
const TICKS_PER_S: f64 = 100.0;
const ANSWER_MAX: Duration = Duration::from_secs(10);
