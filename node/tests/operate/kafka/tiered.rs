//! Tiered storage with a directory as the bucket. `tests/faults/test_tiered_storage.py` uses S3-compatible servers.

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use triune_mq::wire::*;

use super::client::{Client, batch, produce};
use super::share::Consumer;
use super::storage::{read, segment_bytes};
use super::{command, connect};
use crate::frozen_copy::FrozenCopy;
use crate::harness::{Cluster, Server, output, triune, until};

const SERVER: Server = Server::Triune { disk: "real" };
const CREATE: &str = "topic create tiered --set remote.storage.enable=true --set local.retention.bytes=0";

#[test]
fn records_move_to_the_bucket_and_no_fault_of_it_reaches_a_client_as_wrong_bytes() {
    let mut cluster = Cluster::prepare(SERVER);
    let bucket = cluster.dir().join("bucket");
    // The default retention is a century, because the test's records are from 1970.
    cluster.flag("--mq-retention=36500d");
    flags(&bucket).into_iter().for_each(|flag| cluster.flag(flag));
    (0..3).for_each(|member| cluster.launch(member));
    cluster.add_data_groups(1);
    connect(&cluster, 0).create("t");
    let above_default = command(&cluster, &format!("{CREATE} --set local.retention.ms=-1"), "").unwrap_err();
    assert!(above_default.contains("at most retention.ms"), "{above_default}");
    command(&cluster, &format!("{CREATE} --set triune.group=2000"), "").unwrap();

    let (mut client, values) = (connect(&cluster, 0), write(&cluster, 0..6));
    await_log(&cluster, "is not a directory; create or mount it");
    assert_eq!((offsets(&cluster), read(&mut client, "tiered", 6)), ([0, 0, -1], values.clone()));
    fs::create_dir(&bucket).unwrap();
    await_upload(&mut cluster, 3, 6);
    assert_eq!(offsets(&cluster), [0, 6, 5]);
    assert!(command(&cluster, "topic describe tiered", "").unwrap().ends_with(" 0 6 6"));
    client = connect(&cluster, 0);
    (0..3).for_each(|member| assert_eq!(read(&mut connect(&cluster, member), "tiered", 6), values));
    assert!(fetched_bytes(&cluster) >= 6 * value(0).len());
    assert!(command(&cluster, "consume tiered --count 1", "").unwrap().starts_with("0000"));
    assert!(page(&cluster, "/topic?name=tiered&offset=0").contains("<code>1111"));
    command(&cluster, "consumer-group reset g tiered --to @0", "").unwrap();
    super::settings::alter(&mut client, (RESOURCE_GROUP, "own"), "share.auto.offset.reset=earliest")
        .into_result()
        .unwrap();
    let mut consumer = Consumer::join(connect(&cluster, 1), "a", "tiered");
    assert_eq!(consumer.next(1), [(0, 1)]);

    let before = objects(&bucket);
    write(&cluster, 6..7);
    await_upload(&mut cluster, 3, 7);
    client = connect(&cluster, 0);
    let object = objects(&bucket).into_iter().find(|it| !before.contains(it)).unwrap();
    let intact = fs::read(&object).unwrap();
    fs::write(&object, [&[1], &intact[1..]].concat()).unwrap();
    assert_eq!(client.fetch("tiered", 6, 0), Err(ErrorCode::KAFKA_STORAGE_ERROR));
    await_log(&cluster, "is corrupt; restore the object from a copy, or move the consumers of partition 0 to offset 7");
    until("the console says so", || page(&cluster, "/").find("An object in the bucket is missing or corrupt"));
    fs::remove_file(&object).unwrap();
    until("it is missed", || {
        client.fetch("tiered", 6, 0).err().filter(|_| cluster.log_text(0).contains("is missing from"))
    });
    assert!(page(&cluster, "/topic?name=tiered&offset=6").contains("missing from the bucket or corrupt"));
    assert!(!page(&cluster, "/metrics").contains("triune_mq_bucket_lost_reads_total 0\n"));
    fs::write(&object, intact).unwrap();
    assert_eq!(read(&mut client, "tiered", 7)[6], value(6));

    command(&cluster, "topic delete tiered", "").unwrap();
    until("the bucket is empty", || objects(&bucket).is_empty().then_some(()));
}

