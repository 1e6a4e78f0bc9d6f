//! Bounded staleness for clients that use no fill tokens.
//!
//! A cache-aside reader can load a row, miss the invalidation of its key, and then store the old row. The cache cannot
//! tell that value from a current one. So `INVALIDATE` leaves a [`Mark`] on the key, which opens a window. A value that
//! a client stores in the window is suspect, and expires after [`SUSPECT_TTL_MS`].
//!
//! ```text
//!            INVALIDATE                                     end of the window
//! mark           ├─────────────────────────────────────────────────┼────┤
//! values             SET├──1 s──┤   SET├──1 s──┤            SET├──1 s───┤   SET├── the client's TTL ──▶
//! ```
//! The limit is an ordinary deadline of the key, so tracking clients need nothing more.
//!
//! 1. Every change to a mark passes `Accounting::set_mark`, which saves and exports it, or logs how to undo it.
//! 2. Every write that leaves a value passes `View::limit_lifetime`.
//! 3. Only a whole new value can outlive a suspect one. Otherwise a sliding expiry would keep a stale value forever. So
//!    a mark stays beyond its window until the suspect value has expired.
//! 4. Only time removes a mark. A reader can still be loading after a `DEL` or a flush. At the memory limit, further
//!    invalidations must wait.

use bytes::Bytes;

use super::Keyspace;
use super::side_table::SideTable;
use crate::model::databases::DATABASES;
use crate::model::hash::Hasher;
use crate::model::timed_map::Timed;

/// The record of a key's last invalidation.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Mark {
    /// The time from which a new value is no longer suspect.
    #[prost(uint64, tag = "1")]
    window_end_ms: u64,
    /// The latest deadline that the key's value may have, if it is suspect.
    #[prost(uint64, optional, tag = "2")]
    pub(super) deadline_max: Option<u64>,
}

/// The marks of all databases.
#[derive(Debug, Default)]
pub(super) struct MarkTable {
    pub(super) by_key: SideTable<Mark>,
    limits: MarkLimits,
}

/// How long a keyspace remembers invalidated keys, and how many. All replicas must set the same at the same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkLimits {
    /// The length of the window. With 0, `INVALIDATE` only deletes.
    pub window_ms: u64,
    /// From this size on, invalidations are rejected.
    pub bytes_max: usize,
    /// Whether the oldest marks are dropped instead. Entries of cluster version 34 must replay that way.
    pub drops_oldest: bool,
}

/// Whether a writer's values can be older than the last invalidation of their keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Freshness {
    #[default]
    Unknown,
    /// The writer is ordered with the invalidations: a SQL source, or the holder of a fill token.
    Current,
}

/// What a write has done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteScope {
    WholeValue,
    PartOfValue,
    Deadline,
}

impl Mark {
    /// Returns the mark after a write that has left the key with the deadline `expiry_ms`.
    pub(super) fn after_write(self, scope: WriteScope, freshness: Freshness, expiry_ms: u64, now_ms: u64) -> Self {
        let of_old_value = self.deadline_max.filter(|deadline| *deadline >= now_ms);
        let is_suspect = freshness == Freshness::Unknown && now_ms < self.window_end_ms;
        let of_new_value = is_suspect.then_some(now_ms.saturating_add(SUSPECT_TTL_MS));
        let deadline_max = match scope {
            // A command such as `INCR` stores a whole string that comes from the old one. It keeps the deadline.
            WriteScope::WholeValue => of_old_value.filter(|deadline| expiry_ms <= *deadline).or(of_new_value),
            WriteScope::PartOfValue => of_old_value.or(of_new_value),
            WriteScope::Deadline => of_old_value,
        };
        Self { deadline_max, ..self }
    }

    /// Identifies the mark in the read set of scripts.
    pub(super) fn fingerprint(self) -> u64 {
        Hasher(self.window_end_ms).long(&self.deadline_max.unwrap_or(0).to_le_bytes())
    }
}

impl Timed for Mark {
    fn until_ms(self) -> u64 {
        // A key still exists at its deadline.
        self.window_end_ms.max(self.deadline_max.map_or(0, |deadline| deadline.saturating_add(1)))
    }
}

impl MarkTable {
    pub(super) const fn used_bytes(&self) -> usize {
        self.by_key.bytes()
    }

