//! The coordinator's rows: their keys, the changes that are not stored yet, their total size and their digest. The
//! coordinator calls `put` or `delete` for each change, and `check_capacity` before it lets a group grow.
//!
//! Share groups keep rows of the same form in a table of their own.
//!
//! The memory limits are shared fairly by name [`family`], so one application cannot exhaust them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::commits::CommitIndex;
use crate::wire::{DecodeError, ErrorCode, Wire, to_stored};
use crate::{SharedLimits, UsageByFamily, family};

/// Names a row within a group. Stored as the group id's length (16 bits), the id, a kind, and the fields.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Key<'a> {
    /// The group itself: its generation or epoch, and its phase.
    Header,
    /// A member of a classic consumer group or of a share group, by its id.
    Member(&'a str),
    /// The subscribed topics of a group that uses KIP-848.
    Topics,
    /// How long the first rebalance waits for more members.
    Delay,
    /// What the group was reading at the last rewind.
    Interruption,
    /// The settings, which only a share group has.
    Settings,
    /// A member under KIP-848, by its id.
    Consumer(&'a str),
    /// The committed offset in a topic and partition. For a share group, its progress there.
    Offset(&'a str, i32),
    /// The offsets that open transactions have sent for a topic and partition.
    Pending(&'a str, i32),
    /// The deletion of an offset, by its position among the commits. It outlives the group.
    Tombstone(i64),
}

impl<'a> Key<'a> {
    fn encode(self, group_id: &str) -> Bytes {
        let rest: [&[u8]; 3] = match self {
            Self::Header => [b"h", b"", b""],
            Self::Member(id) => [b"m", id.as_bytes(), b""],
            Self::Delay => [b"d", b"", b""],
            Self::Interruption => [b"i", b"", b""],
            Self::Settings => [b"s", b"", b""],
            Self::Topics => [b"t", b"", b""],
            Self::Consumer(id) => [b"c", id.as_bytes(), b""],
            Self::Offset(topic, partition) => [b"o", topic.as_bytes(), &partition.to_be_bytes()],
            Self::Pending(topic, partition) => [b"p", topic.as_bytes(), &partition.to_be_bytes()],
            Self::Tombstone(position) => [b"x", b"", &position.to_be_bytes()],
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
                b"i" => Self::Interruption,
                b"s" => Self::Settings,
                [b'c', id @ ..] => Self::Consumer(str::from_utf8(id).ok()?),
                [b'x', position @ ..] => Self::Tombstone(i64::from_be_bytes(position.try_into().ok()?)),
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
    /// The rows of members, including the groups' headers.
    Members,
    Offsets,
}

/// Bytes in each budget.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Usage {
    members: usize,
    offsets: usize,
}

/// What one row adds to the digest and to its budget.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Footprint {
    hash: u64,
    bytes: usize,
}

/// The accounting for all rows. The values themselves are kept only until they are stored.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Rows {
    footprints: BTreeMap<Bytes, Footprint>,
    /// The rows that the next flush writes, or deletes for `None`.
    pub(crate) changed: BTreeMap<Bytes, Option<Bytes>>,
    /// The rows that the next flush deletes before it writes `changed`. A list is much cheaper to fill than that map.
    pub(super) deleted: Vec<Bytes>,
    pub(crate) digest: u64,
    pub(crate) limits: SharedLimits,
    /// The bytes in each budget, by the family of the group's id.
    pub(crate) members: UsageByFamily,
    pub(crate) offsets: UsageByFamily,
    by_group: BTreeMap<String, Usage>,
    /// The rows of committed offsets and of tombstones, in the order in which they were written.
    pub(super) commits: CommitIndex,
}

impl Rows {
    pub(crate) fn put(&mut self, group_id: &str, key: Key<'_>, value: &impl Wire) {
        self.put_reserving(group_id, key, value, 0);
    }

    /// Writes a row that counts as at least `bytes_min`, so that it can grow to that size when the budget is used up.
    pub(crate) fn put_reserving(&mut self, group_id: &str, key: Key<'_>, value: &impl Wire, bytes_min: usize) {
        let value = to_stored(value);
        let key = self.count_as(group_id, key, &value, value.len().max(bytes_min));
        self.changed.insert(key, Some(value));
    }

    pub(crate) fn delete(&mut self, group_id: &str, key: Key<'_>) {
        let encoded = key.encode(group_id);
        if let Some(footprint) = self.footprints.remove(&encoded) {
            self.replace(group_id, key, footprint, Footprint::default());
            self.changed.insert(encoded, None);
        }
    }

    /// Deletes the rows of the committed offsets in a topic up to the partition `last`, without a search for each.
    pub(super) fn delete_offsets(&mut self, group_id: &str, topic: &str, last: i32) {
        let first = Key::Offset(topic, 0);
        let range = first.encode(group_id)..=Key::Offset(topic, last).encode(group_id);
        // Nothing marks the end of the name, so the keys of a longer name could lie in between.
        let key_len = range.start().len();
        self.changed.extract_if(range.clone(), |key, _| key.len() == key_len).for_each(drop);
        let mut sum = Footprint::default();
        for (key, footprint) in self.footprints.extract_if(range, |key, _| key.len() == key_len) {
            sum.hash = sum.hash.wrapping_add(footprint.hash);
            sum.bytes += footprint.bytes;
            self.deleted.push(key);
        }
        self.replace(group_id, first, sum, Footprint::default());
    }

    /// Includes a row in the digest and the sizes, in place of its previous value. Returns the encoded key.
    pub(crate) fn count(&mut self, group_id: &str, key: Key<'_>, value: &[u8]) -> Bytes {
        self.count_as(group_id, key, value, value.len())
    }

    fn count_as(&mut self, group_id: &str, key: Key<'_>, value: &[u8], bytes: usize) -> Bytes {
        let encoded = key.encode(group_id);
        let hash = crc32c::crc32c_append(crc32c::crc32c(&encoded), value).into();
        // An offset takes a second set of entries and names, for example in the index of commits.
        let copies = if matches!(key, Key::Offset(..)) { 2 } else { 1 };
        let footprint = Footprint { hash, bytes: bytes + copies * (encoded.len() + ROW_OVERHEAD_BYTES) };
        let previous = self.footprints.insert(encoded.clone(), footprint).unwrap_or_default();
        self.replace(group_id, key, previous, footprint);
        encoded
    }

    /// Whether the group's requests that add data must be rejected. One request may overshoot the limit.
    pub(crate) fn are_full(&self, group_id: &str, budget: Budget) -> bool {
        // Any error code will do, because it is dropped.
        self.check_capacity(group_id, budget, ErrorCode::POLICY_VIOLATION).is_err()
    }

    /// Fails with `too_large` if the group has reached its own limit. At the shared limit, clients retry the error.
    pub(crate) fn check_capacity(&self, group_id: &str, budget: Budget, too_large: ErrorCode) -> Result<(), ErrorCode> {
        let own = self.by_group.get(group_id).copied().unwrap_or_default();
        let tenant = family(group_id);

        // A family may have used up its share of the limit. A small group that has committed offsets is active, so it
        // may still grow until the whole limit is reached.
        let has_capacity = |usage: &UsageByFamily, bytes: usize, max: usize| {
            let is_small_and_working = own.offsets > 0 && bytes < SMALL_GROUP_BYTES;
            usage.has_capacity(tenant, 1, max) || (is_small_and_working && usage.total() < max)
        };
        let fits_members = has_capacity(&self.members, own.members, self.limits.member_bytes);
        let (is_too_large, fits) = match budget {
            Budget::Members => (own.members >= GROUP_MEMBER_BYTES_MAX, fits_members),
            Budget::Offsets => {
                // A new group also needs a header.
                let has_header = own.members > 0 || fits_members;
                let fits_offsets = has_capacity(&self.offsets, own.offsets, self.limits.offset_bytes);
                (own.offsets >= GROUP_OFFSET_BYTES_MAX, has_header && fits_offsets)
            }
        };
        match (is_too_large, fits) {
            (true, _) => Err(too_large),
            (false, false) => Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS),
            (false, true) => Ok(()),
        }
    }

    /// Updates the digest and the sizes for a row that changes from `old` to `new`.
    fn replace(&mut self, group_id: &str, key: Key<'_>, old: Footprint, new: Footprint) {
        self.digest = self.digest.wrapping_sub(old.hash).wrapping_add(new.hash);
        // Tombstones have a limit of their own, so that deleting offsets always frees memory.
        if old.bytes == new.bytes || matches!(key, Key::Tombstone(_)) {
            return;
        }
        let group = self.by_group.entry(group_id.to_owned()).or_default();
        let (bytes, usage) = match key {
            Key::Offset(..) | Key::Pending(..) => (&mut group.offsets, &mut self.offsets),
            _ => (&mut group.members, &mut self.members),
        };
        *bytes = *bytes + new.bytes - old.bytes;
        usage.resize(family(group_id), old.bytes, new.bytes);
        if *group == Usage::default() {
            self.by_group.remove(group_id);
        }
    }
}

/// The size below which a group counts as small: about 100 offsets or members.
const SMALL_GROUP_BYTES: usize = 64 << 10;
/// The limits of one group. They bound the work and the response of a request that concerns it.
const GROUP_MEMBER_BYTES_MAX: usize = 64 << 20;
const GROUP_OFFSET_BYTES_MAX: usize = 64 << 20;
/// An estimate of the map entries that hold a row in memory.
const ROW_OVERHEAD_BYTES: usize = 256;
