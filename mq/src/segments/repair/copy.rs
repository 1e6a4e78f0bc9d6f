//! The peer's side of a repair: extracts the requested bytes from its own chunks.
//!
//! A chunk's key is the partition (12 bytes) and its end offset (8 bytes, with the sign bit flipped). The `Repairer`
//! calls `read` when another member requests a chunk that it has found corrupt.
//!
//! Replicas have the same bytes for a partition, but end their chunks at different offsets. So the requested bytes can
//! end inside one of the peer's chunks, and reach back over several more.

use std::ops::Bound::Included;

use bytes::Bytes;
use prost::Message;
use triune_storage::{Direction, StoreError};

use super::AnySegmentStore;
use crate::batch::BatchView;
use crate::segments::files::Source;

/// The bytes of a partition that end at a chunk's end offset.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ChunkCopy {
    /// The bytes. They are fewer than requested if the sender has removed the older ones.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) bytes: Bytes,
    /// Whether they come from chunks that match their checksums. A corrupt copy may still have the missing bytes.
    #[prost(bool, tag = "2")]
    pub(super) is_intact: bool,
}

/// Returns up to `len` bytes below the end offset in `key`, or `None` if this replica has no batch that ends there.
pub(super) fn read(store: &AnySegmentStore, key: &[u8], len: u64) -> Result<Option<ChunkCopy>, StoreError> {
    let Some((partition, end)) = key.split_last_chunk().filter(|(partition, _)| partition.len() == 12) else {
        return Ok(None);
    };
    let end_offset = i64::from_be_bytes(*end) ^ i64::MIN;
    let view = store.locations()?;
    // The first chunk that reaches the end offset has the last of the bytes.
    let mut last_key = None;
    let highest = [partition, &[0xff; 8]].concat();
    view.scan_locations((Included(key), Included(&highest)), Direction::Forward, &mut |found, _, _| {
        last_key = Some(found.to_vec());
        Ok(false)
    })?;
    let Some(last_key) = last_key else { return Ok(None) };

    let mut reader = store.files.reader();
    let mut missing = len.min(COPY_BYTES_MAX) as usize;
    let mut parts = Vec::new();
    let mut is_intact = true;
    // The bytes are collected backwards from that chunk.
    view.scan_locations((Included(partition), Included(&last_key)), Direction::Reverse, &mut |found, id, location| {
        let (chunk, matches) = reader.read_unchecked(id, location, Source::PageCache)?;
        if !matches {
            store.files.report_corruption(found);
            is_intact = false;
        }
        // Only the first chunk visited can reach beyond the end offset. It is cut there.
        let cut = if found > key { position_of(end_offset, &chunk, matches) } else { Some(chunk.len()) };
        let Some(part) = cut.and_then(|cut| chunk.get(cut.saturating_sub(missing)..cut)) else { return Ok(false) };
        missing -= part.len();
        parts.push(part.to_vec());
        Ok(missing > 0)
    })?;
    parts.reverse();
    Ok((!parts.is_empty()).then(|| ChunkCopy { bytes: parts.concat().into(), is_intact }))
}

/// Finds where the batches below `offset` end.
fn position_of(offset: i64, chunk: &[u8], is_intact: bool) -> Option<usize> {
    // A walk from batch to batch follows their lengths, so one corrupt length hides all later batches. A corrupt chunk
    // is therefore searched first.
    if !is_intact && let Some(position) = BatchView::search(chunk, offset) {
        return Some(position);
    }

    let mut position = 0;
    for batch in BatchView::all(chunk) {
        position += batch.len();
        if batch.end_offset() == offset {
            return Some(position);
        }
    }
    None
}

/// The size limit of a copy, whatever a peer requests. No chunk is as large.
const COPY_BYTES_MAX: u64 = crate::BATCH_BYTES_MAX as u64 + (8 << 20);
