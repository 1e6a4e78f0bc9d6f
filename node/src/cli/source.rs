//! `triune source`: prints the migration for a SQL database, and lists, resumes and forgets sources.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use triune_txn::source::Report;

use super::client::Target;
use super::listing::Format;
use super::output::print_line;
use super::table::Table;
use crate::sources::{PATH, SourcesRequest, SourcesResponse};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Print the SQL migration that installs the outbox and its functions in a database
    Sql {
        /// The kind of database
        dialect: Dialect,
    },
    /// Show each source's state, backlog and rejections
    List(Options),
    /// Continue a stopped source. This accepts the risk that its reason describes; see `triune source list`
    Resume {
        /// The source, as in --source NAME=URL
        name: String,
        #[command(flatten)]
        options: Options,
    },
    /// Delete what the cluster remembers of a source that was removed from the settings
    Forget {
        /// The source, as `triune source list` shows it
        name: String,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Dialect {
    Postgres,
    #[cfg(feature = "mariadb")]
    Mariadb,
}

impl Dialect {
    fn migration(self) -> &'static str {
        match self {
            Self::Postgres => triune_txn::postgres::MIGRATION,
            #[cfg(feature = "mariadb")]
            Self::Mariadb => triune_txn::mariadb::MIGRATION,
        }
    }
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let (resume, forget, Options { format, target }) = match action {
        Action::Sql { dialect } => {
            print_line(dialect.migration().trim_end());
            return Ok(ExitCode::SUCCESS);
        }
        Action::List(options) => (None, None, options),
        Action::Resume { name, options } => (Some(name), None, options),
        Action::Forget { name, options } => (None, Some(name), options),
    };
    let SourcesResponse { reports } = target.session().call(PATH, SourcesRequest { resume, forget }).await?;
    if format.json {
        print_line(&Value::from_iter(reports.iter().map(to_json)).to_string());
        return Ok(ExitCode::SUCCESS);
    }
    let mut table = Table::new(&["NAME", "STATE", "APPLIED", "BACKLOG", "OLDEST", "REJECTED"]);
    reports.iter().for_each(|report| table.push(row(report)));
    print_line(&table.to_string());
    for report in &reports {
        if let (state, Some(reason)) = report.state() {
            print_line(&format!("\n{} is {state}: {reason}", report.name));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn to_json(report: &Report) -> Value {
    let (state, reason) = report.state();
    json!({
        "name": report.name,
        "state": state,
        "reason": reason,
        "applied": report.cursor.as_ref().map_or(0, |cursor| cursor.applied),
        "backlog": report.backlog.map(|backlog| backlog.transactions),
        "oldest_ms": report.backlog.map(|backlog| backlog.oldest_ms),
        "rejected": report.backlog.map(|backlog| backlog.rejected),
    })
}

fn row(report: &Report) -> Vec<String> {
    let applied = report.cursor.as_ref().map_or(0, |cursor| cursor.applied);
    let backlog = report.backlog.map_or(["-"; 3].map(str::to_owned), |backlog| {
        let oldest = format!("{:.1}s", backlog.oldest_ms as f64 / 1_000.0);
        [backlog.transactions.to_string(), oldest, backlog.rejected.to_string()]
    });
    [report.name.clone(), report.state().0.to_owned(), applied.to_string()].into_iter().chain(backlog).collect()
}
