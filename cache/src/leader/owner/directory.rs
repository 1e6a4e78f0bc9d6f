//! The coherence directory: which members may have a key in their near cache. It ignores the database number, so a
//! change of a key also recalls the keys of that name in other databases.
//!
//! A key stays listed until its entries expire, or the members acknowledge a recall. If a listed key changes, the owner
//! stops serving until its entries are gone. `coherence.rs` calls this file, and `api/clients/near_cache.rs` describes the
//! protocol.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use crate::messages::{Recall, ToClients};

#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// For each cached key, the members that have an entry, and when the latest entry expires.
    lent: BTreeMap<Bytes, (BTreeSet<NodeId>, Nanos)>,
    /// The keys that are being recalled, by the expiry of their entries.
    recalls: BTreeSet<(Nanos, Bytes)>,
    /// Whether a key has changed before its recall was acknowledged.
    has_stale_entry: bool,
    /// Until this time, entries of an earlier owner may exist.
    inherited_until: Option<Nanos>,
    /// The messages to send. Each goes to the part of a member that serves its client connections.
    pub(super) outbox: Vec<(NodeId, ToClients)>,
}

impl Directory {
    /// Until `inherited_until`, the directory counts as stale, because it does not know what earlier owners have
    /// granted.
    pub(super) fn new(inherited_until: Option<Nanos>) -> Self {
        Self { inherited_until, has_stale_entry: inherited_until.is_some(), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lent.is_empty()
    }

    /// Whether every entry equals the owner's value.
    pub(super) fn is_coherent(&self) -> bool {
        !self.has_stale_entry
    }

    /// Whether another entry may be granted. None is during a recall. Otherwise a write to several keys could starve,
    /// because one key would be cached again while the write waits for another.
    pub(super) fn may_lend(&self) -> bool {
        self.recalls.is_empty() && self.lent.len() < KEYS_MAX
    }

    /// Records that `node` has an entry. `until` is the current time plus the TTL, so it is the latest expiry.
    pub(super) fn lend(&mut self, key: &[u8], node: NodeId, until: Nanos) {
        assert!(self.recalls.is_empty(), "a recalled entry is not extended");
        let (holders, latest) = self.lent.entry(Bytes::copy_from_slice(key)).or_default();
        holders.insert(node);
        *latest = until;
    }

    /// Starts a recall, unless one is in progress. Returns whether the key may still be cached.
    pub(super) fn recall(&mut self, key: &[u8], now: Nanos) -> bool {
        let Some((key, (holders, until))) = self.lent.get_key_value(key).filter(|(_, (_, until))| now < *until) else {
            return false;
        };
        let is_new = self.recalls.insert((*until, key.clone()));
        if is_new {
            let recall = Recall { key: key.clone(), until_ns: until.0 };
            self.outbox.extend(holders.iter().map(|node| (*node, ToClients::Recall(recall.clone()))));
        }
        true
    }

    /// Recalls a key that has changed already, or all keys for `None`. The owner stops serving until the entries are
    /// gone.
    pub(super) fn invalidate(&mut self, key: Option<&[u8]>) {
        match key {
            // Time 0 makes every entry that is still listed count as valid, so no clock is needed here.
            Some(key) => self.has_stale_entry |= self.recall(key, Nanos::ZERO),
            None => {
                for key in self.lent.keys().cloned().collect::<Vec<_>>() {
                    self.invalidate(Some(&key));
                }
            }
        }
    }

    /// Records that `node` has dropped its entries of a key. A response to an earlier recall is ignored.
    pub(super) fn on_returned(&mut self, node: NodeId, Recall { key, until_ns }: Recall) {
        let Some((holders, _)) = self.lent.get_mut(&key).filter(|(_, until)| until.0 == until_ns) else { return };
        holders.remove(&node);
        if holders.is_empty() {
            self.lent.remove(&key);
            self.recalls.remove(&(Nanos(until_ns), key));
            // The directory does not record which recalled key has changed, so the flag lasts until all are
            // acknowledged. `inherited_until` cannot be set here: until it passes, the owner does not serve, and so
            // grants nothing.
            if self.recalls.is_empty() {
                self.has_stale_entry = false;
            }
        }
    }

    pub(super) fn expire(&mut self, now: Nanos) {
        if self.inherited_until.is_some_and(|until| until <= now) {
            self.inherited_until = None;
        }
        self.lent.retain(|_, (_, until)| now < *until);
        self.recalls.retain(|(until, _)| now < *until);
        let waits_for_nothing = self.next_deadline() == Nanos::MAX;
        if waits_for_nothing {
            self.has_stale_entry = false;
        }
    }

    /// When the next awaited entry expires, or `Nanos::MAX` if there is none.
    pub(super) fn next_deadline(&self) -> Nanos {
        self.inherited_until.or(self.recalls.first().map(|(until, _)| *until)).unwrap_or(Nanos::MAX)
    }

    #[cfg(feature = "testing")]
    pub(super) fn check_invariants(&self) {
        for (until, key) in &self.recalls {
            assert!(self.lent.get(key).is_some_and(|(_, end)| end == until), "a recall belongs to no entry");
        }
        assert!(
            self.is_coherent() || self.next_deadline() < Nanos::MAX,
            "the owner waits for an entry that never expires"
        );
    }
}

const KEYS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_ack_does_not_remove_a_later_entry() {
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
