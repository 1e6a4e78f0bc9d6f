//! Sends the pipelined transactions of one connection in one log entry or one read.
//!
//! `commands/multi.rs` runs one transaction at a time, and waits for the log at each `EXEC`. If the input has a whole
//! transaction and more behind it, `MULTI` comes here first. Each unit, a transaction or a single command between two,
//! becomes a [`Section`] of one batch. The replies to `MULTI` and to the queued commands are written afterwards. Units
//! that only read need no log entry, and run as one transaction instead, unless that would be a long read.
//!
//! ```text
//! input     │ MULTI  INCR a  INCR b  EXEC    │ GET a │ MULTI  DEL a  EXEC │ MULTI  PUBLISH …
//! sections  │ INCR a  INCR b                 │ GET a │ DEL a              │
//! output    │ +OK  +QUEUED  +QUEUED  [1, 1]  │ "1"   │ +OK  +QUEUED  [1]  │
//! ```
//! 1. Units have only valid, allowed commands on keys of one group. Anything else ends the batch. So does a
//!    key at which a command is blocked, because that command must be served before the next unit.
//! 2. A unit stays in the input until it has its result. One without a result has not run, and neither has a later one.
//! 3. No error is reported here for a unit that has not run. After an error for its `MULTI`, its commands would run
//!    outside a transaction. The first unit takes the regular path instead, and gets its own result there.

use std::mem;

use bytes::{Buf as _, Bytes};
use triune_transport::{GroupId, Nanos};

use super::Clients;
use super::activity::{CompletedCommand, error_at};
use super::batch_limit::BatchLimit;
use super::connection::Connection;
use super::dispatch::{Pipeline, batchable};
use super::group_commit::replies_of;
use super::progress::{CommandKind, Stop, Unit};
use super::route::{Route, common, locate};
use crate::messages::{ConnectionId, DurableRequest, DurableResult, Mode};
use crate::model::error::{DISCARDED, Error, ErrorCode};
use crate::model::partition::SlotMap;
use crate::model::waiters::Waiters;
use crate::{Batch, Command, End, Flags, Parser, Replies, Section, slot};

/// Reads units from a connection's input.
struct UnitReader<'a> {
    conn: &'a Connection,
    map: &'a SlotMap,
    waiters: &'a Waiters<ConnectionId>,
    parser: Parser,
    /// The input behind the last unit.
    rest: &'a [u8],
    /// The group of all units. The first command chooses it.
    group: Option<GroupId>,
}

impl Clients {
    /// Sends the transaction at the start of `input` together with the units behind it, and returns [`Stop::Wait`].
    /// Returns `Ok` if the transaction must take the regular path.
    pub(super) fn send_transactions(&mut self, conn: &mut Connection, input: &[u8]) -> Result<(), Stop> {
        if !self.may_join_transactions(conn) || !has_more_than_a_transaction(input) {
            return Ok(());
        }
        let limit = self.durable_batch_limit(conn);
        let rest = input.get(..limit.bytes()).unwrap_or(input);
        let mut reader = UnitReader {
            conn,
            map: &self.router.layout.map,
            waiters: &self.durable_waiters,
            parser: Parser::default(),
            rest,
            group: None,
        };

        let mut all = Pipeline::default();
        let mut units = Vec::new();
        let mut sections = Vec::new();
        let may_send = |group| self.has_leader(group) && self.may_extend_pipeline(conn, group);
        while let Some((unit, own)) = reader.next_unit()
            && reader.group.is_some_and(may_send)
        {
            // A read stays a read, so that it needs no sync and always has a known outcome. It cannot end early, and
            // is therefore short.
            let is_read = if units.is_empty() { own.writes == 0 } else { all.writes == 0 };
            let limit = if is_read { BatchLimit::SHORT } else { limit };
            if (is_read && own.writes > 0) || !limit.admits(all.writes + own.writes, all.reads() + own.reads()) {
                break;
            }
            let mut settings = Batch { multi: unit.is_transaction, ..conn.batch(Vec::new()) };
            sections.push(Section { command_bytes: own.commands.len() as u64, ..Section::take_from(&mut settings) });
            units.push(unit);
            all.append(own);
        }
        let Some(group) = reader.group.filter(|_| units.len() > 1) else { return Ok(()) };

        let writes = all.writes > 0;
        conn.pending.group = group;
        conn.pending.kind = CommandKind::Transactions(units);
        conn.pending.may_share = writes && self.may_share(conn, &all, writes);
        let batch = Batch { flags: Some(all.flags), ..conn.batch(all.commands) };
        let sent = if writes {
            self.call_batch(conn, Batch { sections, ..batch }, writes)
        } else {
            // A long read gets no replies. Together, the units could exceed a limit that each of them respects.
            self.call_log(conn, DurableRequest::TryRead(Batch { multi: true, ..batch }))
        };
        assert!(matches!(sent, Err(Stop::Wait)), "a command with a leader is rejected only when it is overdue");
        Err(Stop::Wait)
    }

