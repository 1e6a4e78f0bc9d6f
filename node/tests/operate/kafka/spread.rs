//! The queue over two data groups. It also repeats the scenarios of `cleanup.rs` and `transactions.rs` outside group 0.

use triune_mq::testing::wire::*;
use triune_mq::wire::*;

use super::client::{Client, batch, fetch, produce};
use super::storage::segment_bytes;
use super::{cleanup, command, connect, transactions};
use crate::harness::{Cluster, Group, Server, triune, until};

#[test]
fn the_queue_works_over_two_data_groups() {
    let flags = ["--mq-cleanup-interval=50ms", "--mq-quota=1MiB", "--consensus-log-retention-size=64KiB"];
    let cluster = &mut Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 2, &flags);
    connect(cluster, 0).create("wide");
    command(cluster, "topic alter wide --partitions 4", "").unwrap();
    connect(cluster, 0).create("t");
    cleanup::trim_compact_and_monitor(cluster);
    one_fetch_waits_for_all_groups_and_keeps_its_limit(cluster);

    command(cluster, "topic delete t", "").unwrap();
    assert!(command(cluster, "topic create t --set triune.group=2002", "").unwrap_err().contains("data group"));
    let (victim, group) =
        until("the coordinator leaves a data group to others", || coordinator_and_other_group(cluster));
    command(cluster, &format!("topic create t --set triune.group={group}"), "").unwrap();
    transactions::commit_abort_fence_and_time_out(cluster, victim);

    // The member that was killed needs a snapshot of the topic's group.
    let mut client = connect(cluster, (victim + 1) % 3);
    (6..206).for_each(|offset| assert_eq!(client.produce(&produce("t", batch(vec![7; 1000]))), Ok(offset)));
    cluster.launch(victim);
    until("all have the records in files", || (0..3).all(|at| segment_bytes(cluster, at) > 200_000).then_some(()));
    assert_eq!(transactions::Producer::new(&cluster.kafka_addrs()[victim], "p", 600_000).send("open"), Ok(206));
    cluster.kill_all();
    triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &cluster.data(victim)]).unwrap();
    cluster.start_by(victim, &[]);
    cluster.launch(victim);
    let mut client = connect(cluster, victim);
    client.create("later");
    until("the open transaction is aborted", || {
        let fetched = client.call(&fetch("t", 206, 0)).responses[0].partitions.remove(0);
        // The survivor may have applied the record before it reached its own disk.
        (fetched.last_stable_offset >= fetched.high_watermark.max(206)).then_some(())
    });
    assert!(client.fetch("t", 6, 0).unwrap().len() > 150);
}

/// Returns the member that coordinates the id `p`, and a data group that another member leads.
fn coordinator_and_other_group(cluster: &Cluster) -> Option<(usize, u32)> {
    let request = FindCoordinatorRequest { key_type: 1, coordinator_keys: vec!["p".into()], ..Default::default() };
    let found = connect(cluster, 0).call(&request).coordinators.remove(0);
    let member = cluster.kafka_addrs().iter().position(|addr| *addr == format!("{}:{}", found.host, found.port))?;
    let is_led_by_another = |group: &Group| group.leader.as_ref().is_some_and(|name| *name != format!("m{member}"));
    Some((member, cluster.groups(0)?.into_iter().skip(1).find(is_led_by_another)?.id))
}

fn one_fetch_waits_for_all_groups_and_keeps_its_limit(cluster: &Cluster) {
    let (mut client, mut request) = (connect(cluster, 0), fetch("wide", 0, 300_000));
    let wanted = request.topics[0].partitions[0].clone();
    request.topics[0].partitions = [3, 1, 2, 0].map(|partition| FetchPartition { partition, ..wanted.clone() }).into();
    let with_records = |client: &mut Client| {
        let partitions = client.receive::<FetchRequest>().1.responses.remove(0).partitions.into_iter();
        partitions.filter(|it| !it.records.0.is_empty()).map(|it| it.partition_index).collect::<Vec<_>>()
    };
    client.metadata("wide", false);
    client.send(&request);
    command(cluster, "produce wide --partition 2", "x").unwrap();
    assert_eq!(with_records(&mut client), [2]);

    let mut both = produce("wide", batch("y"));
    both.topic_data[0].partition_data =
        [2, 9, 1].map(|index| PartitionProduceData { index, records: batch("y") }).into();
    assert!(client.call(&both).responses[0].partition_responses.iter().map(|it| it.base_offset).eq([1, -1, 0]));
    for (max_bytes, expected) in [(1, vec![1]), (1000, vec![1, 2])] {
        client.send(&FetchRequest { max_bytes, ..request.clone() });
        assert_eq!(with_records(&mut client), expected);
    }
}
