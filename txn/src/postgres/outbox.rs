//! Reads the outbox of a PostgreSQL database. Each statement runs one function of `migration/reader.sql`.
//!
//! The database returns rows. `change/` decodes those of tracked tables, and `parts.rs` makes a page of them.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, ToSql, Type};

use super::change::{Change, Origin};
use super::connector::{self, Connector, Session};
use super::parts::{self, Prefix};
use crate::source::{
    Backlog, Call, Details, Error, Invalidations, Outbox, OutboxPosition, Page, Rejection, Retention, Settlement, Track,
};

/// The SQL script that creates the schema `triune`. It needs no extension or superuser, and can be run again.
pub const MIGRATION: &str = concat!(
    include_str!("migration/version.sql"),
    include_str!("migration/tables.sql"),
    include_str!("migration/calls.sql"),
    include_str!("migration/capture.sql"),
    include_str!("migration/health.sql"),
    include_str!("migration/tracks.sql"),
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
    /// The `seq` of the first row that came with the hint.
    from_seq: i64,
    /// How many rows the next read asks for. Fewer are needed if they become large records.
    rows_max: usize,
    /// The snapshot in which the tracks were last checked, and the result. An idle database does not check them again.
    checked_in: Option<String>,
    tracking_failure: Option<String>,
}

impl PostgresOutbox {
    /// Creates the outbox. It connects at the first call.
    pub fn new(connector: Connector) -> Self {
        Self {
            connector,
            connection: None,
            hint: None,
            from_seq: 0,
            rows_max: ROWS_MAX,
            checked_in: None,
            tracking_failure: None,
        }
    }

    /// Returns the last row of the result, and the rows before it.
    async fn query(&mut self, statement: &str, values: &Values<'_>) -> Result<(Row, Vec<Row>), Error> {
        let mut rows = self.query_all(statement, values).await?;
        let last = rows.pop().ok_or_else(|| Error::NotInstalled("a function returned no row".into()))?;
        Ok((last, rows))
    }

    async fn query_all(&mut self, statement: &str, values: &Values<'_>) -> Result<Vec<Row>, Error> {
        // Only a call that succeeds keeps the connection for reuse. After any other, the primary may be another host.
        let kept = self.connection.take().and_then(Kept::into_open);
        let connection = match kept {
            Some(connection) => connection,
            None => Connection::open(&self.connector).await.map_err(classify)?,
        };
        let rows = connection.query(statement, values).await.map_err(classify)?;
        self.connection = Some(match self.connector.outbox_lifetime {
            Some(_) => Kept::Expiring(Arc::downgrade(&connection)),
            None => Kept::Lasting(connection),
        });
        Ok(rows)
    }

