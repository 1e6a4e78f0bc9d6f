//! Tiered storage: rules one by one, then seeded histories with competing leaders and a faulty bucket.

mod visits;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use triune_sim::{Counters, Rng};

use super::*;
use crate::Setting::*;
use crate::queue::tests::{append, fetch, record, restart, search, setup};
use crate::{
    Append, Batch, Block, Bucket, Cleaner, DeleteRecords, Fetch, Marker, NewTopic, OffsetTarget, Plan, QueueError,
    RawRecord, Sequence, Setting, TopicChange,
};

const DELAY_MS: u64 = 40;
const UPLOADER: u32 = 1;

#[derive(Debug, Default)]
struct MemBucket {
    objects: Mutex<BTreeMap<String, Bytes>>,
    /// It changes the result of the next read.
    fault: Mutex<Option<Fault>>,
}

type Fault = fn(Bytes) -> Result<Bytes, QueueError>;

const FAULTS: [Fault; 4] = [
    |_| Err(QueueError::BucketUnavailable),
    |bytes| Ok(bytes.slice(1..)),
    |bytes| Ok(bytes.slice(..0)),
    // The checksum of a batch does not cover its offset.
    |bytes| Ok([&bytes[..7], &[!bytes[7]], &bytes[8..]].concat().into()),
];

impl Bucket for MemBucket {
    fn read(&self, block: &Block) -> Result<Bytes, QueueError> {
        let object = self.objects.lock().unwrap().get(&block.key).cloned().ok_or(QueueError::ObjectLost)?;
        self.fault.lock().unwrap().take().unwrap_or(Ok)(
            object.slice(block.bytes.start as usize..block.bytes.end as usize),
        )
    }

    fn prefetch(&self, _: &Block) {}

    fn reject(&self, _: &Block) {}
}

fn change(settings: &[(Setting, &str)]) -> TopicChange {
    let edits = settings.iter().map(|(setting, text)| setting.set(text).unwrap()).collect();
    TopicChange { name: "t".into(), edits, ..TopicChange::default() }
}

fn reload(queue: &mut Queue, bucket: &Arc<MemBucket>) {
    restart(queue);
    queue.set_bucket(Some(bucket.clone()));
}

fn register(prefix: &str) -> Op {
    Op::Register(Registration { prefix: prefix.into(), disk: 1, directory: 1, is_alone: false })
}

fn reserve(queue: &Queue) -> Op {
    Op::Reserve(Reservation { prefix: format!("{}/", queue.manifest.ownership().name()), uploader: UPLOADER })
}

fn checks(queue: &Queue, now_ms: u64, reader: Option<u32>) -> Option<Checks> {
    queue.tier_checks(&CheckQuery { now_ms, reader, audit: Some(Audit::default()) })
}

/// Returns what follows from the checks of a member other than the uploader.
fn check(queue: &Queue, bucket: &MemBucket, now_ms: u64) -> Vec<Op> {
    let Some(Checks { inherited, read_backs, .. }) = checks(queue, now_ms, Some(UPLOADER + 1)) else { return vec![] };
    let objects = bucket.objects.lock().unwrap();
    let ops = read_backs.iter().map(|read_back| {
        let Range { start, end } = read_back.bytes;
        let bytes = objects.get(&read_back.key).and_then(|object| object.get(start as usize..end as usize));
        let verified = bytes.and_then(|bytes| read_back.verify(bytes));
        verified.map_or_else(|| Op::Withdraw(Keys(vec![read_back.key.clone()])), Op::Release)
    });
    ops.chain((!inherited.0.is_empty()).then_some(Op::Withdraw(inherited))).collect()
}

