//! The operations in the replicated log, and the stored key-value pair.
//!
//! Field numbers match etcd's, so stored and hashed bytes are identical.

use bytes::Bytes;

/// A point in the history of the store. One per transaction that changed something; the empty store is at 1.
pub type Revision = i64;

/// A lease's ID, chosen by the API. 0 is "no lease".
pub type LeaseId = i64;

/// A key and its value at `mod_revision`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeyValue {
    /// The key; never empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The revision that created the key; 0 in a deletion.
    #[prost(int64, tag = "2")]
    pub create_revision: Revision,
    /// The revision of this change.
    #[prost(int64, tag = "3")]
    pub mod_revision: Revision,
    /// Changes since the key was created, from 1; 0 in a deletion.
    #[prost(int64, tag = "4")]
    pub version: i64,
    /// Arbitrary bytes; may be empty.
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    /// The lease the key is attached to; 0 for none.
    #[prost(int64, tag = "6")]
    pub lease: LeaseId,
}

/// Writes one key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PutOp {
    /// The key; not empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Arbitrary bytes; may be empty.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The lease to attach; 0 detaches.
    #[prost(int64, tag = "3")]
    pub lease: LeaseId,
    /// Whether to return the previous key-value pair.
    #[prost(bool, tag = "4")]
    pub prev_kv: bool,
    /// Keep the value; the key must exist.
    #[prost(bool, tag = "5")]
    pub ignore_value: bool,
    /// Keep the lease; the key must exist.
    #[prost(bool, tag = "6")]
    pub ignore_lease: bool,
}

/// How a range is sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum SortOrder {
    /// By key; ascending where the target is not the key.
    None = 0,
    /// Lowest first.
    Ascend = 1,
    /// Highest first.
    Descend = 2,
}

/// What a range is sorted by. Ties keep key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum SortTarget {
    /// [`KeyValue::key`].
    Key = 0,
    /// [`KeyValue::version`].
    Version = 1,
    /// [`KeyValue::create_revision`].
    Create = 2,
    /// [`KeyValue::mod_revision`].
    Mod = 3,
    /// [`KeyValue::value`].
    Value = 4,
}

/// Reads the keys from `key` to before `range_end`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RangeOp {
    /// The first key; not empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Empty: `key` alone. One zero byte: every key ≥ `key`.
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    /// The maximum number of pairs. 0 or less means no limit.
    #[prost(int64, tag = "3")]
    pub limit: i64,
    /// The revision to read at; 0 and less for the current one.
    #[prost(int64, tag = "4")]
    pub revision: Revision,
    /// A [`SortOrder`].
    #[prost(enumeration = "SortOrder", tag = "5")]
    pub sort_order: i32,
    /// A [`SortTarget`].
    #[prost(enumeration = "SortTarget", tag = "6")]
    pub sort_target: i32,
    /// Whether a local read suffices. The store ignores this flag.
    #[prost(bool, tag = "7")]
    pub serializable: bool,
    /// Omit the values from the response.
    #[prost(bool, tag = "8")]
    pub keys_only: bool,
    /// Return only the count.
    #[prost(bool, tag = "9")]
    pub count_only: bool,
    /// Minimum modification revision; 0 for any.
    #[prost(int64, tag = "10")]
    pub min_mod_revision: Revision,
    /// Maximum modification revision; 0 for any.
    #[prost(int64, tag = "11")]
    pub max_mod_revision: Revision,
    /// Minimum creation revision; 0 for any.
    #[prost(int64, tag = "12")]
    pub min_create_revision: Revision,
    /// Maximum creation revision; 0 for any.
    #[prost(int64, tag = "13")]
    pub max_create_revision: Revision,
}

/// Deletes the keys from `key` to before `range_end`, in one revision.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DeleteRangeOp {
    /// The first key; not empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// As [`RangeOp::range_end`].
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    /// Whether to return the deleted key-value pairs.
    #[prost(bool, tag = "3")]
    pub prev_kv: bool,
}

/// The comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum CompareResult {
    /// Stored value = operand.
    Equal = 0,
    /// Stored value > operand.
    Greater = 1,
    /// Stored value < operand.
    Less = 2,
    /// Stored value ≠ operand.
    NotEqual = 3,
}

/// The field that a compare checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum CompareTarget {
    /// [`KeyValue::version`].
    Version = 0,
    /// [`KeyValue::create_revision`].
    Create = 1,
    /// [`KeyValue::mod_revision`].
    Mod = 2,
    /// [`KeyValue::value`]; false where the key is missing.
    Value = 3,
    /// [`KeyValue::lease`].
    Lease = 4,
}

