//! Eviction: the leader picks keys, and every replica deletes those that the log names.
//!
//! The leader calls `pick_victims` when memory is full, and each replica calls `evict` when it applies the entry. A
//! sample is the keys in a range of hashes. The hand is where the next range begins. It rotates as in the CLOCK
//! algorithm, so every key has its turn in a sample.
//!
//! Only one replica sees a read, so replicas that evicted on their own would choose different keys. The leader takes a
//! sample, as Redis does, and ranks it by the policy and by what it knows of the keys' use (`usage.rs`). It skips orphan
//! keys.
//!
//! If several groups share the limit, `eviction_rank` tells which of them has the keys that should go first.

use std::cmp::Reverse;

use super::entry_meta::TICK_MS;
use super::eviction::{Order, Policy, Victims};
use super::{Entry, Keyspace, Watch};
use crate::model::databases::DATABASES;
use crate::model::hash::Rng;
use crate::model::table::Item;

impl Keyspace {
    /// How far writes may exceed the memory limit while the leader evicts. It is 0 if no key can be evicted.
    pub(crate) fn headroom(&self) -> u64 {
        if self.has_victims() { HEADROOM_BYTES } else { 0 }
    }

    /// Whether the policy allows any key to be evicted.
    pub(crate) fn has_victims(&self) -> bool {
        let victims = self.accounting.policy.victims;
        let has_victims = |db| victims.count(self.databases[db].len() as u64, self.accounting.volatile[db]) > 0;
        self.accounting.policy.evicts() && (0..DATABASES).any(has_victims)
    }

    /// Estimates the highest rank in the quarter of the evictable bytes that would go first. Returns `None` if no key can
    /// be evicted.
    ///
    /// Unlike the ranks of `pick_victims`, it is comparable between keyspaces. Versions are not, so `written_ms` must
    /// return the time at which one was written.
    pub(crate) fn eviction_rank(&self, now_ms: u64, written_ms: impl Fn(u64) -> u64) -> Option<u64> {
        let Policy { victims, order, .. } = self.accounting.policy;
        let mut sample = Vec::new();
        if order != Order::Expiry {
            // The next victims are at the hand. The range begins earlier if the highest hash would cut it short.
            let last_start = (1u64 << 32).saturating_sub(self.sample_width(RANK_SAMPLE_KEYS));
            let start = self.accounting.victim_hand.min(last_start.try_into().unwrap_or(u32::MAX));
            sample = self.sample(start, RANK_SAMPLE_KEYS).0;
            sample.retain(|(_, entry)| victims == Victims::All || entry.deadline().is_some());
        }
        if sample.is_empty() && victims != Victims::None {
            sample = self.next_to_expire(RANK_SAMPLE_KEYS);
        }

        let rank = |entry: &Entry| {
            let last_use = self.last_use(entry, now_ms, written_ms(entry.version()));
            match order {
                Order::Recency => last_use | u64::from(entry.usage.is_reused()) << REUSED_BIT,
                Order::Frequency => last_use | u64::from(entry.decayed_usage(now_ms).count()) << 56,
                // Each group then loses keys at the rate at which it gets them, as it would to a random choice among all.
                Order::Random => last_use,
                Order::Expiry => self.expiry(entry).unwrap_or(u64::MAX),
            }
        };
        let mut ranked = Vec::from_iter(sample.into_iter().map(|(_, entry)| (rank(entry), entry.bytes())));
        ranked.sort_unstable();
        let mut left = ranked.iter().map(|(_, bytes)| bytes).sum::<u64>() / 4;
        for (rank, bytes) in ranked {
            if bytes > left {
                return Some(rank);
            }
            left -= bytes;
        }
        None
    }

    /// Ranks a key by its last access. One that this replica has only loaded counts as written at that time. Otherwise a
    /// group whose leader has restarted would lose its keys before any other group.
    fn last_use(&self, entry: &Entry, now_ms: u64, written_ms: u64) -> u64 {
        if let Some(idle_ticks) = entry.meta.idle_ticks(now_ms) {
            return use_rank((now_ms / TICK_MS).saturating_sub(idle_ticks), written_ms);
        }
        // Not `now_ms`: the keys of a group that never gets a command must age too.
        let loaded_at_ms = self.loaded_at_ms.unwrap_or(written_ms);
        use_rank(loaded_at_ms / TICK_MS, loaded_at_ms)
    }

    /// Returns keys that together hold about `bytes`, or as many as one log entry should name. It changes nothing
    /// replicated. Each `Watch` is just a key with its version, and has nothing to do with the command `WATCH`.
    pub(crate) fn pick_victims(&mut self, mut bytes: u64, now_ms: u64) -> Vec<Watch> {
        let Policy { victims, order, .. } = self.accounting.policy;
        let mut rng = Rng(self.use_tracker.next_random());
        let hand = self.accounting.victim_hand;
        let (mut sample, next) =
            if order == Order::Expiry { (Vec::new(), hand) } else { self.sample(hand, SAMPLE_KEYS) };
        sample.retain(|(_, entry)| victims == Victims::All || entry.deadline().is_some());
        match order {
            Order::Recency => sample.sort_by_cached_key(|(_, entry)| recency(entry, now_ms)),
            Order::Frequency => sample.sort_by_cached_key(|(_, entry)| frequency(entry, now_ms)),
            Order::Random => sample.sort_by_cached_key(|_| rng.next()),
            Order::Expiry => {}
        }

        // Only the first quarter may be evicted.
        sample.truncate(sample.len().div_ceil(4));
        // `volatile-ttl` takes no sample. Under the other `volatile` policies, the sample may have no key with a
        // deadline. In both cases the keys that expire first are evicted.
        if sample.is_empty() && victims != Victims::None {
            sample = self.next_to_expire(SAMPLE_KEYS / 4);
        }

        let mut picked = Vec::new();
        let mut key_bytes = 0;
        for (db, entry) in sample {
            if bytes == 0 || key_bytes > KEY_BYTES_MAX {
                break;
            }
            bytes = bytes.saturating_sub(entry.bytes());
            key_bytes += entry.name().len();
            picked.push(Watch { db: db.into(), key: entry.name().to_vec().into(), version: entry.version() });
        }
        self.accounting.victim_hand = next;
        picked
    }