/// Does all the work that is due, without a fault.
fn settle(queue: &mut Queue, bucket: &Arc<MemBucket>, now_ms: u64) {
    loop {
        reload(queue, bucket);
        let mut cleaner = queue.cleaner("", now_ms, now_ms);
        std::iter::from_fn(|| cleaner.step()).for_each(|cleanups| assert!(queue.clean(&cleanups)));
        reload(queue, bucket);
        let Work { uploads, needs_retire, garbage, .. } = queue.tier_work(now_ms, DELAY_MS);
        let checked = check(queue, bucket, now_ms);
        if uploads.is_empty() && !needs_retire && garbage.is_empty() && checked.is_empty() {
            return (0..2).for_each(|_| reload(queue, bucket));
        }
        for (object, mut uploaded) in uploads.iter().map(|upload| upload.build().unwrap()) {
            uploaded.key = queue.apply_tier(&reserve(queue), now_ms, queue.digest()).unwrap();
            bucket.objects.lock().unwrap().insert(uploaded.key.clone(), object);
            queue.apply_tier(&Op::Commit(uploaded), now_ms, 0).unwrap();
        }
        garbage.iter().for_each(|key| _ = bucket.objects.lock().unwrap().remove(key));
        for op in checked.into_iter().chain([Op::Retire(()), Op::Forget(Keys(garbage))]) {
            queue.apply_tier(&op, now_ms, 0);
        }
        queue.check_invariants();
    }
}

/// Thirty batches of about 400 bytes in three objects. A record's time is its offset plus 1.
fn tiered(settings: &[(Setting, &str)]) -> (Queue, Arc<MemBucket>, triune_storage::MemDisk) {
    let ((mut queue, disk), bucket) = (setup(), Arc::default());
    queue.alter_topic(&change(&[&[(RemoteStorageEnable, "true"), (SegmentBytes, "1")], settings].concat())).unwrap();
    queue.apply_tier(&register("p/"), 0, 0);
    (1..=30).for_each(|timestamp_ms| _ = append(&mut queue, 0, &[RawRecord { timestamp_ms, ..record(330) }]));
    settle(&mut queue, &bucket, 30);
    (queue, bucket, disk)
}

fn starts(queue: &mut Queue) -> [i64; 4] {
    use OffsetTarget::{Earliest, EarliestLocal, EarliestPending, LatestTiered};
    [Earliest, EarliestLocal, LatestTiered, EarliestPending].map(|target| search(queue, 0, target).unwrap().0)
}

#[test]
fn local_retention_frees_the_disk_and_total_retention_the_bucket_after_the_delay() {
    let (mut queue, bucket, disk) = tiered(&[(LocalRetentionMs, "100"), (RetentionMs, "200")]);
    let objects = || bucket.objects.lock().unwrap().len();
    assert_eq!((starts(&mut queue), objects()), ([0, 0, 29, 30], 3));
    for (now_ms, expected, count) in [
        (110, [0, 0], 3),
        (111, [0, 10], 3),
        (210, [0, 30], 3),
        (211, [10, 30], 3),
        (250, [30, 30], 3),
        (251, [30, 30], 2),
        (290, [30, 30], 0),
    ] {
        settle(&mut queue, &bucket, now_ms);
        assert_eq!((&starts(&mut queue)[..2], objects()), (&expected[..], count), "at {now_ms}");
        assert_eq!(disk.used() == 0, expected[1] == 30, "at {now_ms}");
    }
    assert_eq!((starts(&mut queue), queue.stats().objects), ([30, 30, -1, 30], 0));
}

#[test]
fn both_limits_by_size_keep_at_least_their_bytes_and_need_no_bucket() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionBytes, "4000")]);
    assert_eq!(
        (starts(&mut queue), queue.stats().stored_bytes, queue.stats().tiered_bytes),
        ([0, 20, 29, 30], 4_000, 12_000)
    );
    bucket.objects.lock().unwrap().clear();
    for (limit, start) in [("8001", 0), ("8000", 10), ("1000", 27)] {
        queue.alter_topic(&change(&[(RetentionBytes, limit)])).unwrap();
        settle(&mut queue, &bucket, 30);
        assert_eq!(starts(&mut queue)[0], start);
    }
}

