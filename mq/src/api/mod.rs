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
//! separately, in `cluster.rs`: after 5 s without a leader, its requests that need one fail immediately.
//!
//! ```text
//! connection.rs ─▶ dispatch.rs ─▶ a handler ─┬─▶ Router            calls the queue in the right group
//! one client       one request    one family ├─▶ Cluster           reachability, leaders and hosts
//!                                            └─▶ BrokerDirectory   the brokers that clients are told of
//! ```
//! A handler has the state of its family, and those parts of `Shared` that it uses. What several families do with topics
//! is in `catalog.rs` and `topic_ids.rs`. The typed client sends the same requests without a socket, through
//! `endpoint.rs`.

mod acls;
mod assignments;
mod audit_topic;
mod auditing;
mod brokers;
mod catalog;
mod cluster;
mod configs;
mod connection;
mod consumer_groups;
mod container;
mod describe;
mod dispatch;
mod embedded;
mod endpoint;
mod errors;
mod fetch;
mod frames;
mod inspector;
mod list_offsets;
mod listing;
mod metadata;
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
mod request_stamp;
mod response_budget;
mod rewind;
mod routing;
pub(crate) mod sasl;
mod sequence_gaps;
mod session;
mod share;
mod throttle;
mod topic_ids;
mod topics;
mod transactions;
mod tunnel;
mod users;
mod warnings;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use triune_listener::Client;
use triune_listener::login::Logins;
use triune_listener::requests::Recorder;
use triune_member::MemberClient;
use triune_member::limits::Limit;
use triune_storage::Disk;

use self::acls::AclsHandler;
use self::audit_topic::AuditTopic;
use self::brokers::BrokerDirectory;
use self::cluster::Cluster;
use self::configs::ConfigsHandler;
use self::connection::Connection;
use self::consumer_groups::ConsumerGroupsHandler;
use self::describe::DescribeHandler;
pub(crate) use self::endpoint::{Endpoint, Link, RoutedRequest};
use self::fetch::FetchHandler;
pub use self::inspector::{Cursor, Findings, InspectError, Inspector, PageAt, RecordPage, Search};
use self::list_offsets::ListOffsetsHandler;
use self::metadata::MetadataHandler;
use self::metrics::KafkaMetrics;
use self::offsets_topic::OffsetsTopic;
use self::partitions::PartitionsHandler;
use self::produce::ProduceHandler;
use self::progress::Progress;
use self::quotas::QuotasHandler;
use self::request_stamp::SharedProgress;
use self::routing::Router;
use self::share::{ShareAdminHandler, ShareHandler};
use self::topics::TopicsHandler;
use self::transactions::TransactionsHandler;
use self::users::UsersHandler;
use self::warnings::RecentWarnings;
use crate::config::Settings;
use crate::store::limits;

/// What all Kafka connections of one member use: a handler for each family of requests, and the limits of the port.
#[derive(Debug)]
struct KafkaApi {
    produce: ProduceHandler,
    fetch: FetchHandler,
    offsets_topic: OffsetsTopic,
    audit_topic: AuditTopic,
    list_offsets: ListOffsetsHandler,
    metadata: MetadataHandler,
    consumer_groups: ConsumerGroupsHandler,
    transactions: TransactionsHandler,
    share: ShareHandler,
    share_admin: ShareAdminHandler,
    topics: TopicsHandler,
    partitions: PartitionsHandler,
    configs: ConfigsHandler,
    describe: DescribeHandler,
    quotas: QuotasHandler,
    acls: AclsHandler,
    users: UsersHandler,
    shared: Shared,
    recorder: Recorder,
    recent_warnings: Mutex<RecentWarnings>,
    /// The memory that all connections share for large requests. A permit is a byte.
    large_frames: Semaphore,
}

/// The parts that several handlers use. A handler keeps only those that it needs.
#[derive(Debug)]
struct Shared {
    member_client: Arc<MemberClient>,
    logins: Logins,
    settings: Arc<Settings>,
    metrics: Arc<KafkaMetrics>,
    progress: Arc<SharedProgress>,
    replica_progress: Arc<Progress>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    brokers: Arc<BrokerDirectory>,
}

