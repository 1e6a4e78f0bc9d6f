//! How values reach an owner and leave it. `leader/transfer/` decides when.
//!
//! Values change owner in two ways: all of them with the leadership, or those of some slots in a move to another group.
//!
//! With the leadership, the old owner calls `freeze` and `retain_values`, and the new one `inherit`. In a move, both
//! groups adopt each new layout. The target calls `import` in the phase `Importing`, and the source stops serving the
//! slots at `Released`. The keys left behind are orphans, and are garbage-collected.

use std::collections::BTreeMap;

use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use super::{Attempt, Caller, Owner, Task};
use crate::messages::{Job, Reading, Reply, Settings, Status, ToClients, value_bytes_max};
use crate::model::partition::{Chunk, Layout, Ownership, Phase, SlotSet, StepResult};
use crate::store::txn::Txn;
use crate::{Keyspace, MarkedKey};

/// An owner's state in both kinds of transfer.
#[derive(Debug, Default)]
pub(crate) struct TransferState {
    pub(crate) stage: Stage,
    /// This owner's number in its group, once the log has assigned it. The numbers have no gaps, so they show whether
    /// another owner has served in between.
    pub(crate) owner_number: Option<u64>,
    /// The last layout of slots in this group's log.
    pub(crate) layout: Layout,
    /// Whether this owner has the newest values of the released slots, and has not transferred them.
    pub(crate) owes_values: bool,
    /// Whether the values of the incoming slots are complete and in use, although the log does not say so yet.
    pub(crate) has_received: bool,
    pub(crate) unanswered: Unanswered,
    /// The transactions of earlier owners that have committed in [`Stage::Starting`], each with its branch and its
    /// time.
    pub(crate) early_commits: Vec<(Txn, bool, u64)>,
    /// The marks from the group's log that wait for the keyspace.
    pub(crate) logged_marks: Vec<MarkedKey>,
    /// Set while orphan keys are being deleted.
    pub(crate) next_gc: Option<Nanos>,
}

/// The values of an owner whose term has ended. Only the next owner that serves may inherit them.
#[derive(Debug)]
pub(crate) struct RetainedValues {
    pub(crate) keyspace: Keyspace,
    pub(crate) unanswered: Unanswered,
    pub(crate) owner_number: u64,
    /// The term in which this member got them. They are offered to the leaders of later terms.
    pub(crate) epoch: u64,
    /// The later terms whose owners have had these values, and have ended before they served.
    pub(crate) unserved_epochs: Vec<u64>,
}

impl RetainedValues {
    /// Whether the owner with the number `heir` may inherit these values, because no other has served since they were
    /// retained.
    pub(crate) fn are_newest_for(&self, heir: u64, ownership: &Ownership) -> bool {
        let is_unserved =
            |number| ownership.epoch_of(number).is_some_and(|epoch| self.unserved_epochs.contains(&epoch));
        self.owner_number < heir && (self.owner_number + 1..heir).all(is_unserved)
    }
}

/// Where an owner is in its term. It only moves forward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The values of the previous owner may still arrive.
    Starting,
    #[default]
    Serving,
    /// A successor may have the values, so they must not change again.
    Frozen,
}

/// Calls whose effects are among the values, but whose replies may be lost. Running one again would repeat its effect.
/// Each has the time until which it is remembered, in Unix milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unanswered(BTreeMap<Caller, u64>);

impl Unanswered {
    pub(crate) fn add(&mut self, time: &Reading, callers: impl Iterator<Item = Caller>) {
        self.0.retain(|_, until_ms| time.unix_ms < *until_ms);
        self.0.extend(callers.map(|caller| (caller, time.unix_ms + UNANSWERED_KEPT_MS)));
    }

    pub(crate) fn encode(&self) -> Vec<u64> {
        self.0.iter().flat_map(|((node, call), until_ms)| [node.0, *call, *until_ms]).collect()
    }

    pub(crate) fn merge(&mut self, encoded: &[u64]) {
        self.0.extend(encoded.as_chunks().0.iter().map(|&[node, call, until_ms]| ((NodeId(node), call), until_ms)));
    }
}

impl Owner {
    /// The keyspace, or `None` before the term has begun and while scripts have the values.
    pub(crate) fn values(&mut self) -> Option<&mut Keyspace> {
        (self.begun && self.scripts.lent.is_none()).then_some(&mut self.keyspace)
    }

    pub(crate) fn has_key_locks(&self) -> bool {
        !self.key_locks.is_empty()
    }

