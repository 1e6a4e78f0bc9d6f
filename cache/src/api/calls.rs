//! Commands that have to wait: for the owner, for the log, or for a leader to exist.
//!
//! A command stays in the connection's input until it has its reply. Its handler starts a call and returns
//! [`Stop::Wait`]. When the call ends, the command is dispatched again and finds the result in [`Progress`]. A change of
//! owner just drops the call, so the same mechanism runs the command again or redirects it.
//!
//! 1. A connection has at most one call.
//! 2. An error means that the command has not run. If a write may have run, the connection is closed instead.

use std::mem;

use bytes::{Buf as _, Bytes};
use triune_transport::{GroupId, Nanos};

use super::activity::Stage;
use super::connection::Connection;
use super::dispatch::BATCH_BYTES_MAX;
use super::message::{Action, Job, Reply, Status, ToOwner};
use super::routing::SUSPECT_AFTER;
use super::scripts::{Attempts, Report};
use super::{DurableRequest, Effect, Flow, Mode, Server, TICK, UserResult};
use crate::{Batch, Class};

/// Why a handler has not written a reply.
#[derive(Debug)]
pub(super) enum Stop {
    Wait,
    /// The text for the client, without the leading `-`.
    Error(Vec<u8>),
}

impl<T: AsRef<[u8]>> From<T> for Stop {
    fn from(error: T) -> Self {
        Self::Error(error.as_ref().to_vec())
    }
}

/// How far the first unanswered command of a connection has come.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) call: Option<PendingCall>,
    /// Where the call goes.
    pub(super) group: GroupId,
    /// The group that gave the last reply, and its term.
    pub(super) answered_by: (GroupId, u64),
    /// The server's count of slot updates when the last call began, and when one began that went to the wrong group.
    routed_at: u64,
    misrouted_at: Option<u64>,
    /// The generation of the map for which `replies` were gathered, if they depend on it.
    pub(super) generation: Option<u64>,
    /// The input sizes of the commands in the call, if their replies go straight to the client.
    pub(super) pipeline: Vec<usize>,
    /// The results of earlier calls. The group is set if the command asks several.
    pub(super) replies: Vec<(Class, Option<GroupId>, Reply)>,
    /// Set while the command asks one of several groups.
    one_of_several: Option<(Class, GroupId)>,
    pub(super) from_users: Option<UserResult>,
    pub(super) started_at: Option<Nanos>,
    /// Like `started_at`, but restarted when a blocked command loses its owner.
    held_since: Option<Nanos>,
    /// The hold limit has passed.
    pub(super) overdue: bool,
    /// This write, or a part of it, may have run.
    pub(super) in_doubt: bool,
    pub(super) blocking: bool,
    /// An attempt has found nothing.
    pub(super) has_blocked: bool,
    /// The reply that `CLIENT UNBLOCK` has chosen.
    pub(super) unblocked: Option<Bytes>,
    pub(super) stage: Stage,
    /// For `CLIENT LIST`: a connection does not hold its input while it runs a command.
    pub(super) input_bytes: usize,
    /// The commands in `pipeline` that can take long.
    pub(super) slow_commands: usize,
    /// The request that a blocked command has chosen for its later attempts, or empty.
    pub(super) rewritten: Vec<u8>,
    /// A durable key that the command waits for has become ready.
    pub(super) signalled: bool,
    /// The command can do without the result and waits only briefly.
    pub(super) optional: bool,
    /// The command must not share a batch with the following ones.
    pub(super) travels_alone: bool,
    pub(super) withholds_output: bool,
    pub(super) script: Option<Box<Attempts>>,
    pub(super) reports: Vec<Report>,
}

/// Writes whose owner's term ended before they were answered. They run again unless their effects have survived.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    pub(super) calls: Vec<u64>,
    /// At most this many of the next commands were in those calls.
    commands: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCall {
    pub(super) id: u64,
    pub(super) target: Target,
    writes: bool,
    /// The size of the copy that the owner or the log has.
    pub(super) request_bytes: usize,
}

