//! The latency of the typed client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use futures_util::future::try_join_all;
use tokio::runtime::Runtime;
use triune_mq::listener::{self, Listeners};
use triune_mq::member::host::{Host, LocalCluster};

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = LocalCluster::start(async |host: &mut Host| {
        let listeners = Listeners::new(host, listener::Settings::default());
        Ok(triune_mq::add(host, &listeners, &Default::default())?)
    });
    let cluster = runtime.block_on(cluster).unwrap();
    let queue = cluster.client(runtime.block_on(cluster.leader()));
    let value = "x".repeat(256);

    let sent = queue.topic::<String>("sent");
    for count in [1, 100] {
        c.bench_function(&format!("send {count} x 256 B"), |b| {
            b.iter(|| runtime.block_on(try_join_all((0..count).map(|_| sent.send(&value)))).unwrap());
        });
    }

    let events = queue.topic::<String>("events");
    let mut consumer = runtime.block_on(events.consumer("consumer")).unwrap();
    c.bench_function("send, consume and commit", |b| {
        b.iter(|| {
            runtime.block_on(events.send(&value)).unwrap();
            let record = runtime.block_on(consumer.next()).unwrap().unwrap();
            runtime.block_on(record.commit()).unwrap();
        });
    });

    let jobs = queue.topic::<String>("jobs");
    let mut worker = runtime.block_on(jobs.worker("worker")).unwrap();
    c.bench_function("send, acquire and acknowledge", |b| {
        b.iter(|| {
            runtime.block_on(jobs.send(&value)).unwrap();
            let job = runtime.block_on(worker.next()).unwrap().unwrap();
            runtime.block_on(job.ack()).unwrap();
        });
    });
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
