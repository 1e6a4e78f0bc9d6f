//! The log's settings, recovery results and errors.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{DiskError, Epoch, EpochRange, Index, IoSeq, Position, StreamId};

/// How a [`Wal`](crate::Wal) is laid out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalConfig {
    /// The size of a segment file in bytes, from 8 KiB to 1 GiB. It is allocated in advance. A batch that does not fit
    /// gets a segment of its own size. The default of 64 MiB makes the extra syncs of a new segment rare.
    pub segment_bytes: u64,
    /// Freed segments kept for reuse, so that the steady state allocates nothing. Default 2.
    pub spare_segments_max: usize,
    /// Keep one segment for [`Wal::append_reserved`](crate::Wal::append_reserved) on a full disk. Once it is used,
    /// other appends return `NoSpace` until it can be replaced. Default true.
    pub reserve: bool,
    /// Largest batch in bytes, all streams together; at most 1 GiB. Default 512 MiB.
    pub batch_bytes_max: u64,
    /// Mixed into every checksum, so that bytes from another log or a client's value are not mistaken for records. Use
    /// the disk id. It must never change. Default 0.
    pub salt: u64,
}

impl Default for WalConfig {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, spare_segments_max: 2, reserve: true, batch_bytes_max: 512 << 20, salt: 0 }
    }
}

/// The state that [`Wal::open`](crate::Wal::open) found on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Every stream the log knows.
    pub streams: BTreeMap<StreamId, RecoveredStream>,
    /// A corrupt batch may have held the only writes of a stream that is not listed here.
    pub doubt: bool,
    /// Counts of intact, torn and faulty batches and entries.
    pub stats: RecoveryStats,
    /// Whether the log was closed cleanly ([`Wal::close`](crate::Wal::close)).
    pub clean: bool,
    /// The number of this opening, from 1.
    pub boot: u64,
}

impl Recovered {
    /// Whether any stream lost something that may have been acknowledged.
    pub fn is_faulty(&self) -> bool {
        self.doubt || self.streams.values().any(RecoveredStream::is_faulty)
    }

    /// Whether a hard state or unidentified data was lost. Such a disk must not vote again.
    pub fn is_doubtful(&self) -> bool {
        self.doubt || self.streams.values().any(RecoveredStream::is_doubtful)
    }
}

/// One stream as recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredStream {
    /// The newest hard state (such as the term and vote), if any was ever written and it is intact.
    pub state: Option<Bytes>,
    /// Whether the newest hard state existed and is lost. The replica must not vote then.
    pub state_faulty: bool,
    /// The log starts after this position, following a release or a snapshot.
    pub base: Position,
    /// The last entry, or `base` when there is none. A hole may be the last.
    pub last: Position,
    /// The intact entries, by epoch and in ascending order. They do not cover the holes.
    pub runs: Vec<EpochRange>,
    /// Entries that existed and are lost, ascending. Never treat them as missing.
    pub holes: Vec<Hole>,
    /// The payload of the intact entries, in bytes.
    pub payload_bytes: u64,
    /// A corrupt batch may have contained an entire write of this stream.
    pub doubt: bool,
    /// The [`seq`](crate::StreamBatch::seq) of the stream's newest recovered write.
    pub last_seq: IoSeq,
    /// The [`epoch`](crate::StreamBatch::epoch) of the stream's newest recovered write.
    pub epoch: Epoch,
}

impl RecoveredStream {
    /// Whether something that may have been acknowledged is lost.
    pub fn is_faulty(&self) -> bool {
        self.is_doubtful() || !self.holes.is_empty()
    }

    /// Whether a hard state or unidentified data was lost. Holes alone can be repaired from a peer, by one batch that
    /// truncates at the first hole and appends the correct entries.
    pub fn is_doubtful(&self) -> bool {
        self.state_faulty || self.doubt
    }
}

/// Entries that existed and are lost: `first ..= last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hole {
    /// The first lost index.
    pub first: Index,
    /// The last lost index.
    pub last: Index,
}

/// Counts of intact, torn and faulty batches and entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// Intact batches.
    pub batches_ok: u64,
    /// Invalid batches that no watermark proves durable. They count as never acknowledged, and are truncated.
    pub batches_torn: u64,
    /// Batches that a later watermark proves durable, and that fail their checks.
    pub batches_faulty: u64,
    /// Live entries that are intact.
    pub entries_ok: u64,
    /// Live entries that existed and are lost.
    pub entries_faulty: u64,
}

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The number of the batch that was written.
    pub seq: u64,
    /// Bytes written, headers and padding included.
    pub bytes: u64,
}

/// The log cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum OpenError {
    /// The disk failed during recovery. Check the device.
    #[error("wal: {0}")]
    Disk(#[from] DiskError),
    /// A newer release wrote this log. Use that release.
    #[error("wal: {path} has unsupported format version {found} (newest supported: {supported}); use a newer release")]
    Version { path: String, found: u16, supported: u16 },
    /// A configuration value is out of range.
    #[error("wal: {0}")]
    Config(&'static str),
}

/// A write to the log failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum WalError {
    /// The disk is full and nothing was written. Free space and retry, or use
    /// [`Wal::append_reserved`](crate::Wal::append_reserved) for writes that free space.
    #[error("wal: no space left for another segment")]
    NoSpace,
    /// The device failed in this call; the log is poisoned from now on. Stop and reopen it.
    #[error("wal: {0}")]
    Disk(#[source] DiskError),
    /// An earlier call failed. Stop and reopen the log; a sync is never retried.
    #[error("wal: unusable after an earlier failure; restart to recover")]
    Poisoned,
    /// The batch is larger than the configuration or the format allows. Nothing was written: split it.
    #[error("wal: a batch of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLarge {
        /// The size that the batch needs.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The batch ends at an index of 2^63 or more, which recovery treats as corruption. Nothing was written; do not
    /// retry.
    #[error("wal: {stream:?}: index {index:?} is too large")]
    IndexTooLarge {
        /// The stream that the batch was for.
        stream: StreamId,
        /// The batch's last index.
        index: Index,
    },
    /// The entries do not continue the stream. Nothing was written; this is a bug in the caller.
    #[error("wal: {stream:?}: expected entry {expected:?}, got {got:?}")]
    Gap { stream: StreamId, expected: Index, got: Index },
}

/// A read from the log failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ReadError {
    /// The device failed. Use another replica.
    #[error("wal: {0}")]
    Disk(#[from] DiskError),
    /// The entry was compacted. Use a snapshot instead.
    #[error("wal: {stream:?}: entries up to {base:?} are released")]
    Released { stream: StreamId, base: Position },
    /// The entry existed and is lost, or fails its checksum now. Repair from a peer; never treat it as missing.
    #[error("wal: {stream:?}: entry {index:?} is corrupt")]
    Faulty { stream: StreamId, index: Index },
    /// There is no such entry yet.
    #[error("wal: {stream:?}: entry {index:?} does not exist; the last entry is {last:?}")]
    Absent { stream: StreamId, index: Index, last: Index },
}
