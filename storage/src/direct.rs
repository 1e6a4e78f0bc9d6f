//! Direct I/O: transfers between a file and this process that bypass the page cache.
//! `FileDisk` uses it for large bulk reads and writes, and for the small writes of the log.
//!
//! The offset, the length and the buffer's address must be multiples of the device's block size. A read is widened to
//! whole blocks. A write leaves its partial first and last block to the page cache, so it changes no other byte.
//!
//! ```text
//! blocks  │       │       │       │       │
//! write       ├───┼───────────────┼────┤
//!            cached     direct     cached
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};

use crate::{OpenMode, os};

/// A file with a second descriptor for direct I/O. Both calls fail with `InvalidInput` if the device has larger blocks.
pub(crate) struct DirectFile<'a> {
    cached: &'a File,
    direct: File,
}

impl<'a> DirectFile<'a> {
    /// Opens the file of `cached` a second time. Returns `None` if the system or the file system has no direct I/O.
    pub(crate) fn open(cached: &'a File, mode: OpenMode) -> Option<Self> {
        let direct = os::reopen_direct(cached, mode).ok()?;
        Some(Self { cached, direct })
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let mut buffer = with_aligned_capacity((skipped + len).next_multiple_of(BLOCK_BYTES));
        // The buffer begins with padding that aligns the rest. `skipped` bytes of the first block follow, and then
        // those that were requested.
        let padding = buffer.len();
        let first_block = offset - skipped as u64;

        // A read that ends inside a block has reached the end of the file.
        while buffer.len() < buffer.capacity() && (buffer.len() - padding).is_multiple_of(BLOCK_BYTES) {
            let position = first_block + (buffer.len() - padding) as u64;
            if retry_on_intr(|| pread(&self.direct, spare_capacity(&mut buffer), position))? == 0 {
                break;
            }
        }
        let wanted = buffer.len().min(padding + skipped)..buffer.len().min(padding + skipped + len);
        Ok(Bytes::from(buffer).slice(wanted))
    }

    /// Writes `parts` contiguously at `offset`.
    pub(crate) fn write(&self, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let mut left: usize = parts.iter().map(|part| part.len()).sum();
        let mut buffer = with_aligned_capacity(left.min(WRITE_BYTES_MAX));
        let padding = buffer.len();
        let mut source = Gather { current: &[], rest: parts };
        while left > 0 {
            let to_boundary = (offset.next_multiple_of(BLOCK_BYTES as u64) - offset) as usize;
            let whole_blocks = left.min(WRITE_BYTES_MAX) / BLOCK_BYTES;
            // The three cases are the three parts in the drawing above.
            let (file, len) = if to_boundary > 0 {
                (self.cached, left.min(to_boundary))
            } else if whole_blocks > 0 {
                (&self.direct, whole_blocks * BLOCK_BYTES)
            } else {
                (self.cached, left)
            };

            buffer.truncate(padding);
            source.move_to(&mut buffer, len);
            file.write_all_at(buffer.split_at(padding).1, offset)?;
            offset += len as u64;
            left -= len;
        }
        Ok(())
    }
}

/// A descriptor for many direct writes of whole blocks, with the buffer in which they are aligned.
#[derive(Debug)]
pub(crate) struct BlockFile {
    /// `None` once the system has rejected a direct write. All writes then go to `cached`.
    direct: Option<File>,
    cached: File,
    buffer: Vec<u8>,
}

impl BlockFile {
    /// Opens the file of `cached` a second time. Returns `None` if the system or the file system has no direct I/O.
    pub(crate) fn open(cached: &File) -> Option<Self> {
        let file = DirectFile::open(cached, OpenMode::Write)?;
        Some(Self { direct: Some(file.direct), cached: cached.try_clone().ok()?, buffer: Vec::new() })
    }

    /// Writes `parts` contiguously at `offset`. They should begin and end on the boundary of a block.
    pub(crate) fn write(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.buffer.clear();
        self.buffer.reserve(BLOCK_BYTES + parts.iter().map(|part| part.len()).sum::<usize>());
        let padding = self.buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        self.buffer.resize(padding, 0);
        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        let blocks = self.buffer.split_at(padding).1;

        if let Some(direct) = &self.direct {
            match direct.write_all_at(blocks, offset) {
                // Only a write shows whether the device and the file system accept the alignment.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => self.direct = None,
                result => return result,
            }
        }
        self.cached.write_all_at(blocks, offset)
    }
}

