//! The maintenance commands of etcdctl 3.7, from the directory `$TRIUNE_ETCD_DIR`.

use std::path::Path;
use std::process::Command;

use super::run;
use crate::harness::{Cluster, MEMBERS, Server};

#[test]
fn etcdctl_shows_the_status_of_a_new_cluster_and_defragments_it() {
    let dir = std::env::var_os("TRIUNE_ETCD_DIR").expect("set TRIUNE_ETCD_DIR to a directory with etcdctl 3.7");
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--etcd-quota", "3GiB"]);
    let endpoints = cluster.endpoints().join(",");
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new(Path::new(&dir).join("etcdctl"));
        let output = run(command.args(["--endpoints", &endpoints, "--command-timeout", "90s"]).args(args));
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };

    let statuses: serde_json::Value = serde_json::from_str(&etcdctl(&["endpoint", "status", "-w", "json"])).unwrap();
    for member in 0..MEMBERS {
        let status = &statuses[member]["Status"];
        assert!(status["dbSize"].as_u64() > status["dbSizeInUse"].as_u64(), "{status}");
        assert!(status["storageVersion"].as_str().unwrap().starts_with("3."), "{status}");
    }
    let table = etcdctl(&["endpoint", "status", "-w", "table"]);
    assert_eq!(table.matches("3.2 GB").count(), MEMBERS, "{table}");
    assert_eq!(etcdctl(&["defrag"]).matches("Finished defragmenting").count(), MEMBERS);
}
