//! Validates, encodes and decodes the messages of all stores. Nothing here needs a store's state.

use bytes::Bytes;
use prost::Message as _;
use triune_transport::Nanos;

use super::auth::Principal;
use super::engine::{Engine, LeaderState, Operation, Weight};
use super::{LeaderRequest, Limits, Listed, Op, Query, Reply};
use crate::member::command::{Body, CommandError, PRINCIPAL, Payload, principal, take_field};
use crate::member::error::Refusal;
use crate::member::rng::Rng;

/// The operations of one log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Ops {
    /// The usual case, without an allocation.
    One(Op),
    /// Two or more operations, each of a different store. If the compares of all hold, all run their success branch;
    /// otherwise all run their failure branch. If any store refuses its branch, none changes.
    All(Vec<Op>),
}

impl Ops {
    pub(crate) fn admit(&mut self, limits: &Limits, rng: &mut Rng) -> Result<(), Refusal> {
        match self {
            Self::One(op) => op.admit(limits, rng),
            Self::All(ops) if ops.len() > 1 && are_of_distinct_stores(ops) => {
                ops.iter_mut().try_for_each(|op| op.admit(limits, rng))
            }
            Self::All(_) => Err(Refusal::Invalid("a commit takes one operation each of two or more stores".into())),
        }
    }

    pub(crate) fn as_slice(&self) -> &[Op] {
        match self {
            Self::One(op) => std::slice::from_ref(op),
            Self::All(ops) => ops,
        }
    }

    pub(crate) fn into_vec(self) -> Vec<Op> {
        match self {
            Self::One(op) => vec![op],
            Self::All(ops) => ops,
        }
    }

    pub(crate) fn weight(&self) -> Weight {
        let weight = |op: &Op| match_store!(Op(op) = op, _E => Operation::weight(op));
        self.as_slice().iter().map(weight).fold(Weight::Essential, Weight::max)
    }

    /// Whether the key-value store's quota applies.
    pub(crate) fn adds_keys(&self) -> bool {
        self.as_slice().iter().any(|op| matches!(op, Op::Kv(op) if op.weight() == Weight::Growing))
    }

    pub(crate) fn wait_max(&self) -> Nanos {
        self.as_slice().iter().map(|op| match_store!(Op(_) = op, E => E::WAIT_MAX)).fold(Nanos::MAX, Nanos::min)
    }

    pub(crate) fn encode(self, principal: Option<&Principal>) -> Body {
        let mut body = Body::default();
        principal.inspect(|principal| body.put_field(PRINCIPAL, *principal));
        let mut put = |op| match_store!(Op(op) = op, _E => Operation::encode(op, &mut body));
        match self {
            Self::One(op) => put(op),
            Self::All(ops) => ops.into_iter().for_each(put),
        }
        body
    }

    /// Checks that a head consists of operations of listed stores, without decoding them.
    pub(crate) fn check_framing(mut head: Bytes) -> Result<(), CommandError> {
        principal::<Principal>(&head)?;
        loop {
            let (number, mut is_listed) = (take_field(&mut head)?.0, false);
            each_store!(E => is_listed |= <E as Engine>::Op::NUMBERS.contains(&number));
            if !is_listed {
                return Err(CommandError::Unknown { op: number });
            }
            if head.is_empty() {
                return Ok(());
            }
        }
    }

    pub(crate) fn decode(mut head: Bytes, sections: Vec<Bytes>) -> Result<Self, CommandError> {
        let mut payload = sections.into_iter();
        let first = Op::take(&mut head, &mut payload)?;
        if head.is_empty() {
            return Ok(Self::One(first));
        }
        let mut ops = vec![first];
        while !head.is_empty() {
            ops.push(Op::take(&mut head, &mut payload)?);
            if !are_of_distinct_stores(&ops) {
                return Err(CommandError::Malformed);
            }
        }
        Ok(Self::All(ops))
    }
}

impl Op {
    pub(crate) const fn store(&self) -> u32 {
        match_store!(Self(_) = self, E => E::ID)
    }

    pub(crate) fn needs_prepare(&self) -> bool {
        match_store!(Self(op) = self, _E => Operation::needs_prepare(op))
    }

    fn admit(&mut self, limits: &Limits, rng: &mut Rng) -> Result<(), Refusal> {
        match_store!(Self(op) = self, E => E::admit(op, E::limits(limits), rng))
    }

    fn take(head: &mut Bytes, payload: &mut Payload) -> Result<Self, CommandError> {
        let (number, field) = take_field(head)?;
        each_store!(E => if <E as Engine>::Op::NUMBERS.contains(&number) {
            return <<E as Engine>::Op as Operation>::decode(number, field, payload).map(Self::from);
        });
        Err(CommandError::Unknown { op: number })
    }
}

impl Query {
    pub(crate) fn admit(&self, limits: &Limits, corrupt: bool) -> Result<(), Refusal> {
        match_store!(Self(query) = self, E => E::admit_query(query, E::limits(limits), corrupt))
    }

    pub(crate) fn is_continuation(&self) -> bool {
        match_store!(Self(query) = self, E => E::is_continuation(query))
    }

    pub(crate) const fn wait_max(&self) -> Nanos {
        match_store!(Self(_) = self, E => E::WAIT_MAX)
    }
}

impl LeaderRequest {
    pub(crate) const fn wait_max(&self) -> Nanos {
        match_store!(Self(_) = self, E => E::WAIT_MAX)
    }

    pub(crate) fn encode(&self) -> Question {
        match_store!(Self(request) = self, E => Question { store: E::ID, body: request.encode_to_vec().into() })
    }
}

/// An encoded [`LeaderRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Question {
    pub(crate) store: u32,
    pub(crate) body: Bytes,
}

impl Question {
    /// Decodes the leader's response to this question.
    pub(crate) fn reply(&self, response: Bytes) -> Result<Reply, Refusal> {
        fn decode<E: Listed>(response: Bytes) -> Result<Reply, Refusal> {
            let response = <E as LeaderState>::Response::decode(response).map_err(|_| Refusal::Unknown)?;
            Ok(Into::<E::Answer>::into(response).into())
        }
        each_store!(E => if self.store == E::ID {
            return decode::<E>(response);
        });
        Err(Refusal::Unknown)
    }
}

fn are_of_distinct_stores(ops: &[Op]) -> bool {
    ops.iter().enumerate().all(|(at, op)| ops.iter().take(at).all(|earlier| earlier.store() != op.store()))
}
