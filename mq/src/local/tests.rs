//! A local queue on a simulated disk with power loss, exhausted space and bit rot.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_sim::Rng;
use triune_storage::{Fate, MemDisk};

use super::*;
use crate::Setting::{self, *};
use crate::{DELIVER_AT_HEADER, Settings};

fn open(disk: &MemDisk) -> Result<LocalQueue, LocalQueueError> {
    LocalQueue::open_on(Arc::new(disk.clone()), || 1_000_000)
}

fn topic(name: &str, texts: &[(Setting, &str)]) -> NewTopic {
    let edits: Vec<_> = texts.iter().map(|(setting, text)| setting.set(text).unwrap()).collect();
    NewTopic { settings: Settings::default().with(&edits), ..NewTopic::new(name, 1) }
}

fn read_all(queue: &LocalQueue, topic: &str) -> Vec<RawRecord> {
    let (mut offset, mut all) = (queue.offsets(topic, 0).unwrap().start, Vec::new());
    while let records @ [.., last] = queue.read(topic, 0, offset).unwrap().as_slice() {
        offset = last.offset + 1;
        all.extend_from_slice(records);
    }
    all
}

fn last_values(records: &[RawRecord]) -> BTreeMap<Option<Bytes>, &RawRecord> {
    records.iter().map(|record| (record.key.clone(), record)).collect()
}

#[test]
fn a_directory_of_an_older_format_is_rejected_and_left_as_it_is() {
    let disk = MemDisk::new();
    open(&disk).unwrap().create_topic(&topic("t", &[])).unwrap();
    open(&disk).unwrap().append("t", 0, &[RawRecord::new("one")]).unwrap();
    disk.rename(STATE_FILE, OLDER_STATE_FILE).unwrap();
    let names = || ["", "segments"].map(|dir| disk.list(dir).unwrap());
    let before = names();
    assert_eq!(open(&disk).err(), Some(LocalQueueError::OlderFormat));
    assert_eq!(names(), before);
}

#[test]
fn invalid_calls_change_nothing() {
    let mut queue = open(&MemDisk::new()).unwrap();
    assert_eq!([(); 2].map(|()| queue.create_topic(&NewTopic::new("t", 2))), [Ok(true), Ok(false)]);
    let (one, unknown) = ([RawRecord::new("one")], LocalQueueError::Queue(QueueError::UnknownTopicOrPartition));
    assert_eq!(queue.append("t", 2, &one), Err(unknown.clone()));
    assert_eq!(queue.commit("g", "u", 0, 0), Err(unknown));
    assert_eq!(queue.commit("", "t", 0, 0), Err(LocalQueueError::Offset(ErrorCode::INVALID_GROUP_ID)));
    assert!(matches!(queue.append("t", 1, &[]), Err(LocalQueueError::Batch(_))));
    assert!(matches!(
        queue.append("t", 1, &[RawRecord::new(vec![0; BATCH_BYTES_MAX])]),
        Err(LocalQueueError::Batch(_))
    ));
    assert_eq!(queue.read("t", 1, 1), Err(QueueError::OffsetOutOfRange.into()));
    assert_eq!((queue.append("t", 1, &one), queue.committed("g", "t", 1)), (Ok(0..1), None));
    assert_eq!(queue.read("t", 1, 0).unwrap(), [RawRecord { timestamp_ms: 1_000_000, ..RawRecord::new("one") }]);
}

#[test]
fn cleaning_removes_expired_records_and_their_files_but_no_offsets() {
    let disk = MemDisk::new();
    let mut queue = open(&disk).unwrap();
    queue.create_topic(&topic("t", &[(RetentionMs, "1000")])).unwrap();
    queue.append("t", 0, &[RawRecord::new(vec![7; 5000])]).unwrap();
    queue.commit("g", "t", 0, 1).unwrap();
    queue.clean().unwrap();
    assert_eq!((queue.offsets("t", 0), disk.list("segments").unwrap().len()), (Ok(0..1), 1));
    drop(queue);
    let mut queue = LocalQueue::open_on(Arc::new(disk.clone()), || 1 << 40).unwrap();
    queue.commit("other", "t", 0, 0).unwrap();
    queue.clean().unwrap();
    assert_eq!((queue.offsets("t", 0), disk.list("segments").unwrap().len()), (Ok(1..1), 0));
    assert_eq!(queue.committed("g", "t", 0), Some(1));
}

#[test]
fn delayed_records_move_once_when_they_are_due() {
    let disk = MemDisk::new();
    let mut queue = open(&disk).unwrap();
    queue.create_topic(&topic("t", &[])).unwrap();
    queue.create_topic(&topic("later", &[(DelayTarget, "t")])).unwrap();
    let at = |ms: &'static str| RawRecord {
        headers: vec![(DELIVER_AT_HEADER.into(), Some(ms.into()))],
        ..RawRecord::new(ms)
    };
    queue.append("later", 0, &[at("2000000"), at("999999")]).unwrap();
    queue.deliver_due().unwrap();
    assert_eq!(queue.offsets("t", 0), Ok(0..1));
    let mut queue = LocalQueue::open_on(Arc::new(disk.power_loss(&mut |_| Fate::Lost)), || 2_000_000).unwrap();
    queue.deliver_due().unwrap();
    assert!(read_all(&queue, "t").into_iter().flat_map(|record| record.value).eq(["999999", "2000000"]));
}

