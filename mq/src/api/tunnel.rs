//! A [`Pipe`] at another member, for the partitions of which this one has no replica.
//!
//! It uses the links between members, so it needs neither a Kafka port nor a password. Members trust each other: the
//! caller names its user, and the other member checks that user's permissions.
//!
//! 1. The relay may deliver a request twice. Each has a number, and a repeat gets the first response.
//! 2. The serving member draws a tunnel's id. After a restart it knows none, so it cannot serve a request again.
//! 3. A tunnel whose client has disappeared is closed after [`IDLE_MAX`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use triune_listener::login::random;
use triune_member::host::{Host, Relay};
use triune_transport::{Channel, NodeId, ServiceId};

use super::pipe::{Broken, Pipe, Pipes};

/// The client's end. Dropping it closes the tunnel.
pub(super) struct Tunnel {
    relay: Arc<Relay>,
    member: NodeId,
    id: u64,
    /// The number of the last request.
    number: u64,
    used: Instant,
    runtime: Handle,
}

/// The tunnels that other members have opened to this one.
struct Server {
    pipes: Pipes,
    tunnels: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<Served>>>>,
}

/// The server's end. It is locked while a request runs, so a repeat waits for the response.
struct Served {
    pipe: Pipe,
    /// The number of the last request, whose result is `response`.
    number: u64,
    response: Result<Bytes, Broken>,
    used: Instant,
}

#[derive(Clone, Message)]
struct Request {
    #[prost(fixed64, tag = "1")]
    tunnel: u64,
    #[prost(uint64, tag = "2")]
    number: u64,
    /// `None` closes the tunnel.
    #[prost(oneof = "Action", tags = "3, 4")]
    action: Option<Action>,
}

#[derive(Clone, prost::Oneof)]
enum Action {
    /// Opens a tunnel for this user. The response is its id.
    #[prost(string, tag = "3")]
    Open(String),
    /// Serves this Kafka request.
    #[prost(bytes = "bytes", tag = "4")]
    Exchange(Bytes),
}

#[derive(Clone, Message)]
struct Response {
    #[prost(bytes = "bytes", optional, tag = "1")]
    body: Option<Bytes>,
    /// The [`Broken`] that explains a missing body.
    #[prost(int32, tag = "2")]
    broken: i32,
}

/// Serves the tunnels of other members, and returns the relay for this member's own.
pub(super) fn add(host: &mut Host, pipes: Pipes) -> Arc<Relay> {
    let relay = host.add_relay(SERVICE);
    let server = Arc::new(Server { pipes, tunnels: Mutex::default() });
    host.spawn(Arc::clone(&server).close_idle());
    host.spawn(Arc::clone(&relay).serve(move |body| Arc::clone(&server).respond(body)));
    relay
}

impl Tunnel {
    pub(super) async fn open(relay: Arc<Relay>, runtime: Handle, member: NodeId, user: &str) -> Result<Self, Broken> {
        let request = Request { action: Some(Action::Open(user.into())), ..Request::default() };
        let response = call(&relay, member, request, Duration::ZERO).await?;
        let id = u64::from_le_bytes(*response.first_chunk().ok_or(Broken::NotServed)?);
        Ok(Self { relay, member, id, number: 0, used: Instant::now(), runtime })
    }

    /// Like [`Pipe::exchange`]. `wait` is how long the request may wait for records.
    pub(super) async fn exchange(&mut self, frame: Bytes, wait: Duration) -> Result<Bytes, Broken> {
        self.number += 1;
        self.used = Instant::now();
        let request = Request { tunnel: self.id, number: self.number, action: Some(Action::Exchange(frame)) };
        call(&self.relay, self.member, request, wait).await
    }

    /// Whether the other member may close the tunnel soon. The outcome of a request would then be unknown.
    pub(super) fn is_stale(&self) -> bool {
        self.used.elapsed() > IDLE_MAX / 2
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let relay = Arc::clone(&self.relay);
        let member = self.member;
        let close = Request { tunnel: self.id, ..Request::default() };
        self.runtime.spawn(async move { timeout(RESEND_AFTER, call(&relay, member, close, Duration::ZERO)).await });
    }
}

impl Server {
    async fn respond(self: Arc<Self>, body: Bytes) -> Bytes {
        let response = match self.serve(body).await {
            Ok(body) => Response { body: Some(body), ..Response::default() },
            Err(broken) => Response { body: None, broken: broken.into() },
        };
        response.encode_to_vec().into()
    }

