//! A money transfer between accounts in different stores, by the protocol of your choice:
//! `cargo run -p triune-txn --features driver,examples --example transfer -- two-phase`

#![allow(clippy::print_stdout, reason = "an example")]

use std::{error::Error, sync::Arc};

use triune_storage::{MemStore, Table};
use triune_transport::NodeId;
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_txn::commit::{Branch, Config, Protocol};
use triune_txn::driver::{self, DriverConfig, DriverHandle, KvStore, KvWork, MemLog};
use triune_txn::{e3pc::E3pc, paxos_commit::PaxosCommit, three_phase::ThreePhase, two_phase::TwoPhase};

type Done<T> = Result<T, Box<dyn Error>>;

/// Starts node `id`, which hosts every role of the protocol; a site runs until its handle is dropped.
async fn start<P: Protocol<Msg: Send> + Send + 'static>(
    net: &MemNetwork,
    id: u64,
) -> Done<(DriverHandle, Arc<KvStore>)> {
    let mut machine = Config::new(NodeId(id));
    machine.paxos.acceptors = vec![NodeId(1), NodeId(2), NodeId(3)];
    machine.paxos.leaders = vec![NodeId(1), NodeId(2)];
    let config = DriverConfig { roles: P::ROLES.into(), ..DriverConfig::new(machine) };
    let bank = Arc::new(KvStore::new(Arc::new(MemStore::new()), Table(1)));
    let transport = Arc::new(net.join(NodeId(id)).ok_or("id taken")?);
    Ok((driver::spawn::<P>(config, Box::new(MemLog::new()), Some(bank.clone()), transport).await?, bank))
}

/// Anna's account is in the first store, Ben's in the second; with three resources the third keeps the books.
async fn transfer<P: Protocol<Msg: Send> + Send + 'static>(resources: usize) -> Done<()> {
    let net = MemNetwork::new(MemConfig::default());
    let [(site, one), (_site, two), _third] =
        [start::<P>(&net, 1).await?, start::<P>(&net, 2).await?, start::<P>(&net, 3).await?];
    for (anna, ben) in [(100, 0), (-70, 70), (-70, 70)] {
        let work = [("anna", anna), ("ben", ben), ("entries", 1)].map(|(key, delta)| KvWork::new().add(key, delta));
        let branches = (1..).zip(work).map(|(id, work)| Branch { node: NodeId(id), body: work.body() });
        let outcome = site.commit(site.begin(), branches.take(resources).collect()).await?;
        println!("{}: anna {anna:+}, ben {ben:+}: {outcome:?}", P::NAME);
    }
    println!("anna {}, ben {}", one.number(b"anna")?, two.number(b"ben")?);
    Ok(())
}

#[tokio::main]
async fn main() -> Done<()> {
    match std::env::args().nth(1).as_deref().unwrap_or("two-phase") {
        "two-phase" => transfer::<TwoPhase>(2).await,
        "three-phase" => transfer::<ThreePhase>(2).await,
        "e3pc" => transfer::<E3pc>(3).await,
        "paxos-commit" => transfer::<PaxosCommit>(2).await,
        other => Err(format!("unknown protocol {other}").into()),
    }
}
