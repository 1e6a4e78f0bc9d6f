//! Reads the outbox of a PostgreSQL database. Each statement runs one function of `migration/reader.sql`.
//!
//! The database returns rows. `change.rs` renders those of tracked tables, and `parts.rs` makes a page of them.

use async_trait::async_trait;
use bytes::Bytes;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, ToSql, Type};

use super::change::{Change, Origin};
use super::connector::{self, Connector, Session};
use super::parts::{self, Prefix};
use crate::source::{Backlog, Call, Error, Invalidations, Outbox, OutboxPosition, Page, Retention, Settlement};

/// The SQL script that creates the schema `triune`. It needs no extension or superuser, and can be run again.
pub const MIGRATION: &str = concat!(
    include_str!("migration/version.sql"),
    include_str!("migration/tables.sql"),
    include_str!("migration/calls.sql"),
    include_str!("migration/capture.sql"),
    include_str!("migration/tracks.sql"),
    include_str!("migration/reader.sql"),
    include_str!("migration/rights.sql"),
    include_str!("migration/upgrade.sql"),
);

/// The [`Outbox`] of a database that has run [`MIGRATION`]. Its role needs the permission `source` of `triune.allow`.
#[derive(Debug)]
pub struct PostgresOutbox {
    connector: Connector,
    connection: Option<Connection>,
    /// Lets the next read skip deleted rows. Only `triune.read` interprets it, and ignores one of another server.
    hint: Option<String>,
}

impl PostgresOutbox {
    /// Creates the outbox. It connects at the first call.
    pub fn new(connector: Connector) -> Self {
        Self { connector, connection: None, hint: None }
    }

    /// Returns the last row of the result, and the rows before it.
    async fn query(&mut self, statement: &str, values: &Values<'_>) -> Result<(Row, Vec<Row>), Error> {
        // Only a call that succeeds keeps the connection for reuse. After any other, the primary may be another host.
        let connection = match self.connection.take().filter(|connection| !connection.session.is_closed()) {
            Some(connection) => connection,
            None => Connection::open(&self.connector).await.map_err(classify)?,
        };
        let mut rows = connection.query(statement, values).await.map_err(classify)?;
        self.connection = Some(connection);
        let last = rows.pop().ok_or_else(|| Error::NotInstalled("a function returned no row".into()))?;
        Ok((last, rows))
    }

    /// Returns the state and the first rows of one snapshot. Where necessary, it has the database prepare itself or put
    /// changes in order, and reads again.
    async fn read_in_order(&mut self, transactions_max: i64, bytes_max: i64) -> Result<(Row, Prefix), Error> {
        let hint = self.hint.take();
        let values = [(&transactions_max as _, Type::INT8), (&bytes_max as _, Type::INT8), (&hint as _, Type::TEXT)];
        let mut has_ordered = false;
        for _ in 0..READS_MAX {
            let (state, rows) = self.query("SELECT * FROM triune.read($1, $2, $3)", &values).await?;
            check_version(&state)?;
            if !get::<bool>(&state, "is_prepared")? {
                self.query("SELECT triune.prepare()", &[]).await?;
                continue;
            }
            let mut prefix = Prefix {
                rows: rows.iter().map(render).collect::<Result<_, _>>()?,
                is_cut: get::<Option<bool>>(&state, "is_cut")?.unwrap_or(false),
                more_until: get::<Option<i64>>(&state, "more_until")?.map(unsigned_seq),
            };
            let unordered = prefix.unordered();
            let Some(&first) = unordered.first() else { return Ok((state, prefix)) };
            // Under a steady load, each new snapshot can have further such transactions. They wait for the next page.
            prefix.end_before(first);
            if has_ordered && !prefix.rows.is_empty() {
                return Ok((state, prefix));
            }
            self.query("SELECT triune.order_changes($1)", &[(&unordered as _, Type::INT8_ARRAY)]).await?;
            has_ordered = true;
        }
        Err(Error::Unavailable(format!("the outbox was not prepared and in order after {READS_MAX} reads")))
    }
}

