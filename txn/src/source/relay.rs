//! Carries a request to the leader of group 0 and its response back, beside the log.
//!
//! Frames can be lost, so a request is repeated with growing pauses until a response arrives. Serving one twice is
//! harmless.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;
use triune_member::Bridge;
use triune_transport::{Channel, NodeId, Service, ServiceId};

pub(super) const SERVICE: ServiceId = ServiceId { number: 0x102, channel: Channel::Forward };

/// One member's end.
#[derive(Debug)]
pub(super) struct Relay {
    bridge: Arc<Bridge>,
    next_id: AtomicU64,
    /// The requests of this member that have no response yet.
    open: Mutex<BTreeMap<u64, oneshot::Sender<Bytes>>>,
    inbox: mpsc::Sender<(NodeId, Frame)>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Frame {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(bool, tag = "2")]
    is_response: bool,
    #[prost(bytes = "bytes", tag = "3")]
    body: Bytes,
}

/// The requests of other members.
pub(super) type Inbox = mpsc::Receiver<(NodeId, Frame)>;

impl Relay {
    pub(super) fn new(bridge: Arc<Bridge>) -> (Self, Inbox) {
        // A response to an earlier run of this member must not answer a new request.
        let first_id = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        let (inbox, requests) = mpsc::channel(REQUESTS_MAX);
        (Self { bridge, next_id: first_id.into(), open: Mutex::default(), inbox }, requests)
    }

    /// Returns the response of the member `to`, however long that takes.
    pub(super) async fn ask(&self, to: NodeId, body: Bytes) -> Bytes {
        let (id, (sender, mut response)) = (self.next_id.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        self.open().insert(id, sender);
        let (_open, request, mut pause) = (Open(self, id), Frame { id, is_response: false, body }, RESEND_MIN);
        loop {
            self.send(to, &request);
            if let Ok(body) = timeout(pause, &mut response).await {
                return body.expect("a sender is dropped only with its request");
            }
            pause *= 2;
        }
    }

    /// Answers the requests of other members, many at a time. Runs until it is dropped.
    pub(super) async fn serve<F>(&self, mut inbox: Inbox, respond: impl Fn(Bytes) -> F)
    where
        F: Future<Output = Bytes> + Send + 'static,
    {
        let mut running = JoinSet::new();
        loop {
            tokio::select! {
                Some((from, Frame { id, body, .. })) = inbox.recv(), if running.len() < REQUESTS_MAX => {
                    let response = respond(body);
                    running.spawn(async move { (from, Frame { id, is_response: true, body: response.await }) });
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
        if let Some(transport) = self.bridge.transport() {
            let _asked_again_if_lost = transport.send(to, SERVICE.channel, SERVICE.frame(&frame.encode_to_vec()));
        }
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<Bytes>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service for Relay {
    fn receive(&self, from: NodeId, body: Bytes) {
        match Frame::decode(body) {
            Ok(Frame { id, is_response: true, body }) => {
                if let Some(sender) = self.open().remove(&id) {
                    let _gave_up = sender.send(body);
                }
            }
            Ok(request) => drop(self.inbox.try_send((from, request))),
            Err(error) => tracing::warn!(peer = %from, %error, "dropped a frame about sources that cannot be decoded"),
        }
    }
}

/// Forgets a request when its caller gives up.
struct Open<'a>(&'a Relay, u64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open().remove(&self.1);
    }
}

/// So many are served at once, and as many wait. Further ones are dropped, and their senders repeat them.
const REQUESTS_MAX: usize = 16_384;
const RESEND_MIN: Duration = Duration::from_millis(250);
