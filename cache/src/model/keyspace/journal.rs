//! Collects what has changed in a keyspace since its rows were last taken, and keeps its digest.
//!
//! A row is encoded when it changes, while its entry is in the processor's cache. Taking the rows then does not pause
//! the clients. A key that changes again overwrites its row. There are two exceptions, which are encoded when they are
//! taken: long strings, and everything after [`BYTES_MAX`]. Of a long string, only the changed fragments are
//! (`fragments.rs`). The store takes the rows of a full journal after the entry that has filled it, so few are left to
//! encode.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{self, BuildHasherDefault};
use std::hint::black_box;
use std::mem;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::entry::Entry;
use super::fragments::{ChangedBytes, long_len};
use super::marks::Mark;
use super::record::{Record, SHORT_BYTES_MAX, is_long};
use crate::model::fill::FillGrant;
use crate::model::hash::Hasher;
use crate::model::table::Item;
use crate::model::value::{Row, Value};

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// If a key repeats, its last row counts. `keys` come after them.
    pub(super) key_rows: Vec<(Bytes, Option<BytesMut>)>,
    /// For the hash and the database of a key, the place of the last of `key_rows` that has these.
    places: HashMap<u32, u32, BuildHasherDefault<Spread>>,
    /// In the order of the changes. `elements` come after them.
    pub(super) element_rows: Vec<(Bytes, Option<Bytes>)>,
    /// The memory of the three above, and of `side_rows`.
    bytes: usize,
    /// The part of `bytes` that is in `element_rows`.
    element_bytes: usize,
    /// An upper estimate of the bytes of strings that must be encoded when the rows are taken.
    unencoded_bytes: usize,
    /// Many rows share one allocation.
    arena: BytesMut,
    record: Record,
    pub(super) keys: BTreeSet<(u8, Vec<u8>)>,
    /// By database and key.
    pub(super) strings: BTreeMap<(u8, Vec<u8>), ChangedBytes>,
    /// By collection ID and row name.
    pub(super) elements: BTreeMap<(u64, Vec<u8>), Option<Vec<u8>>>,
    /// Collections with a higher ID have no rows outside `elements`.
    pub(super) taken_id: u64,
    pub(super) buckets: BTreeSet<u16>,
    /// The rows of the fill tokens and marks that were set or removed.
    pub(super) side_rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// A hash chain over the effects of all commands. It shows when two replicas run a command differently.
    pub(super) digest: u64,
}

/// Spreads a key's hash, which is random already, over the 64 bits that a map uses.
#[derive(Default)]
struct Spread(u64);

impl hash::Hasher for Spread {
    fn write(&mut self, _: &[u8]) {
        unreachable!("only a `u32` is hashed");
    }

