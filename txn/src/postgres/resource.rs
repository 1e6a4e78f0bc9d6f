//! PostgreSQL as a participant of atomic commit, through `PREPARE TRANSACTION`.
//!
//! The driver calls it as a participant's `Resource`. Its redo data is an `Evidence`.
//!
//! The server's responses are ambiguous:
//!
//! | sent | reply | means | so |
//! |---|---|---|---|
//! | `PREPARE` | success | prepared, or that no transaction was open; only the command tag differs | check before that ours is open |
//! | `PREPARE` | success, after the wait for a standby was cancelled | a failover can lose it | roll back, vote no |
//! | `PREPARE` | an error, and the session lives | rolled back | vote no |
//! | `PREPARE` | nothing, or the session ends | the session may still be preparing | terminate it, roll back, vote no |
//! | `COMMIT PREPARED` | does not exist | finished either way, or never on this server | query the status of its xid |
//! | `COMMIT PREPARED` | busy, nothing, or any other error | unknown | the driver retries it |
//!
//! `ROLLBACK PREPARED` is treated like `COMMIT PREPARED`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use prost::Message;
use tokio::sync::Semaphore;
use tokio_postgres::types::Type;
use triune_transport::NodeId;

use super::connector::{Connector, Error, Session};
use crate::commit::{Outcome, Redo, TxnId};
use crate::driver::{Promise, Resource, ResourceError};

/// A [`Resource`] whose work is SQL. The body of a branch is one or more statements, and an error in them votes no.
///
/// The server needs `max_prepared_transactions` above 0, on its standbys too. A vote survives a failover only with a
/// synchronous standby. The statements run with the connector's role, so coordinators must be trusted with it. They
/// must not end the transaction, use `NOTIFY` or temporary tables, or change the session: use `SET LOCAL`.
///
/// If another session has finished a branch with the opposite outcome, or a failover may have lost it, applying the
/// outcome keeps failing with a message that says so. Repair the data, then call [`Self::forget`].
///
/// `examples/bank.rs` uses it with three protocols.
#[derive(Debug)]
pub struct PostgresResource {
    connector: Connector,
    /// The start of the id of each prepared transaction of this resource.
    prefix: String,
    /// Open sessions that are outside a transaction.
    idle: Mutex<Vec<Session>>,
    /// Limits the prepares in progress. They may wait for row locks, and must leave connections for the outcomes.
    working: Semaphore,
    prepared: Mutex<BTreeMap<TxnId, Evidence>>,
}

/// What identifies a branch after its id is gone from `pg_prepared_xacts`. It is the redo of the vote.
#[derive(Clone, PartialEq, Message)]
struct Evidence {
    #[prost(string, tag = "1")]
    xid: String,
    /// The server's system identifier, which its standbys share.
    #[prost(int64, tag = "2")]
    system: i64,
    /// A promotion starts a new timeline, which can issue the same xid to another transaction.
    #[prost(string, tag = "3")]
    timeline: String,
    /// Whether `PREPARE` waited for a standby. The xid is then ours on the next timeline too.
    #[prost(bool, tag = "4")]
    is_replicated: bool,
}

/// What the server knows about a branch that it does not list.
enum Fate {
    Finished(Outcome),
    /// The branch finished so long ago that the outcome is no longer recorded.
    Forgotten,
    /// This server may never have had the branch.
    Lost,
}

impl PostgresResource {
    /// Creates a resource that connects when it is first used.
    ///
    /// `name` identifies its prepared transactions in `pg_prepared_xacts`. It must stay the same across restarts, and
    /// differ from that of every other participant on the server: at startup, a participant rolls back all of its name
    /// that its log does not have.
    ///
    /// # Panics
    /// Unless `name` has 1 to 100 ASCII letters, digits, `_` or `-`. It becomes part of SQL statements.
    pub fn new(connector: Connector, name: &str) -> Self {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        assert!(is_plain && (1..=100).contains(&name.len()), "{name:?} is not 1 to 100 letters, digits, _ or -");
        let prefix = format!("triune:{name}:");
        let working = Semaphore::new(SESSIONS_MAX);
        Self { connector, prefix, working, idle: Mutex::default(), prepared: Mutex::default() }
    }