    async fn serve(&self, body: Bytes) -> Result<Bytes, Broken> {
        let request = Request::decode(body).or(Err(Broken::NotServed))?;
        match request.action {
            Some(Action::Open(user)) => Ok(self.open(&user)),
            Some(Action::Exchange(frame)) => self.exchange(request.tunnel, request.number, &frame).await,
            None => {
                self.tunnels.lock().remove(&request.tunnel);
                Ok(Bytes::new())
            }
        }
    }

    fn open(&self, user: &str) -> Bytes {
        let id: [u8; 8] = random();
        let served =
            Served { pipe: self.pipes.open(user), number: 0, response: Err(Broken::Lost), used: Instant::now() };
        self.tunnels.lock().insert(u64::from_le_bytes(id), Arc::new(served.into()));
        Bytes::copy_from_slice(&id)
    }

    async fn exchange(&self, id: u64, number: u64, frame: &[u8]) -> Result<Bytes, Broken> {
        let tunnel = self.tunnels.lock().get(&id).cloned().ok_or(Broken::Lost)?;
        let mut served = tunnel.lock().await;
        if number > served.number {
            served.response = served.pipe.exchange(frame).await;
            served.number = number;
            served.used = Instant::now();
        }
        if number == served.number { served.response.clone() } else { Err(Broken::Lost) }
    }

    async fn close_idle(self: Arc<Self>) {
        loop {
            sleep(IDLE_MAX).await;
            self.tunnels.lock().retain(|_, tunnel| !tunnel.try_lock().is_ok_and(|it| it.used.elapsed() > IDLE_MAX));
        }
    }
}

async fn call(relay: &Relay, member: NodeId, request: Request, wait: Duration) -> Result<Bytes, Broken> {
    let body = relay.call_with_retry_delay(member, request.encode_to_vec().into(), wait + RESEND_AFTER).await;
    let Response { body, broken } = Response::decode(body).or(Err(Broken::Lost))?;
    body.ok_or(Broken::try_from(broken).unwrap_or(Broken::Lost))
}

/// Records can be large, and must not delay the renewals of leases.
const SERVICE: ServiceId = ServiceId { number: 0x114, channel: Channel::Bulk };
const IDLE_MAX: Duration = Duration::from_secs(60);
const RESEND_AFTER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use triune_listener::Listeners;
    use triune_member::host::LocalCluster;
    use triune_member::users::ROOT;

    use super::*;
    use crate::api::KafkaApi;
    use crate::config::Settings;
    use crate::wire::ApiVersionsRequest;
    use crate::{calls, tasks};

    fn add_pipes(host: &mut Host) -> Pipes {
        let settings = Settings { disk_free_bytes_min: 0, ..Settings::default() };
        let listeners = Listeners::new(host, triune_listener::Settings::default());
        tasks::add_store(host, &settings);
        let kafka = Arc::new(KafkaApi::new(listeners.logins().clone(), settings, Default::default(), None));
        Pipes { kafka, session: listeners.local_session().clone(), closing: host.closing(), runtime: Handle::current() }
    }

    #[tokio::test]
    async fn a_retransmitted_request_is_not_served_again() {
        let cluster = LocalCluster::start_with(1, |_| {}, async |host: &mut Host| Ok(add_pipes(host))).await.unwrap();
        let server = Server { pipes: cluster.client(0), tunnels: Mutex::default() };
        let id = u64::from_le_bytes(*server.open(ROOT).first_chunk().unwrap());
        // The two versions have different responses, which show which frame was served.
        let frame = calls::encode(&ApiVersionsRequest::default(), 0);
        let other = calls::encode(&ApiVersionsRequest::default(), 1);

        let (first, concurrent) = tokio::join!(server.exchange(id, 1, &frame), server.exchange(id, 1, &other));
        assert_eq!(concurrent, first);
        assert_eq!(server.exchange(id, 1, &other).await, first);
        assert_ne!(server.exchange(id, 2, &other).await.unwrap(), first.unwrap());
        assert_eq!(server.exchange(id, 1, &frame).await, Err(Broken::Lost));

        // After a restart, the member must not claim that it has not served the request.
        server.tunnels.lock().clear();
        assert_eq!(server.exchange(id, 2, &other).await, Err(Broken::Lost));
        cluster.stop().await;
    }
}
