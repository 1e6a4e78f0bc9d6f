//! What takes part in a transaction: a store, a queue, another database.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bytes::Bytes;

use crate::commit::{Outcome, Redo, ResourceAnswer, ResourceOp, TxnId, Vote};

/// What a resource promises when it has prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Promise {
    /// It can commit and can abort, whatever happens. `redo` is what it needs to do so after a crash; it is made
    /// durable in the participant's log before the vote counts. Empty for a resource that keeps its own.
    Yes {
        /// Given back by [`Resource::recover`].
        redo: Redo,
    },
    /// It changed nothing, holds nothing, and does not care how the transaction ends.
    ReadOnly,
}

/// Why a resource did not do it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResourceError {
    /// The work cannot be done: a condition does not hold, another transaction holds what it needs. The transaction
    /// aborts; nothing of it is held any more.
    #[error("refused: {why}")]
    Refused {
        /// In the resource's words.
        why: String,
    },
    /// It failed, and may hold something. To prepare: the transaction aborts and it is told so. To commit or abort: it
    /// is told again, until it does.
    #[error("failed: {why}")]
    Failed {
        /// In the resource's words.
        why: String,
    },
}

/// Something that can promise to commit. Called for many transactions at once; for one, one call after the other.
///
/// A call that does not return at once should yield, not block: blocking work belongs on a thread of its own
/// ([`Closures`](super::Closures) does that). A call that panics counts as failed. One that hangs costs its own
/// transaction alone; when as many hang as [`Limits::transactions_max`](crate::commit::Limits) lets, new work is
/// refused until one comes back.
#[async_trait]
pub trait Resource: Send + Sync + 'static {
    /// Does the work so that it can still be undone, and promises.
    ///
    /// # Errors
    /// The participant votes no.
    async fn prepare(&self, txn: TxnId, body: Bytes) -> Result<Promise, ResourceError>;

    /// After a crash: holds again what the promise held. Called for every promise that may not be carried out durably,
    /// in the order in which they were decided, before anything else; those decided are then told their outcome.
    ///
    /// # Errors
    /// [`ResourceError::Refused`]: it has lost the branch. That counts as aborted by hand: the operator is told, and so
    /// is the coordinator if it contradicts. [`ResourceError::Failed`], a panic, or no answer in time: the driver does
    /// not start.
    async fn recover(&self, txn: TxnId, redo: Redo) -> Result<(), ResourceError>;

    /// Makes the work visible and lets go. May be called again, and for transactions it has forgotten: `Ok`.
    ///
    /// # Errors
    /// It is called again later.
    async fn commit(&self, txn: TxnId) -> Result<(), ResourceError>;

    /// Undoes the work and lets go. May be called again, and for transactions it never knew: `Ok`.
    ///
    /// # Errors
    /// It is called again later.
    async fn abort(&self, txn: TxnId) -> Result<(), ResourceError>;

    /// Makes every outcome carried out so far durable, so that the log may forget the redo. The provided form says
    /// that they are durable already.
    ///
    /// # Errors
    /// The log keeps what it has; asked again later.
    async fn flush(&self) -> Result<(), ResourceError> {
        Ok(())
    }

    /// After a start: the branches it holds prepared by its own memory. Those nobody promised are aborted.
    ///
    /// # Errors
    /// Taken for none.
    async fn held(&self) -> Result<Vec<TxnId>, ResourceError> {
        Ok(Vec::new())
    }
}

pub(super) type Asked = Pin<Box<dyn Future<Output = ResourceAnswer> + Send>>;

/// Asks `resource`, and puts what it says, or fails to, into the machine's words.
pub(super) fn ask(resource: Arc<dyn Resource>, op: ResourceOp) -> Asked {
    Box::pin(async move {
        match op {
            ResourceOp::Prepare { txn, body } => match resource.prepare(txn, body).await {
                Ok(Promise::Yes { redo }) => ResourceAnswer::Prepared { txn, vote: Vote::Yes, redo },
                Ok(Promise::ReadOnly) => ResourceAnswer::Prepared { txn, vote: Vote::ReadOnly, redo: Redo::new() },
                Err(error) => {
                    tracing::debug!(%txn, %error, "the resource votes no");
                    if matches!(error, ResourceError::Failed { .. }) {
                        let _ = resource.abort(txn).await;
                    }
                    no(txn)
                }
            },
            ResourceOp::Recover { txn, redo } => {
                ResourceAnswer::Recovered { txn, is_held: resource.recover(txn, redo).await.is_ok() }
            }
            ResourceOp::Finish { txn, outcome } => {
                let result = match outcome {
                    Outcome::Commit => resource.commit(txn).await,
                    Outcome::Abort => resource.abort(txn).await,
                };
                if let Err(error) = &result {
                    tracing::warn!(%txn, ?outcome, %error, "the resource failed to apply an outcome");
                }
                ResourceAnswer::Finished { txn, is_done: result.is_ok() }
            }
            ResourceOp::Flush => ResourceAnswer::Flushed { is_done: resource.flush().await.is_ok() },
        }
    })
}

/// What a resource that panicked is taken to have said.
pub(super) fn panicked(op: &ResourceOp) -> ResourceAnswer {
    match op {
        ResourceOp::Prepare { txn, .. } => no(*txn),
        ResourceOp::Recover { txn, .. } => ResourceAnswer::Recovered { txn: *txn, is_held: false },
        ResourceOp::Finish { txn, .. } => ResourceAnswer::Finished { txn: *txn, is_done: false },
        ResourceOp::Flush => ResourceAnswer::Flushed { is_done: false },
    }
}

const fn no(txn: TxnId) -> ResourceAnswer {
    ResourceAnswer::Prepared { txn, vote: Vote::No, redo: Redo::new() }
}

/// The answer if it is there at once; `None`: it must be waited for.
pub(super) fn poll_once(asked: &mut Asked, op: &ResourceOp) -> Option<ResourceAnswer> {
    let mut context = Context::from_waker(Waker::noop());
    // The future is not polled again after a panic, and the resource is shared behind a reference anyway.
    match catch_unwind(AssertUnwindSafe(|| asked.as_mut().poll(&mut context))) {
        Ok(Poll::Ready(answer)) => Some(answer),
        Ok(Poll::Pending) => None,
        Err(_) => Some(panicked(op)),
    }
}
