//! Reads the state files in the background, so that corruption is found while the other members' copies are intact.
//!
//! The store thread advances it by one slice in each tick. The queue scrubs its segment files itself.

use std::time::{Duration, Instant};

use tokio::sync::watch;
use triune_storage::{ScrubCursor, StoreError};
use triune_transport::GroupId;

use crate::state_files::StateFiles;

pub(super) struct Scrub {
    /// The time from the start of one pass to the next. `None` turns the scrub off.
    interval: Option<Duration>,
    began_at: Instant,
    /// The file that the running pass reads, and its position there. File 0 holds group 0, and file 1 all other groups.
    cursor: Option<(u32, ScrubCursor)>,
    corrupt: watch::Sender<Option<GroupId>>,
}

impl Scrub {
    /// Opening a file verifies it, so the first pass begins after one interval.
    pub(super) fn new(interval: Option<Duration>, corrupt: watch::Sender<Option<GroupId>>) -> Self {
        Self { interval, began_at: Instant::now(), cursor: None, corrupt }
    }

    pub(super) fn step(&mut self, files: &StateFiles) {
        if self.cursor.is_none() && self.interval.is_some_and(|interval| self.began_at.elapsed() >= interval) {
            self.began_at = Instant::now();
            self.cursor = Some((0, ScrubCursor::default()));
        }
        let Some((file, from)) = self.cursor.take() else { return };
        let Some(rows) = files.row_stores().nth(file as usize) else { return };
        self.cursor = Some((file + 1, ScrubCursor::default()));
        match rows.inner().scrub(from, SLICE_BYTES) {
            Ok(Some(next)) => self.cursor = Some((file, next)),
            Ok(None) => {}
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::error!(%error, "the scrub found a corrupt state file");
                self.corrupt.send_replace(Some(GroupId(file)));
            }
            Err(error) => tracing::error!(%error, "cannot scrub a state file; restart this member to check its files"),
        }
    }
}

/// With five ticks a second, a gigabyte takes between three minutes and an hour, depending on the size of its rows.
const SLICE_BYTES: usize = 1 << 20;
