//! Compares the tree with a plain store under faults, and counts what it writes and keeps.

use std::ops::Bound::{self, Excluded, Included};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use triune_sim::Rng;

use super::manifest::OWN_TABLE;
use super::*;
use crate::{Direction, MemStore};

const TABLE: Table = Table(8);
const PLAIN: Table = Table(9);

/// Counts the bytes written, and rejects a commit that does not fit. Like a B-tree, it frees space only afterwards.
#[derive(Debug, Default)]
struct Metered {
    rows: MemStore,
    written: AtomicUsize,
    /// 0 for no limit.
    bytes_max: AtomicUsize,
}

impl Metered {
    fn bytes(&self) -> usize {
        let rows = scan(&*self.view().unwrap(), OWN_TABLE, (Unbounded, Unbounded), Direction::Forward, usize::MAX);
        rows.iter().map(|(key, value)| key.len() + value.len()).sum()
    }
}

impl OrderedStore for Metered {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.rows.view()
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        let bytes: usize = batch.ops.iter().filter_map(|(_, key, value)| Some(key.len() + value.as_ref()?.len())).sum();
        if let bytes_max @ 1.. = self.bytes_max.load(Relaxed)
            && self.bytes() + bytes > bytes_max
        {
            return Err(crate::DiskError::NoSpace { path: String::new() }.into());
        }
        self.written.fetch_add(bytes, Relaxed);
        self.rows.commit(batch)
    }
}

fn open(inner: &Arc<Metered>, block_bytes: usize) -> LsmStore<Arc<Metered>> {
    open_with(inner, LsmConfig { block_bytes, ..LsmConfig::default() })
}

fn open_with(inner: &Arc<Metered>, config: LsmConfig) -> LsmStore<Arc<Metered>> {
    LsmStore::open(Arc::clone(inner), [TABLE].into(), config).unwrap()
}

fn merge_all(store: &LsmStore<Arc<Metered>>) {
    while store.merge_step() {}
    store.request_full_merge();
    while store.merge_step() {}
}

/// Moves a single row, so that the merge is still running when further commits come.
fn merge_one_row(store: &LsmStore<Arc<Metered>>) {
    let result = store.merge(TABLE, &mut store.lock_merges().wanted, |_| 1);
    assert!(result.err().is_none_or(|error| error.is_full()));
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

fn scan(view: &dyn StoreView, table: Table, range: crate::KeyRange<'_>, direction: Direction, limit: usize) -> Rows {
    let mut rows = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        rows.len() < limit
    };
    view.scan_directed(table, range, direction, visit).unwrap();
    rows
}

fn manifest(inner: &Metered) -> Manifest {
    Manifest::read(&*inner.view().unwrap(), TABLE).unwrap()
}

fn running_merges(inner: &Metered) -> usize {
    let manifest = manifest(inner);
    (0..manifest.len()).filter(|at| !manifest.inputs(*at).is_empty()).count()
}

/// Rows of 100 bytes, or their deletions.
fn rows(numbers: impl IntoIterator<Item = u64>, exist: bool) -> StoreBatch {
    let row =
        |number: u64| (TABLE, number.to_be_bytes().to_vec().into(), exist.then_some(Bytes::from_static(&[7; 92])));
    StoreBatch { ops: numbers.into_iter().map(row).collect() }
}

/// Rows whose values have `len` bytes.
fn large_rows(numbers: impl IntoIterator<Item = u64>, len: usize) -> StoreBatch {
    let value = Bytes::from(vec![7; len]);
    let row = |number: u64| (TABLE, number.to_be_bytes().to_vec().into(), Some(value.clone()));
    StoreBatch { ops: numbers.into_iter().map(row).collect() }
}

/// Some keys are empty, some extend others by zeros, and some differ only after the sorted words.
fn key(rng: &mut Rng) -> Vec<u8> {
    let stem = vec![0; [0, 23, 30][rng.below(3) as usize]];
    stem.into_iter().chain((0..rng.below(5)).map(|_| rng.below(4) as u8)).collect()
}

fn batch(rng: &mut Rng) -> StoreBatch {
    let (rows_max, deletions) = ([3, 60][rng.below(2) as usize], rng.below(10));
    let ops = (0..rng.below(rows_max)).map(|_| {
        let table = if rng.below(10) == 0 { PLAIN } else { TABLE };
        let len_max = if rng.below(20) == 0 { 200 } else { 9 };
        let value =
            (rng.below(10) >= deletions).then(|| (0..rng.below(len_max)).map(|_| rng.below(256) as u8).collect());
        (table, key(rng).into(), value)
    });
    StoreBatch { ops: ops.collect() }
}