#[test]
fn a_restored_cluster_reads_the_old_objects_and_deletes_only_its_own() {
    let mut old = Cluster::prepare_sized(SERVER, 1);
    let (bucket, file) = (old.dir().join("bucket"), old.dir().join("backup"));
    fs::create_dir(&bucket).unwrap();
    old.launch(0);
    connect(&old, 0).create("t");
    for rejected in [CREATE, "topic alter t --set remote.storage.enable=true"] {
        assert!(command(&old, rejected, "").unwrap_err().contains("start every member with --mq-bucket"));
    }
    old.kill(0);
    flags(&bucket).into_iter().for_each(|flag| old.flag(flag));
    old.launch(0);
    connect(&old, 0).create("t");
    command(&old, CREATE, "").unwrap();
    write(&old, 0..3);
    await_upload(&mut old, 1, 3);
    triune(&[&"backup", &file, &"--endpoints", &old.endpoints()[0]]).unwrap();
    assert!(file.metadata().unwrap().len() < value(0).len() as u64);
    old.kill_all();
    a_restore_checks_the_objects(&file, &bucket);
    a_frozen_copy_only_reads_the_bucket(&file, &bucket);

    let (of_old, mut new) = (objects(&bucket), Cluster::restore(&file, 1, &flags(&bucket)));
    connect(&new, 0).create("t");
    write(&new, 3..5);
    let end = end_offset(&new);
    await_upload(&mut new, 1, end);
    assert_eq!(read(&mut connect(&new, 0), "tiered", 5), Vec::from_iter((0..5).map(value)));
    delete_topic(&new);
    assert_eq!(objects(&bucket), of_old);
}

fn a_restore_checks_the_objects(file: &Path, bucket: &Path) {
    let dir = file.with_file_name("restored");
    let check = || triune(&[&"restore", &file, &"--check", &"--mq-bucket", &bucket]);
    assert!(check().unwrap().contains("the bucket has the"));
    let unchecked = Command::new(env!("CARGO_BIN_EXE_triune")).args(["restore", "--check"]).arg(file).output().unwrap();
    assert!(unchecked.status.success() && String::from_utf8_lossy(&unchecked.stderr).contains("pass --mq-bucket"));

    let object = objects(bucket).remove(0);
    let key = object.strip_prefix(bucket).unwrap().display();
    let intact = fs::read(&object).unwrap();
    fs::write(&object, &intact[..10]).unwrap();
    assert!(check().unwrap_err().contains(&format!("{key} has only 10 of")));
    fs::remove_file(&object).unwrap();
    let error = triune(&[&"restore", &file, &"--data-dir", &dir, &"--mq-bucket", &bucket]).unwrap_err();
    assert!(error.contains(&format!("{key} is missing")) && !dir.exists(), "{error}");
    fs::write(&object, intact).unwrap();
}

fn a_frozen_copy_only_reads_the_bucket(file: &Path, bucket: &Path) {
    let before = files(bucket);
    let copy = FrozenCopy::start(file, &file.with_file_name("dev"), &flags(bucket));
    assert_eq!(read(&mut copy.kafka(), "tiered", 3), Vec::from_iter((0..3).map(value)));
    assert!(!copy.log().contains("warning"), "{}", copy.log());
    assert_eq!(files(bucket), before);
}

#[test]
fn records_stay_local_while_the_leader_has_a_bucket_of_its_own() {
    let mut cluster = Cluster::prepare(SERVER);
    let bucket = cluster.dir().join("bucket");
    // The same path leads each member to a directory of its own, as a mount point without its volume does.
    let mount_points = [0, 1, 2].map(|member| cluster.dir().join(format!("mount-{member}")));
    fs::create_dir(&bucket).unwrap();
    cluster.flag("--mq-bucket=/proc/self/cwd/bucket");
    flags(&bucket).into_iter().skip(1).for_each(|flag| cluster.flag(flag));
    for (member, dir) in mount_points.iter().enumerate() {
        fs::create_dir_all(dir.join("bucket")).unwrap();
        cluster.work_in(member, dir);
        cluster.launch(member);
    }
    connect(&cluster, 0).create("t");
    command(&cluster, CREATE, "").unwrap();
    let values = write(&cluster, 0..3);
    until("the records are uploaded", || (offsets(&cluster)[2] == 2).then_some(()));
    await_problem(&cluster, "The members do not all see the bucket");
    assert_eq!(offsets(&cluster), [0, 0, 2]);

    for dir in &mount_points {
        fs::rename(dir.join("bucket"), dir.join("hidden")).unwrap();
        std::os::unix::fs::symlink(&bucket, dir.join("bucket")).unwrap();
    }
    await_upload(&mut cluster, 3, 3);
    assert_eq!(read(&mut connect(&cluster, 0), "tiered", 3), values);
}

