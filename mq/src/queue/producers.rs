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
//! A batch that is ahead has met a gap, which its producer closes by resending an earlier batch. One that is behind is out
//! of order: a producer has at most five batches in flight, so it no longer waits for an older one.
//!
//! A producer's first batch must start at 0, or a lost first batch would go unnoticed. If the producer's state may have
//! been dropped, any sequence number is accepted.
//!
//! A state only guards against a retry, so it never causes a rejection. It is dropped after a day without appends, with
//! its topic, or when it is the least recently used one at the limit. The state of an open transaction is never dropped,
//! and does not count against the limit.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::isolation::Isolation;
use super::rows::{self, Malformed, PartitionId};
use crate::wire::{ErrorCode, ProducerState};
use crate::{Marker, QueueError, Sequence, tables};

/// A partition and a producer id.
type Key = (PartitionId, i64);

/// The state of all idempotent producers in one group's partitions.
#[derive(Debug, Default)]
pub(super) struct Producers {
    by_key: BTreeMap<Key, Producer>,
    /// The keys of `by_key` by their [`Producer::rank`], least recently used first.
    by_age: BTreeMap<u64, Key>,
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
    /// The log time of the last append.
    #[prost(uint64, tag = "3")]
    used_secs: u64,
    /// The position in the order of eviction. `None` while the producer has an open transaction in the partition.
    #[prost(uint64, optional, tag = "4")]
    rank: Option<u64>,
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

/// A state that [`Producers::drop_oldest`] has dropped.
pub(super) struct Dropped {
    pub(super) producer_id: i64,
    /// False if it was evicted at the limit.
    pub(super) is_expired: bool,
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
    pub(super) fn check_invariants(&self, end_offset: impl Fn(PartitionId) -> i64, isolation: &Isolation) {
        let ranks = BTreeMap::from_iter(self.by_key.iter().filter_map(|(key, it)| Some((it.rank?, *key))));
        assert_eq!(ranks, self.by_age, "producers would be evicted in the wrong order");
        for ((id, producer_id), producer) in &self.by_key {
            let is_open = isolation.first_offset(*id, *producer_id).is_some();
            assert_eq!(
                producer.rank.is_none(),
                is_open,
                "only the states of open transactions are exempt from eviction"
            );
            let offsets = producer.batches.iter().map(|span| span.base_offset).chain([end_offset(*id)]);
            assert!(offsets.is_sorted_by(|a, b| a < b), "a repeated batch would get an offset that it never had");
        }
    }

    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = Self::default();
        rows::load(view, tables::PRODUCERS, |key, producer: Producer| {
            let key = PartitionId::from_key_with(key).ok_or(Malformed)?;
            all.by_age.extend(producer.rank.map(|rank| (rank, key)));
            all.by_key.insert(key, producer);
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
        if span.first == expected {
            Ok(None)
        } else if is_later(span.first, expected) {
            Err(QueueError::SequenceGap)
        } else {
            Err(QueueError::OutOfOrderSequence)
        }
    }

    /// Remembers a batch that is appended.
    pub(super) fn record(
        &mut self,
        id: PartitionId,
        sequence: Sequence,
        span: Span,
        now_ms: u64,
        is_transactional: bool,
    ) {
        let key = (id, sequence.producer_id);
        let producer = self.by_key.entry(key).or_default();
        if let Some(rank) = producer.rank.take() {
            self.by_age.remove(&rank);
        }
        if !is_transactional {
            producer.rank = Some(push_newest(&mut self.by_age, key));
        }
        producer.used_secs = now_ms / 1000;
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

    /// Records that a transaction has ended in the partition.
    pub(super) fn on_marker(&mut self, id: PartitionId, marker: Marker) {
        let key = (id, marker.producer_id);
        let Some(producer) = self.by_key.get_mut(&key) else { return };
        if producer.rank.is_none() {
            producer.rank = Some(push_newest(&mut self.by_age, key));
        }
        if !marker.commit {
            for span in &mut producer.batches {
                span.precedes_abort = true;
            }
        }
        self.dirty.insert(key);
    }

    /// Drops the least recently used state if it has expired, or if there are more than `states_max`.
    pub(super) fn drop_oldest(&mut self, now_ms: u64, states_max: usize) -> Option<Dropped> {
        let key = *self.by_age.first_key_value()?.1;
        let is_expired = (now_ms / 1000).saturating_sub(self.by_key.get(&key)?.used_secs) > IDLE_SECS_MAX;
        if !is_expired && self.by_age.len() <= states_max {
            return None;
        }
        self.by_age.pop_first();
        self.by_key.remove(&key);
        self.dirty.insert(key);
        Some(Dropped { producer_id: key.1, is_expired })
    }

    /// Drops all states in a topic, and returns the highest producer id among them.
    pub(super) fn delete_topic(&mut self, topic: u64) -> Option<i64> {
        let ids = PartitionId::all_of(topic);
        let mut highest = None;
        for (key, producer) in self.by_key.extract_if((ids.start, 0)..(ids.end, 0), |_, _| true) {
            if let Some(rank) = producer.rank {
                self.by_age.remove(&rank);
            }
            self.dirty.insert(key);
            highest = highest.max(Some(key.1));
        }
        highest
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for key @ (id, producer_id) in std::mem::take(&mut self.dirty) {
            let row = self.by_key.get(&key);
            batch.ops.push((tables::PRODUCERS, id.key_with(producer_id), row.map(rows::encode)));
        }
    }
}

/// Makes `key` the last to be evicted, and returns its rank.
fn push_newest(by_age: &mut BTreeMap<u64, Key>, key: Key) -> u64 {
    let rank = by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
    by_age.insert(rank, key);
    rank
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
