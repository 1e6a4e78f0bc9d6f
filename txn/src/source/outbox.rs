//! The database side of a source: the outbox tables, which hold committed calls until they are applied.
//!
//! In each round, the reader reads a [`Page`] of pending transactions, applies them as one numbered batch, and then
//! removes them with [`Outbox::settle`].

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

/// The outbox tables of one database.
///
/// Each call must time out if the database does not respond. After an error, and after a call that was cancelled, the
/// next call reconnects.
#[async_trait]
pub trait Outbox: Send {
    /// Reads the position and the first transactions by `seq`, in one snapshot of the primary. It removes no call.
    ///
    /// The page is a prefix of all that the snapshot sees, and has whole [`PendingTxn`]s only: at most `transactions_max`,
    /// whose arguments have at most `bytes_max` bytes in all. The first transaction is returned whatever its size.
    ///
    /// A commit can be visible before a synchronous standby has it. So transactions are returned only after the standby
    /// has acknowledged a write that the same run of the server made after the snapshot.
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, Error>;

    /// Acknowledges finished batches. In one durable SQL transaction: locks the position and, if it equals `from`,
    /// applies `settlement`, clears the clone probe, and sets the position to `to`. Returns whether it did.
    ///
    /// The calls after the last one of a page stay. Ids that are not in the outbox are skipped. A settlement can have
    /// 100,000 ids.
    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, Error>;

    /// Gives up the transactions without calls (see [`Page::missing`]), if the position equals `at`. The dead-letter table records it.
    async fn skip_missing(&mut self, at: &OutboxPosition) -> Result<(), Error>;

    /// Checks whether another reader serves the outbox: pages have [`Page::is_probed`] until the next settlement.
    async fn probe(&mut self) -> Result<(), Error>;

    /// Counts the pending and the rejected transactions. It writes nothing.
    async fn backlog(&mut self) -> Result<Backlog, Error>;

    /// Lists the tracked tables and the reasons for the newest rejections. It writes nothing.
    async fn details(&mut self) -> Result<Details, Error>;

    /// Requeues the rejected transactions ahead of all pending ones. Returns the number of transactions.
    async fn retry(&mut self) -> Result<u64, Error>;

    /// Returns the invalidations of pending transactions of this size, which stay in the outbox. It writes nothing.
    ///
    /// With the bookmark of an earlier response for the same size, it leaves out what was returned up to that response.
    async fn invalidations(&mut self, size: TxnSize, bookmark: Option<&str>) -> Result<Invalidations, Error>;

    /// Removes some of the history that exceeds `retention`, and reclaims space. Returns whether more is left to do.
    async fn maintain(&mut self, retention: Retention) -> Result<bool, Error>;
}

/// Separates the invalidations that many users wait for from those of a bulk update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnSize {
    /// A transaction with few calls. For PostgreSQL, that is up to 100.
    Small,
    /// Any other transaction.
    Bulk,
}

/// Identifies a [`PendingTxn`] in its database. A random part keeps it unique after a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId(pub u128);

impl fmt::Display for TxnId {
    /// Writes the usual form of a UUID.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:032x}", self.0);
        let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| digits.get(range).unwrap_or_default());
        f.write_str(&groups.join("-"))
    }
}

/// One command that a SQL transaction records for Triune.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The cache's database. Only Redis commands use it.
    pub db: u8,
    /// A Redis data command, `KV.PUT key value`, `KV.DEL key` or `MQ.PRODUCE …`, with its name first.
    pub args: Vec<Bytes>,
    /// Whether this is an `INVALIDATE` of `triune.track` or `triune.invalidate`, which runs even after a rejection.
    pub invalidates: bool,
}

/// The last settled batch and the owner of the outbox: the row of `triune.state`. The default is a new database's.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct OutboxPosition {
    /// The reader that owns the outbox, as text that only Triune interprets. `None` until one has claimed it.
    #[prost(string, optional, tag = "1")]
    pub cluster: Option<String>,
    /// The transactions of all batches up to this one are gone from the outbox.
    #[prost(uint64, tag = "2")]
    pub batch: u64,
}

/// A committed transaction in the outbox, or one part of a large one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingTxn {
    /// The transaction's id, which stays the same after a failover or a restore.
    pub id: TxnId,
    /// The sequence number that the transaction was assigned at commit. A higher one can become visible before a lower
    /// one.
    ///
    /// It can repeat: the parts of a transaction share it, and so can transactions that commit at the same time.
    pub seq: u64,
    /// The calls, in the order in which they were made.
    pub calls: Vec<Call>,
}

/// What one snapshot of the database shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The position in that snapshot.
    pub position: OutboxPosition,
    /// The pending transactions, in the order of `seq`.
    pub transactions: Vec<PendingTxn>,
    /// If a limit truncated the page, the highest `seq` in the snapshot. `None` guarantees that the page has
    /// everything.
    pub more_until: Option<u64>,
    /// Whether a reader has written a clone probe since the last settlement.
    pub is_probed: bool,
    /// Describes the next transaction if it has committed but its calls are missing. The page is then empty. An earlier
    /// page ends before such a transaction.
    pub missing: Option<String>,
}

