//! `triune status`, and what all client commands share: connecting, errors and tables.

use std::{process::ExitCode, time::Duration};

use anyhow::Context as _;
use clap::Args;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::pb::etcdserverpb::{StatusRequest, StatusResponse, maintenance_client::MaintenanceClient};

/// The servers that a command connects to.
#[derive(Debug, Args)]
pub(super) struct Target {
    /// Comma-separated client addresses (host:port) of the members
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Seconds to wait for each response
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    timeout: u64,
}

impl Target {
    pub(super) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// In seconds.
    pub(super) const fn timeout(&self) -> u64 {
        self.timeout
    }
}

/// Runs a client command to completion on this thread.
pub(super) fn run(command: impl Future<Output = anyhow::Result<ExitCode>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.context("cannot start the runtime").and_then(|runtime| runtime.block_on(command)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("triune: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the status or the error of each endpoint. Fails if any endpoint did not answer.
pub(super) async fn status(target: Target) -> anyhow::Result<ExitCode> {
    let mut table =
        Table::new(&["ENDPOINT", "MEMBER", "VERSION", "ROLE", "TERM", "INDEX", "APPLIED", "REVISION", "SIZE"]);
    let mut code = ExitCode::SUCCESS;
    for endpoint in &target.endpoints {
        match ask_status(endpoint, target.timeout).await {
            Ok(status) => table.push(status_row(endpoint, &status)),
            Err(error) => {
                code = ExitCode::FAILURE;
                table.push(vec![endpoint.clone(), format!("{error:#}")]);
            }
        }
    }
    print_line(&table.to_string());
    Ok(code)
}

async fn ask_status(endpoint: &str, timeout_s: u64) -> anyhow::Result<StatusResponse> {
    let mut client = MaintenanceClient::new(connect(endpoint, timeout_s).await?);
    Ok(client.status(StatusRequest {}).await.map_err(|status| refused(endpoint, &status))?.into_inner())
}

pub(super) async fn connect(endpoint: &str, timeout_s: u64) -> anyhow::Result<Channel> {
    let bare = endpoint.strip_prefix("http://").unwrap_or(endpoint);
    let timeout = Duration::from_secs(timeout_s.max(1));
    let built = Endpoint::from_shared(format!("http://{bare}"))
        .with_context(|| format!("{endpoint} is not a valid host:port"))?;
    let built = built.connect_timeout(timeout).timeout(timeout);
    let checked = tokio::time::timeout(timeout, wrong_protocol(bare.trim_end_matches('/'))).await;
    if let Some(hint) = checked.ok().with_context(|| format!("{endpoint} did not answer within {timeout:?}"))? {
        anyhow::bail!("{endpoint} {hint}. Pass a member's etcd address (--etcd-addr, port 2379 by default)");
    }
    let connected = built.connect().await.map_err(anyhow::Error::new);
    // Only the root cause is informative; the outer errors say "transport error".
    connected.map_err(|error| {
        anyhow::anyhow!("cannot connect to {endpoint}: {}; check that a member is running there", error.root_cause())
    })
}

/// Starts an HTTP/2 handshake and describes the server if it speaks another protocol. A member has six ports, and
/// gRPC reports only "transport error" for five of them.
async fn wrong_protocol(addr: &str) -> Option<&'static str> {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const SETTINGS_FRAME: u8 = 4;
    let mut stream = TcpStream::connect(addr).await.ok()?;
    stream.write_all(PREFACE_AND_SETTINGS).await.ok()?;
    match stream.read_u32().await.map(u32::to_be_bytes) {
        Ok([0, _, _, SETTINGS_FRAME]) => None,
        Ok([b'-', ..]) => Some("speaks the Redis protocol"),
        _ => {
            Some("did not accept a gRPC connection; it may be a Kafka, peer or admin port, or at its connection limit")
        }
    }
}

pub(super) fn refused(endpoint: &str, status: &tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("{endpoint} returned {:?}: {}", status.code(), status.message())
}

fn status_row(endpoint: &str, status: &StatusResponse) -> Vec<String> {
    let header = status.header.unwrap_or_default();
    let role = match status.leader {
        0 => "no leader",
        leader if leader == header.member_id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    };
    vec![
        endpoint.to_owned(),
        format!("{:016x}", header.member_id),
        status.version.clone(),
        role.to_owned(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        header.revision.to_string(),
        size(status.db_size),
    ]
}

fn size(bytes: i64) -> String {
    let bytes = u64::try_from(bytes).unwrap_or(0);
    match bytes {
        0..=1_023 => format!("{bytes} B"),
        1_024..=1_048_575 => format!("{} KiB", bytes >> 10),
        1_048_576..=1_073_741_823 => format!("{} MiB", bytes >> 20),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

#[expect(clippy::print_stdout, reason = "the table is this command's product")]
pub(super) fn print_line(text: &str) {
    println!("{text}");
}

/// Columns as wide as their widest cell, two spaces apart.
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(head: &[&str]) -> Self {
        Self { rows: vec![head.iter().map(|&cell| cell.to_owned()).collect()] }
    }

    /// A row with fewer cells than the header is a remark and does not widen the columns.
    pub(super) fn push(&mut self, row: Vec<String>) {
        self.rows.push(row);
    }

    fn width(&self, column: usize) -> usize {
        let columns = self.rows.first().map_or(0, Vec::len);
        let whole = self.rows.iter().filter(|row| row.len() == columns || column == 0);
        whole.filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (at, row) in self.rows.iter().enumerate() {
            let cells =
                row.iter().enumerate().map(|(column, cell)| format!("{cell:<width$}", width = self.width(column)));
            let line = cells.collect::<Vec<_>>().join("  ");
            write!(f, "{}{}", if at == 0 { "" } else { "\n" }, line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_remarks_widen_nothing() {
        let mut table = Table::new(&["A", "BB", "C"]);
        table.push(vec!["xxx".into(), "y".into(), "z".into()]);
        table.push(vec!["q".into(), "a long remark".into()]);
        assert_eq!(table.to_string(), "A    BB  C\nxxx  y   z\nq    a long remark");
    }

    #[test]
    fn sizes_are_short() {
        for (bytes, text) in
            [(-1, "0 B"), (1023, "1023 B"), (20_480, "20 KiB"), (1 << 21, "2 MiB"), (3 << 29, "1.5 GiB")]
        {
            assert_eq!(size(bytes), text);
        }
    }
}
