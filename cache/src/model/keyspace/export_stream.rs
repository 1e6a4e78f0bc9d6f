//! The keys that a copy to another keyspace still has to send.
//!
//! When hash slots move or a leader hands over, the keys travel as a stream of numbered chunks while commands continue.
//!
//! The first pass scans the tables, and each further pass sends the keys that changed during the one before.
//! `transfer.rs` runs the passes, and the keyspace reports every write to [`ExportStream::key_changed`]. Of a
//! large key, a further pass sends only the rows that changed, so the keyspace reports those too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::large_keys::LargeKey;
use super::share::Position;
use super::{Entry, PerDatabase};
use crate::model::databases::DATABASES;
use crate::model::partition::SlotSet;
use crate::model::table::Item;
use crate::model::value::Row;

/// The sending end of a stream. It is not replicated.
#[derive(Debug, Default)]
pub(super) struct ExportStream {
    /// The random number that identifies the stream.
    pub(super) stream: u64,
    /// The number of the last chunk.
    pub(super) chunks: u64,
    /// The hash slots whose keys are sent.
    pub(super) slots: SlotSet,
    /// Where the first pass continues: a database number above 32 bits of a key's hash. `None` once it has ended.
    pub(super) scan_from: Option<Position>,
    /// The number of passes after the first.
    pub(super) passes: u32,
    /// The keys to send in this pass.
    pub(super) queue: BTreeSet<(u8, Vec<u8>)>,
    /// The keys to send in the next pass.
    pub(super) changed: BTreeSet<(u8, Vec<u8>)>,
    /// The stream fails if `changed` grows beyond this.
    pub(super) changed_max: usize,
    /// The keys that travel in row batches, from their first batch on. A key that is removed from here is resent whole.
    pub(super) large: PerDatabase<BTreeMap<Vec<u8>, LargeKey>>,
    /// Encoded keys that did not fit into the last chunk.
    pub(super) unsent: Bytes,
    /// Whether commands have stopped using the keys.
    pub(super) is_ending: bool,
}

impl ExportStream {
    /// Queues the key for the next pass, unless the first pass has yet to reach it.
    #[cold]
    pub(super) fn key_changed(&mut self, db: u8, entry: &Entry) {
        let position = u64::from(db) << 32 | u64::from(entry.hash());
        let is_scanned = self.scan_from.is_none_or(|from| position < from);
        if is_scanned {
            self.resend(db, entry.name());
        }
    }

    /// Queues the key for the next pass, if it is in one of the slots.
    pub(super) fn resend(&mut self, db: u8, key: &[u8]) {
        // Databases from `DATABASES` on are internal. Their keys belong to no slot, and are never sent.
        if !self.has_failed() && db < DATABASES && self.slots.contains_key(db, key) {
            self.changed.insert((db, key.to_vec()));
        }
    }

    /// Whether the key's changed rows must be passed to [`Self::rows_changed`].
    #[cold]
    pub(super) fn wants_rows(&self, db: u8, key: &[u8]) -> bool {
        self.large[db].contains_key(key)
    }

    #[cold]
    pub(super) fn rows_changed(&mut self, db: u8, entry: &Entry, rows: &[Row]) {
        let Some(large) = self.large[db].get_mut(entry.name()) else { return };
        for row in rows {
            large.row_changed(row.clone());
        }
        if large.is_outdated(entry) {
            self.value_replaced(db, entry);
        }
    }

    /// Records that these bytes of a string are about to be overwritten or added.
    #[cold]
    pub(super) fn bytes_changed(&mut self, db: u8, entry: &Entry, Range { start, end }: Range<usize>) {
        // A write beyond the end fills the gap with zeros.
        let start = start.min(entry.string().map_or(0, <[u8]>::len));
        if self.large[db].get_mut(entry.name()).is_some_and(|large| !large.bytes_changed(start..end)) {
            self.value_replaced(db, entry);
        }
    }

    /// Records that the row batches sent for this key are obsolete.
    #[cold]
    pub(super) fn value_replaced(&mut self, db: u8, entry: &Entry) {
        self.large[db].remove(entry.name());
    }

    /// Whether writes have outrun the copy. Changes are no longer recorded then, so the copy must restart.
    pub(super) fn has_failed(&self) -> bool {
        self.changed.len() > self.changed_max
    }

    /// Whether every key, and every change so far, has been put into a chunk.
    pub(super) fn is_drained(&self) -> bool {
        self.scan_from.is_none() && self.queue.is_empty() && self.changed.is_empty() && self.unsent.is_empty()
    }
}
