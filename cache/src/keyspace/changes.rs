//! The names of changed keys, for everybody who holds a copy: other members and tracking clients.

use bytes::Bytes;

use super::ledger::Ledger;
use super::{DATABASES, Keyspace, Notice};

/// The keys that have changed since the last report.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    /// Each with whether a client wrote it. Otherwise it has expired or was evicted.
    pub(crate) keys: Vec<(Bytes, bool)>,
    /// A database was emptied, or there are too many keys to list.
    pub(crate) all: bool,
    /// The writer's [`Batch::tracker`](crate::Batch::tracker).
    pub(crate) by: Option<u64>,
    /// The keyspace notifications of the durable class.
    pub(crate) notices: Vec<Notice>,
    bytes: usize,
}

impl ChangedKeys {
    fn everything() -> Self {
        Self { all: true, ..Self::default() }
    }

    /// Yields each key, or `None` for all keys, with the tracker of its writer.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = (Option<Bytes>, Option<u64>)> {
        let keys = self.keys.into_iter().map(move |(key, is_written)| (Some(key), self.by.filter(|_| is_written)));
        keys.chain(self.all.then_some((None, self.by)))
    }
}

impl Ledger {
    #[inline]
    pub(super) fn note_change(&mut self, db: u8, key: &[u8]) {
        self.written(db, key);
        if let Some(changes @ ChangedKeys { all: false, .. }) = &mut self.changes
            && db < DATABASES
        {
            changes.bytes += key.len() + size_of::<(Bytes, bool)>();
            if changes.bytes > BYTES_MAX {
                *changes = ChangedKeys::everything();
            } else {
                changes.keys.push((Bytes::copy_from_slice(key), true));
            }
        }
    }

    /// The last change was an expiry or an eviction, so even a client with `NOLOOP` must hear of it.
    pub(super) fn note_no_writer(&mut self) {
        if let Some((_, is_written)) = self.changes.as_mut().and_then(|changes| changes.keys.last_mut()) {
            *is_written = false;
        }
    }
}

impl Keyspace {
    /// Starts or stops collecting keys for [`Self::take_changes`].
    pub(crate) fn report_changes(&mut self, on: bool) {
        self.ledger.changes = on.then(|| self.ledger.changes.take().unwrap_or_default());
    }

    #[inline]
    pub(crate) fn take_changes(&mut self, by: Option<u64>) -> Option<ChangedKeys> {
        let changes = self.ledger.changes.as_mut().filter(|changes| changes.all || !changes.keys.is_empty())?;
        Some(ChangedKeys { by, ..std::mem::take(changes) })
    }

    /// Reports that any key may have changed, and ends all fill tokens.
    pub(crate) fn invalidate_all(&mut self) {
        self.ledger.changes.iter_mut().for_each(|changes| *changes = ChangedKeys::everything());
        self.expire_fills(u64::MAX);
    }
}

const BYTES_MAX: usize = 1 << 20;
