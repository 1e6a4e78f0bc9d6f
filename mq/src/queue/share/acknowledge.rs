//! Applies `Acquire`, which locks a share group's records, and `Acknowledge`, which releases the locks.
//!
//! Each changes a copy of the partition's [`Window`] and then stores it. A failed record becomes done in the entry that
//! appends its dead letter. If the dead letter needs a copy of the record that the operation lacks, the record stays as
//! it is. The reply's [`Remainder`] then lists it for a retry.
//!
//! `Queue::apply_share` calls it on every replica.

use std::ops::Range;

use bytes::Bytes;

use super::op::{Ack, Acknowledge, AcknowledgeType, Acquire, Acquisition, PartitionAcks, Remainder};
use super::settings::Rules;
use super::state::LocalPartition;
use super::window::{Span, State, Window};
use crate::wire::{AcquiredRecords, ErrorCode};
use crate::{Batch, Compression, Queue, QueueError, RawRecord};

/// The state of one partition while its acknowledgements are applied.
struct Acknowledger<'a> {
    op: &'a Acknowledge,
    partition_acks: &'a PartitionAcks,
    now_ms: u64,
    place: LocalPartition,
    window: Window,
    rest: Remainder,
    /// Whether the dead-letter topic has rejected a record.
    is_rejected: bool,
    /// The records that have failed permanently in this entry.
    failed: Tally,
    /// Those of them whose dead letter should have a copy, and has none.
    uncopied: Tally,
    /// How many more dead letters the entry may append.
    letters_left: &'a mut usize,
}

/// What a dead letter has besides its headers.
#[derive(PartialEq)]
enum Content {
    Copy,
    Nothing,
}

/// Records of one partition, for a line in the log.
#[derive(Default)]
struct Tally {
    count: u64,
    first_offset: i64,
}

impl Queue {
    /// Applies an [`Acquire`], and returns the locked records of each acquisition.
    pub(super) fn acquire_records(&mut self, op: &Acquire, now_ms: u64) -> Vec<Vec<AcquiredRecords>> {
        op.acquisitions.iter().map(|acquisition| self.lock_available(op, acquisition, now_ms)).collect()
    }

    /// Applies an [`Acknowledge`], and returns the result for each partition.
    pub(super) fn acknowledge_records(&mut self, op: &Acknowledge, now_ms: u64) -> Vec<Result<Remainder, ErrorCode>> {
        let mut letters_left = DEAD_LETTERS_MAX;
        let mut results = Vec::with_capacity(op.acknowledgements.len());
        for partition_acks in &op.acknowledgements {
            results.push(self.acknowledge_partition(op, partition_acks, now_ms, &mut letters_left));
        }
        results
    }

    /// Returns the number of partitions of the dead-letter topic, if it exists and accepts dead letters.
    pub(super) fn dead_letter_partitions(&self, rules: &Rules) -> Option<i32> {
        let topic = self.topic(&rules.dead_letter_topic)?;
        topic.settings.takes_dead_letters().then_some(topic.partitions)
    }

    fn acknowledge_partition(
        &mut self,
        op: &Acknowledge,
        partition_acks: &PartitionAcks,
        now_ms: u64,
        letters_left: &mut usize,
    ) -> Result<Remainder, ErrorCode> {
        let place = self.local_partition(partition_acks.partition).ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)?;
        let window = self.shares.window(&op.group_id, &place).ok_or(ErrorCode::INVALID_RECORD_STATE)?.clone();
        let mut acknowledger = Acknowledger {
            op,
            partition_acks,
            now_ms,
            place,
            window,
            rest: Remainder::default(),
            is_rejected: false,
            failed: Tally::default(),
            uncopied: Tally::default(),
            letters_left,
        };
        if partition_acks.acks.is_empty() {
            acknowledger.archive_exhausted(self);
        } else {
            acknowledger.check_acks()?;
            for ack in &partition_acks.acks {
                acknowledger.acknowledge(self, ack);
            }
        }

