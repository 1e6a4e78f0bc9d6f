//! Slots in several groups. At the start, the keys `b`, `c` and `a` are in the groups 0, 1 and 2.

mod cluster_port;
mod databases;
mod forwarding;
mod pipelines;
mod pubsub;
mod seeds;
mod simulation;

use std::collections::BTreeSet;

use triune_cache::Mode;
use triune_cache::internal::partition::Phase;
use triune_cache::testing::server::Settings;

use self::simulation::Simulation;
use crate::cluster::Conn;

fn start() -> (Simulation, Conn) {
    let mut sim = Simulation::new(1, Settings::default());
    let conn = sim.connect(0, Mode::Standalone);
    assert_eq!(sim.call(conn, "SET a 1;SET b 2;SET c 3"), "+OK");
    (sim, conn)
}

fn move_all(sim: &mut Simulation, group: u32) {
    sim.assign(0..=16383, group);
    sim.until(|sim| sim.is_settled());
}

#[test]
fn every_database_survives_a_crash_of_the_leader() {
    let mut sim = Simulation::start(1, Settings::default());
    let conn = sim.connect(1, Mode::Standalone);
    for db in 0..16 {
        assert_eq!(sim.call(conn, &format!("SELECT {db};MSET a 1 b 2 c {db};SET lock x NX")), "+OK");
    }
    sim.restart(0);
    for db in 0..16 {
        assert_eq!(sim.call(conn, &format!("SELECT {db};INCRBY c 0")), format!(":{db}"));
        assert_eq!(sim.call(conn, "SET lock y NX"), "$-1");
    }
    assert_eq!(sim.call(conn, "SELECT 0;MULTI;FLUSHALL;PUBLISH a b;SET k 1;EXEC"), "*3 +OK :0 +OK");
    assert_eq!(sim.call(conn, "SELECT 15;DBSIZE"), ":0");
    sim.compare_replicas();
}

#[test]
#[cfg(feature = "lua")]
fn a_database_shows_no_receipts_and_moves_with_its_slots() {
    let mut sim = Simulation::start(1, Settings::default());
    let conn = sim.connect(1, Mode::Standalone);
    let script = "EVAL \"return redis.call('incr', KEYS[1])\" 1 a";
    assert_eq!(sim.call(conn, &format!("SET a 7;{script}")), ":8");
    move_all(&mut sim, 2);
    sim.restart(2);
    assert_eq!(sim.call(conn, script), ":9");
    assert_eq!(sim.call(conn, "KEYS *"), "*1 $1 a");
    sim.compare_replicas();
}

#[test]
fn slots_move_to_a_group_without_commands_after_its_transfer_of_leadership_has_failed() {
    let (mut sim, conn) = start();
    sim.groups[1].loses_transfer = true;
    sim.hand_over(1);
    sim.until(|sim| !sim.groups[1].loses_transfer);
    move_all(&mut sim, 1);
    assert_eq!(["a", "b", "c"].map(|key| sim.call(conn, &format!("GET {key}"))), ["$1 1", "$1 2", "$1 3"]);
}

#[test]
fn a_fill_token_ends_when_its_slot_moves_and_a_waiter_takes_over() {
    const MISS: &str = "FILL.GET a 3600000 3600000";
    let token_of = |reply: String| reply.strip_prefix("*2 $-1 $16 ").expect(&reply).to_owned();
    let (mut sim, conn) = start();
    let first = token_of(sim.call(conn, &format!("DEL a;{MISS}")));
    let waiter = sim.connect(1, Mode::Standalone);
    sim.send(waiter, MISS);
    move_all(&mut sim, 1);
    let second = token_of(sim.reply(waiter));
    assert_ne!(first, second);

    // The group of the first token does not see this delete.
    sim.call(conn, "DEL a");
    move_all(&mut sim, 2);
    for token in [first, second] {
        assert_eq!(sim.call(conn, &format!("FILL.SET a {token} stale")), ":0");
    }
    sim.compare_replicas();
}

#[test]
fn marks_follow_their_slots_and_the_leadership() {
    let mut sim = Simulation::new(1, Settings::default());
    let conn = sim.connect(0, Mode::Standalone);
    assert_eq!(sim.call(conn, "INVALIDATE a"), ":0");
    sim.assign(0..=16383, 1);
    sim.until(|sim| sim.layout().phase() == Phase::Importing);
    assert_eq!(sim.call(conn, "INVALIDATE b"), ":0");
    sim.until(|sim| sim.is_settled());
    sim.hand_over(1);
    sim.until(|sim| sim.groups[1].leader == Some(2));

    let ttls = ["a", "b", "c"].map(|key| sim.call(conn, &format!("MULTI;SET {key} v;TTL {key};EXEC")));
    assert_eq!(ttls, ["*2 +OK :1", "*2 +OK :1", "*2 +OK :-1"]);
    sim.compare_replicas();
}

