//! The simplest way to write a store: two functions on a sorted map, which the member keeps, writes to disk and copies.
//!
//! [`Plain`] turns a [`PlainStore`] into an [`Engine`](super::Engine). It supplies the encoding, the rollback, the
//! digest and the snapshots.

mod engine;
mod op;
mod rows;
#[cfg(test)]
mod tests;

pub use self::engine::{Plain, PlainReply};
pub use self::op::{PlainOp, PlainWrite};
pub use self::rows::{RowError, Rows};
use crate::codec::Codec;
use crate::error::BoxError;
use crate::users::Account;
use crate::value::Message;

/// A replicated store whose whole state is one sorted map in memory. Add it with `Host::add_plain_store`.
///
/// Every member runs `may_write`, `check` and `apply` in the order of the log, and again when it replays the log. So
/// their results must depend only on their arguments: not on a clock, a random number, the order of a `HashMap` or the
/// version of your program. To change what a write does, add a new kind of write.
///
/// A panic in one of them or in `read` changes nothing, and fails the request with
/// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid). It is a result like any other, so it too must depend only on the
/// arguments. With `panic = "abort"`, such a write stops every member until you deploy a fix.
///
/// Implement [`Engine`](super::Engine) instead if the state does not fit into memory, if a call can run long, or if the
/// store needs timers or events.
#[expect(unused_variables, reason = "default methods name their parameters for the reader")]
pub trait PlainStore: 'static {
    /// A write, which goes through the log. A member that cannot decode one stops, so upgrade all members before you
    /// send a new kind.
    type Op: Clone + Send + Sync + 'static;
    /// The encoding of writes in the log, such as [`Json`](crate::codec::Json) for a serde type. It must never change.
    type Codec: Codec<Self::Op>;
    /// A read.
    type Query: Message;
    /// The result of a write or a read.
    type Reply: Message;
    /// A veto: an error type of your own, or [`BoxError`] for several. The caller gets
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict), and the value from
    /// [`Error::downcast_ref`](crate::Error::downcast_ref).
    type Error: Into<BoxError>;

    /// Identifies the plain store within its member, from 0 to 55. The audit log has 44. It selects the table
    /// `200 + ID` and the operation number `1000 + ID`, so it must never change.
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
