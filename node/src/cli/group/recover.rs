//! `triune group recover`: continues a data group whose majority is permanently lost.

use clap::Args;

use crate::admin::api::group_recovery::{PATH, RecoverRequest, RecoverResponse};
use crate::cli::client::Target;

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// Its number, as in `triune group list`
    group: u32,
    /// Confirm that the data of its stopped voters is lost for good
    #[arg(long, required = true)]
    force: bool,
    /// If none of its voters is left, continue with empty partitions
    #[arg(long)]
    allow_empty: bool,
    /// The member whose replica continues, if a move has left several; the others are erased
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Options { group, force, allow_empty, from, target }: Options) -> anyhow::Result<String> {
    debug_assert!(force, "clap requires it");
    let RecoverResponse { heir, mut voters } =
        target.session().call(PATH, RecoverRequest { group, allow_empty, from }).await?;
    let mut text = if voters.contains(&heir) {
        format!("group {group} continues from its replica on {heir}; records that had not reached it are lost")
    } else {
        format!("group {group} continues on {heir}; its partitions are empty, unless it was being copied there")
    };
    text += "\nopen Kafka transactions are aborted, and the group gets further voters by itself";
    voters.retain(|name| *name != heir);
    if !voters.is_empty() {
        text += &format!("\nnext: remove or replace the lost members: {}", voters.join(", "));
    }
    Ok(text)
}
