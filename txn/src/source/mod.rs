//! A transactional outbox: applies the commands that SQL transactions record, exactly once,
//! atomically and in commit order.
//!
//! A SQL transaction writes its [`Call`]s into an [`Outbox`], so they are committed with its rows. A row stays there
//! until Triune has applied it. A source is one such database, and its reader moves the calls in numbered batches. The
//! database's [`OutboxPosition`] tracks the replicated [`Cursor`]:
//!
//! ```text
//!  database                              reader                     group 0
//!  position m, pending rows ──── read ──▶       ─ view ───────────▶ cursor n, ids of recent batches
//!                                         m = n ─ one entry ──────▶ if the cursor is n: the effects, the ids, n + 1
//!  delete the ids, set position ◀─ settle ─ m < n
//! ```
//! 1. A batch and its effects are one commit, whose guard is "the cursor is *n*". Its page showed the position *n*.
//! 2. The position becomes *n* only in a SQL transaction that deletes the ids of all batches since the old position.
//! 3. So a page with the position *n* has nothing of the batches up to *n*, and no transaction is applied twice. This
//!    needs no leader and no clock: two readers only waste work.
//! 4. A failover or a restore rolls the position back together with the rows. The kept ids then delete those rows
//!    again.
//! 5. Where the position and the cursor do not prove all this, or a commit's calls are missing, the source stops until an operator resumes it.
//! 6. A cluster that was restored from a backup has the database replay its history from the backup's cursor on. It
//!    waits for an operator first, unless it is a promoted standby, which takes the database over by itself.
//! 7. A cluster on a copy of another's disks cannot be distinguished from it by any number. So a reader of a cluster
//!    that has just started probes the database first, and a running original responds. Only this depends on a clock.
//! 8. A page has only commits that the database's synchronous standbys have, so a failover leaves no effect without its row.
//!
//! This is the transactional outbox (Richardson, *Microservices Patterns*, section 3.3.7) with a polling publisher. The
//! consumer's record of what it has seen is in the same commit as the effects, so the consumer sees no duplicates.
//!
//! It does not read a replication stream, and it names no store: a [`Sink`] turns calls into a commit.
//!
//! [`SourceStore`] and the reader are deterministic. [`Sources`] runs them on a member.

mod client;
mod cursor;
mod outbox;
mod reader;
mod sources;
mod store;
mod task;
#[cfg(test)]
mod tests;
mod waits;

pub use cursor::{Cursor, CursorState, Lineage};
pub use outbox::{
    Backlog, Call, Details, Error, Invalidations, Outbox, OutboxPosition, Page, PendingTxn, Rejection, Retention,
    Settlement, Track, TxnId, TxnSize,
};
pub use reader::Outcome;
pub use sources::{Connect, Report, SourceError, Sources};
pub use store::{Op, Query, SourceReply, SourceStore, Stored, View};
pub use task::Sink;
