//! One group's persistence: flushes, log compaction and snapshots.
//!
//! The file's `Flusher` calls `take_rows`, the host commits them on another thread, and `on_flushed` or
//! `on_flush_rejected` follows.
//!
//! 1. A flush carries the state after exactly one index: the stores' rows, the sessions and the applied state.
//! 2. The log is compacted only up to the last durable flush. Everything that a store needs is in its rows by then.
//! 3. Rows that found the disk full are merged into the next flush. Deletions since then shrink them, so a state that
//!    does not fit can be fixed by deleting.
//! 4. No rows are flushed while a snapshot is being installed. They would overwrite the new state.
//! 5. A state that was unloaded, to free memory for a snapshot's, is never read. Reads and inputs wait for the new one.

use triune_consensus::{Index, SnapshotDescriptor, SnapshotOp};
use triune_storage::StoreBatch;

use super::Group;
use crate::api::{Fatal, Output};
use crate::format::applied_state::SESSION_TABLE;
use crate::machine::queues::{KeepLog, ToPipeline, ToReplica, Turn};
use crate::store::list::StoredState;
use crate::store::{FlushOutcome, Input, Notice};

/// The progress of a group's flushes.
#[derive(Debug, Default)]
pub(crate) struct FlushState {
    /// The request for a flush. The file's `Flusher` takes it after every step of the group.
    pub(crate) requested: Option<Urgency>,
    /// The bytes of the entries applied since the `Flusher` last took a request.
    pub(crate) applied_bytes: usize,
    /// Set from the end of an operation whose store can defer its flush until the end of its entry.
    pub(super) is_entry_deferred: bool,
    /// The index of the last durable flush.
    pub(crate) durable: Index,
    /// The index of the flush in flight.
    in_flight: Option<Index>,
    /// The rows of a flush that found the disk full. The file's `Flusher` takes them together with the next rows.
    pub(crate) rejected: Option<StoreBatch>,
    /// The replica waits for a snapshot at or above this index.
    snapshot_wanted: Option<Index>,
    /// Whether the host is replacing the rows with a snapshot.
    installing: bool,
}

/// What a group keeps while its stores have no state (rule 5).
#[derive(Debug)]
pub(super) struct Unloaded {
    /// The digest of the state that was freed.
    pub(super) digest: u64,
    /// The messages for the stores, in the order of their arrival.
    pub(super) inputs: Vec<Input>,
}

/// How long a requested flush may wait: beyond the flush interval, all of it, a tenth, a hundredth, or not at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Only the log would get shorter, and later entries may replace the changed rows.
    Deferred,
    /// Only the log would get shorter.
    Idle,
    /// A store has enough bytes for a flush, unless its overhead is high.
    EarlyIfEfficient,
    /// A store waits for its rows, or the disk is short of space.
    Early,
    /// A caller is waiting for the flush itself.
    Soon,
    /// A snapshot or a retry needs the flush, or too many changes have accumulated.
    Now,
}

impl FlushState {
    pub(super) fn durable_at(durable: Index) -> Self {
        Self { durable, ..Self::default() }
    }

    pub(super) fn check_invariants(&self, applied: Index) {
        let flushing = self.in_flight.unwrap_or(self.durable);
        assert!(self.durable.max(flushing) <= applied, "rows are ahead of the entries that were applied");
    }

    /// Requests a flush. Of several requests, the most urgent counts.
    pub(crate) fn request(&mut self, urgency: Urgency) {
        let urgency = if self.snapshot_wanted.is_some() { Urgency::Now } else { urgency };
        self.requested = Some(self.requested.map_or(urgency, |earlier| earlier.max(urgency)));
    }
}

impl Group {
    /// Returns the changed rows, or `None` if the group must not be flushed now. It then requests another flush later.
    pub(in super::super) fn take_rows(&mut self) -> Option<StoreBatch> {
        let index = self.applied.position.index;
        if self.flush.installing || index == Index::ZERO {
            return None;
        }
        let mut batch = StoreBatch::default();
        self.stores.take_rows(index, &mut batch);
        batch.ops.push(self.applied.row());
        batch.ops.extend(self.sessions.take_changes().into_iter().map(|(key, row)| (SESSION_TABLE, key, row)));
        assert!(self.flush.in_flight.is_none(), "one flush is in flight at a time");
        self.flush.in_flight = Some(index);
        Some(batch)
    }