/// The outcomes of the transactions in some batches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settlement {
    /// The transactions that took effect. They move from the outbox to the history.
    pub applied: Vec<TxnId>,
    /// The transactions that were rejected, with the reasons. They move to the dead-letter table.
    pub rejected: Vec<(TxnId, String)>,
    /// The position that the cursor had before it adopted the outbox. Later pages replay the history after that
    /// position.
    pub rewind: Option<OutboxPosition>,
    /// Whether any position of the expected cluster will do, whatever its batch. A busy reader could otherwise keep the
    /// outbox from the cluster that replaces its own.
    pub takes_over: bool,
}

/// Some of the invalidations that wait in an outbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Invalidations {
    /// One `INVALIDATE` for each key.
    pub calls: Vec<Call>,
    /// Where the next request continues, as text that only the outbox interprets.
    pub bookmark: Option<String>,
    /// Whether a limit truncated the result.
    pub has_more: bool,
}

/// How much history of applied calls a database keeps, for a cluster that is restored from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The age at which a call is removed.
    pub time: Duration,
    /// The size above which the oldest calls are removed, whatever their age.
    pub bytes: u64,
}

/// The statistics of an outbox.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backlog {
    /// The number of pending transactions.
    #[prost(uint64, tag = "1")]
    pub transactions: u64,
    /// The age of the oldest pending transaction by the database's clock, or 0 if there is none.
    #[prost(uint64, tag = "2")]
    pub oldest_ms: u64,
    /// The number of transactions in the dead-letter table.
    #[prost(uint64, tag = "3")]
    pub rejected: u64,
    /// Why the cache keys of a tracked table are not invalidated, if there is such a table.
    #[prost(string, optional, tag = "4")]
    pub tracking_failure: Option<String>,
    /// Why the database could lose a commit whose calls are applied, if its settings or its replicas allow that.
    #[prost(string, optional, tag = "5")]
    pub durability_risk: Option<String>,
}

/// What an operator looks up in the database. Any role that writes there can influence the texts, and a reason can quote
/// a key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Details {
    /// At most [`Self::TRACKS_MAX`] tracks: first those with a problem, and then by the name of the table.
    #[prost(message, repeated, tag = "1")]
    pub tracks: Vec<Track>,
    /// At most [`Self::REJECTIONS_MAX`] different reasons in the dead-letter table, newest first.
    #[prost(message, repeated, tag = "2")]
    pub rejections: Vec<Rejection>,
}

impl Details {
    /// The bound of [`Self::tracks`].
    pub const TRACKS_MAX: usize = 200;
    /// The bound of [`Self::rejections`].
    pub const REJECTIONS_MAX: usize = 20;
}

/// One row of the view `triune.tracked`. Long texts are truncated.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Track {
    /// The table's name, with its schema.
    #[prost(string, tag = "1")]
    pub table: String,
    /// The template of the cache key that a change invalidates.
    #[prost(string, tag = "2")]
    pub invalidate: String,
    /// Why the track cannot invalidate its keys.
    #[prost(string, optional, tag = "3")]
    pub failure: Option<String>,
}

/// The transactions in the dead-letter table that share a reason.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Rejection {
    /// The first 1,000 characters of the reason.
    #[prost(string, tag = "1")]
    pub reason: String,
    /// The number of transactions.
    #[prost(uint64, tag = "2")]
    pub transactions: u64,
    /// When the last one was rejected, as Unix time in ms by the database's clock.
    #[prost(uint64, tag = "3")]
    pub last_at_ms: u64,
}

/// Why a call to the database failed. A source retries in every case. No text may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No primary responded, or the connection broke. A write may have been committed.
    #[error("the database is unavailable: {0}")]
    Unavailable(String),
    /// The outbox tables are missing, or are not those of this version. An operator must run the migration.
    #[error("the database has no usable outbox: {0}; run the migration that `triune source sql` prints")]
    NotInstalled(String),
    /// The database rejected the login or a statement. An operator must correct the URL or grant the permission.
    #[error("the database denied access: {0}; check the source's URL, and that triune.allow(ROLE, 'source') was run")]
    Denied(String),
}

#[cfg(any(feature = "postgres", feature = "mariadb"))]
impl Error {
    /// Fails unless the schema that was `found` in the database has the version that this build `needs`.
    pub(crate) fn check_version(needs: i64, found: i64) -> Result<(), Self> {
        if found == needs {
            return Ok(());
        }
        let advice =
            if found < needs { "nothing is applied until the schema is upgraded" } else { "upgrade Triune first" };
        Err(Self::NotInstalled(format!("its schema has version {found}, and this Triune needs {needs}: {advice}")))
    }
}
