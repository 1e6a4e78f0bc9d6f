//! The sender's side: a stream that can be read at any offset, like a file, but is encoded from a view on demand.
//!
//! The parent module describes the format: first a section with the rows, then sections of frames with the chunks.
//!
//! The rows carry only a summary of each chunk: its length and checksum. Its frame carries the bytes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ops::Bound::{Included, Unbounded};

use bytes::{BufMut, Bytes};
use triune_consensus::SnapshotMeta;
use triune_storage::{ChunkSummary, Direction, KeyRange, StateView, StoreError, StoreView, Table};

use super::{HEADER_BYTES, MAGIC, frame_crc, frame_len};
use crate::error::StateError;
use crate::format::snapshot::{self, Stream, WriteError};

/// A snapshot that is ready to be sent.
pub struct Outgoing {
    listing: Listing,
    meta: SnapshotMeta,
    /// The encoder of the section with the rows.
    rows: Stream,
    /// The offset of the first frame.
    rows_end: u64,
    /// The offset and the key of one in every [`INDEX_STRIDE`] frames.
    index: Vec<(u64, Vec<u8>)>,
    /// The frames that were encoded last. The next read usually begins in them.
    recent: Frames,
}

/// Consecutive frames of one section.
#[derive(Default)]
struct Frames {
    offset: u64,
    bytes: Bytes,
    ends_section: bool,
}

impl Outgoing {
    /// Visits all rows to find the snapshot's length. It reads no chunk yet.
    ///
    /// # Errors
    /// When the store fails, or there is no state yet.
    pub fn new(view: Box<dyn StateView>, tables: BTreeSet<Table>) -> Result<Self, WriteError<Infallible>> {
        let listing = Listing(view);
        let mut crc = 0;
        // The last four bytes of the rows are their checksum, which also covers the checksum of each chunk. Two members
        // can split the same records into different chunks, and this value distinguishes their streams.
        let rows = snapshot::write(&listing, &tables, |block| {
            crc = block.last_chunk().copied().map_or(0, u32::from_le_bytes);
            Ok::<_, Infallible>(())
        })?;
        let rows_end = HEADER_BYTES as u64 + rows.bytes;
        let mut meta = SnapshotMeta { bytes: rows_end, crc, ..rows };
        let mut index = Vec::new();
        let mut count = 0_u64;
        let mut visit = |key: &[u8], chunk: ChunkSummary| {
            if count.is_multiple_of(INDEX_STRIDE) {
                index.push((meta.bytes, key.to_vec()));
            }
            count += 1;
            meta.bytes += frame_len(key, chunk.len);
            true
        };
        listing.0.scan_summaries(Unbounded, &mut visit).map_err(StateError::from)?;
        Ok(Self { listing, meta, rows: Stream::new(tables), rows_end, index, recent: Frames::default() })
    }

    /// Returns what the protocol offers to a receiver.
    pub const fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns `len_max` bytes, or fewer if a section ends. The result is empty only at the end of the stream.
    ///
    /// # Errors
    /// When the store fails, or a chunk is corrupt.
    pub fn read(&mut self, offset: u64, len_max: usize) -> Result<Bytes, StoreError> {
        let mut data = Vec::new();
        let mut ends_section = offset >= self.meta.bytes;
        while data.len() < len_max && !ends_section {
            let at = offset + data.len() as u64;
            let wanted = len_max - data.len();
            let (part, is_last) =
                if at < self.rows_end { self.read_rows(at, wanted)? } else { self.read_frames(at, wanted)? };
            data.put_slice(&part.slice(..part.len().min(wanted)));
            ends_section = is_last || part.is_empty();
        }
        Ok(data.into())
    }

    /// Returns some bytes from `at` on, and whether they reach the end of the section.
    fn read_rows(&mut self, at: u64, wanted: usize) -> Result<(Bytes, bool), StoreError> {
        let part = match at.checked_sub(HEADER_BYTES as u64) {
            Some(at) => self.rows.read(&self.listing, at, wanted)?,
            None => {
                let rows_len = self.rows_end - HEADER_BYTES as u64;
                Bytes::from([MAGIC, &rows_len.to_le_bytes()].concat()).slice(at as usize..)
            }
        };
        let ends_section = at + part.len() as u64 == self.rows_end;
        Ok((part, ends_section))
    }

