//! The size of each replica, for the placement of groups and for the plan of a slot migration.

use std::collections::BTreeMap;

use crate::Stats;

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

impl From<Stats> for KeyspaceSize {
    fn from(stats: Stats) -> Self {
        Self { keys: stats.databases.iter().map(|db| db.keys).sum(), bytes: stats.used_bytes }
    }
}
