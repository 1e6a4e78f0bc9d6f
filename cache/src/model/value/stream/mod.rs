//! A stream: entries in the order of their IDs, and consumer groups.
//!
//! A stream is saved as rows: one for its header, and one for each entry, group, consumer and delivery. Each row counts
//! as an element, so a stream without entries is not empty and, unlike other collections, still exists.
//!
//! `group.rs` has the changes to consumer groups, and `rows.rs` the saved form. The counts that `XINFO` reports follow
//! Redis' rules for when they are known.

mod group;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

pub(crate) use group::Group;

use super::Edit;
use super::blocks::{Blocks, Key};
use crate::model::error::{Error, Result};

#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    /// `None` until the first change creates the key.
    header: Option<Header>,
    /// Fields and values are kept as the RESP array that a reply needs.
    entries: Blocks<Id>,
    groups: BTreeMap<Arc<[u8]>, Group>,
    size: Size,
}

/// What a stream remembers about entries that may be gone.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Header {
    pub(crate) last_id: Id,
    /// The highest ID that `XDEL` has removed.
    pub(crate) deleted_id: Id,
    /// The number of entries that were ever added.
    pub(crate) added: i64,
}

/// How far a consumer group has read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    pub(crate) last_id: Id,
    /// The number of entries ever added up to `last_id`, if it is known.
    pub(crate) read: Option<i64>,
}

/// One reader in a consumer group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Consumer {
    /// When the consumer last tried to read or claim.
    pub(crate) seen_ms: u64,
    /// When the consumer last got an entry to acknowledge.
    pub(crate) active_ms: Option<u64>,
    pub(crate) pending: BTreeSet<Id>,
}

/// An entry that was delivered and is not acknowledged: to whom, when last, and how often.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) consumer: Arc<[u8]>,
    pub(crate) at_ms: u64,
    pub(crate) count: i64,
}

/// The ID of an entry: milliseconds in the upper half and a sequence number in the lower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(pub(crate) u128);

/// The number of the rows of groups, consumers and deliveries, and their bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    rows: usize,
    payload: usize,
}

impl Stream {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn header(&self) -> Header {
        self.header.unwrap_or_default()
    }

    pub(crate) fn entries(&self) -> &Blocks<Id> {
        &self.entries
    }

    /// The size of the entries at these positions, as RESP arrays. They must exist, and the first one has position 0.
    pub(crate) fn entry_bytes(&self, range: Range<usize>) -> usize {
        self.entries.slice(range).map(|(_, fields)| fields.len()).sum()
    }

    pub(crate) fn groups(&self) -> &BTreeMap<Arc<[u8]>, Group> {
        &self.groups
    }

    /// The ID of the first entry, or 0-0 if there is none.
    pub(crate) fn first_id(&self) -> Id {
        self.entries.keys().next().unwrap_or_default()
    }

    /// Returns the cursor after the entry `id`, which is the next one, has been delivered.
    pub(crate) fn advanced(&self, cursor: Cursor, id: Id) -> Cursor {
        let is_contiguous = cursor.last_id >= self.first_id() && !self.has_gap_from(cursor.last_id);
        let counted = cursor.read.filter(|_| is_contiguous).map(|read| read.saturating_add(1));
        Cursor { last_id: id, read: counted.or_else(|| self.added_until(id)) }
    }

    /// The number of entries after the cursor, if it is known without counting them.
    pub(crate) fn lag(&self, cursor: Cursor) -> Option<i64> {
        // If the cursor and all deletions lie before the first entry, every entry is still to be read.
        if self.entries.is_empty() || cursor.last_id.max(self.header().deleted_id) < self.first_id() {
            return Some(self.entries.len() as i64);
        }
        let counted = cursor.read.filter(|_| !self.has_gap_from(cursor.last_id));
        Some(self.header().added.saturating_sub(counted.or_else(|| self.added_until(cursor.last_id))?))
    }

    /// Whether `XDEL` may have removed an entry at or after `id`. Counting by IDs is then unreliable.
    fn has_gap_from(&self, id: Id) -> bool {
        // A `deleted_id` of 0-0 means that nothing was deleted.
        !self.entries.is_empty() && self.header().deleted_id >= id.max(Id(1))
    }

