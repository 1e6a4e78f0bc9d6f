//! The rows of the history, in memory and on disk.
//!
//! A put is one row, with etcd's bytes. Consecutive deletions share a row, so that deleting a million keys creates a
//! few thousand rows. Its value is etcd's rows of these deletions back to back, and its key is that of the last one.
//!
//! Garbage collection finds compacted versions in key order, and removes the oldest that it has found first. The keys
//! of a row ascend, so a shared row is removed only after all the versions that it supersedes. A crash during garbage
//! collection therefore resurrects no key.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::op::KeyValue;
use super::outcome::{Event, EventKind};
use super::revision::Rev;

/// One change of one key.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) rev: Rev,
    pub(crate) kind: EventKind,
    /// In a deletion: the key and the revision alone.
    pub(crate) kv: KeyValue,
}

/// One row of the history.
#[derive(Clone, Debug)]
pub(crate) enum Row {
    Put(Change),
    Deletions(Deletions),
}

/// Consecutive deletions of one revision, in ascending order of their keys. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct Deletions {
    first: Rev,
    last: Rev,
    encoded: Bytes,
}

/// A row of deletions that is being filled.
#[derive(Debug, Default)]
pub(super) struct OpenDeletions {
    encoded: Vec<u8>,
    count: u32,
}

impl Change {
    pub(crate) fn event(&self) -> Event {
        Event { kind: self.kind, kv: self.kv.clone(), prev_kv: None }
    }

    /// The size of the key and the value.
    pub(crate) fn bytes(&self) -> usize {
        self.kv.key.len() + self.kv.value.len()
    }

    /// The key and the value of the row that etcd has for this change.
    pub(crate) fn etcd_row(&self) -> (Bytes, Bytes) {
        let value = match self.kind {
            EventKind::Put => self.kv.encode_to_vec(),
            EventKind::Delete => KeyValue { key: self.kv.key.clone(), ..KeyValue::default() }.encode_to_vec(),
        };
        let key = if self.kind == EventKind::Delete { self.rev.tombstone_row_key() } else { self.rev.row_key() };
        (key.into(), value.into())
    }
}

impl Row {
    /// Decodes a row, or returns `None` if it is invalid. Its keys and its value share the buffer of `row`.
    pub(super) fn decode(key: &[u8], row: Bytes) -> Option<Self> {
        let (rev, tombstone) = Rev::parse(key)?;
        if tombstone {
            return Deletions::decode(rev, row).map(Self::Deletions);
        }
        let kv = KeyValue { mod_revision: rev.main, ..KeyValue::decode(row).ok()? };
        (kv.version > 0 && !kv.key.is_empty()).then_some(Self::Put(Change { rev, kind: EventKind::Put, kv }))
    }

    /// Returns the row's key and value on disk. They take [`Self::buffer_bytes`] of `buffer`, which must be empty.
    pub(super) fn encode(&self, buffer: &mut BytesMut) -> (Bytes, Bytes) {
        self.last().put_row_key(self.is_deletion(), buffer);
        let key = buffer.split().freeze();
        match self {
            Self::Put(change) => {
                change.kv.encode_raw(buffer);
                (key, buffer.split().freeze())
            }
            Self::Deletions(deletions) => (key, deletions.encoded.clone()),
        }
    }

    /// The capacity that [`Self::encode`] needs.
    pub(super) fn buffer_bytes(&self) -> usize {
        let value_bytes = match self {
            Self::Put(change) => change.kv.encoded_len(),
            Self::Deletions(_) => 0,
        };
        Rev::row_key_len(self.is_deletion()) + value_bytes
    }

    const fn is_deletion(&self) -> bool {
        matches!(self, Self::Deletions(_))
    }

    /// The position of the first change.
    pub(super) const fn first(&self) -> Rev {
        match self {
            Self::Put(change) => change.rev,
            Self::Deletions(deletions) => deletions.first,
        }
    }

    /// The position of the last change.
    pub(super) const fn last(&self) -> Rev {
        match self {
            Self::Put(change) => change.rev,
            Self::Deletions(deletions) => deletions.last,
        }
    }

