//! Bugs that the simulation of whole members must find. Production builds exclude them.

use std::cell::Cell;

/// A broken rule of [placement](crate::placement), of the transactions across groups, or of the clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A replica votes under its disk's ID. After it was erased, it returns without its promises, and as an initial
    /// member.
    ReplicaIdReused,
    /// A member erases replicas by a table that is not durable yet. After a crash, the older table revives them.
    EraseBeforeDurable,
    /// Group 0 forgets a commit when the first of its groups has finished it. A group that still has it prepared then
    /// aborts it.
    DecisionForgottenEarly,
    /// The cache's part of a transaction commits although one of its commands fails.
    HalfCommit,
    /// A member adopts the latest log time that any peer reports.
    FastestClockWins,
}

impl Mutant {
    /// All members that `run` steps on this thread have the bug.
    pub fn inject<T>(self, run: impl FnOnce() -> T) -> T {
        INJECTED.set(Some(self));
        let result = run();
        INJECTED.set(None);
        result
    }

    /// Whether this thread is inside [`Self::inject`] of this bug.
    pub fn is_injected(self) -> bool {
        INJECTED.get() == Some(self)
    }
}

thread_local! {
    // Not a setting: it would have to pass through the replicated tables.
    static INJECTED: Cell<Option<Mutant>> = const { Cell::new(None) };
}
