//! The driver's log interface, and an in-memory implementation.
//!
//! The driver runs one node's state machines of a commit protocol, one for each role, and stores their records here.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::commit::{Advice, IoSeq, LogWrite, Recovered, Role};

/// A failed log operation.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum LogError {
    /// The disk is full. Nothing was written and the log is intact; the driver retries later.
    #[error("no space left for the log")]
    NoSpace,
    /// A write, sync or read failed. Reopen the log before writing again.
    #[error("log failed: {0}")]
    Failed(#[source] Arc<dyn Error + Send + Sync>),
    /// Acknowledged records are lost. Do not start. Restore the log, or retire the node's id and resolve its
    /// transactions manually at the other sites.
    #[error("the log is corrupt: {what}")]
    Corrupt { what: String },
}

impl LogError {
    /// Returns whether and when to retry.
    pub const fn advice(&self) -> Advice {
        match self {
            Self::NoSpace => Advice::Wait,
            Self::Failed(_) => Advice::Retry,
            Self::Corrupt { .. } => Advice::DoNotRetry,
        }
    }
}

/// The log of one node's machines: a stream of records for each role, and a count of its openings.
///
/// Calls block the driver's thread. Inputs that arrive meanwhile share the next sync.
pub trait DecisionLog: Send + 'static {
    /// Returns the records of `role`. Called for each role before the first write. [`Recovered::boot`] must increase
    /// with each opening, and be durable before this returns.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] when records are lost.
    fn recover(&mut self, role: Role) -> Result<Recovered, LogError>;

    /// Makes all `writes` durable with one sync, in order within each role. A checkpoint is passed alone; it may use
    /// reserved space, and frees the records that it replaces.
    ///
    /// # Errors
    /// [`LogError::NoSpace`] means that nothing was written, and the call can be retried. Any other error is final.
    fn commit(&mut self, writes: &[(Role, LogWrite)]) -> Result<(), LogError>;

    /// Called once after the last write of a graceful stop.
    ///
    /// # Errors
    /// If the clean-shutdown marker cannot be written. The next start recovers as after a crash.
    fn close(&mut self) -> Result<(), LogError> {
        Ok(())
    }
}

/// A log in memory: for tests, benchmarks and applications whose decisions need not survive the process. Clones share
/// it.
///
/// A later driver of the same process finds what was committed, so a test can crash one and recover it.
#[derive(Clone, Debug, Default)]
pub struct MemLog {
    streams: Arc<Mutex<BTreeMap<Role, Stream>>>,
}

#[derive(Debug, Default)]
struct Stream {
    records: Vec<Bytes>,
    last_seq: IoSeq,
    boot: u64,
}

impl MemLog {
    /// An empty log.
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Role, Stream>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DecisionLog for MemLog {
    fn recover(&mut self, role: Role) -> Result<Recovered, LogError> {
        let mut streams = self.lock();
        let stream = streams.entry(role).or_default();
        stream.boot += 1;
        Ok(Recovered { records: stream.records.clone(), last_seq: stream.last_seq, boot: stream.boot })
    }

    fn commit(&mut self, writes: &[(Role, LogWrite)]) -> Result<(), LogError> {
        let mut streams = self.lock();
        for (role, write) in writes {
            let stream = streams.entry(*role).or_default();
            if write.replaces {
                stream.records.clear();
            }
            stream.records.extend(write.records.iter().cloned());
            stream.last_seq = write.seq;
        }
        Ok(())
    }
}
