//! Commands that have to wait: for the leader, for the log, or for a leader to exist.
//!
//! A call is one numbered wait of a connection. A command that has waited too long is overdue, and is rejected. An
//! optional command, like `INFO`, replies without the result instead.
//!
//! A command stays in the connection's input until it has its reply. Its handler starts a call and returns
//! [`Stop::Wait`]. When the call ends, the command is dispatched again and finds the result in [`PendingCommand`]. A
//! change of leader just drops the call, so the same mechanism runs the command again or redirects it.
//!
//! 1. A connection has at most one call.
//! 2. An error means that the command has not run. If a write may have run, the connection is closed instead.

use std::mem;
use std::ops::Range;

use bytes::Buf as _;
use triune_transport::{GroupId, Nanos};

use super::Clients;
use super::batch_limit::BatchLimit;
use super::connection::Connection;
use super::group_commit::{Access, BATCH_BYTES_MAX, Kind, Part};
use super::progress::{CommandKind, PendingCommand, Progress, Sent, SentPipeline, Stop};
use super::route::Route;

use crate::Batch;
use crate::leader::router::unavailable;
use crate::messages::{
    Action, ClientKind, ConnectionId, DOUBT_WAIT, DurableRequest, FIRST_GROUP, Flow, Job, Mode, Reply, SUSPECT_AFTER,
    Status, TICK, ToLeader,
};
use crate::model::error::{ErrorCode, LOADING};

impl Clients {
    /// Returns the leader's reply, or sends the job and returns [`Stop::Wait`].
    pub(super) fn call_leader(&mut self, conn: &mut Connection, action: Action, batch: Batch) -> Result<Reply, Stop> {
        if let Some(reply) = conn.pending.reply(Route::PubSub) {
            return accepted(reply);
        }
        self.require_leader(conn)?;
        self.require_link_capacity(conn, &batch)?;

        let writes = action == Action::Write;
        let call =
            self.start_call(conn, |call| Progress::AtLeader(Sent { call, writes, bytes: batch.request_bytes() }));
        if self.router.by_group[conn.pending.group].local_leader.is_none() {
            self.counters.forwarded += 1;
        }

        let job = Job {
            call,
            action: action.into(),
            batch,
            is_resent: writes && conn.pending.may_have_published,
            layout_version: self.router.layout.version,
            ..Job::default()
        };
        self.router.send_to_leader(conn.pending.group, ToLeader::Job(job));
        Err(Stop::Wait)
    }

    /// Like [`Self::call_leader`], for a batch of `PUBLISH` and `PUBSUB`.
    pub(super) fn call_pubsub(&mut self, conn: &mut Connection, batch: Batch, publishes: bool) -> Result<Reply, Stop> {
        self.call_leader(conn, if publishes { Action::Write } else { Action::Read }, batch)
    }

