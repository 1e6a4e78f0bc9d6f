//! Failures of other queues, replayed against three processes whose disks lose unsynced bytes in a crash.
//! `consensus/docs/injected-bugs.md` names the source of each.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use triune_mq::wire::*;
use triune_mq::{Batch, Sequence};

use super::client::{Client, batch, frame, produce, record};
use super::storage::{delete, read, segment_bytes, segments};
use super::transactions::{Producer, read_committed};
use super::{connect, start_with};
use crate::harness::{Cluster, Server, until};

const LOSSY: Server = Server::Triune { disk: "lossy" };

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn a_crash_during_a_snapshot_loses_no_topic_and_revives_none() {
    let (mut cluster, _) = start_with(LOSSY, &["--consensus-log-retention-size", "0"]);
    let (value, mut topics) = (Bytes::from(vec![7; 500_000]), vec!["t".to_owned()]);
    for round in 0..2 {
        cluster.kill(2);
        let (old_files, mut client) = (segments(&cluster, 2), connect(&cluster, 0));
        let deleted = topics.remove(0);
        until("the topic is deleted", || {
            delete(&mut client, &deleted);
            (!topic_names(&mut client).contains(&deleted)).then_some(())
        });
        // The second flush shows that the first has compacted its part of the log.
        for topic in ["a", "b"].map(|name| format!("{round}{name}")) {
            client.create(&topic);
            assert_eq!(client.produce(&produce(&topic, batch(value.clone()))), Ok(0));
            topics.push(topic);
            let bytes = topics.len() * batch(value.clone()).len();
            until("it is flushed", || (0..2).all(|at| segment_bytes(&cluster, at) == bytes).then_some(()));
        }
        cluster.launch(2);
        // The import writes new files before it replaces the state file.
        let has_new_file = || segments(&cluster, 2).iter().any(|file| !old_files.contains(file));
        until("the import has begun", || has_new_file().then_some(()));
        restart_all(&mut cluster);
        for member in 0..3 {
            let mut client = connect(&cluster, member);
            topics.iter().for_each(|topic| assert!(read(&mut client, topic, 1) == [value.clone()]));
            assert_eq!(topic_names(&mut client), topics, "member {member}");
        }
    }
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn a_record_that_only_the_leader_has_logged_is_never_served() {
    let (mut cluster, leader) = start_with(LOSSY, &[]);
    let followers = [1, 2].map(|step| (leader + step) % 3);
    let (mut writer, mut reader) = (connect(&cluster, leader), connect(&cluster, leader));
    reader.create("t");
    followers.into_iter().for_each(|member| cluster.kill(member));
    writer.send(&produce("t", batch("uncommitted")));
    assert_eq!(reader.fetch("t", 0, 500), Ok(vec![]));

    cluster.kill(leader);
    followers.into_iter().for_each(|member| cluster.launch(member));
    let mut writer = connect(&cluster, followers[0]);
    writer.create("t");
    assert_eq!(writer.produce(&produce("t", batch("committed"))), Ok(0));
    cluster.launch(leader);
    assert_eq!(read(&mut connect(&cluster, leader), "t", 1), ["committed"]);
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn a_transaction_survives_a_crash_of_all_members_after_each_request() {
    let (mut cluster, _) = start_with(LOSSY, &[]);
    let mut producer = Producer::new(&cluster.kafka_addrs()[0], "p", 600_000);
    let requests: [fn(&mut Producer); 3] = [
        |producer| assert_eq!(producer.send("kept"), Ok(0)),
        |producer| assert_eq!(producer.commit_offset(-1, ""), ErrorCode::NONE),
        |producer| assert_eq!(producer.end(true), Ok(1)),
    ];
    for request in requests {
        restart_all(&mut cluster);
        producer.client = connect(&cluster, 0);
        producer.client.create("t");
        request(&mut producer);
    }
    restart_all(&mut cluster);
    let mut client = connect(&cluster, 1);
    let fetched = until("it is stable", || Some(read_committed(&mut client)).filter(|it| it.last_stable_offset == 2));
    assert_eq!(fetched.aborted_transactions.unwrap_or_default(), []);
    assert_eq!((read(&mut client, "t", 1)[0].as_ref(), committed_offset(&mut client)), (&b"kept"[..], Some(1)));
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn five_batches_that_are_resent_after_the_leaders_death_are_stored_once() {
    let (mut cluster, leader) = start_with(LOSSY, &[]);
    let (mut first, mut second) = (connect(&cluster, leader), connect(&cluster, (leader + 1) % 3));
    let InitProducerIdResponse { producer_id, producer_epoch: epoch, .. } =
        first.call(&InitProducerIdRequest::default());
    let request = |first: i32| {
        let sequence = Sequence { producer_id, epoch, first };
        produce("t", Batch::build(&[record(first.to_string())], Some(sequence)).bytes().clone())
    };
    (0..5).for_each(|sequence| first.send(&request(sequence)));
    read(&mut second, "t", 5);
    cluster.kill(leader);
    (0..6).for_each(|sequence| assert_eq!(second.produce(&request(sequence)), Ok(sequence.into())));
    assert_eq!(read(&mut second, "t", 6), ["0", "1", "2", "3", "4", "5"]);
}

#[test]
fn a_processor_that_has_missed_a_rebalance_cannot_commit_its_offsets() {
    let (cluster, leader) = start_with(LOSSY, &[]);
    let (mut paused, mut successor) = (connect(&cluster, leader), connect(&cluster, leader));
    let (join, successor_join) = (paused.new_member(600_000), successor.new_member(600_000));
    let old = paused.call(&join);
    let mut producer = Producer::new(&cluster.kafka_addrs()[leader], "p", 600_000);
    assert_eq!(producer.send("output"), Ok(0));

    successor.send(&successor_join);
    until("a rebalance begins", || (paused.heartbeat(&old) == ErrorCode::REBALANCE_IN_PROGRESS).then_some(()));
    assert_eq!(paused.call(&join).generation_id, old.generation_id + 1);
    assert_eq!(producer.commit_offset(old.generation_id, &old.member_id), ErrorCode::ILLEGAL_GENERATION);
    assert_eq!(producer.end(true), Ok(1));
    assert_eq!(committed_offset(&mut paused), None);
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn the_last_member_standing_does_not_spread_the_loss_of_its_log() {
    let (mut cluster, leader) = start_with(LOSSY, &[]);
    let followers = [1, 2].map(|step| (leader + step) % 3);
    // Rolling back to an intact copy loses records without leaving a trace of them.
    let copy = cluster.dir().join("copy");
    cluster.pause(leader);
    assert!(Command::new("cp").arg("-a").arg(cluster.data(leader)).arg(&copy).status().unwrap().success());
    cluster.resume(leader);
    assert_eq!(connect(&cluster, leader).produce(&produce("t", batch("kept"))), Ok(0));
    followers.into_iter().for_each(|member| _ = read(&mut connect(&cluster, member), "t", 1));
    followers.into_iter().chain([leader]).for_each(|member| cluster.kill(member));
    fs::remove_dir_all(cluster.data(leader)).unwrap();
    fs::rename(copy, cluster.data(leader)).unwrap();

    for member in [leader, followers[0]] {
        cluster.launch(member);
        connect(&cluster, member);
    }
    for member in [leader, followers[0]] {
        assert_eq!(read(&mut connect(&cluster, member), "t", 1), ["kept"]);
    }
}

#[test]
fn pipelined_records_reach_only_their_own_topic() {
    let (cluster, leader) = start_with(LOSSY, &[]);
    let (mut client, topics) = (connect(&cluster, (leader + 1) % 3), ["a", "b", "c"]);
    topics.into_iter().for_each(|topic| client.create(topic));
    // The sizes make batches share a read buffer, cross its end and exceed it.
    let value = |topic: &str, number: usize| Bytes::from(format!("{topic}{number}").repeat(1 << (number % 17)));
    let request = |number| {
        let topic_data = topics.iter().flat_map(|topic| produce(topic, batch(value(topic, number))).topic_data);
        frame(0, &ProduceRequest { topic_data: topic_data.collect(), ..produce("", Bytes::new()) })
    };
    client.0.write_all(&(0..34).map(request).collect::<Vec<_>>().concat()).unwrap();
    for (member, topic) in (0..3).flat_map(|member| topics.map(|topic| (member, topic))) {
        let values = read(&mut connect(&cluster, member), topic, 34);
        assert!(values.into_iter().eq((0..34).map(|number| value(topic, number))), "{topic} on member {member}");
    }
}

#[test]
#[ignore = "waits for elections; the gate runs it"]
fn a_member_with_an_empty_file_or_directory_gets_its_records_back() {
    let (mut cluster, leader) = start_with(LOSSY, &[]);
    let victim = (leader + 1) % 3;
    assert_eq!(connect(&cluster, leader).produce(&produce("t", batch("kept"))), Ok(0));
    for emptied in ["wal", "mq", "groups", ""] {
        until("the record is flushed", || (segment_bytes(&cluster, victim) > 0).then_some(()));
        cluster.kill(victim);
        let dir = cluster.data(victim).join(emptied);
        match emptied {
            "" => fs::remove_dir_all(dir).unwrap(),
            _ => files_below(&dir).into_iter().for_each(|file| fs::write(file, "").unwrap()),
        }
        cluster.launch(victim);
        crate::runtime().block_on(async { crate::serving(&crate::channel(&cluster.endpoints()[victim])).await });
        assert_eq!(read(&mut connect(&cluster, victim), "t", 1), ["kept"], "{emptied:?}");
    }
    cluster.check_running();
}

fn restart_all(cluster: &mut Cluster) {
    cluster.kill_all();
    (0..3).for_each(|member| cluster.launch(member));
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.into()] };
    entries.flat_map(|entry| files_below(&entry.unwrap().path())).collect()
}

fn topic_names(client: &mut Client) -> Vec<String> {
    client
        .call(&MetadataRequest::default())
        .topics
        .into_iter()
        .filter(|topic| !topic.is_internal)
        .filter_map(|topic| topic.name)
        .collect()
}

fn committed_offset(client: &mut Client) -> Option<i64> {
    let response = client.call(&OffsetFetchRequest { group_id: "g".into(), ..Default::default() });
    assert_eq!(response.error_code, ErrorCode::NONE);
    Some(response.topics.first()?.partitions[0].committed_offset)
}
