//! Replicas agree, and rows follow the size of a change.

use std::collections::BTreeMap;

use triune_cache::internal::{Batch, Budget, End, ReadSet, Receipt, Watch};
use triune_cache::testing::{BatchExecution, Durable, Loader, ReplyPolicy, Stamp};
use triune_sim::Rng;

use crate::grammar::Grammar;
use crate::{readable, request, seeds};

#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) state: Durable,
    pub(crate) rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Replica {
    pub(crate) fn run(&mut self, commands: &str) -> String {
        readable(&self.state.apply(&batch(commands), STAMP, ReplyPolicy::Collect).bytes)
    }

    /// Returns the number of changed rows.
    pub(crate) fn flush(&mut self) -> usize {
        let mut count = 0;
        self.state.take_rows(|key, value| {
            self.rows.remove(&*key);
            self.rows.extend(value.map(|value| (key.into(), value.into())));
            count += 1;
        });
        count
    }

    /// Afterwards, rows are encoded only when they are taken.
    pub(crate) fn fill_journal(&mut self) {
        let commands = request(&[b"RPUSH".to_vec(), b"filler".to_vec(), vec![0; 48 << 20]]).into();
        self.state.apply(&Batch { commands, ..batch("") }, STAMP, ReplyPolicy::Discard);
        assert!(self.state.has_many_rows());
        self.state.apply(&batch("LTRIM filler 1 0"), STAMP, ReplyPolicy::Discard);
    }

    pub(crate) fn restart(&mut self) {
        self.flush();
        let mut loader = Loader::default();
        self.rows.iter().for_each(|(key, value)| loader.add(key, value).unwrap());
        self.state = loader.finish().unwrap();
    }
}

pub(crate) const STAMP: Stamp = Stamp { now_ms: 1_000, seed: 7 };

pub(crate) fn batch(commands: &str) -> Batch {
    Batch {
        db: 8,
        commands: format!("{commands}\n").replace(';', "\n").into(),
        revision: Batch::REVISION,
        ..Batch::default()
    }
}

#[test]
fn a_replica_that_pauses_restarts_and_serves_reads_equals_one_that_only_applies() {
    for seed in seeds(3) {
        let mut grammar = Grammar::new(seed);
        let mut rng = Rng::new(seed);
        let mut stamp = STAMP;
        let mut steady = Replica::default();
        let mut busy = Replica::default();
        if seed % 3 == 0 {
            [&mut steady, &mut busy].into_iter().for_each(Replica::fill_journal);
        }
        let mut draw =
            |count| Batch { commands: (0..count).flat_map(|_| request(&grammar.command())).collect(), ..batch("") };
        for step in 0..600 {
            stamp = Stamp { now_ms: stamp.now_ms + (1 << rng.below(33)), seed: rng.next_u64() };
            // A receipt makes the replies a part of the rows, even on a replica that has no client.
            let receipt = Receipt { key: "receipt".into(), serial: step + 1, sent_ms: stamp.now_ms };
            let receipt = (step % 2 == 0).then(|| Box::new(receipt));
            let batch = Batch { multi: rng.coin(), bytes_max: rng.below(4) * 30_000, receipt, ..draw(4) };
            let expected = steady.state.apply(&batch, stamp, ReplyPolicy::Collect);
            let wanted = rng.coin();
            let mut run = BatchExecution::new(batch.clone(), stamp, ReplyPolicy::collect_if(wanted));
            while !busy.state.resume(&mut run, &mut Budget(u64::MAX >> rng.below(64) >> rng.below(64))) {}
            assert!(run.into_replies() == expected || !wanted, "seed {seed}, {batch:?}");
            busy.state.read(&draw(1), stamp.now_ms + (1 << rng.below(50)), &mut Budget(10_000));
            match rng.below(12) {
                0 => busy.restart(),
                1 | 2 => drop(busy.flush()),
                _ => {}
            }
            let summary = |state: &Durable| (state.digest(), state.keyspace().stats().used_bytes);
            assert_eq!(summary(&busy.state), summary(&steady.state), "seed {seed}, step {step}");
            if step % 16 == 0 {
                busy.state.keyspace().check_invariants();
            }
        }
        steady.flush();
        busy.flush();
        assert!(steady.rows == busy.rows, "seed {seed}: the rows differ");
    }
}

