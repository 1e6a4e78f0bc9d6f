//! A replicated queue with its typed client and Kafka ports: three members in one process.
//!
//! ```text
//! cargo run -p triune-mq --features examples --example mq-cluster
//! ```

#![allow(clippy::print_stdout, clippy::indexing_slicing, reason = "an example")]

use triune_mq::codec::Raw;
use triune_mq::listener::{self, Listeners};
use triune_mq::member::host::{Host, Running, Settings};
use triune_mq::member::transport::tcp::TcpNetwork;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let peers = [("a", "127.0.0.1:7301"), ("b", "127.0.0.1:7302"), ("c", "127.0.0.1:7303")];
    let mut members = Vec::new();
    let mut topics = Vec::new();
    // In production, each member is a separate process on its own machine.
    for ((name, peer_addr), port) in peers.into_iter().zip([9092, 9093, 9094]) {
        let mut host = Host::open(Settings::new(name, format!("queue-data/{name}"), &peers)).await?;
        let listeners = Listeners::new(&mut host, listener::Settings::default());
        let queue = triune_mq::add(&mut host, &listeners, &triune_mq::config::Settings::default())?;
        // Only Kafka clients need a port.
        triune_mq::listen(&mut host, &listeners, &queue, ([127, 0, 0, 1], port).into()).await?;
        topics.push(queue.topic::<String>("greetings").codec::<Raw>());
        members.push(host.start(TcpNetwork::new(peer_addr.parse()?)));
    }
    let members = Running::all_ready(members).await?;
    println!("ready; try: echo hello | kcat -b 127.0.0.1:9092 -t greetings -P");

    topics[0].send(&"hello from Rust".to_owned()).await?;
    tokio::select! {
        result = print(&topics[0]) => result?,
        result = tokio::signal::ctrl_c() => result?,
    }
    for member in members {
        member.stop().await;
    }
    Ok(())
}

async fn print(greetings: &triune_mq::Topic<String, Raw>) -> Result<(), triune_mq::Error> {
    let mut consumer = greetings.consumer("printer").await?;
    while let Some(record) = consumer.next().await.transpose()? {
        match record.value() {
            Ok(greeting) => println!("{greeting}"),
            Err(error) => eprintln!("skipped: {error}"),
        }
        record.commit().await?;
    }
    Ok(())
}
