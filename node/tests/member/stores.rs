//! What a group guarantees to every store, shown with the example store.

use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, KvError};
use triune_member::api::*;
use triune_member::store::Ops;
use triune_transport::{Channel, GroupId, Nanos};

use super::kit::*;
use crate::counter as example;
use crate::typed::{Reply, WithKv as _};

fn add(amount: i64) -> example::Op {
    example::Op { amount, ..Default::default() }
}

fn number(result: Result<Reply, RequestError>) -> u64 {
    let Ok(Reply::Other(reply)) = result else { panic!("{result:?}") };
    reply.downcast::<example::Total>().unwrap().0
}

fn counter(c: &mut Cluster, n: usize, group: GroupId) -> u64 {
    number(c.call(n, Call::read::<example::Counter>(example::Query).in_group(group)))
}

/// Returns the number of prepared commands that are not concluded.
fn set_surcharge(c: &mut Cluster, n: usize, surcharge: i64) -> u64 {
    number(c.call(n, Call::leader_request::<example::Counter>(&surcharge)))
}

/// Puts `key` if it is absent and the counter's compare holds. Otherwise puts the key "failed".
fn commit(key: &'static str, lease: i64, op: example::Op) -> Call {
    let put = |key: &'static str| {
        vec![mvcc::Request::Put(mvcc::PutOp { key: key.into(), lease, ..Default::default() }).into()]
    };
    let compares = vec![mvcc::Compare { key: key.into(), ..Default::default() }];
    Call::commit(vec![
        op.into(),
        kv::Op::Txn(mvcc::TxnOp { compares, success: put(key), failure: put("failed") }).into(),
    ])
}

fn with_data_groups(total: u32) -> Cluster {
    let mut c = Cluster::new(3).with_data_groups(total);
    c.run_for(Nanos::from_secs(10));
    c
}

#[test]
fn a_command_that_is_logged_twice_is_executed_once_in_any_group() {
    let mut c = with_data_groups(1);
    let write = || Call::Write { group: data_group(0), ops: Ops::One(add(1).into()) };
    let leader = c.other_leaders(0)[0].unwrap();
    let n = c.nodes.iter().position(|node| node.id != leader).unwrap();
    c.call(n, write()).unwrap();
    let index = |c: &Cluster| c.member(n).groups().next().unwrap().1.index.0;
    let before = index(&c);
    c.cut.insert((leader, c.nodes[n].id));
    let id = c.ask(n, write());
    c.run_for(Nanos::from_millis(700));
    c.cut.clear();
    assert_eq!(number(c.answer(n, id).1), 2);
    assert_eq!((counter(&mut c, n, data_group(0)), counter(&mut c, n, FIRST_GROUP)), (2, 0));
    assert!(index(&c) >= before + 2, "the command was not repeated");
}

#[test]
fn the_stores_of_any_group_survive_snapshots_and_restarts() {
    let mut c = with_data_groups(2);
    c.stop(2);
    for group in [0, 1, 1] {
        c.call(0, Call::Write { group: data_group(group), ops: Ops::One(add(5).into()) }).unwrap();
    }
    c.run_for(Nanos::from_secs(30));
    super::groups::age_logs(&mut c, 0);
    c.start(2);
    assert_eq!([0, 1].map(|group| counter(&mut c, 2, data_group(group))), [5, 10]);
    assert!(c.nodes[2].installs >= 2);
    (0..3).for_each(|n| c.stop(n));
    (0..3).for_each(|n| c.start(n));
    assert_eq!([0, 1].map(|group| counter(&mut c, 2, data_group(group))), [5, 10]);
    c.check_digests();
}

#[test]
fn a_compare_in_one_store_selects_the_branch_of_all() {
    let mut c = Cluster::ready(1);
    for (key, expect, succeeds) in [("a", 0, true), ("a", 1, false), ("b", 0, false)] {
        let reply = c.call(0, commit(key, 0, example::Op { expect: Some(expect), ..add(1) }));
        assert!(matches!(reply, Ok(Reply::Commit { succeeded, .. }) if succeeded == succeeds), "{reply:?}");
    }
    assert_eq!(counter(&mut c, 0, FIRST_GROUP), 1);
    assert_eq!(["a", "b", "failed"].map(|key| value_of(c.call(0, get(key))).is_some()), [true, false, true]);
}

#[test]
fn a_rejection_in_one_store_changes_no_store() {
    let mut c = Cluster::ready(1);
    assert_eq!(c.call(0, commit("k", 99, add(1))), Err(KvError::LeaseNotFound.into()));
    assert!(matches!(c.call(0, commit(".triune/queue/t//", 0, add(1))), Err(RequestError::Invalid(_))));
    assert!(matches!(c.call(0, commit("k", 0, add(-1))), Err(RequestError::Invalid(_))));
    assert!(matches!(c.call(0, Call::commit(vec![add(1).into(), add(1).into()])), Err(RequestError::Invalid(_))));
    assert!(matches!(c.call(0, Call::commit(vec![add(0).into()])), Ok(Reply::Commit { succeeded: true, .. })));
    assert_eq!((counter(&mut c, 0, FIRST_GROUP), c.member(0).kv().revision()), (0, 1));
}

#[test]
fn no_read_sees_a_part_of_a_commit_that_is_applied_in_slices() {
    let mut limits = Limits::default();
    limits.stores.kv.slice_work = 1;
    let mut c = Cluster::with(1, limits, LONG_LOG);
    c.settle();
    (0..50).for_each(|n| drop(c.call(0, put(&format!("k{n}"), "v"))));
    let delete = mvcc::DeleteRangeOp { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let txn = mvcc::TxnOp { success: vec![mvcc::Request::DeleteRange(delete).into()], ..Default::default() };
    c.ask(0, Call::commit(vec![kv::Op::Txn(txn).into(), add(1).into()]));
    assert!(c.member(0).is_mid_entry());
    assert_eq!(number(c.call(0, Call::read_local::<example::Counter>(example::Query))), 1);
}

#[test]
fn the_leader_prepares_a_duplicate_command_once_and_concludes_it() {
    let mut c = Cluster::ready(3);
    let (n, logged) = (c.a_follower(), c.log_len());
    let id = c.ask(n, commit("k", 0, example::Op { with_surcharge: true, ..add(1) }));
    c.duplicate_frames(Channel::Forward);
    c.run_for(Nanos::from_millis(100));
    assert_eq!((c.log_len(), set_surcharge(&mut c, n, 10)), (logged, 1));
    assert!(c.answer(n, id).1.is_ok());
    assert!(c.call(n, Call::write(example::Op { with_surcharge: true, ..add(-99) })).is_err());
    assert_eq!((counter(&mut c, n, FIRST_GROUP), set_surcharge(&mut c, n, 10)), (11, 0));
}

#[test]
fn a_new_leader_prepares_a_command_again() {
    let mut c = Cluster::ready(3);
    let (old, n) = (c.leader().unwrap(), c.a_follower());
    set_surcharge(&mut c, n, 10);
    c.cut = c.nodes.iter().map(|node| (c.nodes[old].id, node.id)).collect();
    let id = c.ask(n, Call::write(example::Op { with_surcharge: true, ..add(1) }));
    c.run_until(|c| c.leader().is_some_and(|leader| leader != old));
    set_surcharge(&mut c, n, 100);
    c.cut.clear();
    assert_eq!((number(c.answer(n, id).1), counter(&mut c, old, FIRST_GROUP)), (101, 101));
}
