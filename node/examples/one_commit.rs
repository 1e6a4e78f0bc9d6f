//! A cross-store transaction from Rust: a row, a cache key, a record and a store of your own change together, on three
//! members in one process.
//!
//! ```text
//! cargo run -p triune-node --features examples --example one_commit
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use triune_node::{BoxError, Client, Error, ErrorKind, Node, Outcome, PlainStore, Rows};

/// The units in a warehouse. A write adds or takes some.
struct Stock;

impl PlainStore for Stock {
    type Op = i32;
    type Query = ();
    type Reply = u32;
    type Error = BoxError;

    fn apply(rows: &mut Rows, change: i32) -> Result<u32, BoxError> {
        let units = Self::read(rows, ())?.checked_add_signed(change).ok_or("sold out")?;
        rows.insert_json("units", &units)?;
        Ok(units)
    }

    fn read(rows: &Rows, (): ()) -> Result<u32, BoxError> {
        Ok(rows.get_json("units")?.unwrap_or(0))
    }
}

async fn order(db: &Client, id: u32, units: i32) -> Result<Outcome, Error> {
    db.txn()
        .idempotency_key(format!("order-{id}"))
        .put(&db.kv::<i32>("order/"), id, &units)
        .set(&db.cache::<i32>("order:"), id, &units)
        .send(&db.topic::<u32>("orders"), &id)
        .apply(&db.store::<Stock>(), -units)
        .commit()
        .await
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let cluster = Node::local_cluster().store::<Stock>().start().await?;
    let db = cluster.client(0);
    db.store::<Stock>().write(3).await?;

    println!("order 1: {:?}", order(&db, 1, 2).await?);
    println!("order 1 again, at another member: {:?}", order(&cluster.client(1), 1, 2).await?);
    match order(&db, 2, 2).await {
        Err(veto) if veto.kind() == ErrorKind::Conflict => println!("order 2: {veto}"),
        other => println!("order 2: {:?}", other?),
    }

    assert!(db.kv::<i32>("order/").get(2).await?.is_none());
    assert_eq!(db.store::<Stock>().read(()).await?, 1);
    cluster.stop().await;
    Ok(())
}
