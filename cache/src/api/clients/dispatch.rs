//! Reads a connection's commands in order and decides where each one runs.
//!
//! Consecutive commands with the same destination form one batch, which goes through the log or to the group's leader.
//! The connection waits, and its commands stay in the input until they have their replies. See `calls`, and
//! `batch_limit` for the size of a batch. `transactions` makes one batch of several `MULTI` blocks, and `reordering` one
//! of commands that are not consecutive.
//!
//! Commands that concern only the connection or the server run in `commands/`.

use std::ops::Range;
use std::{iter, mem};

use bytes::Buf as _;
use triune_transport::{GroupId, Nanos};

use super::Clients;
use super::access::{calls_user_table, needs_current_users};
use super::batch_limit::BatchLimit;
use super::connection::{Connection, ReplyMode};
use super::group_commit::{BATCH_BYTES_MAX, GroupCommit};
use super::progress::{CommandKind, Progress, SentPipeline, Stage, Stop};
use super::reordering::is_reorderable;
use super::route::{Route, as_own_copy, flushes_own_database, has_effect, is_redirected, locate, slot_of};
use crate::leader::router::Node;
use crate::messages::{Clock, FIRST_GROUP, Flow, Mode, OUTPUT_PAUSE_BYTES};
use crate::model::partition::SlotMap;
use crate::model::resp::ProtocolError;
use crate::model::waiters::queues_of;
use crate::{Batch, Command, Flags, Parser, encode_request};

impl Clients {
    /// Runs commands until the input is used up, the output is full, or a command has to wait.
    pub(super) fn dispatch(&mut self, clock: &dyn Clock, conn: &mut Connection) {
        if !conn.is_open() {
            return;
        }
        conn.flow = Flow::Open;
        // The parsed arguments borrow the input, while the handlers need the whole connection.
        let mut input = mem::take(&mut conn.input);
        let mut parser = mem::take(&mut conn.parser);
        // The connection may have waited for something else since, such as an element, and the group may be back.
        conn.overdue_input.retain(|(group, _)| !self.has_leader(*group));
        if conn.pending.overdue && !conn.pending.optional && conn.progress.is_ready() {
            conn.overdue_input.retain(|(group, _)| *group != conn.pending.group);
            conn.overdue_input.push((conn.pending.group, conn.received_bytes));
        }
        while !input.is_empty() && conn.flow == Flow::Open && conn.progress.is_ready() {
            // A full output stops only new commands. One that has already waited continues: it may be withholding the
            // output, as `SUBSCRIBE` does, and the output would then never drain.
            if conn.output_bytes() >= OUTPUT_PAUSE_BYTES && conn.pending.started_at.is_none() {
                conn.flow = Flow::Resume;
                break;
            }
            if !conn.discard.is_done() {
                match conn.discard.consume(&input) {
                    Ok(0) => break,
                    Ok(consumed) => input.advance(consumed),
                    Err(error) => self.close_for(conn, error),
                }
                continue;
            }
            if let Some(consumed) = conn.write_early_reply(input.len()) {
                input.advance(consumed);
                continue;
            }

            let start = conn.received_bytes - input.len() as u64;
            conn.overdue_input.retain(|(_, end)| start < *end);
            conn.pending.check_generation(self.router.layout.generation());
            // Before a login the parser accepts only small requests. A command that has begun must still parse again,
            // even if its user has lost the login meanwhile. The member's own program is trusted, and gets `NOAUTH`.
            parser.before_login = conn.login.is_none() && !conn.client.kind.is_embedded() && !conn.pending.has_run();
            parser.bytes_max = Some(self.router.settings.request_limit.0);
            parser.accepts_tokens = self.users.subjects.is_some();
            conn.check_token_expiry(self.router.time.now, Nanos::ZERO);

            let consumed = self.run_next(clock, conn, &mut parser, &input);
            if !conn.discard.is_done() {
                continue;
            }
            if consumed == 0 {
                // A transaction may wait after its commands are recorded. They must not join another client's batch.
                self.end_batch(conn, self.router.time.now, 0);
                conn.pending.overdue = false;
                // The command is incomplete, so it has not waited.
                if conn.progress.is_ready() {
                    conn.overdue_input.clear();
                }
                break;
            }
            input.advance(consumed);
            self.finish_command(conn);
        }
        conn.input = input;
        conn.parser = parser;
        conn.trim_input();

        // A client that has disconnected still gets a reply that is in flight. It does not wait for a leader or an
        // element.
        let awaits_reply =
            !matches!(conn.progress, Progress::Ready | Progress::AwaitsLeader(_)) && !conn.pending.is_blocking();
        if conn.input_ended && conn.flow == Flow::Open && !awaits_reply {
            self.close(conn, Flow::Finish);
        }
    }

