//! Repair of a corrupt log from the leader: finds the intact prefix at a restart, and tracks the repair.
//!
//! A hole is a range of entries that were once durable and can no longer be read. Each protocol fetches the
//! replacements with its own messages.
//!
//! ```text
//!  base      applied          first hole          upto
//!   │ ───────── │ ──── intact ──── │ ? ? │ ─ ? ─── │
//!               used as the log    stays on disk until the first write truncates it
//! ```
//! Corruption at or below the durably applied index needs no repair. The log is then released up to that index, or
//! reset if the hole spans it. Otherwise the replica fetches everything from the first hole onwards from the leader, in
//! batches. Its first write of any kind truncates the corrupt suffix and records `upto`, the former end of the log.
//!
//! 1. Corrupt entries are never reported as missing (G12). The replica does not acknowledge, vote or campaign until it
//!    has all entries ≤ `upto` again, or the entire log of the leader of its epoch.
//! 2. Committed entries therefore survive. An election quorum without this replica intersects the commit quorum in
//!    another replica, so the new leader has them.
//! 3. `upto` survives a restart. Entries from the first hole onwards are never applied or recovered, and neither are
//!    the configurations among them.
//! 4. A leader's response counts only if this boot requested it. An older response may describe a shorter log.
//!
//! Protocol-aware recovery (Alagappan and others, FAST 2018) distinguishes a hole from the end of the log in the same
//! way. It repairs single entries from any peer; this implementation needs a leader.

use triune_storage::{EpochRange, Index, Position};
use triune_transport::Nanos;

use super::Batch;
#[cfg(feature = "check")]
use super::StateHash;
use crate::{PullKind, Recovered};

/// The usable part of a recovered log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Intact {
    /// The log starts after this.
    pub(crate) base: Position,
    /// The epochs of the usable entries, without gaps.
    pub(crate) runs: Vec<EpochRange>,
    /// The first corrupt index and the former end of the log, if entries must be fetched again.
    pub(crate) lost: Option<(Index, Index)>,
}

/// Finds the usable part of a log with holes.
pub(crate) fn intact(from: &Recovered) -> Intact {
    // A state from before the start of the log covers none of its entries.
    let applied =
        from.applied.as_ref().map(|descriptor| descriptor.position).filter(|applied| applied.index >= from.base.index);
    let applied = applied.unwrap_or(from.base);
    let run_ends = from.runs.iter().map(|run| run.last);
    let hole_ends = from.holes.iter().map(|(_, last)| *last);
    let former_last = run_ends.chain(hole_ends).max().unwrap_or_default();

    let hole_spans_applied = from.holes.iter().any(|(first, last)| *first <= applied.index && applied.index <= *last);
    if hole_spans_applied {
        // Later entries may not continue the applied state, so the log is reset to the applied position. If the hole
        // stayed, new entries after it would be lost again at the next start.
        let lost = (applied.index < former_last).then_some((applied.index.next(), former_last));
        return Intact { base: from.base, runs: Vec::new(), lost };
    }

    // A crash can come after a snapshot is installed and before the log is reset to it. The log then has another epoch
    // at the applied index, or no entry, and recovery resets it.
    let run_at_applied = from.runs.iter().find(|run| run.first <= applied.index && applied.index <= run.last);
    let log_has_applied = applied == from.base || run_at_applied.is_some_and(|run| run.epoch == applied.epoch);
    let has_hole_below_applied = from.holes.iter().any(|(first, _)| *first <= applied.index);
    let base = if has_hole_below_applied && log_has_applied { applied } else { from.base };

    // The usable entries lie between the base and the first hole above it.
    let hole = from.holes.iter().find(|(_, last)| *last > base.index);
    let first_corrupt = hole.map(|(first, _)| (*first).max(base.index.next()));
    let clip = |run: &EpochRange| {
        let last = first_corrupt.map_or(run.last, |first| run.last.min(first.prev()));
        let run = EpochRange { first: run.first.max(base.index.next()), last, ..*run };
        (run.first <= run.last).then_some(run)
    };
    let runs = from.runs.iter().filter_map(clip).collect();

    // If the log is missing the applied position, that reset discards the entries after the hole anyway.
    let lost = first_corrupt.filter(|_| log_has_applied).map(|first| (first, former_last));
    Intact { base, runs, lost }
}

/// A log that is being repaired.
#[derive(Clone, Debug)]
pub(crate) struct Repair {
    /// The repair target: the end of the log before the corruption.
    upto: Index,
    /// The first corrupt index that is still on disk.
    stale_from: Option<Index>,
    /// The pending request to the leader, and when it was sent.
    #[cfg_attr(
        not(any(feature = "raft", feature = "paxos")),
        allow(dead_code, reason = "Zab repairs by synchronizing")
    )]
    request: Option<(PullKind, Nanos)>,
}

impl Repair {
    /// Starts the repair of a log that ended at `upto` and is corrupt from `stale_from` on.
    const fn new(upto: Index, stale_from: Option<Index>) -> Self {
        Self { upto, stale_from, request: None }
    }

    /// Returns the repair for a log that ends at `last`, from newly `lost` entries or an unfinished repair `marked` in
    /// the hard state.
    pub(crate) fn from_recovery(lost: Option<(Index, Index)>, marked: Index, last: Index) -> Option<Self> {
        let upto = lost.map_or(marked, |(_, upto)| upto.max(marked));
        (upto > last).then(|| Self::new(upto, lost.map(|(first, _)| first)))
    }

