//! Decides when a topic gets its next object, and builds it. An object is nothing but batches, back to back.

use std::cmp::Reverse;

use bytes::Bytes;
use prost::Message;

use super::manifest::{BlockRow, Extent};
use crate::Setting;
use crate::batch::BatchView;
use crate::queue::Queue;
use crate::queue::plan::Store;
use crate::queue::rows::PartitionId;
use crate::queue::topics::Topic;

/// The records of one topic that wait for their upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upload {
    store: Store,
    topic: Topic,
    tails: Vec<Tail>,
    day_ms: i64,
}

/// What an object holds.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Uploaded {
    /// Set it to the result of [`Op::Reserve`](super::Op::Reserve).
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(uint64, tag = "2")]
    pub(super) topic_number: u64,
    #[prost(uint64, tag = "3")]
    pub(super) topic_version: u64,
    /// Without their key.
    #[prost(message, repeated, tag = "4")]
    pub(super) extents: Vec<Extent>,
}

/// The part of a partition after its last extent.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Tail {
    id: PartitionId,
    start_offset: i64,
    start_bytes: u64,
    stable_end: i64,
    bytes: u64,
    is_overdue: bool,
}

impl Upload {
    /// Each object costs a request and rows, so records wait until they fill one or until their local copy should go.
    pub(super) fn if_due(queue: &Queue, topic: &Topic, day_ms: i64) -> Option<Self> {
        let settings = &topic.settings;
        if !settings.is_tiered() || settings.get(Setting::RemoteCopyDisable) != 0 {
            return None;
        }
        let mut tails: Vec<_> = (0..topic.partitions).filter_map(|it| Tail::of(queue, topic, it, day_ms)).collect();
        let enough = settings.get(Setting::SegmentBytes).min(OBJECT_BYTES as i64).cast_unsigned();
        let is_due = tails.iter().any(|it| it.is_overdue) || tails.iter().map(|it| it.bytes).sum::<u64>() >= enough;
        // A few long extents are cheaper to keep and to read than many short ones.
        tails.sort_by_key(|tail| Reverse((tail.is_overdue, tail.bytes)));
        is_due.then(|| Self { store: queue.store.clone(), topic: topic.clone(), tails, day_ms })
    }

    /// Returns the name of the topic.
    pub fn topic(&self) -> &str {
        &self.topic.name
    }

    /// Returns whether one object is too small for all the records.
    pub fn leaves_records(&self) -> bool {
        self.tails.iter().map(|tail| tail.bytes).sum::<u64>() > OBJECT_BYTES as u64
    }

    /// Reads about 64 MiB at most from the store. Returns `None` if no checkpoint has the records yet.
    ///
    /// A partition that cannot be read is logged, and contributes the batches before the fault.
    pub fn build(&self) -> Option<(Bytes, Uploaded)> {
        let bytes = self.tails.iter().map(|tail| tail.bytes).sum::<u64>().min(OBJECT_BYTES as u64);
        let mut object = Vec::with_capacity(bytes as usize);
        let extents: Vec<_> = self.tails.iter().filter_map(|tail| self.append(tail, &mut object)).collect();
        let Topic { number: topic_number, version: topic_version, .. } = self.topic;
        (!extents.is_empty())
            .then(|| (object.into(), Uploaded { key: String::new(), topic_number, topic_version, extents }))
    }

    fn append(&self, tail: &Tail, object: &mut Vec<u8>) -> Option<Extent> {
        // Near the end, each further partition would cost a read and add only a few batches.
        if object.len() + BLOCK_BYTES > OBJECT_BYTES {
            return None;
        }
        let (position, start_offset) = (object.len() as u64, tail.start_offset);
        let mut extent = Extent { partition: tail.id.index, position, start_offset, ..Extent::default() };
        let _logged = self.store.read(tail.id, start_offset, &mut |chunk| {
            BatchView::all(chunk).any(|batch| {
                let is_full = !object.is_empty() && object.len() + batch.len() > OBJECT_BYTES;
                if is_full || batch.end_offset() > tail.stable_end {
                    return true;
                }
                object.extend_from_slice(batch.bytes());
                extent.time_ms = extent.time_ms.max(batch.time_ms().unwrap_or(self.day_ms));
                let open = extent.blocks.pop_if(|block| block.len as usize + batch.len() <= BLOCK_BYTES);
                let BlockRow { len, crc, .. } = open.unwrap_or_default();
                let (len, crc) = (len + batch.len() as u32, crc32c::crc32c_append(crc, batch.bytes()));
                extent.blocks.push(BlockRow { end_offset: batch.end_offset(), len, crc });
                false
            })
        });
        extent.end_bytes = tail.start_bytes + extent.bytes();
        (!extent.blocks.is_empty()).then_some(extent)
    }
}

impl Tail {
    fn of(queue: &Queue, topic: &Topic, index: i32, day_ms: i64) -> Option<Self> {
        // The store would still have chunks that are replaced.
        let id = topic.partition(index).ok().filter(|id| !queue.partitions.has_uncommitted_compaction(*id))?;
        let (partition, last, settings) = (queue.partitions.get(id), queue.manifest.last(id), &topic.settings);
        let start_offset = last.map_or(partition.progress().trimmed_end, Extent::end_offset);
        let start_bytes = last.map_or(partition.progress().removed_bytes, |last| last.end_bytes);
        let (stable_end, bytes) = (queue.last_stable_offset(id), partition.total_bytes().saturating_sub(start_bytes));
        let local_ms = settings.local_retention(Setting::LocalRetentionMs).unwrap_or(i64::MAX);
        // The rows do not have the age of the tail, but it is younger than the last extent.
        let is_overdue = last
            .is_none_or(|last| day_ms.saturating_sub(last.time_ms) >= local_ms.min(settings.get(Setting::SegmentMs)))
            || settings.local_retention(Setting::LocalRetentionBytes).is_some_and(|max| bytes > max.cast_unsigned());
        (start_offset < stable_end).then_some(Self { id, start_offset, start_bytes, stable_end, bytes, is_overdue })
    }
}

/// The size limit of an object with more than one batch. It is built in memory, and put with one request.
const OBJECT_BYTES: usize = if cfg!(test) { 4 << 10 } else { 64 << 20 };
/// The same for a block. It is what consumers fetch from a partition by default, and costs 16 bytes of memory.
const BLOCK_BYTES: usize = if cfg!(test) { 512 } else { 1 << 20 };
