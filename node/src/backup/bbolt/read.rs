//! Reads the buckets of a bbolt file that may be malformed. It holds one node for each level of the tree.
//!
//! A reader reads no more pages than the file has, and the pairs of a node must not overlap. The work is therefore
//! linear in the size of the file, even if pages form a cycle or share children.

use std::io::SeekFrom;

use bytes::{Buf as _, Bytes};
use triune_member::format::snapshot::ROW_BYTES_MAX;

use super::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, Meta};
use crate::backup::{Error, Source};

/// An open file. Each bucket can be scanned once.
pub struct Reader<'a> {
    file: &'a mut dyn Source,
    meta: Meta,
    pages_left: u64,
}

/// The location of a bucket, or a small bucket itself.
#[derive(Debug)]
pub struct Bucket(Bytes);

/// Receives a key and its value.
pub type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<(), Error>;

/// The state of one scan.
struct Scan<'a> {
    /// What every leaf element must have: etcd does not nest its buckets.
    flags: u32,
    previous_key: Bytes,
    visit: Visit<'a>,
}

impl<'a> Reader<'a> {
    /// Returns the reader, and the buckets with their names.
    ///
    /// # Errors
    /// If the file cannot be read or is malformed.
    pub fn open(file: &'a mut dyn Source) -> Result<(Self, Vec<(Bytes, Bucket)>), Error> {
        let meta = Meta::read(file)?;
        require(meta.file_bytes() <= file.seek(SeekFrom::End(0))?, "pages are missing")?;
        let (mut reader, mut buckets) = (Self { file, meta, pages_left: meta.pages }, Vec::new());
        let visit = &mut |name, value| {
            buckets.push((name, Bucket(value)));
            require(buckets.len() <= BUCKETS_MAX, "it has too many buckets")
        };
        let root = reader.read_node(meta.root)?;
        reader.walk(&root, 0, &mut Scan { flags: IS_BUCKET, previous_key: Bytes::new(), visit })?;
        Ok((reader, buckets))
    }

    /// Visits the pairs of a bucket in ascending order.
    ///
    /// # Errors
    /// If the file cannot be read or is malformed, or `visit` fails.
    pub fn scan(&mut self, Bucket(mut bucket): Bucket, visit: Visit<'_>) -> Result<(), Error> {
        require(bucket.len() >= 16, "a bucket is too short")?;
        let (root, _sequence) = (bucket.get_u64_le(), bucket.get_u64_le());
        let root = if root == 0 { bucket } else { self.read_node(root)? };
        self.walk(&root, 0, &mut Scan { flags: 0, previous_key: Bytes::new(), visit })
    }

    fn walk(&mut self, node: &Bytes, depth: usize, scan: &mut Scan<'_>) -> Result<(), Error> {
        require(depth < DEPTH_MAX, "a tree is too deep")?;
        let mut header = part(node, 8, 4)?;
        let (kind, count) = (header.get_u16_le(), usize::from(header.get_u16_le()));
        require(kind == BRANCH || kind == LEAF, "a tree contains a page of another kind")?;
        let mut used = HEADER_BYTES + count * ELEMENT_BYTES;
        for at in (HEADER_BYTES..).step_by(ELEMENT_BYTES).take(count) {
            if kind == BRANCH {
                let child = self.read_node(part(node, at + 8, 8)?.get_u64_le())?;
                self.walk(&child, depth + 1, scan)?;
                continue;
            }
            let mut element = part(node, at, ELEMENT_BYTES)?;
            require(element.get_u32_le() == scan.flags, "a bucket or a key is at the wrong level")?;
            let [offset, key_len, value_len] = [(); 3].map(|()| element.get_u32_le() as usize);
            let key_at = at.saturating_add(offset);
            let (key, value) = (part(node, key_at, key_len)?, part(node, key_at + key_len, value_len)?);
            require(key_at >= used && key > scan.previous_key, "keys are out of order")?;
            (used, scan.previous_key) = (key_at + key_len + value_len, key.clone());
            (scan.visit)(key, value)?;
        }
        Ok(())
    }

    fn read_node(&mut self, page: u64) -> Result<Bytes, Error> {
        require(page < self.meta.pages, "a page is outside the file")?;
        let page_bytes = u64::from(self.meta.page_bytes);
        let mut header = [0; HEADER_BYTES];
        self.file.seek(SeekFrom::Start(page * page_bytes))?;
        self.file.read_exact(&mut header)?;
        let mut fields = header.as_slice();
        let (number, _kind_and_count) = (fields.get_u64_le(), fields.get_u32_le());
        let pages = u64::from(fields.get_u32_le()) + 1;
        require(number == page, "a page has the wrong number")?;
        require(pages <= self.meta.pages - page && pages * page_bytes <= NODE_BYTES_MAX, "a page is too long")?;
        self.pages_left = self.pages_left.checked_sub(pages).ok_or(Error::Damaged("a page is used twice"))?;
        let mut node = vec![0; (pages * page_bytes) as usize];
        let (start, rest) = node.split_at_mut(HEADER_BYTES);
        start.copy_from_slice(&header);
        self.file.read_exact(rest)?;
        Ok(node.into())
    }
}

fn part(node: &Bytes, at: usize, len: usize) -> Result<Bytes, Error> {
    require(at.saturating_add(len) <= node.len(), "an element is outside its page").map(|()| node.slice(at..at + len))
}

const fn require(holds: bool, problem: &'static str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Damaged(problem)) }
}

/// etcd has ten.
const BUCKETS_MAX: usize = 64;
const DEPTH_MAX: usize = 32;
/// bbolt does not split a node of four pairs, however large they are.
const NODE_BYTES_MAX: u64 = 5 * ROW_BYTES_MAX as u64;
