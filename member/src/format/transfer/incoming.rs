//! The receiver's side: imports a stream into a successor store, and reports which offset it needs next.
//!
//! The receiver keeps the chunks that its old state file already contains, and requests only the others. The successor
//! is an empty state file that replaces the old one at the end.
//!
//! The host's store thread calls `push` for each block, and then `finish`. Both write to disk, so the member's core
//! must not call them.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use triune_consensus::SnapshotMeta;
use triune_storage::{ChunkSummary, KeptChunks, StateFile, StoreBatch, StoreError, Table};

use super::{FRAME_HEADER_BYTES, HEADER_BYTES, MAGIC, frame_crc, frame_len};
use crate::error::StateError;
use crate::format::snapshot::{self, ROW_BYTES_MAX, ReadError, Reader};

/// A snapshot that is being received. After an error, drop it and abandon its successor.
#[derive(Debug)]
pub struct Incoming {
    meta: SnapshotMeta,
    /// The next offset that is needed.
    upto: u64,
    phase: Phase,
    /// The bytes of an incomplete header or frame.
    partial: BytesMut,
    /// Decides which chunks of the old state file can stay. `None` if it has no chunks.
    kept: Option<Box<dyn KeptChunks>>,
    reader: Reader,
    /// The byte ranges of the frames that are still needed, in order.
    missing: VecDeque<Range<u64>>,
    /// The sum of the checksums of the missing frames. It returns to 0 if the frames that arrive are the listed ones.
    missing_sum: u32,
    /// The rows and chunks that have arrived since the last commit.
    batch: StoreBatch,
    received_bytes: u64,
    /// What `received_bytes` was at the last commit.
    committed_bytes: u64,
    commit_bytes: u64,
}

#[derive(Debug)]
enum Phase {
    Header,
    /// `next_frame` is where the frame of the next listed chunk lies.
    Rows {
        end: u64,
        next_frame: u64,
    },
    Frames,
}

/// A group's store, and its [successor](StateFile::successor), which was empty when the snapshot began.
#[derive(Clone, Copy, Debug)]
pub struct StorePair<'a> {
    /// The group's store. It is only read, and may accept commits between the calls.
    pub old: &'a dyn StateFile,
    /// The store that gets the snapshot's rows and chunks.
    pub successor: &'a dyn StateFile,
}

/// The size of a complete snapshot, by origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// The rows and the chunks that came from the sender.
    pub received_bytes: u64,
    /// The chunks that stay in the old store's files.
    pub kept_bytes: u64,
}

