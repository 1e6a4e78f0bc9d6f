//! Long strings: their rows follow the size of a change, and always load as the same string.

use std::collections::BTreeMap;

use triune_cache::internal::{Batch, End};
use triune_cache::testing::{DeadRows, Draft, Loader, ReplyPolicy};
use triune_sim::Rng;

use crate::durable::{Replica, STAMP, batch};
use crate::work::{apply_within, fill, free};
use crate::{loans, seeds};

const FRAGMENT: u8 = 4;
const KEYS: [&str; 3] = ["a", "b", "a-key-that-is-so-long-that-it-gets-larger-fragments"];

fn command(rng: &mut Rng) -> String {
    let [key, other] = [(); 2].map(|()| *rng.pick(&KEYS).unwrap());
    let len = [1, 256, 4_096, 9_000][rng.below(4) as usize] - rng.below(2);
    let text = String::from_iter((0..=len).map(|_| ['x', 'y'][usize::from(rng.below(300) == 0)]));
    match rng.below(16) {
        0 | 1 => format!("SET {key} {text}"),
        2 | 3 => format!("APPEND {key} {text}"),
        4..7 => format!("SETRANGE {key} {} {text}", rng.below(10_000)),
        7..10 => format!("SETBIT {key} {} 1", rng.below(100_000)),
        10 => format!("EXPIRE {key} 100"),
        11 => format!("RENAME {key} {other}"),
        12 => format!("COPY {key} {other} REPLACE"),
        13 => format!("DEL {key}"),
        14 => format!("SINTERSTORE {key} set"),
        _ => "SWAPDB 8 9".to_owned(),
    }
}

fn contents(replica: &mut Replica) -> String {
    let reads = KEYS.map(|key| format!("GET {key};PTTL {key}")).join(";");
    replica.run(&format!("{reads};SELECT 9;{reads}"))
}

fn fragment_bytes(replica: &Replica) -> usize {
    replica.rows.iter().filter(|(key, _)| key[0] == FRAGMENT).map(|(_, value)| value.len()).sum()
}

/// Returns the size of the rows that the commands change.
fn flushed_bytes(replica: &mut Replica, commands: &str) -> usize {
    replica.flush();
    replica.run(commands);
    let mut bytes = 0;
    replica.state.take_rows(|key, value| bytes += key.len() + value.map_or(0, |value| value.len()));
    bytes
}

#[test]
fn long_strings_survive_restarts_and_undone_scripts_and_leave_no_rows_behind() {
    for seed in seeds(4) {
        let mut rng = Rng::new(seed);
        let mut steady = Replica::default();
        let mut busy = Replica::default();
        steady.run("SADD set member");
        busy.run("SADD set member");
        for step in 0..400 {
            let next = command(&mut rng);
            assert_eq!(busy.run(&next), steady.run(&next), "seed {seed}, step {step}");
            steady.flush();
            match rng.below(8) {
                0 => busy.restart(),
                1 | 2 => drop(busy.flush()),
                3 => {
                    let mut draft = Draft::new(&busy.state.lend(1, None), STAMP.now_ms, 1, 0).unwrap();
                    for _ in 0..4 {
                        loans::run(&mut draft, &command(&mut rng)).unwrap();
                    }
                    busy.state.reclaim();
                }
                _ => {}
            }
            assert!(contents(&mut busy) == contents(&mut steady), "seed {seed}, step {step}");
            busy.state.keyspace().check_invariants();
        }
        busy.flush();
        steady.flush();
        assert!(busy.rows == steady.rows, "seed {seed}: the rows differ");
        busy.run("FLUSHALL");
        busy.flush();
        assert_eq!(fragment_bytes(&busy), 0, "seed {seed}");
    }
}

#[test]
fn dead_fragments_do_not_enter_a_later_string_of_their_key() {
    for removal in ["DEL s", "FLUSHDB"] {
        for restarts in [false, true] {
            let mut replica = Replica::default();
            fill(&mut replica, "MSET", " k# v", 5_000);
            replica.run("SETRANGE s 4000000 x; SETRANGE s 5000 old; SETRANGE s 9000 old");
            replica.flush();
            replica.run(removal);
            replica.run("SETRANGE s 6000 x; SETRANGE s 0 new");
            if restarts {
                replica.restart();
                assert!(fragment_bytes(&replica) > 3_000_000, "the dead rows were loaded");
            }
            replica.run("SETRANGE s 9999 x");
            free(&mut replica);
            assert_eq!(fragment_bytes(&replica), 10_000, "{removal}");
            replica.restart();
            let reply = replica.run("GET s");
            assert!(reply.starts_with("$10000 new") && !reply.contains("old"), "{removal}");
        }
    }
}

