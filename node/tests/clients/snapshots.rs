//! One data set moves through snapshots: from Debian's etcd to Triune, to the current etcd, and to Triune again.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

use crate::harness::{Cluster, Server, output, triune, until};

#[test]
fn keys_history_leases_and_users_move_between_etcd_and_triune() {
    let mut debian = Cluster::prepare_sized(Server::Etcd, 1);
    debian.flag("--bcrypt-cost=4");
    debian.launch(0);
    let lease = fill(&debian);
    let expected = describe(&debian, &lease);

    let mut ours = restore_exactly(&save_and_stop(&mut debian));
    assert_eq!(describe(&ours, &lease), expected);
    for command in ["user add late:secret", "user grant-role late reader", "put /a 4"] {
        etcdctl(&ours, ROOT, command).unwrap();
    }
    let denied = etcdctl(&ours, "late:secret", &format!("snapshot save {}/denied", ours.dir().display()));
    assert!(denied.unwrap_err().contains("permission denied"));
    let expected = describe(&ours, &lease);

    let mut current = restore_into_etcd(&save_and_stop(&mut ours));
    assert_eq!(describe(&current, &lease), expected);
    etcdctl(&current, "late:secret", "get /a").unwrap();
    let file = save_and_stop(&mut current);
    assert_eq!(describe(&through_own_backup(restore_exactly(&file)), &lease), expected);

    // etcd rebalances the tree that Triune wrote.
    current.launch(0);
    await_service(&current);
    let revision = revision(&etcdctl(&current, ROOT, "del --prefix /bulk/ -w json").unwrap());
    etcdctl(&current, ROOT, &format!("compact --physical {revision}")).unwrap();
    a_jump_hides_the_history(&save_and_stop(&mut current), revision);
}

fn through_own_backup(old: Cluster) -> Cluster {
    await_service(&old);
    let (file, endpoint) = (old.dir().join("backup"), &old.endpoints()[0]);
    let save = |user| triune(&[&"backup", &file, &"--endpoints", endpoint, &"--user", &user, &"--password=pw"]);
    assert!(save("app").unwrap_err().contains("permission denied"));
    save("root").unwrap();
    restore_exactly(&file)
}

fn restore_exactly(file: &Path) -> Cluster {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    triune(&[&"restore", &file, &"--data-dir", &cluster.data(0), &"--exact"]).unwrap();
    cluster.launch(0);
    cluster
}

fn a_jump_hides_the_history(file: &Path, old: i64) {
    let ours = Cluster::restore(file, 1, &[]);
    await_service(&ours);
    assert_eq!(etcdctl(&ours, ROOT, "get /a").unwrap(), "/a\n4\n");
    assert!(etcdctl(&ours, ROOT, &format!("get /a --rev {old}")).unwrap_err().contains("compacted"));
    assert!(revision(&etcdctl(&ours, ROOT, "put /a 5 -w json").unwrap()) > old + 1_000_000_000);
}

/// Returns the ID of a lease.
fn fill(cluster: &Cluster) -> String {
    await_service(cluster);
    let lease = etcdctl(cluster, "", "lease grant 3600").unwrap().split(' ').nth(1).unwrap().to_owned();
    let script = |commands: &str| commands.split(';').for_each(|command| drop(etcdctl(cluster, "", command).unwrap()));
    script(&format!("put /a 1;put /a 2;put /gone 1;del /gone;put /a 3;put /leased 1 --lease {lease};compact 3"));
    // Enough for a tree of three levels, with some values that are larger than a page.
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.endpoints()[0])).unwrap();
        let put = |n: usize| {
            let value = vec![n as u8; if n.is_multiple_of(300) { 20_000 } else { n }].into();
            let put = PutRequest { key: format!("/bulk/{n}").into(), value, ..PutRequest::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        for first in (0..1200).step_by(100) {
            let txn = TxnRequest { success: (first..first + 100).map(put).collect(), ..TxnRequest::default() };
            KvClient::new(channel.connect_lazy()).txn(txn).await.unwrap();
        }
    });
    script("role add reader;role grant-permission reader read /a /b;user add app:pw;user grant-role app reader");
    script("user add certified --no-password;user add root:pw;role add root;user grant-role root root;auth enable");
    lease
}

/// Everything that must survive a move.
fn describe(cluster: &Cluster, lease: &str) -> Vec<String> {
    await_service(cluster);
    assert!(etcdctl(cluster, "", "get /a").unwrap_err().contains("user name is empty"));
    assert!(etcdctl(cluster, "app:pw", "put /a 0").unwrap_err().contains("permission denied"));
    assert!(etcdctl(cluster, "app:pw", "get /a --rev 2").unwrap_err().contains("compacted"));
    let text = |command: &str| etcdctl(cluster, ROOT, command).unwrap();
    let json = |command: String| serde_json::from_str::<Value>(&text(&format!("{command} -w json"))).unwrap();
    let mut facts = ["user list", "user get app", "role get reader"].map(text).to_vec();
    for revision in [3, 4, 5, 0] {
        let range = json(format!("get --prefix / --rev {revision}"));
        let checksum = crc32c::crc32c(range["kvs"].to_string().as_bytes());
        facts.push(format!("revision {}, {} keys, {checksum}", range["header"]["revision"], range["count"]));
    }
    let lease = text(&format!("lease timetolive --keys {lease}"));
    assert!(lease.contains("TTL(3600s)") && lease.contains("[/leased]"), "{lease}");
    facts
}

fn save_and_stop(cluster: &mut Cluster) -> PathBuf {
    let file = cluster.dir().join("snapshot");
    etcdctl(cluster, ROOT, &format!("snapshot save {}", file.display())).unwrap();
    cluster.kill_all();
    // This runs bbolt's own consistency check.
    output(Command::new(tool("etcdutl")).args(["snapshot", "status"]).arg(&file)).unwrap();
    file
}

fn restore_into_etcd(file: &Path) -> Cluster {
    let mut cluster = Cluster::prepare_sized(Server::Etcd, 1);
    let peer = format!("http://{}", cluster.peer_addrs()[0]);
    let mut etcdutl = Command::new(tool("etcdutl"));
    etcdutl.args(["snapshot", "restore", "--name", "m0", "--data-dir"]).arg(cluster.data(0)).arg(file);
    output(etcdutl.args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("m0={peer}")])).unwrap();
    cluster.etcd_binary = tool("etcd");
    cluster.launch(0);
    cluster
}

fn await_service(cluster: &Cluster) {
    until("the member serves", || {
        std::net::TcpStream::connect(&cluster.endpoints()[0]).ok()?;
        etcdctl(cluster, ROOT, "get /a").ok()
    });
}

fn etcdctl(cluster: &Cluster, user: &str, command: &str) -> Result<String, String> {
    let options =
        ["--endpoints", &cluster.endpoints()[0], "--user", user, "--command-timeout=60s", "--dial-timeout=60s"];
    output(Command::new(tool("etcdctl")).args(options).args(command.split(' ')))
}

fn revision(json: &str) -> i64 {
    serde_json::from_str::<Value>(json).unwrap()["header"]["revision"].as_i64().unwrap()
}

fn tool(name: &str) -> PathBuf {
    let dir = std::env::var_os("TRIUNE_ETCD_DIR").expect("set TRIUNE_ETCD_DIR to the output of scripts/install etcd");
    Path::new(&dir).join(name)
}

const ROOT: &str = "root:pw";
