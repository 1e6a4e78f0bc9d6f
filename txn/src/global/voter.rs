//! What a store does to take part in two-phase commit: it divides its part among the groups, votes, and locks keys.
//!
//! The coordinator uses [`Splitter`] and [`Shares`], and recovery uses [`Voter`]. The cache implements all three.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;

use bytes::Bytes;
use triune_member::MemberClient;
use triune_member::api::{Call, Header, Reply, RequestError};
use triune_member::store::{Engine, Op};
use triune_transport::{GroupId, Nanos};

use super::Branch;

/// Divides a store's part of a transaction among the groups that have its keys.
pub trait Splitter: fmt::Debug + Sync {
    /// Returns a local read that locates the keys. If its response is stale, a group fails with [`RetryReason::Moved`],
    /// and the coordinator retries.
    fn locate(&self) -> Call;

    /// Divides `op`, the part's operation, by `located`, the response to [`Self::locate`].
    ///
    /// # Errors
    /// If a step cannot run with its keys where they are.
    fn split(&self, op: &Op, located: Reply) -> Result<Box<dyn Shares>, RequestError>;

    /// Starts a call that [`Shares`] has made for a data group. The group's leader serves it, because this member may have
    /// no replica. It fails with [`RetryReason::NoLeader`] during an election.
    fn forward(&self, member_client: &MemberClient, call: Call, timeout: Option<Nanos>) -> ForwardedCall;
}

/// The response to [`Splitter::forward`].
pub type ForwardedCall = Pin<Box<dyn Future<Output = Result<(Header, Reply), RequestError>> + Send>>;

/// One store's part of a transaction, divided into one share per group.
pub trait Shares: fmt::Debug + Send {
    /// Lists the groups that have a share, in ascending order. There is at least one.
    fn groups(&self) -> Vec<GroupId>;
    /// Returns a group's share. With `prepare`, the operation only locks the keys and votes.
    fn op(&self, group: GroupId, prepare: Option<Prepare>) -> Op;
    /// Extracts the vote from the reply to a prepare. Returns `None` for any other reply.
    fn vote(&self, reply: Reply) -> Option<Vote>;
    /// Returns the operation of [`Voter::finish`]. Its reply has the branch's results, even if recovery ran it first.
    fn finish(&self, id: u64, outcome: Option<Branch>) -> Op;
    /// Encodes what [`Participant::recall`](super::Participant::recall) needs besides the reply of the deciding group.
    /// Returns `None` if a vote lacks its results, or if they are too large.
    fn keep(&self, votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes>;
    /// Joins the groups' replies into the one that a single group would have given. `None` if one has no results.
    fn merge(&self, branch: Branch, replies: BTreeMap<GroupId, Reply>) -> Option<Reply>;
}

/// A store that locks keys between its vote and the outcome, as [`Decisions`](super::Decisions) sees it.
///
/// The locks are replicated state. Nothing may read, change, evict or move a key while it is locked.
pub trait Voter: Engine {
    /// Lists the transactions that this replica has prepared and not finished.
    fn prepared(&self) -> impl Iterator<Item = PreparedTxn>;
    /// The [`Vote::serial`] of the last prepare that this replica has applied, or 0.
    fn last_serial(&self) -> u64;
    /// Returns the operation that runs a branch, or aborts with `None`, and releases the keys. Nothing may reject it.
    /// It has no effect unless the transaction `id` is prepared.
    fn finish(id: u64, outcome: Option<Branch>) -> Self::Op;
}

/// The request of phase 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prepare {
    /// A random number. Each attempt at a transaction has its own.
    pub id: u64,
    /// The last log time at which group 0 can decide to commit.
    pub deadline_ms: u64,
    /// Whether the prepare may wait for keys that another transaction has locked. If not, it gets
    /// [`RetryReason::Locked`].
    pub waits: bool,
}

impl Prepare {
    /// A group rejects a deadline that is further ahead, because a dead coordinator would block its keys that long.
    pub const LOCK_MS_MAX: u64 = 16_000;
}

/// The response of phase 1. The group has locked the keys, and can run each branch that it has not vetoed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// Counts the group's prepares from 1.
    pub serial: u64,
    /// Whether the compares of this share hold.
    pub compares_hold: bool,
    /// The branches that cannot run, each with the reason.
    pub vetoes: Vec<(Branch, RequestError)>,
    /// The encoded reply that the success branch will give, if the group knows it and it is small enough to keep.
    pub results: Option<Bytes>,
}

/// A transaction that a group has prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreparedTxn {
    /// The attempt's [`Prepare::id`].
    pub id: u64,
    /// The attempt's [`Prepare::deadline_ms`].
    pub deadline_ms: u64,
    /// The [`Vote::serial`] with which the group voted.
    pub serial: u64,
}

/// Why a group rejects one attempt at a transaction. The coordinator retries. A client sees only [`Self::Stale`], once
/// the coordinator has stopped retrying.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RetryReason {
    /// Lock the groups in order, and wait for the keys.
    #[error("another transaction holds a key")]
    Locked,
    /// Locate the keys again.
    #[error("a key is in another group")]
    Moved,
    /// Retry, and run the scripts again. A transaction without scripts gets this too, if it has waited for seconds
    /// behind those of another client.
    #[error("the transaction waited too long behind a script, or other clients keep changing its scripts' keys")]
    Stale,
    /// Allow more time.
    #[error("the transaction missed its deadline")]
    Late,
    /// Retry after a short delay.
    #[error("a backup has paused the transactions across groups")]
    Paused,
    /// Retry after a short delay.
    #[error("a group with a key of the transaction has no leader")]
    NoLeader,
}

impl From<RetryReason> for RequestError {
    fn from(reason: RetryReason) -> Self {
        Self::own(reason)
    }
}
