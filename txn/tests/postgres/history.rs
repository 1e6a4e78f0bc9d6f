//! Calls that are applied early or again: invalidations, retries, and the history for a restored cluster.

use triune_txn::source::FailedCall;

use super::*;

/// Settles an empty batch, as a cluster does that was restored to `batch`.
async fn rewind(outbox: &mut PostgresOutbox, batch: u64) {
    let from = read(outbox).await.position;
    let settlement = Settlement { rewind: Some(position(batch)), ..Settlement::default() };
    assert!(outbox.settle(&from, &position(from.batch + 1), &settlement).await.unwrap());
}

#[tokio::test]
async fn a_retry_repeats_failed_calls_first_and_drops_superseded_changes() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(
        "CREATE TABLE t (id int PRIMARY KEY, n int); SELECT triune.track('t', 't');
        SELECT triune.delete('a'), triune.redis(0, 'INCR', 'k'), triune.delete('b');
        INSERT INTO t VALUES (1, 0), (2, 0)",
    );
    let page = read(&mut outbox).await;
    let calls = &page.transactions[0];
    let changes = &page.transactions[1];
    let settlement = Settlement {
        applied: vec![calls.id],
        rejected: vec![(changes.id, "no topic".into())],
        failed: vec![FailedCall { id: calls.id, number: calls.calls[1].number, reason: "WRONGTYPE".into() }],
        ..Settlement::default()
    };
    assert!(outbox.settle(&page.position, &position(1), &settlement).await.unwrap());
    server.sql("UPDATE t SET n = 1 WHERE id = 1");
    drain(&mut outbox).await;
    let kept = server.sql("SELECT reason, is_superseded FROM triune.rejected ORDER BY n");
    assert_eq!(kept, "WRONGTYPE|f\nno topic|t\nno topic|f");

    server.sql(&call("waits"));
    read(&mut outbox).await;
    assert_eq!(outbox.retry().await.unwrap(), 2);
    let again = drain(&mut outbox).await;
    assert_eq!(shown(&again), [r#"MQ.PRODUCE t 2 {"id":2,"n":0} HEADER op insert"#, "INCR k", "KV.DEL waits"]);
    assert!(again.is_sorted_by_key(|waiting| waiting.seq));
    assert_eq!(outbox.backlog().await.unwrap().rejected, 0);
}

#[tokio::test]
async fn a_bookmark_skips_the_invalidations_that_were_returned_but_not_a_late_commit() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("CREATE TABLE t (id int); SELECT triune.track('t', invalidate => 'k{id}', database => 8)");
    let late = session(&server, "BEGIN; SELECT triune.invalidate(9, 'late')").await;
    server.sql("SELECT triune.redis(0, 'DEL', 'no'); INSERT INTO t SELECT generate_series(1, 1500)");
    let first = outbox.invalidations(None).await.unwrap();
    let second = outbox.invalidations(first.bookmark.as_deref()).await.unwrap();
    assert_eq!((first.has_more, second.has_more, first.calls.len() + second.calls.len()), (true, false, 1500));
    assert!(first.calls.iter().chain(&second.calls).zip(1..).all(|(call, n)| call.args[1] == format!("k{n}")));

    late.execute("COMMIT").await.unwrap();
    let third = outbox.invalidations(second.bookmark.as_deref()).await.unwrap();
    assert_eq!(third.calls.iter().map(words).collect::<Vec<_>>(), ["[9] INVALIDATE late (always)"]);
    assert_eq!(outbox.invalidations(third.bookmark.as_deref()).await.unwrap().calls, []);
    assert_eq!(outbox.backlog().await.unwrap().transactions, 3);
}

#[tokio::test]
async fn each_rewind_replays_what_the_cluster_lacks_once_and_before_what_waits() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    for key in ["a", "b", "c"] {
        server.sql(&call(key));
        drain(&mut outbox).await;
    }
    server.sql(&call("d"));
    rewind(&mut outbox, 1).await;
    assert_eq!(drained(&mut outbox).await, ["KV.DEL b", "KV.DEL c", "KV.DEL d"]);
    rewind(&mut outbox, 2).await;
    assert_eq!(drained(&mut outbox).await, ["KV.DEL c", "KV.DEL d"]);
    // Batch 4 was the first rewind, so a backup of that time has only the first call.
    rewind(&mut outbox, 4).await;
    assert_eq!(drained(&mut outbox).await, ["KV.DEL b", "KV.DEL c", "KV.DEL d"]);
    assert_eq!(outbox.backlog().await.unwrap().rejected, 0);
}

#[tokio::test]
async fn a_takeover_succeeds_although_the_old_cluster_has_moved_the_position() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    for key in ["a", "b", "c"] {
        server.sql(&call(key));
        drain(&mut outbox).await;
    }
    let heir = OutboxPosition { cluster: Some("heir".into()), batch: 1 << 32 };
    let settlement = Settlement { rewind: Some(position(1)), takes_over: true, ..Settlement::default() };
    assert!(!outbox.settle(&heir, &heir, &settlement).await.unwrap(), "the cluster must still be the expected one");
    assert!(outbox.settle(&position(2), &heir, &settlement).await.unwrap());
    assert_eq!(shown(&read(&mut outbox).await.transactions), ["KV.DEL b", "KV.DEL c"]);
}

#[tokio::test]
async fn the_history_expires_by_size_and_by_age_and_a_rewind_reports_what_is_gone() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    for key in ["a", "b", "c"] {
        server.sql(&format!("SELECT triune.put('{key}', repeat('x', 100000))"));
        drain(&mut outbox).await;
    }
    let day = Duration::from_secs(86_400);
    server.sql("UPDATE triune.applied SET applied_at = now() - interval '25 hours' WHERE from_batch < 2");
    for (time, bytes, left) in [(Duration::MAX, u64::MAX, "3"), (2 * day, 150_000, "2"), (day, u64::MAX, "1")] {
        assert!(!outbox.maintain(Retention { time, bytes }).await.unwrap());
        assert_eq!(server.sql("SELECT count(*) FROM triune.applied"), left);
    }
    rewind(&mut outbox, 0).await;
    // What the cluster still lacks does not expire.
    outbox.maintain(Retention { time: Duration::ZERO, bytes: 0 }).await.unwrap();
    let replayed = drain(&mut outbox).await;
    assert_eq!(replayed.iter().map(|waiting| &waiting.calls[0].args[1]).collect::<Vec<_>>(), ["c"]);
    assert!(server.sql("SELECT reason FROM triune.rejected").contains("the batches 1 to 2 are gone"));
}

#[tokio::test]
async fn an_older_change_in_the_same_batch_does_not_supersede_a_rejected_one() {
    let server = migrated(&[]);
    server.sql(
        "CREATE TABLE t (id int PRIMARY KEY, n int); SELECT triune.track('t', 't', backfill => false);
        INSERT INTO t VALUES (1, 1); UPDATE t SET n = 2;",
    );
    let mut outbox = outbox(&server.url());
    let page = read(&mut outbox).await;
    let applied = vec![page.transactions[0].id];
    let rejected = vec![(page.transactions[1].id, "no".to_owned())];
    let settlement = Settlement { applied, rejected, ..Settlement::default() };
    assert!(outbox.settle(&page.position, &position(1), &settlement).await.unwrap());
    assert_eq!(outbox.retry().await.unwrap(), 1);
    assert!(shown(&drain(&mut outbox).await).concat().contains(r#"{"id":1,"n":2}"#));
}