fn assert_equal(rng: &mut Rng, [view, model]: [&dyn StoreView; 2], seed: u64) {
    for _ in 0..4 {
        let keys = [key(rng), key(rng)];
        let [low, high]: [Bound<&[u8]>; 2] =
            keys.each_ref().map(|key| [Included(&**key), Excluded(&**key), Unbounded][rng.below(3) as usize]);
        let table = if rng.below(8) == 0 { PLAIN } else { TABLE };
        let direction = if rng.below(8) == 0 { Direction::Reverse } else { Direction::Forward };
        let limit = if rng.below(4) == 0 { usize::MAX } else { 3 };
        let [seen, wanted] = [view, model].map(|view| scan(view, table, (low, high), direction, limit));
        assert_eq!(seen, wanted, "seed {seed}");
        assert_eq!(view.get(table, &keys[0]), model.get(table, &keys[0]), "seed {seed}");
    }
}

#[test]
fn it_equals_a_plain_store_through_merges_restarts_and_full_disks() {
    let (mut half_merged, mut nested, mut rejected) = (0, 0, 0);
    for seed in 0..8 {
        let (rng, inner, model) = (&mut Rng::new(seed), Arc::new(Metered::default()), MemStore::new());
        let before = batch(rng);
        [&*inner as &dyn OrderedStore, &model].iter().for_each(|store| store.commit(before.clone()).unwrap());
        // With large blocks, few commits pay for a step. Merges that move single rows are then overtaken by others.
        let is_slow = seed % 2 == 1;
        let config =
            LsmConfig { block_bytes: if is_slow { 200 } else { 8 }, blob_bytes: 8, fan_in: 2 + seed / 2, salt: seed };
        let (mut store, mut held) = (open_with(&inner, config), None);
        for _ in 0..150 {
            match rng.below(20) {
                0 => {
                    let [block_bytes, blob_bytes] = [(); 2].map(|()| [2, 16, 100][rng.below(3) as usize]);
                    store = open_with(&inner, LsmConfig { block_bytes, blob_bytes, ..config });
                }
                1 => store.request_full_merge(),
                2 => inner.bytes_max.store(inner.bytes() + 1 + rng.below(1_000) as usize, Relaxed),
                3 | 4 => inner.bytes_max.store(0, Relaxed),
                5 => held = Some([store.view().unwrap(), model.view().unwrap()]),
                6..10 if is_slow => merge_one_row(&store),
                6..11 => _ = store.merge_step(),
                _ => {
                    let batch = batch(rng);
                    store.commit(batch.clone()).map_or_else(|_| rejected += 1, |()| model.commit(batch).unwrap());
                }
            }
            let merges = running_merges(&inner);
            half_merged += usize::from(merges > 0);
            nested += usize::from(merges > 1);
            assert_equal(rng, [&*store.view().unwrap(), &*model.view().unwrap()], seed);
            held.iter().for_each(|[view, model]| assert_equal(rng, [&**view, &**model], seed));
        }

        inner.bytes_max.store(0, Relaxed);
        let left = scan(&*model.view().unwrap(), TABLE, (Unbounded, Unbounded), Direction::Forward, usize::MAX);
        store.commit(StoreBatch { ops: left.into_iter().map(|(key, _)| (TABLE, key.into(), None)).collect() }).unwrap();
        merge_all(&store);
        assert!(inner.bytes() < 10, "seed {seed}: a blob or a block has outlived its rows");
    }
    assert!(half_merged > 0 && nested > 0 && rejected > 0, "{half_merged} {nested} {rejected}");
}

#[test]
fn a_merge_that_overtakes_another_keeps_the_newest_rows_and_their_blobs() {
    let (inner, model) = (Arc::new(Metered::default()), MemStore::new());
    let store = open_with(&inner, LsmConfig { block_bytes: 400, blob_bytes: 64, fan_in: 4, salt: 0 });
    let commit = |batch: StoreBatch| {
        model.commit(batch.clone()).unwrap();
        store.commit(batch).unwrap();
    };
    commit(rows(0..2_000, true));
    commit(rows([0], false));
    store.request_full_merge();
    assert!(store.merge_step());
    // These runs have equal sizes, and are too small to pay for a step.
    for first in [1_900, 1_895, 5, 1] {
        commit(large_rows(first..first + 10, 80));
    }

    // The new merge must not end in its first step.
    merge_one_row(&store);
    assert_eq!(running_merges(&inner), 2);
    let all = |store: &dyn OrderedStore| {
        scan(&*store.view().unwrap(), TABLE, (Unbounded, Unbounded), Direction::Forward, usize::MAX)
    };
    loop {
        assert!(all(&store) == all(&model));
        if !store.merge_step() {
            break;
        }
    }
    commit(rows(0..2_000, false));
    merge_all(&store);
    assert!(inner.bytes() < 10);
}

