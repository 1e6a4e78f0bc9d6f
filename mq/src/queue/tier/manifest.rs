//! The manifest: the rows that say which objects the bucket has, and which records they hold.
//!
//! An object has batches of one topic. An extent is its part for one partition, and consists of blocks, which are read
//! and verified one at a time. An object is reserved before its upload, in use while it has extents, and retired when
//! it may be deleted. A retired object never gets an extent.
//!
//! The manifest is replicated state of the queue. The operations of tiered storage and retention change it, and fetches
//! use it to find the records that have no local copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_storage::{StoreBatch, StoreError, StoreView, Table};

use super::PrefixOwnership;
use crate::Block;
use crate::queue::rows::{self, Malformed, PartitionId};
use crate::tables::{EXTENTS, OBJECTS, TOTALS};

/// The objects, the extents and the prefix of one group.
#[derive(Debug, Default)]
pub(in crate::queue) struct Manifest {
    ownership: PrefixOwnership,
    extents: BTreeMap<PartitionId, Extents>,
    objects: BTreeMap<String, Object>,
    /// The keys of the objects without extents.
    unused: BTreeSet<String>,
    /// The size of all extents.
    bytes: u64,
    changed_rows: BTreeMap<(Table, Bytes), Option<Bytes>>,
}

/// The extents of one partition, in order and without gaps. A clone takes constant time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::queue) struct Extents(Arc<VecDeque<Arc<Extent>>>);

/// The batches that one object holds of one partition. A row of [`EXTENTS`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(in crate::queue) struct Extent {
    /// The key of the object.
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(int32, tag = "2")]
    pub(super) partition: i32,
    /// Where the first block begins in the object.
    #[prost(uint64, tag = "3")]
    pub(super) position: u64,
    /// The first offset that the extent serves. It may lie inside the first batch.
    #[prost(int64, tag = "4")]
    pub(super) start_offset: i64,
    /// The size of all the partition's batches up to the end of this extent, including removed ones. Retention by size
    /// counts this much as removed once the extent is gone.
    #[prost(uint64, tag = "5")]
    pub(in crate::queue) end_bytes: u64,
    /// The highest timestamp. A batch without one counts with the time of its upload.
    #[prost(int64, tag = "6")]
    pub(in crate::queue) time_ms: i64,
    #[prost(message, repeated, tag = "7")]
    pub(super) blocks: Vec<BlockRow>,
}

/// One block of an extent. It begins where the one before it ends.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct BlockRow {
    #[prost(int64, tag = "1")]
    pub(super) end_offset: i64,
    #[prost(uint32, tag = "2")]
    pub(super) len: u32,
    #[prost(fixed32, tag = "3")]
    pub(super) crc: u32,
}

/// A row of [`OBJECTS`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Object {
    #[prost(uint32, tag = "1")]
    extents: u32,
    /// The log time at which the object was retired.
    #[prost(uint64, optional, tag = "2")]
    retired_ms: Option<u64>,
    /// The ordinal of the member that uploaded the object.
    #[prost(uint32, tag = "3")]
    uploader: u32,
    /// Where the last extent that the object ever had ends.
    #[prost(uint64, tag = "4")]
    bytes: u64,
}

