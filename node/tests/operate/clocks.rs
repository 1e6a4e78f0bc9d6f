//! Steps of the system clock on real processes. libfaketime gives each member a clock of its own.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use crate::harness::{Cluster, Server, until};
use crate::maintenance::http_get;
use crate::redis::{Redis, leader};
use crate::runtime;

const DAY_S: i64 = 86_400;

#[test]
#[ignore = "needs libfaketime"]
fn a_leader_with_a_wrong_clock_changes_no_expiry_and_reports_it() {
    let mut cluster = start();
    let leader = leader(&cluster);
    let addr = cluster.redis_addrs().swap_remove(leader);
    set_clock(&cluster, leader, DAY_S);
    await_skew(&cluster, leader, DAY_S);
    until("it warns", || cluster.log_text(leader).contains("clock disagrees with the majority").then_some(()));
    check_expiry(&addr, 0);

    // It starts with that clock too, and so does the whole cluster.
    cluster.kill_all();
    (0..3).for_each(|at| cluster.launch(at));
    await_skew(&cluster, leader, DAY_S);
    assert_eq!(call(&addr, "EXISTS relative absolute"), ":2");
    check_expiry(&addr, 0);

    set_clock(&cluster, leader, 0);
    await_skew(&cluster, leader, 0);
    check_expiry(&addr, 0);
}

#[test]
#[ignore = "needs libfaketime"]
fn a_step_of_all_clocks_moves_only_absolute_expiries_and_downtime_counts() {
    let mut cluster = start();
    let addr = cluster.redis_addrs().swap_remove(0);
    check_expiry(&addr, 0);
    for ahead_s in [DAY_S, -DAY_S] {
        (0..3).for_each(|at| set_clock(&cluster, at, ahead_s));
        for addr in cluster.redis_addrs() {
            let time_s = || call(&addr, "TIME").split(' ').nth(2).unwrap().parse::<i64>().unwrap();
            until("the members follow", || ((time_s() - now_s() - ahead_s).abs() < 60).then_some(()));
        }
        // Reads take the wall-clock time from the log, where the step may not be committed yet. A write brings it
        // there.
        assert_eq!(call(&addr, "SET stamp x"), "+OK");
        // The key that expired with the first step does not return with the second.
        assert_eq!(call(&addr, "EXISTS relative;EXISTS absolute"), ":1 :0");
    }
    check_expiry(&addr, -DAY_S);

    assert_eq!(call(&addr, "SET long x EX 36000"), "+OK");
    cluster.kill_all();
    (0..3).for_each(|at| set_clock(&cluster, at, 7_200 - DAY_S));
    (0..3).for_each(|at| cluster.launch(at));
    assert_eq!(call(&addr, "EXISTS relative absolute;EXISTS long"), ":0 :1");
}

/// Leaves two keys that expire in an hour. The cluster's wall-clock time must be `ahead_s` from the true one.
fn check_expiry(addr: &str, ahead_s: i64) {
    let at_s = now_s() + ahead_s + 3_600;
    let set = format!("SET relative x EX 3600;SET absolute x EXAT {at_s};SET lock x PX 100");
    let check = format!("{set};EXPIRETIME absolute;EXISTS relative absolute");
    assert_eq!(call(addr, &check), format!("+OK +OK +OK :{at_s} :2"));
    let script = "EVAL \"return redis.call('TTL', KEYS[1])\" 1 absolute";
    let ttl_s: i64 = call(addr, script).trim_start_matches(':').parse().unwrap();
    assert!((3_000..=3_602).contains(&ttl_s), "{ttl_s}");
    until("the lock expires", || (call(addr, "EXISTS lock") == ":0").then_some(()));
}

/// Retries commands that an election has interrupted.
fn call(addr: &str, commands: &str) -> String {
    let is_final =
        |replies: &String| !replies.starts_with('-') && !replies.contains(" -") && !replies.contains("CLOSED");
    until(commands, || Some(Redis::connect(addr).call(commands)).filter(is_final))
}

fn start() -> Cluster {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    assert!(std::fs::exists(&library).unwrap(), "install libfaketime");
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    for at in 0..3 {
        set_clock(&cluster, at, 0);
        cluster.env(at, "LD_PRELOAD", &library);
        cluster.env(at, "FAKETIME_TIMESTAMP_FILE", clock_file(&cluster, at));
        cluster.env(at, "FAKETIME_NO_CACHE", "1");
        cluster.env(at, "FAKETIME_DONT_FAKE_MONOTONIC", "1");
        cluster.launch(at);
    }
    cluster
}

fn set_clock(cluster: &Cluster, at: usize, ahead_s: i64) {
    let new = cluster.dir().join("clock");
    std::fs::write(&new, format!("{ahead_s:+}\n")).unwrap();
    std::fs::rename(new, clock_file(cluster, at)).unwrap();
}

fn clock_file(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.dir().join(format!("m{at}.clock"))
}

fn await_skew(cluster: &Cluster, at: usize, ahead_s: i64) {
    until("the metric shows the skew", || {
        let page = runtime().block_on(http_get(&cluster.endpoints()[at], "/metrics"));
        let skew_s: f64 =
            page.lines().find_map(|line| line.strip_prefix("triune_clock_skew_seconds "))?.parse().ok()?;
        ((skew_s - ahead_s as f64).abs() < 60.0).then_some(())
    });
}

fn now_s() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed()
}
