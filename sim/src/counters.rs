//! Coverage counters, which show that a simulation reached its rare cases.
//!
//! A run without a leader change does not test leader changes. Counters are summed over all seeds, and a required
//! counter that stays at zero fails the run.

use std::collections::BTreeMap;
use std::fmt;

/// Counts how often each event of interest occurred.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    counts: BTreeMap<&'static str, u64>,
}

/// The required counters that stayed at zero.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("never happened: {}", .0.join(", "))]
pub struct NeverHappened(pub Vec<&'static str>);

impl Counters {
    /// Creates counters that are all zero.
    pub fn new() -> Self {
        Self::default()
    }

    /// Counts `name` once.
    pub fn hit(&mut self, name: &'static str) {
        self.add(name, 1);
    }

    /// Counts `name` `n` times. Adding 0 registers the name, so it shows as zero.
    pub fn add(&mut self, name: &'static str, n: u64) {
        let count = self.counts.entry(name).or_insert(0);
        *count = count.saturating_add(n);
    }

    /// How often `name` happened.
    pub fn of(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Adds each count of `other` to this one's.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (name, n) in &other.counts {
            self.add(name, *n);
        }
    }

    /// Every name with its count, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.counts.iter().map(|(name, n)| (*name, *n))
    }

    /// Checks that each of `names` happened.
    ///
    /// # Errors
    /// Lists the missing names. Run more seeds, or find out why the simulation cannot reach them.
    pub fn require(&self, names: &[&'static str]) -> Result<(), NeverHappened> {
        let missing: Vec<_> = names.iter().copied().filter(|name| self.of(name) == 0).collect();
        if missing.is_empty() { Ok(()) } else { Err(NeverHappened(missing)) }
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (name, n)) in self.iter().enumerate() {
            let gap = if i == 0 { "" } else { " " };
            write!(f, "{gap}{name}={n}")?;
        }
        Ok(())
    }
}

/// Counts that something happened: `sometimes!(counters, "leader_changed")`, or only if a condition holds:
/// `sometimes!(counters, "log_truncated", removed > 0)`. The name is registered either way.
#[macro_export]
macro_rules! sometimes {
    ($counters:expr, $name:literal) => {
        $counters.hit($name)
    };
    ($counters:expr, $name:literal, $condition:expr) => {
        $counters.add($name, u64::from($condition))
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_required_event_that_never_happened_is_reported() {
        let (mut a, mut b) = (Counters::new(), Counters::new());
        sometimes!(a, "leader_changed");
        sometimes!(a, "torn", false);
        sometimes!(b, "leader_changed", true);
        a.merge(&b);
        assert_eq!(a.to_string(), "leader_changed=2 torn=0");
        assert_eq!(a.require(&["leader_changed"]), Ok(()));
        assert_eq!(a.require(&["leader_changed", "torn", "faulty"]), Err(NeverHappened(vec!["torn", "faulty"])));
    }
}