    /// Accepts that a branch is gone from the server without its outcome, so that the participant can finish it.
    pub fn forget(&self, txn: TxnId) {
        lock(&self.prepared).remove(&txn);
    }

    fn id(&self, txn: TxnId) -> String {
        format!("{}{txn}", self.prefix)
    }

    async fn take_session(&self) -> Result<Session, Error> {
        loop {
            let idle = lock(&self.idle).pop();
            match idle {
                Some(session) if session.is_closed() => {}
                Some(session) => return Ok(session),
                None => return self.connector.connect().await,
            }
        }
    }

    /// Keeps a session for later use. It must be outside a transaction, and have had all its replies.
    fn return_session(&self, session: Session) {
        let mut idle = lock(&self.idle);
        if idle.len() < SESSIONS_MAX {
            idle.push(session);
        }
    }

    /// Runs the body and leaves its transaction open. Returns `None` if it wrote nothing.
    async fn work(&self, session: &Session, txn: TxnId, body: &str) -> Result<Option<Evidence>, Error> {
        // The server does not notice a closed connection while a statement waits, and would keep its locks.
        let id = self.id(txn);
        let timeout_ms = session.reply_timeout().as_millis();
        let begin = format!("BEGIN; SET LOCAL triune.branch = '{id}'; SET LOCAL statement_timeout = {timeout_ms}");
        session.execute(&format!("{begin}; {body}")).await?;

        // The advisory lock shows others which session works on the branch. It is shared, so it never waits.
        let check = format!(
            "SELECT {SERVER}, pg_current_xact_id_if_assigned()::text, current_setting('triune.branch') = $2,
                current_setting('synchronous_standby_names') <> ''
                    AND current_setting('synchronous_commit') NOT IN ('off', 'local'),
                pg_advisory_xact_lock_shared(hashtext($1), hashtext($2))"
        );
        let row = session.query_one(&check, &[(&self.prefix, Type::TEXT), (&id, Type::TEXT)]).await?;
        // `SET LOCAL` lasts only as long as its transaction, so the setting is gone if the body has ended ours.
        let is_still_open: bool = row.try_get(3)?;
        if !is_still_open {
            return Err(Error::Driver("the statements ended the transaction; remove COMMIT and ROLLBACK".into()));
        }

        let system = row.try_get(0)?;
        let timeline = row.try_get(1)?;
        let is_replicated = row.try_get(4)?;
        Ok(row.try_get::<_, Option<String>>(2)?.map(|xid| Evidence { xid, system, timeline, is_replicated }))
    }

