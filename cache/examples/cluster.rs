//! A replicated cache with its typed client: three members in one process, without a Redis port.
//!
//! ```text
//! cargo run -p triune-cache --features examples --example cache-cluster
//! ```

#![allow(clippy::print_stdout, clippy::indexing_slicing, reason = "an example")]

use std::time::Duration;

use serde::{Deserialize, Serialize};
use triune_cache::listener::Listeners;
use triune_cache::member::host::{Host, Running, Settings};
use triune_cache::member::transport::tcp::TcpNetwork;

#[derive(Serialize, Deserialize)]
struct User {
    name: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let peers = [("a", "127.0.0.1:7201"), ("b", "127.0.0.1:7202"), ("c", "127.0.0.1:7203")];
    let mut members = Vec::new();
    let mut caches = Vec::new();
    // In production, each iteration is a separate process on its own machine.
    for (name, peer_addr) in peers {
        let mut host = Host::open(Settings::new(name, format!("cache-data/{name}"), &peers)).await?;
        let listeners = Listeners::new(&mut host, Default::default());
        let client = triune_cache::add(&mut host, &listeners, &Default::default())?;
        caches.push(client.cache::<User>("user:").ttl(Duration::from_secs(60)));
        members.push(host.start(TcpNetwork::new(peer_addr.parse()?)));
    }
    let members = Running::all_ready(members).await?;

    // One query serves all three members.
    for users in &caches {
        let user = users.get_or_load(7, async || query_user(7).await).await?;
        println!("hello, {}", user.name);
    }
    caches[0].remove(7).await?;
    assert!(caches[2].get(7).await?.is_none());

    for member in members {
        member.stop().await;
    }
    Ok(())
}

/// Stands for your database.
async fn query_user(id: u64) -> std::io::Result<User> {
    println!("querying user {id}");
    Ok(User { name: "Ada".into() })
}
