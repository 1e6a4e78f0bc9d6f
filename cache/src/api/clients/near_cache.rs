//! The near cache: a member serves hot reads of a memory-class key without contacting its owner.
//!
//! This file is the caching member's side. `dispatch` calls `Copies::read` before it sends a read to the owner.
//!
//! ```text
//! member ── hot read ── Borrow ─┐     ┌─▶ answers reads ──────┬─ drops the copy ─┐
//!                               ▼  NearCopy                Recall             Returned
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
use crate::messages::{NearCopyRequest, REQUEST_BYTES_MAX, ToOwner, lendable_key};
use crate::model::hash::Hasher;
use crate::{Batch, Command, Protocol, encode_request};

#[derive(Debug, Default)]
pub(crate) struct Copies {
    by_key: BTreeMap<Vec<u8>, Vec<NearCopy>>,
    /// The size of all entries. Recalled and replaced ones count until the next tick.
    bytes: usize,
    /// Finds frequent requests. Each falls into a bucket by its hash. A bucket has the hash of its most frequent
    /// request in this tick, and by how many reads that one is ahead of the others.
    heat: Vec<(u64, u8)>,
    /// Scratch space for the encoded request.
    request: Vec<u8>,
}

#[derive(Debug)]
struct NearCopy {
    read: Batch,
    reply: Vec<u8>,
    until: Nanos,
    /// From this time on, reads count towards a renewal.
    renew_at: Nanos,
}

impl Copies {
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
        if !is_useful || router.settings.copy_life == Nanos::ZERO {
            return false;
        }
        let Some(key) = lendable_key(command, args) else { return false };

        self.request.clear();
        encode_request(args, &mut self.request);
        let wanted = (u32::from(conn.db), conn.protocol == Protocol::Resp3, &*self.request);
        let fits =
            |NearCopy { read, until, .. }: &&NearCopy| now < *until && (read.db, read.resp3, &*read.commands) == wanted;
        let copy = self.by_key.get(key).into_iter().flatten().find(fits);
        if let Some(copy) = copy {
            conn.reply().raw(&copy.reply);
        }
        let is_answered = copy.is_some();
        let needs_copy = copy.is_none_or(|copy| copy.renew_at <= now);

        if needs_copy && self.becomes_hot(Hasher(router.settings.seed)) {
            let read = conn.batch(self.request.clone());
            // One renewal is enough, however many reads arrive before its response.
            for copy in self.by_key.get_mut(key).into_iter().flatten() {
                if copy.read == read {
                    copy.renew_at = Nanos::MAX;
                }
            }
            if router.reachable_leader(group).is_some() {
                router.send_to_owner(
                    group,
                    ToOwner::Borrow(NearCopyRequest { read, asked_at_ns: now.0, ..NearCopyRequest::default() }),
                );
            }
        }
        is_answered
    }

    /// Stores the entry that the owner sent, if it fits.
    pub(super) fn insert(&mut self, request: NearCopyRequest, drift_ppm: u32) {
        let NearCopyRequest { mut read, asked_at_ns, key, reply, life_ns } = request;
        if self.bytes >= COPIES_BYTES_MAX {
            return;
        }
        // The entry must expire here before it does at the owner. This clock may be slow while the owner's is fast, so
        // the TTL is shortened by twice the drift.
        let life_ns = life_ns / 1_000_000 * 1_000_000_u64.saturating_sub(2 * u64::from(drift_ppm));
        let renew_at = Nanos(asked_at_ns.saturating_add(life_ns / 2));
        let until = Nanos(asked_at_ns.saturating_add(life_ns));

        // Copied, so that the request does not keep the link's buffer alive.
        read.commands = Bytes::copy_from_slice(&read.commands);
        let copies = self.by_key.entry(key).or_default();
        copies.retain(|copy| copy.read != read);
        if copies.len() < COPIES_PER_KEY_MAX {
            self.bytes += reply.len() + COPY_BYTES;
            copies.push(NearCopy { read, reply, until, renew_at });
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.by_key.remove(key);
    }

    pub(super) fn tick(&mut self, now: Nanos) {
        self.heat.clear();
        self.by_key.retain(|_, copies| {
            copies.retain(|copy| now < copy.until);
            !copies.is_empty()
        });
        self.bytes = self.by_key.values().flatten().map(|copy| copy.reply.len() + COPY_BYTES).sum();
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
const COPY_BYTES: usize = 2 * REQUEST_BYTES_MAX;
const COPIES_BYTES_MAX: usize = 16 << 20;
const COPIES_PER_KEY_MAX: usize = 32;
const HOT_READS: u8 = 8;
const HEAT_BUCKETS: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_take_bounded_memory_and_allow_for_clock_drift() {
        let mut copies = Copies::default();
        for key in 0..=u8::MAX {
            let reply = vec![0; COPIES_BYTES_MAX / 4];
            copies.insert(
                NearCopyRequest { key: vec![key], reply, life_ns: 50_000_000, ..NearCopyRequest::default() },
                100_000,
            );
        }
        copies.tick(Nanos::from_millis(39));
        assert_eq!(copies.by_key.len(), 4);
        copies.tick(Nanos::from_millis(40));
        assert_eq!((copies.by_key.len(), copies.bytes), (0, 0));
    }
}
