//! Keeps the buffers of connections and of links between members within `maxmemory`.
//!
//! The keys have the same limit, separately, and the store enforces that. The server calls `limit_memory` after each
//! unit of work.
//!
//! 1. A buffer never makes a write fail, and never causes an eviction. Connections are closed instead.
//! 2. The connection with the largest buffers is closed first. An idle one has none.
//! 3. Data queued in a link belongs to no connection, so large jobs and replies wait until the link has space.

use bytes::BytesMut;

use super::Clients;
use super::connection::Connection;
use super::progress::{EarlyReplies, Progress};
use crate::messages::{CLIENT_BYTES_MIN, Flow, MemoryUsage};
use crate::store::txn::Watched;
use crate::{Parser, Splices};

impl Clients {
    #[inline]
    pub(crate) fn memory_usage(&self) -> MemoryUsage {
        MemoryUsage { clients: self.client_bytes, links: self.router.link_bytes }
    }

    /// Enforces `maxmemory`, and returns whether it was exceeded. Call it after everything that can allocate, while no
    /// connection is borrowed.
    #[inline]
    pub(crate) fn limit_memory(&mut self) -> bool {
        let bytes_max = self.capacity_for_clients();
        let is_exceeded = self.client_bytes > bytes_max;
        if is_exceeded {
            self.close_largest(bytes_max);
        }
        is_exceeded
    }

    /// Whether the connections can allocate `bytes` more, without one of them being closed.
    pub(super) fn has_capacity_for(&self, bytes: u64) -> bool {
        self.client_bytes + bytes <= self.capacity_for_clients()
    }

    /// The bytes that the connections may use together.
    fn capacity_for_clients(&self) -> u64 {
        match self.router.settings.maxmemory {
            0 => u64::MAX,
            limit => limit.saturating_sub(self.router.link_bytes).max(limit / RESERVED_PART).max(CLIENT_BYTES_MIN),
        }
    }

    /// Closes connections, largest first, until the rest use at most `bytes_max`. O(connections) for each one.
    #[cold]
    fn close_largest(&mut self, bytes_max: u64) {
        while self.client_bytes > bytes_max {
            let candidates = self.connections.values().flatten().filter(|conn| conn.counted_bytes > 0);
            // A connection with `CLIENT NO-EVICT` is chosen only when no other is left.
            let Some(largest) = candidates.max_by_key(|conn| (!conn.is_evicted_last, conn.eviction_weight())) else {
                return;
            };
            self.counters.evicted_clients += 1;
            self.with_connection(largest.id, |clients, conn| {
                clients.close(conn, Flow::Abort);
                conn.release();
            });
        }
    }
}

impl Connection {
    /// Brings this connection's part of `total` up to date.
    #[inline]
    pub(super) fn recount(&mut self, total: &mut u64) {
        let bytes = self.buffered_bytes() as u64;
        *total = *total - self.counted_bytes + bytes;
        self.counted_bytes = bytes;
    }

    /// The size by which connections are chosen for closing. A running command is about to free its request. Without a
    /// discount for that, a publisher would be closed before the subscribers that its message has filled.
    fn eviction_weight(&self) -> u64 {
        let is_running = !self.progress.is_ready() && !self.is_blocked();
        if is_running { self.counted_bytes / 8 } else { self.counted_bytes }
    }

    /// The memory of the connection's buffers: what is allocated, not what is filled. O(1).
    #[inline]
    pub(super) fn buffered_bytes(&self) -> usize {
        let input = self.input_capacity + self.parser.held_bytes();
        let copy = if let Progress::AtLeader(sent) | Progress::InLog(sent) = self.progress { sent.bytes } else { 0 };
        let queued = self.multi.as_ref().map_or(0, |multi| multi.bytes + multi.commands.len() * QUEUED_COMMAND_BYTES);
        let watches = self.watched_key_bytes + self.watches.capacity() * size_of::<Watched>();
        let output =
            self.output.capacity() + self.splices.bytes() + self.pending.messages.capacity() + self.unsent_bytes;
        input + copy + output + self.early_replies.bytes() + queued + watches + self.subscriptions.bytes
    }

    /// Frees the consumed part of the input buffer.
    pub(super) fn trim_input(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
            self.input_capacity = 0;
            self.parser = Parser::default();
        } else if self.input.len() < self.input_capacity / 4 {
            self.input = BytesMut::from(&*self.input);
            self.input_capacity = self.input.capacity();
        }
    }

    /// Frees everything. The shell drops its own buffer when it sees [`Flow::Abort`].
    fn release(&mut self) {
        self.input.clear();
        self.trim_input();
        self.unwatch();
        self.early_replies = EarlyReplies::default();
        self.output = Vec::new();
        self.splices = Splices::default();
        self.unsent_bytes = 0;
        self.multi = None;
    }
}

/// Full links still leave the connections one part in this many of `maxmemory`.
const RESERVED_PART: u64 = 16;
/// The overhead of one command in a `MULTI`: its place in a vector that doubles as it grows, and the rounding of small
/// allocations.
const QUEUED_COMMAND_BYTES: usize = 96;
