//! The writes of a plain store in the log.
//!
//! | the operation's field | content |
//! |---|---|
//! | begins with a zero byte | after that byte, a `WriteList` |
//! | any other | one write of the success branch, as the store's codec has encoded it |
//!
//! Neither JSON nor Protocol Buffers begin with a zero byte. If a write of another codec does, it is logged as a list.

use std::any::type_name;
use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;

use super::PlainStore;
use crate::codec::Codec;
use crate::error::BoxError;
use crate::format::command::{Body, CommandError, Payload};
use crate::store::engine::{Operation, Weight};

/// The writes of the plain store `S` in one log entry. Each sees the changes of those before it.
pub struct PlainOp<S: PlainStore> {
    /// The writes that run if the compares of all stores in the entry hold.
    pub success: Vec<PlainWrite<S>>,
    /// The writes that run otherwise.
    pub failure: Vec<PlainWrite<S>>,
}

/// An encoded write of the plain store `S` that is known to decode.
pub struct PlainWrite<S: PlainStore> {
    pub(super) op: S::Op,
    encoded: Bytes,
}

#[derive(Message)]
struct WriteList {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    success: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    failure: Vec<Bytes>,
}

impl<S: PlainStore> PlainWrite<S> {
    /// Encodes a write, and decodes it again. In the log, one that does not decode would stop every member.
    ///
    /// # Errors
    /// If either fails. For example, JSON turns NaN into `null`, which is not a number.
    pub fn new(op: &S::Op) -> Result<Self, BoxError> {
        Self::decode(<S::Codec as Codec<S::Op>>::encode(op)?)
    }

    /// Returns the size of the write in the log.
    pub fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    fn decode(encoded: Bytes) -> Result<Self, BoxError> {
        Ok(Self { op: <S::Codec as Codec<S::Op>>::decode(&encoded)?, encoded })
    }
}

impl<S: PlainStore> PlainOp<S> {
    const NUMBER: u32 = 1_000 + S::ID as u32;

    /// Iterates over the writes of both branches.
    pub(super) fn all(&self) -> impl Iterator<Item = &S::Op> {
        self.success.iter().chain(&self.failure).map(|write| &write.op)
    }

    fn to_field(&self) -> Bytes {
        if let [only] = &self.success[..]
            && self.failure.is_empty()
            && !only.encoded.starts_with(LIST_MARK)
        {
            return only.encoded.clone();
        }
        let encoded = |writes: &[PlainWrite<S>]| Vec::from_iter(writes.iter().map(|write| write.encoded.clone()));
        let list = WriteList { success: encoded(&self.success), failure: encoded(&self.failure) };
        [LIST_MARK, list.encode_to_vec().as_slice()].concat().into()
    }

    fn from_field(field: Bytes) -> Result<Self, BoxError> {
        if !field.starts_with(LIST_MARK) {
            return Ok(PlainWrite::<S>::decode(field)?.into());
        }
        let list = WriteList::decode(field.slice(LIST_MARK.len()..))?;
        let decode = |writes: Vec<Bytes>| writes.into_iter().map(PlainWrite::decode).collect::<Result<Vec<_>, _>>();
        Ok(Self { success: decode(list.success)?, failure: decode(list.failure)? })
    }
}

impl<S: PlainStore> Operation for PlainOp<S> {
    const NUMBERS: RangeInclusive<u32> = Self::NUMBER..=Self::NUMBER;

    fn encode(self, body: &mut Body) {
        body.put_encoded(Self::NUMBER, &self.to_field());
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        // The sender could decode the write, so it runs another version of the program. Skipping the write would make
        // the replicas differ.
        Self::from_field(field).map_err(|error| {
            tracing::error!(store = type_name::<S>(), %error, "cannot decode a write; upgrade this program");
            CommandError::Unknown { op: number }
        })
    }

    fn weight(&self) -> Weight {
        if self.all().any(S::adds_data) { Weight::Growing } else { Weight::Neutral }
    }
}

impl<S: PlainStore> From<PlainWrite<S>> for PlainOp<S> {
    fn from(write: PlainWrite<S>) -> Self {
        Self { success: vec![write], failure: Vec::new() }
    }
}

// Derived implementations would require these traits of `S` itself.
impl<S: PlainStore> Default for PlainOp<S> {
    fn default() -> Self {
        Self { success: Vec::new(), failure: Vec::new() }
    }
}

impl<S: PlainStore> Clone for PlainOp<S> {
    fn clone(&self) -> Self {
        Self { success: self.success.clone(), failure: self.failure.clone() }
    }
}

impl<S: PlainStore> PartialEq for PlainOp<S> {
    fn eq(&self, other: &Self) -> bool {
        self.success == other.success && self.failure == other.failure
    }
}

impl<S: PlainStore> fmt::Debug for PlainOp<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlainOp").field("success", &self.success).field("failure", &self.failure).finish()
    }
}

impl<S: PlainStore> Clone for PlainWrite<S> {
    fn clone(&self) -> Self {
        Self { op: self.op.clone(), encoded: self.encoded.clone() }
    }
}

impl<S: PlainStore> PartialEq for PlainWrite<S> {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl<S: PlainStore> fmt::Debug for PlainWrite<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.encoded, f)
    }
}

const LIST_MARK: &[u8] = &[0];
