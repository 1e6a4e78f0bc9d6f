//! A log entry that can change any number of keys. It is applied in *slices* of bounded work, one each time that the
//! member runs. `KvStore` calls `step` until the write is done.
//!
//! ```text
//! change the keys ─▶ hand the events to the watches ─▶ answer
//! ```
//!
//! While such an entry is half applied, the part of the member that applies entries and answers reads takes no other
//! input, so no client sees a part of it. The other parts continue: heartbeats, votes and replication do not wait.

use triune_member::api::Refusal;
use triune_storage::StoreError;

use super::KvError;
use super::messages::KvReply;
use crate::mvcc::{self, Budget, Store, WatcherHub};

/// A write in progress. [`KvStore`](super::KvStore) keeps it between two turns.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost every transaction an allocation")]
pub(super) enum SlicedWrite {
    Delete(mvcc::DeleteWrite),
    Txn(mvcc::TxnWrite),
    Revoke(mvcc::RevokeWrite, mvcc::LeaseId),
    /// The store is up to date and the watches are not.
    Publishing(Result<KvReply, Refusal>),
}

/// The outcome of one slice.
#[expect(clippy::large_enum_variant, reason = "a box would cost every transaction an allocation")]
pub(super) enum Sliced {
    Done(Result<KvReply, Refusal>),
    Paused(SlicedWrite),
}

impl SlicedWrite {
    /// Runs until the write is done or `budget` is spent.
    pub(super) fn step(
        mut self,
        store: &mut Store,
        hub: &mut WatcherHub,
        leases: &mut mvcc::LeaseClock,
        budget: &mut Budget,
    ) -> Result<Sliced, StoreError> {
        let result = match self {
            Self::Delete(ref mut write) => result_of(write.step(store, budget), KvReply::DeleteRange)?,
            Self::Txn(ref mut write) => result_of(write.step(store, budget), KvReply::Txn)?,
            Self::Revoke(ref mut write, id) => {
                let result = result_of(write.step(store, budget), |_| KvReply::LeaseRevoke)?;
                if matches!(result, Some(Ok(_))) {
                    leases.revoked(id);
                }
                result
            }
            Self::Publishing(result) => {
                let done = hub.publish(store, budget)?;
                return Ok(if done { Sliced::Done(result) } else { Sliced::Paused(Self::Publishing(result)) });
            }
        };
        match result {
            Some(result) => Self::Publishing(result).step(store, hub, leases, budget),
            None => Ok(Sliced::Paused(self)),
        }
    }
}

/// Converts the outcome of a slice into the client's answer, or into `None` if the write is paused.
fn result_of<T, E: std::error::Error + Into<KvError>>(
    step: mvcc::WriteStep<T, E>,
    answer: impl FnOnce(T) -> KvReply,
) -> Result<Option<Result<KvReply, Refusal>>, StoreError> {
    match step {
        Ok(result) => Ok(result.map(answer).map(Ok)),
        Err(mvcc::ApplyError::Refused(error)) => Ok(Some(Err(Refusal::own(Into::<KvError>::into(error))))),
        Err(mvcc::ApplyError::Store(error)) => Err(error),
    }
}
