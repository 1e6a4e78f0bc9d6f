//! The syntax of reserved keys, with which an etcd transaction addresses the cache and the queue. `etcd.rs` parses each
//! key here, and has its compare or step translated for that store.
//!
//! ```text
//! .triune/cache/<db>[;ex=<seconds> | ;px=<ms> | ;command=<name>]/<key>
//! .triune/mq/<topic>/<partition>[;<header>=<value>]…/<key>
//! .triune/group/<consumer group>/<topic>/<partition>
//! ```
//! Parameters are percent-encoded, as in a URL (RFC 3986, section 3.3). A step is one operation of a branch of the
//! transaction. An option that has no meaning for the cache or the queue is rejected, never ignored.

use std::str::FromStr;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use triune_cache::DATABASES;
use triune_cache::internal::txn::{self as cache_txn, Step, Test};
use triune_kv::internal::mvcc::{Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeOp, PutOp, RangeOp};
use triune_kv::internal::store::{CACHE_PREFIX, OFFSET_PREFIX, QUEUE_PREFIX};
use triune_member::api::RequestError;
use triune_mq::internal::{self as mq, GroupPartition, OffsetCompare, Publish, check_topic_name};

/// The store that an etcd key addresses, and the place in it.
pub(super) enum Address {
    Kv,
    Cache(CacheKey),
    Queue(QueueKey),
    Offset(OffsetKey),
}

pub(super) struct CacheKey {
    db: u8,
    key: Bytes,
    parameter: Option<Parameter>,
}

/// What a put of a cache key does beyond a plain `SET`.
enum Parameter {
    TtlMs(u64),
    Command(Bytes),
}

/// A record without its value.
pub(super) struct QueueKey(Publish);

pub(super) struct OffsetKey(GroupPartition);

impl Address {
    pub(super) fn parse(key: &Bytes) -> Result<Self, RequestError> {
        let after = |prefix: &str| key.starts_with(prefix.as_bytes()).then(|| key.slice(prefix.len()..));
        let parsed = if let Some(rest) = after(CACHE_PREFIX) {
            CacheKey::parse(&rest).map(Self::Cache).ok_or(CACHE_SYNTAX)
        } else if let Some(rest) = after(QUEUE_PREFIX) {
            QueueKey::parse(&rest).map(Self::Queue).ok_or(QUEUE_SYNTAX)
        } else if let Some(rest) = after(OFFSET_PREFIX) {
            OffsetKey::parse(&rest).map(Self::Offset).ok_or(OFFSET_SYNTAX)
        } else {
            Ok(Self::Kv)
        };
        if let Ok(Self::Queue(QueueKey(Publish { topic, .. }))) = &parsed {
            check_topic_name(topic).map_err(|error| invalid(key, &error.to_string()))?;
        }
        parsed.map_err(|syntax| invalid(key, syntax))
    }
}

impl CacheKey {
    fn parse(path: &Bytes) -> Option<Self> {
        let (first, key) = segment(path)?;
        let (db, parameters) = parameters(first)?;
        let ttl_ms = |text: &[u8], unit_ms: u64| {
            let ttl_ms = decimal::<u64>(str::from_utf8(text).ok()?)?.checked_mul(unit_ms)?;
            (ttl_ms > 0).then_some(Parameter::TtlMs(ttl_ms))
        };
        let parameter = match &parameters[..] {
            [] => None,
            [(name, Some(seconds))] if name == "ex" => Some(ttl_ms(seconds, 1_000)?),
            [(name, Some(ms))] if name == "px" => Some(ttl_ms(ms, 1)?),
            [(name, Some(command))] if name == "command" => Some(Parameter::Command(command.clone())),
            _ => return None,
        };
        Some(Self { db: decimal(db).filter(|db| *db < DATABASES)?, key: path.slice_ref(key), parameter })
    }

