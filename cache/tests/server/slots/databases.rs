//! Database 8 is sharded, and the others behave as one Redis server in group 0.

use triune_cache::Mode;
use triune_cache::internal::partition::Phase;
use triune_cache::testing::server::Settings;

use super::move_all;
use super::simulation::Simulation;
use crate::cluster::Conn;

/// Returns a connection to database 8, and one to database 1. Both have the keys `a`, `b` and `c`.
fn start() -> (Simulation, Conn, Conn) {
    let mut sim = Simulation::new(1, Settings { cluster_database: 8, ..Settings::default() });
    let [sharded, other] = [8, 1].map(|db| {
        let conn = sim.connect(1, Mode::Standalone);
        assert_eq!(sim.call(conn, &format!("SELECT {db};SET a {db};SET b {db};SET c {db}")), "+OK");
        conn
    });
    (sim, sharded, other)
}

#[test]
fn another_database_takes_any_keys_in_one_entry_wherever_the_slots_are() {
    let (mut sim, _, conn) = start();
    for group in [None, Some(2)] {
        if let Some(group) = group {
            move_all(&mut sim, group);
        }
        sim.call(conn, "FLUSHDB;MSET a 1 b 2 c 3;RPUSH jobs c a b c");
        for (commands, reply) in [
            ("BRPOP none jobs 1", "*2 $4 jobs $1 c"),
            ("BLMOVE jobs active LEFT RIGHT 1", "$1 c"),
            ("SORT jobs BY * GET * STORE sorted", ":2"),
            ("MULTI;RENAME a b;DEL c;DBSIZE;EXEC", "*3 +OK :1 :4"),
            ("WATCH a b c;MULTI;MSETNX a 1 c 3;EXEC", "*1 :1"),
            ("MOVE a 2", ":1"),
            ("MULTI;SWAPDB 2 3;SELECT 3;DEL a;SELECT 1;EXEC", "*4 +OK +OK :1 +OK"),
            ("MULTI;SPUBLISH a x;SPUBLISH c x;DEL c;EXEC", "*3 :0 :0 :1"),
        ] {
            let before = sim.write_count();
            assert_eq!(sim.call(conn, commands), reply, "{commands}");
            assert_eq!(sim.write_count() - before, 1, "{commands}");
        }
        assert!(sim.call(conn, "SCAN 0").starts_with("*2 $1 0 *4"));
    }
    assert!(sim.commits.is_empty());
    sim.compare_replicas();
}

#[test]
fn a_move_leaves_the_keys_of_the_other_databases_alone() {
    let (mut sim, sharded, other) = start();
    for group in [1, 0, 2] {
        sim.assign(0..=16383, group);
        sim.until(|sim| sim.layout().phase() == Phase::Importing);
        assert_eq!(sim.call(other, "SWAPDB 1 2;SWAPDB 2 1;MGET a b c"), "*3 $1 1 $1 1 $1 1");
        sim.until(|sim| sim.is_settled());
        assert_eq!([sharded, other].map(|conn| sim.call(conn, "DBSIZE")), [":3", ":3"]);
        let info = sim.call(other, "INFO keyspace");
        assert!(info.contains("db1:keys=3,") && info.contains("db8:keys=3,"), "{info}");
    }
    sim.compare_replicas();
}

#[test]
fn a_key_passes_between_the_sharded_database_and_another_only_within_group_0() {
    let (mut sim, sharded, other) = start();
    for (conn, commands) in [
        (sharded, "MOVE a 2"),
        (sharded, "COPY a {a}2 DB 2"),
        (other, "MOVE a 8"),
        (other, "COPY b {a}2 DB 8"),
        (other, "MULTI;COPY b {a}2 DB 8;EXEC"),
        (other, "SWAPDB 2 8"),
        (other, "MULTI;FLUSHALL;EXEC"),
    ] {
        assert!(sim.call(conn, commands).starts_with("-CROSSSLOT"), "{commands}");
    }
    assert_eq!(sim.call(sharded, "MOVE b 2"), ":1");
    assert_eq!(sim.call(other, "COPY a b DB 8"), ":1");
    assert_eq!(sim.call(sharded, "SWAPDB 2 3;COPY a {a}2 DB 8"), ":1");

    // One data group with all slots still lacks the other databases.
    move_all(&mut sim, 1);
    for commands in ["MOVE b 2", "SWAPDB 8 2", "MULTI;FLUSHALL;EXEC"] {
        assert!(sim.call(sharded, commands).starts_with("-CROSSSLOT"), "{commands}");
    }
    assert_eq!(sim.call(sharded, "MULTI;SORT none BY *;DBSIZE;EXEC"), "*2 *0 :4");
}

