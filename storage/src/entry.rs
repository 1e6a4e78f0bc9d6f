//! What the log stores: entries with a head and payload sections, and the batches in which they are written.
//!
//! The head and each section have their own checksum and are stored unchanged.

use bytes::Bytes;

use crate::{Epoch, Index, IoSeq, Position, StreamId};

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Entry {
    /// The entry's epoch and index.
    pub position: Position,
    /// The protocol's entry type, such as command or configuration. Storage does not interpret it.
    pub kind: u8,
    /// The part of the entry that every command has: its encoding without the bulk payload.
    pub head: Bytes,
    /// Bulk payload, in parts that are stored separately. Usually empty, and at most 65,529.
    pub sections: Vec<Bytes>,
}

impl Entry {
    /// The size of the head and all sections, in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.head.len() + self.sections.iter().map(Bytes::len).sum::<usize>()
    }
}

/// One replica's write: everything that must become durable together.
///
/// The fields take effect in this order: `reset`, `truncate_from`, `entries`, `state`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StreamBatch {
    /// The log to write to.
    pub stream: StreamId,
    /// The write's sequence number, which is reported back to the replica when the write is durable.
    pub seq: IoSeq,
    /// The replica's epoch (Raft's term) at this write. The report that the write is durable can arrive after a newer
    /// leader has overwritten these entries, and the epoch shows that it does not confirm the new ones.
    pub epoch: Epoch,
    /// Discards all entries, because a snapshot at this position replaces them. The next entry follows it.
    pub reset: Option<Position>,
    /// Discards the entries from this index on.
    pub truncate_from: Option<Index>,
    /// Contiguous entries that directly follow the remaining log.
    pub entries: Vec<Entry>,
    /// The protocol's new hard state, such as its term and vote. Storage does not interpret it.
    pub state: Option<Bytes>,
}

/// A range of consecutive entries of one epoch: `first ..= last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochRange {
    /// The epoch of every entry in the range.
    pub epoch: Epoch,
    /// Inclusive lower bound.
    pub first: Index,
    /// Inclusive upper bound.
    pub last: Index,
}
