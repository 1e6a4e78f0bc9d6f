//! A group's state as it is read from disk, at startup or after a snapshot.
//!
//! Reading is slow, so the host does it on its own thread, and passes the result to the member.

use std::ops::Bound::Unbounded;
use std::sync::Arc;

use triune_consensus::session::SessionTable;
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use super::StoreList;
use super::instances::LoadedStores;
use crate::error::StateError;
use crate::format::applied_state::{AppliedState, SESSION_TABLE};

/// Everything that a group's rows hold.
#[derive(Debug)]
pub struct StoredState {
    /// The applied position, and the configuration there.
    pub(crate) applied: AppliedState,
    /// Which commands of each member are applied, so that duplicates are discarded.
    pub(crate) sessions: SessionTable,
    pub(crate) stores: LoadedStores,
}

impl StoredState {
    /// Reads every row, which takes about a second for a million keys. Do not call it in a serving member's turn.
    ///
    /// # Errors
    /// If a row cannot be read, or the rows are not the state after one index.
    pub fn read(list: &StoreList, group: GroupId, rows: Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let view = rows.view()?;
        let applied = AppliedState::read(&*view)?.unwrap_or_default();
        let mut sessions = Vec::new();
        view.scan(SESSION_TABLE, (Unbounded, Unbounded), &mut |key, value| {
            sessions.push((key.to_vec(), value.to_vec()));
            true
        })?;
        let sessions = SessionTable::from_rows(sessions)?;

        let kinds = list.0.iter().filter(|kind| kind.constants().is_in(group));
        let stores = LoadedStores(kinds.map(|kind| kind.load(&rows)).collect::<Result<_, _>>()?);
        Ok(Self { applied, sessions, stores })
    }
}
