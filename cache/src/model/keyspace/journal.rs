//! Collects what has changed in a durable keyspace since its rows were last taken, and keeps its digest.
//!
//! A row is encoded when it changes, while its entry is in the processor's cache. Taking the rows then does not pause
//! the clients. Such rows repeat for a hot key, so there are two exceptions, which are encoded once, when they are taken:
//! long strings, and everything after [`BYTES_MAX`]. Of a long string, only the changed *fragments* are (`fragments.rs`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::entry::Entry;
use super::fragments::ChangedBytes;
use super::record::{Record, is_long};
use crate::model::hash::Hasher;
use crate::model::table::Item;
use crate::model::value::{Row, Value};

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// In the order of the changes. `keys` and `elements` come after them.
    pub(super) rows: Vec<(Bytes, Option<Bytes>)>,
    /// The memory of `rows`.
    bytes: usize,
    /// Many rows share one allocation.
    arena: BytesMut,
    record: Record,
    pub(super) keys: BTreeSet<(u8, Vec<u8>)>,
    /// By database and key.
    pub(super) strings: BTreeMap<(u8, Vec<u8>), ChangedBytes>,
    /// By collection id and row name.
    pub(super) elements: BTreeMap<(u64, Vec<u8>), Option<Vec<u8>>>,
    /// Collections with a higher id have no rows outside `elements`.
    pub(super) taken_id: u64,
    pub(super) buckets: BTreeSet<u16>,
    /// A hash chain over the effects of all commands. It shows when two replicas run a command differently.
    pub(super) digest: u64,
}

impl Journal {
    pub(super) fn new(digest: u64, taken_id: u64) -> Self {
        Self { digest, taken_id, ..Self::default() }
    }

    /// Whether the rows should be taken soon.
    pub(super) const fn is_filling(&self) -> bool {
        self.bytes >= BYTES_MAX / 4
    }

    pub(super) fn key_changed(&mut self, db: u8, entry: &Entry, exists: bool) {
        let facts = [db.into(), entry.hash().into(), entry.version(), entry.bytes(), entry.deadline().unwrap_or(0)];
        self.chain(facts.map(u64::to_le_bytes).as_flattened());
        self.chain(entry.string().unwrap_or_default());
        if self.bytes >= BYTES_MAX || matches!(entry.value(), Some(Value::String(_))) {
            self.keys.insert((db, entry.name().to_vec()));
            return;
        }
        let key = self.row_key(&[KEY, db], entry.name());
        let value = exists.then(|| {
            self.record.set_to(entry);
            self.reserve(self.record.encoded_len());
            self.record.encode(&mut self.arena).expect("the arena has room");
            self.arena.split().freeze()
        });
        self.push(key, value);
    }

    /// Notes that a key has got a new value, in addition to [`Self::key_changed`].
    #[inline]
    pub(super) fn value_stored(&mut self, db: u8, entry: &Entry) {
        if matches!(entry.value(), Some(Value::String(string)) if is_long(string.len())) {
            self.changed_bytes(db, entry).add_all();
        }
    }

    /// Call it before `bytes` are written into a string at `offset`, in addition to [`Self::key_changed`].
    pub(super) fn overwriting(&mut self, db: u8, entry: &mut Entry, offset: usize, bytes: &[u8]) {
        let string = entry.string().unwrap_or_default();
        if entry.is_split() {
            self.changed_bytes(db, entry).add_write(string, offset, bytes);
        } else if is_long(string.len()) {
            self.changed_bytes(db, entry).add_all();
            entry.split();
        } else if is_long(offset + bytes.len()) {
            self.changed_bytes(db, entry).add_all();
        }
    }

    pub(super) fn element_changed(&mut self, id: u64, row: Row) {
        self.chain(&row.name);
        if let Some(value) = &row.value {
            self.chain(value);
        }
        self.put(id, row);
    }

    pub(super) fn put(&mut self, id: u64, row: Row) {
        if self.bytes < BYTES_MAX {
            self.taken_id = self.taken_id.max(id);
            let key = self.row_key(&element_row(id, b""), &row.name);
            self.push(key, row.value.map(Bytes::from));
        } else if row.value.is_none() && id > self.taken_id {
            // Deletions of short-lived collections would pile up here, outside `maxmemory`.
            self.elements.remove(&(id, row.name));
        } else {
            self.elements.insert((id, row.name), row.value);
        }
    }

    pub(super) fn all_elements_added(&mut self, entry: &Entry) {
        let Some(collection) = entry.collection() else { return };
        collection.rows(&mut |row| self.element_changed(entry.id(), row));
    }

    /// Takes only the end of a long string, so that `APPEND` stays O(1).
    pub(super) fn chain(&mut self, bytes: &[u8]) {
        self.digest = Hasher(self.digest).long(bytes.split_at(bytes.len().saturating_sub(256)).1);
    }

    fn changed_bytes(&mut self, db: u8, entry: &Entry) -> &mut ChangedBytes {
        self.strings.entry((db, entry.name().to_vec())).or_default()
    }

    fn push(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += 2 * size_of::<Bytes>() + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.rows.push((key, value));
    }

    fn row_key(&mut self, prefix: &[u8], name: &[u8]) -> Bytes {
        self.reserve(prefix.len() + name.len());
        self.arena.put_slice(prefix);
        self.arena.put_slice(name);
        self.arena.split().freeze()
    }

    fn reserve(&mut self, len: usize) {
        if self.arena.capacity() < len {
            // A group with few writes takes little memory.
            self.arena = BytesMut::with_capacity(len.max(self.bytes.min(ARENA_BYTES_MAX)));
        }
    }
}

pub(crate) fn key_row(db: u8, key: &[u8]) -> Vec<u8> {
    [&[KEY, db], key].concat()
}

pub(super) fn element_row(id: u64, name: &[u8]) -> Vec<u8> {
    [[ELEMENT].as_slice(), &id.to_be_bytes(), name].concat()
}

pub(super) fn split_element_row(row: &[u8]) -> Option<(u64, &[u8])> {
    row.get(1..)?.split_first_chunk().map(|(id, name)| (u64::from_be_bytes(*id), name))
}

const BYTES_MAX: usize = 48 << 20;
const ARENA_BYTES_MAX: usize = 64 << 10;

// The first byte of a row's key. `fragments.rs` has one more.
pub(super) const HEADER: u8 = 0;
pub(super) const TOMBSTONE: u8 = 1;
pub(super) const KEY: u8 = 2;
pub(super) const ELEMENT: u8 = 3;
