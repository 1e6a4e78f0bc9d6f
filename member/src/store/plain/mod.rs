//! The simplest way to write a store: two functions on a sorted map, which the member keeps, writes to disk and copies.
//!
//! The application's code runs only on the member that was called, and the log carries its effects. This is optimistic
//! concurrency control (Kung and Robinson, "On Optimistic Methods for Concurrency Control", 1981).
//!
//! ```text
//! the caller's member                          the log     every member
//! PlainWrites ─▶ run on the replica, roll back ─▶ PlainOp ─▶ are the rows that were read unchanged?
//!                 ▲                                           ├─ yes: write the rows, or veto the entry
//!                 └───────────────────────────────────────────┴─ no: reject the entry as stale
//! ```
//! 1. Applying an entry calls no code of the application. One engine, [`Plain`], holds the rows of all plain stores, and
//!    every member has it. So members agree whatever stores, and versions of them, their programs have.
//! 2. An entry takes effect only if all that its code has read is unchanged, including the keys that it found missing.
//!    So it does what the code would do at that position in the log. The same holds for a veto.
//! 3. The code runs again only after an entry was rejected. After an unknown outcome it does not.
//!
//! Two kinds of waiting keep conflicts rare, and safety depends on neither: `handle/plain.rs` orders the calls of one
//! member, and `claims` those of different members.

mod claims;
mod engine;
mod op;
mod query;
mod rows;
#[cfg(test)]
mod tests;

pub use self::engine::{Plain, PlainReply};
pub use self::op::{PlainOp, PlainRejection};
pub use self::query::{Draft, PlainQuery, PlainRun, PlainWrites};
pub use self::rows::{RowError, Rows};
use crate::error::BoxError;
use crate::users::Account;
use crate::value::Message;

/// A replicated store whose whole state is one sorted map in memory. Add it with `Host::add_plain_store`.
///
/// Its code runs only on the member that you call, and the log carries the rows that it has written. So the code may use
/// a clock or random numbers, and any deployment may change it. Each version must be able to read the rows that the
/// others write, as with a SQL schema. A member whose program lacks the store still replicates its rows.
///
/// Writes are serializable. If another write changes a row that yours has read, `check` and `apply` run again, and only
/// the last run counts. So they should have no effects outside `rows`. Writes that depend on the same row take turns,
/// each for one round of consensus, while others run concurrently.
///
/// A panic changes nothing, and fails the request with [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
///
/// The member does nothing else while the code runs. Implement [`Engine`](super::Engine) instead if a call can run long,
/// if the state does not fit into memory, or if the store needs timers or events.
#[expect(unused_variables, reason = "default methods name their parameters for the reader")]
pub trait PlainStore: 'static {
    /// A write. Like the other types, it never leaves the process.
    type Op: Clone + Send + Sync + 'static;
    /// A read.
    type Query: Message;
    /// The result of a write or a read.
    type Reply: Message;
    /// A veto: an error type of your own, or [`BoxError`] for several. The caller gets
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict), and the value from
    /// [`Error::downcast_ref`](crate::Error::downcast_ref).
    type Error: Into<BoxError>;

    /// Identifies the store's rows within the cluster, so it must never change. The audit log has 44.
    const ID: u8 = 0;

    /// Checks the preconditions of a write. `rows` include the earlier writes of the same transaction.
    ///
    /// # Errors
    /// An error vetoes the write, and the whole transaction if it is part of one. No store changes.
    fn check(rows: &Rows, op: &Self::Op) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Applies a write that has passed [`Self::check`].
    ///
    /// # Errors
    /// An error is a veto too. The changes to `rows` are rolled back.
    fn apply(rows: &mut Rows, op: Self::Op) -> Result<Self::Reply, Self::Error>;

    /// Serves a read.
    ///
    /// # Errors
    /// The caller gets an error like a veto.
    fn read(rows: &Rows, query: Self::Query) -> Result<Self::Reply, Self::Error>;

    /// Whether a user without the role `root` may make this write while authentication is on. By default, none may. A
    /// typical rule is `account.has_role("shop")`.
    ///
    /// `account` has every change that was acknowledged before the write began.
    fn may_write(account: &Account, op: &Self::Op) -> bool {
        false
    }

    /// Like [`Self::may_write`], for a read.
    fn may_read(account: &Account, query: &Self::Query) -> bool {
        false
    }

    /// Whether the write is rejected while the disks are full. Return false for one that only deletes.
    fn adds_data(op: &Self::Op) -> bool {
        true
    }
}
