//! A replicated queue for Kafka clients: three members in one process.
//!
//! ```text
//! cargo run -p triune-mq --features examples --example mq-cluster
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_mq::listener::{self, Listeners};
use triune_mq::member::host::{Host, Running, Settings};
use triune_mq::member::transport::tcp::TcpNetwork;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let peers = [("a", "127.0.0.1:7301"), ("b", "127.0.0.1:7302"), ("c", "127.0.0.1:7303")];
    let mut members = Vec::new();
    // In production, each member is a separate process on its own machine.
    for ((name, peer_addr), port) in peers.into_iter().zip([9092, 9093, 9094]) {
        let mut host = Host::open(Settings::new(name, format!("queue-data/{name}"), &peers)).await?;
        let listeners = Listeners::new(&mut host, listener::Settings::default());
        let settings = triune_mq::config::Settings::default();
        triune_mq::api::serve(&mut host, &listeners, ([127, 0, 0, 1], port).into(), &settings).await?;
        members.push(host.start(TcpNetwork::new(peer_addr.parse()?)));
    }
    let members = Running::all_ready(members).await?;
    println!("ready; try: echo hello | kcat -b 127.0.0.1:9092 -t greetings -P");

    tokio::signal::ctrl_c().await?;
    for member in members {
        member.stop().await;
    }
    Ok(())
}
