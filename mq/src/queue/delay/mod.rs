//! Delayed messages. A delay topic keeps each record until it is due, and then moves it to its target topic.
//!
//! A record names its due time in a header, as a wall-clock time. On the leader, a background task runs the `Scheduler`
//! and logs its results. The target's partitions may be in other groups. Records for those go through the outbox.
//!
//! ```text
//! Queue::due ─▶ Scheduler::step, reads the store ─▶ Release ─▶ the log ─▶ Queue::release, on every replica
//! ```
//! A record's slot is its due time and its offset. Records are delivered in the order of their slots, so two bounds
//! describe a partition, however many records wait in it:
//!
//! 1. A record has been moved if, and only if, its offset is below `scanned_end` and its slot is at most `released`.
//! 2. A [`Release`] raises these bounds and appends the records that this moves, in one change. It takes effect only if
//!    the bounds are still those it was computed from. So any replica may run a scheduler, however far it lags.
//! 3. A scheduler does not pass the last stable offset, and skips aborted records.
//! 4. The start offset follows the first record that still waits. The cleaner frees what lies below it.

mod index;
mod scheduler;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

pub(crate) use self::scheduler::Scheduler;
use super::Queue;
use super::isolation::AbortedRanges;
use super::plan::Store;
use super::rows::PartitionId;
use super::topics::{Topic, Topics};
use crate::{Batch, NewTopic, QueueError, Setting, Settings, TopicDescription, family};

/// The partitions of delay topics that have new or due records. It does not borrow the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    now_ms: i64,
    /// All partitions of delay topics in this group.
    partitions: BTreeSet<PartitionId>,
    jobs: Vec<Job>,
}

/// One step of a `Scheduler` in one partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Release {
    #[prost(string, tag = "1")]
    topic: String,
    #[prost(uint64, tag = "2")]
    topic_number: u64,
    #[prost(int32, tag = "3")]
    partition: i32,
    #[prost(uint64, tag = "4")]
    target_number: u64,
    /// The schedule that the step was computed from.
    #[prost(message, required, tag = "5")]
    before: Schedule,
    #[prost(message, required, tag = "6")]
    after: Schedule,
    /// The start offset that the step was computed from. A client that has deleted records since then expects that they
    /// are not delivered.
    #[prost(int64, tag = "7")]
    start_before: i64,
    #[prost(int64, tag = "8")]
    start_after: i64,
    #[prost(message, repeated, tag = "9")]
    batches: Vec<TargetBatch>,
}

/// Moved records for one partition of the target topic.
#[derive(Clone, PartialEq, Eq, Message)]
struct TargetBatch {
    #[prost(int32, tag = "1")]
    partition: i32,
    #[prost(bytes = "bytes", tag = "2")]
    batch: Bytes,
}

/// Which records of a partition have been moved. It is part of the partition's row.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Schedule {
    /// The scheduler has seen all records below this offset.
    #[prost(int64, tag = "1")]
    scanned_end: i64,
    /// The highest slot that has been delivered, or `None` before the first. A record that arrives with a lower slot
    /// moves as soon as it is scanned.
    #[prost(message, optional, tag = "2")]
    released: Option<Slot>,
    /// The earliest time among the scanned records that wait. Until then, a new leader need not read them.
    #[prost(int64, optional, tag = "3")]
    next_due_ms: Option<i64>,
}

/// A record's position in the delivery order: its due time, then its offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
struct Slot {
    #[prost(int64, tag = "1")]
    due_ms: i64,
    #[prost(int64, tag = "2")]
    offset: i64,
}

/// A partition as the scheduler sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Job {
    store: Store,
    topic: String,
    id: PartitionId,
    target: Topic,
    schedule: Schedule,
    start_offset: i64,
    /// The last stable offset.
    stable_end: i64,
    aborted: AbortedRanges,
    /// The records below this offset have been evicted from memory, and are read from the store.
    evicted_end: i64,
    /// The chunks from `evicted_end` on, each with its end offset.
    in_memory: Vec<(i64, Bytes)>,
}

impl Due {
    /// Returns whether this group holds any partition of a delay topic.
    pub(crate) fn has_delay_topics(&self) -> bool {
        !self.partitions.is_empty()
    }

    /// Returns whether [`Scheduler::step`] would read records.
    pub(crate) const fn has_work(&self) -> bool {
        !self.jobs.is_empty()
    }
}

impl Queue {
    /// Describes the delay topics whose target was deleted. Their records wait until it exists again.
    pub(crate) fn stranded_delay_topics(&self) -> impl Iterator<Item = TopicDescription> {
        let is_stranded =
            |topic: &&Topic| topic.settings.delay_target().is_some() && self.topics.target_of(topic).is_none();
        self.topics.iter().filter(is_stranded).map(Topic::describe)
    }