#[test]
fn a_key_that_changes_often_has_one_row_in_a_flush() {
    let rows = |rounds: usize| {
        let mut replica = Replica::default();
        let commands = "SET a long-value;DEL a;SET a x;APPEND b y;INCR n;";
        replica.run(&format!("{}SET a last", commands.repeat(rounds)));
        let count = replica.flush();
        replica.restart();
        assert_eq!(replica.run("GET a"), "$4 last");
        count
    };
    assert_eq!(rows(1), rows(20));
}

#[test]
fn a_flush_is_not_deferred_while_it_has_long_strings_to_copy() {
    let mut replica = Replica::default();
    for commands in ["SETRANGE a 5000000 x", "COPY a b", "SETBIT b 0 1"] {
        replica.run(commands);
        assert!(!replica.state.can_defer_rows(), "{commands}");
        replica.flush();
    }
    replica.run(&format!("SET c 1;{}EXPIRE a 100", "SETBIT b 1 1;SETBIT b 1 0;".repeat(600)));
    assert!(replica.state.can_defer_rows());
}

#[test]
fn a_read_that_blocks_ends_the_batch_on_every_replica() {
    for reply_policy in [ReplyPolicy::Collect, ReplyPolicy::Discard] {
        let mut replica = Replica::default();
        replica.state.apply(&batch("XREAD BLOCK 0 STREAMS x $;SET k v"), STAMP, reply_policy);
        assert_eq!(replica.run("EXISTS k"), ":0");
    }
}

#[test]
fn a_small_change_to_a_large_collection_writes_few_rows() {
    let mut replica = Replica::default();
    (0..500).for_each(|n| drop(replica.run(&format!("RPUSH l {n}; HSET h {n} v; SADD s {n}; ZADD z {n} {n}"))));
    assert!(replica.flush() > 2_000);
    let changes = "LPOP l;LINSERT l AFTER 250 x;LREM l 0 200;HSET h 7 w;SPOP s;ZINCRBY z 99 7;EXPIRE h 9;RENAME z y";
    for command in changes.split(';') {
        replica.run(command);
        assert!((2..=4).contains(&replica.flush()), "{command}");
    }
    replica.run("FLUSHALL");
    replica.flush();
    assert_eq!(replica.rows.len(), 6, "the header and five tombstones remain");
}

#[test]
fn emptying_a_large_database_changes_all_versions_without_a_row_for_each_bucket() {
    let mut replica = Replica::default();
    for round in 0..50 {
        let pairs = String::from_iter((0..100).map(|n| format!(" k{round}-{n} v")));
        assert_eq!(replica.run(&format!("MSET{pairs}")), "+OK");
    }
    replica.flush();
    let version = |replica: &Replica| replica.state.keyspace().version(8, b"missing", STAMP.now_ms);
    let before = version(&replica);
    replica.run("FLUSHDB");
    let after = version(&replica);
    replica.restart();
    assert_ne!(after, before);
    assert_eq!(version(&replica), after);
    assert!(replica.rows.keys().all(|key| key[0] != 1), "no bucket has a row");
}

#[test]
fn repeated_inserts_at_one_place_keep_their_order_and_relabel_few_elements() {
    let mut replica = Replica::default();
    let mut rows = 0;
    replica.run("RPUSH l a b c");
    for n in 0..500 {
        replica.run(&format!("LINSERT l AFTER a {n}; LINSERT l BEFORE b {n}"));
        rows += replica.flush();
    }
    let before = replica.run("LRANGE l 0 -1");
    replica.restart();
    assert_eq!(replica.run("LRANGE l 0 -1"), before);
    assert!(rows < 30 * 1_000, "{rows} rows");
}

#[test]
fn only_the_log_expires_a_key() {
    let mut replica = Replica::default();
    replica.run("SET k v PX 100; SET other v");
    let read = |state: &mut Durable, text, now_ms| {
        Some(readable(&state.read(&batch(text), now_ms, &mut Budget(10_000))?.bytes))
    };
    assert_eq!(read(&mut replica.state, "PTTL k", 1_060).unwrap(), ":40");
    assert_eq!(read(&mut replica.state, "GET other", 2_000).unwrap(), "$1 v");
    for needs_log in ["GET k", "TTL k", "KEYS *", "SCAN 0", "DEL other"] {
        assert_eq!(read(&mut replica.state, needs_log, 2_000), None);
    }
    replica.state.expire(Stamp { now_ms: 1_101, ..STAMP }, 0);
    assert_eq!(read(&mut replica.state, "GET k", 500).unwrap(), "$-1", "a slow clock does not bring it back");
}

