//! The coordinator's rows: their keys, the changes that are not stored yet, their total size and their digest.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::wire::{DecodeError, Wire, to_stored};

/// Names a row within a group. Stored as the group id's length (16 bits), the id, a kind, and the fields.
#[derive(Clone, Copy, Debug)]
pub(super) enum Key<'a> {
    Header,
    Member(&'a str),
    Offset(&'a str, i32),
}

impl<'a> Key<'a> {
    fn encode(self, group_id: &str) -> Bytes {
        let rest: [&[u8]; 3] = match self {
            Self::Header => [b"h", b"", b""],
            Self::Member(id) => [b"m", id.as_bytes(), b""],
            Self::Offset(topic, partition) => [b"o", topic.as_bytes(), &partition.to_be_bytes()],
        };
        let [kind, name, number] = rest;
        [&(group_id.len() as u16).to_be_bytes(), group_id.as_bytes(), kind, name, number].concat().into()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Result<(&'a str, Self), DecodeError> {
        let parse = || {
            let (len, rest) = bytes.split_first_chunk()?;
            let (group_id, rest) = rest.split_at_checked(u16::from_be_bytes(*len).into())?;
            let key = match rest {
                b"h" => Self::Header,
                [b'm', id @ ..] => Self::Member(str::from_utf8(id).ok()?),
                [b'o', rest @ ..] => {
                    let (topic, partition) = rest.split_last_chunk()?;
                    Self::Offset(str::from_utf8(topic).ok()?, i32::from_be_bytes(*partition))
                }
                _ => return None,
            };
            Some((str::from_utf8(group_id).ok()?, key))
        };
        parse().ok_or(DecodeError::Malformed("not the key of a group's row"))
    }
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Rows {
    /// What each row adds to `digest` and `bytes`.
    shares: BTreeMap<Bytes, (u64, usize)>,
    pub(super) changed: BTreeMap<Bytes, Option<Bytes>>,
    pub(super) digest: u64,
    pub(super) bytes: usize,
}

impl Rows {
    pub(super) fn put(&mut self, group_id: &str, key: Key<'_>, value: &impl Wire) {
        let (key, value) = (key.encode(group_id), to_stored(value));
        self.count(key.clone(), &value);
        self.changed.insert(key, Some(value));
    }

    pub(super) fn delete(&mut self, group_id: &str, key: Key<'_>) {
        let key = key.encode(group_id);
        if let Some(share) = self.shares.remove(&key) {
            self.subtract(share);
            self.changed.insert(key, None);
        }
    }

    /// Includes a row in the digest and the size, in place of its previous value.
    pub(super) fn count(&mut self, key: Bytes, value: &[u8]) {
        let hash = crc32c::crc32c_append(crc32c::crc32c(&key), value).into();
        let bytes = key.len() + value.len() + ROW_OVERHEAD_BYTES;
        self.digest = self.digest.wrapping_add(hash);
        self.bytes += bytes;
        if let Some(previous) = self.shares.insert(key, (hash, bytes)) {
            self.subtract(previous);
        }
    }

    /// Whether requests that add data must be refused. One request may overshoot the limit.
    pub(super) const fn are_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    fn subtract(&mut self, (hash, bytes): (u64, usize)) {
        self.digest = self.digest.wrapping_sub(hash);
        self.bytes -= bytes;
    }
}

/// For all groups together. Replicas must agree on it, so it is not a setting.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// An estimate of the map entries that hold a row in memory.
const ROW_OVERHEAD_BYTES: usize = 256;