/// What a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A reachable leader, or news about slots. Nothing has been sent.
    Leader,
    /// Room in the link to the owner. Nothing has been sent, but the wait is part of normal service.
    Link,
    Owner,
    Log,
    /// An element at a durable key.
    Element,
    /// The user table, or the check of a password.
    Users,
    /// The end of `CLIENT PAUSE`.
    Pause,
}

impl Progress {
    pub(super) fn waits_for(&self, target: Target) -> bool {
        self.call.is_some_and(|call| call.target == target)
    }

    fn waits_to_send(&self) -> bool {
        self.waits_for(Target::Leader) || self.waits_for(Target::Link)
    }

    /// Notes what the call that has just started sends.
    pub(super) fn count_request(&mut self, batch: &Batch) {
        if let Some(call) = &mut self.call {
            call.request_bytes =
                batch.commands.len() + batch.watches.iter().map(|watch| watch.key.len()).sum::<usize>();
        }
    }

    /// Whether the command, or a part of it, has taken effect and can no longer be refused.
    pub(super) fn has_run(&self) -> bool {
        !self.replies.is_empty() || self.from_users.is_some() || self.withholds_output
    }

    /// Makes the next request of this class use the reply of this group only.
    pub(super) fn select_reply(&mut self, class: Class, group: GroupId) {
        self.one_of_several = Some((class, group));
    }

    /// Drops the replies of several groups if slots have moved between them.
    pub(super) fn check_generation(&mut self, current: u64) {
        if self.generation.take_if(|generation| *generation != current).is_some() {
            (self.replies, self.one_of_several) = (Vec::new(), None);
        }
    }

    fn selected(&self, class: Class) -> Option<GroupId> {
        self.one_of_several.filter(|(of, _)| *of == class).map(|(_, group)| group)
    }

    pub(super) fn reply(&self, class: Class) -> Option<&Reply> {
        self.replies
            .iter()
            .find(|(of, group, _)| (*of, *group) == (class, self.selected(class)))
            .map(|(.., reply)| reply)
    }

    /// A pause counts against no time limit.
    pub(super) fn forget_wait(&mut self) {
        (self.started_at, self.held_since) = (self.started_at.filter(|_| self.blocking), None);
    }

    pub(super) fn rewrite(&mut self, request: &[u8]) {
        if !request.is_empty() {
            self.rewritten = request.to_vec();
            self.has_blocked = true;
        }
    }

    pub(super) fn has_write_in_log(&self) -> bool {
        self.call.is_some_and(|call| call.target == Target::Log && call.writes)
    }

    pub(super) fn has_write_at_owner(&self) -> bool {
        self.call.is_some_and(|call| call.target == Target::Owner && call.writes)
    }
}

impl Server {
    /// Returns the owner's reply, or sends the job and returns [`Stop::Wait`].
    pub(super) fn ask_owner(&mut self, conn: &mut Connection, action: Action, batch: Batch) -> Result<Reply, Stop> {
        if let Some(reply) = conn.progress.reply(Class::Memory) {
            return accepted(reply);
        }
        self.require_leader(conn)?;
        self.require_room_in_link(conn, &batch)?;
        self.tracking.begin_call(&batch);
        let waited_ms = conn.progress.started_at.map_or(0, |at| self.time.now.since(at).as_millis());
        let call = self.start_call(conn, Target::Owner, action == Action::Write);
        conn.progress.count_request(&batch);
        self.counters.forwarded += u64::from(self.shards[conn.progress.group].owner.is_none());
        let job = Job {
            call,
            action: action.into(),
            batch,
            watch_epoch: conn.watch_epoch,
            waited_ms,
            earlier_calls: conn.doubts.calls.clone(),
            layout_version: self.transfers.layout.version,
            ..Job::default()
        };
        self.send_to_owner(conn.progress.group, ToOwner::Job(job));
        Err(Stop::Wait)
    }

