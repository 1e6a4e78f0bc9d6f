//! The Lock and Election services. Both are a wait queue of ordinary keys, so they add no replicated state.
//!
//! A candidate writes the key `NAME/LEASE`, attached to its lease. The key with the lowest create revision holds the
//! lock, or leads. etcd's `client/v3/concurrency` uses the same layout, so both kinds of client exclude each other.
//!
//! 1. A call succeeds only if, at one revision, its key exists and is the oldest.
//! 2. A candidate watches only the key before its own, so a release wakes one candidate.
//! 3. A call that stops waiting deletes its key, unless a later call has written that key again. Otherwise a slow
//!    member could release the lock that the client's retry has acquired through another member.
//! 4. Watches only signal changes. Keys and values come from reads, for which the member checks the caller's
//!    permissions.

mod election;
mod lock;

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tonic::{Code, Request, Status};
use triune_member::api::{Header, RequestError};

use super::errors::rejection_of;
use super::streams::retry_busy;
use super::watches::WatchItem;
use super::{CallOptions, EtcdApi, convert, mismatch, status_of};
use crate::mvcc::{self, KeyValue, OpResult, Revision, SortOrder, SortTarget, TxnResult};
use crate::pb::etcdserverpb as pb;
use crate::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::pb::etcdserverpb::request_op::Request as Step;
use crate::store as kv;

/// In etcd, an error of the store keeps its text but loses its code when it passes through these services.
pub(super) fn error(path: &str, status: Status) -> Status {
    let loses_code = path.starts_with("/v3lockpb.") || path.starts_with("/v3electionpb.");
    // These two codes are kept, because they tell a client to retry.
    let is_final =
        rejection_of(&status).is_some() && !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
    if loses_code && is_final { Status::unknown(status.message()) } else { status }
}

/// Uses the store with the permissions and options of one request.
struct Caller {
    etcd: EtcdApi,
    options: CallOptions,
}

/// A candidate's key, and the header of the response in which it was the oldest.
type Acquired = (Header, KeyValue);

impl Caller {
    fn of<T>(etcd: &EtcdApi, request: Request<T>) -> (Self, T) {
        (Self { etcd: etcd.clone(), options: CallOptions::of(&request) }, request.into_inner())
    }

    /// Joins the wait queue `name` and waits to reach its head. Returns `None` if the key was deleted meanwhile.
    async fn acquire(self, name: Bytes, lease: i64, value: Bytes) -> Result<Option<Acquired>, Status> {
        let timeout = self.options.wait.timeout.map_or(Duration::MAX, |timeout| Duration::from_nanos(timeout.0));
        let (mut answer, answered) = oneshot::channel();
        // A task outlives a cancelled call, and so can delete the key.
        tokio::spawn(async move {
            let result = self.join_and_wait(&name, lease, value, answer.closed()).await;
            let _cancelled = answer.send(result);
        });
        match tokio::time::timeout(timeout, answered).await {
            Ok(result) => result.map_err(|_| status_of(&RequestError::Ended))?,
            Err(_) => Err(Status::deadline_exceeded("context deadline exceeded")),
        }
    }

