//! Fills in the [record](triune_listener::requests) of a gRPC call. The router calls this for each one.
//!
//! The record of a streaming call ends when its response begins. So a watch counts as one request, however many events
//! it gets.

use bytes::Bytes;
use hyper::body::Body as _;
use tonic::body::Body;
use tonic::codegen::http::{Response, header};
use tonic::{Code, Request, Status};
use triune_listener::requests::{Caller, Load, Name, OpenRequest, Outcome, Record, Recorder, Subject, TraceContext};
use triune_member::api::{AuthError, RequestError};

use super::errors::rejection_of;
use super::framing::Incoming;
use crate::pb::etcdserverpb::request_op::Request as Step;
use crate::pb::{METHODS, etcdserverpb as pb};
use crate::store::QUEUE_PREFIX;

/// Begins the record of a call. Its user is not known yet.
pub(super) fn open<'a>(recorder: &'a Recorder, path: &str, incoming: &Incoming) -> OpenRequest<'a> {
    let known_path = METHODS.iter().map(|(known, _)| *known).find(|known| *known == path);
    let method = known_path.and_then(|path| path.rsplit('/').next()).unwrap_or("unknown");
    let mut caller = Caller::default();
    if let Some(addr) = incoming.owner() {
        caller.addr = addr;
    }
    if let Some(agent) = incoming.headers.get(header::USER_AGENT) {
        caller.name = Name::new(agent.as_bytes());
    }

    let mut request = recorder.open(method, caller);
    request.record.is_long_poll = matches!(method, "Lock" | "Campaign");
    let header = incoming.headers.get(TraceContext::HEADER);
    request.join_traces(header.into_iter().filter_map(|header| TraceContext::parse(header.as_bytes())));
    request
}

/// Records the request's key, and returns the request.
pub(super) fn record_key<M: NamesKey>(record: &mut Record, request: Request<M>) -> Request<M> {
    record.subject = request.get_ref().first_key().map(|key| Subject::Key(None, Name::new(without_headers(key))));
    request
}

/// A key that addresses a topic can have the values of a record's headers, each after a semicolon.
fn without_headers(key: &[u8]) -> &[u8] {
    if !key.starts_with(QUEUE_PREFIX.as_bytes()) {
        return key;
    }
    key.split(|byte| *byte == b';').next().unwrap_or(key)
}

/// Records the result of a call, and counts the access to its key.
pub(super) fn record_result(recorder: &Recorder, record: &mut Record, result: &Result<Response<Body>, Status>) {
    record.outcome = match result {
        Ok(response) => {
            record.bytes += response.body().size_hint().lower();
            Outcome::Ok
        }
        Err(status) if is_denial(status) => Outcome::Denied,
        Err(_) => Outcome::Failed,
    };
    // Tools delete a role before they add it, in case it exists. That changes nothing, and would alarm an auditor.
    if let Err(status) = result
        && record.operation == "RoleDelete"
        && matches!(rejection_of(status), Some(RequestError::Auth(AuthError::RoleNotFound)))
    {
        record.audit = None;
    }
    if let Some(subject @ Subject::Key(..)) = &record.subject {
        recorder.count_use(subject, Load { requests: 1, bytes: record.bytes });
    }
}

fn is_denial(status: &Status) -> bool {
    // etcd reports a missing login and a wrong password as `InvalidArgument`, so the code does not show them.
    let is_failed_login =
        matches!(rejection_of(status), Some(RequestError::Auth(AuthError::UserEmpty | AuthError::Failed)));
    is_failed_login || matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
}

/// A request of the KV service.
pub(super) trait NamesKey {
    /// Returns its key, or the start of its range.
    fn first_key(&self) -> Option<&Bytes>;
}

impl NamesKey for pb::RangeRequest {
    fn first_key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }
}

impl NamesKey for pb::PutRequest {
    fn first_key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }
}

impl NamesKey for pb::DeleteRangeRequest {
    fn first_key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }
}

impl NamesKey for pb::TxnRequest {
    fn first_key(&self) -> Option<&Bytes> {
        let steps = self.success.iter().chain(&self.failure).filter_map(|step| match step.request.as_ref()? {
            Step::RequestRange(range) => range.first_key(),
            Step::RequestPut(put) => put.first_key(),
            Step::RequestDeleteRange(deletion) => deletion.first_key(),
            Step::RequestTxn(_) => None,
        });
        self.compare.iter().map(|compare| &compare.key).chain(steps).next()
    }
}