    pub(crate) const fn delay_partitions(&self) -> usize {
        self.topics.delay_partitions.total()
    }

    /// Finds the work for a `Scheduler`. The records of a topic whose target is missing wait.
    pub(crate) fn due(&self, now_ms: u64) -> Due {
        let mut due = Due { now_ms: now_ms.cast_signed(), partitions: BTreeSet::new(), jobs: Vec::new() };
        for topic in self.topics.delay_topics() {
            for id in (0..topic.partitions).filter_map(|index| topic.partition(index).ok()) {
                due.partitions.insert(id);
                if let Some(job) = self.delay_job(topic, id, due.now_ms) {
                    due.jobs.push(job);
                }
            }
        }
        due
    }

    /// Applies the result of a [`Scheduler::step`], and skips the parts that are outdated.
    ///
    /// Do not call it while the outbox is full.
    pub(crate) fn release(&mut self, releases: &[Release]) {
        for release in releases {
            self.release_partition(release);
        }
    }

    /// Applies one release, unless the topics or the partition have changed since it was computed.
    fn release_partition(&mut self, release: &Release) {
        let Some(topic) = self.topics.get(&release.topic) else { return };
        let Ok(id) = topic.partition(release.partition) else { return };
        let Some(target) = self.topics.target_of(topic) else { return };
        let partition = self.partitions.get(id);
        let are_same_topics = id.topic == release.topic_number && target.number == release.target_number;
        let is_same_state = partition.schedule() == release.before && partition.start_offset() == release.start_before;
        if !are_same_topics || !is_same_state {
            return;
        }

        let target = target.name.clone();
        let progress = partition.progress();
        for TargetBatch { partition, batch } in &release.batches {
            for batch in Batch::split(batch.clone()) {
                // This cannot fail: a scheduler names only existing partitions, and a topic never loses any.
                let _ = self.forward_unchecked(&target, *partition, batch);
            }
        }
        self.partitions.set_schedule(id, release.after);
        if release.start_after > release.start_before {
            self.partitions.set_progress(id, progress.with_start(release.start_after));
        }
        let released = release.after.released.map_or(-1, |slot| slot.offset);
        self.add_to_digest([
            id.topic,
            id.index as u64,
            release.after.scanned_end.cast_unsigned(),
            released.cast_unsigned(),
        ]);
    }

    /// Returns the work for one partition, if it has new or due records and its target exists.
    fn delay_job(&self, topic: &Topic, id: PartitionId, now_ms: i64) -> Option<Job> {
        let partition = self.partitions.get(id);
        let stable_end = self.last_stable_offset(id);
        let schedule = partition.schedule();
        let start_offset = partition.start_offset();
        let has_work = schedule.scanned_end < stable_end || schedule.next_due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        let target = self.topics.target_of(topic).filter(|_| has_work)?;
        Some(Job {
            store: self.store.clone(),
            topic: topic.name.clone(),
            id,
            target: target.clone(),
            schedule,
            start_offset,
            stable_end,
            aborted: self.isolation.aborted_from(id, start_offset),
            evicted_end: partition.evicted().end_offset,
            in_memory: partition.chunks_from_offset(start_offset),
        })
    }
}

impl Topics {
    /// Returns the target of a delay topic, if it exists. A delay topic is never a target, so there are no cycles.
    pub(super) fn target_of(&self, topic: &Topic) -> Option<&Topic> {
        self.usable_target(topic.settings.delay_target()?)
    }

    pub(super) fn check_new_delay_topic(
        &self,
        NewTopic { name, partitions, settings, .. }: &NewTopic,
    ) -> Result<(), QueueError> {
        if settings.delay_target().is_some_and(|target| self.usable_target(target).is_none()) {
            return Err(QueueError::NoDelayTarget);
        }
        self.check_delay_topic(name, settings, *partitions)
    }

    /// Checks the settings of a delay topic, and the capacity for `added` more partitions. Any other topic passes.
    pub(super) fn check_delay_topic(&self, name: &str, settings: &Settings, added: i32) -> Result<(), QueueError> {
        let has_retention =
            settings.retention(Setting::RetentionMs).is_some() || settings.retention(Setting::RetentionBytes).is_some();
        if settings.delay_target().is_none() {
            Ok(())
        } else if settings.compacts() || has_retention {
            Err(QueueError::DelayWithCleanup)
        } else if added > 0
            && !self.delay_partitions.has_capacity(family(name), added as usize, self.limits.delay_partitions)
        {
            Err(QueueError::TooManyDelayPartitions)
        } else {
            Ok(())
        }
    }

    fn usable_target(&self, name: &str) -> Option<&Topic> {
        self.get(name).filter(|target| target.settings.delay_target().is_none())
    }
}
