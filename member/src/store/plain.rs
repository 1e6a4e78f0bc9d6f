//! The simplest way to write a store: two functions on a sorted map, which the member keeps, writes to disk and copies.
//!
//! [`Plain`] turns a [`PlainStore`] into an [`Engine`]. It supplies the encoding, the rows, the digest and the snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Bound::{Included, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Index, OrderedStore, StoreBatch, Table};

use super::engine::{
    Branch, Context, Deferrable, Engine, LeaderState, Operation, Origin, Outcome, Setup, Step, Weight,
};
use crate::error::StateError;
use crate::format::command::{Body, CommandError, Payload};
use crate::format::snapshot::ROW_BYTES_MAX;
use crate::ids::Ticket;
use crate::rng::mix;
use crate::value::Message;

/// A replicated store whose whole state is one sorted map of bytes in memory. Add it with `Host::add_plain_store`.
///
/// Implement [`Engine`] instead if the state does not fit into memory, if a call can run long, or if the store needs
/// timers, events or its own access control.
pub trait PlainStore: 'static {
    /// A write. It goes through the log, encoded as Protocol Buffers.
    type Op: prost::Message + Default + Message;
    /// A read.
    type Query: Message;
    /// The result of a write or a read. Use a `Result` if they can fail.
    type Reply: Message;

    /// Identifies the plain store within its member, from 0 to 55. It selects the table `200 + ID` and the operation
    /// number `1000 + ID`, so it must never change.
    const ID: u8 = 0;

    /// Applies a write. Every member does this in the order of the log, so it must not read a clock, draw a random
    /// number or use any state but `rows`.
    fn apply(rows: &mut Rows, op: Self::Op) -> Self::Reply;

    /// Serves a read.
    fn read(rows: &Rows, query: Self::Query) -> Self::Reply;

    /// Whether the write is rejected while the disks are full. Return false for one that only deletes.
    #[expect(unused_variables, reason = "the parameter is named for the reader")]
    fn adds_data(op: &Self::Op) -> bool {
        true
    }
}

/// The state of a [`PlainStore`]: a map from bytes to bytes, sorted by key.
#[derive(Debug, Default)]
pub struct Rows {
    map: BTreeMap<Bytes, Bytes>,
    /// The keys that were written or removed since the last flush.
    changed: BTreeSet<Bytes>,
    /// The XOR of the hashes of all rows.
    digest: u64,
}

impl Rows {
    /// Returns the value of `key`. The copy is cheap.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.map.get(key.as_ref()).cloned()
    }

    /// Sets the value of `key`, and returns the previous one.
    ///
    /// # Errors
    /// The key or the value has more than 65 MiB. No snapshot could carry such a row to another member.
    pub fn insert(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Option<Bytes>, RowTooLarge> {
        let key = key.into();
        let value = value.into();
        if key.len() > ROW_BYTES_MAX || value.len() > ROW_BYTES_MAX {
            return Err(RowTooLarge);
        }
        self.changed.insert(key.clone());
        Ok(self.set(key, value))
    }

    /// Removes `key`, and returns its value.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        let (key, value) = self.map.remove_entry(key.as_ref())?;
        self.digest ^= hash(&key, &value);
        self.changed.insert(key);
        Some(value)
    }

    /// Lists the rows whose keys begin with `prefix`, in the order of their keys. An empty prefix lists all.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let from_prefix = self.map.range::<[u8], _>((Included(prefix.as_ref()), Unbounded));
        from_prefix.take_while(move |(key, _)| key.starts_with(prefix.as_ref()))
    }

    /// Lists the rows from the key `first` on, in the order of their keys.
    pub fn scan_from(&self, first: impl AsRef<[u8]>) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.map.range::<[u8], _>((Included(first.as_ref()), Unbounded))
    }

    fn set(&mut self, key: Bytes, value: Bytes) -> Option<Bytes> {
        self.digest ^= hash(&key, &value);
        let previous = self.map.insert(key.clone(), value)?;
        self.digest ^= hash(&key, &previous);
        Some(previous)
    }
}

/// [`Rows::insert`] has changed nothing, because the row is too large. Split it into several rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key or a value has more than {ROW_BYTES_MAX} bytes")]
pub struct RowTooLarge;

fn hash(key: &[u8], value: &[u8]) -> u64 {
    let key_hash = mix(u64::from(crc32c::crc32c(key)) + 1);
    mix(key_hash ^ u64::from(crc32c::crc32c(value)))
}

/// The [`Engine`] of the plain store `S`. Name it only to commit with other stores, or for the conformance suite.
pub struct Plain<S> {
    rows: Rows,
    store: PhantomData<fn() -> S>,
}

