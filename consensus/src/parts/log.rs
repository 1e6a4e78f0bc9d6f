//! The replicated log as a replica keeps it in memory: the epochs of all entries, and the recent entries themselves.
//!
//! The log does no I/O. The protocols change it together with the step's `Batch`, which carries the same change to the
//! disk. The base is the position before the first entry; everything up to it was compacted.
//!
//! ```text
//!   base            cache_first                    last
//!    │ ───────── runs (epoch of every index) ────── │
//!    │ ─ on disk only ─ │ ─────── cache ─────────── │
//!      (`Effect::Fetch`)
//! ```
//! 1. `runs` covers `base.index + 1 ..= last.index` without gaps. Epochs strictly rise, and the first is ≥
//!    `base.epoch`.
//! 2. `cache` is a suffix of the log: empty, or ending at `last`.
//! 3. Entries that are not durable are cached. Only [`Log::evict`] removes entries, up to a limit from its caller.
//! 4. `marks` ascend in both index and bytes. They are exact for the entries that were appended since the start. Of the
//!    recovered ones only the total size is known, so each counts as their average.

use std::collections::VecDeque;

use triune_storage::{Entry, Epoch, EpochRange, Index, Position};

#[cfg(feature = "check")]
use super::StateHash;
use crate::{Config, ENTRY_OVERHEAD_BYTES, RecoverError};

#[derive(Clone, Debug)]
pub(crate) struct Log {
    base: Position,
    last: Position,
    runs: VecDeque<EpochRange>,
    cache: VecDeque<Entry>,
    /// Invariant: the sum of the [`cost`] of the cached entries.
    cache_bytes: usize,
    /// The [`cost`] of all entries that were recovered or appended.
    appended: u64,
    /// Pairs of an index and the value of `appended` after it. They limit retention by size.
    marks: VecDeque<(Index, u64)>,
    /// The distance between two marks.
    mark_bytes: u64,
}

impl Log {
    /// Rebuilds the log from the epoch ranges that were found on disk. The cache starts empty.
    pub(crate) fn recover(base: Position, runs: Vec<EpochRange>) -> Result<Self, RecoverError> {
        let mut last = base;
        let mut merged: VecDeque<EpochRange> = VecDeque::with_capacity(runs.len());
        for run in runs {
            if run.first != last.index.next() || run.last < run.first {
                return Err(RecoverError::Inconsistent("the log has a gap"));
            }
            if run.epoch < last.epoch {
                return Err(RecoverError::Inconsistent("epochs decrease within the log"));
            }
            last = Position { epoch: run.epoch, index: run.last };
            match merged.back_mut() {
                Some(back) if back.epoch == run.epoch => back.last = run.last,
                _ => merged.push_back(run),
            }
        }
        Ok(Self { runs: merged, last, ..Self::new(base) })
    }

    pub(super) fn new(base: Position) -> Self {
        Self {
            base,
            last: base,
            runs: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            appended: 0,
            marks: VecDeque::new(),
            mark_bytes: MARK_BYTES_MAX,
        }
    }

    /// Counts the recovered entries, which have `payload_bytes` together, towards [`Config::keep_bytes`]. Otherwise
    /// each restart would let the log grow by that much again.
    pub(super) fn measure(&mut self, cfg: &Config, payload_bytes: u64) {
        self.mark_bytes = (cfg.keep_bytes / MARKS).min(MARK_BYTES_MAX);
        let count = self.last.index.0 - self.base.index.0;
        let Some(average) = payload_bytes.checked_div(count) else { return };

        let entry_bytes = average.saturating_add(ENTRY_OVERHEAD_BYTES as u64);
        for before in (0..count).step_by(count.div_ceil(MARKS) as usize) {
            self.marks.push_back((Index(self.base.index.0 + before), before.saturating_mul(entry_bytes)));
        }
        self.appended = count.saturating_mul(entry_bytes);
        self.marks.push_back((self.last.index, self.appended));
    }

    pub(crate) const fn base(&self) -> Position {
        self.base
    }

    pub(crate) const fn last(&self) -> Position {
        self.last
    }

    /// The first cached index, or the index after the log if the cache is empty.
    pub(crate) fn cache_first(&self) -> Index {
        Index(self.last.index.0 + 1 - self.cache.len() as u64)
    }

    #[cfg(test)]
    pub(crate) const fn cache_bytes(&self) -> usize {
        self.cache_bytes
    }

