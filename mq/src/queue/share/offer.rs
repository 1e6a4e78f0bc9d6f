//! What a server reads before it logs an operation of a share group: records to acquire, and copies for dead letters.
//!
//! The ShareFetch handler calls it for one group at a time.
//!
//! ```text
//! Poll ─ share_availability ─▶ Availability ─ finish its plan ─▶ Offer: batches, and an Acquisition for the log
//! ```
//! Applying an operation reads no records, so the acquisition says which offsets have some. Any replica can do these
//! reads. One that lags only proposes what has no effect.

use std::ops::Range;

use bytes::Bytes;

use super::acknowledge::DEAD_LETTERS_MAX;
use super::op::{Acquisition, Copies, OffsetRange, Partition};
use super::settings::Rules;
use super::state::LocalPartition;
use super::window::{State, Window};
use crate::names::TopicPartition;
use crate::wire::AcquiredRecords;
use crate::{
    BATCH_BYTES_DEFAULT, Batch, CommittedFilter, Compression, Fetch, FetchPartition, FetchPlan, Fetched, Plan, Queue,
    QueueError,
};

/// A consumer's request for records from one group.
#[derive(Clone, Debug, PartialEq)]
pub struct Poll {
    /// The share group.
    pub group_id: String,
    /// The share group's settings.
    pub rules: Rules,
    /// The partitions, which use up the limits in this order. Those of other groups are ignored.
    pub partitions: Vec<Partition>,
    /// The maximum number of records, for all partitions together.
    pub records_max: usize,
    /// Whether `records_max` may be exceeded to finish a batch.
    pub whole_batches: bool,
    /// The size limit for all partitions together. The first batch may exceed it.
    pub bytes_max: usize,
    /// An estimate of the log time.
    pub now_ms: u64,
}

/// What a [`Poll`] finds. If `plan` is empty and nothing is unstarted or exhausted, there is nothing to log.
#[derive(Clone, Debug, PartialEq)]
pub struct Availability {
    /// The partitions without a start offset, which need an [`Op::Start`](super::Op::Start).
    pub unstarted: Vec<Partition>,
    /// The partitions that need an [`Op::Hold`](super::Op::Hold), because the share group has begun or ceased to keep
    /// dead letters.
    pub outdated_holds: Vec<Partition>,
    /// The partitions with records whose last delivery attempt has timed out. They need an
    /// [`Op::Acknowledge`](super::Op::Acknowledge) without acknowledgements.
    pub exhausted: Vec<Partition>,
    /// Whether such records are omitted from `exhausted`, because the dead-letter topic is missing or unusable.
    pub awaits_dead_letter_topic: bool,
    /// The ends of the partitions in which a new record could be delivered immediately.
    pub idle: Vec<FetchPartition>,
    /// When the next lock expires.
    pub next_expiry_ms: Option<u64>,
    /// Reads the available records.
    pub plan: OfferPlan,
}

/// Yields an [`Offer`] for each of its partitions.
#[derive(Clone, Debug, PartialEq)]
pub struct OfferPlan {
    fetch: FetchPlan,
    available_ranges: Vec<AvailableRanges>,
    records_max: usize,
    whole_batches: bool,
}

/// Records that a consumer can get.
#[derive(Clone, Debug, PartialEq)]
pub struct Offer {
    /// What to log. It has no ranges if earlier partitions have used up the limits.
    pub acquisition: Acquisition,
    batches: Vec<Batch>,
}

/// Yields one [`Copies`], with the first of the wanted records or more.
#[derive(Clone, Debug, PartialEq)]
pub struct CopyPlan {
    fetch: FetchPlan,
    wanted: Vec<i64>,
}

/// The available offsets of one partition.
#[derive(Clone, Debug, PartialEq)]
struct AvailableRanges {
    partition: Partition,
    /// The ranges in ascending order, each with whether its records must be delivered one at a time.
    ranges: Vec<(Range<i64>, bool)>,
}

