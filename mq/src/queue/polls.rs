//! Long polls: fetches that wait for records, like Kafka's delayed fetches. They are local to one replica.
//!
//! `MqStore` passes each fetch to `Polls::fetch`, and calls `Polls::wake` in each turn. A ticket identifies the
//! request, so that it can be completed later.
//!
//! A waiting fetch holds no records, and an append costs time only for the fetches on its partition.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::Nanos;

use super::Queue;
use super::fetch::{Fetch, FetchPlan};
use super::rows::PartitionId;

/// All waiting fetches of one [`Queue`], each under a unique ticket `T`.
#[derive(Debug)]
pub(crate) struct Polls<T> {
    by_ticket: BTreeMap<T, Poll>,
    by_deadline: BTreeSet<(Nanos, T)>,
    /// The fetches that wait on each partition, with the partition's end when they last counted it.
    by_partition: BTreeMap<PartitionId, BTreeMap<T, Counted>>,
}

/// The end of a partition.
#[derive(Clone, Copy, Debug)]
struct Counted {
    /// The size of all batches that were ever appended.
    bytes: u64,
    last_stable_offset: i64,
}

/// One waiting fetch.
#[derive(Debug)]
struct Poll {
    fetch: Fetch,
    deadline: Nanos,
    partitions: Vec<PartitionId>,
    /// How much must still be appended to reach the fetch's `bytes_min`.
    missing_bytes: u64,
}

impl<T: Copy + Ord> Polls<T> {
    /// Completes a fetch, or returns `None` and keeps it for [`Polls::wake`].
    pub(crate) fn fetch(&mut self, queue: &Queue, now: Nanos, ticket: T, fetch: Fetch) -> Option<FetchPlan> {
        let plan = queue.fetch(&fetch);
        // A fetch that has an error or leaves records unread gains nothing by waiting, so it lacks 0 bytes.
        let missing_bytes = plan.bytes_if_caught_up().map_or(0, |bytes| fetch.bytes_min.saturating_sub(bytes)) as u64;
        if missing_bytes == 0 || fetch.wait == Nanos::ZERO || fetch.partitions.is_empty() {
            return Some(plan);
        }
        for id in plan.partitions() {
            self.by_partition.entry(id).or_default().insert(ticket, Counted::of(queue, id));
        }
        let deadline = now.after(fetch.wait);
        self.by_deadline.insert((deadline, ticket));
        self.by_ticket.insert(ticket, Poll { fetch, deadline, partitions: plan.partitions().collect(), missing_bytes });
        None
    }

    /// Completes the fetches that have enough records or have reached their deadline. Call it after changing the queue
    /// and at [`Polls::next_deadline`]. With [`Nanos::MAX`], or after a topic was deleted, it completes all.
    pub(crate) fn wake(&mut self, queue: &mut Queue, now: Nanos, mut reply: impl FnMut(T, FetchPlan)) {
        let (grown, topic_deleted) = queue.partitions.take_changes();
        let due = self.by_deadline.iter().take_while(|(deadline, _)| topic_deleted || *deadline <= now);
        let mut ready: Vec<T> = due.map(|(_, ticket)| *ticket).collect();
        for id in grown {
            let Some(tickets) = self.by_partition.get_mut(&id) else { continue };
            let current = Counted::of(queue, id);
            for (ticket, counted) in tickets {
                let poll = self.by_ticket.get_mut(ticket).expect("the indexes list only waiting fetches");
                // Records behind an open transaction are invisible to `read_committed`. They count when it ends.
                if poll.fetch.read_committed && counted.last_stable_offset == current.last_stable_offset {
                    continue;
                }
                poll.missing_bytes = poll.missing_bytes.saturating_sub(current.bytes - counted.bytes);
                *counted = current;
                if poll.missing_bytes == 0 {
                    ready.push(*ticket);
                }
            }
        }
        for ticket in ready {
            if let Some(fetch) = self.cancel(ticket) {
                reply(ticket, queue.fetch(&fetch));
            }
        }
    }

    /// Removes a fetch, if it is waiting.
    pub(crate) fn cancel(&mut self, ticket: T) -> Option<Fetch> {
        let poll = self.by_ticket.remove(&ticket)?;
        self.by_deadline.remove(&(poll.deadline, ticket));
        for id in &poll.partitions {
            let Some(tickets) = self.by_partition.get_mut(id) else { continue };
            tickets.remove(&ticket);
            if tickets.is_empty() {
                self.by_partition.remove(id);
            }
        }
        Some(poll.fetch)
    }

    /// Returns the earliest deadline, or `None` if no fetch is waiting.
    pub(crate) fn next_deadline(&self) -> Option<Nanos> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

impl<T> Default for Polls<T> {
    fn default() -> Self {
        Self { by_ticket: BTreeMap::new(), by_deadline: BTreeSet::new(), by_partition: BTreeMap::new() }
    }
}

impl Counted {
    fn of(queue: &Queue, id: PartitionId) -> Self {
        Self { bytes: queue.partitions.get(id).end().bytes, last_stable_offset: queue.last_stable_offset(id) }
    }
}
