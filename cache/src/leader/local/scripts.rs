//! The leader's side of scripts: it gathers jobs into rounds, watches the running one, and commits it.
//!
//! A round runs speculatively on the replica's keyspace, and its writes are then logged. The commit conflicts if a key
//! that the round has read has changed meanwhile, which the store normally prevents.
//!
//! The leader calls `gather` and `begin_round`. The server calls `watch_round` at each wake-up, `end_round` when the
//! thread returns the round, and `end_commit` with the result from the log.
//!
//! ```text
//! queue ─▶ gathered ─▶ running ─▶ committing ─┬─▶ replies
//!   ▲                                         │
//!   └──────────────── conflict ───────────────┘
//! ```

use std::mem;
use std::ops::ControlFlow::Break;
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos, NodeId};

use super::effect::Effect;
use super::slots::Placement;
use super::txn_scripts::ScriptedTxn;
use super::{Caller, Leader};
use crate::messages::{
    DurableRequest, DurableResult, FIRST_GROUP, Job, Publication, Reading, Reply, ScriptNotification, Settings, Status,
    TICK, for_each_command,
};
use crate::model::error::{Error, ErrorCode};
use crate::model::hash::Hasher;
use crate::scripting::runtime::{Control, KILLED};
use crate::scripting::{Engine, FAILURES_MAX, Failure, LateJobs, Round, Task, Workspace, write_stats};
use crate::store::durable::RequestLimit;
use crate::{Batch, Command, End, Flags, Protocol, Writer};

#[derive(Debug)]
pub(super) struct Scripts {
    pub(super) busy_after_ms: u64,
    request_limit: RequestLimit,
    /// The Lua interpreter. `None` while a round has it.
    engine: Option<Engine>,
    pub(super) gathered: Vec<Task>,
    running: Option<Watched>,
    /// The round whose commit is in the log: the number of the request and the jobs.
    committing: Option<(u64, Vec<Task>)>,
    /// Set while a transaction across stores runs in place of a round.
    pub(super) txn: Option<ScriptedTxn>,
    /// The number of consecutive rounds that conflicted. After several, a round has only one job.
    conflicts: u32,
    must_flush: bool,
}

/// What the leader keeps of the running round, to report it as busy or to stop it.
#[derive(Debug)]
struct Watched {
    control: Arc<Control>,
    callers: Vec<Caller>,
    /// Set if further jobs may join the round: its queue, and the tracker that they must have.
    open_to: Option<(LateJobs, Option<u64>)>,
    /// A round keeps the slots that the group had when it began. It would reject the keys of those that came later.
    has_old_slots: bool,
    began: Nanos,
    next_notification: Nanos,
    is_busy: bool,
}

impl Watched {
    /// Whether a job may still join the round.
    fn admits(&self, time: &Reading, job: &Job) -> bool {
        // `SCRIPT KILL` must not wait behind the script that it is meant for.
        let may_interrupt =
            || for_each_command(&job.batch, |command, _| Break(command.flags.contains(Flags::ALLOW_BUSY)));
        self.open_to.as_ref().is_some_and(|(_, tracker)| *tracker == job.batch.tracker)
            && !self.has_old_slots
            && self.callers.len() < ROUND_JOBS_MAX
            && time.now.since(self.began) < JOINABLE_FOR
            && !runs_alone(job)
            && may_interrupt() == Some(false)
    }

    /// Takes back the jobs that have joined, and that the round has not started.
    fn take_late_jobs(&mut self) -> Vec<Task> {
        let Some((late_jobs, _)) = self.open_to.take() else { return Vec::new() };
        let mut tasks = mem::take(&mut *late_jobs.lock());
        let callers = self.callers.split_off(self.callers.len() - tasks.len());
        adopt_calls(&mut tasks, &callers);
        tasks
    }

    fn is_killable(&self, time: &Reading) -> bool {
        self.is_busy || time.now.since(self.began) >= KILLABLE_AFTER
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.control.abandon();
    }
}

