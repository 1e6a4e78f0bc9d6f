//! Blocked commands, by key in order of arrival and by deadline.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::Nanos;

use crate::Command;

/// A database and a key in it.
pub(super) type Key = (u8, Bytes);

#[derive(Debug)]
pub(super) struct Waiters<Id> {
    entries: BTreeMap<Id, Entry>,
    queues: BTreeMap<(Key, u64), Id>,
    deadlines: BTreeSet<(Nanos, Id)>,
    arrivals: u64,
}

#[derive(Debug)]
struct Entry {
    keys: Vec<Key>,
    arrival: u64,
    deadline: Nanos,
}

impl<Id> Default for Waiters<Id> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), queues: BTreeMap::new(), deadlines: BTreeSet::new(), arrivals: 0 }
    }
}

impl<Id: Copy + Ord> Waiters<Id> {
    /// Adds a waiter without a deadline. One that already waits keeps its place.
    pub(super) fn insert(&mut self, id: Id, keys: Vec<Key>) {
        self.entries.entry(id).or_insert_with(|| {
            self.arrivals += 1;
            self.queues.extend(keys.iter().map(|key| ((key.clone(), self.arrivals), id)));
            Entry { keys, arrival: self.arrivals, deadline: Nanos::MAX }
        });
    }

    /// A timeout of 0 means no limit.
    pub(super) fn set_timeout(&mut self, id: Id, since: Nanos, timeout_ms: u64) {
        if let Some(entry) = self.entries.get_mut(&id).filter(|_| timeout_ms > 0) {
            self.deadlines.remove(&(entry.deadline, id));
            entry.deadline = since.after(Nanos::from_millis(timeout_ms));
            self.deadlines.insert((entry.deadline, id));
        }
    }

    /// Returns the keys that it waited for.
    pub(super) fn remove(&mut self, id: Id) -> Vec<Key> {
        let Some(Entry { keys, arrival, deadline }) = self.entries.remove(&id) else { return Vec::new() };
        self.deadlines.remove(&(deadline, id));
        for key in &keys {
            self.queues.remove(&(key.clone(), arrival));
        }
        keys
    }

    pub(super) fn first(&self, key: &Key) -> Option<Id> {
        self.queues.range((key.clone(), 0)..=(key.clone(), u64::MAX)).next().map(|(_, id)| *id)
    }

    pub(super) fn all(&self) -> Vec<Id> {
        self.entries.keys().copied().collect()
    }

    pub(super) fn next_deadline(&self) -> Nanos {
        self.deadlines.first().map_or(Nanos::MAX, |(deadline, _)| *deadline)
    }

    /// Clears a deadline that has passed and returns its waiter, which stays in the queues.
    pub(super) fn pop_due(&mut self, now: Nanos) -> Option<Id> {
        if self.next_deadline() > now {
            return None;
        }
        self.deadlines.pop_first().map(|(_, id)| id)
    }
}

/// The keys at which a new element lets a blocking command continue. The destination of a move is not one of them.
pub(super) fn awaited_keys(db: u8, command: &Command, args: &[&[u8]]) -> Vec<Key> {
    let count = if matches!(command.name, "blmove" | "brpoplpush") { 1 } else { usize::MAX };
    command.keys(args).take(count).map(|key| (db, Bytes::copy_from_slice(key))).collect()
}
