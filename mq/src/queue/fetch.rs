//! Fetch: reads whole batches from several partitions within byte limits (KIP-74).
//!
//! The newest chunks are in memory, and evicted ones only in the store on disk. The oldest records of a tiered topic
//! are only in the bucket.
//!
//! `Queue::fetch` takes what is in memory, and returns a [`FetchPlan`] with one [`Part`] for each partition. Finishing
//! the plan reads the rest from the store or from the bucket, on a thread that may block.
//!
//! 1. The result starts with the batch that contains the offset, so it may include earlier records.
//! 2. Partitions use up the request's limit in their order. The first batch of the result may exceed both limits.
//! 3. A batch that compaction has emptied is served only alone, if the consumer could not advance otherwise.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::Nanos;

use super::Queue;
use super::partition::Cursor;
use super::plan::{Plan, Store};
use super::rows::PartitionId;
use super::tier::Extents;
use crate::{Aborted, Batch, Block, CommittedFilter, QueueError};

/// A consumer's request for records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fetch {
    /// Where to read. If a partition repeats, only its first occurrence gets records.
    pub partitions: Vec<FetchPartition>,
    /// A replicated queue waits until this much is available. `Queue::fetch` ignores it.
    pub bytes_min: usize,
    /// The limit for all partitions together. The queue lowers it to 16 MiB.
    pub bytes_max: usize,
    /// The longest wait for `bytes_min`.
    pub wait: Nanos,
    /// Stops at the last stable offset and lists aborted transactions.
    pub read_committed: bool,
}

/// Where a [`Fetch`] reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchPartition {
    /// The name of an existing topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The first record wanted. It may equal the high watermark.
    pub offset: i64,
    /// The limit for this partition.
    pub bytes_max: usize,
}

/// The result of a [`Fetch`] for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetched {
    /// The offset that the next appended record gets.
    pub high_watermark: i64,
    /// All Kafka transactions below this offset have ended.
    pub last_stable_offset: i64,
    /// With `read_committed`, the aborted transactions among the records. The consumer must skip their batches, as
    /// [`CommittedFilter`] does.
    pub aborted: Vec<Aborted>,
    /// The partition's lowest offset.
    pub log_start_offset: i64,
    /// Batches in order, with gaps only after a compaction or a restore. Each element holds one or more whole ones.
    pub records: Vec<Bytes>,
}

impl Fetched {
    /// Splits the records into their batches.
    pub fn batches(&self) -> impl Iterator<Item = Batch> {
        self.records.iter().cloned().flat_map(Batch::split)
    }

    /// Removes the batches without records, which only mark the end of a compacted chunk. Kafka has no such batches. If
    /// there are no others, the last one stays, so that the consumer's position passes them.
    fn remove_empty_batches(&mut self) {
        let (mut kept, mut empty): (Vec<_>, Vec<_>) = self.batches().partition(|batch| batch.view().count() != 0);
        if kept.is_empty() {
            kept.extend(empty.pop());
        }
        self.records = kept.iter().map(|batch| batch.bytes().clone()).collect();
    }

    /// Removes the aborted transactions whose markers are among the records, together with their batches.
    ///
    /// A consumer ends an entry of `aborted` at its marker. But librdkafka 2.16 skips a marker below its position, and
    /// then drops the producer's later batches although they are committed. Its position is past the start of a
    /// response if the partition has moved to another broker and back while the request waited. Kafka fails such a
    /// request by its leader epoch, but here any member serves it. What remains in the list has no marker to miss.
    pub(crate) fn without_ended_aborts(mut self) -> Self {
        if self.aborted.is_empty() {
            return self;
        }
        let markers = self.batches().filter(|batch| batch.view().is_marker());
        let last_markers: BTreeMap<_, _> =
            markers.filter_map(|marker| Some((marker.transaction()?.producer_id, marker.base_offset()))).collect();
        let has_ended = |it: &mut Aborted| last_markers.get(&it.producer_id).is_some_and(|at| *at > it.first_offset);
        let ended: Vec<_> =
            self.aborted.extract_if(.., has_ended).map(|it| (it.producer_id, it.first_offset)).collect();
        if ended.is_empty() {
            return self;
        }

        // The filter drops markers too. The last batch stays in any case, so that the consumer's position passes it.
        let mut filter = CommittedFilter::new(ended);
        let mut batches: Vec<_> = self.batches().collect();
        let last = batches.pop();
        batches.retain(|batch| filter.accepts(batch));
        self.records = batches.iter().chain(&last).map(|batch| batch.bytes().clone()).collect();
        self
    }
}

/// The [`Plan`] of a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchPlan {
    store: Store,
    parts: Vec<Result<Part, QueueError>>,
    bytes_max: usize,
}

