//! `triune source`: prints the migration for a SQL database, and lists, resumes, retries and forgets sources.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::admin::AdminClient;

use super::client::Target;
use super::listing::Format;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::types::{Name, ResumeSource, Retried, SourceStatus, path};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Print the SQL migration that installs the outbox and its functions in a database
    Sql {
        /// SQL dialect
        #[arg(ignore_case = true)]
        dialect: Dialect,
    },
    /// Show each source's state, backlog and rejections
    List(Options),
    /// Resume a stopped source, accepting the risk that `triune source list` describes
    Resume {
        /// Source name, as in --source NAME=URL
        name: String,
        /// Give up the calls that are missing from the database, or that the old cluster applied after a restored backup
        #[arg(long)]
        skip: bool,
        #[command(flatten)]
        options: Options,
    },
    /// Requeue the transactions in triune.rejected, ahead of the backlog
    Retry {
        /// Source name, as in --source NAME=URL
        name: String,
        #[command(flatten)]
        options: Options,
    },
    /// Delete the stored state of a source that is no longer configured
    Forget {
        /// Source name, as shown by `triune source list`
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
    match action {
        Action::Sql { dialect } => print_line(dialect.migration().trim_end()),
        Action::List(options) => {
            let sources: Vec<SourceStatus> = AdminClient::new(&options.target).get(path::SOURCES).await?;
            print(&sources, options.format)?;
        }
        Action::Resume { name, skip, options } => {
            change(path::SOURCES_RESUME, &ResumeSource { name, skip }, &options).await?
        }
        Action::Retry { name, options } => retry(name, &options).await?,
        Action::Forget { name, options } => change(path::SOURCES_FORGET, &Name { name }, &options).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Changes one source, and prints all of them.
async fn change(path: &str, request: &(impl Serialize + Sync), options: &Options) -> anyhow::Result<()> {
    let sources: Vec<SourceStatus> = AdminClient::new(&options.target).post(path, request).await?;
    print(&sources, options.format)
}

async fn retry(name: String, options: &Options) -> anyhow::Result<()> {
    let retried: Retried = AdminClient::new(&options.target).post(path::SOURCES_RETRY, &Name { name }).await?;
    if options.format.json {
        print_line(&serde_json::to_string(&retried)?);
    } else {
        let noun = if retried.transactions == 1 { "transaction" } else { "transactions" };
        print_line(&format!("requeued {} {noun}", retried.transactions));
    }
    Ok(())
}

fn print(sources: &[SourceStatus], format: Format) -> anyhow::Result<()> {
    if format.json {
        print_line(&serde_json::to_string(sources)?);
        return Ok(());
    }
    let mut table = Table::new(&["NAME", "STATE", "APPLIED", "BACKLOG", "OLDEST", "REJECTED"]);
    for source in sources {
        table.push(row(source));
    }
    print_line(&table.to_string());
    for SourceStatus { name, state, reason, tracking_failure, rejected, .. } in sources {
        if let Some(reason) = reason {
            print_line(&format!("\n{name} is {state}: {reason}"));
        }
        match state.as_str() {
            "stopped" => {
                print_line(&format!("Unless this is a drill, correct that and run `triune source resume {name}`"))
            }
            "removed" => print_line(&format!("\n{name} is not read, because the leader has no --source {name}=URL")),
            _ => {}
        }
        if rejected.is_some_and(|count| count > 0) {
            print_line(&format!(
                "\n{name} has rejected transactions. `SELECT reason FROM triune.rejected` says why, and \
                 `triune source retry {name}` requeues them"
            ));
        }
        if let Some(failure) = tracking_failure {
            print_line(&format!("\n{name} has a problem with a tracked table: {failure}"));
        }
    }
    Ok(())
}

fn row(source: &SourceStatus) -> Vec<String> {
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    vec![
        source.name.clone(),
        source.state.clone(),
        source.applied.to_string(),
        or_dash(source.backlog.map(|count| count.to_string())),
        or_dash(source.oldest_ms.map(|ms| format!("{:.1}s", ms as f64 / 1_000.0))),
        or_dash(source.rejected.map(|count| count.to_string())),
    ]
}
