//! Applies what the transactions of a SQL database name: exactly once, together, and in commit order.

mod outbox;

pub use outbox::{Backlog, Call, Error, Mark, Outbox, Page, TxnId, Waiting};
