//! Tests the expiry, the limit and the kept replies of the cursors.

use triune_member::api::CommandId;
use triune_member::store::conformance;
use triune_storage::MemStore;
use triune_transport::Nanos;

use super::*;

fn once(name: &str, ttl_ms: u64) -> CursorTxn {
    CursorTxn {
        guards: vec![CursorGuard { name: name.into(), at_most: 0 }],
        success: vec![CursorStep::new(name.into(), Some(1), Some(ttl_ms))],
        ..CursorTxn::default()
    }
}

/// Returns whether the guard held, or `None` if the operation was rejected.
fn apply(cursors: &mut Cursors, stamp_ms: u64, txn: CursorTxn) -> Option<bool> {
    let command = CommandId { session: 1, seq: 1 };
    let origin = Origin { index: Index(1), stamp_ms, seed: 0, command, ticket: None };
    let outcome = cursors.apply(&mut Context::new(Nanos::ZERO), &origin, txn).ok();
    cursors.check_invariants();
    outcome.map(|step| step == Step::Done(vec![0]))
}

#[test]
fn an_idempotency_key_passes_once_until_it_expires() {
    let cursors = &mut Cursors { bytes_max: u64::MAX, ..Cursors::default() };
    assert_eq!([0, 99, 100].map(|at_ms| apply(cursors, at_ms, once("a", 100))), [true, false, true].map(Some));
}

#[test]
fn a_full_store_rejects_new_cursors_only_until_one_expires() {
    let cursors = &mut Cursors { bytes_max: cost("a"), ..Cursors::default() };
    let outcomes = [(0, "a"), (1, "b"), (2, "a"), (10, "b")].map(|(ms, name)| apply(cursors, ms, once(name, 10)));
    assert_eq!(outcomes, [Some(true), None, Some(false), Some(true)]);
    let two = CursorTxn { success: [once("c", 1).success, once("d", 1).success].concat(), ..once("c", 1) };
    assert_eq!((apply(cursors, 20, two), cursors.cursors.len()), (None, 1));
}

fn evictable(number: u64) -> CursorTxn {
    let name = format!("{number:04}");
    CursorTxn { success: vec![CursorStep::evictable_key(name.clone())], ..once(&name, 1) }
}

#[test]
fn a_steady_stream_of_evictable_keys_leaves_half_of_the_store_to_others() {
    let cursors = &mut Cursors { bytes_max: 20 * cost("0000"), ..Cursors::default() };
    assert_eq!(apply(cursors, 0, once("kept", KEY_TTL_MS)), Some(true));
    for number in 0..100 {
        assert_eq!(apply(cursors, number * 10_000, evictable(number)), Some(true));
    }
    assert_eq!(cursors.cursors.len(), 11);
    for repeat in [evictable(90), evictable(90), once("kept", 1)] {
        assert_eq!(apply(cursors, 1_000_000, repeat), Some(false));
    }
    assert_eq!(apply(cursors, 2 * KEY_TTL_MS, evictable(99)), Some(true));
    assert_eq!(cursors.cursors.len(), 1);
}

#[test]
fn a_full_store_evicts_no_key_before_its_minimum_retention() {
    let cursors = &mut Cursors { bytes_max: cost("0000"), ..Cursors::default() };
    assert_eq!(apply(cursors, 0, evictable(0)), Some(true));
    assert_eq!(apply(cursors, KEY_AGE_MS_MIN - 1, evictable(1)), None);
    assert_eq!(apply(cursors, KEY_AGE_MS_MIN, evictable(1)), Some(true));
}

/// The conformance suite never fills the store, and its time stays below the minimum retention.
#[test]
fn a_replica_that_is_loaded_from_its_rows_evicts_the_same_keys() {
    let bytes_max = 20 * cost("0000");
    let rows: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
    let mut running = Cursors { bytes_max, ..Cursors::default() };
    for number in 0..40 {
        let mut loaded = Cursors { bytes_max, ..Cursors::load(&rows).unwrap() };
        for replica in [&mut running, &mut loaded] {
            assert_eq!(apply(replica, number * 10_000, evictable(number)), Some(true));
        }
        assert_eq!(loaded.cursors, running.cursors);
        let mut batch = StoreBatch::default();
        loaded.take_rows(Index(number), &mut batch);
        rows.commit(batch).unwrap();
    }
}

#[test]
fn the_cursors_conform() {
    let draw = |rng: &mut Rng| {
        let mut below = |bound| rng.draw() % bound;
        let mut step = || CursorStep {
            name: below(3).to_string(),
            value: below(5).checked_sub(1),
            ttl_ms: below(20).checked_sub(5),
            is_evictable: below(2) == 0,
        };
        let success = vec![step(), step()];
        let failure = vec![step()];
        CursorTxn {
            guards: vec![CursorGuard { name: below(3).to_string(), at_most: below(3) }],
            success,
            failure,
            once: None,
        }
    };
    conformance::run::<Cursors>(draw, &[0, 1, 2].map(|name| CursorQuery::Value { name: name.to_string(), now_ms: 0 }));
}

/// A request whose other parts have no replies.
fn request(id: &str, fingerprint: u64) -> CursorTxn {
    let request =
        Once { ids: vec![id.into()], fingerprint, replies: Some(KeptReplies::default()), ..Once::without_ids() };
    CursorTxn { once: Some(Box::new(request)), ..once(id, 100) }
}

fn rejection_of(cursors: &Cursors, request: &CursorTxn) -> Option<UsedId> {
    cursors.check_ids(request.once.as_ref()?, 0).err()?.as_own().cloned()
}

#[test]
fn only_the_same_request_gets_the_kept_reply_also_after_a_load() {
    let mut running = Cursors { bytes_max: u64::MAX, ..Cursors::default() };
    assert_eq!(
        [request("a", 1), once("old", 100), evictable(7)].map(|txn| apply(&mut running, 0, txn)),
        [Some(true); 3]
    );
    let rows: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
    let mut batch = StoreBatch::default();
    running.take_rows(Index(1), &mut batch);
    rows.commit(batch).unwrap();

    for cursors in [&running, &Cursors::load(&rows).unwrap()] {
        assert_eq!(cursors.digest, running.digest);
        assert!(matches!(rejection_of(cursors, &request("a", 1)), Some(UsedId::Repeat(_))));
        assert_eq!(rejection_of(cursors, &request("a", 2)), Some(UsedId::OtherRequest));
        assert_eq!(rejection_of(cursors, &request("old", 1)), Some(UsedId::ReplyDropped));
        assert_eq!(rejection_of(cursors, &request("0007", 1)), Some(UsedId::OtherRequest));
        assert_eq!(rejection_of(cursors, &request("b", 1)), None);
    }
}

#[test]
fn a_full_store_drops_the_oldest_replies_before_it_refuses_an_id() {
    let cursors = &mut Cursors { bytes_max: 5 * cost("0"), ..Cursors::default() };
    let mut kept = Vec::new();
    for number in 0..5 {
        assert_eq!(apply(cursors, number, request(&number.to_string(), 1)), Some(true));
        kept.push(String::from_iter(
            ["0", "1", "2", "3", "4"]
                .into_iter()
                .filter(|id| matches!(rejection_of(cursors, &request(id, 1)), Some(UsedId::Repeat(_)))),
        ));
    }
    assert_eq!(kept, ["0", "01", "2", "", ""]);
    assert_eq!(rejection_of(cursors, &request("0", 1)), Some(UsedId::ReplyDropped));
    assert_eq!(apply(cursors, 5, request("5", 1)), None);
}
