//! Continuous archiving to a directory: point-in-time recovery, bucket failures, and standby promotion.

use std::ffi::OsStr;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use serde_json::Value;
use triune_member::clock::wall_ms;
use triune_member::recovery::archive::{Archive, Succession, WallTime};
use triune_storage::bucket::{self, BucketUrl};

use crate::harness::{Cluster, LinkFault, Links, Server, triune, until};
use crate::kafka::client::{Client, batch, produce};
use crate::redis::Redis;
use crate::{channel, get, put, runtime};

const SERVER: Server = Server::Triune { disk: "real" };
#[cfg(feature = "age")]
const RECIPIENT: &str = "--archive-recipient=age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa";

/// A cluster with its archive.
struct Site {
    cluster: Cluster,
    archive: PathBuf,
}

impl Site {
    fn start(members: usize, flags: &[&'static str]) -> Self {
        let cluster = Cluster::prepare_sized(SERVER, members);
        let archive = cluster.dir().join("archive");
        fs::create_dir(&archive).unwrap();
        let mut site = Self::prepare(cluster, &archive, flags);
        site.cluster.bootstrap();
        site
    }

    /// Starts a site whose cache and new topics are in data groups.
    fn start_with_data_groups(members: usize, groups: usize) -> Self {
        let site = Self::start(members, &[]);
        site.cluster.add_data_groups(groups);
        site.cluster.spread_slots();
        site
    }

    /// Starts a standby of this site, and waits until each member has a cut.
    fn start_standby(&self, members: usize, flags: &[&'static str]) -> Self {
        let mut standby = self.prepare_standby(members, flags);
        for at in 0..members {
            standby.cluster.launch(at);
        }
        for at in 0..members {
            until("the standby has a cut", || standby.metric(at, "triune_standby_lag_seconds"));
            until("it is ready as a standby", || standby.cluster.admin_page(at, "/readyz?standby"));
            assert!(standby.cluster.admin_page(at, "/readyz").is_none(), "a standby serves no clients");
        }
        standby
    }

    fn prepare_standby(&self, members: usize, flags: &[&'static str]) -> Self {
        let mut standby = Self::prepare(Cluster::prepare_sized(SERVER, members), &self.archive, flags);
        standby.cluster.flag(format!("--standby={}", self.archive.display()).leak());
        standby
    }

    /// Waits until this standby has applied the cut of this time.
    fn await_position(&self, cut: &str) {
        let position = || time_in(&self.cluster.admin_page(0, "/readyz?standby")?);
        until("the standby has the cut", || position().filter(|time| time.as_str() >= cut));
    }

    fn promote(&self, flags: &[&str]) -> Result<String, String> {
        let mut arguments: Vec<&dyn AsRef<OsStr>> = vec![&"promote", &self.archive];
        for flag in flags {
            arguments.push(flag);
        }
        triune(&arguments)
    }

    /// Waits until a promotion is rejected for this reason. None may get further than its checks.
    fn await_rejection(&self, flags: &[&str], reason: &str) {
        let mut timeout_s = 1;
        until(reason, || {
            timeout_s += 1;
            let timeout = format!("--timeout={timeout_s}s");
            let error = self.promote(&[flags, &[timeout.as_str()]].concat()).unwrap_err();
            assert!(error.contains("nothing was changed"), "{error}");
            error.find(reason)
        });
    }

    fn open_archive(&self) -> Archive {
        let store = bucket::open(&BucketUrl::Directory(self.archive.clone()), "--archive").unwrap();
        Succession::read(&store.into()).unwrap().choose(None).unwrap()
    }

    fn prepare(mut cluster: Cluster, archive: &Path, flags: &[&'static str]) -> Self {
        cluster.flag(format!("--archive={}", archive.display()).leak());
        cluster.flag("--archive-allow-standby=true");
        for flag in flags {
            cluster.flag(flag);
        }
        Self { cluster, archive: archive.into() }
    }

    fn put(&self, key: &str, value: &str) -> Result<i64, tonic::Status> {
        runtime().block_on(async { put(&channel(&self.cluster.endpoints()[0]), key, value.as_bytes()).await })
    }

    fn get(&self, key: &str) -> Option<String> {
        let value = runtime().block_on(async { get(&channel(&self.cluster.endpoints()[0]), key, false).await });
        value.unwrap().map(|value| String::from_utf8(value).unwrap())
    }

    fn redis(&self, commands: &str) -> String {
        Redis::connect(&self.cluster.redis_addrs()[0]).call(commands)
    }

    fn metric(&self, at: usize, name: &str) -> Option<f64> {
        let page = self.cluster.metrics(at)?;
        page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    fn status(&self) -> Option<Value> {
        let status = triune(&[&"status", &"--json", &"--endpoints", &self.cluster.endpoints()[0]]);
        serde_json::from_str(&status.ok()?).ok()
    }

    /// Returns the time of a cut that has all writes so far.
    fn await_cut(&self) -> String {
        let now_ms = wall_ms();
        let cut_ms = until("a later cut is archived", || {
            // An idle cluster takes no cut.
            self.put("tick", "").ok()?;
            self.status()?["archive"]["last_cut_ms"].as_u64().filter(|ms| *ms > now_ms + 10)
        });
        WallTime(cut_ms).to_string()
    }

    fn restore(&self, at: Option<&str>, flags: &[&'static str]) -> Result<Self, String> {
        let mut cluster = Cluster::prepare_sized(SERVER, 1);
        let dir = cluster.data(0);
        match at {
            Some(at) => triune(&[&"restore", &self.archive, &"--data-dir", &dir, &"--at", &at])?,
            None => triune(&[&"restore", &self.archive, &"--data-dir", &dir])?,
        };
        for flag in flags {
            cluster.flag(flag);
        }
        cluster.bootstrap();
        Ok(Self { cluster, archive: PathBuf::new() })
    }

    /// Restores a cluster that archives to the same URL, and waits for its first restore point.
    fn restore_with_archive(&self, at: &str) -> Self {
        let flag: &'static str = format!("--archive={}", self.archive.display()).leak();
        let mut site = self.restore(Some(at), &[flag]).unwrap();
        site.archive.clone_from(&self.archive);
        site.await_cut();
        site
    }

    /// Waits until the status has a problem with this text, and returns its advice.
    fn await_problem(&self, text: &str) -> String {
        until(text, || {
            let status = self.status()?;
            let problem = status["problems"].as_array()?.iter().find(|it| it["text"].to_string().contains(text))?;
            Some(problem["advice"].as_str()?.to_owned())
        })
    }

    /// Runs the command that the status advises.
    fn make_current(&self) {
        let advice = self.await_problem("not the current cluster");
        let cluster = advice.split('`').nth(1).unwrap().strip_prefix("triune archive make-current URL ").unwrap();
        triune(&[&"archive", &"make-current", &self.archive, &cluster]).unwrap();
        until("the cluster is current", || self.status()?["archive"]["is_current"].as_bool().filter(|it| *it));
    }

    fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let children = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
        let directories = children(self.archive.clone()).flat_map(|cluster| children(cluster.join(kind)));
        let mut objects = Vec::from_iter(directories.flat_map(children));
        objects.sort();
        objects
    }
}

/// Finds the first time in a text. Such times sort as strings.
fn time_in(text: &str) -> Option<String> {
    text.split([' ', ';', '\n']).find(|word| word.parse::<WallTime>().is_ok()).map(str::to_owned)
}

#[test]
fn all_stores_return_to_one_time_after_the_loss_of_all_disks() {
    let mut old = Site::start_with_data_groups(3, 2);
    let mut kafka = Client::connect(&old.cluster.kafka_addrs()[0]);
    kafka.create("orders");
    let append = |value: &'static str| {
        let addrs = old.cluster.kafka_addrs();
        until("a leader takes the record", || {
            addrs.iter().find_map(|addr| Client::connect(addr).produce(&produce("orders", batch(value))).ok())
        })
    };
    let write = |value: &'static str| {
        append(value);
        assert_eq!(old.redis(&format!("SET key {value}")), "+OK");
        old.put("key", value).unwrap()
    };
    write("good");
    let good = old.await_cut();
    let last_revision = write("bad");
    old.await_cut();
    let dir = old.cluster.dir().join("unattended");
    let unattended =
        triune(&[&"restore", &old.archive, &"--data-dir", &dir, &"--if-empty", &"--name=a", &"--initial-cluster=a,b"]);
    assert!(unattended.unwrap_err().contains("pass the same --at"));
    old.cluster.kill_all();

    for (at, value) in [(Some(good.as_str()), "good"), (None, "bad")] {
        let new = old.restore(at, &[]).unwrap();
        assert_eq!(new.get("key").unwrap(), value);
        assert!(new.redis("GET key").contains(value));
        let records = Client::connect(&new.cluster.kafka_addrs()[0]).fetch("orders", 0, 0).unwrap();
        assert_eq!(records.contains(&"bad".into()), value == "bad", "{records:?}");
        assert!(records.contains(&"good".into()));
        assert!(new.put("key", "new").unwrap() > last_revision);
    }
    assert!(triune(&[&"archive", &"verify", &old.archive]).unwrap().contains("can be restored"));
    assert!(old.restore(Some("2001-01-01T00:00:00Z"), &[]).err().unwrap().contains("too early"));

    // The last three can belong to a cut that the kill has interrupted.
    for object in old.objects("entries").iter().rev().take(4) {
        fs::write(object, "garbage").unwrap();
    }
    for error in [old.restore(None, &[]).err().unwrap(), triune(&[&"archive", &"verify", &old.archive]).unwrap_err()] {
        assert!(
            error.contains("/entries/") && error.contains("is corrupt") && error.contains(" restore point"),
            "{error}"
        );
    }
}

#[test]
fn an_archive_that_is_added_later_begins_with_a_base_and_outlives_its_bucket_and_its_leader() {
    let mut site = Site::start(3, &["--archive=", "--consensus-log-retention-size=1KiB"]);
    for n in 0..20 {
        site.put(&format!("before {n}"), "old").unwrap();
    }
    // The log is compacted only after a flush.
    until("the state is flushed", || {
        triune(&[&"backup", &site.archive.with_file_name("b"), &"--endpoints", &site.cluster.endpoints()[0]]).ok()
    });
    site.cluster.kill_all();
    site.cluster.flag(format!("--archive={}", site.archive.display()).leak());
    site.cluster.flag("--consensus-log-retention-size=8MiB");
    site.cluster.bootstrap();
    site.await_cut();

    let unmounted = site.archive.with_file_name("unmounted");
    fs::rename(&site.archive, &unmounted).unwrap();
    for n in 0..20 {
        site.put(&format!("during {n}"), "kept").unwrap();
    }
    let error = until("the status has the cause", || Some(site.status()?["archive"]["error"].as_str()?.to_owned()));
    assert!(error.contains("is not a directory"), "{error}");
    let leader = (0..3).find(|at| site.metric(*at, "etcd_server_is_leader") == Some(1.0)).unwrap();
    site.cluster.kill(leader);
    site.cluster.launch(leader);
    site.cluster.await_ready(leader);
    fs::rename(&unmounted, &site.archive).unwrap();
    site.await_cut();

    let new = site.restore(None, &[]).unwrap();
    assert_eq!((new.get("before 0").unwrap(), new.get("during 19").unwrap()), ("old".into(), "kept".into()));
}

#[test]
fn a_restored_cluster_is_a_drill_until_it_is_made_current() {
    let mut old = Site::start(1, &[]);
    old.put("key", "good").unwrap();
    let good = old.await_cut();
    old.put("key", "bad").unwrap();
    let bad = old.await_cut();

    let mut wrong = old.restore_with_archive(&bad);
    wrong.put("key", "drill").unwrap();
    wrong.await_cut();
    assert_eq!(old.restore(None, &[]).unwrap().get("key").unwrap(), "bad");
    assert!(
        triune(&[&"archive", &"make-current", &old.archive, &"cluster-1"]).unwrap_err().contains("no restore point")
    );
    old.cluster.kill_all();
    let too_late = old.restore(Some(&wrong.await_cut()), &[]).err().unwrap();
    assert!(too_late.contains("is not current, but has archived until"), "{too_late}");
    wrong.make_current();
    wrong.cluster.kill_all();

    let right = old.restore_with_archive(&good);
    right.make_current();
    old.cluster.launch(0);
    old.await_problem("was replaced by");
    let copy = old.restore(None, &[]).unwrap();
    assert_eq!(copy.get("key").unwrap(), "good");
    assert!(triune(&[&"status", &"--endpoints", &copy.cluster.endpoints()[0]]).unwrap().contains("archiving is off"));
    right.await_problem("is still running");
}

#[test]
fn the_record_that_a_failover_needs_is_uploaded_again_if_it_is_lost() {
    let site = Site::start(1, &[]);
    site.await_cut();
    let record = site.archive.join(site.open_archive().directory()).join("primary");
    // The record also changes once after the first cut.
    for _ in 0..3 {
        until("the bucket has the record", || fs::remove_file(&record).ok());
    }
}

#[test]
fn a_leader_that_alone_has_lost_the_bucket_hands_over() {
    let cluster = Cluster::prepare_sized(SERVER, 3);
    let archive = cluster.dir().join("archive");
    fs::create_dir(&archive).unwrap();
    let mut site = Site::prepare(cluster, &archive, &[]);
    let mount = |at: usize| archive.with_file_name(format!("mount-{at}"));
    for at in 0..3 {
        std::os::unix::fs::symlink(&archive, mount(at)).unwrap();
        site.cluster.flag(format!("--archive={}", mount(at).display()).leak());
        site.cluster.flag(if at == 0 { "--consensus-priority=0" } else { "--consensus-priority=255" });
        site.cluster.launch(at);
    }
    for at in 0..3 {
        site.cluster.await_ready(at);
    }
    // `add_data_groups` would wait for m0 to lead its share, which its priority prevents.
    site.cluster.command_succeeds("group add --members 1");
    site.await_cut();

    let leader =
        || until("a member leads", || (0..3).find(|at| site.metric(*at, "etcd_server_is_leader") == Some(1.0)));
    fs::remove_file(mount(leader())).unwrap();
    site.await_cut();
    assert_ne!(leader(), 0, "the member with the lower priority has taken over");
}

#[cfg(feature = "age")]
#[test]
fn an_archive_stays_encrypted_until_the_operator_turns_that_off() {
    let mut site = Site::start(1, &[RECIPIENT]);
    site.await_cut();
    for (flag, is_plain) in [("--archive-recipient=", false), ("--archive-recipient=none", true)] {
        site.cluster.kill_all();
        site.cluster.flag(flag);
        site.cluster.bootstrap();
        site.put("key", "a secret").unwrap();
        site.await_cut();
        let mut objects = site.objects("entries").into_iter().filter_map(|path| fs::read(path).ok());
        assert_eq!(objects.any(|bytes| String::from_utf8_lossy(&bytes).contains("a secret")), is_plain, "{flag}");
    }
}

#[test]
fn a_new_cluster_is_rejected_if_its_archive_cannot_work() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    cluster.flag("--archive=/nonexistent/archive");
    cluster.launch(0);
    assert!(!until("the member exits", || cluster.exited(0)).success());
    assert!(cluster.log_text(0).contains("cannot use --archive"), "{}", cluster.log_tail(0));
}

#[test]
fn a_switchover_loses_nothing_and_stops_the_old_cluster_permanently() {
    let mut old = Site::start_with_data_groups(3, 1);
    old.await_cut();
    let promote = |site: &Site| triune(&[&"promote", &site.archive, &"--drain"]);
    assert!(promote(&old).unwrap_err().contains("no standby follows"));
    let mut new = old.start_standby(1, &[]);
    new.cluster.kill(0);
    old.put("while the standby is down", "yes").unwrap();
    assert_eq!(old.redis("SET cached yes"), "+OK");
    new.cluster.launch(0);
    until("the standby continues", || new.metric(0, "triune_standby_lag_seconds"));
    until("the primary shows its standby", || old.status()?["archive"]["standbys"][0]["lag_ms"].as_u64());

    // The fence can come before the writer's first put.
    let first = (0, old.put("n", "0").unwrap());
    let (acknowledged, reports) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..).map_while(|n| Some((n, old.put("n", &n.to_string()).ok()?))).last());
        let promotions = [(); 2].map(|()| scope.spawn(|| promote(&old)));
        (writer.join().unwrap(), promotions.map(|thread| thread.join().unwrap()))
    });
    assert!(
        reports.iter().any(|report| report.as_ref().is_ok_and(|text| text.contains("nothing is lost"))),
        "{reports:?}"
    );
    new.cluster.await_ready(0);
    let (n, revision) = acknowledged.unwrap_or(first);
    assert_eq!(new.get("n").unwrap(), n.to_string());
    assert_eq!(new.get("while the standby is down").unwrap(), "yes");
    assert_eq!(new.redis("GET cached;SET cached new"), "$3 yes +OK");
    assert_eq!(new.put("next", "").unwrap(), revision + 1);
    crate::audit::entry(&new.cluster, 0, "audit", &[("operation", "promote")]);

    for at in 0..3 {
        until("the old member stops", || old.cluster.exited(at));
    }
    old.cluster.flag("--archive=");
    old.cluster.launch(0);
    until("the old member refuses to start", || old.cluster.exited(0));
    assert!(old.cluster.log_text(0).contains("a standby has taken over"), "{}", old.cluster.log_tail(0));

    new.await_cut();
    assert!(triune(&[&"archive", &"list", &new.archive]).unwrap().contains("restored from cluster-"));
    let verified = triune(&[&"archive", &"verify", &new.archive]).unwrap();
    assert_eq!(verified.matches("cluster-").count(), 2, "{verified}");
    let restored = new.restore(None, &[]).unwrap();
    assert_eq!(restored.get("next").unwrap(), "");
    assert_eq!(restored.redis("GET cached"), "$3 new");
    drop(restored);

    // A cluster whose list of cuts cannot be read does not hide the state of the next one.
    let directories = Vec::from_iter(verified.lines().filter(|line| line.starts_with("cluster-")));
    for directory in &directories {
        fs::write(new.archive.join(directory).join("start"), "garbage").unwrap();
    }
    let error = triune(&[&"archive", &"verify", &new.archive]).unwrap_err();
    assert!(error.contains(directories[0]) && error.contains(directories[1]), "{error}");
}