    /// Adopts a new layout from this group's log.
    pub(crate) fn adopt_layout(&mut self, layout: &Layout) {
        let before = self.keyspace.slots();
        let slots = layout.map.slots_of(self.group);
        let has_lost = !slots.includes(&before);
        // The released keys stay here until the target has them. Only a serving owner is sure to have their newest
        // values.
        self.transfer.owes_values =
            has_lost && layout.phase() == Phase::Released && self.transfer.stage == Stage::Serving;
        self.transfer.layout = layout.clone();
        self.transfer.has_received = false;
        self.scripts.record_new_layout();
        // A new layout cancels the import that is in progress, if there is one.
        self.keyspace.share.import_stream = None;
        self.keyspace.classes = layout.classes();

        if before.includes(&slots) {
            self.keyspace.set_slots(slots);
        } else {
            // The group gains slots whose values this owner has not received. Any keys that it still has in them may be
            // stale, so they are deleted first.
            while self.keyspace.needs_gc() {
                self.keyspace.delete_orphans();
            }
            self.keyspace.acquire(slots);
        }
        if has_lost {
            debug!(
                node = self.node.0,
                group = self.group.0,
                epoch = self.epoch,
                version = layout.version,
                "cache owner stopped serving released slots"
            );
            // Other members may have near-cache entries of the lost keys. This recalls them. The owner does not serve
            // until they are gone, and so does not send the last chunk either.
            self.keyspace.invalidate_all();
            self.drain_changes(None);
            self.release_waiters();
        }
        self.retry_deferred();
    }

    /// Ends [`Stage::Starting`], with the values of the previous owner if they are `retained`.
    pub(crate) fn inherit(&mut self, settings: &Settings, retained: Option<RetainedValues>) {
        debug!(
            node = self.node.0,
            group = self.group.0,
            epoch = self.epoch,
            owner_number = self.transfer.owner_number,
            inherits = retained.is_some(),
            "cache owner started serving"
        );
        let early_commits = std::mem::take(&mut self.transfer.early_commits);
        if let Some(RetainedValues { keyspace, unanswered, .. }) = retained {
            self.keyspace = keyspace;
            self.transfer.unanswered = unanswered;
            self.keyspace.end_export();
            self.keyspace.reset_stats();
            set_up(&mut self.keyspace, settings, self.group, self.epoch);
            // These transactions have written to the keyspace that was just replaced, and nothing has run since.
            for (txn, succeeded, now_ms) in &early_commits {
                self.keyspace.commit(txn, *succeeded, *now_ms);
            }
            self.update_reporting();
            self.adopt_layout(&self.transfer.layout.clone());
        }
        self.transfer.stage = Stage::Serving;
        self.retry_deferred();
    }

    /// Adopts the marks from the log, unless the keyspace is lent or may still be replaced.
    pub(super) fn adopt_logged_marks(&mut self, time: &Reading) {
        if self.transfer.stage == Stage::Serving && self.values().is_some() {
            for marked in std::mem::take(&mut self.transfer.logged_marks) {
                self.keyspace.adopt_mark(marked, time.unix_ms);
            }
        }
    }

    /// Stops serving for the rest of the term, so that the last changes can go to the successor.
    pub(crate) fn freeze(&mut self, time: &Reading) {
        if self.values().is_some() {
            if self.transfer.stage != Stage::Frozen {
                debug!(
                    node = self.node.0,
                    group = self.group.0,
                    epoch = self.epoch,
                    "cache owner stopped serving to finish its handover"
                );
            }
            self.transfer.stage = Stage::Frozen;
            self.had_lease_at = time.now;
        }
    }

    /// Takes the values at the end of the term. `None` if this owner has never served, or if scripts have the values.
    pub(crate) fn retain_values(&mut self) -> Option<RetainedValues> {
        let owner_number = self.transfer.owner_number.filter(|_| self.transfer.stage != Stage::Starting)?;
        let mut keyspace = std::mem::replace(self.values()?, Keyspace::new(0));
        // The transactions that have locked these keys may still commit, so the values may become stale.
        for key in self.key_locks.keys() {
            keyspace.remove_everywhere(key);
        }
        keyspace.track_ready(false);
        Some(RetainedValues {
            keyspace,
            unanswered: self.transfer.unanswered.clone(),
            owner_number,
            epoch: self.epoch,
            unserved_epochs: Vec::new(),
        })
    }

    /// Stores a chunk of the incoming slots. Returns `None` if it must be retried later.
    pub(crate) fn import(&mut self, move_number: u64, chunk: &Chunk) -> Option<StepResult> {
        self.values()?;
        let TransferState { layout, has_received, stage, .. } = &mut self.transfer;
        // A lock on a key that is not served here belongs to a transaction that was evaluated before the slot left.
        // That transaction must fail before the slot returns, because its evaluation is stale.
        let has_old_lock = self.key_locks.keys().any(|key| !self.keyspace.serves_key(key));
        // The sender may be ahead of this owner, in its layout or because this owner is still starting.
        if !layout.is_at(move_number, Phase::Importing) || *stage != Stage::Serving || has_old_lock {
            return None;
        }
        // The sender retransmits the last chunk if the acknowledgement is lost.
        if *has_received {
            return Some(StepResult::Done);
        }

        self.is_used = true;
        self.keyspace.perform_evictions();
        let result = self.keyspace.import(chunk);
        if result == StepResult::Done && chunk.is_last {
            debug!(
                node = self.node.0,
                group = self.group.0,
                epoch = self.epoch,
                move_number,
                "cache owner received the last chunk; serving the imported slots"
            );
            *has_received = true;
            self.keyspace.acquire(layout.next().map.slots_of(self.group));
            self.retry_deferred();
        }
        self.drain_changes(None);
        Some(result)
    }

