//! `triune cluster-name`: prints or sets the cluster's name.

use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;

use super::admin::AdminClient;
use super::client::Target;
use super::output::print_line;
use crate::admin::api::types::{Name, path};

#[derive(Debug, Args)]
pub(super) struct Options {
    /// New name, consisting of letters, digits, '-', '_' and '.'; "" removes the name
    name: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Options { name, target }: Options) -> anyhow::Result<ExitCode> {
    let mut admin = AdminClient::new(&target);
    if let Some(name) = name {
        admin.post::<Name>(path::CLUSTER_NAME, &Name { name }).await?;
    } else {
        let Name { name } = admin.get(path::CLUSTER_NAME).await?;
        ensure!(!name.is_empty(), "the cluster has no name; set one with `triune cluster-name NAME`");
        print_line(&name);
    }
    Ok(ExitCode::SUCCESS)
}