#[test]
fn after_the_loss_of_a_region_the_standby_repeats_no_revision_and_the_old_cluster_stays_down() {
    let mut old = Site::start(1, &[]);
    old.put("archived", "yes").unwrap();
    old.await_cut();
    let mut new = old.start_standby(3, &[]);
    let last_revision = old.put("perhaps lost", "").unwrap();
    old.cluster.kill_all();

    assert!(triune(&[&"promote", &old.archive]).unwrap().contains("any later write is lost"));
    for at in 0..3 {
        new.cluster.await_ready(at);
    }
    assert_eq!(new.get("archived").unwrap(), "yes");
    assert!(new.put("next", "").unwrap() > last_revision);
    old.cluster.launch(0);
    until("the old member refuses to start", || old.cluster.exited(0));
    assert!(old.cluster.log_text(0).contains("a standby has taken over"), "{}", old.cluster.log_tail(0));
}

#[test]
fn two_standbys_with_the_same_settings_are_not_promoted_together() {
    let old = Site::start(1, &[]);
    old.await_cut();
    let first = old.start_standby(1, &[]);
    let peer = &first.cluster.peer_addrs()[0];
    let mut second = old.prepare_standby(1, &[]);
    second.cluster.start_by(0, &[("--initial-cluster", format!("m0={peer}")), ("--peer-advertise", peer.clone())]);
    second.cluster.launch(0);
    first.cluster.await_log(0, "the same --name");
    second.cluster.await_log(0, "the same --name");
    old.await_rejection(&[], "the same --name");
    old.put("still", "writable").unwrap();
}

