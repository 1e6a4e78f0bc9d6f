//! Tests the log against a model: every crash point of a script, every flipped byte, every failed call, and random
//! walks of operations, crashes and openings. A failure prints its seed.

use std::collections::BTreeMap;

use super::*;
use crate::{Entry, Fate, MemDisk, OpenMode};

/// splitmix64, so that a seed reproduces a failure.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^ (x >> 31)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    fn fate(&mut self) -> Fate {
        [Fate::Lost, Fate::Kept, Fate::Torn][self.below(3) as usize]
    }
}

/// What one stream should hold. Released entries stay here: a base may or may not have become durable.
#[derive(Clone, Debug, Default, PartialEq)]
struct ModelStream {
    floor: Position,
    released: Index,
    entries: BTreeMap<u64, Entry>,
    state: Option<Bytes>,
}

impl ModelStream {
    fn last(&self) -> u64 {
        self.entries.keys().next_back().copied().unwrap_or(0).max(self.floor.index.0)
    }
}

type Model = BTreeMap<StreamId, ModelStream>;

fn apply_to(model: &mut Model, batch: &StreamBatch) {
    let s = model.entry(batch.stream).or_default();
    if let Some(base) = batch.reset {
        s.floor = base;
        s.released = base.index;
        s.entries.clear();
    }
    if let Some(from) = batch.truncate_from {
        s.entries.split_off(&from.0);
    }
    for entry in &batch.entries {
        s.entries.insert(entry.position.index.0, entry.clone());
    }
    if batch.state.is_some() {
        s.state = batch.state.clone();
    }
}

/// A log under test, with every state that recovery may legally return.
struct Bench {
    disk: MemDisk,
    wal: Wal,
    /// After the last sync, then after each append since.
    legal_states: Vec<Model>,
    now: Model,
    seq: u64,
}

fn config() -> WalConfig {
    WalConfig { segment_bytes: 8 << 10, spare_segments_max: 1, salt: 77, ..WalConfig::default() }
}

fn open(disk: &MemDisk) -> Result<(Wal, Recovered), OpenError> {
    Wal::open(Arc::new(disk.clone()), "wal", config())
}

fn entry(epoch: u64, index: u64, fill: u64, len: usize, sections: usize) -> Entry {
    let bytes = |n: usize, salt: u64| Bytes::from((0..n).map(|i| (fill + salt + i as u64) as u8).collect::<Vec<_>>());
    Entry {
        position: Position::new(epoch, index),
        kind: (fill % 5) as u8,
        head: bytes(len, 0),
        sections: (0..sections).map(|s| bytes(len / 2 + s, s as u64 + 1)).collect(),
    }
}

impl Bench {
    fn new() -> Self {
        let disk = MemDisk::new();
        let (wal, _) = open(&disk).unwrap();
        Self { disk, wal, legal_states: vec![Model::new()], now: Model::new(), seq: 0 }
    }

    fn append(&mut self, batches: &[StreamBatch]) -> Result<(), WalError> {
        let mut next = self.now.clone();
        for batch in batches {
            apply_to(&mut next, batch);
        }
        // A failed append may still be on disk in part or whole.
        self.legal_states.push(next.clone());
        self.wal.append(batches)?;
        self.now = next;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), WalError> {
        self.wal.sync()?;
        self.legal_states = vec![self.now.clone()];
        Ok(())
    }

    fn release(&mut self, stream: StreamId, upto: u64) {
        self.wal.release(stream, Index(upto));
        if let Some(s) = self.now.get_mut(&stream) {
            s.released = s.released.max(Index(upto.min(s.last())));
        }
    }

    fn batch(&mut self, rng: &mut Rng) -> StreamBatch {
        self.seq += 1;
        let stream = StreamId(rng.below(3) as u32);
        let s = self.now.get(&stream).cloned().unwrap_or_default();
        let epoch = self.seq / 7 + 1;
        let mut batch = StreamBatch { stream, seq: IoSeq(self.seq), epoch: Epoch(epoch), ..StreamBatch::default() };
        let mut last = s.last();
        if rng.below(20) == 0 {
            last += rng.below(5) + 1;
            batch.reset = Some(Position::new(epoch, last));
        } else if rng.below(4) == 0 && last > s.released.0 {
            last = s.released.0 + rng.below(last - s.released.0);
            batch.truncate_from = Some(Index(last + 1));
        }
        for i in 0..rng.below(4) {
            let len = if rng.below(10) == 0 { 3000 } else { rng.below(300) as usize };
            batch.entries.push(entry(epoch, last + 1 + i, rng.next(), len, rng.below(3) as usize));
        }
        if rng.below(2) == 0 {
            batch.state = Some(Bytes::from(format!("state {}", self.seq)));
        }
        batch
    }

