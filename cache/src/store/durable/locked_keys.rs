//! The keys that transactions across groups lock between their vote and their outcome. `engine/prepared.rs` has the
//! transactions themselves.
//!
//! `Durable` checks these locks before it runs a batch of Redis commands, removes keys, or adopts a slot layout.
//!
//! 1. A batch that could read or change a locked key does not run. It ends with `End::TryAgain`.
//! 2. A locked key is not evicted, and its slot does not move.
//! 3. A transaction runs at the time of its vote, so a key that has expired since is hidden but not removed.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Batch, Durable, Stamp};
use crate::model::partition::{Layout, SlotSet};
use crate::model::slot::slot;

/// The locked keys by name. A name is locked in every database, because `MOVE` and `COPY` reach into a second one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LockedKeys {
    names: BTreeSet<Bytes>,
    /// The time of the oldest vote. `None` if no transaction is prepared.
    since_ms: Option<u64>,
}

impl LockedKeys {
    /// Whether no transaction is prepared.
    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.since_ms.is_none()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.names.contains(key)
    }

    /// Adds the keys of a transaction that has voted at `now_ms`. None of them may be locked already.
    pub(crate) fn insert<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>, now_ms: u64) {
        self.names.extend(keys.cloned());
        self.since_ms = Some(self.since_ms.map_or(now_ms, |since_ms| since_ms.min(now_ms)));
    }

    /// Removes the keys of a transaction. `since_ms` is the time of the oldest vote that remains.
    pub(crate) fn remove<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>, since_ms: Option<u64>) {
        for key in keys {
            self.names.remove(key);
        }
        self.since_ms = since_ms;
    }

    /// Returns the time up to which expired keys may be removed.
    #[inline]
    pub(crate) fn expiry_limit(&self, now_ms: u64) -> u64 {
        self.since_ms.map_or(now_ms, |since_ms| since_ms.min(now_ms))
    }

    /// Whether the batch could use a locked key, and so must not run.
    #[inline]
    pub(crate) fn blocks(&self, batch: &Batch) -> bool {
        !self.is_empty() && (batch.reaches_any_key() || batch.names_key(|key| self.contains(key)))
    }

    fn are_within(&self, slots: &SlotSet) -> bool {
        self.names.iter().all(|key| slots.contains(slot(key)))
    }
}

impl Batch {
    /// Whether the batch names, watches or has read a key that passes the test. O(commands).
    pub(crate) fn names_key(&self, test: impl Fn(&[u8]) -> bool) -> bool {
        self.watched_and_read_keys().any(|watch| test(&watch.key))
            || self.any(|command, args| command.keys(args).any(&test))
    }

    /// Whether the batch can use keys that it does not name. Such a batch waits until the group has no lock at all.
    /// O(commands).
    pub(crate) fn reaches_any_key(&self) -> bool {
        // A commit of Lua scripts has a `read_set`. With a digest it depends on all keys.
        self.read_set.as_ref().is_some_and(|read_set| read_set.digest.is_some())
            || self.any(|command, args| command.reaches_any_key(args) || command.name.ends_with("keysinslot"))
    }
}

impl Durable {
    /// Returns the locked keys. They are not in this replica's rows, so the store adds them again after loading.
    pub(crate) const fn locked_keys(&self) -> &LockedKeys {
        &self.locked_keys
    }

    pub(crate) const fn locked_keys_mut(&mut self) -> &mut LockedKeys {
        &mut self.locked_keys
    }

    /// Whether the group would lose a locked key with this layout. A late copy of an old layout changes nothing.
    pub(crate) fn must_postpone(&self, layout: &Layout) -> bool {
        let slots = || layout.map.slots_of(layout.home());
        layout.is_valid() && layout.version > self.ownership.layout.version && !self.locked_keys.are_within(&slots())
    }

    /// Begins to apply a vote on these keys, and removes those that have expired. Otherwise, if the system clock were
    /// set back before the commit, the commit could find a value that the vote has not seen.
    pub(crate) fn expire_before_vote<'a>(&mut self, keys: impl Iterator<Item = (u8, &'a Bytes)>, stamp: Stamp) {
        let keyspace = self.advance(stamp);
        for (db, key) in keys {
            keyspace.expire_key(db, key, stamp.now_ms);
        }
    }
}