#[test]
fn records_wait_until_they_fill_an_object_or_are_old_enough() {
    let (mut queue, bucket, _) = tiered(&[]);
    queue.alter_topic(&change(&[(SegmentBytes, "800"), (SegmentMs, "50")])).unwrap();
    for (appends, now_ms, uploaded_end) in [(1, 79, 30), (1, 79, 32), (1, 79, 32), (0, 80, 33)] {
        (0..appends).for_each(|_| _ = append(&mut queue, 0, &[RawRecord { timestamp_ms: 30, ..record(330) }]));
        settle(&mut queue, &bucket, now_ms);
        assert_eq!(starts(&mut queue)[3], uploaded_end);
    }
    queue.alter_topic(&change(&[(RemoteCopyDisable, "true")])).unwrap();
    append(&mut queue, 0, &[record(900)]);
    assert_eq!(queue.tier_work(1_000, 0).uploads, []);
}

#[test]
fn turning_it_off_needs_a_confirmation_and_keeps_the_local_records() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionBytes, "4000")]);
    assert_eq!(queue.alter_topic(&change(&[(CleanupPolicy, "compact")])), Err(QueueError::CannotBeTiered));
    let delayed = crate::Settings::default().with(&change(&[(RemoteStorageEnable, "true"), (DelayTarget, "t")]).edits);
    assert_eq!(
        queue.create_topic(&NewTopic { settings: delayed, ..NewTopic::new("d", 1) }, 0),
        Err(QueueError::CannotBeTiered)
    );
    assert_eq!(queue.alter_topic(&change(&[(RemoteStorageEnable, "false")])), Err(QueueError::StillTiered));
    queue.alter_topic(&change(&[(RemoteStorageEnable, "false"), (RemoteDeleteOnDisable, "true")])).unwrap();
    [30, 30 + DELAY_MS].into_iter().for_each(|now_ms| settle(&mut queue, &bucket, now_ms));
    assert_eq!((starts(&mut queue), bucket.objects.lock().unwrap().len()), ([20, 20, -1, -1], 0));
}

#[test]
fn an_open_transaction_stays_local_and_an_aborted_one_is_listed_from_the_bucket() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionBytes, "0")]);
    let batch = Batch::build_transactional(&[record(1)], Sequence { producer_id: 7, epoch: 0, first: 0 });
    queue.append_admitted(&Append { topic: "t".into(), partition: 0, batch }, 0).unwrap();
    settle(&mut queue, &bucket, 30);
    assert_eq!(starts(&mut queue), [0, 30, 29, 30]);
    queue.write_marker("t", 0, Marker { producer_id: 7, epoch: 0, commit: false }, 30);
    settle(&mut queue, &bucket, 30);
    assert_eq!(starts(&mut queue), [0, 32, 31, 32]);
    let plan = queue.fetch(&Fetch { read_committed: true, ..fetch(&[(0, 29)], 10_000) });
    assert!(plan.reads_bucket());
    let fetched = plan.finish().remove(0).unwrap();
    assert_eq!((fetched.batches().count(), fetched.aborted[0].first_offset), (3, 30));
}

#[test]
fn only_another_member_reads_an_upload_back_unless_there_is_none() {
    let (queue, ..) = tiered(&[(LocalRetentionMs, "100")]);
    let counts = [Some(UPLOADER), Some(UPLOADER + 1), None].map(|it| checks(&queue, 200, it).unwrap().read_backs.len());
    assert_eq!(counts, [0, 1, 1]);
}

#[test]
fn records_whose_object_is_missing_or_corrupt_stay_local_and_are_uploaded_again() {
    let faults: [fn(&Bytes) -> Bytes; 2] =
        [|_| Bytes::new(), |it| [&it[..999], &[!it[999]], &it[1_000..]].concat().into()];
    for fault in faults {
        let (mut queue, bucket, _) = tiered(&[(LocalRetentionMs, "100")]);
        settle(&mut queue, &bucket, 111);
        let key = checks(&queue, 200, None).unwrap().read_backs.remove(0).key;
        bucket.objects.lock().unwrap().entry(key).and_modify(|object| *object = fault(object));
        for op in check(&queue, &bucket, 200) {
            queue.apply_tier(&op, 200, 0);
        }
        assert_eq!(starts(&mut queue), [0, 10, 9, 10]);
        settle(&mut queue, &bucket, 200);
        assert_eq!(starts(&mut queue), [0, 30, 29, 30]);
        assert_eq!(queue.fetch(&fetch(&[(0, 0)], 20_000)).finish().remove(0).unwrap().batches().count(), 30);
    }
}

