//! The file format of bbolt, etcd's storage engine: enough to write a new file and to list the buckets of one.
//!
//! ```text
//! file            │ meta │ meta │ pages … │
//! node            │ page u64 │ kind u16 │ count u16 │ further pages u32 │ element … │ key, value … │
//! leaf element    │ flags u32 │ offset u32 │ key length u32 │ value length u32 │
//! branch element  │ offset u32 │ key length u32 │ child page u64 │
//! meta            │ node header │ magic u32 │ version u32 │ page size u32 │ 0 u32 │ root page u64 │ 0 u64 │
//!                 │ free list page u64 │ pages u64 │ transaction u64 │ FNV-1a u64 │
//! bucket          │ root page u64 │ sequence u64 │ if the root page is 0: a leaf node │
//! ```
//! Numbers are little-endian, and an offset counts from its element. A bucket is a B+ tree. The meta page names the
//! root bucket, whose values are the other buckets.
//!
//! Source: `internal/common` of go.etcd.io/bbolt 1.5.

mod read;
mod write;

use std::io::SeekFrom;

use bytes::{Buf as _, BufMut as _};

use super::{Error, ReadSeek};
pub(crate) use read::Reader;
pub(crate) use write::Writer;

/// The contents of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    page_bytes: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    /// The length of the file that this page describes.
    pub(crate) const fn file_bytes(&self) -> u64 {
        self.pages.saturating_mul(self.page_bytes as u64)
    }

    /// Returns the newer of the two pages. A snapshot is not written in place, so both must be valid.
    fn read(file: &mut dyn ReadSeek) -> Result<Self, Error> {
        let first = Self::read_at(file, 0)?;
        let second = Self::read_at(file, first.page_bytes.into())?;
        Ok(if second.transaction > first.transaction { second } else { first })
    }

    fn read_at(file: &mut dyn ReadSeek, offset: u64) -> Result<Self, Error> {
        let mut page = [0; 64];
        file.seek(SeekFrom::Start(offset + HEADER_BYTES as u64))?;
        file.read_exact(&mut page).map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => Error::Corrupt("it ends within its first two pages"),
            _ => error.into(),
        })?;
        let (mut fields, mut checksum) = page.split_at(56);
        let is_intact = fnv1a(fields) == checksum.get_u64_le();
        let magic = fields.get_u32_le();
        let version = fields.get_u32_le();
        let page_bytes = fields.get_u32_le();
        let _flags = fields.get_u32_le();
        let root = fields.get_u64_le();
        let _sequence = fields.get_u64_le();
        let _free_list = fields.get_u64_le();
        let pages = fields.get_u64_le();
        let transaction = fields.get_u64_le();
        if !is_intact || (magic, version) != (MAGIC, VERSION) || page_bytes < PAGE_BYTES_MIN {
            return Err(Error::Corrupt("a meta page is invalid"));
        }
        Ok(Self { page_bytes, root, pages, transaction })
    }

    fn encode(&self) -> Vec<u8> {
        let mut page = [MAGIC, VERSION, self.page_bytes, 0].map(u32::to_le_bytes).concat();
        page.extend([self.root, 0, FREE_LIST_PAGE, self.pages, self.transaction].map(u64::to_le_bytes).concat());
        page.put_u64_le(fnv1a(&page));
        page
    }
}

/// Whether a file that begins with these bytes claims to be a bbolt file.
pub(super) fn has_magic(start: &[u8]) -> bool {
    start.get(HEADER_BYTES..).is_some_and(|meta| meta.starts_with(&MAGIC.to_le_bytes()))
}

/// Returns the length that the file should have, according to its meta page.
pub(super) fn stated_len(file: &mut dyn ReadSeek) -> Result<u64, Error> {
    Ok(Meta::read(file)?.file_bytes())
}

/// The checksum of a meta page.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The smallest page that holds a [`Meta`]. Tests use it to get deep trees from few keys.
pub(crate) const PAGE_BYTES_MIN: u32 = 128;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const FREE_LIST_PAGE: u64 = 2;

// The kinds of node.
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;
