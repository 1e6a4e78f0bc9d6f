//! [`Queue`]: the state machine of one group's topics, partitions and idempotent producers.
//! A queue that is sharded across several groups has one `Queue` in each.
//!
//! This file has its state, the topic changes, the append and the checkpoint. Each submodule adds the methods of one
//! subject. A checkpoint writes the changed rows and the new chunks to the store on disk.
//!
//! The caller, such as `MqStore`, calls the same mutating methods in the same order on every replica. Their `now_ms` is
//! log time.
//!
//! ```text
//! append ─▶ open chunk ─ full, or take_rows ─▶ sealed chunk ─ rows_done ─▶ recent chunk ─ evicted ─▶ only in the store
//!           └──────────────── unwritten ─────────────────┘
//! ```
//! 1. Results and the digest depend only on the sequence of changes and their arguments, not on checkpoints or reads.
//! 2. Offsets are assigned from 0, and only `rewind` leaves gaps. Only `cleanup` removes records.
//! 3. Memory holds a suffix of each partition, and the store holds at least the rest.
//! 4. A change that fails has no effect, except that old producer state may expire, and a rejection be remembered.

pub(crate) mod cleanup;
pub(crate) mod delay;
pub(crate) mod fetch;
mod gc;
pub(crate) mod groups;
pub(crate) mod isolation;
mod late;
pub(crate) mod offsets;
mod partition;
mod partitions;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod polls;
mod producers;
pub(crate) mod quotas;
pub(crate) mod replication;
pub(crate) mod request_stamp;
mod rewind;
mod rows;
pub mod share;
pub mod tier;
pub(crate) mod topics;
pub(crate) mod txn;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_storage::{OrderedStore, StoreBatch, StoreError, StoreView};

use self::gc::{GC_ROWS, GcPass};
use self::groups::GroupLayout;
use self::groups::outbox::Outbox;
use self::groups::subtransaction::Arrivals;
use self::isolation::Isolation;
use self::partitions::Partitions;
use self::plan::Store;
use self::producers::Producers;
use self::quotas::{QuotaChange, QuotaKey, Quotas};
use self::request_stamp::RequestSeqs;
use self::rows::PartitionId;
use self::share::Shares;
use self::tier::Manifest;
use self::topics::{NewTopic, TopicChange, TopicDescription, Topics};
use crate::batch::BatchView;
use crate::wire::ErrorCode;
use crate::{Batch, BrokerChange, BrokerSettings, Bucket, QueueError, SharedLimits, tables};

/// Topics, their records and the state of idempotent producers.
#[derive(Debug)]
pub struct Queue {
    store: Store,
    totals: Totals,
    /// The totals as of the last `take_rows`.
    totals_taken: Totals,
    topics: Topics,
    partitions: Partitions,
    producers: Producers,
    /// The open and aborted Kafka transactions of each partition.
    isolation: Isolation,
    /// The records that are in the bucket.
    manifest: Manifest,
    pub(crate) shares: Shares,
    quotas: Quotas,
    changed_quotas: BTreeSet<QuotaKey>,
    broker_settings: BrokerSettings,
    are_broker_settings_changed: bool,
    /// The messages for other groups.
    outbox: Outbox,
    /// The offsets of the records that group 0 has sent recently. They are not replicated.
    arrivals: Arrivals,
    /// The subjects of recent requests, so that a client's older request is rejected if it arrives after them.
    request_seqs: RequestSeqs,
    /// The wall-clock time minus the log time.
    wall_offset_ms: i64,
}

/// A batch and its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The name of an existing topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The records. The batch's base offset is ignored.
    pub batch: Batch,
}

/// Where a batch is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The index of the partition.
    pub partition: i32,
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// The partition's lowest offset.
    pub log_start_offset: i64,
    /// The timestamp that the records got, if the topic uses `LogAppendTime`.
    pub append_time_ms: Option<i64>,
}