    /// Handles the first command of `input`. Returns its size, or 0 if it is incomplete or waits.
    fn run_next(&mut self, clock: &dyn Clock, conn: &mut Connection, parser: &mut Parser, input: &[u8]) -> usize {
        let request = match parser.parse(input) {
            Ok(Some(request)) => request,
            Ok(None) => return 0,
            Err(ProtocolError::TooLarge) => {
                conn.discard = parser.abandon();
                self.reject_too_large(conn);
                return 0;
            }
            Err(error) => {
                self.close_for(conn, error);
                return 0;
            }
        };
        let Some(name) = request.first() else { return request.consumed };
        // A web page can make a browser send an HTTP request here, with commands in its body.
        if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
            self.counters.protocol_errors += 1;
            self.close(conn, Flow::Abort);
            return 0;
        }

        let start = conn.output.len();
        conn.pending.input_bytes = input.len();
        match self.run_command(conn, &request, input, request.consumed) {
            Ok(()) => {}
            Err(Stop::Wait) => return 0,
            // An error says that nothing has run, but an earlier attempt at this script may have committed.
            Err(Stop::Error(_)) if conn.has_script_in_doubt() => {
                self.close_in_doubt(conn);
                return 0;
            }
            Err(Stop::Error(text)) => conn.reply().error(text),
        }
        // The wait of a blocking command does not count as its duration.
        let now = self.router.time.now;
        let began = if conn.pending.is_blocking() { now } else { conn.pending.started_at.unwrap_or(now) };
        // Only a command that may be slow needs another reading of the clock.
        if matches!(conn.pending.stage, Stage::Admitted(command) if !command.is_quick()) {
            self.router.time = clock.read();
        }
        self.record_reply(conn, &request, start, self.router.time.now.since(began));
        self.end_batch(conn, began, request.consumed + conn.output.len().saturating_sub(start));
        conn.apply_reply_mode(start);
        self.counters.commands += 1;
        request.consumed
    }

    fn close_for(&mut self, conn: &mut Connection, error: ProtocolError) {
        conn.reply().error(error.to_string());
        self.counters.protocol_errors += 1;
        self.close(conn, Flow::Finish);
    }

    /// Replies before the request has arrived. Most clients read only when they have sent it all, so the connection stays.
    fn reject_too_large(&mut self, conn: &mut Connection) {
        if let Some(multi) = &mut conn.multi {
            multi.failed = true;
        }
        let start = conn.output.len();
        conn.reply().error(self.router.settings.request_limit.exceeded());
        conn.apply_reply_mode(start);
        self.finish_command(conn);
    }

    /// Runs one command, or forwards it. The command is the first `size` bytes of `input`.
    fn run_command(&mut self, conn: &mut Connection, args: &[&[u8]], input: &[u8], size: usize) -> Result<(), Stop> {
        conn.pending.group = FIRST_GROUP;
        let command = match self.admit(conn, args) {
            Ok(command) => command,
            Err(stop) => {
                if let (Stop::Error(_), Some(multi)) = (&stop, &mut conn.multi) {
                    multi.failed = true;
                }
                return Err(stop);
            }
        };
        if conn.queue_in_multi(command, args) {
            conn.pending.stage = Stage::Recorded;
            return Ok(());
        }
        conn.pending.stage = Stage::Admitted(command);

        // `CLIENT UNBLOCK` has chosen the reply.
        if let Some(blocking) = &mut conn.pending.blocking
            && let Some(reply) = blocking.unblocked.take()
        {
            conn.output.extend_from_slice(&reply);
            return Ok(());
        }
        self.enforce_pause(conn, command)?;
        if command.name == "multi" {
            self.send_transactions(conn, input)?;
        }

        let route = Route::of(command, conn.client.mode);
        if route == Route::Here {
            return self.run_here(conn, command, args);
        }
        let own_copy = as_own_copy(conn.client.mode, command, args);
        let args = own_copy.as_deref().unwrap_or(args);
        let group = match locate(&self.router.layout.map, conn.db, command, args) {
            // A commit that has begun keeps its path, even if its keys have since moved into one group.
            _ if conn.pending.is_commit() => return self.commit_alone(conn, args),
            Ok(group) if flushes_own_database(conn.client.mode, command) => {
                return self.flush_all(conn, vec![group], args);
            }
            // `MSET` and its like are divided among the groups, as in a transaction.
            Err(_) if command.args_per_key().is_some() && command.is_write() => {
                return self.commit_across_groups(conn, args);
            }
            Err(_) if command.args_per_key().is_some() => return self.read_across_groups(conn, command, args),
            // A command on all keys, such as `KEYS`, visits each group.
            Err(_) if command.spans_slots() => return self.run_spanning(conn, command, args),
            // `SCRIPT KILL` must reach the group with the busy script, and `FUNCTION LOAD` group 0.
            result => self.scripting_group(command).unwrap_or(result?),
        };
        conn.pending.group = group;
        self.send_pipeline(conn, route, PipelineHead { command, args, size, is_rewritten: own_copy.is_some() }, input)
    }

    /// Sends the command to its leader or its log, together with the following ones that have the same destination.
    fn send_pipeline(
        &mut self,
        conn: &mut Connection,
        route: Route,
        head: PipelineHead<'_>,
        input: &[u8],
    ) -> Result<(), Stop> {
        let PipelineHead { command, args, size, is_rewritten } = head;
        let mut pipeline = Pipeline::default();
        pipeline.push(command, args, if is_rewritten { &[] } else { input.split_at(size).0 });
        let mut ranges = Vec::from_iter(iter::once(0..size));
        if command.may_block(args) {
            conn.pending.blocking.get_or_insert_default();
        }
        self.require_leader(conn)?;

        if let Some(blocking) = &mut conn.pending.blocking {
            if !blocking.rewritten.is_empty() {
                pipeline.commands.clone_from(&blocking.rewritten);
            }
            // This attempt uses up the signal. A first attempt must keep it to pass it on, because the replica reports
            // the remaining elements only after a command that has blocked.
            if blocking.has_blocked {
                blocking.signalled = false;
            }
            self.durable_waiters.insert(conn.id, queues_of(conn.db, command, args));
            self.router.await_keys(conn.pending.group, true);
        } else if size < input.len() && self.may_extend_pipeline(conn, conn.pending.group) {
            let is_for_log = route == Route::Log && !pipeline.has_scripts;
            let limit = if is_for_log { self.durable_batch_limit(conn) } else { BatchLimit::SHORT };
            pipeline.extend(&self.router.layout.map, conn, route, input, limit, &mut ranges);
        }
        conn.pending.kind = CommandKind::Pipeline(SentPipeline {
            ranges,
            slow_commands: pipeline.slow_commands,
            has_fills: pipeline.has_fills,
            ..SentPipeline::default()
        });

        // Each of these calls returns `Stop::Wait` or an error. `complete_call` later writes the replies of a pipeline.
        if pipeline.has_scripts {
            self.call_scripts(conn, conn.batch(pipeline.commands))?;
        } else if route == Route::PubSub {
            self.call_pubsub(conn, conn.batch(pipeline.commands), pipeline.writes > 0)?;
        } else {
            // A read is logged if a blocked pop of its key is in the log, so that it sees the result of that pop.
            let writes = pipeline.writes > 0 || self.would_overtake_waiter(conn.db, command, args);
            conn.pending.may_share = self.may_share(conn, &pipeline, writes);
            let batch = Batch {
                flags: Some(pipeline.flags),
                no_work_limit: conn.no_work_limit,
                accepts_splices: !writes,
                ..conn.batch(pipeline.commands)
            };
            self.call_batch(conn, batch, writes)?;
        }
        Ok(())
    }

    /// Whether the commands behind the current one may join its batch, which goes to `group`.
    pub(super) fn may_extend_pipeline(&self, conn: &Connection, group: GroupId) -> bool {
        // On the cluster port, each command for another member's slots may need a `MOVED` of its own.
        let needs_no_redirect =
            conn.client.mode == Mode::Standalone || self.router.by_group[group].local_leader.is_some();
        // `CLIENT REPLY` drops replies individually.
        let wants_all_replies = conn.reply_mode == ReplyMode::On;
        !conn.pending.needs_own_batch && wants_all_replies && needs_no_redirect
    }

    /// Whether a pipeline may share one log entry or one read with those of other connections, as
    /// `group_commit` does.
    pub(super) fn may_share(&self, conn: &Connection, pipeline: &Pipeline, writes: bool) -> bool {
        // A long read would delay the others.
        let needs_own_request = pipeline.needs_own_request || conn.pending.needs_own_batch;
        // A command that blocks ends its batch, and only a log entry has sections that continue after it.
        let may_end_read = !writes && conn.pending.is_blocking();
        // A miss of `FILL.GET` would take the others' reads through the log.
        let may_log_read = !writes && pipeline.has_fills;
        // In a log entry, replies of unknown size could use up the space for the replies of the others.
        let may_crowd_out_replies = writes && pipeline.reads_fields;
        // A batch names one tracker, as the author of all its changes.
        let is_tracked = conn.tracker.is_some();
        let is_too_large = pipeline.commands.len() > BATCH_BYTES_MAX;
        let is_forwarded_write = writes && !self.shares_writes(conn.pending.group);

        !(needs_own_request
            || may_end_read
            || may_log_read
            || may_crowd_out_replies
            || is_tracked
            || is_too_large
            || is_forwarded_write)
    }

    /// Resolves the command and makes the checks whose failure also fails an open `MULTI`: arity, permissions and
    /// context.
    fn admit(&mut self, conn: &mut Connection, args: &[&[u8]]) -> Result<&'static Command, Stop> {
        if matches!(args, [name, _, ..] if name.eq_ignore_ascii_case(b"exec")) {
            return Err(conn.abort_multi("wrong number of arguments for 'exec' command"));
        }
        let command = Command::resolve(args)?;
        conn.last_command = command.name;
        self.require_allowed(conn, command, args)?;

        // A command that withholds its output has run, and only waits for the leaders. It must not be redirected now.
        if conn.client.mode == Mode::Cluster && !conn.pending.withholds_output {
            // Other members redirect their clients here, so a wrong setting must not select another database.
            conn.initial_db = self.router.cluster_database();
            conn.db = conn.initial_db;
            let slot = slot_of(command, args)?.filter(|_| is_redirected(command));
            self.redirect(conn, slot, command.is_write())?;
        }
        Ok(command)
    }

    /// Checks the user's permissions for the command, and that the state of the connection and the server allows it.
    pub(super) fn require_allowed(
        &mut self,
        conn: &mut Connection,
        command: &Command,
        args: &[&[u8]],
    ) -> Result<(), Stop> {
        let name = command.name;
        if self.users.is_outdated && needs_current_users(conn, command, args) {
            self.require_leader(conn)?;
        }
        if let Some(error) = self.authorize(conn, command, args).err().or_else(|| self.busy_error(conn, command)) {
            return Err(if name == "exec" { conn.abort_multi(&error) } else { error.into() });
        }

        if conn.multi.is_some() && (command.flags.contains(Flags::NO_MULTI) || calls_user_table(command, args)) {
            return Err("ERR Command not allowed inside a transaction".into());
        }
        if command.is_data() && self.activity.monitors.contains(&conn.id) {
            return Err("ERR Replica can't interact with the keyspace".into());
        }
        if conn.is_resp2_subscriber() && !name.ends_with("subscribe") && !matches!(name, "ping" | "quit" | "reset") {
            let allowed = "(P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET";
            return Err(format!("ERR Can't execute '{name}': only {allowed} are allowed in this context").into());
        }
        Ok(())
    }

    /// Replies with `MOVED` if another member serves the slot. Without a leader, the command first waits for one.
    pub(super) fn redirect(&mut self, conn: &mut Connection, slot: Option<u16>, writes: bool) -> Result<(), Stop> {
        let Some(slot) = slot.filter(|_| !conn.pending.has_run()) else { return Ok(()) };
        conn.pending.group = self.router.layout.map.group_of(slot);
        self.require_leader(conn)?;

        // In two cases the command is forwarded instead. While a slot changes its group, members learn of that at
        // different times, and would send the client back and forth. And if an earlier attempt got no reply, only this
        // member can find out whether it has run.
        let must_forward = self.router.layout.is_changing_group(slot) || conn.pending.in_doubt;
        match self.router.remote_leader(conn.pending.group).filter(|_| !must_forward) {
            Some(Node { host, port, .. }) if writes || !conn.readonly => {
                Err(format!("MOVED {slot} {host}:{port}").into())
            }
            _ => Ok(()),
        }
    }
}