#[async_trait]
impl Outbox for PostgresOutbox {
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, Error> {
        // The function may add to its limits.
        let limit = |max: usize| i64::from(i32::try_from(max).unwrap_or(i32::MAX));
        let (state, prefix) = self.read_in_order(limit(transactions_max), limit(bytes_max)).await?;
        let (transactions, more_until) = prefix.into_page(transactions_max, bytes_max);
        let position = OutboxPosition { cluster: get(&state, "cluster")?, batch: count(&state, "batch")? };
        self.hint = get(&state, "hint")?;
        Ok(Page { position, transactions, more_until, is_probed: get(&state, "is_knocked")? })
    }

    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, Error> {
        let Settlement { applied, rejected, failed, rewind, takes_over } = settlement;
        // The rejected ids come first, so that they line up with `reasons`.
        let (txns, lasts): (Vec<i64>, Vec<i64>) =
            rejected.iter().map(|(id, _)| id).chain(applied).copied().map(parts::split).unzip();
        let reasons: Vec<_> = rejected.iter().map(|(_, reason)| printable(reason)).collect();
        let (failed_txns, failed_ns): (Vec<i64>, Vec<i64>) =
            failed.iter().map(|call| (parts::split(call.id).0, call.number)).unzip();
        let failed_reasons: Vec<_> = failed.iter().map(|call| printable(&call.reason)).collect();
        let from_batch = (!takes_over).then_some(from.batch.cast_signed());
        let to_batch = to.batch.cast_signed();
        let rewind_cluster = rewind.as_ref().and_then(|position| position.cluster.as_deref());
        let rewind_batch = rewind.as_ref().map(|position| position.batch.cast_signed());
        let values = [
            (&from.cluster as _, Type::TEXT),
            (&from_batch as _, Type::INT8),
            (&to.cluster as _, Type::TEXT),
            (&to_batch as _, Type::INT8),
            (&txns as _, Type::INT8_ARRAY),
            (&lasts as _, Type::INT8_ARRAY),
            (&reasons as _, Type::TEXT_ARRAY),
            (&failed_txns as _, Type::INT8_ARRAY),
            (&failed_ns as _, Type::INT8_ARRAY),
            (&failed_reasons as _, Type::TEXT_ARRAY),
            (&rewind_cluster as _, Type::TEXT),
            (&rewind_batch as _, Type::INT8),
        ];
        let statement = "SELECT triune.settle($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)";
        get(&self.query(statement, &values).await?.0, "settle")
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
        })
    }

    async fn retry(&mut self) -> Result<u64, Error> {
        count(&self.query("SELECT triune.retry()", &[]).await?.0, "retry")
    }

    async fn invalidations(&mut self, bookmark: Option<&str>) -> Result<Invalidations, Error> {
        let values = [(&bookmark as _, Type::TEXT)];
        let (end, keys) = self.query("SELECT * FROM triune.invalidations($1)", &values).await?;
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

    async fn backfill(&mut self, checks_all: bool) -> Result<bool, Error> {
        let values = [(&checks_all as _, Type::BOOL)];
        get(&self.query("SELECT triune.backfill($1)", &values).await?.0, "backfill")
    }
}

type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// A session that runs each statement as a transaction under READ COMMITTED, which the functions need.
#[derive(Debug)]
struct Connection {
    session: Session,
    /// If the default is another level, each statement takes two more round trips. A `SET` would save them, but would
    /// be lost to this client and imposed on others behind a pooler.
    is_read_committed: bool,
}

impl Connection {
    async fn open(connector: &Connector) -> Result<Self, connector::Error> {
        let session = connector.connect().await?;
        let level: String = session.query_one("SHOW default_transaction_isolation", &[]).await?.try_get(0)?;
        Ok(Self { session, is_read_committed: level == "read committed" })
    }

    /// After an error, a transaction may be open: drop the connection.
    async fn query(&self, statement: &str, values: &Values<'_>) -> Result<Vec<Row>, connector::Error> {
        if self.is_read_committed {
            return self.session.query(statement, values).await;
        }
        self.session.execute("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        let rows = self.session.query(statement, values).await?;
        self.session.execute("COMMIT").await?;
        Ok(rows)
    }
}

fn check_version(state: &Row) -> Result<(), Error> {
    // The result of version 1 lacks the column.
    let version: i32 = state.try_get("version").unwrap_or(1);
    if version == VERSION {
        return Ok(());
    }
    let advice = if version < VERSION { "the schema must be upgraded" } else { "upgrade Triune first" };
    Err(Error::NotInstalled(format!("its schema has version {version}, and this Triune needs {VERSION}: {advice}")))
}

/// Converts a row of `triune.read` that is not the state.
fn render(row: &Row) -> Result<parts::Row, Error> {
    let txn = get::<i64>(row, "txn")?;
    let n = get::<Option<i64>>(row, "n")?;
    let seq = get::<i64>(row, "seq")?;
    let calls = match n {
        Some(n) => calls(row, Origin { txn, n, seq, committed_us: get(row, "committed_us")? })?,
        None => Vec::new(),
    };
    Ok(parts::Row {
        txn,
        n: n.unwrap_or(i64::MAX),
        seq: unsigned_seq(seq),
        subject: get(row, "subject")?,
        is_replay: get(row, "is_replay")?,
        calls,
    })
}

fn calls(row: &Row, origin: Origin) -> Result<Vec<Call>, Error> {
    let db = database(row)?;
    if let Some(change) = get::<Option<Vec<Option<&str>>>>(row, "change")? {
        return Ok(Change::new(&change).render(origin, db));
    }
    let args = get::<Option<Vec<&[u8]>>>(row, "args")?.unwrap_or_default();
    Ok(vec![origin.call(db, args.into_iter().map(Bytes::copy_from_slice).collect(), get(row, "invalidates")?)])
}

/// Converts a row of `triune.invalidations` that is not the last.
fn invalidation(row: &Row) -> Result<Call, Error> {
    let args = vec![Bytes::from_static(b"DEL"), Bytes::copy_from_slice(get::<&[u8]>(row, "key")?)];
    Ok(Call { db: database(row)?, args, invalidates: true, number: 0 })
}

/// Only a manual edit puts a number out of range. `u8::MAX` is no valid database, so the transaction is rejected and
/// the source continues.
fn database(row: &Row) -> Result<u8, Error> {
    Ok(get::<Option<i16>>(row, "db")?.unwrap_or(0).try_into().unwrap_or(u8::MAX))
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

/// Escapes all but printable ASCII. A reason can quote a key, and a character that the database's encoding lacks
/// would make every attempt to settle fail.
fn printable(reason: &str) -> String {
    reason
        .chars()
        .map(|c| if matches!(c, ' '..='~') { c.to_string() } else { c.escape_default().to_string() })
        .collect()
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
const VERSION: i32 = 2;
/// Three reads suffice, unless the server restarts or earlier transactions appear in between.
const READS_MAX: usize = 8;
/// A hundred years.
const KEEP_MS_MAX: i64 = 100 * 365 * 24 * 3_600 * 1_000;
