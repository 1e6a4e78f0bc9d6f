//! The key-value store's operations, queries and responses, and the rules that a request must meet to be admitted.
//!
//! The member that a client has called runs `admit` before it proposes a write or starts a read. A request that fails
//! there never reaches the log.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use triune_member::api::RequestError;
use triune_member::store::{Body, CommandError, Operation, Payload, Rng, Space, Weight};
use triune_member::users::Access;
use triune_transport::Nanos;

use super::KvError;
use crate::mvcc;

/// Keys with this prefix address the cache. The key-value store never holds them.
pub const CACHE_PREFIX: &str = ".triune/cache/";
/// Keys with this prefix address the queue. The key-value store never holds them.
pub const QUEUE_PREFIX: &str = ".triune/mq/";
/// Keys with this prefix address the offsets of the queue's consumer groups. The key-value store never holds them.
pub const OFFSET_PREFIX: &str = ".triune/group/";

/// A write. Only transactions can share an entry with operations of other stores.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "`mvcc` documents each operation")]
pub enum Op {
    Put(mvcc::PutOp),
    DeleteRange(mvcc::DeleteRangeOp),
    Txn(mvcc::TxnOp),
    /// A transaction without etcd's rules on its steps: any number of them, and a key may be written several times.
    Sequence(mvcc::TxnOp),
    Compact(mvcc::CompactOp),
    /// Creates a lease. For id 0, the member generates an id.
    LeaseGrant(mvcc::LeaseGrantOp),
    LeaseRevoke(mvcc::LeaseRevokeOp),
    LeaseCheckpoint(mvcc::LeaseCheckpointOp),
}

/// A read.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// Reads a range of keys. A large range is returned in chunks.
    Range(mvcc::RangeOp),
    /// Like `Range`, but the reply is [`KvReply::TooLarge`] if all chunks together would exceed this many bytes.
    RangeWithin(mvcc::RangeOp, u64),
    /// Continues a range after an [`KvReply::RangeChunk`] from this member.
    RangeRest(Box<RangeRest>),
    /// A transaction that only reads. It is rejected if any branch writes.
    Txn(mvcc::TxnOp),
    /// Like `Txn`, with a limit as for `RangeWithin`.
    TxnWithin(mvcc::TxnOp, u64),
    /// The hash of all revisions up to this one. 0 selects the current revision.
    HashKv(mvcc::Revision),
    /// The ids of all leases, ascending.
    Leases,
    /// Reads nothing, but is rejected unless the caller has this access to every key of this lease.
    CheckLease(Access, mvcc::LeaseId),
}

/// The result of the operation, query or request of the same name. Times are in seconds.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the names and fields of etcd's responses")]
pub enum KvReply {
    /// A whole range, or the last chunk of a large one.
    Range(mvcc::RangeResult),
    /// A part of a large range. Pass `rest` to [`Query::RangeRest`] for more, or drop it.
    RangeChunk {
        kvs: Vec<mvcc::KeyValue>,
        rest: Box<RangeRest>,
    },
    /// The response needs at least this many bytes, which is more than the read allows.
    TooLarge(u64),
    Put(mvcc::PutResult),
    DeleteRange(mvcc::DeleteRangeResult),
    Txn(mvcc::TxnResult),
    Compact,
    LeaseGrant {
        id: i64,
        ttl: i64,
    },
    LeaseRevoke,
    LeaseCheckpoint,
    /// `ttl` is 0 if the lease does not exist.
    LeaseKeepAlive {
        id: i64,
        ttl: i64,
    },
    /// `ttl` is −1 if the lease does not exist.
    LeaseTimeToLive {
        id: i64,
        ttl: i64,
        granted: i64,
        keys: Vec<Bytes>,
        /// If the lease has more keys, the one to continue with: see [`Request::keys_from`](super::Request::keys_from).
        next: Option<Bytes>,
    },
    Leases(Vec<i64>),
    CheckLease {
        exists: bool,
    },
    Hash {
        hash: u32,
        compact_revision: i64,
        hash_revision: i64,
    },
}

/// The unread part of a large range. While it exists, compactions do not remove the rows that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRest {
    pub(super) scan: mvcc::RangeScan,
    pub(super) pin: Option<mvcc::HistoryPin>,
}

