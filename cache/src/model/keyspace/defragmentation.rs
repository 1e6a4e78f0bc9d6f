//! Active defragmentation: compacts strings, so that the allocator can reuse or return the memory between them.
//!
//! An allocator keeps blocks of one size on a page. When the size of the values changes, a few survivors pin each old
//! page, and the process grows to several times `maxmemory`. Nothing here depends on a particular allocator.
//!
//! A block is the allocation of one string, and a hole is a freed block that no string of a similar size has taken. A
//! region is an aligned 4 MiB of addresses. To evacuate one is to copy its strings elsewhere. The server calls
//! `defragment` repeatedly, and each call does a slice of the work.
//!
//! ```text
//! idle ── many holes ──▶ scan: list the keys by region of memory ──▶ evacuate each sparse region ──▶ idle
//! ```
//!
//! 1. Only addresses change. No command can observe them, and no version changes.
//! 2. A pass holds 8 bytes for each string and the blocks of one region. It handles each region once, so it terminates.

use std::collections::BTreeMap;

use super::Keyspace;
use crate::model::classes::DATABASES;
use crate::model::table::Item;

/// Estimates the memory that strings have left and no string of a similar size has taken.
#[derive(Debug, Default)]
pub(super) struct Holes {
    /// The bytes of holes by size class. There are four classes for each power of two.
    by_size: Vec<u64>,
    bytes: u64,
}

/// One pass over all strings.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// The scan continues at this database and hash. It has ended when `db` is `DATABASES`.
    db: u8,
    hash: u32,
    /// The regions that wait for their turn, by address divided by [`REGION_BYTES`].
    regions: BTreeMap<usize, Region>,
    /// The region that is being evacuated, with its number.
    current: (usize, Region),
    /// The unused blocks of the current region. While the pass keeps them, the allocator cannot hand them out again.
    plugs: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Region {
    bytes: usize,
    /// Databases and hashes. A key may have changed since it was listed.
    keys: Vec<(u8, u32)>,
}

impl Holes {
    /// Follows every change of a block's length. 0 represents no block.
    #[inline]
    pub(super) fn update(&mut self, before: usize, after: usize) {
        if before == after {
            return;
        }
        *self.of_size(before) += before as u64;
        let holes = self.of_size(after);
        let filled = (*holes).min(after as u64);
        *holes -= filled;
        self.bytes = self.bytes + before as u64 - filled;
    }

    /// Returns the bytes of holes in the size class of `len`. The three highest bits of `len - 1` choose the class.
    fn of_size(&mut self, len: usize) -> &mut u64 {
        let last = len.max(8) - 1;
        let class = 4 * last.ilog2() as usize + (last >> (last.ilog2() - 2) & 3);
        if class >= self.by_size.len() {
            self.by_size.resize(class + 1, 0);
        }
        self.by_size.get_mut(class).expect("it was resized")
    }
}

impl Keyspace {
    /// Does under a millisecond of defragmentation, if needed. Returns whether to call again soon.
    pub(crate) fn defragment(&mut self) -> bool {
        let hole_bytes_max = HOLE_BYTES_MIN.max(self.accounting.bytes / HOLE_PART);
        if self.pass.is_none() && self.accounting.holes.bytes > hole_bytes_max {
            self.pass = Some(Box::default());
            self.accounting.holes = Holes::default();
        }
        let Some(mut pass) = self.pass.take() else { return false };
        let continues = if pass.db < DATABASES { self.scan_regions(&mut pass) } else { self.evacuate(&mut pass) };
        self.pass = continues.then_some(pass);
        continues
    }

    /// Lists the next slice of keys by region. Returns true, because the pass continues.
    fn scan_regions(&self, pass: &mut Pass) -> bool {
        let (entries, next) = self.databases[pass.db].scan(pass.hash, SCAN_SLICE_KEYS);
        for entry in entries {
            if let Some(block) = entry.block() {
                pass.list(pass.db, entry.hash(), block);
            }
        }
        // A cursor of 0 is the end of the table.
        if next == 0 {
            pass.db += 1;
        }
        pass.hash = next;
        true
    }

    /// Moves a slice of strings out of sparse regions, and returns false when no region is left. It goes from high
    /// addresses to low ones, where allocators look for space first.
    fn evacuate(&mut self, pass: &mut Pass) -> bool {
        let mut work = 0;
        while work < EVACUATION_SLICE_BYTES {
            let Some((db, hash)) = pass.current.1.keys.pop() else {
                // The region is done. Free its blocks, and continue to the next region that is less than 7/8 full.
                pass.plugs = Vec::new();
                let is_sparse = |(_, region): &(usize, Region)| region.bytes < REGION_BYTES / 8 * 7;
                let next = std::iter::from_fn(|| pass.regions.pop_last()).find(is_sparse);
                let Some(next) = next else { return false };
                pass.current = next;
                return true;
            };
            work += LOOKUP_BYTES;
            let table = &mut self.databases[db];
            let number = pass.current.0;
            let Some(place) = table.find(hash, |entry| entry.block().is_some_and(|block| region_of(block) == number))
            else {
                continue;
            };
            // A reply keeps the block alive, so a copy would free nothing.
            if table[place].is_shared() {
                continue;
            }
            let old = table[place].replace_block(|block| pass.copy_out(db, hash, block));
            work += old.len();
            pass.plugs.push(old);
        }
        true
    }
}