    /// The size of the keys and the value.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Put(change) => change.bytes(),
            Self::Deletions(deletions) => deletions.encoded.len(),
        }
    }

    /// The lowest and the highest key.
    pub(super) fn key_bounds(&self) -> (&[u8], &[u8]) {
        match self {
            Self::Put(change) => (&change.kv.key, &change.kv.key),
            Self::Deletions(deletions) => {
                let mut keys = deletions.keys();
                let lowest = keys.next().expect("a row has a deletion");
                (lowest, keys.last().unwrap_or(lowest))
            }
        }
    }

    /// Visits the changes at or after `start`, until `visit` returns false. Returns false in that case.
    pub(super) fn visit(&self, start: Rev, visit: &mut dyn FnMut(&Change) -> bool) -> bool {
        match self {
            Self::Put(change) => change.rev < start || visit(change),
            Self::Deletions(Deletions { first, last, encoded }) => {
                let revs = (first.sub..=last.sub).map(|sub| Rev::new(first.main, sub));
                revs.zip(keys_of(encoded)).filter(|(rev, _)| *rev >= start).all(|(rev, key)| {
                    let kv = KeyValue { key: encoded.slice_ref(key), mod_revision: rev.main, ..KeyValue::default() };
                    visit(&Change { rev, kind: EventKind::Delete, kv })
                })
            }
        }
    }
}

impl Deletions {
    /// The keys with their lengths, as they are on disk.
    pub(super) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        keys_of(&self.encoded)
    }

    fn decode(last: Rev, encoded: Bytes) -> Option<Self> {
        let mut rest = &*encoded;
        take_key(&mut rest)?;
        let mut first = last;
        while !rest.is_empty() {
            take_key(&mut rest)?;
            first.sub = first.sub.checked_sub(1)?;
        }
        Some(Self { first, last, encoded })
    }
}

impl OpenDeletions {
    pub(super) fn push(&mut self, key: &[u8]) {
        self.encoded.push(KEY_TAG);
        encode_varint(key.len() as u64, &mut self.encoded);
        self.encoded.extend_from_slice(key);
        self.count += 1;
    }

    pub(super) const fn is_full(&self) -> bool {
        self.encoded.len() >= DELETIONS_BYTES
    }

    /// Takes the deletions so far, if there are any. `next` is the position after the last one.
    pub(super) fn close(&mut self, next: Rev) -> Option<Row> {
        let count = std::mem::take(&mut self.count);
        if count == 0 {
            return None;
        }
        let first = Rev::new(next.main, next.sub - count);
        let last = Rev::new(next.main, next.sub - 1);
        let encoded = Bytes::copy_from_slice(&self.encoded);
        self.encoded.clear();
        Some(Row::Deletions(Deletions { first, last, encoded }))
    }
}

/// Converts a row of [`Tables::revisions`](super::Tables::revisions) to the rows of etcd's bucket `key`, which has one for
/// each deleted key. Returns `None` if the row is invalid.
#[must_use]
pub fn etcd_rows(key: &[u8], row: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
    let mut rows = Vec::new();
    Row::decode(key, Bytes::copy_from_slice(row))?.visit(Rev::default(), &mut |change| {
        rows.push(change.etcd_row());
        true
    });
    Some(rows)
}

/// The bytes that a deleted key takes in its row.
pub(super) fn deleted_key_bytes(key: &[u8]) -> usize {
    1 + encoded_len_varint(key.len() as u64) + key.len()
}

fn keys_of(mut encoded: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || take_key(&mut encoded))
}

fn take_key<'a>(encoded: &mut &'a [u8]) -> Option<&'a [u8]> {
    *encoded = encoded.strip_prefix(&[KEY_TAG])?;
    let len = usize::try_from(decode_varint(encoded).ok()?).ok()?;
    encoded.split_off(..len).filter(|key| !key.is_empty())
}

/// The protobuf tag of [`KeyValue::key`].
const KEY_TAG: u8 = 0x0a;
/// A row of deletions ends with the key that reaches this size, so that it usually fits into a disk page.
const DELETIONS_BYTES: usize = 3 << 10;
