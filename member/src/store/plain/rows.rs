//! The state of the plain stores: a sorted map that records what their code reads, and can undo what it writes.
//!
//! All stores share the map. Outside the public methods, a key begins with [`ROW`] and the ID of its store.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::op::{Guard, ROW, Write};
use crate::format::snapshot::ROW_BYTES_MAX;

/// The state of a [`PlainStore`](super::PlainStore): a map from bytes to bytes, sorted by key. The methods that end in
/// `_json` convert the values through serde.
///
/// A write depends on each key that it reads, even if that is missing, and on the part of a scan that it consumes. It runs
/// again if another write changes one of those first.
#[derive(Debug, Default)]
pub struct Rows {
    pub(super) map: BTreeMap<Bytes, Row>,
    /// The store whose code runs.
    pub(super) store: u8,
    /// The rows that this code has replaced. `None` was a missing row.
    undo: BTreeMap<Bytes, Option<Row>>,
    reads: RefCell<Vec<Read>>,
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) value: Bytes,
    /// The revision of the entry that has written it.
    pub(super) revision: u64,
}

/// A range of keys that was read.
#[derive(Debug)]
struct Read {
    start: Bytes,
    end: Bytes,
    includes_end: bool,
}

/// Why a row cannot be read or written. Nothing has changed. Return it from your store with `?`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum RowError {
    /// No snapshot could carry the row to another member. Split it into several rows.
    #[error("a key or a value has more than {BYTES_MAX} bytes")]
    TooLarge,
    /// JSON cannot represent the value, for example because it contains NaN.
    #[error("cannot encode the row \"{}\": {reason}", key.escape_ascii())]
    Encode { key: Vec<u8>, reason: String },
    /// The row was written with another type.
    #[error("cannot decode the row \"{}\": {reason}", key.escape_ascii())]
    Decode { key: Vec<u8>, reason: String },
}

