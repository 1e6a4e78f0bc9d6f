//! Idempotent producers: for each producer and partition, the epoch and the last five batches (KIP-98, KIP-360).
//!
//! `Queue` calls `check` before it appends a batch with sequence numbers, and `record` afterwards. All topics share a
//! limit on the number of producer states.
//!
//! | the batch | result |
//! |--|--|
//! | has an older epoch | stale |
//! | has a newer epoch | must start at sequence number 0 |
//! | overlaps one of the last five, from before an abort | the producer must start a new epoch |
//! | equals one of the last five | duplicate: the earlier offset |
//! | is the first after a rewind | may skip ahead, in any newer epoch too |
//! | otherwise | must follow the last one |
//!
//! A producer's first batch must start at 0, or a lost first batch would go unnoticed. If the producer's state may have
//! been dropped, any sequence number is accepted. State is dropped only after a day without appends, or with its
//! topic. When there is too much of it, the topic that has most accepts further producers only slowly.
//!
//! A first batch that is rejected at the limit is remembered for a while. Otherwise the producer's next batch, which
//! may be in flight, could be admitted and overtake it.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::rows::{self, Malformed, PartitionId};
use crate::wire::{ErrorCode, ProducerState};
use crate::{QueueError, Sequence, UsageByFamily, tables};

/// A partition and a producer id.
type Key = (PartitionId, i64);

/// The state of all idempotent producers in one group's partitions.
#[derive(Debug, Default)]
pub(super) struct Producers {
    by_key: BTreeMap<Key, Producer>,
    /// The keys of `by_key` by the time of their last append, for their expiry.
    by_age: BTreeSet<(u64, Key)>,
    /// The number of states, by the topic's number.
    counts: UsageByFamily,
    /// The rejected first batch of pairs that have no state.
    awaited: BTreeMap<Key, Producer>,
    awaited_by_age: BTreeSet<(u64, Key)>,
    dirty: BTreeSet<Key>,
}

/// A row of [`tables::PRODUCERS`].
#[derive(Clone, PartialEq, Eq, Message)]
struct Producer {
    #[prost(int32, tag = "1")]
    epoch: i32,
    /// The last batches, oldest first.
    #[prost(message, repeated, tag = "2")]
    batches: Vec<Span>,
    /// The log time of the last append. Whole seconds spare most appends an update of `by_age`.
    #[prost(uint64, tag = "3")]
    used_secs: u64,
    /// Set in the row of a rejection: a batch with this first sequence number was rejected at `used_secs`.
    #[prost(int32, optional, tag = "4")]
    awaited: Option<i32>,
    /// The producer's batches after `batches` may have been lost in a rewind, although they were acknowledged.
    #[prost(bool, tag = "5")]
    may_skip: bool,
}

/// The sequence numbers of a batch, and its offset in the partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Span {
    #[prost(int32, tag = "1")]
    first: i32,
    #[prost(int32, tag = "2")]
    last: i32,
    #[prost(int64, tag = "3")]
    pub(super) base_offset: i64,
    #[prost(int64, optional, tag = "4")]
    pub(super) append_time_ms: Option<i64>,
    /// The producer has aborted a transaction in this partition since.
    #[prost(bool, tag = "5")]
    precedes_abort: bool,
}

/// How a batch relates to the rejected first batch of its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterRejection {
    /// The batch follows the rejected one, and must not be stored before it.
    Overtakes,
    /// The batch is the rejected one or an earlier one, or it begins another epoch.
    Retries,
}

impl Span {
    pub(super) const fn new(
        sequence: Sequence,
        last_offset_delta: i32,
        base_offset: i64,
        append_time_ms: Option<i64>,
    ) -> Self {
        let first = sequence.first;
        let last = advance(first, last_offset_delta);
        Self { first, last, base_offset, append_time_ms, precedes_abort: false }
    }

    /// Whether the batch has this sequence number. The numbers wrap from `i32::MAX` to 0.
    const fn contains(&self, sequence: i32) -> bool {
        sequence.wrapping_sub(self.first) & i32::MAX <= self.last.wrapping_sub(self.first) & i32::MAX
    }
}