#[test]
fn scattered_writes_cost_a_small_multiple_of_their_size_without_any_idle_time() {
    let (inner, mut rng) = (Arc::new(Metered::default()), Rng::new(1));
    let store = open(&inner, 2_000);
    store.commit(rows(0..10_000, true)).unwrap();
    let live = inner.written.swap(0, Relaxed);
    for _ in 0..80 {
        store.commit(rows((0..500).map(|_| rng.below(10_000)), true)).unwrap();
        assert!(inner.bytes() < live * 9 / 4 && manifest(&inner).len() < 32, "{:?}", manifest(&inner));
    }
    assert!(inner.written.load(Relaxed) < 80 * 500 * 250, "{:?}", inner.written);
}

#[test]
fn new_keys_are_written_once_until_the_runs_are_many_and_overwrites_still_free_their_space() {
    let (inner, mut rng) = (Arc::new(Metered::default()), Rng::new(1));
    let store = open(&inner, 2_000);
    for first in 0..30 {
        store.commit(rows((first..30_000).step_by(30), true)).unwrap();
        assert!(!store.merge_step());
    }
    let live = inner.bytes();
    assert!(inner.written.load(Relaxed) < live * 21 / 20, "{:?}", inner.written);

    // These rows are few, so only their size shows that much is dead.
    for _ in 0..40 {
        store.commit(large_rows([rng.below(2)], live / 8)).unwrap();
        while store.merge_step() {}
        assert!(inner.bytes() < (live + live / 4) * 9 / 4, "{:?}", manifest(&inner));
    }
}

#[test]
fn large_values_are_written_once_and_free_their_space_when_they_are_overwritten() {
    const VALUE_BYTES: usize = 16 << 10;
    let (inner, mut rng) = (Arc::new(Metered::default()), Rng::new(1));
    let store = open_with(&inner, LsmConfig::default());
    for round in 0..32 {
        store.commit(large_rows((0..32).map(|n| n * 32 + round), VALUE_BYTES)).unwrap();
        while store.merge_step() {}
    }
    let live = 1_024 * VALUE_BYTES;
    assert!(inner.written.swap(0, Relaxed) < live * 11 / 10);

    for _ in 0..96 {
        store.commit(large_rows((0..32).map(|_| rng.below(1_024)), VALUE_BYTES)).unwrap();
        assert!(inner.bytes() < live * 9 / 4, "{:?}", manifest(&inner));
    }
    assert!(inner.written.load(Relaxed) < 3 * live * 11 / 10, "{:?}", inner.written);
}

#[test]
fn blobs_fill_the_pages_of_redb() {
    for len in [8 << 10, 12 << 10, 16 << 10, 33 << 10, 64 << 10, 1 << 20] {
        let mut batch = StoreBatch::default();
        let value = vec![0; len].into();
        let (_, rest) = Blobs::write(TABLE, 1, &value, LsmConfig::default().blob_bytes, &mut batch);
        // A page also has a header, the key and a checksum.
        let page_bytes = |blob: &Bytes| (blob.len() + 32).next_power_of_two().max(4 << 10);
        let taken: usize = batch.ops.iter().filter_map(|(_, _, blob)| blob.as_ref()).map(page_bytes).sum();
        assert!(taken + rest.len() < len * 9 / 8, "{len} bytes take {taken}");
    }
}

#[test]
fn a_missing_blob_is_reported() {
    let inner = Arc::new(Metered::default());
    let store = open_with(&inner, LsmConfig::default());
    store.commit(large_rows([0], 12 << 10)).unwrap();
    let (key, _) = scan(&*inner.view().unwrap(), OWN_TABLE, (Unbounded, Unbounded), Direction::Reverse, 1).remove(0);
    inner.commit(StoreBatch { ops: vec![(OWN_TABLE, key.into(), None)] }).unwrap();
    assert_eq!(store.get(TABLE, &[0; 8]), Err(StoreError::Corrupt { table: TABLE.0 }));
}

#[test]
fn a_large_key_is_not_loaded_again_for_each_short_step() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 200);
    store.commit(rows(0..10_000, true)).unwrap();
    let mut large = rows([0, u64::MAX], true);
    large.ops[1].1 = vec![u8::MAX; 100_000].into();
    store.commit(large).unwrap();
    store.request_full_merge();
    let steps = std::iter::from_fn(|| store.merge_step().then_some(())).count();
    assert!((2..=20).contains(&steps), "{steps} steps");
}