    /// Like [`Self::ask_owner`], for the durable class.
    pub(super) fn ask_log(&mut self, conn: &mut Connection, request: DurableRequest) -> Result<Reply, Stop> {
        if let Some(reply) = conn.progress.reply(Class::Durable) {
            return accepted(reply);
        }
        self.require_leader(conn)?;
        let call = self.start_call(conn, Target::Log, matches!(request, DurableRequest::Write(_)));
        if let DurableRequest::Read(batch) | DurableRequest::Write(batch) = &request {
            self.tracking.begin_call(batch);
            conn.progress.count_request(batch);
        }
        self.effects.push(Effect::Durable(call, conn.progress.group, request));
        Err(Stop::Wait)
    }

    /// Holds the command until a leader is reachable, and refuses it once it is overdue.
    pub(super) fn require_leader(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        let reachable = self.reachable_leader(conn.progress.group).is_some()
            && conn.progress.misrouted_at != Some(self.transfers.updates)
            && !self.awaits_first_owner();
        if conn.progress.overdue || conn.progress.optional && !reachable {
            self.counters.unavailable += u64::from(!conn.progress.optional);
            return Err(if conn.client.mode == Mode::Cluster { CLUSTER_DOWN } else { LOADING }.into());
        }
        if !reachable {
            self.start_call(conn, Target::Leader, false);
            return Err(Stop::Wait);
        }
        Ok(())
    }

    /// Holds a large batch while the link to the owner is behind.
    pub(super) fn require_room_in_link(&mut self, conn: &mut Connection, batch: &Batch) -> Result<(), Stop> {
        if batch.commands.len() > BATCH_BYTES_MAX && self.is_uplink_full(conn.progress.group) {
            self.start_call(conn, Target::Link, false);
            return Err(Stop::Wait);
        }
        Ok(())
    }

    pub(super) fn start_call(&mut self, conn: &mut Connection, target: Target, writes: bool) -> u64 {
        assert!(conn.progress.call.is_none(), "a connection has at most one call");
        self.sequence += 1;
        self.calls.insert(self.sequence, conn.id);
        conn.progress.call = Some(PendingCall { id: self.sequence, target, writes, request_bytes: 0 });
        conn.progress.routed_at = self.transfers.updates;
        conn.progress.started_at.get_or_insert(self.time.now);
        conn.progress.held_since.get_or_insert(self.time.now);
        self.sequence
    }

    pub(super) fn complete_call(&mut self, conn: &mut Connection, reply: Reply) {
        match reply.status() {
            Status::ReplyLost => return self.close_in_doubt(conn),
            Status::Moved => conn.progress.misrouted_at = Some(conn.progress.routed_at),
            _ => {}
        }
        if matches!(reply.status(), Status::NotRun | Status::Moved) {
            conn.progress.rewrite(&reply.bytes);
            return self.retry_call(conn);
        }
        if self.intercept_script_reply(conn, &reply) {
            return;
        }
        let Some(call) = self.end_call(conn) else { return };
        self.runnable.push_back(conn.id);
        conn.progress.overdue = false;
        conn.progress.answered_by = (conn.progress.group, self.shards[conn.progress.group].epoch);
        if !conn.progress.pipeline.is_empty() {
            self.answer_pipeline(conn, &reply);
        } else {
            let class = if call.target == Target::Owner { Class::Memory } else { Class::Durable };
            let class = conn.progress.script.take().map_or(class, |script| script.class);
            conn.progress.replies.push((class, conn.progress.selected(class), reply));
        }
    }

