//! Slots in several groups. At the start, the keys `b`, `c` and `a` are in the groups 0, 1 and 2.

mod classes;
mod pubsub;
mod seeds;
mod simulation;

use std::collections::BTreeSet;

use triune_cache::Mode;
use triune_cache::partition::Phase;
use triune_cache::testing::server::{Input, Settings};
use triune_cache::txn::TxnId;
use triune_transport::{GroupId, Nanos};

use self::simulation::World;
use crate::cluster::Conn;
use crate::failover::set_txn;

fn start(db: u8) -> (World, Conn) {
    let mut world = World::new(1, Settings { cluster_database: db, ..Settings::default() });
    let conn = world.connect(0, Mode::Standalone);
    assert_eq!(world.call(conn, &format!("SELECT {db};SET a 1;SET b 2;SET c 3")), "+OK");
    (world, conn)
}

fn move_all(world: &mut World, group: u32) {
    world.assign(0..=16383, group);
    world.until(|world| world.is_settled());
}

#[test]
fn slots_move_to_a_group_without_commands_after_its_transfer_of_leadership_has_failed() {
    let (mut world, conn) = start(0);
    world.groups[1].loses_transfer = true;
    world.hand_over(1);
    world.until(|world| !world.groups[1].loses_transfer);
    move_all(&mut world, 1);
    assert_eq!(["a", "b", "c"].map(|key| world.call(conn, &format!("GET {key}"))), ["$1 1", "$1 2", "$1 3"]);
}

#[test]
fn the_standalone_port_covers_all_groups_and_rejects_to_mix_them() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        for commands in [
            "MSET a 0 b 0",
            "RENAME a b",
            "MULTI;DEL c;EVAL return 2 a b;EXEC",
            "MULTI;DEL a;SORT b BY *;EXEC",
            "MULTI;FLUSHDB;EXEC",
            "SWAPDB 0 1",
            "SORT l BY *",
        ] {
            assert!(world.call(conn, commands).starts_with("-CROSSSLOT"), "{commands}");
        }
        assert_eq!(world.call(conn, "WATCH a;MULTI;INCR a;PUBLISH x y;EXEC"), "*2 :2 :0");
        assert_eq!(world.call(conn, "KEYS *"), "*3 $1 b $1 c $1 a");
        assert!(world.call(conn, "INFO keyspace").contains("keys=3"));
        assert_eq!((0..20).map(|_| world.call(conn, "RANDOMKEY")).collect::<BTreeSet<_>>().len(), 3);
        assert_eq!(world.call(conn, "FLUSHALL x"), "-ERR syntax error");
        assert_eq!(world.call(conn, "FLUSHALL;RANDOMKEY"), "$-1");
    }
}

#[test]
fn a_transaction_over_several_groups_goes_to_the_embedder_with_the_place_of_each_watch() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        world.hand_over(2);
        world.until(|world| world.groups[2].epoch > world.groups[0].epoch && world.groups[2].leader.is_some());
        assert_eq!(world.call(conn, "WATCH a b {a}x;MULTI;DEL a c;PUBLISH x y;EXEC"), "*2 +DEL :0");
        let request = world.commits.pop().unwrap();
        let places: Vec<_> = request.watches.iter().map(|watch| (&*watch.key, watch.group, watch.epoch)).collect();
        let epoch = |group: usize| (db == 0).then_some(world.groups[group].epoch);
        assert_eq!(places, [(&b"b"[..], 0, epoch(0)), (b"a", 2, epoch(2)), (b"{a}x", 2, epoch(2))]);

        let renamed = world.call(conn, "MULTI;RENAME a b;EXEC");
        assert!(if db == 0 { renamed.ends_with("not 'rename'") } else { renamed == "*1 +RENAME" }, "{renamed}");
        world.commits.clear();

        assert_eq!(world.call(conn, "MULTI;DEL a;DEL {a}x;EXEC"), "*2 :1 :0");
        world.call(conn, "WATCH a b");
        world.assign(15495..=15495, 1);
        world.until(|world| world.layout().map.group_of(15495).0 == 1 && world.is_settled());
        assert_eq!(world.call(conn, "GET a;MULTI;DEL c;EXEC"), "*-1");
        assert!(world.commits.is_empty());
    }
}

