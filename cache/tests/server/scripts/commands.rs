//! Scripts together with other commands, other users, and changes of leader.

use std::sync::{Arc, mpsc};

use triune_cache::Mode;
use triune_cache::internal::acl::{Grant, Rules};
use triune_cache::testing::acl::User;
use triune_cache::testing::server::{ChangeKind, CommandSink, DurableResult, Effect, Input, ServedBatch};
use triune_transport::Nanos;

use super::{Simulation, assert_has};
use crate::access::user;

const INCR: &str = "EVAL \"return redis.call('incr', 'k')\" 0";
const LIBRARY: &str =
    "#!lua name=lib\nredis.register_function('f', function(keys) return redis.call('incr', keys[1]) end)";
const WRITES_AND_LOOPS: &str = "redis.call('set', 'k', 'partial') redis.log(0, '') while true do end";
/// The leader and another member, each with a database.
const PLACES: [(usize, u8); 2] = [(0, 0), (1, 9)];

#[test]
fn a_commit_with_an_unknown_outcome_disconnects_the_subscribers_of_its_messages() {
    let mut sim = Simulation::new();
    let conn = sim.connect(1, 9);
    let subscriber = sim.connect(2, 0);
    sim.check(subscriber, "SUBSCRIBE c", "*3 $9 subscribe $1 c :1");
    sim.send(conn, &["EVAL", "redis.call('PUBLISH', 'c', 'x') return redis.call('INCR', 'n')", "0"]);
    sim.carry_out(0, &mut |_| ());
    let Some((0, Effect::Durable(call, _, commit))) = sim.cluster.effects.pop() else { panic!("no commit") };
    sim.log.serve(commit, sim.cluster.now);
    sim.cluster.step(0, Input::Durable(call, DurableResult::Unknown));
    assert_eq!(sim.output(conn), ":1");
    assert_eq!(sim.output(subscriber), "CLOSED");
}

#[test]
fn a_script_in_a_transaction_runs_in_order_and_obeys_watch() {
    for (member, db) in PLACES {
        let mut sim = Simulation::new();
        let conn = sim.connect(member, db);
        sim.check(
            conn,
            &format!("WATCH k;MULTI;INCR k;{INCR};GET k;EXEC"),
            "+OK +OK +QUEUED +QUEUED +QUEUED *3 :1 :2 $1 2",
        );
        sim.check(conn, &format!("WATCH k;{INCR};MULTI;{INCR};EXEC;GET k"), "+OK :3 +OK +QUEUED *-1 $1 3");
    }
}

#[test]
fn a_script_that_loses_against_another_write_publishes_and_writes_once() {
    let mut sim = Simulation::new();
    let conn = sim.connect(1, 9);
    let subscriber = sim.connect(2, 0);
    sim.check(subscriber, "SUBSCRIBE c", "*3 $9 subscribe $1 c :1");
    sim.check(conn, "SET k 1", "+OK");
    sim.send(conn, &["EVAL", "return redis.call('publish', 'c', redis.call('incr', 'k'))", "0"]);
    sim.carry_out(0, &mut |_| ());
    sim.log.write("SET k 5", sim.cluster.now);
    sim.check(conn, "GET k", ":1 $1 6");
    assert_eq!(sim.output(subscriber), "*3 $7 message $1 c $1 6");
}

#[test]
fn jobs_that_arrive_during_a_round_share_its_commit() {
    let mut sim = Simulation::new();
    let conns = [0, 1, 2].map(|member| sim.connect(member, 9));
    sim.check(conns[0], "SET k 0", "+OK");
    let entries = sim.log.entries.len();
    conns.into_iter().for_each(|conn| sim.cluster.check(conn, INCR, ""));
    assert_eq!(conns.map(|conn| sim.output(conn)), [":1", ":2", ":3"]);
    assert_eq!(sim.log.entries.len(), entries + 1);
}

#[test]
fn a_script_that_is_always_recalled_ends_with_an_error_and_spares_the_others_in_its_round() {
    let mut sim = Simulation::new();
    let [before, conn, after] = [0; 3].map(|member| sim.connect(member, 9));
    sim.check(conn, "SET k 0", "+OK");
    sim.cluster.check(before, INCR, "");
    sim.send(conn, &["EVAL", "redis.call('incr', 'k') redis.log(0, '') redis.call('incr', 'k')", "0"]);
    sim.cluster.check(after, INCR, "");
    while !sim.cluster.effects.is_empty() {
        sim.carry_out(0, &mut |log| log.replica.reclaim());
    }
    assert_has(sim.output(conn), "-TRYAGAIN");
    assert_eq!([before, after].map(|conn| sim.output(conn)), [":1", ":2"]);
}

