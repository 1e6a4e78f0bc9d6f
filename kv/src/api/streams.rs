//! What the bidirectional calls, `Watch` and `LeaseKeepAlive`, have in common: a task each, and back-pressure.
//!
//! One stream carries all watches or all leases of a client, so overload must not close it. While the member is busy or
//! the client does not read, the task reads no requests, and HTTP/2 flow control stops the client.

use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use triune_listener::login::{Logins, time_left};
use triune_member::api::RequestError;

use super::status_of;

/// The responses of a streaming call.
pub type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The sending side of a call.
#[derive(Debug)]
pub struct Responder<T>(mpsc::Sender<Result<T, Status>>);

impl<T> Responder<T> {
    /// Queues a response, and waits while the queue is full.
    ///
    /// # Errors
    /// If the call was cancelled.
    pub async fn send(&self, response: T) -> Result<(), Status> {
        self.0.send(Ok(response)).await.map_err(|_| Status::cancelled("the call was cancelled"))
    }
}

/// Runs `serve` in a task that may queue `queue_len` responses. Its result is the call's status. Dropping the returned
/// stream cancels the task.
pub fn spawn<T, F>(queue_len: usize, serve: impl FnOnce(Responder<T>) -> F) -> Responses<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, mut receiver) = mpsc::channel(queue_len);
    let serving = serve(Responder(sender.clone()));
    tokio::spawn(async move {
        let result = tokio::select! {
            () = sender.closed() => return,
            result = serving => result,
        };
        if let Err(status) = result {
            let _cancelled = sender.send(Err(status)).await;
        }
    });
    Box::pin(futures_util::stream::poll_fn(move |cx| receiver.poll_recv(cx)))
}

/// Keeps a request's extensions until its responses end. For a caller without a login they hold an `AnonymousPermit`,
/// which counts the call against the limit on anonymous calls.
pub(super) fn holding<T: 'static>(
    extensions: tonic::Extensions,
    responses: Responses<T>,
) -> tonic::Response<Responses<T>> {
    let responses = responses.inspect(move |_| {
        // The closure owns the extensions, and is dropped with the stream.
        let _kept = &extensions;
    });
    tonic::Response::new(Box::pin(responses))
}

/// The deadline of a stream that was opened with an OIDC token: the token's expiry plus a grace period. Other logins
/// have no deadline.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenDeadline(Option<Instant>);

impl TokenDeadline {
    /// Finds the deadline for a request that the router has admitted.
    pub(super) fn of(logins: &Logins, extensions: &tonic::Extensions) -> Self {
        let left = extensions.get().and_then(time_left);
        Self(left.zip(logins.issuer()).map(|(left, issuer)| Instant::now() + left + issuer.grace()))
    }

    /// Terminates the response stream at the deadline.
    pub(super) fn limit<T: Send + 'static>(
        self,
        response: tonic::Response<Responses<T>>,
    ) -> tonic::Response<Responses<T>> {
        let Some(end) = self.0 else { return response };
        // A separate task also terminates the call of a client that does not read.
        response.map(|mut responses| {
            spawn(1, |out| async move {
                let relay = async {
                    while let Some(response) = responses.next().await {
                        out.send(response?).await?;
                    }
                    Ok(())
                };
                timeout_at(end, relay).await.unwrap_or_else(|_| Err(token_expired()))
            })
        })
    }
}

/// The status that closes a stream whose token has expired. After `Unavailable`, etcd's clients reopen the stream with
/// their current token, and resume.
pub(super) fn token_expired() -> Status {
    Status::unavailable("etcdserver: the token has expired")
}

/// Retries `attempt` with backoff while the member is too busy to accept it.
pub(super) async fn retry_busy<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let mut pause = BUSY_PAUSE_MIN;
    loop {
        match attempt().await {
            Err(RequestError::Busy) => {}
            result => return result.map_err(|error| status_of(&error)),
        }
        tokio::time::sleep(pause).await;
        pause = BUSY_PAUSE_MAX.min(pause * 2);
    }
}

