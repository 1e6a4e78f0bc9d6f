//! Retention and compaction: rules one by one, then seeded histories with competing cleaners.

use std::collections::BTreeMap;

use triune_sim::Rng;
use triune_storage::{MemDisk, StoreBatch};

use super::*;
use crate::Setting::*;
use crate::queue::tests::{JUMP, append, fetch, record, restart, rewind, search, setup, take};
use crate::{Append, Batch, Compression, OffsetTarget, Plan, Publish, RawRecord, TopicChange, Txn};

const COMPACT: [(Setting, &str); 4] =
    [(CleanupPolicy, "compact"), (SegmentBytes, "1"), (MinCleanableDirtyRatio, "0"), (DeleteRetentionMs, "50")];

fn set(queue: &mut Queue, settings: &[(Setting, &str)]) {
    let edits = settings.iter().map(|(setting, text)| setting.set(text).unwrap()).collect();
    queue.alter_topic(&TopicChange { name: "t".into(), edits, ..TopicChange::default() }).unwrap();
}

fn setup_with(settings: &[(Setting, &str)]) -> (Queue, MemDisk) {
    let (mut queue, disk) = setup();
    set(&mut queue, settings);
    (queue, disk)
}

fn run_cleaner(queue: &mut Queue, now_ms: u64) {
    let mut cleaner = queue.cleaner("", now_ms, now_ms);
    while let Some(cleanups) = cleaner.step() {
        assert!(queue.clean(&cleanups));
    }
}

/// Returns the offsets that remain.
fn clean(queue: &mut Queue, now_ms: u64) -> Vec<i64> {
    restart(queue);
    run_cleaner(queue, now_ms);
    (0..2).for_each(|_| restart(queue));
    // The other partition is empty, or has the marker of a gap.
    let other = queue.fetch(&fetch(&[(1, 0)], 1)).finish().remove(0);
    let mut stored = batches(queue);
    stored.extend(other.iter().flat_map(|fetched| fetched.batches()));
    let unserved = queue.stats().stored_bytes - stored.iter().map(|batch| batch.bytes().len() as u64).sum::<u64>();
    assert_eq!(unserved % crate::batch::HEADER_BYTES as u64, 0, "only empty batches are stored but not served");
    records(queue).iter().map(|record| record.offset).collect()
}

fn start_offset(queue: &Queue) -> i64 {
    queue.offsets("t", 0).unwrap().start
}

fn batches(queue: &mut Queue) -> Vec<Batch> {
    let (mut all, mut offset) = (Vec::new(), start_offset(queue));
    while offset < search(queue, 0, OffsetTarget::Latest).unwrap().0 {
        let fetched = queue.fetch(&fetch(&[(0, offset)], offset as usize % 3 * 200)).finish().remove(0).unwrap();
        assert!(fetched.batches().all(|batch| batch.view().count() > 0), "an empty batch from offset {offset} on");
        offset = fetched.batches().last().expect("a fetch makes progress").end_offset();
        all.extend(fetched.batches());
    }
    all
}

fn records(queue: &mut Queue) -> Vec<RawRecord> {
    let start = start_offset(queue);
    batches(queue).iter().flat_map(Batch::records).flatten().filter(|record| record.offset >= start).collect()
}

fn delete(queue: &mut Queue, below: Option<i64>) -> Result<i64, QueueError> {
    queue.delete_records(&DeleteRecords { topic: "t".into(), partition: 0, below })
}

fn append_at(queue: &mut Queue, times: impl IntoIterator<Item = i64>, bytes: usize) {
    times.into_iter().for_each(|timestamp_ms| _ = append(queue, 0, &[RawRecord { timestamp_ms, ..record(bytes) }]));
}

fn keyed(key: &str, value: Option<&'static str>) -> RawRecord {
    RawRecord {
        timestamp_ms: 10,
        key: Some(key.to_owned().into()),
        value: value.map(Bytes::from),
        ..RawRecord::default()
    }
}

