//! The cost of a new connection on loopback, without TLS: connect, accept within the limits, and close.

#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, reason = "a benchmark")]

use criterion::{Criterion, criterion_group, criterion_main};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use triune_listener::{Acceptor, Connections};

fn accept(c: &mut Criterion) {
    let runtime = Runtime::new().unwrap();
    let socket = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let addr = socket.local_addr().unwrap();
    let pulse = triune_member::Watchdog::default().watch("the port".into());
    let mut acceptor = Acceptor::new(socket, Connections::new(100).limit(100, b""), None, pulse);
    let mut connect = async || {
        let (client, connection) = tokio::join!(TcpStream::connect(addr), acceptor.accept());
        // The server closes first, so that the client's ports do not run out in TIME_WAIT.
        connection.serve(async |_, _| {}).await;
        client.unwrap()
    };
    c.bench_function("connection", |b| b.iter(|| runtime.block_on(connect())));
}

criterion_group!(benches, accept);
criterion_main!(benches);