    /// Cuts the power, reopens the log and checks that its state is legal.
    fn crash(&self, seed: u64, fate: &mut dyn FnMut(u64) -> Fate) -> Self {
        let disk = self.disk.power_loss(fate);
        let (wal, recovered) = open(&disk).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert!(!recovered.is_faulty(), "seed {seed}: power loss was reported as corruption: {recovered:?}");
        let bases = &self.now;
        let found = self.legal_states.iter().position(|m| matches(m, bases, &wal, &recovered));
        let Some(found) = found else {
            panic!(
                "seed {seed}: {recovered:#?}\nis none of {} legal states: {:#?}",
                self.legal_states.len(),
                self.legal_states
            )
        };
        let mut now = self.legal_states[found].clone();
        for (id, s) in &mut now {
            s.released = recovered.streams[id].base.index;
        }
        Self { disk, wal, legal_states: vec![now.clone()], now, seq: self.seq }
    }

    fn check_reads(&self) {
        let reader = self.wal.reader();
        for (id, s) in &self.now {
            for (i, expected) in s.entries.iter().filter(|(i, _)| **i > s.released.0) {
                let got = reader.read(*id, Index(*i)..=Index(*i), 0).unwrap();
                assert_eq!(got, vec![expected.clone()]);
            }
            if s.last() > s.released.0 {
                let all = reader.read(*id, s.released.next()..=Index(s.last()), usize::MAX).unwrap();
                let expected: Vec<Entry> = s.entries.range(s.released.0 + 1..).map(|(_, e)| e.clone()).collect();
                assert_eq!(all, expected);
            }
        }
    }
}

fn matches(model: &Model, bases: &Model, wal: &Wal, recovered: &Recovered) -> bool {
    let known: Vec<_> = recovered.streams.keys().collect();
    known == model.keys().collect::<Vec<_>>()
        && model.iter().all(|(id, s)| {
            let r = &recovered.streams[id];
            let latest = bases.get(id).map_or(Index::ZERO, |b| b.released).max(s.released);
            r.state == s.state
                && r.last.index.0 == s.last()
                && r.base.index <= latest
                && r.base.index >= s.floor.index
                && (r.base.index.0 + 1..=s.last()).all(|i| {
                    let got = wal.reader().read(*id, Index(i)..=Index(i), 0);
                    got.is_ok_and(|got| Some(&got[0]) == s.entries.get(&i))
                })
        })
}

/// One step of a random walk.
fn step(bench: &mut Bench, rng: &mut Rng) -> Result<(), WalError> {
    match rng.below(10) {
        0..=5 => {
            let first = bench.batch(rng);
            let mut batches = vec![first];
            if rng.below(3) == 0 {
                let second = bench.batch(rng);
                if second.stream != batches[0].stream {
                    batches.push(second);
                }
            }
            bench.append(&batches)
        }
        6 | 7 => bench.sync(),
        8 => {
            let stream = StreamId(rng.below(3) as u32);
            let last = bench.now.get(&stream).map_or(0, ModelStream::last);
            bench.release(stream, rng.below(last + 1));
            Ok(())
        }
        _ => {
            bench.append(&[])?;
            // Every other time, so that enough segments still fill up.
            if bench.seq.is_multiple_of(2) {
                bench.wal.purge()?;
            }
            bench.sync()
        }
    }
}

#[test]
fn two_purges_leave_no_byte_of_a_released_entry() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    let append = |wal: &mut Wal, index, head: &[u8]| {
        let entry = Entry { position: Position::new(1, index), head: head.repeat(200).into(), ..Entry::default() };
        wal.append(&[StreamBatch { entries: vec![entry], ..StreamBatch::default() }]).unwrap();
        wal.sync().unwrap();
    };
    let has_secret = |name: &String| {
        let file = disk.open(&format!("wal/{name}"), OpenMode::Read).unwrap();
        file.read_bytes_at(0, 8 << 10).unwrap().windows(6).any(|bytes| bytes == b"secret")
    };
    for index in 1..=40 {
        append(&mut wal, index, b"secret");
        wal.release(StreamId(0), Index(index.saturating_sub(10)));
    }
    wal.purge().unwrap();
    append(&mut wal, 41, b"public");
    wal.release(StreamId(0), Index(40));
    assert!(disk.list("wal").unwrap().iter().any(has_secret));

    wal.purge().unwrap();
    assert!(!disk.list("wal").unwrap().iter().any(has_secret));
    let (wal, _) = open(&disk.power_loss(&mut |_| Fate::Lost)).unwrap();
    assert_eq!(wal.reader().read(StreamId(0), Index(41)..=Index(41), 0).unwrap()[0].head, b"public".repeat(200));
}

