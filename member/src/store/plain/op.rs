//! The effects of plain stores in the log.
//!
//! The operation's field is empty, and its one section is a [`PlainOp`] in Protocol Buffers.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;

use crate::format::command::{Body, CommandError, Payload};
use crate::store::engine::{Operation, Weight};

/// What one run of [`PlainWrites`](super::PlainWrites) has read and written. If the entry takes its failure branch, this
/// changes nothing.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PlainOp {
    /// A random number that all attempts of a call share.
    #[prost(fixed64, tag = "1")]
    pub(super) call: u64,
    /// How many earlier attempts were stale.
    #[prost(uint32, tag = "2")]
    pub(super) attempt: u32,
    /// The revision of the rows on which the code has run.
    #[prost(uint64, tag = "3")]
    pub(super) revision: u64,
    /// In the order of their keys, without overlaps.
    #[prost(message, repeated, tag = "4")]
    pub(super) guards: Vec<Guard>,
    #[prost(message, repeated, tag = "5")]
    pub(super) writes: Vec<Write>,
    /// Whether the code has failed. It is logged all the same: the replica may have been behind, and a guard of the
    /// transaction, such as its idempotency key, takes precedence.
    #[prost(bool, tag = "6")]
    pub(super) is_veto: bool,
    #[prost(bool, tag = "7")]
    pub(super) adds_data: bool,
    /// Whether the caller's permissions were checked in a linearizable read.
    #[prost(bool, tag = "8")]
    pub(super) is_authorized: bool,
}

/// A range of keys that was read. It holds if it has as many rows as then, and none is newer than the operation's
/// revision. An insertion or an update makes a newer row, and a removal alone lowers the count.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Guard {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) start: Bytes,
    /// Exclusive.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) end: Bytes,
    #[prost(uint64, tag = "3")]
    pub(super) row_count: u64,
}

/// The new value of a row. `None` removes it.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Write {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) value: Option<Bytes>,
}

/// Why the entry of a [`PlainOp`] has changed nothing. [`PlainWrites::commit`](super::PlainWrites::commit) handles both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlainRejection {
    /// Run the writes again.
    #[error("another write has changed what this one has read")]
    Stale,
    /// Return the error in [`Draft::replies`](super::Draft::replies).
    #[error("a store has vetoed the write")]
    Vetoed,
}

impl PlainOp {
    /// Lists the keys that it both reads and writes. Of two concurrent operations that share one, only one can succeed.
    pub(crate) fn updated_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.iter().map(|write| &write.key).filter(|key| covers(&self.guards, key))
    }

    /// Whether applying it would make an operation with these guards stale.
    pub(super) fn breaks(&self, guards: &[Guard]) -> bool {
        self.writes.iter().any(|write| covers(guards, &write.key))
    }

    fn is_well_formed(&self) -> bool {
        self.guards.iter().all(|guard| guard.start < guard.end)
            && self.writes.iter().all(|write| write.key.starts_with(&[ROW]))
    }
}

impl Operation for PlainOp {
    const NUMBERS: RangeInclusive<u32> = NUMBER..=NUMBER;

    fn encode(self, body: &mut Body) {
        body.put_field(NUMBER, &());
        body.sections.push(self.encode_to_vec().into());
    }

    fn decode(_: u32, _: Bytes, payload: &mut Payload) -> Result<Self, CommandError> {
        let op = payload.next().and_then(|section| <Self as Message>::decode(section).ok());
        op.filter(Self::is_well_formed).ok_or(CommandError::Malformed)
    }

    fn weight(&self) -> Weight {
        if self.adds_data { Weight::Growing } else { Weight::Neutral }
    }
}

fn covers(guards: &[Guard], key: &Bytes) -> bool {
    let first = guards.partition_point(|guard| guard.end <= *key);
    guards.get(first).is_some_and(|guard| guard.start <= *key)
}

/// The first byte of each row's key.
pub(super) const ROW: u8 = b'r';
const NUMBER: u32 = 146;
