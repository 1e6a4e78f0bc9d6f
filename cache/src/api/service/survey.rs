//! What one member contributes to the plan of a slot migration. It travels as JSON in the console's status poll.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::store::KeyspaceSize;

/// The keys on one member, their limit, and the requests of its clients that need several slots in one group.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Survey {
    /// The database that the member's cluster port serves.
    pub cluster_database: u8,
    /// The database that has slots outside group 0, as far as the member knows.
    pub sharded_database: Option<u8>,
    /// The keys that stay in group 0: those outside the sharded database, or else outside `cluster_database`.
    pub unsharded: KeyspaceSize,
    /// The keys of each replica, by the number of its group.
    pub replicas: BTreeMap<u32, KeyspaceSize>,
    /// The member's limit. 0 means no limit.
    pub maxmemory: u64,
    /// The memory of the keys that the policy may evict.
    pub evictable_bytes: u64,
    /// The requests since the member's start that get `CROSSSLOT` if `cluster_database` is sharded.
    pub cross_slot_requests: u64,
    /// The first few kinds of those requests, mostly as the names of their commands.
    pub cross_slot_examples: Vec<String>,
}