#[test]
fn two_of_three_members_take_over_and_the_third_joins_later() {
    let old = Site::start(1, &[]);
    old.put("key", "old").unwrap();
    let mut new = old.start_standby(3, &[]);
    until("all members have reported", || (old.objects("standbys").len() == 3).then_some(()));
    new.cluster.kill(1);
    new.cluster.kill(2);
    old.await_rejection(&["--drain"], "m1 does not respond");
    new.cluster.launch(1);
    until("the checks pass", || old.promote(&["--drain", "--dry-run"]).ok());
    old.put("key", "last").unwrap();

    assert!(old.promote(&["--drain"]).unwrap().contains("nothing is lost"));
    new.cluster.launch(2);
    new.cluster.await_ready(2);
    new.await_cut();
    assert_eq!(new.get("key").unwrap(), "last");
    assert!(old.promote(&["--drain"]).unwrap().contains("nothing is lost"));
    let error = old.promote(&["--abort"]).unwrap_err();
    assert!(error.contains("promoted already") && !error.contains("step 4"), "{error}");
}

#[test]
fn a_standby_reports_peer_ports_and_client_ports_that_it_cannot_use() {
    let old = Site::start(1, &[]);
    let mut new = old.prepare_standby(2, &[]);
    let links = Links::between(&mut new.cluster);
    links.inject(0, LinkFault::Down);
    new.cluster.launch(0);
    new.cluster.launch(1);
    old.await_rejection(&["--drain"], "cannot use the peer port of m0");
    assert!(new.cluster.admin_page(1, "/readyz?standby").is_none());
    assert!(old.await_problem("could not take over").contains("peer port"));
    let metrics = old.cluster.metrics(0).unwrap();
    assert!(metrics.lines().any(|line| line.starts_with("triune_archive_standby_failing{") && line.ends_with(" 1")));

    links.repair();
    until("the checks pass", || old.promote(&["--drain", "--dry-run"]).ok());
    let _other_program = until("the port is free", || TcpListener::bind(&new.cluster.redis_addrs()[0]).ok());
    old.await_rejection(&["--drain"], "it could not serve");
    old.put("still", "writable").unwrap();
}

