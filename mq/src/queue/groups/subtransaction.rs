//! The part of a cross-store transaction that belongs to one group. The group applies it in one entry, and cannot
//! reject it.
//!
//! Group 0 builds it with a [`Packer`], and applies it immediately or sends it as a message. The receiver keeps the
//! resulting offsets in [`Arrivals`], where the waiting client finds them by the message's position in the stream from
//! group 0.
//!
//! A topic is named by its number, so that nothing reaches a later topic of the same name.

use std::collections::BTreeMap;

use crate::batch::HEADER_BYTES;
use crate::consumer_group::Coordinator;
use crate::wire::{DecodeError, Reader, Wire, Writer, messages};
use crate::{Batch, Queue, RawRecord};

/// The records for one group, and in group 0 the committed offsets.
#[derive(Default)]
pub(crate) struct Subtransaction {
    appends: Vec<Append>,
    commits: Vec<Commit>,
}

struct Append {
    topic: u64,
    partition: i32,
    batch: Batch,
}

messages! {
    /// One offset of a consumer group.
    pub(crate) struct Commit {
        consumer_group: String,
        topic: u64,
        partition: i32,
        offset: i64,
    }
}

impl Subtransaction {
    /// Appends the records and commits the offsets. Returns the offset of each record, or `None` if its topic is gone.
    /// `now_ms` is log time. `wall_time_ms` turns it into the wall-clock time for timestamps.
    pub(crate) fn apply(self, queue: &mut Queue, consumer_groups: &mut Coordinator, now_ms: u64) -> Vec<Option<i64>> {
        let mut offsets = Vec::new();
        for Append { topic, partition, batch } in self.appends {
            let deltas = 0..=batch.view().last_offset_delta();
            if let Some(topic) = queue.topics.by_number(topic)
                && let Ok(id) = topic.partition(partition)
            {
                let append_time_ms = topic.settings.append_time(queue.wall_time_ms(now_ms));
                let base_offset = queue.push_at(id, batch.view(), append_time_ms, now_ms).base_offset;
                offsets.extend(deltas.map(|delta| Some(base_offset + i64::from(delta))));
            } else {
                offsets.extend(deltas.map(|_| None));
            }
        }
        for Commit { consumer_group, topic, partition, offset } in self.commits {
            if let Some(topic) = queue.topics.by_number(topic) {
                consumer_groups.commit_decided(now_ms, &consumer_group, &topic.name, partition, offset);
            }
        }
        offsets
    }

    /// Applies a subtransaction that has come from group 0 at this position.
    pub(crate) fn arrive(self, queue: &mut Queue, consumer_groups: &mut Coordinator, position: u64, now_ms: u64) {
        let offsets = self.apply(queue, consumer_groups, now_ms);
        queue.arrivals.remember(position, offsets);
    }
}

/// Builds a subtransaction. Consecutive records for one partition share a batch.
#[derive(Default)]
pub(crate) struct Packer {
    subtransaction: Subtransaction,
    /// The topic and partition of `records`.
    target: (u64, i32),
    /// The records of the next batch.
    records: Vec<RawRecord>,
    /// An upper bound on the encoded size of `records`.
    bytes: usize,
}

impl Packer {
    pub(crate) fn add_record(&mut self, topic: u64, partition: i32, record: RawRecord, batch_bytes_max: usize) {
        let has_other_time = self.records.first().is_some_and(|first| first.timestamp_ms != record.timestamp_ms);
        let timestamp_bytes = if has_other_time { TIMESTAMP_DELTA_BYTES_MAX } else { 0 };
        let bytes = record.encoded_len() + OFFSET_DELTA_BYTES_MAX + timestamp_bytes;
        let target = (topic, partition);
        if target != self.target || HEADER_BYTES + self.bytes + bytes > batch_bytes_max {
            self.end_batch();
        }
        self.target = target;
        self.bytes += bytes;
        self.records.push(record);
    }

    pub(crate) fn add_commit(&mut self, commit: Commit) {
        self.subtransaction.commits.push(commit);
    }

    pub(crate) fn finish(mut self) -> Subtransaction {
        self.end_batch();
        self.subtransaction
    }

    fn end_batch(&mut self) {
        if !self.records.is_empty() {
            let (topic, partition) = self.target;
            self.subtransaction.appends.push(Append { topic, partition, batch: Batch::build(&self.records, None) });
            self.records.clear();
            self.bytes = 0;
        }
    }
}

/// The offsets that the records of the newest subtransactions got, by position. It is not part of the replicated state.
///
/// A member applies each group independently, so it may apply a subtransaction before the entry of group 0 that sent
/// it. It does not know yet whether one of its own clients will ask, and so keeps the offsets of all.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    offsets: BTreeMap<u64, Vec<Option<i64>>>,
    records: usize,
}

impl Arrivals {
    /// Returns the offsets, or an empty list if they were evicted. The client then gets its records without offsets.
    pub(crate) fn get(&self, position: u64) -> Vec<Option<i64>> {
        self.offsets.get(&position).cloned().unwrap_or_default()
    }

    fn remember(&mut self, position: u64, offsets: Vec<Option<i64>>) {
        self.records += offsets.len();
        if !offsets.is_empty() {
            self.offsets.insert(position, offsets);
        }
        while (self.records > ARRIVED_RECORDS_MAX || self.offsets.len() > ARRIVED_SUBTRANSACTIONS_MAX)
            && let Some((_, oldest)) = self.offsets.pop_first()
        {
            self.records -= oldest.len();
        }
    }
}

impl Wire for Subtransaction {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { appends: reader.read()?, commits: reader.read()? })
    }

    fn encode(&self, writer: &mut Writer) {
        self.appends.encode(writer);
        self.commits.encode(writer);
    }
}

impl Wire for Append {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let topic = reader.read()?;
        let partition = reader.read()?;
        let batch = Batch::split(reader.read()?)
            .next()
            .ok_or(DecodeError::Malformed("a subtransaction has a truncated batch"))?;
        Ok(Self { topic, partition, batch })
    }

    fn encode(&self, writer: &mut Writer) {
        self.topic.encode(writer);
        self.partition.encode(writer);
        self.batch.bytes().encode(writer);
    }
}

/// What a record can take in addition if it is not the first of its batch.
const OFFSET_DELTA_BYTES_MAX: usize = 5;
/// What a record can take in addition if its timestamp differs from that of the first record of its batch.
const TIMESTAMP_DELTA_BYTES_MAX: usize = 10;
/// The maximum number of records whose offsets are remembered. Together with `ARRIVED_SUBTRANSACTIONS_MAX`, this keeps
/// [`Arrivals`] at about 2 MiB. A client asks within milliseconds.
const ARRIVED_RECORDS_MAX: usize = 64 << 10;
const ARRIVED_SUBTRANSACTIONS_MAX: usize = 8 << 10;
