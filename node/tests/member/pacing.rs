//! Bulk writes wait at their member for their turn, and small writes pass them.

use triune_member::api::{Call, Pacing, RequestError, RequestId, WaitPolicy};
use triune_member::testing::{BulkLimits, MemberLimits};
use triune_transport::Nanos;

use super::kit::*;

const BULK_BYTES: usize = 16 << 10;

/// A cluster whose links carry 2 MB a second. A member's first budget is 16 times `budget_bytes_min`.
fn cluster(budget_bytes_min: usize) -> Cluster {
    let bulk = BulkLimits { budget_bytes_min, ..BulkLimits::default() };
    let mut c = Cluster::with(3, MemberLimits { bulk, ..MemberLimits::default() }, LONG_LOG);
    c.settle();
    for n in 0..3 {
        c.call(n, put("small", "0")).unwrap();
    }
    c.run_for(Nanos::from_millis(50));
    c.bytes_per_s = Some(2_000_000);
    c
}

fn ask_bulk(c: &mut Cluster, n: usize, key: &str) -> RequestId {
    c.ask(n, put(key, &"v".repeat(BULK_BYTES)))
}

#[test]
fn a_small_write_passes_a_backlog_that_still_fills_the_links() {
    // One write at a time would take 1,030 ms at the leader, and twice that at a follower.
    for (is_at_leader, took_ms_max) in [(true, 950), (false, 1_100)] {
        let mut c = cluster(BULK_BYTES);
        let n = if is_at_leader { c.leader().unwrap() } else { c.a_follower() };
        let began = c.now;
        // The links need 830 ms for these.
        let backlog: Vec<_> = (0..100).map(|_| ask_bulk(&mut c, n, "bulk")).collect();
        c.run_for(Nanos::from_millis(500));

        for small_at in [c.leader().unwrap(), c.a_follower()] {
            let asked_at = c.now;
            c.call(small_at, put("small", "1")).unwrap();
            let latency = c.now.since(asked_at);
            assert!(latency < Nanos::from_millis(80), "backlog at {n}, write at {small_at}: {latency:?}");
        }
        for id in backlog {
            c.answer(n, id).1.unwrap();
        }
        let took = c.now.since(began);
        assert!(took < Nanos::from_millis(took_ms_max), "backlog at {n}: {took:?}");
    }
}

#[test]
fn a_write_that_skips_pacing_passes_the_backlog_of_its_own_store() {
    for pacing in [Pacing::Never, Pacing::IfCongested] {
        let mut c = cluster(1);
        let n = c.leader().unwrap();
        let backlog = [(); 5].map(|()| ask_bulk(&mut c, n, "bulk"));
        let wait = WaitPolicy { pacing, ..WaitPolicy::default() };
        let merged = c.ask_with(n, put("merged", &"v".repeat(BULK_BYTES)), wait);
        c.answer(n, merged).1.unwrap();
        assert!(!c.nodes[n].answers.contains_key(&backlog[2]), "{pacing:?}");
    }
}

#[test]
fn a_small_write_stays_behind_its_predecessor() {
    let mut c = cluster(1);
    let n = c.leader().unwrap();
    let began = c.now;
    ask_bulk(&mut c, n, "other");
    let previous = ask_bulk(&mut c, n, "k");
    let Call::Write { group, ops } = put("k", "last") else { unreachable!() };
    let last = c.ask(n, Call::WriteAfter { previous, group, ops });
    c.answer(n, last).1.unwrap();
    assert!(c.now.since(began) < Nanos::from_millis(30), "it came too early, and was resent");
    assert_eq!(value_of(c.call(n, get("k"))), Some("last".into()));
}

#[test]
fn a_write_that_was_held_for_long_is_sent_only_if_its_client_still_waits() {
    let mut c = cluster(1);
    let n = c.leader().unwrap();
    for _ in 0..70 {
        ask_bulk(&mut c, n, "bulk");
    }
    let [departed, waiting] = ["departed", "waiting"].map(|key| ask_bulk(&mut c, n, key));
    c.nodes[n].departed.push(departed);
    c.answer(n, waiting).1.unwrap();
    assert_eq!(c.answer(n, departed).1, Err(RequestError::NeverProposed));
    assert_eq!(value_of(c.call(n, get("departed"))), None);
}