#[test]
fn purges_do_not_grow_a_log_that_keeps_an_old_entry() {
    let (mut wal, _) = open(&MemDisk::new()).unwrap();
    wal.append(&[StreamBatch { entries: vec![entry(1, 1, 0, 10, 0)], ..StreamBatch::default() }]).unwrap();
    for _ in 0..10 {
        wal.purge().unwrap();
    }
    assert_eq!(wal.bytes_used(), 3 * config().segment_bytes);
}

#[test]
fn a_purge_frees_released_segments_on_a_full_disk() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    for index in 1..=20 {
        wal.append(&[StreamBatch { entries: vec![entry(1, index, 0, 2_000, 0)], ..StreamBatch::default() }]).unwrap();
    }
    disk.set_capacity(Some(disk.used()));
    wal.release(StreamId(0), Index(20));
    wal.purge().unwrap();
    assert_eq!(disk.used(), 2 * config().segment_bytes + 12, "one segment, the reserve and the watermark remain");
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn random_walks_of_writes_and_crashes_match_the_model() {
    for seed in 0..400 {
        let mut rng = Rng(seed);
        let mut bench = Bench::new();
        for _ in 0..6 {
            for _ in 0..rng.below(40) {
                step(&mut bench, &mut rng).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
            }
            bench.check_reads();
            let keep = rng.below(4);
            bench = bench.crash(seed, &mut |_| match keep {
                0 => Fate::Lost,
                1 => Fate::Kept,
                _ => rng.fate(),
            });
        }
    }
}

const PAGE_SECTORS: u64 = (crate::PAGE_BYTES / format::BLOCK) as u64;

/// Decides what a power failure does to each unsynced unit: the sectors, and then the names.
type Fates = Box<dyn FnMut(u64) -> Fate>;

/// The fates tried at crash point `n`, which has this many units: whole ones, random mixes, and three for each of some
/// sets of units. Later writes repeat a sector, so a set is one sector of every page, or else a single unit.
fn fates(n: u64, units: u64) -> impl Iterator<Item = Fates> {
    let whole = [Fate::Lost, Fate::Kept, Fate::Torn].into_iter().map(|f| Box::new(move |_| f) as Fates);
    let sectors = (0..PAGE_SECTORS).flat_map(|k| fates_of_set(move |i| i % PAGE_SECTORS == k));
    // The last unit is a name, if any is unsynced.
    let mut rng = Rng(n);
    let sample = (0..units.min(6)).map(move |_| rng.below(units)).chain(units.checked_sub(1));
    let single = sample.flat_map(|k| fates_of_set(move |i| i == k));
    let mixed = (0..16).map(move |s| {
        let mut rng = Rng(n * 1000 + s);
        Box::new(move |_| rng.fate()) as Fates
    });
    whole.chain(sectors).chain(single).chain(mixed)
}

/// Only the units in a set are lost, only they are kept, or only they are torn.
fn fates_of_set(contains: impl Fn(u64) -> bool + Copy + 'static) -> [Fates; 3] {
    [(Fate::Lost, Fate::Kept), (Fate::Kept, Fate::Lost), (Fate::Torn, Fate::Kept)]
        .map(|(inside, outside)| Box::new(move |i| if contains(i) { inside } else { outside }) as Fates)
}

fn unsynced_units(disk: &MemDisk) -> u64 {
    let mut units = 0;
    _ = disk.power_loss(&mut |_| {
        units += 1;
        Fate::Kept
    });
    units
}

