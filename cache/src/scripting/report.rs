//! What the commands of a job's scripts contribute to `INFO`, `MONITOR` and `ACL LOG` at the client's member.
//!
//! Scripts run at the group's leader, but the statistics are kept at the member that has the connection. So a
//! `Reporter` records each command that a script calls, and the `Report` travels back with the job's reply.

use triune_transport::Nanos;

use crate::encode_request;
use crate::messages::{CallStats, Denied, Report};

#[derive(Default)]
pub(super) struct Reporter {
    pub(super) report: Report,
    /// The last error of the running script's commands, and the position of its tally.
    last_error: Option<(Vec<u8>, usize)>,
}

impl Reporter {
    /// Counts one call of the command `name`. `time` is `None` if the command was rejected.
    pub(super) fn count(&mut self, name: &'static str, reply: &[u8], time: Option<Nanos>) {
        let code =
            reply.strip_prefix(b"-").and_then(|text| text.split(u8::is_ascii_whitespace).next()).unwrap_or_default();
        let (tallies, has_run) = (&mut self.report.tallies, time.is_some());
        let known =
            tallies.iter().position(|tally| tally.name == name && tally.code == code && tally.has_run == has_run);
        let at = known.unwrap_or_else(|| {
            tallies.push(CallStats { name: name.into(), code: code.into(), has_run, ..CallStats::default() });
            tallies.len() - 1
        });
        if let Some(tally) = tallies.get_mut(at) {
            tally.calls += 1;
            tally.nanos += time.unwrap_or_default().0;
        }
        if !code.is_empty() {
            self.last_error = Some((reply.trim_ascii_end().into(), at));
        }
    }

    /// Records whether the script's reply is the error of its last failed command. That error must be counted only
    /// once.
    pub(super) fn end_script(&mut self, reply: &[u8]) {
        let returned = self.last_error.take().filter(|(error, _)| reply.starts_with(error));
        if let Some(tally) = returned.and_then(|(_, at)| self.report.tallies.get_mut(at)) {
            tally.returned += 1;
        }
    }

    pub(super) fn deny(&mut self, denied: Denied) {
        self.report.denied.push(denied);
        self.report.denied.truncate(DENIED_MAX);
    }

    pub(super) fn monitor(&mut self, db: u8, args: &[&[u8]]) {
        if self.report.monitored.len() < MONITORED_BYTES_MAX {
            self.report.monitored.push(db);
            encode_request(args, &mut self.report.monitored);
        }
    }
}

const DENIED_MAX: usize = 16;
const MONITORED_BYTES_MAX: usize = 1 << 20;
