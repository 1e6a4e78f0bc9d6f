//! Dispatches a gRPC request to its handler.
//!
//! The handlers implement the service traits from `proto/generate`. This table replaces tonic's servers, which
//! compile their own copy of the framing code for each method and allocate two 8 KiB buffers for each call.
//!
//! `serve` first authenticates the caller, and checks it against the method's `Audience`. An unauthenticated caller is
//! an `AnonymousPermit`: its open calls are limited per address, and its messages must be small.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use triune_listener::http::{Audience, remote_ip};
use triune_listener::login::{AnonymousPermit, Logins, has_expired};
use triune_listener::requests::{Name, Record};
use triune_member::api::{AuthError, RequestError, TokenError};
use triune_member::users::Principal;

use super::auditing::{audit_change, audit_deletion, audit_only_bulk_deletion};
use super::calls::until_end_of;
use super::decoding::translate;
use super::framing::{Incoming, Outgoing, decode, streaming, streaming_large, unary};
use super::recording::{self, record_key};
use super::response_memory::{self, WantsJson, hold, hold_stream, take_reservation};
use super::streams::TokenDeadline;
use super::{CallOptions, EtcdApi, concurrency, gateway, status};
use crate::pb::etcdserverpb::cluster_server::Cluster as _;
use crate::pb::etcdserverpb::kv_server::Kv as _;
use crate::pb::etcdserverpb::lease_server::Lease as _;
use crate::pb::etcdserverpb::maintenance_server::Maintenance as _;
use crate::pb::etcdserverpb::watch_server::Watch;
use crate::pb::health::health_server::Health;
use crate::pb::v3electionpb::election_server::Election as _;
use crate::pb::v3lockpb::lock_server::Lock as _;

/// All gRPC services of an API as one HTTP service.
#[derive(Clone, Debug)]
pub(crate) struct Router(pub(super) Arc<EtcdApi>);

impl<B: hyper::body::Body<Data = Bytes, Error = Status> + Send + 'static> Service<Request<B>> for Router {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.respond(request.map(Body::new))
    }
}

impl Router {
    fn respond(&self, request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        let etcd = Arc::clone(&self.0);
        let (head, body) = request.into_parts();
        let message_bytes_max = etcd.config.request_bytes_max + SLACK_BYTES;
        let incoming = Incoming { headers: head.headers, extensions: head.extensions, body, message_bytes_max };
        Box::pin(async move {
            let mut open = recording::open(&etcd.recorder, head.uri.path(), &incoming);
            let result = open.stopwatch.time(pin!(serve(&etcd, head.uri.path(), incoming, &mut open.record))).await;
            recording::record_result(&etcd.recorder, &mut open.record, &result);
            Ok(result.unwrap_or_else(|status| concurrency::error(head.uri.path(), translate(status)).into_http()))
        })
    }
}

/// Adds the caller to the request's extensions: a `Principal`, or else an `AnonymousPermit` and the login error.
async fn admit(
    logins: &Logins,
    audience: Audience,
    incoming: &mut Incoming,
) -> Result<Option<Arc<AnonymousPermit>>, RequestError> {
    match audience.admit(logins, &incoming.headers, &incoming.extensions).await {
        Ok(Some(principal)) => {
            incoming.extensions.insert(principal);
            return Ok(None);
        }
        // The caller has no login and needs none, so the limits of guests do not apply.
        Ok(None) if audience != Audience::Anyone || !logins.accounts().is_enabled() => return Ok(None),
        // The method needs a login, and the caller is rejected. Its body is read first, because some clients report a
        // reset stream instead of the error. That takes time, so it needs a guest slot.
        Err(error) if audience != Audience::Anyone => {
            if let Some(_permit) = logins.admit_anonymous(remote_ip(&incoming.extensions)) {
                Box::pin(incoming.discard()).await;
            }
            return Err(error.into());
        }
        // Anyone may call the method, so the caller continues as a guest.
        Ok(None) => {}
        // `Watch` reports the reason when the client creates a watch.
        Err(error) => {
            incoming.extensions.insert(error);
        }
    }

    let permit = Arc::new(logins.admit_anonymous(remote_ip(&incoming.extensions)).ok_or(RequestError::Busy)?);
    incoming.extensions.insert(Arc::clone(&permit));
    incoming.message_bytes_max = logins.login_bytes_max();
    Ok(Some(permit))
}

