//! One commit across the stores of a member: a row, a cache key and a record change together or not at all.
//!
//! A [`Transaction`] has one part for each store that it concerns: that store's compares, and its steps for both
//! branches. If the compares of all parts hold, all parts take their success branch, and otherwise their failure branch.
//!
//! ```text
//!               ┌─ part::<TxnOp>() ─┐
//! Transaction ──┼─ part::<Txn>() ───┼─▶ one log entry ─▶ every member applies it ─▶ Committed::take
//!               └─ …               ─┘
//! ```
//! The stores of one group share a log, so they need none of the protocols beside this module. The entry is the
//! decision. Each member asks every store for its vote when it applies the entry, and all get the same votes. If one
//! store refuses its branch, none changes. A transaction can therefore use only what group 0 holds.
//!
//! `examples/one_commit.rs` of `triune-node` runs one.

mod cursors;
pub mod limits;

use std::any::{Any, TypeId};
use std::fmt;

use triune_member::Bridge;
use triune_member::api::{Call, Header, Refusal, Reply};
use triune_member::store::Op;
use triune_member::users::Principal;
use triune_transport::Nanos;

pub use self::cursors::{CursorGuard, CursorStep, CursorTxn, Cursors, NoResponse};

/// One store's part of a transaction. The default has no compares and no steps.
pub trait Participant: Any + fmt::Debug + Default + Send {
    /// A read or a write in a branch.
    type Step;
    /// What the steps of the branch that was taken return.
    type Results;

    /// Returns the steps of a branch, in the order in which they run.
    fn steps(&mut self, branch: Branch) -> &mut Vec<Self::Step>;
    /// Returns the store's operation. It must be one that the store can apply in an entry with others.
    fn into_op(self) -> Op;
    /// Returns `None` if `reply` does not answer that operation.
    fn results(reply: Reply) -> Option<Self::Results>;
}

/// One of the two lists of steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branch {
    /// It runs if all compares hold.
    Success,
    /// It runs otherwise.
    Failure,
}

/// Compares and steps for any number of stores.
#[derive(Debug, Default)]
pub struct Transaction {
    /// In the order of their first use, which is the order in which they run.
    parts: Vec<Box<dyn AnyPart>>,
}

impl Transaction {
    /// Returns a store's part, to add compares and set options. It is created at its first use.
    pub fn part<P: Participant>(&mut self) -> &mut P {
        let found = self.parts.iter().position(|part| part.kind() == TypeId::of::<P>());
        let at = found.unwrap_or_else(|| {
            self.parts.push(Box::new(P::default()));
            self.parts.len() - 1
        });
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

    /// Commits the transaction with the rights of `principal`, or with all rights.
    ///
    /// # Errors
    /// [`Error`] says whether the transaction may have taken effect.
    ///
    /// # Cancel safety
    /// Dropping the future ends the wait. The transaction then takes effect completely or not at all.
    pub async fn commit(self, bridge: &Bridge, principal: Option<Principal>) -> Result<Committed, Error> {
        self.commit_with(bridge, Options { principal, ..Options::default() }).await
    }

    /// Like [`Self::commit`], for a client that has a deadline.
    ///
    /// # Errors
    /// The same.
    pub async fn commit_with(self, bridge: &Bridge, options: Options) -> Result<Committed, Error> {
        let Options { principal, within, needs_leader } = options;
        if self.parts.is_empty() {
            let (header, _) = bridge.call(Call::Health, within, needs_leader).await.map_err(|error| error.refusal)?;
            return Ok(Committed { header, branch: Branch::Success, replies: Vec::new() });
        }
        let (call, pending) = self.into_call();
        let call = principal.into_iter().fold(call, Call::by);
        let (header, reply) = bridge.call(call, within, needs_leader).await.map_err(|error| error.refusal)?;
        Ok(Committed { header, ..pending.finish(reply).expect("the member answers each operation of a commit") })
    }

    /// Returns one entry for group 0 with all parts, and the way to read its reply. There must be a part.
    pub fn into_call(self) -> (Call, Pending) {
        let kinds = self.parts.iter().map(|part| part.kind()).collect();
        (Call::commit(self.parts.into_iter().map(AnyPart::into_op).collect()), Pending { kinds })
    }
}

/// On whose behalf a transaction runs, and how its client waits.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The user whose rights all parts need. `None` has all rights.
    pub principal: Option<Principal>,
    /// Shortens the member's own time limit.
    pub within: Option<Nanos>,
    /// Refuses the transaction while there is no leader, instead of waiting for one.
    pub needs_leader: bool,
}

/// Why a transaction has no results.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Nothing has changed, and nothing will. The refusal says whether a retry can succeed.
    #[error(transparent)]
    Refused(Refusal),
    /// The transaction takes effect completely or not at all, possibly later. Retry only if it has a guard.
    #[error(transparent)]
    Unknown(Refusal),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        if refusal.is_outcome_unknown() { Self::Unknown(refusal) } else { Self::Refused(refusal) }
    }
}

impl From<Error> for Refusal {
    fn from((Error::Refused(refusal) | Error::Unknown(refusal)): Error) -> Self {
        refusal
    }
}

/// A transaction that waits for its reply.
#[derive(Debug)]
pub struct Pending {
    kinds: Vec<TypeId>,
}

impl Pending {
    /// Returns `None` if `reply` does not answer this transaction.
    pub fn finish(self, reply: Reply) -> Option<Committed> {
        let Reply::Commit { succeeded, replies } = reply else { return None };
        let branch = if succeeded { Branch::Success } else { Branch::Failure };
        (replies.len() == self.kinds.len()).then(|| Committed {
            header: Header::default(),
            branch,
            replies: self.kinds.into_iter().zip(replies).collect(),
        })
    }
}

/// The outcome of a transaction.
#[derive(Debug)]
pub struct Committed {
    /// That of the entry which decided the transaction.
    pub header: Header,
    /// The branch that all stores took.
    pub branch: Branch,
    replies: Vec<(TypeId, Reply)>,
}

impl Committed {
    /// Removes and returns the results of a store. `None` if the transaction had no such part.
    pub fn take<P: Participant>(&mut self) -> Option<P::Results> {
        let at = self.replies.iter().position(|(kind, _)| *kind == TypeId::of::<P>())?;
        P::results(self.replies.swap_remove(at).1)
    }
}

/// The part of [`Participant`] that works behind a pointer.
trait AnyPart: Any + fmt::Debug + Send {
    fn kind(&self) -> TypeId;
    fn into_op(self: Box<Self>) -> Op;
}

impl<P: Participant> AnyPart for P {
    fn kind(&self) -> TypeId {
        TypeId::of::<P>()
    }

    fn into_op(self: Box<Self>) -> Op {
        Participant::into_op(*self)
    }
}