    /// The index that the log must reach again.
    pub(crate) const fn upto(&self) -> Index {
        self.upto
    }

    /// Truncates the corrupt part in this step's write, which also stores the repair target.
    pub(crate) fn truncate_corrupt_suffix(&mut self, batch: &mut Batch) {
        let Some(stale) = self.stale_from.take() else {
            return;
        };
        batch.hard_state_changed = true;
        // A reset leaves nothing to truncate.
        if batch.reset.is_none() {
            batch.truncate_from = Some(batch.truncate_from.map_or(stale, |from| from.min(stale)));
        }
    }

    /// Returns the request to send to the leader now, if any, and records it. A probe follows after each `timeout`.
    #[cfg(any(feature = "raft", feature = "paxos"))]
    pub(crate) fn try_begin_request(&mut self, now: Nanos, timeout: Nanos) -> Option<PullKind> {
        let kind = match self.request {
            None => PullKind::Entries,
            Some((_, at)) if now.since(at) >= timeout => PullKind::Probe,
            Some(_) => return None,
        };
        self.request = Some((kind, now));
        Some(kind)
    }

    /// Handles a response whose new entries are in `batch`. The next request is due after progress, or if a probe has
    /// found a loss. After any other response it would start a busy loop.
    #[cfg(any(feature = "raft", feature = "paxos"))]
    pub(crate) fn on_response(&mut self, batch: &Batch) {
        if !batch.entries.is_empty() || matches!(self.request, Some((PullKind::Probe, _))) {
            self.allow_next_request();
        }
    }

    /// Allows the next request, after a response or a leader change.
    #[cfg(any(feature = "raft", feature = "paxos"))]
    pub(crate) const fn allow_next_request(&mut self) {
        self.request = None;
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { upto, stale_from, request } = self;
        hash.index(*upto);
        hash.option(*stale_from, StateHash::index);
        hash.option(*request, |hash, (kind, at)| {
            hash.number(kind as u64);
            hash.age(at);
        });
    }
}

#[cfg(test)]
mod tests {
    use triune_storage::Epoch;

    use super::*;
    use crate::{Configuration, SnapshotDescriptor};

    fn run(epoch: u64, first: u64, last: u64) -> EpochRange {
        EpochRange { epoch: Epoch(epoch), first: Index(first), last: Index(last) }
    }

    struct Expected<'a> {
        base: u64,
        runs: &'a [EpochRange],
        lost: Option<(u64, u64)>,
    }

    fn check(runs: &[EpochRange], holes: &[(u64, u64)], applied: Position, expected: Expected<'_>) {
        let descriptor =
            SnapshotDescriptor { position: applied, config: Configuration::default(), config_index: Index::ZERO };
        let from = Recovered {
            runs: runs.to_vec(),
            holes: holes.iter().map(|(first, last)| (Index(*first), Index(*last))).collect(),
            applied: Some(descriptor),
            ..Recovered::default()
        };
        let Expected { base, runs, lost } = expected;
        let lost = lost.map(|(first, last)| (Index(first), Index(last)));
        let from_recovery = intact(&from);
        assert_eq!(from_recovery.base.index, Index(base));
        assert_eq!(from_recovery.runs, runs);
        assert_eq!(from_recovery.lost, lost);
    }

    #[test]
    fn without_holes_all_counts() {
        check(
            &[run(1, 1, 4), run(2, 5, 9)],
            &[],
            Position::new(1, 3),
            Expected { base: 0, runs: &[run(1, 1, 4), run(2, 5, 9)], lost: None },
        );
    }

    #[test]
    fn corruption_below_the_applied_index_is_ignored() {
        check(
            &[run(1, 1, 2), run(1, 5, 6), run(2, 7, 9)],
            &[(3, 4)],
            Position::new(1, 6),
            Expected { base: 6, runs: &[run(2, 7, 9)], lost: None },
        );
    }

    #[test]
    fn from_the_first_hole_above_on_nothing_counts() {
        let runs = [run(1, 1, 4), run(2, 7, 9)];
        check(&runs, &[(5, 6)], Position::new(1, 3), Expected { base: 0, runs: &[run(1, 1, 4)], lost: Some((5, 9)) });
        check(
            &runs,
            &[(5, 6), (10, 12)],
            Position::new(1, 3),
            Expected { base: 0, runs: &[run(1, 1, 4)], lost: Some((5, 12)) },
        );
        check(
            &[run(1, 2, 4), run(2, 7, 9)],
            &[(1, 1), (5, 6)],
            Position::new(1, 3),
            Expected { base: 3, runs: &[run(1, 4, 4)], lost: Some((5, 9)) },
        );
    }

    #[test]
    fn a_hole_around_what_is_applied_leaves_nothing() {
        check(
            &[run(1, 1, 2), run(2, 7, 9)],
            &[(3, 6)],
            Position::new(1, 4),
            Expected { base: 0, runs: &[], lost: Some((5, 9)) },
        );
        check(&[run(1, 1, 2)], &[(3, 6)], Position::new(1, 6), Expected { base: 0, runs: &[], lost: None });
    }

    #[test]
    fn a_log_that_is_to_be_reset_is_left_to_that() {
        check(
            &[run(1, 1, 4)],
            &[(5, 6)],
            Position::new(3, 20),
            Expected { base: 0, runs: &[run(1, 1, 4)], lost: None },
        );
        check(
            &[run(1, 1, 4), run(1, 7, 9)],
            &[(5, 6)],
            Position::new(3, 8),
            Expected { base: 0, runs: &[run(1, 1, 4)], lost: None },
        );
    }
}