    /// The slots to export in a move: none, if this owner does not have their newest values.
    pub(crate) fn exportable(&self, slots: SlotSet) -> SlotSet {
        if self.transfer.owes_values || self.keyspace.slots().includes(&slots) { slots } else { SlotSet::default() }
    }

    /// Records as possibly lost the replies that wait here for a check of the lease, and those in `sent`, which their
    /// members have not acknowledged.
    pub(crate) fn record_unanswered(&mut self, time: &Reading, sent: impl Iterator<Item = Caller>) {
        let waiting = self.unconfirmed.iter().filter_map(|(node, message)| match message {
            ToClients::Reply(reply) => Some((*node, reply.call)),
            _ => None,
        });
        self.transfer.unanswered.add(time, waiting.chain(sent));
    }

    /// Returns the outcome for a job that must not run here now: it has run before, or its slots are elsewhere.
    pub(super) fn divert(&self, node: NodeId, job: &Job) -> Option<Attempt> {
        let TransferState { layout, has_received, unanswered, .. } = &self.transfer;
        let status = if job.earlier_calls.iter().any(|call| unanswered.0.contains_key(&(node, *call))) {
            Status::ReplyLost
        } else if job.batch.belongs_to(&self.keyspace) {
            return None;
        } else if layout.phase() == Phase::Importing && !has_received && job.layout_version > layout.version {
            // The job's member knows already that the slots are coming here.
            return Some(Attempt::Deferred);
        } else {
            Status::TryAgain
        };
        Some(Attempt::Done(Reply { layout_version: layout.version, ..Reply::with_status(status) }))
    }

    /// Deletes and frees a limited number of expired keys and orphan keys, and releases expired fill tokens.
    pub(super) fn remove_expired_and_orphans(&mut self, time: &Reading) {
        self.keyspace.set_wall_offset(time.unix_ms, time.wall_offset_ms);
        self.keyspace.expire(time.unix_ms, EXPIRY_SLICE_KEYS);
        self.keyspace.free_slice();
        if self.transfer.next_gc.is_none_or(|at| at <= time.now) {
            if self.needs_gc() {
                self.keyspace.delete_orphans();
            }
            self.transfer.next_gc = self.needs_gc().then(|| time.now.after(GC_PAUSE));
        }
        self.expiry_due = self.keyspace.next_expiry().is_some_and(|at| at <= time.unix_ms);
    }

    /// Whether orphan keys may be deleted now. They must stay until the target has their values.
    fn needs_gc(&self) -> bool {
        self.keyspace.needs_gc() && !self.transfer.owes_values
    }

    /// Queues the blocked commands whose slots have left. Their next attempt sends them to the new group.
    fn release_waiters(&mut self) {
        let moved = self.blocked.iter().filter(|(_, (_, job))| !job.batch.belongs_to(&self.keyspace));
        for caller in moved.map(|(caller, _)| *caller).collect::<Vec<_>>() {
            if let Some((arrived, job)) = self.unblock(caller) {
                self.queue.push_back((arrived, Task::Job(caller.0, job)));
            }
        }
    }
}

/// Prepares a new or an inherited keyspace.
pub(super) fn set_up(keyspace: &mut Keyspace, settings: &Settings, group: GroupId, epoch: u64) {
    keyspace.set_limit(value_bytes_max(settings.maxmemory), settings.policy);
    keyspace.free_in_slices();
    keyspace.set_mark_limits(settings.mark_limits);
    // This sets up read-through keys and fill tokens. The group and the term make the tokens of each owner unique.
    keyspace.start_loading(
        settings.bindings.clone(),
        [group.0.into(), epoch].map(u64::to_le_bytes).as_flattened(),
        settings.capacities.fill_bytes,
    );
}

/// How long an unanswered call is remembered: far longer than a member retries a write whose outcome it does not know.
const UNANSWERED_KEPT_MS: u64 = 120_000;
const EXPIRY_SLICE_KEYS: usize = 2000;
/// The pause between two time slices of garbage collection. It leaves most of the time after a move to the clients.
const GC_PAUSE: Nanos = Nanos::from_millis(4);
