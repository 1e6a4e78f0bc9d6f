//! Reads the buckets of a bbolt file that may be malformed. It holds one node for each level of the tree.
//!
//! A reader reads no more pages than the file has, and the pairs of a node must not overlap. The work is therefore
//! linear in the size of the file, even if pages form a cycle or share children.

use std::io::SeekFrom;

use bytes::{Buf as _, Bytes};
use triune_member::format::snapshot::ROW_BYTES_MAX;

use super::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, Meta};
use crate::backup::{Error, ReadSeek};

/// An open file. Each bucket can be scanned once.
pub(crate) struct Reader<'a> {
    file: &'a mut dyn ReadSeek,
    meta: Meta,
    /// How many more pages may be read. Only a file that uses a page twice runs out.
    pages_left: u64,
}

/// The location of a bucket, or a small bucket itself.
#[derive(Debug)]
pub(crate) struct Bucket(Bytes);

/// Receives a key and its value.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<(), Error>;

/// The state of one scan.
struct Scan<'a> {
    /// What every leaf element must have: etcd does not nest its buckets.
    flags: u32,
    previous_key: Bytes,
    visit: Visit<'a>,
}

impl<'a> Reader<'a> {
    /// Returns the reader, and the buckets with their names.
    pub(crate) fn open(file: &'a mut dyn ReadSeek) -> Result<(Self, Vec<(Bytes, Bucket)>), Error> {
        let meta = Meta::read(file)?;
        require(meta.file_bytes() <= file.seek(SeekFrom::End(0))?, "pages are missing")?;
        let mut reader = Self { file, meta, pages_left: meta.pages };
        let mut buckets = Vec::new();
        let visit = &mut |name, value| {
            buckets.push((name, Bucket(value)));
            require(buckets.len() <= BUCKETS_MAX, "it has too many buckets")
        };
        let root = reader.read_node(meta.root)?;
        reader.walk(&root, 0, &mut Scan { flags: IS_BUCKET, previous_key: Bytes::new(), visit })?;
        Ok((reader, buckets))
    }

    /// Visits the pairs of a bucket in ascending order.
    pub(crate) fn scan(&mut self, Bucket(mut bucket): Bucket, visit: Visit<'_>) -> Result<(), Error> {
        require(bucket.len() >= 16, "a bucket is too short")?;
        let root = bucket.get_u64_le();
        let _sequence = bucket.get_u64_le();
        // A small bucket has no page of its own. Its only leaf follows here.
        let root = if root == 0 { bucket } else { self.read_node(root)? };
        self.walk(&root, 0, &mut Scan { flags: 0, previous_key: Bytes::new(), visit })
    }

    /// Visits the pairs in and below `node`.
    fn walk(&mut self, node: &Bytes, depth: usize, scan: &mut Scan<'_>) -> Result<(), Error> {
        require(depth < DEPTH_MAX, "a tree is too deep")?;
        let mut header = part(node, 8, 4)?;
        let kind = header.get_u16_le();
        let count = usize::from(header.get_u16_le());
        require(kind == BRANCH || kind == LEAF, "a tree contains a page of another kind")?;

        // Each pair must begin after the previous one, so that a small node cannot yield the same bytes many times.
        let mut used = HEADER_BYTES + count * ELEMENT_BYTES;
        for at in (HEADER_BYTES..).step_by(ELEMENT_BYTES).take(count) {
            if kind == BRANCH {
                let child = self.read_node(part(node, at + 8, 8)?.get_u64_le())?;
                self.walk(&child, depth + 1, scan)?;
                continue;
            }
            let mut element = part(node, at, ELEMENT_BYTES)?;
            require(element.get_u32_le() == scan.flags, "a bucket or a key is at the wrong level")?;
            let key_at = at.saturating_add(element.get_u32_le() as usize);
            let key_len = element.get_u32_le() as usize;
            let value_len = element.get_u32_le() as usize;
            let key = part(node, key_at, key_len)?;
            let value = part(node, key_at + key_len, value_len)?;
            require(key_at >= used && key > scan.previous_key, "keys are out of order")?;
            used = key_at + key_len + value_len;
            scan.previous_key = key.clone();
            (scan.visit)(key, value)?;
        }
        Ok(())
    }

    /// Reads the node that begins at this page, with its further pages.
    fn read_node(&mut self, page: u64) -> Result<Bytes, Error> {
        require(page < self.meta.pages, "a page is outside the file")?;
        let page_bytes = u64::from(self.meta.page_bytes);
        let mut header = [0; HEADER_BYTES];
        self.file.seek(SeekFrom::Start(page * page_bytes))?;
        self.file.read_exact(&mut header)?;
        let mut fields = header.as_slice();
        let number = fields.get_u64_le();
        let _kind_and_count = fields.get_u32_le();
        let pages = u64::from(fields.get_u32_le()) + 1;
        require(number == page, "a page has the wrong number")?;
        require(pages <= self.meta.pages - page && pages * page_bytes <= NODE_BYTES_MAX, "a page is too long")?;
        self.pages_left = self.pages_left.checked_sub(pages).ok_or(Error::Corrupt("a page is used twice"))?;

        let mut node = vec![0; (pages * page_bytes) as usize];
        let (start, rest) = node.split_at_mut(HEADER_BYTES);
        start.copy_from_slice(&header);
        self.file.read_exact(rest)?;
        Ok(node.into())
    }
}

fn part(node: &Bytes, at: usize, len: usize) -> Result<Bytes, Error> {
    require(at.saturating_add(len) <= node.len(), "an element is outside its page")?;
    Ok(node.slice(at..at + len))
}

const fn require(holds: bool, problem: &'static str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Corrupt(problem)) }
}

/// An etcd snapshot has ten buckets.
const BUCKETS_MAX: usize = 64;
const DEPTH_MAX: usize = 32;
/// bbolt does not split a node of four pairs, however large they are.
const NODE_BYTES_MAX: u64 = 5 * ROW_BYTES_MAX as u64;
