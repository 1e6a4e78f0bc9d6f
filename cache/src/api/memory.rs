//! Keeps the values of the memory class and all buffers within `maxmemory`.
//!
//! ```text
//! 0                                      3/4        15/16     maxmemory
//! ├── values ─────────────────────────────┼───────────┼───────────┤
//!     buffers may use what is free here     evicted     reserved
//!                                         for buffers  for buffers
//! ```
//!
//! 1. A buffer never makes a write fail. If nothing can be evicted, connections are closed instead.
//! 2. The connection that holds the most is closed first. An idle one holds nothing.
//! 3. What waits in a link belongs to no connection, so large jobs and replies wait until the link has room.

use bytes::BytesMut;

use super::connection::Connection;
use super::link::Link;
use super::owner::Owner;
use super::{Flow, Server, Settings};
use crate::{Keyspace, Parser, Watch};

/// The memory that a member limits, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Keys and values in the groups that this member leads.
    pub values: u64,
    /// Input, output, queued commands, watched keys and subscriptions of its connections.
    pub clients: u64,
    /// Messages on their way to or from other members.
    pub links: u64,
}

impl MemoryUsage {
    /// The figure that `maxmemory` limits.
    pub fn total(&self) -> u64 {
        self.values + self.clients + self.links
    }
}

impl Server {
    /// Returns the current figures.
    #[inline]
    pub fn memory_usage(&self) -> MemoryUsage {
        let values = self.shards.owners().map(Owner::used_bytes).sum();
        MemoryUsage { values, clients: self.client_bytes, links: self.link_bytes }
    }

    /// Does under a millisecond of defragmentation, if there is need. Returns whether to call again soon.
    ///
    /// Its course depends on addresses, so it changes nothing else. [`step`](Self::step) does a slice only between two
    /// rounds of scripts, when the embedder has no chance to.
    pub fn defragment(&mut self) -> bool {
        self.groups()
            .any(|group| self.shards[group].owner.as_mut().and_then(Owner::values).is_some_and(Keyspace::defragment))
    }

    /// Follows everything that can take memory. No connection may be borrowed. Returns whether the limit was exceeded.
    #[inline]
    pub(super) fn limit_memory(&mut self) -> bool {
        let is_exceeded = self.settings.maxmemory != 0 && self.memory_usage().total() > self.settings.maxmemory;
        if is_exceeded {
            self.free_memory();
        }
        is_exceeded
    }

    pub(super) fn measure_links(&mut self) {
        self.link_bytes = self.groups().flat_map(|group| self.shards[group].links()).map(Link::held_bytes).sum();
    }

    /// What the connections may hold together.
    fn room_for_clients(&self, can_evict: bool) -> u64 {
        let (limit, MemoryUsage { values, links, .. }) = (self.settings.maxmemory, self.memory_usage());
        let kept = if can_evict { values.min(limit - limit / EVICTED_PART) } else { values };
        limit.saturating_sub(kept + links).max(limit / RESERVED_PART).max(CLIENT_BYTES_MIN)
    }

    #[cold]
    fn free_memory(&mut self) {
        // Closing comes first, so that nothing is evicted for a connection that is too large anyway.
        self.close_largest(self.room_for_clients(self.settings.policy.evicts()));
        if self.memory_usage().total() > self.settings.maxmemory && !self.evict_for_buffers() {
            self.close_largest(self.room_for_clients(false));
        }
    }

    /// Returns false if the policy leaves too little to evict.
    fn evict_for_buffers(&mut self) -> bool {
        let limit = self.settings.maxmemory;
        let left = limit - (self.client_bytes + self.link_bytes).min(limit / EVICTED_PART);
        let mut has_room = self.settings.policy.evicts();
        for group in self.groups() {
            let share = self.memory_share(group, |shard| shard.owner.is_some());
            let bytes_max = (u128::from(share) * u128::from(left) / u128::from(limit)) as u64;
            self.with_owner(group, |owner, time| has_room &= owner.evict_to(time, bytes_max));
        }
        has_room
    }

