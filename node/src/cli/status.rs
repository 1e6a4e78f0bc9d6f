//! `triune status`: the whole cluster, as one member finds it.

use std::io::{IsTerminal as _, Write as _, stdout};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tonic::client::Grpc;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;
use triune_console::{Cluster, Member, Role};

use super::client::{Channel, Target, refused};
use super::table::Table;
use crate::across::status::{PATH, StatusResponse};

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
    if !watch {
        let cluster = ask(&target, &mut None).await?;
        writeln!(stdout(), "{}", show(&cluster)?)?;
        let is_whole = cluster.leader.is_some() && cluster.members.iter().all(|it| it.role != Role::Unreachable);
        return Ok(if is_whole { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let (clear, mut connection) = (if stdout().is_terminal() && !json { "\x1b[H\x1b[2J" } else { "" }, None);
    loop {
        match ask(&target, &mut connection).await {
            Ok(cluster) => writeln!(stdout(), "{clear}{}", show(&cluster)?)?,
            Err(error) => eprintln!("{clear}triune: {error:#}"),
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

/// Keeps the connection as long as it works, because each login writes to the log.
async fn ask<'a>(target: &'a Target, connection: &mut Option<(&'a str, Channel)>) -> anyhow::Result<Cluster> {
    let (endpoint, channel) = match connection.take() {
        Some(kept) => kept,
        None => target.connect_any().await?,
    };
    let mut client = Grpc::new(channel.clone());
    client.ready().await?;
    let response = client.unary(Request::new(()), PATH.parse()?, ProstCodec::<(), StatusResponse>::default()).await;
    let response = response.map_err(|status| match status.code() {
        Code::Unimplemented => anyhow::anyhow!("{endpoint} is not a member of Triune with all three stores"),
        _ => refused(endpoint, &status),
    })?;
    *connection = Some((endpoint, channel));
    serde_json::from_str(&response.get_ref().json).with_context(|| format!("cannot read the answer of {endpoint}"))
}

fn text(cluster: &Cluster) -> String {
    let mut table = Table::new(&Member::COLUMNS.map(str::to_uppercase).each_ref().map(String::as_str));
    cluster.members.iter().for_each(|member| table.push(member.cells().into()));
    let problems = cluster
        .problems
        .iter()
        .map(|it| format!("\n\n{} (reported by {})\n  {}", it.text, it.members.join(", "), it.advice));
    format!("{}\n\n{table}{}", cluster.summary(), String::from_iter(problems))
}
