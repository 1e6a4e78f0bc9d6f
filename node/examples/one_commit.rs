//! A cross-store transaction from Rust: a row, a cache key and a record change together, on three members in one
//! process.
//!
//! ```text
//! cargo run -p triune-node --features examples --example one_commit
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_cache::store::CacheStore;
use triune_cache::txn::{self as cache, Step};
use triune_kv::mvcc::{PutOp, Request, TxnOp};
use triune_kv::store::KvStore;
use triune_member::host::LocalCluster;
use triune_mq::Publish;
use triune_txn::global::{Branch, Transaction};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = LocalCluster::start(async |host| {
        let (_queue, _tasks) = triune_mq::tasks::add_store(host, &Default::default());
        host.add_store::<KvStore>(Default::default());
        host.add_store::<CacheStore>(Default::default());
        Ok(())
    })
    .await?;
    let (member, ()) = cluster.members.first().ok_or("a cluster has members")?;

    let mut order = Transaction::default();
    let row = PutOp { key: "order/1".into(), value: "paid".into(), ..PutOp::default() };
    order.push::<TxnOp>(Branch::Success, Request::Put(row).into());
    order.push::<cache::Txn>(Branch::Success, Step::set(0, "order/1".into(), "paid".into(), None));
    order.push::<triune_mq::Txn>(Branch::Success, Publish::new("orders", "paid").into());

    let mut committed = order.commit(member.member_client(), None).await?;
    println!("revision: {:?}", committed.take::<TxnOp>().map(|result| result.revision));
    let decided = committed.take::<triune_mq::Txn>().ok_or("the queue took part")?;
    println!("records: {:?}", triune_mq::store::delivered(member.member_client(), decided).await?);
    cluster.stop().await;
    Ok(())
}
