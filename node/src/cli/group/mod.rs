//! `triune group`: shows where the groups are, adds data groups and steers their moves. The cluster does the work, so
//! every command may be interrupted.

pub(super) mod add;
pub(super) mod follow;
mod recover;

use std::process::ExitCode;

use clap::Subcommand;
use triune_console::{Group, Groups, Share};
use triune_member::settings::positive_size;

use self::follow::{ask, follow};
use super::client::Target;
use super::listing::Format;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::groups::GroupsRequest;

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show each group's voters and leader, and each move with its progress
    List {
        /// First wait until all members have started and nothing is to move
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Add data groups, which keep the records of new topics on three members each. This cannot be undone
    Add(add::Options),
    /// Show or set how fast groups move, or pause the balancing
    Pace {
        /// Bytes per second for each copy, such as 16MiB. A member receives at most two copies at once
        #[arg(value_parser = |text: &str| positive_size(text).map_err(|expected| format!("expected {expected}")))]
        rate: Option<u64>,
        /// Begin moves only to drain a member or to replace a lost disk
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Balance the groups again
        #[arg(long)]
        resume: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Move a group to the members that you choose
    Move {
        /// Its number
        group: u32,
        /// All its voters after the move; the first should lead
        #[arg(long, value_name = "NAME,...", value_delimiter = ',', required = true)]
        to: Vec<String>,
        /// Return at once instead of waiting until it has moved
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Continue a data group after most of its voters are permanently lost
    Recover(recover::Options),
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    print_line(&match action {
        Action::List { wait, format, target } => {
            let mut session = target.session();
            let mut groups = ask(&mut session, GroupsRequest { is_linearizable: wait, ..<_>::default() }).await?;
            if wait {
                for Share { id, name, .. } in groups.members.iter().filter(|it| !it.is_started) {
                    eprintln!("waiting for {} to start", if name.is_empty() { id } else { name });
                }
                let is_done = |groups: &Groups| groups.is_balanced && groups.members.iter().all(|it| it.is_started);
                groups = follow(&mut session, "balancing", groups, is_done).await?;
            }
            if format.json { serde_json::to_string(&groups)? } else { describe(&groups) }
        }
        Action::Add(options) => add::run(options).await?,
        Action::Pace { rate, pause, resume, target } => {
            let is_paused = (pause || resume).then_some(pause);
            let request = GroupsRequest { bytes_per_s: rate, is_paused, ..GroupsRequest::default() };
            ask(&mut target.session(), request).await?.summary()
        }
        Action::Move { group, to, no_wait, target } => move_group(&target, group, to, no_wait).await?,
        Action::Recover(options) => recover::run(options).await?,
    });
    Ok(ExitCode::SUCCESS)
}

async fn move_group(target: &Target, number: u32, to: Vec<String>, no_wait: bool) -> anyhow::Result<String> {
    let mut session = target.session();
    let groups = ask(&mut session, GroupsRequest { move_group: Some(number), to, ..GroupsRequest::default() }).await?;
    if !groups.is_paused {
        eprintln!("warning: the cluster may undo this move to balance its members; see `triune group pace --pause`");
    }
    let is_done = |groups: &Groups| no_wait || groups.groups.iter().all(|it| it.group != number || it.target.is_none());
    let groups = follow(&mut session, "moving", groups, is_done).await?;
    Ok(Table::of(Group::COLUMNS, groups.groups.iter().filter(|it| it.group == number).map(Group::cells)).to_string())
}

fn describe(groups: &Groups) -> String {
    let mut text = Table::of(Group::COLUMNS, groups.groups.iter().map(Group::cells)).to_string();
    if groups.data().next().is_some() {
        text = format!("{text}\n\n{}", Table::of(Share::COLUMNS, groups.members.iter().map(Share::cells)));
    }
    format!("{text}\n\n{}", groups.summary())
}
