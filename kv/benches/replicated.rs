//! The latency of one client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_kv::member::host::LocalCluster;
use triune_kv::mvcc::{PutOp, RangeOp};
use triune_kv::store::{KvStore, Limits, Op, Query};

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = LocalCluster::start(async |host| Ok(host.add_store::<KvStore>(Limits::default())));
    let cluster = runtime.block_on(cluster).unwrap();
    let kv = &cluster.members[cluster.leader().unwrap()].1;
    let put = Op::Put(PutOp { key: "k".into(), value: vec![7; 256].into(), ..PutOp::default() });
    c.bench_function("put of 256 B", |b| b.iter(|| runtime.block_on(kv.write(put.clone())).unwrap()));
    let get = Query::Range(RangeOp { key: "k".into(), ..RangeOp::default() });
    c.bench_function("linearizable get", |b| b.iter(|| runtime.block_on(kv.read(get.clone())).unwrap()));
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
