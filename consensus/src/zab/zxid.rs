//! Transaction identifiers, and where two histories diverge. A zxid is ⟨epoch, counter⟩ (Junqueira, Reed and Serafini,
//! "Zab: High-performance broadcast for primary-backup systems", 2011, section 3).
//!
//! A transaction's location in the log is a [`Position`], dense over all epochs; its zxid counts within the epoch.
//! Inside one history the two are in the same order, so positions are compared and only rollover needs the counter.
//!
//! ```text
//!   index    1    2    3    4    5    6    7
//!   epoch    1    1    3    3    3    7    7
//!   zxid   1:1  1:2  3:1  3:2  3:3  7:1  7:2
//! ```
//! 1. A counter begins at 1 in each epoch, and has no gap.
//! 2. It never overflows, because the leader begins a new epoch first (invariant Z9 in `invariants/zab.rs`).

use std::fmt;

use triune_storage::{Epoch, EpochRange, Index, Position};

use crate::parts::Log;

/// A transaction identifier. Ordered by epoch, then by counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Zxid {
    /// The epoch of the leader that proposed the transaction.
    pub epoch: Epoch,
    /// The transaction's number within the epoch, from 1. 0 represents the start of the epoch.
    pub counter: u64,
}

impl Zxid {
    /// The zxid of the entry at `index` in `epoch`, whose leader's initial history ends at `initial`.
    pub(super) fn at(epoch: Epoch, initial: Index, index: Index) -> Self {
        assert!(index >= initial, "the initial history is of older epochs");
        Self { epoch, counter: index.0 - initial.0 }
    }

    /// The number of zxids left in this epoch. At 0 a new epoch must begin.
    pub(super) const fn left(self, counter_max: u64) -> u64 {
        counter_max.saturating_sub(self.counter)
    }
}

impl fmt::Debug for Zxid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.epoch.0, self.counter)
    }
}

/// The last position that `log` shares with another history, given that history's epoch ranges above a known common
/// position. If ranges are missing, the result is still common, but may not be the last.
///
/// Two histories that share a transaction share everything before it (a leader's history is accepted before anything it
/// proposes), so the greatest common position bounds all common ones.
pub(super) fn last_common(log: &Log, known: Position, runs: &[EpochRange]) -> Position {
    let common = |run: &EpochRange| {
        // The last entry of `log` whose index and epoch are both at most those of the range's end.
        let Position { index, epoch } = log.last_at_most(run.last, run.epoch);
        (epoch == run.epoch && (run.first..=run.last).contains(&index)).then_some(Position { epoch, index })
    };
    runs.iter().rev().find_map(common).unwrap_or(known).max(known)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use triune_storage::Entry;

    use super::*;

    fn log(epochs: &[u64]) -> Log {
        let mut log = Log::recover(Position::ZERO, Vec::new()).expect("an empty log");
        for (epoch, index) in epochs.iter().zip(1..) {
            log.append(Entry { position: Position::new(*epoch, index), ..Entry::default() });
        }
        log
    }

    /// Histories as Zab makes them: each epoch's leader takes a prefix of what an earlier one left, and extends it.
    fn histories() -> impl Strategy<Value = Vec<Vec<u64>>> {
        let step = (any::<prop::sample::Index>(), 0..6_usize, 0..4_usize);
        prop::collection::vec(step, 1..8).prop_map(|steps| {
            let mut all: Vec<Vec<u64>> = vec![Vec::new()];
            for (epoch, (from, keep, more)) in (1..).zip(steps) {
                let mut next = all[from.index(all.len())].clone();
                next.truncate(keep);
                next.extend(std::iter::repeat_n(epoch, more));
                all.push(next);
            }
            all
        })
    }

    proptest! {
        #[test]
        fn the_last_common_place_is_the_end_of_the_longest_common_prefix(
            all in histories(), a in any::<prop::sample::Index>(), b in any::<prop::sample::Index>(), known in 0..6_usize,
        ) {
            let (a, b) = (&all[a.index(all.len())], &all[b.index(all.len())]);
            let shared = a.iter().zip(b).take_while(|(x, y)| x == y).count();
            let known = known.min(shared);
            let known = known.checked_sub(1).map_or(Position::ZERO, |at| Position::new(a[at], known as u64));
            let expected = shared.checked_sub(1).map_or(Position::ZERO, |at| Position::new(a[at], shared as u64));
            let (ours, theirs) = (log(a), log(b));
            let runs = theirs.runs_above(known.index, usize::MAX);
            prop_assert_eq!(last_common(&ours, known, &runs), expected);
        }

        #[test]
        fn zxids_are_in_the_order_of_the_log(all in histories()) {
            for history in &all {
                let mut last = Zxid::default();
                for (at, epoch) in history.iter().enumerate() {
                    let initial = history.iter().take_while(|e| *e < epoch).count() as u64;
                    let zxid = Zxid::at(Epoch(*epoch), Index(initial), Index(at as u64 + 1));
                    prop_assert!(zxid > last);
                    let before = if last.epoch == zxid.epoch { last.counter } else { 0 };
                    prop_assert_eq!(zxid.counter, before + 1, "no gap, and from 1 in each epoch");
                    last = zxid;
                }
            }
        }
    }

    #[test]
    fn a_counter_stops_at_its_greatest_value() {
        let last = Zxid { epoch: Epoch(4), counter: 2 };
        assert_eq!((last.left(5), last.left(2)), (3, 0));
    }
}
