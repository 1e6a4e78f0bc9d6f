//! A small key-value store that takes part in transactions, on any [`OrderedStore`].
//!
//! The driver calls it as a participant's `Resource`. The redo lists a prepared transaction's keys and new values; the
//! participant logs it with its vote. An overlay holds committed writes in memory until a flush stores them.
//!
//! ```text
//! prepare: lock the keys, check the conditions, compute the values ──▶ redo
//! commit:  values into the overlay, unlock        flush: overlay into the store, one commit
//! ```
//! 1. One transaction at a time locks a key. A conflicting one is rejected immediately, so deadlock is impossible.
//! 2. Readers see committed values only.
//! 3. The store contains a flushed prefix of the commits. After a crash, later commits are replayed in order from the
//!    participant's log.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use prost::Message;
use triune_storage::{OrderedStore, StoreBatch, StoreError, Table};

use super::resource::{Promise, Resource, ResourceError};
use crate::commit::{Redo, TxnId, Wire, WireError};

/// An update or a precondition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum KvOp {
    /// Sets a key.
    Put { key: Bytes, value: Bytes },
    /// Deletes a key.
    Delete { key: Bytes },
    /// Rejects unless the key has this value (`None`: unless it is absent).
    Expect { key: Bytes, value: Option<Bytes> },
    /// Adds to a number written in decimal (absent: 0); rejects if the sum falls below `min`.
    Add {
        key: Bytes,
        delta: i64,
        /// The lowest allowed result.
        min: i64,
    },
}

/// The work of one branch: operations in order, each seeing those before it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KvWork {
    /// Executed in this order.
    pub ops: Vec<KvOp>,
}

impl KvWork {
    /// Creates an empty list of operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends an operation that sets a key.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.ops.push(KvOp::Put { key: key.into(), value: value.into() });
        self
    }

    /// Appends an operation that deletes a key.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        self.ops.push(KvOp::Delete { key: key.into() });
        self
    }

    /// Adds a precondition on a key's value.
    #[must_use]
    pub fn expect(mut self, key: impl Into<Bytes>, value: Option<Bytes>) -> Self {
        self.ops.push(KvOp::Expect { key: key.into(), value });
        self
    }

    /// Appends an operation that adds to a number, which may not fall below 0.
    #[must_use]
    pub fn add(mut self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.ops.push(KvOp::Add { key: key.into(), delta, min: 0 });
        self
    }

    /// Encodes the work as the body of a [`Branch`](crate::commit::Branch).
    pub fn body(&self) -> Bytes {
        self.to_bytes()
    }
}