#[test]
fn a_restored_cluster_keeps_the_records_whose_objects_the_old_one_has_deleted() {
    let (mut old, bucket) = start_alone();
    let file = old.dir().join("backup");
    command(&old, "topic create tiered --set remote.storage.enable=true --set segment.bytes=1", "").unwrap();
    let values = write(&old, 0..3);
    until("the records are uploaded", || (offsets(&old)[2] == 2).then_some(()));
    triune(&[&"backup", &file, &"--endpoints", &old.endpoints()[0]]).unwrap();
    delete_topic(&old);
    assert!(objects(&bucket).is_empty());
    old.kill_all();

    let mut new = Cluster::restore(&file, 1, &flags(&bucket));
    connect(&new, 0).create("t");
    command(&new, "topic alter tiered --set local.retention.bytes=0", "").unwrap();
    let end = end_offset(&new);
    await_upload(&mut new, 1, end);
    assert_eq!(read(&mut connect(&new, 0), "tiered", 3), values);
}

#[test]
fn a_copy_of_the_data_directory_deletes_no_object_of_the_original() {
    let (mut cluster, bucket) = start_with_objects();
    let before = objects(&bucket);
    let original = cluster.dir().join("original");
    cluster.kill(0);
    fs::rename(cluster.data(0), &original).unwrap();
    output(Command::new("cp").arg("-a").arg(&original).arg(cluster.data(0))).unwrap();
    relaunch(&mut cluster);
    delete_topic(&cluster);
    assert_eq!(objects(&bucket), before);
    await_problem(&cluster, "The cluster's disks were copied");

    // The original still owns its prefix in the bucket.
    cluster.kill(0);
    fs::remove_dir_all(cluster.data(0)).unwrap();
    fs::rename(&original, cluster.data(0)).unwrap();
    relaunch(&mut cluster);
    delete_topic(&cluster);
    assert!(objects(&bucket).is_empty());
}

#[test]
fn two_snapshots_of_one_disk_delete_no_object_that_both_know() {
    let (mut cluster, bucket) = start_with_objects();
    let before = objects(&bucket);
    let snapshot = cluster.dir().join("snapshot");
    cluster.kill(0);
    output(Command::new("cp").arg("-a").arg(cluster.data(0)).arg(&snapshot)).unwrap();
    relaunch(&mut cluster);
    write(&cluster, 3..4);
    until("the record is uploaded", || (offsets(&cluster)[2] == 3).then_some(()));

    // First the snapshot runs, and then the original. Only the files are exchanged, so the directory looks the same.
    for _ in 0..2 {
        cluster.kill(0);
        let aside = cluster.dir().join("aside");
        for (from, to) in [(&cluster.data(0), &aside), (&snapshot, &cluster.data(0)), (&aside, &snapshot)] {
            fs::create_dir_all(to).unwrap();
            for entry in fs::read_dir(from).unwrap().flatten() {
                fs::rename(entry.path(), to.join(entry.file_name())).unwrap();
            }
        }
        relaunch(&mut cluster);
        delete_topic(&cluster);
        assert!(before.iter().all(|object| object.exists()));
        await_problem(&cluster, "The cluster's disks were copied");
    }
}

#[test]
fn the_status_shows_a_missing_object_that_no_consumer_reads() {
    let (cluster, bucket) = start_with_objects();
    fs::remove_file(&objects(&bucket)[0]).unwrap();
    await_problem(&cluster, "An object in the bucket is missing or corrupt");
    assert_eq!(fetched_bytes(&cluster), 0, "read-backs count as fetches");
}

#[test]
fn the_status_shows_a_bucket_that_fails_its_probe_before_any_topic_needs_it() {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    flags(&cluster.dir().join("missing")).into_iter().for_each(|flag| cluster.flag(flag));
    relaunch(&mut cluster);
    await_problem(&cluster, "Bucket requests are failing");
    assert!(cluster.log_text(0).contains("the bucket probe failed"));
}

#[test]
fn the_status_shows_a_bucket_that_hangs() {
    let (cluster, bucket) = start_with_objects();
    let token = files(&bucket).into_iter().find(|file| file.extension() == Some("token".as_ref())).unwrap();
    // Opening a named pipe blocks, like a request to an unreachable file server.
    let pipe = cluster.dir().join("pipe");
    output(Command::new("mkfifo").arg(&pipe)).unwrap();
    fs::rename(pipe, token).unwrap();
    write(&cluster, 3..4);
    await_problem(&cluster, "request to the bucket is stalled");
}

