//! Direct I/O: transfers between a file and this process that bypass the page cache.
//! `FileDisk` uses it for the small writes of the log, and for reads that verify what the device holds.
//!
//! The offset, the length and the buffer's address must be multiples of the device's block size. A transfer that the
//! device rejects for its alignment goes through the page cache instead.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::io::{Errno, pread, retry_on_intr};

use crate::{OpenMode, os};

/// Reads the blocks that hold `out.len()` bytes at `offset`, and copies those bytes. Returns their number, which is lower
/// at the end of the file, or `None` if this file has no direct I/O.
pub(crate) fn read(cached: &File, offset: u64, out: &mut [u8]) -> Option<io::Result<usize>> {
    let file = os::reopen_direct(cached, OpenMode::Read).ok()?;
    let skipped = (offset % BLOCK_BYTES as u64) as usize;
    let first_block = offset - skipped as u64;
    let blocks_len = (skipped + out.len()).next_multiple_of(BLOCK_BYTES);
    let mut buffer = vec![0; BLOCK_BYTES + blocks_len];
    let padding = padding_of(&buffer);
    let blocks = buffer.split_at_mut(padding).1.split_at_mut(blocks_len).0;

    let mut filled = 0;
    // A read that ends inside a block has reached the end of the file.
    while filled < blocks_len && filled.is_multiple_of(BLOCK_BYTES) {
        match retry_on_intr(|| pread(&file, blocks.split_at_mut(filled).1, first_block + filled as u64)) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(Errno::INVAL) => return None,
            Err(errno) => return Some(Err(errno.into())),
        }
    }
    let found = blocks.get(skipped..filled.min(skipped + out.len())).unwrap_or_default();
    out.split_at_mut(found.len()).0.copy_from_slice(found);
    Some(Ok(found.len()))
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
        let direct = os::reopen_direct(cached, OpenMode::Write).ok()?;
        Some(Self { direct: Some(direct), cached: cached.try_clone().ok()?, buffer: Vec::new() })
    }

    /// Writes `parts` contiguously at `offset`. They should begin and end on the boundary of a block.
    pub(crate) fn write(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.buffer.clear();
        self.buffer.reserve(BLOCK_BYTES + parts.iter().map(|part| part.len()).sum::<usize>());
        let padding = padding_of(&self.buffer);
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

/// Returns the distance from the start of `buffer` to the next address that is a multiple of the block size.
fn padding_of(buffer: &[u8]) -> usize {
    buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES
}

const BLOCK_BYTES: usize = crate::PAGE_BYTES;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testdir::TestDir;
    use crate::{Disk, FileDisk, OpenMode};

    #[test]
    fn a_rejected_direct_write_goes_through_the_page_cache() {
        let dir = TestDir::new("refused");
        let file = FileDisk::open(dir.path()).unwrap().open("f", OpenMode::CreateNew).unwrap();
        let Some(mut writer) = file.open_direct() else { return };
        // A device rejects this write as one with larger blocks rejects a page.
        writer.write_at(1, &[b"un", b"aligned"]).unwrap();
        writer.write_at(BLOCK_BYTES as u64, &[&[7; BLOCK_BYTES]]).unwrap();
        assert_eq!(file.read_bytes_at(1, 9).unwrap(), b"unaligned".as_slice());
        assert_eq!(file.read_bytes_at(BLOCK_BYTES as u64, BLOCK_BYTES).unwrap(), [7; BLOCK_BYTES].as_slice());
    }

    #[test]
    fn direct_reads_agree_with_plain_ones_at_every_alignment() {
        let dir = TestDir::new("direct");
        let file = FileDisk::open(dir.path()).unwrap().open("f", OpenMode::CreateNew).unwrap();
        let contents: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(50);
        file.write_at(0, &contents).unwrap();
        let end = contents.len();
        for offset in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, end - 1, end, end + 1, end + BLOCK_BYTES] {
            for len in [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, end] {
                let mut found = vec![0; len];
                let count = file.read_direct_at(offset as u64, &mut found).unwrap();
                assert!(file.read_bytes_at(offset as u64, len).unwrap() == found[..count], "{len} bytes at {offset}");
            }
        }
    }
}
