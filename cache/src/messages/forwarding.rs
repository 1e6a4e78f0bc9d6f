//! The wire forms of the durable requests that a member forwards to a data group's leader, and of their results.

use bytes::Bytes;
use prost::{Message, Oneof};

use super::shell::{DurableRequest, DurableResult};
use super::txn_calls::{TxnCall, TxnResult};
use crate::model::partition::{Step, StepResult};
use crate::store::durable::WireReplies;
use crate::{Batch, DatabaseStats, ReadyKey, Stats};

/// A [`DurableRequest`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    /// The correlation ID, which the response echoes.
    #[prost(uint64, tag = "1")]
    pub(crate) call: u64,
    #[prost(oneof = "RequestBody", tags = "2, 3, 4, 5, 6, 7, 8")]
    body: Option<RequestBody>,
}

#[derive(Clone, PartialEq, Oneof)]
enum RequestBody {
    #[prost(message, tag = "2")]
    Write(Batch),
    #[prost(message, tag = "3")]
    Read(Batch),
    #[prost(message, tag = "4")]
    TryRead(Batch),
    #[prost(message, tag = "5")]
    Versions(Keys),
    #[prost(message, tag = "6")]
    Stats(()),
    #[prost(bytes = "bytes", tag = "7")]
    Step(Bytes),
    #[prost(message, tag = "8")]
    Txn(Box<TxnCall>),
}

#[derive(Clone, PartialEq, Message)]
struct Keys {
    #[prost(uint32, tag = "1")]
    db: u32,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    keys: Vec<Bytes>,
}

impl Request {
    /// # Panics
    /// If the request concerns this member's own replica, as a loan does.
    pub(crate) fn new(call: u64, request: DurableRequest) -> Self {
        let body = match request {
            DurableRequest::Write(batch) => RequestBody::Write(batch),
            DurableRequest::Read(batch) => RequestBody::Read(batch),
            DurableRequest::TryRead(batch) => RequestBody::TryRead(batch),
            DurableRequest::Versions(db, keys) => RequestBody::Versions(Keys { db: db.into(), keys }),
            DurableRequest::Stats => RequestBody::Stats(()),
            DurableRequest::Step(step) => RequestBody::Step(step.into_bytes()),
            DurableRequest::Txn(call) => RequestBody::Txn(call),
            other => unreachable!("{other:?} cannot be forwarded"),
        };
        Self { call, body: Some(body) }
    }

    /// Whether the request releases the keys of a transaction.
    pub(crate) fn is_finish(&self) -> bool {
        matches!(&self.body, Some(RequestBody::Txn(call)) if call.is_finish())
    }

    /// Returns `None` if the request is malformed or of an unknown kind.
    pub(crate) fn into_request(self) -> Option<DurableRequest> {
        // The link copies the replies anyway.
        let without_splices = |batch| Batch { accepts_splices: false, ..batch };
        Some(match self.body? {
            RequestBody::Write(batch) => DurableRequest::Write(without_splices(batch)),
            RequestBody::Read(batch) => DurableRequest::Read(without_splices(batch)),
            RequestBody::TryRead(batch) => DurableRequest::TryRead(without_splices(batch)),
            RequestBody::Versions(Keys { db, keys }) => DurableRequest::Versions(db.try_into().ok()?, keys),
            RequestBody::Stats(()) => DurableRequest::Stats,
            RequestBody::Step(step) => DurableRequest::Step(Step::from_bytes(step)?),
            RequestBody::Txn(call) => DurableRequest::Txn(Some(call).filter(|call| call.is_valid())?),
        })
    }
}

/// A [`DurableResult`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Response {
    #[prost(uint64, tag = "1")]
    pub(crate) call: u64,
    /// `None` if the outcome is unknown.
    #[prost(oneof = "ResponseBody", tags = "2, 3, 4, 5, 6, 7, 8")]
    body: Option<ResponseBody>,
}

#[derive(Clone, PartialEq, Oneof)]
enum ResponseBody {
    #[prost(message, tag = "2")]
    Replies(WireReplies),
    #[prost(message, tag = "3")]
    Versions(Versions),
    #[prost(message, tag = "4")]
    Stats(Box<Usage>),
    #[prost(message, tag = "5")]
    Step(WireStepResult),
    #[prost(message, tag = "6")]
    Txn(Box<TxnResult>),
    #[prost(message, tag = "7")]
    NotRun(()),
    #[prost(string, tag = "8")]
    Rejected(String),
}