    /// Dispatches the command again.
    pub(super) fn retry_call(&mut self, conn: &mut Connection) {
        if conn.input_ended && !conn.progress.waits_for(Target::Link) {
            return self.close(conn, Flow::Finish);
        }
        if conn.progress.blocking && !conn.progress.waits_to_send() {
            conn.progress.held_since = None;
        }
        self.end_call(conn);
        conn.progress.pipeline.clear();
        self.runnable.push_back(conn.id);
    }

    /// Retries the commands that wait for a leader or for room in the link to it.
    pub(super) fn retry_unsent_calls(&mut self) {
        self.for_each_call(|server, conn| {
            if conn.progress.waits_to_send() {
                server.retry_call(conn);
            }
        });
    }

    /// The group's owner will not answer any more.
    pub(super) fn retry_jobs(&mut self, group: GroupId) {
        self.for_each_call(|server, conn| {
            if conn.progress.waits_for(Target::Owner) && conn.progress.group == group {
                if conn.progress.has_write_at_owner() {
                    (conn.progress.in_doubt, conn.progress.overdue) = (true, false);
                    conn.doubts.calls.extend(conn.progress.call.map(|call| call.id));
                    conn.doubts.calls.drain(..conn.doubts.calls.len().saturating_sub(DOUBTS_MAX));
                    conn.doubts.commands = conn.doubts.commands.max(conn.progress.pipeline.len());
                }
                server.retry_call(conn);
            }
        });
    }

    pub(super) fn end_call(&mut self, conn: &mut Connection) -> Option<PendingCall> {
        let call = conn.progress.call.take()?;
        self.calls.remove(&call.id);
        Some(call)
    }

    pub(super) fn abandon_call(&mut self, conn: &mut Connection) {
        match self.end_call(conn) {
            Some(PendingCall { id, target: Target::Owner, .. }) => {
                self.send_to_owner(conn.progress.group, ToOwner::Cancel(id))
            }
            Some(PendingCall { id, target: Target::Log | Target::Users, .. }) => self.effects.push(Effect::Cancel(id)),
            _ => {}
        }
    }

    /// Forgets the progress of a command that has its reply.
    pub(super) fn finish_command(&mut self, conn: &mut Connection) {
        if conn.tracker.is_some() {
            self.tracking.end_command(conn);
        }
        conn.doubts.commands = conn.doubts.commands.saturating_sub(1);
        if conn.doubts.commands == 0 {
            conn.doubts.calls.clear();
        }

        while let Some(report) = conn.progress.reports.pop() {
            self.record_scripts(conn, report);
        }
        if mem::take(&mut conn.progress).blocking {
            self.remove_durable_waiter(conn.id);
        }
    }

    pub(super) fn close_in_doubt(&mut self, conn: &mut Connection) {
        self.counters.unknown_outcomes += 1;
        self.close(conn, Flow::Finish);
    }

    /// A client that hangs up after waiting has given up and may repeat its command elsewhere. One that hangs up right
    /// after sending, like `nc`, still expects its commands to run.
    pub(super) fn on_end_of_input(&mut self, conn: &mut Connection) {
        conn.input_ended = true;
        let waited = self.time.now.since(conn.active_at) >= IMPATIENT_HOLD;
        if waited && conn.progress.call.is_some() {
            self.close(conn, Flow::Finish);
        } else {
            self.runnable.push_back(conn.id);
        }
    }

