//! `triune topic`, `produce`, `consume` and `consumer-group`. They use the Kafka port of any member.

mod client;
pub(super) mod consume;
pub(super) mod consumer_group;
mod json;
mod lines;
pub(super) mod produce;
mod redrive;
mod settings;
mod skip;
pub(super) mod topic;

use std::io;
use std::process::ExitCode;

use crate::cli::output::print_error;

/// Reports the result of a command.
pub(super) fn finish(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader of the output, such as `head`, closed the pipe. The client never returns a socket's own error.
        Err(error) if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Reads `\t` in a separator as a tab, as kcat does.
fn with_tabs(separator: String) -> String {
    separator.replace(r"\t", "\t")
}
