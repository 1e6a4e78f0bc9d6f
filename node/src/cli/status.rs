//! `triune status`: the whole cluster, as one member sees it. That member polls all others, so the command needs no
//! leader.

use std::io::{ErrorKind, IsTerminal as _, Write as _, stdout};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use triune_console::{Cluster, Member, Role};

use super::admin::AdminClient;
use super::client::Target;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::types::path;

#[derive(Debug, Args)]
#[command(after_help = "The exit status is 1 if there is no leader, or if a member is unreachable. See also --check.")]
pub(super) struct Options {
    /// Refresh every two seconds
    #[arg(long)]
    watch: bool,
    /// Also exit with status 1 if any problem is listed
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    /// Print JSON, including recent events
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(options: Options) -> anyhow::Result<ExitCode> {
    let mut admin = AdminClient::new(&options.target);
    if options.watch {
        return watch(&mut admin, &options).await;
    }
    let cluster: Cluster = admin.get(path::STATUS).await?;
    print_line(&render(&cluster, &options)?);
    let is_whole = cluster.leader.is_some() && cluster.members.iter().all(|member| member.role != Role::Unreachable);
    let fails_check = options.check && !cluster.problems.is_empty();
    Ok(if is_whole && !fails_check { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints the status until stdout is closed. A failed request is only reported, because the member may come back.
async fn watch(admin: &mut AdminClient, options: &Options) -> anyhow::Result<ExitCode> {
    let clear_screen = if stdout().is_terminal() && !options.json { "\x1b[H\x1b[2J" } else { "" };
    loop {
        match admin.get(path::STATUS).await {
            Ok(cluster) => match writeln!(stdout(), "{clear_screen}{}", render(&cluster, options)?) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                written => written?,
            },
            Err(error) => eprintln!("{clear_screen}triune: {error:#}"),
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

fn render(cluster: &Cluster, options: &Options) -> serde_json::Result<String> {
    if options.json {
        return serde_json::to_string(cluster);
    }
    let table = Table::of(Member::COLUMNS, cluster.members.iter().map(Member::cells));
    let mut text = format!("{}\n\n{table}", cluster.summary());
    for problem in &cluster.problems {
        text += &format!("\n\n{} (reported by {})\n  {}", problem.text, problem.members.join(", "), problem.advice);
    }
    Ok(text)
}
