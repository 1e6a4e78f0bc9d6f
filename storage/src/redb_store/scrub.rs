//! Verifies all rows of an open store, one slice at a time. It holds no view between two slices.

use std::ops::Bound::{Excluded, Unbounded};

use super::RedbStore;
use crate::{StoreError, StoreView as _, Table};

/// Where [`RedbStore::scrub`] continues. The default is the first row.
#[derive(Clone, Debug, Default)]
pub struct ScrubCursor {
    table: u8,
    /// The last verified key of `table`.
    after: Option<Vec<u8>>,
}

impl RedbStore {
    /// Verifies about `bytes` of rows, and returns where to continue, or `None` after the last row.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a row fails its checksum, or a lookup does not find it.
    pub fn scrub(&self, from: ScrubCursor, mut bytes: usize) -> Result<Option<ScrubCursor>, StoreError> {
        let view = self.begin_read()?;
        for table in from.table..=u8::MAX {
            let after = from.after.as_deref().filter(|_| table == from.table);
            let mut keys = Vec::new();
            view.scan(Table(table), (after.map_or(Unbounded, Excluded), Unbounded), &mut |key, value| {
                keys.push(key.to_vec());
                bytes = bytes.saturating_sub((key.len() + value.len()).max(ROW_COST_BYTES_MIN));
                bytes > 0
            })?;
            // A scan ignores the keys in the tree's inner pages. If one of them is corrupt, only lookups are affected.
            for key in &keys {
                if view.get(Table(table), key)?.is_none() {
                    return Err(StoreError::Corrupt { table });
                }
            }
            if bytes == 0 {
                return Ok(Some(ScrubCursor { table, after: keys.pop() }));
            }
        }
        Ok(None)
    }
}

/// Bounds the lookups of a slice with tiny rows.
const ROW_COST_BYTES_MIN: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk as _, MemDisk, OpenMode, OrderedStore as _, RedbConfig, StoreBatch};

    fn scrub_all(store: &RedbStore) -> Result<(), StoreError> {
        let mut cursor = Some(ScrubCursor::default());
        while let Some(from) = cursor {
            cursor = store.scrub(from, 2 * ROW_COST_BYTES_MIN)?;
        }
        Ok(())
    }

    #[test]
    fn the_scrub_finds_a_flipped_bit_in_any_row() {
        let disk = MemDisk::new();
        let store = RedbStore::open(&disk, "state", RedbConfig { cache_bytes: 0 }).unwrap();
        let mut batch = StoreBatch::default();
        for table in [0, 7, u8::MAX] {
            for key in ["", "a", "b", "c", "d"] {
                batch.ops.push((Table(table), key.into(), Some(format!("value {table} {key}.").into())));
            }
        }
        store.commit(batch.clone()).unwrap();
        let file = disk.open("state", OpenMode::Read).unwrap();
        let bytes = file.read_bytes_at(0, file.len().unwrap() as usize).unwrap();
        for (Table(table), _, value) in batch.ops {
            assert_eq!(scrub_all(&store), Ok(()));
            let value = value.unwrap();
            let places = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(&value)));
            let flip = || places.iter().all(|at| disk.flip("state", *at, 1));
            assert!(flip());
            assert_eq!(scrub_all(&store), Err(StoreError::Corrupt { table }));
            assert!(flip());
        }
    }
}
