//! An adapter: any three functions that prepare, commit and roll back are a resource. For databases that keep their
//! own prepared transactions (`PREPARE TRANSACTION`, `XA PREPARE`), message brokers, files.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::resource::{Promise, Resource, ResourceError};
use crate::commit::{Redo, TxnId};

type PrepareFn = Arc<dyn Fn(TxnId, Bytes) -> Result<Promise, ResourceError> + Send + Sync>;
type FinishFn = Arc<dyn Fn(TxnId) -> Result<(), ResourceError> + Send + Sync>;
type ListFn = Arc<dyn Fn() -> Result<Vec<TxnId>, ResourceError> + Send + Sync>;

/// A resource made of functions. They may block: each call runs on a thread of tokio's blocking pool.
///
/// The external system stores its own prepared transactions, and `prepare` returns once they are durable. `commit` and
/// `rollback` must return `Ok` for repeated calls and unknown transactions.
#[derive(Clone)]
pub struct Closures {
    prepare: PrepareFn,
    commit: FinishFn,
    rollback: FinishFn,
    list_prepared: Option<ListFn>,
}

impl fmt::Debug for Closures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Closures").finish_non_exhaustive()
    }
}

impl Closures {
    /// A resource of these functions.
    pub fn new(
        prepare: impl Fn(TxnId, Bytes) -> Result<Promise, ResourceError> + Send + Sync + 'static,
        commit: impl Fn(TxnId) -> Result<(), ResourceError> + Send + Sync + 'static,
        rollback: impl Fn(TxnId) -> Result<(), ResourceError> + Send + Sync + 'static,
    ) -> Self {
        Self { prepare: Arc::new(prepare), commit: Arc::new(commit), rollback: Arc::new(rollback), list_prepared: None }
    }

    /// Adds a function that lists the prepared transactions. Recovery rolls back those that never voted yes.
    #[must_use]
    pub fn with_list_prepared(
        mut self,
        list_prepared: impl Fn() -> Result<Vec<TxnId>, ResourceError> + Send + Sync + 'static,
    ) -> Self {
        self.list_prepared = Some(Arc::new(list_prepared));
        self
    }
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, ResourceError> + Send + 'static,
) -> Result<T, ResourceError> {
    let joined = tokio::task::spawn_blocking(call).await;
    joined.unwrap_or_else(|error| Err(ResourceError::Failed { why: error.to_string() }))
}

#[async_trait]
impl Resource for Closures {
    async fn prepare(&self, txn: TxnId, body: Bytes) -> Result<Promise, ResourceError> {
        let prepare = Arc::clone(&self.prepare);
        blocking(move || prepare(txn, body)).await
    }

    async fn recover(&self, _txn: TxnId, _redo: Redo) -> Result<(), ResourceError> {
        // The external system keeps its prepared transactions across a crash, so there is nothing to restore.
        Ok(())
    }

    async fn commit(&self, txn: TxnId) -> Result<(), ResourceError> {
        let commit = Arc::clone(&self.commit);
        blocking(move || commit(txn)).await
    }

    async fn abort(&self, txn: TxnId) -> Result<(), ResourceError> {
        let rollback = Arc::clone(&self.rollback);
        blocking(move || rollback(txn)).await
    }

    async fn list_prepared(&self) -> Result<Vec<TxnId>, ResourceError> {
        let Some(list_prepared) = self.list_prepared.clone() else { return Ok(Vec::new()) };
        blocking(move || list_prepared()).await
    }
}