impl Queue {
    /// Finds what a consumer of a share group can get now, in time linear in the number of partitions and spans.
    pub(crate) fn share_availability(&self, poll: &Poll) -> Availability {
        let Poll { group_id, rules, now_ms, .. } = poll;
        let can_archive = rules.dead_letter_topic.is_empty() || self.dead_letter_partitions(rules).is_some();
        let mut unstarted = Vec::new();
        let mut outdated_holds = Vec::new();
        let mut exhausted = Vec::new();
        let mut awaits_dead_letter_topic = false;
        let mut idle = Vec::new();
        let mut available_ranges = Vec::new();
        let mut next_expiry_ms = None;
        let mut fetch = Fetch { bytes_max: poll.bytes_max, read_committed: rules.read_committed, ..Fetch::default() };
        let mut wanted = poll.records_max as i64;

        for &partition in &poll.partitions {
            let Some(place) = self.local_partition(partition) else { continue };
            let Some(window) = self.shares.window(group_id, &place) else {
                unstarted.push(partition);
                continue;
            };
            if window.holds_records != rules.keeps_dead_letters() {
                outdated_holds.push(partition);
            }
            let with = |state| window.stored().filter(move |(_, span)| span.state(rules, *now_ms) == state);
            next_expiry_ms = with(State::Locked).map(|(_, span)| span.locked_until_ms).chain(next_expiry_ms).min();
            if with(State::Exhausted).next().is_some() {
                // Without a usable dead-letter topic, each poll would log an acknowledgement that fails.
                if can_archive {
                    exhausted.push(partition);
                } else {
                    awaits_dead_letter_topic = true;
                }
            }

            let LocalPartition { name: TopicPartition { topic, index }, offsets } = &place;
            let (stable_offset, record_bytes) = self.stable_offset_and_record_bytes(topic, *index);
            let end = if rules.read_committed { stable_offset } else { offsets.end };
            // Nothing is delivered from this offset on, because too many earlier records are unfinished.
            let limit = window.limit(rules, self.shares.has_capacity(group_id));
            let at = |offset, bytes_max| FetchPartition { topic: topic.clone(), partition: *index, offset, bytes_max };
            let ranges = available(window, end, poll);
            match ranges.first().map(|(first, _)| first.start) {
                Some(first) if first < limit && wanted > 0 => {
                    let count = ranges.iter().map(|(it, _)| (it.end.min(limit) - it.start).max(0)).sum::<i64>();
                    // `record_bytes` is an average, so the read allows for records of twice that size.
                    let bytes = record_bytes.saturating_mul(2 * count.min(wanted) as usize).max(READ_BYTES_MIN);
                    fetch.partitions.push(at(first.max(offsets.start), bytes));
                    available_ranges.push(AvailableRanges { partition, ranges });
                    wanted -= count;
                }
                // Nothing is available, but a new record would be. The caller waits for one at the end.
                None if end < limit => idle.push(at(end, 0)),
                // The window is full, or earlier partitions have enough records.
                _ => {}
            }
        }

        let plan = OfferPlan {
            fetch: self.fetch(&fetch),
            available_ranges,
            records_max: poll.records_max,
            whole_batches: poll.whole_batches,
        };
        Availability { unstarted, outdated_holds, exhausted, awaits_dead_letter_topic, idle, next_expiry_ms, plan }
    }

    /// Reads records for the [`Remainder`](super::Remainder) of an acknowledgement.
    pub(crate) fn share_copies(&self, partition: Partition, offsets: &[Range<i64>]) -> CopyPlan {
        let wanted: Vec<_> = offsets.iter().cloned().flatten().take(DEAD_LETTERS_MAX).collect();
        // For an unknown partition the name is empty, so the fetch has the error.
        let LocalPartition { name: TopicPartition { topic, index }, offsets } =
            self.local_partition(partition).unwrap_or_default();
        let offset = wanted.first().map_or(offsets.start, |first| offsets.start.max(*first));
        let partitions = vec![FetchPartition { topic, partition: index, offset, bytes_max: COPIES_BYTES_MAX }];
        CopyPlan { fetch: self.fetch(&Fetch { partitions, bytes_max: COPIES_BYTES_MAX, ..Fetch::default() }), wanted }
    }
}

