//! Writes a bbolt file from sorted keys, front to back, with one unfinished node for each level of the tree.
//!
//! Children precede their parents, so the root comes last. The meta pages come first and name the root. A stream
//! therefore takes two passes over the same keys: [`Writer::measure`] finds the [`Meta`], and [`Writer::new`] uses it.

use std::io::{self, Write};

use bytes::BufMut as _;

use super::{BRANCH, ELEMENT_BYTES, FREE_LIST, FREE_LIST_PAGE, HEADER_BYTES, IS_BUCKET, LEAF, META, Meta};

/// One pass over a file. Its methods fail only if the output does.
pub(crate) struct Writer<'a> {
    /// The output, or `None` in the first pass.
    out: Option<&'a mut dyn Write>,
    page_bytes: u32,
    next_page: u64,
    /// The unfinished nodes of the current bucket, from the leaf upwards.
    levels: Vec<Node>,
    /// The finished buckets, as elements of the root bucket.
    buckets: Vec<Element>,
}

#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    bytes: usize,
}

#[derive(Default)]
struct Element {
    key: Vec<u8>,
    /// The value in a leaf, and empty in a branch.
    value: Vec<u8>,
    flags: u32,
    /// The page that an element of a branch points to.
    child: u64,
}

impl<'a> Writer<'a> {
    /// Begins the first pass, which writes nothing.
    pub(crate) const fn measure(page_bytes: u32) -> Self {
        Self { out: None, page_bytes, next_page: FREE_LIST_PAGE + 1, levels: Vec::new(), buckets: Vec::new() }
    }

    /// Begins the second pass with the result of the first.
    pub(crate) fn new(meta: Meta, out: &'a mut dyn Write) -> io::Result<Self> {
        let mut writer = Self { out: Some(out), next_page: 0, ..Self::measure(meta.page_bytes) };
        for transaction in [0, 1] {
            writer.write_pages(META, 0, &Meta { transaction, ..meta }.encode())?;
        }
        writer.write_pages(FREE_LIST, 0, &[])?;
        Ok(writer)
    }

    /// Adds a pair to the current bucket. Keys must ascend and must not be empty.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.push(0, Element { key: key.into(), value: value.into(), ..Element::default() })
    }

    /// Makes a bucket of the pairs since the previous one. Buckets may come in any order.
    pub(crate) fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        let value = [self.end_tree()?, 0].map(u64::to_le_bytes).concat();
        self.buckets.push(Element { key: name.into(), value, flags: IS_BUCKET, child: 0 });
        Ok(())
    }

    /// Writes the root bucket.
    pub(crate) fn finish(mut self) -> io::Result<Meta> {
        self.buckets.sort_by(|a, b| a.key.cmp(&b.key));
        for bucket in std::mem::take(&mut self.buckets) {
            self.push(0, bucket)?;
        }
        let root = self.end_tree()?;
        Ok(Meta { page_bytes: self.page_bytes, root, pages: self.next_page, transaction: 1 })
    }

    /// Adds an element to the unfinished node of a level, where 0 is the leaves. Writes that node once it is full.
    fn push(&mut self, level: usize, element: Element) -> io::Result<()> {
        let page_bytes = self.page_bytes as usize;
        let node = self.node(level);
        assert!(node.elements.last().is_none_or(|last| last.key < element.key), "keys ascend");
        node.bytes += element.bytes();
        node.elements.push(element);
        if HEADER_BYTES + node.bytes <= page_bytes || node.elements.len() < 2 * ELEMENTS_MIN {
            return Ok(());
        }
        // The last `ELEMENTS_MIN` elements stay for the next node, because it may get no others.
        let full: Vec<_> = node.elements.drain(..node.elements.len() - ELEMENTS_MIN).collect();
        node.bytes = node.elements.iter().map(Element::bytes).sum();
        let parent = self.write_node(level, full)?;
        self.push(level + 1, parent)
    }

    /// Writes the unfinished nodes, and returns the page of the root.
    fn end_tree(&mut self) -> io::Result<u64> {
        let mut level = 0;
        loop {
            let elements = std::mem::take(self.node(level)).elements;
            let parent = self.write_node(level, elements)?;
            level += 1;
            if level == self.levels.len() {
                self.levels.clear();
                return Ok(parent.child);
            }
            self.push(level, parent)?;
        }
    }

    fn node(&mut self, level: usize) -> &mut Node {
        if level == self.levels.len() {
            self.levels.push(Node::default());
        }
        self.levels.get_mut(level).expect("a tree grows by one level at a time")
    }

    /// Writes a node, and returns the branch element that points to the node.
    fn write_node(&mut self, level: usize, elements: Vec<Element>) -> io::Result<Element> {
        let mut body = Vec::with_capacity(elements.iter().map(Element::bytes).sum());
        let mut key_at = elements.len() * ELEMENT_BYTES;
        for Element { key, value, flags, child } in &elements {
            let offset = (key_at - body.len()) as u32;
            let key_len = key.len() as u32;
            if level == 0 {
                body.put_slice([*flags, offset, key_len, value.len() as u32].map(u32::to_le_bytes).as_flattened());
            } else {
                body.put_slice([offset, key_len].map(u32::to_le_bytes).as_flattened());
                body.put_u64_le(*child);
            }
            key_at += key.len() + value.len();
        }
        for element in &elements {
            body.put_slice(&element.key);
            body.put_slice(&element.value);
        }

        let child = self.next_page;
        self.write_pages(if level == 0 { LEAF } else { BRANCH }, elements.len() as u16, &body)?;
        Ok(Element { key: elements.into_iter().next().unwrap_or_default().key, child, ..Element::default() })
    }

    fn write_pages(&mut self, kind: u16, count: u16, body: &[u8]) -> io::Result<()> {
        let used = HEADER_BYTES + body.len();
        let page_bytes = self.page_bytes as usize;
        let pages = used.div_ceil(page_bytes);
        if let Some(out) = &mut self.out {
            let mut header = self.next_page.to_le_bytes().to_vec();
            header.put_u16_le(kind);
            header.put_u16_le(count);
            header.put_u32_le(pages as u32 - 1);
            out.write_all(&header)?;
            out.write_all(body)?;
            out.write_all(&vec![0; pages * page_bytes - used])?;
        }
        self.next_page += pages as u64;
        Ok(())
    }
}

impl Element {
    const fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.len() + self.value.len()
    }
}

/// bbolt's `MinKeysPerPage`. Its rebalancing relies on every node having a sibling.
const ELEMENTS_MIN: usize = 2;
