//! Edge cases of etcd's semantics that other implementations often get wrong, one test each.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    reason = "test code: a panic is the failure report"
)]

use std::sync::Arc;

use crate::mvcc::{
    Applied, ApplyError, Budget, CancelReason, CompactError, CompactOp, Compare, CompareOperand, CompareResult,
    CompareTarget, DeleteRangeOp, Event, EventKind, LeaseCheckpoint, LeaseCheckpointOp, LeaseGrantOp, LeaseRevokeError,
    LeaseRevokeOp, OpResult, PutError, PutOp, PutResult, RangeError, RangeOp, RangeResult, Request, SortOrder,
    SortTarget, Store, StoreLimits, StreamKey, Tables, TxnError, TxnOp, TxnResult, WATCH_ID_NONE, WatchCreate,
    WatchLimits, WatchResponse, WatcherHub,
};
use bytes::Bytes;
use triune_storage::{Index, MemStore, OrderedStore, Table};

const TABLES: Tables = Tables { revisions: Table(1), leases: Table(2), meta: Table(3) };

/// A store, a hub and the index of the log.
struct Fixture {
    disk: Arc<MemStore>,
    store: Store,
    hub: WatcherHub,
    index: u64,
}

impl Fixture {
    fn new() -> Self {
        Self::with(WatchLimits::default())
    }

    fn with(limits: WatchLimits) -> Self {
        let disk = Arc::new(MemStore::default());
        let store = open(&disk);
        Self { disk, store, hub: WatcherHub::new(limits), index: 0 }
    }

    fn next(&mut self) -> Index {
        self.index += 1;
        Index(self.index)
    }

    fn told<T>(&mut self, applied: Applied<T>) -> T {
        self.hub.notify(&self.store, &applied.events).unwrap();
        applied.result
    }

    fn put_op(&mut self, op: PutOp) -> Result<PutResult, PutError> {
        let index = self.next();
        match self.store.apply_put(index, &op) {
            Ok(applied) => Ok(self.told(applied)),
            Err(ApplyError::Rejected(rejection)) => Err(rejection),
            Err(error) => panic!("{error}"),
        }
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        self.put_op(put(key, value)).unwrap().revision
    }

    fn delete(&mut self, key: &str, end: &str) -> (i64, i64) {
        let index = self.next();
        let applied = self.store.apply_delete_range(index, &delete(key, end)).unwrap();
        let result = self.told(applied);
        (result.revision, result.deleted)
    }

    fn txn(&mut self, op: &TxnOp) -> Result<TxnResult, TxnError> {
        let index = self.next();
        match self.store.apply_txn(index, op) {
            Ok(applied) => Ok(self.told(applied)),
            Err(ApplyError::Rejected(rejection)) => Err(rejection),
            Err(error) => panic!("{error}"),
        }
    }

    fn compact(&mut self, revision: i64) -> Result<i64, CompactError> {
        let index = self.next();
        match self.store.apply_compact(index, &CompactOp { revision, physical: false }) {
            Ok(applied) => Ok(applied.result.revision),
            Err(ApplyError::Rejected(rejection)) => Err(rejection),
            Err(error) => panic!("{error}"),
        }
    }

    fn grant(&mut self, id: i64) {
        let index = self.next();
        self.store.apply_lease_grant(index, &LeaseGrantOp { id, ttl_s: 60 }).unwrap();
    }

    /// Revokes the lease that entry `granted` granted, as an expiry does.
    fn expire(&mut self, id: i64, granted: u64) -> bool {
        let index = self.next();
        self.store.apply_lease_revoke(index, &LeaseRevokeOp { id, granted }).is_ok()
    }

    fn revoke(&mut self, id: i64) -> Result<(i64, i64), LeaseRevokeError> {
        let index = self.next();
        match self.store.apply_lease_revoke(index, &LeaseRevokeOp { id, granted: 0 }) {
            Ok(applied) => {
                let result = self.told(applied);
                Ok((result.revision, result.deleted))
            }
            Err(ApplyError::Rejected(rejection)) => Err(rejection),
            Err(error) => panic!("{error}"),
        }
    }

    fn flush(&mut self) {
        while let Some(flush) = self.store.take_flush() {
            self.disk.commit(flush.batch).unwrap();
            self.store.flushed(flush.token);
        }
    }

    fn keys(&self, op: &RangeOp) -> Vec<String> {
        self.store.range(op).unwrap().kvs.iter().map(|kv| text(&kv.key)).collect()
    }

    fn watch(&mut self, watch_request: &WatchCreate) -> StreamKey {
        let stream = self.hub.open_stream();
        self.hub.create(stream, &self.store, watch_request);
        stream
    }

    fn poll(&mut self, stream: StreamKey) -> Vec<WatchResponse> {
        let mut all = Vec::new();
        while self.hub.is_ready(stream) || self.hub.is_catching_up() {
            self.hub.catch_up(&self.store, &mut Budget::unlimited()).unwrap();
            all.extend(self.hub.poll(stream, &self.store, 1 << 20));
            self.hub.check_invariants();
        }
        all
    }
}

