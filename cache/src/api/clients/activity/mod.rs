//! Records the commands of this member's clients: for `INFO`, `LATENCY`, `SLOWLOG`, `MONITOR` and the request recorder.
//!
//! A command is recorded once, when it has its reply. Its duration includes the time at another member or in the log.
//! Blocking and paused commands do not count their wait.

mod batches;
mod changes;
mod cross_slot;
mod latency;
mod monitor;
mod rejections;
mod slowlog;
mod statistics;

use std::collections::BTreeSet;
use std::ops::Range;

use triune_member::Stages;
use triune_transport::Nanos;

use self::batches::Batches;
pub use self::batches::{ChangeKind, CommandSink, KeyKind, ServedBatch};
use self::latency::Spikes;
use self::rejections::RejectionLog;
use self::slowlog::Slowlog;
use self::statistics::Statistics;
use super::Clients;
use super::connection::Connection;
use super::progress::Stage;
use crate::messages::{ConnectionId, Mode, Reply, Status};
use crate::{Command, Parser, Protocol};

/// What this member has recorded about commands.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    pub(super) statistics: Statistics,
    pub(super) monitors: BTreeSet<ConnectionId>,
    pub(super) batches: Batches,
    rejections: RejectionLog,
    slowlog: Slowlog,
    spikes: Spikes,
}

/// A command that has its reply.
#[derive(Clone, Copy)]
pub(crate) struct CompletedCommand<'a> {
    pub(super) command: &'static Command,
    pub(super) args: &'a [&'a [u8]],
    /// The text of an error reply, without the leading `-`.
    pub(super) error: Option<&'a [u8]>,
    pub(super) duration: Nanos,
    /// Whether it was queued in a transaction.
    pub(super) in_multi: bool,
}

impl Clients {
    pub(crate) fn set_command_sink(&mut self, sink: Box<dyn CommandSink>) {
        self.activity.batches.set_sink(sink);
    }

    /// Adds the stages of a request to the log to all commands that wait for it.
    pub(crate) fn add_stages(&mut self, request: u64, stages: Stages) {
        for id in self.group_commit.calls_in(request).filter_map(|call| self.calls.get(&call)) {
            if let Some(Some(conn)) = self.connections.get_mut(id) {
                conn.pending.stages = conn.pending.stages.plus(stages);
            }
        }
    }

    /// Reports the commands that were recorded since the last call. Unless they have waited, they began at `began_at`.
    pub(super) fn end_batch(&mut self, conn: &Connection, began_at: Nanos, bytes: usize) {
        self.activity.batches.end(conn, began_at, self.router.time.now, bytes);
    }

    /// Counts a command. Unless it was rejected, it also goes to the slow log, the latency monitor and `MONITOR`.
    pub(crate) fn record(&mut self, conn: &Connection, completed: CompletedCommand<'_>) {
        let CompletedCommand { command, args, error, duration, in_multi } = completed;
        self.count_if_cross_slot(conn, command, args, in_multi);
        self.activity.batches.add(conn, command, args, duration);
        if error.is_some() {
            self.activity.batches.add_error();
            self.activity.rejections.record(self.router.time.now, conn, completed);
        }
        self.audit(conn, command, args, error);
        let has_run = self.activity.statistics.count(command, error, duration);
        if !has_run {
            return;
        }
        self.activity.record_if_slow(&self.router, conn, completed);
        self.activity.record_if_spike(&self.router, command, duration);
        self.show_to_monitors(conn.db, &conn.client.remote, command, args);
    }

    /// Records a command whose reply begins at `start` in the output.
    pub(super) fn record_reply(&mut self, conn: &Connection, args: &[&[u8]], start: usize, duration: Nanos) {
        match (conn.pending.stage, error_at(&conn.output, start)) {
            (Stage::Admitted(command), error) => {
                // The commands in a `TXN.EXEC` are recorded individually, which hides passwords and admin commands.
                let args = if command.name == "txn.exec" { args.split_at(1).0 } else { args };
                self.record(conn, CompletedCommand { command, args, error, duration, in_multi: false });
            }
            (Stage::Received, Some(error)) => {
                let command = Command::lookup(args).ok();
                self.activity.statistics.reject(command, error);
                self.activity.batches.add_rejected(conn, command, args);
            }
            _ => {}
        }
    }