impl Pass {
    fn list(&mut self, db: u8, hash: u32, block: &[u8]) {
        self.regions.entry(region_of(block)).or_default().add(db, hash, block);
    }

    /// Returns a copy that lies outside the current region.
    fn copy_out(&mut self, db: u8, hash: u32, block: &[u8]) -> Vec<u8> {
        let mut copy = Vec::with_capacity(block.len());
        // The allocator may hand out a hole in this very region. Keep each such block, and allocate again.
        while region_of(&copy) == self.current.0 {
            self.plugs.push(std::mem::replace(&mut copy, Vec::with_capacity(block.len())));
        }
        copy.extend_from_slice(block);
        // List the copy too. Otherwise it would pin a region whose turn is still to come.
        if let Some(region) = self.regions.get_mut(&region_of(&copy)) {
            region.add(db, hash, block);
        }
        copy
    }
}

impl Region {
    fn add(&mut self, db: u8, hash: u32, block: &[u8]) {
        self.bytes += block.len().next_multiple_of(16);
        self.keys.push((db, hash));
    }
}

fn region_of(block: &[u8]) -> usize {
    block.as_ptr().addr() / REGION_BYTES
}

/// The largest block that is moved. Allocators give a larger one pages of its own.
pub(super) const BLOCK_BYTES_MAX: usize = 512 << 10;
/// The largest page of mimalloc, and two huge pages of the kernel.
const REGION_BYTES: usize = 4 << 20;
/// A pass begins when the holes exceed one part in this many of the memory in use.
const HOLE_PART: u64 = 8;
const HOLE_BYTES_MIN: u64 = REGION_BYTES as u64;
const SCAN_SLICE_KEYS: usize = 16_384;
const EVACUATION_SLICE_BYTES: usize = 2 << 20;
/// Finding a key takes as long as copying this much.
const LOOKUP_BYTES: usize = 1024;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::keyspace::Access;
    use crate::model::value::Value;

    #[test]
    fn a_string_that_a_reply_shares_is_not_moved_and_leaves_a_hole_when_it_is_replaced() {
        let mut keyspace = Keyspace::new(1);
        let share = |keyspace: &Keyspace, key: u8| match keyspace.stored(0, &[key]).unwrap().value() {
            Some(Value::String(string)) => Arc::clone(string),
            _ => panic!("a long string is boxed"),
        };
        for key in 0..=255 {
            keyspace.view(0, 0, Access::Write).set(&[key], &vec![key; 40_000], None);
        }
        let replies: Vec<_> = (0..=255).map(|key| share(&keyspace, key)).collect();
        for key in 10..=255 {
            keyspace.view(0, 0, Access::Write).set(&[key], b"short", None);
        }
        assert!(keyspace.defragment(), "the holes begin a pass");
        assert!((0..1000).any(|_| !keyspace.defragment()));
        assert!((0..10).zip(&replies).all(|(key, reply)| Arc::ptr_eq(&share(&keyspace, key), reply)));
    }

    #[test]
    fn a_pass_follows_a_change_of_sizes_and_moves_strings_without_changing_them() {
        let mut keyspace = Keyspace::new(1);
        let set = |keyspace: &mut Keyspace, key: u8, len| {
            keyspace.view(key % 2, 0, Access::Write).set(&[key], &vec![key; len], key.is_multiple_of(3).then_some(9));
        };
        let look = |keyspace: &Keyspace, key: u8| {
            let entry = keyspace.stored(key % 2, &[key]).unwrap();
            (entry.string().unwrap().to_vec(), entry.deadline(), entry.version())
        };
        let address =
            |keyspace: &Keyspace, key: u8| keyspace.stored(key % 2, &[key]).unwrap().block().unwrap().as_ptr();
        for len in [40_000, 39_000, 40_000] {
            (0..=255).for_each(|key| set(&mut keyspace, key, len));
            assert!(!keyspace.defragment(), "a similar size fills the holes");
        }
        (10..=255).for_each(|key| set(&mut keyspace, key, key.into()));
        let before: Vec<_> = (0..=255).map(|key| (look(&keyspace, key), address(&keyspace, key))).collect();
        let bytes = keyspace.used_bytes();
        assert!((0..1000).any(|_| !keyspace.defragment()));
        assert!((0..=255).zip(&before).all(|(key, (entry, _))| look(&keyspace, key) == *entry));
        assert!((0..=255).zip(&before).filter(|(key, (_, old))| address(&keyspace, *key) != *old).count() > 128);
        assert_eq!((keyspace.used_bytes(), keyspace.defragment()), (bytes, false));
    }
}
