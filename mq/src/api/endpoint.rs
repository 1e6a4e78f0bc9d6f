//! The two ways into a member's request handlers: its Kafka port, and the links of the typed client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use triune_listener::{Acceptor, HostPort, Listeners};
use triune_member::Error;
use triune_member::host::{Host, Relay};
use triune_transport::{GroupId, NodeId};

use super::container::Container;
use super::monitor::Monitor;
use super::pipe::{Broken, Pipe, Pipes};
use super::queue_metrics::{self, QueueMetrics};
use super::tunnel::{self, Tunnel};
use super::{KafkaApi, cluster};
use crate::config::Settings;
use crate::store::requests;
use crate::{TopicDescription, tasks};

/// The queue's API on one member.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pipes: Pipes,
    relay: Arc<Relay>,
}

/// One user's connection to whichever member serves a group. It connects on demand.
#[derive(Default)]
pub(crate) struct Link(Option<Connected>);

/// An encoded request of the typed client.
pub(crate) struct RoutedRequest {
    /// The group of its partitions. Every member serves the other requests, so they name group 0.
    pub(crate) group: GroupId,
    pub(crate) frame: Bytes,
    /// How long it may wait for records.
    pub(crate) wait: Duration,
}

enum Connected {
    Local(Pipe),
    Remote(NodeId, Tunnel),
}

/// The member that gets the requests for a group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Local,
    Remote(NodeId),
}

impl Endpoint {
    /// Adds the queue to `host`, with its background work, its metrics and the records of its requests.
    pub(crate) fn add(host: &mut Host, listeners: &Listeners, settings: &Settings) -> Self {
        let tasks = tasks::add_store(host, settings);
        let monitor = Monitor::add(host, queue_metrics::SERVICE);
        listeners.collectors().add(Arc::new(QueueMetrics { monitor, tasks }));
        let recorder = listeners.requests().add_port("kafka");
        let disk = Arc::downgrade(host.disk());
        let kafka = Arc::new(KafkaApi::new(listeners.logins().clone(), settings.clone(), recorder, Some(disk)));
        listeners.collectors().add(kafka.shared.metrics.clone());

        let session = listeners.local_session().clone();
        let pipes = Pipes { kafka, session, closing: host.closing(), runtime: Handle::current() };
        let Pipes { kafka, session, .. } = pipes.clone();
        host.serve(async move {
            tokio::select! {
                () = kafka.watch() => {}
                () = session.closed() => {}
            }
        });
        Self { relay: tunnel::add(host, pipes.clone()), pipes }
    }

    /// Serves the clients of `acceptor`. A broker has one address, so that of its first port counts.
    pub(crate) fn accept(&self, host: &mut Host, acceptor: Acceptor, advertise: &HostPort) {
        let kafka = Arc::clone(&self.pipes.kafka);
        host.client_addrs.set(cluster::ADDRESS, kafka.shared.cluster.advertise(advertise).to_string());
        let stop = host.closing();
        host.serve(acceptor.serve(stop.clone(), move |stream, client| async move {
            kafka.serve(stream, client, stop).await;
        }));
    }

    /// Makes the brokers' addresses depend on the client, as `container.rs` describes.
    pub(crate) fn advertise_from_container(&self) {
        self.pipes.kafka.shared.brokers.container.get_or_init(Container::default);
    }

    /// Runs a task on the member's runtime. It can be called from any thread, and after that runtime has ended.
    pub(crate) fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.pipes.runtime.spawn(task)
    }

    /// Looks a topic up in the local replica, to route requests. It checks no permission, because those requests do.
    pub(crate) async fn describe(&self, topic: &str) -> Option<TopicDescription> {
        self.pipes.kafka.shared.router.read_local(requests::describe_topics(vec![topic.into()])).await.ok()?.pop()?.ok()
    }

    /// Whether this member knows the group's leader. A write that is held back until then has certainly had no effect.
    pub(crate) fn has_leader(&self, group: GroupId) -> bool {
        self.pipes.kafka.shared.member_client.topology().borrow().leader_of(group).is_some()
    }

    /// Sends a request to a member that serves its group, and returns the response.
    ///
    /// # Cancel safety
    /// A cancelled or failed exchange closes its connection, so the next one sees no half frame and no old response.
    pub(crate) async fn exchange(&self, link: &mut Link, user: &str, request: RoutedRequest) -> Result<Bytes, Error> {
        if self.pipes.session.is_closed() {
            return Err(Error::stopped());
        }
        let RoutedRequest { group, frame, wait } = request;
        let Route::Remote(member) = self.route(group).ok_or(Broken::NotServed)? else {
            let mut pipe = match link.0.take() {
                Some(Connected::Local(pipe)) => pipe,
                _ => self.pipes.open(user),
            };
            let response = pipe.exchange(&frame).await?;
            link.0 = Some(Connected::Local(pipe));
            return Ok(response);
        };

        let mut tunnel = match link.0.take() {
            Some(Connected::Remote(peer, tunnel)) if peer == member && !tunnel.is_stale() => tunnel,
            _ => tokio::select! {
                tunnel = Tunnel::open(Arc::clone(&self.relay), self.pipes.runtime.clone(), member, user) => tunnel?,
                () = self.rerouted(group, member) => return Err(Broken::NotServed.into()),
            },
        };
        let response = tokio::select! {
            biased;
            response = tunnel.exchange(frame, wait) => response?,
            () = self.rerouted(group, member) => return Err(Broken::Lost.into()),
        };
        link.0 = Some(Connected::Remote(member, tunnel));
        Ok(response)
    }

    /// Prefers the local replica, then the leader, then any voter. Returns `None` if it reaches none of them.
    fn route(&self, group: GroupId) -> Option<Route> {
        let kafka = &self.pipes.kafka;
        if kafka.shared.cluster.hosts(group) {
            return Some(Route::Local);
        }
        let topology = kafka.shared.member_client.topology();
        let topology = topology.borrow();
        let voters = topology.placement.rows.get(&group)?.voters();
        let mut candidates = topology.leader_of(group).into_iter().chain(voters);
        candidates
            .find(|node| *node != topology.node && kafka.shared.cluster.reaches(&topology, *node))
            .map(Route::Remote)
    }

    /// Returns when requests for `group` no longer go to `member`. The relay would wait for a dead member forever.
    async fn rerouted(&self, group: GroupId, member: NodeId) {
        loop {
            sleep(ROUTE_CHECK_INTERVAL).await;
            if self.pipes.session.is_closed() || self.route(group) != Some(Route::Remote(member)) {
                return;
            }
        }
    }
}

/// A lost connection between members sends no event, so it is polled.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
