//! Commands that block on keys, such as `BRPOP`: how they block and are woken.
//!
//! The log never blocks. If an attempt at a blocking command finds nothing, the command sleeps on its client's member,
//! in the wait queue of each of its keys. A signal makes it retry. It is then dispatched like a new command, so
//! permissions, its slot and `CLIENT PAUSE` are checked again.
//!
//! ```text
//!             ┌─────────── signalled ───────────┐
//!             ▼                                 │
//! arrives ─▶ attempt ─┬─ finds nothing ─▶ sleeps┴─ times out ─▶ leaves
//!                     └─ is answered ─────────────────────────▶ leaves
//! ```
//! Waiters are signalled oldest first, and as many at a time as there are elements. At the leader their attempts share
//! one log entry (`group_commit`). There are three triggers:
//!
//! - A client of the leader sends a push. The waiters piggyback on it: their attempts follow the push in the same
//!   entry. This is speculative, because the push may fail. A waiter that finds nothing sleeps again and keeps its
//!   position.
//! - This member has applied an entry that has made a key ready. The replica reports how many elements are left.
//! - A waiter leaves and may not have used its signal. It passes the signal on.
//!
//! 1. While a waiter sleeps although its key has an element, another waiter of that queue is signalled or makes an
//!    attempt, or the key is about to be reported as ready.
//! 2. An attempt in flight may pop an element. So a timeout, `CLIENT UNBLOCK` and a revoked permission wait for its
//!    result.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Clients;
use super::connection::Connection;
use super::progress::{Blocking, Progress};
use crate::messages::{ConnectionId, Reply};
use crate::model::waiters::{AwaitedResource, Key, WaitQueue};
use crate::{Batch, Call, Command, Protocol, ReadyKey};

impl Clients {
    /// Signals the commands that are blocked at `keys`, or all of them for `None`.
    pub(crate) fn on_durable_ready(&mut self, keys: Option<Vec<ReadyKey>>) {
        let Some(keys) = keys else { return self.signal(self.durable_waiters.all()) };
        for ReadyKey { db, key, elements } in keys {
            for queue in self.durable_waiters.queues_at(&(db, key)) {
                // The length of a stream does not say how many entries are new to its readers.
                let count = if matches!(queue.1, AwaitedResource::Pops(_)) { elements } else { 1 };
                // A waiter that is checking can only retry after its attempt, so those behind it would come first.
                let checking = self.front_of(&queue).take(count).position(Connection::is_checking);
                let count = checking.map_or(count, |position| position + 1);
                self.signal(self.front_of(&queue).take(count).map(|conn| conn.id).collect());
            }
        }
    }

    /// Returns the sleeping waiters for which the batch is likely to bring an element. Signal them once the batch waits
    /// in `group_commit`, so that they join its entry.
    pub(super) fn waiters_to_piggyback(&self, batch: &Batch) -> Vec<ConnectionId> {
        let mut piggybacked = Vec::new();
        if self.durable_waiters.is_empty() {
            return piggybacked;
        }
        for ((key, family), elements) in pushes_of(batch) {
            for queue in self.durable_waiters.queues_at(&key) {
                // A tracking client needs an entry of its own, and the attempt of a checking one precedes the push.
                // Those behind them must not overtake them.
                let front = self.front_of(&queue).take_while(|conn| conn.tracker.is_none() && !conn.is_checking());
                match queue.1 {
                    // The waiters that are awake have been promised the elements of earlier pushes.
                    AwaitedResource::Pops(of) if of == family => {
                        piggybacked.extend(front.filter(|conn| conn.sleeps()).take(elements).map(|conn| conn.id));
                    }
                    // One consumer may take all new entries.
                    AwaitedResource::Group(_) if family == "stream" => {
                        piggybacked.extend(front.take(1).filter(|conn| conn.sleeps()).map(|conn| conn.id));
                    }
                    _ => {}
                }
            }
        }
        piggybacked
    }

    /// Makes these blocked commands retry.
    pub(super) fn signal(&mut self, waiters: Vec<ConnectionId>) {
        for id in waiters {
            self.with_connection(id, |clients, conn| {
                // An attempt in flight may precede the push in the log, and find nothing. The signal makes
                // `await_element` retry immediately instead of sleeping.
                conn.pending.signal();
                if conn.sleeps() {
                    clients.retry_call(conn);
                }
            });
        }
    }

    /// Puts a command to sleep after its attempt found nothing, unless it was signalled meanwhile.
    pub(super) fn await_element(&mut self, conn: &mut Connection, timeout_ms: u64) {
        let blocking = conn.pending.blocking.get_or_insert_default();
        blocking.has_blocked = true;
        if blocking.signalled {
            return self.retry_call(conn);
        }
        blocking.is_checking = false;
        self.end_call(conn);
        self.start_call(conn, Progress::AwaitsElement);
        self.durable_waiters.set_timeout(conn.id, conn.pending.started_at.unwrap_or(self.router.time.now), timeout_ms);
        self.router.needs_flush = true;
    }

