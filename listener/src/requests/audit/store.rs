//! The replicated entries of the audit log. Each kind has consecutive offsets, and loses its oldest entries when it is full.
//!
//! | key | value |
//! |---|---|
//! | `e`, the kind, the offset in 8 bytes | an [`AuditEntry`] |
//! | `r`, the kind | the [`Range`] of its entries |
//! | `w`, the kind, a member's name | the ID of that member's last batch |

use bytes::Bytes;
use prost::Message;
use triune_member::store::{PlainStore, Rows};

use crate::requests::record::AuditKind;

/// The store of the audit log. Its writes are refused while the disks are full, so they leave the reserve to repairs.
#[derive(Debug)]
pub struct AuditStore;

/// One entry of the audit log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuditEntry {
    /// When its request began, in ms since 1970.
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    /// An object with the fields that the book lists.
    #[prost(bytes = "bytes", tag = "2")]
    pub json: Bytes,
}

/// The store's only write: entries of one kind from one member. It has no effect if it repeats that member's last one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AuditBatch {
    #[prost(uint32, tag = "1")]
    pub(super) kind: u32,
    #[prost(string, tag = "2")]
    pub(super) member: String,
    #[prost(fixed64, tag = "3")]
    pub(super) id: u64,
    #[prost(message, repeated, tag = "4")]
    pub(super) entries: Vec<AuditEntry>,
}

/// A read of consecutive entries.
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
    /// The one with this offset, or the oldest if that is gone.
    Offset(u64),
    /// The first whose time is at least this many ms since 1970. The search is O(entries).
    Time(u64),
}

/// The answer to an [`AuditQuery`].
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
    /// The size of their rows' values.
    #[prost(uint64, tag = "3")]
    bytes: u64,
}

impl PlainStore for AuditStore {
    type Op = AuditBatch;
    type Query = AuditQuery;
    type Answer = AuditPage;

    const ID: u8 = 44;

    fn apply(rows: &mut Rows, batch: AuditBatch) -> AuditPage {
        let kind = batch.kind as u8;
        let last_id_key = [&[b'w', kind], batch.member.as_bytes()].concat();
        let id = batch.id.to_be_bytes();
        if rows.get(&last_id_key).is_some_and(|last_id| last_id[..] == id) {
            return AuditPage::default();
        }
        put(rows, last_id_key, id.to_vec());

        let mut range = range_of(rows, kind);
        for entry in batch.entries {
            let value = entry.encode_to_vec();
            range.bytes += value.len() as u64;
            put(rows, entry_key(kind, range.end), value);
            range.end += 1;
        }
        while range.bytes > KIND_BYTES_MAX
            && let Some(oldest) = rows.remove(entry_key(kind, range.start))
        {
            range.bytes -= oldest.len() as u64;
            range.start += 1;
        }
        put(rows, vec![b'r', kind], range.encode_to_vec());
        AuditPage::default()
    }

    fn read(rows: &Rows, query: AuditQuery) -> AuditPage {
        let kind = query.kind as u8;
        let Range { start, end, .. } = range_of(rows, kind);
        let decode = |value: Bytes| AuditEntry::decode(value).unwrap_or_default();
        let first = match query.from {
            AuditFrom::Offset(offset) => offset.max(start),
            AuditFrom::Time(ms) => {
                let earlier = rows.scan([b'e', kind]).take_while(|(_, value)| decode((*value).clone()).time_ms < ms);
                start + earlier.count() as u64
            }
        };

        let mut entries = Vec::new();
        let mut bytes = 0;
        for offset in first..end {
            let Some(value) = rows.get(entry_key(kind, offset)) else { break };
            bytes += value.len();
            entries.push((offset, decode(value)));
            if bytes >= query.bytes_max {
                break;
            }
        }
        AuditPage { start, end, entries }
    }
}

fn range_of(rows: &Rows, kind: u8) -> Range {
    rows.get([b'r', kind]).and_then(|value| Range::decode(value).ok()).unwrap_or_default()
}

fn entry_key(kind: u8, offset: u64) -> Vec<u8> {
    [&[b'e', kind][..], &offset.to_be_bytes()].concat()
}

fn put(rows: &mut Rows, key: Vec<u8>, value: Vec<u8>) {
    rows.insert(key, value).expect("a row is smaller than the log entry that it came from");
}

/// The size that each kind keeps. It decides the result of a write, so it is a part of the log's format.
const KIND_BYTES_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn write(rows: &mut Rows, kind: AuditKind, id: u64, bytes: usize) {
        let entries = vec![AuditEntry { time_ms: 10 * id, json: vec![b' '; bytes].into() }];
        AuditStore::apply(rows, AuditBatch { kind: kind as u32, member: "m0".into(), id, entries });
    }

    fn offsets(rows: &Rows, kind: AuditKind, from: AuditFrom) -> Vec<u64> {
        let page = AuditStore::read(rows, AuditQuery { kind, from, bytes_max: usize::MAX });
        page.entries.into_iter().map(|(offset, _)| offset).collect()
    }

    #[test]
    fn a_full_kind_loses_only_its_own_oldest_entries() {
        let mut rows = Rows::default();
        write(&mut rows, AuditKind::Administration, 1, 100);
        for id in 0..100 {
            write(&mut rows, AuditKind::Refusal, id, 1_000_000);
        }
        assert_eq!(offsets(&rows, AuditKind::Refusal, AuditFrom::Offset(0)), [96, 97, 98, 99]);
        assert_eq!(offsets(&rows, AuditKind::Refusal, AuditFrom::Time(975)), [98, 99]);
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
}
