//! The messages of any store, as the member carries them. Each knows its store, and hides the store's own type.
//!
//! The member does not know the stores' types, so each message is a box around a value of the store's type. It is made
//! from that value with `new` or `from`, and `get` or `take` gives the value back to a caller that names the right
//! type.

use std::any::Any;
use std::fmt;

use bytes::Bytes;

use super::KeptReplies;
use super::engine::{Engine, Operation, Space, Weight};
use crate::format::command::{Body, LONE_COMMIT, PRINCIPAL};
use crate::store::status::{GroupStatus, Status};
use crate::users::Principal;
use crate::value::{Message, Value};
use crate::version::ClusterVersion;

/// Returns the ID of a store in frames and messages: its first operation number.
pub(crate) const fn id_of<E: Engine>() -> u32 {
    *E::Op::NUMBERS.start()
}

/// A logged operation of any store.
pub struct Op(Box<dyn AnyOperation>);

impl Op {
    /// Returns `None` for an operation of another store.
    pub fn get<O: Operation>(&self) -> Option<&O> {
        (&*self.0 as &dyn Any).downcast_ref()
    }

    /// Like [`Self::get`].
    pub fn get_mut<O: Operation>(&mut self) -> Option<&mut O> {
        (&mut *self.0 as &mut dyn Any).downcast_mut()
    }

    /// Like [`Self::get`].
    pub fn take<O: Operation>(self) -> Option<O> {
        (self.0 as Box<dyn Any>).downcast().ok().map(|boxed| *boxed)
    }

    pub(crate) fn store(&self) -> u32 {
        self.0.store()
    }

    pub(crate) fn since(&self) -> ClusterVersion {
        self.0.since()
    }

    pub(crate) fn passes_read_only(&self) -> bool {
        self.0.passes_read_only()
    }

    pub(crate) fn own_size_limit(&self) -> Option<usize> {
        self.0.own_size_limit()
    }

    pub(crate) fn needs_prepare(&self) -> bool {
        self.0.needs_prepare()
    }

    pub(crate) fn keeps_replies(&mut self) -> Option<&mut Option<KeptReplies>> {
        self.0.keeps_replies()
    }

    pub(crate) fn encode(self, body: &mut Body) {
        let is_exempt = self.own_size_limit().is_some();
        let start = body.head_bytes();
        self.0.encode(body);
        if is_exempt {
            body.exempt_bytes += body.head_bytes() - start;
        }
    }
}

impl<O: Operation> From<O> for Op {
    fn from(op: O) -> Self {
        Self(Box::new(op))
    }
}

/// The operations of one log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Ops {
    /// One operation, which its store applies by itself.
    One(Op),
    /// One or more operations, each of a different store. If the compares of all hold, all run their success branch;
    /// otherwise all run their failure branch. If any store rejects its branch, none changes.
    All(Vec<Op>),
}

impl Ops {
    /// Lists the operations in the order in which they run.
    pub fn as_slice(&self) -> &[Op] {
        match self {
            Self::One(op) => std::slice::from_ref(op),
            Self::All(ops) => ops,
        }
    }

    /// The weight of the operation that most alarms reject.
    pub(crate) fn weight(&self) -> Weight {
        self.as_slice().iter().map(|op| op.0.weight()).fold(Weight::Essential, Weight::max)
    }

    pub(crate) fn needs(&self, space: Space) -> bool {
        self.as_slice().iter().any(|op| op.0.space() == space)
    }

    pub(crate) fn encode(self, principal: Option<&Principal>) -> Body {
        let mut body = Body::default();
        if let Some(principal) = principal {
            body.put_field(PRINCIPAL, principal);
        }
        // Without this field, a single operation would be decoded as `Ops::One`, and get a different response.
        if matches!(&self, Self::All(ops) if ops.len() == 1) {
            body.put_field(LONE_COMMIT, &());
        }
        match self {
            Self::One(op) => op.encode(&mut body),
            Self::All(ops) => {
                for op in ops {
                    op.encode(&mut body);
                }
            }
        }
        body
    }
}

/// A read of any store.
#[derive(Clone, Debug, PartialEq)]
pub struct Query {
    pub(crate) store: u32,
    pub(crate) value: Value,
    is_continuation: bool,
}

impl Query {
    /// Addresses `query` to the store `E`.
    pub fn new<E: Engine>(query: E::Query) -> Self {
        Self { store: id_of::<E>(), is_continuation: E::is_continuation(&query), value: Value::new(query) }
    }

    /// Returns `None` for a query to another store.
    pub fn get<E: Engine>(&self) -> Option<&E::Query> {
        self.value.get().filter(|_| self.store == id_of::<E>())
    }

    /// Whether the query fetches the next part of an earlier one, according to [`is_continuation`](super::Engine::is_continuation).
    pub const fn is_continuation(&self) -> bool {
        self.is_continuation
    }
}

/// An encoded request to any store that only the group's leader can serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderRequest {
    pub(crate) store: u32,
    pub(crate) body: Bytes,
}

impl LeaderRequest {
    /// Addresses `request` to the store `E`.
    pub(crate) fn new<E: Engine>(request: &impl prost::Message) -> Self {
        Self { store: id_of::<E>(), body: request.encode_to_vec().into() }
    }

    /// Decodes a copy. Returns `None` if the request is malformed.
    pub fn get<Q: prost::Message + Default>(&self) -> Option<Q> {
        Q::decode(self.body.clone()).ok()
    }

