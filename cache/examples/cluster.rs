//! A replicated cache for Redis clients: three members in one process.
//!
//! ```text
//! cargo run -p triune-cache --features examples --example cache-cluster
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_cache::listener::{self, Listeners};
use triune_cache::member::host::{Host, Running, Settings};
use triune_cache::member::transport::tcp::TcpNetwork;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let peers = [("a", "127.0.0.1:7201"), ("b", "127.0.0.1:7202"), ("c", "127.0.0.1:7203")];
    let mut members = Vec::new();
    // In production, each iteration is a separate process on its own machine.
    for ((name, peer_addr), port) in peers.into_iter().zip([6379, 6380, 6381]) {
        let mut host = Host::open(Settings::new(name, format!("cache-data/{name}"), &peers)).await?;
        let listeners = Listeners::new(&mut host, listener::Settings::default());
        let settings = triune_cache::config::Settings::default();
        triune_cache::service::serve(&mut host, &listeners, ([127, 0, 0, 1], port).into(), &settings).await?;
        members.push(host.start(TcpNetwork::new(peer_addr.parse()?)));
    }
    let members = Running::all_ready(members).await?;
    println!("ready; try: redis-cli set colour blue");

    tokio::signal::ctrl_c().await?;
    for member in members {
        member.stop().await;
    }
    Ok(())
}