impl Scripts {
    pub(super) fn new(settings: &Settings, group: GroupId, epoch: u64) -> Self {
        // Scripts can see their random numbers, which must not reveal the seed of the hash tables.
        let seed = Hasher(settings.seed).long([epoch, group.0.into()].map(u64::to_le_bytes).as_flattened());
        Self {
            busy_after_ms: settings.busy_reply_threshold_ms,
            request_limit: settings.request_limit,
            engine: Some(Engine::new(seed)),
            gathered: Vec::new(),
            running: None,
            committing: None,
            txn: None,
            conflicts: 0,
            must_flush: false,
        }
    }

    /// Whether a round could begin now, with no other job in it.
    pub(super) const fn is_idle(&self) -> bool {
        let has_round = self.running.is_some() || !self.gathered.is_empty();
        !has_round && self.committing.is_none() && self.txn.is_none()
    }

    pub(super) fn is_committing_publications(&self) -> bool {
        self.committing.as_ref().is_some_and(|(_, tasks)| has_publications(tasks))
    }

    /// Records that the group has a new layout of slots. Later jobs wait for the next round.
    pub(super) const fn record_new_layout(&mut self) {
        if let Some(round) = &mut self.running {
            round.has_old_slots = true;
        }
    }

    pub(super) fn next_deadline(&self) -> Nanos {
        self.running.as_ref().map_or(Nanos::MAX, |round| round.next_notification)
    }

    #[cfg(feature = "testing")]
    pub(super) fn check_invariants(&self) {
        assert_ne!(self.engine.is_some(), self.running.is_some(), "the interpreter is not with its round");
        assert!(self.gathered.is_empty(), "jobs are gathered, but their round has not begun");
    }
}

impl Leader {
    /// Adds the job to the next round, or returns it if it has to be deferred.
    pub(super) fn gather(&mut self, time: &Reading, arrived: Nanos, node: NodeId, job: Job) -> Option<Job> {
        if let Some(reply) = self.interrupt(time, &job) {
            self.reply_now((node, job.call), reply);
            return None;
        }
        let Scripts { gathered, running, committing, txn, conflicts, .. } = &self.scripts;
        let is_free = committing.is_none() && txn.is_none() && (gathered.is_empty() || *conflicts < FAILURES_MAX / 2);
        // The changes of a round are reported under one tracker.
        let is_alike = |task: &Task| task.job.batch.tracker == job.batch.tracker;
        let may_join = |first: &Task| is_alike(first) && !runs_alone(&first.job) && !runs_alone(&job);
        let fits = gathered.len() < ROUND_JOBS_MAX && gathered.first().is_none_or(may_join);
        let has_round = running.as_ref().is_none_or(|round| round.admits(time, &job));
        // A script may call `PUBLISH`, and cannot wait then. So the round waits for what `PUBLISH` would wait for.
        if !(has_round && is_free && fits && self.may_publish() && self.serves(time)) || self.backlogs.is_full(node) {
            return Some(job);
        }

        match self.placement_of(&job) {
            Placement::Here => {}
            Placement::Arriving => return Some(job),
            Placement::Elsewhere => {
                self.reply((node, job.call), self.redirection());
                return None;
            }
        }
        if let Some(Watched { callers, open_to: Some((late_jobs, _)), .. }) = &mut self.scripts.running {
            callers.push((node, job.call));
            late_jobs.lock().push(Task { arrived, node, job, ..Task::default() });
        } else {
            self.scripts.gathered.push(Task { arrived, node, job, ..Task::default() });
        }
        None
    }

    pub(super) fn begin_round(&mut self, time: &Reading, effects: &mut Vec<Effect>) {
        let scripts = &mut self.scripts;
        let Some(mut engine) = scripts.engine.take_if(|_| !scripts.gathered.is_empty()) else { return };
        if mem::take(&mut scripts.must_flush) {
            engine.runtime.flush_scripts();
        }
        let mut workspace = Workspace::new(self.group, self.slots.clone(), scripts.request_limit, scripts.conflicts);
        workspace.is_always_logged = scripts.txn.is_some();
        let tasks = mem::take(&mut scripts.gathered);
        let control = Arc::<Control>::default();
        let late_jobs = LateJobs::default();
        let is_open = |first: &&Task| scripts.conflicts == 0 && !runs_alone(&first.job);
        let open_to = tasks.first().filter(is_open).map(|first| (late_jobs.clone(), first.job.batch.tracker));
        scripts.running = Some(Watched {
            open_to,
            has_old_slots: false,
            control: Arc::clone(&control),
            callers: tasks.iter().map(|task| (task.node, task.job.call)).collect(),
            began: time.now,
            next_notification: match scripts.busy_after_ms {
                0 => Nanos::MAX,
                ms => time.now.after(Nanos::from_millis(ms.min(u32::MAX.into()))),
            },
            is_busy: false,
        });
        effects.push(Effect::Scripts(Box::new(Round {
            group: self.group,
            control,
            engine,
            workspace,
            tasks,
            late_jobs,
        })));
    }

