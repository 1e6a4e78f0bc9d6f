//! The store file that all groups but group 0 share, so that one sync flushes any number of them.
//!
//! ```text
//! a group's row:   its table │ group u32 │ generation u32 │ its key       big-endian
//! table 7:         group u32 → current generation u32; absent: 0
//! ```
//! A group's rows exist in up to two generations. A snapshot is imported under the one that is not in use. One row then
//! makes it the group's state. Functions that commit are for the host's store thread, never for the member's turn.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Direction, KeyRange, OrderedStore, StoreBatch, StoreError, StoreView, Table};
use triune_transport::GroupId;

/// One generation of one group's rows, presented as a store of its own.
#[derive(Clone, Debug)]
pub struct GroupRows {
    file: Arc<dyn OrderedStore>,
    prefix: Prefix,
    tables: BTreeSet<Table>,
}

impl GroupRows {
    /// Opens the group's current generation. Removing a generation empties these `tables`.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn open(file: &Arc<dyn OrderedStore>, group: GroupId, tables: BTreeSet<Table>) -> Result<Self, StoreError> {
        Ok(Self { file: Arc::clone(file), prefix: Prefix::current(&*file.view()?, group)?, tables })
    }

    /// Returns an empty generation to import a snapshot into. Removes what an interrupted import left behind.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn next_generation(&self) -> Result<Self, StoreError> {
        // Two generations alternate, so there is only one place for leftovers.
        let prefix = Prefix { generation: self.prefix.generation ^ 1, ..self.prefix };
        let next = Self { prefix, ..self.clone() };
        next.clear()?;
        Ok(next)
    }

    /// Makes this generation the group's state, and removes the previous one.
    ///
    /// # Errors
    /// If the switch cannot be written. The previous generation then remains the state.
    pub fn activate(&self) -> Result<(), StoreError> {
        // The prefix is the group and then the generation, which are also the key and the value of the switch.
        let row = self.prefix.key(&[]);
        self.file.commit(StoreBatch { ops: vec![(GENERATION_TABLE, row.slice(..4), Some(row.slice(4..)))] })?;
        if let Err(error) = self.next_generation() {
            tracing::warn!(%error, "cannot remove the rows that a snapshot replaced; the next snapshot removes them");
        }
        Ok(())
    }

    /// Removes all rows of this generation.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        for &table in &self.tables {
            // A scan from the start would have to skip all the tombstones that sorted runs still hold.
            let mut last: Option<Bytes> = None;
            loop {
                let mut ops = Vec::new();
                let from = last.as_deref().map_or(Unbounded, Excluded);
                self.view()?.scan(table, (from, Unbounded), &mut |key, _| {
                    ops.push((table, Bytes::copy_from_slice(key), None));
                    ops.len() < CLEAR_ROWS_MAX
                })?;
                let Some((_, key, _)) = ops.last() else { break };
                last = Some(key.clone());
                self.commit(StoreBatch { ops })?;
            }
        }
        Ok(())
    }
}

impl OrderedStore for GroupRows {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        Ok(Box::new(GroupView { file: self.file.view()?, prefix: self.prefix }))
    }

    fn commit(&self, batch: StoreBatch) -> Result<(), StoreError> {
        self.file.commit(StoreBatch { ops: self.prefix.rows(&batch).collect() })
    }
}

/// Commits the rows of several groups atomically.
///
/// # Errors
/// If the file cannot be read or written. Nothing is committed then.
pub(crate) fn commit(file: &dyn OrderedStore, batches: &[(GroupId, StoreBatch)]) -> Result<(), StoreError> {
    let view = file.view()?;
    let mut ops = Vec::new();
    for (group, batch) in batches {
        ops.extend(Prefix::current(&*view, *group)?.rows(batch));
    }
    drop(view);
    file.commit(StoreBatch { ops })
}

/// What precedes each key of one generation of one group.
#[derive(Clone, Copy, Debug)]
struct Prefix {
    group: u32,
    /// 0 or 1.
    generation: u32,
}

impl Prefix {
    fn current(file: &dyn StoreView, GroupId(group): GroupId) -> Result<Self, StoreError> {
        match file.get(GENERATION_TABLE, &group.to_be_bytes())?.as_deref().map_or(Some(0), be_u32) {
            Some(generation @ (0 | 1)) => Ok(Self { group, generation }),
            _ => Err(StoreError::Corrupt { table: GENERATION_TABLE.0 }),
        }
    }

    fn key(self, key: &[u8]) -> Bytes {
        [&self.group.to_be_bytes(), &self.generation.to_be_bytes(), key].concat().into()
    }

    fn rows(self, batch: &StoreBatch) -> impl Iterator<Item = (Table, Bytes, Option<Bytes>)> {
        batch.ops.iter().map(move |(table, key, value)| (*table, self.key(key), value.clone()))
    }
}

/// A view of the shared file that shows only the rows with one prefix, without it.
struct GroupView {
    file: Box<dyn StoreView>,
    prefix: Prefix,
}

impl StoreView for GroupView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.file.get(table, &self.prefix.key(key))
    }

    fn scan_directed(
        &self,
        table: Table,
        (low, high): KeyRange<'_>,
        direction: Direction,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        // An unbounded range must stop at the limits of the prefix. The next generation's prefix is the first key after
        // it.
        let end = Prefix { generation: self.prefix.generation + 1, ..self.prefix };
        let low = if low == Unbounded { Included(self.prefix.key(&[])) } else { low.map(|key| self.prefix.key(key)) };
        let high = if high == Unbounded { Excluded(end.key(&[])) } else { high.map(|key| self.prefix.key(key)) };
        let range = (low.as_ref().map(Bytes::as_ref), high.as_ref().map(Bytes::as_ref));
        self.file.scan_directed(table, range, direction, &mut |key, row| {
            visit(key.get(PREFIX_BYTES..).unwrap_or_default(), row)
        })
    }
}

fn be_u32(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_be_bytes)
}

pub(crate) const GENERATION_TABLE: Table = Table(7);
const PREFIX_BYTES: usize = 8;
/// The rows that one commit removes.
const CLEAR_ROWS_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use triune_storage::MemStore;

    use super::*;
    use crate::format::applied_state::SESSION_TABLE;

    fn row(key: &'static str) -> StoreBatch {
        StoreBatch { ops: vec![(SESSION_TABLE, key.into(), Some("v".into()))] }
    }

    fn keys(store: &dyn OrderedStore) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let mut visit = |key: &[u8], _: &[u8]| {
            keys.push(Bytes::copy_from_slice(key));
            true
        };
        store.view().unwrap().scan(SESSION_TABLE, (Unbounded, Unbounded), &mut visit).unwrap();
        keys
    }

    #[test]
    fn an_import_replaces_one_group_at_activation_and_leaves_no_rows_behind() {
        let file: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
        let open = |group| GroupRows::open(&file, GroupId(group), [SESSION_TABLE].into()).unwrap();
        commit(&*file, &[(GroupId(1), row("old")), (GroupId(2), row("other"))]).unwrap();
        open(1).next_generation().unwrap().commit(row("interrupted")).unwrap();
        let next = open(1).next_generation().unwrap();
        next.commit(row("imported")).unwrap();
        assert_eq!(keys(&open(1)), ["old"]);
        next.activate().unwrap();
        commit(&*file, &[(GroupId(1), row("later"))]).unwrap();
        assert_eq!(keys(&open(1)), ["imported", "later"]);
        assert_eq!(keys(&open(2)), ["other"]);
        assert_eq!(keys(&*file).len(), 3);
    }
}