    /// Like [`Self::call_leader`], for a request to the log.
    pub(super) fn call_log(&mut self, conn: &mut Connection, request: DurableRequest) -> Result<Reply, Stop> {
        let may_share = mem::take(&mut conn.pending.may_share);
        if let Some(reply) = conn.pending.reply(Route::Log) {
            return accepted(reply);
        }
        self.require_leader(conn)?;
        let (writes, batch) = match &request {
            DurableRequest::Write(batch) => (true, Some(batch)),
            DurableRequest::Read(batch) | DurableRequest::TryRead(batch) => (false, Some(batch)),
            _ => (false, None),
        };
        if let Some(batch) = batch {
            self.router.settings.request_limit.check(batch.commands.len())?;
        }
        if let Some(batch) = batch
            && self.router.forwards_to(conn.pending.group)
        {
            self.require_link_capacity(conn, batch)?;
            self.counters.forwarded += 1;
        }
        let bytes = batch.map_or(0, Batch::request_bytes);
        let call = self.start_call(conn, |call| Progress::InLog(Sent { call, writes, bytes }));
        if let Some(batch) = batch {
            self.tracking.begin_call(batch);
        }

        let group = conn.pending.group;
        let commands = conn.pending.pipeline_len();
        match request {
            // `group_commit` joins the requests of several connections into one. A shared write is withdrawn only by a
            // closed socket, and the member's own program has none.
            DurableRequest::Write(mut batch) if may_share && !conn.client.kind.is_embedded() => {
                let piggybacked = self.waiters_to_piggyback(&batch);
                let part =
                    Part { may_block: conn.pending.is_blocking(), ..Part::take_from(&mut batch, call, commands) };
                self.group_commit.push(&mut self.router, Kind { group, access: Access::Write, batch }, part);
                self.signal(piggybacked);
            }
            DurableRequest::Read(mut batch) if may_share => {
                let part = Part::take_from(&mut batch, call, commands);
                self.group_commit.push(&mut self.router, Kind { group, access: Access::Read, batch }, part);
            }
            DurableRequest::Versions(db, keys) => {
                let kind = Kind { group, access: Access::Versions, batch: Batch::default() };
                self.group_commit.push(&mut self.router, kind, Part::of_keys(call, db, keys));
            }
            request => {
                // Writes that wait to be joined go first, so that the member gets all writes in order of arrival.
                if writes {
                    self.group_commit.send_writes(&mut self.router, group);
                }
                self.router.submit(call, group, request);
            }
        }
        Err(Stop::Wait)
    }

    /// Whether the writes of different connections to this group may share a log entry.
    ///
    /// In group 0, only a leader shares writes. A follower may have to resend an entry after an election, and does not if one of
    /// its clients has disconnected. The other clients would lose their writes (invariant 3 of `group_commit`).
    pub(super) fn shares_writes(&self, group: GroupId) -> bool {
        group != FIRST_GROUP || self.router.by_group[group].leader == Some(self.router.settings.node)
    }

    /// Queries the groups sequentially and returns all replies. A command can do so once for each route.
    ///
    /// After each wait the handler runs again from the start, and finds the earlier replies in [`PendingCommand`].
    pub(super) fn call_each(
        &mut self,
        conn: &mut Connection,
        route: Route,
        groups: impl IntoIterator<Item = GroupId>,
        call_batch: impl Fn(&mut Self, &mut Connection) -> Result<Reply, Stop>,
    ) -> Result<Vec<Reply>, Stop> {
        let mut replies = Vec::new();
        for group in groups {
            conn.pending.group = group;
            conn.pending.select_reply(route, group);
            replies.push(call_batch(self, conn)?);
        }
        Ok(replies)
    }

    /// Like [`Self::reach_leaders`], but a leader that cannot be reached is not an error: this member sends its whole
    /// state when it next connects to one.
    pub(super) fn await_leaders(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        match self.reach_leaders(conn) {
            Err(Stop::Wait) => Err(Stop::Wait),
            _ => Ok(()),
        }
    }

    /// Withholds the connection's output until each leader has this member's earlier messages, such as a new subscription.
    pub(super) fn reach_leaders(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        conn.pending.withholds_output = true;
        let barrier =
            |clients: &mut Self, conn: &mut Connection| clients.call_leader(conn, Action::Barrier, Batch::default());
        self.call_each(conn, Route::PubSub, Vec::from_iter(self.followed_groups()), barrier)?;
        Ok(())
    }

    pub(super) fn has_leader(&self, group: GroupId) -> bool {
        self.router.reachable_leader(group).is_some()
    }

    /// Makes the command wait until a leader is reachable, and rejects it once it is overdue.
    pub(super) fn require_leader(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        let has_leader = self.has_leader(conn.pending.group);
        // A group rejects a command if its slot has moved or its key is locked. A retry is futile until this member
        // learns of a slot change or a released lock. Each of those increments `routing_updates`.
        let reachable = has_leader && conn.pending.rejected_at != Some(self.router.routing_updates);

        // A data group that has lost its quorum must not delay the connection's commands for other groups.
        let is_lost = !has_leader && self.lost_groups.contains(&conn.pending.group) && !conn.pending.in_doubt;
        let gives_up = is_lost || conn.is_overdue() || (conn.pending.optional && !reachable);
        if gives_up {
            if !conn.pending.optional {
                self.counters.unavailable += 1;
            }
            // Unless slots move, only a locked key makes a group reject a command.
            if has_leader && conn.pending.rejected_at.is_some() && self.router.layout.moving.is_none() {
                return Err(KEY_LOCKED.into());
            }
            return Err(match conn.client.mode {
                Mode::Cluster => CLUSTER_DOWN.into(),
                Mode::Standalone if is_lost => unavailable(conn.pending.group).into(),
                Mode::Standalone => LOADING.into(),
            });
        }
        if !reachable {
            self.start_call(conn, Progress::AwaitsLeader);
            return Err(Stop::Wait);
        }
        Ok(())
    }

