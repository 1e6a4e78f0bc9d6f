//! A coordinator dies after its decision is durable and before any participant receives it. Started again from its log,
//! it finishes: `cargo run -p triune-txn --features driver,examples --example recovery`

#![allow(clippy::print_stdout, reason = "an example")]

use std::{error::Error, sync::Arc};

use triune_storage::{FileDisk, MemStore, Table, WalConfig};
use triune_transport::NodeId;
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_txn::commit::{Branch, Config};
use triune_txn::driver::{self, DriverConfig, DriverHandle, KvStore, KvWork, WalLog};
use triune_txn::two_phase::TwoPhase;

type Done<T> = Result<T, Box<dyn Error>>;

/// Starts node `id` from its log below `dir`.
async fn start(net: &MemNetwork, dir: &str, id: u64, shop: &Arc<KvStore>) -> Done<DriverHandle> {
    let log = WalLog::open(Arc::new(FileDisk::open(format!("{dir}/{id}"))?), "txn", WalConfig::default())?;
    let config = DriverConfig::new(Config::new(NodeId(id)));
    let transport = Arc::new(net.join(NodeId(id)).ok_or("id taken")?);
    Ok(driver::spawn::<TwoPhase>(config, Box::new(log), Some(shop.clone()), transport).await?)
}

#[tokio::main]
async fn main() -> Done<()> {
    let dir = std::env::temp_dir().join(format!("triune-recovery-{}", std::process::id()));
    let dir = dir.to_str().ok_or("the directory's name is not UTF-8")?;
    let net = MemNetwork::new(MemConfig::default());
    let [one, two, three] = [1, 2, 3].map(|_| Arc::new(KvStore::new(Arc::new(MemStore::new()), Table(1))));
    let _sites = (start(&net, dir, 1, &one).await?, start(&net, dir, 2, &two).await?);
    let coordinator = start(&net, dir, 3, &three).await?;
    let txn = coordinator.begin();
    let work = || [1, 2].map(|id| Branch { node: NodeId(id), body: KvWork::new().put("order/1", "tea").body() });
    let asked = tokio::spawn({
        let (coordinator, work) = (coordinator.clone(), work().into());
        async move { coordinator.commit(txn, work).await }
    });
    // Cut off the coordinator while the votes are being logged.
    while one.prepared() + two.prepared() < 2 {
        tokio::task::yield_now().await;
    }
    [1, 2].iter().for_each(|id| net.cut_one_way(NodeId(3), NodeId(*id)));
    println!("the client gets {:?}; the coordinator dies", asked.await??);
    coordinator.stop().await;
    println!("in doubt: {}", one.prepared() + two.prepared());
    [1, 2].iter().for_each(|id| net.heal(NodeId(3), NodeId(*id)));
    let coordinator = start(&net, dir, 3, &three).await?;
    println!("retried with the same id: {:?}", coordinator.commit(txn, work().into()).await?);
    while one.prepared() + two.prepared() > 0 {
        tokio::task::yield_now().await;
    }
    println!("the shops have {:?} and {:?}", one.get(b"order/1")?, two.get(b"order/1")?);
    Ok(std::fs::remove_dir_all(dir)?)
}
