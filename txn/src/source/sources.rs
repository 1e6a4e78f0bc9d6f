//! The sources of a member: starts their tasks, and forwards wait and status requests to the leader of group 0, which
//! runs them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use triune_member::MemberClient;
use triune_member::host::{Host, Relay};
use triune_transport::{Channel, ServiceId};

use super::client::StoreClient;
use super::cursor::{Cursor, CursorRow, CursorState};
use super::outbox::{Backlog, Details, Error, Outbox, Retention};
use super::reader::CloneCheck;
use super::task::{Signals, Sink, Task, leads};

/// Creates an [`Outbox`] for one database. It must not connect yet.
pub type Connect = Box<dyn Fn() -> Box<dyn Outbox> + Send + Sync>;

/// The sources of a cluster, as any of its members reaches them. A clone is cheap.
///
/// Only the databases that the leader of group 0 was given are read, so all members should get the same.
#[derive(Clone)]
pub struct Sources(Arc<Shared>);

struct Shared {
    member_client: Arc<MemberClient>,
    store: StoreClient,
    /// Carries requests from this member to the leader, and retransmits them until it responds.
    relay: Arc<Relay>,
    databases: BTreeMap<String, Arc<Database>>,
}

struct Database {
    connect: Connect,
    signals: Signals,
    /// A second connection, so that a report or a retry does not wait for a round.
    for_reports: Arc<Mutex<Box<dyn Outbox>>>,
    /// When the details may be queried again. The running query holds the lock.
    details_due: Arc<Mutex<Instant>>,
    /// The result of the last such query.
    details: watch::Sender<Option<Result<Details, String>>>,
}

/// The state of one source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The source's name in the settings.
    pub name: String,
    /// Whether the leader has a database of this name.
    pub is_configured: bool,
    /// The source's position. `None` until the database has been reached once.
    pub cursor: Option<Cursor>,
    /// The pending transactions in the database. `None` if it does not respond.
    pub backlog: Option<Backlog>,
    /// Why the last round failed, or why there is no backlog. The source retries automatically.
    pub failure: Option<String>,
    /// The result of the last query for the details. `None` until one has ended, and without [`Sources::detailed_reports`].
    pub details: Option<Result<Details, String>>,
}

impl Report {
    /// All values of [`Self::state`].
    pub const STATES: [&str; 5] = ["running", "starting", "waiting", "stopped", "removed"];

    /// Returns one word for the state, and its reason if it has one.
    pub fn state(&self) -> (&'static str, Option<&str>) {
        match (&self.cursor, &self.failure) {
            _ if !self.is_configured => ("removed", None),
            (Some(Cursor { state: CursorState::Stopped { reason }, .. }), _) => ("stopped", Some(reason)),
            (_, Some(reason)) => ("waiting", Some(reason)),
            (Some(cursor), None) if cursor.is_running() => ("running", None),
            (_, None) => ("starting", None),
        }
    }
}

/// Why a wait or a status request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The timeout expired. The transactions are still applied later.
    #[error("the source has not caught up in time, or the cluster has no leader; see `triune source list`")]
    TimedOut,
    /// The source is unknown or stopped, or the cluster is unavailable. The text says what to do.
    #[error("{0}")]
    Failed(String),
    /// The source's database has failed. See the error for what to do.
    #[error(transparent)]
    Database(Error),
}

#[derive(Clone, PartialEq, Message)]
struct Request {
    /// The source to wait for. `None` requests the reports.
    #[prost(string, optional, tag = "1")]
    wait_for: Option<String>,
    #[prost(uint64, tag = "2")]
    timeout_ms: u64,
    #[prost(bool, tag = "3")]
    wants_details: bool,
}

impl Request {
    const REPORTS: Self = Self { wait_for: None, timeout_ms: 0, wants_details: false };

