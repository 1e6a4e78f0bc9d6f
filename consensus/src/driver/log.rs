//! The driver's interface to a log: a writer that appends and syncs, and a reader that fetches old entries.
//!
//! The standard implementation is the write-ahead log of `triune-storage` (`DriverLog::from(wal)`). Use
//! [`super::MemLog`] if nothing needs to survive the process.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use triune_storage::{Entry, Index, StreamBatch, StreamId};

/// Which space a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// Free disk space, excluding the log's reserve.
    Ordinary,
    /// Also the log's reserve: space that is set aside so that commands that free space can still commit on a full
    /// disk.
    Reserve,
}

/// Why a log operation failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The disk is full. Nothing was written and the log is intact; the driver retries later.
    #[error("no space left for the log")]
    NoSpace,
    /// A write, sync or read failed. Reopen the log before writing again.
    #[error("log failed")]
    Failed(#[source] Arc<dyn Error + Send + Sync>),
    /// A stored entry is corrupt. The disk id must be retired.
    #[error("log is corrupt")]
    Faulty(#[source] Arc<dyn Error + Send + Sync>),
}

/// The writing end, owned by the log thread.
pub trait LogWrite: Send + 'static {
    /// Appends all `batches` in order and makes them durable with one sync.
    ///
    /// # Errors
    /// [`LogError::NoSpace`] means that nothing was written, and the call can be retried. Any other error is final.
    fn commit(&mut self, batches: &[StreamBatch], space: Space) -> Result<(), LogError>;

    /// Like [`LogWrite::commit`], but may move the entries out of the batches.
    ///
    /// # Errors
    /// As [`LogWrite::commit`].
    fn commit_taking(&mut self, batches: &mut [StreamBatch], space: Space) -> Result<(), LogError> {
        self.commit(batches, space)
    }

    /// Checks whether ordinary space is available again. The driver calls it while the log is idle on a full disk.
    ///
    /// # Errors
    /// [`LogError::NoSpace`] if it is not, or if only a commit can tell. Any other error is final.
    fn find_space(&mut self) -> Result<(), LogError> {
        Err(LogError::NoSpace)
    }

    /// Whether commits never block, as in memory. The driver then commits inline instead of on the log thread. Such a
    /// log must not return [`LogError::NoSpace`].
    fn is_immediate(&self) -> bool {
        false
    }

    /// Entries of `stream` at and below `upto` are no longer needed.
    ///
    /// # Errors
    /// As [`LogWrite::commit`].
    fn release(&mut self, stream: StreamId, upto: Index) -> Result<(), LogError>;

    /// Removes released entries from the disk, if [`LogWrite::release`] alone can leave their bytes there.
    ///
    /// # Errors
    /// Any error is final. A full disk is not an error.
    fn purge(&mut self) -> Result<(), LogError> {
        Ok(())
    }

    /// Called once after the last write of a graceful stop.
    ///
    /// # Errors
    /// If the clean-shutdown marker cannot be written. The next start recovers as after a crash.
    fn close(&mut self) -> Result<(), LogError> {
        Ok(())
    }
}

/// The reading end, owned by the read thread.
pub trait LogRead: Send + 'static {
    /// Entries `first ..= last`, stopping after `bytes_max` payload bytes but returning at least one.
    /// `None`: `first` is not (or no longer) in the log.
    ///
    /// # Errors
    /// [`LogError::Faulty`] or [`LogError::Failed`]; both terminate the driver.
    fn entries(
        &mut self,
        stream: StreamId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, LogError>;
}

/// The writer and reader of one log, such as a [`triune_storage::Wal`] or a [`super::MemLog`].
pub struct DriverLog {
    /// For the log thread.
    pub writer: Box<dyn LogWrite>,
    /// For the read thread.
    pub reader: Box<dyn LogRead>,
}

impl fmt::Debug for DriverLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DriverLog").finish_non_exhaustive()
    }
}