impl Producers {
    pub(super) fn check_invariants(&self, end_offset: impl Fn(PartitionId) -> i64) {
        let ages =
            |all: &BTreeMap<Key, Producer>| BTreeSet::from_iter(all.iter().map(|(key, it)| (it.used_secs, *key)));
        assert_eq!(ages(&self.by_key), self.by_age, "a producer would expire at the wrong time");
        assert_eq!(ages(&self.awaited), self.awaited_by_age, "a rejected batch would be forgotten at the wrong time");
        for ((id, _), producer) in &self.by_key {
            let offsets = producer.batches.iter().map(|span| span.base_offset).chain([end_offset(*id)]);
            assert!(offsets.is_sorted_by(|a, b| a < b), "a repeated batch would get an offset that it never had");
        }
    }

    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = Self::default();
        rows::load(view, tables::PRODUCERS, |key, producer: Producer| {
            let key = PartitionId::from_key_with(key).ok_or(Malformed)?;
            if producer.awaited.is_some() {
                all.awaited_by_age.insert((producer.used_secs, key));
                all.awaited.insert(key, producer);
                return Ok(());
            }
            all.by_age.insert((producer.used_secs, key));
            all.by_key.insert(key, producer);
            all.counts.resize(key.0.topic, 0, 1);
            Ok(())
        })?;
        Ok(all)
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn describe(&self, id: PartitionId) -> impl Iterator<Item = ProducerState> {
        self.by_key.range((id, 0)..=(id, i64::MAX)).map(|(&(_, producer_id), producer)| ProducerState {
            producer_id,
            producer_epoch: producer.epoch,
            last_sequence: producer.batches.last().map_or(-1, |span| span.last),
            last_timestamp: producer.used_secs.cast_signed() * 1000,
            ..Default::default()
        })
    }

    pub(super) fn has_state(&self, id: PartitionId, producer_id: i64) -> bool {
        self.by_key.contains_key(&(id, producer_id))
    }

    /// Whether the partition's topic may get another state under the limit.
    pub(super) fn has_capacity(&self, id: PartitionId, states_max: usize) -> bool {
        self.counts.has_capacity(id.topic, 1, states_max)
    }

    /// Returns the time between new states of topics that have used their share, or `None` if nothing is free. At this
    /// rate, the free states last until old ones expire.
    pub(super) fn pace_ms(&self, states_max: usize) -> Option<u64> {
        let free = states_max.saturating_sub(self.len());
        (IDLE_SECS_MAX * 1000).checked_div(free as u64)
    }

    /// Compares a batch with its producer's rejected first batch. Returns `None` if no rejection is remembered.
    pub(super) fn compare_with_rejected(
        &self,
        id: PartitionId,
        sequence: Sequence,
        now_ms: u64,
    ) -> Option<AfterRejection> {
        let rejected =
            self.awaited.get(&(id, sequence.producer_id)).filter(|it| !is_abandoned(it.used_secs, now_ms))?;
        let awaited = rejected.awaited?;
        let overtakes = if rejected.epoch == i32::from(sequence.epoch) {
            is_later(sequence.first, awaited)
        } else {
            // A new epoch must begin at 0. Any other number means that an earlier batch is missing.
            sequence.first != 0
        };
        Some(if overtakes { AfterRejection::Overtakes } else { AfterRejection::Retries })
    }

    /// Remembers a rejected first batch. Returns false if there are too many.
    pub(super) fn await_retry(&mut self, id: PartitionId, sequence: Sequence, now_ms: u64) -> bool {
        let key = (id, sequence.producer_id);
        let used_secs = now_ms / 1000;
        self.stop_awaiting(key);
        if self.awaited.len() >= AWAITED_MAX {
            return false;
        }
        let epoch = sequence.epoch.into();
        let awaited = Some(sequence.first);
        self.awaited.insert(key, Producer { epoch, batches: Vec::new(), used_secs, awaited, may_skip: false });
        self.awaited_by_age.insert((used_secs, key));
        self.dirty.insert(key);
        true
    }

    /// Checks a batch by the table in the header. Returns the earlier batch if this one duplicates it.
    ///
    /// `remembered` says that no state of this producer was ever dropped.
    pub(super) fn check(
        &self,
        id: PartitionId,
        sequence: Sequence,
        span: Span,
        remembered: bool,
    ) -> Result<Option<Span>, QueueError> {
        let epoch = i32::from(sequence.epoch);
        let expected = match self.by_key.get(&(id, sequence.producer_id)) {
            None if remembered => 0,
            None => span.first,
            Some(producer) if epoch < producer.epoch => return Err(QueueError::StaleProducerEpoch),
            Some(producer) if epoch > producer.epoch && producer.may_skip => span.first,
            Some(producer) if epoch > producer.epoch => 0,
            Some(Producer { batches, may_skip, .. }) => {
                // An abort makes librdkafka drop a batch that waits for its retry, and give its numbers to the next
                // records. If the first attempt was stored, they would be mistaken for a duplicate and be lost, or be
                // out of order, which is fatal. After this error it aborts once more and starts a new epoch.
                if batches.iter().any(|old| old.precedes_abort && old.contains(span.first)) {
                    return Err(QueueError::Transaction(ErrorCode::UNKNOWN_PRODUCER_ID));
                }
                if let Some(earlier) = batches.iter().find(|old| (old.first, old.last) == (span.first, span.last)) {
                    return Ok(Some(*earlier));
                }
                let next = batches.last().map_or(0, |previous| advance(previous.last, 1));
                if *may_skip && is_later(span.first, next) { span.first } else { next }
            }
        };
        if span.first == expected { Ok(None) } else { Err(QueueError::OutOfOrderSequence) }
    }