#[test]
fn crossslot_gives_the_reason_where_a_hash_tag_would_not_help() {
    let (mut sim, conn, _) = start();
    for (commands, reason) in [
        ("MOVE a 2", "between the sharded database and another"),
        ("COPY a {a}2 DB 2", "between the sharded database and another"),
        ("SWAPDB 2 8", "between the sharded database and another"),
        ("MULTI;MOVE a 2;EXEC", "between the sharded database and another"),
        ("MULTI;SWAPDB 2 8;EXEC", "between the sharded database and another"),
        ("MULTI;FLUSHALL;EXEC", "not allowed in a transaction"),
        ("MULTI;DBSIZE;EXEC", "not allowed in a transaction"),
        ("COPY a b DB 8", "don't hash to the same slot"),
        ("MULTI;RENAME a b;EXEC", "don't hash to the same slot"),
    ] {
        let reply = sim.call(conn, commands);
        assert!(reply.starts_with("-CROSSSLOT") && reply.contains(reason), "{commands}: {reply}");
    }
}

#[test]
fn flushall_covers_all_databases_only_on_the_standalone_port() {
    let (mut sim, sharded, other) = start();
    for member in 0..3 {
        let conn = sim.connect(member, Mode::Cluster);
        assert_eq!(sim.call(conn, "FLUSHALL"), "+OK");
    }
    assert_eq!([sharded, other].map(|conn| sim.call(conn, "DBSIZE")), [":0", ":3"]);

    move_all(&mut sim, 2);
    for conn in [sharded, other] {
        assert_eq!([sharded, other].map(|conn| sim.call(conn, "SET a 1")), ["+OK", "+OK"]);
        assert_eq!(sim.call(conn, "FLUSHALL"), "+OK");
        assert_eq!([sharded, other].map(|conn| sim.call(conn, "DBSIZE")), [":0", ":0"]);
    }
}

#[test]
fn flushall_on_the_cluster_port_spares_the_other_databases_after_a_gather() {
    let (mut sim, sharded, other) = start();
    move_all(&mut sim, 0);
    for commands in ["FLUSHALL", "PING;DBSIZE;FLUSHALL ASYNC", "MULTI;FLUSHALL;EXEC"] {
        assert_eq!(sim.call(sharded, "SET a 1"), "+OK");
        for member in 0..3 {
            let conn = sim.connect(member, Mode::Cluster);
            sim.call(conn, commands);
            sim.call(conn, "EVAL \"return redis.call('flushall')\" 0");
        }
        assert_eq!([sharded, other].map(|conn| sim.call(conn, "DBSIZE")), [":0", ":3"], "{commands}");
    }
}

/// Before a spread, one group has all databases, and nothing but the port keeps them apart.
fn start_unspread() -> (Simulation, Conn, Conn) {
    let mut sim = Simulation::start(1, Settings { cluster_database: 8, ..Settings::default() });
    let [cluster, other] = [Mode::Cluster, Mode::Standalone].map(|mode| sim.connect(0, mode));
    assert_eq!(sim.call(cluster, "SET {a}x own"), "+OK");
    assert_eq!(sim.call(other, "SET {a}y other"), "+OK");
    (sim, cluster, other)
}