impl RangeRest {
    /// How far a range reads ahead after [`Self::pace_by_client`].
    pub const READ_AHEAD_BYTES: usize = 4 << 20;

    /// Prepares for a client that may be arbitrarily slow. The range then reads only a few MiB ahead and does not delay
    /// compactions. As in etcd, it fails if its revision is removed meanwhile.
    pub fn pace_by_client(&mut self) {
        self.pin = None;
        self.scan.stream(Self::READ_AHEAD_BYTES);
    }
}

/// The key-value store's local settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Compares, and steps of each branch, in one level of a transaction. Default 128, as in etcd.
    pub txn_ops_max: usize,
    /// Shorter leases are extended to this. Default 2: 1.5 × the shortest election timeout, rounded up.
    pub lease_ttl_s_min: i64,
    /// Open watch streams. Default 100,000.
    pub streams_max: usize,
    /// Long reads in progress. Default 10,000.
    pub scans_max: usize,
    /// The interval of progress notifications for watches that want them. Default 10 min, as in etcd.
    pub progress_every: Nanos,
    /// The work that long reads may do in one turn. It is in units of `mvcc::Budget`, and at least 1. Large writes and
    /// watches that catch up get fixed multiples of it. Default 8,192: up to half a millisecond.
    pub slice_work: usize,
    /// A range with more bytes is returned in chunks. Default 256 KiB.
    pub chunk_bytes: usize,
    /// A write that deletes more with `prev_kv` is applied, but returns an error. Default 2 GiB, like the quota.
    pub deleted_pairs_bytes_max: u64,
    /// The newest changes stay in memory after their flush, up to this size. Default 32 MiB.
    pub cache_bytes_max: usize,
    /// The member's quota, if the history may be compacted to stay below it. History then does not count against the
    /// quota. Default `None`.
    pub compaction_quota_bytes: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            txn_ops_max: 128,
            lease_ttl_s_min: 2,
            streams_max: 100_000,
            scans_max: 10_000,
            progress_every: Nanos::from_secs(600),
            slice_work: 8_192,
            chunk_bytes: 256 << 10,
            deleted_pairs_bytes_max: 2 << 30,
            cache_bytes_max: mvcc::StoreLimits::default().cache_bytes_max,
            compaction_quota_bytes: None,
        }
    }
}

impl Limits {
    fn of_requests(&self) -> mvcc::RequestLimits {
        let txn_ops_max = self.txn_ops_max;
        let lease_ttl_min_s = self.lease_ttl_s_min;
        mvcc::RequestLimits { txn_ops_max, lease_ttl_min_s, ..mvcc::RequestLimits::default() }
    }
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 32..=63;

    fn encode(self, body: &mut Body) {
        match &self {
            Self::Put(op) => body.put_field(32, op),
            Self::DeleteRange(op) => body.put_field(33, op),
            Self::Compact(op) => body.put_field(35, op),
            Self::LeaseGrant(op) => body.put_field(36, op),
            Self::LeaseRevoke(op) => body.put_field(37, op),
            Self::LeaseCheckpoint(op) => body.put_field(38, op),
            Self::Txn(op) => body.put_field(48, op),
            Self::Sequence(op) => body.put_field(49, op),
        }
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(match number {
            32 => Self::Put(Message::decode(field)?),
            33 => Self::DeleteRange(Message::decode(field)?),
            35 => Self::Compact(Message::decode(field)?),
            36 => Self::LeaseGrant(Message::decode(field)?),
            37 => Self::LeaseRevoke(Message::decode(field)?),
            38 => Self::LeaseCheckpoint(Message::decode(field)?),
            48 => Self::Txn(Message::decode(field)?),
            49 => Self::Sequence(Message::decode(field)?),
            op => return Err(CommandError::Unknown { op }),
        })
    }

    // The alarm NOSPACE rejects `Growing` operations. Deletions and compactions must pass it, to free space.
    fn weight(&self) -> Weight {
        match self {
            Self::Put(_) | Self::LeaseGrant(_) => Weight::Growing,
            Self::Txn(txn) | Self::Sequence(txn) if has_put(txn) => Weight::Growing,
            _ => Weight::Neutral,
        }
    }

    fn space(&self) -> Space {
        if self.weight() == Weight::Growing { Space::Quota } else { Space::Any }
    }
}

