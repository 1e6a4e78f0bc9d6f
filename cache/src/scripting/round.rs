//! Runs the jobs of a round sequentially, off the server's thread.
//!
//! The leader batches waiting script jobs into a [`Round`]. It runs speculatively on the replica's keyspace, and the
//! leader then logs its writes, together with receipts that deduplicate retries.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use triune_transport::{GroupId, Nanos, NodeId};

use super::functions::KnownCatalog;
use super::runtime::header::{self, ScriptFlags};
use super::runtime::{Control, Invocation, NO_FUNCTION, Running, Runtime, Sources};
use super::session::Session;
use super::workspace::{Failure, Workspace};
use super::{Engine, ScriptHost, is_flush_mode};
use crate::messages::{
    Context, Job, OUTPUT_PAUSE_BYTES, Publication, Reply, ScriptNotification, Status, for_each_command, named_scripts,
};
use crate::model::error::{Error, Result};
use crate::model::hash::Rng;
use crate::{Batch, Command, Flags, Protocol, ReadSet, Writer, parse_int};

/// Script jobs that run together on another thread, with the keys and the interpreter that they need.
#[derive(Debug)]
pub struct Round {
    pub(crate) group: GroupId,
    pub(crate) control: Arc<Control>,
    pub(crate) engine: Engine,
    pub(crate) workspace: Workspace,
    pub(crate) tasks: Vec<Task>,
    pub(crate) late_jobs: LateJobs,
}

/// The jobs that have arrived since a round began. It takes them when it runs out of others, so that they share
/// its commit. Otherwise they would wait for that, and then for their own.
#[derive(Clone, Debug, Default)]
pub(crate) struct LateJobs(Arc<Mutex<Vec<Task>>>);

#[derive(Debug, Default)]
pub(crate) struct Task {
    pub(crate) arrived: Nanos,
    pub(crate) node: NodeId,
    pub(crate) job: Job,
    /// `None` if the round has ended before this task.
    pub(crate) reply: Option<Reply>,
    pub(crate) publications: Vec<Publication>,
}

impl Round {
    /// The stack that [`Self::run`] may need.
    pub const STACK_BYTES: usize = 32 << 20;

    /// Retries the round until it produces a commit, or a failure that the leader must handle.
    pub(crate) fn run_tasks(&mut self, host: &mut dyn ScriptHost) {
        let mut jobs_max = usize::MAX;
        loop {
            // The leader is gone, and borrowing the keyspace would only disturb its successor.
            if self.control.is_stopped() {
                self.workspace.failure = Some(Failure::NoLoan);
                return;
            }
            self.workspace.borrow(host, self.engine.rng.next());
            self.tasks.iter_mut().for_each(Task::reset);
            let begun = self.attempt(host, jobs_max);

            let Some(first) = self.tasks.first() else { return };
            let workspace = &mut self.workspace;
            workspace.finish(host, &first.job.batch);
            match workspace.failure {
                // The next attempt leaves that command out.
                Some(Failure::Rejected(_)) => {}
                Some(Failure::Recalled) if workspace.failures + 1 < FAILURES_MAX => {
                    workspace.failures += 1;
                    // The last job may be a slow one. Those before it commit without it.
                    jobs_max = begun.saturating_sub(1).max(1);
                }
                _ => return,
            }
        }
    }

    /// Runs up to `jobs_max` jobs, until the time is up or the attempt fails. Returns how many it has begun.
    fn attempt(&mut self, host: &mut dyn ScriptHost, jobs_max: usize) -> usize {
        let Self { group, control, engine, workspace, tasks, late_jobs } = self;
        let ends_at = host.read().now.after(ROUND_TIME);
        engine.catalog.is_current = false;
        let mut begun = 0;
        while begun < jobs_max && workspace.failure().is_none() {
            if begun == tasks.len() {
                tasks.append(&mut late_jobs.lock());
            }
            let Some(task) = tasks.get_mut(begun) else { break };
            let context = task.job.context.as_deref_mut().expect("only such jobs join a round");
            let mut session = Session::new(&mut *host, workspace, control, &task.job.batch, context);
            session.group = *group;
            session.job = begun;
            session.ends_at = ends_at;
            // `WATCH` compares the replica's versions, which know nothing of this round's writes.
            if begun > 0 && (session.should_yield() || !task.job.batch.watches.is_empty()) {
                break;
            }
            begun += 1;
            let began_at = session.host.read().now;
            let reply = engine.run_job(&mut session, context);
            session.reporter.report.run_nanos = session.host.read().now.since(began_at).0;
            let Session { publications, position, reporter, .. } = session;
            let reply = Reply { report: Some(Box::new(reporter.report)), ..reply };
            task.reply = Some(reply);
            task.publications = publications;
            if let Some(Failure::Rejected(error)) = workspace.failure() {
                context.rejection = error.as_ref().to_vec();
                // If the job fails even without that command, retrying would never end.
                if context.rejected.replace(position as u64).is_some_and(|before| before <= position as u64) {
                    workspace.fail(Failure::Unavailable(error.clone()));
                }
            }
        }
        begun
    }
}

