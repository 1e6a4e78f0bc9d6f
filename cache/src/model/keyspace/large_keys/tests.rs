//! Large keys are copied while random commands change them.

use bytes::Bytes;

use super::super::RowLoader;
use super::*;
use crate::model::hash::Rng;
use crate::model::keyspace::ExportPhase;
use crate::model::partition::{SlotSet, StepResult};
use crate::{Call, Command, Protocol, Writer};

/// A stream of keys from one keyspace to another, which saves its rows.
struct Move {
    source: Keyspace,
    target: Keyspace,
    rows: BTreeMap<Bytes, Bytes>,
    now_ms: u64,
    sent_bytes: usize,
    largest_chunk_bytes: usize,
}

impl Move {
    fn new(target: Keyspace, commands: impl IntoIterator<Item = String>) -> Self {
        let source = Keyspace::new(1);
        let mut this = Self { source, target, rows: BTreeMap::new(), now_ms: 1, sent_bytes: 0, largest_chunk_bytes: 0 };
        for command in commands {
            this.run(&command);
        }
        this.target.import(&this.source.begin_export(7, SlotSet::all()));
        this
    }

    fn run(&mut self, command: &str) {
        let args: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        let command = Command::resolve(&args).unwrap();
        let call = Call { command, args: &args, db: 0, now_ms: self.now_ms, in_multi: true };
        self.source.execute(call, &mut Writer::new(&mut Vec::new(), Protocol::Resp2));
    }

    /// Sends one chunk. Returns whether it has caught up, or in the final phase whether it is the last.
    fn step(&mut self, phase: ExportPhase) -> bool {
        let chunk = self.source.export(7, self.now_ms, phase).unwrap();
        assert!(!chunk.is_partial, "the receiver has to decode a large element in one step");
        self.sent_bytes += chunk.bytes.len();
        self.largest_chunk_bytes = self.largest_chunk_bytes.max(chunk.bytes.len());
        assert_eq!(self.target.import(&chunk), StepResult::Done);
        self.target.expire(self.now_ms, usize::MAX);
        if phase == ExportPhase::Final { chunk.is_last } else { chunk.has_caught_up }
    }

    fn finish(&mut self) {
        while !self.step(ExportPhase::Final) {}
        self.target.check_invariants();
        self.source.expire(self.now_ms, usize::MAX);
        assert!(contents(&self.source) == contents(&self.target), "the keys differ");
    }

    /// Replaces the target by what a restart would load.
    fn restart_target(&mut self) {
        self.target.take_rows(0, |key, row| match row {
            Some(row) => drop(self.rows.insert(key, row)),
            None => drop(self.rows.remove(&key)),
        });
        let mut loader = RowLoader::default();
        for (key, row) in &self.rows {
            loader.add(key, row).unwrap();
        }
        let (mut loaded, _) = loader.finish().unwrap().unwrap();
        assert!(contents(&loaded) == contents(&self.target), "the rows differ from the memory");
        loaded.share = std::mem::take(&mut self.target.share);
        self.target = loaded;
    }
}

/// Everything that a command can find out about the key `k`.
fn contents(keyspace: &Keyspace) -> impl PartialEq + use<> {
    keyspace.stored(0, b"k").map(|entry| {
        let mut rows = BTreeMap::new();
        if let Some(collection) = entry.collection() {
            collection.rows(&mut |row| drop(rows.insert(row.name, row.value)));
        }
        (Record { version: 0, id: 0, ..Record::of(entry) }, entry.bytes(), rows)
    })
}

/// For each type: the command that adds element `{n}`, and commands that change the key.
const TYPES: [(&str, &[&str]); 6] = [
    (
        "HSET k f{n} {v}",
        &[
            "HSET k f{r} {n}",
            "HDEL k f{r}",
            "HSET k f{n} new",
            "HPEXPIRE k 2 FIELDS 1 f{s}",
            "HPERSIST k FIELDS 1 f{s}",
        ],
    ),
    ("SADD k {v}{n}", &["SREM k {v}{r}", "SADD k {v}{r}", "SPOP k", "SADD k {n}"]),
    ("ZADD k {n} {v}{n}", &["ZINCRBY k 7 {v}{r}", "ZREM k {v}{r}", "ZPOPMIN k", "ZADD k {r} {n}"]),
    (
        "RPUSH k {v}{n}",
        &[
            "LPOP k",
            "RPOP k",
            "LPUSH k {n}",
            "RPUSH k {n}",
            "LSET k {r} x",
            "LREM k 1 {v}{r}",
            "LINSERT k AFTER {v}99 {n}",
        ],
    ),
    (
        "XADD k {n} f {v}",
        &[
            "XADD k {n} f new",
            "XDEL k {r}",
            "XGROUP CREATE k g{s} {r}",
            "XREADGROUP GROUP g{s} c{t} COUNT 200 STREAMS k >",
            "XREADGROUP GROUP g{s} c{t} COUNT 200 STREAMS k >",
            "XAUTOCLAIM k g{s} c{t} 0 {r} COUNT 20",
            "XACK k g{s} {r}",
            "XGROUP DELCONSUMER k g{s} c{t}",
            "XGROUP CREATECONSUMER k g{s} c{t}",
            "XGROUP DESTROY k g{t}",
        ],
    ),
    ("APPEND k {v}", &["SETBIT k {r}000 1", "APPEND k {n}", "SETRANGE k {r}00 {n}", "SETRANGE k {n}000 far"]),
];
const ELEMENTS: usize = 2_000;

