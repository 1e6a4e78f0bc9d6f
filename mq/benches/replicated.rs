//! The latency of one client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_mq::member::host::LocalCluster;
use triune_mq::store::{Op, QueueReply};
use triune_mq::{Append, Batch, NewTopic, RawRecord, tasks};

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = LocalCluster::start(async |host| Ok(tasks::add_store(host, &Default::default()).0));
    let cluster = runtime.block_on(cluster).unwrap();
    let queue = &cluster.members[cluster.leader().unwrap()].1;
    runtime.block_on(queue.write(Op::CreateTopics(vec![NewTopic::new("t", 1)]))).unwrap();
    for count in [1, 100] {
        let batch = Batch::build(&vec![RawRecord::new(vec![7; 256]); count], None);
        let produce = Op::Produce(vec![Append { topic: "t".into(), partition: 0, batch }]);
        c.bench_function(&format!("produce {count} x 256 B"), |b| {
            b.iter(|| {
                let answer = runtime.block_on(queue.write(produce.clone())).unwrap();
                assert!(matches!(answer, QueueReply::Produce(results) if results[0].is_ok()));
            });
        });
    }
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
