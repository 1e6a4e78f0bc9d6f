//! Delegates transactions across stores or groups to the application.
//!
//! The cache cannot depend on the other stores, so the application supplies a `Commits`. The event loop runs `call` for
//! each such transaction.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use triune_member::users::Principal;

use super::users::principal;
use crate::api::server::{CommitRequest, DurableResult};
use crate::store::txn::{Scripts, Watched};
use crate::{End, Replies};

/// Commits what the cache cannot commit alone. See [`CacheService::set_commits`](super::CacheService::set_commits).
#[async_trait]
pub trait Commits: fmt::Debug + Send + Sync {
    /// Runs all commands in one commit.
    ///
    /// # Cancel safety
    /// The future is dropped if the client disconnects. The transaction must still be atomic.
    async fn exec(&self, exec: Exec) -> Result<Executed, ExecError>;
}

/// The body of a `MULTI`, or a single `KV.*`, `MQ.*`, `TXN.*` or `SOURCE.WAIT`.
#[derive(Clone, Debug, Default)]
pub struct Exec {
    /// The client's user, if it authenticated with a password or a certificate.
    pub principal: Option<Principal>,
    /// Whether the replies must use RESP3. Write them with [`Writer`](crate::Writer).
    pub resp3: bool,
    /// The watched keys with their versions, for [`Txn::watches`](crate::store::txn::Txn::watches).
    pub watches: Vec<Watched>,
    /// Identifies the client if it has `CLIENT TRACKING` on, for [`Txn::tracker`](crate::store::txn::Txn::tracker).
    pub tracker: Option<u64>,
    /// The commands, each with the database that is selected for it. Empty if the transaction only has watches.
    pub commands: Vec<(u8, Vec<Bytes>)>,
    /// How scripts among the commands run, for [`Txn::allow_scripts`](crate::store::txn::Txn::allow_scripts).
    pub scripts: Option<Box<Scripts>>,
    /// Whether the error of a command is only its reply, as in Redis. Otherwise it aborts the transaction.
    pub is_plain: bool,
}

/// The outcome of an [`Exec`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The transaction has committed, with a RESP reply for each command.
    Now(Vec<Bytes>),
    /// An earlier attempt with the same id has committed, with these replies.
    Before(Vec<Bytes>),
    /// A guard or a watch has failed, and nothing has changed.
    GuardFailed,
}

/// Why an [`Exec`] has no replies.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// Nothing has changed. The client gets this text, which begins with an error code such as `ERR`.
    #[error("{0}")]
    Rejected(String),
    /// Like `Rejected`, because the user lacks a permission. The audit log records it.
    #[error("{0}")]
    Denied(String),
    /// The transaction may have taken effect. An error would imply that it did not, so the connection is closed.
    #[error("the outcome of the transaction is unknown")]
    Unknown,
}

/// Executes [`Effect::Commit`](crate::api::server::Effect::Commit), or rejects it if the application has no
/// [`Commits`].
pub(super) async fn call(commits: Option<Arc<dyn Commits>>, request: CommitRequest) -> DurableResult {
    let Some(commits) = commits else { return DurableResult::Rejected(ONLY_CACHE.into()) };
    let CommitRequest { by, resp3, watches, tracker, commands, scripts, is_plain } = request;
    let principal = by.is_some().then(|| principal(by));
    match commits.exec(Exec { principal, resp3, watches, tracker, commands, scripts, is_plain }).await {
        Ok(Executed::Now(parts)) => DurableResult::Replies(joined(parts)),
        Ok(Executed::Before(parts)) => DurableResult::Repeated(joined(parts)),
        Ok(Executed::GuardFailed) => DurableResult::Replies(Replies { end: End::WatchFailed, ..Replies::default() }),
        Err(ExecError::Rejected(error)) => DurableResult::Rejected(error),
        Err(ExecError::Denied(error)) => DurableResult::Denied(error),
        Err(ExecError::Unknown) => DurableResult::Unknown,
    }
}

fn joined(parts: Vec<Bytes>) -> Replies {
    let mut replies = Replies::default();
    for part in parts {
        replies.bytes.extend_from_slice(&part);
        replies.ends.push(replies.bytes.len());
    }
    replies
}

const ONLY_CACHE: &str = "UNSUPPORTED this server cannot commit across stores or groups; that needs a binary with \
    the key-value store, the cache and the queue";