/// A fixed script over rolls, truncations, resets and releases; ends early when the disk fails.
fn script(bench: &mut Bench, seed: u64, steps: u64) -> Result<(), WalError> {
    let mut rng = Rng(seed);
    for _ in 0..steps {
        step(bench, &mut rng)?;
    }
    bench.sync()
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn every_crash_point_of_a_script_recovers_a_legal_state() {
    let mut states = 0;
    for seed in [11, 23] {
        let ops = {
            let mut bench = Bench::new();
            let before = bench.disk.ops();
            script(&mut bench, seed, 45).unwrap();
            bench.disk.ops() - before
        };
        for stop in 0..=ops {
            let mut stopped = Bench::new();
            stopped.disk.cut_power_after(stop);
            let done = script(&mut stopped, seed, 45);
            assert!(done.is_err() || stop == ops, "the power is gone at {stop} of {ops}");
            for mut fate in fates(stop, unsynced_units(&stopped.disk)) {
                let mut bench = stopped.crash(stop, &mut *fate);
                // Keep writing over the torn tail, then crash again.
                let mut rng = Rng(stop);
                for _ in 0..3 {
                    step(&mut bench, &mut rng).unwrap();
                }
                bench.crash(stop, &mut |_| rng.fate());
                states += 1;
            }
        }
    }
    println!("{states} crash states");
    assert!(states > 5_000);
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn power_lost_while_opening_loses_nothing() {
    for seed in 0..20 {
        for stop in 0..14 {
            let mut rng = Rng(seed);
            let mut bench = Bench::new();
            script(&mut bench, seed, 30).unwrap();
            for _ in 0..3 {
                let batch = bench.batch(&mut rng);
                bench.append(&[batch]).unwrap();
            }
            let Bench { disk, now, legal_states, seq, .. } = bench;
            let disk = disk.power_loss(&mut |_| rng.fate());
            // What was reported here must be there after the next crash too, if the opening succeeded.
            disk.cut_power_after(stop);
            let first = open(&disk);
            let again = disk.power_loss(&mut |_| rng.fate());
            let (wal, recovered) = open(&again).unwrap();
            assert!(legal_states.iter().any(|m| matches(m, &now, &wal, &recovered)), "seed {seed} stop {stop}");
            if let Ok((_, told)) = first {
                assert_eq!(told.streams, recovered.streams, "seed {seed} stop {stop} seq {seq}");
            }
        }
    }
}

#[test]
fn recovered_cached_writes_are_durable_when_open_returns() {
    for seed in 0..60 {
        let mut rng = Rng(seed);
        let mut bench = Bench::new();
        script(&mut bench, seed, 20).unwrap();
        for _ in 0..rng.below(6) {
            let batch = bench.batch(&mut rng);
            bench.append(&[batch]).unwrap();
        }
        // After a process crash, recovery reads unsynced bytes from the page cache. Then the power fails.
        let Bench { disk, wal, now, .. } = bench;
        drop(wal);
        let (wal, told) = open(&disk).unwrap();
        assert!(matches(&now, &now, &wal, &told), "seed {seed}: a dead process loses nothing it wrote");
        let (_, recovered) = open(&disk.power_loss(&mut |_| Fate::Lost)).unwrap();
        assert_eq!(told.streams, recovered.streams, "seed {seed}");
    }
}

#[test]
fn any_failed_call_poisons_and_nothing_acknowledged_is_lost() {
    let mut failures = 0;
    for seed in [5, 6] {
        for n in 0.. {
            let mut bench = Bench::new();
            bench.disk.fail_op(n);
            match script(&mut bench, seed, 45) {
                Ok(()) => break,
                Err(error) => {
                    assert!(matches!(error, WalError::Disk(_)), "{error:?}");
                    failures += 1;
                }
            }
            assert!(bench.wal.poisoned);
            let ops = bench.disk.ops();
            assert_eq!(bench.wal.append(&[StreamBatch::default()]), Err(WalError::Poisoned));
            assert_eq!(bench.wal.sync(), Err(WalError::Poisoned));
            assert_eq!(bench.disk.ops(), ops, "a poisoned log does not touch the disk");
            let mut rng = Rng(n);
            bench.crash(n, &mut |_| rng.fate());
        }
    }
    println!("{failures} call sites failed");
    assert!(failures > 100);
}

/// Two streams in one segment, every batch synced.
fn synced_log() -> (MemDisk, Model) {
    let mut bench = Bench::new();
    for i in 1..=6u64 {
        for stream in [1, 2] {
            let batch = StreamBatch {
                stream: StreamId(stream),
                seq: IoSeq(i),
                epoch: Epoch(1),
                entries: vec![entry(1, i, i * 9, 40, (i % 3) as usize)],
                state: (i % 2 == 0).then(|| Bytes::from(format!("s{i}"))),
                ..StreamBatch::default()
            };
            bench.append(&[batch]).unwrap();
            bench.sync().unwrap();
        }
    }
    (bench.disk, bench.now)
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn a_flipped_byte_below_a_watermark_is_faulty_never_torn_or_silent() {
    let (disk, model) = synced_log();
    let whole = disk.power_loss(&mut |_| Fate::Lost);
    // Opening says that everything is durable: from here on each flip hits a proven batch.
    drop(open(&whole).unwrap());
    let path = "wal/0000000000000001.seg";
    // The checkpoint and twelve batches; the opening's own is the last, and exempt.
    let end = 1024 + 512 * 13;
    let (mut holes, mut doubts, mut unharmed) = (0, 0, 0);
    for offset in 0..end {
        let disk = whole.power_loss(&mut |_| Fate::Lost);
        assert!(disk.flip(path, offset, 0x10));
        let (wal, recovered) = open(&disk).unwrap();
        let reader = wal.reader();
        for (id, s) in &model {
            let Some(r) = recovered.streams.get(id) else {
                assert!(recovered.stats.batches_faulty > 0 && recovered.is_faulty(), "byte {offset}");
                continue;
            };
            assert!(r.last.index.0 == s.last() || r.doubt, "byte {offset}: {r:?}");
            assert!(r.state == s.state || r.state_faulty || r.doubt, "byte {offset}: {r:?}");
            for (i, expected) in &s.entries {
                match reader.read(*id, Index(*i)..=Index(*i), 0) {
                    Ok(got) => assert_eq!(&got[0], expected, "byte {offset}"),
                    Err(ReadError::Faulty { .. }) => assert!(r.is_faulty(), "byte {offset}"),
                    Err(ReadError::Absent { .. }) => assert!(r.doubt, "byte {offset}: {i} absent, {r:?}"),
                    Err(error) => panic!("byte {offset}: {error}"),
                }
            }
        }
        assert_eq!(recovered.stats.batches_torn, 0, "byte {offset}");
        if recovered.streams.values().any(|r| !r.holes.is_empty()) {
            holes += 1;
        } else if recovered.is_faulty() {
            doubts += 1;
        } else {
            unharmed += 1;
        }
        // The next recovery reports the same result.
        drop(wal);
        let (_, again) = open(&disk).unwrap();
        assert_eq!(again.streams, recovered.streams, "byte {offset}");
    }
    println!("{holes} holes, {doubts} doubts, {unharmed} unharmed (padding, header twin, commit frames)");
    assert!(holes > 1000 && doubts > 100);
}

/// A repair truncates from the first hole and appends the replacement in one write. Until that write is durable,
/// recovery must still report the hole.
#[test]
fn a_hole_is_whole_again_once_its_replacement_is_durable_and_not_before() {
    let (disk, model) = synced_log();
    let whole = disk.power_loss(&mut |_| Fate::Lost);
    drop(open(&whole).unwrap());
    let mut repaired = 0;
    for offset in (0..1024 + 512 * 13).step_by(5) {
        let disk = whole.power_loss(&mut |_| Fate::Lost);
        assert!(disk.flip("wal/0000000000000001.seg", offset, 0x10));
        let (mut wal, found) = open(&disk).unwrap();
        let holed = found.streams.iter().find(|(_, stream)| !stream.holes.is_empty() && !stream.is_doubtful());
        let Some((id, stream)) = holed.filter(|_| !found.doubt) else { continue };
        let first = stream.holes[0].first;
        let entries: Vec<Entry> = model[id].entries.range(first.0..).map(|(_, entry)| entry.clone()).collect();
        let batch = StreamBatch {
            stream: *id,
            seq: stream.last_seq.next(),
            epoch: Epoch(1),
            truncate_from: Some(first),
            entries,
            ..StreamBatch::default()
        };
        wal.append(&[batch]).unwrap();
        for fate in [Fate::Lost, Fate::Torn, Fate::Kept] {
            let crashed = disk.power_loss(&mut |_| fate);
            let after = open(&crashed).unwrap().1.streams.remove(id).unwrap();
            assert!(after.is_faulty() || after.last == stream.last, "byte {offset}: {fate:?} {after:?}");
            assert!(!after.is_doubtful(), "byte {offset}: {fate:?} {after:?}");
        }
        wal.sync().unwrap();
        drop(wal);
        let (wal, after) = open(&disk.power_loss(&mut |_| Fate::Lost)).unwrap();
        assert!(!after.streams[id].is_faulty(), "byte {offset}: {after:?}");
        let range = Index(1)..=after.streams[id].last.index;
        let entries = wal.reader().read(*id, range, usize::MAX).unwrap();
        assert!(entries.iter().eq(model[id].entries.values()), "byte {offset}");
        repaired += 1;
    }
    assert!(repaired > 100, "{repaired} repaired");
}

#[test]
fn a_flip_in_the_last_batch_is_guessed_torn_as_the_policy_says() {
    let (disk, _) = synced_log();
    let disk = disk.power_loss(&mut |_| Fate::Lost);
    let last = (0..13).rev().map(|b| 1024 + 512 * b).find(|at| disk.flip("wal/0000000000000001.seg", at + 70, 1));
    assert!(last.is_some());
    let (_, recovered) = open(&disk).unwrap();
    assert!(!recovered.is_faulty());
    assert_eq!(recovered.stats.batches_torn, 1);
}

/// The disk after a crash of the process that wrote `count` entries. Twenty fill two segments.
fn killed_log(salt: u64, count: u64) -> MemDisk {
    let disk = MemDisk::new();
    let (mut wal, _) = Wal::open(Arc::new(disk.clone()), "wal", WalConfig { salt, ..config() }).unwrap();
    fill(&mut wal, 1, 1, count, 40).unwrap();
    disk
}

const TWO_SEGMENTS: [&str; 2] = ["wal/0000000000000001.seg", "wal/0000000000000002.seg"];

/// The second opening shows that a crash before the owner has reacted does not hide the loss.
#[track_caller]
fn assert_stays_faulty(disk: &MemDisk) {
    assert!(open(disk).unwrap().1.is_faulty());
    assert!(open(disk).unwrap().1.is_faulty());
}

fn copy_segment(from: &MemDisk, to: &MemDisk, path: &str) {
    let bytes = from.open(path, OpenMode::Read).unwrap().read_bytes_at(0, 8 << 10).unwrap();
    to.open(path, OpenMode::Write).unwrap().write_at(0, &bytes).unwrap();
}

#[test]
fn a_truncated_last_segment_is_faulty_even_after_a_power_loss() {
    for len in (0..8 << 10).step_by(256) {
        let disk = killed_log(config().salt, 20).power_loss(&mut |_| Fate::Lost);
        disk.open(TWO_SEGMENTS[1], OpenMode::Write).unwrap().set_len(len).unwrap();
        assert_stays_faulty(&disk);
    }
}

#[test]
fn deleted_segments_are_faulty_even_after_a_power_loss() {
    for paths in [&TWO_SEGMENTS[..1], &TWO_SEGMENTS[1..], &TWO_SEGMENTS] {
        let disk = killed_log(config().salt, 20).power_loss(&mut |_| Fate::Lost);
        for path in paths {
            disk.remove(path).unwrap();
        }
        assert_stays_faulty(&disk);
    }
}

#[test]
fn an_older_copy_of_the_last_segment_is_faulty() {
    for count in 14..20 {
        let disk = killed_log(config().salt, 20);
        copy_segment(&killed_log(config().salt, count), &disk, TWO_SEGMENTS[1]);
        assert_stays_faulty(&disk);
    }
}

#[test]
fn a_segment_of_another_log_is_faulty() {
    for path in TWO_SEGMENTS {
        let disk = killed_log(config().salt, 20);
        copy_segment(&killed_log(config().salt + 1, 20), &disk, path);
        assert_stays_faulty(&disk);
    }
}

#[test]
fn a_corrupt_watermark_file_is_harmless() {
    for offset in 0..12 {
        let disk = killed_log(config().salt, 20);
        assert!(disk.flip("wal/watermark", offset, 0x40));
        assert!(!open(&disk).unwrap().1.is_faulty());
    }
}

fn fill(wal: &mut Wal, stream: u32, from: u64, n: u64, len: usize) -> Result<(), WalError> {
    for i in from..from + n {
        let entries = vec![entry(1, i, i, len, 0)];
        let batch =
            StreamBatch { stream: StreamId(stream), seq: IoSeq(i), epoch: Epoch(1), entries, ..StreamBatch::default() };
        wal.append(&[batch])?;
        wal.sync()?;
    }
    Ok(())
}

#[test]
fn released_segments_are_reused_and_their_old_bytes_stay_dead() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    for round in 0..30 {
        fill(&mut wal, 1, round * 10 + 1, 10, 900).unwrap();
        wal.release(StreamId(1), Index(round * 10 + 8));
        wal.append(&[]).unwrap();
        wal.sync().unwrap();
        assert!(wal.reader().segments().len() <= 3, "round {round}: {:?}", wal.reader().segments());
        let copy = disk.power_loss(&mut |_| Fate::Lost);
        let (_, recovered) = open(&copy).unwrap();
        let r = &recovered.streams[&StreamId(1)];
        assert_eq!((r.base.index.0, r.last.index.0), (round * 10 + 8, round * 10 + 10));
        assert!(!recovered.is_faulty());
    }
    assert!(disk.used() <= 8192 * 5, "{} bytes", disk.used());
}

#[test]
fn an_idle_stream_keeps_its_segment_until_it_is_released() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    fill(&mut wal, 7, 1, 1, 10).unwrap();
    fill(&mut wal, 1, 1, 40, 900).unwrap();
    wal.release(StreamId(1), Index(40));
    wal.append(&[]).unwrap();
    wal.sync().unwrap();
    let before = wal.reader().segments().len();
    assert!(before >= 4);
    assert_eq!(wal.reader().read(StreamId(7), Index(1)..=Index(1), 0).unwrap().len(), 1);
    wal.release(StreamId(7), Index(1));
    wal.append(&[]).unwrap();
    wal.sync().unwrap();
    assert_eq!(wal.reader().segments().len(), 1);
}

#[test]
fn a_pinned_location_stays_true_after_release_and_reuse() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    fill(&mut wal, 1, 1, 3, 500).unwrap();
    let reader = wal.reader();
    let pin = reader.pin(StreamId(1), Index(1)..=Index(2)).unwrap();
    let place = reader.locate(StreamId(1), Index(2), Section::Head).unwrap().unwrap();
    assert_eq!(reader.locate(StreamId(1), Index(2), Section::Payload(0)).unwrap(), None);
    for round in 0..5 {
        fill(&mut wal, 1, round * 20 + 4, 20, 900).unwrap();
        wal.release(StreamId(1), Index(round * 20 + 23));
        wal.append(&[]).unwrap();
        wal.sync().unwrap();
    }
    assert!(matches!(reader.locate(StreamId(1), Index(2), Section::Head), Err(ReadError::Released { .. })));
    assert_eq!(pin.read(place).unwrap(), entry(1, 2, 2, 500, 0).head);
    assert!(matches!(pin.read(Location { segment: 99, ..place }), Err(ReadError::Faulty { .. })));
    drop(pin);
    fill(&mut wal, 1, 104, 1, 10).unwrap();
    assert!(disk.list("wal").unwrap().iter().all(|name| name != "0000000000000001.seg"));
}