fn open(disk: &Arc<MemStore>) -> Store {
    Store::open(Arc::clone(disk) as Arc<dyn OrderedStore>, TABLES, StoreLimits::default()).unwrap()
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn put(key: &str, value: &str) -> PutOp {
    PutOp { key: bytes(key), value: bytes(value), ..PutOp::default() }
}

fn delete(key: &str, end: &str) -> DeleteRangeOp {
    DeleteRangeOp { key: bytes(key), range_end: bytes(end), prev_kv: false }
}

fn range(key: &str, end: &str) -> RangeOp {
    RangeOp { key: bytes(key), range_end: bytes(end), ..RangeOp::default() }
}

fn all() -> RangeOp {
    range("\0", "\0")
}

fn success(steps: Vec<Request>) -> TxnOp {
    TxnOp { success: steps.into_iter().map(Into::into).collect(), ..TxnOp::default() }
}

fn compare(target: CompareTarget, result: CompareResult, key: &str, operand: CompareOperand) -> Compare {
    Compare {
        target: target as i32,
        result: result as i32,
        key: bytes(key),
        operand: Some(operand),
        range_end: Bytes::new(),
    }
}

fn watch_request(key: &str, end: &str, start_revision: i64) -> WatchCreate {
    WatchCreate { key: bytes(key), range_end: bytes(end), start_revision, ..WatchCreate::default() }
}

/// The events in some responses, as `+key@revision` and `-key@revision`.
fn events(responses: &[WatchResponse]) -> Vec<String> {
    let show = |event: &Event| {
        let sign = if event.kind == EventKind::Put { '+' } else { '-' };
        format!("{sign}{}@{}", text(&event.kv.key), event.kv.mod_revision)
    };
    responses.iter().flat_map(|response| response.events.iter().map(show)).collect()
}

// Revisions.

#[test]
fn the_empty_store_is_at_revision_one() {
    let fixture = Fixture::new();
    assert_eq!((fixture.store.revision(), fixture.store.compacted()), (1, -1));
    let empty = RangeResult { revision: 1, kvs: Vec::new(), count: 0, more: false };
    assert_eq!(fixture.store.range(&all()).unwrap(), empty);
}

#[test]
fn a_transaction_takes_one_revision_however_many_keys() {
    let mut fixture = Fixture::new();
    let puts = ["c", "a", "b"].map(|key| Request::Put(put(key, "v"))).to_vec();
    assert_eq!(fixture.txn(&success(puts)).unwrap().revision, 2);
    let result = fixture.store.range(&all()).unwrap();
    assert!(result.kvs.iter().all(|kv| kv.mod_revision == 2 && kv.create_revision == 2 && kv.version == 1));
    assert_eq!(fixture.delete("a", "c"), (3, 2));
    assert_eq!(fixture.store.revision(), 3);
}

#[test]
fn events_of_a_transaction_come_in_the_order_of_its_steps() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(&watch_request("\0", "\0", 0));
    let puts = ["c", "a", "b"].map(|key| Request::Put(put(key, "v"))).to_vec();
    fixture.txn(&success(puts)).unwrap();
    assert_eq!(events(&fixture.poll(stream)), ["+c@2", "+a@2", "+b@2"]);
}

#[test]
fn an_operation_without_effect_keeps_the_revision() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    assert_eq!(fixture.delete("x", "z"), (2, 0));
    assert_eq!(fixture.delete("b", "a"), (2, 0));
    assert_eq!(fixture.txn(&TxnOp::default()).unwrap().revision, 2);
    assert_eq!(fixture.txn(&success(vec![Request::Range(all())])).unwrap().revision, 2);
    assert_eq!(fixture.txn(&success(vec![Request::DeleteRange(delete("x", ""))])).unwrap().revision, 2);
    fixture.grant(1);
    assert_eq!(fixture.revoke(1), Ok((2, 0)));
    assert_eq!(fixture.store.revision(), 2);
}

#[test]
fn an_old_read_answers_with_the_current_revision() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    let result = fixture.store.range(&RangeOp { revision: 2, ..range("a", "") }).unwrap();
    assert_eq!((result.revision, text(&result.kvs[0].value)), (3, "1".to_owned()));
}

// Puts.

#[test]
fn versions_restart_after_a_deletion() {
    let mut fixture = Fixture::new();
    let pair = |fixture: &Fixture| {
        let kv = fixture.store.range(&range("a", "")).unwrap().kvs.remove(0);
        (kv.create_revision, kv.mod_revision, kv.version)
    };
    fixture.put("a", "1");
    fixture.put("a", "2");
    assert_eq!(pair(&fixture), (2, 3, 2));
    fixture.delete("a", "");
    fixture.put("a", "3");
    assert_eq!(pair(&fixture), (5, 5, 1));
}