/// The first command of a pipeline.
#[derive(Clone, Copy)]
struct PipelineHead<'a> {
    command: &'a Command,
    args: &'a [&'a [u8]],
    /// Its size in the connection's input.
    size: usize,
    /// Whether `args` differ from those in the input.
    is_rewritten: bool,
}

/// Commands that travel in one batch.
#[derive(Default)]
pub(super) struct Pipeline {
    /// The requests, in RESP.
    pub(super) commands: Vec<u8>,
    /// The number of commands.
    len: usize,
    /// The number of commands that can take long.
    slow_commands: usize,
    /// The value for [`Batch::flags`].
    pub(super) flags: u32,
    /// The number of commands that have an effect.
    pub(super) writes: usize,
    /// Whether a command reads hash fields, and so has a reply of unknown size. See
    /// [`GroupCommit::admits_with_writes`].
    reads_fields: bool,
    /// Whether a command may be a long read, which must not delay other connections. [`GroupCommit::admits`] decides.
    needs_own_request: bool,
    /// Whether the commands are scripts. Scripts never share a batch with other commands.
    has_scripts: bool,
    /// Whether a command is `FILL.GET`. Outside a transaction it is batched only with its like: a miss takes the whole
    /// batch through the log, where other reads would wait for the disk, and their replies would not end it early.
    has_fills: bool,
}

