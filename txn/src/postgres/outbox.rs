//! Reads the outbox of a PostgreSQL database. Each statement runs one function of `migration/reader.sql`.
//!
//! `parts.rs` makes a page of the rows that the database returns, and `settling.rs` splits a settlement into steps.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, ToSql, Type};

use super::connector::{self, Connector, Session};
use super::parts::{self, PartEnd};
use super::settling::{self, Step};
use crate::source::{
    Backlog, Call, Details, Error, Invalidations, Outbox, OutboxPosition, Page, Rejection, Retention, Settlement,
    Track, TxnSize,
};

/// The SQL script that creates the schema `triune`. It needs no extension or superuser, and can be run again.
pub const MIGRATION: &str = concat!(
    include_str!("migration/version.sql"),
    include_str!("migration/tables.sql"),
    include_str!("migration/calls.sql"),
    include_str!("migration/tracks.sql"),
    include_str!("migration/views.sql"),
    include_str!("migration/reader.sql"),
    include_str!("migration/rights.sql"),
);

/// The [`Outbox`] of a database that has run [`MIGRATION`]. Its role needs the permission `source` of `triune.allow`.
#[derive(Debug)]
pub struct PostgresOutbox {
    connector: Connector,
    connection: Option<Kept>,
    /// Lets the next read skip deleted rows. Only `triune.read` interprets it, and ignores one of another server.
    hint: Option<String>,
    reads: u64,
    /// The maximum number of parts that one statement settles. A failure halves it, because the cause may be a timeout.
    step_parts_max: usize,
}

impl PostgresOutbox {
    /// Creates the outbox. It connects at the first call.
    pub fn new(connector: Connector) -> Self {
        Self { connector, connection: None, hint: None, reads: 0, step_parts_max: STEP_PARTS_MAX }
    }

    /// Returns the last row of the result, and the rows before it.
    async fn query(&mut self, statement: &str, values: &Values<'_>) -> Result<(Row, Vec<Row>), Error> {
        let mut rows = self.query_all(statement, values).await?;
        let last = rows.pop().ok_or_else(|| Error::NotInstalled("a function returned no row".into()))?;
        Ok((last, rows))
    }

    async fn query_all(&mut self, statement: &str, values: &Values<'_>) -> Result<Vec<Row>, Error> {
        let connection = self.take_connection().await?;
        let rows = connection.query(statement, values).await.map_err(classify)?;
        // A page counts only if the standby has acknowledged the read. The connection is dropped, and its flag with it.
        if connection.session.skipped_standby() {
            return Err(Error::Unavailable("the wait for a synchronous standby was cancelled".into()));
        }
        self.keep(connection);
        Ok(rows)
    }

    /// Only a call that succeeds returns the connection for reuse. After any other, the primary may be another host.
    async fn take_connection(&mut self) -> Result<Arc<Connection>, Error> {
        match self.connection.take().and_then(Kept::into_open) {
            Some(connection) => Ok(connection),
            None => Connection::open(&self.connector).await.map_err(classify),
        }
    }

    fn keep(&mut self, connection: Arc<Connection>) {
        self.connection = Some(match self.connector.outbox_lifetime {
            Some(_) => Kept::Expiring(Arc::downgrade(&connection)),
            None => Kept::Lasting(connection),
        });
    }

    /// Returns the state and the first rows of one snapshot. After a start of the server, it prepares the database first.
    async fn read_rows(&mut self, transactions_max: usize, bytes_max: usize) -> Result<(Summary, Vec<Row>), Error> {
        // The first part must be whole, whatever the page's limit is.
        let limits = [transactions_max, ROWS_MAX, bytes_max.max(parts::BYTES_MAX)];
        let [transactions_max, rows_max, bytes_max] = limits.map(|max| i64::try_from(max).unwrap_or(i64::MAX));
        self.reads += 1;
        // The hint would hide rows that an operator has copied back into the tables, because their xids are old.
        let hint = self.hint.take().filter(|_| !self.reads.is_multiple_of(HINTED_READS_MAX));
        let values = [
            (&transactions_max as _, Type::INT8),
            (&rows_max as _, Type::INT8),
            (&bytes_max as _, Type::INT8),
            (&hint as _, Type::TEXT),
        ];
        for _ in 0..READS_MAX {
            let (last, rows) = self.query("SELECT * FROM triune.read($1, $2, $3, $4)", &values).await?;
            let summary = Summary::parse(&last)?;
            if summary.is_prepared {
                return Ok((summary, rows));
            }
            self.query_without_timeout("SELECT triune.prepare()", &[]).await?;
        }
        Err(Error::Unavailable(format!("the outbox was not prepared after {READS_MAX} reads")))
    }