/// The fetch from one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    id: PartitionId,
    /// The result so far.
    fetched: Fetched,
    /// What remains to be read. It is done unless the records are in the store or the bucket.
    cursor: Cursor,
    /// The end of the partition at this isolation level.
    visible_end: i64,
    /// If the records are only in the bucket: the extents, and where the local records start.
    tiered: Option<(Extents, i64)>,
}

/// Completes the parts of one fetch from the store or the bucket.
struct StoreReads {
    store: Store,
    read_bytes: usize,
    /// The blocks that the consumer's next fetch probably needs.
    next_blocks: Vec<Block>,
    /// How far each partition may read ahead in the bucket.
    blocks_ahead: usize,
}

/// What the remaining partitions of a fetch may use.
struct Budget {
    bytes: usize,
    /// No partition has had records yet, so the next batch may exceed the limits.
    at_least_one: bool,
    served: BTreeSet<PartitionId>,
}

impl Queue {
    /// Reads what is available now.
    pub fn fetch(&self, fetch: &Fetch) -> FetchPlan {
        let bytes = fetch.bytes_max.min(FETCH_BYTES_MAX);
        let mut budget = Budget { bytes, at_least_one: true, served: BTreeSet::new() };
        let mut parts = Vec::with_capacity(fetch.partitions.len());
        for wanted in &fetch.partitions {
            parts.push(self.fetch_partition(wanted, fetch.read_committed, &mut budget));
        }
        FetchPlan { store: self.store.clone(), parts, bytes_max: bytes - budget.bytes }
    }

    fn fetch_partition(
        &self,
        wanted: &FetchPartition,
        read_committed: bool,
        budget: &mut Budget,
    ) -> Result<Part, QueueError> {
        let id = self.topics.partition(&wanted.topic, wanted.partition)?;
        let partition = self.partitions.get(id);
        let high_watermark = partition.end_offset();
        let log_start_offset = partition.start_offset();
        if !(log_start_offset..=high_watermark).contains(&wanted.offset) {
            return Err(QueueError::OffsetOutOfRange);
        }

        let last_stable_offset = self.last_stable_offset(id);
        let visible_end = if read_committed { last_stable_offset } else { high_watermark };
        // A partition gets no budget if it has nothing to read, or if the request has named it before.
        let mut bytes_max = 0;
        let mut at_least_one = false;
        if wanted.offset < visible_end && budget.served.insert(id) {
            bytes_max = wanted.bytes_max.min(budget.bytes);
            at_least_one = std::mem::take(&mut budget.at_least_one);
        }

        // A part reads from one place only: the bucket, the store or memory. The next fetch continues in the next one.
        let evicted = partition.evicted();
        let in_store = wanted.offset < evicted.end_offset;
        let local_start = partition.progress().local_start;
        let tiered = (in_store && wanted.offset < local_start).then(|| (self.manifest.extents(id), local_start));
        let stored_end = if tiered.is_some() { local_start } else { evicted.end_offset };
        let mut offsets = wanted.offset..if in_store { stored_end.min(visible_end) } else { visible_end };
        let lists_aborted = read_committed && (bytes_max > 0 || at_least_one);
        let aborted = if lists_aborted { self.isolation.aborted(id, &mut offsets) } else { Vec::new() };

        let mut cursor = Cursor::new(offsets, bytes_max, at_least_one);
        let records = if in_store { Vec::new() } else { partition.read(&mut cursor) };
        // The size of a read from the store is not known yet, so it is charged the most that it can take.
        let used = if in_store { evicted.bytes.min(bytes_max as u64) as usize } else { size(&records) };
        budget.bytes = budget.bytes.saturating_sub(used);
        Ok(Part {
            id,
            fetched: Fetched { high_watermark, last_stable_offset, aborted, log_start_offset, records },
            cursor,
            visible_end,
            tiered,
        })
    }
}

impl FetchPlan {
    /// Returns the most that the records can take, apart from a first batch that exceeds the limits.
    pub(crate) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Like [`Plan::finish`], and starts to download the blocks that the consumer's next fetch probably needs.
    pub(crate) fn finish_and_prefetch(self) -> Vec<Result<Fetched, QueueError>> {
        let (results, reads) = self.read_parts();
        for block in &reads.next_blocks {
            reads.store.prefetch_block(block);
        }
        results
    }

    fn read_parts(self) -> (Vec<Result<Fetched, QueueError>>, StoreReads) {
        // Start the first download of every partition now, so that they wait for the bucket concurrently.
        let first_blocks: Vec<_> = self.first_blocks().take(BLOCKS_AHEAD_MAX).collect();
        for block in &first_blocks {
            self.store.prefetch_block(block);
        }

        let mut reads = StoreReads {
            store: self.store,
            read_bytes: 0,
            next_blocks: Vec::new(),
            // The partitions share the limit, and a single one gets half of it.
            blocks_ahead: BLOCKS_AHEAD_MAX / first_blocks.len().max(2),
        };
        let results = self.parts.into_iter().map(|part| reads.finish(part?)).collect();
        (results, reads)
    }

