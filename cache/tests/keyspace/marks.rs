//! `INVALIDATE`, and the life of the values that follow it. `tests/server/` has failovers and slot migrations.

use bytes::Bytes;
use triune_cache::internal::acl::Rules;
use triune_cache::internal::txn::{Step, Txn};
use triune_cache::internal::{Batch, End, MarkLimits};

use crate::Client;
use crate::durable::{Replica, STAMP, batch};
use crate::fills::Replicas;

const STORES: [&str; 20] = [
    "SET k v",
    "SET k v NX EX 600",
    "SET k v PXAT 99999999",
    "SETEX k 600 v",
    "GETSET k v",
    "MSET other v k v",
    "INCR k",
    "APPEND k v",
    "SETRANGE k 9000 v",
    "PFADD k v",
    "HSET k f v;EXPIRE k 600",
    "RPUSH k v;PERSIST k",
    "XADD k * f v",
    "SET k v PX 5;GETEX k PERSIST",
    "SADD other v;SUNIONSTORE k other",
    "SET other v;RENAME other k",
    "HSET other f v;COPY other k",
    "SET other v;COPY other k DB 9;SWAPDB 8 9",
    "DEL k;SET k v",
    "FLUSHDB;SET k v",
];

fn transaction(db: u8, commands: &'static str) -> Txn {
    let step = |command: &'static str| Step::command(db, &Vec::from_iter(command.split(' ').map(Bytes::from))).unwrap();
    Txn::new(vec![], commands.split(';').map(step).collect(), vec![])
}

fn commit(replicas: &mut Replicas, txn: &Txn) {
    replicas.log(|state, stamp, _| state.commit(txn, true, stamp).unwrap());
}

fn invalidated() -> Replicas {
    let mut replicas = Replicas::new();
    assert_eq!(replicas.run("SET k old;INVALIDATE k missing;DBSIZE"), "+OK :1 :0");
    replicas
}

