//! Dispatches a gRPC request to its handler.
//!
//! The handlers implement the service traits from `proto/generate`. This table replaces tonic's servers, which
//! compile their own copy of the framing code for each method and allocate two 8 KiB buffers for each call.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};

use super::access::remote_ip;
use super::decoding::translate;
use super::framing::{Incoming, decode, streaming, unary};
use super::{Audience, CallOptions, EtcdDoor, concurrency, gateway};
use crate::doors::auth::{Guest, Logins};
use crate::member::api::Refusal;
use crate::pb::etcdserverpb::cluster_server::Cluster as _;
use crate::pb::etcdserverpb::kv_server::Kv as _;
use crate::pb::etcdserverpb::lease_server::Lease as _;
use crate::pb::etcdserverpb::maintenance_server::Maintenance as _;
use crate::pb::etcdserverpb::watch_server::Watch;
use crate::pb::health::health_server::Health;
use crate::pb::v3electionpb::election_server::Election as _;
use crate::pb::v3lockpb::lock_server::Lock as _;

/// All gRPC services of a door as one HTTP service.
#[derive(Clone, Debug)]
pub struct Router(pub(super) Arc<EtcdDoor>);

impl Service<Request<Body>> for Router {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let door = Arc::clone(&self.0);
        let (head, body) = request.into_parts();
        let message_bytes_max = door.config.request_bytes_max + SLACK_BYTES;
        let incoming = Incoming { headers: head.headers, extensions: head.extensions, body, message_bytes_max };
        Box::pin(async move {
            let result = serve(&door, head.uri.path(), incoming).await;
            Ok(result.unwrap_or_else(|status| concurrency::error(head.uri.path(), translate(status)).into_http()))
        })
    }
}

/// Adds the caller to the request's extensions: a `Principal`, or else a `Guest` and the reason why its login failed.
async fn admit(logins: Logins<'_>, audience: Audience, incoming: &mut Incoming) -> Result<Option<Arc<Guest>>, Refusal> {
    match audience.admit(logins, &incoming.headers, &incoming.extensions).await {
        Ok(Some(principal)) => {
            incoming.extensions.insert(principal);
            return Ok(None);
        }
        Ok(None) if audience != Audience::Anyone || !logins.accounts().is_enabled() => return Ok(None),
        Err(error) if audience != Audience::Anyone => {
            if let Some(_guest) = logins.admit_guest(remote_ip(&incoming.extensions)) {
                Box::pin(incoming.discard()).await;
            }
            return Err(error.into());
        }
        Ok(None) => {}
        Err(error) => _ = incoming.extensions.insert(error),
    }
    let guest = Arc::new(logins.admit_guest(remote_ip(&incoming.extensions)).ok_or(Refusal::Busy)?);
    incoming.extensions.insert(Arc::clone(&guest));
    incoming.message_bytes_max = ANONYMOUS_BYTES_MAX;
    Ok(Some(guest))
}

async fn serve(door: &EtcdDoor, path: &str, mut incoming: Incoming) -> Result<Response<Body>, Status> {
    let (owner, audience) = (incoming.owner(), Audience::of(path));
    let _guest = admit(door.bridge.logins(), audience, &mut incoming).await?;
    let call = door.calls.admit(owner, path)?;
    let mut response = dispatch(door, path, audience, incoming).await?;
    if let Some(call) = call {
        call.until_end_of(response.body_mut());
    }
    door.buffers.hold(owner, response.body_mut())?;
    Ok(response)
}

async fn dispatch(
    door: &EtcdDoor,
    path: &str,
    audience: Audience,
    mut incoming: Incoming,
) -> Result<Response<Body>, Status> {
    let logins = door.bridge.logins();
    gateway::translate_body(&mut incoming);
    let request = match path {
        "/etcdserverpb.Watch/Watch" => return Watch::watch(door, incoming.stream()?).await.map(streaming),
        "/etcdserverpb.Lease/LeaseKeepAlive" => return door.lease_keep_alive(incoming.stream()?).await.map(streaming),
        _ => incoming.message(&door.buffers).await?,
    };
    // A client can delay its message until after a revocation. The member repeats the check only for keys and leases.
    if audience != Audience::Anyone && !path.starts_with("/etcdserverpb.KV/") {
        logins.accounts().authorize(&CallOptions::of(&request).principal, |_| audience == Audience::Users)?;
    }
    if let Some(method) = path.strip_prefix("/etcdserverpb.Auth/") {
        return Box::pin(door.auth(method, request)).await;
    }
    match path {
        "/etcdserverpb.KV/Range" => door.range(decode(request)?).await.and_then(unary),
        "/etcdserverpb.KV/RangeStream" => door.range_stream(decode(request)?).await.map(streaming),
        "/etcdserverpb.KV/Put" => door.put(decode(request)?).await.and_then(unary),
        "/etcdserverpb.KV/DeleteRange" => door.delete_range(decode(request)?).await.and_then(unary),
        "/etcdserverpb.KV/Txn" => door.txn(decode(request)?).await.and_then(unary),
        "/etcdserverpb.KV/Compact" => door.compact(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseGrant" => door.lease_grant(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseRevoke" => door.lease_revoke(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseTimeToLive" => door.lease_time_to_live(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Lease/LeaseLeases" => door.lease_leases(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberAdd" => door.member_add(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberRemove" => door.member_remove(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberUpdate" => door.member_update(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberList" => door.member_list(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Cluster/MemberPromote" => door.member_promote(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Alarm" => door.alarm(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Status" => door.status(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Defragment" => door.defragment(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Hash" => door.hash(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/HashKV" => door.hash_kv(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Snapshot" => door.snapshot(decode(request)?).await.map(streaming),
        "/etcdserverpb.Maintenance/MoveLeader" => door.move_leader(decode(request)?).await.and_then(unary),
        "/etcdserverpb.Maintenance/Downgrade" => door.downgrade(decode(request)?).await.and_then(unary),
        super::slots::PATH => Box::pin(door.slots(decode(request)?)).await.and_then(unary),
        "/v3lockpb.Lock/Lock" => door.lock(decode(request)?).await.and_then(unary),
        "/v3lockpb.Lock/Unlock" => door.unlock(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Campaign" => door.campaign(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Proclaim" => door.proclaim(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Leader" => door.leader(decode(request)?).await.and_then(unary),
        "/v3electionpb.Election/Observe" => door.observe(decode(request)?).await.map(streaming),
        "/v3electionpb.Election/Resign" => door.resign(decode(request)?).await.and_then(unary),
        "/grpc.health.v1.Health/Check" => door.check(decode(request)?).await.and_then(unary),
        "/grpc.health.v1.Health/Watch" => Health::watch(door, decode(request)?).await.map(streaming),
        _ => Err(Status::unimplemented(format!("unknown method {path}"))),
    }
}

/// The largest message from a client that has to log in first.
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
/// As in etcd, gRPC accepts this much more than the request limit, and the member rejects what lies in between.
const SLACK_BYTES: usize = 512 << 10;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tonic::Code;

    use super::*;
    use crate::doors::etcd::EtcdConfig;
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
        let response = EtcdDoor::new(Arc::default(), EtcdConfig::default()).routes().call(request).await.unwrap();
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
        let mut router = EtcdDoor::new(Arc::default(), EtcdConfig::default()).routes();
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
            crate::doors::auth::AuthSettings { root_password: Some(Default::default()), ..Default::default() };
        let mut router = EtcdDoor::new(
            crate::doors::Bridge::with_settings(settings, Default::default()).into(),
            EtcdConfig::default(),
        )
        .routes();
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
        was_read.try_recv().expect("a refused request is read to its end");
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
