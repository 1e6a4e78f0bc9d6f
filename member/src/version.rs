//! The cluster version: which formats and operations the members may use. `member/docs/formats.md` has the rules.
//!
//! Each command carries the version that its sender knows, and each group's applied state keeps the highest that it has
//! applied. To raise the version, a member logs a no-op with the higher number in group 0.
//!
//! 1. The version never decreases. Only an operator raises it, and only if every member has announced that it
//!    understands the new one. A new cluster starts with the newest version of its first leader.
//! 2. Nothing that a version adds is logged, stored or sent to a peer before the cluster has that version.
//! 3. A binary understands every version from [`ClusterVersion::OLDEST`] to its newest. It stops at the first command,
//!    state or peer with a higher one. It rejects a data directory or backup with a lower one. The data stays as it is.

use std::fmt;

/// Numbers the formats of the log, the state and the messages between members. It is not the number of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    /// The lowest version that this binary understands. Development builds with other formats used the numbers below.
    pub const OLDEST: Self = Self(29);
    /// The cluster can have a name.
    pub const CLUSTER_NAME: Self = Self(30);
    /// A fence belongs to one attempt to promote a standby, and can be lifted.
    pub const SWITCHOVER: Self = Self(31);
    /// The cluster's state has the archive's recipients.
    pub const ARCHIVE_RECIPIENTS: Self = Self(31);
    /// The queue records what a rewind has skipped and interrupted. A cluster that is created with this version has
    /// short revisions after a rewind.
    pub const REWIND_GAPS: Self = Self(31);
    /// The highest version that this binary understands.
    pub const NEWEST: Self = Self::REWIND_GAPS;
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
