//! The properties of a command, as `COMMAND INFO` reports them.
//!
//! The command table gives each command a set. The server uses some of them, such as `WRITE` and `DENYOOM`, to route
//! and reject commands. Others only mirror what Redis reports.

/// A set of properties of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(pub(crate) u32);

impl Flags {
    /// The command may change data.
    pub(crate) const WRITE: Self = Self(1 << 0);
    /// The command reads data and changes none.
    pub(crate) const READONLY: Self = Self(1 << 1);
    /// The command may add data, so it is rejected above `maxmemory`.
    pub(crate) const DENYOOM: Self = Self(1 << 2);
    /// The command is meant for operators.
    pub const ADMIN: Self = Self(1 << 3);
    /// The command concerns channels.
    pub(crate) const PUBSUB: Self = Self(1 << 4);
    /// A script may not call it.
    pub(crate) const NOSCRIPT: Self = Self(1 << 5);
    /// The command may wait for another client.
    pub const BLOCKING: Self = Self(1 << 6);
    /// The command is allowed while data is loading.
    pub(crate) const LOADING: Self = Self(1 << 7);
    /// The command is allowed on a replica with stale data.
    pub(crate) const STALE: Self = Self(1 << 8);
    /// `MONITOR` does not show it.
    pub(crate) const SKIP_MONITOR: Self = Self(1 << 9);
    /// `SLOWLOG` does not record it.
    pub(crate) const SKIP_SLOWLOG: Self = Self(1 << 10);
    /// The command takes constant or logarithmic time per argument.
    pub(crate) const FAST: Self = Self(1 << 11);
    /// The command is allowed before `AUTH`.
    pub(crate) const NO_AUTH: Self = Self(1 << 12);
    /// The command takes keys, but also runs without any.
    pub(crate) const NO_MANDATORY_KEYS: Self = Self(1 << 13);
    /// The command is rejected inside `MULTI`.
    pub(crate) const NO_MULTI: Self = Self(1 << 15);
    /// The positions of its keys depend on its arguments.
    pub const MOVABLEKEYS: Self = Self(1 << 16);
    /// The command is allowed while a script runs too long.
    pub(crate) const ALLOW_BUSY: Self = Self(1 << 17);
    /// The command is in the ACL category `@keyspace`, although its group and other flags do not imply that.
    pub(crate) const KEYSPACE: Self = Self(1 << 18);
    /// The command is in the ACL category `@connection`, although its group and other flags do not imply that.
    pub(crate) const CONNECTION: Self = Self(1 << 19);
    /// The command is in the ACL category `@dangerous`, although its group and other flags do not imply that.
    pub(crate) const DANGEROUS: Self = Self(1 << 20);

    /// Whether all of `other` is set.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Iterates over Redis' names of the flags, in Redis' order.
    pub fn names(self) -> impl Iterator<Item = &'static str> + Clone {
        NAMES.into_iter().zip(0..).filter_map(move |(name, bit)| self.contains(Self(1 << bit)).then_some(name))
    }
}

/// Redis' names by bit number. The later bits are not reported.
const NAMES: [&str; 18] = [
    "write",
    "readonly",
    "denyoom",
    "admin",
    "pubsub",
    "noscript",
    "blocking",
    "loading",
    "stale",
    "skip_monitor",
    "skip_slowlog",
    "fast",
    "no_auth",
    "no_mandatory_keys",
    "no_async_loading",
    "no_multi",
    "movablekeys",
    "allow_busy",
];