/// The number of operations, and then each as a length-delimited message. A repeated field would not bound the memory:
/// its elements can be empty.
impl Wire for KvWork {
    fn encode(&self, buf: &mut BytesMut) {
        prost::encode_length_delimiter(self.ops.len(), buf).expect("the buffer grows");
        for op in &self.ops {
            let of = |kind| OpFields { kind, key: op.key().clone(), ..OpFields::default() };
            let fields = match op {
                KvOp::Put { value, .. } => OpFields { value: Some(value.clone()), ..of(1) },
                KvOp::Delete { .. } => of(2),
                KvOp::Expect { value, .. } => OpFields { value: value.clone(), ..of(3) },
                KvOp::Add { delta, min, .. } => OpFields { delta: *delta, min: *min, ..of(4) },
            };
            fields.encode_length_delimited(buf).expect("the buffer grows");
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Self, WireError> {
        let count = prost::decode_length_delimiter(&mut bytes).map_err(|_| WireError::ENCODING)?;
        if count > bytes.len() / OP_BYTES_MIN {
            return Err(WireError::Truncated);
        }
        let mut ops = Vec::with_capacity(count);
        for _ in 0..count {
            let OpFields { kind, key, value, delta, min } =
                OpFields::decode_length_delimited(&mut bytes).map_err(|_| WireError::ENCODING)?;
            ops.push(match kind {
                1 => KvOp::Put { key, value: value.ok_or(WireError::Malformed { field: "value" })? },
                2 => KvOp::Delete { key },
                3 => KvOp::Expect { key, value },
                4 => KvOp::Add { key, delta, min },
                kind => return Err(WireError::UnknownKind { kind }),
            });
        }
        if bytes.is_empty() { Ok(Self { ops }) } else { Err(WireError::ENCODING) }
    }
}

/// A [`KvOp`] as Protocol Buffers.
#[derive(Message)]
struct OpFields {
    #[prost(uint32, required, tag = 1)]
    kind: u32,
    #[prost(bytes = "bytes", required, tag = 2)]
    key: Bytes,
    #[prost(bytes = "bytes", optional, tag = 3)]
    value: Option<Bytes>,
    #[prost(sint64, tag = 4)]
    delta: i64,
    #[prost(sint64, tag = 5)]
    min: i64,
}

/// The length and the two required fields of an operation.
const OP_BYTES_MIN: usize = 5;

/// Values a transaction writes; `None` deletes.
type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// A transactional key-value resource with per-key locks.
#[derive(Debug)]
pub struct KvStore {
    store: Arc<dyn OrderedStore>,
    table: Table,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The transaction that has locked each key.
    locks: BTreeMap<Bytes, TxnId>,
    /// The prepared transactions. Each has the locks of all its keys.
    prepared: BTreeMap<TxnId, Prepared>,
    /// The writes that are committed but not flushed.
    overlay: Writes,
}

#[derive(Debug)]
struct Prepared {
    /// Every key that the transaction read or wrote.
    keys: Vec<Bytes>,
    writes: Writes,
}

impl KvStore {
    /// Uses `table` of `store`, which must have no other writer.
    pub fn new(store: Arc<dyn OrderedStore>, table: Table) -> Self {
        Self { store, table, state: Mutex::default() }
    }

    /// The committed value of `key`.
    ///
    /// # Errors
    /// If the underlying store fails.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let state = self.state();
        self.read(&state, key)
    }

    /// Returns the committed number under `key`, or 0 if it is absent or not numeric.
    ///
    /// # Errors
    /// If the underlying store fails.
    pub fn number(&self, key: &[u8]) -> Result<i64, StoreError> {
        Ok(self.get(key)?.and_then(|value| number(&value)).unwrap_or(0))
    }

    /// Counts the prepared transactions.
    pub fn prepared(&self) -> usize {
        self.state().prepared.len()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read(&self, state: &State, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match state.overlay.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.store.get(self.table, key),
        }
    }

    /// Computes the writes without applying them.
    fn compute(&self, state: &State, work: &KvWork) -> Result<Writes, ResourceError> {
        let mut writes = Writes::new();
        for op in &work.ops {
            let current = |key: &Bytes| match writes.get(key) {
                Some(value) => Ok(value.clone()),
                None => self.read(state, key).map_err(failed),
            };
            match op {
                KvOp::Put { key, value } => {
                    writes.insert(key.clone(), Some(value.clone()));
                }
                KvOp::Delete { key } => {
                    writes.insert(key.clone(), None);
                }
                KvOp::Expect { key, value } => {
                    if current(key)? != *value {
                        return Err(rejected("a key does not have the expected value"));
                    }
                }
                KvOp::Add { key, delta, min } => {
                    let before = match current(key)? {
                        None => 0,
                        Some(value) => number(&value).ok_or_else(|| rejected("not a number"))?,
                    };
                    let sum = before.checked_add(*delta).filter(|sum| sum >= min);
                    let sum = sum.ok_or_else(|| rejected("the sum is out of range"))?;
                    writes.insert(key.clone(), Some(Bytes::from(sum.to_string())));
                }
            }
        }
        Ok(writes)
    }
}

impl KvOp {
    const fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Expect { key, .. } | Self::Add { key, .. } => key,
        }
    }
}

impl State {
    fn unlock(&mut self, txn: TxnId) -> Option<Prepared> {
        let prepared = self.prepared.remove(&txn)?;
        for key in &prepared.keys {
            if self.locks.get(key) == Some(&txn) {
                self.locks.remove(key);
            }
        }
        Some(prepared)
    }