    /// Delays a large batch while the link to the leader is backlogged.
    pub(super) fn require_link_capacity(&mut self, conn: &mut Connection, batch: &Batch) -> Result<(), Stop> {
        if batch.commands.len() > BATCH_BYTES_MAX && self.router.is_uplink_full(conn.pending.group) {
            self.start_call(conn, Progress::AwaitsLink);
            return Err(Stop::Wait);
        }
        Ok(())
    }

    /// Starts a call and returns its number. `state` builds the connection's new state from that number.
    pub(super) fn start_call(&mut self, conn: &mut Connection, state: impl FnOnce(u64) -> Progress) -> u64 {
        assert!(conn.progress.is_ready(), "a connection has at most one call");
        let call = self.router.next_number();
        self.calls.insert(call, conn.id);
        conn.progress = state(call);
        conn.pending.routed_at = self.router.routing_updates;
        conn.pending.started_at.get_or_insert(self.router.time.now);
        conn.pending.waiting_since.get_or_insert(self.router.time.now);
        call
    }

    /// Handles the reply to the connection's call. A pipeline's replies go straight to the output. Any other reply is
    /// kept for the handler, which runs again.
    pub(super) fn complete_call(&mut self, conn: &mut Connection, reply: Reply) {
        match reply.status() {
            Status::Unknown => return self.close_in_doubt(conn),
            Status::TryAgain => {
                conn.pending.rejected_at = Some(conn.pending.routed_at);
                // One locked key stops a whole batch, and a short one is less likely to have any.
                conn.batch_limit = BatchLimit::SHORT;
            }
            _ => {}
        }
        if matches!(reply.status(), Status::NotRun | Status::TryAgain) {
            return self.retry_call(conn);
        }
        if self.intercept_script_reply(conn, &reply) {
            return;
        }

        let ended = self.end_call(conn);
        // The connection has no call any more, so nothing waits for this reply.
        if ended.is_ready() {
            return;
        }
        self.runnable.push_back(conn.id);
        conn.pending.overdue = false;
        if let CommandKind::Pipeline(pipeline) = &mut conn.pending.kind {
            let pipeline = mem::take(pipeline);
            conn.pending.kind = CommandKind::Single;
            self.reply_to_pipeline(conn, pipeline, &reply);
        } else {
            // Scripts run at the leader, but their route is that of keys.
            let had_scripts = conn.pending.script.take().is_some();
            let route = if matches!(ended, Progress::AtLeader(_)) && !had_scripts { Route::PubSub } else { Route::Log };
            conn.pending.gathered.replies.push((route, conn.pending.selected(route), reply));
        }
    }

    /// Ends the call without a result, and dispatches the command again.
    pub(super) fn retry_call(&mut self, conn: &mut Connection) {
        // A client that has disconnected may retry the command elsewhere. A wait for the link is normal backpressure,
        // though.
        if conn.input_ended && !matches!(conn.progress, Progress::AwaitsLink(_)) {
            return self.close(conn, Flow::Finish);
        }
        // A command such as `BLPOP` may have been blocked for hours. That time must not count against the limit of its
        // wait for a leader, so that wait starts again.
        if conn.pending.is_blocking() && !conn.progress.waits_to_send() {
            conn.pending.waiting_since = None;
        }
        self.end_call(conn);
        // The next attempt forms its batch again.
        if let CommandKind::Pipeline(_) = conn.pending.kind {
            conn.pending.kind = CommandKind::Single;
        }
        self.runnable.push_back(conn.id);
    }

