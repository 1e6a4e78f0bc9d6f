//! The owner's locks on the memory-class keys of transactions that are in flight in the log.
//!
//! The owner locks a transaction's keys and evaluates its compares before the entry is proposed. It unlocks them when
//! it has applied the outcome. Commands on a locked key wait meanwhile.
//!
//! A follower can apply a transaction before the owner does. Without a lock, a client could see the new row there and
//! then read the old cache value. The lock also keeps the owner's evaluation of the compares true until the commit.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::messages::TxnId;
use crate::store::txn::Txn;
use crate::{Class, Command};

#[derive(Debug, Default)]
pub(crate) struct KeyLocks {
    /// The transactions that have locks.
    txns: BTreeMap<TxnId, Txn>,
    /// The locked keys. A lock covers the name in every database, because `MOVE` and `COPY` reach into a second one.
    keys: BTreeSet<Bytes>,
}

impl KeyLocks {
    pub(super) fn insert(&mut self, id: TxnId, txn: Txn) {
        assert!(!self.blocks_txn(&txn), "a key has at most one lock");
        self.keys.extend(txn.keys(Class::Memory).map(|(_, key)| key.clone()));
        self.txns.insert(id, txn);
    }

    pub(super) fn remove(&mut self, id: TxnId) -> Option<Txn> {
        let txn = self.txns.remove(&id)?;
        for (_, key) in txn.keys(Class::Memory) {
            self.keys.remove(key);
        }
        Some(txn)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter()
    }

    pub(super) fn blocks_key(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
    }

    pub(super) fn blocks_txn(&self, txn: &Txn) -> bool {
        txn.keys(Class::Memory).any(|(_, key)| self.blocks_key(key))
    }

    pub(super) fn blocks_command(&self, command: &Command, args: &[&[u8]]) -> bool {
        if self.keys.is_empty() {
            return false;
        }
        // Commands without keys, such as `SCAN` and `FLUSHDB`, and the patterns of `SORT` can touch any key.
        let mut keys = command.keys(args).peekable();
        keys.peek().is_none() || command.name.starts_with("sort") || keys.any(|key| self.blocks_key(key))
    }

    #[cfg(feature = "testing")]
    pub(super) fn check_invariants(&self) {
        let mut locked = BTreeMap::new();
        for (id, txn) in &self.txns {
            for (_, key) in txn.keys(Class::Memory) {
                assert_eq!(*locked.entry(key).or_insert(id), id, "two transactions have locked one key");
            }
        }
        assert!(locked.into_keys().eq(&self.keys), "the locked keys differ from those of the transactions");
    }
}