impl Rows {
    /// Returns the value of `key`. The copy is cheap.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        let key = self.full_key(key.as_ref());
        let value = self.map.get(&key).map(|row| row.value.clone());
        self.reads.borrow_mut().push(Read { start: key.clone(), end: key, includes_end: true });
        value
    }

    /// Decodes the value of `key`.
    ///
    /// # Errors
    /// [`RowError::Decode`] if it is not a `T`.
    pub fn get_json<T: DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, RowError> {
        let key = key.as_ref();
        self.get(key).map(|value| decode(key, &value)).transpose()
    }

    /// Sets the value of `key`.
    ///
    /// # Errors
    /// [`RowError::TooLarge`] if the key or the value has about 65 MiB or more.
    pub fn insert(&mut self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<(), RowError> {
        let key = key.as_ref();
        let value = value.into();
        if key.len() > BYTES_MAX || value.len() > BYTES_MAX {
            return Err(RowError::TooLarge);
        }
        self.stage(key, Some(value));
        Ok(())
    }

    /// Sets the value of `key` to the JSON of `value`.
    ///
    /// # Errors
    /// [`RowError::Encode`] if the value could not be read back, or [`RowError::TooLarge`].
    pub fn insert_json<T>(&mut self, key: impl AsRef<[u8]>, value: &T) -> Result<(), RowError>
    where
        T: Serialize + DeserializeOwned,
    {
        let key = key.as_ref();
        let json = encode(value).map_err(|error| RowError::Encode { key: key.to_vec(), reason: error.to_string() })?;
        self.insert(key, json)
    }

    /// Removes `key`, and returns its value.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        let value = self.get(&key)?;
        self.stage(key.as_ref(), None);
        Some(value)
    }

    /// Lists the keys that begin with `prefix` and their values, in the order of the keys. An empty prefix lists all.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> impl Iterator<Item = (Bytes, Bytes)> {
        let start = self.full_key(prefix.as_ref());
        let end = prefix_end(&start);
        self.scan_range(start, end)
    }

    /// Like [`Self::scan`], and decodes each value.
    pub fn scan_json<T: DeserializeOwned>(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, T), RowError>> {
        self.scan(prefix).map(|(key, value)| decode(&key, &value).map(|value| (key, value)))
    }

    /// Lists the rows from the key `first` on, in the order of their keys.
    pub fn scan_from(&self, first: impl AsRef<[u8]>) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.scan_range(self.full_key(first.as_ref()), prefix_end(&self.full_key(b"")))
    }

    /// Reverts what the public methods have changed since the last call, and returns those changes.
    pub(super) fn roll_back(&mut self) -> Vec<Write> {
        let mut writes = Vec::with_capacity(self.undo.len());
        for (key, row) in std::mem::take(&mut self.undo) {
            let value = self.set(key.clone(), row).map(|staged| staged.value);
            writes.push(Write { key, value });
        }
        writes
    }

    /// Returns the guards of what was read since the last call. Roll back first, because this counts the rows.
    pub(super) fn take_guards(&mut self) -> Vec<Guard> {
        let mut reads = self.reads.take();
        reads.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut guards = Vec::<Guard>::new();
        for Read { start, end, includes_end } in reads {
            let end = if includes_end { Bytes::from([&end[..], &[0]].concat()) } else { end };
            match guards.last_mut() {
                Some(last) if start <= last.end => last.end = end.max(last.end.clone()),
                _ if start < end => guards.push(Guard { start, end, row_count: 0 }),
                // A scan that was never advanced.
                _ => {}
            }
        }
        for guard in &mut guards {
            guard.row_count = self.guarded(guard).count() as u64;
        }
        guards
    }

    pub(super) fn forget_reads(&mut self) {
        self.reads.take();
    }

    /// Whether the rows of `guard` are what they were at `revision`.
    pub(super) fn holds(&self, guard: &Guard, revision: u64) -> bool {
        let mut count = 0;
        for row in self.guarded(guard) {
            if row.revision > revision {
                return false;
            }
            count += 1;
        }
        count == guard.row_count
    }

    /// Writes or removes a row without an undo, and returns the previous one.
    pub(super) fn set(&mut self, key: Bytes, row: Option<Row>) -> Option<Row> {
        match row {
            Some(row) => self.map.insert(key, row),
            None => self.map.remove(&key),
        }
    }

    fn stage(&mut self, key: &[u8], value: Option<Bytes>) {
        let key = self.full_key(key);
        let previous = self.set(key.clone(), value.map(|value| Row { value, revision: 0 }));
        self.undo.entry(key).or_insert(previous);
    }

    /// The recorded range grows with each step. So code that takes only the first row of a queue does not conflict with
    /// code that appends to it.
    fn scan_range(&self, start: Bytes, end: Bytes) -> impl Iterator<Item = (Bytes, Bytes)> {
        let mut rows = self.map.range(start.clone()..end.clone());
        let slot = self.reads.borrow().len();
        self.reads.borrow_mut().push(Read { start: start.clone(), end: start, includes_end: false });
        std::iter::from_fn(move || {
            let next = rows.next();
            let mut reads = self.reads.borrow_mut();
            let read = reads.get_mut(slot).expect("the reads are kept while a scan borrows the rows");
            read.end = next.map_or(&end, |(key, _)| key).clone();
            read.includes_end = next.is_some();
            next.map(|(key, row)| (key.slice(PREFIX_BYTES..), row.value.clone()))
        })
    }

    fn guarded(&self, guard: &Guard) -> impl Iterator<Item = &Row> {
        self.map.range::<Bytes, _>(&guard.start..&guard.end).map(|(_, row)| row)
    }

    fn full_key(&self, key: &[u8]) -> Bytes {
        [&[ROW, self.store][..], key].concat().into()
    }
}

/// Returns the first key after all that begin with `prefix`.
fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while end.last() == Some(&u8::MAX) {
        end.pop();
    }
    *end.last_mut().expect("a full key begins with `ROW`") += 1;
    end.into()
}

fn encode<T: Serialize + DeserializeOwned>(value: &T) -> serde_json::Result<Vec<u8>> {
    let json = serde_json::to_vec(value)?;
    serde_json::from_slice::<T>(&json)?;
    Ok(json)
}

fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, RowError> {
    serde_json::from_slice(value).map_err(|error| RowError::Decode { key: key.to_vec(), reason: error.to_string() })
}

const PREFIX_BYTES: usize = 2;
/// On disk, a key also has its prefix, and a value its revision.
const BYTES_MAX: usize = ROW_BYTES_MAX - size_of::<u64>();
