//! Reads the outbox of a PostgreSQL database. Each call is one statement, which runs a function of `migration.sql`.
//!
//! The *outbox* is the set of tables in which committed transactions leave commands for Triune. Triune's reader calls
//! `read` for the first of them, applies these as one numbered batch, and calls `settle` to delete them. The *mark* is
//! the row with the number of the last settled batch, and with the cluster that reads the outbox.

use async_trait::async_trait;
use bytes::Bytes;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, ToSql, Type};

use super::connector::{self, Connector, Session};
use crate::source::{Backlog, Call, Error, Mark, Outbox, Page, TxnId, Waiting};

/// The SQL script that creates the schema `triune`. It needs no extension or superuser, and can be run again.
pub const MIGRATION: &str = include_str!("migration.sql");

/// The [`Outbox`] of a database that has run [`MIGRATION`]. Its role needs the rights of `triune.grant_source`.
#[derive(Debug)]
pub struct PostgresOutbox {
    connector: Connector,
    session: Option<Session>,
    /// Lets the next read skip deleted rows. Only `triune.read` interprets it, and ignores one of another server.
    hint: Option<String>,
}

impl PostgresOutbox {
    /// Creates the outbox. It connects at the first call.
    pub fn new(connector: Connector) -> Self {
        Self { connector, session: None, hint: None }
    }

    /// Returns the last row of the result, and the rows before it.
    async fn query(
        &mut self,
        statement: &str,
        values: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<(Row, Vec<Row>), Error> {
        // Only a call that succeeds puts the session back. After any other, the primary may be another host.
        let session = match self.session.take().filter(|session| !session.is_closed()) {
            Some(session) => session,
            None => self.connector.connect().await.map_err(classify)?,
        };
        let mut rows = session.query(statement, values).await.map_err(classify)?;
        self.session = Some(session);
        let last = rows.pop().ok_or_else(|| Error::NotInstalled("a function returned no row".into()))?;
        Ok((last, rows))
    }
}

#[async_trait]
impl Outbox for PostgresOutbox {
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, Error> {
        let [transactions_max, bytes_max] =
            [transactions_max, bytes_max].map(|max| i32::try_from(max).unwrap_or(i32::MAX));
        let hint = self.hint.clone();
        let values = [(&transactions_max as _, Type::INT4), (&bytes_max as _, Type::INT4), (&hint as _, Type::TEXT)];
        let (state, calls) = self.query("SELECT * FROM triune.read($1, $2, $3)", &values).await?;

        // Each row is one call, and the rows of a transaction are adjacent.
        let mut transactions = Vec::<Waiting>::new();
        for row in &calls {
            let id =
                get::<&[u8]>(row, "id")?.try_into().map_err(|_| Error::NotInstalled("an id is not a UUID".into()))?;
            let id = TxnId(u128::from_be_bytes(id));
            match transactions.last_mut() {
                Some(last) if last.id == id => last.calls.extend(call(row)?),
                _ => {
                    transactions.push(Waiting { id, seq: count(row, "commit_seq")?, calls: Vec::from_iter(call(row)?) })
                }
            }
        }

        let mark = Mark { cluster: get(&state, "cluster")?, batch: count(&state, "batch")? };
        let more_until = get::<Option<i64>>(&state, "more_until")?.map(i64::cast_unsigned);
        self.hint = get(&state, "hint")?;
        Ok(Page { mark, transactions, more_until })
    }

    async fn settle(
        &mut self,
        from: &Mark,
        to: &Mark,
        applied: &[TxnId],
        rejected: &[(TxnId, String)],
    ) -> Result<bool, Error> {
        // The rejected ids come first, so that they line up with `reasons`.
        let ids: Vec<_> = rejected.iter().map(|(id, _)| id).chain(applied).map(TxnId::to_string).collect();
        let reasons: Vec<_> = rejected.iter().map(|(_, reason)| printable(reason)).collect();
        let [from_batch, to_batch] = [from.batch, to.batch].map(u64::cast_signed);
        let values = [
            (&from.cluster as _, Type::TEXT),
            (&from_batch as _, Type::INT8),
            (&to.cluster as _, Type::TEXT),
            (&to_batch as _, Type::INT8),
            (&ids as _, Type::TEXT_ARRAY),
            (&reasons as _, Type::TEXT_ARRAY),
        ];
        get(&self.query("SELECT triune.settle($1, $2, $3, $4, $5, $6)", &values).await?.0, "settle")
    }

    async fn backlog(&mut self) -> Result<Backlog, Error> {
        let (row, _) = self.query("SELECT * FROM triune.backlog()", &[]).await?;
        Ok(Backlog {
            transactions: count(&row, "transactions")?,
            oldest_ms: count(&row, "oldest_ms")?,
            rejected: count(&row, "rejected")?,
        })
    }
}

/// Returns `None` for the row of a transaction without calls.
fn call(row: &Row) -> Result<Option<Call>, Error> {
    let Some(args) = get::<Option<Vec<&[u8]>>>(row, "args")? else { return Ok(None) };
    Ok(Some(Call {
        // Only an edit by hand makes a number out of range. `u8::MAX` is no valid database, so the transaction is
        // rejected and the source goes on.
        db: get::<i16>(row, "db")?.try_into().unwrap_or(u8::MAX),
        args: args.into_iter().map(Bytes::copy_from_slice).collect(),
        invalidates: get(row, "invalidates")?,
    }))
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
