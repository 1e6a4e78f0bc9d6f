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

use triune_member::api::{Call, Reply};
use triune_member::store::Op;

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

    /// Appends a step to a branch of a store's part.
    pub fn push<P: Participant>(&mut self, branch: Branch, step: P::Step) {
        self.part::<P>().steps(branch).push(step);
    }

    /// Returns the call that commits the transaction, and the way to read its reply.
    ///
    /// The member refuses the call unless there are at least two parts. For one store, write its own operation.
    pub fn into_call(self) -> (Call, Pending) {
        let kinds = self.parts.iter().map(|part| part.kind()).collect();
        (Call::commit(self.parts.into_iter().map(AnyPart::into_op).collect()), Pending { kinds })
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
        (replies.len() == self.kinds.len())
            .then(|| Committed { branch, replies: self.kinds.into_iter().zip(replies).collect() })
    }
}

/// The outcome of a transaction.
#[derive(Debug)]
pub struct Committed {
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
