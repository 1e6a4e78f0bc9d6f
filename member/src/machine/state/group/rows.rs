//! One group's way to disk: its rows in a flush, the part of the log that may go, and snapshots.
//!
//! 1. A flush carries the state after exactly one index: the stores' rows, the sessions and the mark.
//! 2. The log is released only up to the last durable flush. Everything that a store needs is in its rows by then.
//! 3. Rows that found the disk full are merged into the next flush. Deletions since then shrink them, so a state that
//!    does not fit can be fixed by deleting.
//! 4. No rows leave while a snapshot is being installed. They would overwrite the new state.

use triune_consensus::{Entry, Index, SnapshotMark, SnapshotOp};
use triune_storage::{LENT_BYTES_MIN, StoreBatch};

use super::Group;
use crate::api::{Fatal, Output};
use crate::format::mark::SESSION_TABLE;
use crate::list::StoredState;
use crate::machine::queues::{ToLane, ToReplica, Turn};
use crate::store::Notice;

#[derive(Debug, Default)]
pub(crate) struct Rows {
    /// The file's `Flusher` takes these two after every step of the group.
    pub(crate) requested: Option<Urgency>,
    pub(crate) applied_bytes: usize,
    /// For the next flush, whose chunks may be in them.
    pub(crate) large_entries: Vec<Entry>,
    pub(crate) durable: Index,
    in_flight: Option<Index>,
    refused: Option<StoreBatch>,
    /// The replica waits for a snapshot at or above this index.
    snapshot_wanted: Option<Index>,
    installing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Only the log would get shorter.
    Idle,
    /// A store waits for its rows, or the disk is short of space.
    Early,
    Soon,
    Now,
}

impl Rows {
    pub(super) fn durable_at(durable: Index) -> Self {
        Self { durable, ..Self::default() }
    }

    pub(super) fn check_invariants(&self, applied: Index) {
        let flushing = self.in_flight.unwrap_or(self.durable);
        assert!(self.durable.max(flushing) <= applied, "rows are ahead of the entries that were applied");
    }

    pub(super) fn on_applied(&mut self, entry: &Entry) {
        self.applied_bytes += entry.payload_bytes();
        // On a full disk no flush may take them for a long time.
        if self.refused.is_none() && entry.sections.iter().any(|section| section.len() >= LENT_BYTES_MIN) {
            self.large_entries.push(entry.clone());
        }
    }

    pub(crate) fn request(&mut self, urgency: Urgency) {
        self.requested = self.requested.max(Some(if self.snapshot_wanted.is_some() { Urgency::Now } else { urgency }));
    }
}

impl Group {
    /// Returns `None` if the group must not be flushed now. It requests another flush when that changes.
    pub(in super::super) fn take_rows(&mut self) -> Option<StoreBatch> {
        let index = self.mark.position.index;
        if self.rows.installing || index == Index::ZERO {
            return None;
        }
        let mut batch = StoreBatch::default();
        self.stores.take_rows(index, &mut batch);
        batch.ops.push(self.mark.row());
        batch.ops.extend(self.sessions.take_changes().into_iter().map(|(key, row)| (SESSION_TABLE, key, row)));
        assert!(self.rows.in_flight.replace(index).is_none(), "one flush is in flight at a time");
        Some(match self.rows.refused.take() {
            Some(refused) => refused.followed_by(batch),
            None => batch,
        })
    }

    pub(in super::super) fn on_flushed(&mut self, turn: &mut Turn<'_>, disk_full: bool) {
        let Some(index) = self.rows.in_flight.take() else { return };
        self.rows.durable = index;
        self.stores.rows_done(&mut self.outbox, true);
        self.release_log(turn, disk_full);
        self.report_size(turn);
        self.take_snapshot_if_durable(turn);
    }

    pub(in super::super) fn on_flush_refused(&mut self, batch: StoreBatch) {
        if self.rows.in_flight.take().is_some() {
            self.rows.refused = Some(batch);
            self.rows.request(Urgency::Now);
            self.stores.rows_done(&mut self.outbox, false);
        }
    }

    pub(in super::super) fn release_log(&self, turn: &mut Turn<'_>, disk_full: bool) {
        turn.push_replica(self.id, ToReplica::Compact { upto: self.rows.durable, disk_full });
    }

    pub(super) fn on_snapshot_op(&mut self, turn: &mut Turn<'_>, op: SnapshotOp) {
        if let SnapshotOp::Take { at_least } = op {
            self.rows.snapshot_wanted = Some(at_least);
            return self.take_snapshot_if_durable(turn);
        }
        self.rows.installing |= matches!(op, SnapshotOp::Install { .. });
        turn.output(Output::Snapshot { group: self.id, op });
    }

    pub(super) fn on_snapshot_failed(&mut self) {
        if std::mem::take(&mut self.rows.installing) {
            self.rows.request(Urgency::Early);
        }
    }

    pub(super) fn install(
        &mut self,
        turn: &mut Turn<'_>,
        mark: &SnapshotMark,
        stored: StoredState,
    ) -> Result<(), Fatal> {
        if stored.mark.position != mark.position {
            return Err(Fatal::Corrupt(self.id));
        }
        self.local.require(stored.mark.version)?;
        assert!(mark.position.index >= self.mark.position.index, "a snapshot never moves the state back");
        self.end_term(turn);
        self.cancel_commands();
        (self.mark, self.sessions) = (stored.mark, stored.sessions);
        self.rows = Rows::durable_at(mark.position.index);
        // The file may wait to retry a refused flush of the old state. Only a durable flush shows that there is room.
        self.rows.request(Urgency::Early);
        self.stores.install(&mut self.outbox, stored.stores);
        self.pass_day_offset();
        self.notice(Notice::ClusterVersion(self.mark.version));
        self.stores.set_limits(&self.mark.limits.values());
        let own = self.sessions.of_member(self.local.node.0).filter(|(_, boot)| *boot == self.local.boot);
        self.own_session = own.map(|(session, _)| session);
        let sessions = Box::new(self.sessions.clone());
        turn.push_lane(self.id, ToLane::Installed { session: self.own_session, sessions });
        self.try_establish();
        self.answer_ready_reads(turn)
    }

    fn take_snapshot_if_durable(&mut self, turn: &mut Turn<'_>) {
        let rows = &mut self.rows;
        if let Some(at_least) = rows.snapshot_wanted.take_if(|at_least| *at_least <= rows.durable) {
            turn.output(Output::Snapshot { group: self.id, op: SnapshotOp::Take { at_least } });
        } else if rows.snapshot_wanted.is_some() && rows.in_flight.unwrap_or(rows.durable) < self.mark.position.index {
            rows.request(Urgency::Now);
        }
    }
}
