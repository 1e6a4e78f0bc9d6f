//! The near cache: when it serves reads, and what a write waits for.

use triune_cache::testing::server::{Effect, Input, Settings};
use triune_cache::txn::TxnId;
use triune_transport::Nanos;

use crate::cluster::{Cluster, Conn, Node};
use crate::failover::set_txn;

pub(crate) fn settings() -> Settings {
    Settings {
        near_cache_ttl: Nanos::from_millis(50),
        bindings: "0/u:=/users/".parse().unwrap(),
        ..Settings::default()
    }
}

/// Returns a cluster whose owner is member 0, and a connection to each member.
pub(crate) fn start(settings: &Settings) -> (Cluster, [Conn; 3]) {
    let mut cluster = Cluster::new();
    cluster.nodes = (0..3).map(|index| Node::start_with(index, cluster.now, settings.clone())).collect();
    cluster.elect(0);
    cluster.advance(settings.near_cache_ttl.as_millis());
    let conns = [0, 1, 2].map(|member| cluster.connect(member));
    (cluster, conns)
}

/// Repeats a read until it is answered without a frame.
#[track_caller]
pub(crate) fn heat(cluster: &mut Cluster, conn: Conn, read: &str, reply: &str) {
    (0..8).for_each(|_| cluster.check(conn, read, reply));
    cluster.send(conn, read);
    assert_eq!(cluster.output(conn), reply, "there is no near-cache entry");
}

/// Member 1 caches `k` and cannot receive a recall.
pub(crate) fn with_unreachable_copy(settings: &Settings) -> (Cluster, [Conn; 3]) {
    let (mut cluster, conns) = start(settings);
    cluster.check(conns[0], "SET k 1", "+OK");
    heat(&mut cluster, conns[1], "GET k", "$1 1");
    cluster.nodes[1].isolated = true;
    (cluster, conns)
}

#[test]
fn an_entry_serves_only_its_own_request_and_is_recalled_in_one_round_trip() {
    let (mut cluster, [owner, near, _]) = start(&settings());
    cluster.check(owner, "HSET k a 1 b 2", ":2");
    heat(&mut cluster, near, "HGET k a", "$1 1");
    cluster.check(near, "HGET k b;SELECT 1;HGET k a;SELECT 0", "$1 2 +OK $-1 +OK");
    cluster.send(owner, "HSET k a 3");
    assert_eq!(cluster.output(owner), "");
    cluster.expect(owner, ":0");
    cluster.check(near, "HGET k a", "$1 3");
}

#[test]
fn a_write_waits_until_an_unreachable_copy_has_expired_and_other_commands_do_not() {
    let (mut cluster, [owner, near, other]) = with_unreachable_copy(&settings());
    cluster.send(owner, "SET k 2");
    cluster.advance(40);
    cluster.check(other, "SET j 1;GET k", "+OK $1 1");
    cluster.check(near, "GET k", "$1 1");
    cluster.expect(owner, "");
    cluster.advance(10);
    cluster.expect(owner, "+OK");
    cluster.check(near, "GET k", "");
}

#[test]
fn a_flush_or_an_eviction_is_not_observable_while_a_copy_exists() {
    let small = Settings { maxmemory: 2000, policy: "volatile-ttl".parse().unwrap(), ..settings() };
    for change in ["FLUSHDB", "SWAPDB 0 1", "SETRANGE large 3000 x;SET j 1"] {
        let (mut cluster, [owner, near, other]) = start(&small);
        cluster.check(owner, "SET k 1 EX 100", "+OK");
        heat(&mut cluster, near, "GET k", "$1 1");
        cluster.nodes[1].isolated = true;
        cluster.check(owner, change, "");
        cluster.check(other, "GET k", "");
        cluster.advance(50);
        cluster.expect(other, "$-1");
    }
}

#[test]
fn a_copy_does_not_outlive_its_key() {
    let (mut cluster, [owner, near, _]) = start(&settings());
    cluster.check(owner, "SET k 1 PX 15", "+OK");
    heat(&mut cluster, near, "GET k", "$1 1");
    cluster.nodes[1].isolated = true;
    cluster.advance(20);
    cluster.check(near, "GET k", "");
}

#[test]
fn a_transaction_is_not_proposed_while_a_copy_exists() {
    let (mut cluster, _) = with_unreachable_copy(&settings());
    cluster.step(0, Input::Prepare(TxnId(1), set_txn("k", "2")));
    for (ms, is_prepared) in [(40, false), (10, true)] {
        cluster.advance(ms);
        assert_eq!(cluster.effects.iter().any(|(_, effect)| matches!(effect, Effect::Prepared(..))), is_prepared);
    }
}

#[test]
fn a_new_owner_waits_for_the_near_cache_entries_of_the_last_one() {
    let (mut cluster, [_, near, successor]) = with_unreachable_copy(&settings());
    cluster.elect(2);
    cluster.check(successor, "SET k 2", "");
    cluster.advance(50);
    cluster.expect(successor, "+OK");
    cluster.check(near, "GET k", "");
}