#[test]
fn the_cluster_port_shows_each_owner_as_a_master() {
    for db in [0, 8] {
        let (mut world, _) = start(db);
        let conn = world.connect(1, Mode::Cluster);
        assert_eq!(world.call(conn, "GET a"), "-MOVED 15495 host:7002");
        assert_eq!(world.call(conn, "RESET;SELECT 0;KEYS *"), "*1 $1 c");
        assert_eq!(world.call(conn, "CLUSTER GETKEYSINSLOT 7365 9"), "*1 $1 c");
        assert!(world.call(conn, "CLUSTER SLOTS").contains("*3 :5461 :10921 *4 $4 host :7001"));
        world.assign(5461..=10921, 2);
        world.until(|world| world.is_settled());
        assert_eq!(world.call(conn, "GET c"), "-MOVED 7365 host:7002");
        let nodes = world.call(conn, "CLUSTER NODES");
        assert!(nodes.contains("myself,slave") && nodes.contains("connected 5461-16383"), "{nodes}");
    }
}

/// Otherwise a client with an old map would pay for forwarding until the copy ends.
#[test]
fn the_cluster_port_names_the_source_while_slots_are_copied() {
    let (mut world, conn) = start(0);
    world.call(conn, "SETRANGE c 5000000 end");
    let conn = world.connect(0, Mode::Cluster);
    world.assign(5461..=10921, 2);
    world.until(|world| world.layout().phase() == Phase::Importing);
    (0..20).for_each(|_| world.step());
    assert_eq!(world.layout().phase(), Phase::Importing);
    assert_eq!(world.call(conn, "STRLEN c"), "-MOVED 7365 host:7001");
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn values_of_every_type_and_size_move_unchanged() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        world.call(conn, "HSET h z 1 a 2;RPUSH l 1 2;LPUSH l 0;SADD s 1 2;ZADD z 2 a 1 b;SETRANGE big 700000 end");
        world.call(conn, "XADD x 1 f v;XGROUP CREATE x g 0;XREADGROUP GROUP g c STREAMS x >");
        let reads = [
            "HGETALL h",
            "LRANGE l 0 -1",
            "SMEMBERS s",
            "ZRANGE z 0 -1 WITHSCORES",
            "GETRANGE big -3 -1",
            "XINFO STREAM x FULL",
        ];
        let before = reads.map(|read| world.call(conn, read));
        move_all(&mut world, 1);
        world.assign(0..=16383, 0);
        // This member reloads the target's rows after every step, also between the chunks of the large value.
        world.until(|world| {
            if world.groups.iter().all(|group| group.leader != Some(2)) {
                world.restart(2, &[])
            } else {
                world.hand_over(2)
            }
            world.is_settled()
        });
        assert_eq!(reads.map(|read| world.call(conn, read)), before);
        world.compare_replicas();
    }
}

#[test]
fn a_scan_misses_no_key_that_moves_behind_its_cursor() {
    let (mut world, conn) = start(0);
    let page = world.call(conn, "SCAN 0");
    assert!(page.ends_with("*1 $1 b"));
    let next = format!("SCAN {}", page.split(' ').nth(2).unwrap());
    assert!(world.call(conn, &next).ends_with("*1 $1 c"));
    move_all(&mut world, 0);
    assert!(world.call(conn, &next).starts_with("*2 $1 0 *3"));
}

#[test]
fn a_flush_at_any_moment_of_a_move_deletes_old_keys_and_no_new_ones() {
    for (db, delay) in [0, 8].into_iter().flat_map(|db| (0..30).step_by(3).map(move |delay| (db, delay))) {
        let (mut world, conn) = start(db);
        world.assign(10922..=16383, 0);
        world.until(|world| world.layout().phase() == Phase::Importing);
        (0..delay).for_each(|_| world.step());
        world.call(conn, "FLUSHDB;SET {a}new 1");
        world.until(|world| world.is_settled());
        assert_eq!(world.call(conn, "KEYS *"), "*1 $6 {a}new");
    }
}