    fn wait(source: &str) -> Self {
        Self { wait_for: Some(source.to_owned()), ..Self::REPORTS }
    }
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(bool, tag = "1")]
    is_done: bool,
    /// A response that is neither done nor failed has timed out.
    #[prost(string, optional, tag = "2")]
    failure: Option<String>,
    #[prost(message, repeated, tag = "3")]
    reports: Vec<WireReport>,
}

/// The encoding of a [`Report`].
#[derive(Clone, PartialEq, Eq, Message)]
struct WireReport {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "2")]
    is_configured: bool,
    #[prost(message, optional, tag = "3")]
    cursor: Option<CursorRow>,
    #[prost(message, optional, tag = "4")]
    backlog: Option<Backlog>,
    #[prost(string, optional, tag = "5")]
    failure: Option<String>,
    #[prost(message, optional, tag = "6")]
    details: Option<Details>,
    #[prost(string, optional, tag = "7")]
    details_failure: Option<String>,
}

impl From<Report> for WireReport {
    fn from(Report { name, is_configured, cursor, backlog, failure, details }: Report) -> Self {
        let (details, details_failure) = match details.transpose() {
            Ok(details) => (details, None),
            Err(reason) => (None, Some(reason)),
        };
        Self { name, is_configured, cursor: cursor.map(CursorRow::from), backlog, failure, details, details_failure }
    }
}

impl From<WireReport> for Report {
    fn from(
        WireReport { name, is_configured, cursor, backlog, failure, details, details_failure }: WireReport,
    ) -> Self {
        let details = details.map(Ok).or(details_failure.map(Err));
        Self { name, is_configured, cursor: cursor.map(Cursor::from), backlog, failure, details }
    }
}

impl Sources {
    /// Adds the store to `host`. Every member needs it, even without `databases`. Call [`Self::start`] next.
    pub fn add_store(host: &mut Host, databases: impl IntoIterator<Item = (String, Connect)>) -> Self {
        let database = |connect: Connect| Database {
            for_reports: Arc::new(connect().into()),
            signals: Signals::default(),
            details_due: Arc::new(Instant::now().into()),
            details: watch::Sender::new(None),
            connect,
        };
        let databases = databases.into_iter().map(|(name, connect)| (name, Arc::new(database(connect)))).collect();
        let member_client = Arc::clone(host.member_client());
        let store = StoreClient(host.add_store(()));
        let relay = host.add_relay(SERVICE);
        let sources = Self(Arc::new(Shared { member_client, store, relay: Arc::clone(&relay), databases }));
        let served = sources.clone();
        host.spawn(relay.serve(move |body| served.clone().respond(body)));
        sources
    }

    /// Reads the databases into `sink` whenever this member leads group 0. Each keeps as much history as `retention` says.
    pub fn start(&self, host: &mut Host, sink: &Arc<dyn Sink>, retention: Retention) {
        for (name, database) in &self.0.databases {
            host.spawn(self.clone().follow_leadership(name.clone(), Arc::clone(database), Arc::clone(sink), retention));
        }
    }

    /// Returns when every transaction that the database committed before this call is applied and readable, or
    /// rejected.
    ///
    /// It starts a round immediately. Waits that arrive during one round share the next, and none writes to the log.
    ///
    /// # Errors
    /// If `limit` passes first, or if the source is unknown or stopped.
    pub async fn wait(&self, name: &str, limit: Duration) -> Result<(), SourceError> {
        self.call_leader(Request::wait(name), limit).await.map(drop)
    }

    /// Describes every source that has a cursor or that the leader has a database for, in the order of their names.
    ///
    /// It costs one query in each database, which may take two seconds.
    ///
    /// # Errors
    /// If no leader responds within four seconds.
    pub async fn reports(&self) -> Result<Vec<Report>, SourceError> {
        self.call_leader(Request::REPORTS, 2 * BACKLOG_TIMEOUT).await
    }

    /// Like [`Self::reports`], with the [`Details`] of each source. These are usually up to five seconds old, and
    /// older if the database is slow to list them.
    ///
    /// # Errors
    /// If no leader responds within four seconds.
    pub async fn detailed_reports(&self) -> Result<Vec<Report>, SourceError> {
        self.call_leader(Request { wants_details: true, ..Request::REPORTS }, 2 * BACKLOG_TIMEOUT).await
    }