#[test]
fn ignore_flags_keep_what_is_there_and_need_it() {
    let mut fixture = Fixture::new();
    fixture.grant(7);
    let keep_value = PutOp { ignore_value: true, lease: 7, ..put("a", "") };
    let keep_lease = PutOp { ignore_lease: true, prev_kv: true, ..put("a", "2") };
    assert_eq!(fixture.put_op(keep_value.clone()), Err(PutError::KeyNotFound));
    assert_eq!(fixture.put_op(keep_lease.clone()), Err(PutError::KeyNotFound));
    fixture.put("a", "1");
    fixture.put_op(keep_value).unwrap();
    let prev = fixture.put_op(keep_lease).unwrap().prev_kv.unwrap();
    assert_eq!((text(&prev.value), prev.lease, prev.version), ("1".to_owned(), 7, 2));
    let kv = fixture.store.range(&range("a", "")).unwrap().kvs.remove(0);
    assert_eq!((text(&kv.value), kv.lease), ("2".to_owned(), 7));
}

#[test]
fn an_unknown_lease_is_reported_before_a_missing_key_except_in_a_transaction() {
    let mut fixture = Fixture::new();
    let op = PutOp { lease: 9, ignore_value: true, ..put("a", "") };
    assert_eq!(fixture.put_op(op.clone()), Err(PutError::LeaseNotFound));
    assert_eq!(fixture.txn(&success(vec![Request::Put(op)])), Err(TxnError::KeyNotFound));
}

/// etcd 3.4.23 lets this pass its checks and then panics on every member.
#[test]
fn a_put_that_keeps_what_its_own_transaction_deleted_keeps_it() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let keep = PutOp { ignore_value: true, prev_kv: true, ..put("a", "") };
    let op = success(vec![Request::DeleteRange(delete("a", "\0")), Request::Put(keep)]);
    let result = fixture.txn(&op).unwrap();
    let OpResult::Put(put) = &result.responses[1] else { panic!("{result:?}") };
    assert_eq!(put.prev_kv, None);
    let kv = fixture.store.range(&range("a", "")).unwrap().kvs.remove(0);
    assert_eq!((text(&kv.value), kv.create_revision, kv.version), ("1".to_owned(), 3, 1));
}

// Ranges.

#[test]
fn range_ends_are_read_as_etcd_reads_them() {
    let mut fixture = Fixture::new();
    for key in ["a", "a\0", "ab", "b", "\u{7f}"] {
        fixture.put(key, "v");
    }
    assert_eq!(fixture.keys(&range("a", "")), ["a"]);
    assert_eq!(fixture.keys(&range("a", "b")), ["a", "a\0", "ab"]);
    assert_eq!(fixture.keys(&range("ab", "\0")), ["ab", "b", "\u{7f}"]);
    assert_eq!(fixture.keys(&range("\0", "\0")).len(), 5);
    assert_eq!(fixture.keys(&range("b", "a")), Vec::<String>::new());
    assert_eq!(fixture.keys(&range("b", "b")), Vec::<String>::new());
}

#[test]
fn the_count_ignores_limit_and_revision_filters() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c", "d"] {
        fixture.put(key, "v");
    }
    let limited = fixture.store.range(&RangeOp { limit: 2, ..all() }).unwrap();
    assert_eq!((limited.kvs.len(), limited.count, limited.more), (2, 4, true));
    let exact = fixture.store.range(&RangeOp { limit: 4, ..all() }).unwrap();
    assert_eq!((exact.kvs.len(), exact.count, exact.more), (4, 4, false));
    let filtered = fixture.store.range(&RangeOp { min_mod_revision: 4, limit: 1, ..all() }).unwrap();
    assert_eq!((filtered.kvs.len(), filtered.count, filtered.more), (1, 4, true));
    let counted = fixture.store.range(&RangeOp { count_only: true, limit: 1, ..all() }).unwrap();
    assert_eq!((counted.kvs.len(), counted.count, counted.more), (0, 4, false));
}

#[test]
fn filters_and_orders_look_past_the_limit() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c", "d"] {
        fixture.put(key, "v");
    }
    assert_eq!(fixture.keys(&RangeOp { limit: 1, min_create_revision: 4, ..all() }), ["c"]);
    let descend = SortOrder::Descend as i32;
    assert_eq!(fixture.keys(&RangeOp { limit: 2, sort_order: descend, ..all() }), ["d", "c"]);
    let by_mod = RangeOp { sort_target: SortTarget::Mod as i32, ..all() };
    assert_eq!(fixture.keys(&RangeOp { limit: 1, sort_order: descend, ..by_mod }), ["d"]);
}

#[test]
fn another_target_without_an_order_sorts_upwards() {
    let mut fixture = Fixture::new();
    fixture.put("a", "3");
    fixture.put("b", "1");
    fixture.put("c", "2");
    let by_value = RangeOp { sort_target: SortTarget::Value as i32, ..all() };
    assert_eq!(fixture.keys(&by_value), ["b", "c", "a"]);
    // The limit still applies first, so only `limit + 1` keys are sorted.
    assert_eq!(fixture.keys(&RangeOp { limit: 1, ..by_value.clone() }), ["b"]);
    let without_values = RangeOp { keys_only: true, ..by_value };
    assert_eq!(fixture.keys(&without_values), ["b", "c", "a"]);
    assert!(fixture.store.range(&without_values).unwrap().kvs.iter().all(|kv| kv.value.is_empty()));
}

