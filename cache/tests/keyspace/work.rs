//! A replica takes little time for any entry: it rejects long writes, and leaves deletions and reads for later.

use triune_cache::Policy;
use triune_cache::internal::{Batch, Budget, End, Replies, Watch};
use triune_cache::testing::{BatchExecution, BatchOutcome, DeadRows, ReplyPolicy, Stamp};

use crate::durable::{Replica, STAMP, batch};
use crate::readable;

/// A fiftieth of the server's default.
const WORK_MAX: u64 = 10_000_000;
const REJECTED: &str = "--cache-work-max";

/// Runs `command` with `count` repetitions of `part`, in which `#` represents a number.
pub(crate) fn fill(replica: &mut Replica, command: &str, part: &str, count: usize) {
    for first in (0..count).step_by(500) {
        let parts: String = (first..count.min(first + 500)).map(|n| part.replace('#', &n.to_string())).collect();
        assert!(!replica.run(&format!("{command}{parts}")).starts_with('-'));
    }
}

/// Collections of 20,000 elements, and some of 500.
fn filled() -> Replica {
    let mut replica = Replica::default();
    for (suffix, count) in [("", 20_000), ("-small", 500)] {
        fill(&mut replica, &format!("RPUSH list{suffix}"), " w#", count);
        fill(&mut replica, &format!("SADD set{suffix}"), " w#", count);
        fill(&mut replica, &format!("ZADD zset{suffix}"), " # w#", count);
    }
    replica.run("SETRANGE text 1999 x");
    replica.state.set_work_max(WORK_MAX);
    replica
}

fn transaction(commands: &str) -> Batch {
    Batch { multi: true, ..batch(commands) }
}

/// Does what a member does in the background.
pub(crate) fn free(replica: &mut Replica) {
    let mut dead = DeadRows::default();
    replica.flush();
    replica.state.take_garbage().into_iter().for_each(|garbage| dead.append(garbage.free()));
    while !dead.is_empty() {
        replica.state.take_dead_rows(&mut dead).for_each(|key| drop(replica.rows.remove(&key)));
    }
}

/// Applies a batch with this budget for one turn, and serves a long read from the rows.
pub(crate) fn apply_within(replica: &mut Replica, batch: Batch, budget: u64) -> (Replies, bool) {
    let mut run = BatchExecution::new(batch, STAMP, ReplyPolicy::Collect).with_read_budget(Budget(budget));
    assert!(replica.state.resume(&mut run, &mut Budget(budget)), "the entry takes more than one turn");
    let read = match run.finish() {
        BatchOutcome::Executed(replies) => return (replies, false),
        BatchOutcome::LongRead(read) => read,
    };
    replica.flush();
    let scan = |keys: std::ops::Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool| {
        _ = replica.rows.range(keys.start.to_vec()..keys.end.to_vec()).all(|(key, value)| visit(key, value));
    };
    (replica.state.checkpoint().read(*read, 1, Box::new(scan)).unwrap(), true)
}

#[test]
fn a_long_transaction_is_rejected_before_it_changes_anything() {
    let mut replica = filled();
    let sort = "SORT list-small ALPHA STORE out;";
    let grown = format!("RPUSH new{};", " w".repeat(500));
    for commands in [
        sort.repeat(1_500),
        "SUNIONSTORE out set set-small".into(),
        "ZUNIONSTORE out 1 zset".into(),
        "ZRANGESTORE out zset 0 -1".into(),
        "COPY list out".into(),
        "LCS text text LEN".into(),
        "LREM list 0 missing;".repeat(100),
        "SMEMBERS set;".repeat(100),
        "SRANDMEMBER set-small -1000000".into(),
        "LPOS list w19999;".repeat(100),
        "SINTERCARD 2 set set LIMIT 15000;".repeat(5),
        // Each of these is cheap on the keys as they are now.
        grown.clone() + &"SORT new ALPHA STORE out;".repeat(100),
        grown + &"SORT new BY nosort GET # GET # STORE new;".repeat(20),
        "LPOP list;".to_owned() + &"LPOS list w0;".repeat(100),
        "SREM set w0;".to_owned() + &"SINTERCARD 2 set set LIMIT 1;".repeat(5),
        "RENAME list new; SORT new ALPHA STORE out".into(),
        "MOVE list 9; SELECT 9; SORT list ALPHA STORE out".into(),
        "SWAPDB 8 9; SELECT 9; SORT list ALPHA STORE out".into(),
        "SETRANGE new 9999 x; LCS new new LEN".into(),
        "SETBIT new 8000000 1;".to_owned() + &"BITOP NOT out new;".repeat(10),
    ] {
        let digest = replica.state.digest();
        let rejected = transaction(&format!("SET first 1; {commands}"));
        for reply_policy in [ReplyPolicy::Collect, ReplyPolicy::Discard] {
            assert_eq!(replica.state.apply(&rejected, STAMP, reply_policy).end, End::TooMuchWork, "{commands:.60}");
        }
        assert_eq!(replica.state.digest(), digest);
    }
}

