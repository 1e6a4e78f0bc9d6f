//! The results of operations, and their watch events.

use std::sync::Arc;

use super::op::{KeyValue, LeaseId, Revision};

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted. The pair holds only the key and the revision.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Event {
    /// Whether the key was written or deleted.
    pub kind: EventKind,
    /// The pair after the change.
    pub kv: KeyValue,
    /// The previous pair, for watchers that requested it; `None` if there was none.
    pub prev_kv: Option<KeyValue>,
}

impl Event {
    /// Whether this change created its key.
    #[must_use]
    pub(crate) fn is_create(&self) -> bool {
        self.kind == EventKind::Put && self.kv.create_revision == self.kv.mod_revision
    }

    /// The size of the keys and values, as counted by queues and budgets.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        let prev = self.prev_kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
        self.kv.key.len() + self.kv.value.len() + prev
    }
}

/// The events of one revision, in the order they were made; shared by all watchers.
pub type Events = Arc<[Event]>;

/// The outcome of an operation of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied<T> {
    /// The response for the client.
    pub result: T,
    /// Pass these to the watcher hub immediately. Empty if nothing changed.
    pub events: Events,
}

/// The result of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutResult {
    /// The revision of the put.
    pub revision: Revision,
    /// The previous pair, if it was requested and exists.
    pub prev_kv: Option<KeyValue>,
}

/// The result of a range read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeResult {
    /// The store's current revision, also for a read at an old one.
    pub revision: Revision,
    /// The matching pairs, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, ignoring the limit and the revision filters.
    pub count: i64,
    /// Whether the limit truncated the result.
    pub more: bool,
}

/// The result of a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRangeResult {
    /// The revision of the deletion, or the current one if nothing was deleted.
    pub revision: Revision,
    /// The number of keys deleted.
    pub deleted: i64,
    /// The previous KVs in key order, if requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnResult {
    /// The store's revision after it. 0 in a nested response, as etcd leaves it.
    pub revision: Revision,
    /// Whether all compares held.
    pub succeeded: bool,
    /// One response per step of the branch taken.
    pub responses: Vec<OpResult>,
}

/// The result of one step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The result of a range.
    Range(RangeResult),
    /// The result of a put.
    Put(PutResult),
    /// The result of a deletion.
    DeleteRange(DeleteRangeResult),
    /// The result of a nested transaction.
    Txn(TxnResult),
}

/// The result of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactResult {
    /// The current revision.
    pub revision: Revision,
}

/// The result of a lease grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrantResult {
    /// The current revision.
    pub revision: Revision,
    /// The id of the new lease.
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
}

/// The result of a lease revocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseRevokeResult {
    /// The store's revision after it.
    pub revision: Revision,
    /// The number of keys deleted with the lease.
    pub deleted: i64,
}

/// The result of a lease checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseCheckpointResult {
    /// The current revision.
    pub revision: Revision,
}

/// The hash of the history from the compaction revision up to a given revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashKv {
    /// CRC-32C of the rows, with the same bytes and order as in etcd.
    pub hash: u32,
    /// The compaction revision, or -1 before the first compaction.
    pub compact_revision: Revision,
    /// The last revision included.
    pub hash_revision: Revision,
    /// The current revision.
    pub revision: Revision,
}