#[test]
fn retention_by_time_never_removes_a_younger_record() {
    let (mut queue, disk) = setup_with(&[(RetentionMs, "100")]);
    append_at(&mut queue, [10, -1, 30, 20, 40], 1);
    assert_eq!(clean(&mut queue, 110), [0, 1, 2, 3, 4]);
    assert_eq!(clean(&mut queue, 130), [1, 2, 3, 4]);
    assert_eq!(queue.cleaner("", 130, 130).step(), None, "an idle partition is not read");
    assert_eq!(clean(&mut queue, 131), [4]);
    assert_eq!((clean(&mut queue, 141), disk.used()), (vec![], 0));
    assert_eq!(append(&mut queue, 0, &[record(1)]), 5);
}

fn arrive(queue: &mut Queue, timestamp_ms: i64, now_ms: u64) {
    let batch = Batch::build(&[RawRecord { timestamp_ms, ..record(1) }], None);
    queue.append(&Append { topic: "t".into(), partition: 0, batch }, now_ms).unwrap();
}

#[test]
fn a_batch_that_arrives_late_gets_the_whole_retention() {
    let (mut queue, _disk) = setup_with(&[(RetentionMs, "100")]);
    arrive(&mut queue, 950, 950);
    arrive(&mut queue, 10, 1_000);
    arrive(&mut queue, 10, 1_050);
    assert_eq!(clean(&mut queue, 1_050), [0, 1, 2]);
    assert_eq!(clean(&mut queue, 1_100), [1, 2]);
    assert_eq!(queue.cleaner("", 1_100, 1_100).step(), None, "a partition that waits is not read");
    assert_eq!(clean(&mut queue, 1_101), [2]);
    assert!(clean(&mut queue, 1_151).is_empty());
}

#[test]
fn an_import_outlasts_a_retention_that_is_set_later_but_not_a_size_limit() {
    let (mut queue, _disk) = setup();
    (0..2).for_each(|_| arrive(&mut queue, 10, 100_000));
    set(&mut queue, &[(RetentionMs, "100")]);
    assert_eq!(clean(&mut queue, 100_100), [0, 1]);
    set(&mut queue, &[(RetentionBytes, "1")]);
    assert_eq!(clean(&mut queue, 100_100), [1]);
}

#[test]
fn retention_and_compaction_pass_the_gap_of_a_restore() {
    let (mut queue, disk) = setup_with(&[(RetentionMs, "100")]);
    append_at(&mut queue, [10], 1);
    rewind(&mut queue, 20);
    append_at(&mut queue, [30], 1);
    assert_eq!(clean(&mut queue, 111), [JUMP + 1, JUMP + 2]);
    assert_eq!(start_offset(&queue), 1, "a reader in the gap must not be out of range");
    assert_eq!(search(&mut queue, 0, OffsetTarget::Earliest).unwrap().0, JUMP + 2);
    assert_eq!((clean(&mut queue, 131), disk.used()), (vec![], 0));

    let (mut queue, _) = setup_with(&COMPACT);
    append(&mut queue, 0, &[keyed("a", Some("old")), keyed("b", Some("kept"))]);
    rewind(&mut queue, 10);
    append(&mut queue, 0, &[keyed("a", Some("new"))]);
    append(&mut queue, 0, &[keyed("c", Some("last"))]);
    let mut offsets = clean(&mut queue, 20);
    offsets.retain(|offset| *offset != JUMP + 2);
    assert_eq!(offsets, [1, JUMP + 3, JUMP + 4], "apart from the marker");
}

