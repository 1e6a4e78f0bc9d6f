//! A member keeps one command line for life, as the pods of a StatefulSet do. It bootstraps, joins or rejoins the
//! cluster, and never bootstraps a second one.

use std::process::ExitStatus;

use super::{channel, get, put, runtime};
use crate::harness::{Cluster, Server, triune, until_async};

const TRIUNE: Server = Server::Triune { disk: "real" };

/// The first `count` members, as in `--initial-cluster`.
fn list(cluster: &Cluster, count: usize) -> String {
    let peers = cluster.peer_addrs().into_iter().take(count).enumerate();
    Vec::from_iter(peers.map(|(at, addr)| format!("m{at}={addr}"))).join(",")
}

/// Runs `triune member` against m0.
fn member(cluster: &Cluster, action: &str, argument: &str) -> Result<String, String> {
    triune(&[&"member", &action, &argument, &"--timeout=60s", &"--endpoints", &cluster.endpoints()[0]])
}

async fn write(cluster: &Cluster) {
    let first = channel(&cluster.endpoints()[0]);
    until_async("a put succeeds", || async { put(&first, "kept", b"1").await.ok() }).await;
}

async fn has_the_data(cluster: &Cluster, at: usize) {
    let channel = channel(&cluster.endpoints()[at]);
    let value = until_async("the member serves", || async { get(&channel, "kept", false).await.ok() }).await;
    assert_eq!(value.as_deref(), Some(&b"1"[..]), "m{at} is in another cluster:\n{}", cluster.log_tail(at));
}

async fn has_voters(cluster: &Cluster, count: usize) {
    let voters = || Some(member(cluster, "list", "--json").ok()?.matches("\"isLearner\":false").count());
    until_async("all are voters", || std::future::ready(voters().filter(|voters| *voters == count))).await;
}

async fn exit_of(cluster: &mut Cluster, at: usize) -> ExitStatus {
    until_async("the member exits", || std::future::ready(cluster.exited(at))).await
}

async fn logs(cluster: &Cluster, at: usize, text: &str) {
    until_async(text, || std::future::ready(cluster.log_text(at).contains(text).then_some(()))).await;
}

fn lose_data(cluster: &mut Cluster, at: usize) {
    cluster.kill(at);
    std::fs::remove_dir_all(cluster.data(at)).unwrap();
}

#[test]
fn a_cluster_grows_shrinks_and_grows_onto_the_old_directories() {
    runtime().block_on(async {
        let mut cluster = Cluster::prepare(TRIUNE);
        let (one, three) = (list(&cluster, 1), list(&cluster, 3));
        cluster.start_by(0, &[("--initial-cluster", one.clone())]);
        cluster.launch(0);
        write(&cluster).await;

        cluster.launch(1);
        assert!(!exit_of(&mut cluster, 1).await.success());
        logs(&cluster, 1, "triune member add").await;

        member(&cluster, "set", &three).unwrap();
        assert!(member(&cluster, "remove", "m2").unwrap().contains("(m2)"), "it has its name before it starts");
        let rejected = member(&cluster, "set", &format!("{one},m9=127.0.0.1:9")).unwrap_err();
        assert!(rejected.contains("add m9 and remove m1"), "{rejected}");
        member(&cluster, "set", &three).unwrap();
        assert!(member(&cluster, "set", &three).unwrap().contains("already"));
        [1, 2].into_iter().for_each(|at| cluster.launch(at));
        has_voters(&cluster, 3).await;

        member(&cluster, "set", &one).unwrap();
        for at in [1, 2] {
            assert!(exit_of(&mut cluster, at).await.success());
        }
        member(&cluster, "set", &format!("{one},m1=127.0.0.1:9")).unwrap();
        cluster.launch(1);
        assert!(!exit_of(&mut cluster, 1).await.success(), "another machine was added under its name");
        member(&cluster, "remove", "m1").unwrap();
        assert!(cluster.data(1).join("wal").exists(), "its data stays in place");

        std::fs::remove_dir_all(cluster.data(2)).unwrap();
        member(&cluster, "set", &three).unwrap();
        for at in [1, 2] {
            cluster.launch(at);
            has_the_data(&cluster, at).await;
        }
        has_voters(&cluster, 3).await;
    });
}

