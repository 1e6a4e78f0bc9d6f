//! `triune slow` and `triune top`: the slow requests, and the hottest keys, topics and clients, of the whole cluster.

use std::process::ExitCode;

use clap::Args;
use serde_json::Value;
use triune_console::{HotClient, HotName, Hottest, SlowRequest, SlowRequests, size, utc};

use super::admin::AdminClient;
use super::client::Target;
use super::listing::{Format, Listing};
use super::output::print_line;
use crate::admin::api::types::path;

#[derive(Debug, Args)]
#[command(after_help = STAGES)]
pub(super) struct SlowOptions {
    /// Show the latest N requests
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "The rates are estimates, over the last 10 to 20 seconds.")]
pub(super) struct TopOptions {
    /// Show N rows per port in each table
    #[arg(long, value_name = "N", default_value_t = 5)]
    limit: usize,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn slow(options: SlowOptions) -> anyhow::Result<ExitCode> {
    let mut slow: SlowRequests = AdminClient::new(&options.target).get(path::REQUESTS_SLOW).await?;
    slow.requests.truncate(options.limit);
    warn_of(&slow.unreachable);
    print_line(&if options.format.json { serde_json::to_string(&slow)? } else { describe_slow(&slow.requests) });
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn top(options: TopOptions) -> anyhow::Result<ExitCode> {
    let mut top: Hottest = AdminClient::new(&options.target).get(path::REQUESTS_TOP).await?;
    top.limit_each_port(options.limit);
    warn_of(&top.unreachable);
    print_line(&if options.format.json { serde_json::to_string(&top)? } else { describe_top(&top) });
    Ok(ExitCode::SUCCESS)
}

fn warn_of(unreachable: &[String]) {
    if !unreachable.is_empty() {
        eprintln!("warning: results are missing from unreachable members: {}", unreachable.join(", "));
    }
}

fn describe_slow(requests: &[SlowRequest]) -> String {
    if requests.is_empty() {
        return "No slow requests since the members started.".to_owned();
    }
    let mut listing = Listing::new([
        "STARTED (UTC)",
        "MEMBER",
        "PORT",
        "OPERATION",
        "OUTCOME",
        "MS",
        "WAIT",
        "REPLICATE",
        "SYNC",
        "APPLY",
        "USER",
        "CLIENT",
        "KEY OR TOPIC",
    ]);
    let ms = |us: u64| Value::from((us + 500) / 1000);
    for request in requests {
        let others = if request.count > 1 { format!(" +{}", request.count - 1) } else { String::new() };
        let client_name = request.client_name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        listing.push([
            utc(request.began_ms).into(),
            request.member.as_str().into(),
            request.port.as_str().into(),
            format!("{}{others}", request.operation).into(),
            request.outcome.as_str().into(),
            ms(request.duration_us),
            ms(request.waiting_us),
            ms(request.replicating_us),
            ms(request.syncing_us),
            ms(request.applying_us),
            request.user.clone().into(),
            format!("{}{client_name}", request.client).into(),
            request.name.as_ref().map(|name| with_database(name, request.database)).into(),
        ]);
    }
    listing.to_table().to_string()
}

fn describe_top(top: &Hottest) -> String {
    if top.clients.is_empty() {
        return "No requests in the last 10 seconds.".to_owned();
    }
    let mut tables = vec![describe_clients(&top.clients)];
    for (column, names) in [("KEY", &top.keys), ("TOPIC", &top.topics)] {
        if !names.is_empty() {
            tables.push(describe_names(column, names));
        }
    }
    tables.join("\n\n")
}

fn describe_clients(clients: &[HotClient]) -> String {
    let mut listing = Listing::new(["REQUESTS/S", "BYTES/S", "PORT", "USER", "HOST", "TCP PORT", "MEMBERS", "CLIENT"]);
    for client in clients {
        listing.push([
            requests_cell(client.rate.requests_per_s),
            bytes_cell(client.rate.bytes_per_s),
            client.port.as_str().into(),
            client.user.clone().into(),
            client.host.as_str().into(),
            client.last_tcp_port.into(),
            client.members.join(",").into(),
            client.client_name.clone().into(),
        ]);
    }
    listing.to_table().to_string()
}

fn describe_names(column: &'static str, names: &[HotName]) -> String {
    let mut listing = Listing::new(["REQUESTS/S", "BYTES/S", "PORT", column]);
    for HotName { port, database, name, rate } in names {
        listing.push([
            requests_cell(rate.requests_per_s),
            bytes_cell(rate.bytes_per_s),
            port.as_str().into(),
            with_database(name, *database).into(),
        ]);
    }
    listing.to_table().to_string()
}

fn requests_cell(per_s: f64) -> Value {
    format!("{per_s:.0$}", usize::from(per_s < 10.0)).into()
}

/// Traffic is not measured for cache keys.
fn bytes_cell(per_s: f64) -> Value {
    (per_s > 0.0).then(|| size(per_s.ceil() as u64)).into()
}

fn with_database(name: &str, database: Option<u8>) -> String {
    database.map_or_else(|| name.to_owned(), |database| format!("{name} (db {database})"))
}

const STAGES: &str = "\
Requests that reached their member's --slow-request-threshold. Latency breakdown, in ms:
  WAIT       waiting for a leader, authentication, a locked key, or CPU
  REPLICATE  the network and the other members' disks
  SYNC       this member's disk
  APPLY      applying earlier entries and this request
`set +15` is a batch of 16 requests from one connection.";