/// Lists the available ranges below `end`, each with whether its records must be delivered one at a time.
///
/// As in Kafka, a record is delivered alone in its last attempt, so that it does not fail because of another record.
fn available(window: &Window, end: i64, Poll { rules, now_ms, .. }: &Poll) -> Vec<(Range<i64>, bool)> {
    let spans = window.spans(0..end).filter(|(_, span)| span.state(rules, *now_ms) == State::Available);
    // With a limit of two deliveries, no record is delivered alone.
    spans.map(|(offsets, span)| (offsets, span.deliveries >= (rules.deliveries_max - 1).max(2))).collect()
}

impl OfferPlan {
    /// Lists the partitions that have available records.
    pub(crate) fn partitions(&self) -> Vec<Partition> {
        self.available_ranges.iter().map(|it| it.partition).collect()
    }
}

impl Plan for OfferPlan {
    type Item = Offer;

    /// Whether the fetch is slow. The offer itself decodes only compacted batches, and those are always in the store.
    fn is_slow(&self) -> bool {
        self.fetch.is_slow()
    }

    fn reads_bucket(&self) -> bool {
        self.fetch.reads_bucket()
    }

    fn finish(self) -> Vec<Result<Offer, QueueError>> {
        let mut left = self.records_max as i64;
        let results = self.fetch.finish().into_iter().zip(&self.available_ranges);
        results
            .map(|(fetched, available_ranges)| Ok(available_ranges.offer(&fetched?, &mut left, self.whole_batches)))
            .collect()
    }
}

impl AvailableRanges {
    /// Offers the available offsets of the batches, and subtracts the number of records from `left`.
    fn offer(&self, fetched: &Fetched, left: &mut i64, whole_batches: bool) -> Offer {
        let mut offer =
            Offer { acquisition: Acquisition { partition: self.partition, ranges: Vec::new() }, batches: Vec::new() };
        let mut filter = CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
        let mut offset = fetched.log_start_offset;
        // Retention has removed the records below the start offset.
        self.offer_gap(0..offset, &mut offer);
        // The fetch began at the first available offset, so whatever is missing before a batch is a gap.
        for batch in fetched.batches() {
            if *left <= 0 || offer.acquisition.ranges.len() >= RANGES_MAX {
                break;
            }
            // Markers and aborted batches have nothing to deliver.
            let runs = if filter.accepts(&batch) { runs(&batch) } else { Vec::new() };
            let end = batch.end_offset();
            offer.batches.push(batch);
            // The empty run at the end offers the gap after the last record.
            for run in runs.into_iter().chain(std::iter::once(end..end)) {
                self.offer_gap(offset..run.start, &mut offer);
                for (offsets, is_alone) in self.within(run.start.max(offset)..run.end) {
                    let has_records = offer.acquisition.ranges.iter().any(|range| range.has_records);
                    // A record that must be delivered alone waits for the next offer if this one has others.
                    if (is_alone && has_records) || offer.acquisition.ranges.len() >= RANGES_MAX {
                        return offer;
                    }
                    let count_max = if whole_batches { i64::MAX } else { *left };
                    let count = (offsets.end - offsets.start).min(if is_alone { 1 } else { count_max });
                    offer.push(OffsetRange { offsets: offsets.start..offsets.start + count, has_records: true });
                    *left -= count;
                    if is_alone || (*left <= 0 && !whole_batches) {
                        return offer;
                    }
                }
                offset = offset.max(run.end);
            }
        }
        offer
    }

    /// Offers the available ones among offsets without records, so that they become done.
    fn offer_gap(&self, gap: Range<i64>, offer: &mut Offer) {
        for (offsets, _) in self.within(gap) {
            offer.push(OffsetRange { offsets, has_records: false });
        }
    }

    /// Lists the parts of the available ranges that lie in `offsets`.
    fn within(&self, offsets: Range<i64>) -> impl Iterator<Item = (Range<i64>, bool)> {
        let later = self.ranges.iter().skip(self.ranges.partition_point(|(range, _)| range.end <= offsets.start));
        let clipped =
            later.map(move |(it, is_alone)| (it.start.max(offsets.start)..it.end.min(offsets.end), *is_alone));
        clipped.take_while(|(range, _)| !range.is_empty())
    }
}

