//! The crate against real PostgreSQL servers, which `scripts/install-postgres` installs. Each test starts its own.
//!
//! `cargo test --workspace --test postgres`

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

mod calls;
mod connecting;
mod failures;
mod order;
mod participant;
mod reading;
mod server;
mod tracking;

use server::Postgres;
use triune_txn::postgres::{Connector, MIGRATION, PostgresOutbox, Session};
use triune_txn::source::{Mark, Outbox, Page, Waiting};

/// Starts a server and runs the migration.
fn migrated(settings: &[&str]) -> Postgres {
    let server = Postgres::start_with(settings);
    server.sql(&format!("BEGIN; {MIGRATION} COMMIT;"));
    server
}

/// A URL with two hosts.
fn both(first: &Postgres, second: &Postgres) -> String {
    format!("postgres://postgres@127.0.0.1:{},127.0.0.1:{}/postgres", first.port, second.port)
}

fn outbox(url: &str) -> PostgresOutbox {
    PostgresOutbox::new(url.parse().unwrap())
}

/// Opens a connection and runs the statements, which may leave a transaction open.
async fn session(server: &Postgres, statements: &str) -> Session {
    let session = server.url().parse::<Connector>().unwrap().connect().await.unwrap();
    session.execute(statements).await.unwrap();
    session
}

/// A statement that makes one call, which [`shown`] shows as `KV.DEL key`.
fn call(key: &str) -> String {
    format!("SELECT triune.delete('{key}');")
}

async fn read(outbox: &mut PostgresOutbox) -> Page {
    outbox.read(1000, 1 << 20).await.unwrap()
}

/// Deletes a page's transactions as the next batch.
async fn settle(outbox: &mut PostgresOutbox, page: &Page) {
    let ids: Vec<_> = page.transactions.iter().map(|waiting| waiting.id).collect();
    assert!(outbox.settle(&page.mark, &mark(page.mark.batch + 1), &ids, &[]).await.unwrap());
}

/// Reads and deletes all that waits.
async fn drain(outbox: &mut PostgresOutbox) -> Vec<Waiting> {
    let mut all = Vec::new();
    loop {
        let page = read(outbox).await;
        settle(outbox, &page).await;
        all.extend(page.transactions);
        if page.more_until.is_none() {
            return all;
        }
    }
}

fn mark(batch: u64) -> Mark {
    Mark { cluster: Some("ours".into()), batch }
}

/// One line for each transaction, with commas between its calls.
fn shown(transactions: &[Waiting]) -> Vec<String> {
    let words = |call: &triune_txn::source::Call| {
        let args: Vec<_> = call.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        let db = if call.db == 0 { String::new() } else { format!("[{}] ", call.db) };
        format!("{db}{}{}", args.join(" "), if call.invalidates { " (always)" } else { "" })
    };
    transactions.iter().map(|waiting| waiting.calls.iter().map(words).collect::<Vec<_>>().join(", ")).collect()
}