#[test]
fn a_step_of_the_wall_time_moves_only_what_was_given_as_a_wall_time() {
    let mut replica = Replica::default();
    replica.state.set_wall_offset(STAMP.now_ms, 50_000);
    replica.run("SET relative 1 PX 100; SET early 1 PXAT 51200; SET late 1 PXAT 60000; INCR late");
    assert_eq!(replica.run("PTTL early; PEXPIRETIME relative; PEXPIRE late 9001 GT"), ":200 :51100 :1");
    assert_eq!(replica.run("PEXPIREAT late 60000 LT; XADD s * a b"), ":1 $7 51000-0");
    replica.restart();
    replica.state.set_wall_offset(STAMP.now_ms, 58_950);
    assert_eq!(replica.state.read(&batch("GET early"), 1_000, &mut Budget(10_000)).unwrap().bytes, b"$-1\r\n");
    replica.state.set_wall_offset(STAMP.now_ms, 0);
    assert_eq!(replica.run("EXISTS early; PTTL relative; PTTL late; PEXPIRETIME late"), ":0 :100 :59000 :60000");
    replica.state.set_wall_offset(STAMP.now_ms, 58_950);
    assert_eq!(replica.state.keyspace().next_expiry(), Some(1_051));
}

#[test]
fn the_payload_of_a_stream_has_wall_times() {
    let mut replica = Replica::default();
    replica.state.set_wall_offset(STAMP.now_ms, 50_000);
    replica.run("XADD s 1 a b; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >");
    let reply = replica.state.apply(&batch("DUMP s"), STAMP, ReplyPolicy::Collect).bytes.to_vec();
    let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    let payload = &reply[start..reply.len() - 2];

    // It is restored when the wall-clock time is 400 ms later.
    replica.state.set_wall_offset(STAMP.now_ms, 50_400);
    let words: [&[u8]; 4] = [b"RESTORE", b"copy", b"0", payload];
    replica.state.apply(&Batch { commands: request(&words).into(), ..batch("") }, STAMP, ReplyPolicy::Discard);
    assert_eq!(replica.run("XPENDING copy g - + 1"), "*1 *4 $3 1-0 $1 c :400 :1");
    assert!(replica.run("XINFO CONSUMERS copy g").contains("idle :400"));
}

#[test]
fn fields_expire_by_the_log_and_stay_expired_when_the_wall_time_goes_back() {
    let mut replica = Replica::default();
    replica.state.set_wall_offset(STAMP.now_ms, 50_000);
    replica.run("HSETEX h PX 100 FIELDS 1 relative 1; HSETEX h PXAT 51200 FIELDS 1 early 1; HSET h lasting 1");
    replica.restart();
    replica.state.set_wall_offset(STAMP.now_ms, 50_000);
    assert_eq!(replica.run("HPTTL h FIELDS 2 relative early"), "*2 :100 :200");
    let mut read = |field| replica.state.read(&batch(&format!("HGET h {field}")), 1_101, &mut Budget(10_000)).is_some();
    assert_eq!(["relative", "early"].map(&mut read), [false, true], "only the log may say that a field has expired");
    replica.state.set_wall_offset(STAMP.now_ms, 59_000);
    replica.state.set_wall_offset(STAMP.now_ms, 0);
    assert_eq!(replica.run("HKEYS h"), "*2 $8 relative $7 lasting");
    replica.state.expire(Stamp { now_ms: 1_101, seed: 1 }, 9);
    replica.restart();
    assert_eq!(replica.state.keyspace().next_expiry(), None);
}

#[test]
fn a_watch_survives_a_restart_and_notices_a_key_that_came_and_went() {
    let mut replica = Replica::default();
    let watch = Watch { db: 8, key: "k".into(), version: replica.state.keyspace().version(8, b"k", 0) };
    let guarded = Batch { multi: true, watches: vec![watch], ..batch("INCR n") };
    for (between, end) in [("SET other 1", End::Complete), ("SET k 1; DEL k", End::WatchFailed)] {
        replica.run(between);
        replica.restart();
        assert_eq!(replica.state.apply(&guarded, STAMP, ReplyPolicy::Collect).end, end);
    }
    assert_eq!(replica.run("GET n"), "$1 1");
}