#[test]
fn an_import_is_written_once() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 2_000);
    (0..20).for_each(|part| store.commit(rows(part * 500..(part + 1) * 500, true)).unwrap());
    assert!(!store.merge_step() && inner.written.load(Relaxed) < 10_000 * 108);
}

#[test]
fn deletions_free_their_space_even_on_a_full_disk() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 200);
    store.commit(rows(0..1_000, true)).unwrap();
    inner.bytes_max.store(inner.bytes() + 6_000, Relaxed);
    store.commit(rows((0..1_000).step_by(10), false)).unwrap();
    assert!(store.commit(rows(2_000..2_050, true)).unwrap_err().is_full());
    while store.merge_step() {}
    store.commit(rows(2_000..2_050, true)).unwrap();

    inner.bytes_max.store(0, Relaxed);
    store.commit(rows(0..2_050, false)).unwrap();
    while store.merge_step() {}
    assert!(inner.bytes() < 10);
}

#[test]
fn the_spare_of_a_full_disk_lets_the_widest_merge_free_deleted_rows() {
    const RUNS: u64 = 30;
    const ROWS: u64 = RUNS * 200;
    let inner = Arc::new(Metered::default());
    let store = open_with(&inner, LsmConfig::default());
    for first in 0..RUNS {
        store.commit(large_rows((first..ROWS).step_by(RUNS as usize), 1_000)).unwrap();
    }
    store.commit(rows((0..ROWS).step_by(3), false)).unwrap();
    assert_eq!(manifest(&inner).len() as u64, RUNS + 1);
    let full_bytes = inner.bytes();
    let retry_with = |room_bytes: usize| {
        inner.bytes_max.store(full_bytes + room_bytes, Relaxed);
        let has_stepped = store.retry_merge();
        inner.bytes_max.store(full_bytes, Relaxed);
        has_stepped
    };

    inner.bytes_max.store(full_bytes, Relaxed);
    store.request_full_merge();
    assert!(!store.merge_step() && store.can_retry_merge());
    // A retry that fails is not offered again, because each failed commit is costly.
    assert!(!retry_with(1 << 20));
    assert!(store.is_merge_paused() && !store.can_retry_merge());

    store.request_full_merge();
    while store.merge_step() || store.can_retry_merge() && retry_with(crate::file::SPARE_BYTES as usize) {}
    assert!(!store.is_merge_paused());
    assert!(inner.bytes() < full_bytes * 7 / 10, "{} of {full_bytes} bytes are left", inner.bytes());
}

#[test]
fn a_request_resumes_the_merges_that_a_full_disk_has_paused() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 200);
    store.commit(rows(0..1_000, true)).unwrap();
    store.commit(rows(0..100, false)).unwrap();
    inner.bytes_max.store(1, Relaxed);
    store.request_full_merge();
    assert!(!store.merge_step());
    assert!(store.is_merge_paused());

    inner.bytes_max.store(0, Relaxed);
    store.request_full_merge();
    while store.merge_step() {}
    assert!(!store.is_merge_paused());
    assert_eq!(manifest(&inner).len(), 1);
}

#[test]
fn a_running_merge_does_not_rewrite_the_rows_that_are_deleted_meanwhile() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 200);
    store.commit(rows(0..1_000, true)).unwrap();
    store.commit(rows([0], true)).unwrap();
    store.request_full_merge();
    assert!(store.merge_step());

    inner.written.store(0, Relaxed);
    store.commit(rows(0..1_000, false)).unwrap();
    while store.merge_step() {}
    assert!(inner.written.load(Relaxed) < 30_000, "{:?}", inner.written);
    assert!(inner.bytes() < 10);
}

#[test]
fn deleting_most_rows_frees_their_space() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 200);
    store.commit(rows(0..1_000, true)).unwrap();
    store.commit(rows(0..600, false)).unwrap();
    while store.merge_step() {}
    assert!(inner.bytes() < 400 * 125, "{}", inner.bytes());
}

#[test]
fn a_corrupt_block_that_a_merge_meets_fails_the_next_commit() {
    let inner = Arc::new(Metered::default());
    let store = open(&inner, 200);
    (0..2).for_each(|_| store.commit(rows(0..4, true)).unwrap());
    let (key, _) = scan(&*inner.view().unwrap(), OWN_TABLE, (Unbounded, Unbounded), Direction::Forward, 2).remove(1);
    inner.commit(StoreBatch { ops: vec![(OWN_TABLE, key.into(), Some(Bytes::from_static(&[9, 9])))] }).unwrap();
    store.request_full_merge();
    assert!(!store.merge_step());
    assert_eq!(store.commit(StoreBatch::default()), Err(StoreError::Corrupt { table: TABLE.0 }));
}