#[test]
fn a_move_waits_while_the_owner_of_its_target_is_short_of_memory() {
    let (mut world, conn) = start(0);
    world.input(0, Input::ShortOfMemory(true));
    world.assign(10922..=16383, 0);
    world.until(|world| world.layout().phase() == Phase::Importing);
    for _ in 0..400 {
        world.step();
        assert_eq!(world.layout().phase(), Phase::Importing);
    }
    assert_eq!(world.call(conn, "GET a"), "$1 1");

    world.input(0, Input::ShortOfMemory(false));
    world.until(|world| world.is_settled());
    assert_eq!(world.call(conn, "GET a"), "$1 1");
}

#[test]
fn blocked_commands_and_subscriptions_follow_their_slots() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        let [popper, subscriber] = [1, 2].map(|member| world.connect(member, Mode::Standalone));
        world.call(subscriber, "SSUBSCRIBE a");
        world.call(popper, &format!("SELECT {db}"));
        world.send(popper, "BLPOP {a}list 0");
        move_all(&mut world, 1);
        assert_eq!(world.call(conn, "RPUSH {a}list x;SPUBLISH a y"), ":1");
        assert_eq!(world.reply(popper), "*2 $7 {a}list $1 x");
        assert_eq!(world.reply(subscriber), "*3 $8 smessage $1 a $1 y");
    }
}

#[test]
fn watch_notices_a_key_that_came_and_went_while_its_slot_was_away() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        world.call(conn, "WATCH {b}x");
        move_all(&mut world, 1);
        world.call(conn, "SET {b}x 1;DEL {b}x");
        move_all(&mut world, 0);
        assert_eq!(world.call(conn, "MULTI;EXEC"), "*-1");
    }
}

#[test]
fn a_write_whose_reply_is_lost_in_a_handover_does_not_run_again() {
    let (mut world, conn) = start(0);
    world.send(conn, "INCR c");
    world.step();
    world.hand_over(1);
    world.until(|world| {
        world.frames.retain(|(from, to, _)| (*from, *to) != (1, 0));
        world.groups[1].leader == Some(2)
    });
    assert_eq!(world.reply(conn), "CLOSED");
    let conn = world.connect(0, Mode::Standalone);
    assert_eq!(world.call(conn, "GET c"), "$1 4");
}

/// Sends 200 writes from member 0, while group 1 moves from member 1 to member 2 and one direction of a link is down.
fn write_during_handover(world: &mut World, lost: (usize, usize)) -> Vec<String> {
    let conns = Vec::from_iter((0..200).map(|_| world.connect(0, Mode::Standalone)));
    for conn in &conns {
        world.send(*conn, "INCR c");
    }
    let lose_frames = |world: &mut World| world.frames.retain(|(from, to, _)| (*from, *to) != lost);
    lose_frames(world);
    world.step();
    world.hand_over(1);
    world.until(|world| {
        lose_frames(world);
        world.groups[1].leader == Some(2)
    });
    conns.into_iter().map(|conn| world.reply(conn)).collect()
}

#[test]
fn a_reply_that_was_lost_before_a_restart_disconnects_no_later_client() {
    let (mut world, _) = start(0);
    assert_eq!(write_during_handover(&mut world, (1, 0)), ["CLOSED"; 200]);
    world.restart(0, &[]);
    let conn = world.connect(0, Mode::Standalone);
    for successor in [0, 1] {
        world.hand_over(1);
        world.until(|world| world.groups[1].leader == Some(successor));
        assert_eq!(world.call(conn, "GET c"), "$3 203");
    }

    for reply in write_during_handover(&mut world, (0, 1)) {
        assert!(reply.starts_with(':'), "{reply}");
    }
}

