//! `triune group`: shows where the groups are, adds data groups and steers their moves. The cluster does the work, so
//! every command may be interrupted.

pub(super) mod add;
pub(super) mod follow;
mod recover;

use std::process::ExitCode;

use clap::Subcommand;
use triune_console::{Group, Groups, MemberLoad};
use triune_member::settings::positive_size;

use self::follow::follow;
use super::admin::AdminClient;
use super::client::Target;
use super::listing::Format;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::types::{MoveGroup, SetThrottle, path};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show each group's voters and leader, and the progress of replica moves
    List {
        /// First wait until all members have started and no moves are pending
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Add data groups, which store new topics on three members each, and can hold cache slots. This cannot be undone
    Add(add::Options),
    /// Show or set the rate limit of replica moves, or pause rebalancing
    Throttle {
        /// Rate limit per move in bytes per second, such as 16MiB. A member receives at most two replicas concurrently
        #[arg(value_parser = |text: &str| positive_size(text).map_err(|expected| format!("expected {expected}")))]
        rate: Option<u64>,
        /// Pause rebalancing. Moves that drain a member or replace a lost disk still run
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Resume rebalancing
        #[arg(long)]
        resume: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Move a group's replicas to the given members
    Move {
        /// Group ID
        group: u32,
        /// All voters after the move; the first is the preferred leader
        #[arg(long, value_name = "NAME,...", required = true)]
        #[arg(value_delimiter = ',', value_parser = crate::cli::trimmed)]
        to: Vec<String>,
        /// Return without waiting for the move to complete
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Recover a data group after a permanent loss of quorum
    Recover(recover::Options),
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let text = match action {
        Action::List { wait, format, target } => {
            let mut admin = AdminClient::new(&target);
            let groups = if wait { wait_until_balanced(&mut admin).await? } else { admin.get(path::GROUPS).await? };
            if format.json { serde_json::to_string(&groups)? } else { describe(&groups) }
        }
        Action::Add(options) => add::run(options).await?,
        Action::Throttle { rate, pause, resume, target } => {
            // `None` keeps the present value.
            let is_paused = (pause || resume).then_some(pause);
            throttle(&target, SetThrottle { bytes_per_s: rate, is_paused }).await?.summary()
        }
        Action::Move { group, to, no_wait, target } => move_group(&target, group, to, no_wait).await?,
        Action::Recover(options) => recover::run(options).await?,
    };
    print_line(&text);
    Ok(ExitCode::SUCCESS)
}

/// Returns the groups once all members have started and no moves are pending.
async fn wait_until_balanced(admin: &mut AdminClient) -> anyhow::Result<Groups> {
    let groups: Groups = admin.get(path::GROUPS_LINEARIZABLE).await?;
    for MemberLoad { id, name, .. } in groups.members.iter().filter(|member| !member.is_started) {
        eprintln!("waiting for {} to start", if name.is_empty() { id } else { name });
    }
    let is_done = |groups: &Groups| groups.is_balanced && groups.members.iter().all(|member| member.is_started);
    follow(admin, "balancing", groups, is_done).await
}

async fn throttle(target: &Target, request: SetThrottle) -> anyhow::Result<Groups> {
    let mut admin = AdminClient::new(target);
    // Reading the throttle needs no leader.
    if request.bytes_per_s.is_none() && request.is_paused.is_none() {
        return admin.get(path::GROUPS).await;
    }
    admin.post(path::GROUPS_THROTTLE, &request).await
}

/// Returns the group's row of the list.
async fn move_group(target: &Target, number: u32, to: Vec<String>, no_wait: bool) -> anyhow::Result<String> {
    let mut admin = AdminClient::new(target);
    let groups: Groups = admin.post(path::GROUPS_MOVE, &MoveGroup { group: number, to }).await?;
    if !groups.is_paused {
        eprintln!(
            "warning: the cluster may undo this move to balance its members; see `triune group throttle --pause`"
        );
    }
    let is_done = |groups: &Groups| no_wait || groups.groups.iter().all(|it| it.group != number || it.target.is_none());
    let groups = follow(&mut admin, "moving", groups, is_done).await?;
    Ok(Table::of(Group::COLUMNS, groups.groups.iter().filter(|it| it.group == number).map(Group::cells)).to_string())
}

fn describe(groups: &Groups) -> String {
    let mut text = Table::of(Group::COLUMNS, groups.groups.iter().map(Group::cells)).to_string();
    if groups.data().next().is_some() {
        text = format!("{text}\n\n{}", Table::of(MemberLoad::COLUMNS, groups.members.iter().map(MemberLoad::cells)));
    }
    format!("{text}\n\n{}", groups.summary())
}
