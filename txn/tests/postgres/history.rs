//! Calls that are applied early or again: invalidations, retries, and the history for a restored cluster.

use std::collections::BTreeSet;

use super::*;

/// Settles an empty batch, as a cluster does that was restored to `batch`.
async fn rewind(outbox: &mut PostgresOutbox, batch: u64) {
    let from = read(outbox).await.position;
    let settlement = Settlement { rewind: Some(position(batch)), ..Settlement::default() };
    assert!(outbox.settle(&from, &position(from.batch + 1), &settlement).await.unwrap());
}

#[tokio::test]
async fn a_retry_repeats_the_rejected_calls_first() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(
        "SELECT triune.delete('a'), triune.redis(0, 'INCR', 'k'), triune.delete('b');
        SELECT triune.delete('c'), triune.delete('d')",
    );
    let page = read(&mut outbox).await;
    let calls = &page.transactions[0];
    let rejected = &page.transactions[1];
    let settlement = Settlement {
        applied: vec![calls.id],
        rejected: vec![(rejected.id, "no topic".into())],
        ..Settlement::default()
    };
    assert!(outbox.settle(&page.position, &position(1), &settlement).await.unwrap());
    assert_eq!(server.sql("SELECT reason FROM triune.rejected ORDER BY n"), "no topic\nno topic");

    server.sql(&call("waits"));
    read(&mut outbox).await;
    assert_eq!(outbox.retry().await.unwrap(), 1);
    let again = drain(&mut outbox).await;
    assert_eq!(shown(&again), ["KV.DEL c, KV.DEL d", "KV.DEL waits"]);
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
    server.sql("SELECT triune.invalidate(0, 'behind')");
    let first = outbox.invalidations(TxnSize::Bulk, None).await.unwrap();
    let second = outbox.invalidations(TxnSize::Bulk, first.bookmark.as_deref()).await.unwrap();
    assert_eq!((first.has_more, second.has_more), (true, false));
    let keys = BTreeSet::from_iter(first.calls.iter().chain(&second.calls).map(|call| &call.args[1]));
    assert_eq!((keys.len(), first.calls.len() + second.calls.len()), (1500, 1500));

    let small = outbox.invalidations(TxnSize::Small, None).await.unwrap();
    assert_eq!(Vec::from_iter(small.calls.iter().map(words)), ["INVALIDATE behind (always)"]);
    late.execute("COMMIT").await.unwrap();
    let next = outbox.invalidations(TxnSize::Small, small.bookmark.as_deref()).await.unwrap();
    assert_eq!(Vec::from_iter(next.calls.iter().map(words)), ["[9] INVALIDATE late (always)"]);
    assert_eq!(outbox.invalidations(TxnSize::Small, next.bookmark.as_deref()).await.unwrap().calls, []);
    assert_eq!(outbox.backlog().await.unwrap().transactions, 4);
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
async fn a_replayed_call_that_is_rejected_is_kept() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    drain(&mut outbox).await;
    server.sql(&format!("{} SELECT triune.delete('b'), triune.delete('c'); {}", call("a"), call("d")));
    drain(&mut outbox).await;
    rewind(&mut outbox, 1).await;
    let page = read(&mut outbox).await;
    let [a, bc, d] = &page.transactions[..] else { panic!("{page:?}") };
    let settlement =
        Settlement { applied: vec![a.id, bc.id], rejected: vec![(d.id, "no".into())], ..Settlement::default() };
    assert!(outbox.settle(&page.position, &position(9), &settlement).await.unwrap());
    assert_eq!(server.sql("SELECT key, reason FROM triune.rejected_calls ORDER BY n"), "d|no");
    assert_eq!(read(&mut outbox).await.transactions, []);
}

#[tokio::test]
async fn a_gap_in_the_history_is_reported_until_it_is_skipped() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    drain(&mut outbox).await;
    for key in ["a", "b", "c"] {
        server.sql(&call(key));
        drain(&mut outbox).await;
    }
    rewind(&mut outbox, 1).await;
    server.sql("DELETE FROM triune.applied WHERE from_batch = 2");
    let page = read(&mut outbox).await;
    assert_eq!(shown(&page.transactions), ["KV.DEL a"]);
    settle(&mut outbox, &page).await;

    let page = read(&mut outbox).await;
    assert!(page.missing.unwrap().contains("triune.applied"));
    outbox.skip_missing(&page.position).await.unwrap();
    assert_eq!(drained(&mut outbox).await, ["KV.DEL c"]);
    assert!(server.sql("SELECT reason FROM triune.rejected").starts_with("1 calls were missing"));
}
