//! Bit rot in the files of real processes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;

use super::client::{batch, produce};
use super::storage::{read, segment_bytes, segments};
use super::{command, connect};
use crate::harness::{Cluster, Server, triune, until};

/// Returns a cluster whose members have these values of topic `t` in their segment files. The topic is in
/// group 0 or in the data group 2000.
fn start(group: u32, flags: &[&'static str]) -> (Cluster, Vec<Bytes>) {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, flags);
    if group != 0 {
        cluster.add_data_groups(1);
    }
    let create = format!("topic create t --set triune.group={group}");
    command(&cluster, &create, "").unwrap();
    let values: Vec<Bytes> = (0..12).map(|n| format!("value {n:02} {}", "x".repeat(30_000)).into()).collect();
    let mut client = connect(&cluster, 0);
    for (offset, value) in (0..).zip(&values) {
        assert_eq!(client.produce(&produce("t", batch(value.clone()))), Ok(offset));
    }
    let bytes = values.len() * batch(values[0].clone()).len();
    until("all have flushed", || (0..3).all(|member| segment_bytes(&cluster, member) == bytes).then_some(()));
    // Bytes in a segment file count only after the commit that follows them. A later flush shows that it has completed.
    command(&cluster, &format!("topic create later --set triune.group={group}"), "").unwrap();
    command(&cluster, "produce later", "x").unwrap();
    until("all flush again", || (0..3).all(|member| segment_bytes(&cluster, member) > bytes).then_some(()));
    (cluster, values)
}

/// Flips a bit `distance` bytes after each occurrence of `text`, and returns how many there are.
pub(super) fn flip(path: &Path, text: &[u8], distance: usize) -> usize {
    let (bytes, file) = (fs::read(path).unwrap(), File::options().write(true).open(path).unwrap());
    let places = (0..bytes.len()).filter(|at| bytes[*at] == text[0] && bytes[*at..].starts_with(text));
    places.map(|at| file.write_all_at(&[bytes[at + distance] ^ 1], (at + distance) as u64).unwrap()).count()
}

pub(super) fn flip_record(cluster: &Cluster, member: usize, value: &str, distance: usize) {
    assert!(segments(cluster, member).iter().map(|path| flip(path, value.as_bytes(), distance)).sum::<usize>() > 0);
}

fn await_metric(cluster: &Cluster, member: usize, series: &str, value: f64) {
    let (runtime, endpoint) = (crate::runtime(), &cluster.endpoints()[member]);
    until(&format!("{series} is {value} on member {member}"), || {
        (runtime.block_on(crate::monitoring::metric(endpoint, series)) == Some(value)).then_some(())
    });
}

pub(super) fn restart_and_read(cluster: &mut Cluster, member: usize, values: &[Bytes]) {
    cluster.launch(member);
    crate::runtime().block_on(async { crate::serving(&crate::channel(&cluster.endpoints()[member])).await });
    assert!(read(&mut connect(cluster, member), "t", values.len()) == values, "member {member}");
}

#[test]
fn the_scrub_repairs_one_batch_that_is_corrupt_on_all_members() {
    let (mut cluster, values) = start(2000, &[]);
    cluster.kill_all();
    (0..3).for_each(|member| flip_record(&cluster, member, "value 05", 100 + member));
    (0..3).for_each(|member| cluster.launch(member));
    for member in 0..3 {
        await_metric(&cluster, member, "triune_mq_chunks_repaired_total", 1.0);
        await_metric(&cluster, member, "triune_mq_corrupt_chunks", 0.0);
        cluster.await_log(member, "found corrupt records");
        cluster.await_log(member, r#"topic="t" partition=0 end_offset="#);
        assert!(read(&mut connect(&cluster, member), "t", values.len()) == values, "member {member}");
    }
}

#[test]
fn the_console_consumer_continues_at_another_member() {
    let (mut cluster, values) = start(0, &["--storage-scrub-interval=0"]);
    cluster.kill(2);
    flip_record(&cluster, 2, "value 01", 100);
    cluster.launch(2);
    connect(&cluster, 2);
    let printed = triune(&[&"consume", &"t", &"--brokers", &cluster.kafka_addrs()[2]]).unwrap();
    assert!(printed.lines().eq(values.iter().map(|value| str::from_utf8(value).unwrap())));
    await_metric(&cluster, 2, "triune_mq_chunks_found_corrupt_total", 1.0);
}

#[test]
fn consumers_backups_and_snapshots_get_past_corruption_that_they_find() {
    let (mut cluster, values) = start(0, &["--storage-scrub-interval=0", "--consensus-log-retention-size=0"]);
    cluster.kill(2);
    flip_record(&cluster, 2, "value 01", 100);
    restart_and_read(&mut cluster, 2, &values);

    flip_record(&cluster, 0, "value 06", 100);
    let (file, endpoint) = (cluster.dir().join("backup"), &cluster.endpoints()[0]);
    until("a backup succeeds", || triune(&[&"backup", &file, &"--endpoints", endpoint]).ok());
    await_metric(&cluster, 0, "triune_mq_chunks_repaired_total", 1.0);

    // Member 2 finds its state file corrupt, and needs a snapshot from a leader whose records are corrupt too.
    cluster.kill(2);
    assert!(flip(&cluster.data(2).join("groups/0/state"), b"t21", 2) > 0, "the name of the records' table");
    (0..2).for_each(|member| flip_record(&cluster, member, "value 11", 100 + member));
    restart_and_read(&mut cluster, 2, &values);
    assert!(cluster.log_text(2).contains("moved a corrupt state file aside"));
    let repairs = (0..2).map(|member| cluster.log_text(member).matches("repaired corrupt records").count());
    assert!(repairs.sum::<usize>() >= 2);
    cluster.check_running();
}