#[test]
fn a_long_command_waits_for_the_second_attempt_which_no_flush_interrupts() {
    for (len, attempts) in [(100, 1), (3_600, 2)] {
        let mut sim = Simulation::new();
        let conn = sim.connect(0, 9);
        sim.check(conn, &format!("SETRANGE text {} x", len - 1), &format!(":{len}"));
        let script = "redis.call('incr', 'k') redis.log(0, '') return redis.call('lcs', 'text', 'text', 'len')";
        sim.send(conn, &["EVAL", script, "0"]);
        let mut logged = 0;
        sim.carry_out(0, &mut |_| logged += 1);
        assert_eq!((sim.output(conn), logged), (format!(":{len}"), attempts));
        sim.check(conn, "GET k", "$1 1");
    }
}

#[test]
fn a_script_does_not_revive_a_key_that_another_client_has_seen_expire() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 9);
    sim.eval(conn, "for i = 1, 100 do redis.call('set', i, 'x', 'px', 5) end redis.call('set', 'lock', 1, 'px', 10)");
    sim.send(conn, &["EVAL", "return redis.call('pexpire', 'lock', 1000)", "0"]);
    sim.carry_out(0, &mut |_| ());
    // The entry removes only the keys that expired first, so the lock keeps its version.
    sim.log.write("GET lock", sim.cluster.now.after(Nanos::from_millis(20)));
    assert_eq!(sim.output(conn), ":0");
}

#[test]
fn a_script_that_always_loses_ends_with_an_error_and_no_effect() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 9);
    let now = sim.cluster.now;
    sim.send(conn, &["EVAL", "redis.call('mset', 'k', 0, 'other', 0) redis.log(0, '')", "0"]);
    (0..20).for_each(|_| sim.carry_out(0, &mut |log| log.write("INCR k", now)));
    assert_has(sim.output(conn), "-TRYAGAIN");
    sim.check(conn, "EXISTS other", ":0");
}

#[test]
fn a_script_runs_once_whether_the_old_leader_commits_early_or_late() {
    for is_late in [false, true] {
        let mut sim = Simulation::new();
        let conn = sim.connect(2, 9);
        sim.check(conn, INCR, ":1");
        sim.cluster.check(conn, INCR, "");
        sim.carry_out(0, &mut |_| ());
        sim.cluster.elect(1);
        let late = is_late.then(|| sim.cluster.effects.remove(0));
        assert_eq!(sim.output(conn), ":2");
        sim.cluster.effects.extend(late);
        sim.check(conn, "GET k", "$1 2");
    }
}

#[test]
fn scripts_and_functions_outlast_their_leader_and_flushall() {
    let mut sim = Simulation::new();
    let conn = sim.connect(2, 0);
    let other = sim.connect(1, 9);
    let one = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let two = "7f923f79fe76194c868d7e1d0820de36700eb649";
    assert_eq!(sim.call(conn, &["FUNCTION", "LOAD", LIBRARY]), "$3 lib");
    sim.check(conn, "EVAL 'return 1' 0;SCRIPT LOAD 'return 2';FLUSHALL", &format!(":1 $40 {two} +OK"));
    sim.cluster.elect(1);
    sim.check(conn, &format!("MULTI;EVALSHA {one} 0;FCALL f 1 k;EXEC"), "+OK +QUEUED +QUEUED *2 :1 :1");
    sim.check(other, &format!("EVALSHA {two} 0;FCALL f 1 k;SCRIPT FLUSH;FUNCTION DELETE lib"), ":2 :1 +OK +OK");
    sim.check(conn, &format!("SCRIPT EXISTS {one} {two};FCALL f 0"), "*2 :0 :0 -ERR Function not found");
}

