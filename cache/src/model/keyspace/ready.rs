//! The keys at which a blocked command may continue.

use std::collections::BTreeSet;

use bytes::Bytes;

#[derive(Debug, Default)]
pub(super) struct ReadyKeys {
    keys: Vec<(u8, Bytes)>,
    /// The same keys, so that each is listed once.
    listed: BTreeSet<(u8, Bytes)>,
    /// Above [`BYTES_MAX`] the list is incomplete. One script can create and delete any number of keys.
    bytes: usize,
}

impl ReadyKeys {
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

    /// `None` if the list is incomplete.
    pub(super) fn into_keys(self) -> Option<Vec<(u8, Bytes)>> {
        (self.bytes <= BYTES_MAX).then_some(self.keys)
    }
}

const BYTES_MAX: usize = 1 << 20;
