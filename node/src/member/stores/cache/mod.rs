//! Connects the cache to the member. The replicated state is the durable class.
//!
//! The rules are in [`triune_cache::Durable`]. Values of the memory class are in neither rows nor digests.

mod gate;
mod job;
mod leader;
mod messages;
mod op;
mod sweeper;

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use gate::Gate;
use job::Work;
pub use job::{Finished, Job};
use leader::Preparations;
pub use messages::{Answer, Event, Input, Limits, Query, Request};
pub use op::Op;
use sweeper::Sweeper;
use triune_cache::partition::Ownership;
use triune_cache::txn::TxnError;
use triune_cache::{Batch, Budget, Classes, DATABASES, Durable, End, Loader, Replies, Run, Stamp};
use triune_storage::{Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::Nanos;

use super::engine::{Context, Deferrable, Engine, Failure, Notice, Origin, Outcome, Setup, Step};
use crate::member::error::{Refusal, StateError};
use crate::member::ids::Ticket;

#[derive(Debug)]
pub(crate) struct Cache {
    durable: Durable,
    /// As the door knows it.
    announced: Ownership,
    sweeper: Sweeper,
    gate: Gate,
    preparations: Preparations,
    first_classes: Classes,
    turn_budget: Budget,
    /// What is left of it in this turn.
    budget: Budget,
    /// The rest of the paused operation, unless a job has it.
    work: Option<Work>,
    /// The answer that a job has brought back.
    answer: Option<Answer>,
    has_job: bool,
    /// The `Batch::tracker` of the running operation.
    tracker: Option<u64>,
    /// Rows that a job has encoded for the next flush.
    rows: StoreBatch,
    /// Reads that arrived after the turn's budget was used up, each with its caller's clock.
    reads: VecDeque<(Ticket, Batch, u64)>,
}

impl Engine for Cache {
    type Op = Op;
    type Query = Query;
    type Answer = Answer;
    type Input = Input;
    type Event = Event;
    type Limits = Limits;
    type Stored = Box<Durable>;

    const TABLES: &'static [Table] = &[TABLE];

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self::Stored, StateError> {
        let (mut loader, mut added) = (Loader::default(), Ok(()));
        rows.view()?.scan(TABLE, (Unbounded, Unbounded), false, &mut |key, value| {
            added = loader.add(key, value);
            added.is_ok()
        })?;
        added?;
        Ok(Box::new(loader.finish()?))
    }

    fn new(stored: Self::Stored, limits: &Limits, _: &Setup) -> Self {
        Self {
            durable: *stored,
            announced: Ownership::default(),
            sweeper: Sweeper::default(),
            gate: Gate::default(),
            preparations: Preparations::default(),
            first_classes: limits.first_classes,
            turn_budget: limits.turn_budget,
            budget: limits.turn_budget,
            work: None,
            answer: None,
            has_job: false,
            tracker: None,
            rows: StoreBatch::default(),
            reads: VecDeque::new(),
        }
    }

    fn install(&mut self, cx: &mut Context<Self>, stored: Self::Stored) {
        self.durable = *stored;
        self.rows = StoreBatch::default();
        cx.emit(Event::Installed);
        self.announce(cx);
    }

    fn admit_query(query: &Query, _: &Limits, corrupt: bool) -> Result<(), Refusal> {
        // The memory class needs this query, and does not depend on the damaged data.
        if corrupt && *query != Query::Ownership { Err(Refusal::Corrupt) } else { Ok(()) }
    }

    fn compares_hold(&self, origin: &Origin, op: &Op) -> Result<bool, Failure> {
        let Op::Txn(txn) = op else { return Ok(true) };
        Ok(self.durable.compares_hold(txn, origin.stamp_ms))
    }

    fn check(&self, origin: &Origin, op: &Op, held: bool) -> Result<(), Failure> {
        if let Op::Txn(txn) = op {
            self.durable.check(txn, held, origin.stamp_ms).map_err(refusal)?;
        }
        Ok(())
    }

    fn execute(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op, held: bool) -> Outcome<Answer> {
        // Only a transaction has a failure branch.
        if !held && !matches!(op, Op::Txn(_)) {
            return Ok(Step::Done(Answer::Done));
        }
        self.preparations.executed(origin.command, held);
        self.sweeper.applied(cx.now, &op);
        self.gate.applying(&op);
        let stamp = Stamp { now_ms: origin.stamp_ms, seed: origin.seed };
        self.tracker = if let Op::Batch(batch) = &op { batch.tracker } else { None };
        self.work = Some(match op {
            Op::Batch(batch) => Work::Batch(Run::new(batch, stamp, origin.ticket.is_some())),
            Op::Txn(txn) => Work::Txn(txn, held, stamp),
            Op::Step(step) => Work::Step(step, stamp, origin.ticket.is_some()),
            Op::Expire(keys_max) => Work::Expire(keys_max as usize, stamp),
        });
        Ok(self.advance(cx))
    }

    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<Answer> {
        self.budget = self.turn_budget;
        let step = self.advance(cx);
        if self.work.is_some() {
            let (durable, rows) = (mem::take(&mut self.durable), mem::take(&mut self.rows));
            cx.emit(Event::Job(Box::new(Job { durable, work: self.work.take(), rows })));
            self.has_job = true;
        }
        Ok(step)
    }

    fn awaits_input(&self) -> bool {
        self.has_job
    }

    fn read(&mut self, _: &mut Context<Self>, ticket: Ticket, query: Query) -> Deferrable<Answer> {
        let durable = &self.durable;
        Ok(Some(match query {
            Query::Batch { batch, now_ms } if self.budget == Budget(0) => {
                self.reads.push_back((ticket, batch, now_ms));
                return Ok(None);
            }
            Query::Batch { batch, now_ms } => self.read_batch(batch, now_ms),
            Query::Versions { db: DATABASES.., .. } => return Err(refusal(TxnError::NoSuchDatabase).into()),
            Query::Versions { db, keys } => match durable.versions(db, &keys) {
                Some(versions) => Answer::Versions(versions),
                None => Answer::Replies(Replies { end: End::Moved, ..Replies::default() }),
            },
            Query::Ownership => Answer::Ownership(Box::new(durable.ownership().clone())),
            Query::Stats => Answer::Stats(Box::new(durable.keyspace().stats())),
        }))
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.reads.retain(|(ticket, ..)| !tickets.contains(ticket));
    }

    fn input(&mut self, cx: &mut Context<Self>, input: Input) {
        match input {
            Input::Prepared(id, txn) => {
                if let Some(command) = self.preparations.evaluated(id) {
                    cx.prepared(command, Op::Txn(txn));
                }
            }
            Input::Finished(finished) => {
                let Finished { durable, answer, rows } = *finished;
                (self.durable, self.answer, self.rows, self.has_job) = (durable, Some(answer), rows, false);
            }
        }
    }

    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {
        if let Notice::Leader(_) = notice {
            self.announce(cx);
        }
    }

    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        self.budget = self.turn_budget;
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
    }

    fn digest(&self) -> u64 {
        self.durable.digest()
    }
}

