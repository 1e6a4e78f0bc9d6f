//! Transactions are read in the order of their commits, and none is skipped.

use super::*;

#[tokio::test]
async fn a_transaction_that_appears_after_a_later_one_is_not_skipped() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    // It draws its seq immediately, as if it were slow between the trigger and its commit.
    let slow = session(&server, &format!("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; {}", call("slow"))).await;
    server.sql(&call("fast"));
    let fast = drain(&mut outbox).await;
    assert_eq!((shown(&fast), drain(&mut outbox).await), (vec!["KV.DEL fast".to_owned()], vec![]));
    slow.execute("COMMIT").await.unwrap();
    server.sql(&call("next"));
    // A page that is not settled comes again.
    assert_eq!(shown(&read(&mut outbox).await.transactions), ["KV.DEL slow", "KV.DEL next"]);
    let late = drain(&mut outbox).await;
    assert_eq!(shown(&late), ["KV.DEL slow", "KV.DEL next"]);
    assert!(late[0].seq < fast[0].seq);
}

#[tokio::test]
async fn calls_made_before_the_row_lock_are_ordered_by_commit() {
    let server = migrated(&[]);
    server.sql("CREATE TABLE counter AS SELECT 0 AS n");
    let early = session(&server, &format!("BEGIN; {}", call("called first"))).await;
    server.sql(&format!("BEGIN; {} UPDATE counter SET n = 1; COMMIT", call("committed first")));
    early.execute("UPDATE counter SET n = 2; COMMIT").await.unwrap();
    assert_eq!(drained(&mut outbox(&server.url())).await, ["KV.DEL committed first", "KV.DEL called first"]);
}

#[tokio::test]
async fn a_reader_beside_many_writers_gets_each_commit_once_and_in_order() {
    const WRITERS: usize = 8;
    const EACH: usize = 150;
    let server = migrated(&[]);
    server.sql("CREATE TABLE counters AS SELECT id, 0 AS n FROM generate_series(0, 3) id");
    let mut writers = tokio::task::JoinSet::new();
    for id in (0..WRITERS).map(|writer| writer % 4) {
        let writer = session(&server, "").await;
        let update = format!("UPDATE counters SET n = n + 1 WHERE id = {id} RETURNING triune.put('{id}', n::text)");
        writers.spawn(async move {
            for _ in 0..EACH {
                writer.execute(&format!("{} {update}", call("before the lock"))).await.unwrap();
            }
        });
    }
    let mut outbox = outbox(&server.url());
    let mut counters = [0; 4];
    loop {
        while let Some(ended) = writers.try_join_next() {
            ended.unwrap();
        }
        let page = outbox.read(5, 1 << 20).await.unwrap();
        for put in page.transactions.iter().map(|waiting| &waiting.calls[1].args) {
            let counter = &mut counters[usize::from(put[1][0] - b'0')];
            *counter += 1;
            assert_eq!(put[2], counter.to_string());
        }
        settle(&mut outbox, &page).await;
        if writers.is_empty() && page.more_until.is_none() {
            break;
        }
    }
    assert_eq!(counters, [WRITERS / 4 * EACH; 4]);
}

#[tokio::test]
async fn a_prepared_transaction_appears_at_its_commit() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql(&format!("BEGIN; {} PREPARE TRANSACTION 'p'; {}", call("prepared"), call("later")));
    let later = drain(&mut outbox).await;
    assert_eq!((shown(&later), drain(&mut outbox).await), (vec!["KV.DEL later".to_owned()], vec![]));
    server.sql("COMMIT PREPARED 'p'");
    let prepared = drain(&mut outbox).await;
    assert_eq!(shown(&prepared), ["KV.DEL prepared"]);
    assert!(prepared[0].seq < later[0].seq);
}