    /// The epoch of the entry at `index`, the base included; `None` outside. O(log runs), O(1) in the newest run.
    pub(crate) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        if index == self.base.index {
            return Some(self.base.epoch);
        }
        if index < self.base.index || index > self.last.index {
            return None;
        }
        match self.runs.back() {
            Some(run) if run.first <= index => Some(run.epoch),
            _ => {
                let at = self.runs.partition_point(|run| run.last < index);
                self.runs.get(at).map(|run| run.epoch)
            }
        }
    }

    pub(crate) fn position_at(&self, index: Index) -> Option<Position> {
        self.epoch_at(index).map(|epoch| Position { epoch, index })
    }

    /// Whether the entry at this position is in the log (or is its base).
    pub(crate) fn matches(&self, position: Position) -> bool {
        self.epoch_at(position.index) == Some(position.epoch)
    }

    /// The last position ≤ `index` whose epoch is ≤ `epoch`: where two logs can agree at best (etcd's hint).
    pub(crate) fn last_at_most(&self, index: Index, epoch: Epoch) -> Position {
        let index = index.min(self.last.index);
        if index <= self.base.index {
            return self.base;
        }
        for run in self.runs.iter().rev() {
            if run.first <= index && run.epoch <= epoch {
                return Position { epoch: run.epoch, index: index.min(run.last) };
            }
        }
        self.base
    }

    /// The epochs of the entries above `index`, limited to the newest `count_max` ranges.
    #[cfg(feature = "zab")]
    pub(crate) fn runs_above(&self, index: Index, count_max: usize) -> Vec<EpochRange> {
        let first = self.runs.partition_point(|run| run.last <= index);
        let first = first.max(self.runs.len().saturating_sub(count_max));
        let clipped = |run: &EpochRange| EpochRange { first: run.first.max(index.next()), ..*run };
        self.runs.range(first..).map(clipped).collect()
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        let position = entry.position;
        assert_eq!(position.index, self.last.index.next(), "an append leaves a gap");
        assert!(position.epoch >= self.last.epoch, "an append has a lower epoch");
        match self.runs.back_mut() {
            Some(run) if run.epoch == position.epoch => run.last = position.index,
            _ => self.runs.push_back(EpochRange { epoch: position.epoch, first: position.index, last: position.index }),
        }
        let bytes = cost(&entry);
        self.cache_bytes += bytes;
        self.appended = self.appended.saturating_add(bytes as u64);
        if self.appended - self.marks.back().map_or(0, |(_, at)| *at) >= self.mark_bytes {
            self.marks.push_back((position.index, self.appended));
        }
        self.cache.push_back(entry);
        self.last = position;
    }

    /// The greatest index after which at least `bytes` were appended, to within one mark. 0 if there is none.
    fn index_bytes_back(&self, bytes: u64) -> Index {
        let far_enough = self.marks.partition_point(|(_, appended)| self.appended - appended >= bytes);
        let newest = far_enough.checked_sub(1).and_then(|at| self.marks.get(at));
        newest.map_or(Index::ZERO, |(index, _)| *index)
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        assert!(index > self.base.index, "a truncation reaches below the base");
        assert!(index <= self.last.index, "a truncation beyond the end");
        while let Some(entry) = self.cache.pop_back_if(|entry| entry.position.index >= index) {
            self.cache_bytes -= cost(&entry);
        }
        while self.runs.back().is_some_and(|run| run.first >= index) {
            self.runs.pop_back();
        }
        if let Some(run) = self.runs.back_mut() {
            run.last = run.last.min(index.prev());
        }
        while self.marks.back().is_some_and(|(at, _)| *at >= index) {
            self.marks.pop_back();
        }
        self.last = self.runs.back().map_or(self.base, |run| Position { epoch: run.epoch, index: run.last });
        debug_assert_eq!(self.last.index, index.prev());
    }

    /// Replaces the whole log with a snapshot at `base`.
    pub(crate) fn reset(&mut self, base: Position) {
        *self = Self { mark_bytes: self.mark_bytes, ..Self::new(base) };
    }

    /// Makes `upto` the new base. The log must contain that index.
    pub(crate) fn release(&mut self, upto: Index) {
        let Some(base) = self.position_at(upto) else {
            unreachable!("a release beyond the log");
        };
        self.evict(upto, 0);
        self.base = base;
        // Keep the last mark at or below the base, to measure the distance to the next one.
        while self.marks.get(1).is_some_and(|(at, _)| *at <= upto) {
            self.marks.pop_front();
        }
        while self.runs.front().is_some_and(|run| run.last <= upto) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.first = run.first.max(upto.next());
        }
    }

    /// Keeps the cache within its limit by evicting entries ≤ `upto`, which must be durable.
    ///
    /// Entries ≤ `spent` are applied, and no follower waits for them. Only a change of leader can make them useful
    /// again, so they get an eighth of the limit, and at most [`APPLIED_BYTES_MAX`].
    pub(crate) fn trim(&mut self, cfg: &Config, upto: Index, spent: Index) {
        self.evict(upto, cfg.cache_bytes_max);
        self.evict(upto.min(spent), APPLIED_BYTES_MAX.min(cfg.cache_bytes_max / 8));
    }

    /// Evicts cached entries ≤ `upto`, oldest first, until at most `bytes_max` are left. The entries must be durable.
    pub(crate) fn evict(&mut self, upto: Index, bytes_max: usize) {
        while self.cache_bytes > bytes_max
            && let Some(entry) = self.cache.pop_front_if(|entry| entry.position.index <= upto)
        {
            self.cache_bytes -= cost(&entry);
        }
    }

    /// Appends cached entries `first ..= last` to `into`, up to `bytes_max` of payload but at least one. Returns their
    /// cost, or `None` if `first` is not cached.
    pub(crate) fn cached(&self, first: Index, last: Index, bytes_max: usize, into: &mut Vec<Entry>) -> Option<usize> {
        let cache_first = self.cache_first();
        if first < cache_first || first > last || last > self.last.index {
            return None;
        }

        let skip = usize::try_from(first.0 - cache_first.0).ok()?;
        let want = usize::try_from(last.0 - first.0 + 1).ok()?;
        let mut bytes = 0;
        into.reserve(want.min(bytes_max / ENTRY_OVERHEAD_BYTES + 1));
        for entry in self.cache.range(skip..skip + want) {
            let more = cost(entry);
            if bytes > 0 && bytes + more > bytes_max {
                break;
            }
            bytes += more;
            into.push(entry.clone());
        }
        Some(bytes)
    }

    /// Whether `entries` match this log from `first` on. A stale fetch may not.
    pub(crate) fn confirms(&self, first: Index, entries: &[Entry]) -> bool {
        !entries.is_empty()
            && entries.iter().zip(first.0..).all(|(entry, index)| {
                entry.position.index == Index(index) && self.epoch_at(Index(index)) == Some(entry.position.epoch)
            })
    }

    /// Counts the leading `entries` that this log already contains.
    pub(crate) fn known_count(&self, entries: &[Entry]) -> usize {
        entries.iter().position(|entry| !self.matches(entry.position)).unwrap_or(entries.len())
    }

    /// The index up to which the log may be compacted, given that `upto` is durably applied. `None` if that frees
    /// nothing.
    ///
    /// The entries within `keep_bytes` stay for lagging followers. `retained` has an index for each
    /// peer that is catching up from a snapshot (see [`super::Progress::retained_index`]). The entries above it stay
    /// within a wider limit, or that peer would need another snapshot immediately.
    pub(crate) fn release_target(
        &self,
        cfg: &Config,
        upto: Index,
        retained: impl Iterator<Item = Index>,
    ) -> Option<Index> {
        let retained_bytes = cfg.keep_bytes.saturating_mul(4).max(RETAINED_BYTES_MIN);
        let oldest = self.base.index.max(self.index_bytes_back(retained_bytes));
        // An index below `oldest` is ignored, so that one slow peer cannot fill the disk.
        let target = retained.filter(|index| *index >= oldest).fold(self.beyond_keep(cfg, upto), Index::min);
        (target > self.base.index).then_some(target)
    }

    /// The compaction target on a full disk, where keeping entries for lagging peers would block all writes. `in_step`
    /// has the matched indexes of the followers that are keeping up. Only their entries stay, within the usual limit.
    /// Other followers need a snapshot later.
    pub(crate) fn forced_release_target(
        &self,
        cfg: &Config,
        upto: Index,
        in_step: impl Iterator<Item = Index>,
    ) -> Option<Index> {
        let target = in_step.min().unwrap_or(upto).min(upto).max(self.beyond_keep(cfg, upto));
        (target > self.base.index).then_some(target)
    }

    /// The newest index ≤ `upto` that lies outside `keep_bytes`.
    fn beyond_keep(&self, cfg: &Config, upto: Index) -> Index {
        self.index_bytes_back(cfg.keep_bytes).min(upto)
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // Byte marks matter only for logs far larger than any searched scope.
        let Self { base, last, runs, cache, cache_bytes: _, appended: _, marks: _, mark_bytes: _ } = self;
        hash.position(*base);
        hash.position(*last);
        hash.each(runs.iter(), |hash, EpochRange { epoch, first, last }| {
            hash.epoch(*epoch);
            hash.index(*first);
            hash.index(*last);
        });
        hash.each(cache.iter(), StateHash::entry);
    }

    #[cfg(feature = "check")]
    pub(crate) fn check_invariants(&self) {
        let mut last = self.base;
        for run in &self.runs {
            assert_eq!(run.first, last.index.next(), "runs leave a gap");
            assert!(run.last >= run.first, "a run is empty");
            assert!(run.epoch >= last.epoch, "epochs decrease");
            last = Position { epoch: run.epoch, index: run.last };
        }
        assert_eq!(last, self.last, "the last run does not end the log");
        if let Some(back) = self.cache.back() {
            assert_eq!(back.position, self.last, "the cache is not a suffix of the log");
        }
        assert!(self.cache.len() as u64 <= self.last.index.0 - self.base.index.0, "the cache reaches below the base");
    }
}