#[test]
fn a_busy_script_is_killed_from_any_member_and_leaves_no_trace() {
    let mut sim = Simulation::new();
    let at_leader = sim.connect(0, 0);
    let conn = sim.connect(1, 9);
    let other = sim.connect(2, 9);
    sim.cluster.check(conn, &format!("{INCR};EVAL \"{WRITES_AND_LOOPS}\" 0;{INCR}"), "");
    sim.while_running(|cluster| {
        cluster.check(other, "PING", "+PONG");
        cluster.advance(5100);
        for (conn, command) in [(other, "PING"), (at_leader, "GET k")] {
            cluster.send(conn, command);
            assert_has(cluster.output(conn), "-BUSY Redis is busy running a script");
        }
        cluster.check(other, "SCRIPT KILL", "+OK");
    });
    assert_eq!(sim.output(conn), ":1 -ERR Script killed by user with SCRIPT KILL... :2");
    sim.send(conn, &["EVAL", WRITES_AND_LOOPS, "0"]);
    sim.while_running(|cluster| cluster.advance(31_000));
    assert_has(sim.output(conn), "may run for 30 s");
    sim.check(other, "GET k", "$1 2");
}

#[test]
fn a_script_has_the_permissions_of_its_caller() {
    let mut granted = Rules::default();
    granted.grant(Grant { pattern: b"own:*", channels: false, read: true, write: true });
    granted.grant_scripts();
    let users = [
        user("root", ""),
        user("rules", "~own:* +@all -keys -function"),
        User { rules: Arc::new(granted), ..user("role", "") },
    ];
    for ((member, db), name) in PLACES.into_iter().flat_map(|place| [(place, "rules"), (place, "role")]) {
        let mut sim = Simulation::new();
        sim.cluster.set_users(true, &users);
        let conn = sim.cluster.log_in(member, name);
        let root = sim.cluster.log_in(member, "root");
        sim.check(conn, &format!("SELECT {db}"), "+OK");
        assert_eq!(sim.eval(conn, "return redis.call('incr', 'own:1')"), ":1");
        assert_has(sim.eval(conn, "redis.call('keys', '*')"), "can't run this command");
        assert_has(sim.eval(conn, "redis.call('publish', 'c', 'x')"), "can't publish to the channel");
        assert_has(sim.eval(conn, "redis.call('get', 'secret')"), "can't access at least one of the keys");
        assert_has(sim.call(root, &["ACL", "LOG", "1"]), "context $3 lua $6 object $6 secret");
        assert_has(sim.call(conn, &["FUNCTION", "LOAD", LIBRARY]), "-NOPERM");
    }
}

/// Sends the name of each command that is reported as denied.
#[derive(Debug)]
struct DenialSink(mpsc::Sender<&'static str>);

impl CommandSink for DenialSink {
    fn served(&mut self, batch: &ServedBatch<'_>) {
        if batch.is_denied {
            self.0.send(batch.command).unwrap();
        }
    }

    fn sampled(&mut self, _: u8, _: &[u8], _: u64) {}

    fn changed(&mut self, _: &ServedBatch<'_>, _: ChangeKind, _: &str) {}
}

#[test]
fn the_denial_of_a_retried_script_is_audited_once() {
    let mut sim = Simulation::new();
    let (sender, denials) = mpsc::channel();
    sim.cluster.nodes[2].server.set_command_sink(Box::new(DenialSink(sender)));
    sim.cluster.set_users(true, &[user("a", "~k +@all")]);
    let conn = sim.cluster.log_in(2, "a");
    sim.check(conn, "SELECT 9", "+OK");
    sim.check(conn, INCR, ":1");

    // The old leader commits the write, so the new leader answers the retry from the receipt.
    sim.send(conn, &["EVAL", "redis.call('incr', 'k') redis.call('get', 'secret')", "0"]);
    sim.carry_out(0, &mut |_| ());
    sim.cluster.elect(1);
    assert_has(sim.output(conn), "can't access at least one of the keys");
    sim.check(conn, "GET k", "$1 2");
    assert_eq!(Vec::from_iter(denials.try_iter()), ["eval"]);
}

#[test]
fn an_error_that_a_script_catches_is_counted_under_its_code() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 0);
    sim.eval(conn, "redis.call('set', 'k', 1) redis.pcall('lpop', 'k')");
    assert_has(sim.call(conn, &["INFO", "errorstats"]), "errorstat_WRONGTYPE:count=1");
}

#[test]
fn the_flags_for_clusters_apply_on_the_cluster_port() {
    let mut sim = Simulation::new();
    let conn = sim.cluster.connect_as(0, Mode::Cluster);
    let mut with =
        |flags| sim.eval(conn, &format!("#!lua flags={flags}\nredis.call('get', 'a') return redis.call('get', 'b')"));
    assert_has(with(""), "do not hash to the same slot");
    assert_has(with("no-cluster"), "'no-cluster' flag is set");
    assert_eq!(with("allow-cross-slot-keys"), "$-1");
}