    /// The time from which [`Keyspace::expire_marks`] has work.
    pub(super) fn next_expiry(&self) -> Option<u64> {
        if self.must_drop_oldest() {
            return Some(0);
        }
        self.by_key.earliest().map(|(until_ms, ..)| until_ms)
    }

    /// Iterates over the marked keys, each with its database.
    pub(super) fn keys(&self) -> impl Iterator<Item = (u8, &Bytes)> {
        (0..DATABASES).flat_map(move |db| self.by_key.database(db).keys().map(move |key| (db, key)))
    }

    fn must_drop_oldest(&self) -> bool {
        self.limits.drops_oldest && self.by_key.bytes() > self.limits.bytes_max
    }
}

impl MarkLimits {
    /// Space for about 180,000 short keys.
    pub(crate) const DEFAULT: Self = Self { window_ms: 10_000, bytes_max: 32 << 20, drops_oldest: false };
}

impl Default for MarkLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Keyspace {
    pub(crate) const fn mark_limits(&self) -> MarkLimits {
        self.accounting.marks.limits
    }

    pub(crate) const fn set_mark_limits(&mut self, limits: MarkLimits) {
        self.accounting.marks.limits = limits;
    }

    /// Whether a command or a transaction may invalidate this many keys now. It may then exceed the limit.
    ///
    /// The last quarter of the table is for small requests, so that they need not wait behind a bulk update.
    pub(crate) fn has_room_for_marks(&self, keys: impl FnOnce() -> usize) -> bool {
        let MarkLimits { bytes_max, drops_oldest, .. } = self.mark_limits();
        let used = self.accounting.marks.used_bytes();
        if drops_oldest || used <= bytes_max - bytes_max / 4 {
            return true;
        }
        let keys = keys();
        keys == 0 || (keys <= SMALL_REQUEST_KEYS && used < bytes_max)
    }

    /// Like [`Self::has_room_for_marks`], for any command with its name and arguments.
    #[inline]
    pub(crate) fn has_marks_for(&self, name: &str, args: &[&[u8]]) -> bool {
        self.has_room_for_marks(|| if name == "invalidate" { args.len() - 1 } else { 0 })
    }

    /// Opens the window of a key. The caller deletes its value.
    pub(crate) fn mark_invalidated(&mut self, db: u8, key: &[u8], now_ms: u64) {
        let window_ms = self.mark_limits().window_ms;
        if window_ms == 0 {
            return;
        }
        self.merge_mark(db, key, Mark { window_end_ms: now_ms.saturating_add(window_ms), deadline_max: None });
        // A speculation must change only the keys in its read set. Its commit makes the space.
        while self.accounting.marks.must_drop_oldest() && !self.is_speculating() {
            self.remove_oldest_mark();
        }
    }

    /// Returns the key's mark, which may have expired.
    pub(super) fn mark(&self, db: u8, key: &[u8]) -> Option<Mark> {
        self.accounting.marks.by_key.database(db).get(key)
    }

    /// Sets a mark, but never shortens the window. Scripts and prepared transactions run at a time before the log's.
    pub(super) fn merge_mark(&mut self, db: u8, key: &[u8], mark: Mark) {
        let window_end_ms = self.mark(db, key).unwrap_or(mark).window_end_ms.max(mark.window_end_ms);
        self.accounting.set_mark(db, key, Some(Mark { window_end_ms, ..mark }));
    }

    /// Removes up to `count` marks that have expired.
    pub(super) fn expire_marks(&mut self, now_ms: u64, count: usize) {
        for _ in 0..count {
            if self.accounting.marks.next_expiry().is_none_or(|due_ms| now_ms < due_ms) {
                break;
            }
            self.remove_oldest_mark();
        }
    }

    fn remove_oldest_mark(&mut self) {
        let Some((_, db, key)) = self.accounting.marks.by_key.earliest() else { return };
        let key = key.clone();
        self.accounting.set_mark(db, &key, None);
    }
}

/// The most keys of a request that may fill the table. It is part of the log format.
const SMALL_REQUEST_KEYS: usize = 100;
/// The longest life of a suspect value. It is part of the log format.
const SUSPECT_TTL_MS: u64 = 1_000;
