//! Keeps near caches and client-side caches coherent with an owner's values.
//!
//! Before a write, the owner recalls the near-cache entries of its keys, and the write waits until they are dropped or
//! have expired. After a write, the owner sends the names of the changed keys to the members that have
//! `CLIENT TRACKING` clients.
//!
//! `Owner::run` calls this file around each command. `api/clients/near_cache.rs` and `api/clients/tracking/` describe the
//! members' side.

use std::collections::BTreeSet;
use std::mem;
use std::ops::ControlFlow;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::directory::Directory;
use super::{Owner, database};
use crate::messages::{
    Changes, NearCacheRequest, Reading, Recall, Settings, ToClients, TrackerId, VALUE_BYTES_MAX, cacheable_key,
    for_each_command, publications,
};
use crate::store::txn::Txn;
use crate::{Batch, Call, Class, Command, Protocol, Writer, parse_int};

/// The owner's state for near-cache entries and for tracking clients.
#[derive(Debug, Default)]
pub(super) struct Coherence {
    pub(super) directory: Directory,
    near_cache_ttl: Nanos,
    /// Requests for near-cache entries. They are served after the queue, so that a write that waited for a recall goes
    /// first.
    pub(super) borrows: Vec<(NodeId, NearCacheRequest)>,
    /// The members that have tracking clients.
    pub(super) tracking_members: BTreeSet<NodeId>,
    /// The changes that are not yet sent to the tracking members.
    changes: Vec<Changes>,
}

impl Coherence {
    pub(super) fn new(&Settings { near_cache_ttl, .. }: &Settings, now: Nanos) -> Self {
        // The previous owner may have granted entries that this one cannot recall. They expire within `near_cache_ttl`.
        let directory = Directory::new((near_cache_ttl > Nanos::ZERO).then(|| now.after(near_cache_ttl)));
        Self { directory, near_cache_ttl, ..Self::default() }
    }