    /// O(connections) for each one that it closes.
    fn close_largest(&mut self, bytes_max: u64) {
        while self.client_bytes > bytes_max {
            let holders = self.connections.values().flatten().filter(|conn| conn.counted_bytes > 0);
            let Some(largest) = holders.max_by_key(|conn| conn.blame()) else { return };
            self.counters.evicted_clients += 1;
            self.with_connection(largest.id, |server, conn| {
                server.close(conn, Flow::Abort);
                conn.release();
            });
        }
    }
}

impl Connection {
    /// Brings this connection's part of `total` up to date.
    #[inline]
    pub(super) fn recount(&mut self, total: &mut u64) {
        let bytes = self.held_bytes() as u64;
        *total = *total - self.counted_bytes + bytes;
        self.counted_bytes = bytes;
    }

    /// A running command is about to free its request. Without this discount, a publisher would be closed before the
    /// subscribers that its message has filled.
    fn blame(&self) -> u64 {
        let is_running = self.progress.call.is_some() && !self.is_blocked();
        if is_running { self.counted_bytes / 8 } else { self.counted_bytes }
    }

    /// O(1). It counts what is allocated, not what is filled.
    #[inline]
    fn held_bytes(&self) -> usize {
        let input = self.input_capacity + self.parser.held_bytes();
        let copy = self.progress.call.map_or(0, |call| call.request_bytes);
        let queued = self.multi.as_ref().map_or(0, |multi| multi.bytes + multi.commands.len() * QUEUED_COMMAND_BYTES);
        let watches = self.watched_key_bytes + self.watches.capacity() * size_of::<Watch>();
        input + copy + self.output.capacity() + self.unsent_bytes + queued + watches + self.subscriptions.bytes
    }

    /// Gives back the part of the input buffer that the commands have left.
    pub(super) fn trim_input(&mut self) {
        if self.input.is_empty() {
            (self.input, self.input_capacity, self.parser) = (BytesMut::new(), 0, Parser::default());
        } else if self.input.len() < self.input_capacity / 4 {
            self.input = BytesMut::from(&*self.input);
            self.input_capacity = self.input.capacity();
        }
    }

    /// Frees everything. The embedder drops its own buffer when it sees [`Flow::Abort`].
    fn release(&mut self) {
        self.input.clear();
        self.trim_input();
        self.unwatch();
        (self.output, self.unsent_bytes, self.multi) = (Vec::new(), 0, None);
    }
}

/// The part of a share of `maxmemory` that values may fill.
pub(super) fn value_bytes_max(share: u64) -> u64 {
    share - share / RESERVED_PART
}

/// No connection can hold a larger reply.
pub(super) fn reply_bytes_max(settings: &Settings) -> u64 {
    if settings.maxmemory == 0 { u64::MAX } else { settings.maxmemory.max(CLIENT_BYTES_MIN) }
}

/// Values leave one part in this many to buffers.
const RESERVED_PART: u64 = 16;
/// At most one part in this many is evicted for buffers, so that clients cannot empty the cache by stalling.
const EVICTED_PART: u64 = 4;
/// Connections may always hold this much. Otherwise a mistaken `CONFIG SET maxmemory 1` would lock everybody out.
const CLIENT_BYTES_MIN: u64 = 8 << 20;
/// Above this backlog in a link, large jobs wait at their member, and all of that member's jobs wait at the owner.
pub(super) const LINK_BYTES_MAX: usize = 4 << 20;
/// A place in the queue, which doubles as it grows, and the rounding of small allocations.
const QUEUED_COMMAND_BYTES: usize = 96;
/// The nodes of the trees that list a subscription at the connection, its member and the owner.
pub(super) const SUBSCRIPTION_BYTES: usize = 640;