    /// Retries the commands that wait for a leader or for space in the link to it.
    pub(crate) fn retry_unsent_calls(&mut self) {
        self.for_each_call(|clients, conn| {
            if conn.progress.waits_to_send() {
                clients.retry_call(conn);
            }
        });
    }

    /// Retries the jobs at the group's leader, which will never respond.
    pub(crate) fn retry_jobs(&mut self, group: GroupId) {
        self.for_each_call(|clients, conn| {
            if let Progress::AtLeader(sent) = conn.progress
                && conn.pending.group == group
            {
                // The write may have run, so it can no longer be rejected. A script's retry finds its receipt, and `PUBLISH`
                // runs again.
                if sent.writes {
                    conn.pending.in_doubt = true;
                    // The reply to a job that has published precedes the leader's `End`.
                    conn.pending.may_have_published |= !clients.ended_leaders.contains_key(&group);
                    conn.pending.overdue = false;
                }
                clients.retry_call(conn);
            }
        });
    }

    /// Closes the connections that may have lost a reply or a message, because the leader has closed the link.
    pub(crate) fn on_link_closed(&mut self, group: GroupId) {
        self.for_each_call(|clients, conn| {
            if matches!(conn.progress, Progress::AtLeader(sent) if sent.writes) && conn.pending.group == group {
                clients.close_in_doubt(conn);
            }
        });
        self.on_publication_gap();
    }

    /// Clears the connection's call, and returns the state that the connection was in.
    pub(super) fn end_call(&mut self, conn: &mut Connection) -> Progress {
        if let Some(call) = conn.progress.call() {
            self.calls.remove(&call);
        }
        mem::take(&mut conn.progress)
    }

    /// Cancels the connection's call and notifies its receiver.
    pub(super) fn abandon_call(&mut self, conn: &mut Connection) {
        match self.end_call(conn) {
            Progress::AtLeader(sent) => self.router.send_to_leader(conn.pending.group, ToLeader::Cancel(sent.call)),
            Progress::InLog(Sent { call, .. }) | Progress::AwaitsUsers(call) => {
                self.group_commit.cancel(&mut self.router, call);
                self.router.cancel(call);
            }
            _ => {}
        }
    }

    /// Clears the progress of a command that has its reply.
    pub(super) fn finish_command(&mut self, conn: &mut Connection) {
        if conn.tracker.is_some() {
            self.tracking.end_command(conn);
        }

        while let Some(report) = conn.pending.reports.pop() {
            self.record_scripts(conn, report);
        }
        conn.output.append(&mut conn.pending.messages);
        conn.progress = Progress::Ready;
        let finished = mem::take(&mut conn.pending);
        if let Some(blocking) = &finished.blocking {
            self.remove_durable_waiter(conn.id, blocking);
        }
    }

    /// Closes a connection whose command may have run. Neither a reply nor an error would be true.
    pub(super) fn close_in_doubt(&mut self, conn: &mut Connection) {
        self.counters.unknown_outcomes += 1;
        self.close(conn, Flow::Finish);
    }

    /// Handles a half-close. A client that closes after waiting has timed out and may retry its command elsewhere. One
    /// that closes right after sending, like `nc`, still expects its commands to run. The typed client never does.
    pub(crate) fn on_end_of_input(&mut self, id: ConnectionId) {
        self.with_connection(id, |clients, conn| {
            conn.input_ended = true;
            let waited = clients.router.time.now.since(conn.active_at) >= SHORT_TIMEOUT;
            let has_given_up = waited || conn.client.kind == ClientKind::TypedClient;
            if has_given_up && !conn.progress.is_ready() {
                clients.close(conn, Flow::Finish);
            } else {
                clients.runnable.push_back(id);
            }
        });
    }