    /// Returns the state and the first rows of one snapshot. Where necessary, it has the database prepare itself or put
    /// changes in order, and reads again.
    async fn read_in_order(&mut self, transactions_max: usize, bytes_max: usize) -> Result<(Summary, Prefix), Error> {
        // The first part must be whole, whatever the page's limit is.
        let bytes_max = bytes_max.max(parts::BYTES_MAX);
        // The function may add to its limits.
        let [transactions_limit, rows_limit, bytes_limit] =
            [transactions_max, self.rows_max, bytes_max].map(|max| i64::from(i32::try_from(max).unwrap_or(i32::MAX)));
        let hint = self.hint.take();
        let from_seq = self.from_seq;
        let values = [
            (&transactions_limit as _, Type::INT8),
            (&rows_limit as _, Type::INT8),
            (&bytes_limit as _, Type::INT8),
            (&hint as _, Type::TEXT),
            (&from_seq as _, Type::INT8),
        ];
        let mut has_ordered = false;
        for _ in 0..READS_MAX {
            let (last, rows) = self.query("SELECT * FROM triune.read($1, $2, $3, $4, $5)", &values).await?;
            let state = Summary::parse(&last)?;
            if !state.is_prepared {
                self.query("SELECT triune.prepare()", &[]).await?;
                continue;
            }
            self.from_seq = get(rows.first().unwrap_or(&last), "seq")?;
            let mut prefix = self.prefix(&state, &rows, transactions_max, bytes_max)?;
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

    /// Renders the rows that fit into a batch, and finds out whether the snapshot may have more.
    fn prefix(
        &self,
        state: &Summary,
        rows: &[Row],
        transactions_max: usize,
        bytes_max: usize,
    ) -> Result<Prefix, Error> {
        let is_replay = state.hint.is_none();
        // A page is applied only as the batch after its position. Unlike places in the WAL, the numbers of batches also
        // rise across a retry, a failover and a move to another server.
        let first_lsn = state.position.batch.cast_signed().saturating_mul(LSNS_PER_BATCH);
        let mut prefix = Prefix { rows: Vec::new(), is_cut: false, more_until: None };
        let mut transactions = 0;
        let mut calls = 0;
        let mut bytes = 0;
        for (row, place) in rows.iter().zip(1..) {
            let txn = get(row, "txn")?;
            let continues = prefix.rows.last().is_some_and(|last| last.txn == txn);
            transactions += usize::from(!continues);
            if transactions > transactions_max || bytes > bytes_max || calls > CALLS_MAX {
                prefix.is_cut = continues;
                break;
            }
            let committed = get::<SystemTime>(row, "committed_at")?.duration_since(SystemTime::UNIX_EPOCH);
            let committed_us = committed.unwrap_or(Duration::ZERO).as_micros() as i64;
            let lsn = first_lsn.saturating_add(place);
            let rendered = render(row, Origin { database: self.connector.database(), txn, lsn, committed_us })?;
            calls += rendered.calls.len();
            bytes += rendered.bytes;
            prefix.rows.push(parts::Row { is_replay, ..rendered });
            prefix.is_cut = prefix.rows.len() == self.rows_max || count(row, "bytes")? > bytes_max as u64;
        }
        let highest = state.highest_seq.map(unsigned_seq);
        let has_later = prefix.rows.last().map(|last| last.seq) < highest;
        prefix.more_until = highest.filter(|_| has_later || prefix.is_cut || prefix.rows.len() < rows.len());
        Ok(prefix)
    }

    /// Tells the database which changes have no record, before any member can settle them.
    async fn mark_problems(&mut self, prefix: &Prefix) -> Result<(), Error> {
        let rows = Vec::from_iter(prefix.rows.iter().filter(|row| row.problem.is_some() && !row.is_replay));
        if rows.is_empty() {
            return Ok(());
        }
        let txns = Vec::from_iter(rows.iter().map(|row| row.txn));
        let ns = Vec::from_iter(rows.iter().map(|row| row.n));
        let reasons = Vec::from_iter(rows.iter().map(|row| row.problem.as_deref()));
        let values = [(&txns as _, Type::INT8_ARRAY), (&ns as _, Type::INT8_ARRAY), (&reasons as _, Type::TEXT_ARRAY)];
        self.query("SELECT triune.mark_problems($1, $2, $3)", &values).await?;
        Ok(())
    }
}

#[async_trait]
impl Outbox for PostgresOutbox {
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, Error> {
        let (state, prefix) = self.read_in_order(transactions_max, bytes_max).await?;
        self.mark_problems(&prefix).await?;
        let rows_used = if prefix.more_until.is_some() { prefix.rows.len() } else { ROWS_MAX };
        self.rows_max =
            (rows_used + rows_used / 8).next_multiple_of(parts::ROWS_MAX).clamp(parts::ROWS_MAX, CALLS_MAX) + 1;
        let (transactions, more_until) = prefix.into_page(transactions_max, bytes_max);
        self.hint = state.hint;
        Ok(Page { position: state.position, transactions, more_until, is_probed: state.is_probed })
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
        let checked_in = self.checked_in.take();
        let (row, _) = self.query("SELECT * FROM triune.backlog($1)", &[(&checked_in as _, Type::TEXT)]).await?;
        self.checked_in = get(&row, "seen")?;
        if self.checked_in != checked_in {
            self.tracking_failure = get(&row, "tracking_failure")?;
        }
        Ok(Backlog {
            transactions: count(&row, "transactions")?,
            oldest_ms: count(&row, "oldest_ms")?,
            rejected: count(&row, "rejected")?,
            tracking_failure: self.tracking_failure.clone(),
        })
    }

    async fn details(&mut self) -> Result<Details, Error> {
        let [tracks_max, rejections_max] = [Details::TRACKS_MAX, Details::REJECTIONS_MAX].map(|max| max as i64);
        let values = [(&tracks_max as _, Type::INT8)];
        let tracks = self.query_all("SELECT * FROM triune.list_tracks($1)", &values).await?;
        let values = [(&rejections_max as _, Type::INT8)];
        let rejections = self.query_all("SELECT * FROM triune.list_rejections($1)", &values).await?;
        Ok(Details {
            tracks: tracks.iter().map(track).collect::<Result<_, _>>()?,
            rejections: rejections.iter().map(rejection).collect::<Result<_, _>>()?,
        })
    }

    async fn retry(&mut self) -> Result<u64, Error> {
        count(&self.query("SELECT triune.retry()", &[]).await?.0, "retry")
    }

    async fn invalidations(&mut self, bookmark: Option<&str>) -> Result<Invalidations, Error> {
        let values = [(&bookmark as _, Type::TEXT)];
        let (end, keys) = self.query("SELECT * FROM triune.invalidations($1)", &values).await?;
        Ok(Invalidations {
            calls: keys.iter().map(invalidations).collect::<Result<Vec<_>, _>>()?.concat(),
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
        self.session.execute("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
        let rows = self.session.query(statement, values).await?;
        self.session.execute("COMMIT").await?;
        Ok(rows)
    }
}

/// The last row of `triune.read`.
struct Summary {
    is_prepared: bool,
    /// `None` while the history is replayed.
    hint: Option<String>,
    position: OutboxPosition,
    is_probed: bool,
    highest_seq: Option<i64>,
}

impl Summary {
    fn parse(row: &Row) -> Result<Self, Error> {
        let elements: Vec<Option<&str>> = get(row, "summary")?;
        // Counted from 1, as in SQL.
        let text = |position: usize| elements.get(position - 1).copied().flatten();
        let number = |position| text(position)?.parse::<i64>().ok();
        Error::check_version(VERSION, number(1).unwrap_or(0))?;
        Ok(Self {
            is_prepared: text(2) == Some("true"),
            hint: text(3).map(str::to_owned),
            position: OutboxPosition {
                cluster: text(4).map(str::to_owned),
                batch: number(5).unwrap_or(0).cast_unsigned(),
            },
            is_probed: text(6) == Some("true"),
            highest_seq: number(7),
        })
    }
}

/// Converts a row of `triune.read` that is not the state.
fn render(row: &Row, origin: Origin<'_>) -> Result<parts::Row, Error> {
    let n = get::<Option<i64>>(row, "n")?.unwrap_or(parts::END);
    let db = database(row)?;
    let mut rendered = parts::Row { txn: origin.txn, n, seq: unsigned_seq(get(row, "seq")?), ..parts::Row::default() };
    let mut varying_bytes = 0;
    if let Some(change) = get::<Option<Vec<Option<&str>>>>(row, "change")? {
        let decoded = Change(&change).decode();
        rendered.calls.extend(decoded.cache_keys.iter().map(|key| invalidation(db, key.as_bytes(), n)));
        if let Some(event) = decoded.event {
            rendered.calls.extend(event.records(origin).into_iter().map(|args| command(0, args, n, origin)));
            varying_bytes = event.varying_bytes(origin);
        }
        // A transaction that is in order has no commands.
        if let Some(command) = get::<Option<SystemTime>>(row, "command_at")? {
            let command_us = command.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
            rendered.subject = decoded.subject.map(|subject| subject ^ command_us);
            rendered.needs_order = decoded.moves_key || (command_us == 0 && decoded.subject.is_some());
        }
        rendered.problem = decoded.problem.map(|problem| problem.to_string());
    } else if let Some(args) = get::<Option<Vec<&[u8]>>>(row, "args")? {
        rendered.calls.push(match args[..] {
            [_, key] if get(row, "invalidates")? => invalidation(db, key, n),
            _ => command(db, args.into_iter().map(Bytes::copy_from_slice).collect(), n, origin),
        });
    }
    rendered.bytes = rendered.calls.iter().flat_map(|call| &call.args).map(Bytes::len).sum::<usize>() - varying_bytes;
    Ok(rendered)
}

/// Creates a call. A record gets the commit timestamp.
fn command(db: u8, mut args: Vec<Bytes>, number: i64, origin: Origin<'_>) -> Call {
    if args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"MQ.PRODUCE")) {
        args.extend([Bytes::from_static(b"TIMESTAMP"), Bytes::from((origin.committed_us / 1_000).to_string())]);
    }
    Call { db, args, invalidates: false, number }
}

fn invalidation(db: u8, key: &[u8], number: i64) -> Call {
    Call { db, args: vec![Bytes::from_static(b"INVALIDATE"), Bytes::copy_from_slice(key)], invalidates: true, number }
}

/// Converts a row of `triune.invalidations` that is not the last.
fn invalidations(row: &Row) -> Result<Vec<Call>, Error> {
    let db = database(row)?;
    let Some(change) = get::<Option<Vec<Option<&str>>>>(row, "change")? else {
        return Ok(vec![invalidation(db, get(row, "key")?, 0)]);
    };
    Ok(Change(&change).decode().cache_keys.iter().map(|key| invalidation(db, key.as_bytes(), 0)).collect())
}

/// Converts a row of `triune.list_tracks`.
fn track(row: &Row) -> Result<Track, Error> {
    Ok(Track {
        table: get(row, "relation")?,
        topic: get(row, "topic")?,
        invalidate: get(row, "invalidate")?,
        state: get(row, "state")?,
        backfilled_rows: count(row, "backfilled_rows")?,
        problem: get(row, "problem")?,
    })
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
const VERSION: i64 = 4;
/// What a batch takes. A row becomes up to four calls, so a whole part always fits.
const CALLS_MAX: usize = 4 * parts::ROWS_MAX;
/// One more row shows that the last part is whole.
const ROWS_MAX: usize = CALLS_MAX + 1;
/// More than [`ROWS_MAX`].
const LSNS_PER_BATCH: i64 = 10_000;
/// Three reads suffice, unless the server restarts or earlier transactions appear in between.
const READS_MAX: usize = 8;
/// A hundred years.
const KEEP_MS_MAX: i64 = 100 * 365 * 24 * 3_600 * 1_000;
