//! A source's position in Triune, and whether its database agrees.
//!
//! A *source* is a SQL database whose transactions leave calls for Triune in outbox tables. Its *reader* applies them
//! in numbered batches, and then deletes their rows and advances the mark. Triune *keeps* the transaction ids of recent
//! batches, so that it can delete rows again that a failover or a restore has brought back.
//!
//! The *cursor* is the replicated number of the last applied batch. The *mark* is the database's own copy of that
//! number. The reader compares them in each round, and stops the source at a [`Conflict`].
//!
//! ```text
//! absent ─ start ─▶ running ─ stop ─▶ stopped ─ an operator resumes ─▶ resumed ─ start, adopting the mark ─▶ running
//! ```
//!
//! A *call* is a row that describes an operation on one of Triune's stores. The reader *claims* a database by writing
//! the cursor's `owner` into its mark.

use super::outbox::OutboxPosition;

/// The replicated position of one source.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Cursor {
    /// The cluster and the source's name, as they appear in the database's mark. A backup carries it to a new cluster.
    #[prost(string, tag = "1")]
    pub owner: String,
    /// The number of the last batch.
    #[prost(uint64, tag = "2")]
    pub batch: u64,
    /// The ids of all batches after this one are kept. A database with a lower mark may have rows that were applied but
    /// can no longer be recognized.
    #[prost(uint64, tag = "3")]
    pub floor: u64,
    /// A mark that an operator has accepted, although it proves nothing. The outbox rows of all kept ids are deleted
    /// from any database that shows it. It is cleared when `floor` next rises, because ids are then forgotten.
    #[prost(message, optional, tag = "4")]
    pub adopted: Option<OutboxPosition>,
    /// Why the source has stopped.
    #[prost(string, optional, tag = "5")]
    pub stopped: Option<String>,
    /// An operator has ended a stop, and no reader has started again yet.
    #[prost(bool, tag = "6")]
    pub is_resumed: bool,
    /// How many transactions were applied so far.
    #[prost(uint64, tag = "7")]
    pub applied: u64,
    /// How many transactions were rejected so far.
    #[prost(uint64, tag = "8")]
    pub rejected: u64,
    /// This cursor's mark before it took over `adopted`. A database that shows `adopted` repeats its history from here
    /// on. It is cleared together with `adopted`.
    #[prost(message, optional, tag = "9")]
    pub rewind: Option<OutboxPosition>,
    /// Whether a reader has ever started the source. A source that stops at its first round has a cursor without it.
    #[prost(bool, tag = "10")]
    pub was_started: bool,
    /// This cluster is a promoted standby, and takes the database from the old one without an operator. It is cleared
    /// by the next batch or stop.
    #[prost(bool, tag = "11")]
    pub is_promoted: bool,
    /// The operator has resumed the source without the calls that the cluster lacks. It is cleared with `is_resumed`.
    #[prost(bool, tag = "12")]
    pub skips_history: bool,
    /// The cursor was restored from a cluster that may still run, and has not started since. A promotion does not take
    /// the database over then.
    #[prost(bool, tag = "13")]
    pub is_foreign: bool,
}

impl Cursor {
    /// Returns the mark that the reader writes when it deletes the rows of all applied batches.
    pub(super) fn position(&self) -> OutboxPosition {
        OutboxPosition { cluster: Some(self.owner.clone()), batch: self.batch }
    }

    pub(super) const fn is_running(&self) -> bool {
        self.stopped.is_none() && !self.is_resumed
    }

    /// Whether the cursor has accepted this mark without proof.
    pub(super) fn has_adopted(&self, position: &OutboxPosition) -> bool {
        self.adopted.as_ref() == Some(position) || self.takes_over(position)
    }

    /// Whether the mark is the old cluster's, after a promotion. That may still run, and move the mark at any time.
    pub(super) fn takes_over(&self, position: &OutboxPosition) -> bool {
        let follows = |adopted: &OutboxPosition| {
            adopted.cluster == position.cluster && (adopted.batch..self.batch).contains(&position.batch)
        };
        self.is_promoted && self.adopted.as_ref().is_some_and(follows)
    }

    /// Whether a promoted cluster may adopt this mark by itself: the old cluster has written it, and it loses nothing.
    pub(super) fn may_inherit(&self, position: &OutboxPosition) -> bool {
        self.is_promoted && matches!(self.settled_until(position), Ok(_) | Err(Conflict::Ahead { .. }))
    }

    /// Returns the batch after which a database with this mark may still have rows.
    pub(super) fn settled_until(&self, position: &OutboxPosition) -> Result<u64, Conflict> {
        match &position.cluster {
            // An adopted mark says nothing about what was deleted. Batch 0 makes the caller delete the rows of all
            // kept ids.
            _ if self.has_adopted(position) => Ok(0),
            Some(other) if *other != self.owner => Err(Conflict::Foreign { other: other.clone() }),
            _ if position.batch > self.batch => Err(Conflict::Ahead { position: position.batch, cursor: self.batch }),
            _ if position.batch < self.floor => Err(Conflict::Behind { position: position.batch, floor: self.floor }),
            _ => Ok(position.batch),
        }
    }
}

/// Why a mark and a cursor do not fit together. Each text says what resuming the source would mean.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error(
        "the database's outbox belongs to another cluster or source ({other}); check the URL, or remove the source \
         there before you take the outbox over. Resuming applies only the calls that the other has not taken"
    )]
    Foreign { other: String },
    #[error(
        "this cluster was restored or recovered from another ({other}); make sure that the other one no longer reads \
         the database. Resuming takes the outbox over, and applies the calls since the backup again, as far as the \
         database has kept them. With --skip, it leaves those calls out"
    )]
    Restored { other: String },
    #[error(
        "this source has read the database before, but its cursor was deleted; the last batch may still wait in the \
         database, and would be applied again"
    )]
    Forgotten,
    #[error(
        "the database is at batch {position}, but this cluster only at batch {cursor}; this cluster may run on a copy \
         of another's disks, or its disks were rolled back. Resuming takes the outbox over, and applies the missing \
         calls again, as far as the database has kept them"
    )]
    Ahead { position: u64, cursor: u64 },
    #[error(
        "the database is at batch {position}, but this cluster remembers only the transactions after batch {floor}; it is \
         an old backup or another database, and what waits in it may have been applied before"
    )]
    Behind { position: u64, floor: u64 },
}

impl Conflict {
    /// Compares a database's mark with the cursor, for the reader that calls itself `owner`.
    pub(super) fn find(owner: &str, cursor: Option<&Cursor>, position: &OutboxPosition) -> Option<Self> {
        match (cursor, &position.cluster) {
            (None, None) if position.batch == 0 => None,
            (None, Some(other)) if other != owner => Some(Self::Foreign { other: other.clone() }),
            // A cursor is created before its database is claimed, so this one was lost.
            (None, _) => Some(Self::Forgotten),
            // Even if the numbers agree: a copy for testing would otherwise take transactions away from the original.
            (Some(cursor), _) if cursor.owner != owner => Some(Self::Restored { other: cursor.owner.clone() }),
            (Some(cursor), _) => cursor.settled_until(position).err(),
        }
    }
}