    /// Requeues the source's rejected transactions, and returns their number.
    ///
    /// It uses this member's own connection, and does not wait until they are applied.
    ///
    /// # Errors
    /// If this member has no such source, or if its database fails.
    pub async fn retry(&self, name: &str) -> Result<u64, SourceError> {
        let unknown = || SourceError::Failed(format!("this member has no source named {name:?}"));
        let database = self.0.databases.get(name).ok_or_else(unknown)?;
        database.for_reports.lock().await.retry().await.map_err(SourceError::Database)
    }

    async fn follow_leadership(self, name: String, database: Arc<Database>, sink: Arc<dyn Sink>, retention: Retention) {
        let mut topology = self.0.member_client.topology();
        // A follower reads the cursor too. If that has moved by the time it leads, it does not have to probe.
        let mut clone_check = loop {
            if let Ok(cursors) = self.0.store.cursors().await {
                break CloneCheck::at_start(cursors.get(&name));
            }
            if topology.has_changed().is_err() {
                return;
            }
            sleep(FIRST_READ_PAUSE).await;
        };
        while topology.wait_for(leads).await.is_ok() {
            let task = Task::new(&name, &database.signals, (database.connect)(), self.0.store.clone(), &*sink);
            tokio::select! {
                () = task.run(&self.0.member_client, &mut clone_check, retention) => {}
                _ = topology.wait_for(|topology| !leads(topology)) => {}
            }
        }
    }

    /// Sends the request to the leader with the time that is left, and again whenever the leader changes.
    async fn call_leader(&self, request: Request, limit: Duration) -> Result<Vec<Report>, SourceError> {
        let began = Instant::now();
        let mut topology = self.0.member_client.topology();
        let ask = async {
            loop {
                let (leader, node) = {
                    let topology = topology.borrow_and_update();
                    (topology.leader, topology.node)
                };
                let timeout_ms = limit.saturating_sub(began.elapsed()).as_millis().try_into().unwrap_or(u64::MAX);
                let request = Request { timeout_ms, ..request.clone() }.encode_to_vec().into();
                let response = async {
                    match leader {
                        Some(leader) if leader == node => self.clone().respond(request).await,
                        Some(leader) => self.0.relay.call(leader, request).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    response = response => return response,
                    _ = topology.wait_for(|topology| topology.leader != leader) => {}
                }
            }
        };
        match timeout(limit, ask).await.ok().and_then(|response| Response::decode(response).ok()) {
            Some(Response { is_done: true, reports, .. }) => Ok(reports.into_iter().map(Report::from).collect()),
            Some(Response { failure: Some(text), .. }) => Err(SourceError::Failed(text)),
            _ => Err(SourceError::TimedOut),
        }
    }

    /// Handles a [`Request`]. A member that no longer leads lets a wait time out, and the sender retries at the new
    /// leader.
    async fn respond(self, request: Bytes) -> Bytes {
        let Request { wait_for, timeout_ms, wants_details } = Request::decode(request).unwrap_or_default();
        let work = async {
            match wait_for {
                Some(name) => self.wait_here(&name).await.map(|()| Vec::new()),
                None => self.report_here(wants_details).await,
            }
        };
        let response = match timeout(Duration::from_millis(timeout_ms), work).await {
            Ok(Ok(reports)) => {
                Response { is_done: true, failure: None, reports: reports.into_iter().map(WireReport::from).collect() }
            }
            Ok(Err(text)) => Response { failure: Some(text), ..Response::default() },
            Err(_) => Response::default(),
        };
        response.encode_to_vec().into()
    }

    async fn wait_here(&self, name: &str) -> Result<(), String> {
        let unknown = || format!("the leader has no source named {name:?}; start every member with --source NAME=URL");
        let signals = &self.0.databases.get(name).ok_or_else(unknown)?.signals;
        // Take the next wait number, which also wakes the task. The task publishes up to which number waits are over.
        let mut number = 0;
        let mut progress = signals.progress.subscribe();
        signals.requested.send_modify(|requested| {
            *requested += 1;
            number = *requested;
        });
        loop {
            {
                let progress = progress.borrow_and_update();
                if progress.completed >= number {
                    return Ok(());
                }
                if let Some((failed_until, reason)) = &progress.stopped
                    && *failed_until >= number
                {
                    return Err(format!("the source {name} has stopped: {reason}"));
                }
            }
            progress.changed().await.expect("the sender outlives this call");
        }
    }

    async fn report_here(&self, wants_details: bool) -> Result<Vec<Report>, String> {
        let mut queries = JoinSet::new();
        for (name, database) in &self.0.databases {
            queries.spawn(report(name.clone(), Arc::clone(database), wants_details));
        }
        let mut reports: BTreeMap<_, _> =
            queries.join_all().await.into_iter().map(|report| (report.name.clone(), report)).collect();
        for (name, cursor) in self.0.store.cursors().await.map_err(|it| it.to_string())? {
            let report = reports.entry(name.clone()).or_insert_with(|| Report { name, ..Report::default() });
            report.cursor = Some(cursor);
        }
        Ok(reports.into_values().collect())
    }
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.databases.keys()).finish()
    }
}

