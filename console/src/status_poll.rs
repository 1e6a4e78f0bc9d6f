//! Polls all members for their [`Report`]s over the peer network, and combines them into a [`Cluster`].
//!
//! A poll happens only on demand, through the console or the admin API. It does not use the log, so it works without a
//! leader. A member that does not respond within a second is shown as unreachable, with its earlier history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::timeout;
use triune_member::Topology;
use triune_member::host::{Host, Relay};
use triune_member::system::MemberRecord;
use triune_transport::{Channel, ServiceId};

use crate::cluster::{Cluster, PolledReport};
use crate::recorder::Recorder;
use crate::report::Report;

#[derive(Debug)]
pub(crate) struct StatusPoll {
    pub(crate) recorder: Arc<Recorder>,
    /// Carries requests and responses between members, outside the log.
    relay: Arc<Relay>,
    /// The lock lets concurrent requests share one poll.
    last: Mutex<Last>,
}

#[derive(Debug, Default)]
struct Last {
    poll: Option<Poll>,
    /// Each member's latest report, by name. It preserves the history of a failed member.
    reports: BTreeMap<String, Report>,
}

#[derive(Debug)]
struct Poll {
    began: Instant,
    ended: Instant,
    cluster: Arc<Cluster>,
}

impl StatusPoll {
    /// Starts the recorder, and registers the service that peers poll.
    pub(crate) fn add(host: &mut Host, recorder: Recorder) -> Self {
        let recorder = Arc::new(recorder);
        let relay = host.add_relay(SERVICE);
        host.spawn(Arc::clone(&recorder).run());
        let asked = Arc::clone(&recorder);
        host.spawn(Arc::clone(&relay).serve(move |_| respond(Arc::clone(&asked))));
        Self { recorder, relay, last: Mutex::default() }
    }

    /// Returns a result that may be a second old, so that many open pages cost little.
    pub(crate) async fn recent(&self) -> Arc<Cluster> {
        self.poll_unless(|last| last.ended.elapsed() < SHARED_FOR).await
    }

    /// Returns the result of a poll that began after this call. A script may act on it.
    pub(crate) async fn current(&self) -> Arc<Cluster> {
        let called = Instant::now();
        self.poll_unless(|last| last.began > called).await
    }

    async fn poll_unless(&self, is_new_enough: impl Fn(&Poll) -> bool) -> Arc<Cluster> {
        let mut last = self.last.lock().await;
        if let Some(poll) = &last.poll
            && is_new_enough(poll)
        {
            return Arc::clone(&poll.cluster);
        }

        let began = Instant::now();
        let own_name = &self.recorder.name;
        let mut topology = self.topology().await;
        // A member that has not joined a cluster yet still shows itself.
        if topology.members.iter().all(|member| member.name != *own_name) {
            let mut own = MemberRecord::default();
            own.name = own_name.clone();
            own.version = env!("CARGO_PKG_VERSION").into();
            topology.members.push(own);
        }

        let Topology { members, .. } = &topology;
        let asked = Instant::now();
        let reports =
            join_all(members.iter().map(|member| async move { (self.call(member).await, asked.elapsed()) })).await;
        let mut responses = Vec::new();
        for (member, (report, took)) in members.iter().zip(reports) {
            responses.push(match report {
                Some(report) => PolledReport { report, took: Some(took) },
                None => PolledReport { report: last.reports.remove(&member.name).unwrap_or_default(), took: None },
            });
        }

        let cluster = Arc::new(Cluster::new(own_name, self.recorder.now_ms(), &topology, &responses));
        last.reports = members.iter().zip(responses).map(|(member, it)| (member.name.clone(), it.report)).collect();
        last.poll = Some(Poll { began, ended: Instant::now(), cluster: Arc::clone(&cluster) });
        cluster
    }

    /// A new cluster has its first leader a moment before its member table. Without that, it would seem to have none.
    async fn topology(&self) -> Topology {
        let mut topology = self.recorder.member_client.topology();
        let is_settled = |it: &Topology| it.leader.is_none() || !it.members.is_empty();
        let _ = timeout(RESPONSE_TIMEOUT, topology.wait_for(is_settled)).await;
        topology.borrow().clone()
    }

    /// Returns `None` if the member is not connected, or does not respond in time.
    async fn call(&self, member: &MemberRecord) -> Option<Report> {
        if member.name == self.recorder.name {
            return Some(self.recorder.report().await);
        }
        let node = member.node();
        if !self.recorder.member_client.transport().is_some_and(|transport| transport.is_connected(node)) {
            return None;
        }
        let json = timeout(RESPONSE_TIMEOUT, self.relay.call(node, Bytes::new())).await.ok()?;
        serde_json::from_slice(&json).ok()
    }
}

async fn respond(recorder: Arc<Recorder>) -> Bytes {
    serde_json::to_vec(&recorder.report().await).expect("all its keys are strings").into()
}

const SERVICE: ServiceId = ServiceId { number: 0x103, channel: Channel::Service };
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// However many pages are open, they cause at most one poll in this time.
const SHARED_FOR: Duration = Duration::from_secs(1);
