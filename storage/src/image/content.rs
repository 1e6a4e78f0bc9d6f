//! The bytes of one file in the disk model, as shared pages: cheap to clone, and zero where nothing was written.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
static ZERO_PAGE: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// A sparse array of bytes.
///
/// Invariant: no page lies wholly beyond `len`, and every byte beyond `len` in the last page is zero.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Content {
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES]>>,
    len: u64,
}

impl Content {
    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// Fills `buf` from `offset`, and returns the number of bytes read. It is less only at the end.
    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) -> usize {
        let available = self.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        let mut done = 0;
        while done < available {
            let (page, within) = page_and_offset(offset + done as u64);
            let count = (PAGE_BYTES - within).min(available - done);
            let source = self.pages.get(&page).map_or(&ZERO_PAGE, Arc::as_ref);
            let source = source.get(within..within + count).expect("within the page");
            buf.get_mut(done..done + count).expect("within buf").copy_from_slice(source);
            done += count;
        }
        available
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        let mut rest = data;
        let mut at = offset;
        while !rest.is_empty() {
            let (page, within) = page_and_offset(at);
            let (part, later) = rest.split_at((PAGE_BYTES - within).min(rest.len()));
            let bytes = Arc::make_mut(self.pages.entry(page).or_insert_with(|| Arc::new(ZERO_PAGE)));
            bytes.get_mut(within..within + part.len()).expect("within the page").copy_from_slice(part);
            at += part.len() as u64;
            rest = later;
        }
        self.len = self.len.max(at);
    }

    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            // Truncated bytes must read as zero if the file grows again.
            self.pages.split_off(&len.div_ceil(PAGE_BYTES as u64));
            let (page, within) = page_and_offset(len);
            if let Some(bytes) = self.pages.get_mut(&page) {
                Arc::make_mut(bytes).get_mut(within..).expect("within the page").fill(0);
            }
        }
        self.len = len;
    }

    /// Raises the length to at least `len`.
    pub(super) fn grow(&mut self, len: u64) {
        self.len = self.len.max(len);
    }

    /// Flips the bits of `mask` in one byte. Returns `false` if `offset` is beyond the end.
    pub(super) fn flip(&mut self, offset: u64, mask: u8) -> bool {
        let mut byte = [0];
        if self.read(offset, &mut byte) == 0 {
            return false;
        }
        self.write(offset, &[byte[0] ^ mask]);
        true
    }
}

/// The number of the page that contains a byte, and the byte's offset in that page.
const fn page_and_offset(offset: u64) -> (u64, usize) {
    (offset / PAGE_BYTES as u64, (offset % PAGE_BYTES as u64) as usize)
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes in {} pages", self.len, self.pages.len())
    }
}

#[cfg(test)]
mod tests {
    use triune_sim::Rng;

    use super::*;

    fn bytes(content: &Content) -> Vec<u8> {
        let mut all = vec![0; content.len as usize];
        content.read(0, &mut all);
        all
    }

    #[test]
    fn it_reads_like_a_plain_vector() {
        let mut rng = Rng::new(1);
        let (mut content, mut plain) = (Content::default(), Vec::<u8>::new());
        for _ in 0..2_000 {
            let at = rng.below(20_000) as usize;
            match rng.below(10) {
                0 => {
                    content.set_len(at as u64);
                    plain.resize(at, 0);
                }
                1 => assert_eq!(content.flip(at as u64, 8), plain.get_mut(at).map(|b| *b ^= 8).is_some()),
                _ => {
                    let data = vec![rng.next_u64() as u8; rng.below(9_000) as usize];
                    content.write(at as u64, &data);
                    if !data.is_empty() {
                        plain.resize(plain.len().max(at + data.len()), 0);
                        plain[at..at + data.len()].copy_from_slice(&data);
                    } else {
                        plain.resize(plain.len().max(at), 0);
                    }
                }
            }
            assert_eq!(content.len(), plain.len() as u64);
        }
        assert_eq!(bytes(&content), plain);
        let snapshot = content.clone();
        content.write(0, b"other");
        assert_eq!(bytes(&snapshot), plain, "a clone is a snapshot");
    }
}