#[test]
fn a_lost_object_is_irreparable_once_its_local_copy_is_gone() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionMs, "100")]);
    let key = checks(&queue, 200, None).unwrap().read_backs.remove(0).key;
    let audit = Audit { lost: Some(key.clone()), ..Audit::default() };
    let query = CheckQuery { now_ms: 200, reader: None, audit: Some(audit) };
    assert_eq!(queue.tier_checks(&query).unwrap().irreparable, None);
    settle(&mut queue, &bucket, 200);
    assert_eq!(queue.tier_checks(&query).unwrap().irreparable, Some(key));
}

#[test]
fn a_restored_cluster_drops_no_local_copy_for_an_object_of_the_old_one() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionMs, "100")]);
    let release = check(&queue, &bucket, 200).remove(0);
    queue.apply_tier(&register("restored/"), 200, 0);
    assert_eq!(queue.apply_tier(&release, 200, 0), None);
    settle(&mut queue, &bucket, 200);
    bucket.objects.lock().unwrap().retain(|key, _| key.starts_with("restored/"));
    assert_eq!(starts(&mut queue), [0, 30, 29, 30]);
    assert_eq!(queue.fetch(&fetch(&[(0, 0)], 20_000)).finish().remove(0).unwrap().batches().count(), 30);
}

#[test]
fn a_lost_object_is_irreparable_although_later_objects_have_local_copies() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionMs, "100")]);
    let key = checks(&queue, 111, None).unwrap().read_backs.remove(0).key;
    settle(&mut queue, &bucket, 111);
    let audit = Audit { lost: Some(key.clone()), ..Audit::default() };
    let query = CheckQuery { now_ms: 111, reader: None, audit: Some(audit) };
    assert_eq!(queue.tier_checks(&query).unwrap().irreparable, Some(key));
}

#[test]
fn the_bucket_is_relied_on_once_a_local_copy_is_gone() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionMs, "100")]);
    for (now_ms, is_relied_on) in [(110, false), (111, true), (200, true)] {
        settle(&mut queue, &bucket, now_ms);
        assert_eq!(queue.tier_work(now_ms, DELAY_MS).is_relied_on, is_relied_on, "at {now_ms}");
    }
}

#[test]
fn audits_and_backups_list_the_objects_in_use_with_their_lengths() {
    let (mut queue, bucket, _) = tiered(&[]);
    queue.apply_tier(&reserve(&queue), 30, 0).unwrap();
    reload(&mut queue, &bucket);
    let objects = bucket.objects.lock().unwrap();
    let expected = Vec::from_iter(objects.iter().map(|(key, object)| (key.clone(), object.len() as u64)));
    assert_eq!(checks(&queue, 30, None).unwrap().audits, expected);
    assert_eq!(objects_in_use(&*queue.store.rows.view().unwrap()).unwrap(), expected);
}

#[test]
fn two_partitions_share_an_object_and_one_read_back() {
    let (mut queue, bucket, _) = tiered(&[(LocalRetentionMs, "100")]);
    settle(&mut queue, &bucket, 200);
    append(&mut queue, 0, &[RawRecord { timestamp_ms: 200, ..record(20) }]);
    append(&mut queue, 1, &[RawRecord { timestamp_ms: 200, ..record(10) }]);
    settle(&mut queue, &bucket, 200);
    assert_eq!(checks(&queue, 400, None).unwrap().read_backs.len(), 1);

    settle(&mut queue, &bucket, 400);
    let plan = queue.fetch(&fetch(&[(1, 0)], 10_000));
    assert!(plan.reads_bucket());
    let fetched = plan.finish().remove(0).unwrap();
    let records = Vec::from_iter(fetched.batches().flat_map(|batch| batch.records().unwrap()));
    assert_eq!(records, [RawRecord { timestamp_ms: 200, ..record(10) }]);
}