    /// Records a change of `key`, or of all keys for `None`. `by` is the tracker of the client that made it.
    pub(super) fn on_change(&mut self, key: Option<Bytes>, by: Option<TrackerId>) {
        self.directory.invalidate(key.as_deref());
        if !self.tracking_members.is_empty() {
            Changes::append(&mut self.changes, key, by);
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Sends the changes to the tracking members. Call it only while the owner serves, and so has no stale near-cache
    /// entry. A client that reads a key after its invalidation could otherwise get the old value from such an entry.
    pub(super) fn send_changes(&mut self, outbox: &mut Vec<(NodeId, ToClients)>) {
        for changes in self.changes.drain(..) {
            outbox.extend(self.tracking_members.iter().map(|node| (*node, ToClients::Changes(changes.clone()))));
        }
    }
}

impl Owner {
    /// Drains the keyspace's report of changed keys. Call it after every change, before the lease is checked for its
    /// reply. `by` is the writer's tracker, if it has one.
    #[inline]
    pub(super) fn drain_changes(&mut self, by: Option<TrackerId>) {
        if let Some(keys) = self.keyspace.take_changes(by) {
            for (key, by) in keys.into_changes() {
                self.coherence.on_change(key, by);
            }
        }
    }

    /// Publishes the keyspace notifications that commands have caused.
    pub(super) fn publish_notifications(&mut self) {
        for publication in publications(self.keyspace.take_notifications(), self.keyspace.reported_events()) {
            self.publish(publication);
        }
    }

    pub(super) fn expire_near_caches(&mut self, time: &Reading) {
        self.coherence.directory.expire(time.now);
        self.update_reporting();
    }

    /// Serves the commands that wait for another client's fill token. A token can be released without a command, as
    /// when it expires. If the owner is not serving, the next tick retries.
    pub(super) fn serve_fill_waiters(&mut self, time: &Reading) {
        self.drain_changes(None);
        if self.serves(time) {
            self.serve_waiters(time);
        }
    }

    pub(super) fn set_has_trackers(&mut self, node: NodeId, has_trackers: bool) {
        if has_trackers {
            self.coherence.tracking_members.insert(node);
        } else {
            self.coherence.tracking_members.remove(&node);
        }
        self.update_reporting();
    }

    /// Makes the keyspace report changes only while they are needed.
    pub(super) fn update_reporting(&mut self) {
        let is_needed = !self.coherence.tracking_members.is_empty() || !self.coherence.directory.is_empty();
        self.keyspace.report_changes(is_needed);
    }

    /// Starts the recalls that a write needs, or the loads of read-through keys that a read needs. Returns whether the
    /// command has to wait for them.
    #[inline]
    pub(super) fn awaits_keys(&mut self, time: &Reading, db: u8, command: &Command, args: &[&[u8]]) -> bool {
        // The bindings name the read-through keys, whose values are loaded from another store at the first read.
        let has_nothing_to_await = self.coherence.directory.is_empty() && self.keyspace.bindings().is_empty();
        // The keys of `SPUBLISH` are channels.
        if has_nothing_to_await || command.group() == "pubsub" {
            return false;
        }

        // Every key is visited, so that all recalls and loads run concurrently.
        let mut waits = false;
        for key in command.keys(args) {
            if command.is_write() {
                waits |= self.coherence.directory.recall(key, time.now);
            } else {
                waits |= self.awaits_load(db, key);
            }
        }
        waits
    }

    /// Like [`Self::awaits_keys`], for commands that run without a pause between them.
    pub(super) fn batch_awaits_keys(&mut self, time: &Reading, batch: &Batch) -> bool {
        let mut db = database(batch.db.into());
        let mut waits = false;
        if !self.coherence.directory.is_empty() || !self.keyspace.bindings().is_empty() {
            for_each_command(batch, |command, args| {
                match (command.name, args) {
                    ("select", [_, index]) => db = database(parse_int(index).unwrap_or_default()),
                    _ => waits |= self.awaits_keys(time, db, command, args),
                }
                ControlFlow::<()>::Continue(())
            });
        }
        waits
    }

    /// Recalls the near-cache entries of a transaction's keys, and returns whether it has to wait for that. Another
    /// member can apply the transaction to the other stores before this owner changes its keys. A client there could
    /// then see the new row, and afterwards the old value in a near-cache entry.
    pub(super) fn txn_awaits_recall(&mut self, time: &Reading, txn: &Txn) -> bool {
        self.drain_changes(None);
        let directory = &mut self.coherence.directory;
        let mut waits = !directory.is_coherent();
        for (_, key) in txn.keys(Class::Memory) {
            waits |= directory.recall(key, time.now);
        }
        waits
    }

    pub(super) fn on_returned(&mut self, node: NodeId, recall: Recall) {
        self.coherence.directory.on_returned(node, recall);
        self.retry_deferred();
    }

    /// Serves the requests for near-cache entries. One that cannot be served now is dropped: the member retries if the
    /// key stays hot.
    pub(super) fn serve_borrows(&mut self, time: &Reading) {
        self.keyspace.set_wall_offset(time.unix_ms, time.wall_offset_ms);
        for (node, request) in mem::take(&mut self.coherence.borrows) {
            // Running Lua scripts take the keyspace to their thread, and leave an empty one here.
            let has_keyspace = self.scripts.lent.is_none();
            // The request states which databases its member considers unreplicated. That may have changed since.
            let has_same_classes = request.read.classes() == self.keyspace.classes;
            if self.serves(time) && self.coherence.directory.may_lend() && has_keyspace && has_same_classes {
                for_each_command(&request.read, |command, args| {
                    let db = database(request.read.db.into());
                    let call = Call { command, args, db, now_ms: time.unix_ms, in_multi: false };
                    self.lend(time, node, call, &request);
                    ControlFlow::Break(())
                });
            }
        }
        self.update_reporting();
    }

    /// Runs the read and sends its reply as a near-cache entry, unless the key is locked, expired or too large.
    fn lend(&mut self, time: &Reading, node: NodeId, call: Call<'_>, request: &NearCacheRequest) {
        let Some(key) = cacheable_key(call.command, call.args) else { return };
        if self.must_defer(call.command, call.args) {
            return;
        }
        let entry = self.keyspace.stored(call.db, key);
        let ttl_ms = entry
            .and_then(|entry| self.keyspace.first_expiry(entry))
            .map_or(u64::MAX, |deadline| deadline.saturating_sub(time.unix_ms));
        if ttl_ms == 0 || entry.is_some_and(|entry| entry.bytes() > VALUE_BYTES_MAX as u64) {
            return;
        }

        let mut copy = request.clone();
        let protocol = if copy.read.resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        self.keyspace.execute(call, &mut Writer::new(&mut copy.reply, protocol));
        if copy.reply.len() > VALUE_BYTES_MAX || copy.reply.starts_with(b"-") {
            return;
        }

        let Coherence { directory, near_cache_ttl, .. } = &mut self.coherence;
        copy.key = key.to_vec();
        copy.ttl_ns = near_cache_ttl.0.min(ttl_ms.saturating_mul(1_000_000));
        directory.lend(key, node, time.now.after(*near_cache_ttl));
        directory.outbox.push((node, ToClients::NearCacheEntry(copy)));
    }
}