impl LateJobs {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<Task>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Task {
    pub(crate) fn reset(&mut self) {
        self.reply = None;
        self.publications = Vec::new();
    }
}

impl Engine {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            runtime: Runtime::default(),
            catalog: KnownCatalog::default(),
            rng: Rng(seed),
            notification: ScriptNotification::default(),
        }
    }

    fn run_job(&mut self, session: &mut Session<'_>, context: &Context) -> Reply {
        if !self.has_sources(session.batch, context) {
            return Reply::with_status(Status::NeedsSources);
        }
        if context.is_paused && self.may_write(session) {
            return Reply::with_status(Status::Paused);
        }
        if context.is_transaction {
            return self.run_transaction(session, context);
        }
        let workspace = &mut *session.workspace;
        let now_ms = workspace.draft().now_ms();
        let written_bytes = workspace.draft().written_bytes();
        let receipt = workspace.receipt(context);
        // The attempt has failed, so this reply is discarded.
        if workspace.failure.is_some() {
            return Reply::default();
        }
        session.may_write = receipt.is_some() || workspace.has_capacity_for_receipt(session.batch.bytes_max);
        if let Some(receipt) = receipt.as_ref().filter(|receipt| receipt.reply.call >= context.serial) {
            return receipt.reply.clone();
        }
        if context.in_doubt_since_ms.is_some_and(|since_ms| now_ms > since_ms + ReadSet::AGE_MS_MAX) {
            return Reply::with_status(Status::Unknown);
        }
        let reply = self.run_batch(session, context);
        // Even if this attempt has not written, an earlier one must not commit after it.
        if session.workspace.draft().written_bytes() > written_bytes || context.in_doubt_since_ms.is_some() {
            session.workspace.store_receipt(context, receipt.as_ref(), &reply, session.batch.bytes_max);
        }
        reply
    }

    /// Runs the steps of a transaction across stores. They need no receipt.
    fn run_transaction(&mut self, session: &mut Session<'_>, context: &Context) -> Reply {
        // The functions may come from another group. If that does not respond, the attempt fails and not the script, or
        // a SQL source would reject the transaction.
        let is_function = |command: &Command| command.name.starts_with("fcall");
        let function = for_each_command(session.batch, |it, _| if is_function(it) { Break(()) } else { Continue(()) });
        if function.is_some()
            && let Err(error) = self.current_catalog(session)
            && session.workspace.failure().is_none()
        {
            session.workspace.fail(Failure::Unavailable(error));
            return Reply::default();
        }
        self.run_batch(session, context)
    }

    /// Returns false if script sources that an earlier leader knew should be requested from the client's member.
    fn has_sources(&mut self, batch: &Batch, context: &Context) -> bool {
        for source in &context.sources {
            let _answered_as_unknown = self.runtime.add_script(source);
        }
        let unknown = for_each_command(batch, |command, args| {
            let is_known = |sha: &&[u8]| self.runtime.sources.get(&Sources::name(sha)).is_some();
            if named_scripts(command.name, args).iter().all(is_known) { Continue(()) } else { Break(()) }
        });
        unknown.is_none() || context.has_sources
    }

    /// Whether the batch runs a script without the flag `no-writes`.
    fn may_write(&mut self, session: &mut Session<'_>) -> bool {
        let writer = for_each_command(session.batch, |command, args| {
            let flags = match (command.name, args) {
                ("eval", [_, source, ..]) => header::of_script(source).map(|(flags, _)| flags),
                ("evalsha", [_, sha, ..]) => self.runtime.find_script(&Sources::name(sha)),
                ("fcall", [_, name, ..]) => {
                    self.current_catalog(session).map(|all| Some(ScriptFlags(all.find(name)?.1.flags)))
                }
                _ => return Continue(()),
            };
            if matches!(flags, Ok(Some(flags)) if flags.contains(ScriptFlags::NO_WRITES)) {
                Continue(())
            } else {
                Break(())
            }
        });
        writer.is_some()
    }

    fn run_batch(&mut self, session: &mut Session<'_>, context: &Context) -> Reply {
        let batch = session.batch;
        match context.rejected {
            _ if !batch.multi => {}
            Some(_) => return Reply::rejected(&context.rejection),
            None if batch.has(Flags::DENYOOM) && !session.has_capacity() => return Reply::rejected(Error::OOM),
            None if !session.watches_hold() => return Reply::with_status(Status::WatchFailed),
            None => {}
        }
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for_each_command(batch, |command, args| {
            let out = &mut Writer::new(&mut bytes, if batch.resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
            session.position = ends.len();
            if ends.is_empty() || !batch.multi {
                session.workspace.begin_request(batch);
            }
            let rejection = context.rejected.filter(|position| *position == ends.len() as u64);
            match rejection {
                Some(_) => out.error(&context.rejection),
                None if command.is_scripting() => self.run_stoppable(session, command, args, out),
                None => session.execute(command, args, out),
            }
            ends.push(bytes.len() as u64);
            let has_enough = rejection.is_some() || bytes.len() >= OUTPUT_PAUSE_BYTES || session.should_yield();
            if has_enough && !batch.multi || session.workspace.failure().is_some() { Break(()) } else { Continue(()) }
        });
        Reply { bytes: bytes.into(), ends, ..Reply::default() }
    }

    fn run_stoppable(&mut self, session: &mut Session<'_>, command: &Command, args: &[&[u8]], out: &mut Writer<'_>) {
        let result = match (command.name.split_once('|'), args) {
            (Some((_, "kill")), _) => Err(Error::new("NOTBUSY No scripts in execution right now.")),
            (Some(("script", name)), [_, _, operands @ ..]) => self.manage_scripts(name, operands, out),
            (Some((_, name)), [_, _, operands @ ..]) => {
                session.control.begin(self.running_function(session, command.name, args));
                self.manage_functions(session, name, operands, out)
            }
            _ => self.invoke(session, command, args, out),
        };
        result.unwrap_or_else(|error| out.error(error));
        // A script that was killed must not restart, even if the keyspace was recalled too.
        if let (Some(reason), None | Some(Failure::Recalled)) = (session.control.end(), session.workspace.failure()) {
            session.workspace.fail(Failure::Rejected(reason));
        }
        self.runtime.collect_garbage();
    }

    /// `EVAL script`, `EVALSHA sha1` or `FCALL function`, then `numkeys [key ...] [arg ...]`
    fn invoke(&mut self, session: &mut Session<'_>, command: &Command, args: &[&[u8]], out: &mut Writer<'_>) -> Result {
        let [_, subject, count, operands @ ..] = args else { return Err(Error::arity(command.name)) };
        let catalog = command.name.starts_with("fcall").then(|| self.current_catalog(session)).transpose()?;
        let function = catalog.as_ref().map(|catalog| catalog.find(subject).ok_or(NO_FUNCTION)).transpose()?;
        let not_a_number = function.map_or(Error::NOT_INTEGER, |_| Error::new("ERR Bad number of keys provided"));
        let (keys, rest) = split_keys(parse_int(count).ok_or(not_a_number)?, operands)?;
        let name = match function {
            Some((_, signature)) => signature.name.clone(),
            None if command.name.starts_with("evalsha") => Sources::name(subject),
            None => self.runtime.add_script(subject)?,
        };
        let (flags, running) = match function {
            Some((_, signature)) => (Some(ScriptFlags(signature.flags)), self.running_function(session, &name, args)),
            None => (self.runtime.find_script(&name)?, Running { job: session.job, ..Running::default() }),
        };
        session.begin_script(flags, command.flags.contains(Flags::READONLY), keys)?;
        session.control.begin(running);
        let library = function.map(|(library, _)| library);
        let db = session.db;
        let call = Invocation { name: &name, library, keys, args: rest, seed: self.rng.next() };
        let start = out.buffer.len();
        let result = self.runtime.call(&call, session, out);
        session.reporter.end_script(out.buffer.split_at(start).1);
        session.db = db;
        result
    }

    fn manage_scripts(&mut self, subcommand: &str, operands: &[&[u8]], out: &mut Writer<'_>) -> Result {
        match (subcommand, operands) {
            ("load", [source]) => {
                out.bulk(self.runtime.add_script(source)?.as_bytes());
                self.notification.loaded.push(Bytes::copy_from_slice(source));
            }
            ("exists", shas) => {
                out.array(shas.len());
                shas.iter().for_each(|sha| out.int(self.runtime.sources.get(&Sources::name(sha)).is_some().into()));
            }
            ("flush", _) if is_flush_mode(operands) => {
                self.runtime.flush_scripts();
                self.notification = ScriptNotification { flushed: true, ..ScriptNotification::default() };
                out.ok();
            }
            ("flush", _) => return Err(Error::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
            (_, [mode]) if mode.eq_ignore_ascii_case(b"no") => out.ok(),
            _ => return Err(Error::new("UNSUPPORTED the Lua debugger is not supported")),
        }
        Ok(())
    }
}

fn split_keys<T>(count: i64, operands: &[T]) -> Result<(&[T], &[T])> {
    let count = count.try_into().map_err(|_| Error::new("ERR Number of keys can't be negative"))?;
    operands.split_at_checked(count).ok_or(Error::new("ERR Number of keys can't be greater than number of args"))
}

/// The number of consecutive conflicts and recalls after which a job is rejected.
pub(crate) const FAILURES_MAX: u32 = 10;
/// After this time a round starts no further command, so that others get their turn.
const ROUND_TIME: Nanos = Nanos::from_millis(10);
