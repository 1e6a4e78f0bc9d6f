//! Tiered storage with a folder as the bucket. `scripts/tiered-storage` uses servers that speak S3.

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use triune_mq::testing::wire::*;
use triune_mq::wire::*;

use super::client::{Client, batch, produce};
use super::share::Consumer;
use super::storage::{read, segment_bytes};
use super::{command, connect};
use crate::harness::{Cluster, Server, triune, until};

const SERVER: Server = Server::Triune { disk: "real" };
const CREATE: &str = "topic create tiered --set remote.storage.enable=true --set local.retention.bytes=0";

#[test]
fn records_move_to_the_bucket_and_no_fault_of_it_reaches_a_client_as_wrong_bytes() {
    let mut cluster = Cluster::prepare(SERVER);
    let bucket = cluster.dir().join("bucket");
    // The default retention is a century, because the test's records are from 1970.
    let more = ["--groups=2", "--mq-retention-ms=3153600000000"];
    flags(&bucket).into_iter().chain(more).for_each(|flag| cluster.flag(flag));
    (0..3).for_each(|member| cluster.launch(member));
    connect(&cluster, 0).create("t");
    let above_default = command(&cluster, &format!("{CREATE} --set local.retention.ms=-1"), "").unwrap_err();
    assert!(above_default.contains("at most retention.ms"), "{above_default}");
    command(&cluster, &format!("{CREATE} --set triune.group=1"), "").unwrap();

    let (mut client, values) = (connect(&cluster, 0), write(&cluster, 0..6));
    await_log(&cluster, "is not a folder; create or mount it");
    assert_eq!((offsets(&cluster), read(&mut client, "tiered", 6)), ([0, 0, -1], values.clone()));
    fs::create_dir(&bucket).unwrap();
    await_upload(&mut cluster, 3, 6);
    assert_eq!(offsets(&cluster), [0, 6, 5]);
    assert!(command(&cluster, "topic describe tiered", "").unwrap().ends_with(" 0 6 6"));
    client = connect(&cluster, 0);
    (0..3).for_each(|member| assert_eq!(read(&mut connect(&cluster, member), "tiered", 6), values));
    assert!(command(&cluster, "consume tiered --total-order --count 1", "").unwrap().starts_with("0000"));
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
    await_log(&cluster, "is damaged; put a good copy back, or move the consumers of partition 0 to offset 7");
    until("the console says so", || page(&cluster, "/").find("An object in the bucket is missing or damaged"));
    fs::remove_file(&object).unwrap();
    until("it is missed", || {
        client.fetch("tiered", 6, 0).err().filter(|_| cluster.log_text(0).contains("is missing from"))
    });
    assert!(page(&cluster, "/topic?name=tiered&offset=6").contains("missing from the bucket or damaged"));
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
    for refused in [CREATE, "topic alter t --set remote.storage.enable=true"] {
        assert!(command(&old, refused, "").unwrap_err().contains("start every member with --mq-bucket"));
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

    let (of_old, mut new) = (objects(&bucket), Cluster::restore(&file, 1, &flags(&bucket)));
    connect(&new, 0).create("t");
    write(&new, 3..5);
    await_upload(&mut new, 1, 5);
    assert_eq!(read(&mut connect(&new, 0), "tiered", 5), Vec::from_iter((0..5).map(value)));
    command(&new, "topic delete tiered", "").unwrap();
    let metrics = || get(&new.endpoints()[0], "/metrics");
    until("the rows are gone", || metrics().contains("triune_mq_tiered_objects 0\n").then_some(()));
    assert_eq!(objects(&bucket), of_old);
}

fn flags(bucket: &Path) -> [&'static str; 3] {
    [
        format!("--mq-bucket={}", bucket.display()).leak(),
        "--mq-cleanup-interval-ms=100",
        "--mq-bucket-delete-delay-ms=500",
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
    [-2, -4, -5].map(|timestamp| {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: "tiered".into(), partitions }];
        connect(cluster, 0).call_newest(&ListOffsetsRequest { topics, ..Default::default() }).topics[0].partitions[0]
            .offset
    })
}

fn objects(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<_> = paths.flat_map(|path| if path.is_file() { vec![path] } else { objects(&path) }).collect();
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