// Transactions.

#[test]
fn a_missing_key_compares_as_zero_but_never_by_value() {
    let check = |target, result, operand, expected: bool| {
        let op = TxnOp { compares: vec![compare(target, result, "none", operand)], ..TxnOp::default() };
        assert_eq!(Fixture::new().txn(&op).unwrap().succeeded, expected, "{op:?}");
    };
    use CompareResult::{Equal, Greater, Less, NotEqual};
    check(CompareTarget::Version, Equal, CompareOperand::Version(0), true);
    check(CompareTarget::Create, Equal, CompareOperand::CreateRevision(0), true);
    check(CompareTarget::Mod, Less, CompareOperand::ModRevision(1), true);
    check(CompareTarget::Lease, Equal, CompareOperand::Lease(0), true);
    check(CompareTarget::Mod, Greater, CompareOperand::ModRevision(0), false);
    for result in [Equal, NotEqual, Greater, Less] {
        check(CompareTarget::Value, result, CompareOperand::Value(Bytes::new()), false);
    }
}

#[test]
fn a_ranged_compare_holds_for_every_key() {
    let mut fixture = Fixture::new();
    fixture.put("a", "x");
    fixture.put("b", "x");
    let mut every = compare(CompareTarget::Value, CompareResult::Equal, "a", CompareOperand::Value(bytes("x")));
    every.range_end = bytes("c");
    let op = TxnOp { compares: vec![every], ..TxnOp::default() };
    assert!(fixture.txn(&op).unwrap().succeeded);
    fixture.put("b", "y");
    assert!(!fixture.txn(&op).unwrap().succeeded);
}

#[test]
fn nested_compares_see_the_state_before_and_ranges_the_steps_before() {
    let mut fixture = Fixture::new();
    let absent = compare(CompareTarget::Version, CompareResult::Equal, "a", CompareOperand::Version(0));
    let nested = TxnOp { compares: vec![absent], ..success(vec![Request::Put(put("b", "2"))]) };
    let op = success(vec![Request::Put(put("a", "1")), Request::Txn(nested), Request::Range(all())]);
    let result = fixture.txn(&op).unwrap();
    let [OpResult::Put(_), OpResult::Txn(inner), OpResult::Range(seen)] = &result.responses[..] else {
        panic!("{result:?}")
    };
    assert!(inner.succeeded);
    assert_eq!((seen.count, seen.revision, inner.revision), (2, 2, 0));
}

#[test]
fn a_rejected_transaction_has_done_nothing() {
    let mut fixture = Fixture::new();
    for _ in 0..3 {
        fixture.put("a", "1");
    }
    fixture.compact(3).unwrap();
    let old = RangeOp { revision: 2, ..range("a", "") };
    let rejected = success(vec![Request::Put(put("b", "1")), Request::Range(old)]);
    assert_eq!(fixture.txn(&rejected), Err(TxnError::Compacted { compacted: 3 }));
    let future = RangeOp { revision: 9, ..range("a", "") };
    let rejected = success(vec![Request::Put(put("b", "1")), Request::Range(future)]);
    assert_eq!(fixture.txn(&rejected), Err(TxnError::FutureRev { current: 4 }));
    let leased = PutOp { lease: 5, ..put("c", "1") };
    let rejected = success(vec![Request::Put(put("b", "1")), Request::Put(leased)]);
    assert_eq!(fixture.txn(&rejected), Err(TxnError::LeaseNotFound));
    assert_eq!((fixture.store.revision(), fixture.keys(&all())), (4, vec!["a".to_owned()]));
}

#[test]
fn members_reject_alike_before_and_after_gc() {
    let (mut collected, mut lazy) = (Fixture::new(), Fixture::new());
    for fixture in [&mut collected, &mut lazy] {
        for value in ["1", "2", "3"] {
            fixture.put("a", value);
        }
        fixture.compact(3).unwrap();
    }
    collected.flush();
    let old = RangeOp { revision: 2, ..range("a", "") };
    let op = success(vec![Request::Put(put("b", "1")), Request::Range(old)]);
    assert_eq!(collected.txn(&op), lazy.txn(&op));
    assert_eq!(collected.store.digest(), lazy.store.digest());
    assert_eq!(collected.store.approx_bytes(), lazy.store.approx_bytes());
    assert_eq!(collected.store.hash_kv(0), lazy.store.hash_kv(0));
}

// Compaction.

#[test]
fn a_compaction_moves_forward_within_history() {
    let mut fixture = Fixture::new();
    for _ in 0..4 {
        fixture.put("a", "1");
    }
    assert_eq!(fixture.compact(6), Err(CompactError::FutureRev { current: 5 }));
    assert_eq!(fixture.compact(3), Ok(5));
    assert_eq!(fixture.compact(3), Err(CompactError::Compacted { compacted: 3 }));
    assert_eq!(fixture.compact(2), Err(CompactError::Compacted { compacted: 3 }));
    assert_eq!(fixture.compact(5), Ok(5));
}

