//! Transactions of the embedded client: guards, vetoes, the rules of the ports, cancellation and a crash.

#[path = "../member/stock.rs"]
mod stock;

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use triune_cache::internal::partition::{Span, Step};
use triune_cache::internal::store::{self as cache_store, CacheReply, CacheStore};
use triune_listener::requests::{AuditFrom, AuditKind, AuditLog, AuditQuery};
use triune_member::api::{Call, Consistency};
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::users::{self, Permission, Role, User};
use triune_mq::internal::CommitOffset;
use triune_mq::internal::store::{end_offset, requests};
use triune_node::{
    Client, Consumer, Error, ErrorKind, FailedGuard, LocalCluster, LocalClusterBuilder, Node, Outcome, PlainStore,
    Record, RowError, Rows, Txn,
};
use triune_txn::global::{Branch, Transaction};

use self::stock::{Change, Stock, StockError};
use crate::{Counter, Scratch};

#[tokio::test]
async fn a_conflict_names_the_guard_that_is_false() {
    let cluster = start(one_member()).await;
    let db = cluster.client(0);
    let prices = db.kv::<u32>("price/");
    prices.put("tea", &1).await.unwrap();
    let entry = prices.get("tea").await.unwrap().unwrap();
    let lock = db.kv_client().lock_ttl(PATIENCE).lock("billing").await.unwrap();
    let guarded = |id| order(&db, id).while_holding(&lock).if_unchanged(&entry).if_absent(&prices, "rum");
    guarded(0).put(&prices, "rum", &2).commit().await.unwrap();

    assert_eq!(failed_guard(guarded(1)).await, FailedGuard::IfAbsent { key: "price/rum".into() });
    db.txn().delete(&prices, "rum").put(&prices, "tea", &1).commit().await.unwrap();
    assert!(prices.get("rum").await.unwrap().is_none());
    assert_eq!(failed_guard(guarded(1)).await, FailedGuard::IfUnchanged { key: "price/tea".into() });

    let late = order(&db, 1).while_holding(&lock);
    let repeat = guarded(0);
    lock.unlock().await.unwrap();
    let successor = db.lock("billing").await.unwrap();
    assert!(matches!(failed_guard(late).await, FailedGuard::WhileHolding { .. }));
    assert_eq!(repeat.commit().await.unwrap(), Outcome::AlreadyCommitted);
    assert_orders(&cluster, 0, 1).await;

    // The conflicts have not used up the idempotency key.
    order(&db, 1).commit().await.unwrap();
    assert_orders(&cluster, 0, 2).await;
    drop(successor);
    cluster.stop().await;
    assert_eq!(kind(order(&db, 2).commit().await), ErrorKind::Stopped);
}

#[tokio::test]
async fn a_veto_changes_no_store_in_any_group() {
    for cluster in [start(one_member()).await, with_cache_in_a_data_group(one_member()).await] {
        let db = cluster.client(0);
        let stock = db.store::<Stock>();
        order(&db, 0).commit().await.unwrap();
        // Alone, this reservation would pass. The order before it takes one more unit.
        let cases =
            [(Change::Reserve(UNITS - 1), StockError::SoldOut(UNITS - 2)), (Change::Spoil, StockError::Spoiled)];
        for (change, veto) in cases {
            let error = order(&db, 1).apply(&stock, change).commit().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Conflict);
            assert_eq!(error.downcast_ref::<StockError>(), Some(&veto));
            assert!(error.to_string().contains("Stock"), "{error}");
        }
        assert_eq!(kind(stock.write(Change::Spoil).await), ErrorKind::Conflict);

        let repeat = order(&db, 0).apply(&stock, Change::Spoil);
        assert_eq!(repeat.commit().await.unwrap(), Outcome::AlreadyCommitted);
        assert_orders(&cluster, 0, 1).await;
        cluster.stop().await;
    }
}

#[tokio::test]
async fn a_store_that_panics_changes_nothing_and_stops_no_member() {
    let mut cluster = start(one_member().store::<Divider>()).await;
    let db = cluster.client(0);
    let divider = db.store::<Divider>();
    divider.write(4).await.unwrap();
    let error = order(&db, 0).apply(&divider, 0).commit().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    assert!(error.to_string().contains("divide by zero"), "{error}");
    assert_eq!(kind(divider.read(0).await), ErrorKind::Invalid);
    assert_eq!(divider.read(1).await.unwrap(), 4);

    cluster.crash(0).await;
    cluster.restart(0).await.unwrap();
    assert_orders(&cluster, 0, 0).await;
    assert_eq!(cluster.client(0).store::<Divider>().read(1).await.unwrap(), 4);
    cluster.stop().await;
}

