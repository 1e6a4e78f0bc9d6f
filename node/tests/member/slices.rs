//! Long reads, large writes and watches that catch up do not block a member. These tests count turns, not time.

use triune_consensus::{Machine as _, MachineInput};
use triune_kv::internal::mvcc::{self, RangeOp, SortOrder, SortTarget};
use triune_kv::internal::store::{self as kv, KvError, StreamId, WatchRequest};
use triune_member::api::Consistency;
use triune_member::api::*;
use triune_transport::{Channel, Nanos};

use super::kit::*;
use crate::typed::{Reply, WithKv as _, read_call};

const KEYS: usize = 2_000;
const LEASE: i64 = 7;

/// A cluster with [`KEYS`] keys on one lease, and slices so small that this is a large store.
fn filled(members: u64) -> Cluster {
    filled_with(members, Limits::default())
}

fn filled_with(members: u64, mut limits: Limits) -> Cluster {
    limits.stores.kv.slice_work = 128;
    let mut c = Cluster::with(members, limits, LONG_LOG);
    c.settle();
    c.call(0, Call::write(kv::Op::LeaseGrant(mvcc::LeaseGrantOp { ttl_s: 30, id: LEASE }))).unwrap();
    for first in (0..KEYS).step_by(100) {
        let put = |n| mvcc::PutOp { key: format!("k{n:04}").into(), value: "v".into(), lease: LEASE, ..<_>::default() };
        c.call(0, txn((first..first + 100).map(|n| mvcc::Request::Put(put(n))))).unwrap();
    }
    c.run_for(Nanos::from_secs(1));
    c
}

fn txn(steps: impl IntoIterator<Item = mvcc::Request>) -> Call {
    let op = mvcc::TxnOp { success: steps.into_iter().map(Into::into).collect(), ..<_>::default() };
    kv::txn(op, Consistency::Linearizable)
}

fn all() -> RangeOp {
    RangeOp { key: "k".into(), range_end: "l".into(), ..RangeOp::default() }
}

fn range(op: RangeOp) -> Call {
    read_call(kv::Query::Range(op), Consistency::Local)
}

fn delete_all() -> mvcc::DeleteRangeOp {
    mvcc::DeleteRangeOp { key: "k".into(), range_end: "l".into(), prev_kv: true }
}

fn compact(revision: i64) -> Call {
    Call::write(kv::Op::Compact(mvcc::CompactOp { revision, physical: true }))
}

/// Gives the first member one turn, a millisecond later.
fn tick(c: &mut Cluster) {
    c.now = c.now.after(Nanos::from_millis(1));
    c.step(0, MachineInput::Timeout);
}

fn watch(c: &mut Cluster, n: usize, stream: u64, create: mvcc::WatchCreate) {
    c.watch(n, stream, WatchRequest::Open { require_leader: false });
    c.watch(n, stream, WatchRequest::Create(create));
}

#[test]
fn a_read_with_a_bound_says_what_it_needs_instead_of_exceeding_it() {
    let mut c = filled(1);
    let descending = RangeOp { sort_order: SortOrder::Descend.into(), ..all() };
    let twice =
        mvcc::TxnOp { success: [all(), all()].map(|op| mvcc::Request::Range(op).into()).into(), ..<_>::default() };
    let queries: [&dyn Fn(u64) -> kv::Query; 3] = [
        &|bytes_max| kv::Query::RangeWithin(all(), bytes_max),
        &|bytes_max| kv::Query::RangeWithin(descending.clone(), bytes_max),
        &|bytes_max| kv::Query::TxnWithin(twice.clone(), bytes_max),
    ];
    for query in queries {
        let mut read = |bytes_max| c.call(0, read_call(query(bytes_max), Consistency::Local)).unwrap();
        let mut bytes_max = 1_000;
        while let Reply::Kv(kv::KvReply::TooLarge(needed)) = read(bytes_max) {
            assert!(needed > bytes_max);
            bytes_max = 2 * needed;
        }
        assert!(bytes_max > 10 * KEYS as u64);
        assert_eq!(read(bytes_max), read(u64::MAX));
    }
    let page = kv::Query::RangeWithin(RangeOp { limit: 10, ..all() }, 1_000);
    let Ok(Reply::Kv(kv::KvReply::Range(page))) = c.call(0, read_call(page, Consistency::Local)) else { panic!() };
    assert_eq!((page.kvs.len(), page.count), (10, KEYS as i64), "only the page counts");

    c.call(0, put("k0000", &"v".repeat(1 << 20))).unwrap();
    let keys = kv::Query::RangeWithin(RangeOp { keys_only: true, ..descending }, 1 << 20);
    let reply = c.call(0, read_call(keys, Consistency::Local)).unwrap();
    assert!(!matches!(reply, Reply::Kv(kv::KvReply::TooLarge(_))), "values do not count");
}