impl Manifest {
    pub(in crate::queue) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let ownership = PrefixOwnership::decode(view.get(TOTALS, OWNERSHIP_KEY)?.unwrap_or_default());
        let mut all = Self { ownership: ownership.map_err(|_| rows::corrupt(TOTALS))?, ..Self::default() };
        rows::load(view, OBJECTS, |key, object: Object| {
            // The extents are counted again as they are added below.
            all.put_object(str::from_utf8(key).or(Err(Malformed))?, Object { extents: 0, ..object });
            Ok(())
        })?;
        rows::load(view, EXTENTS, |key, extent: Extent| {
            let id = PartitionId::from_key(key).ok_or(Malformed)?;
            let is_added = all.add(id, extent);
            if is_added { Ok(()) } else { Err(Malformed) }
        })?;
        all.changed_rows.clear();
        Ok(all)
    }

    pub(super) const fn ownership(&self) -> &PrefixOwnership {
        &self.ownership
    }

    pub(super) fn change_ownership<T>(&mut self, change: impl FnOnce(&mut PrefixOwnership) -> T) -> T {
        let result = change(&mut self.ownership);
        self.changed_rows.insert((TOTALS, OWNERSHIP_KEY.into()), Some(rows::encode(&self.ownership)));
        result
    }

    /// Whether there are no objects, in use or not.
    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Returns the ordinal of the member that uploaded an object.
    pub(super) fn uploader(&self, key: &str) -> Option<u32> {
        Some(self.objects.get(key)?.uploader)
    }

    /// Lists the objects with extents from the key `from` on, each with its length.
    pub(super) fn in_use_from(&self, from: &str) -> impl Iterator<Item = (&String, u64)> {
        let objects = self.objects.range(from.to_owned()..);
        objects.filter(|(_, object)| object.extents > 0).map(|(key, object)| (key, object.bytes))
    }

    /// Returns a partition's first extent that ends above `offset`.
    pub(super) fn first_above(&self, id: PartitionId, offset: i64) -> Option<&Extent> {
        self.extents.get(&id)?.above(offset).next()
    }

    pub(in crate::queue) fn extents(&self, id: PartitionId) -> Extents {
        self.extents.get(&id).cloned().unwrap_or_default()
    }

    pub(in crate::queue) fn last(&self, id: PartitionId) -> Option<&Extent> {
        self.extents.get(&id)?.0.back().map(|extent| &**extent)
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = (PartitionId, &Extents)> {
        self.extents.iter().map(|(id, extents)| (*id, extents))
    }

    /// Returns the number of objects, used or not, and the size of the extents.
    pub(in crate::queue) fn size(&self) -> (u64, u64) {
        (self.objects.len() as u64, self.bytes)
    }

    /// Lists the objects without extents, each with the time when it was retired.
    pub(super) fn unused(&self) -> impl Iterator<Item = (&String, Option<u64>)> {
        self.unused.iter().filter_map(|key| Some((key, self.objects.get(key)?.retired_ms)))
    }

    /// Creates the row for a new object. Returns false if the key is taken.
    pub(super) fn reserve(&mut self, key: &str, uploader: u32) -> bool {
        let is_free = !self.objects.contains_key(key);
        if is_free {
            self.put_object(key, Object { uploader, ..Object::default() });
        }
        is_free
    }

    /// Appends an extent to a partition. Returns false, and does nothing, if its object is retired or unknown.
    pub(super) fn add(&mut self, id: PartitionId, extent: Extent) -> bool {
        let Some(&object) = self.objects.get(&extent.key).filter(|object| object.retired_ms.is_none()) else {
            return false;
        };
        let bytes = object.bytes.max(extent.end_position());
        self.put_object(&extent.key, Object { extents: object.extents + 1, bytes, ..object });
        self.bytes += extent.bytes();
        self.changed_rows.insert((EXTENTS, id.key_with(extent.end_offset())), Some(rows::encode(&extent)));
        Arc::make_mut(&mut self.extents.entry(id).or_default().0).push_back(extent.into());
        true
    }

    /// Drops the extents that end at or below `offset`.
    pub(in crate::queue) fn trim(&mut self, id: PartitionId, offset: i64) {
        let Some(Extents(mut extents)) = self.extents.remove(&id) else { return };
        while let Some(extent) = Arc::make_mut(&mut extents).pop_front_if(|extent| extent.end_offset() <= offset) {
            self.remove_extent(id, &extent);
        }
        if !extents.is_empty() {
            self.extents.insert(id, Extents(extents));
        }
    }

    /// Drops the extents that end above `offset`.
    pub(super) fn truncate(&mut self, id: PartitionId, offset: i64) {
        let Some(Extents(mut extents)) = self.extents.remove(&id) else { return };
        while let Some(extent) = Arc::make_mut(&mut extents).pop_back_if(|extent| extent.end_offset() > offset) {
            self.remove_extent(id, &extent);
        }
        if !extents.is_empty() {
            self.extents.insert(id, Extents(extents));
        }
    }

    pub(in crate::queue) fn delete_topic(&mut self, topic: u64) {
        let ids: Vec<_> = self.extents.range(PartitionId::all_of(topic)).map(|(id, _)| *id).collect();
        for id in ids {
            self.trim(id, i64::MAX);
        }
    }

    pub(super) fn retire_unused(&mut self, now_ms: u64) {
        let keys: Vec<_> = self.unused().filter(|(_, ms)| ms.is_none()).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.put_object(key, Object { retired_ms: Some(now_ms), ..Object::default() });
        }
    }

    /// Removes the row of an object, if it is retired.
    pub(super) fn forget(&mut self, key: &str) {
        if self.objects.get(key).is_some_and(|object| object.retired_ms.is_some()) {
            self.objects.remove(key);
            self.unused.remove(key);
            self.changed_rows.insert((OBJECTS, key.to_owned().into()), None);
        }
    }

    pub(in crate::queue) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for ((table, key), row) in std::mem::take(&mut self.changed_rows) {
            batch.ops.push((table, key, row));
        }
    }

    pub(super) fn check_invariants(&self) {
        let mut counts = BTreeMap::<_, u32>::new();
        for Extents(extents) in self.extents.values() {
            let mut pairs = extents.iter().zip(extents.iter().skip(1));
            assert!(pairs.all(|(a, b)| a.end_offset() == b.start_offset), "the extents have a gap");
            for extent in extents.iter() {
                *counts.entry(&extent.key).or_default() += 1;
            }
        }
        for (key, object) in &self.objects {
            assert_eq!(counts.remove(key).unwrap_or(0), object.extents, "the extents of an object are miscounted");
            assert_eq!(self.unused.contains(key), object.extents == 0, "the list of unused objects is wrong");
            assert!(object.extents == 0 || object.retired_ms.is_none(), "a retired object is in use");
        }
        assert!(counts.is_empty(), "an extent has outlived its object");
    }

    /// Accounts for an extent that was taken from its partition's list.
    fn remove_extent(&mut self, id: PartitionId, extent: &Extent) {
        let object = *self.objects.get(&extent.key).expect("an object outlives its extents");
        self.put_object(&extent.key, Object { extents: object.extents - 1, ..object });
        self.bytes -= extent.bytes();
        self.changed_rows.insert((EXTENTS, id.key_with(extent.end_offset())), None);
    }

    fn put_object(&mut self, key: &str, object: Object) {
        if object.extents == 0 {
            self.unused.insert(key.into());
        } else {
            self.unused.remove(key);
        }
        self.objects.insert(key.into(), object);
        self.changed_rows.insert((OBJECTS, key.to_owned().into()), Some(rows::encode(&object)));
    }
}

