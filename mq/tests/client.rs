//! The guarantees of the typed client, on whole members. Only the tests with a stock client open a port.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::future::{join_all, try_join_all};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use triune_mq::codec::Raw;
use triune_mq::config::Settings;
use triune_mq::internal::calls;
use triune_mq::internal::store::requests;
use triune_mq::listener::login::Logins;
use triune_mq::listener::{self, Listeners};
use triune_mq::member::api::Call;
use triune_mq::member::host::{End, Host, LocalCluster};
use triune_mq::member::placement::FIRST_DATA_GROUP;
use triune_mq::member::users::{Op, Permission, Principal, Role, User};
use triune_mq::testing::wire::{AlterClientQuotasRequest, EndTxnRequest, QuotaAlteration, QuotaEntity, QuotaOp};
use triune_mq::wire::{
    Api, ConsumerGroupHeartbeatRequest, DescribeGroupsRequest, ErrorCode, InitProducerIdRequest, PartitionProduceData,
    ProduceRequest, decode_response,
};
use triune_mq::{
    Batch, Client, Compression, Consumer, DELIVER_AT_HEADER, DecodeError, Error, ErrorKind, Job, RawRecord, Record,
    Sequence, Topic, Worker, partition_for_key,
};
use triune_sim::cancel_at;

/// Below the 45 s of a Kafka client's session, which must not apply to the typed client.
const PATIENCE: Duration = Duration::from_secs(40);
/// The value that ends a test's records.
const LAST: u32 = u32::MAX;
const DENIED: Option<ErrorKind> = Some(ErrorKind::PermissionDenied);
const INVALID: Option<ErrorKind> = Some(ErrorKind::Invalid);

#[derive(Clone)]
struct Member {
    queue: Client,
    logins: Logins,
}

type Cluster = LocalCluster<Member>;

/// A Kafka client on the port.
struct Stock(TcpStream);

async fn start_with(members: usize, settings: Settings, port: Option<SocketAddr>) -> Result<Cluster, End> {
    let settings = Settings { disk_free_bytes_min: 0, ..settings };
    let cluster = LocalCluster::start_with(
        members,
        |_| {},
        async move |host: &mut Host| {
            let listeners = Listeners::new(host, listener::Settings::default());
            let queue = triune_mq::add(host, &listeners, &settings)?;
            if let Some(addr) = port {
                triune_mq::listen(host, &listeners, &queue, addr).await?;
            }
            Ok(Member { queue: queue.timeout(PATIENCE), logins: listeners.logins().clone() })
        },
    );
    cluster.await
}

async fn start(members: usize) -> Cluster {
    start_with(members, Settings::default(), None).await.unwrap()
}

async fn start_with_port() -> (Cluster, Stock) {
    let addr = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let cluster = start_with(1, Settings::default(), Some(addr)).await.unwrap();
    (cluster, Stock(TcpStream::connect(addr).await.unwrap()))
}

fn topic_at(cluster: &Cluster, member: usize) -> Topic<u32> {
    cluster.client(member).queue.topic("t")
}

async fn set_group(cluster: &Cluster, group: &str, key: &str, value: &str) {
    cluster.client(0).queue.consumer_group(group).set(key, value).await.unwrap();
}

async fn peek_values(topic: &Topic<u32>) -> Vec<u32> {
    topic.peek(100).await.unwrap().iter().map(|message| *message.value().unwrap()).collect()
}