/// Statistics for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct QueueStats {
    /// The topics that exist.
    pub topics: u64,
    /// The partitions of all topics, including empty ones.
    pub partitions: u64,
    /// Pairs of an idempotent producer and a partition that are remembered.
    pub producers: u64,
    /// Such pairs that were evicted at the limit since the queue was created.
    pub evicted_producers: u64,
    /// The records that were appended since the queue was created.
    pub records_total: u64,
    /// The size of the batches of all existing topics, without those that are only in the bucket.
    pub stored_bytes: u64,
    /// The size of the batches in the bucket.
    pub tiered_bytes: u64,
    /// The objects in the bucket, including those that are being uploaded or wait for their deletion.
    pub objects: u64,
    /// The size of the batches that no finished checkpoint contains.
    pub unwritten_bytes: u64,
}

/// The queue's counters: the row of [`tables::TOTALS`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Totals {
    #[prost(fixed64, tag = "1")]
    digest: u64,
    /// The number of the next topic. Numbers are never reused.
    #[prost(uint64, tag = "2")]
    next_topic: u64,
    #[prost(int64, tag = "3")]
    next_producer_id: i64,
    /// No state of an issued producer id at or above this one was dropped. Such a producer must therefore begin each
    /// partition with sequence number 0. A lower id may continue a sequence that the queue has forgotten.
    #[prost(int64, tag = "4")]
    remembered_from: i64,
    /// Counts all appended records.
    #[prost(uint64, tag = "5")]
    records: u64,
    /// No issued producer id at or above this one had state in a deleted topic. A new topic takes it as its own
    /// `remembered_from`, because a producer may continue its sequence from a deleted topic of the same name.
    #[prost(int64, tag = "6")]
    undeleted_from: i64,
    /// The producer ids below this one are from before the last rewind. Their transactional producers are fenced.
    #[prost(int64, tag = "7")]
    fenced_below: i64,
    /// Where a new topic begins. A rewind may have lost a topic of the same name, whose consumers still run.
    #[prost(int64, tag = "8")]
    offset_min: i64,
    /// `None` while the queue knows of no other group.
    #[prost(message, optional, tag = "20")]
    layout: Option<GroupLayout>,
    /// The backup that froze the queue last. Until `frozen_until_ms`, most operations but appends and cleanups wait.
    #[prost(uint64, tag = "21")]
    freeze_id: u64,
    #[prost(uint64, tag = "22")]
    frozen_until_ms: u64,
    /// Counts the producer states that were evicted at the limit.
    #[prost(uint64, tag = "40")]
    evicted_producers: u64,
}

impl Totals {
    fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let row = view.get(tables::TOTALS, &[])?.unwrap_or_default();
        Self::decode(row).map_err(|_| rows::corrupt(tables::TOTALS))
    }
}

impl Queue {
    /// Reads the last checkpoint, except for the records. An empty store gives an empty queue.
    ///
    /// # Errors
    /// If the store fails or a row is malformed.
    pub fn load(store: Arc<dyn OrderedStore>) -> Result<Self, StoreError> {
        let view = store.view()?;
        let totals = Totals::load(&*view)?;
        let broker_settings = BrokerSettings::decode(view.get(tables::TOTALS, BROKER_SETTINGS)?.unwrap_or_default());
        Ok(Self {
            store: Store { rows: store, bucket: None },
            totals,
            totals_taken: totals,
            wall_offset_ms: 0,
            topics: Topics::load(&*view)?,
            partitions: Partitions::load(&*view)?,
            shares: Shares::load(&*view)?,
            quotas: Quotas::load(&*view)?,
            changed_quotas: BTreeSet::new(),
            broker_settings: broker_settings.map_err(|_| rows::corrupt(tables::TOTALS))?,
            are_broker_settings_changed: false,
            producers: Producers::load(&*view)?,
            isolation: Isolation::load(&*view)?,
            manifest: Manifest::load(&*view)?,
            outbox: Outbox::load(&*view)?,
            arrivals: Arrivals::default(),
            request_seqs: RequestSeqs::load(&*view)?,
        })
    }