    pub(super) fn check_deadline(&mut self, conn: &mut Connection) {
        let Progress { call: Some(call), held_since: Some(since), in_doubt, blocking, optional, .. } = conn.progress
        else {
            return;
        };
        // The next tick would be too late.
        let held = self.time.now.since(since).after(TICK);
        let silence = self.owner_silence(conn.progress.group).min(held);
        let overdue = held > if optional { OPTIONAL_HOLD } else { hold_limit(conn) };
        let refuse = match call.target {
            _ if optional => overdue,
            Target::Leader | Target::Link if in_doubt && held > DOUBT_HOLD => return self.close_in_doubt(conn),
            Target::Leader | Target::Link => overdue && !in_doubt,
            Target::Owner if silence > DOUBT_HOLD && call.writes => return self.close_in_doubt(conn),
            Target::Owner if overdue && !in_doubt && !blocking => {
                // Only the owner knows whether the job has run. If it has not, the answer is `NotRun`.
                if !mem::replace(&mut conn.progress.overdue, true) {
                    self.send_to_owner(conn.progress.group, ToOwner::Cancel(call.id));
                }
                !call.writes && silence >= SUSPECT_AFTER
            }
            // The log has a time limit of its own.
            Target::Owner | Target::Log | Target::Element | Target::Users | Target::Pause => false,
        };
        if refuse {
            conn.progress.overdue = true;
            // There is nothing to cancel, and a client that has ended its input must still get the error.
            if call.target != Target::Link {
                self.abandon_call(conn);
            }
            self.retry_call(conn);
        }
    }

    pub(super) fn with_caller(&mut self, call: u64, work: impl FnOnce(&mut Self, &mut Connection)) {
        if let Some(id) = self.calls.get(&call) {
            self.with_connection(*id, work);
        }
    }

    /// Visits the connections that have a call, oldest call first.
    pub(super) fn for_each_call(&mut self, work: impl Fn(&mut Self, &mut Connection)) {
        for id in self.calls.values().copied().collect::<Vec<_>>() {
            self.with_connection(id, &work);
        }
    }

    fn answer_pipeline(&mut self, conn: &mut Connection, reply: &Reply) {
        let mut sizes = mem::take(&mut conn.progress.pipeline);
        // A full disk refuses the whole entry, although reads and deletions would succeed.
        if reply.status() == Status::Refused && reply.bytes.starts_with(b"MISCONF") && sizes.len() > 1 {
            conn.progress.travels_alone = true;
            return;
        }
        // While the server does not read, the client's silence is no sign of impatience.
        conn.active_at = self.time.now;
        let start = conn.output.len();
        if reply.status() == Status::Refused {
            sizes.iter().for_each(|_| conn.reply().error(&reply.bytes));
        } else if reply.ends.is_empty() {
            // The owner runs another version and does not know the command. Sending it again would never end.
            return self.close_in_doubt(conn);
        } else {
            sizes.truncate(reply.ends.len());
            conn.output.extend_from_slice(&reply.bytes);
        }
        self.record_pipeline(conn, sizes.len(), reply);
        conn.obey_reply_mode(start);
        conn.input.advance(sizes.iter().sum());
        self.counters.commands += sizes.len() as u64;
        self.finish_command(conn);
    }
}

pub(super) fn accepted(reply: &Reply) -> Result<Reply, Stop> {
    if reply.status() == Status::Refused { Err(Stop::from(&reply.bytes)) } else { Ok(reply.clone()) }
}

/// How long a command may be held. Some libraries report a timeout but keep the connection open, and their command
/// must not run after that: valkey-glide after 250 ms, redis-rs after 500 ms, and Redisson, which gives no name, after 3 s.
fn hold_limit(conn: &Connection) -> Nanos {
    match conn.library.as_str() {
        "redis-rs" if conn.client.mode == Mode::Standalone => IMPATIENT_HOLD,
        name if name.starts_with("Glide") => IMPATIENT_HOLD,
        "" => Nanos::from_millis(2500),
        _ => Nanos::from_secs(4),
    }
}

/// A blocked command can outlive any number of owners.
const DOUBTS_MAX: usize = 16;
const IMPATIENT_HOLD: Nanos = Nanos::from_millis(200);
const OPTIONAL_HOLD: Nanos = Nanos::from_secs(1);
/// How long a write that may have run waits for a new owner before its connection is closed.
const DOUBT_HOLD: Nanos = Nanos::from_secs(10);
const LOADING: &str = "LOADING Redis is loading the dataset in memory";
const CLUSTER_DOWN: &str = "CLUSTERDOWN The cluster is down";
