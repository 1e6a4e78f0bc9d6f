//! Invalid flags, wrong directories and ports in use give an exit code and an explanatory error.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use super::{channel, runtime, serving};
use crate::harness::{Cluster, Server, until, until_async};

fn triune(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_triune")).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Runs the command and expects it to fail with this text on stderr.
fn rejected(args: &[&str], words: &[&str]) {
    let output = triune(args);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{args:?} was not rejected:\n{text}");
    for word in words {
        assert!(text.contains(word), "{args:?} does not say {word:?} but:\n{text}");
    }
}

fn free_addr() -> String {
    format!("127.0.0.1:{}", crate::harness::free_port())
}

fn scratch(name: &str) -> PathBuf {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

#[test]
fn wrong_flags_and_keys_are_rejected_by_name() {
    rejected(&["start", "--frobnicate"], &["--frobnicate"]);
    let dir = scratch("bad-config");
    let file = dir.join("triune.toml");
    std::fs::write(&file, "[etcd]\nadress = \"127.0.0.1:1\"\n").unwrap();
    rejected(&["start", "--config", file.to_str().unwrap()], &["adress", "etcd.addr"]);
    std::fs::write(&file, "[tls]\ncert = \"cert.pem\"\n").unwrap();
    rejected(&["start", "--config", file.to_str().unwrap()], &["tls.cert requires tls.key"]);
    rejected(&["start", "--etcd-addr", "0.0.0.0:2379"], &["--etcd-advertise"]);
    rejected(&["start", "--etcd-addr", "0.0.0.0:2379", "--etcd-advertise", "h:2379"], &["--insecure"]);
    let _ = std::fs::remove_dir_all(dir);
}

#[test]
fn a_port_in_use_is_named() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let dir = scratch("port-in-use");
    let data = dir.join("d");
    rejected(
        &[
            "start",
            "--data-dir",
            data.to_str().unwrap(),
            "--listeners",
            "etcd",
            "--peer-addr",
            &free_addr(),
            "--etcd-addr",
            &addr,
        ],
        &[&addr, "in use"],
    );
    rejected(
        &[
            "start",
            "--data-dir",
            data.to_str().unwrap(),
            "--listeners",
            "etcd",
            "--peer-addr",
            &addr,
            "--etcd-addr",
            &free_addr(),
        ],
        &[&addr, "in use"],
    );
    let _ = std::fs::remove_dir_all(dir);
}

#[test]
fn a_rejected_standby_leaves_a_directory_that_starts_without_the_flag() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    let taken = TcpListener::bind(&cluster.admin_addrs()[0]).unwrap();
    let archive = cluster.dir().to_owned();
    cluster.env(0, "TRIUNE_STANDBY", archive);
    cluster.launch(0);
    assert!(!until("it exits", || cluster.exited(0)).success());
    let files = std::fs::read_dir(cluster.data(0)).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(Vec::from_iter(files), ["LOCK"]);

    drop(taken);
    cluster.reset_env(0);
    cluster.bootstrap();
}

#[test]
fn a_misspelt_variable_is_rejected() {
    let mut start = Command::new(env!("CARGO_BIN_EXE_triune"));
    let output = start.args(["start", "--data-dir", "/dev/null"]).env("TRIUNE_ETCD_QOUTA", "1").output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(64) && text.contains("did you mean TRIUNE_ETCD_QUOTA?"), "{text}");
}

#[test]
fn a_member_waits_for_the_lock_of_its_directory() {
    runtime().block_on(async {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        let held = triune_storage::FileDisk::open(cluster.data(0)).unwrap();
        cluster.start_by(0, &[]);
        cluster.launch(0);
        until_async("it finds the lock held", || async { cluster.log_text(0).contains("in use").then_some(()) }).await;
        drop(held);
        serving(&channel(&cluster.endpoints()[0])).await;
    });
}

#[test]
fn a_directory_of_another_member_or_of_another_format_is_rejected() {
    runtime().block_on(async {
        let cluster = Cluster::start(Server::Triune { disk: "real" });
        let data = cluster.data(0);
        let start = |name: &str| {
            let (peer, etcd) = (free_addr(), free_addr());
            let args = ["start", "--name", name, "--data-dir", data.to_str().unwrap(), "--listeners", "etcd"];
            triune(&[&args[..], &["--peer-addr", &peer, "--etcd-addr", &etcd]].concat())
        };
        let words = |output: &Output| String::from_utf8_lossy(&output.stderr).into_owned();
        drop_but_keep(cluster, |cluster| {
            let other = start("elsewhere");
            assert!(!other.status.success() && words(&other).contains("m0"), "{}", words(&other));
            std::fs::write(cluster.data(0).join("identity"), b"not an identity at all").unwrap();
            let corrupt = start("m0");
            assert!(!corrupt.status.success() && words(&corrupt).contains("identity"), "{}", words(&corrupt));
        });
    });
}

#[test]
fn a_member_that_was_never_added_gets_an_explanatory_error() {
    rejected(&["start", "--peer-addr", "127.0.0.1:7", "--join", "127.0.0.1:7"], &["127.0.0.1:7", "running members"]);
    runtime().block_on(async {
        let cluster = Cluster::start(Server::Triune { disk: "real" });
        let dir = scratch("never-added");
        let data = dir.join("d");
        let (peer, etcd, join) = (free_addr(), free_addr(), cluster.peer_addrs().join(","));
        let start =
            ["start", "--name", "m9", "--data-dir", data.to_str().unwrap(), "--listeners", "etcd", "--log-level"];
        let rest = ["warn", "--peer-addr", &peer, "--etcd-addr", &etcd, "--join", &join];
        rejected(&[&start[..], &rest[..]].concat(), &["request of m9 to join", "triune member add"]);
        let _ = std::fs::remove_dir_all(dir);
    });
}

/// Kills the cluster's processes, runs `then` on their directories, then removes these.
fn drop_but_keep(mut cluster: Cluster, then: impl FnOnce(&Cluster)) {
    cluster.kill_all();
    then(&cluster);
}
