//! Redis' eviction policies. The leader samples the keys that a policy may evict, and logs its choice (`victims.rs`).

use std::fmt;
use std::str::FromStr;

/// What happens above `maxmemory`. It parses from and prints as Redis' names.
///
/// | name | evicts |
/// |---|---|
/// | `noeviction` (default) | nothing: commands that add data fail with OOM |
/// | `allkeys-lru`, `allkeys-lfu`, `allkeys-random` | any key, the least used first |
/// | `volatile-lru`, `volatile-lfu`, `volatile-random` | keys with an expiry, the least used first |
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