    /// Whether this leader has started `round`. False for the round of an earlier leader.
    pub(crate) fn awaits(&self, round: &Round) -> bool {
        self.scripts.running.as_ref().is_some_and(|watched| Arc::ptr_eq(&watched.control, &round.control))
    }

    /// Returns a notification for the members, and the effect that proposes a round. The result of a commit is
    /// expected under the number `call`.
    pub(crate) fn end_round(&mut self, round: Round, call: u64) -> (Option<ScriptNotification>, Option<Effect>) {
        let Round { mut engine, workspace, mut tasks, .. } = round;
        let mut watched = self.scripts.running.take().expect("the round is awaited");
        let notification = Some(mem::take(&mut engine.notification))
            .filter(|notification| watched.is_busy || *notification != ScriptNotification::default());
        self.scripts.engine = Some(engine);
        adopt_calls(&mut tasks, &watched.callers);
        tasks.append(&mut watched.take_late_jobs());
        self.retry_deferred();
        if self.scripts.txn.is_some() {
            return (notification, Some(self.end_txn_scripts(workspace, tasks)));
        }
        match (workspace.commit, workspace.failure) {
            // The messages, which in a data group include keyspace notifications, could no longer be delivered. The
            // round has changed nothing, so the next leader runs it again.
            (Some(commit), _)
                if self.publishing.has_ended && (self.group != FIRST_GROUP || has_publications(&tasks)) =>
            {
                self.defer_tasks(tasks);
                if let DurableRequest::Write(Batch { read_set: Some(read_set), .. }) = commit {
                    let request = DurableRequest::ReleaseLoan(read_set.loan);
                    return (notification, Some(Effect::Durable(call, self.group, request)));
                }
            }
            (Some(commit), _) => {
                self.scripts.committing = Some((call, tasks));
                return (notification, Some(Effect::Durable(call, self.group, commit)));
            }
            (None, Some(Failure::Unavailable(error))) => self.reject_round(tasks, &Reply::rejected(error)),
            (None, Some(Failure::Recalled)) => self.reject_first(tasks),
            (None, _) => self.defer_tasks(tasks),
        }
        (notification, None)
    }

    pub(crate) fn commits_under(&self, call: u64) -> bool {
        self.scripts.committing.as_ref().is_some_and(|(number, ..)| *number == call)
    }

    pub(crate) fn end_commit(&mut self, result: DurableResult) {
        let Some((_, mut tasks)) = self.scripts.committing.take() else { return };
        let conflicts = mem::take(&mut self.scripts.conflicts) + 1;
        self.retry_deferred();
        match result {
            DurableResult::Replies(replies) if replies.end == End::Complete => self.finish_tasks(tasks),
            // One job's locked key must not delay the others.
            DurableResult::Replies(replies) if replies.end == End::TryAgain && tasks.len() > 1 => {
                self.retry_alone(tasks)
            }
            DurableResult::Replies(replies) if replies.end == End::TryAgain => self.defer_tasks(tasks),
            DurableResult::Replies(_) if conflicts == FAILURES_MAX => self.reject_first(tasks),
            DurableResult::Replies(_) => {
                self.scripts.conflicts = conflicts;
                tasks.iter_mut().for_each(Task::reset);
                self.finish_tasks(tasks);
            }
            DurableResult::Rejected(error) => self.reject_round(tasks, &Reply::rejected(error)),
            _ => {
                // If the commit was applied, a retry finds the reply in its receipt, but not the messages.
                for publication in tasks.iter().flat_map(|task| &task.publications) {
                    self.publish_gap(publication);
                }
                self.fail_tasks(tasks, &Reply::with_status(Status::InDoubt));
            }
        }
    }

