//! Applies logged operations deterministically. A rejection depends only on replicated state and precedes the first
//! write. Only a disk failure can differ between members, and it stops the member.
//!
//! Each method takes the entry's log index, and ends with `end` (keys have changed), `seal` (something else has) or
//! `reject`. All three record that index and add the entry to the digest.

use triune_storage::{Index, StoreError};

use super::budget::Budget;
use super::error::{ApplyError, CompactError, LeaseGrantError, NoRejection, PutError};
use super::op::{CompactOp, LeaseCheckpointOp, LeaseGrantOp, LeaseId, PutOp};
use super::outcome::{Applied, CompactResult, Events, LeaseCheckpointResult, LeaseGrantResult, PutResult};
use super::store::{Store, Write};
#[cfg(test)]
use super::{error::LeaseRevokeError, op::LeaseRevokeOp, outcome::LeaseRevokeResult, write::RevokeWrite};
#[cfg(feature = "testing")]
use super::{
    error::TxnError,
    op::{DeleteRangeOp, TxnOp},
    outcome::{DeleteRangeResult, TxnResult},
    write::{DeleteWrite, TxnWrite, WriteStep},
};

/// The result of applying a logged operation.
pub type ApplyResult<T, E> = Result<Applied<T>, ApplyError<E>>;

impl Store {
    /// Writes one key.
    ///
    /// # Errors
    /// [`PutError`], or a storage error.
    pub fn apply_put(&mut self, index: Index, op: &PutOp) -> ApplyResult<PutResult, PutError> {
        if let Err(error) = self.check_put_state(op) {
            self.reject(index);
            return Err(ApplyError::Rejected(error));
        }
        let mut write = self.begin(index);
        let result = self.put_in(&mut write, op)?;
        self.end(&write);
        Ok(Applied { result, events: self.last_events() })
    }

    /// Deletes a range in one call.
    ///
    /// # Errors
    /// If the underlying store fails.
    #[cfg(feature = "testing")]
    pub fn apply_delete_range(
        &mut self,
        index: Index,
        op: &DeleteRangeOp,
    ) -> ApplyResult<DeleteRangeResult, NoRejection> {
        let mut write = DeleteWrite::new(self, index, op.clone());
        self.apply_whole(|store, budget| {
            let Some((mut result, mut pairs)) = write.step(store, budget) else { return Ok(None) };
            pairs.step(store, budget)?;
            pairs.fill(&mut result);
            Ok(Some(result))
        })
    }

    /// Runs a transaction in one call.
    ///
    /// # Errors
    /// [`TxnError`], or a storage error.
    #[cfg(feature = "testing")]
    pub fn apply_txn(&mut self, index: Index, op: &TxnOp) -> ApplyResult<TxnResult, TxnError> {
        let mut write = TxnWrite::new(self, index, op.clone());
        self.apply_whole(|store, budget| {
            let Some((mut result, mut pairs)) = write.step(store, budget)? else { return Ok(None) };
            pairs.step(store, budget)?;
            pairs.fill_txn(&mut result);
            Ok(Some(result))
        })
    }

