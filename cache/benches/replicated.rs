//! The typed client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use std::convert::Infallible;

use criterion::{Criterion, criterion_group, criterion_main};
use futures_util::future::try_join_all;
use tokio::runtime::Runtime;
use triune_cache::config::Settings;
use triune_cache::listener::Listeners;
use triune_cache::member::host::{Host, LocalCluster};

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = LocalCluster::start(async |host: &mut Host| {
        let listeners = Listeners::new(host, Default::default());
        Ok(triune_cache::add(host, &listeners, &Settings::default())?)
    });
    let cluster = runtime.block_on(cluster).unwrap();
    let client = cluster.client(runtime.block_on(cluster.leader()));
    let value = "v".repeat(100);

    let cache = client.cache::<String>("key:");
    let set = || cache.set(1, &value);
    let get = || cache.get(1);
    let reload = async || {
        cache.remove(2).await?;
        cache.get_or_load(2, async || Ok::<_, Infallible>(value.clone())).await
    };
    runtime.block_on(set()).unwrap();

    let mut group = c.benchmark_group("replicated");
    group.bench_function("set", |b| b.iter(|| runtime.block_on(set()).unwrap()));
    group.bench_function("get", |b| b.iter(|| runtime.block_on(get()).unwrap()));
    group.bench_function("remove and load", |b| b.iter(|| runtime.block_on(reload()).unwrap()));
    group.bench_function("64 concurrent sets", |b| {
        b.iter(|| runtime.block_on(try_join_all((0..64).map(|_| set()))).unwrap());
    });
    group.bench_function("64 concurrent gets", |b| {
        b.iter(|| runtime.block_on(try_join_all((0..64).map(|_| get()))).unwrap());
    });
    group.finish();
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
