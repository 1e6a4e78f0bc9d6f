//! Writes the log's batches in whole pages, so that a sync has nothing to do but to store those pages.
//!
//! Two things make the sync of a small batch slow:
//!
//! - The blocks of a new segment are only reserved. The first write to each changes the file's metadata, and the sync
//!   then also commits the file system's journal. So a small batch that reaches such blocks also zero-fills ahead. One
//!   sync pays for the metadata, and the following ones overwrite.
//! - The page cache must find and write the dirty pages. So a small batch bypasses it, if the disk allows that.
//!
//! ```text
//! pages  │       │       │       │       │       │       │
//! write          ├───┼───────┼───┼───────────────────────┤
//!               earlier batch zeros    zeros ahead
//! ```
//! 1. A write repeats the earlier bytes of its first page unchanged, as the page cache would. So each sector of an
//!    earlier batch is the same whether a power loss keeps, loses or tears its write.
//! 2. The zeros cover only bytes past the end of the log. To recovery they are like a longer batch that was torn.
//! 3. A run of zeros is never longer than what the segment already holds, so a quiet log writes few. A reused segment
//!    and a large batch get none, so neither a steady load nor a bulk load writes its bytes twice.

use std::sync::Arc;

use crate::{DirectWriter, DiskError, DiskFile, PAGE_BYTES};

/// Appends to one segment.
#[derive(Debug)]
pub(super) struct PageWriter {
    file: Arc<dyn DiskFile>,
    /// `None` if the disk has no direct I/O.
    direct: Option<Box<dyn DirectWriter>>,
    /// The size of the segment. No write goes beyond it.
    size: u64,
    /// The offset of the page in which the next batch begins.
    page_start: u64,
    /// The bytes of that page before the next batch.
    earlier: Vec<u8>,
    /// The blocks below this offset have been written before.
    written_to: u64,
}

impl PageWriter {
    /// Continues a segment of `size` bytes at `position`.
    pub(super) fn open(file: Arc<dyn DiskFile>, size: u64, position: u64) -> Result<Self, DiskError> {
        let page_start = position - position % PAGE;
        let mut earlier = vec![0; (position - page_start) as usize];
        let mut filled = 0;
        while filled < earlier.len() {
            match file.read_at(page_start + filled as u64, earlier.split_at_mut(filled).1)? {
                // Corruption has shortened the file. The rest stays zero, as it would read after any write past it.
                0 => break,
                count => filled += count,
            }
        }
        let written_to = position.next_multiple_of(PAGE);
        Ok(Self { direct: file.open_direct(), file, size, page_start, earlier, written_to })
    }

    /// Records that the file has served as a segment before, so that all its blocks count as written.
    pub(super) const fn mark_reused(&mut self) {
        self.written_to = self.size;
    }

    /// The offset at which the next batch goes.
    pub(super) const fn position(&self) -> u64 {
        self.page_start + self.earlier.len() as u64
    }

    /// Writes a batch that consists of `parts`. After an error, the position is unchanged.
    pub(super) fn append(&mut self, parts: &[&[u8]]) -> Result<(), DiskError> {
        let batch_bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let batch_end = self.position() + batch_bytes;
        let write_end = self.write_end(batch_end, batch_bytes);

        let mut pages = Vec::with_capacity(parts.len() + 2);
        pages.push(self.earlier.as_slice());
        pages.extend_from_slice(parts);
        let zeros = (batch_end..write_end).step_by(PAGE_BYTES);
        pages.extend(zeros.map(|at| ZEROS.split_at((write_end - at).min(PAGE) as usize).0));

        // A segment can end inside a page, which only the page cache can write.
        let is_direct = batch_bytes <= DIRECT_BATCH_BYTES_MAX && write_end.is_multiple_of(PAGE);
        match self.direct.as_mut().filter(|_| is_direct) {
            Some(direct) => direct.write_at(self.page_start, &pages)?,
            None => self.file.write_vectored_at(self.page_start, &pages)?,
        }

        self.written_to = self.written_to.max(write_end);
        self.advance(parts, batch_end);
        Ok(())
    }

    /// Where the write of a batch ends, with its zeros.
    fn write_end(&self, batch_end: u64, batch_bytes: u64) -> u64 {
        let page_end = batch_end.next_multiple_of(PAGE);
        let zeroes_ahead = page_end > self.written_to && batch_bytes <= ZEROING_BATCH_BYTES_MAX;
        let ahead = if zeroes_ahead { self.page_start.min(ZERO_BYTES_MAX) } else { 0 };
        self.size.min(page_end + ahead)
    }

    /// Moves past the batch that has been written, and keeps its part of the page in which it ends.
    fn advance(&mut self, parts: &[&[u8]], batch_end: u64) {
        let page_start = batch_end - batch_end % PAGE;
        let mut to_skip = page_start.saturating_sub(self.position()) as usize;
        if page_start > self.page_start {
            self.page_start = page_start;
            self.earlier.clear();
        }
        for part in parts {
            let (skipped, kept) = part.split_at(to_skip.min(part.len()));
            to_skip -= skipped.len();
            self.earlier.extend_from_slice(kept);
        }
    }
}

const PAGE: u64 = PAGE_BYTES as u64;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
/// The longest zero fill. It delays the batch that writes it.
const ZERO_BYTES_MAX: u64 = 128 << 10;
/// The largest batch that zero-fills ahead. For larger ones, writing every byte twice costs more than the metadata.
const ZEROING_BATCH_BYTES_MAX: u64 = 16 << 10;
/// The largest batch that bypasses the page cache. Larger ones come from bulk loads, whose followers may lag and then
/// read them back.
const DIRECT_BATCH_BYTES_MAX: u64 = 64 << 10;
