//! The latency of one client at the leader of three members.
//!
//! They have an in-memory network, and sync real files in the temporary directory.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_cache::listener::{self, Listeners};
use triune_cache::member::host::LocalCluster;
use triune_cache::service;

const FIRST_PORT: u16 = 16_379;

fn replicated(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let mut port = FIRST_PORT;
    let cluster = LocalCluster::start(async |host| {
        let (listeners, addr) = (Listeners::new(host, listener::Settings::default()), ([127, 0, 0, 1], port).into());
        port += 1;
        service::serve(host, &listeners, addr, &Default::default()).await?;
        Ok(addr)
    });
    let cluster = runtime.block_on(cluster).unwrap();
    let mut client = TcpStream::connect(cluster.members[cluster.leader().unwrap()].1).unwrap();
    for (name, command, reply) in
        [("durable SET", "SET k v\r\n", "+OK\r\n"), ("durable GET", "GET k\r\n", "$1\r\nv\r\n")]
    {
        let mut received = vec![0; reply.len()];
        c.bench_function(name, |b| {
            b.iter(|| {
                client.write_all(command.as_bytes()).and_then(|()| client.read_exact(&mut received)).unwrap();
                assert_eq!(received, reply.as_bytes());
            });
        });
    }
    runtime.block_on(cluster.stop());
}

criterion_group!(benches, replicated);
criterion_main!(benches);
