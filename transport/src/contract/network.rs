//! The cases for a [`Network`]: addresses, clusters, exchanges and sinks, as a member uses them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::{EventChecker, PAUSES_MAX, numbered};
use crate::{
    Binding, Channel, ClusterId, EXCHANGE_BYTES_MAX, Event, EventSink, ExchangeError, Lane, Network, NodeId, SendError,
    Transport,
};

/// The [`Network`] under test, for [`network_contract!`](crate::network_contract).
#[async_trait(?Send)]
pub trait Hosts {
    /// Returns a host with an unused address.
    fn host(&mut self) -> Host;

    /// Lets the network run for about a millisecond.
    async fn pause(&mut self);
}

/// Where a test can bind a transport.
#[derive(Clone)]
pub struct Host {
    /// The address at which peers reach the transport.
    pub addr: String,
    /// The network that binds that address.
    pub network: Arc<dyn Network>,
}

/// Like [`transport_contract!`](crate::transport_contract), for the cases that take [`Hosts`](crate::contract::Hosts).
#[macro_export]
macro_rules! network_contract {
    ($run:ident) => {
        $crate::transport_contract! { @cases $run
            a_peer_is_linked_from_set_peer_until_remove_peer
            a_link_needs_the_same_cluster_and_the_expected_node
            an_exchange_needs_only_an_address
            an_exchange_without_a_reply_fails
            a_full_sink_gets_every_frame_after_resume
            an_address_can_be_bound_again_after_shutdown
        }
    };
}

/// [`Transport::peers`], [`Transport::inbound_peers`] and [`Transport::round_trip`] follow the link.
pub async fn a_peer_is_linked_from_set_peer_until_remove_peer<H: Hosts>(hosts: &mut H) {
    let a = Endpoint::bind(hosts.host(), 1, CLUSTER).await;
    let b = Endpoint::bind(hosts.host(), 2, CLUSTER).await;
    assert_eq!(a.send(&b, 0), Err(SendError::Unknown(numbered(0, 8))));
    a.transport.set_peer(a.id(), &a.addr);
    a.link(hosts, &b).await;
    let [status] = &a.transport.peers()[..] else { panic!("one peer was set") };
    assert_eq!((status.peer, &status.addr, status.connected), (b.id(), &b.addr, true));
    assert!(b.transport.peers().is_empty(), "a link has one direction");
    let probed = a.transport.round_trip(status, LONG);
    assert!(alongside(probed, b.echo()).await.is_ok());

    assert_eq!(a.send(&b, 0), Ok(()));
    until(hosts, "the frame arrives", || b.sink.frames(a.id()) == 1).await;
    assert_eq!(b.transport.inbound_peers(), [(a.id(), a.addr.clone())]);
    assert!(a.transport.inbound_peers().is_empty());

    a.transport.remove_peer(b.id());
    until(hosts, "the session ends", || !b.sink.is_up(a.id())).await;
    until(hosts, "the link is no longer listed", || b.transport.inbound_peers().is_empty()).await;
    assert!(a.transport.peers().is_empty() && !a.transport.is_connected(b.id()));
    assert_eq!(a.send(&b, 1), Err(SendError::Unknown(numbered(1, 8))));
}

/// The link comes up once [`Transport::set_cluster`] has given both ends the same cluster.
pub async fn a_link_needs_the_same_cluster_and_the_expected_node<H: Hosts>(hosts: &mut H) {
    let a = Endpoint::bind(hosts.host(), 1, ClusterId(0)).await;
    let b = Endpoint::bind(hosts.host(), 2, ClusterId(0)).await;
    let is_rejected =
        |peer| a.transport.peers().iter().any(|status| status.peer == peer && status.last_error.is_some());
    for (ours, theirs) in [(0, 0), (7, 0), (7, 8)] {
        a.transport.set_cluster(ClusterId(ours));
        b.transport.set_cluster(ClusterId(theirs));
        a.transport.remove_peer(b.id());
        a.transport.set_peer(b.id(), &b.addr);
        until(hosts, "the link is rejected", || is_rejected(b.id())).await;
        assert_eq!(a.send(&b, 0), Err(SendError::NotConnected(numbered(0, 8))));
    }
    b.transport.set_cluster(ClusterId(7));
    until(hosts, "the link is up", || a.transport.is_connected(b.id())).await;
    a.transport.set_peer(NodeId(3), &b.addr);
    until(hosts, "another node at the address is rejected", || is_rejected(NodeId(3))).await;
    assert!(!a.transport.is_connected(NodeId(3)));
}

/// The two ends do not know each other, and are in different clusters.
pub async fn an_exchange_needs_only_an_address<H: Hosts>(hosts: &mut H) {
    let a = Endpoint::bind(hosts.host(), 1, CLUSTER).await;
    let b = Endpoint::bind(hosts.host(), 2, ClusterId(8)).await;
    for bytes in [0, 1, EXCHANGE_BYTES_MAX] {
        let request = Bytes::from(vec![7; bytes]);
        let reply = alongside(a.transport.exchange(&b.addr, request.clone(), LONG), b.echo()).await;
        assert!(reply.is_ok_and(|reply| reply == request), "{bytes} bytes come back");
    }
}

