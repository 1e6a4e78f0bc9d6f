//! Two-phase commit over TCP, with logs and stores on disk. All nodes stop while a transfer is in doubt, and finish it
//! after their restart. They share a process here; each would normally have its own.
//!
//! `cargo run -p triune-txn --features driver,examples --example durable`

#![allow(clippy::print_stdout, reason = "an example")]

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use triune_storage::{FileDisk, RedbConfig, RedbStore, Table, WalConfig};
use triune_transport::tcp::{TcpConfig, TcpTransport};
use triune_transport::{NodeId, Transport};
use triune_txn::commit::{Branch, Config, Outcome};
use triune_txn::driver::{self, DriverConfig, DriverHandle, KvStore, KvWork, WalLog};
use triune_txn::two_phase::TwoPhase;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// A node with accounts. Any of them can coordinate.
struct Bank {
    driver: DriverHandle,
    accounts: Arc<KvStore>,
    transport: Arc<TcpTransport>,
}

impl Bank {
    /// Creates the node below `dir`, or recovers it with its unfinished transactions.
    async fn open(dir: &Path, id: NodeId) -> Result<Self> {
        let disk = Arc::new(FileDisk::open(dir.join(id.to_string()))?);
        let store = RedbStore::open(&*disk, "accounts", RedbConfig::default())?;
        let accounts = Arc::new(KvStore::new(Arc::new(store), Table(1)));
        let log = Box::new(WalLog::open(disk, "log", WalConfig::default())?);
        let transport = Arc::new(TcpTransport::bind(TcpConfig::new(id)).await?);
        let config = DriverConfig::new(Config::new(id));
        let driver = driver::spawn::<TwoPhase>(config, log, Some(accounts.clone()), transport.clone()).await?;
        Ok(Self { driver, accounts, transport })
    }

    /// Lets this node send to `peer`. A link has one direction.
    fn link_to(&self, peer: &Self) {
        self.transport.set_peer(peer.transport.local(), peer.transport.local_addr().to_string());
    }

    fn add(&self, account: &'static str, amount: i64) -> Branch {
        Branch { node: self.transport.local(), body: KvWork::new().add(account, amount).body() }
    }

    async fn stop(self) {
        self.driver.stop().await;
        self.transport.shutdown(1_000).await;
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let dir = std::env::temp_dir().join(format!("triune-durable-{}", std::process::id()));
    let east = Bank::open(&dir, NodeId(1)).await?;
    let west = Bank::open(&dir, NodeId(2)).await?;
    east.link_to(&west);
    west.link_to(&east);
    east.driver.commit(east.driver.begin(), vec![east.add("anna", 100)]).await?;
    let transfer = vec![east.add("anna", -30), west.add("ben", 30)];
    let first = east.driver.begin();
    println!("first transfer: {:?}", east.driver.commit(first, transfer.clone()).await?);
    until(|| west.accounts.prepared() == 0).await;

    // West prepares the second transfer, but its vote cannot reach the coordinator.
    west.transport.remove_peer(NodeId(1));
    let second = east.driver.begin();
    tokio::select! {
        outcome = east.driver.commit(second, transfer.clone()) => return Err(format!("too early: {outcome:?}").into()),
        () = until(|| west.accounts.prepared() == 1) => println!("second transfer: in doubt; both nodes restart"),
    }
    east.stop().await;
    west.stop().await;

    let east = Bank::open(&dir, NodeId(1)).await?;
    let west = Bank::open(&dir, NodeId(2)).await?;
    east.link_to(&west);
    west.link_to(&east);
    // A retry with the same ID returns the outcome, and never repeats the work.
    assert_eq!(east.driver.commit(first, transfer.clone()).await?, Outcome::Commit);
    println!("second transfer, retried: {:?}", east.driver.commit(second, transfer).await?);
    until(|| east.accounts.prepared() + west.accounts.prepared() == 0).await;
    let anna = east.accounts.number(b"anna")?;
    let ben = west.accounts.number(b"ben")?;
    println!("anna {anna}, ben {ben}");
    assert_eq!([anna, ben], [70, 30]);

    east.stop().await;
    west.stop().await;
    Ok(std::fs::remove_dir_all(dir)?)
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(1)).await;
    }
}
