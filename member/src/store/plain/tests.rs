//! The guards, the claims, the rows and the log format of plain stores.

use bytes::Bytes;
use triune_storage::Index;
use triune_transport::Nanos;

use super::*;
use crate::error::RequestError;
use crate::format::command::{Body, CommandError};
use crate::format::snapshot::ROW_BYTES_MAX;
use crate::ids::{CommandId, RequestId, Ticket};
use crate::random::Rng;
use crate::store::{Context, Effect, Engine as _, Failure, Operation, Origin, conformance};

/// A store whose writes are the methods of [`Rows`]. Each replies with what it has seen.
struct Script<const N: u8 = 0>;

#[derive(Clone, Copy, Debug)]
enum Action {
    Get(&'static [u8]),
    Put(&'static [u8], u8),
    Remove(&'static [u8]),
    /// Takes at most this many rows.
    Scan(&'static [u8], usize),
    ScanFrom(&'static [u8], usize),
    Veto,
}
use Action::{Get, Put, Remove, Scan, ScanFrom, Veto};

impl<const N: u8> PlainStore for Script<N> {
    type Op = Action;
    type Query = ();
    type Reply = Vec<(Bytes, Bytes)>;
    type Error = BoxError;

    const ID: u8 = N;

    fn apply(rows: &mut Rows, action: Action) -> Result<Self::Reply, BoxError> {
        let seen = |value: Option<Bytes>| Vec::from_iter(value.map(|value| (Bytes::new(), value)));
        Ok(match action {
            Get(key) => seen(rows.get(key)),
            Put(key, value) => rows.insert(key, vec![value]).map(|()| Vec::new())?,
            Remove(key) => seen(rows.remove(key)),
            Scan(prefix, count) => rows.scan(prefix).take(count).collect(),
            ScanFrom(first, count) => rows.scan_from(first).take(count).collect(),
            Veto => return Err("no".into()),
        })
    }

    fn read(rows: &Rows, (): ()) -> Result<Self::Reply, BoxError> {
        Ok(rows.scan("").collect())
    }
}

fn run_of<S: PlainStore<Op = Action>>(call: u64, actions: &[Action]) -> PlainRun {
    let mut writes = PlainWrites::default();
    for action in actions {
        writes.push::<S>(*action);
    }
    PlainRun { writes, call, attempt: 0, is_linearizable: false }
}

/// Returns `None` if the run waits.
fn ask(store: &mut Plain, run: PlainRun, now: Nanos) -> Option<Draft> {
    let ticket = Ticket::Call(RequestId(run.call));
    match store.read(&mut Context::new(now), ticket, run.into()).unwrap()? {
        PlainReply::Draft(draft) => Some(draft),
        other => panic!("{other:?}"),
    }
}

/// Runs the actions after all claims have expired.
fn draft(store: &mut Plain, actions: &[Action]) -> Draft {
    turn(store, Nanos::ZERO);
    ask(store, run_of::<Script>(0, actions), Nanos::from_secs(60)).unwrap()
}

fn apply(store: &mut Plain, op: PlainOp) -> Result<(), PlainRejection> {
    let origin =
        Origin { index: Index(1), stamp_ms: 0, seed: 0, command: CommandId { session: 1, seq: 1 }, ticket: None };
    match store.apply(&mut Context::new(Nanos::ZERO), &origin, op) {
        Ok(_) => Ok(()),
        Err(Failure::Rejected(error)) => Err(*error.as_own().unwrap()),
        Err(other) => panic!("{other}"),
    }
}

fn commit(store: &mut Plain, actions: &[Action]) {
    let op = draft(store, actions).op;
    apply(store, op).unwrap();
}

/// Returns the operations of the runs whose turn has come.
fn turn(store: &mut Plain, now: Nanos) -> Vec<PlainOp> {
    let mut cx = Context::new(now);
    store.turn(&mut cx).unwrap();
    let op_of = |effect| match effect {
        Effect::Reply(_, Ok(PlainReply::Draft(draft))) => draft.op,
        other => panic!("{other:?}"),
    };
    cx.effects.into_iter().map(op_of).collect()
}

fn draw_actions(rng: &mut Rng) -> Vec<Action> {
    const KEYS: [&[u8]; 8] = [b"", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"\xff", b"\xff\xff"];
    let count = 1 + rng.draw() % 3;
    let draw = |_| {
        let key = KEYS[rng.draw() as usize % KEYS.len()];
        let number = rng.draw() as usize % 4;
        match rng.draw() % 16 {
            0..=1 => Get(key),
            2..=7 => Put(key, number as u8),
            8..=10 => Remove(key),
            11..=12 => Scan(key, number),
            13..=14 => ScanFrom(key, number),
            _ => Veto,
        }
    };
    (0..count).map(draw).collect()
}

#[test]
fn the_engine_conforms_with_current_and_stale_operations() {
    let mut author = Plain::default();
    let mut drawn = 0;
    let draw = |rng: &mut Rng| {
        if drawn % conformance::ENTRIES == 0 {
            author = Plain::default();
        }
        drawn += 1;
        // The replicas skip some of these, so their rows differ from the author's.
        let op = draft(&mut author, &draw_actions(rng)).op;
        let _may_be_a_veto = apply(&mut author, op.clone());
        PlainOp { revision: op.revision / 2, ..op }
    };
    conformance::run::<Plain>(draw, &[PlainQuery::read::<Script>(())]);
}

#[test]
fn an_entry_that_is_not_stale_does_what_its_code_would_do_now() {
    let mut rng = Rng::new(1);
    let mut store = Plain::default();
    let mut stale = 0;
    for round in 0..5_000 {
        let actions = draw_actions(&mut rng);
        let early = draft(&mut store, &actions);
        for _ in 0..2 {
            let other = draft(&mut store, &draw_actions(&mut rng));
            assert_ne!(apply(&mut store, other.op), Err(PlainRejection::Stale));
        }
        let late = draft(&mut store, &actions);
        if apply(&mut store, early.op.clone()) == Err(PlainRejection::Stale) {
            stale += 1;
        } else {
            assert_eq!(early.replies, late.replies, "round {round}: {actions:?}");
            assert_eq!(early.op.writes, late.op.writes, "round {round}: {actions:?}");
        }
    }
    assert!((500..2_500).contains(&stale), "{stale}");
}

#[test]
fn a_write_is_stale_only_if_another_changes_what_it_has_read() {
    let cases: [(Action, &[Action], bool); 11] = [
        (Get(b"q1"), &[Put(b"q1", 1)], true),
        (Get(b"q1"), &[Remove(b"q1")], true),
        (Get(b"q2"), &[Put(b"q2", 1)], true),
        (Get(b"q1"), &[Put(b"q1\0", 1), Put(b"q", 1)], false),
        (Put(b"q1", 2), &[Put(b"q1", 1)], false),
        (Scan(b"q", 9), &[Put(b"q9", 1)], true),
        (Scan(b"q", 9), &[Remove(b"q1"), Put(b"q2", 1)], true),
        (Scan(b"q", 9), &[Put(b"r", 1), Put(b"p", 1)], false),
        (Scan(b"q", 1), &[Put(b"q0", 1)], true),
        (Scan(b"q", 1), &[Put(b"q2", 1), Remove(b"q3")], false),
        (ScanFrom(b"q2", 9), &[Put(b"\xff\xff", 1)], true),
    ];
    for (action, others, is_stale) in cases {
        let mut store = Plain::default();
        commit(&mut store, &[Put(b"q1", 0), Put(b"q3", 0)]);
        let write = draft(&mut store, &[action]).op;
        let veto = draft(&mut store, &[action, Veto]).op;
        commit(&mut store, others);
        let expected = if is_stale { PlainRejection::Stale } else { PlainRejection::Vetoed };
        assert_eq!(apply(&mut store, veto), Err(expected), "{action:?} after {others:?}");
        assert_eq!(apply(&mut store, write).is_err(), is_stale, "{action:?} after {others:?}");
    }
}

#[test]
fn a_store_sees_only_its_own_rows() {
    let mut store = Plain::default();
    let scan = draft(&mut store, &[ScanFrom(b"", 9)]);
    for run in [run_of::<Script<1>>(1, &[Put(b"", 1)]), run_of::<Script<255>>(2, &[Put(b"\xff", 1), Scan(b"", 9)])] {
        let op = ask(&mut store, run, Nanos::ZERO).unwrap().op;
        apply(&mut store, op).unwrap();
    }
    assert_eq!(draft(&mut store, &[ScanFrom(b"", 9)]).replies, scan.replies);
    assert_eq!(apply(&mut store, scan.op), Ok(()));
}

#[test]
fn stale_calls_go_first_in_the_order_of_the_log_until_their_claims_expire() {
    let mut store = Plain::default();
    let update = |call| run_of::<Script>(call, &[Get(b"hot"), Put(b"hot", 0)]);
    let now = Nanos::ZERO;
    let racers = [1, 2, 3].map(|call| ask(&mut store, update(call), now).unwrap().op);
    assert_eq!(racers.map(|op| apply(&mut store, op).is_ok()), [true, false, false]);

    assert!(ask(&mut store, run_of::<Script>(9, &[Get(b"hot"), Put(b"cold", 0)]), now).is_some());
    assert_eq!(ask(&mut store, update(4), now), None);
    assert_eq!(ask(&mut store, update(3), now), None);
    let second = ask(&mut store, update(2), now).unwrap().op;
    assert_eq!(turn(&mut store, now), []);
    apply(&mut store, second).unwrap();
    assert_eq!(Vec::from_iter(turn(&mut store, now).iter().map(|op| op.call)), [3]);

    // The third caller has gone.
    let expiry = store.next_turn().unwrap();
    assert_eq!(expiry, Nanos::from_millis(100));
    let fourth = turn(&mut store, expiry).remove(0);
    assert_eq!(apply(&mut store, fourth), Ok(()));
    assert_eq!(store.next_turn(), None);
}

#[test]
fn an_operation_has_its_released_bytes() {
    let mut store = Plain::default();
    commit(&mut store, &[Put(b"a", 0)]);
    let op = ask(&mut store, run_of::<Script>(7, &[Remove(b"a"), Put(b"b", 9)]), Nanos::ZERO).unwrap().op;
    let mut body = Body::default();
    assert_eq!(body.nested(|body| op.encode(body)), b"\x92\x09\0"[..]);
    let released = b"\x09\x07\0\0\0\0\0\0\0\x18\x01\x22\x0d\x0a\x03r\0a\x12\x04r\0a\0\x18\x01\
        \x2a\x05\x0a\x03r\0a\x2a\x08\x0a\x03r\0b\x12\x01\x09\x38\x01";
    assert_eq!(body.sections, [&released[..]]);
}

#[test]
fn a_guard_that_is_no_range_does_not_decode() {
    let mut op = draft(&mut Plain::default(), &[Get(b"a")]).op;
    op.guards[0].end = Bytes::new();
    let mut body = Body::default();
    op.encode(&mut body);
    assert_eq!(PlainOp::decode(146, Bytes::new(), &mut body.sections.into_iter()), Err(CommandError::Malformed));
}

#[test]
fn a_veto_carries_the_stores_error_and_no_rows() {
    let Draft { op, replies } = draft(&mut Plain::default(), &[Put(b"a", 0), Veto]);
    assert_eq!(op.writes, []);
    assert!(matches!(replies, Err(RequestError::Own(_))));
}

#[test]
fn a_scan_ends_with_its_prefix() {
    let mut rows = Rows::default();
    for key in ["a", "b", "bc", "c"] {
        rows.insert(key, "").unwrap();
    }
    assert_eq!(Vec::from_iter(rows.scan("b").map(|(key, _)| key)), ["b", "bc"]);
    assert_eq!(Vec::from_iter(rows.scan_from("bc").map(|(key, _)| key)), ["bc", "c"]);
}

#[test]
fn a_row_that_no_snapshot_can_carry_is_rejected() {
    let mut rows = Rows::default();
    rows.insert("key", "small").unwrap();
    assert_eq!(rows.insert("key", vec![0; ROW_BYTES_MAX]), Err(RowError::TooLarge));
    assert_eq!(rows.get("key").unwrap(), "small");
}

#[test]
fn a_typed_row_can_be_read_back() {
    let mut rows = Rows::default();
    rows.insert_json("a", &[1, 2]).unwrap();
    assert_eq!(rows.get_json("a"), Ok(Some([1, 2])));
    assert!(matches!(rows.insert_json("a", &f64::NAN), Err(RowError::Encode { .. })));
    assert!(matches!(rows.scan_json::<u32>("a").next(), Some(Err(RowError::Decode { .. }))));
}