    /// Writes the replies to the units that have run, and removes those from the input.
    pub(super) fn reply_to_transactions(&mut self, conn: &mut Connection, units: &[Unit], result: DurableResult) {
        let results = match result {
            DurableResult::Replies(replies) if replies.sections.is_empty() => split_read(&replies, units),
            DurableResult::Replies(replies) => replies.sections,
            DurableResult::Rejected(error) => {
                // No leader was found in time, so the commands in the input are rejected without another wait.
                conn.pending.overdue = ErrorCode::of(error.as_bytes()) == ErrorCode::Loading;
                Vec::new()
            }
            _ => return self.close_in_doubt(conn),
        };
        self.end_call(conn);
        self.runnable.push_back(conn.id);
        let commands_in = |count| units.iter().take(count).map(|unit| unit.commands).sum();
        conn.batch_limit = conn.batch_limit.after(commands_in(units.len()), commands_in(results.len()));
        if results.is_empty() {
            conn.pending.needs_own_batch = true;
            return;
        }

        let now = self.router.time.now;
        conn.active_at = now;
        let duration = Nanos(now.since(conn.pending.started_at.unwrap_or(now)).0 / results.len() as u64);
        let mut input = mem::take(&mut conn.input);
        let mut bytes = 0;
        for (unit, replies) in units.iter().zip(&results) {
            write_replies(conn, *unit, replies);
            self.record_unit(conn, input.split_at(unit.input_bytes).0, replies, duration);
            input.advance(unit.input_bytes);
            bytes += unit.input_bytes + replies.bytes.len();
        }
        self.end_batch(conn, now, bytes);
        conn.input = input;
        self.finish_command(conn);
    }

    /// Whether nothing can reject, delay or change a command of this connection that [`UnitReader`] accepts.
    fn may_join_transactions(&self, conn: &Connection) -> bool {
        let is_restricted = self.pause.is_some() || self.knows_busy_script() || self.users.is_outdated;
        let has_special_mode = conn.multi.is_some()
            || !conn.watches.is_empty()
            || conn.tracker.is_some()
            || conn.no_work_limit
            || self.activity.monitors.contains(&conn.id);
        let has_failed = conn.pending.needs_own_batch || conn.pending.overdue || !conn.overdue_input.is_empty();
        !is_restricted && !has_special_mode && !has_failed
    }

    /// Records the commands of a unit, which has the bytes `input`. In a transaction, `EXEC` gets the whole duration.
    fn record_unit(&mut self, conn: &mut Connection, mut input: &[u8], replies: &Replies, duration: Nanos) {
        let mut parser = Parser::default();
        let mut starts = [0].into_iter().chain(replies.ends.iter().copied());
        let has_run = replies.end == End::Complete;
        let mut is_queued = false;
        while let Ok(Some(args)) = parser.parse(input)
            && let Ok(command) = Command::lookup(&args)
        {
            let answered =
                CompletedCommand { command, args: &args, error: None, duration: Nanos::ZERO, in_multi: is_queued };
            match command.name {
                "multi" => {
                    is_queued = true;
                    self.record(conn, answered);
                }
                "exec" => {
                    let error = (!has_run).then_some(DISCARDED.as_bytes());
                    self.record(conn, CompletedCommand { error, duration, ..answered });
                }
                _ if has_run => {
                    let error = starts.next().and_then(|start| error_at(&replies.bytes, start));
                    let duration = if is_queued { Nanos::ZERO } else { duration };
                    self.record(conn, CompletedCommand { error, duration, ..answered });
                }
                _ => {}
            }
            self.counters.commands += 1;
            conn.last_command = command.name;
            input = input.split_at(args.consumed).1;
        }
    }