    /// Translates a compare. etcd's clients test for existence by comparing a version or a revision with 0.
    pub(super) fn compare(self, compare: Compare) -> Result<cache_txn::Compare, RequestError> {
        use CompareOperand::{CreateRevision, ModRevision, Value, Version};
        use CompareResult::{Equal, Greater, Less, NotEqual};
        require(self.parameter.is_none(), &compare.key, ONLY_PUTS)?;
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

    pub(super) fn get(self, op: &RangeOp) -> Result<Step, RequestError> {
        let revisions =
            [op.revision, op.min_mod_revision, op.max_mod_revision, op.min_create_revision, op.max_create_revision];
        require(revisions == [0; 5], &op.key, "a cache key has no revisions")?;
        require(op.range_end.is_empty(), &op.key, NO_RANGES)?;
        require(self.parameter.is_none(), &op.key, ONLY_PUTS)?;
        Ok(Step::get(self.db, self.key))
    }

    /// Translates a put. `lease_ms` is the granted time of its lease, which becomes the key's expiry.
    pub(super) fn set(self, lease_ms: Option<u64>, op: PutOp) -> Result<Step, RequestError> {
        require(
            !op.ignore_value && !op.ignore_lease,
            &op.key,
            "a cache key does not support ignore_value and ignore_lease",
        )?;
        let own_ms = if let Some(Parameter::TtlMs(ttl_ms)) = self.parameter { Some(ttl_ms) } else { None };
        require(own_ms.is_none() || lease_ms.is_none(), &op.key, "specify an expiry or a lease, not both")?;
        Ok(Step::set(self.db, self.key, op.value, own_ms.or(lease_ms)).with_previous(op.prev_kv))
    }

    pub(super) const fn is_command(&self) -> bool {
        matches!(self.parameter, Some(Parameter::Command(_)))
    }

    /// Runs `<command> <key> <value>`, such as `LPUSH jobs 42`.
    pub(super) fn command(self, op: PutOp) -> Result<Step, RequestError> {
        require_plain(&op)?;
        let name = if let Some(Parameter::Command(name)) = self.parameter { name } else { Bytes::new() };
        Step::command(self.db, &[name, self.key, op.value]).map_err(|error| invalid(&op.key, &error.to_string()))
    }

    pub(super) fn delete(self, op: &DeleteRangeOp) -> Result<Step, RequestError> {
        require(op.range_end.is_empty(), &op.key, NO_RANGES)?;
        require(self.parameter.is_none(), &op.key, ONLY_PUTS)?;
        Ok(Step::delete(self.db, self.key).with_previous(op.prev_kv))
    }
}

impl QueueKey {
    fn parse(path: &Bytes) -> Option<Self> {
        let (topic, rest) = segment(path)?;
        let (second, key) = segment(rest)?;
        let (partition, headers) = parameters(second)?;
        let partition = if partition.is_empty() { None } else { Some(decimal(partition)?) };
        let key = (!key.is_empty()).then(|| path.slice_ref(key));
        Some(Self(Publish { topic: topic.to_owned(), partition, key, headers, ..Publish::default() }))
    }

    pub(super) fn publish(self, op: PutOp) -> Result<mq::Step, RequestError> {
        require_plain(&op)?;
        Ok(mq::Step::Publish(Publish { value: Some(op.value), ..self.0 }))
    }

    pub(super) fn tombstone(self, op: &DeleteRangeOp) -> Result<mq::Step, RequestError> {
        let is_single = op.range_end.is_empty() && self.0.key.is_some();
        require(is_single, &op.key, "a deletion appends a tombstone, which needs exactly one record key")?;
        Ok(mq::Step::Publish(self.0))
    }
}

impl OffsetKey {
    /// Parses from the end, because only the name of a consumer group can contain slashes.
    fn parse(path: &[u8]) -> Option<Self> {
        let mut parts = str::from_utf8(path).ok()?.rsplitn(3, '/');
        let partition = decimal(parts.next()?)?;
        let topic = parts.next()?.into();
        let consumer_group = parts.next()?.into();
        Some(Self(GroupPartition { consumer_group, topic, partition }))
    }

