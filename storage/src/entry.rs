//! What the log holds: entries with a head and payload sections, and the batches in which they are written.
//!
//! Head and sections are separate byte strings with a checksum each, because in the queue *the log is the partition*:
//! a reader must be able to send section 2 of entry 7 from disk to a socket without decoding anything around it.

use bytes::Bytes;

use crate::{Epoch, Index, IoSeq, Position, StreamId};

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Entry {
    /// Its epoch and index.
    pub position: Position,
    /// The protocol's entry type, such as command or configuration. Storage does not interpret it.
    pub kind: u8,
    /// The command's envelope and head.
    pub head: Bytes,
    /// Bulk payload, each section located on its own. Usually empty; at most 65,535.
    pub sections: Vec<Bytes>,
}

impl Entry {
    /// Head and sections together, in bytes.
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
    /// The replica's consecutive write number.
    pub seq: IoSeq,
    /// The writer's epoch, so that a late completion cannot confirm an overwritten suffix.
    pub epoch: Epoch,
    /// A snapshot at this position replaced the log: forget everything, the next entry follows it.
    pub reset: Option<Position>,
    /// Forget entries from this index on.
    pub truncate_from: Option<Index>,
    /// Contiguous entries that directly follow the remaining log.
    pub entries: Vec<Entry>,
    /// The protocol's hard state (term and vote, promises, epochs), replacing the old one; opaque here.
    pub state: Option<Bytes>,
}

/// A run of consecutive entries of one epoch: `first ..= last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The epoch of all of them.
    pub epoch: Epoch,
    /// Inclusive lower bound.
    pub first: Index,
    /// Inclusive upper bound.
    pub last: Index,
}
