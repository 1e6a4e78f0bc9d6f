//! The outbox while its tables are rewritten, emptied or restored.

use super::server::run;
use super::*;

const TABLES: [&str; 5] = ["calls", "commits", "state", "applied", "rejected"];
const READER_WAITS: &str = "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'relation'";

/// Like an online rewrite, it leaves a table that is empty for every older snapshot.
fn rewrite(table: &str) -> String {
    format!("ALTER TABLE triune.{table} SET UNLOGGED; ALTER TABLE triune.{table} SET LOGGED; COMMIT")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_read_that_waits_for_a_rewrite_sees_every_call() {
    let server = migrated(&[]);
    for table in &TABLES[..4] {
        let mut outbox = outbox(&server.url());
        drain(&mut outbox).await;
        server.sql(&call(table));
        let expected = read(&mut outbox).await;
        let rewriter = session(&server, &format!("BEGIN; LOCK triune.{table}")).await;
        let reading = tokio::spawn(async move { read(&mut outbox).await });
        server.wait_until(READER_WAITS);
        rewriter.execute(&rewrite(table)).await.unwrap();
        assert_eq!(reading.await.unwrap(), expected, "{table}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_settlement_that_waits_for_a_rewrite_moves_every_call() {
    let server = migrated(&[]);
    for (done, table) in TABLES.iter().enumerate() {
        let mut outbox = outbox(&server.url());
        server.sql(&[call("applied"), call("rejected")].concat());
        let page = read(&mut outbox).await;
        let settlement = Settlement {
            applied: vec![page.transactions[0].id],
            rejected: vec![(page.transactions[1].id, "no".into())],
            ..Settlement::default()
        };
        let rewriter = session(&server, &format!("BEGIN; LOCK triune.{table}")).await;
        let to = position(page.position.batch + 1);
        let settling = tokio::spawn(async move { outbox.settle(&page.position, &to, &settlement).await });
        server.wait_until(READER_WAITS);
        rewriter.execute(&rewrite(table)).await.unwrap();
        assert!(settling.await.unwrap().unwrap(), "{table}");
        let counts = TABLES.map(|table| format!("(SELECT count(*) FROM triune.{table})")).join(", ");
        assert_eq!(server.sql(&format!("SELECT {counts}")), format!("0|0|1|{0}|{0}", done + 1), "{table}");
    }
}

#[tokio::test]
async fn nothing_overtakes_missing_calls_until_they_return_or_are_skipped() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(&["a", "b", "c"].map(call).concat());
    server.sql("CREATE TABLE saved AS TABLE triune.calls; DELETE FROM triune.calls WHERE args[2] = 'b'");
    let page = read(&mut outbox).await;
    assert_eq!(shown(&page.transactions), ["KV.DEL a"]);
    assert!(page.missing.is_none() && page.more_until.is_some());
    settle(&mut outbox, &page).await;
    let page = read(&mut outbox).await;
    assert!(page.transactions.is_empty() && page.missing.unwrap().contains("triune.calls lacks the calls"));

    server.sql("INSERT INTO triune.calls SELECT * FROM saved WHERE args[2] = 'b'");
    assert_eq!(shown(&read(&mut outbox).await.transactions), ["KV.DEL b", "KV.DEL c"]);
    server.sql("DELETE FROM triune.calls WHERE args[2] = 'b'");
    outbox.skip_missing(&position(7)).await.unwrap();
    assert!(read(&mut outbox).await.missing.is_some(), "a skip for another position does nothing");
    outbox.skip_missing(&page.position).await.unwrap();
    assert_eq!(drained(&mut outbox).await, ["KV.DEL c"]);
    assert!(server.sql("SELECT reason FROM triune.rejected").contains("an operator has skipped them"));
}

#[tokio::test]
async fn a_large_transaction_that_loses_its_rest_while_a_part_is_applied_is_reported() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("SELECT triune.delete(n::text) FROM generate_series(1, 1001) n");
    let page = outbox.read(1, 1).await.unwrap();
    server.sql("TRUNCATE triune.calls");
    settle(&mut outbox, &page).await;
    assert!(read(&mut outbox).await.missing.is_some());
}

#[tokio::test]
async fn a_call_that_arrives_after_its_transaction_was_read_is_not_settled() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("SELECT triune.delete('a'), triune.delete('b')");
    server.sql("CREATE TABLE saved AS TABLE triune.calls; DELETE FROM triune.calls WHERE args[2] = 'b'");
    let page = read(&mut outbox).await;
    server.sql("INSERT INTO triune.calls SELECT * FROM saved WHERE args[2] = 'b'");
    settle(&mut outbox, &page).await;
    assert_eq!(drained(&mut outbox).await, ["KV.DEL b"]);
}