#[derive(Clone, PartialEq, Message)]
struct Versions(#[prost(uint64, repeated, tag = "1")] Vec<u64>);

impl Response {
    pub(crate) fn new(call: u64, result: DurableResult) -> Self {
        let body = match result {
            DurableResult::Replies(replies) => Some(ResponseBody::Replies(replies.into())),
            DurableResult::Versions(versions) => Some(ResponseBody::Versions(Versions(versions))),
            DurableResult::Stats(stats) => Some(ResponseBody::Stats(Box::new((&*stats).into()))),
            DurableResult::Step(result) => Some(ResponseBody::Step(result.into())),
            DurableResult::Txn(result) => Some(ResponseBody::Txn(result)),
            DurableResult::NotRun => Some(ResponseBody::NotRun(())),
            DurableResult::Rejected(error) => Some(ResponseBody::Rejected(error)),
            _ => None,
        };
        Self { call, body }
    }

    pub(crate) fn into_result(self) -> DurableResult {
        match self.body {
            Some(ResponseBody::Replies(replies)) if replies.is_valid() => DurableResult::Replies(replies.into()),
            Some(ResponseBody::Versions(Versions(versions))) => DurableResult::Versions(versions),
            Some(ResponseBody::Stats(usage)) => DurableResult::Stats(Box::new((*usage).into())),
            Some(ResponseBody::Step(result)) => DurableResult::Step(result.into()),
            Some(ResponseBody::Txn(result)) => DurableResult::Txn(result),
            Some(ResponseBody::NotRun(())) => DurableResult::NotRun,
            Some(ResponseBody::Rejected(error)) => DurableResult::Rejected(error),
            Some(ResponseBody::Replies(_)) | None => DurableResult::Unknown,
        }
    }
}

/// The [`StepResult`] of a step at a move's target. Any other result counts as a rejection.
#[derive(Clone, Copy, PartialEq, Message)]
struct WireStepResult {
    #[prost(bool, tag = "1")]
    is_done: bool,
    #[prost(bool, tag = "2")]
    needs_retry: bool,
}

impl From<StepResult> for WireStepResult {
    fn from(result: StepResult) -> Self {
        Self { is_done: result == StepResult::Done, needs_retry: result == StepResult::Again }
    }
}

impl From<WireStepResult> for StepResult {
    fn from(wire: WireStepResult) -> Self {
        match wire {
            WireStepResult { is_done: true, .. } => Self::Done,
            WireStepResult { needs_retry: true, .. } => Self::Again,
            _ => Self::Rejected,
        }
    }
}

/// The keys at which blocked commands may continue.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ReadyKeys {
    /// Empty if there are too many to list.
    #[prost(message, repeated, tag = "1")]
    keys: Vec<WireReadyKey>,
}

#[derive(Clone, PartialEq, Message)]
struct WireReadyKey {
    #[prost(uint32, tag = "1")]
    db: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(uint64, tag = "3")]
    elements: u64,
}

impl ReadyKeys {
    /// `None` represents all keys.
    pub(crate) fn new(keys: Option<Vec<ReadyKey>>) -> Self {
        let wire = |ReadyKey { db, key, elements }| WireReadyKey { db: db.into(), key, elements: elements as u64 };
        Self { keys: keys.into_iter().flatten().map(wire).collect() }
    }

    pub(crate) fn into_keys(self) -> Option<Vec<ReadyKey>> {
        let key = |WireReadyKey { db, key, elements }| ReadyKey { db: db as u8, key, elements: elements as usize };
        (!self.keys.is_empty()).then(|| self.keys.into_iter().map(key).collect())
    }
}

/// The wire form of [`Stats`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Usage {
    #[prost(uint64, tag = "1")]
    pub(crate) used_bytes: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) hits: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) misses: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) expired: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) evicted: u64,
    /// The number of keys, indexed by database like `expires`.
    #[prost(uint64, repeated, tag = "6")]
    pub(crate) keys: Vec<u64>,
    #[prost(uint64, repeated, tag = "7")]
    pub(crate) expires: Vec<u64>,
}

impl From<&Stats> for Usage {
    fn from(stats: &Stats) -> Self {
        let Stats { used_bytes, hits, misses, expired, evicted, .. } = *stats;
        let (keys, expires) = stats.databases.iter().map(|db| (db.keys, db.expires)).unzip();
        Self { used_bytes, hits, misses, expired, evicted, keys, expires }
    }
}

impl From<Usage> for Stats {
    fn from(Usage { used_bytes, hits, misses, expired, evicted, keys, expires }: Usage) -> Self {
        let mut stats = Self { used_bytes, hits, misses, expired, evicted, ..Self::default() };
        for (database, (keys, expires)) in stats.databases.iter_mut().zip(keys.into_iter().zip(expires)) {
            *database = DatabaseStats { keys, expires, ..DatabaseStats::default() };
        }
        stats
    }
}

impl Usage {
    /// Adds the stats of another group.
    pub(crate) fn plus(mut self, other: Self) -> Self {
        self.used_bytes += other.used_bytes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.expired += other.expired;
        self.evicted += other.evicted;
        for (sum, count) in self.keys.iter_mut().zip(other.keys) {
            *sum += count;
        }
        for (sum, count) in self.expires.iter_mut().zip(other.expires) {
            *sum += count;
        }
        self
    }
}