#[test]
fn a_long_array_reaches_a_script_in_its_order() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 9);
    let script = "local sent, seen = {}, {} for i = 1, 1500 do sent[i] = ('x'):rep(i % 70) .. i end
        redis.call('rpush', 'list', unpack(sent))
        for _, element in pairs(redis.call('lrange', 'list', 0, -1)) do table.insert(seen, element) end
        return table.concat(seen, ' ') == table.concat(sent, ' ')";
    assert_eq!(sim.eval(conn, script), ":1");

    let with_nulls = "redis.call('set', 'x1', 'v')
        local values = redis.call('mget', unpack(redis.call('lrange', 'list', 0, -1)))
        return {#values, values[1], values[2]}";
    assert_eq!(sim.eval(conn, with_nulls), "*3 :1500 $1 v $-1");
}

#[test]
fn what_a_script_writes_publishes_and_registers_is_bounded() {
    let mut sim = Simulation::new();
    let conn = sim.connect(0, 9);
    let repeat = |command| {
        format!("local s = 'x' for _ = 1, 20 do s = s .. s end for i = 1, 65 do redis.call('{command}', i, s) end")
    };
    assert_has(sim.eval(conn, &repeat("set")), "-LIMIT request is too large");
    assert_has(sim.eval(conn, &repeat("publish")), "may publish 32 MiB");
    let many = "#!lua name=many\nfor i = 0, 4096 do redis.register_function('f' .. i, function() end) end";
    assert_has(sim.call(conn, &["FUNCTION", "LOAD", many]), "4096 functions");
    sim.check(conn, "DBSIZE;FUNCTION LIST", ":0 *0");
}

/// Some lock libraries begin each script with `redis.pcall('SELECT', db)`.
#[test]
fn a_script_selects_any_database_for_itself() {
    let mut sim = Simulation::new();
    let conn = sim.connect(1, 0);
    assert_eq!(sim.eval(conn, "redis.pcall('select', 9) return redis.call('set', 'lock', 1, 'NX')"), "+OK");
    sim.check(conn, "EXISTS lock;SELECT 9;EXISTS lock", ":0 +OK :1");
    assert_eq!(sim.eval(conn, "redis.pcall('select', 99) return 1"), ":1");
}

#[test]
fn idle_time_counts_from_the_last_use() {
    for (member, db) in PLACES {
        let mut sim = Simulation::new();
        let conn = sim.connect(member, db);
        sim.check(conn, "SET k 1;HSET h f v;HPEXPIRE h 9000 FIELDS 1 f;HSET h g v", "+OK :1 *1 :1 :1");
        sim.cluster.advance(20_000);
        sim.check(conn, "EXISTS k;TYPE k;TTL k;OBJECT IDLETIME k;OBJECT IDLETIME none", ":1 +string :-1 :12 $-1");
        sim.check(conn, "EVAL \"return #redis.call('dump', 'k')\" 0;OBJECT IDLETIME k", ":13 :12");
        sim.check(conn, "CLIENT NO-TOUCH on;GET k;SET k 10;OBJECT IDLETIME k", "+OK $1 1 +OK :12");
        sim.check(conn, "EVAL \"return redis.call('get', 'k')\" 0;OBJECT IDLETIME k", "$2 10 :12");
        sim.check(conn, "TOUCH k;OBJECT IDLETIME k;OBJECT IDLETIME h", ":1 :0 :12");
        sim.check(conn, "CLIENT NO-TOUCH off;HGET h g;OBJECT IDLETIME h", "+OK $1 v :0");
    }
}

#[test]
fn a_client_gets_its_reply_before_the_message_that_it_has_published() {
    for (member, db) in PLACES {
        let mut sim = Simulation::new();
        let conn = sim.connect(member, db);
        let message = ">3 $7 message $1 c $1 m";
        sim.send(conn, &["HELLO", "3"]);
        sim.output(conn);
        sim.check(conn, "SUBSCRIBE c", ">3 $9 subscribe $1 c :1");
        sim.check(conn, "PUBLISH c m;PING", &format!(":1 {message} +PONG"));
        sim.check(conn, "MULTI;PUBLISH c m;PING;EXEC", &format!("+OK +QUEUED +QUEUED *2 :1 +PONG {message}"));
        sim.check(conn, "EVAL \"return redis.call('publish', 'c', 'm')\" 0", &format!(":1 {message}"));
    }
}