#[test]
fn a_transaction_that_commits_while_the_owner_starts_keeps_its_write() {
    let (mut world, conn) = start(0);
    world.hand_over(1);
    world.until(|world| world.groups[1].leader == Some(2));
    let id = TxnId::new(GroupId(1), 1);
    world.input(2, Input::RestoreLocks(world.groups[1].epoch, id, set_txn("c", "voted")));
    world.input(2, Input::Conclude(id, Some(true)));
    assert_eq!(world.call(conn, "GET c"), "$5 voted");
    assert_eq!(world.memory_losses(), 0, "the owner must have inherited the values");
}

#[test]
fn the_values_survive_successors_that_lose_their_term_before_they_serve() {
    for later_leaders in [&[2][..], &[0], &[1], &[2, 0]] {
        let (mut world, conn) = start(0);
        world.hand_over(1);
        world.until(|world| world.groups[1].leader == Some(2));
        for leader in later_leaders {
            world.until(|world| world.groups[1].has_proposals());
            world.commit_proposals(1);
            world.elect(1, *leader);
        }
        assert_eq!(world.call(conn, "GET c"), "$1 3", "{later_leaders:?}");
        assert_eq!(world.memory_losses(), 0);
    }
}

#[test]
fn a_near_copy_ends_before_its_key_is_written_in_another_group() {
    let mut world = World::new(1, Settings { copy_life: Nanos::from_secs(2), ..Settings::default() });
    let [reader, writer] = [1, 0].map(|member| world.connect(member, Mode::Standalone));
    world.call(writer, "SET b old");
    world.until(|world| {
        (0..20).for_each(|_| {
            let conn = world.connect(1, Mode::Standalone);
            world.send(conn, "GET b");
        });
        world.send(reader, "GET b");
        !world.output(reader).is_empty() || world.reply(reader).is_empty()
    });
    world.isolated = Some(1);
    world.assign(0..=5460, 2);
    world.until(|world| world.layout().phase() == Phase::Released);
    assert_eq!(world.call(writer, "SET b new"), "+OK");
    world.send(reader, "GET b");
    assert_eq!(world.output(reader), "");
}

#[test]
fn values_that_the_target_has_changed_are_not_sent_again_after_its_crash() {
    let (mut world, _) = start(0);
    let conn = world.connect(1, Mode::Standalone);
    world.assign(0..=5460, 1);
    world.until(|world| world.layout().phase() == Phase::Importing);
    // The source never gets the receipt for the last chunk.
    world.until(|world| world.serves(1, "b"));
    world.send(conn, "SET b new");
    assert_eq!(world.output(conn), "+OK");
    world.restart(1, &[]);
    world.until(|world| world.is_settled());
    let conn = world.connect(0, Mode::Standalone);
    assert_eq!(world.call(conn, "GET b"), "$-1");
}

#[test]
fn saved_values_are_used_only_if_nobody_has_served_since() {
    let (mut world, _) = start(0);
    let files = [0, 1, 2].map(|member| world.save(member));
    for expected in [":3", ":0"] {
        (0..3).for_each(|member| world.restart(member, &files[member]));
        let conn = world.connect(0, Mode::Standalone);
        assert_eq!(world.call(conn, "DBSIZE"), expected);
    }
}

#[test]
fn the_groups_on_a_member_share_its_memory() {
    let mut world = World::new(1, Settings { maxmemory: 3 << 20, ..Settings::default() });
    let conn = world.connect(0, Mode::Standalone);
    assert_eq!(world.call(conn, "SETRANGE c 1700000 x;SET {c}1 x"), "+OK");
    world.hand_over(0);
    world.until(|world| world.groups[0].leader == Some(1));
    assert!(world.call(conn, "GET b;SET {c}2 x").starts_with("-OOM"));
    assert!(world.call(conn, "SELECT 8;SETRANGE c 1700000 x;SET {c}1 x").starts_with("-OOM"));
}

#[test]
#[cfg(feature = "lua")]
fn a_script_has_the_memory_limit_of_its_class() {
    let mut world = World::new(1, Settings { maxmemory: 224 << 20, ..Settings::default() });
    let conn = world.connect(0, Mode::Standalone);
    let set = "EVAL \"return redis.call('set', KEYS[1], 1)\" 1 {a}1";
    assert_eq!(world.call(conn, &format!("SETRANGE a {} x;{set}", 205 << 20)), "+OK");
    assert!(world.call(conn, &format!("CONFIG SET maxmemory 3mb;{set}")).starts_with("-OOM"));
    assert!(world.call(conn, &format!("SELECT 8;SETRANGE a 1700000 x;{set}")).starts_with("-OOM"));
}

