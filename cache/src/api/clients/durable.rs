//! The client's side of the durable class: results from the log, and blocking commands.
//!
//! The *durable class* is the databases that are replicated through the log. The others, the *memory class*, exist only
//! at the leader, their *owner*. Handlers call `ask` for both. The server calls `on_durable_result` with each result,
//! and `on_durable_ready` when this member has applied a write that may unblock a command.
//!
//! The log never blocks. A pop that finds nothing waits here and is proposed again when its key becomes ready. Only the
//! oldest waiter for a key is signalled, and it signals the next when it leaves, so a push costs few log entries
//! however many clients wait.

use std::mem;

use bytes::Bytes;

use super::Clients;
use super::connection::Connection;
use super::progress::{Progress, Stop};
use crate::memory::messages::{Action, Changes, ConnectionId, DurableRequest, DurableResult, Reply, Status};
use crate::model::waiters::{Key, WaitQueue};
use crate::{Batch, ChangedKeys, Class, Command, End, Error, Protocol, Replies};

impl Clients {
    /// Runs a batch at the owner or through the log.
    pub(super) fn ask(
        &mut self,
        conn: &mut Connection,
        class: Class,
        batch: Batch,
        writes: bool,
    ) -> Result<Reply, Stop> {
        let stream_node_entries = self.router.settings.tuning.stream_node_entries;
        let has_blocked = conn.pending.has_blocked();
        let batch = Batch { stream_node_entries, has_blocked, ..batch };
        match (class, writes) {
            (Class::Memory, false) => self.ask_owner(conn, Action::Read, batch),
            (Class::Memory, true) => self.ask_owner(conn, Action::Write, batch),
            (Class::Durable, false) => self.ask_log(conn, DurableRequest::Read(batch)),
            (Class::Durable, true) => self.ask_log(
                conn,
                DurableRequest::Write(Batch { bytes_max: self.router.durable_bytes_max(conn.pending.group), ..batch }),
            ),
        }
    }

    pub(crate) fn on_durable_result(&mut self, request: u64, result: DurableResult) {
        let results = self.sharing.split(&mut self.router, request, result, |call| self.calls.contains_key(&call));
        for (call, result) in results {
            self.complete_durable_call(call, result);
        }
    }

    /// Converts a result of the log into a [`Reply`], and gives it to the connection that waits for it.
    fn complete_durable_call(&mut self, call: u64, result: DurableResult) {
        self.with_caller(call, |clients, conn| {
            let reply = match result {
                DurableResult::Replies(Replies { bytes, ends, end }) => match end {
                    End::Complete => {
                        let ends = ends.into_iter().map(|end| end as u64).collect();
                        Reply { bytes: bytes.into(), ends, ..Reply::default() }
                    }
                    End::Blocked { timeout_ms } => {
                        conn.pending.rewrite(&bytes);
                        return clients.await_element(conn, timeout_ms);
                    }
                    End::TurnedAway => Reply::with_status(Status::TurnedAway),
                    End::WatchFailed => Reply::with_status(Status::WatchFailed),
                    End::TooMuchWork => Reply::refused(Error::TOO_MUCH_WORK),
                    End::OutOfMemory => Reply::refused(Error::OOM),
                },
                DurableResult::Versions(versions) => Reply { versions, ..Reply::default() },
                DurableResult::Stats(stats) => Reply::with_usage(&stats),
                DurableResult::Refused(error) => Reply::refused(error),
                DurableResult::Step(_) => unreachable!("connections take no steps"),
                DurableResult::Unknown => return clients.close_in_doubt(conn),
            };
            clients.complete_call(conn, reply);
        });
    }

    pub(crate) fn on_durable_changes(&mut self, mut keys: ChangedKeys) {
        self.on_durable_notices(mem::take(&mut keys.notices));
        self.tracking.on_durable_changes(keys);
    }

    /// Tells trackers and blocked commands that a snapshot may have changed any durable key.
    pub(crate) fn on_durable_installed(&mut self) {
        self.tracking.on_changes(Changes { all: true, ..Changes::default() });
        self.on_durable_ready(None);
    }

    /// Signals the commands that are blocked at `keys`, or all of them for `None`.
    pub(crate) fn on_durable_ready(&mut self, keys: Option<Vec<Key>>) {
        let Some(keys) = keys else { return self.signal(self.durable_waiters.all()) };
        self.signal_first(keys.iter().flat_map(|key| self.durable_waiters.queues_at(key)).collect());
    }

    /// Whether a blocked pop for one of the command's keys is on its way through the log.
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

    fn signal_first(&mut self, queues: Vec<WaitQueue>) {
        self.signal(queues.iter().filter_map(|queue| self.durable_waiters.first(queue)).collect());
    }

    /// Makes these blocked commands try again.
    fn signal(&mut self, waiters: Vec<ConnectionId>) {
        for id in waiters {
            self.with_connection(id, |clients, conn| {
                if matches!(conn.progress, Progress::AwaitsElement(_)) {
                    clients.retry_call(conn);
                } else {
                    // The attempt in flight may precede the push in the log, and find nothing. The signal makes
                    // `await_element` try again at once instead of blocking.
                    conn.pending.signal();
                }
            });
        }
    }

    pub(super) fn remove_durable_waiter(&mut self, id: ConnectionId) {
        let queues = self.durable_waiters.remove(id);
        self.signal_first(queues);
    }

    pub(super) fn expire_durable_waiters(&mut self) {
        while let Some(id) = self.durable_waiters.pop_due(self.router.time.now) {
            self.with_connection(id, |clients, conn| {
                // An attempt in flight may still pop an element. If it does not, it sets the deadline again.
                if matches!(conn.progress, Progress::AwaitsElement(_)) {
                    clients.durable_waiters.remove(id);
                    clients.complete_call(conn, Reply::timed_out(conn.protocol == Protocol::Resp3));
                }
            });
        }
    }

    /// Blocks a command whose attempt has found nothing, unless a key became ready meanwhile.
    fn await_element(&mut self, conn: &mut Connection, timeout_ms: u64) {
        let blocking = conn.pending.blocking.get_or_insert_default();
        blocking.has_blocked = true;
        if blocking.signalled {
            blocking.signalled = false;
            return self.retry_call(conn);
        }
        self.end_call(conn);
        self.start_call(conn, Progress::AwaitsElement);
        self.durable_waiters.set_timeout(conn.id, conn.pending.started_at.unwrap_or(self.router.time.now), timeout_ms);
        self.router.needs_flush = true;
    }
}
