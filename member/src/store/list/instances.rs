//! The stores of one group, as the group calls them.
//!
//! A call with a message, such as `apply` or `read`, goes to the store that the message names. Any other goes to all
//! stores in the order of their IDs. `Engine` and the optional traits document the methods under the same names.
//!
//! A store does no I/O. Its effects go into the `Outbox`, which the group executes afterwards.
//!
//! Most turns concern one store or none. The others are idle: they get no `turn`, and their deadlines are cached. Any
//! call that can change a store wakes it.

use std::any::Any;
use std::collections::BTreeSet;

use bytes::Bytes;
use triune_storage::{Epoch, Index, StoreBatch, StoreError};
use triune_transport::{GroupId, Nanos};

use super::instance::{Instance, Loaded, Outbox};
use crate::error::{AuthError, RequestError};
use crate::ids::{CommandId, Ticket};
use crate::limits::LimitValues;
use crate::limits::footprint::{Footprint, FootprintLimit};
use crate::placement::Stripe;
use crate::store::status::Status;
use crate::store::{
    Branch, Context, Deferrable, Engine, Failure, FlushOutcome, Input, KeptReplies, LeaderReply, LeaderRequest, Notice,
    Op, Origin, Outcome, Query, Reply, Setup, id_of,
};
use crate::users::Account;

/// The stores of one group.
#[derive(Debug)]
pub(crate) struct Stores(Vec<Slot>);

#[derive(Debug)]
struct Slot {
    id: u32,
    store: Box<dyn Instance>,
    activity: Activity,
}

#[derive(Clone, Copy, Debug)]
enum Activity {
    /// The store may have changed since its last `turn`.
    Called,
    Idle {
        deadline: Option<Nanos>,
    },
}

/// The state of one group's stores, as loaded from disk.
#[derive(Debug)]
pub(crate) struct LoadedStores(pub(super) Vec<Box<dyn Loaded>>);

impl Stores {
    pub(crate) fn new(loaded: LoadedStores, setup: &Setup) -> Self {
        let started = loaded.0.into_iter().map(|store| store.start(setup));
        Self(started.map(|(id, store)| Slot { id, store, activity: Activity::Called }).collect())
    }

    pub(crate) fn get<E: Engine>(&self) -> Option<&E> {
        (self.find(id_of::<E>()).ok()? as &dyn Any).downcast_ref()
    }

    /// Calls one store, if the group has it.
    pub(crate) fn with<E: Engine, R>(
        &mut self,
        outbox: &mut Outbox,
        call: impl FnOnce(&mut E, &mut Context<E>) -> R,
    ) -> Option<R> {
        let store = (self.find_mut(id_of::<E>()).ok()? as &mut dyn Any).downcast_mut()?;
        Some(outbox.run(|cx| call(store, cx)))
    }

    pub(crate) fn install(&mut self, outbox: &mut Outbox, loaded: LoadedStores) {
        for (store, loaded) in self.all_mut().zip(loaded.0) {
            loaded.install(store, outbox);
        }
    }

    pub(crate) fn unload(&mut self) {
        for store in self.all_mut() {
            store.unload();
        }
    }

    pub(crate) fn set_limits(&mut self, limits: &LimitValues) {
        for store in self.all_mut() {
            store.set_limits(limits);
        }
    }