#[test]
fn an_interrupted_switchover_pauses_the_primary_until_it_is_aborted() {
    let mut old = Site::start_with_data_groups(1, 1);
    old.await_cut();
    old.open_archive().put_fence(1).unwrap();
    until("the primary pauses", || old.put("key", "").err().filter(|error| error.message().contains("no leader")));
    until("readiness fails", || old.cluster.admin_page(0, "/readyz").is_none().then_some(()));
    old.cluster.kill(0);
    old.cluster.launch(0);

    assert!(old.promote(&["--drain"]).unwrap_err().contains("was aborted"));
    until("the primary resumes", || old.put("key", "after the abort").ok());
    old.cluster.await_ready(0);
    let new = old.start_standby(1, &[]);
    assert!(old.promote(&["--drain"]).unwrap().contains("nothing is lost"));
    assert_eq!(new.get("key").unwrap(), "after the abort");

    // A repetition reports the result again, but only until the promotion is old.
    let changes = || fs::read_dir(old.archive.join("current")).unwrap().map(|entry| entry.unwrap().path());
    let is_second = |path: &PathBuf| path.to_string_lossy().contains("/0000000002-");
    new.await_cut();
    assert!(old.promote(&["--drain"]).unwrap().contains("this earlier promotion"));
    let change = changes().find(is_second).unwrap();
    let cluster = new.open_archive().directory();
    fs::rename(&change, change.with_file_name(format!("0000000002-{:014}-{cluster}", 1))).unwrap();
    assert!(old.promote(&["--drain"]).unwrap_err().contains("no standby follows"));
    assert!(old.promote(&["--abort"]).unwrap_err().contains("promoted already"));
}