#[test]
fn timestamps_and_retention_follow_the_wall_time_but_tombstones_elapsed_time() {
    let clean_at = |queue: &mut Queue, now_ms, wall_time_ms| {
        restart(queue);
        let mut cleaner = queue.cleaner("", now_ms, wall_time_ms);
        std::iter::from_fn(|| cleaner.step()).for_each(|cleanups| assert!(queue.clean(&cleanups)));
        (0..2).for_each(|_| restart(queue));
        records(queue).iter().map(|record| record.timestamp_ms).collect::<Vec<_>>()
    };
    let (mut queue, _disk) = setup_with(&[(RetentionMs, "100"), (TimestampType, "LogAppendTime")]);
    queue.set_wall_offset(-8_000);
    let batch = Batch::build(&[record(1)], None);
    queue.append(&Append { topic: "t".into(), partition: 0, batch }, 9_000).unwrap();
    assert_eq!(clean_at(&mut queue, 9_100, 1_100), [1_000]);
    assert!(clean_at(&mut queue, 9_100, 1_101).is_empty());

    let (mut queue, _disk) = setup_with(&COMPACT);
    for record in [keyed("a", None), keyed("b", Some("1"))] {
        append(&mut queue, 0, &[record]);
    }
    let counts = [(100, 100), (101, 9_000), (150, 20)]
        .map(|(now_ms, wall_time_ms)| clean_at(&mut queue, now_ms, wall_time_ms).len());
    assert_eq!(counts, [2, 2, 1]);
}

#[test]
fn retention_by_size_keeps_the_limit_and_does_not_read_what_it_removes() {
    let (mut queue, disk) = setup_with(&[(RetentionBytes, "250000")]);
    append_at(&mut queue, 1..=30, 100_000);
    restart(&mut queue);
    assert!(disk.flip("mq/000000-0000000015.log", 7, 1));
    assert_eq!(clean(&mut queue, 0), [27, 28, 29]);
    assert_eq!((disk.used(), queue.cleaner("", 0, 0).step()), (queue.stats().stored_bytes, None));
}

#[test]
fn deleted_records_are_hidden_immediately_from_fetches_and_searches() {
    let (mut queue, _) = setup();
    append(&mut queue, 0, &[90, 10, 30].map(|timestamp_ms| RawRecord { timestamp_ms, ..record(1) }));
    append_at(&mut queue, [20], 1);
    assert_eq!([5, -2].map(|below| delete(&mut queue, Some(below))), [Err(QueueError::OffsetOutOfRange); 2]);
    assert_eq!([1, 0].map(|below| delete(&mut queue, Some(below))), [Ok(1); 2]);
    for _ in 0..2 {
        assert_eq!(queue.fetch(&fetch(&[(0, 0)], 1)).finish(), [Err(QueueError::OffsetOutOfRange)]);
        let targets = [OffsetTarget::Time(0), OffsetTarget::Time(31), OffsetTarget::MaxTimestamp];
        assert_eq!(targets.map(|target| search(&mut queue, 0, target).unwrap()), [(1, 10), (-1, -1), (2, 30)]);
        assert_eq!(clean(&mut queue, 0), [1, 2, 3]);
    }
    assert_eq!(delete(&mut queue, None), Ok(4));
    assert_eq!(search(&mut queue, 0, OffsetTarget::MaxTimestamp), Ok((-1, -1)));
}

#[test]
fn deleting_records_frees_space_on_a_full_disk_in_the_topic_that_filled_it() {
    let (mut queue, disk) = setup();
    append_at(&mut queue, 1..4, 100_000);
    restart(&mut queue);
    disk.set_capacity(Some(disk.used()));
    append_at(&mut queue, [4], 100_000);
    let rejected = take(&mut queue);
    assert!(queue.store.rows.commit(rejected.clone()).is_err());
    delete(&mut queue, Some(2)).unwrap();
    run_cleaner(&mut queue, 0);
    assert_eq!(clean_after(&mut queue, rejected), [2, 3]);
}

fn clean_after(queue: &mut Queue, uncommitted: StoreBatch) -> Vec<i64> {
    let rows = uncommitted.followed_by(take(queue));
    queue.store.rows.commit(rows).unwrap();
    clean(queue, 0)
}

#[test]
fn a_cleanup_that_a_change_of_settings_overtakes_is_skipped() {
    let (mut queue, _) = setup_with(&[(RetentionMs, "1")]);
    append_at(&mut queue, [1], 1);
    restart(&mut queue);
    let cleanups = queue.cleaner("", 9, 9).step().unwrap();
    set(&mut queue, &[(RetentionMs, "100")]);
    assert!(!queue.clean(&cleanups));
    assert_eq!(clean(&mut queue, 9), [0]);
}

