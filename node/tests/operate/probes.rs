//! A member keeps serving in a faulty environment, and its health probes stay accurate.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Command;

use crate::harness::{Cluster, Server, output, until};
use crate::monitoring::{metric, page};
use crate::redis::{Redis, one_member};
use crate::runtime;

#[test]
fn a_log_that_nobody_reads_stops_neither_the_ports_nor_the_shutdown() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    let log = cluster.dir().join("m0.log");
    output(Command::new("mkfifo").arg(&log)).unwrap();
    let pipe = File::options().read(true).write(true).open(&log).unwrap();
    cluster.launch(0);
    // After a failure the harness reads the log, which would never end.
    fs::remove_file(&log).unwrap();
    cluster.await_ready(0);

    let addr = &cluster.redis_addrs()[0];
    let admin = &cluster.admin_addrs()[0];
    let log_a_megabyte =
        "EVAL \"for _ = 1, 1000 do redis.log(redis.LOG_WARNING, string.rep('x', 1000)) end return 1\" 0";
    let flood = &[log_a_megabyte; 3].join(";");
    assert_eq!(Redis::connect(addr).call(flood), ":1 :1 :1");
    assert_eq!(Redis::connect(addr).call("SET k v"), "+OK");
    assert_eq!(runtime().block_on(page(admin, "/readyz")).0, 200);
    let dropped = runtime().block_on(metric(admin, "triune_log_lines_dropped_total")).unwrap();
    assert!(dropped > 0.0);

    let mut lines = BufReader::new(&pipe).lines();
    assert!(lines.any(|line| line.unwrap().contains("dropped log lines")));
    assert_eq!(Redis::connect(addr).call(flood), ":1 :1 :1");
    cluster.terminate(0);
    assert!(until("the member exits", || cluster.exited(0)).success());
}

#[test]
fn sighup_does_not_stop_a_member() {
    let (mut cluster, addr) = one_member(&[]);
    cluster.await_ready(0);
    cluster.hang_up(0);
    until("the signal has arrived", || {
        cluster.check_running();
        cluster.log_text(0).contains("ignoring SIGHUP").then_some(())
    });
    assert_eq!(Redis::connect(&addr).call("SET k v"), "+OK");
}

#[test]
fn a_port_that_cannot_accept_fails_readiness_and_not_liveness() {
    let (mut cluster, addr) = one_member(&[]);
    cluster.await_ready(0);
    let mut admin = Prober::connect(&cluster.admin_addrs()[0]);
    let mut etcd = Prober::connect(&cluster.endpoints()[0]);
    until("the member is ready", || (admin.passes("/readyz") && etcd.passes("/readyz")).then_some(()));

    let allow_files = |count: u32| {
        output(Command::new("prlimit").arg(format!("--pid={}", cluster.pid(0))).arg(format!("--nofile={count}:")))
            .unwrap();
    };
    allow_files(0);
    let mut waiting = Redis::open(&addr).unwrap();
    until("readiness fails", || (!admin.passes("/readyz") && !etcd.passes("/readyz")).then_some(()));
    assert!(admin.passes("/healthz") && etcd.passes("/livez"));

    allow_files(1_000);
    assert_eq!(waiting.call("PING"), "+PONG");
    until("the member is ready again", || (admin.passes("/readyz") && etcd.passes("/readyz")).then_some(()));
}

#[test]
fn a_member_that_waits_for_the_others_is_live() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.launch(0);
    for (addr, live) in [(&cluster.endpoints()[0], "/livez"), (&cluster.admin_addrs()[0], "/healthz")] {
        let mut prober = Prober::connect(addr);
        assert!(prober.passes(live) && !prober.passes("/readyz"), "{live}");
    }
}

#[test]
fn a_disk_that_hangs_fails_readiness_and_not_liveness() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "slow" }, 1);
    cluster.bootstrap();
    let mut admin = Prober::connect(&cluster.admin_addrs()[0]);
    let mut etcd = Prober::connect(&cluster.endpoints()[0]);
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);

    let delay = cluster.data(0).join("sync-delay-ms");
    fs::write(&delay, "1000000").unwrap();
    redis.send("SET k v\r\n");
    until("readiness fails", || (!admin.passes("/readyz") && !etcd.passes("/readyz")).then_some(()));
    assert!(admin.passes("/healthz") && etcd.passes("/livez"));
    assert!(!etcd.passes("/health") && etcd.passes("/health?serializable=true"));
    fs::remove_file(delay).unwrap();
    until("the member is ready again", || (admin.passes("/readyz") && etcd.passes("/readyz")).then_some(()));
}

/// An HTTP connection that stays open.
struct Prober(BufReader<TcpStream>);

impl Prober {
    fn connect(addr: &str) -> Self {
        Self(BufReader::new(until("the port is open", || TcpStream::connect(addr).ok())))
    }

    fn passes(&mut self, path: &str) -> bool {
        self.0.get_mut().write_all(format!("HEAD {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).unwrap();
        let head = Vec::from_iter((&mut self.0).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
        head[0].starts_with("HTTP/1.1 200")
    }
}
