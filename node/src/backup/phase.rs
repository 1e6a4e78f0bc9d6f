//! The long phases of a restore. The commands draw a progress bar for each, and an embedded member shows nothing.

/// A phase, with the total of its work.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only progress bars read the totals"))]
pub(crate) enum Phase {
    ListingArchive,
    Importing { bytes: u64 },
    Replaying { cuts: u64 },
    CheckingBucket { objects: u64 },
}

/// Receives the amount of work that is done. Dropping it ends the phase.
pub(crate) type Meter = Box<dyn Fn(u64) + Sync>;

/// Is called when a phase begins.
pub(crate) type ShowPhase = fn(Phase) -> Meter;

pub(crate) fn hidden(_: Phase) -> Meter {
    Box::new(|_| {})
}