    pub(crate) fn may_apply<'a>(
        &self,
        account: &Account,
        ops: impl IntoIterator<Item = &'a Op>,
    ) -> Result<(), RequestError> {
        for op in ops {
            let store = self.find(op.store()).or(Err(AuthError::PermissionDenied))?;
            store.may_apply(account, op)?;
        }
        Ok(())
    }

    pub(crate) fn may_read(&self, account: &Account, query: &Query) -> bool {
        self.find(query.store).is_ok_and(|store| store.may_read(account, query))
    }

    pub(crate) fn apply(&mut self, outbox: &mut Outbox, origin: &Origin, op: Op) -> Outcome<Reply> {
        self.find_mut(op.store())?.apply(outbox, origin, op)
    }

    /// Evaluates all compares, then checks the branch that they select in every store.
    pub(crate) fn decide(&mut self, origin: &Origin, ops: &[Op]) -> Result<Branch, Failure> {
        let mut all_hold = true;
        for op in ops {
            let store = self.find_mut(op.store())?;
            store.before_entry();
            if !store.compares_hold(origin, op)? {
                all_hold = false;
            }
        }
        let branch = Branch::of(all_hold);
        for op in ops {
            self.find(op.store())?.check(origin, op, branch)?;
        }
        Ok(branch)
    }

    pub(crate) fn execute(
        &mut self,
        outbox: &mut Outbox,
        origin: &Origin,
        op: Op,
        branch: Branch,
        wants_reply: bool,
    ) -> Outcome<Reply> {
        self.find_mut(op.store())?.execute(outbox, origin, op, branch, wants_reply)
    }

    /// Encodes replies, each of which comes with the ID of its store. Returns `None` if one cannot be kept.
    pub(crate) fn keep(&self, replies: &[(u32, Reply)]) -> Option<KeptReplies> {
        replies.iter().try_fold(KeptReplies::default(), |kept, (id, reply)| {
            kept.with_encoded(*id, |bytes_max| self.find(*id).ok()?.encode_reply(reply, bytes_max))
        })
    }

    pub(crate) fn resume(&mut self, outbox: &mut Outbox, store: u32) -> Outcome<Reply> {
        self.find_mut(store).expect("only a store of the group can pause").resume(outbox)
    }

    pub(crate) fn read(&mut self, outbox: &mut Outbox, ticket: Ticket, query: Query) -> Deferrable<Reply> {
        self.find_mut(query.store)?.read(outbox, ticket, query)
    }

    pub(crate) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        for store in self.all_mut() {
            store.cancel(tickets);
        }
    }

    pub(crate) fn input(&mut self, outbox: &mut Outbox, input: Input) {
        if let Ok(store) = self.find_mut(input.store()) {
            store.input(outbox, input);
        }
    }

    pub(crate) fn notice(&mut self, outbox: &mut Outbox, notice: Notice) {
        for store in self.all_mut() {
            store.notice(outbox, notice);
        }
    }

    /// Gives every store the next turn, whether or not it is called.
    pub(crate) fn wake_all(&mut self) {
        for slot in &mut self.0 {
            slot.activity = Activity::Called;
        }
    }

    /// Ends the turn of the stores that were called, or whose deadlines have passed.
    pub(crate) fn turn(&mut self, outbox: &mut Outbox, leads: bool) -> Result<(), StoreError> {
        for slot in &mut self.0 {
            if slot.needs_turn(outbox.now) {
                slot.store.turn(outbox)?;
                slot.activity = Activity::Idle { deadline: slot.store.next_deadline(leads) };
            }
        }
        Ok(())
    }

    pub(crate) fn awaits_input(&self) -> bool {
        self.all().any(Instance::awaits_input)
    }

    pub(crate) fn next_deadline(&self, leads: bool) -> Option<Nanos> {
        self.0.iter().filter_map(|slot| slot.next_deadline(leads)).min()
    }

    pub(crate) fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch) {
        for store in self.all_mut() {
            store.take_rows(upto, batch);
        }
    }

    pub(crate) fn rows_done(&mut self, outbox: &mut Outbox, outcome: FlushOutcome) {
        for store in self.all_mut() {
            store.rows_done(outbox, outcome);
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.all().fold(0, |digest, store| digest ^ store.digest())
    }

    pub(crate) fn check_invariants(&self, leads: bool) {
        for slot in &self.0 {
            let is_remembered = slot.next_deadline(leads) == slot.store.next_deadline(leads);
            assert!(is_remembered, "the deadline of store {} has changed without a call", slot.id);
            slot.store.check_invariants();
        }
    }

    pub(crate) fn report(&self, status: &mut Status) {
        for store in self.all() {
            store.report(status);
        }
    }

    /// The revision of the one store that has one, or 0.
    pub(crate) fn revision(&self) -> i64 {
        self.all().map(Instance::revision).find(|revision| *revision != 0).unwrap_or(0)
    }

    pub(crate) fn quota_bytes(&self) -> u64 {
        self.all().map(Instance::quota_bytes).sum()
    }

    pub(crate) fn footprint(&self) -> Option<Footprint> {
        self.all().find_map(Instance::footprint)
    }

    pub(crate) fn footprint_limit(&self) -> Option<FootprintLimit> {
        self.all().find_map(Instance::footprint_limit)
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.all().map(Instance::stored_bytes).sum()
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.all().map(Instance::memory_bytes).sum()
    }

    pub(crate) fn stripe(&self) -> Stripe {
        self.all().map(Instance::stripe).find(|stripe| *stripe != Stripe::default()).unwrap_or_default()
    }

    pub(crate) fn on_gossip(&mut self, group: GroupId, gossip: &Bytes) {
        for store in self.all_mut() {
            store.on_gossip(group, gossip.clone());
        }
    }

    /// Returns false if the group does not have this store.
    pub(crate) fn can_defer_flush(&self, store: u32) -> bool {
        self.find(store).is_ok_and(Instance::can_defer_flush)
    }

    pub(crate) fn unflushed_bytes(&self) -> usize {
        self.all().map(Instance::unflushed_bytes).sum()
    }

    pub(crate) fn flush_overhead(&self) -> Option<usize> {
        self.all().map(Instance::flush_overhead).sum()
    }

    pub(crate) fn is_removing_rows(&self) -> bool {
        self.all().any(Instance::is_removing_rows)
    }

    pub(crate) fn begin(&mut self, outbox: &mut Outbox, epoch: Epoch) {
        for store in self.all_mut() {
            store.begin(outbox, epoch);
        }
    }

    pub(crate) fn end(&mut self, outbox: &mut Outbox) {
        for store in self.all_mut() {
            store.end(outbox);
        }
    }

    pub(crate) fn request(&mut self, outbox: &mut Outbox, request: &LeaderRequest) -> LeaderReply<Bytes> {
        self.find_mut(request.store).map_or(LeaderReply::Retry, |store| store.request(outbox, request))
    }

    pub(crate) fn tick(&mut self, outbox: &mut Outbox) {
        for store in self.all_mut() {
            store.tick(outbox);
        }
    }

    pub(crate) fn prepare(&mut self, outbox: &mut Outbox, id: CommandId, op: Op) -> Option<Op> {
        match self.find_mut(op.store()) {
            Ok(store) => store.prepare(outbox, id, op),
            // This group lacks the store. The operation is logged as it is, and rejected when it is applied.
            Err(_) => Some(op),
        }
    }

    pub(crate) fn conclude(&mut self, outbox: &mut Outbox, store: u32, id: CommandId) {
        if let Ok(store) = self.find_mut(store) {
            store.conclude(outbox, id);
        }
    }

    fn find(&self, store: u32) -> Result<&dyn Instance, RequestError> {
        self.0.iter().find(|slot| slot.id == store).map(|slot| &*slot.store).ok_or_else(absent)
    }

    fn find_mut(&mut self, store: u32) -> Result<&mut dyn Instance, RequestError> {
        self.0.iter_mut().find(|slot| slot.id == store).map(Slot::wake).ok_or_else(absent)
    }

    fn all(&self) -> impl Iterator<Item = &dyn Instance> {
        self.0.iter().map(|slot| &*slot.store)
    }

    fn all_mut(&mut self) -> impl Iterator<Item = &mut dyn Instance> {
        self.0.iter_mut().map(Slot::wake)
    }
}

impl Slot {
    /// Returns the store for a call that can change it.
    fn wake(&mut self) -> &mut dyn Instance {
        self.activity = Activity::Called;
        &mut *self.store
    }

    fn needs_turn(&self, now: Nanos) -> bool {
        match self.activity {
            Activity::Called => true,
            Activity::Idle { deadline } => deadline.is_some_and(|at| at <= now),
        }
    }

    fn next_deadline(&self, leads: bool) -> Option<Nanos> {
        match self.activity {
            Activity::Called => self.store.next_deadline(leads),
            Activity::Idle { deadline } => deadline,
        }
    }
}

fn absent() -> RequestError {
    RequestError::Invalid("this group does not have the store".into())
}
