//! One commit across the stores and the groups of a member: a row, a cache key and a record change together or not
//! at all.
//!
//! Group 0 contains all stores, and the cache's keys can also be in data groups.
//!
//! A [`Transaction`] has one part for each store that it concerns: that store's compares, and its steps for both
//! branches. If the compares of all parts hold, all parts take their success branch, and otherwise their failure
//! branch.
//!
//! This module is for authors of stores. Applications use `Client::txn` of `triune-node`, which adds typed values,
//! retries, the audit log and traces.
//!
//! # In one group: one entry
//! ```text
//!               ┌─ part::<TxnOp>() ─┐
//! Transaction ──┼─ part::<Txn>() ───┼─▶ one log entry ─▶ every member applies it ─▶ Committed::take
//!               └─ …               ─┘
//! ```
//! The stores of one group share a log, so they need no protocol. The entry is the decision. Each member asks every
//! store for its vote when it applies the entry, and all get the same votes. If one store rejects its branch, none
//! changes. A store that must run its steps to find their errors goes [first](Order::First), and rejects while it runs.
//!
//! # Retries
//! A transaction can have an id: see [`Once`]. Its entry then stores the replies of all parts with that id, and a
//! repeat gets them from there.
//!
//! # Across groups: two-phase commit
//! All parts run in group 0, except that of a store with a [`Splitter`]: the cache. If it has keys in other groups,
//! those are the participants of two-phase commit (Gray, "Notes on Data Base Operating Systems", 1978), in the variant
//! *presumed abort* (Mohan, Lindsay and Obermarck, "Transaction Management in the R* Distributed Database Management
//! System", 1986). Each line is one entry in a replicated log:
//!
//! ```text
//!                 Coordinator          group 0              each other group
//! phase 1         ├─ prepare ─────────────────────────────▶ lock the keys, compare, check both branches
//! (voting)        ◀─ vote ─────────────────────────────────┘
//! commit point    ├─ the votes ──────▶ run the own parts,
//!                 ◀─ the branch ────── record the decision
//! phase 2         ├─ commit, or abort ────────────────────▶ run the branch, release the keys
//! (completion)    ◀─ results ──────────────────────────────┘
//! ```
//! The coordinator runs at the member that the client called, and keeps nothing. Its log is the store
//! [`Decisions`]. Group 0 votes and decides in one entry, like the *last agent* of Samaras et al. ("Two-Phase Commit
//! Optimizations in a Commercial Distributed Environment", 1995), so its own keys are never locked.
//!
//! 1. A transaction commits if and only if group 0 applies its decision. That needs the vote of every other group,
//!    and a log time up to the transaction's deadline.
//! 2. A group that has voted can run each branch that it has not vetoed. Its locks last until it learns the outcome,
//!    and nothing else reads or changes those keys. This is strict two-phase locking, so no client sees half a
//!    transaction.
//! 3. A group aborts only if the coordinator knows that there will be no decision, or if group 0 has passed the
//!    deadline without one. Log time never decreases, and safety rests on no other clock.
//! 4. A decision is forgotten only after every group has reported that it has applied its prepare and released the keys.
//! 5. A transaction waits for keys only in groups above those in which it has locks, so there is no deadlock.
//! 6. If the coordinator stops, the leaders finish the transaction from their own replicas of group 0.
//!
//! # The other protocols of this crate
//! Two-phase commit blocks when the coordinator's log is unreachable. The modules `three_phase`, `e3pc` and
//! `paxos_commit` each solve that for sites with a single disk. Here every log is replicated already, so the protocol
//! blocks only while a group has no quorum. Paxos Commit has the same guarantee and saves a message delay, but needs a
//! consensus instance for each vote (Gray and Lamport, "Consensus on Transaction Commit", 2006). This module does not
//! use the machines of `two_phase` either: they bring their own log, retries and recovery, which a group provides.

#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "only that feature exports it"))]
mod coordinator;
mod cursors;
mod decisions;
pub mod limits;
mod once;
mod plain;
mod shell;
mod voter;

use std::any::{Any, TypeId};
use std::fmt;
use std::future::ready;
use std::pin::Pin;