/// A condition of a transaction. Over a range it must hold for every key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Compare {
    /// A [`CompareResult`]. An unknown operator evaluates to true.
    #[prost(enumeration = "CompareResult", tag = "1")]
    pub result: i32,
    /// A [`CompareTarget`]. An unknown target compares as equal.
    #[prost(enumeration = "CompareTarget", tag = "2")]
    pub target: i32,
    /// The first key; not empty.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    /// The operand; a missing one, or one of another target, is 0 or empty.
    #[prost(oneof = "CompareOperand", tags = "4, 5, 6, 7, 8")]
    pub operand: Option<CompareOperand>,
    /// As [`RangeOp::range_end`].
    #[prost(bytes = "bytes", tag = "64")]
    pub range_end: Bytes,
}

/// The value to compare with.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum CompareOperand {
    /// For [`CompareTarget::Version`].
    #[prost(int64, tag = "4")]
    Version(i64),
    /// For [`CompareTarget::Create`].
    #[prost(int64, tag = "5")]
    CreateRevision(Revision),
    /// For [`CompareTarget::Mod`].
    #[prost(int64, tag = "6")]
    ModRevision(Revision),
    /// For [`CompareTarget::Value`].
    #[prost(bytes = "bytes", tag = "7")]
    Value(Bytes),
    /// For [`CompareTarget::Lease`].
    #[prost(int64, tag = "8")]
    Lease(LeaseId),
}

/// Runs `success` if all `compares` hold, and otherwise `failure`. It is atomic, and creates at most one revision.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TxnOp {
    /// All must be true to select `success`.
    #[prost(message, repeated, tag = "1")]
    pub compares: Vec<Compare>,
    /// Runs if all compares hold.
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<RequestOp>,
    /// Runs if any compare fails.
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<RequestOp>,
}

/// One step of a branch.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RequestOp {
    /// The step; a missing one is rejected.
    #[prost(oneof = "Request", tags = "1, 2, 3, 4")]
    pub request: Option<Request>,
}

/// The steps a branch may hold.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Request {
    /// A read; it sees the steps before it.
    #[prost(message, tag = "1")]
    Range(RangeOp),
    /// A write.
    #[prost(message, tag = "2")]
    Put(PutOp),
    /// A deletion.
    #[prost(message, tag = "3")]
    DeleteRange(DeleteRangeOp),
    /// A nested transaction; its compares see the state before the outermost one.
    #[prost(message, tag = "4")]
    Txn(TxnOp),
}

/// Removes versions that were superseded before `revision`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CompactOp {
    /// The oldest revision that stays readable.
    #[prost(int64, tag = "1")]
    pub revision: Revision,
    /// The client waits until the removal is on disk.
    #[prost(bool, tag = "2")]
    pub physical: bool,
}

/// Creates a lease.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseGrantOp {
    /// Time to live in seconds, already raised to the minimum by the proposer.
    #[prost(int64, tag = "1")]
    pub ttl_s: i64,
    /// Never 0. The API generates an id if the client sent 0.
    #[prost(int64, tag = "2")]
    pub id: LeaseId,
}

/// Revokes a lease and deletes its keys, in one revision.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseRevokeOp {
    /// The lease to revoke.
    #[prost(int64, tag = "1")]
    pub id: LeaseId,
    /// Revoke only the lease granted at this log index (`Lease::granted`); 0 matches any. An expiry sets it,
    /// so that it cannot revoke a newer lease with the same id.
    #[prost(fixed64, tag = "2")]
    pub granted: u64,
}

/// Records the remaining time of leases, so that a new leader does not restart long ones in full.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LeaseCheckpointOp {
    /// One per lease; unknown leases are skipped.
    #[prost(message, repeated, tag = "1")]
    pub checkpoints: Vec<LeaseCheckpoint>,
}

/// One lease's remaining time.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LeaseCheckpoint {
    /// The lease to update.
    #[prost(int64, tag = "1")]
    pub id: LeaseId,
    /// Seconds left; 0 clears the checkpoint (the full time counts again).
    #[prost(int64, tag = "2")]
    pub remaining_s: i64,
    /// As in [`LeaseRevokeOp::granted`].
    #[prost(fixed64, tag = "3")]
    pub granted: u64,
}

impl From<Request> for RequestOp {
    fn from(request: Request) -> Self {
        Self { request: Some(request) }
    }
}

impl TxnOp {
    /// Whether no branch, nested ones included, holds a write: such a transaction needs no log entry.
    #[must_use]
    pub(crate) fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match &op.request {
            Some(Request::Put(_) | Request::DeleteRange(_)) => false,
            Some(Request::Txn(txn)) => txn.is_read_only(),
            Some(Request::Range(_)) | None => true,
        })
    }
}

/// Returns the end of the range of all keys with this prefix. As in etcd, one zero byte means no upper bound.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return end;
        }
    }
    vec![0]
}
