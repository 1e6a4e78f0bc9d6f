//! The keys at which a blocked command may continue.

use std::collections::BTreeSet;
use std::mem;

use bytes::Bytes;

use super::Keyspace;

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
}

impl Keyspace {
    /// Starts or stops collecting keys for [`Self::take_ready`].
    pub fn track_ready(&mut self, on: bool) {
        self.ledger.ready = on.then(|| self.ledger.ready.take().unwrap_or_default());
    }

    /// Returns the keys at which a blocked command may continue: new lists and sorted sets, and changed streams.
    /// `None` means that there are too many to list, so any key may be ready.
    pub fn take_ready(&mut self) -> Option<Vec<(u8, Bytes)>> {
        let ReadyKeys { keys, bytes, .. } = self.ledger.ready.as_mut().map(mem::take).unwrap_or_default();
        (bytes <= BYTES_MAX).then_some(keys)
    }
}

const BYTES_MAX: usize = 1 << 20;