#[test]
fn compaction_keeps_the_last_value_and_a_tombstone_for_its_time() {
    let (mut queue, _) = setup_with(&COMPACT);
    append(&mut queue, 0, &[keyed("a", Some("1")), keyed("b", Some("1")), keyed("c", Some("1"))]);
    append(&mut queue, 0, &[keyed("a", Some("2"))]);
    append(&mut queue, 0, &[keyed("c", None), keyed("d", None)]);
    assert_eq!(
        [100, 149, 150].map(|now_ms| clean(&mut queue, now_ms)),
        [vec![1, 3, 4, 5], vec![1, 3, 4, 5], vec![1, 3, 5]]
    );
    assert_eq!(search(&mut queue, 0, OffsetTarget::Time(0)), Ok((1, 10)));
    clean(&mut queue, 150);
    assert_eq!(queue.cleaner("", 999, 999).step(), None);
}

#[test]
fn a_compaction_in_several_steps_serves_only_batches_with_records() {
    let (mut queue, _) = setup_with(&COMPACT);
    let late = RawRecord { timestamp_ms: 90, ..keyed("a", Some("1")) };
    append(&mut queue, 0, &[keyed("b", Some("1")), late]);
    for _ in 0..8 {
        append(&mut queue, 0, &[RawRecord { value: Some(vec![0; STEP_READ_BYTES].into()), ..keyed("a", None) }]);
        restart(&mut queue);
    }
    assert_eq!(clean(&mut queue, 100), [0, 9]);
    let headers = batches(&mut queue).into_iter().map(|batch| (batch.end_offset(), batch.view().max_timestamp_ms()));
    assert_eq!(Vec::from_iter(headers), [(2, 10), (10, 10)]);
}

#[test]
fn each_setting_can_delay_compaction() {
    let delays: [&[_]; 3] = [
        &[(MinCompactionLagMs, "100")],
        &[(SegmentBytes, "999"), (SegmentMs, "100")],
        &[(MinCleanableDirtyRatio, "0.6")],
    ];
    for delay in delays {
        let (mut queue, _) = setup_with(&COMPACT);
        let write_and_clean = |queue: &mut Queue, now_ms| {
            append(queue, 0, &[keyed("a", Some("1"))]);
            clean(queue, now_ms)
        };
        write_and_clean(&mut queue, 10);
        set(&mut queue, delay);
        assert_eq!([109, 110].map(|now_ms| write_and_clean(&mut queue, now_ms)), [vec![0, 1], vec![2]], "{delay:?}");
    }
}

#[test]
fn a_compacted_topic_rejects_what_it_cannot_compact() {
    let (mut queue, _) = setup();
    let mut compressed = Batch::build(&[keyed("a", Some("1"))], None).bytes().to_vec();
    compressed[22] = 1;
    let compressed = Batch::split(compressed.into()).next().unwrap();
    let send = |queue: &mut Queue, batch| queue.append(&Append { topic: "t".into(), partition: 0, batch }, 0).err();
    assert_eq!(send(&mut queue, compressed), None);
    set(&mut queue, &COMPACT);
    let keyless = Batch::build(&[keyed("a", None), record(1)], None).compress(Compression::Gzip).unwrap();
    assert_eq!(send(&mut queue, keyless), Some(QueueError::KeyRequired));
    assert_eq!(send(&mut queue, Batch::build(&[keyed("a", None), record(1)], None)), Some(QueueError::KeyRequired));
    let txn = Txn { success: vec![Publish::new("t", "v").into()], ..Txn::default() };
    assert_eq!(crate::queue::tests::check_records(&queue, &txn, true), Err(QueueError::KeyRequired));
    assert_eq!(delete(&mut queue, None), Err(QueueError::OnlyCompacted));

    append(&mut queue, 0, &[keyed("a", None), keyed("b", Some("1"))]);
    assert_eq!(
        [100, 999].map(|now_ms| clean(&mut queue, now_ms)),
        [[1, 2]; 2],
        "the value in the undecodable batch must stay deleted"
    );
}

