//! Runs the same session of unmodified clients against Debian's etcd and Triune. The output must match after masking
//! ids, addresses, times and sizes.
//!
//! It needs `etcd`, `etcdctl` and `bash`, so `cargo test` leaves it out. Each session starts on a fresh cluster, so that
//! revisions are compared as they are.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    unreachable_pub,
    reason = "a test: a panic is its way to fail, and it has no readers outside"
)]

#[path = "clients/first_run.rs"]
mod first_run;
#[path = "clients/gateway.rs"]
mod gateway;
#[path = "clients/go_client.rs"]
mod go_client;
mod harness;
#[path = "clients/maintenance.rs"]
mod maintenance;
#[path = "clients/snapshots.rs"]
mod snapshots;

use std::{
    path::Path,
    process::{Command, Output},
    sync::OnceLock,
};

use harness::{Cluster, Server};

/// The output does not depend on the etcd member, so any other difference is one between the servers.
#[test]
fn the_etcdctl_session_is_the_same_on_every_run() {
    assert_equal("member 2 of etcd", etcd(), &session_of_etcd(2));
}

#[test]
fn etcdctl_sees_no_difference_from_etcd() {
    same_as_etcd("raft", 1);
}

#[test]
fn etcdctl_sees_no_difference_on_any_member_or_protocol() {
    same_as_etcd("raft", 0);
    same_as_etcd("raft", 2);
    same_as_etcd("paxos", 1);
    same_as_etcd("zab", 2);
}

/// Compares the session on one member of a Triune cluster with the reference.
fn same_as_etcd(protocol: &'static str, member: usize) {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--protocol", protocol]);
    assert_equal(&format!("our member {member}, {protocol}"), etcd(), &session_on(cluster, member));
}

/// The reference output of etcd, recorded once.
fn etcd() -> &'static str {
    static SESSION: OnceLock<String> = OnceLock::new();
    SESSION.get_or_init(|| session_of_etcd(0))
}

/// Runs the script on one member of a fresh cluster of etcd.
fn session_of_etcd(member: usize) -> String {
    session_on(Cluster::start(Server::Etcd), member)
}

/// Runs the script on one member of a fresh cluster.
fn session_on(mut cluster: Cluster, member: usize) -> String {
    let endpoints = cluster.endpoints();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/etcdctl.sh");
    let output = run(Command::new("bash").arg(script).arg(&endpoints[member]).arg(endpoints.join(",")));
    let text = String::from_utf8(output.stdout).expect("etcdctl prints text");
    let errors = String::from_utf8_lossy(&output.stderr);
    cluster.check_running();
    assert!(output.status.success() && errors.is_empty(), "the script itself failed: {errors}\n{text}");
    assert!(!text.contains("TIMEOUT") && text.contains("## the end"), "member {member}:\n{text}");
    text
}

fn run(command: &mut Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("this test needs {:?}: {error}", command.get_program()))
}

/// Fails with every line that differs, and the command it belongs to.
fn assert_equal(whose: &str, expected: &str, actual: &str) {
    if expected == actual {
        return;
    }
    let mut report = String::new();
    let (mut expected, mut actual) = (blocks(expected).into_iter(), blocks(actual).into_iter());
    loop {
        match (expected.next(), actual.next()) {
            (None, None) => break,
            (one, other) if one == other => {}
            (one, other) => {
                let (one, other) = (one.unwrap_or_default(), other.unwrap_or_default());
                report += &format!("--- etcd\n{one}\n--- {whose}\n{other}\n");
            }
        }
    }
    panic!("etcdctl sees a difference:\n{report}");
}

/// Splits a session's output by command.
fn blocks(session: &str) -> Vec<String> {
    let mut blocks = vec![String::new()];
    for line in session.lines() {
        if line.starts_with("$ ") || line.starts_with("## ") {
            blocks.push(String::new());
        }
        let last = blocks.last_mut().expect("begun with one");
        last.push_str(line);
        last.push('\n');
    }
    blocks
}
