//! The cluster version: which formats and operations the members may use. `member/docs/formats.md` has the rules.
//!
//! Each command carries the version that its sender knows, and each group's applied state keeps the highest that it has
//! applied. To raise the version, a member logs a no-op with the higher number in group 0.
//!
//! 1. The version never decreases. Above [`ClusterVersion::ATOMIC_COMMIT`], only an operator raises it, and only if
//!    every member has announced that it understands the new one. A new cluster starts with the newest version of its
//!    first leader.
//! 2. Nothing that a version adds is logged, stored or sent to a peer before the cluster has that version.
//! 3. A binary understands every version from [`ClusterVersion::OLDEST`] to its newest. It stops at the first command,
//!    state or peer with a higher one. It rejects data with a lower one, and leaves that data as it is.

use std::fmt;

/// Numbers the formats of the log, the state and the messages between members. It is not the number of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    /// The lowest version that this binary understands. Development builds with other formats used the numbers below.
    pub const OLDEST: Self = Self(34);
    /// The highest version that this binary understands.
    pub const NEWEST: Self = Self::ATOMIC_COMMIT;
    /// The lowest version that this binary logs. The step to it does not roll: a group takes it with its first command.
    pub const ATOMIC_COMMIT: Self = Self(35);
    /// A version that no release has. With it, a test of a rolling upgrade lets this binary act as its successor.
    pub const TEST: Self = Self(Self::NEWEST.0 + 1);
    /// The highest version whose rows this build can load.
    pub(crate) const READABLE_MAX: Self =
        if cfg!(any(debug_assertions, feature = "testing")) { Self::TEST } else { Self::NEWEST };
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
