//! The keys at which a blocked command may continue.
//!
//! The keyspace adds a key when it gets a list, a sorted set or new stream entries, or loses its fill token. Its caller
//! takes the list after each command or log entry, and wakes the clients that wait for those keys.

use std::collections::BTreeSet;

use bytes::Bytes;

#[derive(Debug, Default)]
pub(super) struct ReadyKeys {
    /// Databases and keys, in the order in which they became ready.
    keys: Vec<(u8, Bytes)>,
    /// The contents of `keys` as a set, so that each key is listed once.
    listed: BTreeSet<(u8, Bytes)>,
    /// The memory of both lists. Above [`BYTES_MAX`] they are incomplete: one script can create and delete any number
    /// of keys.
    bytes: usize,
}

impl ReadyKeys {
    /// Declares every key ready, by marking the list as incomplete. It serves a flush of a database that drops the
    /// whole table without visiting its keys.
    pub(super) fn add_all(&mut self) {
        self.bytes = BYTES_MAX + 1;
    }

    pub(super) fn add(&mut self, db: u8, name: &[u8]) {
        if self.bytes <= BYTES_MAX {
            let key = (db, Bytes::copy_from_slice(name));
            if self.listed.insert(key.clone()) {
                self.bytes += name.len() + 2 * size_of_val(&key);
                self.keys.push(key);
            }
        }
    }

    /// Returns the keys, or `None` if the list is incomplete.
    pub(super) fn into_keys(self) -> Option<Vec<(u8, Bytes)>> {
        (self.bytes <= BYTES_MAX).then_some(self.keys)
    }
}

const BYTES_MAX: usize = 1 << 20;