use bytes::Bytes;
use triune_member::api::{Header, Reply, RequestError, WaitPolicy};
pub use triune_member::store::Branch;
use triune_member::store::{KeptReplies, Op};
use triune_member::users::Principal;
use triune_member::{ErrorKind, MemberClient};

#[cfg(feature = "testing")]
pub use self::coordinator::{Coordinator, Next, Now, is_for_data_group};
pub use self::cursors::{CursorGuard, CursorQuery, CursorStep, CursorTxn, Cursors};
pub use self::decisions::{Decide, DecisionLog, DecisionOp, Decisions};
pub use self::once::{KeptReply, Once, Recall, UsedId};
pub use self::voter::{ForwardedCall, Prepare, PreparedTxn, RetryReason, Shares, Splitter, Vote, Voter};

/// One store's part of a transaction. The default has no compares and no steps.
pub trait Participant: Any + fmt::Debug + Default + Send {
    /// A read or a write in a branch.
    type Step;
    /// What the steps of the branch that was taken return.
    type Results;

    /// Set for a store whose keys can be in any group. A transaction can have one such part.
    const SPLITTER: Option<&'static dyn Splitter> = None;

    /// Where the part runs among the others.
    const ORDER: Order = Order::Middle;

    /// Whether this member knows that keys of the part can be outside group 0. If not, the transaction first tries without
    /// locating them. Only a part with a [splitter](Self::SPLITTER) can return true.
    fn is_spread(&self, _member_client: &MemberClient) -> bool {
        false
    }

    /// Returns the steps of a branch, in the order in which they run.
    fn steps(&mut self, branch: Branch) -> &mut Vec<Self::Step>;
    /// Returns the store's operation. It must be one that the store can apply in an entry with others.
    fn into_op(self) -> Op;
    /// Returns `None` if `reply` does not belong to that operation.
    fn results(reply: Reply) -> Option<Self::Results>;

    /// Rebuilds the reply that [`Engine::encode_reply`](triune_member::store::Engine::encode_reply) has encoded.
    /// `elsewhere` is the result of [`Shares::keep`], or empty if the transaction needed no other group.
    fn recall(_kept: &KeptReplies, _elsewhere: &Bytes) -> Option<Reply> {
        None
    }

    /// Runs once before anything is proposed. The store fills in this member's settings, and checks the limits that
    /// the deciding entry cannot see. An error rejects the transaction.
    fn before_commit(&mut self, _: &MemberClient) -> impl Future<Output = Result<(), RequestError>> + Send {
        ready(Ok(()))
    }

    /// Runs after the commit. The store waits until every client can see its changes, and completes its `reply`. An
    /// error is reported as an unknown outcome.
    fn after_commit(reply: Reply, _: &MemberClient) -> impl Future<Output = Result<Reply, RequestError>> + Send {
        ready(Ok(reply))
    }
}

/// The place of a part in its entry. Parts with the same place run in the order of their first use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Order {
    /// The part may still reject the transaction while it runs. Only one part can be first.
    First,
    /// The part has no such need.
    Middle,
    /// The part keeps the replies of the others.
    Last,
}

/// Compares and steps for any number of stores.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The parts in the order in which they run.
    parts: Vec<Box<dyn AnyPart>>,
}

impl Transaction {
    /// Returns a store's part, to add compares and set options. It is created at its first use.
    pub fn part<P: Participant>(&mut self) -> &mut P {
        let found = self.parts.iter().position(|part| part.kind() == TypeId::of::<P>());
        let at = match found {
            Some(at) => at,
            None => {
                let at = self.parts.partition_point(|part| part.order() <= P::ORDER);
                self.parts.insert(at, Box::new(P::default()));
                at
            }
        };
        let part = self.parts.get_mut(at).and_then(|part| (&mut **part as &mut dyn Any).downcast_mut());
        part.expect("the part was found or added")
    }

    /// Returns a store's part, if the transaction has one.
    pub fn get<P: Participant>(&self) -> Option<&P> {
        self.parts.iter().find_map(|part| (&**part as &dyn Any).downcast_ref())
    }

