//! A map from cache keys to small values with a deadline: fill tokens, and the marks of invalidated keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// Values by key and by deadline. Expired ones stay until the caller removes them. Times are milliseconds on any clock.
#[derive(Debug)]
pub(crate) struct TimedMap<T> {
    by_key: BTreeMap<Bytes, T>,
    by_deadline: BTreeSet<(u64, Bytes)>,
    bytes: usize,
}

pub(crate) trait Timed: Copy {
    /// The time from which the value has expired.
    fn until_ms(self) -> u64;
}

impl<T: Timed> TimedMap<T> {
    /// Estimates the memory that the map takes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<T> {
        self.by_key.get(key).copied()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.by_key.keys()
    }

    /// The deadline and the key of the value that expires first.
    pub(crate) fn earliest(&self) -> Option<&(u64, Bytes)> {
        self.by_deadline.first()
    }

    /// Sets or removes the key's value, and returns the one that it had.
    pub(crate) fn replace(&mut self, key: &[u8], value: Option<T>) -> Option<T> {
        let old = self.remove(key);
        if let Some(value) = value {
            let key = Bytes::copy_from_slice(key);
            self.bytes += key.len() + ENTRY_BYTES;
            self.by_deadline.insert((value.until_ms(), key.clone()));
            self.by_key.insert(key, value);
        }
        old
    }

    fn remove(&mut self, key: &[u8]) -> Option<T> {
        let (key, value) = self.by_key.remove_entry(key)?;
        self.bytes -= key.len() + ENTRY_BYTES;
        self.by_deadline.remove(&(value.until_ms(), key));
        Some(value)
    }
}

impl<T> Default for TimedMap<T> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), by_deadline: BTreeSet::new(), bytes: 0 }
    }
}

/// The memory of a value in both trees, without its key. It decides when a replica's table is full, so it is part of
/// the log format.
pub(crate) const ENTRY_BYTES: usize = 160;
