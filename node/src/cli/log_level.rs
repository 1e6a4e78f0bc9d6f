//! `triune log-level`: prints or changes what running members log.

use std::process::ExitCode;

use clap::Args;

use super::admin::AdminClient;
use super::client::Target;
use super::output::print_line;
use crate::admin::api::types::{Levels, NewLevel, path};

#[derive(Debug, Args)]
#[command(
    after_help = "Applies to each member in --endpoints, and works without a leader. A change lasts until the member restarts."
)]
pub(super) struct Options {
    /// error, warn, info, debug or trace, or comma-separated target=level pairs
    level: Option<String>,
    /// Reset to the configured level
    #[arg(long, conflicts_with = "level")]
    reset: bool,
    #[command(flatten)]
    target: Target,
}

/// Continues after a member fails, because the others' logs may be needed to diagnose that failure.
pub(super) async fn run(Options { level, reset, target }: Options) -> anyhow::Result<ExitCode> {
    let change = (reset || level.is_some()).then_some(NewLevel { level });
    let mut code = ExitCode::SUCCESS;
    for endpoint in target.endpoints() {
        let mut admin = AdminClient::new(&target.with_endpoints(vec![endpoint.clone()]));
        let answer = match &change {
            Some(change) => admin.post(path::LOG_LEVEL, change).await,
            None => admin.get(path::LOG_LEVEL).await,
        };
        match answer {
            Ok(Levels { level, configured }) if level == configured => print_line(&format!("{endpoint}  {level}")),
            Ok(Levels { level, configured }) => print_line(&format!("{endpoint}  {level} (configured: {configured})")),
            Err(error) => {
                super::output::print_error(&error);
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}