#[test]
fn what_job_queues_do_is_not_rejected_however_long_the_queue() {
    let mut replica = filled();
    let job = "HSET job a 1 b 2; RPUSH list j; LMOVE list active LEFT RIGHT; ZADD zset 1 j; ZPOPMIN zset; SADD set j;\
        ZRANGEBYSCORE zset -inf +inf LIMIT 0 1; LREM active 1 j; EXPIRE job 9; ZREMRANGEBYSCORE zset 0 1; LLEN list;\
        XADD events MAXLEN ~ 100 * f v; SET lock 1 NX PX 99; DEL job; LTRIM list 0 99999; SCARD set;";
    let others = "SINTERSTORE out set set-small; ZINTERSTORE out 2 zset-small zset; RENAME list other; LREM other 0 x";
    let searches = "LPOS list w5; LPOS list w19990 RANK -1; SINTERCARD 2 set set LIMIT 1;".repeat(100) + "INCR n";
    for commands in [searches.as_str(), job.repeat(40).as_str(), others, "INCR n; SET k v;".repeat(1_500).as_str()] {
        assert_eq!(
            replica.state.apply(&transaction(commands), STAMP, ReplyPolicy::Collect).end,
            End::Complete,
            "{commands:.60}"
        );
    }
}

#[test]
fn a_short_write_is_not_rejected_for_data_that_it_does_not_touch() {
    let mut replica = Replica::default();
    fill(&mut replica, "MSET", " k# v", 500);
    fill(&mut replica, "", "XADD x * f v;", 8_000);
    replica.run("SADD set a b; XGROUP CREATE x g $");
    replica.state.set_work_max(400_000);
    assert!(replica.run("XREADGROUP GROUP missing c STREAMS x >").starts_with("-NOGROUP"));
    let many = format!("XREADGROUP GROUP g c STREAMS{}{}", " x".repeat(9), " >".repeat(9));
    let after_add = "XADD x * f v; XREADGROUP GROUP g c STREAMS x >";
    for commands in [many.as_str(), after_add, "XGROUP SETID x g 0", "SWAPDB 9 10", "SET k v; SRANDMEMBER set 1000000"]
    {
        assert_eq!(
            replica.state.apply(&transaction(commands), STAMP, ReplyPolicy::Collect).end,
            End::Complete,
            "{commands}"
        );
    }
    for command in ["XREADGROUP GROUP g c STREAMS x >", "SWAPDB 9 8"] {
        assert!(replica.run(command).contains(REJECTED), "{command}");
    }
}

#[test]
fn a_walk_over_the_keys_does_not_pay_for_their_values() {
    let mut replica = Replica::default();
    fill(&mut replica, "", "SETRANGE k# 20000 x;", 500);
    let long_prefix = format!("KEYS {}*", "users::".repeat(50));
    for command in ["KEYS users::*", &long_prefix, "SCAN 0 COUNT 100000", "CLUSTER COUNTKEYSINSLOT 1"] {
        assert!(replica.state.read(&batch(command), 0, &mut Budget(200_000)).is_some(), "{command}");
    }
}

#[test]
fn a_walk_over_the_keys_pays_for_their_names() {
    let mut replica = Replica::default();
    fill(&mut replica, "", &format!("SET {}# v;", "k".repeat(1_000)), 500);
    assert!(replica.state.read(&batch("KEYS *x"), 0, &mut Budget(200_000)).is_none());
}

#[test]
fn a_transaction_that_walks_over_the_keys_is_not_rejected_for_their_values() {
    let mut replica = Replica::default();
    replica.run("SETRANGE large 2000000 x");
    replica.state.set_work_max(1_000_000);
    assert_eq!(replica.state.apply(&transaction("KEYS *; INCR n"), STAMP, ReplyPolicy::Collect).end, End::Complete);
}