#[test]
fn a_full_disk_rejects_without_harm_and_the_reserve_lets_releases_through() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    disk.set_capacity(Some(4 * 8192));
    let mut last = 0;
    let rejected = loop {
        match fill(&mut wal, 1, last + 1, 1, 900) {
            Ok(()) => last += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(rejected, WalError::NoSpace);
    assert!(!wal.poisoned);
    let (bytes, used) = (Bytes::from_static(b"still votes"), disk.used());
    let state =
        StreamBatch { stream: StreamId(2), seq: IoSeq(1), state: Some(bytes.clone()), ..StreamBatch::default() };
    // Until a segment is freed, only reserved appends get through once the current one is full.
    while wal.append(std::slice::from_ref(&state)).is_ok() {}
    wal.append_reserved(std::slice::from_ref(&state)).unwrap();
    wal.release(StreamId(1), Index(last - 1));
    wal.append_reserved(&[]).unwrap();
    wal.sync().unwrap();
    assert_eq!(disk.used(), used, "the reserve is full again");
    fill(&mut wal, 1, last + 1, 3, 900).unwrap();
    let (_, recovered) = open(&disk.power_loss(&mut |_| Fate::Lost)).unwrap();
    assert_eq!(recovered.streams[&StreamId(1)].last.index.0, last + 3);
    assert_eq!(recovered.streams[&StreamId(2)].state, Some(bytes));
}

#[test]
fn a_batch_larger_than_a_segment_gets_one_of_its_own() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    let big = entry(1, 1, 3, 50_000, 2);
    let batch = |entries| StreamBatch { stream: StreamId(1), seq: IoSeq(1), entries, ..StreamBatch::default() };
    wal.append(&[batch(vec![big.clone()])]).unwrap();
    wal.sync().unwrap();
    fill(&mut wal, 1, 2, 3, 100).unwrap();
    assert_eq!(wal.reader().read(StreamId(1), Index(1)..=Index(1), 0).unwrap(), vec![big]);
    let (_, recovered) = open(&disk.power_loss(&mut |_| Fate::Lost)).unwrap();
    assert_eq!(recovered.streams[&StreamId(1)].last.index, Index(4));
    let small = WalConfig { batch_bytes_max: 1000, ..config() };
    let (mut wal, _) = Wal::open(Arc::new(MemDisk::new()), "wal", small).unwrap();
    assert!(matches!(wal.append(&[batch(vec![entry(1, 1, 3, 2000, 0)])]), Err(WalError::TooLarge { .. })));
    assert_eq!(wal.reader().bounds(StreamId(1)), None);
}

