//! Large batches stay in the log's files: what a member writes, and what deleting a topic frees.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use bytes::Bytes;

use super::client::{batch, produce};
use super::storage::{delete, segments};
use super::{connect, start_with};
use crate::harness::{Cluster, Server, until};

const VALUE_BYTES: usize = 500_000;
const TOPICS: [&str; 2] = ["t", "other"];

fn value(topic: &str, offset: usize) -> Bytes {
    let mut value = format!("{topic} {offset}").into_bytes();
    value.resize(VALUE_BYTES, offset as u8);
    value.into()
}

/// Returns the space of the files that have several names, and of the others. Each file counts once.
fn shared_and_own_bytes(cluster: &Cluster, member: usize) -> (usize, usize) {
    let files = segments(cluster, member).into_iter().flat_map(fs::metadata);
    let files: BTreeMap<_, _> =
        files.map(|file| (file.ino(), (file.nlink() > 1, file.blocks() as usize * 512))).collect();
    let sum = |is_shared| files.values().filter(|file| file.0 == is_shared).map(|file| file.1).sum();
    (sum(true), sum(false))
}

#[test]
#[ignore = "writes gigabytes; .ci/long has it"]
fn large_batches_are_written_once_survive_a_power_loss_and_are_freed_with_their_topic() {
    let (mut cluster, leader) = start_with(Server::Triune { disk: "lossy" }, &["--consensus-snapshot-entries=1"]);
    let (mut client, mut count) = (connect(&cluster, leader), 0);
    client.create("other");
    // The log lends its files only after it has seen a few hundred megabytes of large batches.
    while (0..3).any(|member| shared_and_own_bytes(&cluster, member).0 < 200 << 20) {
        assert!(count < 2_000, "the records are still copied");
        for _ in 0..10 {
            for topic in TOPICS {
                assert_eq!(client.produce(&produce(topic, batch(value(topic, count)))), Ok(count as i64));
            }
            count += 1;
        }
    }
    cluster.kill_all();
    (0..3).for_each(|member| cluster.launch(member));
    until("the topic is deleted", || {
        delete(&mut connect(&cluster, 0), "other");
        connect(&cluster, 0).metadata("other", false).topics[0].partitions.is_empty().then_some(())
    });
    // The log gives up its last file when that is full.
    let mut client = connect(&cluster, 0);
    let filler = batch(vec![0; 50_000]);
    client.create("filler");
    (0..1_500).for_each(|_| _ = until("it is produced", || client.produce(&produce("filler", filler.clone())).ok()));
    delete(&mut client, "filler");
    until("90 % of the deleted topic's space is free", || {
        let bytes = |member| shared_and_own_bytes(&cluster, member);
        // The rest of the last file was never used for records.
        let bytes_max = count * VALUE_BYTES / 10 * 11 + (64 << 20);
        (0..3).map(bytes).all(|(shared, own)| shared == 0 && own < bytes_max).then_some(())
    });
    let mut client = connect(&cluster, 1);
    let mut offset = 0;
    while offset < count {
        for found in until("the records are read", || client.fetch("t", offset as i64, 100).ok()) {
            assert!(found == value("t", offset), "offset {offset}");
            offset += 1;
        }
    }
    assert!((0..3).all(|member| !cluster.log_text(member).contains("checksum")));
}