#[test]
fn every_way_to_store_a_value_is_limited_for_a_client_a_script_and_a_transaction() {
    let senders: [fn(&mut Replicas, &'static str); 4] = [
        |replicas, commands| drop(replicas.run(commands)),
        |replicas, commands| drop(replicas.apply(&Batch { multi: true, ..batch(commands) })),
        |replicas, commands| {
            let writes = replicas.speculate(commands).1;
            assert_eq!(replicas.apply(&writes).end, End::Complete);
        },
        |replicas, commands| commit(replicas, &transaction(8, commands)),
    ];
    for store in STORES {
        for (number, send) in senders.into_iter().enumerate() {
            let mut replicas = Replicas::new();
            send(&mut replicas, "INVALIDATE k");
            send(&mut replicas, store);
            assert_eq!(replicas.run("PTTL k"), ":1000", "sender {number}: {store}");
            replicas.own.state.keyspace().check_invariants();
        }

        let mut replicas = invalidated();
        assert_eq!(replicas.speculate(&format!("{store};PTTL k")).0, ":1000", "{store}");
        assert_eq!(replicas.run("DBSIZE"), ":0", "{store}");
    }
}

#[test]
fn a_value_that_is_restored_or_moved_is_limited() {
    let mut client = Client::new(1);
    client.run("INVALIDATE k moved; SET other v");
    let dump = client.call(&["DUMP", "other"]);
    let payload = &dump[dump.iter().position(|byte| *byte == b'\n').unwrap() + 1..dump.len() - 2];
    client.call(&[b"RESTORE".as_slice(), b"k", b"0", payload]);
    client.db = 1;
    client.run("SET moved v; MOVE moved 0");
    client.db = 0;
    assert_eq!(client.run("PTTL k; PTTL moved"), ":1000 :1000");
}

#[test]
fn nothing_extends_a_suspect_value_even_after_the_window() {
    let cases = [
        ("SET k 1", "EXPIRE k 600"),
        ("SET k 1", "PEXPIREAT k 99999999"),
        ("SET k 1", "GETEX k EX 600"),
        ("SET k 1", "INCR k;PERSIST k"),
        ("SET k 1", "APPEND k 1;PERSIST k"),
        ("HSET k a 1", "HSET k b 2;EXPIRE k 600"),
    ];
    for (store, extension) in cases {
        for stored_after_ms in [0, 9_999] {
            let mut replicas = invalidated();
            replicas.stamp.now_ms += stored_after_ms;
            replicas.run(store);
            for left in [":500", ":0"] {
                replicas.stamp.now_ms += 500;
                replicas.run(extension);
                assert_eq!(replicas.run("PTTL k"), left, "{extension}");
            }
        }
    }
}

#[test]
fn the_window_ends_after_the_last_invalidation_and_leaves_no_row() {
    let mut replicas = invalidated();
    replicas.stamp.now_ms += 5_000;
    replicas.run("INVALIDATE k");
    replicas.stamp.now_ms += 9_999;
    assert_eq!(replicas.run("SET k v;PTTL k"), "+OK :1000");
    replicas.stamp.now_ms += 1;
    assert_eq!(replicas.run("SET k v;PTTL k"), "+OK :-1");
    replicas.log(|state, stamp, _| state.expire(stamp, 10));
    assert_eq!(replicas.other.state.keyspace().next_expiry(), None);
}

#[test]
fn other_keys_and_shorter_ttls_are_not_affected() {
    let mut replicas = invalidated();
    assert_eq!(replicas.run("DEL lock;SET lock v;PTTL lock"), ":0 +OK :-1");
    assert_eq!(replicas.run("SELECT 9;SET k v;PTTL k"), "+OK +OK :-1");
    assert_eq!(replicas.run("SET k v PX 5;PTTL k"), "+OK :5");
}

#[test]
fn a_filled_value_keeps_its_ttl_until_a_client_changes_it() {
    let mut replicas = invalidated();
    replicas.run("SET k stale;DEL k");
    let token = replicas.miss();
    assert_eq!(replicas.fill(&token), ":1");
    assert_eq!(replicas.run("SET k stale NX;PTTL k;EXPIRE k 600;TTL k"), "$-1 :-1 :1 :600");
    assert_eq!(replicas.run("APPEND k stale;PTTL k"), ":6 :1000");
}

#[test]
fn the_values_of_a_source_keep_their_ttl_unless_they_include_a_suspect_one() {
    let from_source = |commands| Txn { is_from_source: true, ..transaction(8, commands) };
    let mut replicas = invalidated();
    replicas.run("HSET k a stale");
    commit(&mut replicas, &from_source("HSET k b new;EXPIRE k 600"));
    assert_eq!(replicas.run("TTL k"), ":1");
    commit(&mut replicas, &from_source("DEL k;HSET k a new b new;EXPIRE k 600;HPEXPIRE k 1 FIELDS 1 a"));
    replicas.stamp.now_ms += 2;
    assert_eq!(replicas.run("HLEN k;TTL k"), ":1 :600");

    commit(&mut replicas, &Txn::new(vec![], vec![Step::set(8, "k".into(), "stale".into(), None)], vec![]));
    assert_eq!(replicas.run("TTL k"), ":1");
}

#[test]
fn a_script_leaves_no_mark_without_its_commit_and_runs_again_if_it_has_missed_one() {
    let mut replicas = Replicas::new();
    replicas.speculate("INVALIDATE k");
    let (ttl, writes) = replicas.speculate("SET k v;PTTL k");
    assert_eq!(ttl, ":-1");
    replicas.run("INVALIDATE k");
    assert_eq!(replicas.apply(&writes).end, End::WatchFailed);
}

/// Invalidates three keys, of which the table has room for two.
fn overflow(drops_oldest: bool) -> (Replicas, Vec<String>) {
    let mut replicas = Replicas::new();
    let mut replies = Vec::new();
    for key in ["c", "b", "a"] {
        for replica in [&mut replicas.own, &mut replicas.other] {
            replica.state.set_mark_limits(MarkLimits { bytes_max: 2 * 161, drops_oldest, ..MarkLimits::default() });
        }
        replies.push(replicas.run(&format!("INVALIDATE {key}")));
        replicas.stamp.now_ms += 1;
    }
    (replicas, replies)
}

#[test]
fn a_full_table_keeps_its_marks_and_rejects_invalidations_until_one_expires() {
    let (mut replicas, replies) = overflow(false);
    assert!(replies[1] == ":0" && replies[2].starts_with("-TRYAGAIN too many keys"), "{replies:?}");
    assert_eq!(replicas.run("MSET b v c v;TTL b;TTL c"), "+OK :1 :1");

    replicas.stamp.now_ms = STAMP.now_ms + 10_000;
    replicas.log(|state, stamp, _| state.expire(stamp, 10));
    assert_eq!(replicas.run("INVALIDATE a;SET a v;TTL a"), ":0 +OK :1");
}

#[test]
fn entries_of_cluster_version_34_drop_the_oldest_mark() {
    assert_eq!(overflow(true).0.run("MSET a v b v c v;TTL a;TTL b;TTL c"), "+OK :1 :1 :-1");
}

#[test]
fn without_a_window_an_invalidation_is_a_delete() {
    let digests = ["DEL", "INVALIDATE"].map(|command| {
        let mut replica = Replica::default();
        replica.state.set_mark_limits(MarkLimits { window_ms: 0, ..MarkLimits::default() });
        assert_eq!(replica.run(&format!("SET k v;{command} k;SET k v;TTL k")), "+OK :1 +OK :-1");
        replica.state.digest()
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn a_rule_for_del_covers_invalidate() {
    let cases = [
        ("%W~k +del", true),
        ("~k +del|k", true),
        ("~k +@keyspace", true),
        ("~k +invalidate", true),
        ("~k +@all -del", false),
        ("~k +del -invalidate", false),
        ("%R~k +del", false),
    ];
    for (text, is_allowed) in cases {
        let rules: Rules = text.parse().unwrap();
        assert_eq!(transaction(8, "INVALIDATE k").denied_key(&rules).is_none(), is_allowed, "{text}");
    }
}
