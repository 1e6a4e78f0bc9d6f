//! Reads the outbox of a MariaDB server. Each call is one statement, which runs a procedure of `migration.sql`.
//!
//! The *outbox* is the set of tables in which committed transactions leave commands for Triune. Triune's reader calls
//! `read` for the first of them, applies these as one numbered batch, and calls `settle` to delete them. The *mark* is
//! the row with the number of the last settled batch, and with the cluster that reads the outbox.

use async_trait::async_trait;
use bytes::Bytes;
use mysql_async::prelude::{FromRow, Queryable as _};
use mysql_async::{Conn, Params, Row};
use serde_json::json;
use serde_json::value::RawValue;

use super::connector::{Connector, in_time};
use crate::source::{Backlog, Call, Error, Mark, Outbox, Page, TxnId, Waiting};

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
        // Only a call that succeeds puts the connection back. Closing it rolls back what a failed one left open.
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
        let ((cluster, batch, more_until), rows) = self.call("CALL triune.read_page(?, ?)", limits.into()).await?;
        let waiting = |row| {
            let (id, seq, commands): (_, _, Vec<u8>) = columns(row)?;
            Ok(Waiting { id: TxnId(u128::from_be_bytes(id)), seq, calls: calls(&commands) })
        };
        let transactions = rows.into_iter().map(waiting).collect::<Result<_, Error>>()?;
        Ok(Page { mark: Mark { cluster, batch }, transactions, more_until })
    }

    async fn settle(
        &mut self,
        from: &Mark,
        to: &Mark,
        applied: &[TxnId],
        rejected: &[(TxnId, String)],
    ) -> Result<bool, Error> {
        let hex = |id: &TxnId| format!("{:032x}", id.0);
        let ids = json!(Vec::from_iter(rejected.iter().map(|(id, _)| id).chain(applied).map(hex)));
        let reasons = json!(Vec::from_iter(rejected.iter().map(|(id, reason)| (hex(id), reason))));
        let values = (&from.cluster, from.batch, &to.cluster, to.batch, ids.to_string(), reasons.to_string());
        Ok(self.call("CALL triune.settle(?, ?, ?, ?, ?, ?)", values.into()).await?.0)
    }

    async fn backlog(&mut self) -> Result<Backlog, Error> {
        let ((transactions, oldest_ms, rejected), _) = self.call("CALL triune.backlog()", Params::Empty).await?;
        Ok(Backlog { transactions, oldest_ms, rejected })
    }
}

/// Decodes the argument of `triune.apply`.
fn calls(commands: &[u8]) -> Vec<Call> {
    let commands = serde_json::from_slice::<Vec<Vec<&RawValue>>>(commands).ok();
    let calls = commands.and_then(|commands| commands.iter().map(|command| call(command)).collect());
    // The server's JSON parser is more lenient than ours. An unknown command gets the row rejected, and the source goes
    // on.
    calls.unwrap_or_else(|| vec![Call { db: 0, args: vec![Bytes::from_static(b"(invalid JSON)")], invalidates: false }])
}

/// Decodes one command. A number before its name selects the cache's database.
fn call(command: &[&RawValue]) -> Option<Call> {
    let (first, rest) = command.split_first()?;
    let (db, args) = first.get().parse().map_or((0, command), |db| (db, rest));
    // Anything but a string keeps its text, so that no digit of a number is lost.
    let text = |arg: &&RawValue| match arg.get() {
        quoted if quoted.starts_with('"') => serde_json::from_str::<String>(quoted).ok().map(Bytes::from),
        other => Some(Bytes::copy_from_slice(other.as_bytes())),
    };
    Some(Call { db, args: args.iter().map(text).collect::<Option<_>>()?, invalidates: false })
}

fn columns<T: FromRow>(row: Row) -> Result<T, Error> {
    T::from_row_opt(row).map_err(|_| unexpected())
}

fn unexpected() -> Error {
    Error::NotInstalled("a procedure returned unexpected rows".into())
}