#[test]
fn the_longest_lag_overrides_the_other_reasons_to_wait() {
    let (mut queue, _) =
        setup_with(&[(CleanupPolicy, "compact"), (MaxCompactionLagMs, "100"), (MinCleanableDirtyRatio, "1")]);
    let remaining = [109, 110, 209, 210].map(|now_ms| {
        append(&mut queue, 0, &[keyed("a", Some("1"))]);
        clean(&mut queue, now_ms)
    });
    assert_eq!(remaining, [vec![0], vec![1], vec![1, 2], vec![3]]);
}

#[test]
fn a_timestamp_in_the_future_is_rejected_or_replaced() {
    let (mut queue, _) = setup_with(&[(TimestampAfterMaxMs, "4"), (RetentionMs, "1")]);
    let early = Append { topic: "t".into(), partition: 0, batch: Batch::build(&[keyed("a", None)], None) };
    assert_eq!(queue.append(&early, 5), Err(QueueError::TimestampTooNew));
    set(&mut queue, &[(TimestampType, "LogAppendTime")]);
    assert_eq!(queue.append(&early, 5).unwrap().append_time_ms, Some(5));
    assert_eq!((search(&mut queue, 0, OffsetTarget::Time(0)), clean(&mut queue, 7)), (Ok((0, 5)), vec![]));
}

fn append_compressed(queue: &mut Queue, records: &[RawRecord], codec: Compression) {
    let batch = Batch::build(records, None).compress(codec).unwrap();
    queue.append(&Append { topic: "t".into(), partition: 0, batch }, 0).unwrap();
}

#[test]
fn compressed_batches_are_searched_and_compacted() {
    let (mut queue, _) = setup_with(&COMPACT);
    let records = [("a", 10), ("b", 30), ("c", 20)]
        .map(|(key, timestamp_ms)| RawRecord { timestamp_ms, ..keyed(key, Some("1")) });
    append_compressed(&mut queue, &records, Compression::Gzip);
    for target in [OffsetTarget::Time(11), OffsetTarget::MaxTimestamp] {
        assert_eq!(search(&mut queue, 0, target), Ok((1, 30)));
    }
    append_compressed(&mut queue, &[keyed("b", None), keyed("c", Some("2"))], Compression::Lz4);
    assert_eq!([100, 999].map(|now_ms| clean(&mut queue, now_ms)), [vec![0, 3, 4], vec![0, 4]]);
    assert!(batches(&mut queue).iter().map(Batch::compression).eq([Compression::Gzip, Compression::Lz4]));
}

#[test]
fn a_batch_that_grows_in_compaction_is_counted() {
    let (mut queue, _) = setup_with(&COMPACT);
    // One large block of lz4 finds repetitions that the queue's small blocks cannot share.
    let mut rng = Rng::new(0);
    let value = Vec::from_iter((0..30_000).map(|_| rng.below(256) as u8)).repeat(6);
    let plain = Batch::build(&[keyed("a", None), RawRecord { value: Some(value.into()), ..keyed("a", None) }], None);
    let (header, records) = plain.bytes().split_at(crate::batch::HEADER_BYTES);
    let frame = lz4_flex::frame::FrameInfo::new().block_size(lz4_flex::frame::BlockSize::Max4MB);
    let mut bytes = header.to_vec();
    crate::batch::compression::write_lz4(frame, records, &mut bytes);
    let length = bytes.len() as u32 - 12;
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[22] = Compression::Lz4 as u8;
    let (crc, before) = (crc32c::crc32c(&bytes[21..]), bytes.len() as u64);
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    queue.append(&Append { topic: "t".into(), partition: 0, batch: Batch::parse(bytes.into()).unwrap() }, 0).unwrap();
    assert!(clean(&mut queue, 100) == [1] && queue.stats().stored_bytes > before);
    set(&mut queue, &[(CleanupPolicy, "delete"), (RetentionBytes, "0")]);
    assert!(clean(&mut queue, 100).is_empty());
}

