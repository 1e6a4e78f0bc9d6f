//! A *trial*: commands run on a durable keyspace, and all that they have done is then undone.
//!
//! The *durable* databases change only through the log. A script must still see its own writes before they are logged,
//! so it runs in a trial on the leader's replica. `undo.rs` restores the keys. This file sets aside everything else that
//! a command would change, or would report its changes to.
//!
//! 1. A command has the same reply, and the same effect on keys and values, as in a log entry.
//! 2. After the trial, the keyspace equals one that has had none. Only `TOUCH` still counts as a use of its key.
//! 3. Beginning takes constant time. Ending takes about as long as the writes did.

use std::mem;

use super::changes::ChangedKeys;
use super::defragmentation::Holes;
use super::journal::Journal;
use super::notifications::Notices;
use super::outflow::Outflow;
use super::ready::ReadyKeys;
use super::undo::Undo;
use super::{Keyspace, STREAM_NODE_ENTRIES, Stats};
use crate::model::hash::Rng;

/// What a keyspace has set aside for the time of a trial.
#[derive(Debug)]
#[must_use = "the keyspace has no journal until the trial is ended"]
pub(crate) struct Trial {
    journal: Option<Journal>,
    changes: Option<ChangedKeys>,
    ready: Option<ReadyKeys>,
    outflow: Option<Box<Outflow>>,
    holes: Holes,
    notices: Notices,
    counter: u64,
    counters: Stats,
    rng: Rng,
    loaded_at_ms: Option<u64>,
    bytes_max: u64,
    stream_node_entries: u32,
    has_blocked: bool,
}

impl Keyspace {
    /// Begins a trial. Only commands may run until [`Self::end_trial`].
    pub(crate) fn begin_trial(&mut self) -> Trial {
        assert!(!self.is_on_trial(), "trials do not nest");
        self.no_touch = true;
        let accounting = &mut self.accounting;
        accounting.undo = Some(Undo::default());
        Trial {
            journal: accounting.journal.take(),
            changes: accounting.changes.take(),
            ready: accounting.ready.take(),
            outflow: accounting.outflow.take(),
            holes: mem::take(&mut accounting.holes),
            notices: mem::take(&mut self.notices),
            counter: accounting.counter,
            counters: self.counters,
            rng: self.rng,
            loaded_at_ms: self.loaded_at_ms,
            // The last batch has left its own settings here. These are those of a commit of scripts.
            bytes_max: mem::take(&mut self.bytes_max),
            stream_node_entries: mem::replace(&mut self.stream_node_entries, STREAM_NODE_ENTRIES),
            has_blocked: mem::take(&mut self.has_blocked),
        }
    }

    /// Undoes everything since [`Self::begin_trial`].
    pub(crate) fn end_trial(&mut self, trial: Trial) {
        let undo = self.accounting.undo.take().expect("a trial has an undo log");
        self.roll_back(undo);

        self.no_touch = false;
        self.accounting.journal = trial.journal;
        self.accounting.changes = trial.changes;
        self.accounting.ready = trial.ready;
        self.accounting.outflow = trial.outflow;
        self.accounting.holes = trial.holes;
        self.notices = trial.notices;
        self.accounting.counter = trial.counter;
        self.counters = trial.counters;
        self.rng = trial.rng;
        self.loaded_at_ms = trial.loaded_at_ms;
        self.bytes_max = trial.bytes_max;
        self.stream_node_entries = trial.stream_node_entries;
        self.has_blocked = trial.has_blocked;
    }

    /// About the memory that the trial has added to the keys and to its undo log. Deletions do not lower it.
    pub(crate) fn trial_bytes(&self) -> u64 {
        self.accounting.undo.as_ref().map_or(0, Undo::bytes)
    }

    /// Differs after every command that has changed something.
    pub(crate) fn change_mark(&self) -> (u64, u64) {
        (self.accounting.counter, self.accounting.bytes)
    }

    pub(super) const fn is_on_trial(&self) -> bool {
        self.accounting.undo.is_some()
    }
}
