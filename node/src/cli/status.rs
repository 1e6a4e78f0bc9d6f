//! `triune status`: the whole cluster, as one member finds it.

use std::io::{ErrorKind, IsTerminal as _, Write as _, stdout};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use triune_console::{Cluster, Member, Role};

use super::client::{Session, Target};
use super::output::print_line;
use super::table::Table;
use crate::admin::api::status::{PATH, StatusResponse};

#[derive(Debug, Args)]
#[command(after_help = "The exit status is 1 if there is no leader, or if a member is unreachable.")]
pub(super) struct Options {
    /// Show it again every two seconds
    #[arg(long)]
    watch: bool,
    /// Print JSON, with the recent events
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Options { watch, json, target }: Options) -> anyhow::Result<ExitCode> {
    let show = |cluster: &Cluster| if json { serde_json::to_string(cluster) } else { Ok(text(cluster)) };
    let mut session = target.session();
    if !watch {
        let cluster = ask(&mut session).await?;
        print_line(&show(&cluster)?);
        let is_whole = cluster.leader.is_some() && cluster.members.iter().all(|it| it.role != Role::Unreachable);
        return Ok(if is_whole { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let clear = if stdout().is_terminal() && !json { "\x1b[H\x1b[2J" } else { "" };
    loop {
        match ask(&mut session).await {
            Ok(cluster) => match writeln!(stdout(), "{clear}{}", show(&cluster)?) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                written => written?,
            },
            Err(error) => eprintln!("{clear}triune: {error:#}"),
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

async fn ask(session: &mut Session<'_>) -> anyhow::Result<Cluster> {
    let StatusResponse { json } = session.call(PATH, ()).await?;
    serde_json::from_str(&json).context("cannot read the status")
}

fn text(cluster: &Cluster) -> String {
    let table = Table::of(Member::COLUMNS, cluster.members.iter().map(Member::cells));
    let problems = cluster
        .problems
        .iter()
        .map(|it| format!("\n\n{} (reported by {})\n  {}", it.text, it.members.join(", "), it.advice));
    format!("{}\n\n{table}{}", cluster.summary(), String::from_iter(problems))
}