#[test]
fn a_put_overtakes_every_kind_of_long_read_and_does_not_change_its_response() {
    let mut c = filled(1);
    let sorted = |target: SortTarget| RangeOp {
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: target.into(),
        ..all()
    };
    let exists = mvcc::Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: mvcc::CompareResult::Greater.into(),
        ..<_>::default()
    };
    for call in [
        range(all()),
        range(RangeOp { limit: 1, ..all() }),
        range(RangeOp { count_only: true, ..all() }),
        range(RangeOp { min_mod_revision: 22, ..all() }),
        range(sorted(SortTarget::Mod)),
        range(sorted(SortTarget::Value)),
        txn([mvcc::Request::Range(all())]),
        kv::txn(mvcc::TxnOp { compares: vec![exists], ..<_>::default() }, Consistency::Linearizable),
    ] {
        let undisturbed = c.call(0, call.clone()).unwrap();
        let id = c.ask(0, call.clone());
        c.call(0, put("k9999", "later")).unwrap();
        assert!(!c.nodes[0].answers.contains_key(&id), "the put waited for {call:?}");
        assert_eq!(c.answer(0, id).1, Ok(undisturbed));
    }
}

#[test]
fn a_cancelled_read_stops_working() {
    let mut c = filled(1);
    let id = c.ask(0, range(all()));
    assert!(c.member(0).has_backlog());
    c.step(0, MachineInput::Request(Request::Cancel(id)));
    assert!(!c.member(0).has_backlog());
}

#[test]
fn a_compaction_waits_for_a_range_but_not_for_a_stream() {
    let mut limits = Limits::default();
    limits.stores.kv.chunk_bytes = 1;
    let mut c = Cluster::with(1, limits, LONG_LOG);
    c.settle();
    c.call(0, put("k1", "old")).unwrap();
    c.call(0, put("k2", "old")).unwrap();
    let Ok(Reply::Kv(kv::KvReply::RangeChunk { mut rest, .. })) = c.call(0, range(all())) else {
        panic!("not in chunks")
    };
    c.nodes[0].answers.clear();
    c.call(0, put("k2", "new")).unwrap();
    let removal = c.ask(0, compact(4));
    c.run_for(Nanos::from_secs(1));
    assert_eq!(
        value_of(c.call(0, read_call(kv::Query::RangeRest(rest.clone()), Consistency::Local))),
        Some("old".into())
    );

    rest.pace_by_client();
    assert_eq!(c.answer(0, removal).1, Ok(Reply::Kv(kv::KvReply::Compact)));
    assert_eq!(
        c.call(0, read_call(kv::Query::RangeRest(rest), Consistency::Local)),
        Err(RequestError::own(KvError::Compacted { compacted: 4 }))
    );
}

#[test]
fn a_large_deletion_is_atomic_and_does_not_block_heartbeats() {
    for call in [
        Some(Call::write(kv::Op::DeleteRange(delete_all()))),
        Some(txn([mvcc::Request::DeleteRange(delete_all())])),
        // Without a call, the expiry of their lease deletes the keys.
        None,
    ] {
        let mut c = filled(3);
        let leader = c.leader().unwrap();
        let create = mvcc::WatchCreate { key: "k".into(), range_end: "l".into(), prev_kv: true, ..<_>::default() };
        watch(&mut c, leader, 1, create);
        if let Some(call) = call {
            c.ask(leader, call);
        }
        c.run_until(|c| c.member(leader).is_mid_entry());

        let heartbeats = c.sent(leader, Channel::Heartbeat);
        c.now = c.now.after(Nanos::from_millis(200));
        c.step(leader, MachineInput::Timeout);
        assert!(c.sent(leader, Channel::Heartbeat) > heartbeats);
        assert!(c.member(leader).is_mid_entry());
        // The liveness probe passes while the member takes turns. This one has ended, and the next is due immediately.
        assert!(c.member(leader).has_backlog());
        assert!(c.member(leader).next_deadline().is_some_and(|due| due <= c.now));

        assert_eq!(value_of(c.call(leader, range(all()))), None);
        c.run_for(Nanos::from_secs(1));
        c.check_digests();
        let [_created, deletion] = &c.nodes[leader].watched[&StreamId(1)][..] else { panic!("not one response") };
        assert_eq!(deletion.events.iter().filter(|event| event.prev_kv.is_some()).count(), KEYS);
    }
}

