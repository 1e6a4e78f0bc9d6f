//! A coordinator dies while all participants are in doubt, and they decide without it. After a restart it reports their
//! outcome. `cargo run -p triune-txn --features driver,examples --example nonblocking -- e3pc`

#![allow(clippy::print_stdout, clippy::indexing_slicing, reason = "an example")]

use std::{error::Error, sync::Arc, time::Duration};

use triune_storage::{MemStore, Table};
use triune_transport::{NodeId, mem::MemConfig, mem::MemNetwork};
use triune_txn::commit::{Branch, Config, PaxosOptions, Protocol};
use triune_txn::driver::{self, DriverConfig, DriverHandle, KvStore, KvWork, MemLog};
use triune_txn::{e3pc::E3pc, paxos_commit::PaxosCommit, three_phase::ThreePhase};

type Done<T> = Result<T, Box<dyn Error>>;
type Site = (DriverHandle, Arc<KvStore>);

async fn start<P: Protocol<Msg: Send> + Send + 'static>(net: &MemNetwork, id: u64, log: &MemLog) -> Done<Site> {
    let mut machine = Config::new(NodeId(id));
    let acceptors = [1, 2, 3].map(NodeId).into();
    machine.paxos = PaxosOptions { acceptors, leaders: vec![NodeId(1)], ..PaxosOptions::default() };
    let config = DriverConfig { roles: P::ROLES.into(), ..DriverConfig::new(machine) };
    let shop = Arc::new(KvStore::new(Arc::new(MemStore::new()), Table(1)));
    let transport = Arc::new(net.join(NodeId(id)).ok_or("id taken")?);
    Ok((driver::spawn::<P>(config, Box::new(log.clone()), Some(shop.clone()), transport).await?, shop))
}

async fn die<P: Protocol<Msg: Send> + Send + 'static>(resources: u64) -> Done<()> {
    let (net, log) = (MemNetwork::new(MemConfig::default()), MemLog::new());
    let mut sites = Vec::new();
    for id in 1..=3 {
        sites.push(start::<P>(&net, id, &MemLog::new()).await?);
    }
    let (coordinator, _) = start::<P>(&net, 4, &log).await?;
    (1..=3).for_each(|id| net.cut_one_way(NodeId(id), NodeId(4)));
    let (txn, body) = (coordinator.begin(), KvWork::new().put("order/1", "tea").body());
    let work: Vec<_> = (1..=resources).map(|id| Branch { node: NodeId(id), body: body.clone() }).collect();
    let heard = coordinator.commit_within(Duration::from_millis(200), txn, work.clone()).await;
    let promised = || sites.iter().map(|(_, shop)| shop.prepared()).sum::<usize>();
    println!("{}: the client gets {heard:?}; {} have prepared; the coordinator dies", P::NAME, promised());
    coordinator.stop().await;
    while promised() > 0 {
        tokio::task::yield_now().await;
    }
    println!("without it no participant is in doubt; the first shop has {:?}", sites[0].1.get(b"order/1")?);
    (1..=3).for_each(|id| net.heal(NodeId(id), NodeId(4)));
    let (coordinator, _) = start::<P>(&net, 4, &log).await?;
    println!("retried with the same id: {:?}", coordinator.commit(txn, work).await?);
    Ok(())
}

#[tokio::main]
async fn main() -> Done<()> {
    match std::env::args().nth(1).as_deref() {
        Some("three-phase") => die::<ThreePhase>(2).await,
        Some("paxos-commit") => die::<PaxosCommit>(2).await,
        None | Some("e3pc") => die::<E3pc>(3).await,
        Some(other) => Err(format!("{other}: e3pc, three-phase or paxos-commit").into()),
    }
}
