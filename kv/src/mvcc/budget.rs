//! Work budgets, which split long operations into time slices so that the caller can interleave other work.

/// How much work one time slice may do before it yields.
///
/// The store has no clock, so it counts instead. One unit is the work of visiting one key in the index, roughly 20 ns.
/// A call with at least one unit makes progress. It exceeds its budget by at most one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Budget(usize);

impl Budget {
    /// Allows `units` of work.
    #[must_use]
    pub(crate) const fn new(units: usize) -> Self {
        Self(units)
    }

    /// Lets any operation run to completion.
    #[must_use]
    pub(crate) const fn unlimited() -> Self {
        Self(usize::MAX)
    }

    /// Whether the work must pause.
    #[must_use]
    pub(crate) const fn is_spent(&self) -> bool {
        self.0 == 0
    }

    pub(super) const fn spend(&mut self, units: usize) {
        self.0 = self.0.saturating_sub(units);
    }

    pub(super) const fn grant(&mut self, units: usize) {
        self.0 = self.0.saturating_add(units);
    }

    pub(super) const fn covers(&self, units: usize) -> bool {
        self.0 >= units
    }
}

/// What each kind of work costs, in units.
pub(super) mod cost {
    /// Visiting the next key of the index.
    pub(crate) const KEY: usize = 1;
    /// A search or an insertion in a tree in memory.
    pub(crate) const TREE: usize = 8;
    /// Deleting a key that was just visited.
    pub(crate) const DELETE: usize = 2;
    /// Writing one put.
    pub(crate) const WRITE: usize = 24;
    /// Finding a row on disk, with its page in the operating system's cache.
    pub(crate) const SEEK: usize = 96;

    /// Reading or decoding a row of this size once it is found.
    pub(crate) const fn row(bytes: usize) -> usize {
        8 + bytes / 64
    }
}
