//! `triune group` and `triune member` in a cluster with data groups.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::harness::{Cluster, Server, until};
use crate::slots::run;

fn groups(cluster: &Cluster, options: &str) -> Value {
    serde_json::from_str(&run(cluster, 0, &format!("group list {options}")).unwrap()).unwrap()
}

/// How many data groups each member has, in ascending order.
fn balanced_shares(cluster: &Cluster) -> Vec<u64> {
    let groups = groups(cluster, "--json --wait");
    let mut shares =
        Vec::from_iter(groups["members"].as_array().unwrap().iter().flat_map(|it| it["data_groups"].as_u64()));
    shares.sort_unstable();
    shares
}

fn members(cluster: &Cluster, count: usize) -> String {
    let peers = cluster.peer_addrs().into_iter().take(count).enumerate();
    Vec::from_iter(peers.map(|(at, addr)| format!("m{at}={addr}"))).join(",")
}

#[test]
fn a_cluster_grows_to_six_members_and_drains_them_again() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    let added = [(); 3].map(|()| cluster.reserve());
    let set_six = format!("member set {}", members(&cluster, 6));
    // Members that have only just connected reject any addition.
    until("the members are added", || run(&cluster, 0, &set_six).ok());

    assert!(run(&cluster, 0, "group add --dry-run").unwrap().contains("from 0 to 24 data groups"));
    assert!(run(&cluster, 0, "group add --members 2").unwrap().contains("from 0 to 6 data groups"));
    assert_eq!(groups(&cluster, "--json")["data_groups_in_use"], 6);
    assert!(run(&cluster, 0, "group add --members 2").unwrap().contains("enough"));

    for member in added {
        cluster.start_by(member, &[("--join", cluster.peer_addrs()[0].clone())]);
        cluster.launch(member);
    }
    // One of the six stays a learner.
    added.into_iter().for_each(|member| cluster.await_ready(member));
    assert_eq!(balanced_shares(&cluster), [3; 6]);

    run(&cluster, 0, "group throttle 2MiB").unwrap();
    assert!(run(&cluster, 0, "group throttle --pause").unwrap().contains("2 MiB/s. Balancing is paused"));
    assert!(run(&cluster, 0, "group move 2000 --to m3,m4,m9").unwrap_err().contains("no member m9"));
    assert!(run(&cluster, 0, "group move 2000 --to m3,m4,m5").unwrap().contains("m3,m4,m5"));

    // Group 2000 has no leader now, so it cannot leave m5.
    [3, 4].into_iter().for_each(|member| cluster.kill(member));
    let mut removal = Command::new(env!("CARGO_BIN_EXE_triune"));
    removal.args(["member", "remove", "m5", "--timeout=30s", "--endpoints", &cluster.endpoints()[0]]);
    let removal = removal.stderr(Stdio::piped()).spawn().unwrap();
    until("m5 is leaving", || run(&cluster, 0, "member list").ok().filter(|list| list.contains("leaving")));
    assert!(run(&cluster, 0, "member remove m5 --cancel").unwrap().contains("cancelled"));
    assert!(!removal.wait_with_output().unwrap().status.success());
    [3, 4].into_iter().for_each(|member| cluster.launch(member));
    [3, 4].into_iter().for_each(|member| cluster.await_ready(member));

    assert!(run(&cluster, 5, "member remove m5").unwrap().contains("(m5) removed"), "it can be the endpoint");
    run(&cluster, 0, &format!("member set {}", members(&cluster, 3))).unwrap();
    assert_eq!(balanced_shares(&cluster), [6; 3]);
    assert!(run(&cluster, 0, "member remove m2").unwrap_err().contains("needs 3 members; add one first"));
}