#[test]
fn the_compacted_revision_itself_can_be_read_and_watched() {
    let mut fixture = Fixture::new();
    for value in ["1", "2", "3"] {
        fixture.put("a", value);
    }
    fixture.compact(3).unwrap();
    for runs_gc in [false, true] {
        if runs_gc {
            fixture.flush();
            assert!(fixture.store.compaction_done());
        }
        let at = |revision| RangeOp { revision, ..range("a", "") };
        assert_eq!(text(&fixture.store.range(&at(3)).unwrap().kvs[0].value), "2");
        assert_eq!(fixture.store.range(&at(2)), Err(RangeError::Compacted { compacted: 3 }));
        let stream = fixture.watch(&watch_request("a", "", 3));
        assert_eq!(events(&fixture.poll(stream)), ["+a@3", "+a@4"]);
    }
}

#[test]
fn a_deletion_at_the_compacted_revision_is_still_watched() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.delete("a", "");
    fixture.put("b", "1");
    fixture.compact(3).unwrap();
    fixture.flush();
    for span in ["", "\0"] {
        let stream = fixture.watch(&watch_request("a", span, 3));
        assert_eq!(events(&fixture.poll(stream))[0], "-a@3");
    }
    fixture.compact(4).unwrap();
    fixture.flush();
    assert_eq!(fixture.store.keys_len(), 1);
}

#[test]
fn a_watch_below_the_compaction_is_created_then_cancelled() {
    let mut fixture = Fixture::new();
    for _ in 0..4 {
        fixture.put("a", "1");
    }
    fixture.compact(4).unwrap();
    let stream = fixture.watch(&watch_request("a", "", 2));
    let told = fixture.poll(stream);
    assert_eq!(told.len(), 2);
    assert!(told[0].created && told[0].canceled.is_none());
    assert_eq!((told[1].canceled, told[1].compact_revision), (Some(CancelReason::Compacted), 4));
    assert_eq!(told[0].watch_id, told[1].watch_id);
}

#[test]
fn a_watch_that_fell_behind_is_cancelled_by_a_later_compaction() {
    let mut fixture = Fixture::with(WatchLimits { queue_bytes_max: 300, ..WatchLimits::default() });
    let stream = fixture.watch(&watch_request("a", "", 0));
    assert!(fixture.poll(stream)[0].created);
    for _ in 0..20 {
        fixture.put("a", "a longer value than most");
    }
    assert_eq!(fixture.hub.watch_counts(), (1, 1));
    fixture.compact(15).unwrap();
    let told = fixture.poll(stream);
    assert_eq!((told[0].canceled, told[0].compact_revision), (Some(CancelReason::Compacted), 15));
    assert_eq!(fixture.hub.watch_counts(), (0, 0));
}

#[test]
fn quota_usage_falls_at_compaction_not_at_gc() {
    let mut fixture = Fixture::new();
    for _ in 0..100 {
        fixture.put("a", "some value");
    }
    let before = fixture.store.approx_bytes();
    fixture.compact(101).unwrap();
    let after = fixture.store.approx_bytes();
    assert!(after * 50 < before, "{before} to {after}");
    fixture.flush();
    assert_eq!(fixture.store.approx_bytes(), after);
    assert_eq!(open(&fixture.disk).approx_bytes(), after);
}

/// Taken from etcd 3.4.23: `etcdctl endpoint hashkv` after each of these steps.
#[test]
fn the_hash_is_etcds() {
    let mut fixture = Fixture::new();
    let mut hashes = Vec::new();
    let mut note = |fixture: &Fixture| hashes.push(fixture.store.hash_kv(0).unwrap().hash);
    note(&fixture);
    fixture.put("a", "1");
    note(&fixture);
    fixture.put("b", "22");
    fixture.put("a", "333");
    fixture.delete("b", "");
    note(&fixture);
    fixture.put("c", "x");
    let steps =
        vec![Request::Put(put("t1", "v1")), Request::Put(put("t2", "v2")), Request::DeleteRange(delete("c", ""))];
    fixture.txn(&success(steps)).unwrap();
    note(&fixture);
    for revision in [4, 5, 6] {
        fixture.compact(revision).unwrap();
        note(&fixture);
        fixture.flush();
    }
    fixture.put("b", "again");
    note(&fixture);
    let seen = [
        1_084_519_789,
        2_587_454_935,
        2_763_738_174,
        2_028_412_777,
        583_700_859,
        1_017_225_329,
        3_674_001_532,
        2_219_419_482,
    ];
    assert_eq!(hashes, seen);
    assert_eq!(fixture.store.hash_kv(7).unwrap().hash, 3_674_001_532);
    assert_eq!(fixture.store.hash_kv(5), Err(RangeError::Compacted { compacted: 6 }));
    assert_eq!(fixture.store.hash_kv(9), Err(RangeError::FutureRev { current: 8 }));
}

