//! The keys that a copy to another keyspace still has to send.
//!
//! When hash slots move or a leader hands over, the keys travel as a *stream* of numbered chunks while commands go on.
//!
//! The first pass scans the tables, and each further pass sends the keys that changed during the one before.
//! `transfer.rs` runs the passes, and the keyspace reports every write to [`Outflow::key_changed`].

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Entry;
use super::share::Position;
use crate::model::classes::DATABASES;
use crate::model::partition::SlotSet;
use crate::model::table::Item;

/// The sending end of a stream. It is not replicated.
#[derive(Debug, Default)]
pub(super) struct Outflow {
    /// The random number that identifies the stream.
    pub(super) stream: u64,
    /// The number of the last chunk.
    pub(super) chunks: u64,
    pub(super) slots: SlotSet,
    /// Where the first pass continues. `None` once it has ended.
    pub(super) scan_from: Option<Position>,
    /// The number of passes after the first.
    pub(super) passes: u32,
    /// The keys to send in this pass.
    pub(super) queue: BTreeSet<(u8, Vec<u8>)>,
    /// The keys to send in the next pass.
    pub(super) changed: BTreeSet<(u8, Vec<u8>)>,
    /// The stream fails if `changed` grows beyond this.
    pub(super) changed_max: usize,
    /// Encoded keys that did not fit into the last chunk.
    pub(super) unsent: Bytes,
    /// Whether commands have stopped using the keys.
    pub(super) is_ending: bool,
}

impl Outflow {
    /// Queues the key for the next pass, unless the first pass has yet to reach it.
    #[cold]
    pub(super) fn key_changed(&mut self, db: u8, entry: &Entry) {
        let is_scanned = self.scan_from.is_none_or(|from| (u64::from(db) << 32 | u64::from(entry.hash())) < from);
        if is_scanned && !self.has_failed() && db < DATABASES && self.slots.contains_key(entry.name()) {
            self.changed.insert((db, entry.name().to_vec()));
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.changed.len() > self.changed_max
    }

    pub(super) fn is_drained(&self) -> bool {
        self.scan_from.is_none() && self.queue.is_empty() && self.changed.is_empty() && self.unsent.is_empty()
    }
}
