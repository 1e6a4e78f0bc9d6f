//! Lets one log entry carry the transactions, blocking commands and pipelines of several connections.
//!
//! Without sections, a batch has one database and one protocol, and a failed `WATCH` or a command that blocks ends all
//! of it. With sections, each of them runs like a batch of its own, sequentially, and has its own result.
//! `execution.rs` runs them.
//!
//! ```text
//! commands  │ LPUSH q x │ BRPOP q 0   │ INCR a  INCR b │ SET c 1     │
//! sections  │ db 0      │ has blocked │ MULTI, watches │ db 1, RESP3 │
//! results   │ :1        │ q, x        │ WatchFailed    │ +OK         │
//! ```
//! 1. Slots and locked keys are checked for the whole entry. If it is rejected, no section has a result.
//! 2. All sections together get the share of the work limit that one pipeline gets. The entry ends before the first
//!    transaction or other command that does not fit. No section is therefore rejected for its work, or is a long read.
//! 3. A section without a result has not run. Neither has any section after it.

use std::{mem, vec};

use bytes::Bytes;

use super::{Batch, Replies};
use crate::model::keyspace::Watch;

/// One connection's part of a [`Batch`]. The fields other than the first override those of the batch.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Section {
    /// How many bytes of [`Batch::commands`] belong to this section.
    #[prost(uint64, tag = "1")]
    pub(crate) command_bytes: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) db: u32,
    #[prost(bool, tag = "3")]
    pub(crate) resp3: bool,
    #[prost(bool, tag = "4")]
    pub(crate) multi: bool,
    #[prost(message, repeated, tag = "5")]
    pub(crate) watches: Vec<Watch>,
    #[prost(bool, tag = "6")]
    pub(crate) has_blocked: bool,
    #[prost(bool, tag = "7")]
    pub(crate) no_touch: bool,
}

/// The sections of a running batch, apart from the current one.
#[derive(Debug)]
pub(super) struct Sections {
    /// The results of the sections that have ended.
    pub(super) results: Vec<Replies>,
    /// The size of their replies. It differs between replicas, so no write may depend on it.
    pub(super) reply_bytes: usize,
    later: vec::IntoIter<Section>,
    later_commands: Bytes,
}

impl Section {
    /// Moves the fields that a section has out of `batch`. The commands stay there, and `command_bytes` is 0.
    pub(crate) fn take_from(batch: &mut Batch) -> Self {
        Self {
            command_bytes: 0,
            db: mem::take(&mut batch.db),
            resp3: mem::take(&mut batch.resp3),
            multi: mem::take(&mut batch.multi),
            watches: mem::take(&mut batch.watches),
            has_blocked: mem::take(&mut batch.has_blocked),
            no_touch: mem::take(&mut batch.no_touch),
        }
    }

    /// Reverses [`Self::take_from`].
    pub(crate) fn put_into(self, batch: &mut Batch) {
        batch.db = self.db;
        batch.resp3 = self.resp3;
        batch.multi = self.multi;
        batch.watches = self.watches;
        batch.has_blocked = self.has_blocked;
        batch.no_touch = self.no_touch;
    }
}

impl Sections {
    /// Moves the sections and their commands out of `batch`.
    pub(super) fn take_from(batch: &mut Batch) -> Self {
        // The stated flags are those of all sections together.
        batch.flags = None;
        Self {
            results: Vec::with_capacity(batch.sections.len()),
            reply_bytes: 0,
            later: mem::take(&mut batch.sections).into_iter(),
            later_commands: mem::take(&mut batch.commands),
        }
    }

    /// Turns `batch` into the next section. Returns false if there is none.
    pub(super) fn load_next(&mut self, batch: &mut Batch) -> bool {
        let Some(section) = self.later.next() else { return false };
        let bytes = section.command_bytes.min(self.later_commands.len() as u64);
        batch.commands = self.later_commands.split_to(bytes as usize);
        section.put_into(batch);
        true
    }
}
