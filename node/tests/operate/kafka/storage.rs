//! The queue's segment files in real processes: snapshots, defragmentation, power loss, a lost file and a full disk.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use triune_kv::pb::etcdserverpb::DefragmentRequest;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_mq::wire::DeleteTopicsRequest;

use super::client::{Client, batch, produce};
use super::connect;
use crate::harness::{Cluster, Server, until};

pub(super) fn segments(cluster: &Cluster, member: usize) -> Vec<PathBuf> {
    let list = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    list(cluster.data(member).join("mq"))
        .into_iter()
        .flat_map(|path| if path.is_dir() { list(path) } else { vec![path] })
        .collect()
}

pub(super) fn segment_bytes(cluster: &Cluster, member: usize) -> usize {
    segments(cluster, member).iter().flat_map(fs::metadata).map(|file| file.len() as usize).sum()
}

pub(super) fn read(client: &mut Client, topic: &str, count: usize) -> Vec<Bytes> {
    let (mut values, mut offset) = (Vec::new(), 0);
    until("all records are read", || {
        let (more, next) = super::client::page(client.call(&super::client::fetch(topic, offset, 100))).ok()?;
        values.extend(more);
        offset = next.unwrap_or(offset);
        (values.len() >= count).then_some(())
    });
    values
}

pub(super) fn delete(client: &mut Client, topic: &str) {
    client.call(&DeleteTopicsRequest { topics: Vec::new(), topic_names: vec![topic.into()], timeout_ms: 0 });
}

#[test]
fn records_survive_a_snapshot_a_defragmentation_a_power_loss_and_a_lost_file() {
    let mut cluster = Cluster::start_with(Server::Triune { disk: "lossy" }, &["--consensus-log-retention-size", "0"]);
    let mut client = connect(&cluster, 0);
    let mut written: Vec<Bytes> = Vec::new();
    // Appends ten records and waits until these members have them in their segment files.
    let mut write = |cluster: &Cluster, members: &[usize]| {
        client.create("t");
        for _ in 0..10 {
            let value = Bytes::from(vec![written.len() as u8; 20_000]);
            assert_eq!(client.produce(&produce("t", batch(value.clone()))), Ok(written.len() as i64));
            written.push(value);
        }
        let bytes = written.len() * batch(written[0].clone()).len();
        // A member that replays its log while a snapshot arrives stores some records twice, and uses only one copy.
        until("they are flushed", || members.iter().all(|at| segment_bytes(cluster, *at) >= bytes).then_some(()));
    };
    connect(&cluster, 2).create("t");
    write(&cluster, &[2]);
    write(&cluster, &[2]);
    cluster.kill(2);
    // The second flush shows that the first has completed and compacted its part of the log.
    write(&cluster, &[0, 1]);
    write(&cluster, &[0, 1]);
    cluster.launch(2);
    until("a snapshot arrives", || cluster.log_text(2).contains("stored a snapshot").then_some(()));
    crate::runtime().block_on(async {
        let channel = crate::channel(&cluster.endpoints()[2]);
        crate::serving(&channel).await;
        MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await.unwrap();
    });
    write(&cluster, &[0, 1, 2]);

    cluster.kill_all();
    segments(&cluster, 0).iter().for_each(|file| fs::remove_file(file).unwrap());
    (0..3).for_each(|member| cluster.launch(member));
    // When member 0 finds its files missing, it closes all connections and restarts.
    crate::runtime().block_on(async { crate::serving(&crate::channel(&cluster.endpoints()[0])).await });
    for member in [2, 1, 0] {
        assert!(read(&mut connect(&cluster, member), "t", written.len()) == written, "member {member}");
    }
    delete(&mut connect(&cluster, 1), "t");
    until("the files are removed", || (0..3).all(|member| segments(&cluster, member).is_empty()).then_some(()));
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_full_disk_loses_nothing_and_recovers_by_deleting_another_topic() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    let _disks = crate::disks::SmallDisks::mount(&cluster);
    cluster.flag("--mq-disk-free-min=0");
    (0..3).for_each(|member| cluster.launch(member));
    let (mut client, value) = (connect(&cluster, 0), Bytes::from(vec![7; 256 << 10]));
    ["old", "new"].into_iter().for_each(|topic| client.create(topic));
    let request = |topic| produce(topic, batch(value.clone()));
    (0..64).for_each(|offset| assert_eq!(client.produce(&request("old")), Ok(offset)));
    let written = (0..256).position(|_| client.produce(&request("new")).is_err()).expect("the disk fills");

    until("producing works again", || {
        delete(&mut client, "old");
        client.produce(&request("new")).ok()
    });
    for member in 0..3 {
        assert!(read(&mut connect(&cluster, member), "new", written + 1).iter().all(|read| *read == value));
        until("one topic's file remains", || (segments(&cluster, member).len() == 1).then_some(()));
    }
    cluster.check_running();
    cluster.kill_all();
}