    /// Enforces the time limits. Returns a notification if a script is busy.
    pub(crate) fn watch_round(&mut self, time: &Reading) -> Option<ScriptNotification> {
        let round = self.scripts.running.as_mut()?;
        if time.now.since(round.began) > ROUND_TIME_MAX {
            let has_stopped_script = round.control.stop(TOO_SLOW);
            // The round starts again without that script, and the other jobs have not used up the time.
            if has_stopped_script {
                round.began = time.now;
            }
        }
        if let Some(ScriptedTxn::Running { stopwatch, .. }) = &mut self.scripts.txn {
            stopwatch.enforce_limit(time.now, &round.control);
        }
        if time.now < round.next_notification {
            return None;
        }
        round.next_notification = time.now.after(TICK);
        let script = round.control.current()?;
        let &(node, call) = round.callers.get(script.job)?;
        round.is_busy = true;
        // A script is busy, so all waiting jobs go back to their members, which reply with `BUSY`.
        let late_jobs = round.take_late_jobs();
        self.defer_tasks(late_jobs);
        self.retry_deferred();
        for (arrived, task) in mem::take(&mut self.queue) {
            match task {
                super::Task::Job(node, job) => self.reply_now((node, job.call), Reply::with_status(Status::NotRun)),
                task => self.queue.push_back((arrived, task)),
            }
        }
        Some(ScriptNotification {
            busy: Some(busy_error(script.function.is_some())),
            node: node.0,
            call,
            ..ScriptNotification::default()
        })
    }

    pub(super) fn flush_scripts(&mut self) {
        self.scripts.must_flush = true;
    }

    /// Sets the calls of the member's running jobs to 0, which no real call has, so that they get no reply. The member
    /// reuses call numbers after a restart, and could mistake the reply for that of a new call.
    pub(super) fn forget_scripts(&mut self, node: NodeId) {
        let running = self.scripts.running.iter_mut().flat_map(|round| &mut round.callers);
        running.filter(|caller| caller.0 == node).for_each(|caller| caller.1 = 0);
        let committing = self.scripts.committing.iter_mut().flat_map(|(.., tasks)| tasks);
        committing.filter(|task| task.node == node).for_each(|task| task.job.call = 0);
    }

    /// Runs a script's `PUBLISH` or `PUBSUB`. For `PUBLISH` it only counts the receivers. `finish_tasks` sends the
    /// message after the round.
    pub(crate) fn run_for_script(&mut self, command: &Command, args: &[&[u8]], out: &mut Writer<'_>) {
        match (command.name, args) {
            (name @ ("publish" | "spublish"), [_, channel, _]) => {
                let sharded = name == "spublish";
                let channel = Bytes::copy_from_slice(channel);
                out.count(self.interests.audience(&Publication::new(sharded, channel, Bytes::new())).1);
            }
            (name, [_, _, operands @ ..]) if name.starts_with("pubsub|") => {
                self.interests.describe(name, operands, out)
            }
            _ => out.error("ERR This Redis command is not allowed from script"),
        }
    }

