//! What the outbox shows after crashes, failovers and restores.

use std::{env, thread};

use triune_txn::source::Error;

use super::server::run;
use super::*;

const WAITS_FOR_STANDBY: &str = "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
const END_THE_WAIT: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

#[tokio::test]
async fn a_commit_with_calls_survives_a_crash_although_synchronous_commit_is_off() {
    let server = migrated(&["synchronous_commit = off", "wal_writer_delay = 10s"]);
    let mut outbox = outbox(&server.url());
    server.sql(&[call("a"), call("b"), call("c")].concat());
    let page = read(&mut outbox).await;
    server.crash();
    assert!(matches!(outbox.read(1, 1).await, Err(Error::Unavailable(_))));
    server.restart();
    assert_eq!((read(&mut outbox).await, page.transactions.len()), (page.clone(), 3));

    settle(&mut outbox, &page).await;
    server.crash();
    server.restart();
    assert_eq!(read(&mut super::outbox(&server.url())).await, Page { position: position(1), ..Page::default() });
}

#[tokio::test]
async fn calls_are_invisible_while_their_commit_waits_for_a_standby() {
    // The first read after a start of the server writes, and must not wait for the standby here.
    let server = migrated(&["synchronous_commit = local"]);
    let standby = server.standby();
    standby.crash();
    server.wait_for_standbys();
    let mut outbox = outbox(&server.url());
    let url = server.url();
    let mut psql = server.program("psql");
    let commit = thread::spawn(move || run(psql.args(["-c", &call("a"), &url])));
    server.wait_until(WAITS_FOR_STANDBY);
    assert_eq!(read(&mut outbox).await.transactions, []);
    standby.restart();
    commit.join().unwrap().unwrap();
    assert_eq!(drained(&mut outbox).await, ["KV.DEL a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn settling_waits_for_the_standby_even_if_nothing_is_left_to_delete() {
    let server = migrated(&["synchronous_commit = local"]);
    server.sql(&call("a"));
    let mut outbox = outbox(&server.url());
    let mut next = read(&mut outbox).await;
    server.wait_for_standbys();
    for batch in 1..=2 {
        let page = next;
        let mut settler = super::outbox(&server.url());
        let settling =
            tokio::spawn(async move { settler.settle(&page.position, &position(batch), &applied(&page)).await });
        server.wait_until(WAITS_FOR_STANDBY);
        server.sql(END_THE_WAIT);
        assert!(matches!(settling.await.unwrap(), Err(Error::Unavailable(_))));
        // It failed, and no standby has it, but it is committed here.
        server.wait_until(&format!("SELECT batch = {batch} FROM triune.state"));
        next = read(&mut outbox).await;
        assert_eq!(next.transactions, []);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_page_is_not_returned_unless_the_standby_acknowledges_its_read() {
    let server = migrated(&["synchronous_commit = local", "client_min_messages = error"]);
    server.sql(&call("a"));
    read(&mut outbox(&server.url())).await;
    server.wait_for_standbys();
    for end in [END_THE_WAIT.to_owned(), END_THE_WAIT.replace("pg_terminate_backend", "pg_cancel_backend")] {
        let mut reader = outbox(&server.url());
        let reading = tokio::spawn(async move { reader.read(1, 1).await });
        server.wait_until(WAITS_FOR_STANDBY);
        server.sql(&end);
        assert!(matches!(reading.await.unwrap(), Err(Error::Unavailable(_))), "{end}");
    }
}

#[tokio::test]
async fn after_an_asynchronous_failover_settled_transactions_return_with_their_ids_and_the_old_mark() {
    let primary = migrated(&[]);
    primary.sql(&call("a"));
    let standby = primary.standby();
    standby.crash();
    let mut outbox = outbox(&both(&primary, &standby));
    let page = read(&mut outbox).await;
    settle(&mut outbox, &page).await;
    assert_eq!(read(&mut outbox).await.transactions, []);
    primary.crash();
    standby.restart();
    // The first call finds the connection broken, and the second finds only a standby.
    for _ in 0..2 {
        assert!(matches!(outbox.read(1, 1).await, Err(Error::Unavailable(_))));
    }
    standby.promote();
    assert_eq!((read(&mut outbox).await, page.transactions.len()), (page, 1));
}

#[tokio::test]
async fn a_promoted_server_repeats_xids_but_not_ids() {
    let primary = migrated(&[]);
    let standby = primary.standby();
    standby.crash();
    let mut outbox = outbox(&both(&primary, &standby));
    let xid = |server: &Postgres| server.sql(&format!("{} SELECT txn >> 20 FROM triune.commits", call("a")));
    let lost_xid = xid(&primary);
    let lost = read(&mut outbox).await.transactions[0].id;
    primary.crash();
    standby.restart();
    outbox.read(1, 1).await.unwrap_err();
    standby.promote();
    assert_eq!(xid(&standby), lost_xid);
    assert_ne!(read(&mut outbox).await.transactions[0].id, lost);
}

/// `TRIUNE_POSTGRES_NEWER_DIR` names the programs of a version to restore into.
#[tokio::test]
async fn waiting_calls_survive_a_dump_and_a_restore_in_order() {
    let old = migrated(&[]);
    old.sql(&["a", "b", "c"].map(call).concat());
    // The old server's WAL is far ahead of the new one's.
    old.sql(&format!("{}{}", "CREATE TABLE t (); DROP TABLE t; SELECT pg_switch_wal();".repeat(8), call("d")));
    let page = read(&mut outbox(&old.url())).await;
    let new = env::var_os("TRIUNE_POSTGRES_NEWER_DIR")
        .map_or_else(Postgres::start, |dir| Postgres::start_from(dir.into(), &[]));
    new.sql(&run(new.program("pg_dump").arg(old.url())).unwrap());
    new.sql(&call("e"));
    let restored = drain(&mut outbox(&new.url())).await;
    assert_eq!(shown(&restored), ["KV.DEL a", "KV.DEL b", "KV.DEL c", "KV.DEL d", "KV.DEL e"]);
    assert!(page.transactions.iter().zip(&restored).all(|(before, after)| before.id == after.id));
}

#[tokio::test]
async fn a_dump_of_the_schema_alone_gives_a_working_outbox_with_its_tracks() {
    let old = migrated(&[]);
    let new = Postgres::start();
    old.sql(
        "CREATE TABLE t (gone int, id int PRIMARY KEY); ALTER TABLE t DROP gone;
        SELECT triune.track('t', 'k{id}', 0); INSERT INTO t VALUES (1)",
    );
    new.sql(&run(old.program("pg_dump").args(["--schema-only", &old.url()])).unwrap());
    new.sql("INSERT INTO t VALUES (2); TRUNCATE t");
    assert_eq!(drained(&mut outbox(&new.url())).await, ["INVALIDATE k2 (always)"; 2]);
    assert_eq!(new.sql("SELECT state FROM triune.tracked"), "ok");
}

#[tokio::test]
async fn a_restore_under_a_connected_reader_is_seen_whole() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    drain(&mut outbox).await;
    server.sql(&call("a"));
    let (page, dump) =
        (read(&mut outbox).await, run(server.program("pg_dump").args(["--clean", &server.url()])).unwrap());
    assert!(outbox.settle(&page.position, &page.position, &applied(&page)).await.unwrap());
    assert_eq!(read(&mut outbox).await.transactions, []);
    server.sql(&dump);
    assert_eq!(read(&mut outbox).await, page);
}