/// Three members on small disks, with the topic `t`.
fn start_on_small_disks() -> (Cluster, crate::disks::SmallDisks) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    let disks = crate::disks::SmallDisks::mount(&cluster);
    cluster.flag("--storage-segment-size=1MiB");
    (0..3).for_each(|member| cluster.launch(member));
    connect(&cluster, 0).create("t");
    (cluster, disks)
}

fn put(cluster: &Cluster, member: usize) -> Result<i64, tonic::Code> {
    let put = async { crate::put(&crate::channel(&cluster.endpoints()[member]), "k", b"v").await };
    crate::runtime().block_on(put).map_err(|status| status.code())
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_producer_leaves_space_on_the_disk_for_the_other_stores() {
    let (cluster, _disks) = start_on_small_disks();
    let (mut client, request) = (connect(&cluster, 0), produce("t", batch(vec![7; 32 << 10])));
    let error = Err(triune_mq::wire::ErrorCode::KAFKA_STORAGE_ERROR);
    until("the queue stops, and the key-value store continues", || {
        ((0..16).any(|_| client.produce(&request) == error) && put(&cluster, 0).is_ok()).then_some(())
    });
    assert!((0..3).all(|member| !cluster.log_text(member).contains("disk is full")));
    delete(&mut client, "t");
    until("producing works again", || super::command(&cluster, "produce t", "again").ok());
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_leader_with_a_full_disk_falls_behind_and_catches_up_when_it_has_space() {
    let (mut cluster, _disks) = start_on_small_disks();
    cluster.add_data_groups(2);
    let full = super::named_leader(&cluster, 0);
    let filler = cluster.data(full).join("filler");
    fs::write(&filler, vec![0; 64 << 20]).unwrap_err();

    let (other, value) = ((full + 1) % 3, Bytes::from(vec![7; 64 << 10]));
    let (mut client, mut written) = (connect(&cluster, other), 0);
    let mut append = || {
        let result = client.produce(&produce("t", batch(value.clone())));
        assert_ne!(result, Err(triune_mq::wire::ErrorCode::KAFKA_STORAGE_ERROR));
        written = result.ok()? as usize + 1;
        Some(())
    };
    (0..200).for_each(|_| until("records are accepted", &mut append));
    until("it drops behind", || put(&cluster, other).ok().filter(|_| cluster.log_text(full).contains("fall behind")));
    until("keys are accepted", || put(&cluster, other).ok());
    until("it turns its clients away", || (put(&cluster, full) == Err(tonic::Code::Unavailable)).then_some(()));
    for member in [full, other] {
        until("no client is sent to it", || (super::named_leader(&cluster, member) != full).then_some(()));
    }

    fs::remove_file(filler).unwrap();
    assert!(read(&mut connect(&cluster, full), "t", written).iter().all(|read| *read == value));
    cluster.kill(other);
    until("its vote counts", || put(&cluster, full).ok());
    cluster.kill_all();
}
