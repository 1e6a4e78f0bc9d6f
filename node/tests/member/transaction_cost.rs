//! What a transaction across the three stores costs a member, in counts that do not depend on the machine.
//!
//! The workload is a shop's order: a compare, a new key, a cache entry and a record.

use bytes::Bytes;
use triune_cache::internal::txn as cache_txn;
use triune_kv::internal::mvcc;
use triune_member::api::Call;
use triune_txn::global::Participant as _;

use super::kit::*;
use crate::entry_cost::Work;
use crate::typed::Reply;

#[test]
fn an_order_takes_few_allocations() {
    let [leader, follower] = work_of_orders(256);
    assert!(leader.allocations < 64 * ORDERS, "{leader:?}");
    assert!(follower.allocations < 40 * ORDERS, "{follower:?}");
}

#[test]
fn the_values_of_an_order_are_seldom_copied() {
    // Each copy needs memory, so the copies are what an order allocates in addition for longer values. A
    // buffer that grows counts again with each new size.
    const ADDED_BYTES: usize = 4 << 10;
    let [short, long] = [256, 256 + ADDED_BYTES].map(work_of_orders);
    let copies = |role: usize| (long[role].bytes - short[role].bytes) / (ORDERS * ADDED_BYTES as u64);
    let [leader, follower] = [0, 1].map(copies);
    assert!(leader <= 27 && follower <= 7, "three values take {leader} copies at the leader and {follower} elsewhere");
}

/// Returns what the leader and a follower do for [`ORDERS`] orders, which go to the leader sequentially.
fn work_of_orders(value_bytes: usize) -> [Work; 2] {
    let mut cluster = Cluster::ready(3);
    let leader = cluster.leader().unwrap();
    let value = Bytes::from(vec![7; value_bytes]);
    let send = |cluster: &mut Cluster, number| {
        let reply = cluster.call(leader, order(number, &value));
        assert!(matches!(reply, Ok(Reply::Commit { succeeded: true, .. })), "{reply:?}");
    };

    // The first orders create the topic, and let the buffers grow.
    for number in 0..ORDERS {
        send(&mut cluster, number);
    }
    for node in &mut cluster.nodes {
        node.work = Work::default();
    }
    for number in ORDERS..2 * ORDERS {
        send(&mut cluster, number);
    }
    [leader, cluster.a_follower()].map(|n| cluster.nodes[n].work)
}

fn order(number: u64, value: &Bytes) -> Call {
    let key = Bytes::from(format!("order/{number}"));
    let is_new = mvcc::Compare { key: key.clone(), ..Default::default() };
    let put = mvcc::Request::Put(mvcc::PutOp { key: key.clone(), value: value.clone(), ..Default::default() });
    let row = mvcc::TxnOp { compares: vec![is_new], success: vec![put.into()], failure: Vec::new() };

    let set = cache_txn::Step::set(0, key.clone(), value.clone(), None);
    let entry = cache_txn::Txn { success: vec![set], ..Default::default() };

    let publish =
        triune_mq::internal::Publish { key: Some(key), ..triune_mq::internal::Publish::new("orders", value.clone()) };
    let record = triune_mq::internal::Txn { success: vec![publish.into()], ..Default::default() };
    Call::commit(vec![row.into_op(), entry.into_op(), record.into_op()])
}

const ORDERS: u64 = 500;
