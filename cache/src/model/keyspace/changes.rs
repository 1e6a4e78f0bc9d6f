//! The names of changed keys, for the other members and the tracking clients that have copies.
//!
//! The keyspace adds a name at each write, and its caller takes the list after a command or a log entry. The writer's
//! tracker is included for `NOLOOP`.

use bytes::Bytes;

use super::Notification;

/// The keys that have changed since the last report.
#[derive(Clone, Debug, Default)]
pub struct ChangedKeys {
    /// The names, each with whether a client wrote the key. Otherwise it has expired or was evicted.
    pub(crate) keys: Vec<(Bytes, bool)>,
    /// Whether any key may have changed, because a database was emptied or there are too many keys to list.
    pub(crate) all: bool,
    /// The tracker of the client that wrote the keys, if it has one.
    pub(crate) by: Option<u64>,
    /// The keyspace notifications, if the keys are in replicated databases.
    pub(crate) notifications: Vec<Notification>,
    /// The memory of `keys`.
    pub(super) bytes: usize,
}

impl ChangedKeys {
    pub(super) fn everything() -> Self {
        Self { all: true, ..Self::default() }
    }

    /// Lists a key as written by a client. If the list grows too large, it is replaced by "all keys have changed".
    pub(super) fn add(&mut self, key: &[u8]) {
        self.bytes += key.len() + size_of::<(Bytes, bool)>();
        if self.bytes > BYTES_MAX {
            *self = Self::everything();
        } else {
            self.keys.push((Bytes::copy_from_slice(key), true));
        }
    }

    /// Yields each key, or `None` for all keys, with the tracker of its writer.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = (Option<Bytes>, Option<u64>)> {
        let keys = self.keys.into_iter().map(move |(key, is_written)| (Some(key), self.by.filter(|_| is_written)));
        keys.chain(self.all.then_some((None, self.by)))
    }
}

const BYTES_MAX: usize = 1 << 20;