#[test]
fn entries_that_leave_a_gap_are_rejected_and_change_nothing() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    fill(&mut wal, 1, 1, 3, 10).unwrap();
    wal.release(StreamId(1), Index(2));
    let rejected = |wal: &mut Wal, batch: StreamBatch| {
        let batch = StreamBatch { stream: StreamId(1), ..batch };
        let progress = (wal.next_seq, wal.durable);
        assert!(matches!(wal.append(&[batch]), Err(WalError::Gap { .. })));
        assert_eq!((wal.next_seq, wal.durable), progress);
    };
    rejected(&mut wal, StreamBatch { entries: vec![entry(1, 5, 0, 1, 0)], ..StreamBatch::default() });
    rejected(&mut wal, StreamBatch { entries: vec![entry(1, 3, 0, 1, 0)], ..StreamBatch::default() });
    rejected(&mut wal, StreamBatch { truncate_from: Some(Index(2)), ..StreamBatch::default() });
    fill(&mut wal, 1, 4, 1, 10).unwrap();
}

#[test]
fn reads_tell_released_absent_and_unknown_apart() {
    let disk = MemDisk::new();
    let (mut wal, _) = open(&disk).unwrap();
    fill(&mut wal, 1, 1, 5, 100).unwrap();
    wal.release(StreamId(1), Index(2));
    let reader = wal.reader();
    let read = |stream, from, to, max| reader.read(StreamId(stream), Index(from)..=Index(to), max);
    assert!(matches!(read(1, 2, 4, 0), Err(ReadError::Released { base, .. }) if base == Position::new(1, 2)));
    assert!(matches!(read(1, 6, 9, 0), Err(ReadError::Absent { last: Index(5), .. })));
    assert!(matches!(read(9, 1, 1, 0), Err(ReadError::Absent { .. })));
    assert_eq!(read(1, 3, 9, 0).unwrap().len(), 1, "at least one");
    assert_eq!(read(1, 3, 9, 200).unwrap().len(), 2);
    assert_eq!(read(1, 3, 9, 300).unwrap().len(), 3);
    assert_eq!(read(1, 4, 3, 300).unwrap().len(), 0);
}