    /// The limit on the connection's next batch for the log. A long batch is a copy of its input, and must not be the
    /// reason why a connection is closed for its memory.
    pub(super) fn durable_batch_limit(&self, conn: &Connection) -> BatchLimit {
        if self.has_capacity_for(4 * BatchLimit::BYTES_MAX as u64) { conn.batch_limit } else { BatchLimit::SHORT }
    }
}

impl UnitReader<'_> {
    /// Returns the next unit with its commands, or `None` if it is incomplete or breaks invariant 1.
    fn next_unit(&mut self) -> Option<(Unit, Pipeline)> {
        let mut rest = self.rest;
        let mut own = Pipeline::default();
        let mut slots = Vec::new();
        let mut is_transaction = false;
        loop {
            let args = self.parser.parse(rest).ok()??;
            let (input, later) = rest.split_at(args.consumed);
            rest = later;

            if let Some(command) = batchable(self.conn, Route::Log, &args) {
                let group = locate(self.map, self.conn.db, command, &args).ok()?;
                // `FILL.GET` counts as a read, and joined reads cannot go through the log for a token.
                let fits = command.is_data() && !command.flags.contains(Flags::NO_MULTI) && !command.acquires_fill();
                let is_awaited = has_waiters(self.waiters, self.conn.db, command, &args);
                if !fits || is_awaited || *self.group.get_or_insert(group) != group {
                    return None;
                }
                if self.conn.client.mode == Mode::Cluster {
                    slots.extend(command.keys(&args).map(slot));
                }
                own.push(command, &args, input);
                if !is_transaction {
                    break;
                }
                continue;
            }
            args.first()?;
            match Command::resolve(&args).ok().filter(|command| self.conn.may_run(command, &args))?.name {
                "multi" if !is_transaction => is_transaction = true,
                "exec" if args.len() == 1 && !own.commands.is_empty() => break,
                _ => return None,
            }
        }
        // On the cluster port, a transaction must stay within one slot.
        common(slots.into_iter()).ok()?;

        let unit = Unit { input_bytes: self.rest.len() - rest.len(), commands: own.len(), is_transaction };
        self.rest = rest;
        Some((unit, own))
    }
}

/// Whether a command of this member's clients is blocked at one of the keys.
fn has_waiters(waiters: &Waiters<ConnectionId>, db: u8, command: &Command, args: &[&[u8]]) -> bool {
    let is_awaited = |key: &[u8]| !waiters.queues_at(&(db, Bytes::copy_from_slice(key))).is_empty();
    !waiters.is_empty() && command.keys(args).any(is_awaited)
}

/// Whether input follows the first `EXEC`. Most clients send one transaction at a time, and pay only for this check.
fn has_more_than_a_transaction(mut input: &[u8]) -> bool {
    let mut parser = Parser::default();
    while let Ok(Some(args)) = parser.parse(input) {
        input = input.split_at(args.consumed).1;
        match args.first() {
            Some(name) if name.eq_ignore_ascii_case(b"exec") => return !input.is_empty(),
            // Otherwise each of many discarded transactions would scan all the later ones.
            Some(name) if name.eq_ignore_ascii_case(b"discard") || name.eq_ignore_ascii_case(b"reset") => break,
            _ => {}
        }
    }
    false
}

/// Divides the replies to a batch without sections among its units. There are none if nothing has run.
fn split_read(replies: &Replies, units: &[Unit]) -> Vec<Replies> {
    let mut results = Vec::new();
    let mut first = 0;
    for unit in units {
        results.extend(replies_of(replies, first, unit.commands));
        first += unit.commands;
    }
    results
}

/// Writes the replies to all commands of a unit.
fn write_replies(conn: &mut Connection, unit: Unit, replies: &Replies) {
    let mut out = conn.reply();
    if unit.is_transaction {
        out.ok();
        for _ in 0..unit.commands {
            out.simple("QUEUED");
        }
    }
    match replies.end {
        End::OutOfMemory => return out.error(format!("{DISCARDED}{}", Error::OOM)),
        End::Complete if unit.is_transaction => out.array(unit.commands),
        End::Complete => {}
        end => unreachable!("a section without watches or blocking commands has ended with {end:?}"),
    }
    out.raw(&replies.bytes);
}
