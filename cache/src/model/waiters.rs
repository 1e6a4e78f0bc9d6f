//! Blocked commands such as `BLPOP`, in the order of their arrival and by deadline.
//!
//! A leader keeps one [`Waiters`] for the databases that only it holds, and each member keeps one for its clients of
//! the replicated databases. A waiter is in one [`WaitQueue`] for each of its keys. When a key becomes ready, because
//! it has got elements, the caller tries the first waiters of each queue at that key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::Nanos;

use crate::Command;

/// A database and a key in it.
pub(crate) type Key = (u8, Bytes);

/// Names the waiters at one key that compete for the same elements. If the first finds nothing, so would the others.
pub(crate) type WaitQueue = (Key, AwaitedResource);

/// What the waiters of a queue compete for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AwaitedResource {
    /// The elements of a collection, with the family of the command: a pop from a list finds nothing in a sorted set.
    Pops(&'static str),
    /// A value that another client is loading after a miss. `FILL.GET` waits for it.
    Fills,
    /// The new entries of a stream, within this consumer group.
    Group(Bytes),
    /// Nothing: `XREAD` takes no entry away, so each has its own queue. The number is that of its arrival.
    None(u64),
}

#[derive(Debug)]
pub(crate) struct Waiters<Id> {
    entries: BTreeMap<Id, Entry>,
    /// The members of all queues, by queue and number of arrival.
    queues: BTreeMap<(WaitQueue, u64), Id>,
    deadlines: BTreeSet<(Nanos, Id)>,
    /// The number of the last arrival.
    arrivals: u64,
}

#[derive(Debug)]
struct Entry {
    queues: Vec<WaitQueue>,
    arrival: u64,
    /// `Nanos::MAX` if the waiter has no timeout.
    deadline: Nanos,
}

impl<Id> Default for Waiters<Id> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), queues: BTreeMap::new(), deadlines: BTreeSet::new(), arrivals: 0 }
    }
}

impl<Id: Copy + Ord> Waiters<Id> {
    /// Adds a waiter without a deadline. One that already waits keeps its place.
    pub(crate) fn insert(&mut self, id: Id, mut queues: Vec<WaitQueue>) {
        if self.entries.contains_key(&id) {
            return;
        }
        self.arrivals += 1;
        for queue in &mut queues {
            if let AwaitedResource::None(arrival) = &mut queue.1 {
                *arrival = self.arrivals;
            }
            self.queues.insert((queue.clone(), self.arrivals), id);
        }
        self.entries.insert(id, Entry { queues, arrival: self.arrivals, deadline: Nanos::MAX });
    }

    /// Gives a waiter a deadline. A timeout of 0 means no limit.
    pub(crate) fn set_timeout(&mut self, id: Id, since: Nanos, timeout_ms: u64) {
        if let Some(entry) = self.entries.get_mut(&id).filter(|_| timeout_ms > 0) {
            self.deadlines.remove(&(entry.deadline, id));
            entry.deadline = since.after(Nanos::from_millis(timeout_ms));
            self.deadlines.insert((entry.deadline, id));
        }
    }

    /// Removes a waiter, and returns the queues that it was in.
    pub(crate) fn remove(&mut self, id: Id) -> Vec<WaitQueue> {
        let Some(Entry { queues, arrival, deadline }) = self.entries.remove(&id) else { return Vec::new() };
        self.deadlines.remove(&(deadline, id));
        for queue in &queues {
            self.queues.remove(&(queue.clone(), arrival));
        }
        queues
    }

    pub(crate) fn first(&self, queue: &WaitQueue) -> Option<Id> {
        self.members(queue).next()
    }

    /// Iterates over the waiters of a queue, oldest first.
    pub(crate) fn members(&self, queue: &WaitQueue) -> impl Iterator<Item = Id> {
        self.queues.range((queue.clone(), 0)..=(queue.clone(), u64::MAX)).map(|(_, id)| *id)
    }

    /// Returns the queues at this key that have waiters.
    pub(crate) fn queues_at(&self, key: &Key) -> Vec<WaitQueue> {
        // Jump from each queue to the next one. `Pops("")` sorts before all other resources.
        let next = |after: (WaitQueue, u64)| self.queues.range(after..).next().map(|((queue, _), _)| queue);
        let queues = std::iter::successors(next(((key.clone(), AwaitedResource::Pops("")), 0)), |&queue| {
            next((queue.clone(), u64::MAX))
        });
        queues.take_while(|queue| queue.0 == *key).cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[cfg(feature = "testing")]
    pub(crate) fn contains(&self, id: Id) -> bool {
        self.entries.contains_key(&id)
    }

    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self) {
        let places = self
            .entries
            .iter()
            .flat_map(|(id, entry)| entry.queues.iter().map(|queue| ((queue.clone(), entry.arrival), *id)));
        assert!(places.collect::<BTreeMap<_, _>>() == self.queues, "the queues differ from the waiters");
        for (deadline, id) in &self.deadlines {
            assert!(self.entries.get(id).is_some_and(|entry| entry.deadline == *deadline), "a deadline has no waiter");
        }
    }

    pub(crate) fn all(&self) -> Vec<Id> {
        self.entries.keys().copied().collect()
    }

    pub(crate) fn next_deadline(&self) -> Nanos {
        self.deadlines.first().map_or(Nanos::MAX, |(deadline, _)| *deadline)
    }

    /// Clears a deadline that has passed and returns its waiter, which stays in the queues.
    pub(crate) fn pop_due(&mut self, now: Nanos) -> Option<Id> {
        if self.next_deadline() > now {
            return None;
        }
        self.deadlines.pop_first().map(|(_, id)| id)
    }
}

/// The queues in which a blocking command waits. `BLMOVE` and `BRPOPLPUSH` wait only for their source.
pub(crate) fn queues_of(db: u8, command: &Command, args: &[&[u8]]) -> Vec<WaitQueue> {
    // `stream_read` is `Some` for `XREAD` and `XREADGROUP`, and only the latter has a consumer group.
    let resource = match command.stream_read(args).map(|read| read.group) {
        None if command.acquires_fill() => AwaitedResource::Fills,
        None => AwaitedResource::Pops(command.group()),
        Some(Some(group)) => AwaitedResource::Group(Bytes::copy_from_slice(group)),
        // `Waiters::insert` replaces the 0 with the number of the arrival.
        Some(None) => AwaitedResource::None(0),
    };
    let count = if matches!(command.name, "blmove" | "brpoplpush") { 1 } else { usize::MAX };
    command.keys(args).take(count).map(|key| ((db, Bytes::copy_from_slice(key)), resource.clone())).collect()
}