#[test]
fn a_pipeline_ends_early_and_only_a_command_that_is_too_long_by_itself_is_rejected() {
    let mut replica = filled();
    let mut other = filled();
    for (commands, count, first) in [
        ("SORT list-small ALPHA STORE out;".repeat(1_500), 1, ":500"),
        ("INCR n; SORT list ALPHA STORE out; INCR n".into(), 1, ":1"),
        ("SORT list ALPHA STORE out; INCR n".into(), 1, "-LIMIT"),
        ("INCR n; SMEMBERS set; INCR n".into(), 1, ":2"),
        ("SMEMBERS set; INCR n".into(), 1, "*20000"),
        ("ZREMRANGEBYRANK zset 0 9999".into(), 1, ":10000"),
    ] {
        let replies = replica.state.apply(&batch(&commands), STAMP, ReplyPolicy::Collect);
        other.state.apply(&batch(&commands), STAMP, ReplyPolicy::Discard);
        assert!(replies.ends.len() == count && readable(&replies.bytes).starts_with(first), "{commands:.60}");
        assert_eq!(replica.state.digest(), other.state.digest());
    }
}

#[test]
fn one_large_element_cannot_be_copied_without_bound() {
    let mut replica = filled();
    replica.run("SETRANGE large 999999 x; RPUSH one large; RPUSH many large large large large");
    assert!(replica.run("SORT many BY * ALPHA STORE out").contains(REJECTED));
    assert_eq!(replica.run("EXISTS out; SORT one BY nosort GET * STORE out"), ":0 :1");
    replica.run("LMOVE out list LEFT LEFT");
    let rotations = transaction(&"LMOVE list list LEFT LEFT;".repeat(100));
    assert!(replica.state.apply(&rotations, STAMP, ReplyPolicy::Collect).bytes.len() < 10_000_000);
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn a_deletion_takes_one_short_turn_and_its_rows_go_later() {
    for (command, key, left) in [
        ("DEL list", "LLEN list", ":0"),
        ("SET set x", "GET set", "$1 x"),
        ("PEXPIRE zset 0", "ZCARD zset", ":0"),
        ("RENAME text list", "STRLEN list", ":2000"),
        ("LTRIM list 5 7", "LRANGE list 0 -1", "*3 $2 w5 $2 w6 $2 w7"),
        ("ZREMRANGEBYSCORE zset 1 19998", "ZRANGE zset 0 -1", "*2 $2 w0 $6 w19999"),
        ("FLUSHALL; SET k1 new", "DBSIZE; GET k1; GET k2", ":1 $3 new $-1"),
    ] {
        let mut replica = filled();
        fill(&mut replica, "MSET", " k# v", 5_000);
        replica.run("PEXPIRE k2 99999");
        replica.flush();
        let before = replica.rows.len();
        assert_eq!(apply_within(&mut replica, transaction(command), 2_000_000).0.end, End::Complete);
        assert!(replica.flush() < 5_000, "{command}");
        let summary = |replica: &Replica| (replica.state.digest(), replica.state.keyspace().next_expiry());
        let expected = summary(&replica);
        // A crash comes before the rows are deleted.
        replica.restart();
        assert_eq!((replica.run(key).as_str(), summary(&replica)), (left, expected));
        free(&mut replica);
        assert!(replica.rows.len() < before - 19_000, "{command}");
        replica.restart();
        assert_eq!(replica.run(key), left);
    }
}

#[test]
fn a_large_value_expires_in_one_short_turn() {
    let mut replica = filled();
    replica.run("PEXPIRE zset 1");
    assert!(replica.state.expiry_cost(2_000, 10) < 1_000_000);
    replica.flush();
    replica.state.expire(Stamp { now_ms: 2_000, ..STAMP }, 10);
    assert!(replica.flush() < 10);
    free(&mut replica);
    assert!(replica.rows.len() < 42_000);
}

#[test]
fn trimming_most_of_a_stream_keeps_its_groups() {
    let mut replica = Replica::default();
    let mut old = Replica::default();
    let entries = "XADD x * f v;".repeat(3_000);
    let commands = format!("{entries} XGROUP CREATE x g 0; XREADGROUP GROUP g c COUNT 2 STREAMS x >");
    replica.run(&format!("{commands}; XTRIM x MAXLEN 3"));
    old.run(&commands);
    // Small steps remove the entries individually.
    (0..6).rev().for_each(|step| drop(old.run(&format!("XTRIM x MAXLEN {}", 500 * step + 3))));
    replica.restart();
    let read = batch("XINFO STREAM x FULL; MEMORY USAGE x");
    assert_eq!(
        replica.state.apply(&read, STAMP, ReplyPolicy::Collect),
        old.state.apply(&read, STAMP, ReplyPolicy::Collect)
    );
}

#[test]
fn a_long_read_runs_on_the_rows_and_gets_the_same_replies() {
    let mut replica = filled();
    replica.state.set_work_max(u64::MAX);
    fill(&mut replica, "SELECT 9; MSET", " dead# v", 10_000);
    replica.flush();
    replica.run("SELECT 9; FLUSHDB");
    replica.state.set_work_max(WORK_MAX);
    fill(&mut replica, "MSET", " k# v", 5_000);
    let watch = |key: &'static str, version| Watch { db: 8, key: key.into(), version };
    let version = replica.state.keyspace().version(8, b"list", 0);
    for read in [
        batch("KEYS *"),
        batch("LCS text text"),
        batch("SORT_RO set BY k* GET # GET k1* ALPHA"),
        transaction("SELECT 9; DBSIZE; KEYS *; SELECT 8; SCAN 0 TYPE zset COUNT 9999; ZRANGE zset 0 -1; GET k7"),
        Batch { watches: vec![watch("list", version)], ..transaction("SUNION set set-small") },
    ] {
        let expected = replica.state.apply(&read, STAMP, ReplyPolicy::Collect);
        assert!(expected.bytes.len() > 1_000);
        assert!(apply_within(&mut replica, read.clone(), 200_000) == (expected, true), "{read:?}");
    }
    let (replies, is_long) = apply_within(&mut replica, batch("SMEMBERS set; DEL set"), 200_000);
    assert_eq!((replies.ends.len(), is_long, replica.run("EXISTS set").as_str()), (1, true, ":1"));
}

#[test]
fn the_leader_picks_victims_and_every_replica_deletes_them() {
    const BYTES_MAX: u64 = 20_000;
    for (name, kept, gone) in [
        ("allkeys-lru", "EXISTS hot k999", "EXISTS cold k0"),
        ("volatile-lru", "EXISTS cold hot", "EXISTS k0 k1"),
        ("volatile-ttl", "EXISTS cold k0", "EXISTS k500 k900"),
    ] {
        let policy: Policy = name.parse().unwrap();
        let mut replicas = [Replica::default(), Replica::default()];
        let writes = (0..1_000).map(|n| format!("SET k{n} v EX {}", 2_000 - n));
        for command in ["MSET cold v hot v".to_owned()].into_iter().chain(writes) {
            let write = Batch { bytes_max: BYTES_MAX, ..batch(&command) };
            replicas.iter_mut().for_each(|replica| {
                assert_eq!(replica.state.apply(&write, STAMP, ReplyPolicy::Collect).bytes, b"+OK\r\n")
            });
            replicas[0].state.read(&batch("GET hot"), 0, &mut Budget(10_000));
            while replicas[0].state.needs_eviction(policy, BYTES_MAX) {
                let eviction = replicas[0].state.plan_eviction(policy, BYTES_MAX);
                replicas.iter_mut().for_each(|replica| replica.state.evict(&eviction, STAMP));
            }
        }
        replicas[1].restart();
        assert_eq!((replicas[0].state.digest(), policy), (replicas[1].state.digest(), replicas[1].state.policy()));
        assert_eq!(replicas[1].run(&format!("{kept}; {gone}")), ":2 :0", "{name}");
        assert!(replicas[1].state.keyspace().stats().used_bytes <= BYTES_MAX);
    }
}

#[test]
fn a_write_gets_oom_if_the_policy_finds_nothing_to_evict() {
    for name in ["noeviction", "volatile-lru"] {
        let mut replica = Replica::default();
        let policy = name.parse().unwrap();
        replica.run("SETRANGE job 999 x");
        let eviction = replica.state.plan_eviction(policy, 100);
        replica.state.evict(&eviction, STAMP);
        assert!(!replica.state.needs_eviction(policy, 100));
        assert!(
            replica
                .state
                .apply(&Batch { bytes_max: 100, ..batch("SET k v") }, STAMP, ReplyPolicy::Collect)
                .bytes
                .starts_with(b"-OOM")
        );
    }
}