/// Returns the offsets of a batch that have records. Only compaction leaves gaps.
fn runs(batch: &Batch) -> Vec<Range<i64>> {
    let whole = batch.base_offset()..batch.end_offset();
    let is_compacted = i64::from(batch.view().count()) < whole.end - whole.start;
    if !is_compacted {
        return vec![whole];
    }
    let Ok(inflated) = batch.view().inflate() else { return vec![whole] };
    let runs = inflated.records().map(|record| record.map(|it| it.offset..it.offset + 1));
    runs.collect::<Result<_, _>>().unwrap_or_else(|_| vec![whole])
}

impl Offer {
    /// Returns the size of the batches that the offer keeps in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.bytes().len()).sum()
    }

    /// Returns the batches that hold these records.
    pub fn records(&self, acquired: &[AcquiredRecords]) -> Vec<Bytes> {
        let is_needed = |batch: &&Batch| {
            let next = acquired.get(acquired.partition_point(|it| it.last_offset < batch.base_offset()));
            next.is_some_and(|it| it.first_offset < batch.end_offset())
        };
        self.batches.iter().filter(is_needed).map(|batch| batch.bytes().clone()).collect()
    }

    /// Adds offsets to the acquisition, and merges them with the last range if it is of the same kind.
    fn push(&mut self, OffsetRange { offsets, has_records }: OffsetRange) {
        let ranges = &mut self.acquisition.ranges;
        match ranges.last_mut().filter(|last| last.offsets.end == offsets.start && last.has_records == has_records) {
            Some(last) => last.offsets.end = offsets.end,
            None => ranges.push(OffsetRange { offsets, has_records }),
        }
    }
}

impl Plan for CopyPlan {
    type Item = Copies;

    /// Always true, because copying may have to decompress batches.
    fn is_slow(&self) -> bool {
        true
    }

    fn reads_bucket(&self) -> bool {
        self.fetch.reads_bucket()
    }

    fn finish(self) -> Vec<Result<Copies, QueueError>> {
        self.fetch.finish().into_iter().map(|fetched| copy(&fetched?, &self.wanted)).collect()
    }
}

/// Copies the wanted records, each into a batch of its own. A record that is gone or too large gets an empty copy.
fn copy(fetched: &Fetched, wanted: &[i64]) -> Result<Copies, QueueError> {
    let mut copies = Copies::new();
    let mut bytes = 0;
    let mut wanted = wanted.iter().copied().peekable();
    while let Some(offset) = wanted.next_if(|offset| *offset < fetched.log_start_offset) {
        copies.insert(offset, Bytes::new());
    }
    for batch in fetched.batches() {
        if wanted.peek().is_none_or(|offset| *offset >= batch.end_offset()) {
            continue;
        }
        // A decoded header takes up to 32 times its encoded size, so the records stay encoded.
        let inflated = batch.view().inflate().or(Err(QueueError::Storage))?;
        let mut records = inflated.records().peekable();
        while let Some(offset) = wanted.next_if(|offset| *offset < batch.end_offset()) {
            while records.next_if(|record| record.as_ref().is_ok_and(|it| it.offset < offset)).is_some() {}
            let next = records.peek().map(Result::as_ref).transpose().or(Err(QueueError::Storage))?;
            let record = next.filter(|it| it.offset == offset && it.content.len() <= BATCH_BYTES_DEFAULT);
            let copy =
                record.map(|it| Batch::of_contents([it.content].into_iter(), it.timestamp_ms, Compression::None));
            let copy = copy.map(|batch| batch.bytes().clone()).unwrap_or_default();
            bytes += copy.len();
            copies.insert(offset, copy);
            if bytes >= COPIES_BYTES_MAX {
                return Ok(copies);
            }
        }
    }
    Ok(copies)
}

/// A read is sized by the partition's average record, but never below this.
const READ_BYTES_MIN: usize = 64 << 10;
/// Bounds the size of an acquisition.
const RANGES_MAX: usize = 1_000;
/// Copying stops at this size. One more record may follow, so an entry has at most 2 MiB of copies.
const COPIES_BYTES_MAX: usize = 1 << 20;