    /// Translates a compare of the offset with a number, or a test that there is none.
    pub(super) fn compare(self, compare: &Compare) -> Result<OffsetCompare, RequestError> {
        use CompareOperand::{CreateRevision, ModRevision, Value, Version};
        use CompareTarget::{Create, Mod};
        let expected = match (CompareTarget::try_from(compare.target), &compare.operand) {
            (Ok(CompareTarget::Value), Some(Value(value))) => str::from_utf8(value).ok().and_then(decimal).map(Some),
            (
                Ok(CompareTarget::Version | Create | Mod),
                None | Some(Version(0) | CreateRevision(0) | ModRevision(0)),
            ) => Some(None),
            _ => None,
        };
        let expected = expected.filter(|_| compare.result == i32::from(CompareResult::Equal));
        let reason = "compare an offset for equality: its value with a decimal number, or its version with 0";
        Ok(OffsetCompare { of: self.0, expected: expected.ok_or_else(|| invalid(&compare.key, reason))? })
    }

    pub(super) fn get(self, op: &RangeOp) -> Result<mq::Step, RequestError> {
        let plain = RangeOp { key: op.key.clone(), ..RangeOp::default() };
        require(*op == plain, &op.key, "an offset is read one key at a time, without options")?;
        Ok(mq::Step::ReadOffset(self.0))
    }

    pub(super) fn commit(self, op: &PutOp) -> Result<mq::Step, RequestError> {
        require_plain(op)?;
        require(!op.prev_kv, &op.key, "an offset does not support prev_kv; get it in an earlier step")?;
        let offset = str::from_utf8(&op.value).ok().and_then(decimal);
        let offset = offset.ok_or_else(|| invalid(&op.key, "the value must be the next offset to read, in decimal"))?;
        Ok(self.0.commit(offset).into())
    }
}

pub(super) fn invalid(key: &[u8], reason: &str) -> RequestError {
    RequestError::Invalid(
        format!("key \"{}\": {reason}", key.get(..SHOWN_BYTES_MAX).unwrap_or(key).escape_ascii()).into(),
    )
}

fn require(condition: bool, key: &[u8], reason: &str) -> Result<(), RequestError> {
    if condition { Ok(()) } else { Err(invalid(key, reason)) }
}

fn require_plain(op: &PutOp) -> Result<(), RequestError> {
    let is_plain = op.lease == 0 && !op.ignore_value && !op.ignore_lease;
    require(is_plain, &op.key, "this key does not support leases, ignore_value and ignore_lease")
}

/// Splits off the text before the first slash.
fn segment(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let mut parts = bytes.splitn(2, |byte| *byte == b'/');
    Some((str::from_utf8(parts.next()?).ok()?, parts.next()?))
}

/// A name, with its value if it has an equals sign.
type Parameters = Vec<(Bytes, Option<Bytes>)>;

/// Splits `text;name=value;name`.
fn parameters(segment: &str) -> Option<(&str, Parameters)> {
    let decode = |text| percent_decode_str(text).collect::<Bytes>();
    let mut parts = segment.split(';');
    let parameter = |part| match str::split_once(part, '=') {
        Some((name, value)) => (!name.is_empty()).then(|| (decode(name), Some(decode(value)))),
        None => (!part.is_empty()).then(|| (decode(part), None)),
    };
    Some((parts.next()?, parts.map(parameter).collect::<Option<_>>()?))
}

/// Parses a number that has only digits, so no sign.
fn decimal<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

const CACHE_SYNTAX: &str = "expected .triune/cache/<db>/<key> with a database from 0 to 15; one of ;ex=<seconds>, \
    ;px=<ms> and ;command=<name> may follow the database";
const QUEUE_SYNTAX: &str = "expected .triune/mq/<topic>/<partition>/<key>; partition and key may be empty, and \
    ;<header>=<value> may follow the partition";
const OFFSET_SYNTAX: &str = "expected .triune/group/<consumer group>/<topic>/<partition>";
const ONLY_PUTS: &str = "only a put can have a parameter after the database";
const NO_RANGES: &str = "the cache is addressed one key at a time; use SCAN with a Redis client";
/// The maximum number of bytes of a key that an error repeats. The error travels in an HTTP/2 header, whose size
/// clients limit.
const SHOWN_BYTES_MAX: usize = 200;