/// Panics for the divisor 0, in a write only after it has changed its row.
struct Divider;

impl PlainStore for Divider {
    type Op = u64;
    type Query = u64;
    type Reply = u64;
    type Error = RowError;

    fn apply(rows: &mut Rows, divisor: u64) -> Result<u64, RowError> {
        rows.insert_json("last", &divisor)?;
        Self::read(rows, divisor)
    }

    fn read(rows: &Rows, divisor: u64) -> Result<u64, RowError> {
        Ok(rows.get_json::<u64>("last")?.unwrap_or(0) / divisor)
    }
}

#[tokio::test]
async fn a_record_is_consumed_once_and_a_recreated_topic_starts_over() {
    let cluster = start(one_member()).await;
    let db = cluster.client(0);
    let stock = db.store::<Stock>();
    let input = db.topic::<u32>("input");
    let process = |record: &Record<u32>| db.txn().consume(record).apply(&stock, Change::Reserve(1));
    let mut batch = db.txn().traceparent(TRACE);
    for number in 0..5 {
        batch = batch.send_keyed(&input, "key", &number);
    }
    batch.commit().await.unwrap();
    let records = take(input.consumer("billing").await.unwrap(), 5).await;
    assert_eq!(records[0].key(), Some(&b"key"[..]));
    assert_eq!(records[0].header("traceparent"), Some(TRACE.as_bytes()));

    process(&records[0]).commit().await.unwrap();
    assert_eq!(process(&records[0]).commit().await.unwrap(), Outcome::AlreadyCommitted);
    // A batch after a gap, and then a skipped record and a batch that overlaps.
    process(&records[3]).consume(&records[2]).commit().await.unwrap();
    for late in [process(&records[1]), process(&records[3]).consume(&records[4])] {
        assert!(matches!(failed_guard(late).await, FailedGuard::Consume { next_offset: 4, .. }));
    }

    let zombie = process(&records[4]);
    drop(records);
    let next = take(input.consumer("billing").await.unwrap(), 1).await.remove(0);
    assert_eq!(next.offset(), 4);
    process(&next).commit().await.unwrap();
    assert_eq!(zombie.commit().await.unwrap(), Outcome::AlreadyCommitted);
    drop(next);
    assert_eq!(stock.read(()).await.unwrap(), UNITS - 3);

    let of_old_topic = process(&take(input.consumer("other").await.unwrap(), 1).await[0]);
    requests::delete_topics(vec!["input".into()]).send(cluster.member_client(0)).await.unwrap();
    db.txn().send(&input, &9).commit().await.unwrap();
    assert_eq!(kind(of_old_topic.commit().await), ErrorKind::Invalid);
    let of_new_topic = process(&take(input.consumer("billing").await.unwrap(), 1).await[0]);
    of_new_topic.commit().await.unwrap();
    assert_eq!(stock.read(()).await.unwrap(), UNITS - 4);
    cluster.stop().await;
}

#[tokio::test]
async fn a_reset_makes_a_running_consumer_replay() {
    let cluster = start(one_member()).await;
    add_data_group(&cluster).await;
    let db = cluster.client(0).timeout(PATIENCE);
    let stock = db.store::<Stock>();
    let input = db.topic::<u32>("input");
    let process = |record: &Record<u32>| db.txn().consume(record).apply(&stock, Change::Reserve(1));
    db.txn().send_keyed(&input, "key", &0).send_keyed(&input, "key", &1).commit().await.unwrap();
    let mut consumer = input.consumer("billing").await.unwrap();
    for _ in 0..2 {
        process(&consumer.next().await.unwrap().unwrap()).commit().await.unwrap();
    }

    let first = CommitOffset { consumer_group: "billing".into(), topic: "input".into(), partition: 0, offset: 0 };
    let mut reset = Transaction::default();
    reset.push::<triune_mq::internal::Txn>(Branch::Success, first.into());
    reset.commit(cluster.member_client(0), None).await.unwrap();
    db.txn().send_keyed(&input, "key", &2).commit().await.unwrap();
    let stale = consumer.next().await.unwrap().unwrap();
    assert!(matches!(failed_guard(process(&stale)).await, FailedGuard::Consume { next_offset: 0, .. }));

    // A batch with records from before and after the reset would commit over the replay.
    let first = consumer.next().await.unwrap().unwrap();
    assert!(matches!(failed_guard(process(&stale).consume(&first)).await, FailedGuard::Consume { next_offset: 0, .. }));

    for offset in 0..3 {
        let record = consumer.next().await.unwrap().unwrap();
        assert_eq!((record.offset(), process(&record).commit().await.unwrap()), (offset, Outcome::Committed));
    }
    assert_eq!(stock.read(()).await.unwrap(), UNITS - 5);
    drop((stale, first, consumer));
    cluster.stop().await;
}

