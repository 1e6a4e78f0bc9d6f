//! The latency of a transaction across the three stores, for one client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_node::{Client, Node, Txn};

fn order(db: &Client) -> Txn {
    db.txn()
        .put(&db.kv::<u32>("order/"), 1, &250)
        .set(&db.cache::<u32>("order:"), 1, &250)
        .send(&db.topic::<u32>("orders"), &250)
}

fn one_commit(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(Node::local_cluster().start()).unwrap();
    let db = cluster.client(runtime.block_on(cluster.leader()));
    c.bench_function("a row, a cache key and a record", |b| b.iter(|| runtime.block_on(order(&db).commit()).unwrap()));

    let mut request_id = 0_u64;
    c.bench_function("the same with an idempotency key", |b| {
        b.iter(|| {
            request_id += 1;
            runtime.block_on(order(&db).idempotency_key(request_id).commit()).unwrap()
        });
    });
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, one_commit);
criterion_main!(benches);