#[test]
fn a_mistaken_list_changes_nothing() {
    runtime().block_on(async {
        let cluster = Cluster::start(TRIUNE);
        write(&cluster).await;
        for at in 0..3 {
            has_the_data(&cluster, at).await;
        }
        let (three, endpoint) = (list(&cluster, 3), format!("--endpoints={}", cluster.endpoints()[0]));
        for (list, reason) in [
            (format!("{three},m0=127.0.0.1:9"), "lists the name m0 twice"),
            (format!("{three},m9={}", cluster.peer_addrs()[0]), "to two members"),
            ("m0=127.0.0.1:9".to_owned(), "not 127.0.0.1:9"),
            (list(&cluster, 2), "add data groups and remove members"),
        ] {
            // During an election, the command gives another reason.
            let rejection = || triune(&[&"member", &"set", &list, &"--data-groups=2", &endpoint]).unwrap_err();
            until_async(reason, || std::future::ready(rejection().find(reason))).await;
        }
        has_voters(&cluster, 3).await;
        let plan = || triune(&[&"group", &"add", &"--dry-run", &endpoint]).ok();
        assert!(until_async("the plan is printed", || std::future::ready(plan())).await.contains("from 0 to"));
    });
}

#[test]
fn a_cluster_shrinks_through_a_member_that_leaves() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(TRIUNE);
        write(&cluster).await;
        for at in 0..3 {
            has_the_data(&cluster, at).await;
        }
        has_voters(&cluster, 3).await;
        let output = member(&cluster, "set", &format!("m1={}", cluster.peer_addrs()[1])).unwrap();
        assert_eq!(output.matches(" removed").count(), 2, "{output}");
        for at in [0, 2] {
            assert!(exit_of(&mut cluster, at).await.success());
        }
        has_the_data(&cluster, 1).await;
    });
}

#[test]
fn a_sole_initial_member_forms_no_cluster_until_the_join_addresses_have_answered() {
    runtime().block_on(async {
        let mut cluster = Cluster::prepare(TRIUNE);
        let flags = [("--initial-cluster", list(&cluster, 1)), ("--join", cluster.peer_addrs().join(","))];
        (0..3).for_each(|at| cluster.start_by(at, &flags));
        [0, 1].into_iter().for_each(|at| cluster.launch(at));
        logs(&cluster, 0, &format!("forming the cluster missing=\"{}\"", cluster.peer_addrs()[2])).await;
        cluster.launch(2);
        write(&cluster).await;
        for at in [1, 2] {
            assert!(!exit_of(&mut cluster, at).await.success(), "it was not added");
        }
        member(&cluster, "set", &list(&cluster, 3)).unwrap();
        [1, 2].into_iter().for_each(|at| cluster.launch(at));
        has_voters(&cluster, 3).await;

        lose_data(&mut cluster, 0);
        cluster.launch(0);
        has_the_data(&cluster, 0).await;
    });
}

#[test]
fn all_members_report_a_lost_majority() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(TRIUNE);
        write(&cluster).await;
        has_the_data(&cluster, 0).await;
        // The first write can precede the first member table.
        logs(&cluster, 0, "member table updated members=\"m0").await;
        [1, 2].into_iter().for_each(|at| lose_data(&mut cluster, at));
        [1, 2].into_iter().for_each(|at| cluster.launch(at));
        for at in 0..3 {
            logs(&cluster, at, "the majority is lost: of 3 voters, m1 and m2").await;
            logs(&cluster, at, "triune recover").await;
        }
    });
}