/// A member hashes incrementally. Concurrent writes, flushes and compactions do not affect the result.
#[test]
fn a_hash_in_slices_is_the_hash_at_its_beginning() {
    let mut fixture = Fixture::new();
    for n in 0..20 {
        fixture.put(&format!("k{}", n % 7), &n.to_string());
        if n == 9 {
            fixture.flush();
        }
    }
    fixture.txn(&success(vec![Request::Put(put("t1", "v")), Request::Put(put("t2", "v"))])).unwrap();
    fixture.delete("k3", "");
    let whole = fixture.store.hash_kv(0).unwrap();
    let mut walk = fixture.store.hash_begin(0).unwrap();
    let mut slices = 1;
    let found = loop {
        match fixture.store.hash_step(&mut walk, &mut Budget::new(64)).unwrap() {
            Some(found) => break found,
            None => slices += 1,
        }
        fixture.put("k1", "later");
        if slices == 4 {
            fixture.flush();
        }
    };
    assert_eq!((found.hash, found.hash_revision), (whole.hash, whole.hash_revision));
    assert!(slices >= 7, "{slices}");

    let mut walk = fixture.store.hash_begin(0).unwrap();
    let revision = fixture.store.revision();
    assert_eq!(fixture.store.hash_step(&mut walk, &mut Budget::new(64)).unwrap(), None);
    fixture.compact(12).unwrap();
    fixture.flush();
    let found = loop {
        if let Some(found) = fixture.store.hash_step(&mut walk, &mut Budget::new(64)).unwrap() {
            break found;
        }
    };
    assert_eq!(found, fixture.store.hash_kv(revision).unwrap(), "the hash restarted");

    let mut walk = fixture.store.hash_begin(0).unwrap();
    assert_eq!(fixture.store.hash_step(&mut walk, &mut Budget::new(64)).unwrap(), None);
    fixture.put("k1", "newest");
    fixture.compact(revision + 1).unwrap();
    fixture.flush();
    assert_eq!(
        fixture.store.hash_step(&mut walk, &mut Budget::new(64)),
        Err(RangeError::Compacted { compacted: revision + 1 })
    );
}

// Leases.

#[test]
fn a_put_needs_its_lease_and_leaves_the_one_before() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.put_op(PutOp { lease: 1, ..put("a", "") }), Err(PutError::LeaseNotFound));
    fixture.grant(1);
    fixture.grant(2);
    fixture.put_op(PutOp { lease: 1, ..put("a", "") }).unwrap();
    fixture.put_op(PutOp { lease: 2, ..put("a", "") }).unwrap();
    assert_eq!(fixture.revoke(1), Ok((3, 0)));
    fixture.put("a", "");
    assert_eq!(fixture.revoke(2), Ok((4, 0)));
    assert_eq!(fixture.keys(&all()), ["a"]);
    assert_eq!(fixture.revoke(2), Err(LeaseRevokeError::LeaseNotFound));
}

#[test]
fn a_revoke_deletes_its_keys_in_one_revision_by_key() {
    let mut fixture = Fixture::new();
    fixture.grant(1);
    for key in ["c", "a", "b"] {
        fixture.put_op(PutOp { lease: 1, ..put(key, "") }).unwrap();
    }
    fixture.delete("b", "");
    fixture.flush();
    fixture.store = open(&fixture.disk);
    let stream = fixture.watch(&watch_request("\0", "\0", 0));
    assert_eq!(fixture.revoke(1), Ok((6, 2)));
    assert_eq!(events(&fixture.poll(stream)), ["-a@6", "-c@6"]);
}

// Watches.

#[test]
fn an_empty_key_is_the_lowest_and_a_zero_end_is_unbounded() {
    let mut fixture = Fixture::new();
    let (least, endless, prefix) = (
        fixture.watch(&watch_request("", "", 0)),
        fixture.watch(&watch_request("", "\0", 0)),
        fixture.watch(&watch_request("b", "c", 0)),
    );
    fixture.put("\0", "1");
    fixture.put("b1", "2");
    fixture.put("c", "2");
    assert_eq!(events(&fixture.poll(least)), ["+\0@2"]);
    assert_eq!(events(&fixture.poll(endless)), ["+\0@2", "+b1@3", "+c@4"]);
    assert_eq!(events(&fixture.poll(prefix)), ["+b1@3"]);
}

#[test]
fn rejected_watches_are_created_and_cancelled_in_one_response_without_an_id() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(&WatchCreate { watch_id: 5, ..watch_request("a", "", 0) });
    fixture.hub.create(stream, &fixture.store, &WatchCreate { watch_id: 5, ..watch_request("b", "", 0) });
    fixture.hub.create(stream, &fixture.store, &watch_request("b", "a", 0));
    fixture.hub.create(stream, &fixture.store, &watch_request("b", "b", 0));
    fixture.hub.create(stream, &fixture.store, &watch_request("a", "", -1));
    let told = fixture.poll(stream);
    assert!(told.iter().all(|response| response.created));
    assert_eq!(told.iter().map(|response| response.watch_id).collect::<Vec<_>>(), [5, -1, -1, -1, -1]);
    let reasons: Vec<_> = told.iter().map(|response| response.canceled).collect();
    let empty = Some(CancelReason::EmptyRange);
    assert_eq!(reasons, [None, Some(CancelReason::DuplicateId), empty, empty, Some(CancelReason::Compacted)]);
}