#[test]
fn database_0_on_the_cluster_port_is_the_one_that_it_serves() {
    let (mut sim, cluster, other) = start_unspread();
    let copy = "COPY {a}x {a}y DB 0 REPLACE";
    for commands in [
        copy.to_owned(),
        "*5\r\n$4\r\nCOPY\r\n$4\r\n{a}x\r\n$4\r\n{a}y\r\n$2\r\ndb\r\n$1\r\n0".to_owned(),
        format!("GET {{a}}x\r\n{copy}"),
        format!("MULTI;SELECT 0;{copy};EXEC"),
        format!("MULTI\r\n{copy}\r\nEXEC\r\nGET {{a}}x"),
        #[cfg(feature = "lua")]
        "EVAL \"redis.call('select', 0) redis.call('copy', KEYS[1], KEYS[2], 'db', 0, 'replace')\" 2 {a}x {a}y"
            .to_owned(),
    ] {
        let conn = sim.connect(0, Mode::Cluster);
        sim.call(conn, &commands);
        sim.until(|sim| sim.call(cluster, "GETDEL {a}y") == "$3 own" || sim.call(other, "GET {a}y") == "$3 own");
        assert_eq!(sim.call(other, "GET {a}y"), "$5 other", "{commands}");
    }
    assert!(sim.call(cluster, "COPY {a}x {a}y DB DB 0 0").starts_with("-ERR value is not an integer"));
    assert_eq!(sim.call(cluster, "MULTI;FLUSHALL;EXEC"), "*1 +OK");
    assert_eq!([cluster, other].map(|conn| sim.call(conn, "DBSIZE")), [":0", ":1"]);
}

#[test]
fn the_cluster_port_describes_one_database_with_the_number_0() {
    let (mut sim, cluster, other) = start_unspread();
    assert_eq!(sim.call(cluster, "CONFIG GET databases"), "*2 $9 databases $1 1");
    assert_eq!(sim.call(other, "SELECT 8;CONFIG GET databases"), "*2 $9 databases $2 16");
    assert!(sim.call(cluster, "CLIENT INFO").contains(" db=0 "));
    assert!(sim.call(other, "CLIENT INFO").contains(" db=8 "));
}

#[test]
fn a_monitor_on_the_cluster_port_sees_only_its_database_and_as_number_0() {
    let (mut sim, cluster, other) = start_unspread();
    let monitors = [Mode::Cluster, Mode::Standalone].map(|mode| {
        let conn = sim.connect(0, mode);
        assert_eq!(sim.call(conn, "MONITOR"), "+OK");
        conn
    });
    sim.call(cluster, "GET a");
    sim.call(other, "SELECT 1;GET b;SELECT 8;GET c");
    let databases_of_reads = monitors.map(|monitor| {
        let output = sim.output(monitor);
        String::from_iter(output.split('[').filter(|line| line.contains("GET")).map(|line| &line[..1]))
    });
    assert_eq!(databases_of_reads, ["00", "818"]);
}

#[test]
#[cfg(feature = "lua")]
fn a_script_on_the_cluster_port_reaches_no_other_database() {
    let (mut sim, cluster, other) = start_unspread();
    for (call, error) in [
        ("'select', 1", "SELECT is not allowed in cluster mode"),
        ("'swapdb', 0, 1", "SWAPDB is not allowed in cluster mode"),
        ("'move', KEYS[1], 0", "MOVE is not allowed in cluster mode"),
        ("'copy', KEYS[1], KEYS[1], 'db', 1", "DB index is out of range"),
    ] {
        let reply = sim.call(cluster, &format!("EVAL \"return redis.call({call})\" 1 {{a}}x"));
        assert!(reply.contains(error), "{call}: {reply}");
    }
    assert_eq!([cluster, other].map(|conn| sim.call(conn, "DBSIZE")), [":1", ":1"]);
}

#[test]
fn writes_to_both_kinds_of_database_share_an_entry_of_group_0() {
    let (mut sim, ..) = start();
    let conns = [1, 8, 1, 8].map(|db| {
        let conn = sim.connect(0, Mode::Standalone);
        sim.call(conn, &format!("SELECT {db}"));
        conn
    });
    let before = sim.write_count();
    for (conn, key) in conns.into_iter().zip(["a", "b", "c", "{b}2"]) {
        sim.send(conn, &format!("INCR {key}"));
    }
    assert_eq!(conns.map(|conn| sim.reply(conn)), [":2", ":9", ":2", ":1"]);
    assert!(sim.write_count() - before < conns.len());
}

