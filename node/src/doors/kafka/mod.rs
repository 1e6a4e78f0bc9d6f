//! The Kafka port: turns requests into calls of the member, and its answers into responses.
//!
//! Every member serves every partition and group. Metadata names the leader only because that saves a hop. So a client
//! can stay wherever it is, and an election looks like this:
//!
//! | request                   | while there is no leader      | after [`HOLD_MAX`] without one     |
//! |---------------------------|-------------------------------|------------------------------------|
//! | Metadata, FindCoordinator | names this member             | names the members in turn          |
//! | Fetch                     | served from the local replica | an error instead of "nothing new"  |
//! | Heartbeat                 | answered with success         | an error                           |
//! | all others                | held                          | an error                           |
//!
//! The last column moves clients away from a member that is cut off from the others.

mod branches;
mod brokers;
mod configs;
mod connection;
mod describe;
mod errors;
mod fence;
mod fetch;
mod frames;
mod groups;
mod metrics;
mod order;
mod partitions;
mod patterns;
mod produce;
mod quotas;
mod rights;
mod routing;
pub mod sasl;
mod session;
mod share;
mod throttle;
mod topic_ids;
mod topics;
mod transactions;
mod users;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use triune_mq::Shard;
use triune_transport::GroupId;
use triune_transport::tcp::TcpTransport;

use self::connection::Connection;
use self::throttle::Throttle;
use super::{Bridge, Client, Topology};
use crate::config::{HostPort, Mq};
use crate::member::api::{Call, Refusal, Reply};
use crate::member::limits::Limit;
use crate::member::stores::mq::{Answer, Op, Query};

pub(super) use self::fence::Progress;
pub(crate) use self::metrics::KafkaMetrics;

/// What all Kafka connections of one member share.
#[derive(Debug)]
pub(crate) struct KafkaDoor {
    bridge: Arc<Bridge>,
    peers: Weak<TcpTransport>,
    advertised: HostPort,
    settings: Mq,
    metrics: Arc<KafkaMetrics>,
    /// The memory that all connections share for large requests, large fetches and their responses. A permit is a byte.
    large_frames: Semaphore,
    fetch_requests: Semaphore,
    fetch_responses: Semaphore,
    throttle: Throttle,
    share_sessions: share::Sessions,
    shard: OnceLock<Shard>,
    /// Some group has been without a known leader for [`HOLD_MAX`].
    cut_off: AtomicBool,
    /// The ids of removed brokers, and when this door learned of each.
    removed: Mutex<BTreeMap<i32, Instant>>,
    opened: Instant,
}

impl KafkaDoor {
    pub(crate) fn new(
        bridge: Arc<Bridge>,
        peers: Weak<TcpTransport>,
        advertised: HostPort,
        settings: Mq,
        metrics: Arc<KafkaMetrics>,
    ) -> Self {
        let budget = |limit| Semaphore::new(permits(&bridge, limit));
        Self {
            peers,
            advertised,
            settings,
            metrics,
            large_frames: budget(Limit::KafkaLargeRequestBytes),
            fetch_requests: budget(Limit::KafkaFetchRequestBytes),
            fetch_responses: budget(Limit::KafkaFetchResponseBytes),
            throttle: Throttle::new(bridge.gauges().max(Limit::KafkaQuotaClients)),
            share_sessions: share::Sessions::new(bridge.gauges().max(Limit::KafkaShareSessionBytes)),
            shard: OnceLock::new(),
            cut_off: AtomicBool::new(false),
            removed: Mutex::default(),
            opened: Instant::now(),
            bridge,
        }
    }