#[test]
fn the_standalone_port_covers_all_groups_and_rejects_to_mix_them() {
    let (mut sim, conn) = start();
    for commands in [
        "MSETNX a 0 b 0",
        "RENAME a b",
        "MULTI;DEL c;RENAME a b;EXEC",
        "MULTI;DEL c;EVAL return 2 a b;EXEC",
        "MULTI;DEL a;SORT b BY *;EXEC",
        "MULTI;FLUSHDB;EXEC",
        "SWAPDB 0 1",
        "SORT l BY *",
    ] {
        assert!(sim.call(conn, commands).starts_with("-CROSSSLOT"), "{commands}");
    }
    assert_eq!(sim.call(conn, "WATCH a;MULTI;INCR a;PUBLISH x y;EXEC"), "*2 :2 :0");
    assert_eq!(sim.call(conn, "KEYS *"), "*3 $1 b $1 c $1 a");
    assert!(sim.call(conn, "INFO keyspace").contains("keys=3"));
    assert_eq!((0..20).map(|_| sim.call(conn, "RANDOMKEY")).collect::<BTreeSet<_>>().len(), 3);
    assert_eq!(sim.call(conn, "FLUSHALL x"), "-ERR syntax error");
    assert_eq!(sim.call(conn, "FLUSHALL;RANDOMKEY"), "$-1");
}

#[test]
fn a_transaction_over_several_groups_goes_to_the_embedder_with_the_group_of_each_watch() {
    let (mut sim, conn) = start();
    assert_eq!(sim.call(conn, "WATCH a b {a}x;MULTI;DEL a c;PUBLISH x y;EXEC"), "*2 +DEL :0");
    let request = sim.commits.pop().unwrap();
    let places: Vec<_> = request.watches.iter().map(|watch| (&*watch.key, watch.group)).collect();
    assert_eq!(places, [(&b"b"[..], 0), (b"a", 2), (b"{a}x", 2)]);

    assert_eq!(sim.call(conn, "MULTI;DEL a;DEL {a}x;EXEC"), "*2 :1 :0");
    sim.call(conn, "WATCH a b");
    sim.assign(15495..=15495, 1);
    sim.until(|sim| sim.layout().map.group_of(15495).0 == 1 && sim.is_settled());
    assert_eq!(sim.call(conn, "GET a;MULTI;DEL c;EXEC"), "*1 +DEL");
    assert_eq!(sim.commits.pop().unwrap().watches[1].group, 2, "the new group sees that the version is not its own");
}

#[test]
fn the_cluster_port_shows_each_leader_as_a_master() {
    let (mut sim, _) = start();
    let conn = sim.connect(1, Mode::Cluster);
    assert_eq!(sim.call(conn, "GET a"), "-MOVED 15495 host:7002");
    assert_eq!(sim.call(conn, "RESET;SELECT 0;KEYS *"), "*1 $1 c");
    assert_eq!(sim.call(conn, "CLUSTER GETKEYSINSLOT 7365 9"), "*1 $1 c");
    assert!(sim.call(conn, "CLUSTER SLOTS").contains("*3 :5461 :10921 *4 $4 host :7001"));
    sim.assign(5461..=10921, 2);
    sim.until(|sim| sim.is_settled());
    assert_eq!(sim.call(conn, "GET c"), "-MOVED 7365 host:7002");
    let nodes = sim.call(conn, "CLUSTER NODES");
    assert!(nodes.contains("myself,slave") && nodes.contains("connected 5461-16383"), "{nodes}");
}