#[test]
#[cfg(feature = "lua")]
fn a_script_swaps_databases_only_if_its_group_has_all_slots() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        let swap = format!("EVAL \"return redis.call('swapdb', {db}, {})\" 1 b", db + 1);
        assert!(world.call(conn, &swap).starts_with("-CROSSSLOT"));
        assert_eq!(world.call(conn, "DBSIZE"), ":3");
        move_all(&mut world, 0);
        assert_eq!(world.call(conn, &format!("{swap};DBSIZE")), ":0");
    }
}

#[test]
#[cfg(feature = "lua")]
fn a_script_does_not_join_a_round_that_began_before_its_slot_arrived() {
    let (mut world, _) = start(8);
    let [early, late] = [(); 2].map(|()| world.connect(1, Mode::Standalone));
    let get = |key| format!("EVAL \"return redis.call('get', KEYS[1])\" 1 {key}");
    for conn in [early, late] {
        world.call(conn, "SELECT 8");
    }
    let slot = triune_cache::slot(b"a");
    world.assign(slot..=slot, 1);
    world.until(|world| world.layout().phase() == Phase::Released);

    world.is_frozen = true;
    world.send(early, &get("c"));
    world.until(|world| world.has_slot(1, slot));
    world.send(late, &get("a"));
    world.is_frozen = false;
    assert_eq!([early, late].map(|conn| world.reply(conn)), ["$1 3", "$1 1"]);
}

#[test]
#[cfg(feature = "lua")]
fn a_member_that_is_about_to_save_ends_its_round_and_starts_no_other() {
    let (mut world, _) = start(0);
    for _ in 0..2 {
        let conn = world.connect(0, Mode::Standalone);
        world.send(conn, "EVAL \"return redis.call('incr', KEYS[1])\" 1 b");
    }
    assert!(!world.prepare_save(0));
    world.step();
    assert!(world.prepare_save(0));
    let files = [0, 1, 2].map(|member| world.save(member));
    (0..3).for_each(|member| world.restart(member, &files[member]));
    let conn = world.connect(0, Mode::Standalone);
    assert_eq!(world.call(conn, "GET b"), "$1 3");
}

#[test]
fn slot_stats_counts_the_keys_in_the_slots_of_a_master() {
    for db in [0, 8] {
        let (mut world, conn) = start(db);
        assert_eq!(world.call(conn, "SET {a}2 v"), "+OK");
        let conns = [0, 1, 2].map(|member| world.connect(member, Mode::Cluster));
        let row = |slot, keys| format!("*2 :{slot} *2 $9 key-count :{keys}");
        let replies = conns.map(|conn| world.call(conn, "CLUSTER SLOT-STATS SLOTSRANGE 15495 15496"));
        let of_a = format!("*2 {} {}", row(15495, 2), row(15496, 0));
        assert!(replies.contains(&of_a) && replies.iter().all(|reply| *reply == of_a || reply == "*0"), "{replies:?}");
        let replies = conns.map(|conn| world.call(conn, "CLUSTER SLOT-STATS ORDERBY key-count LIMIT 1"));
        assert!(replies.contains(&format!("*1 {}", row(15495, 2))), "{replies:?}");
        move_all(&mut world, 1);
        for (options, reply) in [
            ("key-count LIMIT 3", format!("*3 {} {} {}", row(15495, 2), row(3300, 1), row(7365, 1))),
            ("key-count ASC LIMIT 1", format!("*1 {}", row(0, 0))),
            ("cpu-usec", "-ERR Unrecognized sort metric for ORDERBY.".into()),
        ] {
            assert_eq!(world.call(conns[0], &format!("CLUSTER SLOT-STATS ORDERBY {options}")), reply);
        }
    }
}
