//! The ids every crate shares, and the unit of time.
//!
//! They are defined at the bottom of the crate graph to avoid dependencies between the other crates. Each is a newtype,
//! so ids of different kinds cannot be mixed up.

use std::fmt;

use crate::names;

/// One voter's identity: the disk ID, a random non-zero `u64` written to the data directory before the first vote.
///
/// A machine that lost its disk generates a new one, so a vote cast by the old disk can never be confused with one cast
/// by the new. 0 means "no node" in wire formats and never names a node.
///
/// `{}` and `{:?}` print its [name](Self::set_name) if it has one, so logs and errors need no lookup. `{:x}` always prints
/// the number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeId(pub u64);

/// One replicated log and the state machines on top of it. Group 0 always exists and has the system tables.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct GroupId(pub u32);

/// The hash of the sorted (name, disk id) list that formed the cluster; 0 before bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u64);

/// A point on one member's monotonic clock, or a span of it, in nanoseconds.
///
/// Points of different members are never compared. Arithmetic saturates: a clock never makes a machine panic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Nanos(pub u64);

impl NodeId {
    /// Sets the name under which this whole process prints the ID.
    pub fn set_name(self, name: &str) {
        names::set(self.0, name);
    }
}

impl Nanos {
    /// The origin of a member's clock, and the empty span.
    pub const ZERO: Self = Self(0);
    /// Later than anything: "no deadline".
    pub const MAX: Self = Self(u64::MAX);

    /// A span of `ms` milliseconds.
    pub const fn from_millis(ms: u64) -> Self {
        Self(ms.saturating_mul(1_000_000))
    }

    /// A span of `us` microseconds.
    pub const fn from_micros(us: u64) -> Self {
        Self(us.saturating_mul(1_000))
    }

    /// A span of `s` seconds.
    pub const fn from_secs(s: u64) -> Self {
        Self(s.saturating_mul(1_000_000_000))
    }

    /// Whole milliseconds, rounded down.
    pub const fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// `self + span`, at most [`Nanos::MAX`].
    #[must_use]
    pub const fn after(self, span: Self) -> Self {
        Self(self.0.saturating_add(span.0))
    }

    /// `self - earlier`, at least [`Nanos::ZERO`].
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self(self.0.saturating_sub(earlier.0))
    }
}

impl From<std::time::Duration> for Nanos {
    fn from(d: std::time::Duration) -> Self {
        Self(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl From<Nanos> for std::time::Duration {
    fn from(n: Nanos) -> Self {
        Self::from_nanos(n.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match names::get(self.0) {
            Some(name) => f.write_str(&name),
            None => write!(f, "n{self:x}"),
        }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match names::get(self.0) {
            Some(name) => f.write_str(&name),
            None => write!(f, "{self:x}"),
        }
    }
}

impl fmt::LowerHex for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, f)
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g{}", self.0)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{:x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Debug for Nanos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_printed_by_its_name_once_it_has_one() {
        let node = NodeId(0xf0a_8a60_1244_60cb);
        assert_eq!(format!("{node} {:?}", [node]), "f0a8a60124460cb [nf0a8a60124460cb]");
        node.set_name("m2");
        assert_eq!(format!("{node} {:?} {node:x}", [node, NodeId(10)]), "m2 [m2, na] f0a8a60124460cb");
    }
}