    /// Times out a wait: with an error if the command has not run, and otherwise by closing the connection. Called on
    /// every tick.
    pub(super) fn check_deadline(&mut self, conn: &mut Connection) {
        let PendingCommand { waiting_since: Some(since), in_doubt, optional, .. } = conn.pending else { return };
        // One tick is added, because the next check would be too late.
        let waited = self.router.time.now.since(since).after(TICK);
        let silence = self.router.leader_silence(conn.pending.group).min(waited);
        let limit = if optional { OPTIONAL_WAIT } else { wait_limit(conn) };
        let overdue = waited > limit;
        // A blocking command has no time limit, but ends when its element could no longer reach this member.
        let must_unblock = conn.pending.is_blocking() && !self.router.is_following(conn.pending.group);

        let reject = match conn.progress {
            Progress::Ready => false,
            _ if optional => overdue,
            _ if must_unblock && in_doubt => return self.close_in_doubt(conn),
            Progress::AwaitsLeader(_) | Progress::AwaitsLink(_) if in_doubt && waited > DOUBT_WAIT => {
                return self.close_in_doubt(conn);
            }
            Progress::AwaitsLeader(_) | Progress::AwaitsLink(_) => must_unblock || (overdue && !in_doubt),
            Progress::AtLeader(sent) if silence > DOUBT_WAIT && sent.writes => return self.close_in_doubt(conn),
            Progress::AtLeader(sent) if overdue && !in_doubt => {
                // Only the leader knows whether the job has run. If it has not, the response is `NotRun`.
                if !conn.pending.overdue {
                    conn.pending.overdue = true;
                    self.router.send_to_leader(conn.pending.group, ToLeader::Cancel(sent.call));
                }
                // A read has no effect, so it can be rejected without waiting for an unresponsive leader.
                !sent.writes && silence >= SUSPECT_AFTER
            }
            // The attempt may have run or popped an element, and its receipt will tell. That wait has a time limit of its
            // own.
            Progress::InLog(sent) if sent.writes && conn.pending.group != FIRST_GROUP => {
                // The client may have timed out and made a later write. If this one has not run yet, it never must.
                if overdue && !in_doubt && !conn.pending.overdue && !conn.pending.is_blocking() {
                    conn.pending.overdue = true;
                    self.group_commit.withdraw(&mut self.router, sent.call);
                }
                false
            }
            Progress::InLog(sent) if must_unblock && sent.writes => return self.close_in_doubt(conn),
            // The log has a time limit of its own.
            Progress::InLog(_) | Progress::AwaitsElement(_) => must_unblock,
            Progress::AtLeader(_) | Progress::AwaitsUsers(_) | Progress::Paused(_) => false,
        };
        if reject {
            conn.pending.overdue = true;
            // A wait for the link has sent nothing that could be cancelled. Its state must also stay: in any other,
            // `retry_call` closes a connection that has ended its input, and the client would miss the error.
            if !matches!(conn.progress, Progress::AwaitsLink(_)) {
                self.abandon_call(conn);
            }
            self.retry_call(conn);
        }
    }

    pub(crate) fn callers_of(&self, request: u64) -> impl Iterator<Item = ConnectionId> {
        self.group_commit.calls_in(request).filter_map(|call| self.calls.get(&call).copied())
    }

    /// Whether a connection has made this request, or has shared in it.
    pub(crate) fn has_made(&self, request: u64) -> bool {
        self.calls.contains_key(&request) || self.group_commit.has_sent(request)
    }

    /// Runs `work` on the connection that waits for `call`, if there still is one.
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

