//! `HashKV`: a checksum of the history above the compaction. It does not depend on which rows are on disk yet, or on
//! the progress of garbage collection.
//!
//! The hash reads every row, so it runs in time slices. Entries applied between two slices do not change it. If garbage
//! collection begins for a later compaction, the hash restarts; a [`HistoryPin`](super::HistoryPin) prevents that.

use super::budget::{Budget, cost};
use super::error::RangeError;
use super::history::Change;
use super::index::Span;
use super::op::Revision;
use super::outcome::HashKv;
use super::revision::Rev;
use super::store::Store;

/// A hash in progress. [`Store::hash_begin`] creates it, and `Store::hash_step` continues it.
#[derive(Clone, Debug)]
pub(crate) struct HashWalk {
    hash_revision: Revision,
    /// The compaction revision when it began.
    compacted: Revision,
    /// Rows at or below the compaction count only if they are visible at this revision.
    keep_at: Revision,
    /// The first row not visited yet.
    next: Rev,
    hash: u32,
}

impl Store {
    /// Hashes the rows up to `revision` (0: the current one): CRC-32C of etcd's table name, then the keys and values in
    /// revision order. Matches etcd for the same history. Reads all rows, about two million per second.
    ///
    /// # Errors
    /// The errors of a range read at that revision.
    #[cfg(test)]
    pub(crate) fn hash_kv(&self, revision: Revision) -> Result<HashKv, RangeError> {
        let mut walk = self.hash_begin(revision)?;
        loop {
            if let Some(hash) = self.hash_step(&mut walk, &mut Budget::unlimited())? {
                return Ok(hash);
            }
        }
    }

    /// Begins to hash the rows up to `revision` (0: the current one) in slices. `hash_step` continues.
    ///
    /// # Errors
    /// The same as for a range at that revision.
    pub(crate) fn hash_begin(&self, revision: Revision) -> Result<HashWalk, RangeError> {
        let hash_revision = self.readable(revision)?;
        // etcd's rule: rows at or below the compaction count if they are visible at the hashed revision. If none is,
        // the rows that survive the compaction count.
        let empty = self.index.range(Span::From(b"")).all(|(_, versions)| versions.live_at(hash_revision).is_none());
        let keep_at = if empty { self.compacted } else { hash_revision };
        Ok(HashWalk {
            hash_revision,
            compacted: self.compacted,
            keep_at,
            next: Rev::new(0, 0),
            hash: crc32c::crc32c(b"key"),
        })
    }

    /// Runs the next slice of a hash. `None`: the budget is spent; call again.
    ///
    /// # Errors
    /// The errors of a range read at that revision, which may be compacted meanwhile, or a storage error.
    pub(crate) fn hash_step(&self, walk: &mut HashWalk, budget: &mut Budget) -> Result<Option<HashKv>, RangeError> {
        // Garbage collection for a later compaction has begun to remove rows that this walk would count.
        if walk.compacted < self.intact_from() {
            *walk = self.hash_begin(walk.hash_revision)?;
        }

        let mut is_complete = true;
        self.reader().scan(walk.next, &mut |change| {
            if change.rev.main > walk.hash_revision {
                return false;
            }
            if budget.is_spent() {
                is_complete = false;
                walk.next = change.rev;
                return false;
            }
            budget.spend(2 * cost::row(change.bytes()) + cost::TREE);
            if change.rev.main > walk.compacted || self.finds(change, walk.keep_at) {
                let (key, value) = change.etcd_row();
                walk.hash = crc32c::crc32c_append(walk.hash, &key);
                walk.hash = crc32c::crc32c_append(walk.hash, &value);
            }
            true
        })?;

        let &mut HashWalk { hash, compacted: compact_revision, hash_revision, .. } = walk;
        Ok(is_complete.then_some(HashKv { hash, compact_revision, hash_revision, revision: self.revision }))
    }

    /// Whether a read at `revision` finds this change.
    fn finds(&self, change: &Change, revision: Revision) -> bool {
        let found = self.index.get(&change.kv.key).and_then(|versions| versions.live_at(revision));
        found.is_some_and(|point| point.rev() == change.rev)
    }
}
