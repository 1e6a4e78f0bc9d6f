//! The replicated entries of the audit log. Each kind has its own offsets.
//!
//! Each user has a quota in each kind, above which it loses its own oldest entries. So the offsets can have gaps. If many
//! users fill a kind together, the one with the most bytes loses entries first.
//!
//! | key | value |
//! |---|---|
//! | `e`, the kind, the offset in 8 bytes | an [`AuditEntry`] |
//! | `i`, the kind, a user's name after its length, an offset | nothing; it is the index of that user's entries |
//! | `u`, the kind, a user's name | the size of that user's entries |
//! | `r`, the kind | the [`Range`] of its entries |
//! | `w`, the kind, a member's name | the ID of that member's last batch |

use std::collections::BinaryHeap;
use std::convert::Infallible;

use bytes::Bytes;
use prost::Message;
use triune_member::store::{PlainStore, Rows};

use crate::requests::record::AuditKind;

/// The store of the audit log. Its writes are rejected while the disks are full, so they leave the reserve to repairs.
#[derive(Debug)]
pub struct AuditStore;

/// One entry of the audit log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuditEntry {
    /// When its request began, as Unix time in ms.
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    /// An object with the fields that the book lists.
    #[prost(bytes = "bytes", tag = "2")]
    pub json: Bytes,
    /// The user whose quota it counts against, which is empty without a login.
    #[prost(string, tag = "3")]
    pub user: String,
}

/// The store's only write: entries of one kind from one member. It has no effect if it repeats that member's last one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditBatch {
    pub(super) kind: AuditKind,
    pub(super) member: String,
    pub(super) id: u64,
    pub(super) entries: Vec<AuditEntry>,
}

/// A read of entries in the order of their offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditQuery {
    /// The kind of the entries.
    pub kind: AuditKind,
    /// Where they begin.
    pub from: AuditFrom,
    /// The size after which no further entry is added. The first is always returned.
    pub bytes_max: usize,
}

/// The first entry of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditFrom {
    /// The one with this offset, or the next if that was evicted.
    Offset(u64),
    /// The first whose time is at or after this Unix time in ms. The search is O(entries).
    Time(u64),
}

/// The response to an [`AuditQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditPage {
    /// The offset of the oldest entry that is kept.
    pub start: u64,
    /// The offset that the next entry will get.
    pub end: u64,
    /// The entries, each with its offset.
    pub entries: Vec<(u64, AuditEntry)>,
}

/// The entries that a kind has.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Range {
    #[prost(uint64, tag = "1")]
    start: u64,
    #[prost(uint64, tag = "2")]
    end: u64,
    /// Their total size.
    #[prost(uint64, tag = "3")]
    bytes: u64,
}

/// Changes the entries of one kind.
struct Partition<'a> {
    rows: &'a mut Rows,
    kind: u8,
    range: Range,
}

impl PlainStore for AuditStore {
    type Op = AuditBatch;
    type Query = AuditQuery;
    type Reply = AuditPage;
    type Error = Infallible;

    const ID: u8 = 44;

    fn apply(rows: &mut Rows, batch: AuditBatch) -> Result<AuditPage, Infallible> {
        let kind = batch.kind as u8;
        let last_id_key = [&[b'w', kind], batch.member.as_bytes()].concat();
        let id = batch.id.to_be_bytes();
        if rows.get(&last_id_key).is_some_and(|last_id| last_id[..] == id) {
            return Ok(AuditPage::default());
        }
        put(rows, last_id_key, id.to_vec());

        let mut partition = Partition { range: range_of(rows, kind), rows, kind };
        // This comes first, so that the newest entry always exists. A consumer needs it to reach the end.
        partition.evict_from_largest_users();
        for entry in &batch.entries {
            partition.append(entry);
        }
        partition.save();
        Ok(AuditPage::default())
    }

    fn read(rows: &Rows, query: AuditQuery) -> Result<AuditPage, Infallible> {
        let kind = query.kind as u8;
        let Range { start, end, .. } = range_of(rows, kind);
        let (first, from_ms) = match query.from {
            AuditFrom::Offset(offset) => (offset, 0),
            AuditFrom::Time(ms) => (start, ms),
        };
        let stored = rows.scan_from(entry_key(kind, first)).take_while(|(key, _)| key.starts_with(&[b'e', kind]));
        let decoded = stored.map(|(key, value)| (last_u64(&key), AuditEntry::decode(value).unwrap_or_default()));

        let mut entries = Vec::new();
        let mut bytes = 0;
        for (offset, entry) in decoded.skip_while(|(_, entry)| entry.time_ms < from_ms) {
            bytes += entry.encoded_len();
            entries.push((offset, entry));
            if bytes >= query.bytes_max {
                break;
            }
        }
        Ok(AuditPage { start, end, entries })
    }
}

