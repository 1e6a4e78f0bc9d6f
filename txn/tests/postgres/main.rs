//! The crate against real PostgreSQL servers, which `scripts/install postgres` installs. Each test starts its own.
//!
//! `cargo test --workspace --test postgres`

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

mod calls;
mod connecting;
mod failures;
mod history;
mod maintenance;
mod migrations;
mod order;
mod participant;
mod permissions;
mod reading;
mod script;
mod server;
mod tracking;
mod versions;

use std::time::Duration;

use server::Postgres;
use triune_txn::postgres::{Connector, MIGRATION, PostgresOutbox, Session};
use triune_txn::source::{Call, Outbox, OutboxPosition, Page, PendingTxn, Retention, Settlement, TxnSize};

/// Creates a role that can run the migration, and is no superuser.
const OWNER: &str =
    "CREATE ROLE owner LOGIN; GRANT CREATE ON DATABASE postgres TO owner; GRANT ALL ON SCHEMA public TO owner;";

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

/// Says that all of a page's transactions took effect.
fn applied(page: &Page) -> Settlement {
    Settlement { applied: page.transactions.iter().map(|waiting| waiting.id).collect(), ..Settlement::default() }
}

/// Settles a page's transactions as the next batch.
async fn settle(outbox: &mut PostgresOutbox, page: &Page) {
    assert!(outbox.settle(&page.position, &position(page.position.batch + 1), &applied(page)).await.unwrap());
}

/// Reads and settles all pending transactions.
async fn drain(outbox: &mut PostgresOutbox) -> Vec<PendingTxn> {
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

async fn drained(outbox: &mut PostgresOutbox) -> Vec<String> {
    shown(&drain(outbox).await)
}

/// Runs each statement that [`drain`] does not.
async fn call_the_rest(outbox: &mut PostgresOutbox) {
    outbox.probe().await.unwrap();
    outbox.backlog().await.unwrap();
    outbox.details().await.unwrap();
    outbox.retry().await.unwrap();
    outbox.invalidations(TxnSize::Small, None).await.unwrap();
    outbox.maintain(Retention { time: Duration::ZERO, bytes: 0 }).await.unwrap();
    outbox.skip_missing(&position(0)).await.unwrap();
}

fn position(batch: u64) -> OutboxPosition {
    OutboxPosition { cluster: Some("ours".into()), batch }
}

/// One line for each transaction, with commas between its calls.
fn shown(transactions: &[PendingTxn]) -> Vec<String> {
    transactions.iter().map(|waiting| waiting.calls.iter().map(words).collect::<Vec<_>>().join(", ")).collect()
}

/// Shows a call, without the `ID` and the `TIMESTAMP` that every record must have.
fn words(call: &Call) -> String {
    let mut args: Vec<_> = call.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
    if args[0] == "MQ.PRODUCE" {
        let option = args.split_off(args.len() - 4);
        assert_eq!((&*option[0], option[1].len(), &*option[2]), ("ID", 36, "TIMESTAMP"));
    }
    let db = if call.db == 0 { String::new() } else { format!("[{}] ", call.db) };
    format!("{db}{}{}", args.join(" "), if call.invalidates { " (always)" } else { "" })
}