    /// Makes a compaction effective immediately. Later flushes remove the rows.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn apply_compact(&mut self, index: Index, op: &CompactOp) -> ApplyResult<CompactResult, CompactError> {
        let error = if op.revision <= self.compacted {
            Some(CompactError::Compacted { compacted: self.compacted })
        } else if op.revision > self.revision {
            Some(CompactError::FutureRev { current: self.revision })
        } else {
            None
        };
        if let Some(error) = error {
            self.reject(index);
            return Err(ApplyError::Rejected(error));
        }
        self.set_compacted(op.revision);
        self.seal(index, &[TAG_COMPACT, op.revision]);
        Ok(Applied { result: CompactResult { revision: self.revision }, events: Events::default() })
    }

    /// Creates a lease.
    ///
    /// # Errors
    /// [`LeaseGrantError`].
    pub fn apply_lease_grant(
        &mut self,
        index: Index,
        op: &LeaseGrantOp,
    ) -> ApplyResult<LeaseGrantResult, LeaseGrantError> {
        if let Err(error) = self.leases.grant(op.id, op.ttl_s, index) {
            self.reject(index);
            return Err(ApplyError::Rejected(error));
        }
        self.seal(index, &[TAG_GRANT, op.id, op.ttl_s]);
        let result = LeaseGrantResult { revision: self.revision, id: op.id, ttl_s: op.ttl_s };
        Ok(Applied { result, events: Events::default() })
    }

    /// Revokes a lease and deletes its keys in one revision, in one call. The server does this incrementally.
    ///
    /// # Errors
    /// [`LeaseRevokeError`].
    #[cfg(test)]
    pub(crate) fn apply_lease_revoke(
        &mut self,
        index: Index,
        op: &LeaseRevokeOp,
    ) -> ApplyResult<LeaseRevokeResult, LeaseRevokeError> {
        let mut write = RevokeWrite::new(self, index, *op);
        self.apply_whole(|store, budget| write.step(store, budget))
    }

    /// Records the remaining time of leases. Unknown leases are skipped, because a revoke may have come first.
    ///
    /// # Errors
    /// None.
    pub(crate) fn apply_lease_checkpoint(
        &mut self,
        index: Index,
        op: &LeaseCheckpointOp,
    ) -> ApplyResult<LeaseCheckpointResult, NoRejection> {
        let mut effect = vec![TAG_CHECKPOINT];
        for checkpoint in &op.checkpoints {
            if self.leases.checkpoint(checkpoint.id, checkpoint.remaining_s, checkpoint.granted) {
                effect.extend([checkpoint.id, checkpoint.remaining_s]);
            }
        }
        self.seal(index, &effect);
        Ok(Applied { result: LeaseCheckpointResult { revision: self.revision }, events: Events::default() })
    }

    /// Checks a put against the current state. etcd checks the lease first.
    pub(super) fn check_put_state(&self, op: &PutOp) -> Result<(), PutError> {
        if op.lease != 0 && self.leases.get(op.lease).is_none() {
            return Err(PutError::LeaseNotFound);
        }
        if (op.ignore_value || op.ignore_lease) && !self.exists(&op.key) {
            return Err(PutError::KeyNotFound);
        }
        Ok(())
    }

    /// Whether the key exists at the current revision.
    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.index.exists(key)
    }

    /// The lease that the key is attached to at the current revision, or 0.
    pub(crate) fn lease_of(&self, key: &[u8]) -> LeaseId {
        self.index.lease_of(key)
    }

    pub(super) fn put_in(&mut self, write: &mut Write, op: &PutOp) -> Result<PutResult, StoreError> {
        // The previous pair may be on disk, so it is read only if the request needs it.
        let previous = if op.prev_kv || op.ignore_value || op.ignore_lease {
            self.reader().get(&op.key, write.current())?
        } else {
            None
        };

        let mut value = op.value.clone();
        let mut lease = op.lease;
        if op.ignore_value || op.ignore_lease {
            // The key existed before the transaction, but an earlier step may have deleted it. In that case, use the
            // pair from before the transaction.
            let kept = match &previous {
                Some(previous) => Some(previous.clone()),
                None => self.reader().get(&op.key, write.main() - 1)?,
            };
            if let Some(kept) = kept {
                if op.ignore_value {
                    value = kept.value;
                }
                if op.ignore_lease {
                    lease = kept.lease;
                }
            }
        }

        self.write_put(write, op.key.clone(), value, lease);
        Ok(PutResult { revision: write.main(), prev_kv: previous.filter(|_| op.prev_kv) })
    }

    /// Removes deleted keys from the lease table, as many as `budget` allows. Call it while the table has stale keys.
    pub(crate) fn remove_stale_lease_keys(&mut self, budget: &mut Budget) {
        self.leases.remove_stale(&self.index, budget);
    }

    /// Removes a lease whose keys are deleted.
    pub(super) fn remove_lease(&mut self, index: Index, id: LeaseId) {
        self.leases.remove(id);
        self.seal(index, &[TAG_REVOKE, id]);
    }

    #[cfg(feature = "testing")]
    fn apply_whole<T, E: std::error::Error>(
        &mut self,
        step: impl FnOnce(&mut Self, &mut Budget) -> WriteStep<T, E>,
    ) -> ApplyResult<T, E> {
        let result = step(self, &mut Budget::unlimited())?.expect("an unlimited budget is never spent");
        self.remove_stale_lease_keys(&mut Budget::unlimited());
        Ok(Applied { result, events: self.last_events() })
    }
}

// These tags distinguish the kinds of entry in the digest.
const TAG_COMPACT: i64 = 1;
const TAG_GRANT: i64 = 2;
const TAG_REVOKE: i64 = 3;
const TAG_CHECKPOINT: i64 = 4;