        if op.rules.dead_letter_topic.is_empty() {
            acknowledger.window.discarded += acknowledger.failed.count;
            acknowledger.failed.log(&op.group_id, &acknowledger.place, DISCARDED);
        } else {
            acknowledger.failed.log(&op.group_id, &acknowledger.place, MOVED);
            acknowledger.window.discarded += acknowledger.uncopied.count;
            acknowledger.uncopied.log(&op.group_id, &acknowledger.place, UNCOPIED);
        }
        self.shares.put_window(&op.group_id, acknowledger.place.name, acknowledger.window);
        if acknowledger.is_rejected { Err(ErrorCode::INVALID_CONFIG) } else { Ok(acknowledger.rest) }
    }

    /// Locks the available records of an acquisition, as far as the window allows.
    fn lock_available(&mut self, op: &Acquire, acquisition: &Acquisition, now_ms: u64) -> Vec<AcquiredRecords> {
        let Some(place) = self.local_partition(acquisition.partition) else { return Vec::new() };
        let Some(mut window) = self.shares.window(&op.group_id, &place).cloned() else { return Vec::new() };
        // A share group that has used up its memory may redeliver records, but its window does not grow.
        let has_capacity = self.shares.has_capacity(&op.group_id);
        let mut acquired = Vec::new();
        let locked_until_ms = now_ms.saturating_add_signed(op.rules.lock_ms.into());
        let mut limit = window.limit(&op.rules, has_capacity);
        let mut deleted = Tally::default();
        for requested in acquisition.ranges.iter().flat_map(|range| range.after_deletion(place.offsets.start)) {
            // Another consumer may have acquired some of the records since the proposer saw them.
            let spans = window.spans(requested.offsets.start..requested.offsets.end.min(place.offsets.end));
            let spans: Vec<_> = spans.filter(|(_, span)| span.state(&op.rules, now_ms) == State::Available).collect();
            for (offsets, span) in spans {
                if offsets.start >= limit {
                    break;
                }
                if !requested.has_records {
                    // Offsets that are done do not count against the window.
                    if has_capacity {
                        limit += offsets.end - offsets.start;
                    }
                    if offsets.start < place.offsets.start {
                        let gaps = self.gaps(&place.name.topic, place.name.index);
                        deleted.add(offsets.start, gaps.count_outside(offsets.clone()));
                    }
                    window.set(offsets, Span::DONE);
                    continue;
                }
                let first_offset = offsets.start;
                let end = offsets.end.min(limit);
                let deliveries = span.deliveries + 1;
                window.set(first_offset..end, Span { is_done: false, deliveries, holder: op.holder, locked_until_ms });
                acquired.push(AcquiredRecords { first_offset, last_offset: end - 1, delivery_count: deliveries });
            }
        }
        window.discarded += deleted.count;
        deleted.log(&op.group_id, &place, DELETED);
        self.shares.put_window(&op.group_id, place.name, window);
        acquired
    }

    /// Appends a dead letter with the content of `copy`. If that is too large, the letter has only its headers, which
    /// name the record.
    fn append_dead_letter(
        &mut self,
        topic: &str,
        index: i32,
        letter: RawRecord,
        copy: Option<&Bytes>,
    ) -> Result<Content, QueueError> {
        let batch = copy.cloned().and_then(|bytes| Batch::split(bytes).next());
        // The state machine must not decompress, and a proper copy is never compressed.
        let original = batch.filter(|it| it.compression() == Compression::None).and_then(|it| it.records().ok()?.pop());
        if let Some(RawRecord { key, value, mut headers, .. }) = original {
            headers.extend(letter.headers.iter().cloned());
            match self.forward(topic, index, Batch::build(&[RawRecord { key, value, headers, ..letter }], None)) {
                Err(QueueError::RecordTooLarge) => {}
                outcome => return outcome.map(|()| Content::Copy),
            }
        }
        self.forward(topic, index, Batch::build(&[letter], None))?;
        Ok(Content::Nothing)
    }
}

