//! The latency of one typed client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_kv::listener::Listeners;
use triune_kv::member::host::LocalCluster;

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = LocalCluster::start(async |host| {
        let listeners = Listeners::new(host, Default::default());
        Ok(triune_kv::add(host, &listeners, &Default::default())?)
    });
    let cluster = runtime.block_on(cluster).unwrap();
    let client = cluster.client(runtime.block_on(cluster.leader()));
    let texts = client.kv::<String>("text/");
    let text = "x".repeat(256);
    let put = async || texts.put("k", &text).await.unwrap();
    let get = async || texts.get("k").await.unwrap().unwrap();
    let lock = async || client.lock("job").await.unwrap().unlock().await.unwrap();

    runtime.block_on(put());
    c.bench_function("put of 256 B", |b| b.iter(|| runtime.block_on(put())));
    c.bench_function("linearizable get", |b| b.iter(|| runtime.block_on(get())));
    c.bench_function("lock and unlock", |b| b.iter(|| runtime.block_on(lock())));
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
