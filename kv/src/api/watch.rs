//! The Watch service: one task for each stream relays the client's requests and the member's responses.
//!
//! 1. Flow control is credit-based: the task returns credit to the member when gRPC has consumed the responses. A slow
//!    client therefore delays only itself.
//! 2. At most [`REQUESTS_AHEAD`] of a client's requests on one stream wait in the member's inbox.
//! 3. Watches continue after the client closes its sending side, until the call is cancelled.
//! 4. A stream is closed when its user loses read permission for any of its ranges, before any later event. etcd keeps
//!    it open.

use std::future::ready;

use tonic::{Extensions, Request, Response, Status, Streaming};
use triune_listener::http::client;
use triune_listener::requests::{AuditKind, Caller, Outcome, Record};
use triune_member::api::{AuthError, Header, RequestError};
use triune_member::clock::boot_time;

use super::errors::status_of;
use super::large::{self, LARGE_BYTES};
use super::streams::{self, Responder, Responses, retry_busy};
use super::watched::Watched;
use super::watches::{WatchItem, WatchStream};
use super::{CallOptions, EtcdApi, convert, decoding, header, status};
use crate::mvcc;
use crate::pb::etcdserverpb as pb;
use crate::store::WatchRequest;

/// Responses handed to the gRPC stream and not yet consumed by it.
const RESPONSES_AHEAD: usize = 32;
/// Requests after which a stream waits for the member to catch up. The limit is low enough not to starve other work.
const REQUESTS_AHEAD: u64 = 64;
/// Encoding this many events takes about a millisecond.
const LARGE_EVENTS: usize = 8_192;

#[tonic::async_trait]
impl pb::watch_server::Watch for EtcdApi {
    type WatchStream = Responses<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let CallOptions { principal, wait, .. } = CallOptions::of(&request);
        let logins = &self.logins;
        let watched = Watched::new(principal);
        // This member's user table may lag, so a denial is checked again after catching up.
        if watched.check_all(&logins.accounts()).is_err()
            && let Err(error) = watched.check_all(&*logins.catch_up().await)
        {
            let (_, extensions, requests) = request.into_parts();
            // The router has left the reason for a failed login in the extensions. A member that may have missed a
            // change to the user table returns `NotReady`, so that the client tries another.
            return match logins.if_ready(extensions.get().cloned().unwrap_or(error)) {
                AuthError::NotReady => Err(status(AuthError::NotReady)),
                error => {
                    audit_rejection(self, &extensions);
                    Ok(streams::holding(extensions, streams::spawn(1, |out| reject(requests, error, out))))
                }
            };
        }
        let stream = retry_busy(|| ready(self.open_watch(wait.require_leader))).await?;
        Ok(Response::new(streams::spawn(RESPONSES_AHEAD, |out| {
            run(self.clone(), stream, watched, request.into_inner(), out)
        })))
    }
}

/// Whether a response has so many events that another thread should encode it.
pub(super) const fn is_large(response: &pb::WatchResponse) -> bool {
    response.events.len() >= LARGE_EVENTS
}

/// Writes the audit entry for a stream without a valid login. The call itself succeeds, so it is not audited otherwise.
fn audit_rejection(etcd: &EtcdApi, extensions: &Extensions) {
    let caller =
        Caller { addr: client(extensions).map_or(Caller::default().addr, |it| it.remote), ..Caller::default() };
    let record = Record { outcome: Outcome::Denied, ..Record::new("Watch", caller, boot_time()) };
    etcd.recorder.audit(AuditKind::Denial, &record);
}

/// Serves a client without a valid login. As in etcd, it learns the reason when it creates a watch.
async fn reject(
    mut requests: Streaming<pb::WatchRequest>,
    error: AuthError,
    out: Responder<pb::WatchResponse>,
) -> Result<(), Status> {
    while let Some(request) = requests.message().await.map_err(decoding::translate)? {
        let Some(WatchRequest::Create(_)) = decode(request) else { return Err(status(error)) };
        out.send(rejection(error.clone())).await?;
    }
    Ok(())
}