    /// Writes the candidate's key and waits until it is the oldest. Deletes the key if the wait fails or is cancelled.
    async fn join_and_wait(
        mut self,
        name: &[u8],
        lease: i64,
        value: Bytes,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Option<Acquired>, Status> {
        // The outcome of the write is needed even after the client's deadline.
        self.options.wait.timeout = None;
        let lease = self.lease_or_new(lease).await?;
        let key = candidate_key(name, lease);
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let steps = vec![Step::RequestPut(put), get(&key), Step::RequestRange(oldest(name))];
        let (header, joined) = self.txn(None, steps).await?;

        // Step 1 has read the candidate's own key, and step 2 the oldest key of the queue.
        let own = first_key(&joined, 1).ok_or_else(mismatch)?;
        let is_first = first_key(&joined, 2).is_some_and(|first| first.key == key);
        if is_first && own.version > 1 {
            // A version above 1 means that the key existed: the lease held the lock before this call, so cancelling the
            // call must not release it.
            return Ok(Some((header, own)));
        }

        // Cancellation is checked first, so that a caller that has disconnected does not get the lock. A candidate that
        // is first already does not wait.
        let result = tokio::select! {
            biased;
            () = cancelled => Err(Status::cancelled("the call was cancelled")),
            () = ready(()), if is_first => Ok(Some(header)),
            result = self.wait_until_first(name, &own) => result,
        };
        if result.is_err() {
            // The key is deleted only if no later call has written it (invariant 3). The deletion waits for a leader,
            // even if the client would not.
            let unchanged = equals(&key, CompareTarget::Mod, TargetUnion::ModRevision(own.mod_revision));
            self.options.wait.require_leader = false;
            if let Err(status) = self.txn(Some(unchanged), vec![delete(&key)]).await {
                tracing::debug!(%status, lease, "failed to delete a waiting candidate's key; it will be deleted when its lease expires");
            }
        }
        Ok(result?.map(|header| (header, own)))
    }

    /// Waits until no older key is left. Returns `None` if the candidate's own key is gone by then.
    async fn wait_until_first(&self, name: &[u8], own: &KeyValue) -> Result<Option<Header>, Status> {
        let previous = predecessor(name, own);
        loop {
            let exists = created_at(&own.key, own.create_revision);
            let (header, result) = self.txn(Some(exists), vec![Step::RequestRange(previous.clone())]).await?;
            let Some(KeyValue { key, .. }) = first_key(&result, 0) else {
                return Ok(result.succeeded.then_some(header));
            };
            let start_revision = result.revision + 1;
            self.next_change(mvcc::WatchCreate { key, start_revision, no_put: true, ..Default::default() }).await?;
        }
    }

    /// Waits for the watch's first event and returns its revision, or `None` if that part of the history is compacted.
    async fn next_change(&self, watch: mvcc::WatchCreate) -> Result<Option<Revision>, Status> {
        let mut stream = retry_busy(|| ready(self.etcd.open_watch(self.options.wait.require_leader))).await?;
        retry_busy(|| ready(stream.send(kv::WatchRequest::Create(watch.clone())))).await?;
        loop {
            let responses = match stream.next().await.unwrap_or(WatchItem::End(RequestError::Stopped)) {
                WatchItem::Responses { responses, .. } => responses,
                WatchItem::End(error) => return Err(status_of(&error)),
            };
            let bytes = responses.bytes();
            for response in responses.into_responses() {
                match (response.events.first(), response.canceled) {
                    (Some(event), _) => return Ok(Some(event.kv.mod_revision)),
                    (None, Some(mvcc::CancelReason::Compacted)) => return Ok(None),
                    (None, Some(reason)) => return Err(Status::unavailable(reason.to_string())),
                    (None, None) => {}
                }
            }
            stream.release_credit(bytes).await;
        }
    }

    /// Returns `lease`, or grants a new one if it is 0.
    async fn lease_or_new(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let grant = pb::LeaseGrantRequest { ttl: DEFAULT_TTL_S, id: 0 };
        Ok(self.etcd.execute(&self.options, grant).await?.id)
    }

    /// Runs `steps` if `condition` holds.
    async fn txn(&self, condition: Option<pb::Compare>, steps: Vec<Step>) -> Result<(Header, TxnResult), Status> {
        let success = steps.into_iter().map(|step| pb::RequestOp { request: Some(step) }).collect();
        let op = convert::txn(pb::TxnRequest { compare: Vec::from_iter(condition), success, failure: Vec::new() });
        self.etcd.execute(&self.options, op).await
    }
}

pub(crate) fn candidate_key(name: &[u8], lease: i64) -> Bytes {
    // Go prints a negative number with a sign, also in hexadecimal.
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// Reads the first key of the wait queue `name`.
pub(crate) fn oldest(name: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, &[b'/' + 1]].concat().into(),
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..Default::default()
    }
}

/// Reads the key before `own` in the wait queue `name`.
pub(crate) fn predecessor(name: &[u8], own: &KeyValue) -> pb::RangeRequest {
    pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: own.create_revision - 1,
        ..oldest(name)
    }
}

pub(crate) fn get(key: &Bytes) -> Step {
    Step::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() })
}

fn delete(key: &Bytes) -> Step {
    Step::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
}

pub(crate) fn created_at(key: &Bytes, revision: Revision) -> pb::Compare {
    equals(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

pub(crate) fn equals(key: &Bytes, target: CompareTarget, value: TargetUnion) -> pb::Compare {
    pb::Compare { key: key.clone(), target: target.into(), target_union: Some(value), ..Default::default() }
}

/// The first key that the transaction's read at position `step` found.
fn first_key(result: &TxnResult, step: usize) -> Option<KeyValue> {
    let OpResult::Range(range) = result.responses.get(step)? else { return None };
    range.kvs.first().cloned()
}

/// The TTL of the lease that is granted for a request without one, as in etcd.
const DEFAULT_TTL_S: i64 = 60;
