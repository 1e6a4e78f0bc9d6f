//! Records the commands of this member's clients: for `INFO`, `LATENCY`, `SLOWLOG` and `MONITOR`.
//!
//! A command is recorded once, when it has its reply. Its duration includes the time at another member or in the log.
//! Blocking and paused commands do not count their wait.
//!
//! The hot path reads no clock for this. Short string commands are only tallied, and then share the time between the
//! two readings that the lease needs anyway.

mod latency;
mod monitor;
mod slowlog;
mod statistics;

use std::collections::BTreeSet;

use triune_transport::Nanos;

use self::latency::Spikes;
use self::slowlog::Slowlog;
use self::statistics::Statistics;
use super::connection::Connection;
use super::message::{Reply, Status};
use super::{ConnectionId, Server};
use crate::{Command, Parser};

#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) statistics: Statistics,
    pub(super) monitors: BTreeSet<ConnectionId>,
    slowlog: Slowlog,
    spikes: Spikes,
}

/// A command that has its reply.
#[derive(Clone, Copy)]
pub(super) struct Answered<'a> {
    pub(super) command: &'static Command,
    pub(super) args: &'a [&'a [u8]],
    /// The text of an error reply, without the leading `-`.
    pub(super) error: Option<&'a [u8]>,
    pub(super) duration: Nanos,
}

/// How far a command has come at its client's member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Stage {
    /// An error now is a rejection.
    #[default]
    Received,
    Admitted(&'static Command),
    /// It was recorded already, or `EXEC` will do that.
    Recorded,
}

impl Server {
    /// Whether even short string commands must be recorded one by one.
    #[inline]
    pub(super) fn records_each_command(&self) -> bool {
        !self.activity.monitors.is_empty() || (0..QUICK_US).contains(&self.settings.tuning.slowlog_threshold_us)
    }

    pub(super) fn record(&mut self, conn: &Connection, answered: Answered<'_>) {
        let Answered { command, args, error, duration } = answered;
        if !self.activity.statistics.count(command, error, duration) {
            return;
        }
        self.note_if_slow(conn, answered);
        self.note_if_spike(command, duration);
        self.show_to_monitors((conn.db, &conn.client.remote), command, args);
    }

    /// Records a command whose reply begins at `start` in the output.
    pub(super) fn record_reply(&mut self, conn: &Connection, args: &[&[u8]], start: usize, duration: Nanos) {
        match (conn.progress.stage, error_at(&conn.output, start)) {
            (Stage::Admitted(command), error) => self.record(conn, Answered { command, args, error, duration }),
            (Stage::Received, Some(error)) => self.activity.statistics.reject(Command::lookup(args).ok(), error),
            _ => {}
        }
    }

    /// Records the first `count` commands of the input. Those that can be slow share the time of their batch.
    pub(super) fn record_pipeline(&mut self, conn: &Connection, count: usize, reply: &Reply) {
        let progress = &conn.progress;
        if matches!(progress.stage, Stage::Recorded) {
            return;
        }
        let total = progress.started_at.filter(|_| !progress.blocking).map_or(0, |at| self.time.now.since(at).0);
        let (mut parser, mut rest) = (Parser::default(), &*conn.input);
        for index in 0..count {
            let Ok(Some(args)) = parser.parse(rest) else { return };
            let Ok(command) = Command::lookup(&args) else { return };
            let duration = Nanos(match progress.slow_commands.min(count) {
                0 => total / count as u64,
                _ if command.is_quick() => 0,
                slow => total / slow as u64,
            });
            let refusal = (reply.status() == Status::Refused).then_some(&*reply.bytes);
            let error = refusal.or_else(|| error_at(reply.part(index)?, 0));
            self.record(conn, Answered { command, args: &args, error, duration });
            rest = rest.split_at(args.consumed).1;
        }
    }
}

#[inline]
pub(super) fn error_at(output: &[u8], start: usize) -> Option<&[u8]> {
    output.get(start..)?.strip_prefix(b"-")
}

/// Hides what may be a password.
fn redacted<'a>(command: &Command, args: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let is_secret =
        |arg: &&[u8]| [b"requirepass".as_slice(), b"masterauth"].iter().any(|s| arg.eq_ignore_ascii_case(s));
    let shown = match command.name {
        "auth" => 1,
        "acl|setuser" => 2,
        "config|set" if args.iter().any(is_secret) => 2,
        "hello" => args.iter().position(|arg| arg.eq_ignore_ascii_case(b"auth")).map_or(usize::MAX, |at| at + 1),
        _ => usize::MAX,
    };
    args.iter().enumerate().map(move |(at, arg)| if at < shown { *arg } else { b"(redacted)" })
}

/// With a lower threshold, the slow log also considers short string commands.
const QUICK_US: i64 = 1000;
