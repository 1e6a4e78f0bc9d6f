//! A log entry that can change any number of keys. It is applied in time slices, one per turn. `KvStore` calls `step`
//! until the write is done.
//!
//! ```text
//! change the keys ─▶ hand the events to the watches ─▶ read the previous KVs ─▶ respond
//! ```
//!
//! While such an entry is half applied, the state machine accepts no other input, so no client sees a partial write.
//! The other parts continue: heartbeats, votes and replication do not wait.
//!
//! Only the first step grows with the number of keys. Watches read a huge revision later by themselves, and `Reads` takes
//! over the reading of many previous KVs.

use triune_member::store::{Failure, Ticket};
use triune_storage::StoreError;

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
    Publishing(WriteResponse),
    /// The watches are up to date too.
    Responding(WriteResponse),
}

/// The response to an applied write. It may still lack the pairs that its deletions return.
#[derive(Debug)]
pub(super) struct WriteResponse {
    pub(super) reply: KvReply,
    pairs: mvcc::DeletedKvs,
}

/// The recipient of a write's response.
#[derive(Clone, Copy, Debug)]
pub(super) enum Receiver {
    /// The client waits at another member.
    Remote,
    /// This client, who can get the response after later entries are applied.
    Client(Ticket),
    /// A transaction across stores, which needs the response before its entry ends.
    Transaction,
}

impl SlicedWrite {
    /// Runs until the write is `Responding` or `budget` is spent.
    pub(super) fn step(
        mut self,
        store: &mut Store,
        hub: &mut WatcherHub,
        leases: &mut mvcc::LeaseClock,
        budget: &mut Budget,
    ) -> Result<Self, Failure> {
        let answer = match self {
            Self::Delete(ref mut write) => write
                .step(store, budget)
                .map(|(result, pairs)| WriteResponse { reply: KvReply::DeleteRange(result), pairs }),
            Self::Txn(ref mut write) => {
                write.step(store, budget)?.map(|(result, pairs)| WriteResponse { reply: KvReply::Txn(result), pairs })
            }
            Self::Revoke(ref mut write, id) => {
                let result = write.step(store, budget)?;
                if result.is_some() {
                    leases.revoked(id);
                }
                result.map(|_| WriteResponse { reply: KvReply::LeaseRevoke, pairs: mvcc::DeletedKvs::default() })
            }
            Self::Publishing(answer) => {
                let done = hub.publish(store, budget)?;
                return Ok(if done { Self::Responding(answer) } else { Self::Publishing(answer) });
            }
            Self::Responding(_) => None,
        };
        match answer {
            Some(answer) => Self::Publishing(answer).step(store, hub, leases, budget),
            None => Ok(self),
        }
    }
}

impl WriteResponse {
    /// Returns the size of the previous KVs that the complete reply has.
    pub(super) const fn pairs_bytes(&self) -> u64 {
        self.pairs.bytes()
    }

    /// Reads a slice of the previous KVs. Returns whether the reply is complete, and must not be called after that.
    pub(super) fn step(&mut self, store: &Store, budget: &mut Budget) -> Result<bool, StoreError> {
        if !self.pairs.step(store, budget)? {
            return Ok(false);
        }
        match &mut self.reply {
            KvReply::DeleteRange(result) => self.pairs.fill(result),
            KvReply::Txn(result) => self.pairs.fill_txn(result),
            _ => {}
        }
        Ok(true)
    }
}