#[test]
fn a_large_deletion_blocks_others_only_while_it_marks_its_keys() {
    let revoke = Call::write(kv::Op::LeaseRevoke(mvcc::LeaseRevokeOp { id: LEASE, granted: 0 }));
    for call in
        [Call::write(kv::Op::DeleteRange(delete_all())), txn([mvcc::Request::DeleteRange(delete_all())]), revoke]
    {
        let mut c = filled(1);
        let revision = c.member(0).kv().revision() + 1;
        for (stream, key, range_end) in [(1, "k", "l"), (2, "other", "p")] {
            let create =
                mvcc::WatchCreate { key: key.into(), range_end: range_end.into(), prev_kv: true, ..<_>::default() };
            watch(&mut c, 0, stream, create);
        }
        let deletion = c.ask(0, call);
        let mut turns = 0;
        while c.member(0).is_mid_entry() {
            tick(&mut c);
            turns += 1;
        }
        // Reading the previous KVs takes 200 turns for the watch, and as many for the client.
        assert!((1..15).contains(&turns), "the entry took {turns} turns");

        c.call(0, put("other", "v")).unwrap();
        assert_eq!(c.nodes[0].watched.values().map(Vec::len).collect::<Vec<_>>(), [1, 2], "the other watch waited");
        let pairs = match c.answer(0, deletion).1.unwrap() {
            Reply::Kv(kv::KvReply::DeleteRange(result)) => Some(result),
            Reply::Kv(kv::KvReply::Txn(result)) => match result.responses.into_iter().next() {
                Some(mvcc::OpResult::DeleteRange(result)) => Some(result),
                other => panic!("{other:?}"),
            },
            _ => None,
        };
        assert!(pairs.is_none_or(|result| result.revision == revision && result.prev_kvs.len() == KEYS));
        c.run_until(|c| c.nodes[0].watched[&StreamId(1)].len() > 1);
        let events = &c.nodes[0].watched[&StreamId(1)][1].events;
        assert_eq!(events.iter().filter(|e| e.kv.mod_revision == revision && e.prev_kv.is_some()).count(), KEYS);
    }
}

#[test]
fn the_keys_of_a_large_lease_are_listed_in_pages() {
    let mut c = Cluster::ready(1);
    c.call(0, Call::write(kv::Op::LeaseGrant(mvcc::LeaseGrantOp { ttl_s: 30, id: LEASE }))).unwrap();
    let key = |n: usize| format!("{n:010000}");
    let put = |n| mvcc::PutOp { key: key(n).into(), lease: LEASE, ..<_>::default() };
    c.call(0, txn((0..60).map(|n| mvcc::Request::Put(put(n))))).unwrap();

    let mut pages = Vec::new();
    let mut question = Some(kv::Request::time_to_live(LEASE, true));
    while let Some(request) = question {
        let reply = c.call(0, Call::leader_request::<kv::KvStore>(&request));
        let Ok(Reply::Kv(kv::KvReply::LeaseTimeToLive { keys, next, .. })) = reply else { panic!("{reply:?}") };
        pages.push(keys);
        question = next.map(|from| kv::Request::keys_from(LEASE, from));
    }
    assert_eq!(pages.len(), 2);
    assert!(pages.iter().flatten().map(|key| key.to_vec()).eq((0..60).map(|n| key(n).into_bytes())));
}

#[test]
fn a_compaction_waits_for_the_pairs_that_a_deletion_returns() {
    let mut c = filled(1);
    let deletion = c.ask(0, Call::write(kv::Op::DeleteRange(delete_all())));
    c.call(0, put("other", "v")).unwrap();
    assert!(!c.nodes[0].answers.contains_key(&deletion), "the put waited for the pairs");
    c.call(0, compact(c.member(0).kv().revision())).unwrap();
    let Ok(Reply::Kv(kv::KvReply::DeleteRange(result))) = c.answer(0, deletion).1 else { panic!("no answer") };
    assert!(result.prev_kvs.iter().map(|kv| kv.key.to_vec()).eq((0..KEYS).map(|n| format!("k{n:04}").into_bytes())));
}

#[test]
fn a_deletion_whose_pairs_do_not_fit_into_memory_is_applied_and_reports_it() {
    let mut limits = Limits::default();
    limits.stores.kv.deleted_pairs_bytes_max = KEYS as u64;
    let mut c = filled_with(1, limits);
    let revision = c.member(0).kv().revision();
    let answer = c.call(0, Call::write(kv::Op::DeleteRange(delete_all())));
    assert_eq!(answer, Err(RequestError::own(KvError::DeletedPairsTooLarge)));
    assert_eq!(c.member(0).kv().revision(), revision + 1);
    for (revision, count) in [(revision, KEYS as i64), (revision + 1, 0)] {
        let counted = c.call(0, range(RangeOp { revision, count_only: true, ..all() }));
        assert!(matches!(&counted, Ok(Reply::Kv(kv::KvReply::Range(result))) if result.count == count), "{counted:?}");
    }
}

