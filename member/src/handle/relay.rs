//! RPC between members, outside the log.
//!
//! Frames can be lost, so requests may be retransmitted and must be idempotent. An overdue response may also just be
//! delayed on a busy link. So the requester first sends a probe, and retransmits only if the probe's echo arrives
//! before the response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use triune_transport::{NodeId, Service, ServiceId};

use super::MemberClient;

/// One member's RPC endpoint. A request is retransmitted until its response arrives, so it may be served twice.
#[derive(Debug)]
pub struct Relay {
    service: ServiceId,
    member_client: Arc<MemberClient>,
    next_id: AtomicU64,
    /// The requests of this member that have no response yet. Each gets its responses and echoes.
    unanswered: Mutex<BTreeMap<u64, mpsc::UnboundedSender<Frame>>>,
    /// Incoming requests, queued for [`Self::serve`].
    inbox: mpsc::Sender<(NodeId, Frame)>,
    /// The other end of `inbox`, until [`Self::serve`] takes it.
    requests: Mutex<Option<mpsc::Receiver<(NodeId, Frame)>>>,
}

/// A request, or the response with the same `id`.
#[derive(Clone, PartialEq, Message)]
struct Frame {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(bool, tag = "2")]
    is_response: bool,
    #[prost(bytes = "bytes", tag = "3")]
    body: Bytes,
    /// Marks a loss probe or, with `is_response`, its echo.
    #[prost(bool, tag = "4")]
    is_probe: bool,
}

impl Relay {
    pub(crate) fn new(member_client: Arc<MemberClient>, service: ServiceId) -> Self {
        // A response to an earlier run of this member must not match a new request.
        let first_id = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        let (inbox, requests) = mpsc::channel(REQUESTS_MAX);
        let requests = Mutex::new(Some(requests));
        Self { service, member_client, next_id: first_id.into(), unanswered: Mutex::default(), inbox, requests }
    }

    /// Returns the response of the member `to`, however long that takes.
    ///
    /// # Cancel safety
    /// Dropping the future stops the retransmissions. The request may still be served.
    pub async fn call(&self, to: NodeId, body: Bytes) -> Bytes {
        self.call_with_retry_delay(to, body, RESEND_MIN).await
    }

    /// Like [`Self::call`], for a request that takes long to serve. It retries the request only after `pause`.
    pub async fn call_with_retry_delay(&self, to: NodeId, body: Bytes, mut pause: Duration) -> Bytes {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, mut responses) = mpsc::unbounded_channel();
        self.unanswered.lock().insert(id, sender);
        let _open = OpenRequest { relay: self, id };

        let request = Frame { id, body, ..Frame::default() };
        self.send(to, &request);
        let mut is_probing = false;
        loop {
            let Ok(response) = timeout(pause, responses.recv()).await else {
                self.send(to, &Frame { id, is_probe: true, ..Frame::default() });
                is_probing = true;
                pause *= 2;
                continue;
            };
            let response = response.expect("a sender is dropped only with its request");
            if !response.is_probe {
                return response.body;
            }
            // Of several probes that have found one loss, only the first retries the request.
            if is_probing {
                is_probing = false;
                self.send(to, &request);
            }
        }
    }

    /// Serves the requests of other members concurrently. Runs until it is dropped.
    ///
    /// # Panics
    /// If it is called twice.
    pub async fn serve<F>(self: Arc<Self>, respond: impl Fn(Bytes) -> F)
    where
        F: Future<Output = Bytes> + Send + 'static,
    {
        let mut inbox = self.requests.lock().take().expect("a relay has one server");
        let mut running = JoinSet::new();
        loop {
            tokio::select! {
                Some((from, request)) = inbox.recv(), if running.len() < REQUESTS_MAX => {
                    let reply = Frame { is_response: true, body: Bytes::new(), ..request };
                    if request.is_probe {
                        self.send(from, &reply);
                    } else {
                        let response = respond(request.body);
                        running.spawn(async move { (from, Frame { body: response.await, ..reply }) });
                    }
                }
                Some(done) = running.join_next() => {
                    if let Ok((to, response)) = done {
                        self.send(to, &response);
                    }
                }
            }
        }
    }

    fn send(&self, to: NodeId, frame: &Frame) {
        if let Some(transport) = self.member_client.transport() {
            let _asked_again_if_lost =
                transport.send(to, self.service.channel, self.service.frame(&frame.encode_to_vec()));
        }
    }
}

impl Service for Relay {
    fn receive(&self, from: NodeId, body: Bytes) {
        match Frame::decode(body) {
            Ok(response) if response.is_response => {
                if let Some(sender) = self.unanswered.lock().get(&response.id) {
                    let _gave_up = sender.send(response);
                }
            }
            Ok(request) => {
                let _repeated_if_full = self.inbox.try_send((from, request));
            }
            Err(error) => tracing::warn!(peer = %from, service = self.service.number, %error, "cannot decode a frame"),
        }
    }
}

/// Removes a request when its caller drops it.
struct OpenRequest<'a> {
    relay: &'a Relay,
    id: u64,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.relay.unanswered.lock().remove(&self.id);
    }
}

/// How many requests are served concurrently. As many may wait. Further ones are dropped, and their senders retry them.
const REQUESTS_MAX: usize = 16_384;
const RESEND_MIN: Duration = Duration::from_millis(250);
