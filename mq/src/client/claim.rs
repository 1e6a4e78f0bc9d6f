//! A consumer's ownership of one partition, from its assignment to its release.
//!
//! A partition that is assigned again gets a new claim, so records from before cannot be committed.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use triune_listener::RequestKind;
use triune_member::{Error, ErrorKind};

use super::context::Subscription;
use crate::share::Partition;

/// What the stream, its records and the consumer's tasks know about the partition.
pub(super) struct Claim {
    pub(super) subscription: Arc<Subscription>,
    pub(super) partition: Partition,
    assignment: Senders,
    progress: Mutex<Progress>,
}

/// The way to the consumer's task.
#[derive(Clone)]
pub(super) struct Senders {
    pub(super) commits: mpsc::UnboundedSender<Commit>,
    /// Takes a claim whose committed offset was moved back, with that offset.
    pub(super) resets: mpsc::UnboundedSender<(Arc<Claim>, Option<i64>)>,
}

#[derive(Default)]
struct Progress {
    /// The stream yields no further record of the partition.
    is_revoked: bool,
    /// The number of [`Receipt`]s.
    held: usize,
    /// The offset after the last record that the stream has yielded.
    yielded_end: i64,
    /// The records below this offset are known to be committed.
    committed_end: i64,
    /// The committed offset as this claim has last read or set it.
    stored: Option<i64>,
}

/// What a transaction needs to guard a record by its group's committed offset.
#[derive(Clone)]
pub struct Checkpoint(pub(super) Arc<Claim>);

impl Checkpoint {
    /// Returns the committed offset that a transaction must find, if it consumes records from `first_offset` on.
    pub fn expected(&self, first_offset: i64) -> Option<i64> {
        let progress = self.0.progress.lock();
        // The group has passed the record. Only a reset to exactly that record could make it due again.
        if progress.committed_end > first_offset { Some(first_offset) } else { progress.stored }
    }

    /// Records the committed offset that a transaction has set or found, instead of the `expected` one.
    ///
    /// Returns false if the consumer's records no longer count, because it has lost the partition or the offset was moved
    /// back. In that case the stream continues at the new offset.
    pub fn observe(&self, expected: Option<i64>, found: Option<i64>) -> bool {
        let mut progress = self.0.progress.lock();
        if found < expected {
            progress.is_revoked = true;
            _ = self.0.assignment.resets.send((Arc::clone(&self.0), found));
        } else if let Some(offset) = found {
            progress.committed_end = progress.committed_end.max(offset);
            progress.stored = Some(progress.committed_end);
        }
        !progress.is_revoked
    }
}

impl fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Checkpoint").field(&self.0.progress.lock().stored).finish()
    }
}

/// Exists as long as the program holds a record, which it may still commit.
pub(super) struct Receipt {
    pub(super) claim: Arc<Claim>,
    /// The offset after the record.
    end: i64,
}

/// One attempt to commit the records below `end`.
pub(super) struct Commit {
    pub(super) claim: Arc<Claim>,
    pub(super) end: i64,
    pub(super) reply: oneshot::Sender<Result<(), Error>>,
}

impl Claim {
    pub(super) fn new(subscription: Arc<Subscription>, partition: Partition, assignment: Senders) -> Self {
        Self { subscription, partition, assignment, progress: Mutex::default() }
    }

    /// Records that the stream yields this offset. Returns `None` if it must not.
    pub(super) fn hand_out(self: &Arc<Self>, offset: i64) -> Option<Receipt> {
        let mut progress = self.progress.lock();
        if progress.is_revoked {
            return None;
        }
        progress.held += 1;
        progress.yielded_end = offset + 1;
        Some(Receipt { claim: Arc::clone(self), end: offset + 1 })
    }

    pub(super) fn revoke(&self) {
        self.progress.lock().is_revoked = true;
    }

    /// Whether the program has nothing left to commit.
    pub(super) fn is_settled(&self) -> bool {
        let progress = self.progress.lock();
        progress.held == 0 || progress.committed_end >= progress.yielded_end
    }

    pub(super) fn has_committed(&self, end: i64) -> bool {
        self.progress.lock().committed_end >= end
    }

    pub(super) fn set_committed(&self, end: i64) {
        let mut progress = self.progress.lock();
        progress.committed_end = end;
        progress.stored = Some(end);
    }

    /// Records the committed offset at which the stream begins.
    pub(super) fn begin_at(&self, stored: Option<i64>) {
        self.progress.lock().stored = stored;
    }

    /// Returns the error for a commit after the release.
    pub(super) fn lost(&self) -> Error {
        let Subscription { context, topic, .. } = &*self.subscription;
        if context.is_stopping() {
            return Error::stopped();
        }
        Error::new(
            ErrorKind::Conflict,
            format!("the consumer no longer owns partition {} of {topic}", self.partition.1),
        )
    }
}

impl Receipt {
    pub(super) async fn commit(&self) -> Result<(), Error> {
        self.claim.subscription.context.session.retry(RequestKind::IdempotentWrite, |_| self.try_commit()).await
    }

    async fn try_commit(&self) -> Result<(), Error> {
        let claim = &self.claim;
        if claim.has_committed(self.end) {
            return Ok(());
        }
        let (reply, result) = oneshot::channel();
        claim
            .assignment
            .commits
            .send(Commit { claim: Arc::clone(claim), end: self.end, reply })
            .map_err(|_| claim.lost())?;
        result.await.unwrap_or_else(|_| Err(claim.lost().with_kind(ErrorKind::OutcomeUnknown)))
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.claim.progress.lock().held -= 1;
    }
}
