//! `triune backup` and `triune restore`: what a backup contains, bad files, bad clients, full disks and wrong starts.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tonic::transport::Endpoint;
use tonic::{Status, Streaming};
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{AlarmRequest, AlarmType, SnapshotRequest, SnapshotResponse};
use triune_mq::wire::*;
use triune_mq::{Batch, Sequence};

use crate::harness::{Cluster, Server, triune, until, until_async};
use crate::kafka::client::{Client, produce, record};
use crate::redis::Redis;
use crate::{channel, get, put, runtime, serving};

const SERVER: Server = Server::Triune { disk: "real" };

#[test]
fn a_backup_has_offsets_producers_and_the_cache_and_bad_restores_are_rejected() {
    let mut old = Cluster::prepare_sized(SERVER, 1);
    old.launch(0);
    Redis::connect(&old.redis_addrs()[0]).call("SET k 0;SELECT 8;SET k 8");
    let mut kafka = Client::connect(&old.kafka_addrs()[0]);
    kafka.create("t");
    let producer_id = kafka.call(&InitProducerIdRequest::default()).producer_id;
    let numbered = |first| {
        produce("t", Batch::build(&[record("x")], Some(Sequence { producer_id, epoch: 0, first })).bytes().clone())
    };
    kafka.produce(&numbered(0)).unwrap();
    let partitions = vec![OffsetCommitRequestPartition { committed_offset: 1, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "t".into(), partitions }];
    kafka.call(&OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() });
    let file = old.dir().join("backup");
    let report = save(&old, &file).unwrap();
    assert_eq!(triune(&[&"restore", &file, &"--check"]), Ok(report));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(save(&old, &old.dir().join("m0.log")).unwrap_err().contains("is not a backup"));
    let lost_id = kafka.call(&InitProducerIdRequest::default()).producer_id;
    let corrupt = AlarmRequest { action: 1, member_id: 0, alarm: AlarmType::Corrupt.into() };
    runtime().block_on(async { MaintenanceClient::new(channel(&old.endpoints()[0])).alarm(corrupt).await.unwrap() });
    assert!(save(&old, &file).unwrap_err().contains("corrupt cluster"));
    old.kill_all();
    assert!(restore(&file, &old.data(0)).unwrap_err().contains("already holds data"));
    let skipped = triune(&[&"restore", &"missing", &"--if-empty", &"--data-dir", &old.data(0)]);
    assert!(skipped.unwrap().contains("nothing is restored"));
    let fresh = triune(&[&"restore", &file, &"--if-empty", &"--data-dir", &old.dir().join("fresh")]);
    assert!(fresh.unwrap().contains("at revision"));

    let mut new = Cluster::restore(&file, 2, &[]);
    assert_eq!(Redis::connect(&new.redis_addrs()[0]).call("GET k;SELECT 8;GET k"), "$1 0 +OK $1 8");
    let mut kafka = Client::connect(&new.kafka_addrs()[0]);
    assert_eq!(kafka.produce(&numbered(0)), Ok(0), "the repeated batch is recognised");
    let first_new = kafka.produce(&numbered(1)).unwrap();
    assert!(first_new > crate::rewind::JUMP_MIN);
    assert!(kafka.call(&InitProducerIdRequest::default()).producer_id > lost_id);
    assert_eq!(new.data(0).metadata().unwrap().permissions().mode() & 0o777, 0o700);
    let offsets = kafka.call(&OffsetFetchRequest { group_id: "g".into(), ..Default::default() });
    assert_eq!(offsets.topics[0].partitions[0].committed_offset, first_new, "the offset has passed the gap");

    new.kill(1);
    fs::remove_dir_all(new.data(1)).unwrap();
    restore(&file, &new.data(1)).unwrap();
    assert_start_fails(&mut new, &[1], "can only form a new cluster");
    assert!(save(&new, &file).unwrap_err().contains("Unavailable"), "there is no quorum");
    let later = new.dir().join("later");
    triune(&[&"backup", &later, &"--allow-stale", &"--endpoints", &new.endpoints()[0]]).unwrap();
    new.kill_all();
    bad_restores_are_rejected(&file, &later);
}