    /// Checks the partitions, transactions, producers and messages against each other. It is meant for tests, and
    /// visits everything but the records.
    ///
    /// # Panics
    /// If an invariant is broken, which is a bug in this crate.
    pub(crate) fn check_invariants(&self) {
        let topics: BTreeSet<_> = self.topics.iter().map(|topic| topic.number).collect();
        self.partitions.check_invariants(&topics);
        self.isolation.check_invariants(|id| self.partitions.get(id).end_offset());
        self.producers.check_invariants(|id| self.partitions.get(id).end_offset(), &self.isolation);
        self.outbox.check_invariants();
        self.check_tier_invariants();
    }

    /// Sets where records are read that have no local copy. Call it after loading.
    pub fn set_bucket(&mut self, bucket: Option<Arc<dyn Bucket>>) {
        self.store.bucket = bucket;
    }

    /// Returns whether the store may still hold records that were deleted, have expired or were compacted.
    pub(crate) fn needs_gc(&self) -> bool {
        self.topics.first_deleted().is_some() || !self.partitions.pending_gc.is_empty()
    }

    /// Appends removals for a bounded number of records that are gone. Call it directly after [`Queue::take_rows`].
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn collect_garbage(&mut self, batch: &mut StoreBatch) -> Result<(), StoreError> {
        if !self.needs_gc() {
            return Ok(());
        }
        // The budget grows with the checkpoint, so that rows are deleted at least as fast as they are added.
        let mut pass = GcPass { view: self.store.rows.view()?, budget: GC_ROWS + batch.ops.len(), batch };
        while let Some(&id) = self.partitions.pending_gc.first()
            && pass.partition(id, self.partitions.get(id))?
        {
            self.partitions.pending_gc.remove(&id);
        }
        while let Some(topic) = self.topics.first_deleted()
            && pass.topic(topic)?
        {
            self.topics.finish_deletion(topic, pass.batch);
        }
        Ok(())
    }

    /// Returns the client quotas, as a copy that later changes do not affect.
    pub fn quotas(&self) -> Quotas {
        self.quotas.clone()
    }

    /// Makes all changes, or returns false and makes none if they could exceed the
    /// [limit](crate::SharedLimits::quotas).
    pub(crate) fn alter_quotas(&mut self, changes: Vec<QuotaChange>) -> bool {
        let is_new = |change: &&QuotaChange| change.bytes_per_second > 0 && !self.quotas.0.contains_key(&change.key);
        let capacity = self.topics.limits.quotas.saturating_sub(self.quotas.0.len());
        if changes.iter().filter(is_new).count() > capacity {
            return false;
        }
        for QuotaChange { key, bytes_per_second } in changes {
            self.add_to_digest([crc32c::crc32c(&rows::encode(&key)).into(), bytes_per_second]);
            let all = Arc::make_mut(&mut self.quotas.0);
            match bytes_per_second {
                0 => all.remove(&key),
                rate => all.insert(key.clone(), rate),
            };
            self.changed_quotas.insert(key);
        }
        true
    }

    fn take_quota_rows(&mut self, batch: &mut StoreBatch) {
        for key in std::mem::take(&mut self.changed_quotas) {
            batch.ops.push((tables::QUOTAS, rows::encode(&key), self.quotas.0.get(&key).map(rows::encode)));
        }
    }

    /// Returns the defaults for new topics, and the other settings of brokers. Only group 0 has them.
    pub(crate) const fn broker_settings(&self) -> &BrokerSettings {
        &self.broker_settings
    }

    /// Changes the defaults for the topics that are created from now on.
    pub(crate) fn alter_brokers(&mut self, change: BrokerChange) {
        self.broker_settings = std::mem::take(&mut self.broker_settings).with(change);
        self.are_broker_settings_changed = true;
        self.add_to_digest([crc32c::crc32c(&rows::encode(&self.broker_settings)).into()]);
    }

    /// Looks up one topic.
    pub(crate) fn topic(&self, name: &str) -> Option<TopicDescription> {
        self.topics.get(name).map(topics::Topic::describe)
    }

    /// Returns the id and the number of partitions of a topic or a view, without copying a topic's settings.
    pub(crate) fn id_and_partitions(&self, name: &str) -> Option<(u128, i32)> {
        if crate::names::is_view(name) {
            return self.topic_or_view(name).map(|view| (u128::from_be_bytes(view.id), view.partitions));
        }
        self.topics.get(name).map(|topic| (topic.uuid(), topic.partitions))
    }

