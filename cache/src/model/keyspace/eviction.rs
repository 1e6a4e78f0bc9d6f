//! Maps Redis' eviction policies onto S3-FIFO.
//!
//! This is the eviction of the memory class. Every key that the [`Policy`] may evict is in the queues of [`S3Fifo`],
//! which picks the victim. `volatile-ttl` uses the index of deadlines instead. In replicated databases the leader
//! samples keys and logs its choice (`victims.rs`).

use std::fmt;
use std::str::FromStr;

use super::entry::Entry;
use super::{Databases, PerDatabase};
use crate::model::s3fifo::S3Fifo;

/// What happens above `maxmemory`. It parses from and prints as Redis' names.
///
/// | name | evicts |
/// |---|---|
/// | `noeviction` (default) | nothing: commands that add data fail with OOM |
/// | `allkeys-lru`, `allkeys-lfu`, `allkeys-random` | any key, by S3-FIFO |
/// | `volatile-lru`, `volatile-lfu`, `volatile-random` | keys with an expiry, by S3-FIFO |
/// | `volatile-ttl` | the key that expires next |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    name: &'static str,
    pub(super) victims: Victims,
}

/// The keys that a policy may evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    None,
    All,
    Volatile,
    NextToExpire,
}

/// The text names no [`Policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be one of the following: {}", POLICIES.map(|policy| policy.name).join(", "))]
#[non_exhaustive]
pub struct UnknownPolicy;

#[derive(Debug, Default)]
pub(super) struct Eviction {
    pub(super) policy: Policy,
    pub(super) queues: S3Fifo,
}

impl Eviction {
    /// Queues all entries that `policy` may evict. O(keys) if that set changes.
    pub(super) fn set_policy(&mut self, policy: Policy, PerDatabase(tables): &mut Databases) {
        if self.policy.victims == policy.victims {
            self.policy = policy;
            return;
        }
        *self = Self { policy, ..Self::default() };
        for (table, db) in tables.iter_mut().zip(0..) {
            for entry in table.iter_mut() {
                entry.usage = Default::default();
                self.update(db, entry, 0);
            }
        }
    }

    /// Updates the queues after a write. The entry had `old_bytes` before, or 0 if it is new.
    pub(super) fn update(&mut self, db: u8, entry: &mut Entry, old_bytes: u64) {
        let evictable = match self.policy.victims {
            // These policies do not use the queues.
            Victims::None | Victims::NextToExpire => return,
            Victims::All => true,
            Victims::Volatile => entry.deadline().is_some(),
        };
        if evictable { self.queues.update(db, entry, old_bytes) } else { self.queues.forget(entry, old_bytes) }
    }
}

impl Policy {
    pub(crate) const NO_EVICTION: Self = Self { name: "noeviction", victims: Victims::None };

    pub(crate) fn evicts(self) -> bool {
        self.victims != Victims::None
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self::NO_EVICTION
    }
}

impl FromStr for Policy {
    type Err = UnknownPolicy;

    fn from_str(name: &str) -> Result<Self, UnknownPolicy> {
        POLICIES.into_iter().find(|policy| policy.name.eq_ignore_ascii_case(name)).ok_or(UnknownPolicy)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

const POLICIES: [Policy; 8] = [
    Policy { name: "volatile-lru", victims: Victims::Volatile },
    Policy { name: "volatile-lfu", victims: Victims::Volatile },
    Policy { name: "volatile-random", victims: Victims::Volatile },
    Policy { name: "volatile-ttl", victims: Victims::NextToExpire },
    Policy { name: "allkeys-lru", victims: Victims::All },
    Policy { name: "allkeys-lfu", victims: Victims::All },
    Policy { name: "allkeys-random", victims: Victims::All },
    Policy::NO_EVICTION,
];

#[cfg(test)]
mod tests {
    use crate::model::keyspace::{Access, Keyspace};

    #[test]
    fn a_shortage_shrinks_an_evicting_keyspace_in_steps_down_to_a_floor() {
        let mut keyspace = Keyspace::new(1);
        keyspace.set_limit(16 << 20, "allkeys-lru".parse().unwrap());
        let mut db = keyspace.view(0, 0, Access::Write);
        for key in 0..4000_u32 {
            db.set(&key.to_le_bytes(), &[b'x'; 1000], None);
        }
        assert_eq!(keyspace.lower_ceiling(), None);

        keyspace.limit_growth(true);
        assert!(keyspace.lower_ceiling().unwrap() > 3 << 20);
        for _ in 0..500 {
            keyspace.lower_ceiling().unwrap();
            assert!(keyspace.perform_evictions());
        }
        assert_eq!(keyspace.lower_ceiling(), Some(2 << 20));
        assert!(!keyspace.exceeds(2 << 20));
    }

    #[test]
    fn an_empty_keyspace_accepts_writes_under_memory_pressure_only_if_it_evicts() {
        for (policy, bytes_max) in [("allkeys-lru", 2 << 20), ("noeviction", 1)] {
            let mut keyspace = Keyspace::new(1);
            keyspace.set_limit(16 << 20, policy.parse().unwrap());
            let present_bytes = keyspace.used_bytes().saturating_sub(1);
            keyspace.limit_growth(true);
            assert_eq!(keyspace.bytes_max, present_bytes.max(bytes_max), "{policy}");
        }
    }

    #[test]
    fn tickets_of_deleted_keys_do_not_pile_up() {
        let mut keyspace = Keyspace::new(1);
        keyspace.set_limit(1 << 30, "allkeys-lru".parse().unwrap());
        let mut db = keyspace.view(0, 0, Access::Write);
        (0..100).for_each(|key| db.set(&[key], b"", None));
        for _ in 0..10_000 {
            db.set(b"lock", b"", None);
            db.delete(b"lock");
        }
        assert!(keyspace.accounting.eviction.queues.tickets() < 300);
    }
}