/// Returns a cluster of one member, and its bucket.
fn start_alone() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare_sized(SERVER, 1);
    let bucket = cluster.dir().join("bucket");
    fs::create_dir(&bucket).unwrap();
    flags(&bucket).into_iter().for_each(|flag| cluster.flag(flag));
    relaunch(&mut cluster);
    (cluster, bucket)
}

/// Like [`start_alone`], with three records that are only in the bucket.
fn start_with_objects() -> (Cluster, PathBuf) {
    let (cluster, bucket) = start_alone();
    command(&cluster, CREATE, "").unwrap();
    write(&cluster, 0..3);
    until("the records are only in the bucket", || (offsets(&cluster)[1] == 3).then_some(()));
    (cluster, bucket)
}

/// Starts the only member, and waits until it serves.
fn relaunch(cluster: &mut Cluster) {
    cluster.launch(0);
    connect(cluster, 0).create("t");
}

/// Deletes the topic, and waits until the cluster has deleted or forgotten its objects.
fn delete_topic(cluster: &Cluster) {
    command(cluster, "topic delete tiered", "").unwrap();
    let metrics = || get(&cluster.endpoints()[0], "/metrics");
    until("the rows are gone", || metrics().contains("triune_mq_tiered_objects 0\n").then_some(()));
}

/// Returns how much the first member has downloaded for its clients.
fn fetched_bytes(cluster: &Cluster) -> usize {
    let metrics = get(&cluster.endpoints()[0], "/metrics");
    let (_, rest) = metrics.split_once("triune_mq_bucket_downloaded_bytes_total{purpose=\"fetch\"} ").unwrap();
    rest.lines().next().unwrap().parse().unwrap()
}

fn await_problem(cluster: &Cluster, text: &str) {
    until(text, || {
        let mut status = Command::new(env!("CARGO_BIN_EXE_triune"));
        let output = status.args(["status", "--endpoints", &cluster.endpoints()[0]]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).find(text)
    });
}

fn flags(bucket: &Path) -> [&'static str; 3] {
    [
        format!("--mq-bucket={}", bucket.display()).leak(),
        "--mq-cleanup-interval=100ms",
        "--mq-bucket-delete-delay=500ms",
    ]
}

/// Two of them fill a block.
fn value(number: u8) -> Bytes {
    vec![b'0' + number; 400_000].into()
}

fn write(cluster: &Cluster, numbers: std::ops::Range<u8>) -> Vec<Bytes> {
    let (mut client, values) = (connect(cluster, 0), Vec::from_iter(numbers.map(value)));
    values.iter().for_each(|value| _ = client.produce(&produce("tiered", batch(value.clone()))).unwrap());
    values
}

/// Also restarts the members, because they keep their newest records in memory.
fn await_upload(cluster: &mut Cluster, members: usize, end_offset: i64) {
    until("the records are only in the bucket", || (offsets(cluster)[1] == end_offset).then_some(()));
    until("the files are gone", || (0..members).all(|it| segment_bytes(cluster, it) < 1_000).then_some(()));
    cluster.kill_all();
    (0..members).for_each(|member| cluster.launch(member));
    (0..members).for_each(|member| connect(cluster, member).create("t"));
}

fn await_log(cluster: &Cluster, text: &str) {
    until(text, || (0..3).any(|member| cluster.log_text(member).contains(text)).then_some(()));
}

/// The earliest, the earliest local and the last tiered offset.
fn offsets(cluster: &Cluster) -> [i64; 3] {
    [-2, -4, -5].map(|timestamp| list_offset(cluster, timestamp))
}

fn end_offset(cluster: &Cluster) -> i64 {
    list_offset(cluster, -1)
}

fn list_offset(cluster: &Cluster, timestamp: i64) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: "tiered".into(), partitions }];
    connect(cluster, 0).call_newest(&ListOffsetsRequest { topics, ..Default::default() }).topics[0].partitions[0].offset
}

/// Lists the objects with records. The bucket also has a token and a ballast for each group, and at times a probe.
fn objects(bucket: &Path) -> Vec<PathBuf> {
    files(bucket).into_iter().filter(|file| file.parent().is_some_and(|dir| dir.ends_with("tiered"))).collect()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<_> = paths.flat_map(|path| if path.is_file() { vec![path] } else { files(&path) }).collect();
    all.sort();
    all
}

fn page(cluster: &Cluster, path: &str) -> String {
    get(&cluster.admin_addrs()[0], path)
}

fn get(addr: &str, path: &str) -> String {
    let (mut http, mut page) = (Client::connect(addr).0, String::new());
    write!(http, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    http.read_to_string(&mut page).unwrap();
    page
}
