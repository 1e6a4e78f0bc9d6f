//! Connects the cache to the member. The replicated state is the durable class, databases 8 to 15.
//!
//! The rules are in [`triune_cache::Durable`]. Values of the memory class are in neither rows nor digests.

mod leader;
mod messages;
mod op;
mod sweeper;

use std::ops::Bound::Unbounded;
use std::sync::Arc;

use bytes::Bytes;
use leader::Preparations;
pub use messages::{Answer, Event, Input, Limits, Query, Request};
pub use op::Op;
use sweeper::Sweeper;
use triune_cache::txn::TxnError;
use triune_cache::{DATABASES, Durable, Loader, Stamp};
use triune_storage::{Index, OrderedStore, StoreBatch, Table};

use super::engine::{Context, Deferrable, Engine, Failure, Origin, Outcome, Setup, Step};
use crate::member::error::{Refusal, StateError};
use crate::member::ids::Ticket;
use crate::member::rng::Rng;

#[derive(Debug, Default)]
pub(crate) struct Cache {
    durable: Durable,
    sweeper: Sweeper,
    preparations: Preparations,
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

    fn new(stored: Self::Stored, _: &Limits, _: &Setup) -> Self {
        Self { durable: *stored, ..Self::default() }
    }

    fn install(&mut self, cx: &mut Context<Self>, stored: Self::Stored) {
        self.durable = *stored;
        cx.emit(Event::Installed);
    }

    fn admit(op: &mut Op, limits: &Limits, _: &mut Rng) -> Result<(), Refusal> {
        if let Op::Txn(txn) = op {
            txn.bytes_max = limits.bytes_max;
        }
        Ok(())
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
        let stamp = Stamp { now_ms: origin.stamp_ms, seed: origin.seed };
        let answer = match &op {
            Op::Txn(txn) => Answer::Txn(self.durable.commit(txn, held, stamp).map_err(refusal)?),
            // Only a transaction has a failure branch.
            _ if !held => return Ok(Step::Done(Answer::Done)),
            Op::Batch(batch) => Answer::Replies(self.durable.apply(batch, stamp, origin.ticket.is_some())),
            Op::Expire(keys_max) => {
                self.durable.expire(stamp, *keys_max as usize);
                Answer::Done
            }
        };
        self.preparations.executed(origin.command, held);
        self.sweeper.applied(cx.now, &op);
        let ready = self.durable.take_ready();
        if !ready.is_empty() {
            cx.emit(Event::Ready(ready));
        }
        Ok(Step::Done(answer))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: Query) -> Deferrable<Answer> {
        let durable = &mut self.durable;
        Ok(Some(match query {
            Query::Batch { batch, now_ms } => {
                durable.read(&batch, now_ms).map_or(Answer::NeedsLog(batch), Answer::Replies)
            }
            Query::Versions { db: DATABASES.., .. } => return Err(refusal(TxnError::NoSuchDatabase).into()),
            Query::Versions { db, keys } => Answer::Versions(
                keys.iter().map(|key| durable.keyspace().version(db, key, durable.clock_ms())).collect(),
            ),
            Query::Stats => Answer::Stats(Box::new(durable.keyspace().stats())),
        }))
    }

    fn input(&mut self, cx: &mut Context<Self>, Input::Prepared(id, txn): Input) {
        if let Some(command) = self.preparations.evaluated(id) {
            cx.prepared(command, Op::Txn(txn));
        }
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        self.durable.take_rows(|key, value| batch.ops.push((TABLE, key.into(), value.map(Bytes::from))));
    }

    fn digest(&self) -> u64 {
        self.durable.digest()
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
