//! A source's position in Triune, and whether its database agrees.
//!
//! The reader compares the replicated [`Cursor`] with the database's [`OutboxPosition`] in each round, and stops the
//! source on a [`Conflict`]. It claims a database by writing the cursor's `owner` into the outbox position.
//!
//! ```text
//! absent ─ start ─▶ running ─ stop ─▶ stopped ─ an operator resumes ─▶ resumed ─ start, adopt position ─▶ running
//! ```
//!
//! The transaction ids of recent batches are retained, so that rows which reappear after a failover or a restore can be
//! deleted again.

use prost::Message;

use super::outbox::OutboxPosition;

/// The replicated position of one source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The cluster and the source's name, as they appear in the database's position. A backup carries it to a new
    /// cluster.
    pub owner: String,
    /// The number of the last batch.
    pub batch: u64,
    /// The ids of all batches after this one are kept. A database with a lower position may have rows that were applied
    /// but can no longer be recognized.
    pub floor: u64,
    /// A position that an operator has accepted, although it proves nothing. The outbox rows of all kept ids are
    /// deleted from any database that shows it. It is cleared when `floor` next rises, because ids are then forgotten.
    pub adopted: Option<OutboxPosition>,
    /// Whether readers may add batches.
    pub state: CursorState,
    /// How many transactions were applied so far.
    pub applied: u64,
    /// How many transactions were rejected so far.
    pub rejected: u64,
    /// This cursor's position before it took over `adopted`. A database that shows `adopted` replays its history from
    /// here on. It is cleared together with `adopted`.
    pub rewind: Option<OutboxPosition>,
    /// Whether a reader has ever started the source. A source that stops at its first round has a cursor without it.
    pub was_started: bool,
    /// Whether the cursor came from another cluster.
    pub lineage: Lineage,
}

/// Whether a source is running.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CursorState {
    /// Readers may add batches.
    #[default]
    Running,
    /// The source waits for an operator.
    Stopped {
        /// The conflict, and what resuming would mean.
        reason: String,
    },
    /// An operator has resumed the source, and no reader has started it yet.
    Resumed {
        /// Whether it gives up the calls that this cluster lacks after a restore, or else those missing from the database.
        skips: bool,
    },
}

/// Where a cursor came from, which decides whether it may take the outbox over without an operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lineage {
    /// No takeover is pending.
    #[default]
    Own,
    /// It was restored from a cluster that may still run. Until it starts, not even a promotion takes the outbox over.
    Restored,
    /// This cluster is a promoted standby, and takes the outbox over by itself. That ends with the next batch or stop.
    Promoted,
}

/// The encoding of a [`Cursor`], in the state file and between members.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct CursorRow {
    #[prost(string, tag = "1")]
    owner: String,
    #[prost(uint64, tag = "2")]
    batch: u64,
    #[prost(uint64, tag = "3")]
    floor: u64,
    #[prost(message, optional, tag = "4")]
    adopted: Option<OutboxPosition>,
    #[prost(string, optional, tag = "5")]
    stopped: Option<String>,
    #[prost(bool, tag = "6")]
    is_resumed: bool,
    #[prost(uint64, tag = "7")]
    applied: u64,
    #[prost(uint64, tag = "8")]
    rejected: u64,
    #[prost(message, optional, tag = "9")]
    rewind: Option<OutboxPosition>,
    #[prost(bool, tag = "10")]
    was_started: bool,
    #[prost(bool, tag = "11")]
    is_promoted: bool,
    #[prost(bool, tag = "12")]
    skips: bool,
    #[prost(bool, tag = "13")]
    is_foreign: bool,
}

impl Cursor {
    /// Returns the position that the reader writes when it deletes the rows of all applied batches.
    pub(super) fn position(&self) -> OutboxPosition {
        OutboxPosition { cluster: Some(self.owner.clone()), batch: self.batch }
    }

    pub(super) const fn is_running(&self) -> bool {
        matches!(self.state, CursorState::Running)
    }

    pub(super) const fn is_stopped(&self) -> bool {
        matches!(self.state, CursorState::Stopped { .. })
    }

    pub(super) const fn is_resumed(&self) -> bool {
        matches!(self.state, CursorState::Resumed { .. })
    }

