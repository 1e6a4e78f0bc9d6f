//! The permissions that a call needs, and the moment at which they are checked.

use triune_cache::internal::store as cache;
use triune_cache::internal::txn::{Step, Txn};
use triune_consensus::MachineInput;
use triune_kv::internal::{mvcc, store as kv};
use triune_member::api::Consistency;
use triune_member::api::*;
use triune_member::store::Rng;
use triune_member::testing::MemberLimits;
use triune_member::users::{Op, Permission, Principal, Role, User};
use triune_mq::internal::{CommitOffset, Publish, store as mq};
use triune_transport::Nanos;

use super::kit::*;
use crate::counter as example;
use crate::typed::{Reply, read_call};

const DENIED: Result<Reply, RequestError> = Err(RequestError::Auth(AuthError::PermissionDenied));

/// A cluster with authentication enabled and a user whose role has no permissions.
fn secured() -> Cluster {
    secure(Cluster::with(3, MemberLimits::default(), 800))
}

fn secure(mut c: Cluster) -> Cluster {
    c.settle();
    let user = User { name: "app".into(), roles: vec!["app".into()], ..User::default() };
    for op in [Op::Bootstrap(Box::default()), Op::AddRole("app".into()), Op::PutUser(user.into())] {
        c.call(0, Call::write(op)).unwrap();
    }
    c
}

fn right(kind: i32, key: &str) -> Role {
    Role { name: "app".into(), permissions: vec![Permission { kind, key: key.into(), range_end: Vec::new() }] }
}

fn by_app(call: Call) -> Call {
    call.by(Principal::of_certificate("app"))
}

fn put_op(key: &'static str, lease: i64) -> mvcc::PutOp {
    mvcc::PutOp { key: key.into(), lease, ..Default::default() }
}

#[test]
fn a_transaction_needs_the_permissions_in_each_store_and_each_branch() {
    let nested = mvcc::TxnOp { failure: vec![mvcc::Request::Put(put_op("nested", 0)).into()], ..Default::default() };
    let row = mvcc::TxnOp {
        compares: vec![mvcc::Compare { key: "compared".into(), ..Default::default() }],
        success: vec![mvcc::Request::Put(put_op("row", 0)).into()],
        failure: vec![mvcc::Request::Txn(nested).into()],
    };
    let entry = Txn::new(vec![], vec![Step::set(8, "set".into(), "v".into(), None)], vec![Step::get(8, "got".into())]);
    let offset = CommitOffset { consumer_group: "billing".into(), topic: "input".into(), partition: 0, offset: 1 };
    let event = triune_mq::internal::Txn {
        success: vec![Publish::new("t", "v").into()],
        failure: vec![offset.into()],
        ..Default::default()
    };
    let call =
        by_app(Call::commit(vec![kv::Op::Txn(row).into(), cache::Op::Txn(entry).into(), mq::Op::Txn(event).into()]));
    let reads = ["compared", ".triune/cache/*/got", ".triune/group/billing", ".triune/mq/input"]
        .map(|key| right(Permission::READ, key));
    let writes = ["row", "nested", ".triune/cache/*/set", ".triune/mq/t"].map(|key| right(Permission::WRITE, key));
    let (mut c, permissions) = (secured(), [&reads[..], &writes].concat());
    for right in &permissions {
        c.call(0, Call::write(Op::Grant(right.clone()))).unwrap();
    }
    for right in permissions {
        c.call(0, Call::write(Op::Revoke(right.clone()))).unwrap();
        let key = str::from_utf8(&right.permissions[0].key).unwrap();
        let name = format!("\"{}\"", key.trim_start_matches(".triune/cache/*/"));
        let result = c.call(1, call.clone());
        assert!(
            matches!(&result, Err(RequestError::Denied(what)) if what.ends_with(&name)),
            "without {key}: {result:?}"
        );
        c.call(0, Call::write(Op::Grant(right))).unwrap();
    }
    assert_eq!(value_of(c.call(2, get("row"))), None);
    assert!(matches!(c.call(1, call), Ok(Reply::Commit { succeeded: true, .. })));
}

