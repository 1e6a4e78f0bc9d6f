//! A counter on three replicas, with the protocol of your choice.
//!
//! `cargo run -p triune-consensus --features driver,examples --example counter -- raft`
#![allow(clippy::print_stdout, reason = "an example shows something")]

use std::error::Error;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use triune_consensus::driver::{DriverConfig, Hosted, MemLog};
use triune_consensus::replica::{App, AppError, Replica, ReplicaConfig};
use triune_consensus::{Config, Configuration, Entry, Protocol, Recovered};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::{GroupId, Nanos, NodeId};

struct Counter(u64);

impl App for Counter {
    type Response = u64;
    type Query = ();
    type QueryResult = u64;

    fn apply(&mut self, entry: &Entry) -> u64 {
        self.0 += entry.head.clone().try_get_u64().unwrap_or(0);
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    fn restore(&mut self, mut state: Bytes) -> Result<(), AppError> {
        self.0 = state.try_get_u64()?;
        Ok(())
    }
}

async fn count<P: Protocol<Msg: Send, Detail: Send> + Send + 'static>() -> Result<(), Box<dyn Error>> {
    let network = MemNetwork::new(MemConfig::default());
    let nodes = [NodeId(1), NodeId(2), NodeId(3)];
    let mut replicas = Vec::new();
    for node in nodes {
        let formed = Recovered { formed: Some(Configuration::of(nodes)), ..Recovered::default() };
        let (config, limits) = (Config::new(GroupId(0), node, node.0), ReplicaConfig::in_memory());
        let replica = Replica::<P, _>::recover(config, limits, Nanos::ZERO, formed, Counter(0), None)?;
        let transport = Arc::new(network.join(node).ok_or("joined twice")?);
        replicas.push((node, Hosted::spawn(replica, MemLog::new().open(), transport, DriverConfig::default())?));
    }
    let leader = replicas.first().ok_or("nobody")?.1.leader().await?;
    let (here, others): (Vec<_>, Vec<_>) = replicas.into_iter().partition(|(node, _)| *node == leader);
    for (node, replica) in &here {
        println!("{}: {node:?} leads and counts to {}", P::NAME, replica.propose(5_u64.to_be_bytes().to_vec()).await?);
    }
    for (node, replica) in &others {
        println!("{}: {node:?} reads {}", P::NAME, replica.read(()).await?);
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    match std::env::args().nth(1).as_deref() {
        None | Some("raft") => count::<triune_consensus::raft::Raft>().await,
        #[cfg(feature = "paxos")]
        Some("paxos") => count::<triune_consensus::paxos::Paxos>().await,
        #[cfg(feature = "zab")]
        Some("zab") => count::<triune_consensus::zab::Zab>().await,
        Some(other) => Err(format!("unknown protocol {other}").into()),
    }
}
