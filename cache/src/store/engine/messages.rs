//! The requests and responses of the cache's store.
//!
//! Reads are [`Query`]s, and writes are in `op.rs`. [`Input`] and [`Event`] travel between the store and the Redis
//! service of the same member.

use bytes::Bytes;
use triune_txn::global::Vote;

use super::Finished;
use crate::model::keyspace::KeyUses;
use crate::model::partition::{Ownership, Routing, StepResult};
use crate::store::txn::TxnId;
use crate::store::txn::{self, Txn};
use crate::{Batch, Budget, ChangedKeys, Loan, Policy, Publication, ReadyKey, Replies, Stats};

/// A request that a replica serves without a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Query {
    /// Runs commands that do not write. `now_ms` is the caller's clock in Unix milliseconds.
    Batch { batch: Batch, now_ms: u64 },
    /// Returns the version of each key, for `WATCH`.
    Versions { db: u8, keys: Vec<Bytes> },
    /// Returns this replica's stats.
    Stats,
    /// Returns what the group's log says about slots.
    Ownership,
    /// In group 0, returns the newest layout that this member knows, of any group.
    Slots,
    /// In group 0, returns the function libraries unless they have the version `known`.
    Catalog { known: u64 },
    /// Acquires or releases the [`Loan`]. It changes only the leader's local state, so it bypasses the log like a read.
    Loan(LoanControl),
}

/// A request by scripts to acquire or release the leader's keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoanControl {
    /// Borrows the keyspace. Other writes are blocked until it is returned.
    Acquire {
        /// The number of earlier attempts of the same scripts.
        failures: u32,
    },
    /// Ends the borrow with this ID, for which no commit will be logged.
    Release(u64),
}

/// The result of an operation or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheReply {
    /// The batch ran. Errors of single commands are among the replies.
    Replies(Replies),
    /// The batch cannot be served as a read. Send it as an operation.
    NeedsLog(Batch),
    /// The version of each key of [`Query::Versions`].
    Versions(Vec<u64>),
    /// The response to [`Query::Stats`]. Hits and misses count this member's reads only.
    Stats(Box<Stats>),
    /// One result for each step of the branch that was taken.
    Txn(Vec<txn::StepResult>),
    /// The response to [`Op::Step`](super::Op::Step).
    Step(StepResult),
    /// The response to [`Query::Ownership`].
    Ownership(Box<Ownership>),
    /// The response to [`Query::Slots`].
    Slots(Box<Routing>),
    /// The response to [`Query::Catalog`] with the version, and with the encoded libraries unless that is the known
    /// one.
    Catalog(u64, Option<Bytes>),
    /// The response to [`LoanControl::Acquire`].
    Loan(Loan),
    /// The response to [`LoanControl::Acquire`] if this member does not lead or is busy. Retry later.
    LoanUnavailable,
    /// The response to a transaction that is being [prepared](Txn::prepare).
    Vote(Vote),
    /// The operation has no result.
    Done,
}

/// A message from this member's Redis service.
#[derive(Debug)]
pub enum Input {
    /// The response to [`Event::Prepare`]: the transaction now carries the outcome of its scripts.
    Prepared(TxnId, Box<Txn>),
    /// Replaces the settings of eviction, after a `CONFIG SET`.
    Eviction {
        /// Replaces [`Limits::policy`].
        policy: Policy,
        /// `maxmemory` if that was set, with 0 for no limit.
        bytes_max: Option<u64>,
    },
    /// For the leader: the [`Event::Used`] of another member.
    Used(KeyUses),
    /// For group 0: what the service has learned about the slots. Transactions find their keys by it.
    Routing(Box<Routing>),
    /// The result of work on another thread.
    Finished(Box<Finished>),
}

/// A message to this member's Redis service.
#[derive(Debug)]
pub enum Event {
    /// Blocked commands may continue at these keys. `None` represents all keys.
    Ready(Option<Vec<ReadyKey>>),
    /// Tracking clients must drop these keys.
    Changed(ChangedKeys),
    /// In a data group, follows the events of an entry that has changed keys, and precedes `Begin`. It has the replica's
    /// count of changes.
    ChangeCount(u64),
    /// This replica has served reads of these keys. Pass them to the leader, which chooses the keys to evict.
    Used(KeyUses),
    /// A snapshot has replaced the state, so any key may be ready.
    Installed,
    /// The group's slots or leaders have changed, or the service may not know them yet.
    Ownership(Box<Ownership>),
    /// This member leads this term and has applied all entries of earlier terms.
    Begin(u64),
    /// Run the transaction's scripts. The leader proposes the transaction after the response.
    Prepare(TxnId, Txn),
    /// Follows [`Input::Prepared`]. No later borrow of the keyspace can overtake it.
    Proposed(TxnId),
    /// A transaction has published these messages. Deliver them to this member's subscribers.
    Published(Vec<Publication>),
    /// A transaction has released its keys. Retry the requests that were rejected because of a locked key.
    Released,
    /// The transaction of a `Prepare` has ended before its response.
    Abandon(TxnId),
}

/// What the store adds to the member's status, summed over the groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The votes whose keys are still locked. A transaction has one in each of its groups, except group 0.
    pub prepared: u64,
    /// Whether an import from Redis has not cut over, so that its keys do not expire.
    pub has_open_import: bool,
    /// The votes since bootstrap.
    pub votes: u64,
    /// The keys in this member's replicas.
    pub keys: u64,
    /// The memory of those keys and their values.
    pub used_bytes: u64,
    /// The part of that memory which the policy cannot evict.
    pub pinned_bytes: u64,
    /// This member's limit on `used_bytes`, or 0 for none. It is not a sum.
    pub maxmemory: u64,
    /// The keys that this member's replicas have removed after their deadline.
    pub expired: u64,
    /// The keys that this member's replicas have removed to make space.
    pub evicted: u64,
    /// Keyspace hits on this member's replicas.
    pub hits: u64,
    /// Keyspace misses on this member's replicas.
    pub misses: u64,
}

/// This member's settings.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The work budget of one turn. An operation or a read above it goes to another thread. By default there is no
    /// limit.
    pub turn_budget: Budget,
    /// The eviction policy of the groups that this member leads.
    pub policy: Policy,
    /// The limit on this member's keys, or 0 for none. While all keys are in group 0, each write states the one that counts.
    pub maxmemory: u64,
    /// The memory for rows that are encoded ahead of their flush. Default 256 MiB, which is twice the backlog at which a
    /// member with ample memory stops applying.
    pub taken_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { turn_budget: Budget::UNLIMITED, policy: Policy::default(), maxmemory: 0, taken_bytes_max: 256 << 20 }
    }
}