async fn soon<F: Future>(future: F) -> F::Output {
    timeout(PATIENCE, future).await.expect("the test is stuck")
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    soon(async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

async fn next_record(consumer: &mut Consumer<u32>) -> Record<u32> {
    soon(consumer.next()).await.unwrap().unwrap()
}

async fn next_job(worker: &mut Worker<u32>) -> Job<u32> {
    soon(worker.next()).await.unwrap().unwrap()
}

async fn send_all(topic: &Topic<u32>, values: Range<u32>) {
    try_join_all(values.map(|value| topic.send(&value).key(value))).await.unwrap();
}

/// Ends a topic that has one partition, and returns its values.
async fn read_all(topic: &Topic<u32>) -> Vec<u32> {
    topic.send(&LAST).key(LAST).await.unwrap();
    let mut consumer = topic.consumer("all").await.unwrap();
    let mut values = Vec::new();
    loop {
        match *next_record(&mut consumer).await.value().unwrap() {
            LAST => return values,
            value => values.push(value),
        }
    }
}

fn kind<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

fn raw(value: u32) -> RawRecord {
    RawRecord { timestamp_ms: UNIX_EPOCH.elapsed().unwrap().as_millis() as i64, ..RawRecord::new(value.to_string()) }
}

/// Turns authentication on. `anna` may read the topic `t` in the groups `c` and `w`, and write only to `own`.
async fn add_reader(logins: &Logins) {
    let allow = |kind, name: &str| Permission { kind, key: format!(".triune/{name}").into(), range_end: Vec::new() };
    let permissions = vec![
        allow(Permission::READ, "group/c"),
        allow(Permission::READ, "group/w"),
        allow(Permission::WRITE, "mq/own"),
        allow(Permission::READ, "mq/t"),
    ];
    let user = |name: &str, role: &str| User { name: name.into(), roles: vec![role.into()], ..User::default() };
    let changes = [
        Op::AddRole("reader".into()),
        Op::Grant(Role { name: "reader".into(), permissions }),
        Op::PutUser(user("anna", "reader").into()),
        Op::PutUser(user("root", "root").into()),
        Op::Enable(true),
    ];
    for change in changes {
        logins.change(&Principal::default(), change).await.unwrap();
    }
    until(async || logins.accounts().is_enabled()).await;
}

impl Stock {
    async fn call<A: Api>(&mut self, request: &A) -> A::Response {
        let version = A::KEY.version_by_name();
        self.0.write_all(&calls::encode(request, version)).await.unwrap();
        let mut frame = vec![0; self.0.read_u32().await.unwrap() as usize];
        self.0.read_exact(&mut frame).await.unwrap();
        decode_response::<A>(frame.into(), version).unwrap().1
    }

    async fn produce(&mut self, batch: &Batch, transactional_id: Option<String>) {
        let request = calls::produce("t", vec![PartitionProduceData { index: 0, records: batch.bytes().clone() }]);
        let response = self.call(&ProduceRequest { transactional_id, ..request }).await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, ErrorCode::NONE);
    }

    async fn produce_and_abort(&mut self, value: u32) {
        let id = Some("x".to_owned());
        let init = InitProducerIdRequest {
            transactional_id: id.clone(),
            transaction_timeout_ms: 600_000,
            ..Default::default()
        };
        let producer = self.call(&init).await;
        let producer_id = producer.producer_id;
        let epoch = producer.producer_epoch;
        self.produce(&Batch::build_transactional(&[raw(value)], Sequence { producer_id, epoch, first: 0 }), id).await;
        let abort =
            EndTxnRequest { transactional_id: "x".into(), producer_id, producer_epoch: epoch, committed: false };
        assert_eq!(self.call(&abort).await.error_code, ErrorCode::NONE);
    }

    async fn member_ids(&mut self, group: &str) -> Vec<String> {
        let response = self.call(&DescribeGroupsRequest { groups: vec![group.into()], ..Default::default() }).await;
        response.groups[0].members.iter().map(|member| member.member_id.clone()).collect()
    }
}

#[tokio::test]
async fn records_keep_their_content_their_partition_and_their_order() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    let mut consumer = topic.consumer("before-the-topic").await.unwrap();
    topic.create(3).await.unwrap();
    topic.create(3).await.unwrap();
    assert_eq!(kind(topic.create(4).await), Some(ErrorKind::Conflict));
    assert_eq!(kind(topic.create(0).await), INVALID);
    assert_eq!(kind(topic.create(10_001).await), INVALID);

    let sends = (0..300_u32).map(|value| topic.send(&value).key(value % 7).header("type", "paid"));
    let sent = try_join_all(sends).await.unwrap();
    let mut newest = BTreeMap::new();
    for _ in 0..300 {
        let record = next_record(&mut consumer).await;
        let value = *record.value().unwrap();
        let key = (value % 7).to_string();
        assert_eq!(record.key(), Some(key.as_bytes()));
        assert_eq!(record.header("type"), Some("paid".as_bytes()));
        assert_eq!(record.partition(), partition_for_key(key.as_bytes(), 3));
        assert_eq!(record.partition(), sent[value as usize].partition);
        assert_eq!(record.offset(), sent[value as usize].offset);
        assert!(newest.insert(record.partition(), value) < Some(value));
    }

    let mut without_key = BTreeSet::new();
    for value in 0..3 {
        without_key.insert(topic.send(&value).await.unwrap().partition);
    }
    assert_eq!(without_key.len(), 3);
    cluster.stop().await;
}

