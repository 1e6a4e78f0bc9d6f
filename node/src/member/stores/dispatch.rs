//! Passes each call of a group to the store it concerns, or to all stores. `engine.rs` documents the calls.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use triune_storage::{Epoch, Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::{GroupId, Nanos};

use super::engine::{
    Context, Deferrable, Effect, Engine, Failure, LeaderReply, LeaderState, Notice, Origin, Outcome, Setup, Step,
};
use super::messages::Question;
use super::{Event, Input, Limits, Listed, Loaded, Op, Query, Reply, Stores};
use crate::member::error::{Refusal, StateError};
use crate::member::ids::{CommandId, FIRST_GROUP, Ticket};
use crate::member::limits::LimitValues;
use crate::member::mark::{MARK_TABLE, SESSION_TABLE};
use crate::member::status::Status;

/// Collects the effects of all stores until the group executes them.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) now: Nanos,
    pub(crate) effects: Vec<Effect<Reply, Op, Event>>,
}

/// Returns every table that can hold a part of a group's state.
pub(crate) fn state_tables() -> BTreeSet<Table> {
    let mut tables = BTreeSet::from([MARK_TABLE, SESSION_TABLE]);
    each_store!(E => tables.extend(E::TABLES));
    tables
}

impl Loaded {
    pub(crate) fn read(group: GroupId, rows: &Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let mut loaded = Self::default();
        each_store!(E => if E::IN_EVERY_GROUP || group == FIRST_GROUP {
            *E::loaded(&mut loaded) = Some(E::load(rows)?);
        });
        Ok(loaded)
    }
}

impl Stores {
    pub(crate) fn new(mut loaded: Loaded, limits: &Limits, setup: &Setup) -> Self {
        let mut stores = Self::default();
        each_store!(E => if let Some(stored) = E::loaded(&mut loaded).take() {
            *E::slot(&mut stores) = Some(Box::new(<E as Engine>::new(stored, E::limits(limits), setup)));
        });
        stores
    }

    pub(in crate::member) fn get<E: Listed>(&self) -> Option<&E> {
        E::of(self)
    }

    /// Calls one store, if the group has it, and moves its effects to `outbox`.
    pub(in crate::member) fn with<E: Listed, R>(
        &mut self,
        outbox: &mut Outbox,
        call: impl FnOnce(&mut E, &mut Context<E>) -> R,
    ) -> Option<R> {
        let mut cx = Context::new(outbox.now);
        let result = call(E::slot(self).as_deref_mut()?, &mut cx);
        if !cx.effects.is_empty() {
            lift_effects(cx, outbox);
        }
        Some(result)
    }

    pub(crate) fn install(&mut self, outbox: &mut Outbox, mut loaded: Loaded) {
        each_store!(E => if let Some(stored) = E::loaded(&mut loaded).take() {
            self.with(outbox, |store, cx| E::install(store, cx, stored));
        });
    }

    pub(crate) fn set_limits(&mut self, limits: &LimitValues) {
        each_store!(E => E::slot(self).iter_mut().for_each(|store| Engine::set_limits(&mut **store, limits)));
    }

    pub(crate) fn apply(&mut self, outbox: &mut Outbox, origin: &Origin, op: Op) -> Outcome<Reply> {
        match_store!(Op(op) = op, E => lift(self.with(outbox, |store, cx| E::apply(store, cx, origin, op))))
    }

    /// Evaluates all compares, then checks the selected branch in every store. Returns whether the compares hold.
    pub(crate) fn decide(&self, origin: &Origin, ops: &[Op]) -> Result<bool, Failure> {
        let mut held = true;
        for op in ops {
            held &= match_store!(Op(op) = op, E => E::of(self).ok_or_else(absent)?.compares_hold(origin, op))?;
        }
        for op in ops {
            match_store!(Op(op) = op, E => E::of(self).ok_or_else(absent)?.check(origin, op, held))?;
        }
        Ok(held)
    }

    pub(crate) fn execute(&mut self, outbox: &mut Outbox, origin: &Origin, op: Op, held: bool) -> Outcome<Reply> {
        match_store!(Op(op) = op, E => lift(self.with(outbox, |store, cx| E::execute(store, cx, origin, op, held))))
    }

    pub(crate) fn resume(&mut self, outbox: &mut Outbox, store: u32) -> Outcome<Reply> {
        each_store!(E => if store == E::ID {
            return lift(self.with(outbox, E::resume));
        });
        unreachable!("only a listed store can pause")
    }

    pub(crate) fn read(&mut self, outbox: &mut Outbox, ticket: Ticket, query: Query) -> Deferrable<Reply> {
        match_store!(Query(query) = query, E => {
            let answer = self.with(outbox, |store, cx| E::read(store, cx, ticket, query)).ok_or_else(absent)??;
            Ok(answer.map(Reply::from))
        })
    }

