//! The queue in a local directory, without a cluster.
//!
//! ```text
//! <dir>/state-2      topics, the index of the records, and consumers' offsets
//! <dir>/segments/    the records
//! ```
//! There is no log. Each change is its own checkpoint, which commits the changed rows and the new records. A deletion
//! only moves a partition's bounds, and garbage collection then removes the chunks.
//!
//! 1. A change that returns `Ok` is durable. After a crash, the one in progress is complete or absent.
//! 2. If a checkpoint fails, the state in memory is reloaded from the disk, so reads show nothing that a crash could
//!    undo.
//! 3. Chunks are garbage-collected only after the rows that release them are committed. A full disk commits removals
//!    first, and no log could supply those rows afterwards.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use triune_storage::{
    Disk, DiskError, FileDisk, LockError, OpenMode, OrderedStore, RedbConfig, RedbStore, StoreBatch, StoreError,
};

use crate::consumer_group::{self, ConsumerGroupReply, Coordinator, Entry, Op, Query};
use crate::wire::{
    ErrorCode, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
    OffsetFetchRequestTopic,
};
use crate::{
    Admission, Append, BATCH_BYTES_MAX, Batch, BatchError, Fetch, FetchPartition, NewTopic, Plan, Queue, QueueError,
    RawRecord, Scheduler, SegmentStore, TopicDescription, tables,
};

/// A durable queue in a directory, for one process. It needs the feature `local`.
///
/// Every change is synced before it returns, so append many records in one call for throughput. Nothing runs in the
/// background: call [`LocalQueue::clean`] periodically if a topic has retention or compaction, and
/// [`LocalQueue::deliver_due`] if one delays its records.
///
/// ```
/// use triune_mq::{LocalQueue, NewTopic, RawRecord};
///
/// # let path = std::env::temp_dir().join(format!("triune-mq-doc-{}", std::process::id()));
/// let mut queue = LocalQueue::open(&path)?;
/// queue.create_topic(&NewTopic::new("orders", 1))?;
/// queue.append("orders", 0, &[RawRecord::new("placed"), RawRecord::new("paid")])?;
/// queue.commit("billing", "orders", 0, 1)?;
/// drop(queue);
///
/// let queue = LocalQueue::open(&path)?;
/// let unread = queue.read("orders", 0, queue.committed("billing", "orders", 0).unwrap_or(0))?;
/// assert_eq!(unread[0].value, Some("paid".into()));
/// # std::fs::remove_dir_all(path)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct LocalQueue {
    store: Arc<SegmentStore<RedbStore>>,
    /// `None` after a failure that only reopening the queue can resolve.
    state: Option<State>,
    /// Returns the Unix time in ms.
    clock: fn() -> u64,
}

/// Why a call to a [`LocalQueue`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LocalQueueError {
    /// The request is invalid, or records are corrupt. Nothing has changed.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// The records do not form a valid batch. Nothing has changed.
    #[error(transparent)]
    Batch(#[from] BatchError),
    /// The consumer group's name is empty or too long, or there are too many offsets. Nothing has changed.
    #[error("cannot commit the offset: {0:?}")]
    Offset(ErrorCode),
    /// Nothing has changed. Read the records with the version that wrote them, and append them to a new directory.
    #[error(
        "the directory has an older format; read its records with the version that wrote it, and use a new directory"
    )]
    OlderFormat,
    /// Another process has the directory open, or it cannot be created.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// After [`DiskError::NoSpace`] the queue remains usable: free some space and retry. After any other error the
    /// change may or may not have been written: drop the queue and reopen it.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The in-memory state.
#[derive(Debug)]
struct State {
    queue: Queue,
    consumer_groups: Coordinator,
    scheduler: Scheduler,
}

/// What a checkpoint commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Checkpoint {
    Changes,
    /// Also the removal of some rows of deleted records.
    ChangesAndGc,
}

