//! Runs one command for one user: chooses its lane, retries it if that is safe, and ends it at the timeout.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, mem};

use tokio::runtime::Handle;
use tokio::time::timeout;
use triune_listener::{LocalSession, RequestKind};
use triune_member::users::ROOT;
use triune_member::{Error, ErrorKind};

use super::connector::{self, Connector};
use super::lane::{Claim, Lane, Traffic};
use crate::api::service::CacheService;
use crate::model::databases::DATABASES;
use crate::model::resp::Reply;

/// A user and a timeout, with the lanes of their member. A clone is cheap.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) session: LocalSession,
    /// The name of the session's user.
    pub(super) user: Arc<str>,
    shared: Arc<Shared>,
}

struct Shared {
    connector: Connector,
    /// The member's runtime. That of a caller may end earlier, and a destructor may have none.
    runtime: Handle,
    databases: [Database; DATABASES as usize],
}

/// Each lane starts with its first command.
#[derive(Default)]
struct Database {
    reads: OnceLock<Lane>,
    writes: OnceLock<Lane>,
    tokens: OnceLock<Lane>,
    /// The number of writes whose callers did not wait for the result.
    abandoned: AtomicU64,
    /// How many of those are known to have left their lane.
    settled: AtomicU64,
}

/// Counts a write as abandoned when it is dropped.
struct AbandonGuard<'a>(&'a Database);

impl Caller {
    /// Creates the caller `root`.
    pub(super) fn new(service: CacheService, session: &LocalSession) -> Self {
        let connector = Connector { service, session: session.clone() };
        let shared = Shared { connector, runtime: Handle::current(), databases: Default::default() };
        Self { session: session.clone(), user: ROOT.into(), shared: Arc::new(shared) }
    }

    pub(super) fn as_user(&self, name: &str) -> Self {
        Self { session: self.session.as_user(name), user: name.into(), shared: Arc::clone(&self.shared) }
    }

    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { session: self.session.with_timeout(timeout), ..self.clone() }
    }

    /// Returns a caller with at least the default timeout, for work that continues after a call has ended.
    pub(super) fn for_background(&self) -> Self {
        self.with_timeout(self.session.timeout().max(LocalSession::TIMEOUT))
    }

    pub(super) fn service(&self) -> &CacheService {
        &self.shared.connector.service
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Runs a command that does no harm if it runs twice or late: a read, or a write under a condition.
    pub(super) async fn call(&self, database: u8, traffic: Traffic, command: &[u8]) -> Result<Reply, Error> {
        let lane = self.lane(database, traffic);
        self.session.retry(RequestKind::Read, |_| lane.call(&self.user, command, None)).await
    }

    /// Like [`Self::call`] for a write that is not resent after an unknown outcome.
    pub(super) async fn call_once(&self, database: u8, command: &[u8]) -> Result<Reply, Error> {
        let lane = self.lane(database, Traffic::Writes);
        self.session.retry(RequestKind::Write, |_| lane.call(&self.user, command, None)).await
    }

    /// Like [`Self::call`] for a command that blocks for up to `wait`. It gets a connection of its own.
    pub(super) async fn call_blocking(&self, database: u8, command: &[u8], wait: Duration) -> Result<Reply, Error> {
        let attempt = |_| async move {
            let mut connection = self.shared.connector.open(&self.user, database).await?;
            connector::call(&mut connection, command).await
        };
        self.session.with_timeout(self.session.timeout() + wait).retry(RequestKind::Read, attempt).await
    }

    /// Runs a write at most once, and keeps it from running late.
    pub(super) async fn write(&self, database: u8, command: &[u8]) -> Result<Reply, Error> {
        self.session.retry(RequestKind::Write, |time_left| self.try_write(database, command, time_left)).await
    }

    /// Waits until all writes that were abandoned so far have left their lanes.
    pub(super) async fn settle(&self) -> Result<(), Error> {
        for number in 0..DATABASES {
            let database = self.database(number);
            let abandoned = database.abandoned.load(Ordering::Acquire);
            if abandoned > database.settled.load(Ordering::Acquire) {
                self.as_user(ROOT).call(number, Traffic::Writes, &connector::command(&[b"PING"])).await?;
                database.settled.fetch_max(abandoned, Ordering::Release);
            }
        }
        Ok(())
    }

    async fn try_write(&self, database: u8, command: &[u8], time_left: Duration) -> Result<Reply, Error> {
        let guard = AbandonGuard(self.database(database));
        let claim = Claim::default();
        let mut reply = pin!(self.lane(database, Traffic::Writes).call(&self.user, command, Some(claim.clone())));
        let result = match timeout(time_left, &mut reply).await {
            Ok(result) => result,
            Err(_) if claim.win() => Err(Error::new(ErrorKind::Unavailable, "the write timed out before it was sent")),
            // Without a leader, the server rejects the command within the grace period of `retry`.
            Err(_) => reply.await,
        };
        mem::forget(guard);
        result
    }

    fn lane(&self, number: u8, traffic: Traffic) -> &Lane {
        let database = self.database(number);
        let lane = match traffic {
            Traffic::Reads => &database.reads,
            Traffic::Writes => &database.writes,
            Traffic::Tokens => &database.tokens,
        };
        lane.get_or_init(|| Lane::start(self.runtime(), self.shared.connector.clone(), number))
    }

    fn database(&self, number: u8) -> &Database {
        self.shared.databases.get(usize::from(number)).expect("the typed handle has checked its database")
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("user", &self.user).field("timeout", &self.session.timeout()).finish()
    }
}

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        self.0.abandoned.fetch_add(1, Ordering::Release);
    }
}
