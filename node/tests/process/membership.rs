//! Membership changes under the load of 32 clients: adding, promoting, removing, replacing and restarting members,
//! transferring leadership to a paused member, and losing two of three directories. No acknowledged write may be lost,
//! and every retrying client must be served.
//!
//! The changes use the `triune` binary, so its commands are tested too.

use std::process::{Command, Output, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde_json::Value;
use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{DeleteRangeRequest, MoveLeaderRequest, RangeRequest, StatusRequest};
use triune_kv::pb::mvccpb::Event;

use super::order::{self, Violation};
use super::workload::{self, Random, Shared};
use super::{CLIENTS, jump, linear, survey};
use crate::harness::{Cluster, MEMBERS, Server, TIMEOUT, until_async};

/// A cluster under load.
pub struct Scenario {
    cluster: Cluster,
    shared: Rc<Shared>,
    clients: tokio::task::JoinSet<()>,
    began: Instant,
    /// The history that a recovery has compacted away.
    before_jump: Option<Vec<Event>>,
}

impl Scenario {
    async fn start(protocol: &'static str, seed: u64, full: bool) -> Self {
        Self::start_with_data_groups(protocol, seed, full, 0).await
    }

    async fn start_with_data_groups(protocol: &'static str, seed: u64, full: bool, data_groups: usize) -> Self {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        cluster.flag("--protocol");
        cluster.flag(protocol);
        // Reserve the future members, so that clients know all addresses from the start.
        for _ in 0..COMING {
            cluster.reserve();
        }
        // Half of the seeds use lease reads.
        if seed % 2 == 1 {
            cluster.flag("--consensus-read");
            cluster.flag("lease");
        }
        (0..MEMBERS).for_each(|at| cluster.launch(at));
        if data_groups > 0 {
            cluster.add_data_groups(data_groups);
        }
        let pace = if full { Duration::from_millis(5) } else { Duration::from_millis(50) };
        let shared = Shared::paced(&cluster.endpoints(), 1_000, pace);
        survey::await_service(&mut cluster, &shared.asked()).await;
        let mut clients = tokio::task::JoinSet::new();
        let mut random = Random(seed);
        for number in 0..CLIENTS {
            let seed = random.below(usize::MAX) as u64;
            clients.spawn_local(workload::client(Rc::clone(&shared), number, seed));
        }
        Self { cluster, shared, clients, began: Instant::now(), before_jump: None }
    }

    /// Stops the load and checks the history.
    async fn finish(mut self) -> Result<(), Violation> {
        self.say("the load ends");
        self.shared.released.set(true);
        while let Some(ended) = self.clients.join_next().await {
            ended.expect("clients do not panic");
        }
        self.cluster.check_running();
        let mut records = self.shared.records.take();
        let channels = self.shared.asked();
        let survey = match self.before_jump.take() {
            Some(before) => jump::take_survey(&self.cluster, &channels, before, &mut records).await,
            None => survey::take(&self.cluster, &channels).await,
        };
        let survey = survey.map_err(Violation::Contradiction)?;
        let summary = order::check(&records, &survey.events, &self.shared.expiring.borrow())?;
        if let Some(lost) = self.shared.lost_leases.borrow().first() {
            return Err(Violation::LostWrite(lost.clone()));
        }
        survey.check_end().map_err(Violation::Contradiction)?;
        let linear = linear::check(&records, &summary, &survey.events).map_err(Violation::Contradiction)?;
        let stuck = self.shared.stuck.borrow();
        assert!(stuck.is_empty(), "clients that retried were not served: {stuck:?}");
        eprintln!(
            "{} requests, {} revisions: {} writes and {} reads match the order; {linear}",
            records.len(),
            summary.revisions,
            summary.writes,
            summary.reads
        );
        assert!(summary.writes > 100 && summary.reads > 100, "the run did something");
        Ok(())
    }

    fn say(&self, what: &str) {
        eprintln!("{:6.1} s, {} requests: {what}", self.began.elapsed().as_secs_f64(), self.shared.sent());
    }

    /// Waits until the clients were served `count` more times.
    async fn load(&self, count: usize) {
        let goal = self.shared.sent() + count;
        until_async("the clients are served", async || (self.shared.sent() >= goal).then_some(())).await;
    }

    /// The members that clients use.
    fn active(&self) -> Vec<usize> {
        self.shared.active.borrow().clone()
    }

    fn channel(&self, at: usize) -> Channel {
        self.shared.channels[at].clone()
    }

    /// Their endpoints, comma-separated.
    fn endpoints(&self) -> String {
        let all = self.cluster.endpoints();
        self.shared.active.borrow().iter().map(|at| all[*at].clone()).collect::<Vec<_>>().join(",")
    }

    /// `triune member …`, off this thread.
    async fn member(&self, args: &[&str]) -> Output {
        let mut all = vec!["member".to_owned()];
        all.extend(args.iter().map(|arg| (*arg).to_owned()));
        all.extend(["--endpoints".to_owned(), self.endpoints(), "--json".to_owned()]);
        triune(all).await
    }

    async fn recover(&self, at: usize, options: &[&str]) -> Output {
        let data = self.cluster.data(at).display().to_string();
        let mut args = vec!["recover", "--force-new-cluster", "--data-dir", &data];
        args.extend(options);
        triune(args.into_iter().map(str::to_owned).collect()).await
    }

    /// Repeats a command while the cluster is busy, until `done` returns true.
    async fn member_until(&self, args: &[&str], done: impl Fn(&[Value]) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = self.member(args).await;
            if done(&self.members().await) {
                return;
            }
            let words = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(Instant::now() < deadline, "triune member {args:?} keeps failing: {words}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// The members as the cluster lists them now.
    async fn members(&self) -> Vec<Value> {
        until_async("the members are listed", async || {
            let output = self.member(&["list"]).await;
            let text = output.status.success().then(|| String::from_utf8(output.stdout).unwrap())?;
            let list: Value = serde_json::from_str(&text).unwrap();
            Some(list["members"].as_array().unwrap().clone())
        })
        .await
    }

    /// Adds member `at` and starts it with what `member add` printed.
    async fn add(&mut self, at: usize, learner: bool) {
        let name = format!("m{at}");
        let peer_addr = self.cluster.peer_addrs()[at].clone();
        let mut args = vec!["add", &name, "--peer-addr", &peer_addr];
        args.extend(learner.then_some("--learner"));
        let answer = until_async("the member is added", async || {
            let output = self.member(&args).await;
            let words = String::from_utf8_lossy(&output.stderr).into_owned();
            if !output.status.success() {
                eprintln!("member add: {words}");
            }
            let there = words.contains("Peer URLs already exists");
            assert!(!there, "an add whose answer was lost: run again with another seed");
            output.status.success().then(|| serde_json::from_slice::<Value>(&output.stdout).unwrap())
        })
        .await;
        let join = Vec::from_iter(answer["join"].as_array().unwrap().iter().map(|addr| addr.as_str().unwrap()));
        self.cluster.start_by(at, &[("--join", join.join(","))]);
        self.cluster.launch(at);
        self.await_service(at).await;
        self.shared.active.borrow_mut().push(at);
    }

    /// Removes member `at`, which must notify its clients, exit with 0 and refuse to restart.
    async fn remove(&mut self, at: usize) {
        let name = format!("m{at}");
        let notified = tokio::task::spawn_local(await_stop_notice(self.channel(at)));
        self.member_until(&["remove", &name], |members| members.iter().all(|member| member["name"] != *name)).await;
        self.shared.active.borrow_mut().retain(|active| *active != at);
        let status = until_async("the removed member ends", async || self.cluster.exited(at)).await;
        assert!(status.success(), "{status}: {}", self.cluster.log_tail(at));
        assert!(notified.await.unwrap(), "its clients hear that the server stopped: {}", self.cluster.log_tail(at));
        assert!(self.cluster.log_text(at).contains("was removed from its cluster"), "{}", self.cluster.log_tail(at));
        self.stays_out(at).await;
    }

    /// A removed member fails to start, with an explanatory error.
    async fn stays_out(&mut self, at: usize) {
        self.cluster.launch(at);
        let status = until_async("the removed member is rejected", async || self.cluster.exited(at)).await;
        assert!(!status.success(), "a removed member started again: {}", self.cluster.log_tail(at));
        assert!(self.cluster.log_text(at).contains("triune member add"), "{}", self.cluster.log_tail(at));
    }

    async fn leader(&self) -> usize {
        until_async("there is a leader", async || {
            for at in self.active() {
                let mut client = MaintenanceClient::new(self.channel(at));
                let asked = tokio::time::timeout(ANSWER_MAX, client.status(StatusRequest {})).await;
                let Ok(Ok(status)) = asked else { continue };
                let status = status.into_inner();
                if status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Some(at);
                }
            }
            None
        })
        .await
    }

    /// Stops a member gracefully while the load continues.
    async fn stop(&mut self, at: usize) {
        self.cluster.terminate(at);
        let status = until_async("the member stops", async || self.cluster.exited(at)).await;
        assert!(status.success(), "m{at}, asked to stop: {status}\n{}", self.cluster.log_tail(at));
    }

    async fn await_service(&mut self, at: usize) {
        let channel = self.channel(at);
        survey::await_service(&mut self.cluster, &[channel]).await;
    }

    async fn await_voter(&self, at: usize) {
        let name = format!("m{at}");
        let votes = |members: &[Value]| members.iter().any(|m| m["name"] == *name && m["isLearner"] == false);
        until_async("the member votes", async || votes(&self.members().await).then_some(())).await;
    }
}

/// Runs every maintenance operation on a healthy cluster, in sequence.
pub async fn grow_shrink_heal_upgrade(protocol: &'static str, seed: u64, full: bool) -> Result<(), Violation> {
    // Half of the seeds have more groups than the one that the clients load.
    let data_groups = if seed / 2 % 2 == 1 { 3 } else { 0 };
    let mut scenario = Scenario::start_with_data_groups(protocol, seed, full, data_groups).await;
    let some = if full { 3_000 } else { 300 };
    scenario.load(some).await;

    scenario.say("a learner is added");
    scenario.add(3, true).await;
    scenario.load(some).await;
    scenario.say("it is promoted");
    scenario
        .member_until(&["promote", "m3"], |members| {
            members.iter().any(|member| member["name"] == "m3" && member["isLearner"] == false)
        })
        .await;
    moves(&mut scenario, 3).await;
    scenario.load(some / 3).await;
    let leader = scenario.leader().await;
    let victim = (0..MEMBERS).find(|at| *at != leader).unwrap();
    scenario.say(&format!("m{victim} is removed"));
    scenario.remove(victim).await;
    scenario.load(some).await;

    let leader = scenario.leader().await;
    let blank = scenario.active().into_iter().find(|at| *at != leader).unwrap();
    scenario.say(&format!("m{blank} comes back with a blank disk"));
    scenario.cluster.kill(blank);
    std::fs::remove_dir_all(scenario.cluster.data(blank)).unwrap();
    scenario.cluster.launch(blank);
    scenario.await_service(blank).await;
    scenario.await_voter(blank).await;
    scenario.load(some).await;

    for at in scenario.active() {
        scenario.say(&format!("m{at} is restarted"));
        scenario.stop(at).await;
        scenario.cluster.launch(at);
        scenario.await_service(at).await;
        scenario.load(some / 3).await;
    }

    transfer_to_paused_member(&mut scenario).await;
    scenario.load(some).await;

    let leader = scenario.leader().await;
    scenario.say(&format!("a plain add; then m{leader}, which leads, is removed"));
    scenario.add(4, false).await;
    scenario.await_voter(4).await;
    scenario.remove(leader).await;
    scenario.load(some).await;
    assert_eq!(scenario.members().await.len(), MEMBERS);

    if data_groups > 0 {
        scenario.say("m5 is added, because the data groups need three members");
        scenario.add(5, false).await;
        scenario.await_voter(5).await;
    }
    let leader = scenario.leader().await;
    let away = scenario.active().into_iter().find(|at| *at != leader).unwrap();
    scenario.say(&format!("m{away} is removed while it is down, and hears of it when it is back"));
    scenario.cluster.kill(away);
    scenario.shared.active.borrow_mut().retain(|at| *at != away);
    let name = format!("m{away}");
    scenario.member_until(&["remove", &name], |members| members.iter().all(|member| member["name"] != *name)).await;
    scenario.cluster.launch(away);
    let status = until_async("the member learns that it was removed", async || scenario.cluster.exited(away)).await;
    assert!(status.success(), "{status}: {}", scenario.cluster.log_tail(away));
    scenario.stays_out(away).await;
    scenario.load(some).await;
    scenario.finish().await
}

/// Updates a member's peer address, then restarts it there.
async fn moves(scenario: &mut Scenario, at: usize) {
    let name = format!("m{at}");
    let before = scenario.cluster.peer_addrs()[at].clone();
    let after = scenario.cluster.move_peer(at);
    scenario.say(&format!("{name} moves from {before} to {after}"));
    let there = |members: &[Value], addr: &str| {
        let urls = Value::from(vec![format!("http://{addr}")]);
        members.iter().any(|member| member["name"] == *name && member["peerURLs"] == urls)
    };
    assert!(there(&scenario.members().await, &before));
    scenario.member_until(&["update", &name, "--peer-addr", &after], |members| there(members, &after)).await;
    scenario.stop(at).await;
    scenario.cluster.launch(at);
    scenario.await_service(at).await;
    assert!(there(&scenario.members().await, &after), "it announces the same address at startup");
}

/// A leadership transfer to a paused member times out, and writes continue.
async fn transfer_to_paused_member(scenario: &mut Scenario) {
    let leader = scenario.leader().await;
    let paused = scenario.active().into_iter().find(|at| *at != leader).unwrap();
    let name = format!("m{paused}");
    let id = scenario.members().await.iter().find(|m| m["name"] == *name).unwrap()["ID"].as_str().unwrap().to_owned();
    let target_id = u64::from_str_radix(&id, 16).unwrap();
    scenario.say(&format!("m{leader} hands its leadership to m{paused}, which is paused"));
    scenario.cluster.pause(paused);
    let mut client = MaintenanceClient::new(scenario.channel(leader));
    let asked = client.move_leader(MoveLeaderRequest { target_id });
    let answer = tokio::time::timeout(TIMEOUT, asked).await.expect("the transfer has a deadline");
    assert!(answer.is_err(), "a paused member cannot take over: {answer:?}");
    // Goes through the log, and leaves nothing behind that the history would have to explain.
    let nothing = DeleteRangeRequest { key: "t/nothing".into(), ..DeleteRangeRequest::default() };
    until_async("a write succeeds", async || {
        for at in scenario.active().into_iter().filter(|at| *at != paused) {
            let mut client = KvClient::new(scenario.channel(at));
            if let Ok(Ok(_)) = tokio::time::timeout(ANSWER_MAX, client.delete_range(nothing.clone())).await {
                return Some(());
            }
        }
        None
    })
    .await;
    // A leader that shuts down does not wait longer for that member.
    let leader = scenario.leader().await;
    scenario.say(&format!("m{leader} stops, and m{paused}, which is paused, does not take over"));
    scenario.stop(leader).await;
    scenario.cluster.resume(paused);
    scenario.cluster.launch(leader);
    survey::await_service(&mut scenario.cluster, &scenario.shared.asked()).await;
}

/// Two of three directories are lost. The leader's becomes a new cluster, which grows again.
pub async fn majority_lost(protocol: &'static str, seed: u64, full: bool) -> Result<(), Violation> {
    let mut scenario = Scenario::start(protocol, seed, full).await;
    let some = if full { 5_000 } else { 500 };
    scenario.load(some).await;
    let survivor = leader_survives(&mut scenario).await;
    stop_survivor(&mut scenario, survivor).await;
    recover_and_start(&mut scenario, survivor, &["--exact"]).await;
    grow_again(scenario, survivor, some).await
}

/// Like [`majority_lost`], with the default recovery, after which the revision jumps.
pub async fn majority_lost_and_revision_jumps(protocol: &'static str, seed: u64, full: bool) -> Result<(), Violation> {
    let mut scenario = Scenario::start(protocol, seed, full).await;
    let some = if full { 5_000 } else { 500 };
    scenario.load(some).await;
    let survivor = leader_survives(&mut scenario).await;
    stop_survivor(&mut scenario, survivor).await;

    scenario.say("the history is read from a copy of the survivor");
    let data = scenario.cluster.data(survivor);
    let original = data.with_extension("original");
    std::fs::rename(&data, &original).unwrap();
    assert!(Command::new("cp").arg("-a").args([&original, &data]).status().unwrap().success());
    recover_and_start(&mut scenario, survivor, &["--exact"]).await;
    scenario.before_jump = Some(survey::events(&scenario.channel(survivor)).await.map_err(Violation::Contradiction)?);
    scenario.stop(survivor).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&original, &data).unwrap();

    recover_and_start(&mut scenario, survivor, &[]).await;
    grow_again(scenario, survivor, some).await
}

/// The leader's directory is lost as well, in the middle of the load.
pub async fn majority_lost_with_the_leader(protocol: &'static str, seed: u64, full: bool) -> Result<(), Violation> {
    let mut scenario = Scenario::start(protocol, seed, full).await;
    let some = if full { 5_000 } else { 500 };
    scenario.load(some).await;
    let survivor = follower_survives(&mut scenario, some).await;
    stop_survivor(&mut scenario, survivor).await;
    recover_and_start(&mut scenario, survivor, &["--exact"]).await;
    grow_again(scenario, survivor, some).await
}

/// Pausing one member ensures that the other follower has every acknowledged write. The leader and the paused member
/// are then lost together.
async fn follower_survives(scenario: &mut Scenario, some: usize) -> usize {
    let leader = scenario.leader().await;
    let survivor = (0..MEMBERS).find(|at| *at != leader).unwrap();
    let still = (0..MEMBERS).find(|at| ![leader, survivor].contains(at)).unwrap();
    scenario.cluster.pause(still);
    scenario.shared.active.borrow_mut().retain(|at| *at != still);
    scenario.load(some).await;
    let leader = scenario.leader().await;
    let survivor =
        if leader == survivor { (0..MEMBERS).find(|at| ![leader, still].contains(at)).unwrap() } else { survivor };
    scenario.say(&format!("m{leader}, which leads, and m{still} are lost with their disks; m{survivor} is left"));
    for at in [leader, still] {
        scenario.cluster.kill(at);
        std::fs::remove_dir_all(scenario.cluster.data(at)).unwrap();
    }
    survivor
}

/// All but the leader are lost. It is guaranteed to have every acknowledged write.
async fn leader_survives(scenario: &mut Scenario) -> usize {
    loop {
        let leader = scenario.leader().await;
        let lost: Vec<usize> = (0..MEMBERS).filter(|at| *at != leader).collect();
        lost.iter().for_each(|at| scenario.cluster.pause(*at));
        let still =
            MaintenanceClient::new(scenario.channel(leader)).status(StatusRequest {}).await.unwrap().into_inner();
        if still.header.is_some_and(|header| header.member_id == still.leader) {
            scenario.say(&format!("all but m{leader} are lost with their disks"));
            for at in lost {
                scenario.cluster.kill(at);
                std::fs::remove_dir_all(scenario.cluster.data(at)).unwrap();
            }
            return leader;
        }
        lost.iter().for_each(|at| scenario.cluster.resume(*at));
    }
}

/// Pauses the clients and stops the survivor, which cannot be recovered while it runs.
async fn stop_survivor(scenario: &mut Scenario, survivor: usize) {
    *scenario.shared.active.borrow_mut() = vec![survivor];
    scenario.shared.hold().await;
    let running = scenario.recover(survivor, &[]).await;
    let words = String::from_utf8_lossy(&running.stderr).into_owned();
    assert!(!running.status.success(), "{words}");
    assert!(words.contains("stop the member first"), "{words}");
    scenario.stop(survivor).await;
}

/// Makes the survivor a new cluster of one member, after a dry run.
async fn recover_and_start(scenario: &mut Scenario, survivor: usize, options: &[&str]) {
    for dry in [true, false] {
        let mut options = options.to_vec();
        options.extend(dry.then_some("--dry-run"));
        let output = scenario.recover(survivor, &options).await;
        let words = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{words}");
        let report = String::from_utf8(output.stdout).unwrap();
        assert_eq!(report.starts_with("dry run"), dry, "{report}");
        assert!(report.contains("entries stay"), "{report}");
        assert!(report.contains("no longer members"), "{report}");
    }
    scenario.cluster.start_by(survivor, &[]);
    scenario.cluster.launch(survivor);
    scenario.await_service(survivor).await;
    let members = scenario.members().await;
    assert_eq!(members.len(), 1, "{members:?}");
}

/// The recovered cluster grows to three under load, and then runs without the survivor.
async fn grow_again(mut scenario: Scenario, survivor: usize, some: usize) -> Result<(), Violation> {
    scenario.shared.held.set(false);
    scenario.load(some / 3).await;
    for at in [3, 4] {
        scenario.say(&format!("m{at} is added to the new cluster"));
        scenario.add(at, false).await;
        scenario.await_voter(at).await;
        scenario.load(some / 3).await;
    }
    // All three are voters, so one may fail.
    scenario.cluster.kill(survivor);
    scenario.shared.active.borrow_mut().retain(|at| *at != survivor);
    scenario.load(some / 3).await;
    scenario.cluster.launch(survivor);
    scenario.await_service(survivor).await;
    scenario.shared.active.borrow_mut().push(survivor);
    scenario.finish().await
}

/// Polls a member until it reports that it has stopped. Returns false if it exits first.
async fn await_stop_notice(channel: Channel) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    let mut gone = 0;
    while Instant::now() < deadline && gone < 20 {
        let read = RangeRequest { key: "t/nothing".into(), ..RangeRequest::default() };
        let mut client = KvClient::new(channel.clone());
        match tokio::time::timeout(ANSWER_MAX, client.range(read)).await {
            Ok(Err(status)) if status.message() == "etcdserver: server stopped" => return true,
            Ok(Err(status)) if status.message().contains("tcp connect error") => gone += 1,
            _ => {}
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

async fn triune(args: Vec<String>) -> Output {
    let run = move || Command::new(env!("CARGO_BIN_EXE_triune")).args(args).stdin(Stdio::null()).output().unwrap();
    tokio::task::spawn_blocking(run).await.unwrap()
}

/// The maximum number of members added in a run.
const COMING: usize = 3;
const ANSWER_MAX: Duration = Duration::from_secs(3);