#[tokio::test]
async fn calls_without_a_commit_are_rejected_and_can_be_retried() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(&format!("{} DELETE FROM triune.commits", call("a")));
    server.sql("SET triune.has_calls = yes; SELECT triune.invalidate(0, 'stale')");
    server.sql(&format!("ALTER TABLE triune.calls DISABLE TRIGGER USER; {}", call("b")));
    // Its tasks take turns by the second.
    server.wait_until("SELECT triune.maintain(1000, 1000) OR (SELECT count(*) = 3 FROM triune.rejected)");
    assert_eq!(drained(&mut outbox).await, ["INVALIDATE stale (always)"]);
    assert_eq!(outbox.retry().await.unwrap(), 3);
    assert_eq!(drained(&mut outbox).await, ["KV.DEL a", "INVALIDATE stale (always)", "KV.DEL b"]);
}

#[test]
fn emptying_the_whole_outbox_leaves_a_notice_if_transactions_wait() {
    let server = migrated(&[]);
    let empty = "TRUNCATE triune.calls, triune.commits;";
    let reasons = server.sql(&format!("{empty} {} {empty} SELECT reason FROM triune.rejected", call("a")));
    assert_eq!(reasons, "t\na TRUNCATE has removed 1 transactions from triune.commits before Triune applied them");
}

#[tokio::test]
async fn a_database_is_not_read_until_its_restore_has_finished() {
    let old = migrated(&[]);
    drain(&mut outbox(&old.url())).await;
    old.sql(&call("a"));
    let new = Postgres::start();
    let mut outbox = outbox(&new.url());
    let restore = |section| new.sql(&run(old.program("pg_dump").args(["--section", section, &old.url()])).unwrap());
    for section in ["pre-data", "data"] {
        restore(section);
        assert!(outbox.read(1, 1).await.unwrap_err().to_string().contains("a restore is still running"));
    }
    restore("post-data");
    assert_eq!(drained(&mut outbox).await, ["KV.DEL a"]);
    assert_eq!(new.sql("SELECT count(*) FROM triune.state"), "1");
}

/// After a rollback of the database, one settlement has the parts of many batches.
#[tokio::test]
async fn a_settlement_that_times_out_continues_in_smaller_steps() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(&["a", "b", "c", "d"].map(call).concat());
    server.sql(
        "CREATE FUNCTION too_slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE query_canceled; END';
        CREATE TRIGGER too_slow AFTER INSERT ON triune.applied FOR EACH ROW WHEN (cardinality(NEW.calls) > 1)
            EXECUTE FUNCTION too_slow()",
    );
    let page = read(&mut outbox).await;
    for _ in 0..2 {
        outbox.settle(&page.position, &position(1), &applied(&page)).await.unwrap_err();
        assert_eq!(read(&mut outbox).await, page);
    }
    settle(&mut outbox, &page).await;
    assert_eq!(read(&mut outbox).await, Page { position: position(1), ..Page::default() });
    assert_eq!(server.sql("SELECT string_agg(encode(args[2], 'escape'), '') FROM triune.history(0)"), "abcd");
}

#[tokio::test]
async fn a_restore_into_a_partly_expired_settlement_reports_what_is_gone() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    drain(&mut outbox).await;
    server.sql("DO $$ BEGIN FOR n IN 1..1001 LOOP PERFORM triune.delete('k'); COMMIT; END LOOP; END $$");
    let page = outbox.read(1001, 1 << 20).await.unwrap();
    settle(&mut outbox, &page).await;
    server.sql("DELETE FROM triune.applied WHERE logged <= 1000");
    let rewind = Settlement { rewind: Some(position(1)), ..Settlement::default() };
    assert!(outbox.settle(&position(2), &position(3), &rewind).await.unwrap());
    assert!(server.sql("SELECT reason FROM triune.rejected").contains("are gone"));
}

#[tokio::test]
async fn one_skip_gives_up_every_transaction_without_calls() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(&format!("{} DELETE FROM triune.calls WHERE args[2] = 'x'", ["x", "a", "x", "b"].map(call).concat()));
    let page = read(&mut outbox).await;
    outbox.skip_missing(&page.position).await.unwrap();
    assert_eq!(drained(&mut outbox).await, ["KV.DEL a", "KV.DEL b"]);
}

#[tokio::test]
async fn transactions_that_are_copied_back_are_found_behind_the_hint() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(&format!(
        "{} CREATE TABLE calls AS TABLE triune.calls; CREATE TABLE commits AS TABLE triune.commits;
        DELETE FROM triune.calls; DELETE FROM triune.commits; {}",
        call("old"),
        call("new")
    ));
    assert_eq!(drained(&mut outbox).await, ["KV.DEL new"]);
    server.sql("INSERT INTO triune.calls TABLE calls; INSERT INTO triune.commits TABLE commits");
    let mut found = Vec::new();
    for _ in 0..250 {
        found.extend(drained(&mut outbox).await);
    }
    assert_eq!(found, ["KV.DEL old"]);
}
