//! One store in one group, without its type.
//!
//! A group keeps stores of different types in one list, so it calls them through the object-safe trait [`Instance`].
//! Each method unwraps the store's own message, calls the method of `Engine` with the same name,
//! and wraps the response again. The store's effects go into the group's [`Outbox`].

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Epoch, Index, StoreBatch, StoreError};
use triune_transport::{GroupId, Nanos};

use crate::error::{AuthError, RequestError};
use crate::ids::{CommandId, Ticket};
use crate::limits::LimitValues;
use crate::limits::footprint::{Footprint, FootprintLimit};
use crate::placement::Stripe;
use crate::store::status::Status;
use crate::store::{
    Branch, Context, Deferrable, Effect, Engine, Event, Failure, FlushOutcome, Input, LeaderReply, LeaderRequest,
    Notice, Op, Origin, Outcome, Query, Reply, Setup, Step, id_of,
};
use crate::users::Account;

/// Collects the effects of all stores until the group executes them.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) now: Nanos,
    pub(crate) effects: Vec<Effect<Reply, Op, Event, Input>>,
}

impl Outbox {
    /// Calls a store, and collects its effects.
    pub(super) fn run<E: Engine, R>(&mut self, call: impl FnOnce(&mut Context<E>) -> R) -> R {
        let mut cx = Context::new(self.now);
        let result = call(&mut cx);
        if !cx.effects.is_empty() {
            self.take(cx);
        }
        result
    }

    /// Moves a store's effects into the outbox, without their types.
    fn take<E: Engine>(&mut self, cx: Context<E>) {
        self.effects.extend(cx.effects.into_iter().map(|effect| match effect {
            Effect::Reply(ticket, result) => Effect::Reply(ticket, result.map(Reply::of)),
            Effect::Emit(event) => Effect::Emit(Event::new::<E>(event)),
            Effect::Propose(op) => Effect::Propose(op.into()),
            Effect::Prepared(id, op) => Effect::Prepared(id, op.into()),
            Effect::Flush(priority) => Effect::Flush(priority),
            Effect::Chain(result) => Effect::Chain(result),
            Effect::Publish(gossip) => Effect::Publish(gossip),
            Effect::Discard(job) => Effect::Discard(job),
            Effect::Offload(job) => Effect::Offload(job.map(Input::new::<E>)),
        }));
    }
}

/// One store's state, as loaded from disk.
pub(super) trait Loaded: fmt::Debug + Send {
    /// Builds the store, and returns it with its ID.
    fn start(self: Box<Self>, setup: &Setup) -> (u32, Box<dyn Instance>);
    /// Replaces the state of `into`, which is the same store, after a snapshot.
    fn install(self: Box<Self>, into: &mut dyn Instance, outbox: &mut Outbox);
}

/// The [`Loaded`] of the store `E`.
#[derive(Debug)]
pub(super) struct LoadedStore<E: Engine> {
    pub(super) stored: E::Stored,
    pub(super) settings: Arc<E::Settings>,
}

impl<E: Engine> Loaded for LoadedStore<E> {
    fn start(self: Box<Self>, setup: &Setup) -> (u32, Box<dyn Instance>) {
        (id_of::<E>(), Box::new(E::new(self.stored, &self.settings, setup)))
    }

    fn install(self: Box<Self>, into: &mut dyn Instance, outbox: &mut Outbox) {
        let store: &mut E = (into as &mut dyn Any).downcast_mut().expect("a snapshot has the stores of its group");
        outbox.run(|cx| store.install(cx, self.stored));
    }
}

