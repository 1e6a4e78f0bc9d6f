//! What a proposer reads before it logs an operation: records to acquire, and copies for dead letters.
//!
//! Any replica can do this. One that lags only proposes what has no effect.

use std::ops::Range;

use bytes::Bytes;

use super::op::{Claim, Copies, Partition, Piece};
use super::settings::Rules;
use super::settle::{LETTERS_MAX, dead_letter_partitions};
use super::state::Place;
use super::window::{State, Window};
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
    /// The group's settings.
    pub rules: Rules,
    /// They use up the limits in this order. Those that the group does not hold are ignored.
    pub partitions: Vec<Partition>,
    /// For all partitions together.
    pub records_max: usize,
    /// Whether `records_max` may be exceeded to finish a batch.
    pub whole_batches: bool,
    /// For all partitions together. The first batch may exceed it.
    pub bytes_max: usize,
    /// An estimate of the log time.
    pub now_ms: u64,
}

/// What a [`Poll`] finds. If `plan` is empty and nothing is unstarted or exhausted, there is nothing to log.
#[derive(Clone, Debug, PartialEq)]
pub struct Outlook {
    /// These need an [`Op::Start`](super::Op::Start).
    pub unstarted: Vec<Partition>,
    /// These need an [`Op::Settle`](super::Op::Settle) without acknowledgements.
    pub exhausted: Vec<Partition>,
    /// The ends of the partitions in which a new record could be delivered at once.
    pub idle: Vec<FetchPartition>,
    /// When the next lock ends.
    pub next_expiry_ms: Option<u64>,
    /// Reads the available records.
    pub plan: OfferPlan,
}

/// Yields an [`Offer`] for each of its [partitions](OfferPlan::partitions).
#[derive(Clone, Debug, PartialEq)]
pub struct OfferPlan {
    fetch: FetchPlan,
    vacancies: Vec<Vacancies>,
    records_max: usize,
    whole_batches: bool,
}

/// Records that a consumer can get.
#[derive(Clone, Debug, PartialEq)]
pub struct Offer {
    /// It has no pieces if earlier partitions have used up the limits.
    pub claim: Claim,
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
struct Vacancies {
    partition: Partition,
    /// In ascending order, each with whether its records must be delivered one at a time.
    ranges: Vec<(Range<i64>, bool)>,
}

/// Finds what a consumer can get now, in time linear in the number of partitions and spans.
pub fn outlook(queue: &Queue, poll: &Poll) -> Outlook {
    let Poll { group_id, rules, now_ms, records_max, .. } = poll;
    let (mut unstarted, mut exhausted, mut idle, mut vacancies) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut fetch = Fetch { bytes_max: poll.bytes_max, read_committed: rules.read_committed, ..Fetch::default() };
    let can_settle = rules.dead_letter_topic.is_empty() || dead_letter_partitions(queue, rules).is_some();
    let (mut next_expiry_ms, mut wanted) = (None, *records_max as i64);
    for &partition in &poll.partitions {
        let Some(place) = queue.place_of(partition) else { continue };
        let Some(window) = queue.shares.window(group_id, &place) else {
            unstarted.push(partition);
            continue;
        };
        let with = |state| window.stored().filter(move |(_, span)| span.state(rules, *now_ms) == state);
        next_expiry_ms = with(State::Locked).map(|(_, span)| span.locked_until_ms).chain(next_expiry_ms).min();
        exhausted.extend(with(State::Exhausted).next().filter(|_| can_settle).map(|_| partition));
        let Place { name: (topic, index), offsets } = &place;
        let (stable_offset, record_bytes) = queue.stable_offset_and_record_bytes(topic, *index);
        let end = if rules.read_committed { stable_offset } else { offsets.end };
        let limit = window.limit(rules, queue.shares.has_room(group_id));
        let at = |offset, bytes_max| FetchPartition { topic: topic.clone(), partition: *index, offset, bytes_max };
        let ranges = available(window, end, poll);
        match ranges.first().map(|(first, _)| first.start) {
            Some(first) if first < limit && wanted > 0 => {
                let count = ranges.iter().map(|(it, _)| (it.end.min(limit) - it.start).max(0)).sum::<i64>();
                let bytes = record_bytes.saturating_mul(2 * count.min(wanted) as usize).max(READ_BYTES_MIN);
                fetch.partitions.push(at(first.max(offsets.start), bytes));
                vacancies.push(Vacancies { partition, ranges });
                wanted -= count;
            }
            None if end < limit => idle.push(at(end, 0)),
            _ => {}
        }
    }
    let (fetch, records_max, whole_batches) = (queue.fetch(&fetch), *records_max, poll.whole_batches);
    let plan = OfferPlan { fetch, vacancies, records_max, whole_batches };
    Outlook { unstarted, exhausted, idle, next_expiry_ms, plan }
}

/// Reads records for the [`Rest`](super::Rest) of a settlement.
pub fn copies(queue: &Queue, partition: Partition, offsets: &[Range<i64>]) -> CopyPlan {
    let wanted: Vec<_> = offsets.iter().cloned().flatten().take(LETTERS_MAX).collect();
    let ((topic, index), start) = queue.place_of(partition).map(|it| (it.name, it.offsets.start)).unwrap_or_default();
    let offset = wanted.first().map_or(start, |first| start.max(*first));
    let partitions = vec![FetchPartition { topic, partition: index, offset, bytes_max: COPIES_BYTES_MAX }];
    CopyPlan { fetch: queue.fetch(&Fetch { partitions, bytes_max: COPIES_BYTES_MAX, ..Fetch::default() }), wanted }
}

/// As in Kafka, a record is alone in its last delivery, so that it does not fail for another record's fault.
fn available(window: &Window, end: i64, Poll { rules, now_ms, .. }: &Poll) -> Vec<(Range<i64>, bool)> {
    let spans = window.spans(0..end).filter(|(_, span)| span.state(rules, *now_ms) == State::Available);
    spans.map(|(offsets, span)| (offsets, span.deliveries >= (rules.deliveries_max - 1).max(2))).collect()
}

impl OfferPlan {
    /// Lists the partitions that have available records.
    pub fn partitions(&self) -> Vec<Partition> {
        self.vacancies.iter().map(|it| it.partition).collect()
    }
}

impl Plan for OfferPlan {
    type Item = Offer;

