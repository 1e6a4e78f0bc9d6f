//! What a group requires of a store: [`Engine`] for replicated state, [`LeaderState`] for what only the leader holds.
//!
//! ```text
//! write ─ admit ─▶ leader: prepare? ─▶ log ─▶ every member: apply, or compares_hold + check + execute ─▶ answer
//! read ── admit_query ─▶ read index? ─▶ this member: read ─▶ answer
//! ask ──▶ leader: read index ─▶ request ─▶ response
//! ```
//!
//! 1. The replicated state depends only on the operations, their [`Origin`] and the replicated limits, never on
//!    `Context::now`, a [`Ticket`] or a local limit.
//! 2. A refused operation changes no data.
//! 3. After `check` has accepted a branch, `execute` does not refuse it.
//! 4. The rows taken so far, read back with `load`, are the state. A snapshot is these rows.
//! 5. No call runs long. Long work continues in `resume` or `turn`.
//!
//! `conformance.rs` tests rules 1 to 4 for every store.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Epoch, Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::{GroupId, Nanos, NodeId};

use crate::member::command::{Body, CommandError, Payload};
use crate::member::error::{Refusal, StateError};
use crate::member::ids::{CommandId, Ticket};
use crate::member::limits::LimitValues;
use crate::member::rng::Rng;
use crate::member::status::Status;

/// The replicated state of one store in one group.
#[expect(unused_variables, reason = "default methods name their parameters for the reader")]
pub(crate) trait Engine: Sized + fmt::Debug + Send {
    type Op: Operation;
    type Query;
    /// The result of an operation or a query.
    type Answer;
    /// A one-way message from this member's process.
    type Input;
    /// A one-way message to this member's process.
    type Event;
    /// Local settings. They may differ between members.
    type Limits;
    /// What `load` reads.
    type Stored: fmt::Debug + Send;

    /// The tables that hold this store's rows. No two stores share one.
    const TABLES: &'static [Table];
    /// If false, only group 0 has this store.
    const IN_EVERY_GROUP: bool = true;
    /// The longest that a call waits, in addition to two election timeouts. A read that has begun has no limit.
    const WAIT_MAX: Nanos = Nanos::from_secs(5);

    /// Reads the rows. This may take long: while the member serves, it runs on another thread.
    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self::Stored, StateError>;
    fn new(stored: Self::Stored, limits: &Self::Limits, setup: &Setup) -> Self;
    /// Replaces the state with a snapshot's. Deferred answers are still expected. Rows in flight are void.
    fn install(&mut self, cx: &mut Context<Self>, stored: Self::Stored);

    /// Takes the group's replicated limits. Follows `new` and `install`, and each entry that changes them.
    fn set_limits(&mut self, limits: &LimitValues) {}

    /// Validates and completes an operation at the member that the client called, before it is proposed.
    fn admit(op: &mut Self::Op, limits: &Self::Limits, rng: &mut Rng) -> Result<(), Refusal> {
        Ok(())
    }
    /// Validates a query. `corrupt` is true while the CORRUPT alarm is active.
    fn admit_query(query: &Self::Query, limits: &Self::Limits, corrupt: bool) -> Result<(), Refusal> {
        if corrupt { Err(Refusal::Corrupt) } else { Ok(()) }
    }
    /// Whether the query continues an earlier one. Those are still served during a shutdown.
    fn is_continuation(query: &Self::Query) -> bool {
        false
    }

    /// Applies an operation that is alone in its entry.
    fn apply(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Self::Op) -> Outcome<Self::Answer> {
        let held = self.compares_hold(origin, &op)?;
        self.check(origin, &op, held)?;
        self.execute(cx, origin, op, held)
    }
    /// Evaluates the operation's compares. An entry takes its success branch if they hold in all its stores.
    fn compares_hold(&self, origin: &Origin, op: &Self::Op) -> Result<bool, Failure> {
        Ok(true)
    }
    /// Refuses the branch selected by `held` if it cannot run. No store of the entry changes then.
    fn check(&self, origin: &Origin, op: &Self::Op, held: bool) -> Result<(), Failure>;
    /// Runs a checked branch. In an entry with several operations the answer must not be [`Step::Deferred`].
    fn execute(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Self::Op, held: bool) -> Outcome<Self::Answer>;
    /// Continues after [`Step::Paused`], once per turn. Nothing else reaches any store in between.
    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<Self::Answer> {
        unreachable!("this store never pauses")
    }
    /// Whether the paused operation waits for a `Request::Resume`. The member then takes no turns on its behalf.
    fn awaits_input(&self) -> bool {
        false
    }