#[test]
fn a_backup_of_several_groups_has_every_partition_and_slot() {
    let mut old = Cluster::prepare_sized(SERVER, 1);
    old.launch(0);
    old.divide_slots_among_three_groups();
    let kafka = |cluster: &Cluster, arguments: &str, input| crate::kafka::command(cluster, arguments, input).unwrap();
    Client::connect(&old.kafka_addrs()[0]).create("t");
    kafka(&old, "topic alter t --partitions 3", "");
    kafka(&old, "produce t", "a\nb\nc\n");
    assert_eq!(Redis::connect(&old.redis_addrs()[0]).call("SELECT 8;SET a 1;SET b 2;SET c 3"), "+OK +OK +OK +OK");
    let file = old.dir().join("backup");
    assert!(save(&old, &file).unwrap().contains("2 data groups"));
    kafka(&old, "topic create lost", "");
    old.kill_all();

    let mut new = Cluster::restore(&file, 2, &[]);
    for round in ["a b c", "a b c d e f"] {
        assert_eq!(Redis::connect(&new.redis_addrs()[1]).call("SELECT 8;GET a;GET b;GET c"), "+OK $1 1 $1 2 $1 3");
        Client::connect(&new.kafka_addrs()[0]).create("later");
        let mut values: Vec<_> = kafka(&new, "consume t", "").split(' ').map(str::to_owned).collect();
        values.sort();
        assert_eq!(values.join(" "), round);
        kafka(&new, "produce t", "d\ne\nf\n");
        new.kill_all();
        (0..2).for_each(|member| new.launch(member));
    }
}

fn bad_restores_are_rejected(file: &Path, other_file: &Path) {
    let mut cluster = Cluster::prepare_sized(SERVER, 2);
    let (mut bytes, bad) = (fs::read(file).unwrap(), cluster.dir().join("bad"));
    bytes[200] ^= 1;
    for (len, expected) in [(0, "neither"), (200, "incomplete: it has 200 of"), (bytes.len(), "checksum")] {
        fs::write(&bad, &bytes[..len]).unwrap();
        assert!(restore(&bad, &cluster.data(0)).unwrap_err().contains(expected) && !cluster.data(0).exists());
    }
    // This is what a restore leaves if it is killed before its last step.
    restore(file, &cluster.data(0)).unwrap();
    fs::write(cluster.data(0).join("restored"), "").unwrap();
    assert_start_fails(&mut cluster, &[0], "run `triune restore` again");
    restore(file, &cluster.data(0)).unwrap();
    restore(other_file, &cluster.data(1)).unwrap();
    assert_start_fails(&mut cluster, &[0, 1], "the same backup");
}

