//! The simulated resource: four counters, each locked from prepare to outcome. It has two variants.
//!
//! A volatile one, like `driver::KvStore`, keeps commits in memory until a flush. After a crash, the participant's log
//! restores its prepared branches and replays its unflushed commits as values, so their order matters. A durable one,
//! like a database with prepared transactions, persists both itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_txn::commit::{Redo, TxnId, Vote};

/// Numbers in a store: few, so that transactions overlap.
pub const KEYS: usize = 4;
/// No number leaves these bounds.
const BOUNDS: std::ops::RangeInclusive<i64> = -25..=100;

/// The work of one branch: what to add where. Nothing: it only reads.
pub type Work = Vec<(u8, i8)>;

pub fn encode(work: &Work) -> Bytes {
    work.iter().flat_map(|(key, delta)| [*key, delta.cast_unsigned()]).collect::<Vec<u8>>().into()
}

pub fn decode(body: &Bytes) -> Work {
    body.chunks(2).map(|pair| (pair[0], pair[1].cast_signed())).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Make {
    Volatile,
    Durable,
}

#[derive(Clone, Debug)]
pub struct Store {
    make: Make,
    pub values: [i64; KEYS],
    /// What a crash leaves of them.
    flushed: [i64; KEYS],
    locks: [Option<TxnId>; KEYS],
    /// The writes of each prepared branch.
    held: BTreeMap<TxnId, Vec<(u8, i64)>>,
    /// Branches that were prepared at startup, and that the participant has not restored.
    orphans: BTreeSet<TxnId>,
}

/// The result of applying an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It held the branch, and has released it.
    Done,
    /// It held the branch, but the participant never voted for it.
    Orphan,
    /// It holds no such branch.
    Nothing,
}

impl Store {
    pub fn new(make: Make) -> Self {
        Self {
            make,
            values: [0; KEYS],
            flushed: [0; KEYS],
            locks: [None; KEYS],
            held: BTreeMap::new(),
            orphans: BTreeSet::new(),
        }
    }

    pub fn prepare(&mut self, txn: TxnId, work: &Work) -> (Vote, Redo) {
        assert!(!self.held.contains_key(&txn), "violation: {txn:?} is prepared again where it is held");
        if work.is_empty() {
            return (Vote::ReadOnly, Redo::new());
        }
        let sum = |(key, delta): &(u8, i8)| (*key, self.values[usize::from(*key)] + i64::from(*delta));
        let writes: Vec<(u8, i64)> = work.iter().map(sum).collect();
        let is_free = |(key, value): &(u8, i64)| self.locks[usize::from(*key)].is_none() && BOUNDS.contains(value);
        if !writes.iter().all(is_free) {
            return (Vote::No, Redo::new());
        }
        self.hold(txn, writes.clone());
        let redo = match self.make {
            Make::Volatile => {
                writes.iter().flat_map(|(key, value)| [*key, (*value as i8).cast_unsigned()]).collect::<Vec<u8>>()
            }
            Make::Durable => Vec::new(),
        };
        (Vote::Yes, redo.into())
    }

    fn hold(&mut self, txn: TxnId, writes: Vec<(u8, i64)>) {
        for (key, value) in &writes {
            assert!(i8::try_from(*value).is_ok(), "the work keeps numbers small");
            self.locks[usize::from(*key)] = Some(txn);
        }
        self.held.insert(txn, writes);
    }

    /// Restores a prepared branch.
    pub fn recover(&mut self, txn: TxnId, redo: &Redo) -> bool {
        match self.make {
            Make::Durable => {
                self.orphans.remove(&txn);
                true
            }
            Make::Volatile => {
                let writes: Vec<(u8, i64)> =
                    decode(redo).into_iter().map(|(key, value)| (key, i64::from(value))).collect();
                let is_free = writes.iter().all(|(key, _)| self.locks[usize::from(*key)].is_none());
                if is_free {
                    self.hold(txn, writes);
                }
                is_free
            }
        }
    }

    pub fn commit(&mut self, txn: TxnId) -> Ended {
        let Some(writes) = self.release(txn) else { return Ended::Nothing };
        writes.into_iter().for_each(|(key, value)| self.values[usize::from(key)] = value);
        if self.orphans.remove(&txn) { Ended::Orphan } else { Ended::Done }
    }

    pub fn abort(&mut self, txn: TxnId) -> Ended {
        match self.release(txn) {
            None => Ended::Nothing,
            Some(_) if self.orphans.remove(&txn) => Ended::Orphan,
            Some(_) => Ended::Done,
        }
    }

    fn release(&mut self, txn: TxnId) -> Option<Vec<(u8, i64)>> {
        let writes = self.held.remove(&txn)?;
        self.locks.iter_mut().filter(|lock| **lock == Some(txn)).for_each(|lock| *lock = None);
        Some(writes)
    }

    pub fn flush(&mut self) {
        self.flushed = self.values;
    }

    pub fn crash(&mut self) {
        match self.make {
            Make::Volatile => {
                self.values = self.flushed;
                self.locks = [None; KEYS];
                self.held.clear();
            }
            Make::Durable => self.orphans = self.held.keys().copied().collect(),
        }
    }

    /// The branches that the resource itself lists as prepared.
    pub fn holds(&self) -> Vec<TxnId> {
        match self.make {
            Make::Volatile => Vec::new(),
            Make::Durable => self.held.keys().copied().collect(),
        }
    }

    pub fn list_prepared(&self) -> impl Iterator<Item = TxnId> + '_ {
        self.held.keys().copied()
    }
}