    /// Remembers a batch that is appended.
    pub(super) fn record(&mut self, id: PartitionId, sequence: Sequence, span: Span, now_ms: u64) {
        let key = (id, sequence.producer_id);
        let now_secs = now_ms / 1000;
        self.stop_awaiting(key);
        let producer = self.by_key.entry(key).or_default();
        let is_new = producer.batches.is_empty();
        if is_new {
            self.counts.resize(id.topic, 0, 1);
        }
        if is_new || producer.used_secs != now_secs {
            self.by_age.remove(&(producer.used_secs, key));
            self.by_age.insert((now_secs, key));
            producer.used_secs = now_secs;
        }
        if producer.epoch != i32::from(sequence.epoch) {
            producer.epoch = sequence.epoch.into();
            producer.batches.clear();
        } else if producer.batches.len() == BATCHES_MAX {
            producer.batches.remove(0);
        }
        producer.batches.push(span);
        producer.may_skip = false;
        self.dirty.insert(key);
    }

    /// Lets the next batch of each producer in each partition skip sequence numbers.
    pub(super) fn allow_skips(&mut self) {
        for (key, producer) in &mut self.by_key {
            producer.may_skip = true;
            self.dirty.insert(*key);
        }
    }

    /// Records that the producer has aborted a transaction in the partition.
    pub(super) fn on_abort(&mut self, id: PartitionId, producer_id: i64) {
        if let Some(producer) = self.by_key.get_mut(&(id, producer_id)) {
            for span in &mut producer.batches {
                span.precedes_abort = true;
            }
            self.dirty.insert((id, producer_id));
        }
    }

    /// Drops up to two states, one more than an append adds. Returns the highest producer id among them.
    pub(super) fn expire(&mut self, now_ms: u64) -> Option<i64> {
        for _ in 0..2 {
            if let Some(&(_, key)) = self.awaited_by_age.first().filter(|(secs, _)| is_abandoned(*secs, now_ms)) {
                self.stop_awaiting(key);
            }
        }
        let first = self.expire_oldest(now_ms / 1000);
        let second = self.expire_oldest(now_ms / 1000);
        // `None` is lower than any id.
        first.max(second)
    }

    /// Drops all states in a topic, and returns the highest producer id among them.
    pub(super) fn delete_topic(&mut self, topic: u64) -> Option<i64> {
        let ids = PartitionId::all_of(topic);
        let count = self.len();
        let mut highest = None;
        for (key, producer) in self.by_key.extract_if((ids.start, 0)..(ids.end, 0), |_, _| true) {
            self.by_age.remove(&(producer.used_secs, key));
            self.dirty.insert(key);
            highest = highest.max(Some(key.1));
        }
        self.counts.resize(topic, count - self.len(), 0);
        highest
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for key @ (id, producer_id) in std::mem::take(&mut self.dirty) {
            let row = self.by_key.get(&key).or_else(|| self.awaited.get(&key));
            batch.ops.push((tables::PRODUCERS, id.key_with(producer_id), row.map(rows::encode)));
        }
    }

    fn stop_awaiting(&mut self, key: Key) {
        if let Some(rejected) = self.awaited.remove(&key) {
            self.awaited_by_age.remove(&(rejected.used_secs, key));
            self.dirty.insert(key);
        }
    }

    /// Drops the oldest state if it has been idle for too long, and returns its producer id.
    fn expire_oldest(&mut self, now_secs: u64) -> Option<i64> {
        let (used_secs, key) = *self.by_age.first()?;
        if now_secs.saturating_sub(used_secs) <= IDLE_SECS_MAX {
            return None;
        }
        self.by_age.pop_first();
        self.by_key.remove(&key);
        self.counts.resize(key.0.topic, 1, 0);
        self.dirty.insert(key);
        Some(key.1)
    }
}

/// Whether a producer would have retried a rejected batch by now.
pub(super) const fn is_abandoned(rejected_secs: u64, now_ms: u64) -> bool {
    (now_ms / 1000).saturating_sub(rejected_secs) > AWAITED_SECS_MAX
}

/// Sequence numbers wrap, so half of them count as later.
fn is_later(sequence: i32, other: i32) -> bool {
    (1..1 << 30).contains(&(sequence.wrapping_sub(other) & i32::MAX))
}

const fn advance(sequence: i32, by: i32) -> i32 {
    sequence.wrapping_add(by) & i32::MAX
}

/// An idempotent producer has at most this many requests in flight.
const BATCHES_MAX: usize = 5;

/// How long a state outlives its last append: the default of Kafka's `producer.id.expiration.ms`.
const IDLE_SECS_MAX: u64 = 24 * 60 * 60;

/// How long a rejection is remembered: far longer than a request can be in flight.
const AWAITED_SECS_MAX: u64 = 15 * 60;
/// The maximum number of rejections that are remembered. They take roughly 20 MB.
const AWAITED_MAX: usize = 100_000;
