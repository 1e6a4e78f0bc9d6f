//! A replicated counter over TCP and on disk, with the protocol of your choice. The group restarts, and then replaces
//! a replica that has lost its disk. The replicas share a process here; each would normally have its own.
//!
//! `cargo run -p triune-consensus --features driver,examples --example counter -- raft`
#![allow(clippy::print_stdout, reason = "an example shows something")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use triune_consensus::driver::{CallError, Hosted, HostedConfig, Start};
use triune_consensus::replica::{App, AppError};
use triune_consensus::{ConfigChange, Entry, Protocol};
use triune_transport::NodeId;
use triune_transport::tcp::{TcpConfig, TcpTransport};

type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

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

    fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static {
        let count = self.0; // Copy the state now; serialize it later, on another thread.
        move || Bytes::copy_from_slice(&count.to_be_bytes())
    }

    fn restore(&mut self, mut state: Bytes) -> Result<(), AppError> {
        self.0 = state.try_get_u64()?;
        Ok(())
    }
}

struct Group<P: Protocol> {
    dir: PathBuf,
    replicas: BTreeMap<NodeId, Hosted<P, Counter>>,
    transports: BTreeMap<NodeId, Arc<TcpTransport>>,
}

impl<P: Protocol<Msg: Send, Detail: Send> + Send + 'static> Group<P> {
    async fn open(&mut self, id: NodeId, start: Start) -> Result<()> {
        // This picks a free port. With fixed addresses, set `TcpConfig::listen`.
        let transport = Arc::new(TcpTransport::bind(TcpConfig::new(id)).await?);
        for (peer, other) in &self.transports {
            transport.set_peer(*peer, other.local_addr().to_string());
            other.set_peer(id, transport.local_addr().to_string());
        }
        let config = HostedConfig::new(id, start);
        let replica = Hosted::open(self.dir.join(id.to_string()), config, Counter(0), transport.clone()).await?;
        self.replicas.insert(id, replica);
        self.transports.insert(id, transport);
        Ok(())
    }

    async fn stop(&mut self, id: NodeId) -> Result<()> {
        self.transports.remove(&id);
        Ok(self.replicas.remove(&id).ok_or("not running")?.stop().await?)
    }

    /// Tries the replicas in turn, as a client would. It never repeats a call whose outcome is unknown.
    async fn call<T>(&self, call: impl AsyncFn(&Hosted<P, Counter>) -> Result<T, CallError>) -> Result<T> {
        for replica in self.replicas.values().cycle().take(500) {
            match call(replica).await {
                Err(CallError::NotLeader { .. } | CallError::Lost | CallError::Read(_) | CallError::Unavailable) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                result => return Ok(result?),
            }
        }
        Err("no leader".into())
    }

    async fn add(&self, amount: u64) -> Result<u64> {
        self.call(async |replica| replica.propose(amount.to_be_bytes().to_vec()).await).await
    }
}

async fn count<P: Protocol<Msg: Send, Detail: Send> + Send + 'static>() -> Result<()> {
    let dir = std::env::temp_dir().join(format!("triune-counter-{}", std::process::id()));
    let mut group = Group::<P> { dir: dir.clone(), replicas: BTreeMap::new(), transports: BTreeMap::new() };
    let voters = [1, 2, 3].map(NodeId);
    for id in voters {
        group.open(id, Start::Bootstrap(voters.into())).await?;
    }
    println!("{} counts to {}", P::NAME, group.add(5).await?);

    for id in voters {
        group.stop(id).await?;
    }
    let old = NodeId(3);
    std::fs::remove_dir_all(dir.join(old.to_string()))?;
    for id in voters {
        if let Err(error) = group.open(id, Start::Restart).await {
            println!("replica {id}: {error}");
        }
    }
    println!("after the restart: {}", group.call(async |replica| replica.read(()).await).await?);

    let new = NodeId(4);
    group.call(async |replica| replica.change(ConfigChange::AddLearner(new)).await).await?;
    group.open(new, Start::Join).await?;
    group.call(async |replica| replica.change(ConfigChange::Replace { old, new }).await).await?;

    // Without replica 1, a quorum needs the new voter.
    group.stop(NodeId(1)).await?;
    let total = group.add(2).await?;
    println!("replicas 2 and 4 count to {total}");
    assert_eq!(total, 7);

    group.stop(NodeId(2)).await?;
    group.stop(new).await?;
    Ok(std::fs::remove_dir_all(dir)?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match std::env::args().nth(1).as_deref() {
        None | Some("raft") => count::<triune_consensus::raft::Raft>().await,
        #[cfg(feature = "paxos")]
        Some("paxos") => count::<triune_consensus::paxos::Paxos>().await,
        #[cfg(feature = "zab")]
        Some("zab") => count::<triune_consensus::zab::Zab>().await,
        Some(other) => Err(format!("unknown protocol {other}").into()),
    }
}
