//! `triune status`: the whole cluster, as one member sees it. That member polls all others, so the command needs no
//! leader.

use std::io::{ErrorKind, IsTerminal as _, Write as _, stdout};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use triune_console::{Cluster, Member, Restart, Role};

use super::admin::AdminClient;
use super::client::Target;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::types::path;
use crate::printable::{printable, printable_lines};

#[derive(Debug, Args)]
#[command(after_help = "The exit status is 1 if there is no leader, or if a member is unreachable.\n\n\
    With --check it is 0 if there is no problem, 3 if there are only warnings, and 4 if a restart is unsafe. After 0 and \
    3, any one member can be restarted. It is 1 if the status cannot be read.")]
pub(super) struct Options {
    /// Refresh every two seconds
    #[arg(long)]
    watch: bool,
    /// Let the exit status say whether there are problems, and whether a restart is safe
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
    Ok(if options.check { check(&cluster) } else { check_reachability(&cluster) })
}

fn check(cluster: &Cluster) -> ExitCode {
    if !cluster.is_restart_safe() {
        ExitCode::from(EXIT_RESTART_UNSAFE)
    } else if cluster.problems.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(EXIT_WARNINGS)
    }
}

fn check_reachability(cluster: &Cluster) -> ExitCode {
    let is_whole = cluster.leader.is_some() && cluster.members.iter().all(|member| member.role != Role::Unreachable);
    if is_whole { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the status until stdout is closed. A failed request is only reported, because the member may come back.
async fn watch(admin: &mut AdminClient, options: &Options) -> anyhow::Result<ExitCode> {
    let clear_screen = if stdout().is_terminal() && !options.json { "\x1b[H\x1b[2J" } else { "" };
    loop {
        match admin.get(path::STATUS).await {
            Ok(cluster) => match writeln!(stdout(), "{clear_screen}{}", printable_lines(&render(&cluster, options)?)) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                written => written?,
            },
            Err(error) => eprintln!("{clear_screen}triune: {}", printable_lines(&format!("{error:#}"))),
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
        let [what, advice] = [&problem.text, &problem.advice].map(|text| printable(text));
        text += &format!("\n\n{what} (reported by {})\n  {advice}", problem.members.join(", "));
    }
    let obstacles = cluster.problems.iter().filter(|problem| problem.restart != Restart::Safe);
    let obstacles = Vec::from_iter(obstacles.map(|problem| problem.text.as_str()));
    if !obstacles.is_empty() {
        text += &format!("\n\nA restart is unsafe: {}.", obstacles.join("; "));
    }
    Ok(text)
}

const EXIT_WARNINGS: u8 = 3;
const EXIT_RESTART_UNSAFE: u8 = 4;