/// Relays in both directions until the stream fails.
async fn run(
    etcd: EtcdApi,
    mut stream: WatchStream,
    mut watched: Watched,
    mut requests: Streaming<pb::WatchRequest>,
    out: Responder<pb::WatchResponse>,
) -> Result<(), Status> {
    let mut half_closed = false;
    let mut forwarded = 0_u64;
    let mut accounts = etcd.logins.subscribe();
    accounts.mark_changed();
    loop {
        // All branches are cancel safe: a message is received whole or not at all.
        tokio::select! {
            _ = accounts.changed() => watched.check_all(&etcd.logins.accounts()).map_err(status)?,
            request = requests.message(), if !half_closed => {
                let request = request.map_err(decoding::translate)?;
                half_closed = request.is_none();
                let Some(request) = request.and_then(decode) else { continue };
                // Only running watches get a grace period. etcd's clients treat a rejected watch as final, but reopen a
                // closed stream.
                if matches!(request, WatchRequest::Create(_)) && watched.has_expired() {
                    return Err(streams::token_expired());
                }
                if let WatchRequest::Create(create) = &request && !admit(&etcd, &mut watched, create).await {
                    send_rejections(&mut watched, &out).await?;
                    continue;
                }
                retry_busy(|| ready(stream.send(request.clone()))).await?;
                forwarded += 1;
                // Wait until the member has processed the requests so far (invariant 2). `ping` shows that. Counting
                // responses would not, because some requests have none.
                if forwarded.is_multiple_of(REQUESTS_AHEAD) {
                    // Any response will do. A member that stops closes the stream itself.
                    let _caught_up = retry_busy(|| etcd.ping()).await;
                    // Lets the runtime poll its sockets, so that a burst does not delay other clients.
                    tokio::task::yield_now().await;
                }
            }
            item = stream.next() => match item.unwrap_or(WatchItem::End(RequestError::Stopped)) {
                WatchItem::Responses { header: h, responses } => {
                    // The member publishes a change of the table before the events that follow it.
                    if accounts.borrow_and_update().has_changed() {
                        watched.check_all(&etcd.logins.accounts()).map_err(status)?;
                    }
                    let bytes = responses.bytes();
                    for (response, message) in large::offload_if(bytes >= LARGE_BYTES, move || build(h, responses)).await? {
                        watched.on_response(&response);
                        out.send(message).await?;
                        send_rejections(&mut watched, &out).await?;
                    }
                    stream.release_credit(bytes).await;
                }
                WatchItem::End(rejection) => return Err(status_of(&rejection)),
            },
        }
    }
}

/// Returns whether the user may create this watch, and records the request. This member's user table may lag, so a
/// denial is checked again after catching up.
async fn admit(etcd: &EtcdApi, watched: &mut Watched, create: &mvcc::WatchCreate) -> bool {
    let mut verdict = watched.check(&etcd.logins.accounts(), create);
    if verdict.is_err() {
        verdict = watched.check(&*etcd.logins.catch_up().await, create);
    }
    let is_allowed = verdict.is_ok();
    watched.on_request(create, verdict);
    is_allowed
}

async fn send_rejections(watched: &mut Watched, out: &Responder<pb::WatchResponse>) -> Result<(), Status> {
    while let Some(error) = watched.next_rejection() {
        out.send(rejection(error)).await?;
    }
    Ok(())
}

/// The response that rejects a watch. Its reason is the text of a Go gRPC error, which etcd's clients compare.
fn rejection(error: AuthError) -> pb::WatchResponse {
    let status = status(error);
    pb::WatchResponse {
        header: header(Header::default()),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: format!("rpc error: code = {:?} desc = {}", status.code(), status.message()),
        ..pb::WatchResponse::default()
    }
}

/// Returns `None` for an unknown kind of request, which etcd ignores too.
fn decode(request: pb::WatchRequest) -> Option<WatchRequest> {
    use pb::watch_create_request::FilterType;
    use pb::watch_request::RequestUnion;
    match request.request_union {
        Some(RequestUnion::CreateRequest(r)) => {
            let filtered = |kind: FilterType| r.filters.contains(&i32::from(kind));
            Some(WatchRequest::Create(mvcc::WatchCreate {
                no_put: filtered(FilterType::Noput),
                no_delete: filtered(FilterType::Nodelete),
                key: r.key,
                range_end: r.range_end,
                start_revision: r.start_revision,
                prev_kv: r.prev_kv,
                progress_notify: r.progress_notify,
                fragment: r.fragment,
                watch_id: r.watch_id,
            }))
        }
        Some(RequestUnion::CancelRequest(r)) => Some(WatchRequest::Cancel { watch_id: r.watch_id }),
        Some(RequestUnion::ProgressRequest(_)) => Some(WatchRequest::Progress),
        None => None,
    }
}

/// Returns each response without its events, and the message that has them.
fn build(h: Header, responses: mvcc::Outgoing) -> Vec<(mvcc::WatchResponse, pb::WatchResponse)> {
    let pair = |response| {
        let message = encode(h, &response);
        (mvcc::WatchResponse { events: mvcc::Events::default(), ..response }, message)
    };
    responses.into_responses().into_iter().map(pair).collect()
}

fn encode(h: Header, response: &mvcc::WatchResponse) -> pb::WatchResponse {
    let cancel_reason = match response.canceled {
        None | Some(mvcc::CancelReason::Requested) => String::new(),
        Some(mvcc::CancelReason::Compacted) => "etcdserver: mvcc: required revision has been compacted".to_owned(),
        Some(reason) => reason.to_string(),
    };
    pb::WatchResponse {
        header: header(Header { revision: response.revision, ..h }),
        watch_id: response.watch_id,
        created: response.created,
        canceled: response.canceled.is_some(),
        compact_revision: response.compact_revision,
        cancel_reason,
        fragment: response.fragment,
        events: response.events.iter().map(convert::event).collect(),
    }
}
