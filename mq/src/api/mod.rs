//! The Kafka port: turns requests into calls to the member, and their results into responses.
//!
//! Every member serves group 0, and each voter serves its data group. Metadata names the leader only because
//! that saves a hop. So a client can stay wherever it is, and an election in group 0 looks like this:
//!
//! | request                   | while there is no leader      | once the log is not followed       |
//! |---------------------------|-------------------------------|------------------------------------|
//! | Metadata, FindCoordinator | names this member             | names the members in turn          |
//! | Fetch                     | served from the local replica | an error instead of "nothing new"  |
//! | Heartbeat                 | answered with success         | an error                           |
//! | all others                | wait for a leader             | an error, after at most 10 s       |
//!
//! The last column moves clients away from a member that is isolated from the others. A data group is handled
//! separately, in `replicas.rs`: after 5 s without a leader, its requests that need one fail immediately.
//!
//! `connection.rs` reads the requests of one client, and passes each to a method of `KafkaApi`. Those methods are in
//! one file for each family of requests. `routing.rs` finds the group of a partition. The typed client sends the same
//! requests without a socket, through `endpoint.rs`.

mod acls;
mod admission;
mod assignments;
mod audit_topic;
mod auditing;
mod branches;
mod broker_configs;
mod brokers;
mod configs;
mod connection;
mod consumer_groups;
mod container;
mod describe;
mod embedded;
mod endpoint;
mod errors;
mod fetch;
mod frames;
mod inspector;
mod listing;
mod metrics;
mod monitor;
mod offsets_topic;
mod partitions;
mod patterns;
mod permissions;
mod pipe;
mod pipeline_order;
mod produce;
mod progress;
mod queue_metrics;
mod quotas;
mod recording;
mod replicas;
mod request_stamp;
mod rewind;
mod routing;
pub(crate) mod sasl;
mod session;
mod share;
mod throttle;
mod topic_ids;
mod topics;
mod transactions;
mod tunnel;
mod users;
mod warnings;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use triune_listener::login::Logins;
use triune_listener::requests::Recorder;
use triune_listener::{Client, HostPort};
use triune_member::MemberClient;
use triune_member::api::{Call, Consistency, FIRST_GROUP, RequestError, WaitPolicy};
use triune_member::limits::Limit;
use triune_member::store::Ops;
use triune_storage::Disk;
use triune_transport::GroupId;

use self::admission::TopicSettings;
use self::connection::Connection;
use self::container::Container;
pub(crate) use self::endpoint::{Endpoint, Link, RoutedRequest};
pub use self::inspector::{Cursor, Findings, InspectError, Inspector, PageAt, RecordPage, Search};
use self::metrics::KafkaMetrics;
use self::progress::Progress;
use self::request_stamp::SharedProgress;
use self::throttle::Throttle;
use self::warnings::RecentWarnings;
use crate::config::Settings;
use crate::store::requests::{QueueCall, QueueRead};
use crate::store::{Op, QueueReply, limits};

/// The state that all Kafka connections of one member share. Its methods are the handlers of the requests.
#[derive(Debug)]
struct KafkaApi {
    member_client: Arc<MemberClient>,
    logins: Logins,
    /// The member's progress in each group. Writes carry it in a request stamp, so that the queue can reject one that
    /// its client's later requests have overtaken.
    progress: Arc<SharedProgress>,
    /// The progress of all members' replicas, which determines the ISR.
    replica_progress: Arc<Progress>,
    /// The address of the port, once one is open.
    advertise: OnceLock<HostPort>,
    /// Set if the brokers' addresses depend on the client.
    container: OnceLock<Container>,
    settings: Settings,
    topic_settings: Arc<TopicSettings>,
    /// The data directory, for DescribeLogDirs. It is weak because the disk keeps the directory locked.
    disk: Option<Weak<dyn Disk>>,
    metrics: Arc<KafkaMetrics>,
    recorder: Recorder,
    recent_warnings: Mutex<RecentWarnings>,
    /// The memory that all connections share for large requests. A permit is a byte.
    large_frames: Semaphore,
    /// The shared memory for large Fetch requests while they wait.
    fetch_requests: Semaphore,
    /// The shared memory for large Fetch responses until they are written.
    fetch_responses: Semaphore,
    throttle: Throttle,
    share_sessions: share::Sessions,
    /// The data groups without a known leader, and since when.
    leaderless: Mutex<BTreeMap<GroupId, Instant>>,
    /// The ids of removed brokers, and when this API learned of each.
    removed: Mutex<BTreeMap<i32, Instant>>,
    /// When the queue was added. Without a leader, the members are advertised round-robin by the seconds since then.
    opened: Instant,
}