/// Any store. `Engine` documents the methods.
pub(super) trait Instance: Any + fmt::Debug + Send {
    fn unload(&mut self);
    fn set_limits(&mut self, limits: &LimitValues);
    fn may_apply(&self, account: &Account, op: &Op) -> Result<(), RequestError>;
    fn may_read(&self, account: &Account, query: &Query) -> bool;
    fn apply(&mut self, outbox: &mut Outbox, origin: &Origin, op: Op) -> Outcome<Reply>;
    fn before_entry(&mut self);
    fn compares_hold(&self, origin: &Origin, op: &Op) -> Result<bool, Failure>;
    fn check(&self, origin: &Origin, op: &Op, branch: Branch) -> Result<(), Failure>;
    fn execute(
        &mut self,
        outbox: &mut Outbox,
        origin: &Origin,
        op: Op,
        branch: Branch,
        wants_reply: bool,
    ) -> Outcome<Reply>;
    fn encode_reply(&self, reply: &Reply, bytes_max: usize) -> Option<Bytes>;
    fn resume(&mut self, outbox: &mut Outbox) -> Outcome<Reply>;
    fn awaits_input(&self) -> bool;
    fn read(&mut self, outbox: &mut Outbox, ticket: Ticket, query: Query) -> Deferrable<Reply>;
    fn cancel(&mut self, tickets: &BTreeSet<Ticket>);
    fn input(&mut self, outbox: &mut Outbox, input: Input);
    fn notice(&mut self, outbox: &mut Outbox, notice: Notice);
    fn turn(&mut self, outbox: &mut Outbox) -> Result<(), StoreError>;
    /// The earlier of `next_turn` and, if the member `leads`, `next_tick`.
    fn next_deadline(&self, leads: bool) -> Option<Nanos>;
    fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch);
    fn rows_done(&mut self, outbox: &mut Outbox, outcome: FlushOutcome);
    fn digest(&self) -> u64;
    fn check_invariants(&self);
    fn report(&self, status: &mut Status);
    fn revision(&self) -> i64;
    fn quota_bytes(&self) -> u64;
    fn footprint(&self) -> Option<Footprint>;
    fn footprint_limit(&self) -> Option<FootprintLimit>;
    fn stored_bytes(&self) -> u64;
    fn memory_bytes(&self) -> u64;
    fn on_gossip(&mut self, group: GroupId, gossip: Bytes);
    fn stripe(&self) -> Stripe;
    fn can_defer_flush(&self) -> bool;
    fn unflushed_bytes(&self) -> usize;
    fn flush_overhead(&self) -> Option<usize>;
    fn is_removing_rows(&self) -> bool;

    fn begin(&mut self, outbox: &mut Outbox, epoch: Epoch);
    fn end(&mut self, outbox: &mut Outbox);
    fn request(&mut self, outbox: &mut Outbox, request: &LeaderRequest) -> LeaderReply<Bytes>;
    /// Calls `Engine::tick` if it is due.
    fn tick(&mut self, outbox: &mut Outbox);
    fn prepare(&mut self, outbox: &mut Outbox, id: CommandId, op: Op) -> Option<Op>;
    fn conclude(&mut self, outbox: &mut Outbox, id: CommandId);
}

impl<E: Engine> Instance for E {
    fn unload(&mut self) {
        Engine::unload(self);
    }

    fn set_limits(&mut self, limits: &LimitValues) {
        Engine::set_limits(self, limits);
    }

    fn may_apply(&self, account: &Account, op: &Op) -> Result<(), RequestError> {
        Engine::may_apply(self, account, op.get().ok_or(AuthError::PermissionDenied)?)
    }

    fn may_read(&self, account: &Account, query: &Query) -> bool {
        query.get::<E>().is_some_and(|query| Engine::may_read(self, account, query))
    }

    fn apply(&mut self, outbox: &mut Outbox, origin: &Origin, op: Op) -> Outcome<Reply> {
        let step = outbox.run(|cx| Engine::apply(self, cx, origin, op.take().expect(WRONG_TYPE)))?;
        Ok(wrap_wanted_reply::<E>(origin.ticket.is_some(), step))
    }

    fn before_entry(&mut self) {
        Engine::before_entry(self);
    }

    fn compares_hold(&self, origin: &Origin, op: &Op) -> Result<bool, Failure> {
        Engine::compares_hold(self, origin, op.get().expect(WRONG_TYPE))
    }

    fn check(&self, origin: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        Engine::check(self, origin, op.get().expect(WRONG_TYPE), branch)
    }

    fn execute(
        &mut self,
        outbox: &mut Outbox,
        origin: &Origin,
        op: Op,
        branch: Branch,
        wants_reply: bool,
    ) -> Outcome<Reply> {
        let step = outbox.run(|cx| Engine::execute(self, cx, origin, op.take().expect(WRONG_TYPE), branch))?;
        Ok(wrap_wanted_reply::<E>(wants_reply, step))
    }

    fn encode_reply(&self, reply: &Reply, bytes_max: usize) -> Option<Bytes> {
        let Reply::Store(value) = reply else { return None };
        E::encode_reply(value.get()?, bytes_max)
    }

    fn resume(&mut self, outbox: &mut Outbox) -> Outcome<Reply> {
        outbox.run(|cx| Engine::resume(self, cx)).map(wrap_reply::<E>)
    }

    fn awaits_input(&self) -> bool {
        Engine::awaits_input(self)
    }