/// Lists the objects that have records of one group, each with its key and the length that it must at least have. It
/// reads only the [`OBJECTS_TABLE`] of the group's `rows`.
///
/// # Errors
/// If the store fails, or a row is malformed.
pub fn objects_in_use(rows: &dyn StoreView) -> Result<Vec<(String, u64)>, StoreError> {
    let mut in_use = Vec::new();
    rows::load(rows, OBJECTS, |key, object: Object| {
        if object.extents > 0 {
            in_use.push((str::from_utf8(key).or(Err(Malformed))?.to_owned(), object.bytes));
        }
        Ok(())
    })?;
    Ok(in_use)
}

impl Extents {
    pub(in crate::queue) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lists the extents that end above `offset`.
    pub(in crate::queue) fn above(&self, offset: i64) -> impl Iterator<Item = &Extent> {
        self.0.range(self.0.partition_point(|extent| extent.end_offset() <= offset)..).map(|extent| &**extent)
    }

    /// Lists the blocks that end above `offset`, up to the extent that ends at `end_offset`.
    pub(in crate::queue) fn blocks(&self, offset: i64, end_offset: i64) -> impl Iterator<Item = Block> {
        self.above(offset).take_while(move |extent| extent.end_offset() <= end_offset).flat_map(move |extent| {
            let mut end = extent.position;
            extent.blocks.iter().filter_map(move |&BlockRow { end_offset, len, crc }| {
                end += u64::from(len);
                (end_offset > offset).then(|| Block {
                    key: extent.key.clone(),
                    bytes: end - u64::from(len)..end,
                    partition: extent.partition,
                    object_end_offset: extent.end_offset(),
                    crc,
                })
            })
        })
    }
}

impl Extent {
    pub(in crate::queue) fn end_offset(&self) -> i64 {
        self.blocks.last().map_or(self.start_offset, |block| block.end_offset)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.blocks.iter().map(|block| u64::from(block.len)).sum()
    }

    /// Returns where the last block ends in the object.
    pub(super) fn end_position(&self) -> u64 {
        self.position + self.bytes()
    }
}

/// The table that lists a group's objects.
pub const OBJECTS_TABLE: Table = OBJECTS;
/// The key of the prefix's row in [`TOTALS`].
const OWNERSHIP_KEY: &[u8] = b"c";