impl Pipeline {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The number of commands without an effect.
    pub(super) fn reads(&self) -> usize {
        self.len() - self.writes
    }

    /// Adds a command, which has the bytes `input` in the connection's input. They are empty if it was rewritten.
    pub(super) fn push(&mut self, command: &Command, args: &[&[u8]], input: &[u8]) {
        // The log has no inline commands.
        if input.starts_with(b"*") {
            self.commands.extend_from_slice(input);
        } else {
            encode_request(args, &mut self.commands);
        }
        self.len += 1;
        self.slow_commands += usize::from(!command.is_quick());
        self.flags |= Batch::flags_of(command);
        self.writes += usize::from(has_effect(command));
        self.reads_fields |= !GroupCommit::admits_with_writes(command);
        self.needs_own_request |= !GroupCommit::admits(command);
        self.has_scripts = command.is_scripting();
        self.has_fills |= command.acquires_fill();
    }

    /// Adds the commands of `other`. Neither has scripts.
    pub(super) fn append(&mut self, other: Self) {
        self.commands.extend(other.commands);
        self.len += other.len;
        self.slow_commands += other.slow_commands;
        self.flags |= other.flags;
        self.writes += other.writes;
        self.reads_fields |= other.reads_fields;
        self.needs_own_request |= other.needs_own_request;
        self.has_fills |= other.has_fills;
    }