#[test]
fn a_full_disk_rejects_an_append_and_is_left_by_deleting_a_topic() {
    let (disk, large) = (MemDisk::new(), [RawRecord::new(vec![7; 500_000])]);
    let mut queue = open(&disk).unwrap();
    ["old", "new"].into_iter().for_each(|name| assert_eq!(queue.create_topic(&topic(name, &[])), Ok(true)));
    queue.append("old", 0, &large).unwrap();
    queue.commit("g", "old", 0, 1).unwrap();
    disk.set_capacity(Some(disk.used() + 200_000));
    let rejected = queue.append("new", 0, &large);
    assert!(matches!(rejected, Err(LocalQueueError::Store(StoreError::Disk(DiskError::NoSpace { .. })))));
    assert_eq!((queue.offsets("new", 0), read_all(&queue, "old").len()), (Ok(0..0), 1));
    queue.delete_topic("old").unwrap();
    assert_eq!((queue.append("new", 0, &large), queue.committed("g", "old", 0)), (Ok(0..1), None));
    assert!(queue.topics().map(|topic| topic.name).eq(["new"]));
}

#[test]
fn nothing_is_served_after_a_failed_sync_or_from_a_corrupt_file() {
    let disk = MemDisk::new();
    let mut queue = open(&disk).unwrap();
    queue.create_topic(&topic("t", &[])).unwrap();
    queue.append("t", 0, &[RawRecord::new("one")]).unwrap();
    assert!(disk.flip("segments/000000-0000000000.log", 68, 1));
    assert_eq!(queue.read("t", 0, 0), Err(QueueError::Storage.into()));
    disk.fail_op(1);
    queue.append("t", 0, &[RawRecord::new("two")]).unwrap_err();
    assert_eq!(queue.read("t", 0, 1), Err(StoreError::Poisoned.into()));
}

/// What the calls so far should have left.
#[derive(Clone, Default)]
struct Model {
    records: Vec<RawRecord>,
    committed: Option<i64>,
}

#[test]
fn power_loss_keeps_every_call_that_returned_and_tears_none() {
    let seed = std::env::var("SEED").map_or(0, |seed| seed.parse().unwrap());
    let seeds = std::env::var("SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    let mut removed = 0;
    for seed in seed..seed + seeds {
        let (mut rng, mut disk, mut model) = (Rng::new(seed), MemDisk::new(), Model::default());
        let texts = [&[(CleanupPolicy, "compact"), (SegmentBytes, "1")][..], &[(RetentionBytes, "2000")]];
        let mut queue = open(&disk).unwrap();
        queue.create_topic(&topic("t", texts[seed as usize % 2])).unwrap();
        for _ in 0..8 {
            disk.cut_power_after(rng.below(200));
            let mut attempted = model.clone();
            while call(&mut queue, &mut attempted, &mut rng).is_ok() {
                model = attempted.clone();
            }
            disk = disk.power_loss(&mut |_| *rng.pick(&[Fate::Lost, Fate::Kept, Fate::Torn]).unwrap());
            queue = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            let (offsets, committed) = (queue.offsets("t", 0).unwrap(), queue.committed("g", "t", 0));
            let matches = |it: &Model| (it.records.len() as i64, it.committed) == (offsets.end, committed);
            model = [model, attempted].into_iter().find(matches).unwrap_or_else(|| panic!("seed {seed}"));
            let (read, expected) = (read_all(&queue, "t"), &model.records[offsets.start as usize..]);
            let is_complete = if seed % 2 == 0 { offsets.start == 0 } else { read == expected };
            assert!(is_complete && read.iter().all(|record| expected.contains(record)), "seed {seed}");
            assert_eq!(last_values(&read), last_values(expected), "seed {seed}");
        }
        removed += u64::from(read_all(&queue, "t").len() < model.records.len());
    }
    assert!(removed > seeds / 2);
}

fn call(queue: &mut LocalQueue, model: &mut Model, rng: &mut Rng) -> Result<(), LocalQueueError> {
    let end = model.records.len();
    match rng.below(5) {
        0 => queue.clean(),
        1 => queue.commit("g", "t", 0, *model.committed.insert(rng.below(1000) as i64)),
        _ => {
            for offset in (end as i64..).take(rng.range(1, 4) as usize) {
                let (key, value) = (Some(rng.below(6).to_string().into()), vec![offset as u8; 200]);
                model.records.push(RawRecord { offset, timestamp_ms: 1, key, ..RawRecord::new(value) });
            }
            let offsets = queue.append("t", 0, &model.records[end..])?;
            assert_eq!(offsets, end as i64..model.records.len() as i64);
            Ok(())
        }
    }
}
