//! The size of each replica, for the placement of groups and for the plan of a slot migration.

use std::collections::BTreeMap;

use crate::{DATABASES, Stats};

/// Some keys, over all databases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
pub struct KeyspaceSize {
    /// Includes expired keys that are not removed yet.
    pub keys: u64,
    /// The memory of the keys and their values, as `maxmemory` counts it.
    pub bytes: u64,
}

/// What the store adds to the member's status: the size of each replica, by the number of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaSizes(pub(crate) BTreeMap<u32, KeyspaceSize>);

/// What the store of group 0 adds to the member's status: the size of each database there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DatabaseSizes([KeyspaceSize; DATABASES as usize]);

impl DatabaseSizes {
    /// Returns the size of all databases but one.
    pub(crate) fn without(&self, db: u8) -> KeyspaceSize {
        let others = || (0..).zip(&self.0).filter(|(number, _)| *number != db).map(|(_, size)| size);
        KeyspaceSize { keys: others().map(|size| size.keys).sum(), bytes: others().map(|size| size.bytes).sum() }
    }
}

impl From<Stats> for DatabaseSizes {
    fn from(stats: Stats) -> Self {
        Self(stats.databases.map(|db| KeyspaceSize { keys: db.keys, bytes: db.bytes }))
    }
}

impl From<Stats> for KeyspaceSize {
    fn from(stats: Stats) -> Self {
        Self { keys: stats.databases.iter().map(|db| db.keys).sum(), bytes: stats.used_bytes }
    }
}
