//! Snapshots between two stores on disks in memory.

use bytes::Bytes;
use triune_consensus::{FetchId, Index};
use triune_mq::testing::tables::RECORDS;
use triune_storage::{Disk, MemDisk, OrderedStore, StoreBatch, Table, layout};

use super::*;
use crate::format::applied_state::AppliedState;
use crate::host::snapshot_receiver::{COMMIT_BYTES, PAUSE, STALL_MAX};
use crate::host::snapshot_sender::IDLE_MAX;
use crate::state_files::tests::{chunk, list};

fn stores(topics: u64, bytes: usize) -> (StateFiles, MemDisk) {
    let memory = MemDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(memory.clone());
    let files = StateFiles::open(&disk, &list()).unwrap();
    let ops = (0..topics).map(|topic| chunk(topic, bytes)).chain([AppliedState::default().row()]).collect();
    files.get(FIRST_GROUP).commit(StoreBatch { ops }).unwrap();
    (files, memory)
}

fn take(stores: &StateFiles) -> (SnapshotSender, SnapshotMeta) {
    let mut sender = SnapshotSender::new(list().state_tables(), Arc::default(), watch::Sender::default());
    let job = snapshot_sender::Job::Take { view: stores.get(FIRST_GROUP).pinned_view(), at_least: Index::ZERO };
    let Some(SnapshotEvent::Taken(Some(meta))) = sender.execute(FIRST_GROUP, job) else { panic!("no snapshot") };
    (sender, meta)
}

fn read_all(sender: &mut SnapshotSender, meta: &SnapshotMeta) -> Option<Vec<u8>> {
    let mut all = Vec::new();
    while (all.len() as u64) < meta.bytes {
        let (position, offset) = (meta.descriptor.position, all.len() as u64);
        let job = snapshot_sender::Job::Use(SnapshotOp::Read { req: FetchId(0), position, offset, len_max: 1 << 20 });
        let SnapshotEvent::Chunk { data, .. } = sender.execute(FIRST_GROUP, job)? else { return None };
        all.extend_from_slice(&data.filter(|data| !data.is_empty())?);
    }
    Some(all)
}

fn install(stores: &mut StateFiles, meta: SnapshotMeta, bytes: &[u8]) -> bool {
    matches!(try_install(stores, meta, bytes), Ok(SnapshotEvent::Installed(_)))
}

fn try_install(stores: &mut StateFiles, meta: SnapshotMeta, bytes: &[u8]) -> Result<SnapshotEvent, StoreError> {
    let mut receiver = SnapshotReceiver::default();
    for (offset, block) in (0..).step_by(1 << 20).zip(bytes.chunks(1 << 20)) {
        receiver.write(stores, FIRST_GROUP, meta.clone(), offset, block);
    }
    receiver.install(stores, FIRST_GROUP, meta)
}

fn flush(stores: &StateFiles, row: (Table, Bytes, Option<Bytes>)) {
    let batches = vec![(FIRST_GROUP, StoreBatch { ops: vec![row] })];
    stores.commit(&Flush { file: StoreFile::First, batches }).unwrap();
}

fn sizes(stores: &StateFiles) -> [usize; 3] {
    [0_u64, 1, 2]
        .map(|topic| stores.get(FIRST_GROUP).get(RECORDS, &topic.to_be_bytes()).unwrap().unwrap_or_default().len())
}

#[test]
fn a_snapshot_needs_no_disk_space_and_outlives_later_flushes() {
    let ((leader, disk), (mut follower, _)) = (stores(2, 1000), stores(3, 5));
    disk.set_capacity(Some(disk.used()));
    let (mut sender, meta) = take(&leader);
    disk.set_capacity(None);
    flush(&leader, chunk(0, 0));
    flush(&leader, chunk(2, 9));
    let bytes = read_all(&mut sender, &meta).unwrap();
    assert!(install(&mut follower, meta, &bytes));
    assert_eq!(sizes(&follower), [1000, 1000, 0]);
    flush(&follower, chunk(2, 9));
    assert_eq!((sizes(&follower), follower.disk.list(layout::MQ).unwrap().len()), ([1000, 1000, 9], 3));
}

#[test]
fn taking_a_snapshot_reads_no_records() {
    let (leader, disk) = stores(1, 1000);
    assert!(disk.flip("mq/000000-0000000000.log", 3, 1));
    let (mut sender, meta) = take(&leader);
    assert_eq!(read_all(&mut sender, &meta), None);
}

#[test]
fn a_snapshot_that_nobody_reads_releases_its_files() {
    let (leader, disk) = stores(1, 1000);
    let (mut sender, meta) = take(&leader);
    flush(&leader, chunk(0, 0));
    assert_eq!(disk.list(layout::MQ).unwrap().len(), 1);
    sender.close_idle(Instant::now() + IDLE_MAX);
    assert_eq!((disk.list(layout::MQ).unwrap().len(), read_all(&mut sender, &meta)), (0, None));
}

#[test]
fn a_failed_import_leaves_the_old_store_and_no_other_files() {
    let ((leader, _), (mut follower, disk)) = (stores(3, COMMIT_BYTES as usize / 2), stores(1, 5));
    let (mut sender, meta) = take(&leader);
    let (mut bytes, used) = (read_all(&mut sender, &meta).unwrap(), disk.used());
    *bytes.last_mut().unwrap() ^= 1;
    assert!(!install(&mut follower, meta, &bytes));
    assert_eq!(disk.used(), used);
    flush(&follower, chunk(1, 9));
    assert_eq!(sizes(&follower), [5, 9, 0]);
}

