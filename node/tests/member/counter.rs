//! A store with one operation: a counter that never drops below zero.
//!
//! The leader keeps a local value, its surcharge, and adds it to operations that ask for it. That shows how a store
//! gets something into the log that only the leader knows.

use std::cell::Cell;
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_member::ClusterVersion;
use triune_member::api::{CommandId, RequestError};
use triune_member::store::{
    Body, Branch, CommandError, Context, Deferrable, Engine, Failure, Groups, LeaderReply, LeaderRequest, Operation,
    Origin, Outcome, Payload, Properties, Setup, StateError, Step, Ticket, Weight,
};
use triune_storage::{Index, OrderedStore, StoreBatch, StoreError, Table};

/// Adds to the counter. Its failure branch does nothing.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Op {
    /// May be negative.
    #[prost(sint64, tag = "1")]
    pub amount: i64,
    /// The compare: the counter must have this value.
    #[prost(uint64, optional, tag = "2")]
    pub expect: Option<u64>,
    /// Waits until the leader has a surcharge, and adds that too.
    #[prost(bool, tag = "3")]
    pub with_surcharge: bool,
    /// Stands for a field that a later release adds.
    #[prost(bool, tag = "4")]
    pub is_of_next_version: bool,
}

/// Reads the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Query;

/// The counter's value, or for a [`Request`] the number of prepared commands that are not concluded.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Total(#[prost(uint64, tag = "1")] pub u64);

/// Sets the leader's surcharge.
pub type Request = i64;
/// The counter takes no one-way messages.
pub type Input = Infallible;
/// The counter sends no one-way messages.
pub type Event = Infallible;
/// The counter has no settings.
pub type Limits = ();

#[derive(Debug, Default)]
pub(crate) struct Counter {
    value: u64,
    changed: bool,
    leader: Leader,
    pub(crate) turns: u64,
}

#[derive(Debug, Default)]
struct Leader {
    surcharge: Option<i64>,
    waiting: Vec<(CommandId, Op)>,
    unconcluded: u64,
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 1_000..=1_000;
    const NEEDS_PREPARE: bool = true;

    fn encode(self, body: &mut Body) {
        body.put_field(1_000, &self);
    }

    fn decode(_: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(Message::decode(field)?)
    }

    fn weight(&self) -> Weight {
        Weight::Neutral
    }

    fn since(&self) -> ClusterVersion {
        if self.is_of_next_version { ClusterVersion::TEST } else { ClusterVersion::OLDEST }
    }
}

impl Engine for Counter {
    type Op = Op;
    type Query = Query;
    type Reply = Total;
    type Input = Input;
    type Event = Event;
    type Settings = Limits;
    type Stored = u64;

    const PROPERTIES: Properties = Properties::new(&[TABLE]);

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<u64, StateError> {
        u64::decode(rows.get(TABLE, KEY)?.unwrap_or_default()).map_err(|_| StateError::Corrupt { key: KEY.to_vec() })
    }

    fn new(value: u64, (): &Limits, _: &Setup) -> Self {
        Self { value, ..Self::default() }
    }

    fn install(&mut self, _: &mut Context<Self>, value: u64) {
        (self.value, self.changed) = (value, false);
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, op: Op, branch: Branch) -> Outcome<Total> {
        if branch.is_success() {
            (self.value, self.changed) = (self.value.wrapping_add_signed(op.amount), true);
        }
        Ok(Step::Done(Total(self.value)))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, Query: Query) -> Deferrable<Total> {
        Ok(Some(Total(self.value)))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        if std::mem::take(&mut self.changed) {
            batch.ops.push((TABLE, KEY.into(), Some(self.value.encode_to_vec().into())));
        }
    }

    fn digest(&self) -> u64 {
        self.value
    }

    fn compares_hold(&self, _: &Origin, op: &Op) -> Result<bool, Failure> {
        Ok(op.expect.is_none_or(|value| value == self.value))
    }

    fn check(&self, _: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        if branch.is_success() && self.value.checked_add_signed(op.amount).is_none() {
            return Err(RequestError::Invalid("the counter is out of range".into()).into());
        }
        Ok(())
    }

    fn turn(&mut self, _: &mut Context<Self>) -> Result<(), StoreError> {
        self.turns += 1;
        Ok(())
    }

    fn coordinate(_: &mut impl Groups<Self>) {
        COORDINATIONS.set(COORDINATIONS.get() + 1);
    }

    fn end(&mut self, _: &mut Context<Self>) {
        self.leader = Leader::default();
    }

    fn request(&mut self, cx: &mut Context<Self>, request: &LeaderRequest) -> LeaderReply<Bytes> {
        request.serve(|surcharge: Request| {
            self.leader.surcharge = Some(surcharge);
            for (id, op) in self.leader.waiting.drain(..) {
                cx.prepared(id, Op { amount: op.amount + surcharge, ..op });
            }
            LeaderReply::Now(Total(self.leader.unconcluded))
        })
    }

    fn decode_response(response: Bytes) -> Option<Self::Reply> {
        Total::decode(response).ok()
    }

    fn prepare(&mut self, _: &mut Context<Self>, id: CommandId, op: Op) -> Option<Op> {
        self.leader.unconcluded += 1;
        if !op.with_surcharge {
            return Some(op);
        }
        if self.leader.surcharge.is_none() {
            self.leader.waiting.push((id, op));
        }
        self.leader.surcharge.map(|surcharge| Op { amount: op.amount + surcharge, ..op })
    }

    fn conclude(&mut self, _: &mut Context<Self>, _: CommandId) {
        self.leader.unconcluded -= 1;
    }
}

thread_local! {
    /// The calls of `Engine::coordinate` by all members of this thread's test.
    pub(crate) static COORDINATIONS: Cell<u64> = const { Cell::new(0) };
}

pub(crate) const TABLE: Table = Table(200);
pub(crate) const KEY: &[u8] = b"value";

#[test]
fn the_example_store_conforms() {
    let draw = |rng: &mut triune_member::store::Rng| Op {
        amount: (rng.draw() % 7).cast_signed() - 3,
        expect: rng.draw().is_multiple_of(3).then(|| rng.draw() % 4),
        ..Op::default()
    };
    triune_member::store::conformance::run::<Counter>(draw, &[Query]);
}