impl KafkaApi {
    fn new(logins: Logins, settings: Settings) -> Self {
        let member_client = Arc::clone(logins.member_client());
        let progress = Arc::new(SharedProgress::default());
        let topic_settings = Arc::new(TopicSettings::default());
        let replica_progress = Arc::new(Progress::default());
        member_client.observe(replica_progress.clone());
        member_client.observe(progress.clone());
        member_client.observe(topic_settings.clone());
        let budget = |limit| Semaphore::new(permits(&member_client, limit));
        Self {
            logins,
            progress,
            replica_progress,
            advertise: OnceLock::new(),
            container: OnceLock::new(),
            settings,
            topic_settings,
            disk: None,
            metrics: Arc::default(),
            recorder: Recorder::default(),
            recent_warnings: Mutex::default(),
            large_frames: budget(limits::LARGE_REQUEST_BYTES),
            fetch_requests: budget(limits::FETCH_REQUEST_BYTES),
            fetch_responses: budget(limits::FETCH_RESPONSE_BYTES),
            throttle: Throttle::new(member_client.gauges().max(limits::QUOTA_CLIENTS)),
            share_sessions: share::Sessions::new(member_client.gauges().max(limits::SHARE_SESSION_BYTES)),
            leaderless: Mutex::default(),
            removed: Mutex::default(),
            opened: Instant::now(),
            member_client,
        }
    }

    /// Serves one connection until it closes. After `stop` it finishes the current request, unless that is a long wait.
    async fn serve<S>(self: Arc<Self>, stream: S, client: Client, stop: watch::Receiver<bool>) -> frames::Closed
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.metrics.connections.inc();
        let reason = request_stamp::scope(&self, Connection::new(&self, stream, &client, stop).run()).await;
        self.metrics.connections.dec();
        if reason.is_bad_request() {
            self.metrics.bad_requests.inc();
            self.warn_of_bad_request(&client, &reason);
        }
        tracing::debug!(%reason, "Kafka connection closed");
        reason
    }

    /// Logs the reason, because the client sees only a closed connection. Clients retry, so most repeats are omitted.
    fn warn_of_bad_request(&self, client: &Client, reason: &frames::Closed) {
        if self.recent_warnings.lock().admit(reason, Instant::now()) {
            tracing::warn!(client = %client.remote, %reason, "closed a Kafka connection after a bad request");
        }
    }

    /// Watches the leaders and the quotas. Run it as long as connections are served.
    async fn watch(self: &Arc<Self>) {
        self.report_limits();
        tokio::select! {
            () = self.watch_data_groups() => {}
            () = self.watch_quotas() => {}
        }
    }

    /// Registers a usage gauge for each limit of this port.
    fn report_limits(self: &Arc<Self>) {
        let measure = |limit, used: fn(&Self, usize) -> usize| {
            let kafka = Arc::downgrade(self);
            let max = permits(&self.member_client, limit);
            self.member_client
                .gauges()
                .measure(limit, move || kafka.upgrade().map_or(0, |kafka| used(&kafka, max) as u64));
        };
        measure(limits::LARGE_REQUEST_BYTES, |kafka, max| max - kafka.large_frames.available_permits());
        measure(limits::FETCH_REQUEST_BYTES, |kafka, max| max - kafka.fetch_requests.available_permits());
        measure(limits::FETCH_RESPONSE_BYTES, |kafka, max| max - kafka.fetch_responses.available_permits());
        measure(limits::SHARE_SESSION_BYTES, |kafka, _| kafka.share_sessions.bytes());
        measure(limits::QUOTA_CLIENTS, |kafka, _| kafka.throttle.bucket_count());
    }

    /// Writes to group 0.
    async fn write<T>(&self, write: QueueCall<T>) -> Result<T, RequestError> {
        self.call_in(FIRST_GROUP, write, LEADER_WAIT_MAX).await
    }

    /// Makes a linearizable read in group 0, which sees every write that was acknowledged before.
    async fn read<T>(&self, query: QueueRead<T>) -> Result<T, RequestError> {
        self.call_in(FIRST_GROUP, query.linearizable(), LEADER_WAIT_MAX).await
    }

    /// Reads this member's replica of group 0. The read needs no leader, may see stale state, and waits as long as the
    /// query allows.
    async fn read_local<T>(&self, query: QueueRead<T>) -> Result<T, RequestError> {
        self.call_in(FIRST_GROUP, query.local(), LEADER_WAIT_MAX).await
    }

    /// Makes a call in `group`, and waits up to `wait_max` for a leader. A write gets its connection's stamp first.
    /// For an administrator's change, that can add up to a second.
    async fn call_in<T>(&self, group: GroupId, call: QueueCall<T>, wait_max: Duration) -> Result<T, RequestError> {
        self.call_untyped(group, call.call, wait_max).await.map(call.response)
    }

    /// The part of [`Self::call_in`] that is compiled once for all response types.
    async fn call_untyped(&self, group: GroupId, call: Call, wait_max: Duration) -> Result<QueueReply, RequestError> {
        if !is_local(&call) && self.is_leaderless(group) {
            return Err(RequestError::NoLeader);
        }
        if can_be_redirected(&call) {
            self.redirect_if_slow(group)?;
        }
        let changes = auditing::changes_of_call(&call);
        let result = match request_stamp::add(self, group, call).await {
            Ok(call) => call_with_retries(&self.member_client, group, call, wait_max).await,
            Err(error) => Err(error),
        };
        recording::record_changes(auditing::with_outcomes(changes, &result));
        if let Err(error) = &result {
            request_stamp::after_failure(error);
        }
        result
    }
}