    /// The number of entries ever added up to `id`. It is known only at the ends of the stream.
    pub(crate) fn added_until(&self, id: Id) -> Option<i64> {
        let Header { last_id, added, .. } = self.header();
        let is_at_end = id == last_id || (id < last_id && self.entries.is_empty());
        if added == 0 || is_at_end {
            return Some(added);
        }
        let trimmed = added - self.entries.len() as i64;
        // If `XDEL` has left no gap among the entries, all that are gone came before the first one.
        let is_known = id <= self.first_id() && !self.has_gap_from(self.first_id());
        is_known.then(|| trimmed + i64::from(id == self.first_id()))
    }
}

impl Edit<'_, Stream> {
    pub(crate) fn set_header(&mut self, header: Header) {
        self.changes.keep(|| rows::header(self.value.header()));
        self.value.header = Some(header);
        self.changes.put(|| rows::header(header));
    }

    /// Adds an entry, whose `id` must be above the last ID.
    pub(crate) fn append(&mut self, id: Id, fields: Vec<u8>) {
        let header = self.header();
        self.set_header(Header { last_id: id, added: header.added.saturating_add(1), ..header });
        self.changes.keep(|| rows::entry(id, b"").deleted());
        self.changes.put(|| rows::entry(id, &fields));
        self.changes.wakes_readers = true;
        self.value.entries.insert(self.value.entries.len(), id, fields.into());
    }

    /// Fills a new stream, whose rows are not recorded, with all of `old` but its first `count` entries.
    pub(crate) fn copy_without_first(&mut self, old: &Stream, count: usize) {
        for (rank, (id, fields)) in old.entries.slice(count..old.entries.len()).enumerate() {
            self.value.entries.insert(rank, id, fields.into());
        }
        self.value.header = old.header;
        for (name, Group { cursor, pending, consumers }) in &old.groups {
            self.set_cursor(name, *cursor);
            for (member, state) in consumers {
                self.touch_consumer(name, member, state.seen_ms, state.active_ms);
            }
            for (id, delivery) in pending {
                self.deliver(name, *id, delivery.clone());
            }
        }
    }

    pub(crate) fn remove(&mut self, id: Id) -> bool {
        let (rank, Some(_)) = self.entries.search(id) else { return false };
        self.remove_range(rank..rank + 1);
        true
    }

    /// Removes entries by their position. The first entry has position 0.
    pub(crate) fn remove_range(&mut self, range: Range<usize>) {
        for (id, fields) in self.value.entries.slice(range.clone()) {
            self.changes.keep(|| rows::entry(id, fields));
            self.changes.put(|| rows::entry(id, b"").deleted());
        }
        self.value.entries.remove(range);
    }
}

impl Id {
    pub(crate) const MIN: Self = Self(0);
    pub(crate) const MAX: Self = Self(u128::MAX);

    pub(crate) fn new(ms: u64, sequence: u64) -> Self {
        Self(u128::from(ms) << 64 | u128::from(sequence))
    }

    pub(crate) fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }
}

impl Key for Id {
    const ORIGIN: Self = Self::MIN;
    /// The next entry of the same millisecond.
    const STEP: i64 = 1;

    fn number(self) -> u128 {
        self.0
    }

    fn from_number(number: u128) -> Self {
        Self(number)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms(), self.0 as u64)
    }
}

impl Size {
    fn add(&mut self, payload: usize) {
        *self = Self { rows: self.rows + 1, payload: self.payload + payload };
    }

    fn subtract(&mut self, payload: usize) {
        *self = Self { rows: self.rows - 1, payload: self.payload - payload };
    }
}

/// Checks the name of a group or a consumer.
pub(crate) fn short_name(name: &[u8]) -> Result<&[u8]> {
    if name.len() <= 1024 {
        Ok(name)
    } else {
        Err(Error::new("LIMIT a name of a group or consumer exceeds 1024 bytes"))
    }
}
