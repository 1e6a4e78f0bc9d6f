//! Pages, settling, and what they cost the database.

use triune_txn::source::{Backlog, Error, TxnId};

use super::*;

#[tokio::test]
async fn a_page_has_whole_transactions_within_its_limits_but_at_least_one() {
    let server = migrated(&[]);
    server.sql(&"SELECT triune.put('k', repeat('x', 500)), triune.put('k', repeat('x', 500));".repeat(3));
    let mut outbox = outbox(&server.url());
    let all = read(&mut outbox).await.transactions;
    assert!(all.iter().all(|waiting| waiting.calls.len() == 2));
    for (limits, length) in [((3, usize::MAX), 3), ((2, usize::MAX), 2), ((usize::MAX, 2500), 2), ((3, 1), 1)] {
        let page = outbox.read(limits.0, limits.1).await.unwrap();
        assert_eq!(page.transactions, all[..length], "{limits:?}");
        assert_eq!(page.more_until, (length < 3).then_some(all[2].seq), "{limits:?}");
    }
}

#[tokio::test]
async fn a_probe_shows_until_the_next_batch() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    outbox.probe().await.unwrap();
    let page = read(&mut outbox).await;
    settle(&mut outbox, &page).await;
    assert_eq!((page.is_probed, read(&mut outbox).await.is_probed), (true, false));
}

#[tokio::test]
async fn a_schema_of_another_version_is_not_read() {
    let server = migrated(&[]);
    let newer = "CREATE OR REPLACE FUNCTION triune.version() RETURNS integer LANGUAGE sql AS 'SELECT 7'";
    let older = "DROP FUNCTION triune.read;
        CREATE FUNCTION triune.read(bigint, bigint, text, OUT batch bigint) LANGUAGE sql AS 'SELECT 0::bigint'";
    for (change, advice) in [(newer, "upgrade Triune"), (older, "does not exist")] {
        server.sql(change);
        let error = outbox(&server.url()).read(1, 1).await.unwrap_err();
        assert!(matches!(&error, Error::NotInstalled(text) if text.contains(advice)), "{error}");
    }
}

#[tokio::test]
async fn settling_needs_the_current_mark_and_keeps_what_was_rejected() {
    let server = migrated(&[]);
    server.sql(&format!("{} SELECT triune.delete('b'), triune.delete('c'); {}", call("a"), call("d")));
    server.sql("UPDATE triune.commits SET committed_at = now() - interval '1 hour'");
    let mut outbox = outbox(&server.url());
    let page = read(&mut outbox).await;
    let settlement = Settlement {
        applied: vec![page.transactions[0].id, TxnId(7 << 64)],
        rejected: vec![(page.transactions[1].id, "no\0 ü".to_owned())],
        ..Settlement::default()
    };
    assert_eq!(page.position, OutboxPosition::default());
    for stale in [position(0), OutboxPosition { cluster: None, batch: 1 }] {
        assert!(!outbox.settle(&stale, &position(2), &settlement).await.unwrap());
    }
    assert_eq!(read(&mut outbox).await, page);

    assert!(outbox.settle(&page.position, &position(2), &settlement).await.unwrap());
    assert_eq!(
        read(&mut outbox).await,
        Page { position: position(2), transactions: page.transactions[2..].into(), ..page }
    );
    let kept = server.sql("SELECT encode(args[2], 'escape'), reason FROM triune.rejected ORDER BY n");
    assert_eq!(kept, ["b", "c"].map(|key| format!(r"{key}|no\u{{0}} \u{{fc}}")).join("\n"));
    let backlog = outbox.backlog().await.unwrap();
    assert_eq!((backlog.transactions, backlog.oldest_ms / 600_000, backlog.rejected), (1, 6, 1));
    let rejections = outbox.details().await.unwrap().rejections;
    let reasons = Vec::from_iter(rejections.iter().map(|it| (it.reason.as_str(), it.transactions)));
    assert_eq!(reasons, [(r"no\u{0} \u{fc}", 1)]);
    drain(&mut outbox).await;
    assert_eq!(outbox.backlog().await.unwrap(), Backlog { rejected: 1, ..Backlog::default() });
    assert_eq!(server.sql("SELECT count(*) FROM triune.calls"), "0");
}

/// Reads one transaction with the hint of an earlier read, and returns how many pages that touches.
fn pages_of_a_read(server: &Postgres, hint: &str) -> u32 {
    let read = format!("SELECT FROM triune.read(1, 4000, 1000000, {hint});");
    let script = format!(
        "SELECT max(hint) AS hint FROM triune.read(1, 1, 1, NULL) \\gset\n{read} EXPLAIN (ANALYZE, BUFFERS) {read}"
    );
    let plan = server.sql(&script);
    plan.split_once("shared hit=").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn an_old_transaction_does_not_make_reads_slower() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    // The plans are made while the tables are known to be empty.
    server.sql("VACUUM ANALYZE");
    drain(&mut outbox).await;
    let _old = session(&server, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()").await;
    server.sql(
        "DO $$ BEGIN FOR n IN 1..20000 LOOP PERFORM triune.delete('k'); COMMIT; END LOOP; END $$;
        DO $$ BEGIN FOR n IN 1..5000 LOOP
            PERFORM triune.settle('ours', n, 'ours', n + 1, '{}', '{}', '{}', '{}', '{}', '{}', '{}', NULL, NULL); COMMIT;
        END LOOP; END $$",
    );
    for _ in 0..19 {
        let page = read(&mut outbox).await;
        settle(&mut outbox, &page).await;
    }
    let with_backlog = pages_of_a_read(&server, ":'hint'");
    assert_eq!(drain(&mut outbox).await.len(), 1000);
    let idle = pages_of_a_read(&server, ":'hint'");
    let without_hint = pages_of_a_read(&server, "NULL");
    assert!(with_backlog < 30 && idle < 15 && without_hint > 200, "{with_backlog}, {idle} and {without_hint} pages");
}

/// The book states this figure.
#[tokio::test]
async fn a_record_and_a_deletion_cost_less_than_1800_bytes_of_wal() {
    let server = migrated(&["autovacuum = off"]);
    let start = server.sql("SELECT pg_current_wal_insert_lsn()");
    server.sql(
        &"SELECT triune.publish('orders', '42', repeat('x', 200)), triune.redis(8, 'DEL', 'order:42');".repeat(1000),
    );
    assert_eq!(drain(&mut outbox(&server.url())).await.len(), 1000);
    server.sql("VACUUM triune.calls, triune.commits, triune.state");
    let each: u32 = server.sql(&format!("SELECT div(pg_current_wal_insert_lsn() - '{start}', 1000)")).parse().unwrap();
    assert!((1400..1800).contains(&each), "{each} bytes");
}