    /// Answers a query, or returns `None` and answers later with [`Context::answer`].
    fn read(&mut self, cx: &mut Context<Self>, ticket: Ticket, query: Self::Query) -> Deferrable<Self::Answer>;
    /// Nobody waits for these answers any more. Some of the tickets may belong to other stores.
    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {}
    fn input(&mut self, cx: &mut Context<Self>, input: Self::Input) {}
    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {}
    /// Does a slice of local work. Runs at the end of each turn that touched the group or reached `next_turn`.
    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        Ok(())
    }
    /// When `turn` must run next. [`Nanos::ZERO`] means that work is left over.
    fn next_turn(&self) -> Option<Nanos> {
        None
    }

    /// Appends the rows that changed since the last call. The group has applied all entries up to `upto`.
    fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch);
    /// Follows each `take_rows`. If not `durable`, the disk was full and the group retries these rows with the next.
    fn rows_done(&mut self, cx: &mut Context<Self>, durable: bool) {}
    /// Equal on all members at equal index, and 0 as long as the store is unused.
    fn digest(&self) -> u64;
    /// Adds this store's figures. It is called every few seconds for every group, so it must be quick.
    fn report(&self, status: &mut Status) {}
}

/// What only a group's leader holds of a store, such as lease clocks. It starts blank in every term.
#[expect(unused_variables, reason = "default methods name their parameters for the reader")]
pub(crate) trait LeaderState: Engine {
    /// A question that only the leader can answer. It may arrive more than once.
    type Request: prost::Message + Default + Clone;
    type Response: prost::Message + Default + Into<Self::Answer>;

    /// This member leads and has applied everything that earlier leaders committed.
    fn begin(&mut self, cx: &mut Context<Self>, epoch: Epoch) {}
    /// The term is over. Prepared commands get no `conclude`.
    /// They may still be applied, but only before the next `begin` on any member.
    fn end(&mut self, cx: &mut Context<Self>) {}

    /// Answers a request. A quorum has confirmed the leadership since the request arrived.
    fn request(&mut self, cx: &mut Context<Self>, request: Self::Request) -> LeaderReply<Self::Response> {
        LeaderReply::Retry
    }
    /// When `tick` must run next.
    fn next_tick(&self) -> Option<Nanos> {
        None
    }
    fn tick(&mut self, cx: &mut Context<Self>) {}

    /// Returns the operation to log in place of one whose `needs_prepare` is true, or `None` and passes it to
    /// [`Context::prepared`] later. The command is proposed in this term or not at all. To refuse, log an operation
    /// that `check` refuses.
    fn prepare(&mut self, cx: &mut Context<Self>, id: CommandId, op: Self::Op) -> Option<Self::Op> {
        Some(op)
    }
    /// Follows each `prepare`, once the whole entry is applied or the command is known to have no effect.
    fn conclude(&mut self, cx: &mut Context<Self>, id: CommandId, executed: bool) {}
}

/// An operation as it is stored in the log: one protobuf field of the head, and any number of payload sections.
pub(crate) trait Operation: Sized {
    /// The field numbers reserved for this store. A number is never reused.
    const NUMBERS: RangeInclusive<u32>;

    /// Calls [`Body::put_field`] once. Large values go into [`Body::sections`], which are not copied.
    fn encode(self, body: &mut Body);
    /// Takes as many sections from `payload` as `encode` added.
    fn decode(number: u32, field: Bytes, payload: &mut Payload) -> Result<Self, CommandError>;
    fn weight(&self) -> Weight;
    /// Whether the leader must pass it to [`LeaderState::prepare`] first.
    fn needs_prepare(&self) -> bool {
        false
    }
}