impl Partition<'_> {
    fn append(&mut self, entry: &AuditEntry) {
        let offset = self.range.end;
        self.range.end += 1;
        put(self.rows, entry_key(self.kind, offset), entry.encode_to_vec());
        self.charge(entry.user.as_bytes(), offset, entry.encoded_len() as u64);
    }

    fn charge(&mut self, user: &[u8], offset: u64, bytes: u64) {
        put(self.rows, [&index_prefix(self.kind, user)[..], &offset.to_be_bytes()].concat(), Vec::new());
        self.range.bytes += bytes;
        self.set_usage(user, self.usage(user) + bytes);
        while self.usage(user) > USER_BYTES_MAX {
            self.evict_oldest(user);
        }
    }

    /// Brings a full kind back to its limit. That takes O(users).
    fn evict_from_largest_users(&mut self) {
        if self.range.bytes <= KIND_BYTES_MAX {
            return;
        }
        let prefix = usage_key(self.kind, b"");
        let users = self.rows.scan(&prefix).map(|(key, bytes)| (last_u64(&bytes), key.slice(prefix.len()..)));
        let mut users = BinaryHeap::from_iter(users);
        while self.range.bytes > KIND_BYTES_MAX
            && let Some((_, user)) = users.pop()
        {
            self.evict_oldest(&user);
            users.push((self.usage(&user), user));
        }
    }

    fn evict_oldest(&mut self, user: &[u8]) {
        let oldest = self.rows.scan(index_prefix(self.kind, user)).next().map(|(key, _)| key);
        let index_key = oldest.expect("a user with bytes has an entry");
        self.rows.remove(&index_key);
        let entry = self.rows.remove(entry_key(self.kind, last_u64(&index_key))).expect("the index names an entry");
        self.range.bytes -= entry.len() as u64;
        self.set_usage(user, self.usage(user) - entry.len() as u64);
    }

    fn usage(&self, user: &[u8]) -> u64 {
        self.rows.get(usage_key(self.kind, user)).map_or(0, |bytes| last_u64(&bytes))
    }

    fn set_usage(&mut self, user: &[u8], bytes: u64) {
        if bytes == 0 {
            self.rows.remove(usage_key(self.kind, user));
        } else {
            put(self.rows, usage_key(self.kind, user), bytes.to_be_bytes().to_vec());
        }
    }

    fn save(self) {
        let start = self.rows.scan([b'e', self.kind]).next().map_or(self.range.end, |(key, _)| last_u64(&key));
        put(self.rows, vec![b'r', self.kind], Range { start, ..self.range }.encode_to_vec());
    }
}

fn range_of(rows: &Rows, kind: u8) -> Range {
    rows.get([b'r', kind]).and_then(|value| Range::decode(value).ok()).unwrap_or_default()
}

fn entry_key(kind: u8, offset: u64) -> Vec<u8> {
    [&[b'e', kind][..], &offset.to_be_bytes()].concat()
}

fn index_prefix(kind: u8, user: &[u8]) -> Vec<u8> {
    [&[b'i', kind][..], &(user.len() as u32).to_be_bytes(), user].concat()
}

fn usage_key(kind: u8, user: &[u8]) -> Vec<u8> {
    [&[b'u', kind], user].concat()
}

fn last_u64(bytes: &[u8]) -> u64 {
    bytes.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn put(rows: &mut Rows, key: Vec<u8>, value: Vec<u8>) {
    rows.insert(key, value).expect("an entry has only names of a bounded length");
}

/// The size that a user keeps in each kind.
const USER_BYTES_MAX: u64 = 4 << 20;
/// The same for all users together. The last batch may exceed it.
const KIND_BYTES_MAX: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn write(rows: &mut Rows, kind: AuditKind, id: u64, bytes: usize) {
        write_as(rows, "", kind, id, bytes);
    }

    fn write_as(rows: &mut Rows, user: &str, kind: AuditKind, id: u64, bytes: usize) {
        let entries = vec![AuditEntry { time_ms: 10 * id, json: vec![b' '; bytes].into(), user: user.into() }];
        AuditStore::apply(rows, AuditBatch { kind, member: "m0".into(), id, entries }).unwrap();
    }

    fn offsets(rows: &Rows, kind: AuditKind, from: AuditFrom) -> Vec<u64> {
        let page = AuditStore::read(rows, AuditQuery { kind, from, bytes_max: usize::MAX }).unwrap();
        page.entries.into_iter().map(|(offset, _)| offset).collect()
    }

    #[test]
    fn a_full_kind_loses_only_its_own_oldest_entries() {
        let mut rows = Rows::default();
        write(&mut rows, AuditKind::Administration, 1, 100);
        for id in 0..100 {
            write(&mut rows, AuditKind::Denial, id, 1_000_000);
        }
        assert_eq!(offsets(&rows, AuditKind::Denial, AuditFrom::Offset(0)), [96, 97, 98, 99]);
        assert_eq!(offsets(&rows, AuditKind::Denial, AuditFrom::Time(975)), [98, 99]);
        assert_eq!(offsets(&rows, AuditKind::Administration, AuditFrom::Offset(0)), [0]);
        assert_eq!(rows.scan("e").count(), 5);
    }

    #[test]
    fn a_batch_that_is_sent_again_is_stored_once() {
        let mut rows = Rows::default();
        for id in [1, 1, 2, 2] {
            write(&mut rows, AuditKind::Deletion, id, 100);
        }
        assert_eq!(offsets(&rows, AuditKind::Deletion, AuditFrom::Offset(0)), [0, 1]);
    }

    #[test]
    fn a_user_evicts_only_its_own_entries() {
        let mut rows = Rows::default();
        for id in 0..100 {
            let user = if id < 4 { "root" } else { "roo" };
            write_as(&mut rows, user, AuditKind::Deletion, id, 1_000_000);
        }
        assert_eq!(offsets(&rows, AuditKind::Deletion, AuditFrom::Offset(0)), [0, 1, 2, 3, 96, 97, 98, 99]);
        assert_eq!(offsets(&rows, AuditKind::Deletion, AuditFrom::Offset(50)), [96, 97, 98, 99]);
    }

    #[test]
    fn many_users_are_bounded_together_and_spare_a_smaller_one() {
        let mut rows = Rows::default();
        write_as(&mut rows, "root", AuditKind::Deletion, 0, 500_000);
        for id in 1..50 {
            write_as(&mut rows, &id.to_string(), AuditKind::Deletion, id, 4_000_000);
        }
        assert_eq!(offsets(&rows, AuditKind::Deletion, AuditFrom::Offset(0))[0], 0);
        for table in ["e", "i", "u"] {
            assert_eq!(rows.scan(table).count(), 18, "{table}");
        }
    }
}
