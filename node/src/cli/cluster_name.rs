//! `triune cluster-name`: prints or sets the name that tells a cluster from others.

use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;

use super::client::Target;
use super::output::print_line;
use crate::admin::api::cluster_name::{NameRequest, PATH};

#[derive(Debug, Args)]
pub(super) struct Options {
    /// The new name, of letters, digits, '-', '_' and '.'; "" removes the name
    name: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Options { name: set, target }: Options) -> anyhow::Result<ExitCode> {
    let is_read = set.is_none();
    let name: String = target.session().call(PATH, NameRequest { set }).await?;
    if is_read {
        ensure!(!name.is_empty(), "the cluster has no name; set one with `triune cluster-name NAME`");
        print_line(&name);
    }
    Ok(ExitCode::SUCCESS)
}