/// Decides which alarms refuse an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Weight {
    /// No alarm refuses it: the cluster needs it to recover.
    Essential,
    /// CORRUPT refuses it.
    Neutral,
    /// It adds data, so NOSPACE refuses it too.
    Growing,
}

/// Facts about the member that a store gets when it is created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) group: GroupId,
    /// How many groups the cluster has.
    pub(crate) groups: u32,
    pub(crate) now: Nanos,
    pub(crate) election_min: Nanos,
    pub(crate) election_max: Nanos,
}

/// The entry that holds an operation. Everything but `ticket` is equal on all members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) index: Index,
    /// Log time, which measures elapsed time. It never decreases. See `order/clock.rs`.
    pub(crate) stamp_ms: u64,
    /// A random number drawn by the leader.
    pub(crate) seed: u64,
    pub(crate) command: CommandId,
    /// Set at the one member whose client waits. The others drop the answer.
    pub(crate) ticket: Option<Ticket>,
}

/// A change in the group or the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The group's leader, as far as this member knows.
    Leader(Option<NodeId>),
    /// Large entries have blocked all requests for this long. The time must not count against any client.
    Stalled(Nanos),
    /// The member shuts down or was removed. Streams must end.
    Stopping,
}

pub(crate) type Outcome<A> = Result<Step<A>, Failure>;
pub(crate) type Deferrable<A> = Result<Option<A>, Failure>;

/// How far an operation got.
#[derive(Debug, PartialEq)]
pub(crate) enum Step<A> {
    Done(A),
    /// It is applied. If `Origin::ticket` is set, the answer follows through [`Context::answer`].
    Deferred,
    /// It is half applied: see [`Engine::resume`].
    Paused,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum Failure {
    /// The client gets this error.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The member must stop.
    #[error(transparent)]
    Store(#[from] StoreError),
}

#[derive(Debug, PartialEq)]
pub(crate) enum LeaderReply<R> {
    Now(R),
    /// The request is sent again shortly.
    Retry,
}

/// The time, and a store's way to do anything but return a value.
pub(crate) struct Context<E: Engine> {
    /// The member's monotonic clock.
    pub(crate) now: Nanos,
    pub(super) effects: Vec<Effect<E::Answer, E::Op, E::Event>>,
}

/// Something that the group does for a store. See the methods of [`Context`].
#[derive(Debug, PartialEq)]
pub(crate) enum Effect<A, O, V> {
    Answer(Ticket, Result<A, Refusal>),
    Emit(V),
    Propose(O),
    Prepared(CommandId, O),
    Flush { urgent: bool },
    Chain(u64),
}

impl<E: Engine> Context<E> {
    pub(super) const fn new(now: Nanos) -> Self {
        Self { now, effects: Vec::new() }
    }

    /// Gives a deferred answer. It is dropped if nobody waits for it.
    pub(crate) fn answer(&mut self, ticket: Ticket, result: Result<E::Answer, Refusal>) {
        self.effects.push(Effect::Answer(ticket, result));
    }

    /// Sends an event to this member's process.
    pub(crate) fn emit(&mut self, event: E::Event) {
        self.effects.push(Effect::Emit(event));
    }

    /// Asks for a flush even if no entry is applied. An `urgent` one waits a tenth of the usual time.
    pub(crate) fn request_flush(&mut self, urgent: bool) {
        self.effects.push(Effect::Flush { urgent });
    }

    /// Adds a result of the current entry to the group's digest. For stores that keep no digest of their own.
    pub(crate) fn chain(&mut self, result: u64) {
        self.effects.push(Effect::Chain(result));
    }
}

impl<E: LeaderState> Context<E> {
    /// Proposes an operation in this term or not at all. The store learns of success only by applying it.
    pub(crate) fn propose(&mut self, op: E::Op) {
        self.effects.push(Effect::Propose(op));
    }

    /// Completes a deferred [`LeaderState::prepare`].
    pub(crate) fn prepared(&mut self, id: CommandId, op: E::Op) {
        self.effects.push(Effect::Prepared(id, op));
    }
}