    fn write_u32(&mut self, hash: u32) {
        self.0 = u64::from(hash) << 32 | u64::from(hash);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyChange {
    Stored,
    Removed,
}

impl Journal {
    pub(super) fn new(digest: u64, taken_id: u64) -> Self {
        Self { digest, taken_id, ..Self::default() }
    }

    /// Whether the rows should be taken soon.
    pub(super) const fn is_filling(&self) -> bool {
        self.bytes >= BYTES_MAX / 4 * 3 || self.element_bytes >= BYTES_MAX / 4
    }

    /// Whether taking the rows after further changes would be a long pause.
    pub(super) const fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX || self.unencoded_bytes >= UNENCODED_BYTES_MAX
    }

    /// An estimate of the memory that the rows have once they are taken.
    pub(super) const fn row_bytes(&self) -> usize {
        self.bytes + self.unencoded_bytes
    }

    /// Whether it pays to take the rows later. Rows that are not encoded yet would then make a longer pause. Those of
    /// elements would only pile up, because they do not replace each other.
    pub(super) const fn can_wait(&self) -> bool {
        self.unencoded_bytes + self.element_bytes < WAITING_BYTES_MAX
    }

    pub(super) fn key_changed(&mut self, db: u8, entry: &Entry, change: KeyChange) {
        let facts = [db.into(), entry.hash().into(), entry.version(), entry.bytes(), entry.deadline().unwrap_or(0)];
        self.chain(facts.map(u64::to_le_bytes).as_flattened());
        self.chain(entry.string().unwrap_or_default());
        if self.bytes >= BYTES_MAX || matches!(entry.value(), Some(Value::String(_))) {
            let is_new = self.keys.insert((db, entry.name().to_vec()));
            if is_new {
                self.unencoded_bytes += entry.name().len() + entry.string().map_or(0, <[u8]>::len).min(SHORT_BYTES_MAX);
            }
            return;
        }
        let (place, earlier) = self.reserve_key_row(db, entry);
        let value = (change == KeyChange::Stored).then(|| self.encode_record(entry, earlier));
        self.key_rows.get_mut(place).expect("the row was reserved").1 = value;
    }

    /// Brings the rows of the keys with these hashes into the CPU caches. A lookup misses them three times, and here
    /// the misses of each loop overlap.
    pub(super) fn prefetch(&self, db: u8, hashes: &[u32]) {
        let mut places = [None; PREFETCH_KEYS];
        for (place, hash) in places.iter_mut().zip(hashes) {
            *place = self.places.get(&(hash ^ u32::from(db)));
        }
        let mut rows: [(&[u8], &[u8]); PREFETCH_KEYS] = Default::default();
        for (row, place) in rows.iter_mut().zip(places) {
            if let Some((key, value)) = place.and_then(|place| self.key_rows.get(*place as usize)) {
                *row = (key, value.as_deref().unwrap_or_default());
            }
        }
        let ends = |(key, value): (&[u8], &[u8])| key.first().unwrap_or(&0) ^ value.last().unwrap_or(&0);
        black_box(rows.into_iter().fold(0, |sum, row| sum ^ ends(row)));
    }

    /// Records that a key has got a new value, in addition to [`Self::key_changed`].
    #[inline]
    pub(super) fn value_stored(&mut self, db: u8, entry: &Entry) {
        if long_len(entry) > 0 {
            self.all_bytes_changed(db, entry);
        }
    }

    /// Call it before `bytes` are written into a string at `offset`, in addition to [`Self::key_changed`].
    pub(super) fn overwriting(&mut self, db: u8, entry: &mut Entry, offset: usize, bytes: &[u8]) {
        let string = entry.string().unwrap_or_default();
        self.unencoded_bytes += if is_long(offset + bytes.len()) { bytes.len() } else { 0 };
        if entry.is_split() {
            self.changed_bytes(db, entry).add_write(string, offset, bytes);
        } else if is_long(string.len()) {
            self.all_bytes_changed(db, entry);
            entry.split();
        } else if is_long(offset + bytes.len()) {
            self.all_bytes_changed(db, entry);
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
            let bytes = ROW_OVERHEAD + key.len() + row.value.as_ref().map_or(0, Vec::len);
            self.bytes += bytes;
            self.element_bytes += bytes;
            self.element_rows.push((key, row.value.map(Bytes::from)));
        } else if row.value.is_none() && id > self.taken_id {
            // Deletions of short-lived collections would pile up here, outside `maxmemory`.
            self.elements.remove(&(id, row.name));
        } else {
            self.elements.insert((id, row.name), row.value);
        }
    }

    pub(super) fn fill_changed(&mut self, db: u8, key: &[u8], grant: Option<FillGrant>) {
        self.side_row_changed([&[FILL, db], key].concat(), grant.map(FillGrant::encode));
    }

    pub(super) fn mark_changed(&mut self, db: u8, key: &[u8], mark: Option<Mark>) {
        self.side_row_changed([&[MARK, db], key].concat(), mark.as_ref().map(Mark::encode_to_vec));
    }

    pub(super) fn all_elements_added(&mut self, entry: &Entry) {
        let Some(collection) = entry.collection() else { return };
        collection.rows(&mut |row| self.element_changed(entry.id(), row));
    }

    /// Takes only the end of a long string, so that `APPEND` stays O(1).
    pub(super) fn chain(&mut self, bytes: &[u8]) {
        self.digest = Hasher(self.digest).long(bytes.split_at(bytes.len().saturating_sub(256)).1);
    }

    fn side_row_changed(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        self.chain(&row);
        self.chain(value.as_deref().unwrap_or_default());
        let bytes = ROW_OVERHEAD + row.len();
        let is_new = self.side_rows.insert(row, value).is_none();
        if is_new {
            self.bytes += bytes;
        }
    }

    fn changed_bytes(&mut self, db: u8, entry: &Entry) -> &mut ChangedBytes {
        self.strings.entry((db, entry.name().to_vec())).or_default()
    }

    fn all_bytes_changed(&mut self, db: u8, entry: &Entry) {
        self.unencoded_bytes += self.changed_bytes(db, entry).add_all(long_len(entry) as usize);
    }

    /// Finds or adds the row of the entry's key. Returns its place, and takes the value that it had.
    fn reserve_key_row(&mut self, db: u8, entry: &Entry) -> (usize, Option<BytesMut>) {
        let end = self.key_rows.len();
        let place = self.places.entry(entry.hash() ^ u32::from(db)).or_insert(end as u32);
        if let Some((key, value)) = self.key_rows.get_mut(*place as usize)
            && key.strip_prefix(&[KEY, db]) == Some(entry.name())
        {
            return (*place as usize, value.take());
        }
        // Another key may have had this hash. It gets a further row if it changes again.
        *place = end as u32;
        let key = self.row_key(&[KEY, db], entry.name());
        self.bytes += ROW_OVERHEAD + PLACE_OVERHEAD + key.len();
        self.key_rows.push((key, None));
        (end, None)
    }

    /// Encodes the entry's record, in the memory of the `earlier` one if it fits.
    fn encode_record(&mut self, entry: &Entry, earlier: Option<BytesMut>) -> BytesMut {
        self.record.set_to(entry);
        let len = self.record.encoded_len();
        let mut value = earlier.filter(|earlier| earlier.capacity() >= len).unwrap_or_else(|| {
            self.bytes += len;
            self.reserve(len);
            let rest = self.arena.split_off(len);
            mem::replace(&mut self.arena, rest)
        });
        value.clear();
        self.record.encode(&mut value).expect("the buffer has capacity");
        value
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

/// The maximum number of keys that are prefetched at a time.
pub(super) const PREFETCH_KEYS: usize = 16;
const BYTES_MAX: usize = 48 << 20;
/// As much as a flush that is not deferred has anyway.
const UNENCODED_BYTES_MAX: usize = 16 << 20;
const ARENA_BYTES_MAX: usize = 64 << 10;
/// About a millisecond of copying.
const WAITING_BYTES_MAX: usize = 4 << 20;
const ROW_OVERHEAD: usize = 2 * size_of::<Bytes>();
/// An entry of `places`, in a map that is half full.
const PLACE_OVERHEAD: usize = 16;

// The first byte of a row's key. `fragments.rs` has one more.
pub(super) const HEADER: u8 = 0;
pub(super) const TOMBSTONE: u8 = 1;
pub(super) const KEY: u8 = 2;
pub(super) const ELEMENT: u8 = 3;
pub(super) const FILL: u8 = 5;
pub(super) const MARK: u8 = 6;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::keyspace::entry::Key;

    #[test]
    fn keys_with_the_same_hash_keep_their_own_last_rows() {
        use KeyChange::{Removed, Stored};
        let mut journal = Journal::default();
        for (name, change) in [(b"a", Stored), (b"b", Stored), (b"a", Stored), (b"a", Removed), (b"b", Stored)] {
            journal.key_changed(0, &Entry::with_string(Key { name, hash: 7 }, b"value", None), change);
        }
        let last_rows: BTreeMap<_, _> = journal.key_rows.iter().map(|(key, row)| (key.last(), row.is_some())).collect();
        assert_eq!(last_rows, [(Some(&b'a'), false), (Some(&b'b'), true)].into());
    }
}
