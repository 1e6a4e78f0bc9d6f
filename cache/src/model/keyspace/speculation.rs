//! Speculative execution: commands run on a keyspace, and all that they have done is then undone.
//!
//! The databases change only through the log. A script must still see its own writes before they are logged, so
//! it runs speculatively on the leader's replica. Every replica rehearses an atomic transaction in the same way.
//! `undo.rs` restores the keys. This file sets aside everything else that a command would change, or would report its
//! changes to.
//!
//! 1. A command has the same reply, and the same effect on keys and values, as in a log entry.
//! 2. After the speculation, the keyspace equals one that has had none. Only `TOUCH` still counts as an access to its
//!    key.
//! 3. Beginning takes constant time. Ending takes about as long as the writes did.

use std::mem;

use super::changes::ChangedKeys;
use super::export_stream::ExportStream;
use super::journal::Journal;
use super::notifications::Notifications;
use super::ready::ReadyKeys;
use super::undo::Undo;
use super::{Keyspace, STREAM_NODE_ENTRIES, Stats};
use crate::model::hash::Rng;

/// What a keyspace has set aside for the time of a speculation.
#[derive(Debug)]
#[must_use = "the keyspace has no journal until the speculation is ended"]
pub(crate) struct Speculation {
    journal: Option<Journal>,
    changes: Option<ChangedKeys>,
    ready: Option<ReadyKeys>,
    export_stream: Option<Box<ExportStream>>,
    notifications: Notifications,
    counter: u64,
    counters: Stats,
    rng: Rng,
    loaded_at_ms: Option<u64>,
    bytes_max: u64,
    stream_node_entries: u32,
    has_blocked: bool,
}

impl Keyspace {
    /// Begins a speculation. Only commands may run until [`Self::end_speculation`].
    pub(crate) fn begin_speculation(&mut self) -> Speculation {
        assert!(!self.is_speculating(), "speculations do not nest");
        self.no_touch = true;
        let accounting = &mut self.accounting;
        accounting.undo = Some(Undo::default());
        Speculation {
            journal: accounting.journal.take(),
            changes: accounting.changes.take(),
            ready: accounting.ready.take(),
            export_stream: accounting.export_stream.take(),
            notifications: mem::take(&mut self.notifications),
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

    /// Undoes everything since [`Self::begin_speculation`].
    pub(crate) fn end_speculation(&mut self, speculation: Speculation) {
        let undo = self.accounting.undo.take().expect("a speculation has an undo log");
        self.roll_back(undo);

        self.no_touch = false;
        self.accounting.journal = speculation.journal;
        self.accounting.changes = speculation.changes;
        self.accounting.ready = speculation.ready;
        self.accounting.export_stream = speculation.export_stream;
        self.notifications = speculation.notifications;
        self.accounting.counter = speculation.counter;
        self.counters = speculation.counters;
        self.rng = speculation.rng;
        self.loaded_at_ms = speculation.loaded_at_ms;
        self.bytes_max = speculation.bytes_max;
        self.stream_node_entries = speculation.stream_node_entries;
        self.has_blocked = speculation.has_blocked;
    }

    /// The approximate memory that the speculation has added to the keys and to its undo log. Deletions do not lower
    /// it.
    pub(crate) fn speculation_bytes(&self) -> u64 {
        self.accounting.undo.as_ref().map_or(0, Undo::bytes)
    }

    /// Differs after every command that has changed something.
    pub(crate) fn change_marker(&self) -> (u64, u64) {
        (self.accounting.counter, self.accounting.bytes)
    }

    pub(super) const fn is_speculating(&self) -> bool {
        self.accounting.undo.is_some()
    }
}