    /// Makes the next conflict wait for an operator again.
    pub(super) fn end_promotion(&mut self) {
        if self.lineage == Lineage::Promoted {
            self.lineage = Lineage::Own;
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        CursorRow::from(self.clone()).encode_to_vec()
    }

    /// Whether the cursor has accepted this position without proof.
    pub(super) fn has_adopted(&self, position: &OutboxPosition) -> bool {
        self.adopted.as_ref() == Some(position) || self.takes_over(position)
    }

    /// Whether the position is the old cluster's, after a promotion. That may still run, and move the position at any
    /// time.
    pub(super) fn takes_over(&self, position: &OutboxPosition) -> bool {
        let follows = |adopted: &OutboxPosition| {
            adopted.cluster == position.cluster && (adopted.batch..self.batch).contains(&position.batch)
        };
        self.lineage == Lineage::Promoted && self.adopted.as_ref().is_some_and(follows)
    }

    /// Whether a promoted cluster may adopt this position by itself: the old cluster has written it, and it loses
    /// nothing.
    pub(super) fn may_inherit(&self, position: &OutboxPosition) -> bool {
        self.lineage == Lineage::Promoted && matches!(self.settled_until(position), Ok(_) | Err(Conflict::Ahead { .. }))
    }

    /// Returns the batch after which a database with this position may still have rows.
    pub(super) fn settled_until(&self, position: &OutboxPosition) -> Result<u64, Conflict> {
        match &position.cluster {
            // An adopted position says nothing about what was deleted. Batch 0 makes the caller delete the rows of all
            // kept ids.
            _ if self.has_adopted(position) => Ok(0),
            Some(other) if *other != self.owner => Err(Conflict::Foreign { other: other.clone() }),
            _ if position.batch > self.batch => Err(Conflict::Ahead { position: position.batch, cursor: self.batch }),
            _ if position.batch < self.floor => Err(Conflict::Behind { position: position.batch, floor: self.floor }),
            _ => Ok(position.batch),
        }
    }
}

impl From<Cursor> for CursorRow {
    fn from(cursor: Cursor) -> Self {
        Self {
            is_resumed: cursor.is_resumed(),
            skips: matches!(cursor.state, CursorState::Resumed { skips: true }),
            stopped: if let CursorState::Stopped { reason } = cursor.state { Some(reason) } else { None },
            is_promoted: cursor.lineage == Lineage::Promoted,
            is_foreign: cursor.lineage == Lineage::Restored,
            owner: cursor.owner,
            batch: cursor.batch,
            floor: cursor.floor,
            adopted: cursor.adopted,
            applied: cursor.applied,
            rejected: cursor.rejected,
            rewind: cursor.rewind,
            was_started: cursor.was_started,
        }
    }
}

impl From<CursorRow> for Cursor {
    fn from(row: CursorRow) -> Self {
        let lineage = match row {
            CursorRow { is_foreign: true, .. } => Lineage::Restored,
            CursorRow { is_promoted: true, .. } => Lineage::Promoted,
            _ => Lineage::Own,
        };
        let state = match row.stopped {
            Some(reason) => CursorState::Stopped { reason },
            None if row.is_resumed => CursorState::Resumed { skips: row.skips },
            None => CursorState::Running,
        };
        let CursorRow { owner, batch, floor, adopted, applied, rejected, rewind, was_started, .. } = row;
        Self { owner, batch, floor, adopted, state, applied, rejected, rewind, was_started, lineage }
    }
}

/// Why an outbox position conflicts with the cursor. Each message explains the effect of resuming the source.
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
        "the database is at batch {position}, but this cluster remembers only the transactions after batch {floor}; \
         it is an old backup or another database, and its pending calls may have been applied before"
    )]
    Behind { position: u64, floor: u64 },
}

impl Conflict {
    /// Compares a database's position with the cursor, for the reader that calls itself `owner`.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_keeps_its_released_bytes() {
        let cases: [(_, _, &[u8]); 4] = [
            (CursorState::Running, Lineage::Own, b""),
            (CursorState::Stopped { reason: "why".into() }, Lineage::Restored, b"\x2a\x03why\x68\x01"),
            (CursorState::Resumed { skips: false }, Lineage::Promoted, b"\x30\x01\x58\x01"),
            (CursorState::Resumed { skips: true }, Lineage::Own, b"\x30\x01\x60\x01"),
        ];
        for (state, lineage, bytes) in cases {
            let cursor = Cursor { state, lineage, ..Cursor::default() };
            assert_eq!(cursor.encode(), bytes);
            assert_eq!(Cursor::from(CursorRow::decode(bytes).unwrap()), cursor);
        }
    }
}
