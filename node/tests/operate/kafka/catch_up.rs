//! A member that was down receives a snapshot with only its missing records.

use bytes::Bytes;

use super::client::{batch, produce};
use super::storage::{delete, read, segment_bytes, segments};
use super::tools::counts;
use super::{command, connect};
use crate::harness::{Cluster, Server, until};

const VALUE_BYTES: usize = 100_000;

/// Topics with their groups.
const TOPICS: [(&str, u32); 3] = [("first", 0), ("second", 2000), ("recreated", 2000)];

fn create(cluster: &Cluster, topic: &str, group: u32) {
    until("the topic exists", || {
        let created = command(cluster, &format!("topic create {topic} --set triune.group={group}"), "");
        created.or_else(|_| command(cluster, &format!("consume {topic}"), "")).ok()
    });
}

/// Appends to each topic, and waits until the first `running` members have everything in their segment files.
fn write(cluster: &Cluster, written: &mut [Vec<Bytes>; 3], counts: [usize; 3], running: usize) {
    let mut client = connect(cluster, 0);
    for (((topic, _), values), count) in TOPICS.into_iter().zip(&mut *written).zip(counts) {
        for _ in 0..count {
            let mut value = format!("{topic} {} {running}", values.len()).into_bytes();
            value.resize(VALUE_BYTES, b'.');
            assert_eq!(client.produce(&produce(topic, batch(value.clone()))), Ok(values.len() as i64));
            values.push(value.into());
        }
    }
    let bytes = written.iter().flatten().count() * batch(vec![0; VALUE_BYTES]).len();
    until("they are flushed", || (0..running).all(|at| segment_bytes(cluster, at) >= bytes).then_some(()));
}

fn only_missing_records_are_sent(protocol: &'static str) {
    let flags = ["--consensus-log-retention-size=0", protocol];
    let (mut cluster, mut written) =
        (Cluster::start_with_data_groups(Server::Triune { disk: "lossy" }, 1, &flags), Default::default());
    for (topic, group) in TOPICS {
        create(&cluster, topic, group);
    }
    write(&cluster, &mut written, [20, 20, 1], 3);
    // A second flush shows that the first has been committed and has compacted its part of the log.
    write(&cluster, &mut written, [1, 1, 0], 3);
    cluster.kill(2);
    let old_files = segments(&cluster, 2);
    until("the topic is deleted", || {
        delete(&mut connect(&cluster, 0), "recreated");
        command(&cluster, "consume recreated", "").err()
    });
    written[2].clear();
    let (recreated, its_group) = TOPICS[2];
    create(&cluster, recreated, its_group);
    (0..2).for_each(|_| write(&cluster, &mut written, [2, 2, 1], 2));

    let check_records = |cluster: &Cluster| {
        crate::runtime().block_on(async { crate::serving(&crate::channel(&cluster.endpoints()[2])).await });
        for ((topic, _), values) in TOPICS.into_iter().zip(&written) {
            assert!(read(&mut connect(cluster, 2), topic, values.len()) == *values, "{topic}");
        }
    };
    cluster.launch(2);
    until("both groups got a snapshot", || {
        (cluster.log_text(2).matches("stored a snapshot").count() >= 2).then_some(())
    });
    check_records(&cluster);
    let (endpoint, series) = (&cluster.endpoints()[2], "etcd_network_peer_received_bytes_total");
    let received = crate::runtime().block_on(crate::monitoring::metric(endpoint, series)).unwrap() as usize;
    // It certainly has 40 records, and is missing 10 to 12. Some of these may come from the log as well.
    assert!(received < 24 * VALUE_BYTES, "{received} bytes were received");
    assert_eq!(old_files.iter().filter(|file| file.exists()).count(), 2, "only the deleted topic's file is gone");

    cluster.kill(2);
    cluster.launch(2);
    check_records(&cluster);
    assert!(!cluster.log_text(2).contains("corrupt"));
    cluster.check_running();
}

#[test]
fn a_member_that_was_down_receives_only_the_records_that_it_lacks() {
    only_missing_records_are_sent("--protocol=raft");
}

#[test]
fn a_member_is_not_ready_until_every_group_has_caught_up() {
    let flags = ["--consensus-log-retention-size=0"];
    let (mut cluster, mut written) =
        (Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &flags), Default::default());
    for (topic, group) in TOPICS {
        create(&cluster, topic, group);
    }
    // At the lowest rate, the 30 MB of group 2000 take half a minute. Group 0 is not throttled.
    cluster.command_succeeds("group throttle 1MiB");
    write(&cluster, &mut written, [0, 1, 0], 3);
    cluster.kill(2);
    until("group 2000 has a leader", || command(&cluster, "consume second", "").ok());
    (0..3).for_each(|_| write(&cluster, &mut written, [0, 100, 0], 2));
    cluster.launch(2);
    let (runtime, endpoint) = (crate::runtime(), cluster.endpoints().remove(2));
    let readiness = || runtime.block_on(crate::monitoring::page(&endpoint, "/readyz"));
    until("its snapshot has begun", || cluster.log_text(2).contains("receiving a snapshot group=2000").then_some(()));
    until("only group 2000 is behind", || readiness().1.contains("catching up in group 2000").then_some(()));
    until("its log shows the progress", || cluster.log_text(2).contains(" snapshot_offset=").then_some(()));
    until("it names another member as the leader", || {
        let metadata = connect(&cluster, 2).metadata("second", false);
        let leader = metadata.brokers.iter().find(|it| it.node_id == metadata.topics[0].partitions[0].leader_id)?;
        (!cluster.kafka_addrs()[2].ends_with(&format!(":{}", leader.port))).then_some(())
    });

    // It is connected, and in sync only where it has caught up.
    let client = &mut connect(&cluster, 0);
    until("it is in sync in group 0", || (counts(client, "first") == [3, 3, 0]).then_some(()));
    until("it is behind in group 2000", || (counts(client, "second") == [3, 2, 0]).then_some(()));

    cluster.kill_all();
    (0..3).for_each(|member| cluster.launch(member));
    cluster.command_succeeds("group throttle 64MiB");
    until("it is ready", || {
        std::net::TcpStream::connect(&endpoint).ok()?;
        (readiness().0 == 200).then_some(())
    });
    let records = connect(&cluster, 2).fetch("second", 300, 0);
    assert_eq!(records.unwrap().last(), written[1].last());
}

#[test]
fn the_same_holds_with_paxos() {
    only_missing_records_are_sent("--protocol=paxos");
}

#[test]
fn the_same_holds_with_zab() {
    only_missing_records_are_sent("--protocol=zab");
}