const BUSY_PAUSE_MIN: Duration = Duration::from_millis(5);
/// The maximum backoff, well below the shortest lease.
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::stream::iter;
    use parking_lot::Mutex;
    use triune_member::api::{Call, Header, Output, Reply, Request};
    use triune_member::{MemberClient, Port, PortError};

    use super::*;
    use crate::api::{EtcdApi, EtcdConfig};
    use crate::pb::etcdserverpb as pb;
    use crate::store::{self as kv, WatchRequest};

    /// A member's inbox. The test plays the member.
    struct Inbox {
        len_max: usize,
        requests: Mutex<Vec<Request>>,
    }

    struct Sender(Arc<Inbox>);

    impl Port for Sender {
        fn request(&self, request: Request) -> Result<(), PortError> {
            let mut requests = self.0.requests.lock();
            (requests.len() < self.0.len_max).then(|| requests.push(request)).ok_or(PortError::Busy)
        }

        fn request_wait(&self, request: Request) -> Result<(), PortError> {
            self.request(request)
        }
    }

    fn etcd_with_inbox(len_max: usize) -> (EtcdApi, Arc<Inbox>) {
        let member_client = Arc::new(MemberClient::default());
        let inbox = Arc::new(Inbox { len_max, requests: Mutex::default() });
        member_client.connect(Box::new(Sender(Arc::clone(&inbox))));
        (EtcdApi::new(Logins::new(member_client, Default::default()), EtcdConfig::default()), inbox)
    }

    /// Waits in virtual time until the API is idle, then empties the inbox and completes its calls in reverse order.
    async fn turn(etcd: &EtcdApi, inbox: &Inbox) -> Vec<Request> {
        tokio::time::sleep(BUSY_PAUSE_MAX * 2).await;
        let requests = std::mem::take(&mut *inbox.requests.lock());
        for request in requests.iter().rev() {
            if let Request::Call { id, call, .. } = request {
                let lease = if let Call::LeaderRequest { request, .. } = call {
                    request.get::<kv::Request>().unwrap().id
                } else {
                    0
                };
                let result = Ok(Reply::of(kv::KvReply::LeaseKeepAlive { id: lease, ttl: 1 }));
                etcd.member_client.deliver(Output::Reply {
                    id: *id,
                    header: Header::default(),
                    result,
                    timeline: Default::default(),
                });
            }
        }
        requests
    }

    fn watch_request(request: &Request) -> Option<&WatchRequest> {
        let Request::Store { input, .. } = request else { return None };
        Some(&input.get::<kv::KvStore>()?.request)
    }

    async fn renew(etcd: &EtcdApi, count: i64) -> tonic::Streaming<pb::LeaseKeepAliveResponse> {
        let requests = iter((0..count).map(|id| pb::LeaseKeepAliveRequest { id }));
        pb::lease_client::LeaseClient::new(etcd.routes()).lease_keep_alive(requests).await.unwrap().into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_are_read_ahead_survive_a_full_inbox_and_are_answered_in_order() {
        let (etcd, inbox) = etcd_with_inbox(50);
        let mut responses = renew(&etcd, 200).await;
        for _ in 0..4 {
            assert_eq!(turn(&etcd, &inbox).await.len(), 50);
        }
        for id in 0..200 {
            assert_eq!(responses.message().await.unwrap().unwrap().id, id);
        }
        assert_eq!(responses.message().await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_of_renewals_leave_room_in_the_member_for_other_calls() {
        let (etcd, inbox) = etcd_with_inbox(usize::MAX);
        let _open = futures_util::future::join_all((0..40).map(|_| renew(&etcd, 500))).await;
        let waiting = turn(&etcd, &inbox).await.len();
        assert!((500..1_100).contains(&waiting), "{waiting}");
    }

    #[tokio::test(start_paused = true)]
    async fn watch_requests_survive_a_small_inbox_and_do_not_fill_a_large_one() {
        for len_max in [50, usize::MAX] {
            let (etcd, inbox) = etcd_with_inbox(len_max);
            let cancel = |watch_id| pb::watch_request::RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
            let requests = iter((0..2_000).map(move |id| pb::WatchRequest { request_union: Some(cancel(id)) }));
            let call = pb::watch_client::WatchClient::new(etcd.routes()).watch(requests).await.unwrap();
            let mut arrived = Vec::new();
            for _ in 0..100 {
                let requests = turn(&etcd, &inbox).await;
                assert!(requests.len() < 1_100, "{}", requests.len());
                arrived.extend(requests.iter().filter_map(watch_request).filter_map(|request| match request {
                    WatchRequest::Cancel { watch_id } => Some(*watch_id),
                    _ => None,
                }));
            }
            assert!(arrived.into_iter().eq(0..2_000));
            // The client has closed its sending side long ago. Only cancelling the call releases its watches.
            drop(call);
            assert!(turn(&etcd, &inbox).await.iter().map(watch_request).eq([Some(&WatchRequest::Close)]));
        }
    }
}
