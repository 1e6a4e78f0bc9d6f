//! Reads the outbox of a MariaDB server. Each call is one statement, which runs a procedure of `migration.sql`.
//!
//! MariaDB keeps no history of applied calls and tracks no tables, so `maintain` has nothing to do.

use async_trait::async_trait;
use bytes::Bytes;
use mysql_async::prelude::{FromRow, Queryable as _};
use mysql_async::{Conn, Params, Row};
use serde_json::json;

use super::commands;
use super::connector::{Connector, in_time};
use crate::source::{
    Backlog, Details, Error, Invalidations, Outbox, OutboxPosition, Page, PendingTxn, Rejection, Retention, Settlement,
    TxnId, TxnSize,
};

/// The script for the client `mariadb` that creates the database `triune`. It can be run again.
pub const MIGRATION: &str = include_str!("migration.sql");

/// The [`Outbox`] of a server that has run [`MIGRATION`]. Its user needs `EXECUTE` on `triune.*`.
#[derive(Debug)]
pub struct MariadbOutbox {
    connector: Connector,
    connection: Option<Connection>,
}

/// A connection with its own `Debug`, because the driver's shows the password.
struct Connection(Conn);

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({})", self.0.id())
    }
}

impl MariadbOutbox {
    /// Creates the outbox. It connects at the first call.
    pub fn new(connector: Connector) -> Self {
        Self { connector, connection: None }
    }

    /// Returns the last row of all results, and the rows before it.
    async fn call<T: FromRow>(&mut self, statement: &str, values: Params) -> Result<(T, Vec<Row>), Error> {
        // Only a call that succeeds keeps the connection for reuse. Closing it rolls back what a failed one left open.
        let mut connection = match self.connection.take() {
            Some(Connection(connection)) => connection,
            None => self.connector.connect().await?,
        };
        let all_rows = async {
            let mut results = connection.exec_iter(statement, values).await?;
            let mut rows = Vec::new();
            while !results.is_empty() {
                rows.extend(results.collect::<Row>().await?);
            }
            Ok(rows)
        };
        let mut rows = in_time(self.connector.reply_timeout, all_rows).await?;
        self.connection = Some(Connection(connection));
        let last = rows.pop().ok_or_else(unexpected)?;
        Ok((columns(last)?, rows))
    }
}

#[async_trait]
impl Outbox for MariadbOutbox {
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, Error> {
        let limits = (transactions_max.min(i32::MAX as usize), bytes_max);
        let (state, rows) = self.call("CALL triune.read_page(?, ?)", limits.into()).await?;
        let (version, cluster, batch, is_probed, mut more_until): (u32, Option<String>, u64, bool, Option<u64>) = state;
        Error::check_version(VERSION.into(), version.into())?;
        let mut transactions = rows.into_iter().map(waiting).collect::<Result<Vec<_>, Error>>()?;

        // The procedure has counted the bytes of the JSON, which lacks the timestamps.
        let mut bytes = 0;
        let mut count = 0;
        for waiting in &transactions {
            bytes += waiting.calls.iter().flat_map(|call| &call.args).map(Bytes::len).sum::<usize>();
            if count > 0 && bytes > bytes_max {
                more_until = more_until.or(transactions.last().map(|last| last.seq));
                break;
            }
            count += 1;
        }
        transactions.truncate(count);
        Ok(Page { position: OutboxPosition { cluster, batch }, transactions, more_until, is_probed, missing: None })
    }

    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, Error> {
        let Settlement { applied, rejected, rewind, takes_over } = settlement;
        let ids = json!(Vec::from_iter(rejected.iter().map(|(id, _)| id).chain(applied).map(hex))).to_string();
        let rejections = rejected.iter().map(|(id, reason)| json!([hex(id), reason]));
        let reasons = json!(Vec::from_iter(rejections)).to_string();
        let rewind_batch = rewind.as_ref().map(|position| position.batch);
        let from_batch = (!takes_over).then_some(from.batch);
        let values = (&from.cluster, from_batch, &to.cluster, to.batch, ids, reasons, rewind_batch);
        Ok(self.call("CALL triune.settle(?, ?, ?, ?, ?, ?, ?)", values.into()).await?.0)
    }

    /// A transaction's calls are in its own row, so they cannot be missing.
    async fn skip_missing(&mut self, _at: &OutboxPosition) -> Result<(), Error> {
        Ok(())
    }

    async fn probe(&mut self) -> Result<(), Error> {
        self.call::<bool>("CALL triune.knock()", Params::Empty).await?;
        Ok(())
    }