    /// Only compacted batches are decoded, and those are always in the store.
    fn is_slow(&self) -> bool {
        self.fetch.is_slow()
    }

    fn reads_bucket(&self) -> bool {
        self.fetch.reads_bucket()
    }

    fn finish(self) -> Vec<Result<Offer, QueueError>> {
        let mut left = self.records_max as i64;
        let results = self.fetch.finish().into_iter().zip(&self.vacancies);
        results.map(|(fetched, vacancies)| Ok(vacancies.offer(&fetched?, &mut left, self.whole_batches))).collect()
    }
}

impl Vacancies {
    /// Claims the available offsets of the batches, and takes the number of records from `left`.
    fn offer(&self, fetched: &Fetched, left: &mut i64, whole_batches: bool) -> Offer {
        let mut offer = Offer { claim: Claim { partition: self.partition, pieces: Vec::new() }, batches: Vec::new() };
        let mut filter = CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
        let mut offset = fetched.log_start_offset;
        self.within(0..offset).for_each(|(offsets, _)| offer.push(offsets, false));
        // The fetch began at the first vacancy, so whatever is missing before a batch is a gap.
        for batch in fetched.batches() {
            if *left <= 0 || offer.claim.pieces.len() >= PIECES_MAX {
                break;
            }
            let (runs, end) = (if filter.accepts(&batch) { runs(&batch) } else { Vec::new() }, batch.end_offset());
            offer.batches.push(batch);
            for run in runs.into_iter().chain(std::iter::once(end..end)) {
                self.within(offset..run.start).for_each(|(offsets, _)| offer.push(offsets, false));
                for (offsets, is_alone) in self.within(run.start.max(offset)..run.end) {
                    let has_records = offer.claim.pieces.iter().any(|piece| piece.has_records);
                    if (is_alone && has_records) || offer.claim.pieces.len() >= PIECES_MAX {
                        return offer;
                    }
                    let count_max = if whole_batches { i64::MAX } else { *left };
                    let count = (offsets.end - offsets.start).min(if is_alone { 1 } else { count_max });
                    offer.push(offsets.start..offsets.start + count, true);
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
    let Some(Ok(inflated)) = is_compacted.then(|| batch.view().inflate()) else { return vec![whole] };
    let runs = inflated.records().map(|record| record.map(|it| it.offset..it.offset + 1));
    runs.collect::<Result<_, _>>().unwrap_or_else(|_| vec![whole])
}

impl Offer {
    /// Returns the size of the batches that it keeps in memory.
    pub fn bytes(&self) -> usize {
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

    fn push(&mut self, offsets: Range<i64>, has_records: bool) {
        let pieces = &mut self.claim.pieces;
        match pieces.last_mut().filter(|last| last.offsets.end == offsets.start && last.has_records == has_records) {
            Some(last) => last.offsets.end = offsets.end,
            None => pieces.push(Piece { offsets, has_records }),
        }
    }
}

impl Plan for CopyPlan {
    type Item = Copies;

    /// It may have to decompress batches.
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

fn copy(fetched: &Fetched, wanted: &[i64]) -> Result<Copies, QueueError> {
    let (mut copies, mut bytes, mut wanted) = (Copies::new(), 0, wanted.iter().copied().peekable());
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
/// Bounds the size of a claim.
const PIECES_MAX: usize = 1_000;
/// One more record may follow, so an entry has at most 2 MiB of copies.
const COPIES_BYTES_MAX: usize = 1 << 20;
