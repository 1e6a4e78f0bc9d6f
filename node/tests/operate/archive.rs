//! Continuous archiving to a directory: point-in-time recovery, bucket failures, and standby promotion.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use triune_member::clock::wall_ms;
use triune_member::recovery::archive::WallTime;

use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::client::{Client, batch, produce};
use crate::redis::Redis;
use crate::rewind::Running;
use crate::{channel, get, put, runtime};

const SERVER: Server = Server::Triune { disk: "real" };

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

    /// Starts a standby of this site, and waits until each member has a cut.
    fn start_standby(&self, members: usize, flags: &[&'static str]) -> Self {
        let mut standby = Self::prepare(Cluster::prepare_sized(SERVER, members), &self.archive, flags);
        standby.cluster.flag(format!("--standby={}", self.archive.display()).leak());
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

    fn prepare(mut cluster: Cluster, archive: &Path, flags: &[&'static str]) -> Self {
        cluster.flag(format!("--archive={}", archive.display()).leak());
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

    fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let children = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
        let directories = children(self.archive.clone()).flat_map(|cluster| children(cluster.join(kind)));
        let mut objects = Vec::from_iter(directories.flat_map(children));
        objects.sort();
        objects
    }
}

#[test]
fn all_stores_return_to_one_time_after_the_loss_of_all_disks() {
    let mut old = Site::start(3, &["--groups=3"]);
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
        assert_eq!(Redis::connect(&old.cluster.redis_addrs()[0]).call(&format!("SET key {value}")), "+OK");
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
        let new = old.restore(at, &["--groups=3"]).unwrap();
        assert_eq!(new.get("key").unwrap(), value);
        assert!(Redis::connect(&new.cluster.redis_addrs()[0]).call("GET key").contains(value));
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
    let mut site = Site::start(3, &["--archive=", "--consensus-snapshot-entries=5"]);
    for n in 0..20 {
        site.put(&format!("before {n}"), "old").unwrap();
    }
    // The log is compacted only after a flush.
    until("the state is flushed", || {
        triune(&[&"backup", &site.archive.with_file_name("b"), &"--endpoints", &site.cluster.endpoints()[0]]).ok()
    });
    site.cluster.kill_all();
    site.cluster.flag(format!("--archive={}", site.archive.display()).leak());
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
fn a_new_cluster_is_rejected_if_its_archive_cannot_work() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    cluster.flag("--archive=/nonexistent/archive");
    cluster.launch(0);
    assert!(!until("the member exits", || cluster.exited(0)).success());
    assert!(cluster.log_text(0).contains("cannot use --archive"), "{}", cluster.log_tail(0));
}

#[test]
fn a_switchover_loses_nothing_and_stops_the_old_cluster_permanently() {
    let mut old = Site::start(3, &["--groups=2"]);
    old.await_cut();
    let promote = |site: &Site| triune(&[&"promote", &site.archive, &"--drain"]);
    assert!(promote(&old).unwrap_err().contains("no standby follows"));
    let mut new = old.start_standby(1, &["--groups=2"]);
    new.cluster.kill(0);
    old.put("while the standby is down", "yes").unwrap();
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
    assert_eq!(new.restore(None, &["--groups=2"]).unwrap().get("next").unwrap(), "");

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
    // A standby opens neither its peer port nor its etcd port, so the second can have the same.
    let peer = &first.cluster.peer_addrs()[0];
    let command = format!(
        "{} start --name=m0 --peer-addr={peer} --initial-cluster=m0={peer} --listeners=etcd --data-dir={} --standby={}",
        env!("CARGO_BIN_EXE_triune"),
        first.cluster.dir().join("twin").display(),
        old.archive.display()
    );
    let second = Running::start(&first.cluster, "second", &command);
    first.cluster.await_log(0, "the same --name");
    until("the second has noticed it too", || second.printed().find("the same --name"));
    let error = triune(&[&"promote", &old.archive]).unwrap_err();
    assert!(error.contains("nothing was changed") && error.contains("the same --name"), "{error}");
    old.put("still", "writable").unwrap();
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