#[test]
fn a_deletion_does_not_time_out_while_its_pairs_are_read() {
    let mut c = filled(1);
    let deletion = c.ask(0, Call::write(kv::Op::DeleteRange(delete_all())));
    c.call(0, put("other", "v")).unwrap();
    for _ in 0..20 {
        c.now = c.now.after(Nanos::from_secs(1));
        tick(&mut c);
    }
    assert!(!c.nodes[0].answers.contains_key(&deletion));
    assert!(c.answer(0, deletion).1.is_ok());
}

#[test]
fn a_writing_transaction_that_reads_too_much_is_rejected_on_every_member() {
    let mut c = filled(3);
    let reads = |op: RangeOp| vec![mvcc::Request::Range(op); 127];
    let write = || mvcc::Request::Put(mvcc::PutOp { key: "witness".into(), ..<_>::default() });
    let revision = c.member(0).kv().revision();
    let rejected = c.call(0, txn(reads(all()).into_iter().chain([write()])));
    assert!(matches!(rejected, Err(RequestError::Invalid(text)) if text.contains("--etcd-work-max")));
    assert_eq!(c.member(0).kv().revision(), revision);

    let first = mvcc::Request::Range(RangeOp { limit: 1, ..all() });
    c.call(0, txn([first, mvcc::Request::Range(all()), mvcc::Request::DeleteRange(delete_all()), write()])).unwrap();
    c.run_for(Nanos::from_secs(1));
    c.check_digests();
}

#[test]
fn watches_that_resume_share_their_pass_over_history_and_let_puts_through() {
    let turns_for = |watches: usize| {
        let mut c = filled(1);
        for n in 0..watches {
            let (key, range_end) = (format!("k{n:03}0").into(), format!("k{n:03}:").into());
            watch(&mut c, 0, n as u64, mvcc::WatchCreate { key, range_end, start_revision: 1, ..<_>::default() });
        }
        let events = |c: &Cluster| c.nodes[0].watched.values().flatten().map(|r| r.events.len()).sum::<usize>();
        c.call(0, put("other", "v")).unwrap();
        assert!(events(&c) < 10 * watches, "the put waited for the watches");
        (1..100_000).find(|_| {
            tick(&mut c);
            events(&c) == 10 * watches
        })
    };
    let (one, many) = (turns_for(1).unwrap(), turns_for(100).unwrap());
    assert!(many < 3 * one, "1 watch took {one} turns, 100 took {many}");
}

#[test]
fn the_hash_at_a_revision_is_the_same_after_compacting_there() {
    let mut c = filled(1);
    for physical in [false, true] {
        c.call(0, put("k0000", "overwritten")).unwrap();
        let revision = c.member(0).kv().revision();
        let before = c.call(0, read_call(kv::Query::HashKv(revision), Consistency::Local)).unwrap();
        c.call(0, Call::write(kv::Op::Compact(mvcc::CompactOp { revision, physical }))).unwrap();
        assert_eq!(c.call(0, read_call(kv::Query::HashKv(revision), Consistency::Local)), Ok(before));
    }
}

#[test]
fn a_lease_survives_a_large_entry_that_delays_its_renewal() {
    let mut c = filled(1);
    c.call(0, Call::write(kv::Op::LeaseGrant(mvcc::LeaseGrantOp { ttl_s: 2, id: 8 }))).unwrap();
    c.ask(0, Call::write(kv::Op::DeleteRange(delete_all())));
    let renewal = c.ask(0, Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(8)));
    assert!(c.member(0).is_mid_entry());
    c.now = c.now.after(Nanos::from_secs(3));
    assert_eq!(c.answer(0, renewal).1, Ok(Reply::Kv(kv::KvReply::LeaseKeepAlive { id: 8, ttl: 2 })));
}

#[test]
fn a_watch_near_the_present_does_not_wait_for_one_that_resumes_far_back() {
    let mut c = filled(1);
    for _ in 0..1_100 {
        c.call(0, put("other", "v")).unwrap();
    }
    c.call(0, put("z", "v")).unwrap();
    for (stream, start_revision) in [(1, 1), (2, c.member(0).kv().revision())] {
        let create = mvcc::WatchCreate { key: "z".into(), range_end: "zz".into(), start_revision, ..<_>::default() };
        watch(&mut c, 0, stream, create);
    }
    for _ in 0..20 {
        tick(&mut c);
    }
    assert_eq!(c.nodes[0].watched.values().map(Vec::len).collect::<Vec<_>>(), [1, 2]);
}