/// Admits the caller and the call, runs the handler, and counts its response against the limits.
async fn serve(
    etcd: &EtcdApi,
    path: &str,
    mut incoming: Incoming,
    record: &mut Record,
) -> Result<Response<Body>, Status> {
    let owner = incoming.owner();
    let audience = audience_of(path);
    // A guest counts against its limit until the handler has returned.
    let admitted = admit(&etcd.logins, audience, &mut incoming).await;
    // The login is valid, but the method needs `root`. The record of the denial should name the user.
    if matches!(admitted, Err(RequestError::Auth(AuthError::PermissionDenied)))
        && let Ok(Some(principal)) = Audience::Users.admit(&etcd.logins, &incoming.headers, &incoming.extensions).await
    {
        record.caller.user = Name::new(&principal.name);
    }
    let _permit = admitted.map_err(status)?;
    if let Some(principal) = incoming.extensions.get::<Principal>() {
        record.caller.user = Name::new(&principal.name);
    }
    let call = etcd.calls.admit(owner, path)?;
    let is_json = incoming.extensions.get::<WantsJson>().is_some();
    let reader = response_memory::reader(etcd.member_client.responses(), &incoming.extensions);
    let mut response = dispatch(etcd, path, audience, incoming, record).await?;
    // The gateway counts the JSON that replaces this body.
    let reservation = if is_json { None } else { take_reservation(&mut response) };
    let (head, body) = response.into_parts();
    let body = match body {
        Outgoing::Unary(message) if is_json => until_end_of(message, call),
        Outgoing::Stream(messages) if is_json => until_end_of(messages, call),
        Outgoing::Unary(message) => hold(&reader, reservation, until_end_of(message, call))?,
        Outgoing::Stream(messages) => hold_stream(reader, reservation, until_end_of(messages, call)),
    };
    Ok(Response::from_parts(head, body))
}

