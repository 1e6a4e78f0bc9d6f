//! The latency of one client of a plain store, at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_member::host::LocalCluster;
use triune_member::store::{PlainStore, RowError, Rows};

struct Sum;

impl PlainStore for Sum {
    type Op = u64;
    type Query = ();
    type Reply = u64;
    type Error = RowError;

    fn apply(rows: &mut Rows, amount: u64) -> Result<u64, RowError> {
        let sum = Self::read(rows, ())? + amount;
        rows.insert_json("sum", &sum)?;
        Ok(sum)
    }

    fn read(rows: &Rows, (): ()) -> Result<u64, RowError> {
        Ok(rows.get_json("sum")?.unwrap_or(0))
    }
}

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(LocalCluster::start(async |host| Ok(host.add_plain_store::<Sum>()))).unwrap();
    let sum = cluster.client(runtime.block_on(cluster.leader()));
    c.bench_function("write", |b| b.iter(|| runtime.block_on(sum.write(1)).unwrap()));
    c.bench_function("linearizable read", |b| b.iter(|| runtime.block_on(sum.read(())).unwrap()));
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