/// The request is too large, dropped, never answered, or sent to an unused address.
pub async fn an_exchange_without_a_reply_fails<H: Hosts>(hosts: &mut H) {
    let a = Endpoint::bind(hosts.host(), 1, CLUSTER).await;
    let b = Endpoint::bind(hosts.host(), 2, CLUSTER).await;
    let ask = |bytes, within| a.transport.exchange(&b.addr, vec![0; bytes].into(), within);
    assert!(matches!(ask(EXCHANGE_BYTES_MAX + 1, LONG).await, Err(ExchangeError::Failed(_))));
    let dropped = alongside(ask(1, LONG), async { drop(b.transport.recv_exchange().await) }).await;
    assert!(matches!(dropped, Err(ExchangeError::Failed(_))), "{dropped:?}");
    let ignored = ask(1, Duration::from_millis(50)).await;
    assert!(matches!(ignored, Err(ExchangeError::Timeout)), "{ignored:?}");
    b.transport.shutdown(0).await;
    while b.transport.recv_exchange().await.is_some() {}
    assert!(matches!(ask(1, LONG).await, Err(ExchangeError::Failed(_))));
}

/// Frames wait in the transport while the sink rejects them.
pub async fn a_full_sink_gets_every_frame_after_resume<H: Hosts>(hosts: &mut H) {
    const FRAMES: u64 = 100;
    let a = Endpoint::bind(hosts.host(), 1, CLUSTER).await;
    let b = Endpoint::bind(hosts.host(), 2, CLUSTER).await;
    a.link(hosts, &b).await;
    b.sink.is_full.store(true, Ordering::SeqCst);
    (0..FRAMES).for_each(|n| assert_eq!(a.send(&b, n), Ok(())));
    until(hosts, "the sink rejects", || b.sink.has_rejected.load(Ordering::SeqCst)).await;
    b.sink.is_full.store(false, Ordering::SeqCst);
    b.transport.resume();
    until(hosts, "all frames arrive", || b.sink.frames(a.id()) == FRAMES).await;
}

/// Peers find the restarted member without a further call.
pub async fn an_address_can_be_bound_again_after_shutdown<H: Hosts>(hosts: &mut H) {
    let host = hosts.host();
    let a = Endpoint::bind(hosts.host(), 1, CLUSTER).await;
    let b = Endpoint::bind(host.clone(), 2, CLUSTER).await;
    assert!(host.network.bind(binding(3, CLUSTER, &host.addr, Arc::default())).await.is_err(), "the address is in use");
    a.link(hosts, &b).await;
    b.transport.shutdown(0).await;
    until(hosts, "the link is down", || !a.transport.is_connected(b.id())).await;
    let again = Endpoint::bind(host, 2, CLUSTER).await;
    drop(b);
    until(hosts, "the link is up again", || a.send(&again, 0).is_ok()).await;
    until(hosts, "the frame arrives", || again.sink.frames(a.id()) == 1).await;
}

struct Endpoint {
    addr: String,
    transport: Arc<dyn Transport>,
    sink: Arc<Sink>,
}

impl Endpoint {
    async fn bind(Host { addr, network }: Host, id: u64, cluster: ClusterId) -> Self {
        let sink = Arc::new(Sink::default());
        match network.bind(binding(id, cluster, &addr, Arc::clone(&sink))).await {
            Ok(transport) => Self { addr, transport, sink },
            Err(error) => panic!("cannot bind {addr}: {error}"),
        }
    }

    fn id(&self) -> NodeId {
        self.transport.local()
    }

    async fn link<H: Hosts>(&self, hosts: &mut H, to: &Self) {
        self.transport.set_peer(to.id(), &to.addr);
        until(hosts, "the link is up", || self.transport.is_connected(to.id()) && to.sink.is_up(self.id())).await;
    }

    fn send(&self, to: &Self, number: u64) -> Result<(), SendError> {
        self.transport.send(to.id(), Channel::Log, numbered(number, 8))
    }

    async fn echo(&self) {
        while let Some(exchange) = self.transport.recv_exchange().await {
            let request = exchange.request.clone();
            exchange.reply(request);
        }
    }
}

#[derive(Default)]
struct Sink {
    checker: Mutex<EventChecker>,
    is_full: AtomicBool,
    has_rejected: AtomicBool,
}

impl Sink {
    fn frames(&self, from: NodeId) -> u64 {
        self.checker().frames.get(&(from, Channel::Log)).copied().unwrap_or(0)
    }

    fn is_up(&self, peer: NodeId) -> bool {
        self.checker().open.contains_key(&(peer, Lane::Main))
    }

    fn checker(&self) -> MutexGuard<'_, EventChecker> {
        self.checker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EventSink for Sink {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        if self.is_full.load(Ordering::SeqCst) {
            self.has_rejected.store(true, Ordering::SeqCst);
            return false;
        }
        for event in events.drain(..) {
            self.checker().on(event);
        }
        true
    }
}

fn binding(id: u64, cluster: ClusterId, addr: &str, sink: Arc<Sink>) -> Binding {
    let name = format!("m{id}");
    let advertise = addr.to_owned();
    Binding { node: NodeId(id), cluster, name, advertise, frame_bytes_max: 1 << 20, seed: id, sink }
}

async fn until<H: Hosts>(hosts: &mut H, what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..PAUSES_MAX {
        if holds() {
            return;
        }
        hosts.pause().await;
    }
    panic!("timed out waiting until {what}");
}

/// Runs `helper` until `main` completes.
async fn alongside<T>(main: impl Future<Output = T>, helper: impl Future<Output = ()>) -> T {
    let mut main = pin!(main);
    let mut helper = pin!(helper);
    let mut is_done = false;
    poll_fn(|cx| {
        is_done = is_done || helper.as_mut().poll(cx) == Poll::Ready(());
        main.as_mut().poll(cx)
    })
    .await
}

const CLUSTER: ClusterId = ClusterId(7);
const LONG: Duration = Duration::from_secs(60);
