//! Validates the read set of scripts.
//!
//! Lua is not deterministic across members, so replicas never run it. The leader executes scripts speculatively and
//! replicates their writes with a [`ReadSet`]. Replicas validate it before they apply the writes. This is optimistic
//! concurrency control (Kung and Robinson, 1981):
//!
//! 1. The commands run only if every key that the scripts have used is unchanged. Otherwise none of them runs.
//! 2. They run with the scripts' time and seed, so they do to the replica exactly what they did in the speculation.
//! 3. The scripts' time is not the log's. If one of the keys expires between the two, it counts as changed.
//!
//! The leader logs nothing between lending the keyspace and the commit, so the check rarely fails. Safety still depends
//! on it: a leader can be replaced at any time.

use super::ReadSet;
use super::cost::LOOKUP;
use crate::model::databases::TABLES;
use crate::model::keyspace::{Entry, Keyspace, Watch};

impl ReadSet {
    /// A commit is rejected this long after [`Self::now_ms`].
    pub(crate) const AGE_MS_MAX: u64 = 60_000;

    /// Whether everything that the scripts have read is still valid. Takes the log's time before and after this
    /// request.
    pub(crate) fn is_valid(&self, keyspace: &Keyspace, before_ms: u64, after_ms: u64) -> bool {
        // The scripts' time differs from the log's, so a deadline can lie between the two. If the scripts are behind,
        // they have used a key that a client may have seen expired. If they are ahead, they have missed a key that a
        // client may still see. Either way the commit must fail.
        let disputed = self.now_ms.min(after_ms)..self.now_ms.max(before_ms);
        let is_disputed = |entry: &Entry| keyspace.expires_within(entry, &disputed);
        let is_unchanged = |read: &Watch| {
            let db = database(read.db);
            let token_expiry = keyspace.fill(db, &read.key).map(|grant| grant.until_ms.saturating_sub(1));
            keyspace.read_version(db, &read.key, self.now_ms) == read.version
                && !keyspace.stored(db, &read.key).is_some_and(is_disputed)
                && token_expiry.is_none_or(|last_ms| !disputed.contains(&last_ms))
        };
        let is_too_old = after_ms.saturating_sub(self.now_ms) >= Self::AGE_MS_MAX;
        // The wall-clock time has been set meanwhile, so a command such as `EXPIREAT` could have another effect.
        let has_other_wall_offset = self.wall_offset_ms != keyspace.wall_offset_ms().unwrap_or(0);
        if is_too_old || has_other_wall_offset {
            return false;
        }
        let has_same_seed = self.hash_seed.is_none_or(|seed| seed == keyspace.hash_seed());
        if !has_same_seed || !self.reads.iter().all(is_unchanged) {
            return false;
        }
        // The digest is set if the scripts depend on all keys, as with `KEYS`, or on too many to list. Then no key at all
        // may have changed, or have a disputed deadline.
        self.digest.is_none_or(|seen| {
            let mut expired = keyspace.expired(disputed.end).chain(keyspace.with_expired_fields(disputed.end));
            seen == keyspace.digest() && (disputed.is_empty() || !expired.any(is_disputed))
        })
    }

    /// Estimates [`Self::is_valid`] in the unit of [`Budget`](super::Budget).
    pub(super) fn cost(&self) -> u64 {
        2 * LOOKUP * self.reads.len() as u64
    }
}

fn database(number: u32) -> u8 {
    number as u8 % TABLES
}