/// A cursor over the bytes of several slices.
struct Gather<'a> {
    current: &'a [u8],
    rest: &'a [&'a [u8]],
}

impl Gather<'_> {
    /// Appends the next `len` bytes to `buffer`.
    fn move_to(&mut self, buffer: &mut Vec<u8>, mut len: usize) {
        while len > 0 {
            if self.current.is_empty() {
                self.current = self.rest.split_off_first().expect("the pieces add up to the parts");
            }
            let (taken, rest) = self.current.split_at(len.min(self.current.len()));
            self.current = rest;
            buffer.extend_from_slice(taken);
            len -= taken.len();
        }
    }
}

/// Returns a padded buffer whose spare capacity is `len` bytes at a multiple of the block size.
///
/// The capacity is not zeroed, which would take almost as long as verifying what is read into it. Allocators shrink a
/// large buffer in place. If one moves it, the transfer fails with `InvalidInput` and goes through the page cache.
fn with_aligned_capacity(len: usize) -> Vec<u8> {
    let mut buffer = Vec::<u8>::with_capacity(len + BLOCK_BYTES);
    let padding = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
    buffer.resize(padding, 0);
    buffer.shrink_to(padding + len);
    buffer
}

const BLOCK_BYTES: usize = crate::PAGE_BYTES;
/// The size of one direct write. It is bounded because a sync of the log may have to wait for it.
const WRITE_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testdir::TestDir;
    use crate::{Disk, FileDisk, OpenMode};

    #[test]
    fn the_room_for_a_transfer_is_whole_blocks() {
        for len in [64 << 10, 516 << 10, WRITE_BYTES_MAX] {
            let mut buffer = with_aligned_capacity(len);
            let room = buffer.spare_capacity_mut();
            assert_eq!((room.as_ptr().addr() % BLOCK_BYTES, room.len()), (0, len));
        }
    }

    #[test]
    fn a_rejected_direct_write_goes_through_the_page_cache() {
        let dir = TestDir::new("refused");
        let file = FileDisk::open(dir.path()).unwrap().open("f", OpenMode::CreateNew).unwrap();
        let Some(mut writer) = file.open_direct() else { return };
        // A device rejects this write as one with larger blocks rejects a page.
        writer.write_at(1, &[b"un", b"aligned"]).unwrap();
        writer.write_at(BLOCK_BYTES as u64, &[&[7; BLOCK_BYTES]]).unwrap();
        assert_eq!(file.read_bulk_at(1, 9).unwrap(), b"unaligned".as_slice());
        assert_eq!(file.read_bulk_at(BLOCK_BYTES as u64, BLOCK_BYTES).unwrap(), [7; BLOCK_BYTES].as_slice());
    }

    #[test]
    #[ignore = "slow: .ci/run has it"]
    fn bulk_transfers_agree_with_plain_ones_at_every_alignment() {
        let dir = TestDir::new("direct");
        let file = FileDisk::open(dir.path()).unwrap().open("f", OpenMode::CreateNew).unwrap();
        let source: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(3 * WRITE_BYTES_MAX / 251);
        let mut expected = Vec::new();
        let lengths = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES].map(|more| WRITE_BYTES_MAX + more);
        for (round, (offset, len)) in
            [0, 1, 4095, 8192].into_iter().flat_map(|at| lengths.map(|len| (at, len))).enumerate()
        {
            let written = &source[round..round + len];
            file.write_bulk_at(offset as u64, &[&written[..7], &[], &written[7..]]).unwrap();
            expected.resize(expected.len().max(offset + len), 0);
            expected[offset..offset + len].copy_from_slice(written);
            let mut plain = vec![0; expected.len() + 1];
            assert_eq!(file.read_at(0, &mut plain).unwrap(), expected.len());
            assert!(plain.starts_with(&expected), "after a write of {len} bytes at {offset}");
            for start in [offset, expected.len() - 1, expected.len(), expected.len() + 1] {
                let wanted = expected.get(start..expected.len().min(start + len)).unwrap_or_default();
                assert!(file.read_bulk_at(start as u64, len).unwrap() == wanted, "{len} bytes at {start}");
            }
        }
    }
}