    pub(in super::super) fn on_flushed(&mut self, turn: &mut Turn<'_>, keep: KeepLog) {
        let Some(index) = self.flush.in_flight.take() else { return };
        self.flush.durable = index;
        self.stores.rows_done(&mut self.outbox, FlushOutcome::Durable);
        self.compact_log(turn, keep);
        self.report_size(turn);
        self.take_snapshot_if_durable(turn);
    }

    pub(in super::super) fn on_flush_rejected(&mut self, batch: StoreBatch) {
        if self.flush.in_flight.take().is_some() {
            self.flush.rejected = Some(batch);
            self.flush.request(Urgency::Now);
            self.stores.rows_done(&mut self.outbox, FlushOutcome::DiskFull);
        }
    }

    /// Lets the replica drop the entries that are in durable rows.
    pub(in super::super) fn compact_log(&self, turn: &mut Turn<'_>, keep: KeepLog) {
        turn.push_replica(self.id, ToReplica::Compact { upto: self.flush.durable, keep });
    }

    /// Passes the replica's request to the host. A snapshot is taken from the state file, so that may need a flush first.
    pub(super) fn on_snapshot_op(&mut self, turn: &mut Turn<'_>, op: SnapshotOp) {
        if let SnapshotOp::Take { at_least } = op {
            self.flush.snapshot_wanted = Some(at_least);
            return self.take_snapshot_if_durable(turn);
        }
        if matches!(op, SnapshotOp::Install { .. }) {
            self.flush.installing = true;
        }
        turn.output(Output::Snapshot { group: self.id, op });
    }

    pub(super) fn on_snapshot_failed(&mut self) {
        if std::mem::take(&mut self.flush.installing) {
            self.flush.request(Urgency::Early);
        }
    }

    /// Frees the state, because the host has stored a snapshot and is about to read it.
    pub(super) fn unload(&mut self, turn: &mut Turn<'_>) {
        assert!(self.flush.installing, "only a state that is being replaced is unloaded");
        self.end_term(turn);
        self.unloaded = Some(Unloaded { digest: self.stores.digest(), inputs: Vec::new() });
        self.stores.unload();
    }

    /// Replaces the state with that of a snapshot, which the host has stored and read.
    pub(super) fn install(
        &mut self,
        turn: &mut Turn<'_>,
        descriptor: &SnapshotDescriptor,
        stored: StoredState,
    ) -> Result<(), Fatal> {
        if stored.applied.position != descriptor.position {
            return Err(Fatal::Corrupt(self.id));
        }
        self.local.require(stored.applied.version)?;
        assert!(descriptor.position.index >= self.applied.position.index, "a snapshot never moves the state back");
        self.end_term(turn);
        self.cancel_commands();

        self.applied = stored.applied;
        self.review_survivor();
        self.sessions = stored.sessions;
        self.flush = FlushState::durable_at(descriptor.position.index);
        // The disk counts as full from a rejected flush until a durable one. If a flush of the old state was rejected,
        // its retry is gone now, so request another.
        self.flush.request(Urgency::Early);
        self.stores.install(&mut self.outbox, stored.stores);
        self.pass_wall_offset();
        self.notice(Notice::ClusterVersion(self.applied.version));
        self.stores.set_limits(&self.applied.limits.values());
        for input in self.unloaded.take().into_iter().flat_map(|unloaded| unloaded.inputs) {
            self.on_input(input);
        }

        // The snapshot may contain the session of an earlier run, which is of no use. The sender of this member's
        // commands then learns which of them the snapshot includes.
        let own = self.sessions.of_member(self.local.node.0).filter(|(_, boot)| *boot == self.local.boot);
        self.own_session = own.map(|(session, _)| session);
        let sessions = Box::new(self.sessions.clone());
        turn.push_pipeline(self.id, ToPipeline::Installed { session: self.own_session, sessions });
        self.try_establish();
        self.serve_ready_reads(turn)
    }

    /// Lets the host take the wanted snapshot if the state file has its index. Otherwise requests a flush, unless the
    /// one in flight already has all that is applied.
    fn take_snapshot_if_durable(&mut self, turn: &mut Turn<'_>) {
        let flush = &mut self.flush;
        if let Some(at_least) = flush.snapshot_wanted.take_if(|at_least| *at_least <= flush.durable) {
            turn.output(Output::Snapshot { group: self.id, op: SnapshotOp::Take { at_least } });
        } else if flush.snapshot_wanted.is_some()
            && flush.in_flight.unwrap_or(flush.durable) < self.applied.position.index
        {
            flush.request(Urgency::Now);
        }
    }
}