#[test]
fn numbers_left_to_the_stream_pass_over_taken_ones() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(&WatchCreate { watch_id: 1, ..watch_request("a", "", 0) });
    for _ in 0..3 {
        fixture.hub.create(stream, &fixture.store, &watch_request("a", "", 0));
    }
    let ids: Vec<_> = fixture.poll(stream).iter().map(|response| response.watch_id).collect();
    assert_eq!(ids, [1, 0, 2, 3]);
}

#[test]
fn a_watch_of_a_future_revision_is_silent_until_then() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let stream = fixture.watch(&WatchCreate { progress_notify: true, ..watch_request("a", "", 5) });
    assert!(fixture.poll(stream)[0].created);
    fixture.hub.request_progress(stream);
    fixture.hub.tick_progress(&fixture.store);
    fixture.put("a", "2");
    fixture.put("a", "3");
    assert_eq!(fixture.poll(stream), []);
    fixture.put("a", "4");
    let told = fixture.poll(stream);
    assert_eq!(events(&told), ["+a@5"]);
    assert!(told.last().unwrap().is_progress(), "the request is answered once the start is reached");
}

#[test]
fn a_future_watch_stays_in_the_future_over_a_snapshot() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let stream = fixture.watch(&watch_request("a", "", 5));
    fixture.poll(stream);
    let mut later = Fixture::new();
    for value in ["1", "2", "3"] {
        later.put("a", value);
    }
    (fixture.store, fixture.index) = (later.store, later.index);
    fixture.hub.resync(&fixture.store);
    assert_eq!(fixture.poll(stream), []);
    fixture.put("a", "4");
    assert_eq!(events(&fixture.poll(stream)), ["+a@5"]);
}

#[test]
fn a_quiet_watch_is_not_cancelled_by_a_compaction_that_came_with_a_snapshot() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(&watch_request("a", "", 0));
    fixture.poll(stream);
    for _ in 0..5 {
        fixture.put("b", "1");
    }
    fixture.compact(5).unwrap();
    fixture.flush();
    fixture.store = open(&fixture.disk);
    fixture.hub.resync(&fixture.store);
    fixture.put("a", "1");
    assert_eq!(events(&fixture.poll(stream)), ["+a@7"]);
}

#[test]
fn filters_leave_out_a_kind() {
    let mut fixture = Fixture::new();
    let no_put = fixture.watch(&WatchCreate { no_put: true, ..watch_request("a", "", 0) });
    let no_delete = fixture.watch(&WatchCreate { no_delete: true, ..watch_request("a", "", 0) });
    fixture.put("a", "1");
    fixture.delete("a", "");
    assert_eq!(events(&fixture.poll(no_put)), ["-a@3"]);
    assert_eq!(events(&fixture.poll(no_delete)), ["+a@2"]);
}

#[test]
fn previous_pairs_go_only_to_watches_that_request_them() {
    let mut fixture = Fixture::new();
    let (with, without) = (
        fixture.watch(&WatchCreate { prev_kv: true, ..watch_request("a", "", 0) }),
        fixture.watch(&watch_request("a", "", 0)),
    );
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.delete("a", "");
    let prev = |responses: Vec<WatchResponse>| -> Vec<Option<String>> {
        let events = responses.iter().flat_map(|response| response.events.iter());
        events.map(|event| event.prev_kv.as_ref().map(|kv| text(&kv.value))).collect()
    };
    assert_eq!(prev(fixture.poll(with)), [None, Some("1".to_owned()), Some("2".to_owned())]);
    assert_eq!(prev(fixture.poll(without)), [None, None, None]);
}

#[test]
fn a_revision_is_split_only_for_watches_that_allow_fragments() {
    let mut fixture = Fixture::with(WatchLimits { fragment_bytes: 300, ..WatchLimits::default() });
    let (whole, split) = (
        fixture.watch(&watch_request("\0", "\0", 0)),
        fixture.watch(&WatchCreate { fragment: true, ..watch_request("\0", "\0", 0) }),
    );
    let puts = (0..10).map(|n| Request::Put(put(&format!("k{n}"), "value"))).collect();
    fixture.txn(&success(puts)).unwrap();
    let parts = |responses: &[WatchResponse]| -> Vec<(usize, bool)> {
        responses[1..].iter().map(|response| (response.events.len(), response.fragment)).collect()
    };
    assert_eq!(parts(&fixture.poll(whole)), [(10, false)]);
    assert_eq!(parts(&fixture.poll(split)), [(4, true), (4, true), (2, false)]);
}

