//! Redis' eviction policies. The leader samples the keys that a policy may evict, and logs its choice (`victims.rs`).

use std::fmt;
use std::str::FromStr;

use super::Stats;

/// What happens above `maxmemory`. It parses from and prints as Redis' names.
///
/// | name | evicts |
/// |---|---|
/// | `noeviction` (default) | nothing: commands that add data fail with OOM |
/// | `allkeys-lru` | the least recently used keys |
/// | `allkeys-lfu` | the least frequently used keys |
/// | `allkeys-random` | random keys |
/// | `volatile-lru`, `volatile-lfu`, `volatile-random` | the same, among the keys with an expiry |
/// | `volatile-ttl` | the key that expires next |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    name: &'static str,
    pub(super) victims: Victims,
    pub(super) order: Order,
}

/// The keys that a policy may evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    None,
    All,
    Volatile,
}

/// Which of those keys go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Recency,
    Frequency,
    Random,
    Expiry,
}

/// The text names no [`Policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be one of the following: {}", POLICIES.map(|policy| policy.name).join(", "))]
#[non_exhaustive]
pub struct UnknownPolicy;

impl Policy {
    pub(crate) const NO_EVICTION: Self = Self { name: "noeviction", victims: Victims::None, order: Order::Random };

    pub(crate) fn evicts(self) -> bool {
        self.victims != Victims::None
    }

    /// Returns the memory of the keys that the policy never evicts.
    pub(crate) const fn pinned_bytes(self, stats: &Stats) -> u64 {
        match self.victims {
            Victims::None => stats.used_bytes,
            Victims::All => 0,
            Victims::Volatile => stats.used_bytes - stats.volatile_bytes,
        }
    }

    pub(super) const fn depends_on_uses(self) -> bool {
        matches!(self.order, Order::Recency | Order::Frequency)
    }
}

impl Victims {
    /// Returns how many a database has, if it has so many keys and so many of those have an expiry.
    pub(super) const fn count(self, keys: u64, volatile_keys: u64) -> u64 {
        match self {
            Self::None => 0,
            Self::All => keys,
            Self::Volatile => volatile_keys,
        }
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
    Policy { name: "volatile-lru", victims: Victims::Volatile, order: Order::Recency },
    Policy { name: "volatile-lfu", victims: Victims::Volatile, order: Order::Frequency },
    Policy { name: "volatile-random", victims: Victims::Volatile, order: Order::Random },
    Policy { name: "volatile-ttl", victims: Victims::Volatile, order: Order::Expiry },
    Policy { name: "allkeys-lru", victims: Victims::All, order: Order::Recency },
    Policy { name: "allkeys-lfu", victims: Victims::All, order: Order::Frequency },
    Policy { name: "allkeys-random", victims: Victims::All, order: Order::Random },
    Policy::NO_EVICTION,
];