impl<S: PlainStore> Plain<S> {
    const TABLE: Table = Table(200 + S::ID);
    const NUMBER: u32 = 1_000 + S::ID as u32;
}

impl<S: PlainStore> Engine for Plain<S> {
    type Op = PlainOp<S>;
    type Query = S::Query;
    type Reply = PlainReply<S::Reply>;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = Rows;

    const TABLES: &'static [Table] = &[Self::TABLE];

    fn load(file: &Arc<dyn OrderedStore>) -> Result<Rows, StateError> {
        let mut rows = Rows::default();
        file.view()?.scan(Self::TABLE, (Unbounded, Unbounded), &mut |key, value| {
            rows.set(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            true
        })?;
        Ok(rows)
    }

    fn new(rows: Rows, (): &(), _: &Setup) -> Self {
        Self { rows, store: PhantomData }
    }

    fn install(&mut self, _: &mut Context<Self>, rows: Rows) {
        self.rows = rows;
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, op: PlainOp<S>, branch: Branch) -> Outcome<Self::Reply> {
        Ok(Step::Done(match branch {
            Branch::Success => PlainReply::Done(S::apply(&mut self.rows, op.0)),
            Branch::Failure => PlainReply::Skipped,
        }))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: S::Query) -> Deferrable<Self::Reply> {
        Ok(Some(PlainReply::Done(S::read(&self.rows, query))))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        for key in std::mem::take(&mut self.rows.changed) {
            let value = self.rows.get(&key);
            batch.ops.push((Self::TABLE, key, value));
        }
    }

    fn digest(&self) -> u64 {
        self.rows.digest
    }
}

impl<S: PlainStore> LeaderState for Plain<S> {
    type Request = ();
    type Response = ();
}

impl<S> fmt::Debug for Plain<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plain").field("rows", &self.rows.map.len()).finish()
    }
}

/// A write of the plain store `S`, as an [`Operation`] of the log.
pub struct PlainOp<S: PlainStore>(pub S::Op);

impl<S: PlainStore> Operation for PlainOp<S> {
    const NUMBERS: RangeInclusive<u32> = Plain::<S>::NUMBER..=Plain::<S>::NUMBER;

    fn encode(self, body: &mut Body) {
        body.put_field(Plain::<S>::NUMBER, &self.0);
    }

    fn decode(_: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(Self(prost::Message::decode(field)?))
    }

    fn weight(&self) -> Weight {
        if S::adds_data(&self.0) { Weight::Growing } else { Weight::Neutral }
    }
}

// A derived implementation would require these traits of `S` itself.
impl<S: PlainStore> Clone for PlainOp<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: PlainStore> PartialEq for PlainOp<S> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<S: PlainStore> fmt::Debug for PlainOp<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// The response of a [`Plain`] store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlainReply<A> {
    /// What [`PlainStore::apply`] or [`PlainStore::read`] has returned.
    Done(A),
    /// The write was not applied, because a compare of another store in the same commit has failed.
    Skipped,
}

/// [`LeaderState::Response`] requires this conversion. A plain store's leader gets no requests.
impl<A> From<()> for PlainReply<A> {
    fn from((): ()) -> Self {
        Self::Skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;
    use crate::store::conformance;

    /// Each write sets, removes or overwrites one of eight keys.
    struct Numbers;

    impl PlainStore for Numbers {
        type Op = u64;
        type Query = Vec<u8>;
        type Reply = Vec<Bytes>;

        fn apply(rows: &mut Rows, number: u64) -> Vec<Bytes> {
            let key = vec![(number % 2) as u8, (number % 8) as u8];
            let previous =
                if number % 3 == 1 { rows.remove(key) } else { rows.insert(key, number.to_string()).unwrap() };
            Vec::from_iter(previous)
        }

        fn read(rows: &Rows, prefix: Vec<u8>) -> Vec<Bytes> {
            let found = Vec::from_iter(rows.scan(&prefix));
            assert_eq!(found.len(), rows.map.keys().filter(|key| key.starts_with(&prefix)).count());
            found.into_iter().map(|(_, value)| value.clone()).collect()
        }
    }

    #[test]
    fn a_row_that_no_snapshot_can_carry_is_rejected() {
        let mut rows = Rows::default();
        rows.insert("key", "small").unwrap();
        assert_eq!(rows.insert("key", vec![0; ROW_BYTES_MAX + 1]), Err(RowTooLarge));
        assert_eq!(rows.get("key").unwrap(), "small");
    }

    #[test]
    fn a_plain_store_conforms() {
        let draw = |rng: &mut Rng| PlainOp(rng.draw() % 100);
        conformance::run::<Plain<Numbers>>(draw, &[vec![], vec![0], vec![1]]);
    }
}