impl Op {
    /// Validates the operation before it is proposed. Gives a new lease its id and its minimum time to live.
    pub(super) fn admit(&mut self, limits: &Limits, rng: &mut Rng) -> Result<(), RequestError> {
        match self {
            Self::Put(op) => mvcc::check_put(op).map_err(rejection).and_then(|()| check_new_key(&op.key)),
            Self::DeleteRange(op) => mvcc::check_delete_range(op).map_err(rejection).and_then(|()| check_key(&op.key)),
            Self::Txn(op) => check_txn(op, limits),
            Self::Sequence(op) => mvcc::check_sequence(op).map_err(rejection).and_then(|()| check_txn_keys(op)),
            Self::LeaseGrant(op) => {
                while op.id == 0 {
                    op.id = (rng.draw() >> 1).cast_signed();
                }
                mvcc::floor_ttl(op, &limits.of_requests());
                Ok(())
            }
            Self::Compact(_) | Self::LeaseRevoke(_) | Self::LeaseCheckpoint(_) => Ok(()),
        }
    }

    pub(super) fn as_txn(&self) -> Result<&mvcc::TxnOp, RequestError> {
        match self {
            Self::Txn(txn) | Self::Sequence(txn) => Ok(txn),
            _ => Err(RequestError::Invalid("only a transaction can commit together with other stores".into())),
        }
    }
}

impl Query {
    /// Validates the query. While the alarm `CORRUPT` is raised (`corrupt`), keys cannot be read.
    pub(super) fn admit(&self, limits: &Limits, corrupt: bool) -> Result<(), RequestError> {
        match self {
            Self::Range(op) | Self::RangeWithin(op, _) => {
                mvcc::check_range(op).map_err(rejection).and_then(|()| check_key(&op.key))?
            }
            Self::Txn(op) | Self::TxnWithin(op, _) => check_txn(op, limits)?,
            Self::RangeRest(_) => {}
            // Operators need these to investigate the alarm.
            Self::HashKv(_) | Self::Leases | Self::CheckLease(..) => return Ok(()),
        }
        if corrupt { Err(RequestError::Corrupt) } else { Ok(()) }
    }
}

/// Rejects keys that address another store.
pub(super) fn check_key(key: &[u8]) -> Result<(), RequestError> {
    for (store, prefix) in [("the cache", CACHE_PREFIX), ("the queue", QUEUE_PREFIX), ("the queue", OFFSET_PREFIX)] {
        if key.starts_with(prefix.as_bytes()) {
            return Err(RequestError::Reserved { store, prefix });
        }
    }
    Ok(())
}

/// Checks the key of a put. A mistyped store name must not become an ordinary key: the commit would succeed without
/// its cache entry or event.
fn check_new_key(key: &[u8]) -> Result<(), RequestError> {
    check_key(key)?;
    if key.starts_with(b".triune/") {
        return Err(RequestError::Invalid(
            format!("a key under .triune/ must begin with {CACHE_PREFIX}, {QUEUE_PREFIX} or {OFFSET_PREFIX}").into(),
        ));
    }
    Ok(())
}

fn check_txn(txn: &mvcc::TxnOp, limits: &Limits) -> Result<(), RequestError> {
    mvcc::check_txn(txn, &limits.of_requests()).map_err(rejection)?;
    check_txn_keys(txn)
}

fn check_txn_keys(txn: &mvcc::TxnOp) -> Result<(), RequestError> {
    for compare in &txn.compares {
        check_key(&compare.key)?;
    }
    for step in txn.success.iter().chain(&txn.failure) {
        match &step.request {
            Some(mvcc::Request::Range(op)) => check_key(&op.key)?,
            Some(mvcc::Request::Put(op)) => check_new_key(&op.key)?,
            Some(mvcc::Request::DeleteRange(op)) => check_key(&op.key)?,
            Some(mvcc::Request::Txn(op)) => check_txn_keys(op)?,
            None => {}
        }
    }
    Ok(())
}

fn has_put(txn: &mvcc::TxnOp) -> bool {
    txn.success.iter().chain(&txn.failure).any(|step| match &step.request {
        Some(mvcc::Request::Put(_)) => true,
        Some(mvcc::Request::Txn(txn)) => has_put(txn),
        _ => false,
    })
}

fn rejection(error: mvcc::RequestError) -> RequestError {
    KvError::from(error).into()
}