    /// Appends a step to a branch of a store's part.
    pub fn push<P: Participant>(&mut self, branch: Branch, step: P::Step) {
        self.part::<P>().steps(branch).push(step);
    }
}

/// On whose behalf a transaction runs, and how its client waits.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The user whose permissions all parts need. `None` has all permissions.
    pub principal: Option<Principal>,
    /// The timeout of the whole transaction, and whether each of its calls requires a leader.
    pub wait: WaitPolicy,
}

/// Why a transaction has no results.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Nothing has changed, and nothing will. The rejection says whether a retry can succeed.
    #[error(transparent)]
    Rejected(RequestError),
    /// The transaction takes effect completely or not at all, possibly later. Retry only if it has a guard.
    #[error(transparent)]
    Unknown(RequestError),
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        if error.is_outcome_unknown() { Self::Unknown(error) } else { Self::Rejected(error) }
    }
}

impl From<Error> for RequestError {
    fn from((Error::Rejected(rejection) | Error::Unknown(rejection)): Error) -> Self {
        rejection
    }
}

impl From<Error> for triune_member::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Unknown(_) => ErrorKind::OutcomeUnknown,
            // A read before the commit has timed out.
            Error::Rejected(rejection) if rejection.is_outcome_unknown() => ErrorKind::Unavailable,
            Error::Rejected(rejection) if rejection.as_own::<RetryReason>().is_some() => ErrorKind::Unavailable,
            Error::Rejected(rejection) => rejection.into(),
        };
        Self::new(kind, RequestError::from(error))
    }
}

/// The outcome of a transaction.
#[derive(Debug)]
pub struct Committed {
    /// The header of the entry that decided the transaction.
    pub header: Header,
    /// The branch that all stores took.
    pub branch: Branch,
    /// Whether an earlier transaction with the same [id](Once) has committed, and these are its results. The header is
    /// then empty.
    pub is_repeat: bool,
    replies: Vec<(TypeId, Reply)>,
}

impl Committed {
    /// Removes and returns the results of a store. `None` if the transaction had no such part.
    pub fn take<P: Participant>(&mut self) -> Option<P::Results> {
        let at = self.replies.iter().position(|(kind, _)| *kind == TypeId::of::<P>())?;
        P::results(self.replies.swap_remove(at).1)
    }
}

/// The object-safe part of [`Participant`].
trait AnyPart: Any + fmt::Debug + Send {
    fn kind(&self) -> TypeId;
    fn order(&self) -> Order;
    fn splitter(&self) -> Option<&'static dyn Splitter>;
    fn is_spread(&self, member_client: &MemberClient) -> bool;
    fn into_op(self: Box<Self>) -> Op;
    fn before_commit<'a>(&'a mut self, member_client: &'a MemberClient) -> Hook<'a, ()>;
    fn hooks(&self) -> Hooks;
}

type Hook<'a, T> = Pin<Box<dyn Future<Output = Result<T, RequestError>> + Send + 'a>>;

/// The functions of a part that are needed after the commit has consumed it.
#[derive(Debug)]
struct Hooks {
    kind: TypeId,
    recall: fn(&KeptReplies, &Bytes) -> Option<Reply>,
    after_commit: for<'a> fn(Reply, &'a MemberClient) -> Hook<'a, Reply>,
}

impl<P: Participant> AnyPart for P {
    fn kind(&self) -> TypeId {
        TypeId::of::<P>()
    }

    fn order(&self) -> Order {
        P::ORDER
    }

    fn splitter(&self) -> Option<&'static dyn Splitter> {
        P::SPLITTER
    }

    fn is_spread(&self, member_client: &MemberClient) -> bool {
        P::is_spread(self, member_client)
    }

    fn into_op(self: Box<Self>) -> Op {
        Participant::into_op(*self)
    }

    fn before_commit<'a>(&'a mut self, member_client: &'a MemberClient) -> Hook<'a, ()> {
        Box::pin(Participant::before_commit(self, member_client))
    }

    fn hooks(&self) -> Hooks {
        Hooks {
            kind: TypeId::of::<P>(),
            recall: P::recall,
            after_commit: |reply, member_client| Box::pin(P::after_commit(reply, member_client)),
        }
    }
}
