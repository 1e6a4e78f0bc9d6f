//! Reads in two steps, so that the thread that owns the queue never waits for a disk.

use std::fmt;
use std::sync::Arc;

use triune_storage::{OrderedStore, StoreError};

use super::rows::{self, PartitionId};
use crate::{QueueError, tables};

/// A read whose result is decided but may still be on disk. It does not borrow the queue.
pub trait Plan: Send + 'static {
    /// The result for one partition.
    type Item: Send + 'static;

    /// Returns whether [`Plan::finish`] reads the store or searches records.
    fn is_slow(&self) -> bool;

    /// Returns the results in the order of the request.
    fn finish(self) -> Vec<Result<Self::Item, QueueError>>;
}

/// The store that holds evicted chunks. It takes no part in comparing or printing plans.
#[derive(Clone)]
pub(super) struct Store(pub(super) Arc<dyn OrderedStore>);

impl Store {
    /// Visits chunks from the one that contains `offset` until `visit` returns true. Running out of chunks is an error.
    pub(super) fn read_until(
        &self,
        id: PartitionId,
        offset: i64,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), QueueError> {
        let (from, below) = (id.key_with(offset + 1), id.key_with(i64::MAX));
        let mut done = false;
        let scanned = self.0.view().and_then(|view| {
            view.scan(tables::RECORDS, rows::between(&from, &below), false, &mut |_, chunk| {
                done = visit(chunk);
                !done
            })
        });
        scanned.map_err(|error| failed(id, &error))?;
        if !done {
            tracing::warn!(?id, offset, "records are missing; this is harmless if the topic was just deleted");
            return Err(QueueError::Storage);
        }
        Ok(())
    }

    /// Returns an offset below which all records are older than `timestamp_ms`.
    pub(super) fn offset_before(&self, id: PartitionId, timestamp_ms: i64) -> Result<i64, QueueError> {
        let (from, below) = (id.key(), id.key_with(timestamp_ms));
        let mut offset = 0;
        let scanned = self.0.view().and_then(|view| {
            view.scan(tables::TIMES, rows::between(&from, &below), true, &mut |_, value| {
                offset = value.try_into().map_or(0, i64::from_be_bytes);
                false
            })
        });
        scanned.map(|()| offset).map_err(|error| failed(id, &error))
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Store")
    }
}

impl PartialEq for Store {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Store {}

fn failed(id: PartitionId, error: &StoreError) -> QueueError {
    tracing::error!(?id, %error, "cannot read records from disk");
    QueueError::Storage
}
