//! Bound keys. The test simulates the source.

use triune_cache::testing::server::{Effect, Input, Settings};
use triune_cache::{Load, SourceEvent, SourceValue};

use crate::cluster::Cluster;
use crate::near::{heat, settings, start};

#[track_caller]
fn only_load(cluster: &mut Cluster) -> Load {
    let mut loads: Vec<_> = cluster.effects.extract_if(.., |(_, effect)| matches!(effect, Effect::Load(_))).collect();
    let (Some((0, Effect::Load(load))), []) = (loads.pop(), &*loads) else { panic!("not exactly one load") };
    load
}

fn answer(cluster: &mut Cluster, load: Load, revision: u64, value: Option<&'static str>) {
    cluster.step(
        0,
        Input::Source(SourceEvent::Loaded(load, Some(SourceValue { revision, value: value.map(Into::into) }))),
    );
}

#[track_caller]
pub(crate) fn load(cluster: &mut Cluster, revision: u64, value: Option<&'static str>) {
    let load = only_load(cluster);
    answer(cluster, load, revision, value);
}

pub(crate) fn put(cluster: &mut Cluster, revision: u64, value: &'static str) {
    cluster.step(0, Input::Source(SourceEvent::Changed(revision, vec![("/users/1".into(), Some(value.into()))])));
}

pub(crate) fn is_synced(cluster: &mut Cluster, revision: u64) -> bool {
    cluster.deliver();
    cluster.effects.iter().any(|(_, effect)| matches!(effect, Effect::Synced(synced) if *synced >= revision))
}

#[test]
fn misses_on_all_members_cause_one_load_even_if_the_key_is_missing() {
    for (value, reply) in [(Some("a"), "$1 a"), (None, "$-1")] {
        let (mut cluster, conns) = start(&settings());
        conns.iter().for_each(|conn| cluster.check(*conn, "GET u:1", ""));
        load(&mut cluster, 1, value);
        conns.iter().for_each(|conn| cluster.expect(*conn, reply));
        cluster.check(conns[1], "GET u:1", reply);
    }
}

#[test]
fn a_load_that_is_overtaken_does_not_store_the_old_value() {
    for race in ["put", "snapshot", "election"] {
        let (mut cluster, [_, reader, _]) = start(&settings());
        cluster.check(reader, "GET u:1", "");
        let slow = only_load(&mut cluster);
        match race {
            "put" => put(&mut cluster, 2, "new"),
            "snapshot" => cluster.step(0, Input::Source(SourceEvent::Reset)),
            _ => cluster.elect(0),
        }
        cluster.advance(50);
        answer(&mut cluster, slow, 1, Some("old"));
        if race != "put" {
            load(&mut cluster, 2, Some("new"));
        }
        cluster.expect(reader, "$3 new");
    }
}

#[test]
fn a_put_is_acknowledged_after_the_owner_and_the_near_caches_have_dropped_the_key() {
    let (mut cluster, [owner, near, _]) = start(&settings());
    cluster.send(owner, "GET u:1");
    load(&mut cluster, 1, None);
    heat(&mut cluster, near, "GET u:1", "$-1");
    cluster.nodes[1].isolated = true;
    cluster.step(2, Input::Sync(2));
    assert!(!is_synced(&mut cluster, 2));
    put(&mut cluster, 2, "new");
    assert!(!is_synced(&mut cluster, 2));
    cluster.advance(50);
    assert!(is_synced(&mut cluster, 2));
}

#[test]
fn redis_commands_cannot_give_a_bound_key_another_value() {
    let (mut cluster, [conn, ..]) = start(&settings());
    let error = "-UNSUPPORTED this key is bound to the key-value store by cache.bind; write it there";
    cluster.check(conn, "SET u:1 x;SELECT 1;SET u:1 x", &format!("{error} +OK +OK"));
    cluster.check(conn, "MOVE u:1 0;COPY u:1 u:1 DB 0 REPLACE;GET u:1", &format!("{error} {error} $1 x"));
    cluster.send(conn, "SWAPDB 0 1;SELECT 0;MULTI;GET u:1;EXEC");
    cluster.output(conn);
    load(&mut cluster, 1, Some("a"));
    cluster.expect(conn, "*1 $1 a");
}

#[test]
fn loads_are_bounded_in_number_and_by_maxmemory() {
    let (mut cluster, [conn, other, _]) = start(&Settings { maxmemory: 2000, ..settings() });
    cluster.send(conn, &(0..100).fold("MGET".to_owned(), |command, key| format!("{command} u:{key}")));
    assert_eq!(cluster.effects.iter().filter(|(_, effect)| matches!(effect, Effect::Load(_))).count(), 64);
    cluster.check(other, "SETRANGE k 3000 x;GET u:x", ":3001 -OOM command not allowed when used memory > 'maxmemory'.");
}

#[test]
fn the_patterns_of_sort_show_only_bound_keys_that_are_loaded() {
    let (mut cluster, [conn, ..]) = start(&settings());
    cluster.check(conn, "SELECT 1;SET u:1 x;SWAPDB 0 1;SELECT 0;RPUSH ids 1", "+OK +OK +OK +OK :1");
    cluster.check(conn, "SORT ids BY u:* GET u:*", "*1 $-1");
    cluster.send(conn, "GET u:1;SORT ids GET u:*");
    load(&mut cluster, 1, Some("a"));
    cluster.expect(conn, "$1 a *1 $1 a");
}