#[test]
fn a_small_change_to_a_long_string_writes_few_bytes() {
    let mut replica = Replica::default();
    replica.run("SETRANGE whole 1000000 x; SETRANGE split 1000000 x; SETBIT split 0 1");
    fill(&mut replica, "PFADD counter", " e#", 5_000);
    replica.run("PFADD counter a b c d e f g h");
    for commands in [
        "EXPIRE whole 100",
        "GETEX split PX 5000",
        "SETBIT split 4000000 1",
        "BITFIELD split INCRBY u8 #70000 1",
        "SETRANGE split 1000 text",
        "APPEND split text",
        "PFADD counter i j",
    ] {
        let digest = replica.state.digest();
        let bytes = flushed_bytes(&mut replica, commands);
        assert_ne!(replica.state.digest(), digest, "{commands} has changed nothing");
        assert!(bytes < 700, "{commands}: {bytes} bytes");
    }
}

#[test]
fn a_missing_fragment_is_reported() {
    let mut replica = Replica::default();
    replica.run("SETRANGE s 5000 x; SETBIT s 0 1");
    replica.flush();
    for missing in replica.rows.keys().filter(|key| key[0] == FRAGMENT) {
        let mut loader = Loader::default();
        let mut rows = replica.rows.iter().filter(|(key, _)| *key != missing);
        let added = rows.try_for_each(|(key, value)| loader.add(key, value));
        assert!(added.and_then(|()| loader.finish()).is_err());
    }
}

#[test]
fn a_long_string_in_the_row_of_its_key_is_rejected() {
    let mut replica = Replica::default();
    replica.run("SETRANGE s 4095 x");
    replica.flush();
    let load = |rows: &BTreeMap<Vec<u8>, Vec<u8>>| {
        let mut loader = Loader::default();
        rows.iter().try_for_each(|(key, value)| loader.add(key, value))
    };
    load(&replica.rows).unwrap();

    // In Protocol Buffers, the string follows its length: 4,096 is `80 20`, and 4,097 is `81 20`.
    let record = replica.rows.values_mut().find(|value| value.len() > 4_096).unwrap();
    let at = record.windows(3).position(|bytes| bytes == [0x80, 0x20, 0]).unwrap();
    record[at] = 0x81;
    record.insert(at + 2, 0);
    assert!(load(&replica.rows).is_err());
}

#[test]
fn a_string_that_moves_back_and_forth_leaves_each_dead_row_once() {
    const FRAGMENTS: usize = 40_000;
    for there_and_back in ["SWAPDB 8 9; SWAPDB 8 9;", "RENAME s t; RENAME t s;"] {
        let mut replica = Replica::default();
        replica.run(&format!("SETRANGE s {} x; SETBIT s 0 1", FRAGMENTS * 256 - 1));
        replica.flush();
        // A member takes the garbage after each turn.
        let mut dead = DeadRows::default();
        for _ in 0..3 {
            replica.run(&there_and_back.repeat(3));
            dead.append(replica.state.take_garbage().unwrap().free());
        }
        replica.run("SET s short");
        dead.append(replica.state.take_garbage().unwrap().free());
        replica.flush();

        let mut deleted = 0;
        while !dead.is_empty() {
            let slice = Vec::from_iter(replica.state.take_dead_rows(&mut dead));
            assert!(slice.len() < FRAGMENTS, "one flush deletes a whole string");
            deleted += slice.len();
            for key in slice {
                replica.rows.remove(&key);
            }
        }
        assert_eq!((deleted, fragment_bytes(&replica)), (2 * FRAGMENTS, 0), "{there_and_back}");
    }
}

#[test]
fn a_transaction_pays_for_the_part_of_a_string_that_it_writes_again() {
    for (commands, work_max, end) in [
        ("EXPIRE whole 100; PERSIST whole", 100_000, End::Complete),
        ("SETBIT split 9 1; APPEND split x; SETRANGE split 5 x; EXPIRE split 100", 100_000, End::Complete),
        ("SETBIT whole 9 1", 2_000_000, End::TooMuchWork),
        ("EXPIRE whole 100; APPEND whole x", 2_000_000, End::TooMuchWork),
        ("SETBIT whole 9 1; SETBIT whole 10 1; APPEND whole x", 4_000_000, End::Complete),
        ("SETRANGE split 2000000 x", 2_000_000, End::TooMuchWork),
        ("DEL split; SETRANGE split 999999 x; SETBIT split 0 1", 2_000_000, End::TooMuchWork),
        ("RENAME whole new", 500_000, End::TooMuchWork),
        ("RENAME whole new", 2_000_000, End::Complete),
        ("RENAME split new", 2_000_000, End::TooMuchWork),
        ("MOVE split 9", 2_000_000, End::TooMuchWork),
        ("COPY split new", 2_000_000, End::TooMuchWork),
        ("SWAPDB 9 8", 2_000_000, End::TooMuchWork),
        ("SWAPDB 9 10", 100_000, End::Complete),
    ] {
        for restarts in [false, true] {
            let mut replica = Replica::default();
            replica.run("SETRANGE whole 999999 x; SETRANGE split 999999 x; SETBIT split 0 1");
            if restarts {
                replica.restart();
            }
            replica.state.set_work_max(work_max);
            let transaction = Batch { multi: true, ..batch(commands) };
            assert_eq!(
                replica.state.apply(&transaction, STAMP, ReplyPolicy::Collect).end,
                end,
                "{commands} within {work_max}"
            );
        }
    }
}