    /// Writes the replies to a pipeline, and removes the commands that they answer from the input.
    fn reply_to_pipeline(&mut self, conn: &mut Connection, pipeline: SentPipeline, reply: &Reply) {
        let SentPipeline { mut ranges, slow_commands, has_fills, splices } = pipeline;
        let limit = conn.batch_limit;
        conn.batch_limit = limit.after(ranges.len(), reply.ends.len());
        let rejection = (reply.status() == Status::Rejected).then(|| ErrorCode::of(&reply.bytes));
        // A long batch may be rejected for its size, where the member has space for a short one. That is tried next.
        if rejection.is_some_and(|code| code != ErrorCode::Loading) && limit != BatchLimit::SHORT {
            let is_long = ranges.iter().map(Range::len).sum::<usize>() > BatchLimit::SHORT.bytes();
            if is_long && ranges.len() > 1 {
                return;
            }
        }
        // A full disk rejects the whole entry, although its reads and deletions would succeed. So the first command is
        // dispatched again, in a batch of its own. Misses of `FILL.GET` would only fail again, one by one.
        if rejection == Some(ErrorCode::Misconf) && ranges.len() > 1 && !has_fills {
            conn.pending.needs_own_batch = true;
            return;
        }

        // `on_end_of_input` treats a client that disconnects after a silence as one that has timed out. The server may
        // have paused reading during this call, so the silence counts from now.
        conn.active_at = self.router.time.now;
        let start = conn.output.len();
        let earlier_output_bytes = conn.output_bytes();
        if reply.status() == Status::Rejected {
            for _ in &ranges {
                conn.reply().error(&reply.bytes);
            }
        } else if reply.ends.is_empty() {
            // The leader runs another version and does not know the command. Sending it again would never end.
            return self.close_in_doubt(conn);
        } else {
            ranges.truncate(reply.ends.len());
            conn.output.extend_from_slice(&reply.bytes);
            conn.splices.append(start, splices);
        }

        self.record_pipeline(conn, &ranges, slow_commands, reply);
        let input_bytes: usize = ranges.iter().map(Range::len).sum();
        self.end_batch(conn, self.router.time.now, input_bytes + conn.output_bytes() - earlier_output_bytes);
        self.counters.commands += ranges.len() as u64;

        // The commands behind the first gap have run before their turn.
        let in_turn = ranges.chunk_by(|before, after| before.end == after.start).next().unwrap_or_default();
        let error_bytes = rejection.map(|_| (conn.output.len() - start) / ranges.len());
        for (index, range) in ranges.iter().enumerate().skip(in_turn.len()).rev() {
            let offset = error_bytes.map_or_else(|| reply.start_of(index), |bytes| index * bytes);
            conn.hold_reply(range, start + offset);
        }
        conn.apply_reply_mode(start);
        conn.input.advance(in_turn.last().map_or(0, |last| last.end));
        self.finish_command(conn);
    }
}

/// Returns the reply, or its error if it is a rejection.
pub(super) fn accepted(reply: &Reply) -> Result<Reply, Stop> {
    if reply.status() == Status::Rejected { Err(Stop::from(&reply.bytes)) } else { Ok(reply.clone()) }
}

/// How long a command may wait for a leader. Some libraries report a timeout but keep the connection open, and their
/// command must not run after that: valkey-glide after 250 ms, redis-rs after 500 ms, and Redisson, which gives no
/// name, after 3 s. Redisson still gets [`SCRIPT_WAIT`], because it cannot be distinguished from the job queues that
/// need it.
fn wait_limit(conn: &Connection) -> Nanos {
    match conn.library.as_str() {
        _ if conn.client.kind == ClientKind::TypedClient => SHORT_TIMEOUT,
        "redis-rs" if conn.client.mode == Mode::Standalone => SHORT_TIMEOUT,
        name if name.starts_with("Glide") => SHORT_TIMEOUT,
        _ if conn.pending.script.is_some() && matches!(conn.progress, Progress::AtLeader(_)) => SCRIPT_WAIT,
        "" => Nanos::from_millis(2500),
        _ => Nanos::from_secs(4),
    }
}

/// The timeout for clients whose library has a short timeout of its own.
const SHORT_TIMEOUT: Nanos = Nanos::from_millis(200);
/// The timeout for a script that has found its leader. It may be behind a long script, which runs for up to 5 s
/// before others get `BUSY`, and whose commit then takes about as long.
const SCRIPT_WAIT: Nanos = Nanos::from_secs(10);
/// The timeout for an optional result.
const OPTIONAL_WAIT: Nanos = Nanos::from_secs(1);
const KEY_LOCKED: &str = "TRYAGAIN A transaction across groups holds a key of this command";
const CLUSTER_DOWN: &str = "CLUSTERDOWN The cluster is down";
