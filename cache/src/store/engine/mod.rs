//! Connects the cache to the member. The replicated state is the durable class.
//!
//! The rules are in [`crate::store::durable::Durable`]. Values of the memory class are in neither rows nor digests.

mod background;
mod evictor;
mod gate;
mod job;
mod leader;
pub mod limits;
mod lock_queue;
mod long_read;
mod messages;
mod op;
mod participant;
mod prepared;
mod rights;
mod sweeper;
mod voter;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::{cmp, mem};

use triune_member::api::{AuthError, FIRST_GROUP, Refusal, Status};
use triune_member::limits::LimitValues;
use triune_member::store::{
    Branch, Context, Deferrable, Engine, Failure, Groups, Notice, Origin, Outcome, Setup, StateError, Step, Ticket,
};
use triune_member::users::Account;
use triune_storage::{Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::{GroupId, Nanos};
use triune_txn::global::{Decisions, RetryReason};

use crate::model::partition::{GROUPS_MAX, Layout, Ownership};
use crate::store::durable::{Durable, Loader, Run, Stamp};
use crate::store::txn::{Commit, Prepare, Txn, TxnError};
use crate::{Batch, Budget, Classes, DATABASES, End, Replies};
use background::Background;
use evictor::Evictor;
use gate::Gate;
pub use job::Finished;
use job::{Applied, Job, OffloadedKeyspace, Task, TaskResult, Work};
use leader::Preparations;
use lock_queue::LockQueue;
use long_read::LongRead;
pub use messages::{CacheReply, Event, Input, Limits, Query, Report, Request};
pub use op::{Finish, Op};
use prepared::PreparedLocks;
pub use rights::rules_of;
use sweeper::Sweeper;

/// The store that decides and recovers the cache's transactions across groups. A member with several groups needs it.
pub type CacheDecisions = Decisions<CacheStore>;

/// The durable class as a store of a member. The memory class, and the owner of both, are in `service`.
#[derive(Debug)]
pub struct CacheStore {
    group: GroupId,
    durable: Durable,
    prepared: PreparedLocks,
    lock_queue: LockQueue,
    /// A request at this member has met a held key since the last release.
    has_turned_away: bool,
    /// The hold whose commit is running, with the time of its vote, if its coordinator will ask for the results.
    keeps_results: Option<(u64, u64)>,
    /// In group 0: the newest layout in this member's other replicas.
    other_layout: Layout,
    /// As the service knows it.
    announced: Ownership,
    sweeper: Sweeper,
    evictor: Evictor,
    background: Background,
    gate: Gate,
    preparations: Preparations,
    first_classes: Classes,
    turn_budget: Budget,
    /// What is left of it in this turn.
    budget: Budget,
    /// The rest of the paused operation, unless a job has it.
    work: Option<Work>,
    /// What a job has brought back.
    applied: Option<Applied>,
    /// The ticket and the seed of the running operation.
    origin: (Option<Ticket>, u64),
    work_max: u64,
    /// The highest estimate of a recent write, and when it is forgotten.
    peak_work: (u64, Nanos),
    has_job: bool,
    /// The `Batch::tracker` of the running operation.
    tracker: Option<u64>,
    /// Rows that a job has encoded for the next flush.
    rows: StoreBatch,
    /// Reads that arrived after the turn's budget was used up, each with its caller's clock.
    reads: VecDeque<(Ticket, Batch, u64)>,
}

/// What a [`CacheStore`] has loaded from its rows. Only the member handles it.
#[derive(Debug)]
pub struct Stored {
    durable: Box<Durable>,
    prepared: PreparedLocks,
    rows: Arc<dyn OrderedStore>,
}

impl Engine for CacheStore {
    type Op = Op;
    type Query = Query;
    type Answer = CacheReply;
    type Input = Input;
    type Event = Event;
    type Settings = Limits;
    type Stored = Stored;

    const TABLES: &'static [Table] = &[TABLE, prepared::TABLE];
    const SCATTERED_TABLES: &'static [Table] = &[TABLE];
    const DEFERS_ONLY_READS: bool = true;
    const LEASED_GROUPS: u32 = GROUPS_MAX as u32;

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self::Stored, StateError> {
        let (view, mut loader, mut added) = (rows.view()?, Loader::default(), Ok(()));
        view.scan(TABLE, (Unbounded, Unbounded), false, &mut |key, value| {
            added = loader.add(key, value);
            added.is_ok()
        })?;
        added.map_err(StateError::invalid)?;
        let (mut durable, holds) = (loader.finish().map_err(StateError::invalid)?, PreparedLocks::load(&*view)?);
        *durable.locked_keys_mut() = holds.keys();
        Ok(Stored { durable: Box::new(durable), prepared: holds, rows: Arc::clone(rows) })
    }

    fn new(Stored { durable: stored, prepared: holds, rows }: Stored, limits: &Limits, setup: &Setup) -> Self {
        Self {
            group: setup.group,
            durable: *stored,
            prepared: holds,
            lock_queue: LockQueue::default(),
            has_turned_away: false,
            keeps_results: None,
            other_layout: Layout::default(),
            announced: Ownership::default(),
            sweeper: Sweeper::default(),
            evictor: Evictor::new(limits.policy, limits.maxmemory),
            background: Background::new(rows),
            gate: Gate::default(),
            preparations: Preparations::default(),
            first_classes: limits.first_classes,
            turn_budget: limits.turn_budget,
            budget: limits.turn_budget,
            work: None,
            applied: None,
            origin: (None, 0),
            work_max: u64::MAX,
            peak_work: (0, Nanos::ZERO),
            has_job: false,
            tracker: None,
            rows: StoreBatch::default(),
            reads: VecDeque::new(),
        }
    }

    fn install(&mut self, cx: &mut Context<Self>, Stored { durable: stored, prepared: holds, rows }: Stored) {
        (self.durable, self.prepared) = (*stored, holds);
        self.wake_turned_away(cx);
        self.background.install(rows);
        self.rows = StoreBatch::default();
        cx.emit(Event::Installed);
        self.announce(cx);
    }

    fn set_limits(&mut self, limits: &LimitValues) {
        self.work_max = limits.get(limits::WORK);
        self.durable.set_work_max(self.work_max.saturating_mul(UNITS_PER_LIMIT));
    }

    fn admit_query(query: &Query, _: &Limits, corrupt: bool) -> Result<(), Refusal> {
        // The memory class needs this query, and does not depend on the damaged data.
        if corrupt && *query != Query::Ownership { Err(Refusal::Corrupt) } else { Ok(()) }
    }

    /// The Redis API checks rights itself. Only a transaction across stores names its user.
    fn may_apply(&self, account: &Account, op: &Op) -> Result<(), Refusal> {
        let Op::Txn(txn) = op else { return Err(AuthError::PermissionDenied.into()) };
        txn.denied_key(rules_of(account)).map_or(Ok(()), |key| Err(Refusal::denied("run this on the cache key", key)))
    }

    fn compares_hold(&self, origin: &Origin, op: &Op) -> Result<bool, Failure> {
        let Op::Txn(txn) = op else { return Ok(true) };
        Ok(self.durable.compares_hold(txn, origin.stamp_ms))
    }

    fn check(&self, origin: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        if let Op::Txn(txn) = op {
            self.check_txn(txn, branch.is_success(), origin.stamp_ms)?;
        }
        Ok(())
    }

    fn execute(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op, branch: Branch) -> Outcome<CacheReply> {
        let held = branch.is_success();
        // Only a transaction has a failure branch.
        if !held && !matches!(op, Op::Txn(_)) {
            return Ok(Step::Done(CacheReply::Done));
        }
        self.preparations.executed(origin.command, held);
        self.sweeper.applied(cx.now, &op);
        self.evictor.applied(&op);
        self.gate.applying(&op);
        self.origin = (origin.ticket, origin.seed);
        let stamp = Stamp { now_ms: origin.stamp_ms, seed: origin.seed };
        self.tracker = match &op {
            Op::Batch(batch) => batch.tracker,
            Op::Txn(txn) => txn.tracker,
            _ => None,
        };
        if !self.durable.locked_keys().is_empty() && self.needs_all_released(&op) {
            self.lock_queue.close(cx.now);
        }
        self.work = Some(match op {
            Op::Finish(finish) => return Ok(self.end_hold(cx, origin, finish)),
            Op::Txn(txn @ Txn { prepare: Some(Prepare { id, .. }), .. }) => {
                let vote = self.vote(origin, id, txn, held);
                self.applied = Some(Applied::Other(CacheReply::Vote(vote)));
                return Ok(self.advance(cx));
            }
            Op::Batch(batch) => {
                Work::Batch(Run::new(batch, stamp, origin.ticket.is_some()).with_read_budget(self.turn_budget))
            }
            Op::Evict(eviction) => Work::Evict(eviction, stamp),
            Op::Txn(txn) => Work::Txn(Box::new(Commit::new(txn, held, stamp, origin.ticket.is_some()))),
            Op::Step(step) => Work::Step(step, stamp, origin.ticket.is_some()),
            Op::Expire(keys_max) => Work::Expire(keys_max as usize, stamp),
        });
        Ok(self.advance(cx))
    }

    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<CacheReply> {
        self.budget = self.turn_budget;
        let step = self.advance(cx);
        if let Some(work) = self.work.take() {
            let (durable, rows) = (mem::take(&mut self.durable), mem::take(&mut self.rows));
            Job(Task::Apply(Box::new(OffloadedKeyspace { durable, rows }), work)).offload(cx);
            self.has_job = true;
        }
        Ok(step)
    }

    fn awaits_input(&self) -> bool {
        self.has_job
    }

    fn read(&mut self, _: &mut Context<Self>, ticket: Ticket, query: Query) -> Deferrable<CacheReply> {
        let durable = &self.durable;
        Ok(Some(match query {
            Query::Batch { batch, now_ms } if self.budget == Budget(0) => {
                self.reads.push_back((ticket, batch, now_ms));
                return Ok(None);
            }
            Query::Batch { batch, now_ms } => self.read_batch(batch, now_ms),
            Query::Versions { db: DATABASES.., .. } => return Err(refusal(TxnError::NoSuchDatabase).into()),
            Query::Versions { db, keys } => match durable.versions(db, &keys) {
                Some(versions) => CacheReply::Versions(versions),
                None => self.answer_with(Replies { end: End::Moved, ..Replies::default() }),
            },
            Query::Ownership => CacheReply::Ownership(Box::new(durable.ownership().clone())),
            Query::Slots => {
                let newest = cmp::max_by_key(&durable.ownership().layout, &self.other_layout, |it| it.version);
                CacheReply::Slots(newest.map.clone(), newest.classes())
            }
            Query::Copies(keys) if keys.iter().any(|key| key.db >= DATABASES.into()) => {
                return Err(refusal(TxnError::NoSuchDatabase).into());
            }
            Query::Copies(keys) => CacheReply::Copies(Box::new(durable.copies(keys))),
            Query::Stats => CacheReply::Stats(Box::new(durable.keyspace().stats())),
        }))
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.reads.retain(|(ticket, ..)| !tickets.contains(ticket));
        self.background.cancel(tickets);
    }

    fn input(&mut self, cx: &mut Context<Self>, input: Input) {
        match input {
            Input::Prepared(id, txn) => {
                if let Some(command) = self.preparations.evaluated(id) {
                    cx.prepared(command, Op::Txn(*txn));
                }
            }
            // These bypass the inbox, so another job may hold the keyspace.
            Input::Finished(finished) => match finished.0 {
                TaskResult::Applied(offloaded, applied) => {
                    (self.durable, self.rows, self.applied, self.has_job) =
                        (offloaded.durable, offloaded.rows, Some(applied), false);
                }
                TaskResult::Read((ticket, replies)) => {
                    // The hold that it has met may have ended already.
                    if replies.as_ref().is_some_and(|replies| replies.end == End::Moved) {
                        cx.emit(Event::Released);
                    }
                    self.background.on_read(cx, ticket, replies);
                }
                TaskResult::Freed(rows) => self.background.on_freed(cx, rows),
            },
        }
    }

    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {
        match notice {
            Notice::Leader(_) => self.announce(cx),
            Notice::DayOffset(time) => {
                self.durable.set_day_offset(time.log_ms, time.day_offset_ms);
                self.durable.take_changes(None).into_iter().for_each(|keys| cx.emit(Event::Changed(keys)));
            }
            _ => {}
        }
    }

    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        self.budget = self.turn_budget;
        self.background.turn(cx, &mut self.durable);
        if cx.now > self.peak_work.1 {
            self.peak_work.0 = 0;
        }
        while self.budget != Budget(0)
            && let Some((ticket, batch, now_ms)) = self.reads.pop_front()
        {
            cx.answer(ticket, Ok(self.read_batch(batch, now_ms)));
        }
        Ok(())
    }

    fn next_turn(&self) -> Option<Nanos> {
        (!self.reads.is_empty()).then_some(Nanos::ZERO)
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        batch.ops.extend(mem::take(&mut self.rows).ops);
        job::take_rows(&mut self.durable, batch);
        self.prepared.take_rows(batch);
        self.background.take_rows(&self.durable, batch);
    }

    fn rows_done(&mut self, cx: &mut Context<Self>, durable: bool) {
        self.background.rows_done(cx, durable);
    }

    fn digest(&self) -> u64 {
        self.durable.digest() ^ self.prepared.digest()
    }

    fn check_invariants(&self) {
        self.durable.keyspace().check_invariants();
        self.prepared.check_invariants(self.durable.locked_keys());
    }

    fn report(&self, status: &mut Status) {
        self.prepared.report(status.reports.entry());
        status.usage.record(limits::WORK.setting, self.peak_work.0 / UNITS_PER_LIMIT, self.work_max);
        if self.evictor.bytes_max > 0 {
            status.usage.record("cache.maxmemory", self.durable.keyspace().stats().used_bytes, self.evictor.bytes_max);
        }
    }

    /// Group 0 learns of a move only when it has ended, but transactions must find their keys before that.
    fn coordinate(groups: &mut impl Groups<Self>) {
        let Some(first) = groups.get(FIRST_GROUP) else { return };
        let others = (1..GROUPS_MAX as u32).map_while(|group| groups.get(GroupId(group)));
        let newest = others.map(|store| &store.durable.ownership().layout).max_by_key(|layout| layout.version);
        if let Some(layout) = newest.filter(|layout| layout.version > first.other_layout.version).cloned() {
            groups.update(FIRST_GROUP, |first, _| first.other_layout = layout);
        }
    }
}