#[test]
fn the_permission_to_write_one_key_reaches_nothing_else() {
    let mut c = secured();
    c.call(0, Call::write(Op::Grant(right(Permission::WRITE, "own")))).unwrap();
    c.call(0, Call::write(kv::Op::LeaseGrant(mvcc::LeaseGrantOp { id: 1, ttl_s: 600 }))).unwrap();
    c.call(0, Call::write(kv::Op::Put(put_op("other", 1)))).unwrap();
    c.call(0, by_app(put("own", "v"))).unwrap();
    for call in [
        get("own"),
        Call::write(kv::Op::Put(mvcc::PutOp { prev_kv: true, ..put_op("own", 0) })),
        Call::write(kv::Op::Put(put_op("own", 1))),
        Call::write(kv::Op::DeleteRange(mvcc::DeleteRangeOp {
            key: "own".into(),
            range_end: "p".into(),
            prev_kv: false,
        })),
        Call::write(kv::Op::LeaseRevoke(mvcc::LeaseRevokeOp { id: 1, granted: 0 })),
        read_call(kv::Query::Leases, Consistency::Linearizable),
        Call::write(Op::Enable(false)),
        // Its preparation would never end.
        Call::write(example::Op { with_surcharge: true, ..Default::default() }),
        Call::Alarm { action: AlarmAction::Activate, member: 0, alarm: Some(AlarmKind::Corrupt) },
    ] {
        let result = c.call(1, by_app(call.clone()));
        assert!(result == DENIED || matches!(result, Err(RequestError::Denied(_))), "{call:?}");
        assert_eq!(c.call(1, call.by(Principal::default())), Err(AuthError::UserEmpty.into()));
    }
}

/// The member that receives the requests has missed the revocation. It catches up from the log or from a snapshot.
#[test]
fn no_request_succeeds_after_a_revocation_under_partitions_and_restarts() {
    for seed in 0..10 {
        let (mut c, mut rng) = (secured(), Rng::new(seed));
        for key in ["a", "b", "c"] {
            let stale = rng.draw() as usize % 3;
            let other = (stale + 1) % 3;
            c.call(stale, Call::write(Op::Grant(right(Permission::READ_WRITE, key)))).unwrap();
            c.call(stale, by_app(put(key, "allowed"))).unwrap();
            c.cut = c.nodes.iter().map(|node| (node.id, c.nodes[stale].id)).collect();
            c.run_for(Nanos::from_secs(10));
            c.call(other, Call::write(Op::Revoke(right(Permission::READ_WRITE, key)))).unwrap();
            for _ in 0..rng.draw() % 16 {
                c.call(other, put("filler", "v")).unwrap();
            }
            if rng.draw().is_multiple_of(2) {
                c.stop(stale);
                c.start(stale);
            }
            let requests = [put(key, "revoked"), get(key)].map(|call| c.ask(stale, by_app(call)));
            c.run_for(Nanos::from_millis(rng.draw() % 2_000));
            c.cut.clear();
            // A restarted member has missed the clocks of its peers. The shell triggers a resend every second.
            let tick = || MachineInput::Request(Request::WallClock { ms: 1_700_000_000_000, at: Nanos::from_secs(1) });
            (0..3).for_each(|n| c.step(n, tick()));
            assert!(requests.into_iter().all(|id| c.answer(stale, id).1.is_err()), "seed {seed}");
            assert_eq!(value_of(c.call(stale, get(key))).as_deref(), Some("allowed"), "seed {seed}");
            assert_eq!(c.member(stale).accounts(), c.member(other).accounts(), "seed {seed}");
        }
    }
}

#[test]
fn the_users_of_group_0_apply_to_the_data_groups() {
    let mut c = secure(Cluster::with(1, MemberLimits::default(), 800).with_data_groups(1));
    let ops = triune_member::store::Ops::One(example::Op::default().into());
    let write = by_app(Call::Write { group: data_group(0), ops });
    assert_eq!(c.call(0, write.clone()), DENIED);
    c.call(0, Call::write(Op::Enable(false))).unwrap();
    c.call(0, write).unwrap();
}