    /// Like [`Queue::topic`], and also finds the views, whose records are not in the queue.
    pub(crate) fn topic_or_view(&self, name: &str) -> Option<TopicDescription> {
        match name {
            crate::OFFSETS_TOPIC => Some(TopicDescription::of_offsets()),
            crate::AUDIT_TOPIC => Some(TopicDescription::of_audit_log()),
            _ => self.topic(name),
        }
    }

    /// Like [`Queue::topic_by_id`], and also finds the views.
    pub(crate) fn topic_or_view_by_id(&self, id: u128) -> Option<TopicDescription> {
        match id {
            topics::OFFSETS_TOPIC_ID => self.topic_or_view(crate::OFFSETS_TOPIC),
            topics::AUDIT_TOPIC_ID => self.topic_or_view(crate::AUDIT_TOPIC),
            _ => self.topic_by_id(id),
        }
    }

    /// Looks up the topic with this [`TopicDescription::id`].
    pub(crate) fn topic_by_id(&self, id: u128) -> Option<TopicDescription> {
        self.topics.by_id(id)
    }

    /// Lists all topics by name.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicDescription> {
        self.topics.iter().map(topics::Topic::describe)
    }

    /// Lists the topics from this name on.
    pub(crate) fn topics_from(&self, name: &str) -> impl Iterator<Item = TopicDescription> {
        self.topics.iter_from(name).map(topics::Topic::describe)
    }

    /// Returns what [`Queue::create_topic`] would, with an id of zeros.
    ///
    /// # Errors
    /// As [`Queue::create_topic`].
    pub(crate) fn validate_topic(&self, topic: &NewTopic) -> Result<TopicDescription, QueueError> {
        self.topics.check_new(&topic.name, topic.partitions)?;
        self.topics.check_new_delay_topic(topic)?;
        self.check_copies(&topic.name, 1)?;
        let NewTopic { name, partitions, settings, replication } = topic.clone();
        let settings = self.broker_settings.for_new_topic(settings);
        topics::check_tiering(&settings)?;
        Ok(TopicDescription { name, id: [0; 16], partitions, settings, replication, placement: self.place(topic)? })
    }

    /// Creates an empty topic. The random `seed` makes its id differ from those of other queues.
    ///
    /// # Errors
    /// If the name is invalid or taken, or the number of partitions is out of bounds.
    pub fn create_topic(&mut self, topic: &NewTopic, seed: u64) -> Result<TopicDescription, QueueError> {
        let created = self.validate_topic(topic)?;
        let created = self.topics.create(created, &self.totals, seed);
        self.totals.next_topic += 1;
        self.add_to_digest([
            seed,
            crc32c::crc32c(topic.name.as_bytes()).into(),
            topic.partitions as u64,
            crc32c::crc32c(&rows::encode(&topic.replication)).into(),
        ]);
        self.skip_to_offset_min(&topic.name);
        self.announce(&topic.name);
        Ok(created)
    }

    /// Returns what [`Queue::alter_topic`] would.
    ///
    /// # Errors
    /// As [`Queue::alter_topic`].
    pub(crate) fn validate_change(&self, change: &TopicChange) -> Result<TopicDescription, QueueError> {
        Ok(self.topics.changed(change)?.describe())
    }

    /// Adds partitions to a topic, or changes its settings or its listed replicas.
    ///
    /// # Errors
    /// If it does not exist, or the number of partitions is out of bounds.
    pub(crate) fn alter_topic(&mut self, change: &TopicChange) -> Result<TopicDescription, QueueError> {
        let topic = self.topics.changed(change)?;
        self.add_to_digest([
            topic.number,
            topic.partitions as u64,
            crc32c::crc32c(&rows::encode(&topic.settings)).into(),
            crc32c::crc32c(&rows::encode(&topic.replication)).into(),
        ]);
        let altered = self.topics.put(topic);
        self.skip_to_offset_min(&change.name);
        self.announce(&change.name);
        Ok(altered)
    }

    /// Deletes a topic. Its name is free immediately, and its segment files with the next checkpoint.
    ///
    /// # Errors
    /// If it does not exist.
    pub fn delete_topic(&mut self, name: &str) -> Result<TopicDescription, QueueError> {
        let topic = self.topics.delete(name)?;
        self.partitions.delete_topic(topic.number);
        self.isolation.delete_topic(topic.number);
        self.manifest.delete_topic(topic.number);
        self.shares.delete_topic(name);
        let dropped = self.producers.delete_topic(topic.number);
        // This group cannot see which producers had state in the topic's other groups, so `i64::MAX` assumes that all
        // had.
        let dropped = if self.totals.layout.is_some() { Some(i64::MAX) } else { dropped };
        self.totals.undeleted_from = self.totals.undeleted_from.max(self.id_above(dropped));
        self.add_to_digest([topic.number]);
        self.announce(name);
        Ok(topic.describe())
    }

    /// Issues a new id for an idempotent producer, which starts at epoch 0.
    pub fn init_producer(&mut self) -> i64 {
        let id = self.totals.next_producer_id;
        self.totals.next_producer_id = id + 1;
        self.add_to_digest([id.cast_unsigned()]);
        id
    }

    /// Sets the wall-clock time minus `now_ms`. Call it after loading, and at the same entries on all replicas.
    ///
    /// Unless a method says otherwise, `now_ms` is log time. Only the timestamps that clients see or send are
    /// wall-clock times.
    pub(crate) const fn set_wall_offset(&mut self, offset_ms: i64) {
        self.wall_offset_ms = offset_ms;
    }

    /// Converts a log time to the wall-clock time.
    pub(crate) const fn wall_time_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.wall_offset_ms)
    }

    /// Appends a batch. If it duplicates one of its producer's last five, returns the earlier result instead.
    ///
    /// `now_ms` expires idle producers and must be equal on all replicas.
    ///
    /// # Errors
    /// If the partition does not exist, or the batch is transactional, out of sequence or violates the topic's
    /// settings.
    pub fn append(&mut self, append: &Append, now_ms: u64) -> Result<Appended, QueueError> {
        if append.batch.transaction().is_some() {
            return Err(OUTSIDE_TRANSACTION);
        }
        self.append_admitted(append, now_ms)
    }

    /// Like [`Queue::append`], and also accepts a transactional batch. The caller guarantees that a marker will follow.
    pub(crate) fn append_admitted(&mut self, append: &Append, now_ms: u64) -> Result<Appended, QueueError> {
        let topic = self.topics.get(&append.topic).ok_or(QueueError::UnknownTopicOrPartition)?;
        let id = topic.partition(append.partition)?;
        let batch = append.batch.view();
        let end_offset = self.partitions.get(id).end_offset();
        // The target of a delay topic cannot reject a record later, when there is no producer to notify.
        let target_allows = self.topics.target_of(topic).map_or(Ok(()), |target| target.check_content(batch));
        let allowed = topic.check_batch(batch, self.wall_time_ms(now_ms)).and(target_allows);
        let append_time_ms = topic.settings.append_time(self.wall_time_ms(now_ms));
        // A batch from `Batch::split` can claim 2^31 records, so an overflow is within reach.
        if end_offset > i64::MAX / 2 {
            return Err(QueueError::OffsetOutOfRange);
        }
        let Some(sequence) = batch.sequence() else {
            allowed?;
            return Ok(self.push_at(id, batch, append_time_ms, now_ms));
        };

        let remembered_from = self.totals.remembered_from.max(topic.remembered_from);
        // If the queue has issued this id and dropped none of its state, a first batch must have sequence number 0.
        let is_remembered = (remembered_from..self.issued_below()).contains(&sequence.producer_id);
        let span = producers::Span::new(sequence, batch.last_offset_delta(), end_offset, append_time_ms);
        if let Some(first) = self.producers.check(id, sequence, span, is_remembered)? {
            return Ok(Appended { append_time_ms: first.append_time_ms, ..self.appended(id, first.base_offset) });
        }
        // This comes after the check for a duplicate: a stored batch succeeds even if the settings have changed since.
        allowed?;

        if append.batch.transaction().is_some() {
            self.isolation.begin(id, sequence.producer_id, end_offset);
        } else if self.isolation.first_offset(id, sequence.producer_id).is_some() {
            // The producer has an open transaction here. If that aborted, consumers would skip this batch too.
            return Err(OUTSIDE_TRANSACTION);
        }
        self.producers.record(id, sequence, span, now_ms, append.batch.transaction().is_some());
        self.avoid_producer_id(sequence.producer_id);
        self.drop_producers(now_ms);
        Ok(self.push_at(id, batch, append_time_ms, now_ms))
    }

    /// Returns a bound on the producer ids that were issued. A data group does not know how many group 0 has issued, so
    /// with several groups every plausible id counts as issued.
    const fn issued_below(&self) -> i64 {
        if self.totals.layout.is_some() { i64::MAX / 2 } else { self.totals.next_producer_id }
    }

    /// Makes sure that an id which a producer uses is not issued later.
    ///
    /// The id may come from another cluster, and its new owner's batches would then be mistaken for duplicates.
    fn avoid_producer_id(&mut self, producer_id: i64) {
        // A queue with several groups starts its ids at a random number, which keeps them away from those of other
        // clusters. A group then skips ahead only to an id that is near its own, and so was issued by another group.
        let reach = if self.totals.layout.is_some() { groups::PRODUCER_IDS_APART_MAX } else { i64::MAX };
        let next = self.totals.next_producer_id;
        if !(next..next.saturating_add(reach).min(i64::MAX / 2)).contains(&producer_id) {
            return;
        }

        let is_foreign = producer_id >= self.issued_below();
        self.totals.next_producer_id = producer_id + 1;
        if is_foreign {
            // The skipped ids were not issued here, so their producers may begin with any sequence number.
            self.totals.remembered_from = self.totals.next_producer_id;
        }
    }

    /// Begins a checkpoint: appends the rows that changed since the last call.
    ///
    /// If the store cannot commit them, commit them together with the next rows ([`StoreBatch::followed_by`]).
    pub fn take_rows(&mut self, batch: &mut StoreBatch) {
        if self.totals != self.totals_taken {
            self.totals_taken = self.totals;
            batch.ops.push((tables::TOTALS, Bytes::new(), Some(rows::encode(&self.totals))));
        }
        if std::mem::take(&mut self.are_broker_settings_changed) {
            batch.ops.push((tables::TOTALS, BROKER_SETTINGS.into(), Some(rows::encode(&self.broker_settings))));
        }
        self.topics.take_rows(batch);
        self.partitions.take_rows(batch);
        self.shares.take_rows(batch);
        self.take_quota_rows(batch);
        self.producers.take_rows(batch);
        self.isolation.take_rows(batch);
        self.manifest.take_rows(batch);
        self.outbox.take_rows(batch);
        self.request_seqs.take_rows(batch);
    }

    /// Ends a checkpoint: all rows taken so far are committed. Evicts the oldest committed records until memory holds
    /// at most `recent_bytes_max`.
    pub fn rows_done(&mut self, recent_bytes_max: usize) {
        self.partitions.rows_done(recent_bytes_max);
    }

    /// Returns the size of the batches that no finished checkpoint contains. They cannot leave memory.
    pub(crate) const fn unwritten_bytes(&self) -> usize {
        self.partitions.unwritten_bytes()
    }

    /// Returns the number of partitions for which the next checkpoint ends a chunk, or `None` if it should not wait. A
    /// deleted topic keeps its space until then, and compaction does not continue.
    pub(crate) fn checkpoint_overhead(&self) -> Option<usize> {
        let is_awaited = self.topics.first_deleted().is_some() || self.partitions.has_untaken_compaction();
        (!is_awaited).then(|| self.partitions.changed())
    }

    /// Returns the size of the batches that the next checkpoint takes.
    pub(crate) const fn checkpoint_bytes(&self) -> usize {
        self.partitions.untaken_bytes()
    }

    /// Returns a hash of all changes so far, or 0 if there were none.
    pub const fn digest(&self) -> u64 {
        self.totals.digest.wrapping_add(self.shares.digest())
    }

    /// Returns statistics for monitoring, in constant time.
    pub(crate) fn stats(&self) -> QueueStats {
        let (objects, tiered_bytes) = self.manifest.size();
        QueueStats {
            objects,
            tiered_bytes,
            topics: self.topics.iter().len() as u64,
            partitions: self.topics.partitions() as u64,
            producers: self.producers.len() as u64,
            evicted_producers: self.totals.evicted_producers,
            records_total: self.totals.records,
            stored_bytes: self.partitions.stored_bytes(),
            unwritten_bytes: self.unwritten_bytes() as u64,
        }
    }

    pub(crate) const fn set_limits(&mut self, limits: SharedLimits) {
        self.topics.limits = limits;
        self.shares.rows.limits = limits;
    }

    /// Whether a batch claims to follow others of its producer, although the partition has no state of that producer.
    pub(crate) fn lacks_predecessor(&self, append: &Append) -> bool {
        let Ok(id) = self.topics.partition(&append.topic, append.partition) else { return false };
        let sequence = append.batch.view().sequence();
        sequence.is_some_and(|sequence| sequence.first != 0 && !self.producers.has_state(id, sequence.producer_id))
    }

    /// Drops up to two producer states that have expired or exceed the limit. That is one more than a batch adds.
    fn drop_producers(&mut self, now_ms: u64) {
        for _ in 0..2 {
            let Some(dropped) = self.producers.drop_oldest(now_ms, self.topics.limits.producer_states) else { return };
            self.totals.remembered_from = self.totals.remembered_from.max(self.id_above(Some(dropped.producer_id)));
            self.totals.evicted_producers += u64::from(!dropped.is_expired);
        }
    }

    /// Like `push`. With an `append_time_ms`, all records get that timestamp.
    fn push_at(&mut self, id: PartitionId, batch: BatchView<'_>, append_time_ms: Option<i64>, now_ms: u64) -> Appended {
        if let Some(time_ms) = append_time_ms {
            return Appended { append_time_ms, ..self.push(id, batch.with_append_time(time_ms).view()) };
        }
        let appended = self.push(id, batch);
        let arrived_ms = self.wall_time_ms(now_ms).cast_signed();
        if let Some(time_ms) = batch.time_ms().filter(|time_ms| *time_ms < arrived_ms)
            && let Some(topic) = self.topics.by_number(id.topic)
        {
            let retention_ms = topic.settings.retention(crate::Setting::RetentionMs);
            if late::LateArrivals::is_late(arrived_ms - time_ms, retention_ms) {
                self.partitions.record_late(id, appended.base_offset, arrived_ms, retention_ms);
            }
        }
        appended
    }

    /// Stores a batch without any check.
    fn push(&mut self, id: PartitionId, batch: BatchView<'_>) -> Appended {
        let offsets = self.partitions.append(id, batch);
        self.totals.records = self.totals.records.wrapping_add(offsets.end.abs_diff(offsets.start));
        self.add_to_digest([id.topic, id.index as u64, offsets.start.cast_unsigned(), batch.crc().into()]);
        self.appended(id, offsets.start)
    }

    fn appended(&self, id: PartitionId, base_offset: i64) -> Appended {
        Appended {
            partition: id.index,
            base_offset,
            log_start_offset: self.partitions.get(id).start_offset(),
            append_time_ms: None,
        }
    }

    /// Returns the id after `producer_id`, but at most the next one to issue. Returns 0 for `None`.
    fn id_above(&self, producer_id: Option<i64>) -> i64 {
        producer_id.map_or(0, |id| id.saturating_add(1).min(self.totals.next_producer_id))
    }

    /// Mixes a description of a change into the digest.
    fn add_to_digest<const N: usize>(&mut self, words: [u64; N]) {
        for word in words {
            self.totals.digest = (self.totals.digest ^ !word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        }
    }
}

/// The key of a row in [`tables::TOTALS`].
const BROKER_SETTINGS: &[u8] = b"b";
const OUTSIDE_TRANSACTION: QueueError = QueueError::Transaction(ErrorCode::INVALID_TXN_STATE);

#[cfg(test)]
pub(crate) mod tests;