impl CacheStore {
    fn advance(&mut self, cx: &mut Context<Self>) -> Step<CacheReply> {
        let applied = self.applied.take().or_else(|| job::advance(&mut self.work, &mut self.durable, &mut self.budget));
        let answer = match applied {
            None => return Step::Paused,
            Some(Applied::Batch(run)) => self.finish_batch(cx, run),
            Some(Applied::Txn(commit)) => {
                self.note_work(cx.now, commit.work());
                let results = commit.finish();
                self.keeps_results.take().into_iter().for_each(|hold| self.prepared.keep_results(hold, &results));
                Some(CacheReply::Txn(results))
            }
            Some(Applied::Other(answer)) => Some(answer),
        };
        if let Some(keys) = self.durable.take_changes(self.tracker) {
            cx.emit(Event::Changed(keys));
        }
        self.gate.applied(cx.now, answer.as_ref().unwrap_or(&CacheReply::Done));
        if let Some(CacheReply::Step(_) | CacheReply::Txn(_)) = answer {
            self.announce(cx);
        }
        let ready = self.durable.take_ready();
        if ready.as_ref().is_none_or(|keys| !keys.is_empty()) {
            cx.emit(Event::Ready(ready));
        }
        answer.map_or(Step::Deferred, Step::Done)
    }