#[test]
fn a_paused_primary_is_recovered_without_its_bucket() {
    let mut site = Site::start_with_data_groups(1, 1);
    site.put("key", "kept").unwrap();
    site.await_cut();
    site.open_archive().put_fence(1).unwrap();
    until("the primary pauses", || site.cluster.admin_page(0, "/readyz").is_none().then_some(()));
    site.cluster.kill(0);
    fs::remove_dir_all(&site.archive).unwrap();

    triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &site.cluster.data(0)]).unwrap();
    site.cluster.bootstrap();
    assert_eq!(site.get("key").unwrap(), "kept");
    site.put("next", "").unwrap();
}

#[test]
fn a_cluster_that_allows_no_standby_cannot_be_stopped_through_its_bucket() {
    let mut old = Site::start(1, &["--archive-allow-standby=false"]);
    let new = old.start_standby(1, &[]);
    new.cluster.await_log(0, "allows no standby");
    old.await_rejection(&[], "--archive-allow-standby");
    old.promote(&["--force"]).unwrap();
    old.await_cut();
    old.cluster.kill(0);
    old.cluster.bootstrap();
    old.await_cut();
}

#[test]
fn a_killed_standby_is_recovered_without_its_bucket() {
    let mut old = Site::start_with_data_groups(1, 1);
    let mut new = old.start_standby(1, &[]);
    let revision = old.put("key", "kept").unwrap();
    assert_eq!(old.redis("SET cached kept"), "+OK");
    new.await_position(&old.await_cut());
    new.cluster.kill(0);
    old.cluster.kill(0);
    let dir = new.cluster.data(0);
    assert!(triune(&[&"restore", &old.archive, &"--data-dir", &dir]).unwrap_err().contains("may be the last copy"));
    fs::remove_dir_all(&old.archive).unwrap();

    let recover = || triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &dir]);
    let report = recover().unwrap();
    assert!(report.contains("nobody is fenced") && report.contains("without --standby"), "{report}");
    assert!(recover().unwrap_err().contains("recovered or promoted already"));
    new.cluster.bootstrap();
    assert_eq!(new.get("key").unwrap(), "kept");
    assert_eq!(new.redis("GET cached"), "$4 kept");
    assert!(new.put("next", "").unwrap() > revision + 1_000_000);
}