    /// Rolls the branch back, and retries until it succeeds. After a no vote, nothing else would retry.
    async fn withdraw(&self, txn: TxnId) {
        while let Err(error) = self.abort(txn).await {
            tracing::warn!(%txn, %error, "cannot yet roll back a branch that may be prepared");
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Terminates the sessions that may still send or run a `PREPARE` of the branch, or with `None` of any branch of
    /// ours. It finds them by the advisory lock that `work` takes.
    async fn end_sessions(&self, session: &Session, txn: Option<TxnId>) -> Result<(), Error> {
        // The locks of a prepared transaction have no pid.
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_locks
            WHERE locktype = 'advisory' AND objsubid = 2 AND pid IS NOT NULL
                AND classid = hashtext($1)::oid AND objid = coalesce(hashtext($2)::oid, objid)";
        let id = txn.map(|txn| self.id(txn));
        while !session.query(terminate, &[(&self.prefix, Type::TEXT), (&id, Type::TEXT)]).await?.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Commits or rolls back the prepared transaction of `txn`. It is idempotent.
    async fn finish(&self, txn: TxnId, outcome: Outcome) -> Result<(), ResourceError> {
        let session = self.take_session().await?;
        let id = self.id(txn);
        let evidence = lock(&self.prepared).get(&txn).cloned();
        // Without evidence the `PREPARE` never reported success, and a session may still be running it.
        if evidence.is_none() {
            self.end_sessions(&session, Some(txn)).await?;
        }

        let verb = if outcome == Outcome::Commit { "COMMIT" } else { "ROLLBACK" };
        match (session.execute(&format!("{verb} PREPARED '{id}'")).await, evidence) {
            (Ok(()), _) => {}
            (Err(error), None) if error.code() == Some(UNDEFINED_OBJECT) => {}
            (Err(error), Some(evidence)) if error.code() == Some(UNDEFINED_OBJECT) => {
                match fate(&session, &evidence).await? {
                    Fate::Finished(other) if other != outcome => {
                        return Err(failed(format!("another session finished {id} with {other:?}; {REPAIR}")));
                    }
                    Fate::Lost if outcome == Outcome::Commit => return Err(failed(format!("{id} {LOST}; {REPAIR}"))),
                    // An earlier attempt has finished the branch here, but a standby may not have that yet. A failover
                    // would then bring the branch back after the outcome is forgotten. This dummy write waits for the
                    // standby, and with it for all earlier WAL.
                    _ => session.execute("SELECT pg_logical_emit_message(true, 'triune', '')").await?,
                }
            }
            (Err(error), _) => return Err(error.into()),
        }

        if session.skipped_standby() {
            return Err(failed(format!("the outcome of {id} has not reached a standby")));
        }
        self.forget(txn);
        self.return_session(session);
        Ok(())
    }

    /// Lists this resource's branches in `pg_prepared_xacts`.
    async fn list(&self, session: &Session) -> Result<Vec<TxnId>, Error> {
        let ids = session.query("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()", &[]).await?;
        Ok(ids.iter().filter_map(|row| parse_id(row.try_get::<_, &str>(0).ok()?.strip_prefix(&self.prefix)?)).collect())
    }
}

#[async_trait]
impl Resource for PostgresResource {
    async fn prepare(&self, txn: TxnId, body: Bytes) -> Result<Promise, ResourceError> {
        // Until PREPARE is sent, dropping the session rolls everything back.
        let body = str::from_utf8(&body).map_err(|_| rejected("the statements are not UTF-8"))?;
        let _turn = self.working.acquire().await;
        let session = self.take_session().await.map_err(rejected)?;

        let evidence = match self.work(&session, txn, body).await {
            Ok(Some(evidence)) => evidence,
            // Preparing a branch without writes would take one of the server's slots for nothing.
            Ok(None) => {
                session.execute("COMMIT").await.map_err(rejected)?;
                self.return_session(session);
                return Ok(Promise::ReadOnly);
            }
            Err(error) => {
                if error.code().is_some() && session.execute("ROLLBACK").await.is_ok() {
                    self.return_session(session);
                }
                return Err(rejected(error));
            }
        };

        let why = match session.execute(&format!("PREPARE TRANSACTION '{}'", self.id(txn))).await {
            Ok(()) if !session.skipped_standby() => {
                let redo = evidence.encode_to_vec().into();
                lock(&self.prepared).insert(txn, evidence);
                self.return_session(session);
                return Ok(Promise::Yes { redo });
            }
            Ok(()) => rejected("the wait for a synchronous standby was cancelled"),
            // An error that ends the session can come after the branch is prepared. If the session still answers an
            // empty `SELECT`, the error was an ordinary one, and the server has rolled back.
            Err(error) if error.code().is_some() && session.execute("SELECT").await.is_ok() => {
                if error.code().is_some_and(|code| MISCONFIGURED.contains(&code)) {
                    tracing::error!(%txn, %error, "cannot prepare; check max_prepared_transactions and pg_prepared_xacts");
                }
                self.return_session(session);
                return Err(rejected(error));
            }
            Err(error) => rejected(error),
        };

        drop(session);
        self.withdraw(txn).await;
        Err(why)
    }

    async fn recover(&self, txn: TxnId, redo: Redo) -> Result<(), ResourceError> {
        let evidence = Evidence::decode(redo).map_err(|error| failed(format!("the log is not ours: {error}")))?;
        let session = self.take_session().await?;
        // A finished branch is fine: the log can lack an outcome that was applied just before a crash.
        if !self.list(&session).await?.contains(&txn) && matches!(fate(&session, &evidence).await?, Fate::Lost) {
            return Err(rejected(format!("{} {LOST}", self.id(txn))));
        }
        lock(&self.prepared).insert(txn, evidence);
        self.return_session(session);
        Ok(())
    }

    async fn commit(&self, txn: TxnId) -> Result<(), ResourceError> {
        self.finish(txn, Outcome::Commit).await
    }

    async fn abort(&self, txn: TxnId) -> Result<(), ResourceError> {
        self.finish(txn, Outcome::Abort).await
    }

    async fn list_prepared(&self) -> Result<Vec<TxnId>, ResourceError> {
        let session = self.take_session().await?;
        // A PREPARE of our previous process could otherwise complete after the list is made.
        self.end_sessions(&session, None).await?;
        let txns = self.list(&session).await?;
        self.return_session(session);
        Ok(txns)
    }
}

/// Queries the status of a branch that is not in `pg_prepared_xacts`.
async fn fate(session: &Session, evidence: &Evidence) -> Result<Fate, Error> {
    // `pg_xact_status` fails for an xid that has not been issued.
    let query = format!(
        "SELECT {SERVER}, CASE WHEN $1::xid8 < pg_current_xact_id() THEN pg_xact_status($1::xid8) ELSE 'not issued' END"
    );
    let row = session.query_one(&query, &[(&evidence.xid, Type::TEXT)]).await?;
    let is_our_xid = row.try_get::<_, i64>(0)? == evidence.system
        && (evidence.is_replicated || row.try_get::<_, &str>(1)? == evidence.timeline);
    Ok(match row.try_get(2)? {
        Some("committed") if is_our_xid => Fate::Finished(Outcome::Commit),
        Some("aborted") if is_our_xid => Fate::Finished(Outcome::Abort),
        None if is_our_xid => Fate::Forgotten,
        // If it is "in progress" but not listed, it is either being finished or another transaction. Retry.
        Some("in progress") if is_our_xid => return Err(Error::Driver("another session is finishing it".into())),
        _ => Fate::Lost,
    })
}

/// The inverse of [`TxnId`]'s `Display`.
fn parse_id(text: &str) -> Option<TxnId> {
    let (coordinator, rest) = text.split_once('.')?;
    let (incarnation, seq) = rest.split_once('.')?;
    Some(TxnId::new(NodeId(u64::from_str_radix(coordinator, 16).ok()?), incarnation.parse().ok()?, seq.parse().ok()?))
}

impl From<Error> for ResourceError {
    fn from(error: Error) -> Self {
        failed(error.to_string())
    }
}

fn rejected(why: impl ToString) -> ResourceError {
    ResourceError::Rejected { why: why.to_string() }
}

fn failed(why: String) -> ResourceError {
    ResourceError::Failed { why }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The system identifier and the timeline. It fails on a standby, which would list no prepared transactions.
const SERVER: &str = "(pg_control_system()).system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8)";
const SESSIONS_MAX: usize = 32;
const RETRY: Duration = Duration::from_millis(500);
const UNDEFINED_OBJECT: &str = "42704";
/// Prepared transactions are disabled; no slot is left; the id is in use, and that older transaction stays prepared.
const MISCONFIGURED: [&str; 3] = ["55000", "53200", "42710"];
const LOST: &str = "is not on this server, and a failover or a restore may have lost it";
const REPAIR: &str = "compare the data, then call PostgresResource::forget";
