//! `triune upgrade`: shows how far a rolling upgrade is, and raises the cluster version at its end.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use triune_member::system::MemberRecord;

use super::client::Target;
use super::output::print_line;
use super::table::Table;
use crate::admin::api::upgrade::{PATH, UpgradeRequest, UpgradeResponse};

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
    let finish = matches!(action, Action::Finish(_));
    let (Action::Status(options) | Action::Finish(options)) = action;
    let response = options.target.session().call(PATH, UpgradeRequest { finish }).await?;
    print_line(&if options.json { to_json(&response).to_string() } else { describe(&response) });
    Ok(ExitCode::SUCCESS)
}

fn version_max(member: &MemberRecord) -> u32 {
    member.version_max().0.into()
}

impl UpgradeResponse {
    fn newest(&self) -> u32 {
        self.members.iter().map(version_max).fold(self.cluster_version, u32::max)
    }

    fn behind(&self) -> Vec<&str> {
        self.members.iter().filter(|it| version_max(it) < self.newest()).map(|it| it.name.as_str()).collect()
    }
}

fn describe(response: &UpgradeResponse) -> String {
    let mut table = Table::new(&["NAME", "RELEASE", "UNDERSTANDS"]);
    for member in &response.members {
        let note = if response.unreachable.contains(&member.name) { " (unreachable)" } else { "" };
        table.push(vec![member.name.clone(), member.version.clone(), format!("up to {}{note}", version_max(member))]);
    }
    let (version, newest, behind) = (response.cluster_version, response.newest(), response.behind().join(", "));
    let next = if !behind.is_empty() {
        format!("Version {newest} needs a newer release on {behind}.")
    } else if version < newest {
        format!("Run `triune upgrade finish` to raise it to {newest}. Until then, you can go back.")
    } else {
        "No member understands a newer one.".to_owned()
    };
    format!("{table}\n\nThe cluster version is {version}. {next}")
}

fn to_json(response: &UpgradeResponse) -> Value {
    let member =
        |it: &MemberRecord| json!({ "name": it.name, "release": it.version, "cluster_version_max": version_max(it) });
    let members: Vec<_> = response.members.iter().map(member).collect();
    json!({ "cluster_version": response.cluster_version, "members": members, "behind": response.behind(), "unreachable": response.unreachable })
}