    fn read(&mut self, outbox: &mut Outbox, ticket: Ticket, query: Query) -> Deferrable<Reply> {
        let query = query.value.take().expect(WRONG_TYPE);
        Ok(outbox.run(|cx| Engine::read(self, cx, ticket, query))?.map(Reply::of))
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        Engine::cancel(self, tickets);
    }

    fn input(&mut self, outbox: &mut Outbox, input: Input) {
        if let Some(input) = input.take::<E>() {
            outbox.run(|cx| Engine::input(self, cx, input));
        }
    }

    fn notice(&mut self, outbox: &mut Outbox, notice: Notice) {
        outbox.run(|cx| Engine::notice(self, cx, notice));
    }

    fn turn(&mut self, outbox: &mut Outbox) -> Result<(), StoreError> {
        outbox.run(|cx| Engine::turn(self, cx))
    }

    fn next_deadline(&self, leads: bool) -> Option<Nanos> {
        let turn = Engine::next_turn(self);
        let tick = if leads { Engine::next_tick(self) } else { None };
        turn.into_iter().chain(tick).min()
    }

    fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch) {
        Engine::take_rows(self, upto, batch);
    }

    fn rows_done(&mut self, outbox: &mut Outbox, outcome: FlushOutcome) {
        outbox.run(|cx| Engine::rows_done(self, cx, outcome));
    }

    fn digest(&self) -> u64 {
        Engine::digest(self)
    }

    fn check_invariants(&self) {
        Engine::check_invariants(self);
    }

    fn report(&self, status: &mut Status) {
        Engine::report(self, status);
    }

    fn revision(&self) -> i64 {
        Engine::revision(self)
    }

    fn quota_bytes(&self) -> u64 {
        Engine::quota_bytes(self)
    }

    fn footprint(&self) -> Option<Footprint> {
        Engine::footprint(self)
    }

    fn footprint_limit(&self) -> Option<FootprintLimit> {
        Engine::footprint_limit(self)
    }

    fn stored_bytes(&self) -> u64 {
        Engine::stored_bytes(self)
    }

    fn memory_bytes(&self) -> u64 {
        Engine::memory_bytes(self)
    }

    fn on_gossip(&mut self, group: GroupId, gossip: Bytes) {
        Engine::on_gossip(self, group, gossip);
    }

    fn stripe(&self) -> Stripe {
        Engine::stripe(self)
    }

    fn can_defer_flush(&self) -> bool {
        Engine::can_defer_flush(self)
    }

    fn unflushed_bytes(&self) -> usize {
        Engine::unflushed_bytes(self)
    }

    fn flush_overhead(&self) -> Option<usize> {
        Engine::flush_overhead(self)
    }

    fn is_removing_rows(&self) -> bool {
        Engine::is_removing_rows(self)
    }

    fn begin(&mut self, outbox: &mut Outbox, epoch: Epoch) {
        outbox.run(|cx| Engine::begin(self, cx, epoch));
    }

    fn end(&mut self, outbox: &mut Outbox) {
        outbox.run(|cx| Engine::end(self, cx));
    }

    fn request(&mut self, outbox: &mut Outbox, request: &LeaderRequest) -> LeaderReply<Bytes> {
        outbox.run(|cx| Engine::request(self, cx, request))
    }

    fn tick(&mut self, outbox: &mut Outbox) {
        if Engine::next_tick(self).is_some_and(|due| due <= outbox.now) {
            outbox.run(|cx| Engine::tick(self, cx));
        }
    }

    fn prepare(&mut self, outbox: &mut Outbox, id: CommandId, op: Op) -> Option<Op> {
        outbox.run(|cx| Engine::prepare(self, cx, id, op.take().expect(WRONG_TYPE))).map(Op::from)
    }

    fn conclude(&mut self, outbox: &mut Outbox, id: CommandId) {
        outbox.run(|cx| Engine::conclude(self, cx, id));
    }
}

/// Like [`wrap_reply`], but a response that is not wanted here becomes `()`, which needs no allocation.
fn wrap_wanted_reply<E: Engine>(is_wanted: bool, step: Step<E::Reply>) -> Step<Reply> {
    match step {
        Step::Done(_) if !is_wanted => Step::Done(Reply::of(())),
        step => wrap_reply::<E>(step),
    }
}

fn wrap_reply<E: Engine>(step: Step<E::Reply>) -> Step<Reply> {
    match step {
        Step::Done(answer) => Step::Done(Reply::of(answer)),
        Step::Deferred => Step::Deferred,
        Step::Reading => Step::Reading,
        Step::Paused => Step::Paused,
    }
}

const WRONG_TYPE: &str = "the store has admitted or decoded the message";