/// Otherwise a client with an old map would pay for forwarding until the copy ends.
#[test]
fn the_cluster_port_names_the_source_while_slots_are_copied() {
    let (mut sim, conn) = start();
    sim.call(conn, "SETRANGE c 5000000 end");
    let conn = sim.connect(0, Mode::Cluster);
    sim.assign(5461..=10921, 2);
    sim.until(|sim| sim.layout().phase() == Phase::Importing);
    (0..20).for_each(|_| sim.step());
    assert_eq!(sim.layout().phase(), Phase::Importing);
    assert_eq!(sim.call(conn, "STRLEN c"), "-MOVED 7365 host:7001");
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn values_of_every_type_and_size_move_unchanged() {
    let (mut sim, conn) = start();
    sim.call(conn, "HSET h z 1 a 2;RPUSH l 1 2;LPUSH l 0;SADD s 1 2;ZADD z 2 a 1 b;SETRANGE big 700000 end");
    sim.call(conn, "XADD x 1 f v;XGROUP CREATE x g 0;XREADGROUP GROUP g c STREAMS x >");
    let reads = [
        "HGETALL h",
        "LRANGE l 0 -1",
        "SMEMBERS s",
        "ZRANGE z 0 -1 WITHSCORES",
        "GETRANGE big -3 -1",
        "XINFO STREAM x FULL",
    ];
    let before = reads.map(|read| sim.call(conn, read));
    move_all(&mut sim, 1);
    sim.assign(0..=16383, 0);
    // This member reloads the target's rows after every step, also between the chunks of the large value.
    sim.until(|sim| {
        if sim.groups.iter().all(|group| group.leader != Some(2)) {
            sim.restart(2)
        } else {
            sim.hand_over(2)
        }
        sim.is_settled()
    });
    assert_eq!(reads.map(|read| sim.call(conn, read)), before);
    sim.compare_replicas();
}

#[test]
fn a_scan_misses_no_key_that_moves_behind_its_cursor() {
    let (mut sim, conn) = start();
    let page = sim.call(conn, "SCAN 0");
    assert!(page.ends_with("*1 $1 b"));
    let next = format!("SCAN {}", page.split(' ').nth(2).unwrap());
    assert!(sim.call(conn, &next).ends_with("*1 $1 c"));
    move_all(&mut sim, 0);
    assert!(sim.call(conn, &next).starts_with("*2 $1 0 *3"));
}

#[test]
fn a_flush_at_any_moment_of_a_move_deletes_old_keys_and_no_new_ones() {
    for delay in (0..30).step_by(3) {
        let (mut sim, conn) = start();
        sim.assign(10922..=16383, 0);
        sim.until(|sim| sim.layout().phase() == Phase::Importing);
        (0..delay).for_each(|_| sim.step());
        sim.call(conn, "FLUSHDB;SET {a}new 1");
        sim.until(|sim| sim.is_settled());
        assert_eq!(sim.call(conn, "KEYS *"), "*1 $6 {a}new");
    }
}

#[test]
fn blocked_commands_and_subscriptions_follow_their_slots() {
    let (mut sim, conn) = start();
    let [popper, subscriber] = [1, 2].map(|member| sim.connect(member, Mode::Standalone));
    sim.call(subscriber, "SSUBSCRIBE a");
    sim.send(popper, "BLPOP {a}list 0");
    move_all(&mut sim, 1);
    assert_eq!(sim.call(conn, "RPUSH {a}list x;SPUBLISH a y"), ":1");
    assert_eq!(sim.reply(popper), "*2 $7 {a}list $1 x");
    assert_eq!(sim.reply(subscriber), "*3 $8 smessage $1 a $1 y");
}

#[test]
fn watch_notices_a_key_that_came_and_went_while_its_slot_was_away() {
    let (mut sim, conn) = start();
    sim.call(conn, "WATCH {b}x");
    move_all(&mut sim, 1);
    sim.call(conn, "SET {b}x 1;DEL {b}x");
    move_all(&mut sim, 0);
    assert_eq!(sim.call(conn, "MULTI;EXEC"), "*-1");
}

#[test]
fn a_write_whose_reply_is_lost_in_a_handover_does_not_run_again() {
    let (mut sim, conn) = start();
    sim.broken_link = Some((1, 0));
    sim.send(conn, "INCR c");
    sim.step();
    sim.hand_over(1);
    assert_eq!(sim.reply(conn), ":4");
    assert_eq!(sim.call(conn, "GET c"), "$1 4");
}

/// Sends 200 writes from member 0, while group 1 moves from member 1 to member 2 and one direction of a link is down.
fn write_during_handover(sim: &mut Simulation, lost: (usize, usize)) -> Vec<String> {
    let conns = Vec::from_iter((0..200).map(|_| sim.connect(0, Mode::Standalone)));
    for conn in &conns {
        sim.send(*conn, "INCR c");
    }
    sim.broken_link = Some(lost);
    sim.step();
    sim.hand_over(1);
    sim.until(|sim| sim.groups[1].leader == Some(2));
    sim.broken_link = None;
    conns.into_iter().map(|conn| sim.reply(conn)).collect()
}

#[test]
fn a_reply_that_was_lost_before_a_restart_disconnects_no_later_client() {
    let (mut sim, _) = start();
    assert_eq!(write_during_handover(&mut sim, (1, 0)), Vec::from_iter((4..204).map(|count| format!(":{count}"))));
    sim.restart(0);
    let conn = sim.connect(0, Mode::Standalone);
    for successor in [0, 1] {
        sim.hand_over(1);
        sim.until(|sim| sim.groups[1].leader == Some(successor));
        assert_eq!(sim.call(conn, "GET c"), "$3 203");
    }

    for reply in write_during_handover(&mut sim, (0, 1)) {
        assert!(reply.starts_with(':'), "{reply}");
    }
}

#[test]
fn a_registration_that_has_missed_its_term_does_not_count_as_a_leader() {
    let (mut sim, conn) = start();
    sim.hand_over(0);
    sim.until(|sim| sim.groups[0].leader == Some(1) && sim.groups[0].has_proposals());
    sim.elect(0, 1);
    assert!(!sim.groups[0].has_proposals(), "the registration could commit after that of the next term");
    assert_eq!(sim.call(conn, "GET b"), "$1 2");
}

#[test]
#[cfg(feature = "lua")]
fn a_script_swaps_databases_only_if_its_group_has_all_slots() {
    let (mut sim, conn) = start();
    let swap = "EVAL \"return redis.call('swapdb', 0, 1)\" 1 b";
    assert!(sim.call(conn, swap).starts_with("-CROSSSLOT"));
    assert_eq!(sim.call(conn, "DBSIZE"), ":3");
    move_all(&mut sim, 0);
    assert_eq!(sim.call(conn, &format!("{swap};DBSIZE")), ":0");
}

#[test]
#[cfg(feature = "lua")]
fn a_script_without_declared_keys_runs_in_the_group_that_has_all_slots() {
    let (mut sim, conn) = start();
    move_all(&mut sim, 1);
    let script = "EVAL \"return redis.call('incr', 'undeclared')\" 0";
    assert_eq!(sim.call(conn, script), ":1");
    sim.call(conn, &format!("MULTI;{script};EXEC"));
    assert_eq!(sim.call(conn, "INCR undeclared"), ":3");
}

#[test]
#[cfg(feature = "lua")]
fn a_script_does_not_join_a_round_that_began_before_its_slot_arrived() {
    let (mut sim, _) = start();
    let [early, late] = [(); 2].map(|()| sim.connect(1, Mode::Standalone));
    let get = |key| format!("EVAL \"return redis.call('get', KEYS[1])\" 1 {key}");
    let slot = triune_cache::slot(b"a");
    sim.assign(slot..=slot, 1);
    sim.until(|sim| sim.layout().phase() == Phase::Released);

    sim.is_frozen = true;
    sim.send(early, &get("c"));
    sim.until(|sim| sim.has_slot(1, slot));
    sim.send(late, &get("a"));
    sim.is_frozen = false;
    assert_eq!([early, late].map(|conn| sim.reply(conn)), ["$1 3", "$1 1"]);
}

#[test]
fn slot_stats_counts_the_keys_in_the_slots_of_a_master() {
    let (mut sim, conn) = start();
    assert_eq!(sim.call(conn, "SET {a}2 v"), "+OK");
    let conns = [0, 1, 2].map(|member| sim.connect(member, Mode::Cluster));
    let row = |slot, keys| format!("*2 :{slot} *2 $9 key-count :{keys}");
    let replies = conns.map(|conn| sim.call(conn, "CLUSTER SLOT-STATS SLOTSRANGE 15495 15496"));
    let of_a = format!("*2 {} {}", row(15495, 2), row(15496, 0));
    assert!(replies.contains(&of_a) && replies.iter().all(|reply| *reply == of_a || reply == "*0"), "{replies:?}");
    let replies = conns.map(|conn| sim.call(conn, "CLUSTER SLOT-STATS ORDERBY key-count LIMIT 1"));
    assert!(replies.contains(&format!("*1 {}", row(15495, 2))), "{replies:?}");
    move_all(&mut sim, 1);
    for (options, reply) in [
        ("key-count LIMIT 3", format!("*3 {} {} {}", row(15495, 2), row(3300, 1), row(7365, 1))),
        ("key-count ASC LIMIT 1", format!("*1 {}", row(0, 0))),
        ("cpu-usec", "-ERR Unrecognized sort metric for ORDERBY.".into()),
    ] {
        assert_eq!(sim.call(conns[0], &format!("CLUSTER SLOT-STATS ORDERBY {options}")), reply);
    }
}