    /// Records the commands at these `ranges` of the input. The commands that can be slow share the time of their batch.
    pub(super) fn record_pipeline(
        &mut self,
        conn: &Connection,
        ranges: &[Range<usize>],
        slow_commands: usize,
        reply: &Reply,
    ) {
        let pending = &conn.pending;
        if matches!(pending.stage, Stage::Recorded) {
            return;
        }
        let total =
            pending.started_at.filter(|_| !pending.is_blocking()).map_or(0, |at| self.router.time.now.since(at).0);
        let mut parser = Parser::default();
        let count = ranges.len();
        for (index, range) in ranges.iter().enumerate() {
            let Ok(Some(args)) = parser.parse(conn.input.split_at(range.start).1) else { return };
            let Ok(command) = Command::lookup(&args) else { return };
            let duration = Nanos(match slow_commands.min(count) {
                0 => total / count as u64,
                _ if command.is_quick() => 0,
                slow => total / slow as u64,
            });
            let rejection = (reply.status() == Status::Rejected).then_some(&*reply.bytes);
            let error = rejection.or_else(|| error_at(reply.part(index)?, 0));
            self.record(conn, CompletedCommand { command, args: &args, error, duration, in_multi: false });
        }
    }

    /// The connection's line in `CLIENT LIST`.
    pub(super) fn describe(&self, conn: &Connection) -> String {
        let Connection { client, name, subscriptions, last_command, library, library_version, .. } = conn;
        let seconds_since = |time| self.router.time.now.since(time).as_millis() / 1000;
        let flags = [
            self.activity.monitors.contains(&conn.id),
            !subscriptions.is_empty(),
            conn.multi.is_some(),
            conn.is_blocked(),
            conn.readonly,
            conn.is_evicted_last,
            conn.no_touch,
        ];
        let flags: String = "OPxbreT".chars().zip(flags).filter_map(|(flag, set)| set.then_some(flag)).collect();
        let flags = flags + self.tracking.flags(conn);
        let qbuf = conn.input.len().max(conn.pending.input_bytes);
        let free = conn.input.capacity() - conn.input.len();
        let queued = conn.multi.as_ref().map_or(0, |multi| multi.bytes);
        let rbs = conn.output.capacity();
        format!(
            "id={id} addr={remote} laddr={local} fd=-1 name={name} age={age} idle={idle} flags={flags} db={db} \
             sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={qbuf} qbuf-free={free} argv-mem=0 multi-mem={queued} \
             rbs={rbs} rbp={rbs} obl=0 oll=0 omem={omem} tot-mem={total} events=r cmd={last_command} user={user} \
             redir={redir} resp={resp} lib-name={library} lib-ver={library_version}\n",
            id = conn.id.0,
            remote = client.remote,
            local = client.local,
            db = if client.mode == Mode::Cluster { 0 } else { conn.db },
            age = seconds_since(conn.opened_at),
            idle = seconds_since(conn.active_at),
            flags = if flags.is_empty() { "N" } else { &flags },
            sub = subscriptions.channels.len(),
            psub = subscriptions.patterns.len(),
            ssub = subscriptions.shard_channels.len(),
            multi = conn.multi.as_ref().map_or(-1, |multi| multi.commands.len().cast_signed()),
            total = size_of::<Connection>() as u64 + conn.counted_bytes,
            omem = conn.output_bytes(),
            user = conn.user(),
            redir = self.tracking.redirection(conn),
            resp = if conn.protocol == Protocol::Resp3 { 3 } else { 2 },
        )
    }
}

/// The text of the reply that begins at `start`, if it is an error.
#[inline]
pub(super) fn error_at(output: &[u8], start: usize) -> Option<&[u8]> {
    output.get(start..)?.strip_prefix(b"-")
}

/// The arguments for the slow log and `MONITOR`, without what may be a password.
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
