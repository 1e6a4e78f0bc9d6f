//! A put or a deletion, and its conditions.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use triune_listener::RequestKind;
use triune_member::{Error, ErrorKind};

use super::connection::{Connection, DELETE, PUT, TXN, branch, revision_of};
use super::entry::Entry;
use super::lock::Lock;
use crate::api::concurrency::{created_at, equals};
use crate::pb::etcdserverpb as pb;
use crate::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::pb::etcdserverpb::request_op::Request as Step;
use crate::pb::etcdserverpb::response_op::Response as StepResult;

/// A put or a deletion. Add any conditions, and then await it. They are checked atomically with the write.
///
/// # Errors
/// - [`ErrorKind::Conflict`] if a condition does not hold. The message names it.
/// - [`ErrorKind::Exhausted`] for a put while the quota is exceeded.
/// - [`ErrorKind::Invalid`] if the value cannot be encoded or is too large, or the key is empty.
/// - [`ErrorKind::OutcomeUnknown`] if it was sent to a leader, and no result has arrived in time.
///
/// # Cancel safety
/// The outcome of a dropped write is unknown: it is applied once or not at all.
#[derive(Debug)]
#[must_use = "a write does nothing until it is awaited"]
pub struct Write<R> {
    connection: Arc<Connection>,
    key: Bytes,
    /// Empty for a deletion.
    value: Result<Bytes, Error>,
    conditions: Vec<Condition>,
    output: PhantomData<R>,
}

#[derive(Debug)]
struct Condition {
    compare: pb::Compare,
    /// What the error says about the key if the compare fails.
    otherwise: &'static str,
}

impl<R> Write<R> {
    /// Requires that the key of `entry` has not been written or deleted since it was read. With the write's own key,
    /// this is a compare-and-swap.
    pub fn if_unchanged<T>(self, entry: &Entry<T>) -> Self {
        let key = Bytes::copy_from_slice(entry.full_key().as_bytes());
        self.require(equals(&key, CompareTarget::Mod, TargetUnion::ModRevision(entry.revision)), "has changed")
    }

    /// Requires that `lock` is still held. This needs no clock, so it is safe however long the holder was paused.
    pub fn while_holding(self, lock: &Lock) -> Self {
        self.require(created_at(&Bytes::copy_from_slice(lock.key()), lock.token()), "no longer holds its lock")
    }

    fn new(connection: Arc<Connection>, key: String, value: Result<Bytes, Error>) -> Self {
        Self { connection, key: key.into(), value, conditions: Vec::new(), output: PhantomData }
    }

    fn require(mut self, compare: pb::Compare, otherwise: &'static str) -> Self {
        self.conditions.push(Condition { compare, otherwise });
        self
    }
}

impl Write<i64> {
    pub(super) fn put(connection: Arc<Connection>, key: String, value: Result<Bytes, Error>) -> Self {
        Self::new(connection, key, value)
    }

    /// Requires that the key does not exist.
    pub fn if_absent(self) -> Self {
        let absent = created_at(&self.key, 0);
        self.require(absent, "exists")
    }
}

impl Write<bool> {
    pub(super) fn delete(connection: Arc<Connection>, key: String) -> Self {
        Self::new(connection, key, Ok(Bytes::new()))
    }
}

impl IntoFuture for Write<i64> {
    type Output = Result<i64, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { connection, key, value, conditions, .. } = self;
        Box::pin(async move {
            let put = pb::PutRequest { key, value: value?, ..Default::default() };
            if conditions.is_empty() {
                return Ok(revision_of(connection.call(PUT, RequestKind::Write, put).await?.header));
            }
            Ok(revision_of(write_if(&connection, &conditions, Step::RequestPut(put)).await?.header))
        })
    }
}

impl IntoFuture for Write<bool> {
    type Output = Result<bool, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { connection, key, conditions, .. } = self;
        Box::pin(async move {
            let deletion = pb::DeleteRangeRequest { key, ..Default::default() };
            if conditions.is_empty() {
                return Ok(connection.call(DELETE, RequestKind::Write, deletion).await?.deleted > 0);
            }
            let mut response = write_if(&connection, &conditions, Step::RequestDeleteRange(deletion)).await?;
            let result = response.responses.pop().and_then(|step| step.response);
            Ok(matches!(result, Some(StepResult::ResponseDeleteRange(result)) if result.deleted > 0))
        })
    }
}

async fn write_if(connection: &Connection, conditions: &[Condition], write: Step) -> Result<pb::TxnResponse, Error> {
    let response = connection.call(TXN, RequestKind::Write, transaction(conditions, write)).await?;
    if response.succeeded { Ok(response) } else { Err(conflict(conditions, &response)) }
}

/// etcd does not say which compare has failed. So the failure branch repeats each one in a transaction of its own.
fn transaction(conditions: &[Condition], write: Step) -> pb::TxnRequest {
    let compares = conditions.iter().map(|condition| condition.compare.clone());
    let alone = |compare| Step::RequestTxn(pb::TxnRequest { compare: vec![compare], ..Default::default() });
    pb::TxnRequest {
        compare: compares.clone().collect(),
        success: branch([write]),
        failure: branch(compares.map(alone)),
    }
}

fn conflict(conditions: &[Condition], response: &pb::TxnResponse) -> Error {
    let mut reasons = Vec::new();
    for (Condition { compare, otherwise }, step) in conditions.iter().zip(&response.responses) {
        if matches!(&step.response, Some(StepResult::ResponseTxn(alone)) if !alone.succeeded) {
            reasons.push(format!("the key {:?} {otherwise}", String::from_utf8_lossy(&compare.key)));
        }
    }
    Error::new(ErrorKind::Conflict, reasons.join(", and "))
}