    /// Whether the command fits, and may share a batch for `group` with the others.
    fn admits(&self, command: &Command, group: GroupId, limit: BatchLimit) -> bool {
        let writes = self.writes + usize::from(has_effect(command));
        limit.admits(writes, self.len + 1 - writes)
            && command.is_scripting() == self.has_scripts
            && command.acquires_fill() == self.has_fills
            // Function libraries are stored in group 0.
            && (group == FIRST_GROUP || !command.changes_functions())
    }

    /// Adds the next commands of `input` for as long as they have the same route and group, and fit. Where `reordering`
    /// allows, it skips those of other groups. `ranges` has the place of each command in `input`.
    fn extend(
        &mut self,
        map: &SlotMap,
        conn: &Connection,
        route: Route,
        input: &[u8],
        limit: BatchLimit,
        ranges: &mut Vec<Range<usize>>,
    ) {
        let may_skip = route == Route::Log && conn.may_reorder() && !self.has_scripts;
        let mut has_skipped = false;
        let mut parser = Parser::default();
        let window = input.get(..limit.bytes()).unwrap_or(input);
        let mut at = ranges.last().map_or(0, |last| last.end);
        loop {
            while let Some(size) = conn.early_command_bytes(input.len() - at) {
                has_skipped = true;
                at += size;
            }
            let rest = window.get(at..).unwrap_or_default();
            let Ok(Some(request)) = parser.parse(rest) else { return };
            let Some(command) = batchable(conn, route, &request) else { return };
            // A command that needs several groups may have a key in this one, so nothing passes it.
            let Ok(group) = locate(map, conn.db, command, &request) else { return };
            let is_in_group = group == conn.pending.group;
            has_skipped |= !is_in_group;
            if has_skipped && !(may_skip && is_reorderable(command, &request)) {
                return;
            }

            if is_in_group {
                if !self.admits(command, conn.pending.group, limit) {
                    return;
                }
                self.push(command, &request, rest.split_at(request.consumed).0);
                ranges.push(at..at + request.consumed);
            }
            at += request.consumed;
        }
    }
}

/// Returns the command if it is valid and allowed, has this `route` and never blocks.
pub(super) fn batchable(conn: &Connection, route: Route, args: &[&[u8]]) -> Option<&'static Command> {
    args.first()?;
    Command::resolve(args).ok().filter(|command| {
        Route::of(command, conn.client.mode) == route
            && !command.may_block(args)
            && !flushes_own_database(conn.client.mode, command)
            && as_own_copy(conn.client.mode, command, args).is_none()
            && conn.may_run(command, args)
            && (conn.client.mode == Mode::Standalone || slot_of(command, args).is_ok())
    })
}
