//! Direct I/O: transfers between a file and this process that bypass the page cache.
//!
//! The offset, the length and the buffer's address must be multiples of the device's block size. A read is widened to
//! whole blocks. A write leaves its partial first and last block to the page cache, so it changes no other byte.
//!
//! ```text
//! blocks  │       │       │       │       │
//! write       ├───┼───────────────┼────┤
//!            cached     direct     cached
//! ```

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use bytes::Bytes;

/// A file with a second descriptor for direct I/O. Both calls fail with `InvalidInput` if the device has larger blocks.
pub(crate) struct DirectFile<'a> {
    cached: &'a File,
    direct: File,
}

impl<'a> DirectFile<'a> {
    /// Returns `None` if the system or the file system has no direct I/O.
    pub(crate) fn open(cached: &'a File, is_written: bool) -> Option<Self> {
        // The file's own name may have been removed or given to another file.
        let path = format!("/proc/self/fd/{}", cached.as_raw_fd());
        let direct = OpenOptions::new().read(true).write(is_written).custom_flags(O_DIRECT?).open(path).ok()?;
        Some(Self { cached, direct })
    }

    /// Returns fewer bytes only at the end of the file.
    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let (mut buffer, blocks) = aligned((skipped + len).next_multiple_of(BLOCK_BYTES));
        let mut end = blocks.start;
        // A read that ends inside a block has reached the end of the file.
        while end < blocks.end && (end - blocks.start).is_multiple_of(BLOCK_BYTES) {
            let position = offset - skipped as u64 + (end - blocks.start) as u64;
            match self.direct.read_at(buffer.split_at_mut(blocks.end).0.split_at_mut(end).1, position) {
                Ok(0) => break,
                Ok(count) => end += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        let start = end.min(blocks.start + skipped);
        Ok(Bytes::from(buffer).slice(start..end.min(start + len)))
    }

    pub(crate) fn write(&self, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let mut left: usize = parts.iter().map(|part| part.len()).sum();
        let (mut buffer, blocks) = aligned(left.min(WRITE_BYTES_MAX));
        let mut source = Gather { current: &[], rest: parts };
        while left > 0 {
            let to_boundary = (offset.next_multiple_of(BLOCK_BYTES as u64) - offset) as usize;
            let (file, len) = match (to_boundary, left.min(WRITE_BYTES_MAX) / BLOCK_BYTES) {
                (0, 0) => (self.cached, left),
                (0, count) => (&self.direct, count * BLOCK_BYTES),
                _ => (self.cached, left.min(to_boundary)),
            };
            let piece = buffer.split_at_mut(blocks.start).1.split_at_mut(len).0;
            source.fill(piece);
            file.write_all_at(piece, offset)?;
            (offset, left) = (offset + len as u64, left - len);
        }
        Ok(())
    }
}

/// The bytes of several slices, in order.
struct Gather<'a> {
    current: &'a [u8],
    rest: &'a [&'a [u8]],
}

impl Gather<'_> {
    fn fill(&mut self, mut piece: &mut [u8]) {
        while !piece.is_empty() {
            if self.current.is_empty() {
                self.current = self.rest.split_off_first().expect("the pieces add up to the parts");
            }
            let (taken, filled);
            (taken, self.current) = self.current.split_at(piece.len().min(self.current.len()));
            (filled, piece) = piece.split_at_mut(taken.len());
            filled.copy_from_slice(taken);
        }
    }
}

/// Returns a buffer, and `len` bytes in it that start at a multiple of the block size.
fn aligned(len: usize) -> (Vec<u8>, Range<usize>) {
    let buffer = vec![0; len + BLOCK_BYTES];
    let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
    (buffer, start..start + len)
}

#[cfg(target_os = "linux")]
const O_DIRECT: Option<i32> = Some(rustix::fs::OFlags::DIRECT.bits().cast_signed());
#[cfg(not(target_os = "linux"))]
const O_DIRECT: Option<i32> = None;

const BLOCK_BYTES: usize = 4 << 10;
/// A sync of the log may have to wait for one such write.
const WRITE_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testdir::TestDir;
    use crate::{Disk, FileDisk, OpenMode};

    #[test]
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
