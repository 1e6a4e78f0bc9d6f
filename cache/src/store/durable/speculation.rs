//! The replica's side of durable scripts: it hands out copies of keys, and accepts the writes that were made on them.
//!
//! Lua does not behave alike on all members, so no replica runs it. The group's leader runs scripts on copies, and logs
//! the write commands that they have called as one *commit*. A `Speculation` is the part of a request that asks for
//! copies or states what the scripts have read. `run.rs` checks it with `is_valid`, runs the commands, and answers with
//! `findings`. This is optimistic concurrency control (Kung and Robinson, 1981):
//!
//! 1. The commands run only if every key that the scripts have used is unchanged. Otherwise none of them runs.
//! 2. They run with the scripts' time and seed, so they do to the replica exactly what they did to the copies.
//! 3. The scripts' time is not the log's. If one of the keys expires between the two, it counts as changed.

use prost::Message;

use super::cost::{ELEMENT, LOOKUP, reading_cost};
use super::{End, Replies, Speculation};
use crate::model::classes::{RECEIPTS_DB, TABLES};
use crate::model::keyspace::{Entry, KeyCopy, Keyspace, Watch};

/// The reply to a [`Speculation`]: the state of the replica afterwards.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Findings {
    /// One for each wanted key. Empty if the copies would be too large.
    #[prost(message, repeated, tag = "1")]
    pub(crate) keys: Vec<Found>,
    /// A hash of the keyspace. Scripts that depend on all keys commit only if it is still the same.
    #[prost(fixed64, tag = "2")]
    pub(crate) digest: u64,
    /// The seed of the hash function, which decides the order of the elements in a collection.
    #[prost(fixed64, tag = "3")]
    pub(crate) hash_seed: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) clock_ms: u64,
    /// The memory in use, minus the amount by which writes may exceed the limit while the leader evicts.
    #[prost(uint64, tag = "5")]
    pub(crate) used_bytes: u64,
    /// The name and the type of every key in the database that the request has asked to list.
    #[prost(message, repeated, tag = "6")]
    pub(crate) outlines: Vec<KeyCopy>,
    /// The part of `used_bytes` that is in [`RECEIPTS_DB`], which has the outcome of each connection's last script.
    #[prost(uint64, tag = "7")]
    pub(crate) receipt_bytes: u64,
    #[prost(uint64, tag = "20")]
    pub(crate) work_max: u64,
}

/// One key in [`Findings`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Found {
    /// 0 if the key is missing.
    #[prost(uint64, tag = "1")]
    pub(crate) version: u64,
    /// The version as `WATCH` sees it, which a missing key has too.
    #[prost(uint64, tag = "2")]
    pub(crate) watch_version: u64,
    /// `None` if the key is missing, the scripts have this version already, or the request commits.
    #[prost(message, optional, tag = "3")]
    pub(crate) copy: Option<KeyCopy>,
}

impl Speculation {
    /// A commit is refused this long after [`Self::now_ms`].
    pub(crate) const AGE_MS_MAX: u64 = 60_000;
    pub(crate) const COPIED_BYTES_MAX: u64 = 1 << 30;

    /// Whether everything that the scripts have read is still valid. Takes the log's time before and after this
    /// request.
    pub(super) fn is_valid(&self, keyspace: &Keyspace, before_ms: u64, after_ms: u64) -> bool {
        // The scripts' time differs from the log's, so a deadline can lie between the two. If the scripts are behind,
        // they have used a key that a client may have seen expired. If they are ahead, they have missed a key that a
        // client may still see. Either way the commit must fail.
        let disputed = self.now_ms.min(after_ms)..self.now_ms.max(before_ms);
        let is_disputed = |entry: &Entry| self.commits() && keyspace.expires_within(entry, &disputed);
        let is_unchanged = |read: &Watch| {
            keyspace.value_version(database(read.db), &read.key, self.now_ms) == read.version
                && !keyspace.stored(database(read.db), &read.key).is_some_and(is_disputed)
        };
        if self.commits() {
            let is_too_old = after_ms.saturating_sub(self.now_ms) >= Self::AGE_MS_MAX;
            // The time of day has been set meanwhile, so a command such as `EXPIREAT` could have another effect.
            let has_other_day_offset = self.day_offset_ms != keyspace.day_offset_ms().unwrap_or(0);
            if is_too_old || has_other_day_offset {
                return false;
            }
        }
        let has_same_seed = self.hash_seed.is_none_or(|seed| seed == keyspace.hash_seed());
        if !has_same_seed || !self.reads.iter().all(is_unchanged) {
            return false;
        }
        // The digest is set if the scripts depend on all keys, as with `KEYS`. Then no key at all may have changed, or
        // have a disputed deadline.
        self.digest.is_none_or(|seen| {
            seen == keyspace.digest()
                && !keyspace.expired(disputed.end).chain(keyspace.with_expired_fields(disputed.end)).any(is_disputed)
        })
    }

