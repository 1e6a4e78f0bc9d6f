//! The latency of a transaction across the three stores, for one client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_cache::store::CacheStore;
use triune_cache::txn::{self as cache, Step};
use triune_kv::mvcc::{PutOp, Request, TxnOp};
use triune_kv::store::KvStore;
use triune_member::host::LocalCluster;
use triune_mq::Publish;
use triune_txn::global::{Branch, Transaction};

fn order() -> Transaction {
    let mut order = Transaction::default();
    let row = PutOp { key: "order/1".into(), value: "paid".into(), ..PutOp::default() };
    order.push::<TxnOp>(Branch::Success, Request::Put(row).into());
    order.push::<cache::Txn>(Branch::Success, Step::set(0, "order/1".into(), "paid".into(), None));
    order.push::<triune_mq::Txn>(Branch::Success, Publish::new("orders", "paid").into());
    order
}

fn one_commit(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime
        .block_on(LocalCluster::start(async |host| {
            let (_queue, _tasks) = triune_mq::tasks::add_store(host, &Default::default());
            host.add_store::<KvStore>(Default::default());
            host.add_store::<CacheStore>(Default::default());
            Ok(())
        }))
        .unwrap();
    let leader = cluster.members[cluster.leader().unwrap()].0.member_client();
    c.bench_function("a row, a cache key and a record", |b| {
        b.iter(|| {
            assert_eq!(runtime.block_on(order().commit(leader, None)).unwrap().branch, Branch::Success);
        });
    });
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, one_commit);
criterion_main!(benches);