#[test]
fn writes_of_independent_keys_are_a_transaction_outside_multi() {
    let (mut sim, conn, _) = start();
    for command in ["MSET a 1 b 2", "DEL a b", "UNLINK a b"] {
        // The simulated application replies with the name of the command.
        assert!(command.starts_with(&sim.call(conn, command)[1..]), "{command}");
        assert_eq!(sim.commits.pop().unwrap().commands[0].0, 8);
    }
    assert_eq!(sim.call(conn, "DEL a {a}2"), ":1");
    assert!(sim.commits.is_empty());
}

#[test]
fn reads_of_independent_keys_need_no_lock_and_no_entry_outside_multi() {
    let (mut sim, conn, _) = start();
    sim.call(conn, "SET a \"1\\r\\n$2\";SET {a}empty \"\";SET b 22;SET c 333;RPUSH {c}list x");
    let entries = sim.write_count();
    let read = "MGET c a {b}none {a}empty b {c}list a";
    assert_eq!(sim.call(conn, read), "*7 $3 333 $5 1 $2 $-1 $0  $2 22 $-1 $5 1 $2");
    assert_eq!(sim.call(conn, &format!("HELLO 3;{read}")), "*7 $3 333 $5 1 $2 _ $0  $2 22 _ $5 1 $2");
    assert_eq!(sim.call(conn, "EXISTS a b {b}none a {c}list"), ":4");
    assert_eq!(sim.call(conn, "TOUCH a b {b}none"), ":2");
    assert_eq!((sim.commits.len(), sim.write_count()), (0, entries));

    assert_eq!(sim.call(conn, "MULTI;MGET a b;EXEC"), "*1 +MGET");
    assert_eq!(sim.commits.len(), 1);
}

#[test]
fn a_read_of_several_groups_has_every_value_at_any_moment_of_a_move() {
    let (mut sim, conn, _) = start();
    sim.call(conn, "SET a 1;SET b 2;SET c 3");
    for (slots, group) in [(10922..=16383, 0), (0..=5460, 2), (5461..=10921, 2), (0..=16383, 1), (0..=5460, 0)] {
        sim.assign(slots, group);
        while !sim.is_settled() {
            assert_eq!(sim.call(conn, "MGET c a b"), "*3 $1 3 $1 1 $1 2");
        }
    }
}

#[test]
fn a_transaction_with_both_kinds_of_database_has_the_group_of_each_watch() {
    let (mut sim, conn, _) = start();
    assert_eq!(sim.call(conn, "WATCH a;SELECT 1;WATCH a;MULTI;DEL a;EXEC"), "*1 +DEL");
    let request = sim.commits.pop().unwrap();
    assert!(request.watches.iter().map(|watch| (watch.db, watch.group)).eq([(8, 2), (1, 0)]));
    assert_eq!(sim.call(conn, "SELECT 8;MULTI;INCR a;SPUBLISH a x;EXEC"), "*2 :9 :0");
}

#[test]
#[cfg(feature = "lua")]
fn a_script_uses_any_key_of_another_database_but_never_sees_a_part_of_one() {
    let (mut sim, sharded, other) = start();
    let eval = |body: &str| format!("EVAL \"{body}\" 1 a");
    let undeclared = eval("redis.call('select', 2) redis.call('set', 'c', 1) return redis.call('dbsize')");
    assert_eq!(sim.call(other, &undeclared), ":1");
    assert_eq!(sim.call(other, "EVAL \"return redis.call('mget', 'a', 'c')\" 0"), "*2 $1 1 $1 1");
    for (conn, body) in [
        (other, "redis.call('select', 8) return redis.call('get', 'a')"),
        (other, "return redis.call('move', 'a', 8)"),
        (other, "return redis.call('flushall')"),
        (sharded, "redis.call('select', 1) return redis.call('get', 'a')"),
        (sharded, "redis.call('select', 1) return redis.call('dbsize')"),
        (sharded, "return redis.call('swapdb', 1, 2)"),
    ] {
        assert!(sim.call(conn, &eval(body)).starts_with("-CROSSSLOT"), "{body}");
    }
    sim.compare_replicas();
}
