//! The cache's part of a transaction over several stores.
//!
//! A [`Txn`] has conditions on keys ([`Compare`], [`Watched`]) and two branches of [`Step`]s. The conditions of all
//! stores together select the branch, and each of its steps yields a [`StepResult`]. `store/txn/` has the code.

pub use crate::store::txn::{Compare, Prepare, Scripts, Step, StepResult, Test, Txn, TxnError, TxnId, Watched};
