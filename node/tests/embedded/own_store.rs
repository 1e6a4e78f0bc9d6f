//! A store of the application: one row that all members write, and members with different versions of its code.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use triune_member::api::{Call, Reply};
use triune_node::{BoxError, Client, Config, ErrorKind, LocalCluster, Node, PlainStore, Rows};

use crate::harness::until_async;
use crate::{Counter, Scratch, free_addr};

/// A later version of `Counter<0>`, which rejects large amounts.
struct Strict;

impl PlainStore for Strict {
    type Op = u64;
    type Query = ();
    type Reply = u64;
    type Error = BoxError;

    fn apply(rows: &mut Rows, added: u64) -> Result<u64, BoxError> {
        if added > 10 { Err("too many".into()) } else { Ok(Counter::<0>::apply(rows, added)?) }
    }

    fn read(rows: &Rows, (): ()) -> Result<u64, BoxError> {
        Ok(Counter::<0>::read(rows, ())?)
    }
}

#[tokio::test]
async fn a_commit_is_on_a_member_with_another_version_of_the_store_and_on_one_without_it() {
    let dir = Scratch::new();
    let peers = ["a", "b", "c"].map(|name| (name, free_addr()));
    let member = |name: &str| Node::builder(Config::new(name, dir.0.join(name)).peers(peers.clone()));
    let (a, b, c) = tokio::try_join!(
        member("a").store::<Counter<0>>().start(),
        member("b").start(),
        member("c").store::<Strict>().start(),
    )
    .unwrap();
    let db = a.client().timeout(PATIENCE);
    let order = db.txn().idempotency_key(2).put(&db.kv::<u64>("order/"), 2, &50).send(&db.topic::<u64>("orders"), &2);
    order.apply(&db.store::<Counter<0>>(), 50).commit().await.unwrap();

    for node in [&a, &b, &c] {
        let db = node.client().timeout(PATIENCE);
        assert_eq!(db.kv::<u64>("order/").get(2).await.unwrap().map(|entry| entry.value), Some(50));
    }
    let strict = c.client().timeout(PATIENCE).store::<Strict>();
    assert_eq!(strict.write(11).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(strict.write(1).await.unwrap(), 51);

    b.shutdown().await.unwrap();
    let b = member("b").store::<Strict>().start().await.unwrap();
    assert_eq!(b.client().timeout(PATIENCE).store::<Strict>().read(()).await.unwrap(), 51);
    tokio::try_join!(a.shutdown(), b.shutdown(), c.shutdown()).unwrap();
}

#[tokio::test]
async fn a_write_to_a_hot_row_is_not_starved_by_those_at_the_leader() {
    let cluster = Node::local_cluster().store::<Counter<0>>().start().await.unwrap();
    let leader = cluster.leader().await;
    let mut flood = JoinSet::new();
    for _ in 0..4 {
        flood.spawn(add(cluster.client(leader).timeout(PATIENCE), u64::MAX, false));
    }
    let counter = cluster.client((leader + 1) % 3).timeout(PATIENCE).store::<Counter<0>>();
    until_async("the leader writes", async || counter.read(()).await.ok().filter(|sum| *sum > 0)).await;
    let before = counter.read(()).await.unwrap();
    let mut after = before;
    for _ in 0..20 {
        after = counter.write(1).await.unwrap();
    }
    assert!(after - before < 20 * 10, "20 writes have waited for {}", after - before);
    flood.shutdown().await;
    cluster.stop().await;
}

/// With `HOT_ROW_WRITES=960` and `--nocapture`, this is the benchmark of one hot row.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::print_stdout, reason = "it is also a benchmark")]
async fn every_member_gets_its_writes_to_a_hot_row_through() {
    let writes = std::env::var("HOT_ROW_WRITES").map_or(48, |writes| writes.parse().unwrap());
    let cluster = Node::local_cluster().store::<Counter<0>>().start().await.unwrap();
    let leader = cluster.leader().await;
    let mut total = 0;
    for is_txn in [false, true] {
        for (members, callers) in [(1, 1), (1, 48), (3, 3), (3, 48)] {
            let first_index = log_index(&cluster).await;
            let began = Instant::now();
            let mut tasks = JoinSet::new();
            for caller in 0..callers {
                let db = cluster.client((leader + caller % members) % 3).timeout(PATIENCE);
                tasks.spawn(add(db, writes / callers as u64, is_txn));
            }
            let slowest = tasks.join_all().await.into_iter().max().unwrap();
            let rate = writes as f64 / began.elapsed().as_secs_f64();
            let entries = (log_index(&cluster).await - first_index - 1) as f64 / writes as f64;
            let kind = if is_txn { "transactions" } else { "writes" };
            println!("{kind} of {callers} callers at {members} members: {rate:.0}/s, {entries:.2} entries each");
            println!("    the slowest took {slowest:?}");
            // Without turns, each write would need about as many entries as there are callers.
            assert!(entries < 4.0, "{entries} entries for each write");
            total += writes / callers as u64 * callers as u64;
            assert_eq!(cluster.client(0).store::<Counter<0>>().read(()).await.unwrap(), total);
        }
    }
    cluster.stop().await;
}

/// Returns the highest latency.
async fn add(db: Client, writes: u64, is_txn: bool) -> Duration {
    let counter = db.store::<Counter<0>>();
    let mut slowest = Duration::ZERO;
    for _ in 0..writes {
        let began = Instant::now();
        if is_txn {
            db.txn().put(&db.kv::<u64>("order/"), 0, &0).apply(&counter, 1).commit().await.unwrap();
        } else {
            counter.write(1).await.unwrap();
        }
        slowest = slowest.max(began.elapsed());
    }
    slowest
}

async fn log_index(cluster: &LocalCluster<Client>) -> u64 {
    let reply = cluster.member_client(0).execute(Call::Probe { group: 0 }).await.unwrap();
    let Reply::Probe { index } = reply else { panic!("{reply:?}") };
    index
}

const PATIENCE: Duration = Duration::from_secs(120);
