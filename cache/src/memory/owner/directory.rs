//! The owner's record of the members that may hold a near copy of a key. A name stands for that key in all databases.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use crate::memory::messages::{Recall, ToClients};

#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// The members that hold each key, and the end of the latest loan.
    loans: BTreeMap<Bytes, (BTreeSet<NodeId>, Nanos)>,
    recalls: BTreeSet<(Nanos, Bytes)>,
    /// A key has changed before its recall was answered.
    has_stale_copy: bool,
    /// Until this time, copies of an earlier owner may exist.
    inherited_until: Option<Nanos>,
    pub(super) outbox: Vec<(NodeId, ToClients)>,
}

impl Directory {
    pub(super) fn new(inherited_until: Option<Nanos>) -> Self {
        Self { inherited_until, has_stale_copy: inherited_until.is_some(), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.loans.is_empty()
    }

    /// Whether every copy equals the owner's value.
    pub(super) fn is_coherent(&self) -> bool {
        !self.has_stale_copy
    }

    /// Nothing is lent during a recall. A write to several keys would otherwise never find them all returned.
    pub(super) fn may_lend(&self) -> bool {
        self.recalls.is_empty() && self.loans.len() < KEYS_MAX
    }

    pub(super) fn lend(&mut self, key: &[u8], node: NodeId, until: Nanos) {
        assert!(self.recalls.is_empty(), "a recalled loan is not extended");
        let (holders, latest) = self.loans.entry(Bytes::copy_from_slice(key)).or_default();
        holders.insert(node);
        *latest = until;
    }

    /// Starts a recall, unless one is under way. Returns whether the key may still have a copy.
    pub(super) fn recall(&mut self, key: &[u8], now: Nanos) -> bool {
        let Some((key, (holders, until))) = self.loans.get_key_value(key).filter(|(_, (_, until))| now < *until) else {
            return false;
        };
        if self.recalls.insert((*until, key.clone())) {
            let recall = Recall { key: key.clone(), until_ns: until.0 };
            self.outbox.extend(holders.iter().map(|node| (*node, ToClients::Recall(recall.clone()))));
        }
        true
    }

    /// The key has changed already. `None` stands for all keys.
    pub(super) fn invalidate(&mut self, key: Option<&[u8]>) {
        match key {
            Some(key) => self.has_stale_copy |= self.recall(key, Nanos::ZERO),
            None => self.loans.keys().cloned().collect::<Vec<_>>().iter().for_each(|key| self.invalidate(Some(key))),
        }
    }

    pub(super) fn on_returned(&mut self, node: NodeId, Recall { key, until_ns }: Recall) {
        let Some((holders, _)) = self.loans.get_mut(&key).filter(|(_, until)| until.0 == until_ns) else { return };
        holders.remove(&node);
        if holders.is_empty() {
            self.loans.remove(&key);
            self.recalls.remove(&(Nanos(until_ns), key));
            self.has_stale_copy &= !self.recalls.is_empty();
        }
    }

    pub(super) fn expire(&mut self, now: Nanos) {
        self.inherited_until.take_if(|until| *until <= now);
        self.loans.retain(|_, (_, until)| now < *until);
        self.recalls.retain(|(until, _)| now < *until);
        self.has_stale_copy &= self.next_deadline() < Nanos::MAX;
    }

    /// When a copy ends that the owner is waiting for.
    pub(super) fn next_deadline(&self) -> Nanos {
        self.inherited_until.or(self.recalls.first().map(|(until, _)| *until)).unwrap_or(Nanos::MAX)
    }

    pub(super) fn check_invariants(&self) {
        for (until, key) in &self.recalls {
            assert!(self.loans.get(key).is_some_and(|(_, end)| end == until), "a recall belongs to no loan");
        }
        assert!(self.is_coherent() || self.next_deadline() < Nanos::MAX, "the owner waits for a copy that never ends");
    }
}

const KEYS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_does_not_end_a_later_loan() {
        let mut directory = Directory::default();
        directory.lend(b"k", NodeId(1), Nanos(10));
        directory.invalidate(None);
        directory.expire(Nanos(10));
        directory.lend(b"k", NodeId(1), Nanos(20));
        directory.invalidate(None);
        for (until_ns, is_coherent) in [(10, false), (20, true)] {
            directory.on_returned(NodeId(1), Recall { key: "k".into(), until_ns });
            assert_eq!(directory.is_coherent(), is_coherent);
        }
    }

    #[test]
    fn a_full_directory_lends_nothing() {
        let mut directory = Directory::default();
        (0..KEYS_MAX).for_each(|key| directory.lend(&key.to_le_bytes(), NodeId(1), Nanos(10)));
        assert!(!directory.may_lend());
    }
}
