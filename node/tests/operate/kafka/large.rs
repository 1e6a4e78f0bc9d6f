//! The maximum batch size, on every code path that handles records.

use bytes::Bytes;
use triune_mq::wire::*;
use triune_mq::{BATCH_BYTES_MAX, Batch, DELIVER_AT_HEADER, RawRecord};

use super::bit_rot::{flip_record, restart_and_read};
use super::client::{Client, batch, fetch, produce, record, values};
use super::storage::segment_bytes;
use super::{command, connect};
use crate::harness::{Cluster, Server, until};

/// Returns a batch of the largest size that ends with `last`, and the value that this record gets.
fn largest(before: &[RawRecord], last: &RawRecord) -> (Bytes, Bytes) {
    let of_size = |bytes: usize| {
        let value = Bytes::from([b"largest", &vec![b'x'; bytes][..]].concat());
        let records = [before, &[RawRecord { value: Some(value.clone()), ..last.clone() }]].concat();
        (Batch::build(&records, None).bytes().clone(), value)
    };
    of_size(BATCH_BYTES_MAX - (of_size(3 << 20).0.len() - (3 << 20)))
}

fn await_values(client: &mut Client, topic: &str, wanted: &[Bytes]) {
    until("the records arrive", || client.fetch(topic, 0, 100).ok().filter(|found| found == wanted));
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn a_batch_of_32_mib_is_stored_repaired_compacted_and_delayed() {
    let flags = ["--mq-cleanup-interval=200ms", "--limit-override=node.response_bytes_max=56MiB"];
    let mut cluster = Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &flags);
    let mut client = connect(&cluster, 0);
    client.create("small");
    let create = |arguments| {
        let limits = "--set max.message.bytes=33554432 --set retention.ms=-1";
        command(&cluster, &format!("topic create {arguments} {limits}"), "").unwrap()
    };
    create("t --set triune.group=2000");
    create("table --set cleanup.policy=compact --set max.compaction.lag.ms=1");
    create("due --set triune.group=0");
    create("later --set triune.group=2000 --set triune.delay.target=due");

    let (whole, value) = largest(&[], &record(""));
    assert_eq!(whole.len(), BATCH_BYTES_MAX);
    let too_large = Err(ErrorCode::MESSAGE_TOO_LARGE);
    assert_eq!(client.produce(&produce("small", whole.clone())), too_large);
    assert_eq!(client.produce(&produce("missing", whole.clone())), Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
    assert_eq!(client.produce(&produce("t", batch([&value[..], b"x"].concat()))), too_large);
    assert_eq!(client.produce(&produce("t", whole)), Ok(0));
    only_one_unread_response_fits_the_budget(&cluster, &value);
    a_busy_partition_in_another_group_does_not_starve_it(&mut client, &cluster);

    // Bytes in a segment file count only after the commit that follows them. A later flush shows that it has completed.
    let await_flush = |bytes| until("it is flushed", || (segment_bytes(&cluster, 2) >= bytes).then_some(()));
    await_flush(BATCH_BYTES_MAX + batch("x").len());
    client.produce(&produce("t", batch("x"))).unwrap();
    await_flush(BATCH_BYTES_MAX + 2 * batch("x").len());
    cluster.kill(2);
    flip_record(&cluster, 2, "largest", 100);
    restart_and_read(&mut cluster, 2, &[value, "x".into()]);

    let keyed = RawRecord { key: Some("k".into()), ..record("old") };
    let (table, value) = largest(std::slice::from_ref(&keyed), &keyed);
    assert_eq!(client.produce(&produce("table", table)), Ok(0));
    await_values(&mut client, "table", &[value]);

    let (delayed, value) =
        largest(&[], &RawRecord { headers: vec![(DELIVER_AT_HEADER.into(), Some("1".into()))], ..keyed });
    assert_eq!(client.produce(&produce("later", delayed)), Ok(0));
    await_values(&mut client, "due", &[value]);
}

fn only_one_unread_response_fits_the_budget(cluster: &Cluster, value: &Bytes) {
    let (mut slow, mut other) = (connect(cluster, 0), connect(cluster, 0));
    slow.send(&fetch("t", 0, 0));
    slow.0.peek(&mut [0]).unwrap();
    assert_eq!(other.fetch("t", 0, 0).map(|found| found.len()), Ok(0));
    assert!(values(slow.receive::<FetchRequest>().1).unwrap() == [value]);
    await_values(&mut other, "t", std::slice::from_ref(value));
}

fn a_busy_partition_in_another_group_does_not_starve_it(client: &mut Client, cluster: &Cluster) {
    command(cluster, "topic create busy --set triune.group=0", "").unwrap();
    client.produce(&produce("busy", batch("x"))).unwrap();
    let topics = ["due", "t", "busy"].into_iter().flat_map(|topic| fetch(topic, 0, 0).topics).collect();
    let request = FetchRequest { topics, ..Default::default() };
    until("only the first partition with records is served", || {
        let served = client.call(&request).responses.into_iter().map(|it| !it.partitions[0].records.0.is_empty());
        served.eq([false, true, false]).then_some(())
    });
}