#[test]
fn clients_that_stop_reading_delay_no_write_and_free_their_places_when_they_leave() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    runtime().block_on(async {
        let endpoint = &start_with_data(&mut cluster).await;
        let mut stalled = Vec::new();
        for _ in 0..3 {
            stalled.push(stall(endpoint).await.unwrap());
        }
        // A backup waits for a flush, so this one shows that flushes continue too.
        put(&channel(endpoint), "during", b"1").await.unwrap();
        stalled.push(stall(endpoint).await.unwrap());
        assert_eq!(stall(endpoint).await.unwrap_err().message(), "etcdserver: too many requests");
        stalled.truncate(1);
        let _open = until_async("a place is free", || async { stall(endpoint).await.ok() }).await;
        drain(stalled.remove(0)).await.unwrap();
        assert!(get(&channel(endpoint), "during", false).await.unwrap().is_some());
        cluster.terminate(0);
        assert!(until("the member exits during a backup", || cluster.exited(0)).success());
    });
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_full_disk_on_either_side_ends_only_the_backup() {
    use triune_kv::pb::etcdserverpb::CompactionRequest;
    use triune_kv::pb::etcdserverpb::kv_client::KvClient;

    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    let _disks = crate::disks::SmallDisks::mount(&cluster);
    let leave_free = |dir: &Path, bytes: u64| {
        let space = rustix::fs::statvfs(dir).unwrap();
        fs::write(dir.join("filler"), vec![0; (space.f_bavail * space.f_frsize - bytes) as usize]).unwrap();
    };
    runtime().block_on(async {
        let endpoint = &start_with_data(&mut cluster).await;
        let (small, file) = (cluster.data(1), cluster.data(1).join("backup"));
        let report = save(&cluster, &file).unwrap();
        leave_free(&small, 2 << 20);
        assert!(save(&cluster, &file).unwrap_err().contains("No space left"));
        assert_eq!(triune(&[&"restore", &file, &"--check"]), Ok(report), "the previous backup is kept");
        assert_eq!(small.read_dir().unwrap().count(), 2, "the partial file is removed");
        assert!(restore(&file, &small).unwrap_err().contains("no space left"));
        fs::remove_file(small.join("filler")).unwrap();
        restore(&file, &small).unwrap();

        let stalled = stall(endpoint).await.unwrap();
        leave_free(&cluster.data(0), 2 << 20);
        until("the backup is cancelled", || cluster.log_text(0).contains("disk is filling up").then_some(()));
        assert_eq!(drain(stalled).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
        put(&channel(endpoint), "after", b"1").await.unwrap();
        save(&cluster, &file).expect("a backup needs no space for a copy on the member");

        // These writes fit only if the state file reuses the pages that the view holds. The backup releases them when
        // it sees the free space halved, or the store reclaims them when the disk is full, whichever comes first.
        let stalled = stall(endpoint).await.unwrap();
        for _ in 0..12 {
            let revision = put(&channel(endpoint), "0", &[0; 300_000]).await.unwrap();
            KvClient::new(channel(endpoint)).compact(CompactionRequest { revision, physical: true }).await.unwrap();
        }
        assert!(drain(stalled).await.unwrap_err().message().contains("cannot back up"));
        assert!(!cluster.log_text(0).contains("disk is full"));
    });
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_backup_ends_when_its_client_loses_its_permission() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    runtime().block_on(async {
        let endpoint = &start_with_data(&mut cluster).await;
        let anonymous = stall(endpoint).await.unwrap();
        for command in ["user add root:pw", "user grant-role root root", "auth enable"] {
            let mut etcdctl = std::process::Command::new("etcdctl");
            crate::harness::output(etcdctl.args(["--endpoints", endpoint]).args(command.split(' '))).unwrap();
        }
        until("the backup is cancelled", || cluster.log_text(0).contains("backup failed").then_some(()));
        assert_eq!(drain(anonymous).await.unwrap_err().message(), "etcdserver: user name is empty");
    });
}

/// Starts member 0 with more data than the buffers of a stream hold, and returns its endpoint.
async fn start_with_data(cluster: &mut Cluster) -> String {
    cluster.launch(0);
    let endpoint = cluster.endpoints().remove(0);
    serving(&channel(&endpoint)).await;
    for n in 0..4 {
        put(&channel(&endpoint), &n.to_string(), &vec![n; 1_000_000]).await.unwrap();
    }
    endpoint
}

/// Begins a snapshot and reads only its first message.
async fn stall(endpoint: &str) -> Result<Streaming<SnapshotResponse>, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).unwrap().initial_stream_window_size(1 << 16);
    let mut stream = MaintenanceClient::new(endpoint.connect_lazy()).snapshot(SnapshotRequest {}).await?.into_inner();
    stream.message().await.map(|_| stream)
}

async fn drain(mut stream: Streaming<SnapshotResponse>) -> Result<(), Status> {
    while stream.message().await?.unwrap().remaining_bytes > 0 {}
    assert_eq!(stream.message().await?.unwrap().blob.len(), 32, "the checksum is a message of its own");
    Ok(())
}

fn save(cluster: &Cluster, file: &Path) -> Result<String, String> {
    triune(&[&"backup", &file, &"--endpoints", &format!("127.0.0.1:1,{}", cluster.endpoints()[0])])
}

fn restore(file: &Path, dir: &Path) -> Result<String, String> {
    triune(&[&"restore", &file, &"--data-dir", &dir])
}

fn assert_start_fails(cluster: &mut Cluster, members: &[usize], message: &str) {
    members.iter().for_each(|at| cluster.launch(*at));
    let ended = *until("a member exits", || members.iter().find(|at| cluster.exited(**at).is_some()));
    assert!(cluster.log_text(ended).contains(message), "{}", cluster.log_tail(ended));
}
