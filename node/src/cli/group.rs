//! `triune group`: shows where the groups are, and adds data groups.

use std::process::ExitCode;

use clap::Subcommand;

use super::client::Target;
use super::listing::{Format, Listing};
use super::output::print_line;
use super::upgrade::call;
use crate::across::groups::{Groups, GroupsRequest, PATH};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show each group's voters and leader, and each move with its progress
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Add data groups, which keep the records of new topics on three members each
    Add {
        /// How many
        count: u32,
        #[command(flatten)]
        target: Target,
    },
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    match action {
        Action::List { format, target } => {
            let groups = ask(&target, GroupsRequest::default()).await?;
            print_line(&if format.json { serde_json::to_string(&groups)? } else { listing(groups).render(format) });
        }
        Action::Add { count, target } => {
            let before = ask(&target, GroupsRequest::default()).await?.groups.iter().filter(|it| it.is_data).count();
            ask(&target, GroupsRequest { data_groups: Some(count.saturating_add(before as u32)) }).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn ask(target: &Target, request: GroupsRequest) -> anyhow::Result<Groups> {
    Ok(serde_json::from_str(&call::<_, String>(target, PATH, request).await?)?)
}

fn listing(Groups { groups, .. }: Groups) -> Listing<7> {
    let mut listing = Listing::new(["GROUP", "LEADER", "VOTERS", "BYTES", "TARGET", "BYTES LEFT", "WAITS FOR"]);
    for it in groups {
        let (voters, target) = (it.voters.join(",").into(), it.target.map(|names| names.join(",")).into());
        let (left, wait) = (it.bytes_left.into(), it.waits_for.into());
        listing.push([it.group.into(), it.leader.into(), voters, it.bytes.into(), target, left, wait]);
    }
    listing
}