    /// Decodes the request for `respond`, and encodes the response.
    pub fn serve<Q, R>(&self, respond: impl FnOnce(Q) -> LeaderReply<R>) -> LeaderReply<Bytes>
    where
        Q: prost::Message + Default,
        R: prost::Message,
    {
        match self.get().map(respond) {
            Some(LeaderReply::Now(response)) => LeaderReply::Now(response.encode_to_vec().into()),
            // A request that does not decode may come from a newer version, which a later leader has.
            Some(LeaderReply::Retry) | None => LeaderReply::Retry,
        }
    }
}

/// What the leader does with a request.
#[derive(Debug, PartialEq)]
pub enum LeaderReply<R> {
    /// The leader sends this response.
    Now(R),
    /// The request is resent shortly.
    Retry,
}

/// A one-way message to any store.
#[derive(Debug)]
pub struct Input(OneWay);

impl Input {
    /// Addresses `input` to the store `E`.
    pub fn new<E: Engine>(input: E::Input) -> Self {
        Self(OneWay { store: id_of::<E>(), value: Box::new(input) })
    }

    /// Returns a message that no store gets, because no store has the ID 0.
    pub(crate) fn ignored() -> Self {
        Self(OneWay { store: 0, value: Box::new(()) })
    }

    /// Returns `None` for a message to another store.
    pub fn get<E: Engine>(&self) -> Option<&E::Input> {
        self.0.get(id_of::<E>())
    }

    /// Like [`Self::get`].
    pub fn take<E: Engine>(self) -> Option<E::Input> {
        self.0.take(id_of::<E>())
    }

    pub(crate) const fn store(&self) -> u32 {
        self.0.store
    }
}

/// A one-way message from any store.
#[derive(Debug)]
pub struct Event(OneWay);

impl Event {
    /// Marks `event` as coming from the store `E`.
    pub(crate) fn new<E: Engine>(event: E::Event) -> Self {
        Self(OneWay { store: id_of::<E>(), value: Box::new(event) })
    }

    /// Returns `None` for a message from another store.
    pub fn get<E: Engine>(&self) -> Option<&E::Event> {
        self.0.get(id_of::<E>())
    }

    /// Like [`Self::get`].
    pub fn take<E: Engine>(self) -> Option<E::Event> {
        self.0.take(id_of::<E>())
    }
}

/// The result of a call: a store's response, or the member's own response to the call of the same name.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "one variant for each call")]
pub enum Reply {
    /// The response of the store that was called. See [`Reply::downcast`].
    Store(Value),
    /// The response to [`Ops::All`]: whether all compares held, and one reply for each operation, in order.
    Commit {
        succeeded: bool,
        replies: Vec<Self>,
    },
    Status(Box<Status>),
    Groups(Vec<GroupStatus>),
    Placement(Box<crate::placement::PlacementStatus>),
    /// The probe's index in the log.
    Probe {
        index: u64,
    },
    Digest(u64),
    Cut(Box<crate::format::cut::CutOutcome>),
    MoveLeader,
    Health,
    Defragment,
}

impl Reply {
    /// Wraps a store's response.
    pub fn of(reply: impl Message) -> Self {
        Self::Store(Value::new(reply))
    }

    /// Returns the store's response, if this is one and has this type.
    pub fn downcast<A: Message>(self) -> Option<A> {
        if let Self::Store(value) = self { value.take() } else { None }
    }
}

/// What an [`Input`] and an [`Event`] have in common.
#[derive(Debug)]
struct OneWay {
    store: u32,
    value: Box<dyn AnyOneWay>,
}

impl OneWay {
    fn get<T: Any>(&self, store: u32) -> Option<&T> {
        if self.store == store { (&*self.value as &dyn Any).downcast_ref() } else { None }
    }

    fn take<T: Any>(self, store: u32) -> Option<T> {
        if self.store == store { (self.value as Box<dyn Any>).downcast().ok().map(|boxed| *boxed) } else { None }
    }
}

trait AnyOneWay: Any + fmt::Debug + Send {}

impl<T: Any + fmt::Debug + Send> AnyOneWay for T {}

/// The part of [`Operation`] that works behind a pointer.
trait AnyOperation: Any + fmt::Debug + Send + Sync {
    fn store(&self) -> u32;
    fn weight(&self) -> Weight;
    fn since(&self) -> ClusterVersion;
    fn space(&self) -> Space;
    fn passes_read_only(&self) -> bool;
    fn own_size_limit(&self) -> Option<usize>;
    fn needs_prepare(&self) -> bool;
    fn keeps_replies(&mut self) -> Option<&mut Option<KeptReplies>>;
    fn encode(self: Box<Self>, body: &mut Body);
    fn to_op(&self) -> Op;
    fn equals(&self, other: &Op) -> bool;
}

impl<O: Operation> AnyOperation for O {
    fn store(&self) -> u32 {
        *O::NUMBERS.start()
    }

    fn weight(&self) -> Weight {
        Operation::weight(self)
    }

    fn since(&self) -> ClusterVersion {
        Operation::since(self)
    }

    fn space(&self) -> Space {
        Operation::space(self)
    }

    fn passes_read_only(&self) -> bool {
        Operation::passes_read_only(self)
    }

    fn own_size_limit(&self) -> Option<usize> {
        Operation::own_size_limit(self)
    }

    fn needs_prepare(&self) -> bool {
        O::NEEDS_PREPARE
    }

    fn keeps_replies(&mut self) -> Option<&mut Option<KeptReplies>> {
        Operation::keeps_replies(self)
    }

    fn encode(self: Box<Self>, body: &mut Body) {
        Operation::encode(*self, body);
    }

    fn to_op(&self) -> Op {
        self.clone().into()
    }

    fn equals(&self, other: &Op) -> bool {
        other.get() == Some(self)
    }
}

impl Clone for Op {
    fn clone(&self) -> Self {
        self.0.to_op()
    }
}

impl PartialEq for Op {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(other)
    }
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