#[test]
fn a_snapshot_does_not_keep_a_file_that_is_gone() {
    let ((leader, _), (mut follower, disk)) = (stores(1, 1000), stores(1, 1000));
    let (mut sender, meta) = take(&leader);
    let bytes = read_all(&mut sender, &meta).unwrap();
    disk.remove("mq/000000-0000000000.log").unwrap();
    assert!(matches!(try_install(&mut follower, meta, &bytes), Err(StoreError::Corrupt { .. })));
}

#[test]
fn a_snapshot_that_is_dropped_replaced_or_too_large_gives_its_space_back() {
    let ((leader, _), (follower, disk)) = (stores(3, COMMIT_BYTES as usize / 2), stores(1, 5));
    let (mut sender, meta) = take(&leader);
    let (bytes, used) = (read_all(&mut sender, &meta).unwrap(), disk.used());
    let (mut receiver, position) = (SnapshotReceiver::default(), meta.descriptor.position);
    let begin = |receiver: &mut SnapshotReceiver| {
        let event = receiver.write(&follower, FIRST_GROUP, meta.clone(), 0, &bytes[..bytes.len() - 1]);
        matches!(event, Some(SnapshotEvent::Written { .. })) && disk.used() >= used + COMMIT_BYTES
    };
    assert!(begin(&mut receiver));
    receiver.write(&follower, FIRST_GROUP, SnapshotMeta { crc: !meta.crc, ..meta.clone() }, 0, &bytes[..1]);
    assert_eq!(disk.list(layout::MQ).unwrap().len(), 1);
    assert!(begin(&mut receiver));
    receiver.discard(&follower, FIRST_GROUP, position);
    assert_eq!(disk.used(), used);
    assert!(begin(&mut receiver));
    receiver.discard_stalled(&follower, Instant::now() + STALL_MAX);
    assert_eq!(disk.used(), used);
    assert!(begin(&mut receiver));
    assert!(receiver.discard_all(&follower) && !receiver.discard_all(&follower));
    assert_eq!(disk.used(), used);
    disk.set_capacity(Some(used + COMMIT_BYTES));
    assert!(!begin(&mut receiver));
    assert_eq!(disk.used(), used);
    flush(&follower, chunk(1, 9));
    assert_eq!(sizes(&follower), [5, 9, 0]);
}

#[test]
fn a_snapshot_that_does_not_fit_stops_at_its_list_and_fails_after_a_pause() {
    let ((leader, _), (mut follower, disk)) = (stores(3, COMMIT_BYTES as usize), stores(1, 5));
    let (mut sender, meta) = take(&leader);
    let (bytes, used) = (read_all(&mut sender, &meta).unwrap(), disk.used());
    let (mut receiver, began) = (SnapshotReceiver::default(), Instant::now());
    disk.set_capacity(Some(used + 2 * COMMIT_BYTES));
    for (offset, block) in (0..).step_by(1 << 20).zip(bytes.chunks(1 << 20)) {
        assert!(receiver.write(&follower, FIRST_GROUP, meta.clone(), offset, block).is_none());
    }
    assert!(receiver.end_pauses(began).is_empty());
    assert!(matches!(receiver.end_pauses(Instant::now() + PAUSE)[..], [(FIRST_GROUP, SnapshotEvent::Failed { .. })]));
    disk.set_capacity(None);
    assert!(install(&mut follower, meta, &bytes));
}

#[test]
fn only_a_small_flush_that_deletes_gets_the_spare_of_a_full_disk() {
    let (files, memory) = stores(1, 1_000);
    memory.set_capacity(Some(memory.used()));
    memory.set_spare(1 << 20);
    let flush = |ops| Flush { file: StoreFile::First, batches: vec![(FIRST_GROUP, StoreBatch { ops })] };
    assert!(!deserves_spare(&flush(vec![chunk(1, 10_000)])));
    assert!(!deserves_spare(&flush(vec![chunk(0, 0), chunk(1, 500_000)])));

    let deletion = flush(vec![chunk(0, 0), chunk(1, 10_000)]);
    assert!(deserves_spare(&deletion));
    assert!(files.commit(&deletion).unwrap_err().is_full());
    files.commit_with_spare(&deletion).unwrap();

    // The spare space is reserved again.
    memory.set_capacity(Some(memory.used()));
    assert!(files.commit(&flush(vec![chunk(2, 10_000)])).unwrap_err().is_full());
}

#[test]
fn a_full_queue_keeps_the_last_chunk_of_a_snapshot_which_reveals_the_gap() {
    let (leader, _) = stores(3, 1_000);
    let (mut sender, meta) = take(&leader);
    let bytes = Bytes::from(read_all(&mut sender, &meta).unwrap());
    let (jobs, inbox) = channel();
    let jobs = Jobs { jobs, snapshot_jobs: channel().0, waiting: Arc::new(AtomicUsize::new(JOBS_MAX - 1)) };
    for range in [0..100, 100..200, 200..bytes.len()] {
        let op = SnapshotOp::Write { meta: meta.clone(), offset: range.start as u64, data: bytes.slice(range) };
        jobs.push(Job::Snapshot { group: FIRST_GROUP, op });
    }

    let (follower, _) = stores(0, 0);
    let mut receiver = SnapshotReceiver::default();
    let write = |job| {
        let Job::Snapshot { group, op: SnapshotOp::Write { meta, offset, data } } = job else { panic!("not a chunk") };
        receiver.write(&follower, group, meta, offset, &data)
    };
    let events: Vec<_> = inbox.try_iter().filter_map(write).collect();
    assert!(matches!(events[..], [SnapshotEvent::Written { upto: 100, .. }, SnapshotEvent::Failed { .. }]));
}
