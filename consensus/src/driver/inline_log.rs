//! The two ways in which a driver writes its log ([`LogSide`]), and the one that needs no thread ([`InlineLog`]).
//!
//! A log that never blocks, such as one in memory, is written directly on the machine's thread.
//!
//! 1. Writes are made in the order of submission, and reported in the same turn.
//! 2. After any error nothing more is written, as on the log thread.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use triune_storage::{Index, StreamBatch, StreamId};

use super::log::{LogError, LogWrite, Space};
use super::log_thread::{LogEnd, LogThread, batch_bytes};
use super::stats::Counters;

/// Where a driver's log is written.
#[derive(Debug)]
pub(crate) enum LogSide {
    Thread(LogThread),
    Inline(InlineLog),
}

impl LogSide {
    /// The payload bytes that were submitted and are not durable yet.
    pub(crate) fn backlog_bytes(&self) -> usize {
        match self {
            Self::Thread(thread) => thread.backlog_bytes(),
            Self::Inline(_) => 0,
        }
    }

    /// Whether all submitted writes are durable.
    pub(crate) fn is_idle(&self) -> bool {
        match self {
            Self::Thread(thread) => thread.is_idle(),
            Self::Inline(_) => true,
        }
    }

    /// Shuts the log down and waits for it. With `finish` it is closed cleanly, otherwise abandoned.
    pub(crate) fn end(&mut self, finish: bool) -> LogEnd {
        match self {
            Self::Thread(thread) => thread.end(finish),
            Self::Inline(inline) => inline.end(finish),
        }
    }
}

/// The result of an inline write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Written {
    Done,
    /// The driver was aborted. Nothing was written or may be reported.
    Aborted,
    /// The write failed, and so will all later ones.
    Failed,
}

pub(crate) struct InlineLog {
    writer: Box<dyn LogWrite>,
    stats: Arc<Counters>,
    /// Set by an abort: no further write is begun.
    aborted: Arc<AtomicBool>,
    failed: Option<LogError>,
}

impl InlineLog {
    pub(crate) fn new(writer: Box<dyn LogWrite>, stats: Arc<Counters>, aborted: Arc<AtomicBool>) -> Self {
        Self { writer, stats, aborted, failed: None }
    }

    /// Commits `batches` together, then drains `releases`. Afterwards the batches are useful only for their
    /// allocations.
    pub(crate) fn write(&mut self, batches: &mut [StreamBatch], releases: &mut Vec<(StreamId, Index)>) -> Written {
        if self.aborted.load(Ordering::Acquire) {
            releases.clear();
            return Written::Aborted;
        }
        match self.try_write(batches, releases) {
            Ok(()) => Written::Done,
            Err(error) => {
                tracing::error!(%error, "log write failed; all further writes are rejected");
                self.failed = Some(error);
                Written::Failed
            }
        }
    }

    fn try_write(
        &mut self,
        batches: &mut [StreamBatch],
        releases: &mut Vec<(StreamId, Index)>,
    ) -> Result<(), LogError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if !batches.is_empty() {
            let bytes = batches.iter().map(batch_bytes).sum::<usize>() as u64;
            self.writer.commit_taking(batches, Space::Ordinary)?;
            // Too fast to be worth timing.
            self.stats.sync(batches.len() as u64, bytes, 0);
        }
        for (stream, upto) in releases.drain(..) {
            self.writer.release(stream, upto)?;
        }
        Ok(())
    }

    fn end(&mut self, finish: bool) -> LogEnd {
        match self.failed.take() {
            Some(error) => LogEnd::Failed(error),
            None if finish => self.writer.close().map_or_else(LogEnd::Failed, |()| LogEnd::Closed),
            None => LogEnd::Abandoned,
        }
    }
}

impl fmt::Debug for InlineLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InlineLog").field("failed", &self.failed).finish_non_exhaustive()
    }
}