#[test]
fn a_pipeline_stops_at_a_blocked_command_and_a_transaction_runs_whole_or_not_at_all() {
    let mut state = Durable::default();
    let pipeline = Batch { bytes_max: 100, ..batch("INCR a; BLPOP l 1; SELECT 9; INCR a; INCR a") };
    let transaction = Batch { multi: true, ..pipeline.clone() };
    for (batch, text, end) in [
        (&pipeline, ":1", End::Blocked { timeout_ms: 1_000 }),
        (&transaction, ":2 *-1 +OK :1 :2", End::Complete),
        (&transaction, "", End::OutOfMemory),
    ] {
        let replies = state.apply(batch, STAMP, ReplyPolicy::Collect);
        assert_eq!((readable(&replies.bytes).as_str(), replies.end), (text, end));
    }
}

#[test]
fn a_string_cannot_outgrow_a_row() {
    assert!(Replica::default().run("SETRANGE k 67108864 x").contains("64 MiB"));
}

#[test]
fn a_string_grows_beyond_32_mib() {
    let mut replica = Replica::default();
    replica.run("SETRANGE k 33554431 x");
    for (command, reply) in [
        ("APPEND k x", ":33554433"),
        ("SETRANGE k 33554433 x", ":33554434"),
        ("SETBIT k 268435472 1", ":0"),
        ("BITFIELD k SET u8 #33554435 1", "*1 :0"),
    ] {
        assert_eq!(replica.run(command), reply);
    }
}

#[test]
fn a_short_entry_cannot_allocate_without_bound() {
    let mut replica = Replica::default();
    replica.run("SETRANGE large 4194304 x; RPUSH l large");
    assert!(replica.run(&format!("SORT l ALPHA STORE l{}", " GET *".repeat(130))).contains("512 MiB"));
    let copies: Vec<_> = (0..40).map(|n| format!("COPY large {n}")).collect();
    replica.state.apply(
        &Batch { multi: true, bytes_max: 6 << 20, ..batch(&copies.join(";")) },
        STAMP,
        ReplyPolicy::Discard,
    );
    assert_eq!(replica.run("EXISTS 32; EXISTS 33"), ":1 :0");
}

/// If this fails, members of two releases would apply an entry differently. See `cache/docs/formats.md`.
#[test]
fn logged_commands_keep_their_meaning() {
    let mut state = Durable::default();
    let mut run = |commands| {
        state.apply(&batch(commands), STAMP, ReplyPolicy::Collect);
        state.digest()
    };
    run("SETEX s 9 1; INCRBYFLOAT s 0.1; HSET h a 1 b 2; RPUSH l a c; LINSERT l AFTER a b");
    run("SADD t a b c d e f g h i j; SPOP t; SPOP t 2; ZUNIONSTORE z 1 t WEIGHTS 0.1; RENAME z h");
    let first = run("");
    run("PFADD p a b; BITFIELD b INCRBY i5 3 99; GEOADD g 13.3 38.1 a -70 50 b; GEORADIUS g 0 0 9999 km STOREDIST d");
    run("XADD x * f v; XADD x * f w; XGROUP CREATE x g 0; XREADGROUP GROUP g c STREAMS x >; XDEL x 1000-1");
    assert_eq!([first, run("")], [0x57c1d152724c7dfb, 0x6d9decd743eb3dfd]);
}

#[test]
fn functions_and_receipts_have_rows_but_are_hidden_from_clients() {
    let mut replica = Replica::default();
    let mut run = |commands: &str, reads| {
        let read_set = Some(Box::new(ReadSet { reads, ..ReadSet::default() }));
        replica.state.apply(&Batch { read_set, ..batch(commands) }, STAMP, ReplyPolicy::Collect).end
    };
    run("SELECT 16; SET f 1; SELECT 17; SET r 1", vec![]);
    assert_eq!(run("SET k 1", vec![Watch { db: 17, key: "r".into(), version: 0 }]), End::WatchFailed);
    assert!(replica.state.keyspace().stats().databases.iter().all(|db| db.keys == 0));
    replica.flush();
    assert!(replica.rows.contains_key(&b"\x02\x10f"[..]) && replica.rows.contains_key(&b"\x02\x11r"[..]));
}