    /// Like [`Self::read_rows`], for an offset among the frames.
    fn read_frames(&mut self, at: u64, wanted: usize) -> Result<(Bytes, bool), StoreError> {
        let Frames { offset, bytes, .. } = &self.recent;
        if !(*offset..offset + bytes.len() as u64).contains(&at) {
            self.recent = self.encode_frames(at, wanted)?;
        }
        let Frames { offset, bytes, ends_section } = &self.recent;
        Ok((bytes.slice((at - offset) as usize..), *ends_section))
    }

    /// Encodes the frames that hold the wanted bytes, up to the end of the first one's section.
    fn encode_frames(&self, at: u64, wanted: usize) -> Result<Frames, StoreError> {
        let nearest = self.index.partition_point(|(offset, _)| *offset <= at).saturating_sub(1);
        let (mut next, from) = self.index.get(nearest).cloned().unwrap_or_default();
        let mut frames = Frames { offset: at, ends_section: true, ..Frames::default() };

        // The summaries give the first and the last key to encode, without reading a chunk.
        let mut keys = Vec::new();
        self.listing.0.scan_summaries(Included(&from), &mut |key, chunk| {
            if keys.first().is_some_and(|first: &Vec<u8>| section(first) != section(key)) {
                return false;
            }
            if next >= at.saturating_add(wanted as u64) {
                frames.ends_section = false;
                return false;
            }
            let start = next;
            next += frame_len(key, chunk.len);
            // `next` is now the end of this frame. Frames that end before the wanted offset are skipped.
            if next > at {
                frames.offset = frames.offset.min(start);
                // Keep the first key, and replace the last.
                keys.truncate(1);
                keys.push(key.to_vec());
            }
            true
        })?;
        let (Some(first), Some(last), Some(table)) = (keys.first(), keys.last(), self.listing.0.chunk_table()) else {
            return Ok(frames);
        };

        let mut bytes = Vec::with_capacity((next - frames.offset) as usize);
        self.listing.0.scan(table, (Included(first), Included(last)), &mut |key, chunk| {
            bytes.put_u32_le(key.len() as u32);
            bytes.put_u32_le(chunk.len() as u32);
            bytes.put_u32_le(frame_crc(key, chunk));
            bytes.put_slice(key);
            bytes.put_slice(chunk);
            true
        })?;
        Ok(Frames { bytes: bytes.into(), ..frames })
    }
}

/// A view in which the value of each chunk is its summary.
struct Listing(Box<dyn StateView>);

impl StoreView for Listing {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        assert_ne!(Some(table), self.0.chunk_table(), "chunks are only scanned");
        self.0.get(table, key)
    }

    fn scan_directed(
        &self,
        table: Table,
        range: KeyRange<'_>,
        direction: Direction,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        if Some(table) != self.0.chunk_table() {
            return self.0.scan_directed(table, range, direction, visit);
        }
        assert!(range.1 == Unbounded && direction == Direction::Forward, "a snapshot is written in order, to its end");
        self.0.scan_summaries(range.0, &mut |key, chunk| visit(key, &encode(chunk)))
    }
}

/// Encodes a summary as the length and then the checksum, each a little-endian `u32`.
const fn encode(chunk: ChunkSummary) -> [u8; 8] {
    (chunk.len | (chunk.crc as u64) << 32).to_le_bytes()
}

/// Identifies the section of a chunk: its key without the last eight bytes. Chunks that differ only in those share a
/// section.
fn section(key: &[u8]) -> &[u8] {
    key.split_last_chunk::<8>().map_or(key, |(series, _)| series)
}

/// A read skips up to this many rows to find its first frame.
const INDEX_STRIDE: u64 = if cfg!(test) { 4 } else { 128 };
