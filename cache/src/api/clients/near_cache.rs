//! The near cache: a member serves hot reads of a memory-class key without contacting its owner.
//!
//! This file is the caching member's side. `dispatch` calls `NearCache::read` before it sends a read to the owner.
//!
//! ```text
//! member ── hot read ── Borrow ─┐     ┌─▶ serves reads ───────┬─ drops the entry ┐
//!                               ▼  NearCacheEntry          Recall             Returned
//! owner  ───────────────────────┴─────┴──── a write arrives ──┴──── it waits ────┴─▶ the write runs
//! ```
//! An entry is the reply to one request. It is a lease in the sense of Gray and Cheriton (1989), short enough to need
//! no failure detector: if a member does not acknowledge a recall, the owner waits for the entry to expire.
//!
//! 1. The member measures an entry's TTL from before it sent the request, and the owner from after it received it. An
//!    entry therefore expires on the member first. It also expires before its key does.
//! 2. While a changed key may still be cached, the owner sends no reply and runs no command. Most writes avoid this
//!    pause, because they name their keys and wait for the recall beforehand. Evictions, flushes and scripts do not.
//! 3. An owner grants entries only under its own lease, and the next owner waits one TTL before it serves.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_transport::Nanos;

use super::connection::Connection;
use crate::leader::router::Router;
use crate::messages::{NearCacheRequest, REQUEST_BYTES_MAX, ToOwner, cacheable_key};
use crate::model::hash::Hasher;
use crate::{Batch, Command, Protocol, encode_request};

#[derive(Debug, Default)]
pub(crate) struct NearCache {
    by_key: BTreeMap<Vec<u8>, Vec<NearCacheEntry>>,
    /// The size of all entries. Recalled and replaced ones count until the next tick.
    bytes: usize,
    /// Finds frequent requests. Each falls into a bucket by its hash. A bucket has the hash of its most frequent
    /// request in this tick, and by how many reads that one is ahead of the others.
    heat: Vec<(u64, u8)>,
    /// Scratch space for the encoded request.
    request: Vec<u8>,
}

#[derive(Debug)]
struct NearCacheEntry {
    read: Batch,
    reply: Vec<u8>,
    until: Nanos,
    /// From this time on, reads count towards a renewal.
    renew_at: Nanos,
}

impl NearCache {
    /// Serves a memory-class command from the near cache if possible. Requests an entry if the read is hot.
    pub(super) fn read(
        &mut self,
        router: &mut Router,
        conn: &mut Connection,
        command: &Command,
        args: &[&[u8]],
    ) -> bool {
        let group = conn.pending.group;
        let now = router.time.now;
        // Caching pays only with a remote owner. A tracking client has its own cache, and the owner must see its read.
        // Granting an entry counts as an access to the key, which `CLIENT NO-TOUCH` forbids.
        let is_useful = router.by_group[group].uplink.is_some() && conn.tracker.is_none() && !conn.no_touch;
        if !is_useful || router.settings.near_cache_ttl == Nanos::ZERO {
            return false;
        }
        let Some(key) = cacheable_key(command, args) else { return false };

        self.request.clear();
        encode_request(args, &mut self.request);
        let wanted = (u32::from(conn.db), conn.protocol == Protocol::Resp3, &*self.request);
        let fits = |NearCacheEntry { read, until, .. }: &&NearCacheEntry| {
            now < *until && (read.db, read.resp3, &*read.commands) == wanted
        };
        let entry = self.by_key.get(key).into_iter().flatten().find(fits);
        if let Some(entry) = entry {
            conn.reply().raw(&entry.reply);
        }
        let is_answered = entry.is_some();
        let needs_entry = entry.is_none_or(|entry| entry.renew_at <= now);

        if needs_entry && self.becomes_hot(Hasher(router.settings.seed)) {
            let read = conn.batch(self.request.clone());
            // One renewal is enough, however many reads arrive before its response.
            for entry in self.by_key.get_mut(key).into_iter().flatten() {
                if entry.read == read {
                    entry.renew_at = Nanos::MAX;
                }
            }
            if router.reachable_leader(group).is_some() {
                router.send_to_owner(
                    group,
                    ToOwner::Borrow(NearCacheRequest { read, requested_at_ns: now.0, ..NearCacheRequest::default() }),
                );
            }
        }
        is_answered
    }

    /// Stores the entry that the owner sent, if it fits.
    pub(super) fn insert(&mut self, request: NearCacheRequest, drift_ppm: u32) {
        let NearCacheRequest { mut read, requested_at_ns, key, reply, ttl_ns } = request;
        if self.bytes >= CACHE_BYTES_MAX {
            return;
        }
        // The entry must expire here before it does at the owner. This clock may be slow while the owner's is fast, so
        // the TTL is shortened by twice the drift.
        let ttl_ns = ttl_ns / 1_000_000 * 1_000_000_u64.saturating_sub(2 * u64::from(drift_ppm));
        let renew_at = Nanos(requested_at_ns.saturating_add(ttl_ns / 2));
        let until = Nanos(requested_at_ns.saturating_add(ttl_ns));

        // Copied, so that the request does not keep the link's buffer alive.
        read.commands = Bytes::copy_from_slice(&read.commands);
        let entries = self.by_key.entry(key).or_default();
        entries.retain(|entry| entry.read != read);
        if entries.len() < ENTRIES_PER_KEY_MAX {
            self.bytes += reply.len() + ENTRY_BYTES;
            entries.push(NearCacheEntry { read, reply, until, renew_at });
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.by_key.remove(key);
    }

    pub(super) fn tick(&mut self, now: Nanos) {
        self.heat.clear();
        self.by_key.retain(|_, entries| {
            entries.retain(|entry| now < entry.until);
            !entries.is_empty()
        });
        self.bytes = self.by_key.values().flatten().map(|entry| entry.reply.len() + ENTRY_BYTES).sum();
    }

    /// Counts the current request by Boyer and Moore's majority vote. Returns true once for every [`HOT_READS`].
    fn becomes_hot(&mut self, hasher: Hasher) -> bool {
        let hash = hasher.long(&self.request);
        self.heat.resize(HEAT_BUCKETS, (0, 0));
        let (candidate, votes) = self.heat.get_mut(hash as usize % HEAT_BUCKETS).expect("the table has this size");
        if *candidate != hash && *votes > 0 {
            *votes -= 1;
            return false;
        }
        *candidate = hash;
        *votes = (*votes + 1) % HOT_READS;
        *votes == 0
    }
}

/// What an entry costs in addition to its reply: the key and the request.
const ENTRY_BYTES: usize = 2 * REQUEST_BYTES_MAX;
const CACHE_BYTES_MAX: usize = 16 << 20;
const ENTRIES_PER_KEY_MAX: usize = 32;
const HOT_READS: u8 = 8;
const HEAT_BUCKETS: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_take_bounded_memory_and_allow_for_clock_drift() {
        let mut entries = NearCache::default();
        for key in 0..=u8::MAX {
            let reply = vec![0; CACHE_BYTES_MAX / 4];
            entries.insert(
                NearCacheRequest { key: vec![key], reply, ttl_ns: 50_000_000, ..NearCacheRequest::default() },
                100_000,
            );
        }
        entries.tick(Nanos::from_millis(39));
        assert_eq!(entries.by_key.len(), 4);
        entries.tick(Nanos::from_millis(40));
        assert_eq!((entries.by_key.len(), entries.bytes), (0, 0));
    }
}