#[test]
fn trimming_an_extent_keeps_the_later_ones() {
    let mut manifest = tiered(&[]).0.manifest;
    let id = manifest.partitions().next().unwrap().0;
    manifest.trim(id, 15);
    assert_eq!(Vec::from_iter(manifest.extents(id).above(0).map(Extent::end_offset)), [20, 30]);
}

#[test]
fn only_a_promotion_may_delete_the_objects_of_the_old_cluster() {
    for is_promotion in [true, false] {
        let mut queue = tiered(&[]).0;
        let key = checks(&queue, 30, None).unwrap().audits.remove(0).0;
        queue.on_rewound(is_promotion);
        queue.apply_tier(&register("new/"), 30, 0);
        assert_eq!(queue.manifest.ownership().may_delete(&key), is_promotion);
    }
}

type Entry = Box<dyn Fn(&mut Queue) -> Option<String>>;

/// Two replicas of one log. The first has applied all of it.
struct Simulation {
    rng: Rng,
    now_ms: u64,
    replicas: [Queue; 2],
    /// What the second replica has not applied.
    unapplied: std::collections::VecDeque<Entry>,
    bucket: Arc<MemBucket>,
    /// The records that were written to each partition.
    written: [Vec<RawRecord>; 2],
    /// No setting or client has allowed a higher start offset.
    start_max: [i64; 2],
    was_compacted: bool,
    /// What current and former leaders are doing.
    steps: Vec<Step>,
    counters: Counters,
}

enum Step {
    Reserve(Bytes, Uploaded),
    /// With the time of the reservation.
    Put(Bytes, Uploaded, u64),
    Delete(Vec<String>),
    Log(Op),
    Clean(Box<Cleaner>),
}

impl Simulation {
    fn log(&mut self, entry: impl Fn(&mut Queue) -> Option<String> + 'static) -> Option<String> {
        let result = entry(&mut self.replicas[0]);
        self.replicas[0].check_invariants();
        self.unapplied.push_back(Box::new(entry));
        result
    }

    fn log_op(&mut self, op: &Op) -> Option<String> {
        let (op, now_ms, seed) = (Op::from_bytes(op.to_bytes()).unwrap(), self.now_ms, self.rng.below(u64::MAX));
        self.log(move |queue| queue.apply_tier(&op, now_ms, seed))
    }

    fn alter(&mut self, settings: &[(Setting, &str)]) {
        let change = change(settings);
        self.log(move |queue| queue.alter_topic(&change).unwrap().name.into());
    }

    fn act(&mut self) {
        self.now_ms += 1;
        let (replica, partition) = (self.rng.below(2) as usize, self.rng.below(2) as usize);
        match self.rng.below(100) {
            0..20 => self.produce(partition),
            20..30 => reload(&mut self.replicas[replica], &self.bucket),
            30..35 => self.unapplied.drain(..).for_each(|entry| _ = entry(&mut self.replicas[1])),
            35..45 => self.begin_round(replica),
            45..80 => self.continue_round(),
            80..82 => self.administer(partition),
            _ => self.consume(partition),
        }
    }

    fn produce(&mut self, partition: usize) {
        let first = self.written[partition].len();
        for offset in (first as i64..).take(self.rng.range(1, 4) as usize) {
            let (key, timestamp_ms) =
                (Some(self.rng.below(40).to_string().into()), self.now_ms as i64 - self.rng.below(9) as i64);
            self.written[partition].push(RawRecord {
                offset,
                key,
                timestamp_ms,
                ..record(self.rng.below(400) as usize)
            });
        }
        let batch = Batch::build(&self.written[partition][first..], None);
        let append = Append { topic: "t".into(), partition: partition as i32, batch };
        self.log(move |queue| queue.append(&append, 0).map(|_| None).unwrap());
    }