    pub(crate) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        each_store!(E => E::slot(self).iter_mut().for_each(|store| store.cancel(tickets)));
    }

    pub(crate) fn input(&mut self, outbox: &mut Outbox, input: Input) {
        match_store!(Input(input) = input, E => self.with(outbox, |store, cx| E::input(store, cx, input)));
    }

    pub(crate) fn notice(&mut self, outbox: &mut Outbox, notice: Notice) {
        each_store!(E => self.with(outbox, |store, cx| E::notice(store, cx, notice)));
    }

    pub(crate) fn turn(&mut self, outbox: &mut Outbox) -> Result<(), StoreError> {
        each_store!(E => self.with(outbox, E::turn).transpose()?);
        Ok(())
    }

    pub(crate) fn awaits_input(&self) -> bool {
        let mut awaits = false;
        each_store!(E => awaits |= E::of(self).is_some_and(E::awaits_input));
        awaits
    }

    pub(crate) fn next_turn(&self) -> Option<Nanos> {
        let mut next = None;
        each_store!(E => next = next.into_iter().chain(E::of(self).and_then(E::next_turn)).min());
        next
    }

    pub(crate) fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch) {
        each_store!(E => E::slot(self).iter_mut().for_each(|store| store.take_rows(upto, batch)));
    }

    pub(crate) fn rows_done(&mut self, outbox: &mut Outbox, durable: bool) {
        each_store!(E => self.with(outbox, |store, cx| E::rows_done(store, cx, durable)));
    }

    pub(crate) fn digest(&self) -> u64 {
        let mut digest = 0;
        each_store!(E => digest ^= E::of(self).map_or(0, E::digest));
        digest
    }

    pub(crate) fn report(&self, status: &mut Status) {
        each_store!(E => E::of(self).inspect(|store| store.report(status)));
    }
}

// The calls of `LeaderState`.
impl Stores {
    pub(crate) fn begin(&mut self, outbox: &mut Outbox, epoch: Epoch) {
        each_store!(E => self.with(outbox, |store, cx| E::begin(store, cx, epoch)));
    }

    pub(crate) fn end(&mut self, outbox: &mut Outbox) {
        each_store!(E => self.with(outbox, E::end));
    }

    /// A question that does not decode is answered with `Retry`: it may come from a newer version.
    pub(crate) fn request(&mut self, outbox: &mut Outbox, question: &Question) -> LeaderReply<Bytes> {
        each_store!(E => if question.store == E::ID
            && let Ok(request) = <E as LeaderState>::Request::decode(question.body.clone())
        {
            return match self.with(outbox, |store, cx| E::request(store, cx, request)) {
                Some(LeaderReply::Now(response)) => LeaderReply::Now(response.encode_to_vec().into()),
                Some(LeaderReply::Retry) | None => LeaderReply::Retry,
            };
        });
        LeaderReply::Retry
    }

    pub(crate) fn next_tick(&self) -> Option<Nanos> {
        let mut next = None;
        each_store!(E => next = next.into_iter().chain(E::of(self).and_then(E::next_tick)).min());
        next
    }

    pub(crate) fn tick(&mut self, outbox: &mut Outbox) {
        each_store!(E => if E::of(self).and_then(E::next_tick).is_some_and(|due| due <= outbox.now) {
            self.with(outbox, E::tick);
        });
    }

    pub(crate) fn prepare(&mut self, outbox: &mut Outbox, id: CommandId, op: Op) -> Option<Op> {
        match_store!(Op(op) = op, E => match E::of(self) {
            Some(_) => self.with(outbox, |store, cx| E::prepare(store, cx, id, op)).flatten().map(Op::from),
            // It is refused when it is applied.
            None => Some(op.into()),
        })
    }

    pub(crate) fn conclude(&mut self, outbox: &mut Outbox, store: u32, id: CommandId, executed: bool) {
        each_store!(E => if store == E::ID {
            self.with(outbox, |store, cx| E::conclude(store, cx, id, executed));
        });
    }
}

fn lift<A: Into<Reply>>(outcome: Option<Outcome<A>>) -> Outcome<Reply> {
    Ok(match outcome.ok_or_else(absent)?? {
        Step::Done(answer) => Step::Done(answer.into()),
        Step::Deferred => Step::Deferred,
        Step::Paused => Step::Paused,
    })
}

fn lift_effects<E: Listed>(cx: Context<E>, outbox: &mut Outbox) {
    outbox.effects.extend(cx.effects.into_iter().map(|effect| match effect {
        Effect::Answer(ticket, result) => Effect::Answer(ticket, result.map(Into::into)),
        Effect::Emit(event) => Effect::Emit(E::event(event)),
        Effect::Propose(op) => Effect::Propose(op.into()),
        Effect::Prepared(id, op) => Effect::Prepared(id, op.into()),
        Effect::Flush { urgent } => Effect::Flush { urgent },
        Effect::Chain(result) => Effect::Chain(result),
    }));
}

fn absent() -> Refusal {
    Refusal::Invalid("this store exists only in group 0".into())
}

#[cfg(test)]
mod tests {
    use super::super::engine::Operation;
    use super::*;

    #[test]
    fn no_two_stores_share_a_table_or_an_operation_number() {
        let (mut tables, mut numbers) = (BTreeSet::from([0, 5, 6, 7]), BTreeSet::from([16, 26, 27, 30]));
        each_store!(E => {
            assert!(E::TABLES.iter().all(|table| tables.insert(table.0)));
            assert!({ <E as Engine>::Op::NUMBERS }.all(|number| numbers.insert(number)));
        });
    }
}