#[test]
fn a_forced_promotion_takes_over_at_the_last_whole_cut() {
    let mut old = Site::start(1, &[]);
    let mut new = old.start_standby(1, &[]);
    new.cluster.kill(0);
    old.put("key", "whole").unwrap();
    let whole = old.await_cut();
    let replicated = old.objects("entries");
    old.put("key", "without its entries").unwrap();
    let incomplete = old.await_cut();
    old.cluster.kill(0);
    for object in old.objects("entries").iter().filter(|object| !replicated.contains(object)) {
        fs::remove_file(object).unwrap();
    }

    new.cluster.launch(0);
    old.await_rejection(&[], "is missing");
    let report = old.promote(&["--force"]).unwrap();
    assert!((whole..incomplete).contains(&time_in(&report).unwrap()), "{report}");
    assert_eq!(new.get("key").unwrap(), "whole");
}

#[test]
fn a_standby_that_was_down_for_longer_than_the_retention_imports_in_its_first_poll() {
    let old = Site::start(1, &["--archive-retention=4s"]);
    let mut new = old.start_standby(1, &[]);
    new.cluster.kill(0);
    old.await_cut();
    let needed = old.objects("cuts");
    until("its next cut has expired", || {
        old.put("tick", "").ok()?;
        needed.iter().all(|cut| !cut.exists()).then_some(())
    });
    let last = old.await_cut();
    old.cluster.pause(0);
    let earlier_log = new.cluster.log_text(0).len();
    new.cluster.launch(0);
    new.await_position(&last);
    old.cluster.resume(0);
    let log = new.cluster.log_text(0).split_off(earlier_log);
    assert!(log.contains("restarting from the newest") && !log.contains("not ready: the object"), "{log}");
}

#[test]
fn with_a_limit_on_the_lag_a_cluster_without_its_bucket_stops_writing() {
    let site = Site::start(1, &["--archive-lag-max=5s"]);
    until("the cluster takes writes", || site.put("key", "value").ok());
    let unmounted = site.archive.with_file_name("unmounted");
    fs::rename(&site.archive, &unmounted).unwrap();
    let error = until("writes are rejected", || site.put("other", "").err());
    assert!(error.message().contains("--archive-lag-max"), "{error}");
    assert_eq!(site.get("key").unwrap(), "value");
    fs::rename(&unmounted, &site.archive).unwrap();
    until("writes continue", || site.put("other", "").ok());
}
