//! The coordinator's rows: their keys, the changes that are not stored yet, their total size and their digest.
//! Share groups keep rows of the same form in a table of their own.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::wire::{DecodeError, Wire, to_stored};

/// Names a row within a group. Stored as the group id's length (16 bits), the id, a kind, and the fields.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Key<'a> {
    Header,
    Member(&'a str),
    Topics,
    Delay,
    /// Only of a share group.
    Settings,
    Consumer(&'a str),
    Offset(&'a str, i32),
    Pending(&'a str, i32),
}

impl<'a> Key<'a> {
    fn encode(self, group_id: &str) -> Bytes {
        let rest: [&[u8]; 3] = match self {
            Self::Header => [b"h", b"", b""],
            Self::Member(id) => [b"m", id.as_bytes(), b""],
            Self::Delay => [b"d", b"", b""],
            Self::Settings => [b"s", b"", b""],
            Self::Topics => [b"t", b"", b""],
            Self::Consumer(id) => [b"c", id.as_bytes(), b""],
            Self::Offset(topic, partition) => [b"o", topic.as_bytes(), &partition.to_be_bytes()],
            Self::Pending(topic, partition) => [b"p", topic.as_bytes(), &partition.to_be_bytes()],
        };
        let [kind, name, number] = rest;
        [&(group_id.len() as u16).to_be_bytes(), group_id.as_bytes(), kind, name, number].concat().into()
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Result<(&'a str, Self), DecodeError> {
        let parse = || {
            let (len, rest) = bytes.split_first_chunk()?;
            let (group_id, rest) = rest.split_at_checked(u16::from_be_bytes(*len).into())?;
            let key = match rest {
                b"h" => Self::Header,
                b"t" => Self::Topics,
                b"d" => Self::Delay,
                b"s" => Self::Settings,
                [b'c', id @ ..] => Self::Consumer(str::from_utf8(id).ok()?),
                [b'm', id @ ..] => Self::Member(str::from_utf8(id).ok()?),
                [kind @ (b'o' | b'p'), rest @ ..] => {
                    let (topic, partition) = rest.split_last_chunk()?;
                    let key = if *kind == b'o' { Self::Offset } else { Self::Pending };
                    key(str::from_utf8(topic).ok()?, i32::from_be_bytes(*partition))
                }
                _ => return None,
            };
            Some((str::from_utf8(group_id).ok()?, key))
        };
        parse().ok_or(DecodeError::Malformed("not the key of a group's row"))
    }
}

/// Rows count against one of two limits, so that stored offsets cannot keep consumers from joining.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Budget {
    /// Includes the groups' headers.
    Members,
    Offsets,
}

impl Budget {
    /// For all groups together. Replicas must agree on it, so it is not a setting.
    pub(super) const fn bytes_max(self) -> usize {
        match self {
            Self::Members => 256 << 20,
            Self::Offsets => 128 << 20,
        }
    }
}

/// Bytes in each budget.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Usage {
    pub(super) members: usize,
    pub(super) offsets: usize,
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Rows {
    /// What each row adds to `digest` and `total`.
    shares: BTreeMap<Bytes, (u64, usize)>,
    pub(crate) changed: BTreeMap<Bytes, Option<Bytes>>,
    pub(crate) digest: u64,
    pub(super) total: Usage,
    by_group: BTreeMap<String, Usage>,
}

impl Rows {
    pub(crate) fn put(&mut self, group_id: &str, key: Key<'_>, value: &impl Wire) {
        self.put_reserving(group_id, key, value, 0);
    }

    /// The row counts as at least `bytes_min`, so that it can grow to that size when the budget is used up.
    pub(crate) fn put_reserving(&mut self, group_id: &str, key: Key<'_>, value: &impl Wire, bytes_min: usize) {
        let value = to_stored(value);
        let key = self.count_as(group_id, key, &value, value.len().max(bytes_min));
        self.changed.insert(key, Some(value));
    }

    pub(crate) fn delete(&mut self, group_id: &str, key: Key<'_>) {
        let encoded = key.encode(group_id);
        if let Some(share) = self.shares.remove(&encoded) {
            self.replace(group_id, key, share, (0, 0));
            self.changed.insert(encoded, None);
        }
    }

    /// Includes a row in the digest and the sizes, in place of its previous value. Returns the encoded key.
    pub(crate) fn count(&mut self, group_id: &str, key: Key<'_>, value: &[u8]) -> Bytes {
        self.count_as(group_id, key, value, value.len())
    }

    fn count_as(&mut self, group_id: &str, key: Key<'_>, value: &[u8], bytes: usize) -> Bytes {
        let encoded = key.encode(group_id);
        let hash = crc32c::crc32c_append(crc32c::crc32c(&encoded), value).into();
        let share = (hash, encoded.len() + bytes + ROW_OVERHEAD_BYTES);
        let previous = self.shares.insert(encoded.clone(), share).unwrap_or_default();
        self.replace(group_id, key, previous, share);
        encoded
    }

    /// Whether the group's requests that add data must be refused. One request may overshoot the limit.
    ///
    /// A group gets at most a quarter of a budget, and the last quarter is reserved for small groups.
    pub(crate) fn are_full(&self, group_id: &str, budget: Budget) -> bool {
        let usage = self.by_group.get(group_id).copied().unwrap_or_default();
        let (own, total) = match budget {
            Budget::Members => (usage.members, self.total.members),
            // A new group also needs a header.
            Budget::Offsets if usage.members == 0 && self.are_full(group_id, Budget::Members) => return true,
            Budget::Offsets => (usage.offsets, self.total.offsets),
        };
        let quarter = budget.bytes_max() / 4;
        own >= quarter || total >= quarter * if own < SMALL_GROUP_BYTES { 4 } else { 3 }
    }

    fn replace(&mut self, group_id: &str, key: Key<'_>, old: (u64, usize), new: (u64, usize)) {
        self.digest = self.digest.wrapping_sub(old.0).wrapping_add(new.0);
        if old.1 == new.1 {
            return;
        }
        let group = self.by_group.entry(group_id.to_owned()).or_default();
        for usage in [&mut *group, &mut self.total] {
            let bytes = match key {
                Key::Offset(..) | Key::Pending(..) => &mut usage.offsets,
                _ => &mut usage.members,
            };
            *bytes = *bytes + new.1 - old.1;
        }
        if *group == Usage::default() {
            self.by_group.remove(group_id);
        }
    }
}

/// About 200 offsets or 100 members.
const SMALL_GROUP_BYTES: usize = 64 << 10;
/// An estimate of the map entries that hold a row in memory.
const ROW_OVERHEAD_BYTES: usize = 256;