#[tokio::test]
async fn a_bad_record_fails_alone() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    topic.create(1).await.unwrap();
    topic.set("cleanup.policy", "compact").await.unwrap();
    let sends = (0..8_u32).map(|value| match value {
        2 => topic.send(&value).key(value).header("too-large", vec![0_u8; 2 << 20]),
        // A compacted topic needs keys.
        5 => topic.send(&value),
        _ => topic.send(&value).key(value),
    });
    let kinds = Vec::from_iter(join_all(sends).await.into_iter().map(kind));
    assert_eq!(kinds, [None, None, INVALID, None, None, INVALID, None, None]);
    assert_eq!(read_all(&topic).await, [0, 1, 3, 4, 6, 7]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_dropped_send_is_stored_at_most_once_and_in_order() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    for round in 0..12_u32 {
        let mut send = topic.send(&(2 * round));
        cancel_at(round as usize % 3, &mut send).await;
        // The background tasks get further in each round before the drop.
        for _ in 0..round / 3 {
            tokio::task::yield_now().await;
        }
        drop(send);
        topic.send(&(2 * round + 1)).await.unwrap();
    }
    let values = read_all(&topic).await;
    assert!(values.is_sorted_by(|a, b| a < b), "{values:?}");
    assert!((0..12_u32).all(|round| values.contains(&(2 * round + 1))), "{values:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn timeouts_and_failovers_leave_no_gap_and_no_duplicate() {
    let mut cluster = start(3).await;
    let isolated = cluster.leader().await;
    let topic = topic_at(&cluster, isolated);
    send_all(&topic, 0..10).await;
    cluster.isolate(isolated);
    let hasty = cluster.client(isolated).queue.timeout(Duration::from_millis(200)).topic::<u32>("t");
    let mut unknown = Vec::new();
    for value in 10..13 {
        match kind(hasty.send(&value).await) {
            Some(ErrorKind::OutcomeUnknown) => unknown.push(value),
            other => assert_eq!(other, Some(ErrorKind::Unavailable)),
        }
    }
    cluster.leader().await;
    cluster.heal();
    send_all(&topic, 13..20).await;

    let leader = cluster.leader().await;
    let topic = topic_at(&cluster, (leader + 1) % 3);
    send_all(&topic, 20..30).await;
    tokio::join!(send_all(&topic, 30..60), cluster.crash(leader));
    let mut values = read_all(&topic).await;
    assert!(values.is_sorted_by(|a, b| a < b), "{values:?}");
    values.retain(|value| !unknown.contains(value));
    assert_eq!(values, Vec::from_iter((0..10_u32).chain(13..60)));
    cluster.stop().await;
}

#[tokio::test]
async fn readers_decompress_and_skip_aborted_records() {
    let (cluster, mut stock) = start_with_port().await;
    let topic = topic_at(&cluster, 0);
    topic.create(1).await.unwrap();
    stock.produce_and_abort(99).await;
    for (index, codec) in (0_u32..).zip([Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd]) {
        let batch = Batch::build(&[raw(2 * index), raw(2 * index + 1)], None);
        stock.produce(&batch.compress(codec).unwrap(), None).await;
    }
    assert_eq!(read_all(&topic).await, Vec::from_iter(0..8_u32));
    let mut worker = topic.worker("w").await.unwrap();
    for value in 0..8_u32 {
        let job = next_job(&mut worker).await;
        assert_eq!(*job.value().unwrap(), value);
        job.ack().await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_value_that_does_not_decode_can_be_committed_or_rejected() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    cluster.client(0).queue.topic::<String>("t").codec::<Raw>().send(&"junk".to_owned()).await.unwrap();
    topic.send(&1).await.unwrap();

    let mut consumer = topic.consumer("c").await.unwrap();
    let record = next_record(&mut consumer).await;
    let error = record.value().unwrap_err();
    assert_eq!(error.downcast_ref::<DecodeError>().unwrap().location, "t/0@0");
    record.commit().await.unwrap();
    assert_eq!(*next_record(&mut consumer).await.value().unwrap(), 1);

    let mut worker = topic.worker("w").await.unwrap();
    let job = next_job(&mut worker).await;
    assert_eq!(kind(job.value()), Some(ErrorKind::Decode));
    job.reject().await.unwrap();
    assert_eq!(*next_job(&mut worker).await.value().unwrap(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn the_next_consumer_continues_after_the_highest_commit() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    send_all(&topic, 0..4).await;
    let mut consumer = topic.consumer("c").await.unwrap();
    let first = next_record(&mut consumer).await;
    let second = next_record(&mut consumer).await;
    drop(next_record(&mut consumer).await);
    drop(consumer);
    second.commit().await.unwrap();
    first.commit().await.unwrap();
    drop([first, second]);
    assert_eq!(next_record(&mut topic.consumer("c").await.unwrap()).await.offset(), 2);
    cluster.stop().await;
}

#[tokio::test]
async fn a_rebalance_waits_for_the_records_in_use() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    topic.create(2).await.unwrap();
    let mut old = topic.consumer("c").await.unwrap();
    let mut in_use = Vec::new();
    for value in 0..2 {
        topic.send(&value).await.unwrap();
        in_use.push(next_record(&mut old).await);
    }
    let mut new = topic.consumer("c").await.unwrap();
    // This covers a heartbeat of each. Without the wait, the new consumer would repeat a record.
    assert!(timeout(Duration::from_secs(7), new.next()).await.is_err());
    for record in &in_use {
        record.commit().await.unwrap();
    }
    for value in 2..4 {
        topic.send(&value).await.unwrap();
    }
    let moved = next_record(&mut new).await;
    let kept = next_record(&mut old).await;
    assert_eq!([moved.offset(), kept.offset()], [1, 1]);
    assert_ne!(moved.partition(), kept.partition());
    cluster.stop().await;
}

#[tokio::test]
async fn a_fenced_consumer_cannot_commit_and_rejoins() {
    let (cluster, mut stock) = start_with_port().await;
    let topic = topic_at(&cluster, 0);
    topic.send(&0).await.unwrap();
    let mut consumer = topic.consumer("c").await.unwrap();
    let stale = next_record(&mut consumer).await;
    let member_id = stock.member_ids("c").await.remove(0);
    let evict =
        ConsumerGroupHeartbeatRequest { group_id: "c".into(), member_id, member_epoch: -1, ..Default::default() };
    assert_eq!(stock.call(&evict).await.error_code, ErrorCode::NONE);
    assert_eq!(kind(stale.commit().await), Some(ErrorKind::Conflict));

    let again = next_record(&mut consumer).await;
    assert_eq!(again.offset(), stale.offset());
    // The coordinator would accept this one, although another consumer may have committed more meanwhile.
    assert_eq!(kind(stale.commit().await), Some(ErrorKind::Conflict));
    again.commit().await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn the_partitions_of_a_crashed_consumer_move() {
    let mut cluster = start(3).await;
    let topic = topic_at(&cluster, 0);
    send_all(&topic, 0..2).await;
    let mut crashed = topic.consumer("c").await.unwrap();
    next_record(&mut crashed).await.commit().await.unwrap();
    let mut survivor = topic_at(&cluster, 1).consumer("c").await.unwrap();
    cluster.crash(0).await;
    assert_eq!(next_record(&mut survivor).await.offset(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn dropped_futures_of_readers_lose_and_repeat_nothing() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    topic.create(1).await.unwrap();
    for point in 0..3 {
        cancel_at(point, topic.consumer("c")).await;
        cancel_at(point, topic.worker("w")).await;
    }
    let mut consumer = topic.consumer("c").await.unwrap();
    let mut worker = topic.worker("w").await.unwrap();
    for point in 0..6_usize {
        let send = tokio::spawn(topic.send(&0));
        let record = match soon(cancel_at(point, consumer.next())).await {
            Some(record) => record.unwrap().unwrap(),
            None => next_record(&mut consumer).await,
        };
        assert_eq!(record.offset(), send.await.unwrap().unwrap().offset);
        cancel_at(point, record.commit()).await;
        record.commit().await.unwrap();

        let job = match soon(cancel_at(point, worker.next())).await {
            Some(job) => job.unwrap().unwrap(),
            None => next_job(&mut worker).await,
        };
        assert_eq!((job.offset(), job.deliveries()), (record.offset(), 1));
        cancel_at(point, job.ack()).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_worker_acquires_only_the_jobs_that_it_is_asked_for() {
    let cluster = start(1).await;
    // No lock expires, so only a release can return a job.
    set_group(&cluster, "w", "share.record.lock.duration.ms", "3600000").await;
    let topic = topic_at(&cluster, 0);
    let mut busy = topic.worker("w").await.unwrap();
    topic.send(&0).await.unwrap();
    let held = next_job(&mut busy).await;
    assert!(timeout(Duration::from_millis(100), busy.next()).await.is_err());
    // Requests are sequential, so the dropped call has none in flight after this one.
    held.ack().await.unwrap();

    send_all(&topic, 1..6).await;
    let mut other = topic.worker("w").await.unwrap();
    let mut jobs = Vec::new();
    for offset in 1..6_i64 {
        let job = next_job(&mut other).await;
        assert_eq!((job.offset(), job.deliveries()), (offset, 1));
        jobs.push(job);
    }
    drop(other);
    drop(jobs.pop());
    let again = next_job(&mut busy).await;
    assert_eq!((again.offset(), again.deliveries()), (5, 2));
    again.release().await.unwrap();
    assert_eq!(next_job(&mut busy).await.deliveries(), 3);
    for job in jobs {
        tokio::spawn(job.ack()).await.unwrap().unwrap();
    }
    cluster.stop().await;
}

/// Returns a worker whose dropped `next` has acquired the third job.
async fn worker_with_unseen_job(topic: &Topic<u32>, group: &str) -> Worker<u32> {
    let mut worker = topic.worker(group).await.unwrap();
    let held = next_job(&mut worker).await;
    next_job(&mut worker).await.ack().await.unwrap();
    assert!(cancel_at(0, worker.next()).await.is_none());
    // Requests are sequential, so the acquisition is complete after this one.
    held.ack().await.unwrap();
    worker
}

#[tokio::test]
async fn a_job_that_the_program_never_saw_does_not_count_as_delivered() {
    let mut cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    topic.create(1).await.unwrap();
    send_all(&topic, 0..3).await;
    let expect_first_delivery = async |topic: &Topic<u32>, group: &str| {
        let job = next_job(&mut topic.worker(group).await.unwrap()).await;
        assert_eq!((job.offset(), job.deliveries()), (2, 1), "{group}");
    };

    let _idle = worker_with_unseen_job(&topic, "idle").await;
    expect_first_delivery(&topic, "idle").await;

    drop(worker_with_unseen_job(&topic, "dropped").await);
    expect_first_delivery(&topic, "dropped").await;

    let _stopped = worker_with_unseen_job(&topic, "stopped").await;
    cluster.restart(0).await.unwrap();
    expect_first_delivery(&topic_at(&cluster, 0), "stopped").await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_loop_that_restarts_after_each_error_keeps_its_job_through_an_outage() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    topic.send(&0).await.unwrap();
    // A slow machine only makes fewer attempts.
    let outage_ends = Instant::now() + Duration::from_secs(4);
    loop {
        let job = next_job(&mut topic.worker("w").await.unwrap()).await;
        assert!(job.deliveries() <= 3);
        if Instant::now() >= outage_ends {
            job.ack().await.unwrap();
            break;
        }
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_job_that_keeps_failing_is_kept_and_can_be_sent_again_to_its_group_alone() {
    let cluster = start(1).await;
    set_group(&cluster, "w", "share.heartbeat.interval.ms", "500").await;
    let topic = topic_at(&cluster, 0);
    let failed = topic.dead_letters("w");
    assert_eq!(failed.redrive().await.unwrap(), 0);
    // The job has nearly the largest size, and its dead letter is larger.
    topic.send(&7).key("k").header("large", vec![0_u8; (1 << 20) - 100]).await.unwrap();
    let mut worker = topic.worker("w").await.unwrap();
    for deliveries in 1..=25 {
        assert!(peek_values(&failed).await.is_empty());
        let job = next_job(&mut worker).await;
        assert_eq!(job.deliveries(), deliveries);
        job.release().await.unwrap();
    }
    assert_eq!(peek_values(&failed).await, [7]);

    // Neither does this skip the retry topic's records, nor does a second failure lead to another retry topic.
    set_group(&cluster, "w", "share.auto.offset.reset", "latest").await;
    for _ in 0..2 {
        assert_eq!(failed.redrive().await.unwrap(), 1);
        assert!(peek_values(&failed).await.is_empty());
        let job = next_job(&mut worker).await;
        assert_eq!((job.topic(), job.key(), job.deliveries()), ("t.retry.w", Some(&b"k"[..]), 1));
        assert!(job.header("large").is_some() && job.header("__dlq.errors.group").is_none());
        job.reject().await.unwrap();
    }
    assert_eq!(peek_values(&failed).await, [7]);
    assert_eq!(kind(topic.redrive().await), INVALID);
    assert_eq!(peek_values(&topic).await, [7]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_job_whose_locks_all_expire_is_kept_and_a_letter_without_a_copy_stays() {
    let cluster = start(1).await;
    set_group(&cluster, "w", "share.delivery.count.limit", "2").await;
    set_group(&cluster, "w", "share.record.lock.duration.ms", "1000").await;
    set_group(&cluster, "w", "share.renew.acknowledge.enable", "false").await;
    set_group(&cluster, "w", "errors.deadletterqueue.copy.record.enable", "false").await;
    let topic = topic_at(&cluster, 0);
    topic.send(&7).await.unwrap();
    let mut worker = topic.worker("w").await.unwrap();
    let failed = topic.dead_letters("w");
    // As after a crash, the jobs are neither renewed nor released.
    let mut held = Vec::new();
    let hold = async {
        loop {
            held.push(next_job(&mut worker).await);
        }
    };
    tokio::select! {
        () = hold => {}
        () = until(async || failed.peek(1).await.unwrap().len() == 1) => {}
    }

    assert_eq!(failed.redrive().await.unwrap(), 0);
    let letters = failed.peek(9).await.unwrap();
    assert_eq!(Vec::from_iter(letters.iter().map(|it| it.header("__dlq.errors.offset"))), [Some(&b"0"[..])]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_job_is_kept_in_a_dead_letter_topic_that_was_created_before_the_first_failure() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    let failed = topic.dead_letters("w");
    failed.set("retention.ms", "86400000").await.unwrap();
    topic.send(&7).header("large", vec![0_u8; (1 << 20) - 100]).await.unwrap();
    next_job(&mut topic.worker("w").await.unwrap()).await.reject().await.unwrap();
    assert_eq!(peek_values(&failed).await, [7]);

    topic.dead_letters("other").set("errors.deadletterqueue.group.enable", "false").await.unwrap();
    assert_eq!(kind(next_job(&mut topic.worker("other").await.unwrap()).await.reject().await), INVALID);
    cluster.stop().await;
}

#[tokio::test]
async fn a_redrive_does_not_depend_on_the_defaults_for_new_topics() {
    let cluster = start_with(1, Settings { auto_create_topics: false, ..Settings::default() }, None).await.unwrap();
    set_group(&cluster, "w", "share.heartbeat.interval.ms", "500").await;
    let topic = topic_at(&cluster, 0);
    topic.set("max.message.bytes", "2000000").await.unwrap();
    // A dead letter can hold this job, but a topic with the default limit cannot.
    topic.send(&7).header("large", vec![0_u8; (1 << 20) - 20]).await.unwrap();
    let mut worker = topic.worker("w").await.unwrap();
    next_job(&mut worker).await.reject().await.unwrap();

    assert_eq!(topic.dead_letters("w").redrive().await.unwrap(), 1);
    assert_eq!(next_job(&mut worker).await.topic(), "t.retry.w");
    cluster.stop().await;
}

#[tokio::test]
async fn a_shutdown_does_not_count_as_a_delivery() {
    let mut cluster = start(1).await;
    send_all(&topic_at(&cluster, 0), 0..1).await;
    let held = next_job(&mut topic_at(&cluster, 0).worker("w").await.unwrap()).await;
    cluster.restart(0).await.unwrap();

    let mut worker = topic_at(&cluster, 0).worker("w").await.unwrap();
    for deliveries in held.deliveries()..8 {
        let job = next_job(&mut worker).await;
        assert_eq!(job.deliveries(), deliveries);
        job.release().await.unwrap();
    }
    // A program that stops drops its handlers first. This backoff is a minute long.
    drop(next_job(&mut worker).await);
    cluster.restart(0).await.unwrap();
    assert_eq!(next_job(&mut topic_at(&cluster, 0).worker("w").await.unwrap()).await.deliveries(), 8);
    cluster.stop().await;
}

#[tokio::test]
async fn settings_are_checked_and_can_delay_a_job() {
    let cluster = start(1).await;
    let queue = cluster.client(0).queue;
    let topic = topic_at(&cluster, 0);
    topic.create(1).await.unwrap();
    assert_eq!(kind(topic.set("retention", "1").await), INVALID);
    assert_eq!(kind(topic.set("retention.ms", "soon").await), INVALID);
    assert_eq!(kind(topic.set("triune.delay.target", "t").await), INVALID);
    assert_eq!(kind(queue.consumer_group("w").set("retention.ms", "1").await), INVALID);
    assert_eq!(kind(queue.consumer_group("w").set("share.delivery.count.limit", "1").await), INVALID);

    let later = queue.topic::<u32>("later");
    for _ in 0..2 {
        later.set("triune.delay.target", "t").await.unwrap();
    }
    let now_ms = raw(0).timestamp_ms;
    later.send(&1).header(DELIVER_AT_HEADER, (now_ms + 3_600_000).to_string()).await.unwrap();
    later.send(&2).header(DELIVER_AT_HEADER, (now_ms + 100).to_string()).await.unwrap();
    assert_eq!(*next_job(&mut topic.worker("w").await.unwrap()).await.value().unwrap(), 2);
    assert_eq!(peek_values(&topic).await, [2]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_held_job_keeps_its_lock_unless_renewals_are_forbidden() {
    let cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    topic.send(&0).await.unwrap();
    for group in ["renewed", "expiring"] {
        set_group(&cluster, group, "share.record.lock.duration.ms", "8000").await;
    }
    set_group(&cluster, "expiring", "share.renew.acknowledge.enable", "false").await;
    let renewed = next_job(&mut topic.worker("renewed").await.unwrap()).await;
    let expired = next_job(&mut topic.worker("expiring").await.unwrap()).await;

    // This waits until the later lock has expired, so the earlier one would have too.
    let again = next_job(&mut topic.worker("expiring").await.unwrap()).await;
    assert_eq!(kind(expired.ack().await), Some(ErrorKind::Conflict));
    again.ack().await.unwrap();
    renewed.ack().await.unwrap();
    cluster.stop().await;
}

async fn add_data_group(cluster: &LocalCluster<Member>) {
    let admin = cluster.member_client(0).clone();
    until(async || {
        let _is_retried = admin.execute(Call::AddDataGroups { total: 1 }).await;
        let layout = requests::layout().linearizable().send(&admin).await;
        layout.is_ok_and(|layout| layout.data_count == 1)
    })
    .await;
}

#[tokio::test]
async fn the_first_rejection_waits_until_its_data_group_knows_the_dead_letter_topic() {
    let cluster = start(3).await;
    add_data_group(&cluster).await;
    let topic = topic_at(&cluster, 0);
    send_all(&topic, 0..2).await;
    for group in ["a", "b", "c", "d", "e"] {
        let mut workers = Vec::new();
        let mut jobs = Vec::new();
        for index in 0..2 {
            let mut worker = topic_at(&cluster, index).worker(group).await.unwrap();
            jobs.push(next_job(&mut worker).await);
            workers.push(worker);
        }
        try_join_all(jobs.into_iter().map(|job| job.reject())).await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_member_without_a_replica_uses_the_others() {
    let mut cluster = start(4).await;
    add_data_group(&cluster).await;
    let topologies = Vec::from_iter((0..4).map(|index| cluster.member_client(index).topology()));
    until(async || topologies.iter().filter(|it| it.borrow().hosts(FIRST_DATA_GROUP)).count() == 3).await;
    let outsider = topologies.iter().position(|it| !it.borrow().hosts(FIRST_DATA_GROUP)).unwrap();
    let topic = topic_at(&cluster, outsider);
    send_all(&topic, 0..10).await;

    // The other member checks the permissions of the caller's user.
    add_reader(&cluster.client(outsider).logins).await;
    until(async || (0..4).all(|index| cluster.client(index).logins.accounts().is_enabled())).await;
    assert_eq!(kind(cluster.client(outsider).queue.as_user("anna").topic::<u32>("t").send(&0).await), DENIED);

    let mut consumer = topic.consumer("c").await.unwrap();
    let job = next_job(&mut topic.worker("w").await.unwrap()).await;
    let leader = topologies.iter().position(|it| it.borrow().led().contains(&FIRST_DATA_GROUP));
    tokio::join!(send_all(&topic, 10..20), cluster.crash(leader.unwrap_or((outsider + 1) % 4)));
    send_all(&topic, 20..21).await;
    job.reject().await.unwrap();
    until(async || topic.dead_letters("w").redrive().await.unwrap() == 1).await;
    for value in 0..21_u32 {
        assert_eq!(*next_record(&mut consumer).await.value().unwrap(), value);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn permissions_apply_as_on_the_port() {
    let cluster = start(1).await;
    let Member { queue, logins } = cluster.client(0);
    let stranger = queue.as_user("stranger").topic::<u32>("t");
    stranger.send(&0).await.unwrap();
    add_reader(&logins).await;
    assert_eq!(kind(stranger.consumer("c").await), DENIED);
    // The second is on a new connection, and exceeds the size limit of a login.
    assert_eq!(kind(stranger.send(&1).await), DENIED);
    assert_eq!(kind(stranger.send(&1).header("large", vec![0_u8; 100_000]).await), DENIED);

    let readable = queue.as_user("anna").topic::<u32>("t");
    assert_eq!(kind(readable.send(&2).await), DENIED);
    assert_eq!(kind(readable.create(1).await), DENIED);
    assert_eq!(kind(readable.consumer("other").await), DENIED);
    assert_eq!(kind(readable.worker("other").await), DENIED);
    next_record(&mut readable.consumer("c").await.unwrap()).await.commit().await.unwrap();
    // A worker needs no permission on its dead letters, and gains none.
    next_job(&mut readable.worker("w").await.unwrap()).await.reject().await.unwrap();
    assert_eq!(peek_values(&queue.topic("dlq.w")).await, [0]);
    assert_eq!(kind(readable.dead_letters("w").peek(1).await), DENIED);
    assert_eq!(kind(readable.dead_letters("w").redrive().await), DENIED);
    assert_eq!(kind(readable.set("retention.ms", "1").await), DENIED);
    assert_eq!(kind(queue.as_user("anna").consumer_group("w").set("share.delivery.count.limit", "2").await), DENIED);

    let writable = queue.as_user("anna").topic::<u32>("own");
    writable.send(&3).await.unwrap();
    assert_eq!(kind(soon(writable.consumer("c").await.unwrap().next()).await.unwrap()), DENIED);
    assert_eq!(kind(soon(writable.worker("w").await.unwrap().next()).await.unwrap()), DENIED);
    assert_eq!(read_all(&queue.topic("t")).await, [0]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_quota_holds_back_only_its_user() {
    let (cluster, mut stock) = start_with_port().await;
    let entity = vec![QuotaEntity { entity_type: "user".into(), entity_name: Some("anna".into()) }];
    let ops = vec![QuotaOp { key: "producer_byte_rate".into(), value_bits: 1024_f64.to_bits(), remove: false }];
    let request = AlterClientQuotasRequest { entries: vec![QuotaAlteration { entity, ops }], validate_only: false };
    assert_eq!(stock.call(&request).await.entries[0].error_code, ErrorCode::NONE);

    let limited = cluster.client(0).queue.as_user("anna").topic::<u32>("t");
    limited.send(&0).header("large", vec![0_u8; 500_000]).await.unwrap();
    let held_back = tokio::spawn(limited.send(&1));
    assert_eq!(read_all(&topic_at(&cluster, 0)).await, [0]);
    cluster.stop().await;
    assert_eq!(kind(held_back.await.unwrap()), Some(ErrorKind::Stopped));
}

#[tokio::test]
async fn a_shutdown_ends_the_streams_and_frees_the_directory() {
    let mut cluster = start(1).await;
    let topic = topic_at(&cluster, 0);
    send_all(&topic, 0..2).await;
    let mut consumer = topic.consumer("c").await.unwrap();
    let mut worker = topic.worker("w").await.unwrap();
    let record = next_record(&mut consumer).await;
    let job = next_job(&mut worker).await;
    cluster.stop_member(0).await;

    assert!(soon(consumer.next()).await.is_none());
    assert!(soon(worker.next()).await.is_none());
    assert_eq!(kind(record.commit().await), Some(ErrorKind::Stopped));
    assert_eq!(kind(topic.send(&2).await), Some(ErrorKind::Stopped));
    assert_eq!(kind(topic.worker("w").await), Some(ErrorKind::Stopped));

    // The old handles do not keep the directory locked.
    cluster.restart(0).await.unwrap();
    std::thread::spawn(move || drop((topic, consumer, worker, record, job))).join().unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn a_shutdown_hands_over_partitions_and_jobs() {
    let (mut cluster, stock) = start_with_port().await;
    let addr = stock.0.peer_addr().unwrap();
    drop(stock);
    send_all(&topic_at(&cluster, 0), 0..2).await;
    let topic = topic_at(&cluster, 0);
    let _consumer = topic.consumer("c").await.unwrap();
    let held = next_job(&mut topic.worker("w").await.unwrap()).await;
    cluster.restart(0).await.unwrap();

    let next = next_job(&mut topic_at(&cluster, 0).worker("w").await.unwrap()).await;
    assert_eq!(next.offset(), held.offset());
    assert!(Stock(TcpStream::connect(addr).await.unwrap()).member_ids("c").await.is_empty());
    cluster.stop().await;
}

#[tokio::test]
async fn wrong_settings_and_names_are_errors() {
    assert!(start_with(1, Settings { partitions_default: 0, ..Settings::default() }, None).await.is_err());
    assert!(start_with(1, Settings { cleanup_interval: Duration::ZERO, ..Settings::default() }, None).await.is_err());

    let cluster = start_with(1, Settings { auto_create_topics: false, ..Settings::default() }, None).await.unwrap();
    let topic = topic_at(&cluster, 0);
    assert_eq!(kind(topic.send(&0).await), INVALID);
    assert_eq!(kind(topic.create(0).await), INVALID);
    assert_eq!(kind(topic.consumer("").await), INVALID);
    let _worker = topic.worker("w").await.unwrap();
    assert_eq!(kind(topic.consumer("w").await), INVALID);
    let misnamed = cluster.client(0).queue.topic::<u32>("no spaces");
    assert_eq!(kind(misnamed.send(&0).await), INVALID);
    assert_eq!(kind(misnamed.worker("w").await), INVALID);
    topic.create(1).await.unwrap();
    topic.send(&0).await.unwrap();
    cluster.stop().await;
}