    /// Returns `None` for a long read, which is answered later.
    fn finish_batch(&mut self, cx: &mut Context<Self>, run: Run) -> Option<CacheReply> {
        self.note_work(cx.now, run.work());
        match (run.finish(), self.origin) {
            (Ok(replies), _) => return Some(self.answer_with(replies)),
            (Err(batch), (Some(ticket), seed)) => self.background.add_read(cx, LongRead { ticket, batch, seed }),
            (Err(_), (None, _)) => {}
        }
        None
    }

    fn note_work(&mut self, now: Nanos, work: u64) {
        if work >= self.peak_work.0 {
            self.peak_work = (work, now.after(PEAK_KEPT));
        }
    }

    fn announce(&mut self, cx: &mut Context<Self>) {
        if self.announced != *self.durable.ownership() {
            self.announced.clone_from(self.durable.ownership());
            cx.emit(Event::Ownership(Box::new(self.announced.clone())));
        }
    }

    /// A read may use a whole budget. A longer one goes through the log, and from there to the saved rows.
    fn read_batch(&mut self, batch: Batch, now_ms: u64) -> CacheReply {
        let mut left = self.turn_budget;
        let replies = self.durable.read(&batch, now_ms, &mut left);
        self.budget.0 = self.budget.0.saturating_sub(self.turn_budget.0 - left.0);
        replies.map_or(CacheReply::NeedsLog(batch), |replies| self.answer_with(replies))
    }

    fn answer_with(&mut self, replies: Replies) -> CacheReply {
        self.has_turned_away |= replies.end == End::Moved && !self.durable.locked_keys().is_empty();
        CacheReply::Replies(replies)
    }
}

/// Returns the refusal that the caller of a transaction gets for this error.
pub fn refusal(error: TxnError) -> Refusal {
    match error {
        TxnError::OutOfMemory => Refusal::Exhausted(error.to_string().into()),
        TxnError::NotEvaluated => Refusal::NoLeader,
        TxnError::OtherGroup => RetryReason::Moved.into(),
        TxnError::Stale => RetryReason::Stale.into(),
        _ => Refusal::Invalid(error.to_string().into()),
    }
}

/// The setting counts in microseconds, and a [`Budget`] in nanoseconds.
const UNITS_PER_LIMIT: u64 = 1_000;
const PEAK_KEPT: Nanos = Nanos::from_secs(60);
const TABLE: Table = Table(8);

#[cfg(test)]
mod tests;