    /// Lists the first block of each part that reads the bucket.
    fn first_blocks(&self) -> impl Iterator<Item = Block> {
        self.parts.iter().flatten().filter(|part| !part.cursor.is_done()).filter_map(|part| {
            let (extents, local_start) = part.tiered.as_ref()?;
            extents.blocks(part.cursor.offset, *local_start).next()
        })
    }

    /// Returns the size of the result, if it reaches the end of every partition. Otherwise waiting would not improve
    /// it.
    pub(super) fn bytes_if_caught_up(&self) -> Option<usize> {
        let mut bytes = 0;
        for part in &self.parts {
            match part {
                Ok(part) if part.cursor.offset >= part.visible_end => bytes += size(&part.fetched.records),
                _ => return None,
            }
        }
        Some(bytes)
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.parts.iter().flatten().map(|part| part.id)
    }
}

impl Plan for FetchPlan {
    type Item = Fetched;

    fn is_slow(&self) -> bool {
        self.parts.iter().flatten().any(|part| !part.cursor.is_done())
    }

    fn reads_bucket(&self) -> bool {
        self.first_blocks().next().is_some()
    }

    fn finish(self) -> Vec<Result<Fetched, QueueError>> {
        self.read_parts().0
    }
}

impl StoreReads {
    fn finish(&mut self, mut part: Part) -> Result<Fetched, QueueError> {
        if part.cursor.is_done() || self.read_bytes >= READ_BYTES_MAX {
            return Ok(part.into_fetched());
        }
        let read = match part.tiered.clone() {
            Some((extents, local_start)) => self.read_bucket(&mut part, &extents, local_start),
            None => self.read_store(&mut part),
        };
        let records = &mut part.fetched.records;
        // The records before a corrupt or missing chunk are served. The next fetch starts there and gets the error.
        if records.is_empty() && !part.cursor.is_done() {
            // A read that has found nothing without an error means that the records are missing.
            read?;
            return Err(QueueError::Storage);
        }
        if size(records) < SHARED_BYTES_MIN {
            for shared in records.iter_mut() {
                *shared = Bytes::copy_from_slice(shared);
            }
        }
        Ok(part.into_fetched())
    }

    fn read_store(&mut self, part: &mut Part) -> Result<(), QueueError> {
        self.store.read_until(part.id, part.cursor.offset, |chunk| {
            self.read_bytes += chunk.len();
            let is_taken = part.take(chunk);
            !is_taken || part.cursor.is_done()
        })
    }

    /// Reads blocks from the bucket. It ends with a whole block where it can, so that the next fetch needs none of them
    /// again.
    fn read_bucket(&mut self, part: &mut Part, extents: &Extents, local_start: i64) -> Result<(), QueueError> {
        for block in extents.blocks(part.cursor.offset, local_start) {
            let is_first = part.fetched.records.is_empty();
            if part.cursor.is_done() || !(is_first || part.cursor.has_space_for(block.size())) {
                break;
            }
            self.read_bytes += block.size();
            part.take(&self.store.read_block(&block)?);
        }
        self.next_blocks.extend(extents.blocks(part.cursor.offset, local_start).take(self.blocks_ahead));
        Ok(())
    }
}

impl Part {
    /// Adds the batches of the chunk that belong to the result, and returns whether there were any.
    fn take(&mut self, chunk: &Bytes) -> bool {
        let Some(taken) = self.cursor.take(chunk) else { return false };
        self.fetched.records.push(chunk.slice_ref(taken));
        true
    }

    /// Returns the result, without the aborted transactions that begin after its records.
    fn into_fetched(mut self) -> Fetched {
        self.fetched.aborted.retain(|aborted| aborted.first_offset < self.cursor.offset);
        if self.cursor.has_empty_batch {
            self.fetched.remove_empty_batches();
        }
        self.fetched
    }
}

fn size(records: &[Bytes]) -> usize {
    records.iter().map(Bytes::len).sum()
}

/// The size limit of a fetch. It bounds the memory that one slow consumer can keep in use.
pub(crate) const FETCH_BYTES_MAX: usize = 16 << 20;

/// A result keeps its first and last chunk or block alive, which may hold much more than it does. A small one is
/// therefore copied.
const SHARED_BYTES_MIN: usize = 512 << 10;

/// The maximum number of blocks that one fetch reads ahead. A bucket has high latency, but serves many requests
/// concurrently.
const BLOCKS_AHEAD_MAX: usize = 16;

/// A chunk is read whole, however little of it is wanted. After this much, the remaining partitions return nothing.
const READ_BYTES_MAX: usize = 2 * FETCH_BYTES_MAX;