    /// For the rare statements that cannot be split. Under the role's timeout, they might never finish.
    async fn query_without_timeout(&mut self, statement: &str, values: &Values<'_>) -> Result<Row, Error> {
        let connection = self.take_connection().await?;
        let session = &connection.session;
        session.execute(&format!("{BEGIN}; SET LOCAL statement_timeout = 0")).await.map_err(classify)?;
        let row = session.query_one(statement, values).await.map_err(classify)?;
        session.execute("COMMIT").await.map_err(classify)?;
        self.keep(connection);
        Ok(row)
    }

    /// Runs the steps of a settlement in one transaction.
    async fn settle_in_steps(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, Error> {
        let steps = settling::steps(settlement, self.step_parts_max);
        let connection = self.take_connection().await?;
        let session = &connection.session;
        let needs_begin = steps.len() > 1 || !connection.is_read_committed;
        if needs_begin {
            session.execute(BEGIN).await.map_err(classify)?;
        }
        // Only the first step can find another position, because it keeps the state locked.
        let mut is_settled = true;
        for (step, number) in steps.iter().zip(1..) {
            let to = (number == steps.len()).then_some(to);
            is_settled = settle_step(session, step, from, to, settlement).await?;
            if !is_settled {
                break;
            }
        }
        if needs_begin {
            session.execute("COMMIT").await.map_err(classify)?;
        }
        self.keep(connection);
        Ok(is_settled)
    }
}

#[async_trait]
impl Outbox for PostgresOutbox {
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, Error> {
        let (summary, rows) = self.read_rows(transactions_max, bytes_max).await?;
        let rows = rows.iter().map(|row| call(row, summary.is_replay)).collect::<Result<_, _>>()?;
        let (transactions, left_out) = parts::assemble(rows, transactions_max, bytes_max);
        let Summary { position, is_probed, more_until, missing, hint, .. } = summary;
        self.hint = hint;
        Ok(Page { position, transactions, more_until: more_until.or(left_out), is_probed, missing })
    }

    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, Error> {
        let result = self.settle_in_steps(from, to, settlement).await;
        self.step_parts_max = match result {
            Ok(_) => STEP_PARTS_MAX,
            Err(_) => self.step_parts_max.min(settlement.len()).div_ceil(2).max(1),
        };
        result
    }

    async fn skip_missing(&mut self, at: &OutboxPosition) -> Result<(), Error> {
        let batch = at.batch.cast_signed();
        let values = [(&at.cluster as _, Type::TEXT), (&batch as _, Type::INT8)];
        self.query_without_timeout("SELECT triune.skip_missing($1, $2)", &values).await?;
        Ok(())
    }

    async fn probe(&mut self) -> Result<(), Error> {
        self.query("SELECT triune.knock()", &[]).await?;
        Ok(())
    }

    async fn backlog(&mut self) -> Result<Backlog, Error> {
        let (row, _) = self.query("SELECT * FROM triune.backlog()", &[]).await?;
        Ok(Backlog {
            transactions: count(&row, "transactions")?,
            oldest_ms: count(&row, "oldest_ms")?,
            rejected: count(&row, "rejected")?,
            tracking_failure: get(&row, "tracking_failure")?,
            durability_risk: None,
        })
    }

    async fn details(&mut self) -> Result<Details, Error> {
        let [tracks_max, rejections_max] = [Details::TRACKS_MAX, Details::REJECTIONS_MAX].map(|max| max as i64);
        let list_tracks = "SELECT (pg_identify_object('pg_class'::regclass, relation, 0)).identity AS relation,
                left(invalidate, 1000) AS invalidate, left(failure, 1000) AS failure
            FROM triune.tracked ORDER BY failure IS NULL, 1, name LIMIT $1";
        let tracks = self.query_all(list_tracks, &[(&tracks_max as _, Type::INT8)]).await?;
        let values = [(&rejections_max as _, Type::INT8)];
        let rejections = self.query_all("SELECT * FROM triune.list_rejections($1)", &values).await?;
        Ok(Details {
            tracks: tracks.iter().map(track).collect::<Result<_, _>>()?,
            rejections: rejections.iter().map(rejection).collect::<Result<_, _>>()?,
        })
    }

    async fn retry(&mut self) -> Result<u64, Error> {
        count(&self.query_without_timeout("SELECT triune.retry()", &[]).await?, "retry")
    }