    /// Answers a request without commands, outside the log. Returns `None` for a commit that fails. That must go
    /// through the log, where the leader sees it and delays other writes for the next attempt.
    pub(super) fn read(&self, keyspace: &Keyspace, clock_ms: u64) -> Option<Replies> {
        if self.is_valid(keyspace, clock_ms, clock_ms) {
            return Some(Replies { bytes: self.findings(keyspace, clock_ms), ..Replies::default() });
        }
        (!self.commits()).then(|| Replies { end: End::WatchFailed, ..Replies::default() })
    }

    pub(super) fn findings(&self, keyspace: &Keyspace, clock_ms: u64) -> Vec<u8> {
        let found = |wanted: &Watch| Found {
            version: keyspace.value_version(database(wanted.db), &wanted.key, self.now_ms),
            watch_version: keyspace.version(database(wanted.db), &wanted.key, self.now_ms),
            copy: self.to_copy(keyspace, wanted).map(KeyCopy::of),
        };
        let fits = self.copied(keyspace).map(Entry::bytes).sum::<u64>() <= Self::COPIED_BYTES_MAX;
        let findings = Findings {
            keys: self.wanted.iter().filter(|_| fits).map(found).collect(),
            digest: keyspace.digest(),
            hash_seed: keyspace.hash_seed(),
            clock_ms,
            used_bytes: keyspace.used_bytes().saturating_sub(keyspace.headroom()),
            work_max: keyspace.work_max,
            receipt_bytes: keyspace.database_bytes(RECEIPTS_DB),
            outlines: self.list.map(|db| keyspace.outlines(database(db), self.now_ms)).unwrap_or_default(),
        };
        findings.encode_to_vec()
    }

    /// Estimates [`Self::is_valid`] and [`Self::findings`] in the unit of [`Budget`](super::Budget).
    pub(super) fn cost(&self, keyspace: &Keyspace) -> u64 {
        let lookups = (self.reads.len() + self.wanted.len()) as u64;
        // Estimating so many keys would itself take long. This result exceeds any budget, and leaves room for sums.
        if lookups > 1 << 16 {
            return u64::MAX / 2;
        }
        let listing = self.list.map(database).map_or(0, |db| keyspace.database_len(db) * 2 * (LOOKUP + ELEMENT));
        2 * LOOKUP * lookups + listing + self.copied(keyspace).map(reading_cost).sum::<u64>()
    }

    pub(super) fn commits(&self) -> bool {
        self.delay_writes_ms.is_some()
    }

    fn copied<'a>(&self, keyspace: &'a Keyspace) -> impl Iterator<Item = &'a Entry> {
        self.wanted.iter().filter_map(|wanted| self.to_copy(keyspace, wanted))
    }

    /// The entry to copy for a wanted key. `None` if it is missing, the scripts have this version, or the request
    /// commits.
    fn to_copy<'a>(&self, keyspace: &'a Keyspace, Watch { db, key, version }: &Watch) -> Option<&'a Entry> {
        let entry = keyspace.peek(database(*db), key, self.now_ms).filter(|_| !self.commits())?;
        (keyspace.version(database(*db), key, self.now_ms) != *version).then_some(entry)
    }
}

fn database(number: u32) -> u8 {
    number as u8 % TABLES
}