    /// Serves one connection until it ends. After `stop` it finishes the current request, unless that is a long wait.
    pub(crate) async fn serve<S>(self: Arc<Self>, stream: S, client: Client, stop: watch::Receiver<bool>)
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.metrics.connections.inc();
        let reason = fence::scope(&self.bridge, Connection::new(&self, stream, &client, stop).run()).await;
        self.metrics.connections.dec();
        if reason.is_bad_request() {
            self.metrics.bad_requests.inc();
        }
        tracing::debug!(%reason, "Kafka connection closed");
    }

    /// Follows the leaders and the quotas. Run it as long as connections are served.
    pub(crate) async fn watch(self: &Arc<Self>) {
        self.report_limits();
        tokio::select! {
            () = self.watch_leader() => {}
            () = self.watch_quotas() => {}
        }
    }

    fn report_limits(self: &Arc<Self>) {
        let measure = |limit, used: fn(&Self, usize) -> usize| {
            let (door, max) = (Arc::downgrade(self), permits(&self.bridge, limit));
            self.bridge.gauges().measure(limit, move || door.upgrade().map_or(0, |door| used(&door, max) as u64));
        };
        measure(Limit::KafkaLargeRequestBytes, |door, max| max - door.large_frames.available_permits());
        measure(Limit::KafkaFetchRequestBytes, |door, max| max - door.fetch_requests.available_permits());
        measure(Limit::KafkaFetchResponseBytes, |door, max| max - door.fetch_responses.available_permits());
        measure(Limit::KafkaShareSessionBytes, |door, _| door.share_sessions.bytes());
        measure(Limit::KafkaQuotaClients, |door, _| door.throttle.bucket_count());
    }

    /// Tracks whether this member is cut off.
    async fn watch_leader(&self) {
        let mut topology = self.bridge.topology();
        self.learn_shards().await;
        let is_led = |topology: &Topology| self.groups().all(|group| topology.leader_of(group).is_some());
        let is_stuck = |topology: &Topology| topology.stuck.contains(&topology.node);
        let serves = |topology: &Topology| is_led(topology) && !is_stuck(topology);
        while topology.wait_for(|topology| !serves(topology)).await.is_ok() {
            // An election is worth waiting for, but a full disk is not.
            let _expired = timeout(HOLD_MAX, topology.wait_for(|now| serves(now) || is_stuck(now))).await.map(drop);
            self.cut_off.store(!serves(&topology.borrow()), Ordering::Relaxed);
            let _closed = topology.wait_for(serves).await.map(drop);
            self.cut_off.store(false, Ordering::Relaxed);
        }
    }

    fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Relaxed)
    }

    async fn write(&self, op: Op) -> Result<Answer, Refusal> {
        self.call(Call::write(op), HOLD_MAX).await
    }

    /// Sees every write that was acknowledged before.
    async fn read(&self, query: Query) -> Result<Answer, Refusal> {
        self.call(Call::read(query, true), HOLD_MAX).await
    }

    /// Needs no leader and may see old state. It waits as long as the query asks for.
    async fn read_local(&self, query: Query) -> Result<Answer, Refusal> {
        self.call(Call::read(query, false), HOLD_MAX).await
    }

    /// Waits up to `hold` for a leader. A busy member is asked again: Kafka slows clients down instead of failing them.
    async fn call_in(&self, group: GroupId, call: Call, hold: Duration) -> Result<Answer, Refusal> {
        let deadline = Instant::now() + hold;
        let is_local = matches!(call, Call::Read { linearizable: false, .. });
        let call = fence::add(&self.bridge, group, call);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.bridge.call(call.clone().in_group(group), (!is_local).then(|| left.into()), false).await {
                Ok((_, Reply::Mq(answer))) => return Ok(answer),
                Ok((_, other)) => unexpected(&other),
                Err(error) if error.refusal == Refusal::Busy && left > 2 * BUSY_PAUSE => sleep(BUSY_PAUSE).await,
                Err(error) => {
                    fence::after_failure(&error.refusal);
                    return Err(error.refusal);
                }
            }
        }
    }
}

fn permits(bridge: &Bridge, limit: Limit) -> usize {
    bridge.gauges().max(limit).min(Semaphore::MAX_PERMITS)
}

/// Each kind of call has one kind of answer, so any other is a bug in the store.
#[track_caller]
fn unexpected(answer: &dyn std::fmt::Debug) -> ! {
    unreachable!("the answer does not match the call: {answer:?}")
}

/// Longer than an election, and shorter than the request timeout of common clients.
const HOLD_MAX: Duration = Duration::from_secs(10);
const BUSY_PAUSE: Duration = Duration::from_millis(10);