    /// Removes a finished command from its queues, and signals the next waiters if invariant 1 needs that.
    pub(super) fn remove_durable_waiter(&mut self, id: ConnectionId, blocking: &Blocking) {
        for queue in self.durable_waiters.remove(id) {
            // An answered pop without a signal has nothing to pass on. Either it was never signalled, or it was woken,
            // and the replica then reports the elements that it has left behind.
            if matches!(queue.1, AwaitedResource::Pops(_)) && blocking.is_answered && !blocking.signalled {
                continue;
            }
            let mut next = Vec::from_iter(self.front_of(&queue).find(|conn| !conn.pending.is_signalled()));

            // The number of stream entries left for a consumer group is unknown. Where attempts share a log entry, a
            // consumer that was served wakes two sleeping ones, so each log entry can serve twice as many as the one
            // before.
            let ((db, key), resource) = &queue;
            let is_served_consumer = matches!(resource, AwaitedResource::Group(_)) && blocking.is_answered;
            // The same doubling spreads a loaded value, whose reads run concurrently. If the command has got the fill
            // token instead, only these two retry and sleep again.
            let is_served_fill =
                matches!(resource, AwaitedResource::Fills) && blocking.is_answered && blocking.has_blocked;
            if is_served_fill || (is_served_consumer && self.shares_writes(self.router.group_of(*db, key))) {
                next.extend(self.front_of(&queue).filter(|conn| conn.sleeps()).take(2));
            }
            let next: Vec<_> = next.iter().map(|conn| conn.id).collect();
            if !blocking.is_answered {
                self.mark_as_checking(&next);
            }
            self.signal(next);
        }
    }

    pub(super) fn expire_durable_waiters(&mut self) {
        while let Some(id) = self.durable_waiters.pop_due(self.router.time.now) {
            self.with_connection(id, |clients, conn| {
                // An attempt in flight may still pop an element. If it does not, it sets the deadline again.
                if conn.sleeps() {
                    clients.durable_waiters.remove(id);
                    clients.complete_call(conn, Reply::timed_out(conn.protocol == Protocol::Resp3));
                }
            });
        }
    }

    /// Whether a blocked pop for one of the command's keys is in flight in the log.
    ///
    /// In Redis, a blocked pop is served before the next command. A read must then go through the log to stay behind
    /// it.
    pub(super) fn would_overtake_waiter(&self, db: u8, command: &Command, args: &[&[u8]]) -> bool {
        let waiters = &self.durable_waiters;
        let keys = command.keys(args).take_while(|_| !waiters.is_empty());
        keys.flat_map(|key| waiters.queues_at(&(db, Bytes::copy_from_slice(key))))
            .filter_map(|queue| self.connections.get(&waiters.first(&queue)?)?.as_ref())
            .any(|first| first.pending.has_blocked() && matches!(first.progress, Progress::InLog(sent) if sent.writes))
    }

    fn mark_as_checking(&mut self, waiters: &[ConnectionId]) {
        for id in waiters {
            let conn = self.connections.get_mut(id).and_then(|conn| conn.as_deref_mut());
            if let Some(blocking) = conn.and_then(|conn| conn.pending.blocking.as_mut()) {
                blocking.is_checking = true;
            }
        }
    }

    /// Iterates over the oldest waiters of a queue.
    fn front_of(&self, queue: &WaitQueue) -> impl Iterator<Item = &Connection> {
        self.durable_waiters.members(queue).take(FRONT_MAX).filter_map(|id| self.connections.get(&id)?.as_deref())
    }
}

impl Connection {
    fn sleeps(&self) -> bool {
        matches!(self.progress, Progress::AwaitsElement(_))
    }

    fn is_checking(&self) -> bool {
        self.pending.blocking.as_ref().is_some_and(|blocking| blocking.is_checking)
    }
}

/// Counts the elements that a batch adds, by key and by the family of the command.
fn pushes_of(batch: &Batch) -> BTreeMap<(Key, &'static str), usize> {
    let mut pushes = BTreeMap::new();
    // The time of the calls is not used.
    batch.for_each_call(0, |Call { command, args, db, .. }| {
        let [_, key, rest @ ..] = args else { return true };
        let elements = match command.name {
            "lpush" | "rpush" => rest.len(),
            // Options can make this too high.
            "zadd" => rest.len() / 2,
            "zincrby" | "xadd" => 1,
            _ => return true,
        };
        *pushes.entry(((db, Bytes::copy_from_slice(key)), command.group())).or_default() += elements;
        true
    });
    pushes
}

/// How many waiters of a queue one event examines. The others move up as these leave.
const FRONT_MAX: usize = 128;