impl KafkaApi {
    fn new(logins: Logins, settings: Settings, recorder: Recorder, disk: Option<Weak<dyn Disk>>) -> Self {
        let shared = Shared::new(logins, settings);
        Self {
            produce: ProduceHandler::new(&shared, recorder.clone()),
            fetch: FetchHandler::new(&shared),
            offsets_topic: OffsetsTopic::new(&shared),
            audit_topic: AuditTopic::new(&shared),
            list_offsets: ListOffsetsHandler::new(&shared),
            metadata: MetadataHandler::new(&shared),
            consumer_groups: ConsumerGroupsHandler::new(&shared),
            transactions: TransactionsHandler::new(&shared),
            share: ShareHandler::new(&shared),
            share_admin: ShareAdminHandler::new(&shared),
            topics: TopicsHandler::new(&shared),
            partitions: PartitionsHandler::new(&shared),
            configs: ConfigsHandler::new(&shared),
            describe: DescribeHandler::new(&shared, disk),
            quotas: QuotasHandler::new(&shared),
            acls: AclsHandler::new(&shared),
            users: UsersHandler::new(&shared),
            recorder,
            recent_warnings: Mutex::default(),
            large_frames: Semaphore::new(permits(&shared.member_client, limits::LARGE_REQUEST_BYTES)),
            shared,
        }
    }

    /// Serves one connection until it closes. After `stop` it finishes the current request, unless that is a long wait.
    async fn serve<S>(self: Arc<Self>, stream: S, client: Client, stop: watch::Receiver<bool>) -> frames::Closed
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.shared.metrics.connections.inc();
        let reason =
            request_stamp::scope(&self.shared.progress, Connection::new(&self, stream, &client, stop).run()).await;
        self.shared.metrics.connections.dec();
        if reason.is_bad_request() {
            self.shared.metrics.bad_requests.inc();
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
            () = self.shared.cluster.watch_data_groups() => {}
            () = self.quotas.watch_quotas() => {}
        }
    }

    /// Registers a usage gauge for each limit of this port.
    fn report_limits(self: &Arc<Self>) {
        let member_client = &self.shared.member_client;
        let measure = |limit, used: fn(&Self, usize) -> usize| {
            let kafka = Arc::downgrade(self);
            let max = permits(member_client, limit);
            member_client.gauges().measure(limit, move || kafka.upgrade().map_or(0, |kafka| used(&kafka, max) as u64));
        };
        measure(limits::LARGE_REQUEST_BYTES, |kafka, max| max - kafka.large_frames.available_permits());
        measure(limits::FETCH_REQUEST_BYTES, |kafka, max| max - kafka.fetch.request_budget.available_permits());
        measure(limits::SHARE_SESSION_BYTES, |kafka, _| kafka.share.session_bytes());
        measure(limits::QUOTA_CLIENTS, |kafka, _| kafka.quotas.throttle.bucket_count());
    }
}

impl Shared {
    fn new(logins: Logins, settings: Settings) -> Self {
        let member_client = Arc::clone(logins.member_client());
        let replica_progress = Arc::new(Progress::default());
        let progress = Arc::new(SharedProgress::default());
        member_client.observe(replica_progress.clone());
        member_client.observe(progress.clone());

        let cluster = Arc::new(Cluster::new(member_client.clone(), replica_progress.clone(), settings.zone.clone()));
        let router = Arc::new(Router::new(member_client.clone(), cluster.clone(), progress.clone()));
        let brokers = Arc::new(BrokerDirectory::new(member_client.clone(), cluster.clone(), router.clone()));
        let metrics = Arc::new(KafkaMetrics::default());
        Self {
            member_client,
            logins,
            settings: Arc::new(settings),
            metrics,
            progress,
            replica_progress,
            cluster,
            router,
            brokers,
        }
    }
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
