//! A read that would delay the member's loop. It runs on another thread, on a view of the state file.
//!
//! The read is logged first. `background.rs` starts it once the state file has the rows up to that entry. A
//! `Checkpoint` has the rest of the replica's state at that moment, and runs the commands.

use std::ops::Bound::{Excluded, Included};
use std::ops::Range;

use triune_member::store::Ticket;
use triune_storage::StoreView;

use super::TABLE;
use crate::store::durable::Checkpoint;
use crate::{Batch, Replies};

/// A logged batch that only reads, with its caller and the seed of its entry.
#[derive(Debug)]
pub(super) struct LongRead {
    pub(super) ticket: Ticket,
    pub(super) batch: Box<Batch>,
    pub(super) seed: u64,
}

/// A long read, with the rows that it runs on.
pub(super) struct Reading {
    pub(super) view: Box<dyn StoreView>,
    pub(super) checkpoint: Checkpoint,
    pub(super) read: LongRead,
}

impl Reading {
    /// Returns the replies, or `None` if a snapshot has replaced the rows or they cannot be read. The client may then
    /// retry the read.
    pub(super) fn run(self) -> Option<Replies> {
        let Self { view, checkpoint, read: LongRead { batch, seed, .. } } = self;
        // A scan cannot return an error to the checkpoint, so the first one is kept here and ends all further scans.
        let mut failure = None;
        let first_error = &mut failure;
        let scan = move |keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool| {
            if first_error.is_none() {
                *first_error = view.scan(TABLE, (Included(keys.start), Excluded(keys.end)), visit).err();
            }
        };
        let replies = checkpoint.read(*batch, seed, Box::new(scan));

        let error = match (failure, replies) {
            (None, Ok(replies)) => return Some(replies),
            (Some(error), _) => error.to_string(),
            (None, Err(error)) => error.to_string(),
        };
        tracing::warn!(error, "long cache read failed");
        None
    }
}

impl std::fmt::Debug for Reading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reading").field("read", &self.read).finish_non_exhaustive()
    }
}
