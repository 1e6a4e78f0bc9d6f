//! State files on disks in memory. The tests of snapshots use the same store.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use triune_mq::testing::SegmentStore;
use triune_mq::testing::tables::{RECORDS, SEGMENTS, TOPICS};
use triune_storage::{Fate, MemDisk, MemStore, OpenMode, StoreBatch, StoreView, Table};

use super::*;
use crate::store::{
    Body, Branch, CommandError, Context, Deferrable, Engine, Operation, Origin, Outcome, Payload, Properties, Setup,
    Step, Ticket, Weight,
};

/// A store that does nothing but give its groups the queue's kind of state file.
#[derive(Clone, Debug, PartialEq)]
struct Chunks;

impl Operation for Chunks {
    const NUMBERS: std::ops::RangeInclusive<u32> = 1_000..=1_000;

    fn encode(self, _: &mut Body) {}

    fn decode(_: u32, _: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(Self)
    }

    fn weight(&self) -> Weight {
        Weight::Neutral
    }
}

impl Engine for Chunks {
    type Op = Self;
    type Query = ();
    type Reply = ();
    type Input = ();
    type Event = ();
    type Settings = ();
    type Stored = ();

    const PROPERTIES: Properties = Properties { file_tables: &[SEGMENTS], ..Properties::new(&[RECORDS, TOPICS]) };

    fn load(_: &Arc<dyn OrderedStore>) -> Result<(), StateError> {
        Ok(())
    }

    fn new((): (), (): &(), _: &Setup) -> Self {
        Self
    }

    fn install(&mut self, _: &mut Context<Self>, (): ()) {}

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, _: Self, _: Branch) -> Outcome<()> {
        Ok(Step::Done(()))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, (): ()) -> Deferrable<()> {
        Ok(Some(()))
    }

    fn take_rows(&mut self, _: Index, _: &mut StoreBatch) {}

    fn digest(&self) -> u64 {
        0
    }

    fn open_file(
        group: GroupId,
        rows: &Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<dyn StateFile>>, StoreError> {
        let dir = if group == FIRST_GROUP { "mq".into() } else { format!("mq/{}", group.0) };
        Ok(Some(Arc::new(SegmentStore::open(Arc::clone(rows), Arc::clone(disk), &dir)?)))
    }
}

pub(crate) fn list() -> StoreList {
    StoreList::default().with::<Chunks>(())
}

pub(crate) fn chunk(topic: u64, bytes: usize) -> (Table, Bytes, Option<Bytes>) {
    (RECORDS, Bytes::copy_from_slice(&topic.to_be_bytes()), (bytes > 0).then(|| vec![7; bytes].into()))
}

/// Opens the groups 1 to `count` in the shared `file`.
fn data_groups(disk: &Arc<dyn Disk>, file: Arc<dyn OrderedStore>, count: u32) -> GroupStores {
    let mut groups = GroupStores::new(file);
    for group in 1..=count {
        groups.add(disk, &list(), GroupId(group)).unwrap();
    }
    groups
}

#[test]
fn the_file_of_a_single_group_survives_a_power_loss() {
    let disk = Arc::new(MemDisk::new());
    let _files = StateFiles::open(&(disk.clone() as Arc<dyn Disk>), &StoreList::default()).unwrap();
    let after = disk.power_loss(&mut |_| Fate::Lost);
    after.open(&layout::group_state(FIRST_GROUP.0), OpenMode::Read).unwrap();
}

#[test]
fn another_group_has_its_own_segments_through_imports_and_restarts() {
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
    drop(StateFiles::open(&disk, &list()).unwrap());
    let file = open_rows(&disk, &list(), layout::SHARED_STATE).unwrap();
    let mut groups = data_groups(&disk, file.clone(), 2);
    let batch = |bytes| StoreBatch { ops: vec![chunk(0, bytes)] };
    groups.commit(&[(GroupId(1), batch(10)), (GroupId(2), batch(20))]).unwrap();
    for bytes in [11, 12] {
        let next = groups.successor(GroupId(1)).unwrap();
        next.file.commit(batch(bytes)).unwrap();
        groups.replace(GroupId(1), next).unwrap();
    }
    let interrupted = groups.successor(GroupId(2)).unwrap();
    interrupted.file.commit(batch(21)).unwrap();
    groups.abandon(GroupId(2), &interrupted).unwrap();
    assert_eq!(["mq/1", "mq/2"].map(|dir| disk.list(dir).unwrap().len()), [1, 1]);
    let groups = data_groups(&disk, file, 2);
    assert!(groups.iter().map(|(_, store)| store.get(RECORDS, &[0; 8]).unwrap().unwrap().len()).eq([12, 20]));
}

#[derive(Debug, Default)]
struct Counted {
    rows: MemStore,
    commits: AtomicUsize,
}

impl OrderedStore for Counted {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.rows.view()
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.rows.commit(batch)
    }
}

#[test]
fn groups_share_one_commit_and_on_a_full_disk_each_gets_its_own() {
    let memory = MemDisk::new();
    let file = Arc::new(Counted::default());
    let groups = data_groups(&(Arc::new(memory.clone()) as _), file.clone(), 3);
    let flush = |sizes: [usize; 3]| {
        let batches =
            (1..).zip(sizes).map(|(group, bytes)| (GroupId(group), StoreBatch { ops: vec![chunk(0, bytes)] }));
        groups.commit(&batches.collect::<Vec<_>>())
    };
    let sizes = || groups.iter().map(|(_, store)| store.get(RECORDS, &[0; 8]).unwrap().map_or(0, |chunk| chunk.len()));
    flush([10, 20, 100_000]).unwrap();
    assert_eq!(file.commits.load(Ordering::Relaxed), 1);

    // The first group's chunk fits, and the second's only after the third's deletion.
    memory.set_capacity(Some(memory.used() + 10_000));
    assert!(matches!(flush([11, 50_000, 0]), Err(StoreError::Disk(DiskError::NoSpace { .. }))));
    assert!(sizes().eq([11, 20, 0]));
    flush([11, 50_000, 0]).unwrap();
    assert!(sizes().eq([11, 50_000, 0]));
}
