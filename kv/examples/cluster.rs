//! Three members in one process. Each increments a counter under a lock, and then serves etcd clients.
//!
//! ```text
//! cargo run -p triune-kv --features examples --example kv-cluster
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_kv::listener::{self, Listeners};
use triune_kv::member::host::{Host, Running, Settings};
use triune_kv::member::transport::tcp::TcpNetwork;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let peers = [("a", "127.0.0.1:7101"), ("b", "127.0.0.1:7102"), ("c", "127.0.0.1:7103")];
    let mut members = Vec::new();
    let mut clients = Vec::new();
    // In production, each iteration of this loop is a process on a separate machine.
    for ((name, peer_addr), port) in peers.into_iter().zip([2379, 2479, 2579]) {
        let mut host = Host::open(Settings::new(name, format!("kv-data/{name}"), &peers)).await?;
        let listeners = Listeners::new(&mut host, listener::Settings::default());
        let client = triune_kv::add(&mut host, &listeners, &triune_kv::config::Settings::default())?;
        // Optional: a port for etcdctl and other etcd clients.
        triune_kv::listen(&mut host, &listeners, &client, ([127, 0, 0, 1], port).into()).await?;
        clients.push(client);
        members.push(host.start(TcpNetwork::new(peer_addr.parse()?)));
    }
    let members = Running::all_ready(members).await?;

    for client in &clients {
        let visits = client.kv::<u64>("visits/");
        let lock = client.lock("counting").await?;
        let count = visits.get("home").await?.map_or(0, |entry| entry.value);
        visits.put("home", &(count + 1)).while_holding(&lock).await?;
    }
    println!("ready; try: etcdctl get visits/home");

    tokio::signal::ctrl_c().await?;
    for member in members {
        member.stop().await;
    }
    Ok(())
}
