//! The interface between the queue's background tasks and the outside world.
//!
//! A task is an `async fn` that awaits only the methods of [`TaskIo`], one at a time. The server implements them in
//! `shell.rs`. A simulator uses `simulated.rs` and polls the same task deterministically.
//!
//! A task keeps nothing that must survive. It may be dropped at any `await`, and a new one starts over.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use triune_member::api::{RequestError, Time};
use triune_transport::GroupId;

use crate::store::requests::QueueCall;

/// The I/O of a background task in one group.
pub trait TaskIo {
    /// Returns the group that the task works in.
    fn group(&self) -> GroupId;

    /// Returns the cluster's time, or `None` until the member has learned it.
    fn time(&self) -> Option<Time>;

    /// Whether the member leads the group. It only saves duplicate work, so it may be stale.
    fn is_leader(&self) -> bool;

    /// Sends a call to the group.
    fn call<T>(&self, call: QueueCall<T>) -> impl Future<Output = Result<T, RequestError>>;

    /// Runs `work`, which may block on segment files or compute for a while.
    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, TaskError>>;

    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Stores an object in the bucket.
    fn put_object(&self, key: String, object: Bytes) -> impl Future<Output = Result<(), TaskError>>;

    /// Reads a part of an object, bypassing any cache. Returns `None` if the object is missing or too short.
    fn get_object(&self, key: String, bytes: Range<u64>) -> impl Future<Output = Result<Option<Bytes>, TaskError>>;

    /// Deletes an object from the bucket. It need not exist.
    fn delete_object(&self, key: String) -> impl Future<Output = Result<(), TaskError>>;

    /// Reports to the operator what a check of the bucket has found.
    fn report(&self, finding: Finding);
}

/// Something about the bucket that an operator must know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// An object that is in use is missing or corrupt.
    Lost {
        /// The object's name.
        key: String,
    },
    /// The group's token is missing, so this member sees a different bucket from the one that has the group's objects.
    WrongBucket {
        /// The name of the token's object.
        key: String,
    },
    /// The cluster is a copy or has one, so the group has abandoned its prefix.
    Copied {
        /// The start of the keys of the objects that will never be deleted.
        prefix: String,
    },
}

/// Why a task cannot continue a piece of work. A later attempt starts that piece again.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum TaskError {
    /// The member rejected a call. A write may still take effect.
    #[error(transparent)]
    Rejected(#[from] RequestError),
    /// A request to the bucket failed, and may still have taken effect. The bucket's client has logged the cause.
    #[error("a request to the bucket failed")]
    Bucket,
    /// The work of [`TaskIo::run_blocking`] panicked or was cancelled.
    #[error("reading the records failed")]
    Read,
    /// The member does not lead the group, or does not know the cluster's time yet.
    #[error("the member is not ready to lead the group")]
    NotLeading,
    /// The state has changed since the task read it, so a write had no effect.
    #[error("the state changed concurrently")]
    Outdated,
}

impl TaskError {
    /// Logs that `work` failed. Only a rejection is a warning: the other errors are routine, or already logged.
    pub(super) fn log(&self, work: &str) {
        match self {
            Self::Rejected(reason) => tracing::warn!(%reason, "{work} failed; retrying"),
            reason => tracing::debug!(%reason, "{work} failed; retrying"),
        }
    }
}

/// Sends a call to the group, unless the member has lost its leadership.
pub(super) async fn call_as_leader<T>(io: &impl TaskIo, call: QueueCall<T>) -> Result<T, TaskError> {
    if !io.is_leader() {
        return Err(TaskError::NotLeading);
    }
    Ok(io.call(call).await?)
}