    async fn invalidations(&mut self, size: TxnSize, bookmark: Option<&str>) -> Result<Invalidations, Error> {
        let of_bulk = size == TxnSize::Bulk;
        let values = [(&of_bulk as _, Type::BOOL), (&bookmark as _, Type::TEXT)];
        let (end, keys) = self.query("SELECT * FROM triune.invalidations($1, $2)", &values).await?;
        Ok(Invalidations {
            calls: keys.iter().map(invalidation).collect::<Result<_, _>>()?,
            bookmark: get(&end, "bookmark")?,
            has_more: get(&end, "has_more")?,
        })
    }

    async fn maintain(&mut self, retention: Retention) -> Result<bool, Error> {
        // The database subtracts the time from today's date, and the result must be a valid date.
        let keep_ms = i64::try_from(retention.time.as_millis()).unwrap_or(i64::MAX).min(KEEP_MS_MAX);
        let keep_bytes = i64::try_from(retention.bytes).unwrap_or(i64::MAX);
        let values = [(&keep_ms as _, Type::INT8), (&keep_bytes as _, Type::INT8)];
        get(&self.query("SELECT triune.maintain($1, $2)", &values).await?.0, "maintain")
    }
}

type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// The connection between two statements.
#[derive(Debug)]
enum Kept {
    Lasting(Arc<Connection>),
    /// A timer owns it, so it also closes while the outbox is not used.
    Expiring(Weak<Connection>),
}

impl Kept {
    fn into_open(self) -> Option<Arc<Connection>> {
        let connection = match self {
            Self::Lasting(connection) => connection,
            Self::Expiring(connection) => connection.upgrade()?,
        };
        (!connection.session.is_closed()).then_some(connection)
    }
}

/// A session that runs each statement as a transaction under READ COMMITTED, which the functions need.
#[derive(Debug)]
struct Connection {
    session: Session,
    /// If the default is another level, each statement takes two more round trips. A `SET` would save them, but would
    /// be lost to this client and imposed on others behind a pooler.
    is_read_committed: bool,
}

impl Connection {
    async fn open(connector: &Connector) -> Result<Arc<Self>, connector::Error> {
        let session = connector.connect().await?;
        let level: String = session.query_one("SHOW default_transaction_isolation", &[]).await?.try_get(0)?;
        let connection = Arc::new(Self { session, is_read_committed: level == "read committed" });
        if let Some(lifetime) = connector.outbox_lifetime {
            let owned = Arc::clone(&connection);
            tokio::spawn(async move {
                tokio::time::sleep(lifetime).await;
                drop(owned);
            });
        }
        Ok(connection)
    }

    /// After an error, a transaction may be open: drop the connection.
    async fn query(&self, statement: &str, values: &Values<'_>) -> Result<Vec<Row>, connector::Error> {
        if self.is_read_committed {
            return self.session.query(statement, values).await;
        }
        self.session.execute(BEGIN).await?;
        let rows = self.session.query(statement, values).await?;
        self.session.execute("COMMIT").await?;
        Ok(rows)
    }
}

/// Runs one step of `settlement`. Only the last one has `to`, and moves the position.
async fn settle_step(
    session: &Session,
    step: &Step,
    from: &OutboxPosition,
    to: Option<&OutboxPosition>,
    settlement: &Settlement,
) -> Result<bool, Error> {
    let from_batch = (!settlement.takes_over).then_some(from.batch.cast_signed());
    let to_cluster = &to.unwrap_or(from).cluster;
    let to_batch = to.map(|to| to.batch.cast_signed());
    let rewind = to.and(settlement.rewind.as_ref());
    let rewind_cluster = rewind.and_then(|position| position.cluster.as_deref());
    let rewind_batch = rewind.map(|position| position.batch.cast_signed());
    let values = [
        (&from.cluster as _, Type::TEXT),
        (&from_batch as _, Type::INT8),
        (to_cluster as _, Type::TEXT),
        (&to_batch as _, Type::INT8),
        (&step.txns as _, Type::INT8_ARRAY),
        (&step.last_ns as _, Type::INT8_ARRAY),
        (&step.ends as _, Type::BOOL_ARRAY),
        (&step.rejected.txns as _, Type::INT8_ARRAY),
        (&step.rejected.after_ns as _, Type::INT8_ARRAY),
        (&step.rejected.last_ns as _, Type::INT8_ARRAY),
        (&step.rejected.reasons as _, Type::TEXT_ARRAY),
        (&rewind_cluster as _, Type::TEXT),
        (&rewind_batch as _, Type::INT8),
    ];
    let statement = "SELECT triune.settle($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)";
    get(&session.query_one(statement, &values).await.map_err(classify)?, "settle")
}

/// The last row of `triune.read`. The type `triune.page_row` describes its columns.
struct Summary {
    is_prepared: bool,
    position: OutboxPosition,
    is_probed: bool,
    is_replay: bool,
    more_until: Option<u64>,
    missing: Option<String>,
    hint: Option<String>,
}

impl Summary {
    fn parse(row: &Row) -> Result<Self, Error> {
        Error::check_version(VERSION, get::<i32>(row, "version")?.into())?;
        Ok(Self {
            is_prepared: get(row, "is_prepared")?,
            position: OutboxPosition { cluster: get(row, "cluster")?, batch: count(row, "batch")? },
            is_probed: get(row, "is_knocked")?,
            is_replay: get(row, "is_replay")?,
            more_until: get::<Option<i64>>(row, "more_until")?.map(unsigned_seq),
            missing: get(row, "missing")?,
            hint: get(row, "hint")?,
        })
    }
}

/// Converts any other row of `triune.read`. A record gets the commit timestamp.
fn call(row: &Row, is_replay: bool) -> Result<parts::Row, Error> {
    let mut args = Vec::from_iter(get::<Vec<&[u8]>>(row, "args")?.into_iter().map(Bytes::copy_from_slice));
    if args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"MQ.PRODUCE")) {
        let committed = get::<SystemTime>(row, "committed_at")?.duration_since(SystemTime::UNIX_EPOCH);
        let committed_ms = committed.unwrap_or(Duration::ZERO).as_millis();
        args.extend([Bytes::from_static(b"TIMESTAMP"), Bytes::from(committed_ms.to_string())]);
    }
    let txn = if is_replay { 0 } else { get(row, "txn")? };
    let n = get(row, "n")?;
    Ok(parts::Row {
        end: PartEnd { txn, n, is_last: get(row, "is_last")? },
        seq: unsigned_seq(get(row, "seq")?),
        call: Call { db: database(row)?, args, invalidates: get(row, "invalidates")? },
    })
}

