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
    /// The stream has begun again under another claim, so no transaction may consume a record of this one.
    is_replaced: bool,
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

    /// Whether the stream has begun again since it yielded the record.
    pub fn is_replaced(&self) -> bool {
        self.0.progress.lock().is_replaced
    }

    /// The committed offset as the consumer has last read or set it.
    pub fn stored(&self) -> Option<i64> {
        self.0.progress.lock().stored
    }

    /// Records that the committed offset has advanced.
    pub fn advance(&self, offset: i64) {
        let mut progress = self.0.progress.lock();
        progress.committed_end = progress.committed_end.max(offset);
        progress.stored = Some(progress.committed_end);
    }

    /// Makes the stream continue at this committed offset. The records that it has yielded no longer count.
    pub fn restart_at(&self, stored: Option<i64>) {
        let mut progress = self.0.progress.lock();
        if !std::mem::replace(&mut progress.is_replaced, true) {
            progress.is_revoked = true;
            progress.stored = stored;
            _ = self.0.assignment.resets.send((Arc::clone(&self.0), stored));
        }
    }
}

impl PartialEq for Checkpoint {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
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