impl LocalQueue {
    /// Opens or creates the directory, and locks it until the result is dropped. It reads the index, but no records.
    ///
    /// # Errors
    /// If the directory is locked, cannot be written or has an older format, or its index or a segment file is corrupt.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, LocalQueueError> {
        let disk = FileDisk::open(path)?;
        Self::open_on(Arc::new(disk), || SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64))
    }

    /// Like [`LocalQueue::open`], with another disk, and a clock that returns Unix time in ms. It serves tests and
    /// simulations.
    ///
    /// # Errors
    /// As [`LocalQueue::open`].
    pub fn open_on(disk: Arc<dyn Disk>, clock: fn() -> u64) -> Result<Self, LocalQueueError> {
        // Opening the store would remove all segment files, because a new state file lists none.
        match disk.open(OLDER_STATE_FILE, OpenMode::Read) {
            Ok(_) => return Err(LocalQueueError::OlderFormat),
            Err(DiskError::NotFound { .. }) => {}
            Err(error) => return Err(StoreError::from(error).into()),
        }

        let rows = RedbStore::open(&*disk, STATE_FILE, RedbConfig::default())?;
        let store = Arc::new(SegmentStore::open(rows, disk, "segments")?);
        Ok(Self { state: Some(State::load(&store)?), store, clock })
    }

    /// Creates a topic. Returns false, and changes nothing, if one with that name exists.
    ///
    /// # Errors
    /// If the name or the number of partitions is invalid, the topic is to be tiered, or the disk fails.
    pub fn create_topic(&mut self, topic: &NewTopic) -> Result<bool, LocalQueueError> {
        if topic.settings.is_tiered() {
            return Err(QueueError::NoBucket.into());
        }
        // The time serves as the seed of the topic's id.
        self.change(|state, now_ms| match state.queue.create_topic(topic, now_ms) {
            Err(QueueError::TopicExists) => Ok(false),
            created => Ok(created.map(|_| true)?),
        })
    }

    /// Deletes a topic, its files and its consumers' offsets.
    ///
    /// On a full disk the files are removed first. If the call then fails or is interrupted, retry it.
    ///
    /// # Errors
    /// If the topic does not exist, or the disk fails.
    pub fn delete_topic(&mut self, topic: &str) -> Result<(), LocalQueueError> {
        self.change(|state, _| {
            state.queue.delete_topic(topic)?;
            state.consumer_groups.topic_deleted(topic);
            Ok(())
        })?;
        self.collect_garbage()
    }

    /// Lists the topics by name.
    pub fn topics(&self) -> impl Iterator<Item = TopicDescription> {
        self.state.iter().flat_map(|state| state.queue.topics())
    }

    /// Appends all records or none, and returns their offsets. A timestamp of 0 is replaced with the current time.
    ///
    /// # Errors
    /// If the partition does not exist, there are no records or more than [`BATCH_BYTES_MAX`] of them, the topic's
    /// settings reject them, or the disk fails.
    pub fn append(
        &mut self,
        topic: &str,
        partition: i32,
        records: &[RawRecord],
    ) -> Result<Range<i64>, LocalQueueError> {
        self.change(|state, now_ms| {
            let settings = &state.queue.topic(topic).ok_or(QueueError::UnknownTopicOrPartition)?.settings;
            let batch = Admission { settings, now_ms }.admit(&batch(records, now_ms)?);
            let append = Append { topic: topic.into(), partition, batch };
            let first = state.queue.append(&append, now_ms)?.base_offset;
            Ok(first..first + records.len() as i64)
        })
    }

    /// Returns about 1 MiB of records from `offset` on, or none at the end of the partition.
    ///
    /// Continue after the offset of the last one: compaction leaves gaps.
    ///
    /// # Errors
    /// If the partition does not exist, `offset` is outside [`LocalQueue::offsets`], or the records are corrupt.
    pub fn read(&self, topic: &str, partition: i32, mut offset: i64) -> Result<Vec<RawRecord>, LocalQueueError> {
        let queue = &self.state()?.queue;
        let mut records = Vec::new();
        loop {
            let partitions = vec![FetchPartition { topic: topic.into(), partition, offset, bytes_max: READ_BYTES }];
            let plan = queue.fetch(&Fetch { partitions, bytes_max: READ_BYTES, ..Fetch::default() });
            let fetched = plan.finish().remove(0)?;
            let from = offset;
            for batch in fetched.batches() {
                records.extend(batch.records()?.into_iter().filter(|record| record.offset >= from));
                offset = batch.end_offset();
            }
            // Compaction may have removed the wanted records of these batches.
            if !records.is_empty() || offset == from {
                return Ok(records);
            }
        }
    }

    /// Returns the partition's lowest offset and the one that the next record gets.
    ///
    /// # Errors
    /// If the partition does not exist.
    pub fn offsets(&self, topic: &str, partition: i32) -> Result<Range<i64>, LocalQueueError> {
        Ok(self.state()?.queue.offsets(topic, partition).ok_or(QueueError::UnknownTopicOrPartition)?)
    }

    /// Stores the offset of the next record that `consumer_group` will read. It is kept until the topic is deleted.
    ///
    /// # Errors
    /// If the partition does not exist, the consumer group's name is invalid, or the disk fails.
    pub fn commit(
        &mut self,
        consumer_group: &str,
        topic: &str,
        partition: i32,
        offset: i64,
    ) -> Result<(), LocalQueueError> {
        self.offsets(topic, partition)?;
        let partition =
            OffsetCommitRequestPartition { partition_index: partition, committed_offset: offset, ..Default::default() };
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: topic.into(), partitions: vec![partition] }];
        let op = Op::Commit(OffsetCommitRequest { group_id: consumer_group.into(), topics, ..Default::default() });
        self.change(|State { queue, consumer_groups, .. }, _| {
            let topic = &|name: &str| {
                queue
                    .topic(name)
                    .map(|it| consumer_group::Topic { id: u128::from_be_bytes(it.id), partitions: it.partitions })
            };
            // The coordinator's clock is fixed, so that offsets do not expire.
            let code = match consumer_groups.apply(Entry { stamp_ms: 0, unique: 0, topic }, &op) {
                ConsumerGroupReply::Committed(mut topics) => topics.remove(0).partitions.remove(0).error_code,
                ConsumerGroupReply::Code(code) => code,
                other => unreachable!("a commit is not answered with {other:?}"),
            };
            code.into_result().map_err(LocalQueueError::Offset)
        })
    }

    /// Returns what [`LocalQueue::commit`] stored last. Retention may have removed that record since.
    pub fn committed(&self, consumer_group: &str, topic: &str, partition: i32) -> Option<i64> {
        let topics = vec![OffsetFetchRequestTopic {
            name: topic.into(),
            partition_indexes: vec![partition],
            ..Default::default()
        }];
        let request =
            OffsetFetchRequest { group_id: consumer_group.into(), topics: Some(topics), ..Default::default() };
        let ConsumerGroupReply::Offsets(topics) = self.state.as_ref()?.consumer_groups.read(Query::Offsets(request))
        else {
            return None;
        };
        Some(topics.first()?.partitions.first()?.committed_offset).filter(|offset| *offset >= 0)
    }

    /// Runs the retention and compaction that the topics' [`Settings`](crate::Settings) make due, and frees the space.
    ///
    /// It can take as long as reading the compacted topics twice. Each step is durable, so a crash loses little work.
    ///
    /// # Errors
    /// If the disk fails. A partition with corrupt records is logged and skipped.
    pub fn clean(&mut self) -> Result<(), LocalQueueError> {
        let mut next_topic = Some(String::new());
        while let Some(first_topic) = next_topic {
            let now_ms = (self.clock)();
            // Without a log, one clock serves as both the log time and the wall-clock time.
            let mut cleaner = self.state()?.queue.cleaner(&first_topic, now_ms, now_ms);
            while let Some(cleanups) = cleaner.step() {
                let is_current = self.change(|state, _| Ok(state.queue.clean(&cleanups)))?;
                assert!(is_current, "nothing else changes the queue during a cleanup");
                self.collect_garbage()?;
            }
            next_topic = cleaner.next_topic().map(str::to_owned);
        }
        // A crash may have interrupted garbage collection.
        self.collect_garbage()?;
        while self.store.reclaim()? {}
        Ok(())
    }

    /// Moves the records of delay topics whose time has come to their targets, each exactly once.
    ///
    /// # Errors
    /// If the disk fails. A partition with corrupt records is logged and skipped.
    pub fn deliver_due(&mut self) -> Result<(), LocalQueueError> {
        let step = |State { queue, scheduler, .. }: &mut State, now_ms| {
            queue.release(&scheduler.step(queue.due(now_ms)));
            Ok(scheduler.is_behind())
        };
        while self.change(step)? {}
        Ok(())
    }

    fn state(&self) -> Result<&State, StoreError> {
        self.state.as_ref().ok_or(StoreError::Poisoned)
    }

    /// Runs `change` with the current time, and makes its effect durable. It must have no effect if it fails.
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut State, u64) -> Result<T, LocalQueueError>,
    ) -> Result<T, LocalQueueError> {
        let result = change(self.state.as_mut().ok_or(StoreError::Poisoned)?, (self.clock)())?;
        self.checkpoint(Checkpoint::Changes)?;
        Ok(result)
    }

    /// Removes the rows and files of all records that are gone.
    fn collect_garbage(&mut self) -> Result<(), LocalQueueError> {
        while self.state()?.queue.needs_gc() {
            self.checkpoint(Checkpoint::ChangesAndGc)?;
        }
        Ok(())
    }

    /// Commits the changed rows.
    fn checkpoint(&mut self, kind: Checkpoint) -> Result<(), StoreError> {
        let mut state = self.state.take().ok_or(StoreError::Poisoned)?;
        let result = state.save(&*self.store, kind);
        self.state = match result {
            Ok(()) => Some(state),
            // The commit has not happened, so the disk has the state from before the change.
            Err(StoreError::Disk(DiskError::NoSpace { .. })) => Some(State::load(&self.store)?),
            Err(_) => None,
        };
        result
    }
}