    async fn backlog(&mut self) -> Result<Backlog, Error> {
        let ((transactions, oldest_ms, rejected, durability_risk), _) =
            self.call("CALL triune.backlog()", Params::Empty).await?;
        Ok(Backlog { transactions, oldest_ms, rejected, tracking_failure: None, durability_risk })
    }

    async fn details(&mut self) -> Result<Details, Error> {
        let values = (Details::REJECTIONS_MAX,);
        let (_, rows) = self.call::<bool>("CALL triune.list_rejections(?)", values.into()).await?;
        Ok(Details { tracks: Vec::new(), rejections: rows.into_iter().map(rejection).collect::<Result<_, _>>()? })
    }

    async fn retry(&mut self) -> Result<u64, Error> {
        Ok(self.call("CALL triune.retry()", Params::Empty).await?.0)
    }

    /// The bookmark lists the ranges of `seq` that were not returned yet. The highest returned `seq` would not do,
    /// because a lower one can become visible later.
    async fn invalidations(&mut self, size: TxnSize, bookmark: Option<&str>) -> Result<Invalidations, Error> {
        // Each row is a transaction of its own, and none is applied in parts.
        if size == TxnSize::Bulk {
            return Ok(Invalidations::default());
        }
        let known = bookmark.and_then(|bookmark| serde_json::from_str::<Vec<(i64, i64)>>(bookmark).ok());
        let mut ranges = known.unwrap_or_else(|| vec![(1, i64::MAX)]);
        let values = (json!(ranges).to_string(),);
        let (mut has_more, rows) = self.call::<bool>("CALL triune.read_ranges(?)", values.into()).await?;

        let mut calls = Vec::new();
        for row in rows {
            if calls.len() >= INVALIDATIONS_MAX {
                has_more = true;
                break;
            }
            let (seq, commands): (i64, Vec<u8>) = columns(row)?;
            calls.extend(commands::decode(&commands, TxnId(0), 0).into_iter().filter(|call| call.invalidates));
            ranges = without(&ranges, seq);
        }
        Ok(Invalidations { calls, bookmark: Some(json!(ranges).to_string()), has_more })
    }

    async fn maintain(&mut self, _retention: Retention) -> Result<bool, Error> {
        Ok(false)
    }
}

/// Decodes a row of `triune.read_page`.
fn waiting(row: Row) -> Result<PendingTxn, Error> {
    let (id, seq, called_ms, commands, failed): ([u8; 16], u64, i64, Vec<u8>, Option<String>) = columns(row)?;
    let id = TxnId(u128::from_be_bytes(id));
    let mut calls = commands::decode(&commands, id, called_ms);
    // The other commands of this call have taken effect, and a retry must not reapply them.
    if let Some(failed) = failed {
        let positions = serde_json::from_str::<Vec<i64>>(&failed).unwrap_or_default();
        calls = calls.into_iter().zip(0..).filter(|(_, at)| positions.contains(at)).map(|(call, _)| call).collect();
    }
    Ok(PendingTxn { id, seq, calls })
}

/// Decodes a row of `triune.list_rejections`.
fn rejection(row: Row) -> Result<Rejection, Error> {
    let (reason, transactions, last_at_ms): (String, u64, u64) = columns(row)?;
    Ok(Rejection { reason, transactions, last_at_ms })
}

/// Removes `seq` from ascending ranges, which include both of their ends.
fn without(ranges: &[(i64, i64)], seq: i64) -> Vec<(i64, i64)> {
    let halves = ranges.iter().flat_map(|&(low, high)| [(low, high.min(seq - 1)), (low.max(seq + 1), high)]);
    let mut rest = Vec::from_iter(halves.filter(|(low, high)| low <= high));
    // Each rollback leaves a gap that is never filled. If a forgotten gap is filled after all, that call's
    // invalidations run only in commit order.
    rest.split_off(rest.len().saturating_sub(RANGES_MAX))
}

fn hex(id: &TxnId) -> String {
    format!("{:032x}", id.0)
}

fn columns<T: FromRow>(row: Row) -> Result<T, Error> {
    T::from_row_opt(row).map_err(|_| unexpected())
}

fn unexpected() -> Error {
    Error::NotInstalled("its procedures are those of another version".into())
}

/// What `triune.version()` returns after [`MIGRATION`].
const VERSION: u32 = 4;
/// A response includes no further call once it has this many invalidations.
const INVALIDATIONS_MAX: usize = 1_000;
const RANGES_MAX: usize = 1_000;
