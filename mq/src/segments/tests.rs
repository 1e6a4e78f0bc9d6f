//! Segment files under power loss, full disks and corruption. The inner store is in memory and survives every crash.

use std::sync::{Condvar, Mutex};
use std::time::Duration;

use triune_sim::Rng;
use triune_storage::{DiskError, DiskFile, Fate, MemDisk, MemStore, OpenMode, StateFile};

use super::*;

type Store = SegmentStore<Arc<dyn OrderedStore>>;

fn open(inner: &Arc<dyn OrderedStore>, disk: &MemDisk) -> Result<Store, StoreError> {
    SegmentStore::open(Arc::clone(inner), Arc::new(disk.clone()), "mq")
}

fn rows() -> Arc<dyn OrderedStore> {
    Arc::new(MemStore::new())
}

fn blank() -> (Store, MemDisk) {
    let disk = MemDisk::new();
    (open(&rows(), &disk).unwrap(), disk)
}

/// Each change is a topic, a key in it, and the chunk's length or 0 to remove it.
fn batch(changes: &[(u64, u64, u64)]) -> StoreBatch {
    let row = |&(topic, number, len): &(u64, u64, u64)| {
        (RECORDS, SegmentId { topic, number }.key(), (len > 0).then(|| vec![len as u8 | 1; len as usize].into()))
    };
    StoreBatch { ops: changes.iter().map(row).collect() }
}

fn contents(store: &dyn OrderedStore) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut all = Vec::new();
    store.view()?.scan(RECORDS, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
        all.push([key, value].concat());
        true
    })?;
    Ok(all)
}

/// Reads as a fetch does.
fn fetched(store: &Store) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut all = Vec::new();
    store.view()?.scan_shared(RECORDS, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
        all.push([key, &value].concat());
        true
    })?;
    Ok(all)
}

fn reclaim_all(store: &Store) {
    assert!((0..1000).any(|_| !store.reclaim().unwrap()));
}

#[test]
fn power_loss_keeps_exactly_the_successful_commits() {
    let mut interrupted = 0;
    for seed in 0..100 {
        let (mut rng, model, (mut store, mut disk)) = (Rng::new(seed), MemStore::new(), blank());
        for _ in 0..6 {
            disk.cut_power_after(rng.below(60));
            for _ in 0..rng.range(1, 6) {
                let changes = [(); 6].map(|()| (rng.below(2), rng.below(5), rng.below(1500).saturating_sub(400)));
                match store.commit(batch(&changes)) {
                    Ok(()) => model.commit(batch(&changes)).unwrap(),
                    Err(_) => interrupted += 1,
                }
                if rng.below(3) == 0 {
                    store.begin_purge().unwrap();
                }
                (0..rng.below(6)).for_each(|_| _ = store.reclaim());
                assert!(fetched(&store).iter().all(|all| *all == contents(&model).unwrap()), "seed {seed}");
            }
            disk = disk.power_loss(&mut |_| *rng.pick(&[Fate::Lost, Fate::Kept, Fate::Torn]).unwrap());
            store = open(&store.inner, &disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert!(contents(&store) == contents(&model), "seed {seed}");
        }
        store.commit(batch(&(0..10).map(|n| (n / 5, n % 5, 0)).collect::<Vec<_>>())).unwrap();
        reclaim_all(&store);
        assert!(disk.list("mq").unwrap().is_empty(), "seed {seed}: a file leaked");
    }
    assert!(interrupted > 100);
}

#[test]
fn a_full_disk_is_left_by_removing_another_topic() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 100), (1, 0, 3000)])).unwrap();
    disk.set_capacity(Some(4000));
    let rejected = batch(&[(0, 1, 500), (2, 0, 2000)]);
    assert!(store.commit(rejected.clone()).unwrap_err().is_full());
    assert_eq!((disk.used(), contents(&store).unwrap().len()), (3100, 2));
    store.commit(rejected.followed_by(batch(&[(1, 0, 0)]))).unwrap();
    assert_eq!((disk.used(), contents(&store).unwrap().len()), (2600, 3));
}

#[test]
fn a_failed_sync_poisons_the_store() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 100)])).unwrap();
    disk.fail_op(1);
    assert!(matches!(store.commit(batch(&[(0, 1, 100)])), Err(StoreError::Disk(DiskError::Io { op: "sync", .. }))));
    assert_eq!(store.commit(batch(&[(0, 1, 100)])), Err(StoreError::Poisoned));
}

#[test]
fn corruption_is_reported_and_never_served() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 100)])).unwrap();
    let path = "mq/000000-0000000000.log";
    assert!(disk.flip(path, 3, 1));
    assert!(matches!(contents(&store), Err(StoreError::Corrupt { .. })));
    disk.open(path, OpenMode::Write).unwrap().set_len(99).unwrap();
    assert!(matches!(open(&store.inner, &disk), Err(StoreError::Corrupt { .. })));
    disk.remove(path).unwrap();
    assert!(matches!(open(&store.inner, &disk), Err(StoreError::Corrupt { .. })));
}

#[test]
fn a_fetch_names_the_corrupt_chunk_for_the_repair() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 200), (0, 1, 200), (0, 2, 200)])).unwrap();
    assert!(disk.flip("mq/000000-0000000000.log", 300, 1));
    assert!(matches!(fetched(&store), Err(StoreError::Corrupt { .. })));
    assert_eq!(store.files.take_corrupt(), [SegmentId { topic: 0, number: 1 }.key()].into());
}

