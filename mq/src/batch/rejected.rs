//! Why a batch was rejected before it reached the log.
//!
//! Some checks need the decompressed records, so `Admission` makes them outside the state machine. A batch that fails
//! one still goes through the log, as a bare header that carries the reason. It may be a duplicate of a stored batch,
//! and must then succeed. Only the state machine can tell.

use crate::QueueError;

/// The reason for a rejection. The discriminants are part of the log's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejected {
    /// The batch exceeds the topic's `max.message.bytes`.
    TooLarge = 1,
    /// A decompressed record exceeds the topic's `max.decompressed.message.bytes`.
    RecordTooLarge = 2,
    /// A timestamp is older than the topic allows.
    TooOld = 3,
    /// The topic was unknown, so the batch could not be checked.
    NoTopic = 4,
}

impl Rejected {
    pub(super) const ALL: [Self; 4] = [Self::TooLarge, Self::RecordTooLarge, Self::TooOld, Self::NoTopic];

    pub(crate) const fn error(self) -> QueueError {
        match self {
            Self::TooLarge => QueueError::RecordTooLarge,
            Self::RecordTooLarge => QueueError::DecompressedTooLarge,
            Self::TooOld => QueueError::TimestampTooOld,
            Self::NoTopic => QueueError::UnknownTopicOrPartition,
        }
    }

    /// Returns what takes the place of the leader epoch in the header.
    pub(super) const fn to_header_field(self) -> [u8; 4] {
        [b'N', b'O', 0, self as u8]
    }
}