    /// Runs `SCRIPT KILL`, `FUNCTION KILL` and `FUNCTION STATS` if they should not wait for the running script.
    fn interrupt(&self, time: &Reading, job: &Job) -> Option<Reply> {
        let round = self.scripts.running.as_ref().filter(|round| round.is_killable(time))?;
        let command = for_each_command(&job.batch, |command, _| Break(command))?;
        let script =
            round.control.current().filter(|_| command.flags.contains(Flags::ALLOW_BUSY) && !job.batch.multi)?;
        let mut bytes = Vec::new();
        let out = &mut Writer::new(&mut bytes, if job.batch.resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        match (command.name, script.function) {
            ("function|stats", Some(function)) => write_stats(&function, time.now.since(round.began).as_millis(), out),
            ("function|kill", Some(_)) | ("script|kill", None) => {
                // Nothing has changed before the commit, so even a script that has written can be stopped.
                round.control.stop(Error::new(KILLED));
                out.ok();
            }
            (_, function) => out.error(busy_error(function.is_some())),
        }
        Some(Reply::single(bytes))
    }

    /// Sends the publications and replies of a round. Tasks without a reply go back to the queue.
    fn finish_tasks(&mut self, tasks: Vec<Task>) {
        let mut unfinished = Vec::new();
        for Task { arrived, node, job, reply, publications, .. } in tasks {
            if job.is_resent && !publications.is_empty() {
                self.announce_repeat();
            }
            for publication in publications {
                self.publish(publication);
            }
            match reply {
                // The link of the job's member has closed, so the reply is dropped.
                _ if job.call == 0 => {}
                Some(reply) => self.reply((node, job.call), reply),
                None => unfinished.push((arrived, super::Task::Job(node, job))),
            }
        }
        // Older commands that the round delayed go first.
        self.queue.extend(unfinished);
        self.queue.make_contiguous().sort_by_key(|(arrived, _)| *arrived);
    }

    /// Handles a round that was rejected as a whole. That may be one job's fault, as when it adds data while the disk
    /// is full. Only a missing leader affects all jobs.
    fn reject_round(&mut self, tasks: Vec<Task>, error: &Reply) {
        if tasks.len() == 1 || ErrorCode::of(&error.bytes) == ErrorCode::Loading {
            self.fail_tasks(tasks, error);
        } else {
            self.retry_alone(tasks);
        }
    }

    /// Runs each job again in a round of its own.
    fn retry_alone(&mut self, mut tasks: Vec<Task>) {
        for task in &mut tasks {
            task.reset();
            if let Some(context) = &mut task.job.context {
                context.runs_alone = true;
            }
        }
        self.finish_tasks(tasks);
    }

    /// Rejects the first job of a round that has failed too often. The others go back to the queue.
    fn reject_first(&mut self, mut tasks: Vec<Task>) {
        self.scripts.conflicts = 0;
        let mut others = tasks.split_off(1);
        others.iter_mut().for_each(Task::reset);
        self.fail_tasks(tasks, &Reply::rejected(CONTENDED));
        self.finish_tasks(others);
    }

    /// Defers jobs that cannot run at present, as when their slots are moving. They are retried at the next tick at the
    /// latest.
    fn defer_tasks(&mut self, tasks: Vec<Task>) {
        let wanted = tasks.into_iter().filter(|task| task.job.call != 0);
        self.deferred.extend(wanted.map(|task| (task.arrived, super::Task::Job(task.node, task.job))));
    }

    fn fail_tasks(&mut self, tasks: Vec<Task>, reply: &Reply) {
        tasks.iter().for_each(|task| self.reply_now((task.node, task.job.call), reply.clone()));
    }
}

/// Gives the tasks the current numbers of their calls. `forget_scripts` has set a call to 0 if its member's link closed
/// during the round, and such a job must get no reply.
fn adopt_calls(tasks: &mut [Task], callers: &[Caller]) {
    tasks.iter_mut().zip(callers).for_each(|(task, caller)| task.job.call = caller.1);
}

fn has_publications(tasks: &[Task]) -> bool {
    tasks.iter().any(|task| !task.publications.is_empty())
}

fn runs_alone(job: &Job) -> bool {
    job.context.as_ref().is_some_and(|context| context.runs_alone)
}

fn busy_error(is_function: bool) -> String {
    let kind = if is_function { "FUNCTION" } else { "SCRIPT" };
    format!("BUSY Redis is busy running a script. You can only call {kind} KILL or SHUTDOWN NOSAVE.")
}

const ROUND_JOBS_MAX: usize = 256;
/// How long after its start a round accepts further jobs.
const JOINABLE_FOR: Nanos = Nanos::from_millis(10);
/// How long a round runs before `SCRIPT KILL` can stop it. This is earlier than Redis' threshold for `BUSY`, because a
/// `SCRIPT KILL` that waited so long would time out at its own member.
const KILLABLE_AFTER: Nanos = Nanos::from_secs(1);
/// The commit must follow within [`ReadSet::AGE_MS_MAX`](crate::ReadSet::AGE_MS_MAX).
const ROUND_TIME_MAX: Nanos = Nanos::from_secs(30);
const TOO_SLOW: Error = Error::new("LIMIT a script may run for 30 s; nothing was changed");
const CONTENDED: &str = "TRYAGAIN other clients keep interrupting this script; nothing was changed";
