//! The application's handle to a driver, the thread that runs one node's state machines of a commit protocol.
//!
//! Each method queues a `Command` for that thread and waits for its reply.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use triune_transport::NodeId;

use super::DriverStats;
use super::log::LogError;
use crate::commit::{Advice, Branch, CommitError, Outcome, Request, ResolveError, Role, TxnId, View};

pub(super) enum Command {
    Commit { request: Request, reply: oneshot::Sender<Result<Outcome, CommitError>> },
    Resolve { role: Role, txn: TxnId, outcome: Outcome, by: Bytes, reply: oneshot::Sender<Result<(), ResolveError>> },
    Forget { role: Role, txn: TxnId, reply: oneshot::Sender<Result<(), ResolveError>> },
    View { reply: oneshot::Sender<Vec<View>> },
    Stop,
}

/// Why a driver ended.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DriverExit {
    /// A stop was requested.
    Stopped,
    /// The transport was shut down.
    TransportClosed,
    /// A write failed. Reopen the log and restart the driver.
    LogFailed(LogError),
    /// A machine panicked because of a bug. The log is intact.
    Panicked,
}

/// Why a request was not accepted, or got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandleError {
    /// The queue is full and the request was not submitted. Wait and retry.
    #[error("too many pending requests; retry later")]
    Busy,
    /// The driver has stopped. Restart it, then retry with the same id.
    #[error("the driver has stopped")]
    Ended,
}

impl HandleError {
    /// Returns whether and when to retry.
    pub const fn advice(&self) -> Advice {
        match self {
            Self::Busy | Self::Ended => Advice::Wait,
        }
    }
}

/// Why [`DriverHandle::commit`] has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommitFailure {
    /// The coordinator rejected the request.
    #[error("{0}")]
    Rejected(#[source] CommitError),
    /// The driver is busy or has stopped.
    #[error("{0}")]
    Driver(#[from] HandleError),
    /// The wait timed out, but the transaction continues. Retry with the same id.
    #[error("timed out waiting for the outcome")]
    TimedOut,
}

impl CommitFailure {
    /// Returns whether and when to retry. A retry must use the same id.
    pub const fn advice(&self) -> Advice {
        match self {
            Self::Rejected(error) => error.advice(),
            Self::Driver(error) => error.advice(),
            Self::TimedOut => Advice::Wait,
        }
    }
}

/// A running driver. Clones share it; it runs until [`DriverHandle::stop`], or until the last of them is dropped.
#[derive(Clone, Debug)]
pub struct DriverHandle {
    requests: mpsc::Sender<Command>,
    exited: watch::Receiver<Option<DriverExit>>,
    /// The node and the boot number of the local coordinator, if there is one.
    coordinator: Option<(NodeId, u64)>,
    /// The sequence number of the next transaction.
    next: Arc<AtomicU64>,
    stats: Arc<DriverStats>,
}

impl std::fmt::Debug for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Command")
    }
}

impl DriverHandle {
    pub(super) fn new(
        requests: mpsc::Sender<Command>,
        exited: watch::Receiver<Option<DriverExit>>,
        coordinator: Option<(NodeId, u64)>,
        stats: Arc<DriverStats>,
    ) -> Self {
        Self { requests, exited, coordinator, next: Arc::new(AtomicU64::new(1)), stats }
    }

    /// Allocates a transaction id without starting any work.
    ///
    /// # Panics
    /// If this node does not run a coordinator.
    #[expect(clippy::expect_used, reason = "an application that begins transactions runs a coordinator")]
    pub fn begin(&self) -> TxnId {
        let (node, boot) = self.coordinator.expect("this driver runs no coordinator");
        TxnId::new(node, boot, self.next.fetch_add(1, Ordering::Relaxed))
    }

    /// Executes `branches` as transaction `txn`. If any client already submitted this id, even before a restart,
    /// returns that outcome instead.
    ///
    /// # Errors
    /// See [`CommitFailure::advice`]. A retry with the same id never repeats the work.
    ///
    /// # Cancel safety
    /// A submitted transaction continues if the future is dropped.
    pub async fn commit(&self, txn: TxnId, branches: Vec<Branch>) -> Result<Outcome, CommitFailure> {
        let (reply, response) = oneshot::channel();
        self.submit(Command::Commit { request: Request { txn, branches }, reply })?;
        response.await.map_err(|_| HandleError::Ended)?.map_err(CommitFailure::Rejected)
    }

    /// Like [`DriverHandle::commit`], with a timeout.
    ///
    /// # Errors
    /// Also [`CommitFailure::TimedOut`].
    pub async fn commit_within(
        &self,
        limit: Duration,
        txn: TxnId,
        branches: Vec<Branch>,
    ) -> Result<Outcome, CommitFailure> {
        tokio::time::timeout(limit, self.commit(txn, branches)).await.map_err(|_| CommitFailure::TimedOut)?
    }

    /// Describes every transaction that this node's machines know.
    /// [`Phase::is_in_doubt`](crate::commit::Phase::is_in_doubt) finds those that wait for an outcome.
    ///
    /// # Errors
    /// If the driver is busy or has stopped.
    pub async fn view(&self) -> Result<Vec<View>, HandleError> {
        let (reply, response) = oneshot::channel();
        self.submit(Command::View { reply })?;
        response.await.map_err(|_| HandleError::Ended)
    }

    /// Resolves an in-doubt transaction manually. `by` names the operator and reason for the log. It may contradict the
    /// coordinator's decision: then [`Event::Damage`](crate::commit::Event) is reported at both ends.
    ///
    /// # Errors
    /// The outer error if the driver is unavailable; the inner one if there is nothing to resolve.
    pub async fn resolve(
        &self,
        role: Role,
        txn: TxnId,
        outcome: Outcome,
        by: &str,
    ) -> Result<Result<(), ResolveError>, HandleError> {
        let (reply, response) = oneshot::channel();
        let by = Bytes::copy_from_slice(by.as_bytes());
        self.submit(Command::Resolve { role, txn, outcome, by, reply })?;
        response.await.map_err(|_| HandleError::Ended)
    }

    /// Forgets a heuristic outcome after an operator has dealt with it.
    ///
    /// # Errors
    /// The outer error if the driver is unavailable; the inner one if there is nothing to forget.
    pub async fn forget(&self, role: Role, txn: TxnId) -> Result<Result<(), ResolveError>, HandleError> {
        let (reply, response) = oneshot::channel();
        self.submit(Command::Forget { role, txn, reply })?;
        response.await.map_err(|_| HandleError::Ended)
    }

    /// Stops the driver immediately and closes the log cleanly. Unfinished transactions resume at the next start.
    pub async fn stop(&self) -> DriverExit {
        let _ = self.requests.send(Command::Stop).await;
        self.exit().await
    }

    /// Waits until the driver stops.
    pub async fn exit(&self) -> DriverExit {
        let mut exited = self.exited.clone();
        match exited.wait_for(Option::is_some).await {
            Ok(exit) => exit.clone().unwrap_or(DriverExit::Panicked),
            Err(_) => DriverExit::Panicked,
        }
    }

    /// The driver's counters since it started.
    pub fn stats(&self) -> &DriverStats {
        &self.stats
    }

    fn submit(&self, command: Command) -> Result<(), HandleError> {
        self.requests.try_send(command).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => HandleError::Busy,
            mpsc::error::TrySendError::Closed(_) => HandleError::Ended,
        })
    }
}