/// Makes a call, and retries it while the member is busy: Kafka applies backpressure instead of failing requests.
async fn call_with_retries(
    member_client: &MemberClient,
    group: GroupId,
    call: Call,
    wait_max: Duration,
) -> Result<QueueReply, RequestError> {
    let deadline = Instant::now() + wait_max;
    let is_local = is_local(&call);
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        // A local read needs no leader, and a long poll sets its own time limit.
        let wait = WaitPolicy { timeout: (!is_local).then(|| left.into()), ..WaitPolicy::default() };
        match member_client.call(call.clone().in_group(group)).wait_policy(wait).await {
            Ok((_, reply)) => return Ok(reply.downcast().expect("the queue responds to its own calls")),
            Err(error) if error.rejection == RequestError::Busy && left > 2 * BUSY_PAUSE => sleep(BUSY_PAUSE).await,
            Err(error) => return Err(error.rejection),
        }
    }
}

/// Whether this is a write after whose rejection the client looks up the partition's leader or the coordinator again.
fn can_be_redirected(call: &Call) -> bool {
    let Call::Write { ops: Ops::One(op), .. } = call else { return false };
    matches!(op.get::<Op>(), Some(Op::Produce(_) | Op::ProduceAs(..) | Op::Transaction(_) | Op::ConsumerGroup(_)))
}

const fn is_local(call: &Call) -> bool {
    matches!(call, Call::Read { consistency: Consistency::Local, .. })
}

fn permits(member_client: &MemberClient, limit: Limit) -> usize {
    member_client.gauges().max(limit).min(Semaphore::MAX_PERMITS)
}

/// Panics on a response of the wrong kind. Each kind of call has one kind of response, so any other is a bug in the
/// store.
#[track_caller]
fn unexpected(reply: &dyn std::fmt::Debug) -> ! {
    unreachable!("the response does not match the call: {reply:?}")
}

/// How long a request waits for a leader: longer than an election, and shorter than the timeout of common clients.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(10);
/// The backoff before retrying a call to a busy member.
const BUSY_PAUSE: Duration = Duration::from_millis(10);