    /// Deletes the key, unless it has been written since it was picked or its hash slot has moved away.
    pub(crate) fn evict(&mut self, Watch { db, key, version }: &Watch) {
        let Some(db) = (0..DATABASES).find(|number| u32::from(*number) == *db) else { return };
        let Ok(place) = self.databases[db].search(self.hasher.short(key), key) else { return };
        if self.databases[db][place].version() == *version && !self.is_foreign(db, key) {
            self.discard_evicted(db, place);
        }
    }

    /// Returns the keys of all databases in a range of hashes that begins at `hand`, and where the next range begins.
    fn sample(&self, hand: u32, count: usize) -> (Vec<(u8, &Entry)>, u32) {
        // `None` if the range reaches the highest hash. The hand then starts again at 0.
        let end = u32::try_from(u64::from(hand) + self.sample_width(count)).ok();
        let of = |db| {
            let entries = self.databases[db].iter_from(hand).take(2 * count);
            entries.take_while(move |entry| end.is_none_or(|end| entry.hash() < end)).map(move |entry| (db, entry))
        };
        let sample = (0..DATABASES).flat_map(of).filter(|(db, entry)| !self.is_orphan(*db, entry));
        (sample.collect(), end.unwrap_or(0))
    }

    /// Hashes are spread evenly, so a range of this width has about `count` keys.
    fn sample_width(&self, count: usize) -> u64 {
        let keys: u64 = (0..DATABASES).map(|db| self.database_len(db)).sum();
        ((count as u64) << 32) / keys.max(1)
    }

    /// Returns the keys with the earliest deadlines, each with its database.
    fn next_to_expire(&self, count: usize) -> Vec<(u8, &Entry)> {
        let of = |db| {
            let table = &self.databases[db];
            self.accounting.deadlines.of_table(db, count).filter_map(move |(deadline, hash)| {
                Some((db, &table[table.find(hash, |entry| entry.deadline() == Some(deadline))?]))
            })
        };
        let mut keys: Vec<_> = (0..DATABASES).flat_map(of).filter(|(db, e)| !self.is_orphan(*db, e)).collect();
        keys.sort_by_key(|(_, entry)| self.expiry(entry));
        keys.truncate(count);
        keys
    }
}

/// The rank of a key under LRU, lowest first. The last write breaks ties. A key that this replica has only loaded counts as
/// the oldest.
fn recency(entry: &Entry, now_ms: u64) -> (Reverse<u64>, u8, u64) {
    let idle_ticks = entry.meta.idle_ticks(now_ms).unwrap_or(u64::MAX);
    (Reverse(idle_ticks), entry.usage.count(), entry.version())
}

/// The rank of a key under LFU, lowest first.
fn frequency(entry: &Entry, now_ms: u64) -> (u8, (Reverse<u64>, u8, u64)) {
    (entry.decayed_usage(now_ms).count(), recency(entry, now_ms))
}

/// Has the tick of a key's last access above [`REUSED_BIT`]. Below that bit is how close to the end of the tick the key
/// was written.
fn use_rank(tick: u64, written_ms: u64) -> u64 {
    let age_ms = ((tick + 1) * TICK_MS).saturating_sub(written_ms);
    tick << (REUSED_BIT + 1) | ((1u64 << REUSED_BIT) - 1).saturating_sub(age_ms)
}

/// The bit of a rank that is set for a key with several recent accesses.
const REUSED_BIT: u32 = 20;
const RANK_SAMPLE_KEYS: usize = 512;
const SAMPLE_KEYS: usize = 8192;
/// The limit on the names in one log entry.
const KEY_BYTES_MAX: usize = 256 << 10;
const HEADROOM_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::super::{Access, ExportPhase};
    use super::*;
    use crate::model::partition::SlotSet;

    fn written_at(now_ms: u64) -> Keyspace {
        let mut keyspace = Keyspace::new(1);
        keyspace.accounting.policy = "allkeys-lru".parse().unwrap();
        keyspace.view(0, now_ms, Access::Write).set(b"k", b"", None);
        keyspace
    }

    #[test]
    fn loaded_keys_rank_between_those_used_before_and_after_the_load() {
        let mut source = written_at(0);
        let mut loaded = Keyspace::new(2);
        loaded.accounting.policy = source.accounting.policy;
        loaded.import(&source.begin_export(7, SlotSet::all()));
        loaded.import(&source.export(7, 0, ExportPhase::Final).unwrap());

        let rank = |keyspace: &Keyspace, written_ms| keyspace.eviction_rank(900_000, |_| written_ms).unwrap();
        let between = rank(&written_at(100_000), 100_000)..rank(&written_at(300_000), 300_000);
        assert!(between.contains(&rank(&loaded, 200_000)), "before the first command");
        loaded.loaded_at_ms = Some(200_000);
        assert!(between.contains(&rank(&loaded, 800_000)));
    }
}
