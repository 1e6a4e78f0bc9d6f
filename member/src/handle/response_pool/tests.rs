//! The rules of the pool, one in each test, and seeded reads.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::*;
use crate::random::Rng;

const MIB: usize = 1 << 20;

/// The lane of large responses has 112 MiB, of which a port may have 98 and a connection 91.
fn pool() -> ResponsePool {
    ResponsePool::new(128 * MIB)
}

fn reader(pool: &ResponsePool, port: &'static str, client: u16) -> Reader {
    pool.reader(port, Some(([127, 0, 0, 1], client).into()))
}

fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

#[tokio::test]
async fn a_connection_and_a_port_leave_room_for_others() {
    let pool = pool();
    let error = reader(&pool, "a", 1).reserve(92 * MIB).await.unwrap_err();
    assert_eq!(error, ResponseTooLarge { bytes: 92 * MIB, bytes_max: 91 * MIB });
    let take_all = |reader: Reader| Vec::from_iter(std::iter::from_fn(|| reader.reserve_if_free(7 * MIB)));
    let held = [("a", 1), ("a", 2), ("a", 3), ("b", 1)].map(|(port, client)| take_all(reader(&pool, port, client)));
    assert_eq!(held.each_ref().map(Vec::len), [13, 1, 0, 2]);
    assert!(reader(&pool, "a", 1).reserve_if_free(MIB).is_some(), "a small response has its own lane");
    drop(held);
    assert_eq!(pool.used_bytes(), 0);
}

#[tokio::test]
async fn nothing_overtakes_a_waiting_read_until_it_is_cancelled() {
    let pool = pool();
    let [first, large, later] = [1, 2, 3].map(|client| reader(&pool, "a", client));
    let _held = first.reserve(50 * MIB).await.unwrap();
    let mut waiting = Box::pin(large.reserve(80 * MIB));
    assert!(poll(waiting.as_mut()).is_pending());
    let mut behind = pin!(later.reserve(10 * MIB));
    assert!(poll(behind.as_mut()).is_pending());
    drop(waiting);
    assert!(poll(behind).is_ready());
}

#[tokio::test]
async fn reads_never_make_the_response_to_a_write_fail() {
    let pool = pool();
    let reader = reader(&pool, "a", 1);
    let _reads = Vec::from_iter(std::iter::from_fn(|| reader.demand(MIB)));
    let unread = Vec::from_iter(std::iter::from_fn(|| reader.charge(MIB)));
    assert_eq!(unread.len(), 16);
    assert!(pool.reader("a", None).charge(20 * MIB).is_some(), "this connection has nothing unread");
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_has_stalled_in_the_overdraft_is_closed_when_that_is_full() {
    let pool = pool();
    let [reading, stalling, writing] = [1, 2, 3].map(|client| reader(&pool, "a", client));
    let _read = reading.reserve(90 * MIB).await.unwrap();
    let unread = stalling.charge(20 * MIB).unwrap();
    unread.await_client();
    let mut stalled = pin!(stalling.stalled());
    assert!(timeout(STALL_MAX, &mut stalled).await.is_err());
    assert!(writing.charge(20 * MIB).is_some());
    assert!(poll(stalled).is_ready());
}

#[tokio::test(start_paused = true)]
async fn a_reader_is_closed_only_if_it_has_stalled_and_another_waits() {
    let pool = pool();
    let [holder, other] = [1, 2].map(|client| reader(&pool, "a", client));
    let held = holder.reserve(80 * MIB).await.unwrap();
    let mut stalled = pin!(holder.stalled());
    held.await_client();
    assert!(timeout(3 * STALL_MAX, &mut stalled).await.is_err(), "nobody waits");
    assert!(timeout(3 * STALL_MAX, holder.reserve(80 * MIB)).await.is_err());
    assert!(poll(stalled.as_mut()).is_pending(), "only the reader itself waits");

    let mut waiting = pin!(other.reserve(80 * MIB));
    for _ in 0..5 {
        held.await_client();
        assert!(timeout(STALL_MAX / 2, &mut waiting).await.is_err());
    }
    assert!(poll(stalled.as_mut()).is_pending(), "the reader is only slow");
    assert!(timeout(STALL_MAX, &mut waiting).await.is_err());
    assert!(poll(stalled).is_ready());
    drop(held);
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn random_reads_all_end_and_stay_within_the_pool() {
    let pool = pool();
    let mut rng = Rng::new(7);
    let mut reads = JoinSet::new();
    for _ in 0..2_000 {
        let [port, client, size, time] = [2, 20, 91 * MIB as u64, 100].map(|bound| rng.draw() % bound);
        let bytes = size as usize >> (rng.draw() % 12);
        let reader = reader(&pool, ["a", "b"][port as usize], client as u16);
        let patience = Duration::from_millis(if time % 5 == 0 { 10 * time } else { 10_000_000 });
        reads.spawn(async move {
            let Ok(reserved) = timeout(patience, reader.reserve(bytes)).await else { return time % 5 == 0 };
            let mut reservation = reserved.unwrap();
            assert!(reader.pool.used_bytes() <= 128 * MIB);
            reservation.shrink_to(bytes / 2);
            sleep(Duration::from_millis(time)).await;
            true
        });
    }
    assert!(reads.join_all().await.into_iter().all(|was_served| was_served));
    assert_eq!(pool.used_bytes(), 0);
}
