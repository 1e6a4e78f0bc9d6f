//! `triune group recover`: recovers a data group after a permanent loss of quorum.
//!
//! The cluster makes one surviving member the group's only voter. The command reports what was lost.

use clap::Args;

use crate::admin::api::types::{RecoverGroup, Recovered, path};
use crate::cli::admin::AdminClient;
use crate::cli::client::Target;

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// Group ID, as shown by `triune group list`
    group: u32,
    /// Confirm that the data of the stopped voters is permanently lost
    #[arg(long, required = true)]
    force: bool,
    /// If no voter survives, recover the group without its records and cache keys
    #[arg(long)]
    allow_empty: bool,
    /// Member to recover from, if a move left several replicas; the others are erased
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    #[command(flatten)]
    target: Target,
}

/// Returns the report to print.
pub(super) async fn run(Options { group, force, allow_empty, from, target }: Options) -> anyhow::Result<String> {
    let request = RecoverGroup { group, force, allow_empty, from };
    let Recovered { survivor, former_voters } = AdminClient::new(&target).post(path::GROUPS_RECOVER, &request).await?;

    let mut text = if former_voters.contains(&survivor) {
        format!("group {group} continues from its replica on {survivor}; records that had not reached it are lost")
    } else {
        format!(
            "group {group} continues on {survivor}; its records and keys are lost, unless it was being copied there"
        )
    };
    text += "\nopen Kafka transactions are aborted, and new voters are added automatically";
    let lost = Vec::from_iter(former_voters.into_iter().filter(|name| *name != survivor));
    if !lost.is_empty() {
        text += &format!("\nnext: remove or replace the lost members: {}", lost.join(", "));
    }
    Ok(text)
}