    fn administer(&mut self, partition: usize) {
        let ends = [0, 1].map(|it| self.written[it].len() as i64);
        let (tiers, limit) =
            ([(RemoteStorageEnable, "true"), (CleanupPolicy, "delete")], self.rng.below(3_000).to_string());
        match self.rng.below(12) {
            0 => {
                self.log(|queue| {
                    queue.delete_topic("t").and(queue.create_topic(&NewTopic::new("t", 2), 0)).unwrap().name.into()
                });
                (self.written, self.start_max, self.was_compacted) = Default::default();
            }
            1 => {
                let off = [
                    (RemoteStorageEnable, "false"),
                    (RemoteDeleteOnDisable, "true"),
                    (CleanupPolicy, "compact,delete"),
                ];
                self.alter(&[&off[..], &[(SegmentBytes, "1"), (MinCleanableDirtyRatio, "0")]].concat());
                (self.start_max, self.was_compacted) = (ends, true);
            }
            2..5 => {
                let below = self.rng.below(ends[partition] as u64 + 1) as i64;
                let request = DeleteRecords { topic: "t".into(), partition: partition as i32, below: Some(below) };
                self.log(move |queue| queue.delete_records(&request).map(|_| None).unwrap());
                self.start_max[partition] = self.start_max[partition].max(below);
            }
            5..9 => self.alter(&[&tiers[..], &[(LocalRetentionBytes, &limit)]].concat()),
            _ => self.alter(&[&tiers[..], &[(LocalRetentionMs, &limit[..limit.len().min(2)])]].concat()),
        }
    }

    fn begin_round(&mut self, replica: usize) {
        let queue = &self.replicas[replica];
        let Work { uploads, needs_retire, garbage, .. } = queue.tier_work(self.now_ms, DELAY_MS);
        self.steps
            .extend(uploads.iter().filter_map(Upload::build).map(|(object, uploaded)| Step::Reserve(object, uploaded)));
        self.steps.extend((needs_retire && self.rng.coin()).then_some(Step::Log(Op::Retire(()))));
        self.steps.extend(check(queue, &self.bucket, self.now_ms).into_iter().map(Step::Log));
        self.steps.extend((!garbage.is_empty()).then_some(Step::Delete(garbage)));
        self.steps.extend(
            Some(queue.cleaner("", self.now_ms, self.now_ms)).filter(|it| !it.is_done()).map(Box::new).map(Step::Clean),
        );
    }

    /// After any step, its leader may die or learn no result.
    fn continue_round(&mut self) {
        let Some(index) = self.rng.index(self.steps.len()) else { return };
        let next = match self.steps.swap_remove(index) {
            Step::Reserve(object, uploaded) => {
                let key = self.log_op(&reserve(&self.replicas[0])).unwrap();
                Step::Put(object, Uploaded { key, ..uploaded }, self.now_ms)
            }
            // A request times out long before the delay ends.
            Step::Put(.., since_ms) if since_ms + DELAY_MS <= self.now_ms => return,
            Step::Put(mut object, uploaded, _) => {
                if self.rng.below(8) == 0 {
                    object.truncate(object.len() / 2);
                    self.counters.hit("upload corrupt");
                }
                assert_eq!(self.bucket.objects.lock().unwrap().insert(uploaded.key.clone(), object), None);
                Step::Log(Op::Commit(uploaded))
            }
            Step::Delete(keys) => {
                keys.iter().for_each(|key| _ = self.bucket.objects.lock().unwrap().remove(key));
                self.counters.hit("object deleted");
                Step::Log(Op::Forget(Keys(keys)))
            }
            Step::Log(op) => {
                if let (None, Op::Commit(_)) = (self.log_op(&op), op) {
                    self.counters.hit("upload outdated");
                }
                return;
            }
            Step::Clean(mut cleaner) => {
                let Some(cleanups) = cleaner.step() else { return };
                if self.log(move |queue| queue.clean(&cleanups).then(String::new)).is_none() {
                    return;
                }
                Step::Clean(cleaner)
            }
        };
        self.steps.extend((self.rng.below(8) > 0).then_some(next));
    }