fn fill(template: &str, count: usize) -> impl Iterator<Item = String> {
    let template = template.replace("{v}", &"v".repeat(200));
    (1..=count).map(move |n| template.replace("{n}", &n.to_string()))
}

fn draw(templates: &[&str], n: usize, rng: &mut Rng) -> String {
    let mut command = templates[rng.below(templates.len())].replace("{v}", &"v".repeat(200));
    for (name, value) in [("{n}", n), ("{r}", rng.below(ELEMENTS)), ("{s}", rng.below(3)), ("{t}", rng.below(6))] {
        command = command.replace(name, &value.to_string());
    }
    command
}

#[test]
fn a_busy_large_key_travels_once_in_small_batches() {
    for (add, changes) in TYPES {
        let mut rng = Rng(1);
        let mut copy = Move::new(Keyspace::new(2), fill(add, ELEMENTS));
        let bytes = copy.source.stored(0, b"k").unwrap().expanded_bytes() as usize;
        for n in ELEMENTS + 1..ELEMENTS + 40 {
            copy.run(&draw(&changes[..2], n, &mut rng));
            copy.step(ExportPhase::Live);
        }
        copy.finish();
        assert!(copy.sent_bytes < bytes * 11 / 10, "{add}: {} bytes for a key of {bytes}", copy.sent_bytes);
        assert!(copy.largest_chunk_bytes < 100 << 10, "{add}");
    }
}

#[test]
fn a_large_key_arrives_intact_through_any_changes_and_restarts() {
    let others =
        ["PEXPIRE k 2", "PEXPIRE k 9000", "RENAME k other", "RENAME other k", "COPY k other REPLACE", "SET k v"];
    for (seed, (add, changes)) in (0..2).flat_map(|seed| TYPES.map(|it| (seed, it))) {
        eprintln!("seed {seed}, {add}");
        let mut rng = Rng(seed);
        let mut copy = Move::new(Keyspace::with_journal(2, 0), fill(add, ELEMENTS));
        let mut n = ELEMENTS;
        for _ in 0..2 + rng.below(16) {
            for _ in 0..rng.below(100) {
                n += 1;
                let templates = if rng.below(500) == 0 { &others } else { changes };
                copy.run(&draw(templates, n, &mut rng));
            }
            copy.step(ExportPhase::Live);
            copy.now_ms += 1;
            if rng.below(6) == 0 {
                copy.restart_target();
            }
        }
        copy.finish();
        copy.restart_target();
    }
}

#[test]
fn a_large_key_whose_deadline_is_extended_at_the_last_moment_stays_whole() {
    let mut copy = Move::new(Keyspace::new(2), fill("HSET k f{n} {v}", ELEMENTS).chain(["PEXPIRE k 10".into()]));
    while !copy.step(ExportPhase::Live) {}
    copy.run("PEXPIRE k 1000");
    copy.run("HSET k new v");
    copy.target.expire(500, usize::MAX);
    copy.finish();
}

#[test]
fn a_list_whose_elements_are_all_replaced_during_the_copy_arrives() {
    let mut copy = Move::new(Keyspace::new(2), fill("RPUSH k {v}{n}", ELEMENTS));
    while !copy.step(ExportPhase::Live) {}
    for command in fill("RPUSH k {v}{n}", ELEMENTS) {
        copy.run(&command);
        copy.run("LPOP k");
    }
    copy.finish();
}

#[test]
fn a_key_that_grows_faster_than_it_is_copied_does_not_prolong_the_move() {
    let mut copy = Move::new(Keyspace::new(2), fill("APPEND k {v}", ELEMENTS));
    let appended = format!("APPEND k {}", "v".repeat(100 << 10));
    let has_caught_up = (0..200).any(|_| {
        copy.run(&appended);
        copy.step(ExportPhase::Live)
    });
    assert!(has_caught_up);
    copy.finish();
}