async fn report(name: String, database: Arc<Database>, wants_details: bool) -> Report {
    let deadline = Instant::now() + BACKLOG_TIMEOUT;
    let query = async {
        let mut outbox = Arc::clone(&database.for_reports).lock_owned().await;
        // The query continues after the timeout. Otherwise it would never get past an unresponsive host to the new
        // primary.
        tokio::spawn(async move { outbox.backlog().await }).await
    };
    // A timeout or a panic leaves the report without a backlog. Only an error of the database counts as a failure.
    let answer = timeout_at(deadline, query).await.ok().and_then(Result::ok);
    let backlog = answer.transpose();
    let failure = database.signals.progress.borrow().failure.clone();
    let failure = failure.or_else(|| backlog.as_ref().err().map(ToString::to_string));
    let backlog = backlog.unwrap_or_default();
    let details = if wants_details { details(database, backlog.as_ref(), deadline).await } else { None };
    Report { name, is_configured: true, cursor: None, backlog, failure, details }
}

/// Starts a query if one is due, and waits for it until `deadline`. Returns the latest result.
///
/// After a mass rejection, the query can take many seconds. So it has a connection of its own, which delays no report.
async fn details(
    database: Arc<Database>,
    backlog: Option<&Backlog>,
    deadline: Instant,
) -> Option<Result<Details, String>> {
    // The first rejection must not appear without its reason.
    let lacks_reasons = || {
        let has_none = matches!(&*database.details.borrow(), Some(Ok(details)) if details.rejections.is_empty());
        has_none && backlog.is_some_and(|backlog| backlog.rejected > 0)
    };
    // If another request has started the query, this waits for it too.
    if let Ok(mut due) = timeout_at(deadline, Arc::clone(&database.details_due).lock_owned()).await
        && (*due <= Instant::now() || lacks_reasons())
    {
        let database = Arc::clone(&database);
        let query = tokio::spawn(async move {
            let began = Instant::now();
            let mut outbox = (database.connect)();
            let details = outbox.details().await.map_err(|error| error.to_string());
            database.details.send_replace(Some(details));
            // The database spends at most a tenth of its time on this, however many pages are open.
            *due = Instant::now() + DETAILS_PAUSE_MIN.max(9 * began.elapsed());
        });
        // A late result is kept for the next request.
        let _ = timeout_at(deadline, query).await;
    }
    database.details.borrow().clone()
}

const SERVICE: ServiceId = ServiceId { number: 0x102, channel: Channel::Service };
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);
const DETAILS_PAUSE_MIN: Duration = Duration::from_secs(5);
const FIRST_READ_PAUSE: Duration = Duration::from_millis(50);
