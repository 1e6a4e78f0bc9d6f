//! The syntax of reserved keys, and what etcd's compares and steps mean for them.
//!
//! An option that has no meaning for the cache or the queue is refused, never ignored.

use std::str::FromStr;

use bytes::Bytes;
use triune_cache::DATABASES;
use triune_cache::txn::{self as cache_txn, Step, Test};
use triune_kv::mvcc::{Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, PutOp, RangeOp};
use triune_kv::store::{CACHE_PREFIX, QUEUE_PREFIX};
use triune_member::api::Refusal;
use triune_mq::Publish;

/// The store that an etcd key addresses, and the place in it.
pub(super) enum Address {
    Kv,
    Cache(CacheKey),
    Queue(QueueKey),
}

pub(super) struct CacheKey {
    db: u8,
    key: Bytes,
}

pub(super) struct QueueKey {
    topic: String,
    partition: Option<i32>,
    key: Option<Bytes>,
}

impl Address {
    pub(super) fn parse(key: &Bytes) -> Result<Self, Refusal> {
        if let Some(rest) = key.strip_prefix(CACHE_PREFIX.as_bytes()) {
            let syntax = || invalid(key, "expected .triune/cache/<db>/<key> with a database from 0 to 15");
            let (db, rest) = segment(rest).ok_or_else(syntax)?;
            let db = decimal(db).filter(|db| *db < DATABASES).ok_or_else(syntax)?;
            return Ok(Self::Cache(CacheKey { db, key: key.slice_ref(rest) }));
        }
        let Some(rest) = key.strip_prefix(QUEUE_PREFIX.as_bytes()) else { return Ok(Self::Kv) };
        let syntax = || invalid(key, "expected .triune/mq/<topic>/<partition>/<key>; partition and key may be empty");
        let (topic, rest) = segment(rest).ok_or_else(syntax)?;
        let (partition, rest) = segment(rest).ok_or_else(syntax)?;
        triune_mq::check_topic_name(topic).map_err(|error| invalid(key, &error.to_string()))?;
        Ok(Self::Queue(QueueKey {
            topic: topic.to_owned(),
            partition: (!partition.is_empty()).then(|| decimal(partition).ok_or_else(syntax)).transpose()?,
            key: (!rest.is_empty()).then(|| key.slice_ref(rest)),
        }))
    }
}

impl CacheKey {
    /// etcd's clients test for existence by comparing a version or a revision with 0.
    pub(super) fn compare(self, compare: Compare) -> Result<cache_txn::Compare, Refusal> {
        use CompareOperand::{CreateRevision, ModRevision, Value, Version};
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let unsupported =
            || invalid(&compare.key, "a cache key has no revisions; compare its value, or its version with 0");
        let target = CompareTarget::try_from(compare.target).map_err(|_| unsupported())?;
        let is_zero = matches!(compare.operand, None | Some(Version(0) | CreateRevision(0) | ModRevision(0)));
        let test = match (target, CompareResult::try_from(compare.result).map_err(|_| unsupported())?) {
            (CompareTarget::Value, Equal) => Test::Equal,
            (CompareTarget::Value, NotEqual) => Test::NotEqual,
            (CompareTarget::Value, Less) => Test::Less,
            (CompareTarget::Value, Greater) => Test::Greater,
            (CompareTarget::Lease, _) => return Err(unsupported()),
            (_, Equal) if is_zero => Test::Missing,
            (_, NotEqual | Greater) if is_zero => Test::Exists,
            _ => return Err(unsupported()),
        };
        let value = if let Some(Value(value)) = compare.operand { value } else { Bytes::new() };
        Ok(cache_txn::Compare::new(self.db, self.key, test, value))
    }

    pub(super) fn get(self, op: &RangeOp) -> Result<Step, Refusal> {
        let revisions =
            [op.revision, op.min_mod_revision, op.max_mod_revision, op.min_create_revision, op.max_create_revision];
        require(revisions == [0; 5], &op.key, "a cache key has no revisions")?;
        require(op.range_end.is_empty(), &op.key, NO_RANGES)?;
        Ok(Step::get(self.db, self.key))
    }

    pub(super) fn set(self, ttl_ms: Option<u64>, op: PutOp) -> Result<Step, Refusal> {
        require(
            !op.ignore_value && !op.ignore_lease,
            &op.key,
            "a cache key does not support ignore_value and ignore_lease",
        )?;
        Ok(Step::set(self.db, self.key, op.value, ttl_ms).with_previous(op.prev_kv))
    }

    pub(super) fn delete(self, op: &DeleteRangeOp) -> Result<Step, Refusal> {
        require(op.range_end.is_empty(), &op.key, NO_RANGES)?;
        Ok(Step::delete(self.db, self.key).with_previous(op.prev_kv))
    }
}

impl QueueKey {
    pub(super) fn publish(self, op: PutOp) -> Result<Publish, Refusal> {
        let is_plain = op.lease == 0 && !op.prev_kv && !op.ignore_value && !op.ignore_lease;
        require(is_plain, &op.key, "a queue key does not support leases, prev_kv, ignore_value and ignore_lease")?;
        Ok(Publish {
            topic: self.topic,
            partition: self.partition,
            key: self.key,
            value: Some(op.value),
            headers: Vec::new(),
        })
    }
}

pub(super) fn invalid(key: &[u8], reason: &str) -> Refusal {
    Refusal::Invalid(format!("key \"{}\": {reason}", key.get(..SHOWN_BYTES_MAX).unwrap_or(key).escape_ascii()).into())
}

fn require(condition: bool, key: &[u8], reason: &str) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(invalid(key, reason)) }
}

/// Splits off the text before the first slash.
fn segment(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let mut parts = bytes.splitn(2, |byte| *byte == b'/');
    Some((str::from_utf8(parts.next()?).ok()?, parts.next()?))
}

fn decimal<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

const NO_RANGES: &str = "the cache is addressed one key at a time; use SCAN with a Redis client";
/// The error travels in an HTTP/2 header, whose size clients limit.
const SHOWN_BYTES_MAX: usize = 200;
