//! Blocked commands, by key and line in order of arrival and by deadline.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::Nanos;

use crate::Command;

/// A database and a key in it.
pub(crate) type Key = (u8, Bytes);

/// The waiters at one key that compete for the same elements. If the first finds nothing, so would the others.
pub(crate) type WaitQueue = (Key, Rivals);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rivals {
    /// With the family of the command, because a pop from a list finds nothing in a sorted set.
    Pops(&'static str),
    Fills,
    Group(Bytes),
    /// `XREAD` takes nothing away, so each has its own line. The number is that of its arrival.
    None(u64),
}

#[derive(Debug)]
pub(crate) struct Waiters<Id> {
    entries: BTreeMap<Id, Entry>,
    queues: BTreeMap<(WaitQueue, u64), Id>,
    deadlines: BTreeSet<(Nanos, Id)>,
    arrivals: u64,
}

#[derive(Debug)]
struct Entry {
    lines: Vec<WaitQueue>,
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
    pub(crate) fn insert(&mut self, id: Id, mut lines: Vec<WaitQueue>) {
        self.entries.entry(id).or_insert_with(|| {
            self.arrivals += 1;
            for line in &mut lines {
                if let Rivals::None(arrival) = &mut line.1 {
                    *arrival = self.arrivals;
                }
                self.queues.insert((line.clone(), self.arrivals), id);
            }
            Entry { lines, arrival: self.arrivals, deadline: Nanos::MAX }
        });
    }

    /// A timeout of 0 means no limit.
    pub(crate) fn set_timeout(&mut self, id: Id, since: Nanos, timeout_ms: u64) {
        if let Some(entry) = self.entries.get_mut(&id).filter(|_| timeout_ms > 0) {
            self.deadlines.remove(&(entry.deadline, id));
            entry.deadline = since.after(Nanos::from_millis(timeout_ms));
            self.deadlines.insert((entry.deadline, id));
        }
    }

    /// Returns the lines that it was in.
    pub(crate) fn remove(&mut self, id: Id) -> Vec<WaitQueue> {
        let Some(Entry { lines, arrival, deadline }) = self.entries.remove(&id) else { return Vec::new() };
        self.deadlines.remove(&(deadline, id));
        for line in &lines {
            self.queues.remove(&(line.clone(), arrival));
        }
        lines
    }

    pub(crate) fn first(&self, line: &WaitQueue) -> Option<Id> {
        self.queues.range((line.clone(), 0)..=(line.clone(), u64::MAX)).next().map(|(_, id)| *id)
    }

    pub(crate) fn lines(&self, key: &Key) -> Vec<WaitQueue> {
        let next = |after: (WaitQueue, u64)| self.queues.range(after..).next().map(|((line, _), _)| line);
        let lines =
            std::iter::successors(next(((key.clone(), Rivals::Pops("")), 0)), |&line| next((line.clone(), u64::MAX)));
        lines.take_while(|line| line.0 == *key).cloned().collect()
    }

    pub(crate) fn all_lines(&self) -> Vec<WaitQueue> {
        let mut lines: Vec<_> = self.queues.keys().map(|(line, _)| line.clone()).collect();
        lines.dedup();
        lines
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn contains(&self, id: Id) -> bool {
        self.entries.contains_key(&id)
    }

    pub(crate) fn check_invariants(&self) {
        let places = self
            .entries
            .iter()
            .flat_map(|(id, entry)| entry.lines.iter().map(|line| ((line.clone(), entry.arrival), *id)));
        assert!(places.collect::<BTreeMap<_, _>>() == self.queues, "the lines differ from the waiters");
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

/// The lines in which a blocking command waits. The destination of a move has none.
pub(crate) fn lines_of(db: u8, command: &Command, args: &[&[u8]]) -> Vec<WaitQueue> {
    let rivals = match command.stream_read(args).map(|read| read.group) {
        None if command.name == "fill.get" => Rivals::Fills,
        None => Rivals::Pops(command.group()),
        Some(Some(group)) => Rivals::Group(Bytes::copy_from_slice(group)),
        Some(None) => Rivals::None(0),
    };
    let count = if matches!(command.name, "blmove" | "brpoplpush") { 1 } else { usize::MAX };
    command.keys(args).take(count).map(|key| ((db, Bytes::copy_from_slice(key)), rivals.clone())).collect()
}
