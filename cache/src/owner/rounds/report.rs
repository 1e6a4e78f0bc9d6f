//! What the commands of a job's scripts contribute to `INFO`, `MONITOR` and `ACL LOG` at the client's member.

use bytes::Bytes;
use prost::Message;
use triune_transport::Nanos;

use crate::server::Server;
use crate::server::connection::Connection;
use crate::{Command, Parser, encode_request};

#[derive(Clone, PartialEq, Message)]
pub(in crate::server) struct Report {
    #[prost(message, repeated, tag = "1")]
    tallies: Vec<Tally>,
    #[prost(message, repeated, tag = "2")]
    denied: Vec<Denied>,
    /// For each of the first commands, its database in one byte and its request.
    #[prost(bytes = "vec", tag = "3")]
    monitored: Vec<u8>,
}

/// The calls of one command that had the same outcome.
#[derive(Clone, PartialEq, Message)]
pub(in crate::server) struct Tally {
    /// Empty for an unknown command.
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    /// The first word of the error, or empty.
    #[prost(bytes = "vec", tag = "2")]
    pub(in crate::server) code: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub(in crate::server) has_run: bool,
    #[prost(uint64, tag = "4")]
    pub(in crate::server) calls: u64,
    #[prost(uint64, tag = "5")]
    pub(in crate::server) nanos: u64,
    /// The errors that a script has returned. They are counted with its reply.
    #[prost(uint64, tag = "6")]
    pub(in crate::server) returned: u64,
}

/// A command that the user may not run.
#[derive(Clone, PartialEq, Message)]
pub(in crate::server) struct Denied {
    #[prost(string, tag = "1")]
    pub(in crate::server) reason: String,
    #[prost(string, tag = "2")]
    pub(in crate::server) object: String,
}

#[derive(Default)]
pub(super) struct Reporter {
    pub(super) report: Report,
    /// The last error of the running script's commands, and the position of its tally.
    last_error: Option<(Vec<u8>, usize)>,
}

impl Reporter {
    /// `time` is `None` if the command was refused.
    pub(super) fn count(&mut self, name: &'static str, reply: &[u8], time: Option<Nanos>) {
        let code =
            reply.strip_prefix(b"-").and_then(|text| text.split(u8::is_ascii_whitespace).next()).unwrap_or_default();
        let (tallies, has_run) = (&mut self.report.tallies, time.is_some());
        let known =
            tallies.iter().position(|tally| tally.name == name && tally.code == code && tally.has_run == has_run);
        let at = known.unwrap_or_else(|| {
            tallies.push(Tally { name: name.into(), code: code.into(), has_run, ..Tally::default() });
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

impl Server {
    /// Follows the record of the command that ran the scripts.
    pub(in crate::server) fn record_scripts(&mut self, conn: &Connection, report: Report) {
        for tally in &report.tallies {
            self.activity.statistics.add_calls(Command::find_row(&tally.name), tally);
        }
        report.denied.into_iter().for_each(|denied| self.log_denied(conn, denied, "lua"));
        let (mut parser, mut rest) = (Parser::default(), &*report.monitored);
        while let Some(&db) = rest.split_off_first()
            && let Ok(Some(args)) = parser.parse(rest)
            && let Ok(command) = Command::lookup(&args)
        {
            self.show_to_monitors((db, "lua"), command, &args);
            rest = rest.split_at(args.consumed).1;
        }
    }
}

const DENIED_MAX: usize = 16;
const MONITORED_BYTES_MAX: usize = 1 << 20;
