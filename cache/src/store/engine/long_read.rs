//! A read that is too long for the member's turn. It runs on another thread, on a view of the state file.

use std::ops::Bound::{Excluded, Included};
use std::ops::Range;

use triune_member::store::Ticket;
use triune_storage::StoreView;

use super::TABLE;
use crate::store::durable::Checkpoint;
use crate::{Batch, Replies};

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
    /// The read fails if a snapshot has replaced the rows, or if they cannot be read. Its client may repeat it.
    pub(super) fn run(self) -> (Ticket, Option<Replies>) {
        let Self { view, checkpoint, read: LongRead { ticket, batch, seed } } = self;
        let mut failure = None;
        let first_error = &mut failure;
        let scan = move |keys: Range<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool| {
            if first_error.is_none() {
                *first_error = view.scan(TABLE, (Included(keys.start), Excluded(keys.end)), false, visit).err();
            }
        };
        let replies = checkpoint.read(*batch, seed, Box::new(scan)).map_err(|error| error.to_string());
        let result = failure.map_or(replies, |error| Err(error.to_string()));
        (ticket, result.inspect_err(|error| tracing::warn!(error, "a long read of the cache has failed")).ok())
    }
}

impl std::fmt::Debug for Reading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reading").field("read", &self.read).finish_non_exhaustive()
    }
}