#[test]
fn progress_is_reported_once_when_all_watches_have_caught_up() {
    let mut fixture = Fixture::with(WatchLimits { catch_up_revisions: 2, ..WatchLimits::default() });
    for _ in 0..10 {
        fixture.put("a", "1");
    }
    let stream = fixture.watch(&watch_request("b", "", 0));
    fixture.hub.create(stream, &fixture.store, &watch_request("a", "", 2));
    fixture.hub.request_progress(stream);
    fixture.hub.request_progress(stream);
    let told = fixture.poll(stream);
    let progress: Vec<_> = told.iter().enumerate().filter(|(_, response)| response.is_progress()).collect();
    assert_eq!(progress.len(), 1);
    let (place, progress) = progress[0];
    assert_eq!((progress.watch_id, progress.revision, place), (WATCH_ID_NONE, 11, told.len() - 1));
    let idle = fixture.hub.open_stream();
    fixture.hub.request_progress(idle);
    assert_eq!(fixture.poll(idle), [], "the stream has no watches");
}

#[test]
fn periodic_progress_goes_to_the_quiet_watches_that_asked() {
    let mut fixture = Fixture::new();
    let (asked, silent) = (
        fixture.watch(&WatchCreate { progress_notify: true, ..watch_request("a", "", 0) }),
        fixture.watch(&watch_request("a", "", 0)),
    );
    fixture.put("a", "1");
    fixture.poll(asked);
    fixture.poll(silent);
    fixture.hub.tick_progress(&fixture.store);
    assert_eq!(fixture.poll(asked), [], "an event came since the last tick");
    fixture.hub.tick_progress(&fixture.store);
    let told = fixture.poll(asked);
    assert_eq!((told.len(), told[0].is_progress(), told[0].revision, told[0].watch_id), (1, true, 2, 0));
    assert_eq!(fixture.poll(silent), []);
}

#[test]
fn a_cancellation_is_confirmed_and_an_unknown_watch_is_ignored() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(&watch_request("a", "", 0));
    fixture.put("a", "1");
    fixture.hub.cancel(stream, &fixture.store, 0);
    fixture.hub.cancel(stream, &fixture.store, 0);
    fixture.put("a", "2");
    let told = fixture.poll(stream);
    assert_eq!(told.len(), 2);
    assert_eq!(told[1].canceled, Some(CancelReason::Requested));
    let stream = fixture.watch(&watch_request("a", "", 0));
    fixture.hub.close_stream(stream);
    fixture.put("a", "3");
    assert_eq!(fixture.hub.watch_counts(), (0, 0));
}

#[test]
fn a_slow_watch_holds_little_and_loses_nothing() {
    let limits = WatchLimits { queue_bytes_max: 10_000, ..WatchLimits::default() };
    let mut fixture = Fixture::with(limits);
    let stream = fixture.watch(&watch_request("k", "l", 0));
    let mut expected = Vec::new();
    for n in 0..2000 {
        let key = format!("k{}", n % 7);
        expected.push(format!("+{key}@{}", n + 2));
        fixture.put(&key, &"x".repeat(100));
        fixture.hub.check_invariants();
        if n % 50 == 0 {
            fixture.flush();
        }
    }
    assert_eq!(fixture.hub.watch_counts(), (1, 1), "it reads from the store now");
    assert_eq!(events(&fixture.poll(stream)), expected);
    assert_eq!(fixture.hub.watch_counts(), (1, 0), "and is live again");
}

#[test]
fn a_hundred_watches_of_a_key_share_its_events() {
    let mut fixture = Fixture::new();
    let streams: Vec<_> = (0..100).map(|_| fixture.watch(&watch_request("a", "", 0))).collect();
    fixture.put("a", "1");
    let told: Vec<_> = streams.iter().map(|stream| fixture.poll(*stream).pop().unwrap().events).collect();
    assert!(told.iter().all(|events| Arc::ptr_eq(events, &told[0])));
}

/// The leader decides an expiry, a client revokes the lease and grants another under the same ID, then the expiry is
/// applied: it must not revoke the new one. Nor must a checkpoint of the old one shorten it. Also after a restart.
#[test]
fn an_expiry_ends_only_the_lease_that_ran_out() {
    let mut fixture = Fixture::new();
    fixture.grant(7);
    let old = fixture.store.leases().get(7).unwrap().granted;
    fixture.revoke(7).unwrap();
    fixture.grant(7);
    assert!(!fixture.expire(7, old));
    let index = fixture.next();
    let late = LeaseCheckpoint { id: 7, remaining_s: 1, granted: old };
    fixture.store.apply_lease_checkpoint(index, &LeaseCheckpointOp { checkpoints: vec![late] }).unwrap();
    fixture.flush();
    let store = open(&fixture.disk);
    for store in [&store, &fixture.store] {
        let lease = store.leases().get(7).expect("the new lease lives");
        assert!(lease.granted > old && lease.remaining_s == 0);
    }
    let new = fixture.store.leases().get(7).unwrap().granted;
    assert!(fixture.expire(7, new));
}

#[test]
fn a_small_put_does_not_keep_its_log_entry_alive() {
    let mut fixture = Fixture::new();
    let entry = bytes("key, value, and other commands");
    fixture.put_op(PutOp { key: entry.slice(..3), value: entry.slice(5..10), ..PutOp::default() }).unwrap();
    assert!(entry.is_unique());
}
