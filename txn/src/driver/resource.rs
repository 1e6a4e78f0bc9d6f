//! The interface to a transactional resource, such as a store, a queue or another database.
//!
//! The driver calls a resource on behalf of the participant of an atomic commit.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bytes::Bytes;

use crate::commit::{Outcome, Redo, ResourceOp, ResourceResponse, TxnId, Vote};

/// What a resource promises when it has prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Promise {
    /// The resource can still commit or abort, even after a crash. `redo` is durable in the participant's log before
    /// the vote is sent. It is empty if the resource has its own log.
    Yes {
        /// Passed to [`Resource::recover`].
        redo: Redo,
    },
    /// The resource changed nothing, has no locks and does not need the outcome.
    ReadOnly,
}

/// Why a resource call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ResourceError {
    /// The work was rejected, for example by a precondition or a lock conflict. The transaction aborts; the resource
    /// keeps nothing for it.
    #[error("rejected: {why}")]
    Rejected { why: String },
    /// The call failed and the resource may still have locks. A failed prepare is followed by an abort. A failed commit
    /// or abort is retried until it succeeds.
    #[error("failed: {why}")]
    Failed { why: String },
}

/// A store that can prepare, commit and abort. Calls are concurrent across transactions and sequential within one.
///
/// Calls must not block; run blocking work on another thread, as [`Closures`](super::Closures) does. A panic counts as
/// a failure. A hung call affects only its own transaction, until [`Limits::transactions_max`](crate::commit::Limits)
/// calls hang and new work is rejected.
#[async_trait]
pub trait Resource: Send + Sync + 'static {
    /// Does the work so that it can later be committed or aborted.
    ///
    /// # Errors
    /// The participant votes no.
    async fn prepare(&self, txn: TxnId, body: Bytes) -> Result<Promise, ResourceError>;

    /// Restores a prepared branch after a crash. Called before any other method, in decision order, for each branch
    /// whose outcome may not be durable. Decided branches then receive their outcome.
    ///
    /// # Errors
    /// [`ResourceError::Rejected`] means that the branch is lost, which is reported as a heuristic abort. After
    /// [`ResourceError::Failed`], a panic or a timeout, the driver does not start.
    async fn recover(&self, txn: TxnId, redo: Redo) -> Result<(), ResourceError>;

    /// Makes the work visible and releases its locks. Must return `Ok` for repeated calls and forgotten transactions.
    ///
    /// # Errors
    /// The driver retries the call later.
    async fn commit(&self, txn: TxnId) -> Result<(), ResourceError>;

    /// Undoes the work and releases its locks. Must return `Ok` for repeated calls and unknown transactions.
    ///
    /// # Errors
    /// The driver retries the call later.
    async fn abort(&self, txn: TxnId) -> Result<(), ResourceError>;

    /// Makes all applied outcomes durable, so that the log can discard their redo. The default assumes that they
    /// already are.
    ///
    /// # Errors
    /// The log keeps its redo data, and the flush is retried later.
    async fn flush(&self) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Lists the resource's own prepared branches at startup. Those without a logged yes vote are aborted.
    ///
    /// # Errors
    /// An error is treated as an empty list.
    async fn list_prepared(&self) -> Result<Vec<TxnId>, ResourceError> {
        Ok(Vec::new())
    }
}

/// A resource call in progress.
pub(super) type PendingCall = Pin<Box<dyn Future<Output = ResourceResponse> + Send>>;

/// Calls `resource` and converts the result into a machine input.
pub(super) fn call_resource(resource: Arc<dyn Resource>, op: ResourceOp) -> PendingCall {
    Box::pin(async move {
        match op {
            ResourceOp::Prepare { txn, body } => match resource.prepare(txn, body).await {
                Ok(Promise::Yes { redo }) => ResourceResponse::Prepared { txn, vote: Vote::Yes, redo },
                Ok(Promise::ReadOnly) => ResourceResponse::Prepared { txn, vote: Vote::ReadOnly, redo: Redo::new() },
                Err(error) => {
                    tracing::debug!(%txn, %error, "the resource votes no");
                    if matches!(error, ResourceError::Failed { .. }) {
                        // The work may be half done. The participant sends no abort after a no vote, so do it here.
                        let _ = resource.abort(txn).await;
                    }
                    no(txn)
                }
            },
            ResourceOp::Recover { txn, redo } => {
                ResourceResponse::Recovered { txn, is_restored: resource.recover(txn, redo).await.is_ok() }
            }
            ResourceOp::Finish { txn, outcome } => {
                let result = match outcome {
                    Outcome::Commit => resource.commit(txn).await,
                    Outcome::Abort => resource.abort(txn).await,
                };
                if let Err(error) = &result {
                    tracing::warn!(%txn, ?outcome, %error, "the resource failed to apply an outcome");
                }
                ResourceResponse::Finished { txn, is_done: result.is_ok() }
            }
            ResourceOp::Flush => ResourceResponse::Flushed { is_done: resource.flush().await.is_ok() },
        }
    })
}

/// The response that stands in for a resource that panicked, timed out or is too busy to be called.
pub(super) fn failure_response(op: &ResourceOp) -> ResourceResponse {
    match op {
        ResourceOp::Prepare { txn, .. } => no(*txn),
        ResourceOp::Recover { txn, .. } => ResourceResponse::Recovered { txn: *txn, is_restored: false },
        ResourceOp::Finish { txn, .. } => ResourceResponse::Finished { txn: *txn, is_done: false },
        ResourceOp::Flush => ResourceResponse::Flushed { is_done: false },
    }
}

const fn no(txn: TxnId) -> ResourceResponse {
    ResourceResponse::Prepared { txn, vote: Vote::No, redo: Redo::new() }
}

/// Returns the response if it is ready immediately. Otherwise the caller spawns the future, which polls it again with a
/// real waker.
pub(super) fn poll_once(call: &mut PendingCall, op: &ResourceOp) -> Option<ResourceResponse> {
    let mut context = Context::from_waker(Waker::noop());
    // The future is not polled again after a panic, and the resource is shared behind a reference anyway.
    match catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(&mut context))) {
        Ok(Poll::Ready(response)) => Some(response),
        Ok(Poll::Pending) => None,
        Err(_) => Some(failure_response(op)),
    }
}
