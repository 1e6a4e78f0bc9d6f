//! The loss of a whole zone, and what `triune status` says before and after it.

use crate::harness::{Cluster, Server, until, until_async};
use crate::slots::run;
use crate::{channel, put, runtime};

fn await_status(cluster: &Cluster, at: usize, text: &str) {
    // The command fails while a member is down, but still prints the status.
    until(text, || {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_triune"));
        let output = command.args(["status", "--endpoints", &cluster.endpoints()[at]]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains(text).then_some(())
    });
}

fn await_write(cluster: &Cluster, at: usize) {
    runtime().block_on(async {
        let channel = channel(&cluster.endpoints()[at]);
        until_async("a put succeeds", || async { put(&channel, "k", b"v").await.ok() }).await;
    });
}

#[test]
fn a_cluster_survives_the_loss_of_a_zone_and_heals() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 4);
    cluster.flag("--consensus-replace-after=3s");
    for (at, zone) in ["a", "a", "b", "c"].into_iter().enumerate() {
        cluster.env(at, "TRIUNE_ZONE", zone);
    }
    cluster.bootstrap();
    cluster.add_data_groups(1);
    let survives_all = "It tolerates the loss of any one member. It tolerates the loss of any one zone.";
    await_status(&cluster, 2, survives_all);
    until("one member is a learner", || run(&cluster, 2, "member list").ok()?.find("learner"));

    cluster.kill(0);
    cluster.kill(1);
    await_write(&cluster, 2);
    await_status(&cluster, 2, "It cannot tolerate the loss of m2 or m3.");

    for at in [0, 1] {
        cluster.launch(at);
    }
    await_status(&cluster, 2, survives_all);
    // The spare learner in zone a does not take over the vote of zone c, because zone a would then have the majority.
    cluster.kill(3);
    await_status(&cluster, 2, "No member of zone c is running");
    await_write(&cluster, 0);
}