impl Cache {
    fn advance(&mut self, cx: &mut Context<Self>) -> Step<Answer> {
        let answer = self.answer.take().or_else(|| job::advance(&mut self.work, &mut self.durable, &mut self.budget));
        let Some(answer) = answer else { return Step::Paused };
        if let Some(keys) = self.durable.take_changes(self.tracker) {
            cx.emit(Event::Changed(keys));
        }
        self.gate.applied(cx.now, &answer);
        if let Answer::Step(_) | Answer::Txn(_) = answer {
            self.announce(cx);
        }
        let ready = self.durable.take_ready();
        if ready.as_ref().is_none_or(|keys| !keys.is_empty()) {
            cx.emit(Event::Ready(ready));
        }
        Step::Done(answer)
    }

    fn announce(&mut self, cx: &mut Context<Self>) {
        if self.announced != *self.durable.ownership() {
            self.announced.clone_from(self.durable.ownership());
            cx.emit(Event::Ownership(Box::new(self.announced.clone())));
        }
    }

    /// A read may use a whole budget. A longer one goes through the log, where it can become a job.
    fn read_batch(&mut self, batch: Batch, now_ms: u64) -> Answer {
        let mut left = self.turn_budget;
        let replies = self.durable.read(&batch, now_ms, &mut left);
        self.budget.0 = self.budget.0.saturating_sub(self.turn_budget.0 - left.0);
        replies.map_or(Answer::NeedsLog(batch), Answer::Replies)
    }
}

fn refusal(error: TxnError) -> Refusal {
    match error {
        TxnError::OutOfMemory => Refusal::Exhausted(error.to_string().into()),
        TxnError::NotEvaluated => Refusal::NoLeader,
        _ => Refusal::Invalid(error.to_string().into()),
    }
}

const TABLE: Table = Table(8);

#[cfg(test)]
mod tests;