/// Reads the request's message and calls the handler of `path`.
async fn dispatch(
    etcd: &EtcdApi,
    path: &str,
    audience: Audience,
    mut incoming: Incoming,
    record: &mut Record,
) -> Result<Response<Outgoing>, Status> {
    let logins = &etcd.logins;
    gateway::translate_body(&mut incoming);
    let request = match path {
        "/etcdserverpb.Watch/Watch" => {
            let grace = TokenDeadline::of(logins, &incoming.extensions);
            let responses = grace.limit(Watch::watch(etcd, incoming.stream()?).await?);
            return Ok(streaming_large(responses, super::watch::is_large));
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let grace = TokenDeadline::of(logins, &incoming.extensions);
            return Ok(streaming(grace.limit(etcd.lease_keep_alive(incoming.stream()?).await?)));
        }
        _ => incoming.message(&etcd.buffers).await?,
    };
    record.bytes = request.get_ref().len() as u64;
    audit_change(record, logins, &request);
    // A client could open many calls while its token is valid, and send their messages later.
    if logins.issuer().is_some() && request.extensions().get().is_some_and(has_expired) {
        return Err(status(AuthError::Token(TokenError::Expired)));
    }
    // Check the login again: a client can send its headers, and delay its message until after a revocation. The KV
    // service needs no second check, because the member makes one for keys and leases. `authorize` always accepts
    // `root`, and calls the closure for any other user.
    if audience != Audience::Anyone && !path.starts_with("/etcdserverpb.KV/") {
        logins
            .accounts()
            .authorize(&CallOptions::of(&request).principal, |_| audience == Audience::Users)
            .map_err(status)?;
    }
    if let Some(method) = path.strip_prefix("/etcdserverpb.Auth/") {
        return Box::pin(etcd.auth(method, request)).await;
    }
    match path {
        "/etcdserverpb.KV/Range" => etcd.range(record_key(record, decode(request)?)).await.and_then(unary),
        "/etcdserverpb.KV/RangeStream" => etcd.range_stream(record_key(record, decode(request)?)).await.map(streaming),
        "/etcdserverpb.KV/Put" => etcd.put(record_key(record, decode(request)?)).await.and_then(unary),
        "/etcdserverpb.KV/DeleteRange" => {
            let request = record_key(record, decode(request)?);
            let result = etcd.delete_range(audit_deletion(record, logins, request)).await;
            audit_only_bulk_deletion(record, result).and_then(unary)
        }
        "/etcdserverpb.KV/Txn" => {
            let request = record_key(record, decode(request)?);
            let result = etcd.txn(audit_deletion(record, logins, request)).await;
            audit_only_bulk_deletion(record, result).and_then(unary)
        }
        "/etcdserverpb.KV/Compact" => etcd.compact(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseGrant" => etcd.lease_grant(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseRevoke" => etcd.lease_revoke(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseTimeToLive" => etcd.lease_time_to_live(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseLeases" => etcd.lease_leases(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberAdd" => etcd.member_add(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberRemove" => etcd.member_remove(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberUpdate" => etcd.member_update(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberList" => etcd.member_list(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberPromote" => etcd.member_promote(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Alarm" => etcd.alarm(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Status" => etcd.status(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Defragment" => etcd.defragment(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Hash" => etcd.hash(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/HashKV" => etcd.hash_kv(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Snapshot" => etcd.snapshot(decode(request)?).await.map(streaming),
        "/etcdserverpb.Maintenance/MoveLeader" => etcd.move_leader(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Downgrade" => etcd.downgrade(decode(request)?).await.and_then(unary),
        "/v3lockpb.Lock/Lock" => etcd.lock(decode(request)?).await.and_then(unary),
        "/v3lockpb.Lock/Unlock" => etcd.unlock(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Campaign" => etcd.campaign(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Proclaim" => etcd.proclaim(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Leader" => etcd.leader(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Observe" => {
            let grace = TokenDeadline::of(logins, request.extensions());
            Ok(streaming(grace.limit(etcd.observe(decode(request)?).await?)))
        }
        "/v3electionpb.Election/Resign" => etcd.resign(decode(request)?).await.and_then(unary),
        "/grpc.health.v1.Health/Check" => etcd.check(decode(request)?).await.and_then(unary),
        "/grpc.health.v1.Health/Watch" => Health::watch(etcd, decode(request)?).await.map(streaming),
        _ => Err(Status::unimplemented(format!("unknown method {path}"))),
    }
}

/// Who may call a method, as in etcd 3.7. A method that is not listed needs the role `root`.
fn audience_of(path: &str) -> Audience {
    match path.rsplit_once('/').unwrap_or_default() {
        ("/etcdserverpb.KV", "Range" | "RangeStream" | "Put" | "DeleteRange" | "Txn")
        | ("/etcdserverpb.Lease" | "/v3lockpb.Lock" | "/v3electionpb.Election", _)
        | ("/etcdserverpb.Cluster", "MemberList")
        | ("/etcdserverpb.Maintenance", "Status" | "Alarm")
        | ("/etcdserverpb.Auth", "UserGet" | "RoleGet") => Audience::Users,
        ("/etcdserverpb.Watch" | "/grpc.health.v1.Health", _)
        | ("/etcdserverpb.Auth", "Authenticate" | "AuthStatus") => Audience::Anyone,
        _ => Audience::Root,
    }
}

/// As in etcd, gRPC accepts this much more than the request limit, and the member rejects what lies in between.
pub(super) const SLACK_BYTES: usize = 512 << 10;

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::api::EtcdConfig;
    use crate::pb::METHODS;

    /// Returns the status of a call that fails before its first response. The body arrives in frames of `frame_bytes`.
    async fn failure(path: &str, encoding: &str, body: &'static [u8], frame_bytes: usize) -> Option<Status> {
        let frames = body.chunks(frame_bytes).map(|frame| Ok::<_, Infallible>(Bytes::from_static(frame)));
        let body = if frame_bytes >= body.len() {
            axum::body::Body::from(body)
        } else {
            axum::body::Body::from_stream(futures_util::stream::iter(frames))
        };
        let request = Request::post(path).header("grpc-encoding", encoding).body(Body::new(body)).unwrap();
        let response = EtcdApi::new(Logins::new(Arc::default(), Default::default()), EtcdConfig::default())
            .routes()
            .call(request)
            .await
            .unwrap();
        Status::from_header_map(response.headers())
    }

    #[tokio::test]
    async fn every_method_of_the_proto_files_has_a_handler() {
        let is_unknown = async |path| {
            failure(path, "identity", &[0; 5], 5)
                .await
                .is_some_and(|status| status.message().contains("unknown method"))
        };
        for (path, _) in METHODS {
            assert!(!is_unknown(*path).await, "{path}");
        }
        assert!(is_unknown("/etcdserverpb.KV/Other").await);
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_requests_are_limited_and_time_out() {
        use futures_util::{StreamExt as _, future, stream};
        let mut router = EtcdApi::new(Logins::new(Arc::default(), Default::default()), EtcdConfig::default()).routes();
        let calls = (0..300).map(|_| {
            let frames = stream::iter([Ok::<_, Infallible>(Bytes::from_static(&[0]))]).chain(stream::pending());
            router.call(
                Request::post("/etcdserverpb.KV/Put").body(Body::new(axum::body::Body::from_stream(frames))).unwrap(),
            )
        });
        let responses = future::join_all(calls).await.into_iter().flatten();
        let mut codes: Vec<_> =
            responses.map(|response| Status::from_header_map(response.headers()).unwrap().code()).collect();
        codes.dedup();
        assert_eq!(codes, [Code::DeadlineExceeded, Code::ResourceExhausted]);
    }

    #[tokio::test]
    async fn a_starting_member_sends_clients_elsewhere_and_limits_anonymous_streams() {
        let settings =
            triune_listener::login::AuthSettings { root_password: Some(Default::default()), ..Default::default() };
        let mut router = EtcdApi::new(Logins::new(Arc::default(), settings), EtcdConfig::default()).routes();
        let mut call = async |path| {
            router
                .call(Request::post(path).body(Body::new(axum::body::Body::from(&[0; 5][..]))).unwrap())
                .await
                .unwrap()
        };
        let code = |response: &Response<Body>| Status::from_header_map(response.headers()).map(|status| status.code());
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Auth/Authenticate", "/etcdserverpb.Watch/Watch"] {
            assert_eq!(code(&call(path).await), Some(Code::Unavailable), "{path}");
        }
        let mut open = Vec::new();
        for _ in 0..1_001 {
            open.push(call("/grpc.health.v1.Health/Watch").await);
        }
        assert_eq!(open.iter().filter_map(code).collect::<Vec<_>>(), [Code::ResourceExhausted]);
        open.clear();
        assert_eq!(code(&call("/grpc.health.v1.Health/Watch").await), None);

        let (read, was_read) = std::sync::mpsc::channel();
        let body = futures_util::stream::once(async move { read.send(()).map(|()| Bytes::new()) });
        let request = Request::post("/etcdserverpb.KV/Put").body(Body::new(axum::body::Body::from_stream(body)));
        router.call(request.unwrap()).await.unwrap();
        was_read.try_recv().expect("a rejected request is read to its end");
    }

    #[tokio::test]
    async fn the_status_of_a_request_does_not_depend_on_its_frames() {
        // A health check for the service "x" is `NotFound`, which shows that the message was decoded.
        let cases: [(&str, &[u8], Code); 9] = [
            ("identity", b"\0\0\0\0\x03\x0a\x01x", Code::NotFound),
            ("gzip", b"\0\0\0\0\x03\x0a\x01x", Code::NotFound),
            ("snappy", b"\0\0\0\0\x03\x0a\x01x", Code::Unimplemented),
            ("identity", b"\x01\0\0\0\x03\x0a\x01x", Code::Internal),
            ("identity", b"\0\0\0\0\x04\x0a\x01x", Code::Internal),
            ("identity", b"\0\0\0\0\x03\x0a\x02x", Code::Internal),
            ("identity", b"\0\0\0\0\x03\x0a\x01x\0", Code::Internal),
            ("identity", b"\0\x01\0\0\0", Code::ResourceExhausted),
            ("identity", b"", Code::Internal),
        ];
        for (encoding, body, code) in cases {
            for frame_bytes in 1..10 {
                let status = failure("/grpc.health.v1.Health/Check", encoding, body, frame_bytes).await.unwrap();
                assert_eq!(status.code(), code, "{encoding}, {body:?} in frames of {frame_bytes}: {status}");
            }
        }
    }
}