#[test]
fn a_long_read_loads_the_fragments_of_its_strings() {
    let mut replica = Replica::default();
    replica.run("SETRANGE whole 999999 x; SETRANGE split 999999 y; SETBIT split 7 1; SETRANGE other 9999 z");
    let read = Batch { multi: true, ..batch("GET whole; GET split; KEYS *") };
    let expected = replica.state.apply(&read, STAMP, ReplyPolicy::Collect);
    assert!(apply_within(&mut replica, read, 20_000) == (expected, true));
}

/// Counts what the rows cost in sorted runs, with their merges.
mod written {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use triune_storage::{LsmConfig, LsmStore, MemStore, OrderedStore, StoreBatch, StoreError, StoreView, Table};

    use super::*;
    use crate::request;

    const TABLE: Table = Table(8);

    #[derive(Debug, Default)]
    struct Metered {
        rows: MemStore,
        written: AtomicUsize,
    }

    impl OrderedStore for Metered {
        fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
            self.rows.view()
        }

        fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
            let sizes = batch.ops.iter().filter_map(|(_, key, value)| Some(key.len() + value.as_ref()?.len()));
            self.written.fetch_add(sizes.sum(), Relaxed);
            self.rows.commit(batch)
        }
    }

    fn open() -> LsmStore<Metered> {
        LsmStore::open(Metered::default(), [TABLE].into(), LsmConfig::default()).unwrap()
    }

    /// Flushes, finishes the merges, and returns the bytes written.
    fn flush(replica: &mut Replica, store: &LsmStore<Metered>) -> usize {
        let mut rows = StoreBatch::default();
        replica.state.take_rows(|key, value| rows.ops.push((TABLE, key, value)));
        store.commit(rows).unwrap();
        while store.merge_step() {}
        store.inner().written.swap(0, Relaxed)
    }

    #[test]
    fn a_changed_bit_of_a_large_bitmap_costs_less_than_2_kb() {
        let mut replica = Replica::default();
        let store = open();
        let mut rng = Rng::new(1);
        for bitmap in 0..8 {
            replica.run(&format!("SETBIT bitmap:{bitmap} 8388607 1; SETBIT bitmap:{bitmap} 0 1"));
        }
        flush(&mut replica, &store);
        // These are enough flushes for a merge of all runs.
        let mut bytes = 0;
        for _ in 0..300 {
            let commands = (0..200).map(|_| format!("SETBIT bitmap:{} {} 1", rng.below(8), rng.below(8 << 20)));
            replica.run(&Vec::from_iter(commands).join(";"));
            bytes += flush(&mut replica, &store);
        }
        assert!(bytes < 300 * 200 * 2_000, "{bytes} bytes");
    }

    /// Sets 64-byte values, with a flush after each `flush_bytes` of commands. Returns the bytes of the commands, and
    /// those written for them. The sizes of a member and of its blocks are 32 times those here.
    fn set_small_values(keys: u64, flush_bytes: usize, flushes: usize) -> (usize, usize) {
        let config = LsmConfig { block_bytes: LsmConfig::default().block_bytes / 32, ..LsmConfig::default() };
        let store = LsmStore::open(Metered::default(), [TABLE].into(), config).unwrap();
        let mut replica = Replica::default();
        let mut rng = Rng::new(1);
        let mut logged = 0;
        let mut written = 0;
        for round in 1..=flushes {
            while logged < round * flush_bytes {
                let set = |_| request(&[b"SET".to_vec(), format!("key:{:012}", rng.below(keys)).into(), vec![7; 64]]);
                let commands = Vec::from_iter((0..64).map(set)).concat();
                logged += commands.len();
                replica.state.apply(&Batch { commands: commands.into(), ..batch("") }, STAMP, ReplyPolicy::Discard);
            }
            written += flush(&mut replica, &store);
        }
        (logged, written)
    }

    #[test]
    fn hot_keys_cost_less_than_two_thirds_of_their_commands() {
        let (logged, written) = set_small_values(200_000 / 32, (64 << 20) / 32, 7);
        assert!(written < logged * 2 / 3, "{written} bytes for {logged} in the log");
    }

    #[test]
    fn new_keys_cost_less_than_their_commands() {
        let (logged, written) = set_small_values(1 << 39, (24 << 20) / 32, 20);
        assert!(written < logged, "{written} bytes for {logged} in the log");
    }

    #[test]
    fn a_value_of_16_kib_is_written_about_once() {
        let mut replica = Replica::default();
        let store = open();
        let mut rng = Rng::new(1);
        let mut logged = 0;
        let mut bytes = 0;
        for _ in 0..64 {
            let set = |_| request(&[b"SET".to_vec(), format!("key:{}", rng.below(4_000)).into(), vec![7; 16 << 10]]);
            let commands = Vec::from_iter((0..64).map(set)).concat();
            logged += commands.len();
            replica.state.apply(&Batch { commands: commands.into(), ..batch("") }, STAMP, ReplyPolicy::Discard);
            bytes += flush(&mut replica, &store);
        }
        assert!(bytes < logged * 9 / 8, "{bytes} bytes for {logged} in the log");
    }
}
