//! A group's state as it is read from disk, at startup or after a snapshot.

use std::ops::Bound::Unbounded;
use std::sync::Arc;

use triune_consensus::session::SessionTable;
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use super::error::StateError;
use super::mark::{Mark, SESSION_TABLE};
use super::stores::Loaded;

/// Everything that a group's rows hold.
#[derive(Debug)]
pub struct StoredState {
    pub(super) mark: Mark,
    pub(super) sessions: SessionTable,
    pub(super) stores: Loaded,
}

impl StoredState {
    /// Reads every row, which takes about a second for a million keys. Do not call it in a serving member's turn.
    ///
    /// # Errors
    /// If a row cannot be read, or the rows are not the state after one index.
    pub fn read(group: GroupId, rows: Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let view = rows.view()?;
        let mark = Mark::read(&*view)?.unwrap_or_default();
        let mut sessions = Vec::new();
        view.scan(SESSION_TABLE, (Unbounded, Unbounded), false, &mut |key, value| {
            sessions.push((key.to_vec(), value.to_vec()));
            true
        })?;
        Ok(Self { mark, sessions: SessionTable::from_rows(sessions)?, stores: Loaded::read(group, &rows)? })
    }
}