/// The least that the receiver of a snapshot may hold. Even with a tiny `keep_bytes`, it must be able to catch up.
const RETAINED_BYTES_MIN: u64 = 8 << 20;

/// What an idle replica caches at most. A follower that lags by more after a change of leader is served from the disk.
const APPLIED_BYTES_MAX: usize = 1 << 20;

/// The log's size is known to within this fraction of `keep_bytes`, and to within [`MARK_BYTES_MAX`].
const MARKS: u64 = 512;
const MARK_BYTES_MAX: u64 = 1 << 20;

/// The accounted size of an entry in windows and caches.
pub(crate) fn cost(entry: &Entry) -> usize {
    entry.payload_bytes() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use triune_transport::{GroupId, NodeId};

    use super::*;

    fn entry(epoch: u64, index: u64) -> Entry {
        Entry { position: Position::new(epoch, index), ..Entry::default() }
    }

    fn log(epochs: &[u64]) -> Log {
        let mut log = Log::recover(Position::ZERO, Vec::new()).expect("an empty log");
        for (epoch, index) in epochs.iter().zip(1..) {
            log.append(entry(*epoch, index));
        }
        log.check_invariants();
        log
    }

    fn cached(log: &Log, first: u64, last: u64) -> Option<Vec<Entry>> {
        let mut entries = Vec::new();
        log.cached(Index(first), Index(last), 1 << 20, &mut entries).map(|_| entries)
    }

    #[test]
    fn epochs_are_found_in_every_run_and_nowhere_else() {
        let log = log(&[1, 1, 3, 3, 3, 7]);
        let epochs: Vec<_> = (0..9).map(|i| log.epoch_at(Index(i)).map(|e| e.0)).collect();
        assert_eq!(epochs, [Some(0), Some(1), Some(1), Some(3), Some(3), Some(3), Some(7), None, None]);
    }

    #[test]
    fn truncation_cuts_runs_and_cache_together() {
        let mut log = log(&[1, 1, 3, 3, 3, 7]);
        log.truncate_from(Index(4));
        log.check_invariants();
        assert_eq!(log.last(), Position::new(3, 3));
        log.append(entry(8, 4));
        log.check_invariants();
        assert_eq!(cached(&log, 3, 4), Some(vec![entry(3, 3), entry(8, 4)]));
    }

    #[test]
    fn the_hint_is_the_last_place_two_logs_can_agree() {
        let log = log(&[1, 1, 3, 3, 3, 7]);
        assert_eq!(log.last_at_most(Index(6), Epoch(5)), Position::new(3, 5));
        assert_eq!(log.last_at_most(Index(9), Epoch(9)), Position::new(7, 6));
        assert_eq!(log.last_at_most(Index(4), Epoch(2)), Position::new(1, 2));
        assert_eq!(log.last_at_most(Index(4), Epoch(0)), Position::ZERO);
    }

    #[test]
    fn eviction_leaves_epochs_and_release_moves_the_base() {
        let mut log = log(&[1, 1, 3, 3, 3, 7]);
        log.evict(Index(4), 0);
        log.check_invariants();
        assert_eq!((log.cache_first(), log.cache_bytes()), (Index(5), 2 * ENTRY_OVERHEAD_BYTES));
        assert_eq!(cached(&log, 4, 6), None);
        log.release(Index(4));
        log.check_invariants();
        assert_eq!((log.base(), log.last()), (Position::new(3, 4), Position::new(7, 6)));
        assert_eq!(log.epoch_at(Index(3)), None);
    }

    #[test]
    fn entries_are_held_for_a_snapshot_up_to_four_times_the_usual_bytes() {
        let cfg = Config { keep_bytes: 2 << 20, ..Config::new(GroupId(0), NodeId(1), 1) };
        let mut log = log(&[]);
        (1..=20).for_each(|index| log.append(Entry { sections: vec![vec![0; 1 << 20].into()], ..entry(1, index) }));
        let target = |retained| log.release_target(&cfg, Index(20), [Index(retained)].into_iter());
        assert_eq!([11, 12, 19].map(target), [18, 12, 18].map(|index| Some(Index(index))));
    }

    #[test]
    fn only_entries_that_someone_waits_for_fill_the_cache() {
        let cfg = Config { cache_bytes_max: 16 << 20, ..Config::new(GroupId(0), NodeId(1), 1) };
        let mut log = log(&[]);
        (1..=20).for_each(|index| log.append(Entry { sections: vec![vec![0; 1023 << 10].into()], ..entry(1, index) }));
        for (upto, spent, first) in [(2, 20, 3), (20, 0, 5), (20, 10, 11), (20, 20, 20)] {
            log.trim(&cfg, Index(upto), Index(spent));
            assert_eq!(log.cache_first(), Index(first));
        }
        log.trim(&Config { cache_bytes_max: 4 << 20, ..cfg }, Index(20), Index(20));
        assert_eq!(log.cache_first(), Index(21));
    }

    #[test]
    fn log_size_is_measured_from_the_end_and_excludes_removed_entries() {
        let heavy = |index| Entry { sections: vec![vec![0; 1 << 20].into()], ..entry(1, index) };
        let mut log = log(&[]);
        (1..=10).for_each(|index| log.append(heavy(index)));
        log.evict(Index(10), 0);
        assert_eq!(
            (log.index_bytes_back(0), log.index_bytes_back(3 << 20), log.index_bytes_back(100 << 20)),
            (Index(10), Index(7), Index::ZERO)
        );
        log.truncate_from(Index(9));
        log.append(entry(2, 9));
        assert!(log.index_bytes_back(3 << 20) <= Index(7), "truncated entries may count, and remaining ones must");
        log.release(Index(6));
        assert_eq!(log.marks.front().map(|(at, _)| *at), Some(Index(6)), "compacted entries no longer count");
        log.check_invariants();
    }

    #[test]
    fn small_entries_stay_until_they_fill_the_limit_however_many_they_are() {
        let cfg = Config { keep_bytes: 50_000 * ENTRY_OVERHEAD_BYTES as u64, ..Config::new(GroupId(0), NodeId(1), 1) };
        let mut log = log(&[]);
        log.measure(&cfg, 0);
        (1..=50_000).for_each(|index| log.append(entry(1, index)));
        assert_eq!(log.release_target(&cfg, Index(50_000), std::iter::empty()), None);

        (50_001..=60_000).for_each(|index| log.append(entry(1, index)));
        let target = log.release_target(&cfg, Index(60_000), std::iter::empty()).expect("the log is too long");
        assert!((9_900..=10_000).contains(&target.0), "{target:?}");
    }

    #[test]
    fn recovered_entries_count_towards_the_limit() {
        let cfg = Config { keep_bytes: 4 << 20, ..Config::new(GroupId(0), NodeId(1), 1) };
        let runs = vec![EpochRange { epoch: Epoch(1), first: Index(1), last: Index(9) }];
        let mut log = Log::recover(Position::ZERO, runs).expect("whole");
        log.measure(&cfg, 9 << 20);
        assert_eq!(log.release_target(&cfg, Index(9), std::iter::empty()), Some(Index(5)));
        log.append(Entry { sections: vec![vec![0; 2 << 20].into()], ..entry(1, 10) });
        assert_eq!(log.release_target(&cfg, Index(10), std::iter::empty()), Some(Index(7)));
    }

    #[test]
    fn recovery_rejects_gaps_and_epochs_that_fall() {
        let run = |epoch, first, last| EpochRange { epoch: Epoch(epoch), first: Index(first), last: Index(last) };
        assert!(Log::recover(Position::new(1, 4), vec![run(1, 5, 6), run(2, 7, 7)]).is_ok());
        assert!(Log::recover(Position::new(1, 4), vec![run(1, 6, 6)]).is_err());
        assert!(Log::recover(Position::new(1, 4), vec![run(3, 5, 6), run(2, 7, 7)]).is_err());
    }
}
