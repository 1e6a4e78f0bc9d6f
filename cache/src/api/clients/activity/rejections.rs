//! Logs the requests that exceed a limit which Redis does not have. A library may hide such an error from its user.

use triune_transport::Nanos;

use super::CompletedCommand;
use crate::api::clients::connection::Connection;
use crate::model::error::{DISCARDED, ErrorCode, printable};
use crate::scripting::runtime::sha1;

/// Writes at most one warning in each [`INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct RejectionLog {
    silent_until: Nanos,
}

impl RejectionLog {
    /// Logs the command if its error has the code `LIMIT`.
    pub(super) fn record(
        &mut self,
        now: Nanos,
        conn: &Connection,
        CompletedCommand { command, args, error, .. }: CompletedCommand<'_>,
    ) {
        let Some(error) = error else { return };
        let error = error.strip_prefix(DISCARDED.as_bytes()).unwrap_or(error);
        if ErrorCode::of(error) != ErrorCode::Limit || now < self.silent_until {
            return;
        }
        self.silent_until = now.after(INTERVAL);

        let script = match (command.name, args) {
            ("eval" | "eval_ro", [_, source, ..]) => Some(sha1(source)),
            (_, [_, name, ..]) if command.runs_script() => Some(printable(name)),
            _ => None,
        };
        // A script can return any error, so the text may be long.
        let error = String::from_utf8_lossy(error.get(..ERROR_BYTES_MAX).unwrap_or(error).trim_ascii_end());
        let client = &conn.client.remote;
        tracing::warn!(%client, command = command.name, script, ?error, "a Redis request exceeds a limit");
    }
}

const INTERVAL: Nanos = Nanos::from_secs(1);
const ERROR_BYTES_MAX: usize = 256;