#[test]
fn a_closed_log_opens_clean_and_another_version_is_rejected() {
    let disk = MemDisk::new();
    let (wal, recovered) = open(&disk).unwrap();
    assert!(!recovered.clean);
    wal.close().unwrap();
    let (wal, recovered) = open(&disk).unwrap();
    assert!(recovered.clean && recovered.boot == 2);
    drop(wal);
    let (_, recovered) = open(&disk).unwrap();
    assert!(!recovered.clean && recovered.boot == 3);

    let header = SegmentHeader { seq: 1, salt: 1, size: 8192, first_batch: 1, chain: 0 };
    let mut bytes = header.encode();
    for copy in bytes.chunks_mut(512) {
        copy[8] = 9;
        let crc = crc32c::crc32c(&copy[..60]);
        copy[60..64].copy_from_slice(&crc.to_le_bytes());
    }
    disk.open("wal/0000000000000001.seg", OpenMode::Write).unwrap().write_at(0, &bytes).unwrap();
    assert!(matches!(open(&disk), Err(OpenError::Version { found: 9, supported: 1, .. })));
}

#[test]
fn garbage_in_place_of_a_segment_is_faulty_not_fatal() {
    for seed in 0..50 {
        let (disk, _) = synced_log();
        let disk = disk.power_loss(&mut |_| Fate::Lost);
        drop(open(&disk).unwrap());
        let mut rng = Rng(seed);
        let file = disk.open("wal/0000000000000001.seg", OpenMode::Write).unwrap();
        let from = rng.below(7000);
        let garbage: Vec<u8> = (0..rng.below(2000) + 600).map(|_| rng.next() as u8).collect();
        file.write_at(from, &garbage).unwrap();
        file.set_len(8192).unwrap();
        let (mut wal, recovered) = open(&disk).unwrap();
        assert!(recovered.is_faulty() || recovered.stats.batches_torn <= 1, "seed {seed}: {recovered:?}");
        let last = recovered.streams.get(&StreamId(1)).map_or(0, |r| r.last.index.0);
        fill(&mut wal, 1, last + 1, 3, 50).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        drop(wal);
        let (_, again) = open(&disk).unwrap();
        assert_eq!(again.streams[&StreamId(1)].last.index.0, last + 3, "seed {seed}");
        assert_eq!(again.is_faulty(), recovered.is_faulty(), "seed {seed}");
    }
}

#[test]
fn the_writer_accepts_exactly_the_indexes_that_recovery_accepts() {
    let disk = Arc::new(MemDisk::new());
    let open = || Wal::open(disk.clone(), "wal", WalConfig { segment_bytes: 8 << 10, ..WalConfig::default() }).unwrap();
    let reset = |index| [StreamBatch { reset: Some(Position::new(1, index)), ..StreamBatch::default() }];
    let (mut wal, _) = open();
    wal.append(&reset(format::COUNTER_MAX)).unwrap();
    assert!(matches!(wal.append(&reset(format::COUNTER_MAX + 1)), Err(WalError::IndexTooLarge { .. })));
    wal.close().unwrap();
    assert_eq!(open().1.streams[&StreamId(0)].base.index, Index(format::COUNTER_MAX));
}
