//! `triune upgrade`: shows the progress of a rolling upgrade, and raises the cluster version at its end.

use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::admin::AdminClient;

use super::client::Target;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::types::{Empty, MemberRelease, Upgrade, path};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show the cluster version, and the release that each member runs
    Status(Options),
    /// Raise the cluster version once all members run the new release. Older releases cannot start afterwards
    Finish(Options),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    target: Target,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    let (Action::Status(options) | Action::Finish(options)) = &action;
    let mut admin = AdminClient::new(&options.target);
    let upgrade: Upgrade = match action {
        Action::Status(_) => admin.get(path::UPGRADE).await?,
        Action::Finish(_) => admin.post(path::UPGRADE_FINISH, &Empty {}).await?,
    };
    print_line(&if options.json { serde_json::to_string(&upgrade)? } else { describe(&upgrade) });
    Ok(ExitCode::SUCCESS)
}

/// Returns a table of the members, and what the operator should do next.
fn describe(upgrade: &Upgrade) -> String {
    let mut table = Table::new(&["NAME", "RELEASE", "SUPPORTS"]);
    for MemberRelease { name, release, cluster_version_max } in &upgrade.members {
        let note = if upgrade.unreachable.contains(name) { " (unreachable)" } else { "" };
        table.push(vec![name.clone(), release.clone(), format!("up to {cluster_version_max}{note}")]);
    }

    let version = upgrade.cluster_version;
    let newest = upgrade.newest_version();
    let behind = upgrade.behind.join(", ");
    let next = if !behind.is_empty() {
        format!("Version {newest} needs a newer release on {behind}.")
    } else if version < newest {
        format!("Run `triune upgrade finish` to raise it to {newest}. Until then, you can roll back.")
    } else {
        "No member supports a newer version.".to_owned()
    };
    format!("{table}\n\nThe cluster version is {version}. {next}")
}
