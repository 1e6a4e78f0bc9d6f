//! Segment files under power loss, full disks and damage. The inner store is in memory and survives every crash.

use triune_sim::Rng;
use triune_storage::{Fate, MemDisk, MemStore, OpenMode};

use super::*;

type Store = SegmentStore<Arc<MemStore>>;

fn open(inner: &Arc<MemStore>, disk: &MemDisk) -> Result<Store, StoreError> {
    SegmentStore::open(Arc::clone(inner), Arc::new(disk.clone()), "mq")
}

fn blank() -> (Store, MemDisk) {
    let disk = MemDisk::new();
    (open(&Arc::default(), &disk).unwrap(), disk)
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
    store.view()?.scan(RECORDS, (Bound::Unbounded, Bound::Unbounded), false, &mut |key, value| {
        all.push([key, value].concat());
        true
    })?;
    Ok(all)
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
            }
            disk = disk.power_loss(&mut |_| *rng.pick(&[Fate::Lost, Fate::Kept, Fate::Torn]).unwrap());
            store = open(&store.inner, &disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert!(contents(&store) == contents(&model), "seed {seed}");
        }
        store.commit(batch(&(0..10).map(|n| (n / 5, n % 5, 0)).collect::<Vec<_>>())).unwrap();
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
    assert!(is_full(&store.commit(rejected.clone()).unwrap_err()));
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
fn damage_is_reported_and_never_served() {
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
fn either_a_store_or_its_successor_survives_whole() {
    let (old, disk) = blank();
    old.commit(batch(&[(0, 0, 100)])).unwrap();
    let new = old.successor(Arc::default()).unwrap();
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