/// What a consumer that reads all these records ends up with.
fn table(records: &[RawRecord]) -> BTreeMap<Option<Bytes>, &RawRecord> {
    let mut table: BTreeMap<_, _> = records.iter().map(|record| (record.key.clone(), record)).collect();
    table.retain(|_, record| record.value.is_some());
    table
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn competing_cleaners_keep_every_last_value_on_every_replica() {
    let (mut applied, mut outdated) = (0, 0);
    for seed in 0..16 {
        let (mut rng, mut model, mut cleaners) = (Rng::new(seed), Vec::new(), [None, None]);
        let settings = [&COMPACT[..], &[(CleanupPolicy, "compact,delete"), (RetentionMs, "400")]].concat();
        let mut replicas = [(); 2].map(|()| setup_with(&settings));
        let mut in_flight = [StoreBatch::default(), StoreBatch::default()];
        for now in 1..600 {
            let (at, base) = (rng.below(2) as usize, model.len());
            match rng.below(40) {
                0..10 => {
                    for offset in (base as i64..).take(rng.range(1, 4) as usize) {
                        let record = keyed(&rng.below(5 + 3 * seed).to_string(), (rng.below(4) > 0).then_some("v"));
                        model.push(RawRecord { offset, timestamp_ms: now as i64, ..record });
                    }
                    let codec =
                        [Compression::None, Compression::Snappy, Compression::Lz4][rng.below(1 + seed % 3) as usize];
                    replicas.iter_mut().for_each(|(queue, _)| append_compressed(queue, &model[base..], codec));
                }
                10 => {
                    let below = rng.below(base as u64 / 3 + 1) as i64;
                    replicas.iter_mut().for_each(|(queue, _)| _ = delete(queue, Some(below)).unwrap());
                }
                choice @ 11..20 => {
                    let (queue, mut rows) = (&mut replicas[at].0, std::mem::take(&mut in_flight[at]));
                    if choice > 12 {
                        queue.store.rows.commit(std::mem::take(&mut rows)).unwrap();
                        queue.rows_done(rng.below(9_000) as usize);
                    }
                    if choice == 13 {
                        restart(queue);
                    }
                    in_flight[at] = rows.followed_by(take(queue));
                    let start = start_offset(queue) as usize;
                    let read = records(queue);
                    assert!(read.is_sorted_by(|a, b| a.offset < b.offset), "seed {seed}");
                    assert!(table(&read) == table(&model[start..]), "seed {seed} at {now}");
                }
                _ => {
                    let mut cleaner = cleaners[at].take().unwrap_or_else(|| replicas[at].0.cleaner("", now, now));
                    let Some(cleanups) = cleaner.step() else { continue };
                    let [first, second] = replicas.each_mut().map(|(queue, _)| queue.clean(&cleanups));
                    assert_eq!(first, second, "seed {seed}");
                    *(if first { &mut applied } else { &mut outdated }) += cleanups.len();
                    cleaners[at] = (first && rng.below(20) > 0).then_some(cleaner);
                }
            }
        }
        assert_eq!(replicas[0].0.digest(), replicas[1].0.digest(), "seed {seed}");
        for ((mut queue, disk), rows) in replicas.into_iter().zip(in_flight) {
            clean_after(&mut queue, rows);
            set(&mut queue, &[(RetentionMs, "-1")]);
            (7..30).for_each(|n| _ = clean(&mut queue, n * 100));
            let start = start_offset(&queue) as usize;
            let read = records(&mut queue);
            assert!(table(&read) == table(&model[start..]) && read.len() <= table(&read).len() + 1, "seed {seed}");
            delete(&mut queue, None).unwrap();
            assert_eq!((clean(&mut queue, 0), disk.used()), (vec![], 0), "seed {seed}");
        }
    }
    assert!(applied > 300 && outdated > 30, "{applied} applied, {outdated} outdated");
}