    fn consume(&mut self, partition: usize) {
        let (queue, index) = (&mut self.replicas[0], partition as i32);
        let (offsets, written) = (queue.offsets("t", index).unwrap(), &self.written[partition]);
        assert!(offsets.start <= self.start_max[partition], "records have vanished");
        let Some(skipped) = self.rng.index((offsets.end - offsets.start) as usize) else { return };
        let (offset, fault) = (offsets.start + skipped as i64, FAULTS.get(self.rng.below(12) as usize).copied());
        *self.bucket.fault.lock().unwrap() = fault;
        let plan = queue.fetch(&fetch(&[(index, offset)], self.rng.below(3_000) as usize));
        let (reads_bucket, result) = (plan.reads_bucket(), plan.finish().remove(0));
        if fault.is_some() && self.bucket.fault.lock().unwrap().take().is_none() {
            self.counters.hit("read failed");
            return assert!(result.is_err() && reads_bucket);
        }
        let fetched = result.unwrap();
        let records: Vec<_> = fetched.batches().flat_map(|batch| batch.records().unwrap()).collect();
        assert!(records.iter().all(|record| *record == written[record.offset as usize]));
        if reads_bucket {
            self.counters.hit(if self.was_compacted { "compacted records read" } else { "bucket read" });
        }
        if !self.was_compacted {
            let first = records[0].offset;
            assert!(
                first <= offset
                    && records[..] == written[first as usize..][..records.len()]
                    && offset < first + records.len() as i64
            );
            let time_ms = written[offset as usize].timestamp_ms;
            let found = written[offsets.start as usize..].iter().find(|record| record.timestamp_ms >= time_ms).unwrap();
            assert_eq!(search(queue, index, OffsetTarget::Time(time_ms)), Ok((found.offset, found.timestamp_ms)));
        }
    }

    fn judge(mut self) -> Counters {
        self.unapplied.drain(..).for_each(|entry| _ = entry(&mut self.replicas[1]));
        self.replicas.iter_mut().for_each(|queue| reload(queue, &self.bucket));
        let [first, queue] = &mut self.replicas;
        assert_eq!((first.digest(), first.stats()), (queue.digest(), queue.stats()));
        (1..3).for_each(|round| settle(queue, &self.bucket, self.now_ms + round * DELAY_MS));
        let in_use = queue.manifest.partitions().flat_map(|(_, all)| all.above(0)).map(|extent| extent.key.clone());
        let in_use = std::collections::BTreeSet::from_iter(in_use);
        assert!(self.bucket.objects.lock().unwrap().keys().eq(&in_use), "the bucket differs from the rows");
        for partition in 0..2 {
            queue.delete_records(&DeleteRecords { topic: "t".into(), partition, below: None }).unwrap();
        }
        (3..5).for_each(|round| settle(queue, &self.bucket, self.now_ms + round * DELAY_MS));
        let crate::QueueStats { stored_bytes, tiered_bytes, objects, .. } = queue.stats();
        assert_eq!((stored_bytes, tiered_bytes, objects, self.bucket.objects.lock().unwrap().len()), (0, 0, 0, 0));
        self.counters
    }
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn consumers_get_the_written_records_and_the_bucket_ends_equal_to_the_rows() {
    let replay = "cargo test --workspace --lib tier:: -- --include-ignored".into();
    let plan = triune_sim::Plan { first_seed: 0, seeds: 40, steps_max: 0, replay };
    let summary = plan.run(|seed| {
        let mut sim = Simulation {
            rng: Rng::new(seed),
            now_ms: 10,
            replicas: [setup().0, setup().0],
            unapplied: Default::default(),
            bucket: Arc::default(),
            written: Default::default(),
            start_max: [0; 2],
            was_compacted: false,
            steps: Vec::new(),
            counters: Counters::default(),
        };
        sim.replicas.iter_mut().for_each(|queue| reload(queue, &sim.bucket));
        sim.log_op(&register("p/"));
        sim.alter(&[(RemoteStorageEnable, "true"), (LocalRetentionBytes, "1000")]);
        (0..1_000).for_each(|_| sim.act());
        Ok::<_, String>(triune_sim::SeedRun { steps: 1_000, counters: sim.judge(), ..Default::default() })
    });
    assert!(summary.failure.is_none(), "{summary}");
    let seen =
        ["bucket read", "compacted records read", "read failed", "upload outdated", "upload corrupt", "object deleted"];
    summary.counters.require(&seen).unwrap();
}