/// Converts a row of `triune.invalidations` that is not the last.
fn invalidation(row: &Row) -> Result<Call, Error> {
    let args = vec![Bytes::from_static(b"INVALIDATE"), Bytes::copy_from_slice(get(row, "key")?)];
    Ok(Call { db: database(row)?, args, invalidates: true })
}

/// Converts a row of `triune.tracked`.
fn track(row: &Row) -> Result<Track, Error> {
    Ok(Track { table: get(row, "relation")?, invalidate: get(row, "invalidate")?, failure: get(row, "failure")? })
}

/// Converts a row of `triune.list_rejections`.
fn rejection(row: &Row) -> Result<Rejection, Error> {
    Ok(Rejection {
        reason: get(row, "reason")?,
        transactions: count(row, "transactions")?,
        last_at_ms: count(row, "last_at_ms")?,
    })
}

/// Only a manual edit puts a number out of range. `u8::MAX` is no valid database, so the transaction is rejected and
/// the source continues.
fn database(row: &Row) -> Result<u8, Error> {
    Ok(get::<i16>(row, "db")?.try_into().unwrap_or(u8::MAX))
}

/// Adds 2^63, which keeps the order. What is retried or replayed has a negative `seq`.
fn unsigned_seq(seq: i64) -> u64 {
    seq.cast_unsigned() ^ (1 << 63)
}

fn get<'a, T: FromSql<'a>>(row: &'a Row, column: &str) -> Result<T, Error> {
    row.try_get(column).map_err(|error| Error::NotInstalled(connector::Error::from(error).to_string()))
}

fn count(row: &Row, column: &str) -> Result<u64, Error> {
    get(row, column).map(i64::cast_unsigned)
}

fn classify(error: connector::Error) -> Error {
    match error.code() {
        _ if error.is_denied() => Error::Denied(error.to_string()),
        // No such schema, function, table or column; no row in `triune.state`.
        Some("3F000" | "42883" | "42P01" | "42703" | "P0002") => Error::NotInstalled(error.to_string()),
        _ => Error::Unavailable(error.to_string()),
    }
}

/// What `triune.version()` returns after [`MIGRATION`].
const VERSION: i64 = 6;
/// The calls that a batch takes.
const ROWS_MAX: usize = 4 * parts::ROWS_MAX;
/// The parts that a batch takes.
const STEP_PARTS_MAX: usize = 1_000;
/// About five seconds of polling.
const HINTED_READS_MAX: u64 = 250;
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
/// Two reads suffice, unless the server restarts in between.
const READS_MAX: usize = 4;
/// A hundred years.
const KEEP_MS_MAX: i64 = 100 * 365 * 24 * 3_600 * 1_000;