#[tokio::test]
async fn the_limits_of_the_ports_apply() {
    let limited = one_member().set("cache.maxmemory", "1MiB").set("etcd.txn_ops_max", 5);
    let cluster = start(limited.set("etcd.request_size_max", "64KiB")).await;
    let db = cluster.client(0);
    let texts = db.kv::<String>("");
    let large = "x".repeat(400 << 10);
    // It has the ID and the query of the stock.
    let missing = db.store::<Counter<7>>();
    for (invalid, reason) in [
        (order(&db, 0).delete(&texts, "a").delete(&texts, "b"), "too many operations"),
        (order(&db, 0).put(&texts, "large", &large), "too large"),
        (order(&db, 0).delete(&texts, ".triune/cache/0/a"), "reserved"),
        (order(&db, 0).idempotency_key(""), "1 to 512 bytes"),
        (order(&db, 0).apply(&missing, 1), "Counter<7>"),
    ] {
        let error = invalid.commit().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
    assert_eq!(kind(missing.read(()).await), ErrorKind::Invalid);

    let filler = db.cache::<String>("filler:");
    for key in 0..3 {
        db.txn().set(&filler, key, &large).commit().await.unwrap();
    }
    assert_eq!(kind(order(&db, 0).commit().await), ErrorKind::Exhausted);
    assert_orders(&cluster, 0, 0).await;
    db.txn().remove(&filler, 0).remove(&filler, 1).commit().await.unwrap();
    order(&db, 0).commit().await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn the_quota_rejects_a_whole_transaction_and_each_outcome_is_counted() {
    let dir = Scratch::new();
    let node = Node::builder(dir.config("a").set("etcd.quota", "64KiB")).store::<Stock>().start().await.unwrap();
    let db = node.client().timeout(PATIENCE);
    let stock = db.store::<Stock>();
    stock.write(Change::Add(UNITS)).await.unwrap();
    order(&db, 0).commit().await.unwrap();
    assert_eq!(order(&db, 0).commit().await.unwrap(), Outcome::AlreadyCommitted);
    let large = order(&db, 1).put(&db.kv::<String>(""), "large", &"x".repeat(100 << 10));
    assert_eq!(kind(large.commit().await), ErrorKind::Exhausted);
    assert_eq!(stock.read(()).await.unwrap(), UNITS - 1);

    // Each attempt is counted, so a retry can raise these numbers.
    let metrics = node.metrics().await;
    for outcome in ["committed", "guard_failed", "rejected"] {
        let series = format!(r#"triune_commits_total{{origin="embedded",outcome="{outcome}"}} "#);
        let count = metrics.lines().find_map(|line| line.strip_prefix(series.as_str())).unwrap();
        assert_ne!(count, "0", "{outcome}");
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_user_needs_each_permission_and_a_denial_is_audited() {
    let cluster = start(one_member()).await;
    let member = cluster.member_client(0);
    let change = async |op: users::Op| member.execute(Call::write(op)).await.unwrap();
    let role = |key: &str| {
        let permission = Permission { kind: Permission::WRITE, key: key.into(), range_end: Vec::new() };
        Role { name: "shop".into(), permissions: vec![permission] }
    };
    let user = User { name: "clerk".into(), roles: vec!["shop".into()], ..User::default() };
    change(users::Op::Bootstrap(Box::default())).await;
    change(users::Op::AddRole("shop".into())).await;
    change(users::Op::PutUser(user.into())).await;

    // The stores check in this order, so each denial is that of the next one.
    let clerk = cluster.client(0).as_user("clerk");
    for key in [".triune/cursor/order-0", "order/0", ".triune/cache/*/order:0", ".triune/mq/orders"] {
        assert_eq!(kind(order(&clerk, 0).commit().await), ErrorKind::PermissionDenied, "without {key}");
        change(users::Op::Grant(role(key))).await;
    }
    let stock = clerk.store::<Stock>();
    assert_eq!(kind(order(&clerk, 0).apply(&stock, Change::Add(1)).commit().await), ErrorKind::PermissionDenied);
    assert_eq!(kind(stock.write(Change::Add(1)).await), ErrorKind::PermissionDenied);
    assert_eq!(kind(stock.read(()).await), ErrorKind::PermissionDenied);
    assert_eq!(kind(order(&clerk.as_user("nobody"), 0).commit().await), ErrorKind::PermissionDenied);
    order(&clerk, 0).commit().await.unwrap();
    assert_orders(&cluster, 0, 1).await;

    let query = AuditQuery { kind: AuditKind::Denial, from: AuditFrom::Offset(0), bytes_max: 1 };
    let first_entry = async || AuditLog::read(member, query, Consistency::Linearizable).await.ok()?.entries.pop();
    let entry: serde_json::Value = serde_json::from_slice(&until(first_entry).await.1.json).unwrap();
    for (field, expected) in [("port", "embedded"), ("operation", "Txn"), ("user", "clerk"), ("target", "order/0")] {
        assert_eq!(entry[field], expected, "{entry}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_commit_can_be_dropped_at_every_await() {
    for cluster in [start(one_member()).await, with_cache_in_a_data_group(one_member()).await] {
        let db = cluster.client(0);
        let mut id = 0_u64;
        while triune_sim::cancel_at(id as usize, order(&db, id).commit()).await.is_none() {
            // If a part of the dropped transaction has taken effect, this repeats that part or omits the others.
            order(&db, id).commit().await.unwrap();
            id += 1;
        }
        order(&db, id).commit().await.unwrap();
        assert_orders(&cluster, 0, id + 1).await;
        cluster.stop().await;
    }
}

#[tokio::test]
async fn orders_in_flight_at_a_crash_of_the_leader_take_effect_once() {
    let mut cluster = start(Node::local_cluster()).await;
    let leader = cluster.leader().await;
    let survivor = (leader + 1) % 3;
    let mut customers = JoinSet::new();
    for first in [0, 8, 16, 24] {
        let preferred = cluster.client(if first < 16 { leader } else { survivor });
        let fallback = cluster.client(survivor).timeout(PATIENCE);
        customers.spawn(async move {
            for id in first..first + 8 {
                if order(&preferred, id).commit().await.is_err() {
                    order(&fallback, id).commit().await.unwrap();
                }
            }
        });
    }
    order(&cluster.client(leader).timeout(PATIENCE), 32).commit().await.unwrap();
    cluster.crash(leader).await;
    customers.join_all().await;

    let repeat = order(&cluster.client(survivor).timeout(PATIENCE), 32);
    assert_eq!(repeat.commit().await.unwrap(), Outcome::AlreadyCommitted);
    assert_orders(&cluster, survivor, 33).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_member_without_a_replica_of_the_cache_commits_reads_and_fills() {
    let cluster = with_cache_in_a_data_group(Node::local_cluster().members(4)).await;
    let hosts = |index: &usize| cluster.member_client(*index).topology().borrow().hosts(FIRST_DATA_GROUP);
    until(async || ((0..4).filter(hosts).count() == 3).then_some(())).await;
    let outsider = (0..4).find(|index| !hosts(index)).unwrap();
    let [db, other] = [outsider, (outsider + 1) % 4].map(|index| cluster.client(index).timeout(PATIENCE));

    order(&db, 0).commit().await.unwrap();
    assert_eq!(order(&db, 0).commit().await.unwrap(), Outcome::AlreadyCommitted);
    assert_orders(&cluster, (outsider + 1) % 4, 1).await;
    assert_eq!(db.cache::<u64>("order:").get(0).await.unwrap(), Some(0));

    for (db, loaded) in [(&db, 7), (&other, 8)] {
        let price = db.cache::<u64>("price:").get_or_load("tea", async || Ok::<_, Error>(loaded)).await;
        assert_eq!(price.unwrap(), 7, "only the first call loads");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn concurrent_calls_of_the_typed_cache_get_their_own_replies_from_several_groups() {
    let cluster = start(Node::local_cluster().members(3)).await;
    add_data_group(&cluster).await;
    move_to_data_group(&cluster, 0..=8191).await;

    // The calls at one member share pipelines, whose keys alternate between the groups.
    let mut calls = JoinSet::new();
    for id in 0..48 {
        let [own, other] = [id, id + 1].map(|at| cluster.client(at % 3).timeout(PATIENCE).cache::<usize>("page:"));
        calls.spawn(async move {
            own.set(id, &id).await.unwrap();
            assert_eq!(other.get(id).await.unwrap(), Some(id));
            assert!(other.remove(id).await.unwrap());
            for (cache, loaded) in [(own, id + 100), (other, 0)] {
                assert_eq!(cache.get_or_load(id, async || Ok::<_, Error>(loaded)).await.unwrap(), id + 100);
            }
        });
    }
    calls.join_all().await;
    cluster.stop().await;
}

fn one_member() -> LocalClusterBuilder {
    Node::local_cluster().members(1)
}

async fn start(builder: LocalClusterBuilder) -> LocalCluster<Client> {
    let cluster = builder.store::<Stock>().start().await.unwrap();
    let db = cluster.client(0).timeout(PATIENCE);
    // With a key, the write is retried after an election.
    db.txn().idempotency_key("stock").apply(&db.store::<Stock>(), Change::Add(UNITS)).commit().await.unwrap();
    cluster
}

/// Adds the first data group, and waits until new topics use it.
async fn add_data_group(cluster: &LocalCluster<Client>) {
    let member = cluster.member_client(0);
    until(async || {
        let _is_retried = member.execute(Call::AddDataGroups { total: 1 }).await;
        requests::layout().linearizable().send(member).await.ok().filter(|layout| layout.data_count == 1)
    })
    .await;
}

/// Each order then needs two-phase commit.
async fn with_cache_in_a_data_group(builder: LocalClusterBuilder) -> LocalCluster<Client> {
    let cluster = start(builder).await;
    add_data_group(&cluster).await;
    move_to_data_group(&cluster, 0..=16_383).await;
    cluster
}

async fn move_to_data_group(cluster: &LocalCluster<Client>, slots: RangeInclusive<u16>) {
    let member = cluster.member_client(0);
    let assign = Step::Assign(Span::new(slots.clone(), FIRST_DATA_GROUP));
    member.execute(Call::write(cache_store::Op::Step(assign))).await.unwrap();
    until(async || {
        let reply = member.execute(Call::read_local::<CacheStore>(cache_store::Query::Ownership)).await.ok()?;
        let CacheReply::Ownership(ownership) = reply.downcast::<CacheReply>()? else { return None };
        slots.clone().all(|slot| ownership.layout.map.group_of(slot) == FIRST_DATA_GROUP).then_some(())
    })
    .await;
}

/// Writes to all four stores.
fn order(db: &Client, id: u64) -> Txn {
    db.txn()
        .idempotency_key(format!("order-{id}"))
        .put(&db.kv::<u64>("order/"), id, &id)
        .set(&db.cache::<u64>("order:"), id, &id)
        .send(&db.topic::<u64>("orders"), &id)
        .apply(&db.store::<Stock>(), Change::Reserve(1))
}

/// Asserts that each store has exactly the orders below `count`.
async fn assert_orders(cluster: &LocalCluster<Client>, member: usize, count: u64) {
    let db = cluster.client(member).timeout(PATIENCE);
    for id in 0..=count {
        let expected = (id < count).then_some(id);
        assert_eq!(db.kv::<u64>("order/").get(id).await.unwrap().map(|entry| entry.value), expected);
        assert_eq!(db.cache::<u64>("order:").get(id).await.unwrap(), expected);
    }
    assert_eq!(db.store::<Stock>().read(()).await.unwrap(), UNITS - count);
    // The record of a dropped commit may still be on its way to another group.
    let records = until(async || {
        let end = end_offset(cluster.member_client(member), "orders", 0).await.ok()?.unwrap_or(0).cast_unsigned();
        (end >= count).then_some(end)
    });
    assert_eq!(records.await, count);
}

async fn failed_guard(txn: Txn) -> FailedGuard {
    let error = txn.commit().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    error.downcast_ref::<FailedGuard>().unwrap().clone()
}

fn kind(result: Result<impl Debug, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

async fn take(mut consumer: Consumer<u32>, count: usize) -> Vec<Record<u32>> {
    let mut records = Vec::new();
    while records.len() < count {
        records.push(tokio::time::timeout(PATIENCE, consumer.next()).await.unwrap().unwrap().unwrap());
    }
    records
}

async fn until<T>(probe: impl AsyncFn() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(Instant::now() < deadline, "the condition never became true");
        sleep(Duration::from_millis(20)).await;
    }
}

const UNITS: u64 = 1_000;
const PATIENCE: Duration = Duration::from_secs(120);
const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
