//! Why a batch was rejected before it reached the log.

use crate::QueueError;

/// The discriminants are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejected {
    TooLarge = 1,
    RecordTooLarge = 2,
    TooOld = 3,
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

    /// What takes the place of the leader epoch.
    pub(super) const fn mark(self) -> [u8; 4] {
        [b'N', b'O', 0, self as u8]
    }
}