impl State {
    fn load(store: &Arc<SegmentStore<RedbStore>>) -> Result<Self, StoreError> {
        let consumer_groups = tables::load(&**store, tables::CONSUMER_GROUPS, Coordinator::load_row)?;
        Ok(Self { queue: Queue::load(store.clone())?, consumer_groups, scheduler: Scheduler::default() })
    }

    fn save(&mut self, store: &dyn OrderedStore, kind: Checkpoint) -> Result<(), StoreError> {
        let mut rows = StoreBatch::default();
        self.queue.take_rows(&mut rows);
        if kind == Checkpoint::ChangesAndGc {
            self.queue.collect_garbage(&mut rows)?;
        }
        rows.ops.extend(self.consumer_groups.take_rows().map(|(key, row)| (tables::CONSUMER_GROUPS, key, row)));
        if !rows.ops.is_empty() {
            store.commit(rows)?;
        }
        // A local queue keeps no committed records in memory.
        self.queue.rows_done(0);
        Ok(())
    }
}

/// Builds a batch, and validates it like one from a producer.
fn batch(records: &[RawRecord], now_ms: u64) -> Result<Batch, BatchError> {
    let bytes = records.iter().map(RawRecord::encoded_len).sum();
    if records.is_empty() {
        return Err(BatchError::Invalid("there are no records"));
    } else if bytes > BATCH_BYTES_MAX {
        return Err(BatchError::TooLarge { bytes });
    }
    let mut records = records.to_vec();
    for record in &mut records {
        if record.timestamp_ms == 0 {
            record.timestamp_ms = now_ms.cast_signed();
        }
    }
    Batch::parse(Batch::build(&records, None).bytes().clone())
}

/// The name has the number of the format, so that another format is recognized without opening the file.
const STATE_FILE: &str = "state-2";
const OLDER_STATE_FILE: &str = "state";
/// The size limit of one fetch in [`LocalQueue::read`].
const READ_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests;
