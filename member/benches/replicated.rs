//! The latency of one client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_member::api::Call;
use triune_member::host::LocalCluster;

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(LocalCluster::start(async |_| Ok(()))).unwrap();
    let leader = cluster.members[cluster.leader().unwrap()].0.member_client();
    for (name, call) in [("empty write", Call::Probe { group: 0 }), ("linearizable read", Call::Health)] {
        c.bench_function(name, |b| b.iter(|| runtime.block_on(leader.execute(call.clone())).unwrap()));
    }
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
