//! Decides when a tiered topic gets its next object, and builds it.
//!
//! An object consists of concatenated batches. It contains the tail of each partition, which becomes an extent. The
//! caller uploads the object, and logs [`Uploaded`].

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
    wall_time_ms: i64,
}

/// What an object holds.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Uploaded {
    /// The key of the object. Set it to the result of [`Op::Reserve`](super::Op::Reserve).
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(uint64, tag = "2")]
    pub(super) topic_number: u64,
    #[prost(uint64, tag = "3")]
    pub(super) topic_version: u64,
    /// The parts of the object. Their own keys are empty.
    #[prost(message, repeated, tag = "4")]
    pub(super) extents: Vec<Extent>,
}

/// The part of a partition after its last extent.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Tail {
    id: PartitionId,
    start_offset: i64,
    /// The size of all that precedes the tail.
    start_bytes: u64,
    /// The last stable offset. Records of open transactions are not uploaded.
    stable_end: i64,
    bytes: u64,
    /// Whether the tail should be uploaded even if the object stays small.
    is_overdue: bool,
}

impl Upload {
    /// Returns the topic's next upload, if it is due. Each object costs a request and rows, so records wait until they
    /// fill one or until their local copy is due for deletion.
    pub(super) fn if_due(queue: &Queue, topic: &Topic, wall_time_ms: i64) -> Option<Self> {
        let settings = &topic.settings;
        if !settings.is_tiered() || settings.get(Setting::RemoteCopyDisable) != 0 {
            return None;
        }
        let mut tails: Vec<_> =
            (0..topic.partitions).filter_map(|it| Tail::of(queue, topic, it, wall_time_ms)).collect();
        let enough = settings.get(Setting::SegmentBytes).min(OBJECT_BYTES as i64).cast_unsigned();
        let is_due = tails.iter().any(|it| it.is_overdue) || tails.iter().map(|it| it.bytes).sum::<u64>() >= enough;
        // A few long extents are cheaper to keep and to read than many short ones.
        tails.sort_by_key(|tail| Reverse((tail.is_overdue, tail.bytes)));
        is_due.then(|| Self { store: queue.store.clone(), topic: topic.clone(), tails, wall_time_ms })
    }

    /// Returns the name of the topic.
    pub(crate) fn topic(&self) -> &str {
        &self.topic.name
    }

    /// Returns whether one object is too small for all the records.
    pub(crate) fn leaves_records(&self) -> bool {
        self.tails.iter().map(|tail| tail.bytes).sum::<u64>() > OBJECT_BYTES as u64
    }

    /// Reads about 64 MiB at most from the store. Returns `None` if no checkpoint has the records yet.
    ///
    /// A partition that cannot be read is logged, and contributes the batches before the fault.
    pub(crate) fn build(&self) -> Option<(Bytes, Uploaded)> {
        let bytes = self.tails.iter().map(|tail| tail.bytes).sum::<u64>().min(OBJECT_BYTES as u64);
        let mut object = Vec::with_capacity(bytes as usize);
        let mut extents = Vec::new();
        for tail in &self.tails {
            if let Some(extent) = self.append(tail, &mut object) {
                extents.push(extent);
            }
        }
        let Topic { number: topic_number, version: topic_version, .. } = self.topic;
        (!extents.is_empty())
            .then(|| (object.into(), Uploaded { key: String::new(), topic_number, topic_version, extents }))
    }

    /// Appends as much of a tail to the object as fits, and returns its extent unless that is empty.
    fn append(&self, tail: &Tail, object: &mut Vec<u8>) -> Option<Extent> {
        // Near the end, each further partition would cost a read and add only a few batches.
        if object.len() + BLOCK_BYTES > OBJECT_BYTES {
            return None;
        }
        let position = object.len() as u64;
        let start_offset = tail.start_offset;
        let mut extent = Extent { partition: tail.id.index, position, start_offset, ..Extent::default() };
        // A failed read is logged by the store. The extent then has the batches before the failure.
        let _logged = self.store.read(tail.id, start_offset, &mut |chunk| {
            for batch in BatchView::all(chunk) {
                let is_full = !object.is_empty() && object.len() + batch.len() > OBJECT_BYTES;
                if is_full || batch.end_offset() > tail.stable_end {
                    return true;
                }
                object.extend_from_slice(batch.bytes());
                extent.time_ms = extent.time_ms.max(batch.time_ms().unwrap_or(self.wall_time_ms));

                // The batch joins the last block if it fits, and otherwise begins a new one.
                let open = extent.blocks.pop_if(|block| block.len as usize + batch.len() <= BLOCK_BYTES);
                let BlockRow { len, crc, .. } = open.unwrap_or_default();
                extent.blocks.push(BlockRow {
                    end_offset: batch.end_offset(),
                    len: len + batch.len() as u32,
                    crc: crc32c::crc32c_append(crc, batch.bytes()),
                });
            }
            false
        });
        extent.end_bytes = tail.start_bytes + extent.bytes();
        (!extent.blocks.is_empty()).then_some(extent)
    }
}

impl Tail {
    /// Returns the tail of a partition of this group, if it has records that can be uploaded now.
    fn of(queue: &Queue, topic: &Topic, index: i32, wall_time_ms: i64) -> Option<Self> {
        // An upload reads the store. Until a checkpoint has written the last compaction, it would find the replaced
        // batches there.
        let id = topic.partition(index).ok().filter(|id| !queue.partitions.has_uncommitted_compaction(*id))?;
        let partition = queue.partitions.get(id);
        let last = queue.manifest.last(id);
        let settings = &topic.settings;
        // Without an extent, the tail begins at the oldest record that retention has left.
        let start_offset = last.map_or(partition.progress().trimmed_end, Extent::end_offset);
        let start_bytes = last.map_or(partition.progress().removed_bytes, |last| last.end_bytes);
        let stable_end = queue.last_stable_offset(id);
        let bytes = partition.total_bytes().saturating_sub(start_bytes);

        let local_ms = settings.local_retention(Setting::LocalRetentionMs).unwrap_or(i64::MAX);
        let wait_ms_max = local_ms.min(settings.get(Setting::SegmentMs));
        // The rows do not have the age of the tail, but it is younger than the last extent.
        let may_be_old = last.is_none_or(|last| wall_time_ms.saturating_sub(last.time_ms) >= wait_ms_max);
        let local_bytes_max = settings.local_retention(Setting::LocalRetentionBytes);
        let is_overdue = may_be_old || local_bytes_max.is_some_and(|max| bytes > max.cast_unsigned());
        (start_offset < stable_end).then_some(Self { id, start_offset, start_bytes, stable_end, bytes, is_overdue })
    }
}

/// The size limit of an object with more than one batch. It is built in memory, and uploaded with one request.
const OBJECT_BYTES: usize = if cfg!(test) { 4 << 10 } else { 64 << 20 };
/// The size limit of a block with more than one batch. Consumers fetch this much from a partition by default, and each
/// block costs 16 bytes of memory.
const BLOCK_BYTES: usize = if cfg!(test) { 512 } else { 1 << 20 };