    fn lock(&mut self, txn: TxnId, keys: &[Bytes]) -> Result<(), ResourceError> {
        if keys.iter().any(|key| self.locks.get(key).is_some_and(|holder| *holder != txn)) {
            return Err(rejected("a key is locked by another transaction"));
        }
        self.locks.extend(keys.iter().map(|key| (key.clone(), txn)));
        Ok(())
    }
}

#[async_trait]
impl Resource for KvStore {
    async fn prepare(&self, txn: TxnId, body: Bytes) -> Result<Promise, ResourceError> {
        let work = KvWork::decode(body).map_err(|error| ResourceError::Rejected { why: error.to_string() })?;
        let mut keys: Vec<Bytes> = work.ops.iter().map(|op| op.key().clone()).collect();
        keys.sort_unstable();
        keys.dedup();

        let mut state = self.state();
        if state.prepared.contains_key(&txn) {
            return Err(rejected("the transaction is already prepared"));
        }
        if keys.iter().any(|key| state.locks.contains_key(key)) {
            return Err(rejected("a key is locked by another transaction"));
        }
        let writes = self.compute(&state, &work)?;
        if keys.is_empty() {
            return Ok(Promise::ReadOnly);
        }

        // A condition must hold until the outcome, so its keys stay locked and the vote cannot be read-only.
        state.lock(txn, &keys)?;
        let redo = encode_redo(&keys, &writes);
        state.prepared.insert(txn, Prepared { keys, writes });
        Ok(Promise::Yes { redo })
    }

    async fn recover(&self, txn: TxnId, redo: Redo) -> Result<(), ResourceError> {
        let (keys, writes) = decode_redo(redo).map_err(|error| ResourceError::Rejected { why: error.to_string() })?;
        let mut state = self.state();
        state.lock(txn, &keys)?;
        state.prepared.insert(txn, Prepared { keys, writes });
        Ok(())
    }

    async fn commit(&self, txn: TxnId) -> Result<(), ResourceError> {
        let mut state = self.state();
        if let Some(prepared) = state.unlock(txn) {
            state.overlay.extend(prepared.writes);
        }
        Ok(())
    }

    async fn abort(&self, txn: TxnId) -> Result<(), ResourceError> {
        self.state().unlock(txn);
        Ok(())
    }

    async fn flush(&self) -> Result<(), ResourceError> {
        let mut state = self.state();
        if state.overlay.is_empty() {
            return Ok(());
        }
        let ops = state.overlay.iter().map(|(key, value)| (self.table, key.clone(), value.clone())).collect();
        self.store.commit(StoreBatch { ops }).map_err(failed)?;
        state.overlay.clear();
        Ok(())
    }
}

/// Encodes one operation for each locked key: its write, or an `Expect` if it was only read. Recovery does not check
/// that `Expect`; it only locks the key again.
fn encode_redo(keys: &[Bytes], writes: &Writes) -> Redo {
    let op = |key: Bytes| match writes.get(&key).cloned() {
        Some(Some(value)) => KvOp::Put { key, value },
        Some(None) => KvOp::Delete { key },
        None => KvOp::Expect { key, value: None },
    };
    KvWork { ops: keys.iter().cloned().map(op).collect() }.to_bytes()
}

fn decode_redo(redo: Redo) -> Result<(Vec<Bytes>, Writes), WireError> {
    let KvWork { ops } = KvWork::decode(redo)?;
    let keys = ops.iter().map(|op| op.key().clone()).collect();
    let mut writes = Writes::new();
    for op in ops {
        match op {
            KvOp::Put { key, value } => {
                writes.insert(key, Some(value));
            }
            KvOp::Delete { key } => {
                writes.insert(key, None);
            }
            KvOp::Expect { .. } => {}
            KvOp::Add { .. } => return Err(WireError::Malformed { field: "redo" }),
        }
    }
    Ok((keys, writes))
}

fn number(value: &Bytes) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

fn rejected(why: &str) -> ResourceError {
    ResourceError::Rejected { why: why.to_owned() }
}

fn failed(error: StoreError) -> ResourceError {
    ResourceError::Failed { why: error.to_string() }
}