/// Why a snapshot was abandoned. The transfer must start again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// The stream is corrupt.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A block was lost, or the last one has not arrived.
    #[error("a part of the snapshot is missing")]
    Gap,
    /// The rows have a different log position than the sender announced.
    #[error("the snapshot's contents do not match its position")]
    PositionMismatch,
    /// The rows cannot be read back.
    #[error(transparent)]
    State(#[from] StateError),
    /// A store failed, or the disk is full.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Incoming {
    /// Expects offset 0 of a snapshot of these `tables`, which is to replace `old`.
    /// It commits to the successor each time that `commit_bytes` have arrived.
    pub fn new(meta: SnapshotMeta, old: &dyn StateFile, tables: BTreeSet<Table>, commit_bytes: u64) -> Self {
        Self {
            meta,
            upto: 0,
            phase: Phase::Header,
            partial: BytesMut::new(),
            kept: old.kept_chunks(),
            reader: Reader::new(tables),
            missing: VecDeque::new(),
            missing_sum: 0,
            batch: StoreBatch::default(),
            received_bytes: 0,
            committed_bytes: 0,
            commit_bytes,
        }
    }

    /// Returns the sender's description of the snapshot.
    pub const fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the size of the chunks that are still to come, or `None` until their list has arrived.
    pub(crate) fn missing_bytes(&self) -> Option<u64> {
        let sizes = self.missing.iter().map(|range| range.end - range.start.max(self.upto));
        matches!(self.phase, Phase::Frames).then(|| sizes.sum())
    }

    /// Consumes the needed part of a block. Returns the next offset that is needed, or the stream's length if none is.
    ///
    /// # Errors
    /// If the block is corrupt or begins above the needed offset, or a store fails.
    pub fn push(&mut self, stores: StorePair<'_>, offset: u64, block: &[u8]) -> Result<u64, ReceiveError> {
        let end = offset.saturating_add(block.len() as u64);
        if offset > self.upto {
            return Err(ReceiveError::Gap);
        } else if end > self.meta.bytes {
            return Err(ReadError::End.into());
        }
        while self.upto < end {
            let range = (self.upto - offset) as usize..(self.needed_end().min(end) - offset) as usize;
            let part = block.get(range).unwrap_or_default();
            self.upto += part.len() as u64;
            self.received_bytes += part.len() as u64;
            match self.phase {
                Phase::Header => self.take_header(part)?,
                Phase::Rows { .. } => self.take_rows(stores.old, part)?,
                Phase::Frames => self.take_frames(part)?,
            }
        }
        if self.received_bytes - self.committed_bytes >= self.commit_bytes && !self.batch.ops.is_empty() {
            stores.successor.commit(std::mem::take(&mut self.batch))?;
            self.committed_bytes = self.received_bytes;
        }
        Ok(self.upto)
    }

    /// Makes the successor complete and durable. It must then replace the old store before that accepts another commit.
    ///
    /// # Errors
    /// If the snapshot is incomplete, or a store fails.
    pub fn finish(self, stores: StorePair<'_>) -> Result<Received, ReceiveError> {
        if !matches!(self.phase, Phase::Frames) || !self.missing.is_empty() {
            return Err(ReceiveError::Gap);
        } else if self.missing_sum != 0 {
            return Err(ReadError::Checksum.into());
        }
        stores.successor.commit(self.batch)?;
        if !snapshot::has_descriptor(&*stores.successor.view()?, &self.meta.descriptor)? {
            return Err(ReceiveError::PositionMismatch);
        }
        let kept_bytes = match self.kept {
            Some(kept) => kept.hand_over(stores.old, stores.successor)?,
            None => 0,
        };
        Ok(Received { received_bytes: self.received_bytes, kept_bytes })
    }

    /// Where the needed bytes that begin at `upto` end.
    fn needed_end(&self) -> u64 {
        match self.phase {
            Phase::Header => HEADER_BYTES as u64,
            Phase::Rows { end, .. } => end,
            Phase::Frames => self.missing.front().map_or(self.meta.bytes, |range| range.end),
        }
    }

    fn take_header(&mut self, part: &[u8]) -> Result<(), ReadError> {
        self.partial.extend_from_slice(part);
        if self.partial.len() == HEADER_BYTES {
            let header = self.partial.split();
            let rows_len = header.strip_prefix(MAGIC).ok_or(ReadError::Header)?.get_u64_le();
            let end = self.upto.checked_add(rows_len).filter(|end| *end <= self.meta.bytes).ok_or(ReadError::End)?;
            self.phase = Phase::Rows { end, next_frame: end };
        }
        Ok(())
    }

    /// Consumes a part of the rows. Each row of a chunk is either kept, or its frame is added to the missing ones.
    fn take_rows(&mut self, old: &dyn StateFile, part: &[u8]) -> Result<(), ReceiveError> {
        let Phase::Rows { end, next_frame } = &mut self.phase else { return Ok(()) };
        let mut rows = StoreBatch::default();
        let chunk_table = self.kept.as_ref().map(|kept| kept.table());
        self.reader.push(part, &mut rows)?;
        let listed = rows.ops.extract_if(.., |(table, ..)| Some(*table) == chunk_table);
        let chunks: Option<Vec<_>> = listed.map(|(_, key, row)| Some((key, decode(row?)?))).collect();
        let chunks = chunks.ok_or(ReadError::Row)?;
        let are_kept = match &mut self.kept {
            Some(kept) => kept.keep(old, &chunks)?,
            None => Vec::new(),
        };
        for ((key, chunk), is_kept) in chunks.into_iter().zip(are_kept) {
            let frame = *next_frame..next_frame.checked_add(frame_len(&key, chunk.len)).ok_or(ReadError::End)?;
            *next_frame = frame.end;
            if !is_kept {
                self.missing_sum = self.missing_sum.wrapping_add(crc32c::crc32c_append(chunk.crc, &key));
                match self.missing.back_mut() {
                    Some(before) if before.end == frame.start => before.end = frame.end,
                    _ => self.missing.push_back(frame),
                }
            }
        }
        self.batch.ops.append(&mut rows.ops);

        if self.upto == *end {
            self.reader.finish()?;
            if *next_frame != self.meta.bytes {
                return Err(ReadError::End.into());
            }
            self.phase = Phase::Frames;
            self.skip_kept();
        }
        Ok(())
    }

    /// Consumes a part of the missing frames, and adds each complete chunk to the batch.
    fn take_frames(&mut self, part: &[u8]) -> Result<(), ReadError> {
        self.partial.extend_from_slice(part);
        while let Some(mut header) = self.partial.get(..FRAME_HEADER_BYTES) {
            let key_len = header.get_u32_le() as usize;
            let len = header.get_u32_le() as usize;
            let crc = header.get_u32_le();
            if key_len > ROW_BYTES_MAX || len > ROW_BYTES_MAX {
                return Err(ReadError::Row);
            } else if self.partial.len() < FRAME_HEADER_BYTES + key_len + len {
                break;
            }
            self.partial.advance(FRAME_HEADER_BYTES);
            let key = self.partial.split_to(key_len).freeze();
            let chunk = self.partial.split_to(len).freeze();
            if frame_crc(&key, &chunk) != crc {
                return Err(ReadError::Checksum);
            }
            self.missing_sum = self.missing_sum.wrapping_sub(crc);
            let kept = self.kept.as_ref().ok_or(ReadError::Row)?;
            // The old file may have a part of this chunk, which it keeps. Only the rest is stored.
            let chunk = kept.missing_part(&key, &chunk);
            if chunk.is_empty() {
                return Err(ReadError::Row);
            }
            self.batch.ops.push((kept.table(), key, Some(chunk)));
        }
        if self.missing.front().is_some_and(|range| range.end == self.upto) {
            self.missing.pop_front();
            if !self.partial.is_empty() {
                return Err(ReadError::End);
            }
            self.skip_kept();
        }
        Ok(())
    }

    /// Jumps to the next missing frame, or to the end.
    fn skip_kept(&mut self) {
        self.upto = self.missing.front().map_or(self.meta.bytes, |range| range.start);
    }
}

/// Decodes the row that lists a chunk: its length and its checksum.
fn decode(mut row: Bytes) -> Option<ChunkSummary> {
    (row.len() == 8).then(|| ChunkSummary { len: row.get_u32_le().into(), crc: row.get_u32_le() })
}