impl Acknowledger<'_> {
    /// Checks that the acknowledgements ascend, and that the member has the lock of every record in them.
    fn check_acks(&self) -> Result<(), ErrorCode> {
        let Acknowledge { rules, holder, .. } = self.op;
        let is_own =
            |span: Span| span.state(rules, self.now_ms) == State::Locked && span.holder.member == holder.member;
        let mut lowest = self.window.start();
        for Ack { offsets, ack_type } in &self.partition_acks.acks {
            let is_in_order = offsets.start >= lowest && !offsets.is_empty();
            let is_allowed = rules.renews || *ack_type != AcknowledgeType::Renew;
            if !is_in_order || !is_allowed || !self.window.spans(offsets.clone()).all(|(_, span)| is_own(span)) {
                return Err(ErrorCode::INVALID_RECORD_STATE);
            }
            lowest = offsets.end;
        }
        Ok(())
    }

    fn acknowledge(&mut self, queue: &mut Queue, ack: &Ack) {
        let rules = &self.op.rules;
        for (offsets, span) in self.window.spans(ack.offsets.clone()).collect::<Vec<_>>() {
            match ack.ack_type {
                AcknowledgeType::Accept => self.window.set(offsets, Span::DONE),
                AcknowledgeType::Renew => {
                    let locked_until_ms = self.now_ms.saturating_add_signed(rules.lock_ms.into());
                    self.window.set(offsets, Span { locked_until_ms, holder: self.op.holder, ..span });
                }
                AcknowledgeType::Undo => {
                    self.window.set(offsets, Span { deliveries: span.deliveries - 1, ..span.released() });
                }
                AcknowledgeType::Release if span.deliveries < rules.deliveries_max => {
                    self.window.set(offsets, span.released())
                }
                // The record is rejected, or released after its last delivery.
                ack_type => {
                    let cause = if ack_type == AcknowledgeType::Reject { REJECTED } else { EXHAUSTED };
                    let left = self.fail(queue, offsets, span, cause);
                    self.rest.acks.extend(left.into_iter().map(|offsets| Ack { offsets, ack_type }));
                }
            }
        }
    }

    /// Fails the records whose last lock has expired. If the session closes, it first releases that session's locks.
    fn archive_exhausted(&mut self, queue: &mut Queue) {
        for (offsets, mut span) in self.window.stored().collect::<Vec<_>>() {
            // `locked_until_ms` is 0 in a span without a lock.
            if self.op.ends_session && span.locked_until_ms != 0 && span.holder == self.op.holder {
                span = span.released();
                self.window.set(offsets.clone(), span);
            }
            if span.state(&self.op.rules, self.now_ms) == State::Exhausted {
                self.fail(queue, offsets, span, EXHAUSTED);
            }
        }
    }

    /// Archives records, each together with its dead letter. Returns the offsets that stay as they are.
    fn fail(&mut self, queue: &mut Queue, offsets: Range<i64>, span: Span, cause: &'static str) -> Vec<Range<i64>> {
        let rules = &self.op.rules;
        if rules.dead_letter_topic.is_empty() {
            self.failed.add(offsets.start, offsets.end - offsets.start);
            self.window.set(offsets, Span::DONE);
            return Vec::new();
        }
        let Some(partitions) = queue.dead_letter_partitions(rules) else {
            self.is_rejected = true;
            return vec![offsets];
        };
        let mut left = Vec::<Range<i64>>::new();
        for offset in offsets {
            let copy = self.partition_acks.copies.get(&offset);
            let is_ready = *self.letters_left > 0 && (copy.is_some() || !rules.copies_records);
            if is_ready {
                *self.letters_left -= 1;
                let letter = self.letter(offset, span, cause, queue.wall_time_ms(self.now_ms));
                let own_index = self.place.name.index;
                let posted = queue.append_dead_letter(&rules.dead_letter_topic, own_index % partitions, letter, copy);
                if let Ok(content) = posted {
                    // A deleted record has been reported as discarded already.
                    let is_deleted = offset < self.place.offsets.start;
                    if is_deleted || (rules.copies_records && content == Content::Nothing) {
                        self.uncopied.add(offset, 1);
                    }
                    self.failed.add(offset, 1);
                    self.window.set(offset..offset + 1, Span::DONE);
                    continue;
                }
                self.is_rejected = true;
            } else {
                extend(&mut self.rest.offsets, offset);
            }
            extend(&mut left, offset);
        }
        left
    }

    /// Creates a dead letter without the record's content. The headers and their texts are Kafka's.
    fn letter(&self, offset: i64, span: Span, cause: &str, wall_time_ms: u64) -> RawRecord {
        let headers = [
            ("__dlq.errors.topic", self.place.name.topic.clone()),
            ("__dlq.errors.partition", self.place.name.index.to_string()),
            ("__dlq.errors.offset", offset.to_string()),
            ("__dlq.errors.group", self.op.group_id.clone()),
            ("__dlq.errors.delivery.count", span.deliveries.to_string()),
            ("__dlq.errors.message", cause.to_owned()),
        ];
        let headers = headers.into_iter().map(|(name, value)| (name.into(), Some(value.into()))).collect();
        RawRecord { timestamp_ms: wall_time_ms.cast_signed(), headers, ..RawRecord::default() }
    }
}

impl Tally {
    const fn add(&mut self, offset: i64, count: i64) {
        if self.count == 0 {
            self.first_offset = offset;
        }
        self.count += count.unsigned_abs();
    }

    fn log(&self, share_group: &str, place: &LocalPartition, message: &str) {
        if self.count > 0 {
            tracing::warn!(
                share_group,
                topic = place.name.topic,
                partition = place.name.index,
                first_offset = self.first_offset,
                records = self.count,
                "{message}"
            );
        }
    }
}

/// Adds an offset to ascending ranges.
fn extend(ranges: &mut Vec<Range<i64>>, offset: i64) {
    match ranges.last_mut().filter(|last| last.end == offset) {
        Some(last) => last.end += 1,
        None => ranges.push(offset..offset + 1),
    }
}

/// The maximum number of dead letters of one entry. It bounds the time that the entry takes, and what it adds to the
/// outbox.
pub(super) const DEAD_LETTERS_MAX: usize = if cfg!(test) { 4 } else { 1_000 };
const REJECTED: &str = "Offset rejected by client.";
const EXHAUSTED: &str = "Offset delivery count exceeded the threshold.";
const DISCARDED: &str = "discarded records that failed; to keep such records, give the share group a dead-letter topic";
const MOVED: &str = "moved records that failed to the share group's dead-letter topic";
const UNCOPIED: &str = "the dead letters of these records have no copy, because the records are too large or deleted";
const DELETED: &str = "records were deleted before the share group had processed them; check the topic's retention";
