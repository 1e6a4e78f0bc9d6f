//! The limits that all clients share, and how much of each is in use.
//!
//! Each crate declares its limits with [`limits!`](crate::limits!). A row gives a limit its metrics, its warning
//! and optionally a setting. `docs/reference/limits.md` says what a client sees at each.
//!
//! 1. A limit with a number decides the result of entries, so it is replicated: the leader of each group logs its own
//!    value, and stores see only the logged one. The number is never reused.
//! 2. A replicated limit that was never logged has its default. So that default is part of the log's format.
//! 3. The other limits are local to a member.
//!
//! The fixed size limits of a write derive from [`REQUEST_BYTES_CEILING`]. [`memory`] has the budget for memory, and
//! [`footprint`] the limit that a store's replicas share.

pub mod footprint;
pub mod memory;
mod sizes;

use std::collections::BTreeMap;

pub(crate) use self::sizes::backlog_bytes_max;
pub use self::sizes::{MESSAGE_BYTES_MAX, REQUEST_BYTES_CEILING, TRANSACTION_BYTES_MAX, WRITE_BYTES_MAX};
use crate::settings::{Key, shared};

/// Declares a constant for each row, and the list `ALL` of them.
///
/// A row is `NAME [number] "name" flag "flag" default unit, "help";`. The number, the flag and the unit are optional.
/// Give a flag only to a count that an operator can choose.
#[macro_export]
macro_rules! limits {
    ($($name:ident [$($number:literal)?] $path:literal $(flag $flag:literal)? $default:literal $($unit:ident)?, $help:literal;)*) => {
        $(
            #[doc = $help]
            pub const $name: $crate::limits::Limit = $crate::limits::Limit {
                number: $crate::limits!(@option $($number)?),
                name: $path,
                flag: $crate::limits!(@option $($flag)?),
                default: $default $(* $crate::limits!(@bytes $unit))?,
                default_text: concat!($default $(, stringify!($unit))?),
                help: $help,
            };
        )*

        /// Every limit of this module, in the order of `--help`.
        pub const ALL: &[$crate::limits::Limit] = &[$($name,)*];
    };
    (@option) => { None };
    (@option $value:literal) => { Some($value) };
    (@bytes KiB) => { (1 << 10) };
    (@bytes MiB) => { (1 << 20) };
    (@bytes GiB) => { (1 << 30) };
}

// The member's own numbers are 1 to 9.
limits! {
    WAITING_REQUESTS [] "node.waiting_requests_max" 20_000,
        "Maximum number of requests of all stores that wait for a leader or a quorum";
    WAITING_BYTES [] "node.waiting_bytes_max" 128 MiB,
        "Maximum size of the writes of all stores that wait; it is raised to twice the largest request";
    RESPONSE_BYTES [] "node.response_bytes_max" 3 GiB, "Maximum memory of the responses of all ports, until they are sent";
    AUTH_RECORDS [1] "auth.records_max" 10_000, "Maximum number of users, and of roles";
}

/// A limit that all clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// Identifies a replicated limit in the log. No two limits of a member may have the same; those from 1,000 on are
    /// free.
    pub number: Option<u32>,
    /// The limit's name in metrics, and the path of its setting if it has one. The name of a size contains `bytes`.
    pub name: &'static str,
    /// The flag of its setting, without leading dashes. An internal limit has none.
    pub flag: Option<&'static str>,
    /// A count, or a size in bytes.
    pub default: u64,
    /// The default as a person would write it.
    pub default_text: &'static str,
    /// One sentence, without a full stop.
    pub help: &'static str,
}

impl Limit {
    /// Returns the limit's setting, or `None` for an internal limit.
    pub fn key(&self) -> Option<Key> {
        Some(Key { help: self.help, ..shared(self.name, self.flag?, self.default_text) })
    }
}

/// A value for each [`Limit`]: the default, unless another was set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitValues {
    replicated: LoggedLimits,
    local: BTreeMap<&'static str, u64>,
}

impl LimitValues {
    /// Returns a count, or a size in bytes.
    pub fn get(&self, limit: Limit) -> u64 {
        let value = limit.number.map_or_else(|| self.local.get(limit.name), |n| self.replicated.values.get(&n));
        value.copied().unwrap_or(limit.default)
    }

    /// Like [`get`](Self::get), for comparison with a length.
    pub fn len(&self, limit: Limit) -> usize {
        self.get(limit).try_into().unwrap_or(usize::MAX)
    }

    /// Replaces one value.
    pub fn set(&mut self, limit: Limit, value: u64) {
        match limit.number {
            // A default is never logged, so members that differ only in how they spell it agree.
            Some(number) if value == limit.default => {
                self.replicated.values.remove(&number);
            }
            Some(number) => {
                self.replicated.values.insert(number, value);
            }
            None => {
                self.local.insert(limit.name, value);
            }
        }
    }

    pub(crate) const fn replicated(&self) -> &LoggedLimits {
        &self.replicated
    }
}

/// The replicated limits that differ from their defaults, by number.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LoggedLimits {
    #[prost(btree_map = "uint32, uint64", tag = "1")]
    values: BTreeMap<u32, u64>,
}

impl LoggedLimits {
    /// Returns these values, and the defaults of all other limits.
    pub(crate) fn values(&self) -> LimitValues {
        LimitValues { replicated: self.clone(), local: BTreeMap::new() }
    }
}

/// How much of each limit is in use, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage(BTreeMap<&'static str, Level>);

/// The use of one limit, in its own unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// The amount in use. It may exceed `max`, for example after the limit was lowered.
    pub used: u64,
    /// The limit in effect.
    pub max: u64,
}

impl Level {
    /// Whether at least this share is in use.
    pub const fn reaches_percent(self, percent: u8) -> bool {
        self.used as u128 * 100 >= self.max as u128 * percent as u128
    }
}

impl Usage {
    /// Records the use of a limit. If each group has its own, the fullest group counts.
    pub fn record(&mut self, name: &'static str, used: u64, max: u64) {
        let level = self.0.entry(name).or_insert(Level { used, max });
        // This compares the two fractions without dividing.
        if u128::from(used) * u128::from(level.max) > u128::from(level.used) * u128::from(max) {
            *level = Level { used, max };
        }
    }

    /// Lists the limits by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Level)> + '_ {
        self.0.iter().map(|(name, level)| (*name, *level))
    }
}

/// One consumer of a shared resource may hold this many times what is still free. So the largest consumer is rejected
/// first, and capacity remains for the others (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
pub const SHARE: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_group_is_reported() {
        let mut usage = Usage::default();
        [(5, 10), (7, 100), (3, 4)].into_iter().for_each(|(used, max)| usage.record("x", used, max));
        assert_eq!(usage.iter().collect::<Vec<_>>(), [("x", Level { used: 3, max: 4 })]);
    }
}
