//! `triune audit`: the latest entries of the audit log.

use std::process::ExitCode;

use clap::Args;
use clap::builder::PossibleValuesParser;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use triune_console::{AuditEntries, AuditEntry, utc};
use triune_listener::requests::AuditKind;

use super::admin::AdminClient;
use super::client::Target;
use super::listing::{Format, Listing};
use super::output::print_line;
use crate::admin::api::types::path;

#[derive(Debug, Args)]
#[command(after_help = "To find out who deleted the topic orders: triune audit orders")]
pub(super) struct Options {
    /// Show only entries whose operation, target, user, host or client contains this text (case-insensitive)
    text: Option<String>,
    /// Show only this kind of entry
    #[arg(long, value_parser = PossibleValuesParser::new(AuditKind::ALL.map(AuditKind::name)))]
    kind: Option<String>,
    /// Show the latest N entries
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(options: Options) -> anyhow::Result<ExitCode> {
    let mut path = format!("{}?limit={}", path::AUDIT, options.limit);
    if let Some(text) = &options.text {
        path += &format!("&find={}", utf8_percent_encode(text, NON_ALPHANUMERIC));
    }
    if let Some(kind) = &options.kind {
        path += &format!("&kind={kind}");
    }
    let audit: AuditEntries = AdminClient::new(&options.target).get(&path).await?;
    if options.format.json {
        print_line(&serde_json::to_string(&audit)?);
    } else {
        let notice = audit.eviction_notice();
        print_line(&describe(audit.entries));
        if let Some(notice) = notice {
            print_line(&notice);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(entries: Vec<AuditEntry>) -> String {
    if entries.is_empty() {
        return "No matching audit log entries.".to_owned();
    }
    let mut listing =
        Listing::new(["TIME (UTC)", "USER", "HOST", "CLIENT", "PORT", "OPERATION", "OUTCOME", "COUNT", "TARGET"]);
    for entry in entries {
        listing.push([
            utc(entry.time_ms).into(),
            entry.user.into(),
            entry.host.into(),
            entry.client_name.into(),
            entry.port.into(),
            entry.operation.into(),
            entry.outcome.into(),
            entry.count.into(),
            entry.target.into(),
        ]);
    }
    listing.to_table().to_string()
}