#[test]
fn either_a_store_or_its_successor_survives_whole() {
    let (old, disk) = blank();
    old.commit(batch(&[(0, 0, 100)])).unwrap();
    let new = old.successor(rows()).unwrap();
    new.commit(batch(&[(0, 0, 300)])).unwrap();
    for (survivor, bytes) in [(old, 100), (new, 300)] {
        let disk = disk.power_loss(&mut |_| Fate::Lost);
        assert_eq!(contents(&open(&survivor.inner, &disk).unwrap()).unwrap(), contents(&survivor).unwrap());
        assert_eq!(disk.used(), bytes);
    }
}

#[test]
fn chunks_of_a_topic_share_a_file_until_it_is_full() {
    let (store, disk) = blank();
    store.commit(batch(&(0..1000).map(|number| (0, number, 2)).collect::<Vec<_>>())).unwrap();
    assert_eq!(disk.list("mq").unwrap().len(), 1);
    store.commit(batch(&[(0, 1000, 100), (0, 1001, 100)])).unwrap();
    assert_eq!(disk.list("mq").unwrap().len(), 2);
}

#[test]
fn a_pinned_view_keeps_only_the_files_that_it_can_see() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 100)])).unwrap();
    let (first, second) = (store.pinned_view().unwrap(), store.pinned_view().unwrap());
    store.commit(batch(&[(0, 0, 0), (1, 0, 50)])).unwrap();
    store.commit(batch(&[(1, 0, 0)])).unwrap();
    let _later = store.pinned_view().unwrap();
    drop(first);
    assert_eq!((second.get(RECORDS, &[0; 16]).unwrap().unwrap().len(), disk.used()), (100, 100));
    drop(second);
    assert_eq!(disk.used(), 0);
}

#[test]
fn a_full_disk_is_left_by_a_topics_tombstone_even_if_it_is_pinned() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 3000), (0, 1, 900)])).unwrap();
    disk.set_capacity(Some(4000));
    let (pinned, mut rows) = (store.pinned_view().unwrap(), batch(&[(1, 0, 2000)]));
    rows.ops.push((TOPICS, vec![0; 8].into(), Some(Bytes::new())));
    store.commit(rows).unwrap();
    assert_eq!((disk.used(), contents(&store).unwrap().len()), (2000, 1));
    assert!(pinned.get(RECORDS, &[0; 16]).is_err());
    let mut lengths = Vec::new();
    let visit = |_: &[u8], chunk: triune_storage::ChunkSummary| {
        lengths.push(chunk.len);
        true
    };
    store.pinned_view().unwrap().scan_summaries(Bound::Unbounded, visit).unwrap();
    assert_eq!(lengths, [2000]);
}

#[test]
fn a_few_chunks_do_not_keep_many_files_alive() {
    let (store, disk) = blank();
    (0..10).for_each(|n| store.commit(batch(&[(0, n, 10), (0, 100 + n, 3000)])).unwrap());
    let remove_and_reclaim = |numbers: std::ops::Range<u64>| {
        store.commit(batch(&numbers.map(|n| (0, n, 0)).collect::<Vec<_>>())).unwrap();
        let before = contents(&store);
        reclaim_all(&store);
        assert!(contents(&store) == before);
        disk.used()
    };
    assert_eq!(remove_and_reclaim(100..104), 30_100, "most of the topic is in use");
    assert_eq!(remove_and_reclaim(104..110), 100);
}

#[test]
fn a_purge_empties_the_files_that_are_mostly_in_use_too() {
    let (store, disk) = blank();
    store.commit(batch(&[(0, 0, 10), (0, 1, 3000), (0, 2, 20), (0, 3, 500), (1, 0, 700)])).unwrap();
    store.commit(batch(&[(0, 0, 0), (0, 2, 0)])).unwrap();
    reclaim_all(&store);
    assert_eq!((disk.used(), store.dead_bytes()), (4230, 30));
    assert_eq!(open(&store.inner, &disk).unwrap().dead_bytes(), 30);

    let before = contents(&store);
    let pinned = store.pinned_view().unwrap();
    store.begin_purge().unwrap();
    reclaim_all(&store);
    assert!(store.is_purging());
    drop(pinned);
    reclaim_all(&store);
    assert_eq!((disk.used(), store.dead_bytes(), store.is_purging()), (4200, 0, false));
    assert!(contents(&store) == before);
}

/// Opens files only once 32 callers wait for one.
#[derive(Debug)]
struct Rendezvous(MemDisk, Mutex<usize>, Condvar);

impl Disk for Rendezvous {
    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, DiskError> {
        let mut callers = self.1.lock().unwrap();
        *callers += 1;
        self.2.notify_all();
        let waited = self.2.wait_timeout_while(callers, Duration::from_secs(60), |callers| *callers < 32).unwrap().1;
        assert!(!waited.timed_out(), "the files are written one after the other");
        self.0.open(path, mode)
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        self.0.list(dir)
    }

    fn create_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        self.0.create_dir_all(dir)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.0.remove(path)
    }

    fn remove_dir_all(&self, dir: &str) -> Result<(), DiskError> {
        self.0.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        self.0.sync_dir(dir)
    }
}

#[test]
fn the_files_of_many_topics_are_synced_concurrently() {
    let (inner, disk) = (rows(), MemDisk::new());
    let rendezvous = Arc::new(Rendezvous(disk.clone(), Mutex::default(), Condvar::new()));
    let store = SegmentStore::open(Arc::clone(&inner), rendezvous, "mq").unwrap();
    store.commit(batch(&(0..300).map(|topic| (topic, 0, 10)).collect::<Vec<_>>())).unwrap();
    assert_eq!(contents(&open(&inner, &disk.power_loss(&mut |_| Fate::Lost)).unwrap()).unwrap().len(), 300);
}
