//! The state of a plain store: a sorted map with a digest and an undo log.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::snapshot::ROW_BYTES_MAX;
use crate::random::mix;

/// The state of a [`PlainStore`](super::PlainStore): a map from bytes to bytes, sorted by key. The methods that end in
/// `_json` convert the values through serde.
#[derive(Debug, Default)]
pub struct Rows {
    map: BTreeMap<Bytes, Bytes>,
    /// The values that the running entry has replaced.
    undo: Changes,
    /// The XOR of the hashes of all rows.
    digest: u64,
}

/// Values by key. `None` is a missing row.
pub(super) type Changes = BTreeMap<Bytes, Option<Bytes>>;

/// Why a row cannot be read or written. Nothing has changed. Return it from your store with `?`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum RowError {
    /// No snapshot could carry the row to another member. Split it into several rows.
    #[error("a key or a value has more than {ROW_BYTES_MAX} bytes")]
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
        self.map.get(key.as_ref()).cloned()
    }

    /// Decodes the value of `key`.
    ///
    /// # Errors
    /// [`RowError::Decode`] if it is not a `T`.
    pub fn get_json<T: DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, RowError> {
        let key = key.as_ref();
        self.map.get(key).map(|value| decode(key, value)).transpose()
    }

    /// Sets the value of `key`, and returns the previous one.
    ///
    /// # Errors
    /// [`RowError::TooLarge`] if the key or the value has more than 65 MiB.
    pub fn insert(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Option<Bytes>, RowError> {
        let key = key.into();
        let value = value.into();
        if key.len() > ROW_BYTES_MAX || value.len() > ROW_BYTES_MAX {
            return Err(RowError::TooLarge);
        }
        Ok(self.set_with_undo(key, Some(value)))
    }

    /// Sets the value of `key` to the JSON of `value`.
    ///
    /// All members must store the same bytes. Maps are sorted for that. A `HashSet` is not, so use a `BTreeSet`.
    ///
    /// # Errors
    /// [`RowError::Encode`] if the value could not be read back, or [`RowError::TooLarge`].
    pub fn insert_json<T>(&mut self, key: impl AsRef<[u8]>, value: &T) -> Result<(), RowError>
    where
        T: Serialize + DeserializeOwned,
    {
        let key = key.as_ref();
        let json = encode(value).map_err(|error| RowError::Encode { key: key.to_vec(), reason: error.to_string() })?;
        // Both are copied to their exact size, because the row may stay in memory for long.
        self.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(&json))?;
        Ok(())
    }

    /// Removes `key`, and returns its value.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        let key = self.map.get_key_value(key.as_ref())?.0.clone();
        self.set_with_undo(key, None)
    }

    /// Lists the rows whose keys begin with `prefix`, in the order of their keys. An empty prefix lists all.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let from_prefix = self.map.range::<[u8], _>((Included(prefix.as_ref()), Unbounded));
        from_prefix.take_while(move |(key, _)| key.starts_with(prefix.as_ref()))
    }

    /// Like [`Self::scan`], and decodes each value.
    pub fn scan_json<T: DeserializeOwned>(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(&Bytes, T), RowError>> {
        self.scan(prefix).map(|(key, value)| decode(key, value).map(|value| (key, value)))
    }

    /// Lists the rows from the key `first` on, in the order of their keys.
    pub fn scan_from(&self, first: impl AsRef<[u8]>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.map.range::<[u8], _>((Included(first.as_ref()), Unbounded))
    }

    pub(super) const fn digest(&self) -> u64 {
        self.digest
    }

    /// Reverts what the public methods have changed since the last call, and returns those changes.
    pub(super) fn roll_back(&mut self) -> Changes {
        let mut changes = std::mem::take(&mut self.undo);
        for (key, value) in &mut changes {
            *value = self.set(key, value.take());
        }
        changes
    }

    /// Writes or removes a row permanently, and returns its previous value.
    pub(super) fn set(&mut self, key: &Bytes, value: Option<Bytes>) -> Option<Bytes> {
        self.digest ^= hash(key, value.as_deref());
        let previous = match value {
            Some(value) => self.map.insert(key.clone(), value),
            None => self.map.remove(key),
        };
        self.digest ^= hash(key, previous.as_deref());
        previous
    }

    fn set_with_undo(&mut self, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let previous = self.set(&key, value);
        self.undo.entry(key).or_insert_with(|| previous.clone());
        previous
    }
}

fn encode<T: Serialize + DeserializeOwned>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut tree = serde_json::to_value(value)?;
    tree.sort_all_objects();
    let json = serde_json::to_vec(&tree)?;
    serde_json::from_slice::<T>(&json)?;
    Ok(json)
}

fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, RowError> {
    serde_json::from_slice(value).map_err(|error| RowError::Decode { key: key.to_vec(), reason: error.to_string() })
}

fn hash(key: &[u8], value: Option<&[u8]>) -> u64 {
    let Some(value) = value else { return 0 };
    let key_hash = mix(u64::from(crc32c::crc32c(key)) + 1);
    mix(key_hash ^ u64::from(crc32c::crc32c(value)))
}
