//! Bounds the log that the groups keep for lagging followers, in bytes and in time.
//!
//! Each replica bounds its own entries. But all groups share the log's segments, which are freed in order, so one old
//! entry of an idle group would hold everything that the busy groups write after it. Entries therefore also age with the
//! bytes that all groups together apply. Those that a follower is catching up on may become four times as old.
//!
//! Age is counted in steps. One step passes whenever an eighth of the log's size limit has been applied.
//!
//! A quiet log takes no steps, and would keep deleted data forever. So time is divided into periods, and an entry is
//! also dropped once it has been flushed for a whole period, unless a follower has needed it in that period.
//!
//! With an archive, time alone drops no entry before it is archived. The limit on bytes and a full disk still do.
//!
//! The replicator reports here what each group applies and flushes. At each step and period it gets the entries to
//! drop. A follower that still needs them gets a snapshot instead.

use std::collections::BTreeMap;

use triune_consensus::{ENTRY_OVERHEAD_BYTES, Entry, Index};
use triune_transport::{GroupId, Nanos};

use crate::format::cut::ArchiveMode;

#[derive(Debug)]
pub(super) struct Retention {
    /// The applied bytes that make one step.
    step_bytes: u64,
    /// The bytes that all groups have applied since the last step.
    applied_bytes: u64,
    period: Nanos,
    /// When the current period ends. `None` before the first turn.
    period_end: Option<Nanos>,
    groups: BTreeMap<GroupId, History>,
    /// The last archived entry of each group, or `None` without an archive. Of a group that is not listed, all are kept.
    archived: Option<BTreeMap<GroupId, u64>>,
}

#[derive(Debug, Default)]
struct History {
    /// The group's flushed index, now and at each earlier step.
    durable: [Index; CATCH_UP_STEPS],
    /// The lowest index from which a follower has been catching up, in the current step and in each earlier one.
    follower_in_step: [Option<Index>; STEPS],
    /// The group's flushed index when the current period began.
    durable_before_period: Index,
    /// The lowest index from which a follower has been catching up in the current period.
    follower_in_period: Option<Index>,
}

impl Retention {
    /// `keep_bytes` is the log's size limit.
    pub(super) const fn new(keep_bytes: u64, period: Nanos) -> Self {
        Self {
            step_bytes: keep_bytes / STEPS as u64,
            applied_bytes: 0,
            period,
            period_end: None,
            groups: BTreeMap::new(),
            archived: None,
        }
    }

    pub(super) fn for_archive(self, mode: ArchiveMode) -> Self {
        Self { archived: (mode != ArchiveMode::Off).then(BTreeMap::new), ..self }
    }

    pub(super) fn on_archived(&mut self, indexes: BTreeMap<GroupId, u64>) {
        if let Some(archived) = &mut self.archived {
            *archived = indexes;
        }
    }

    /// Returns the last entry up to `upto` that the archive does not need.
    fn archived_of(&self, group: GroupId, upto: Index) -> Index {
        let Some(archived) = &self.archived else { return upto };
        upto.min(Index(archived.get(&group).copied().unwrap_or(0)))
    }

    /// The group has been recovered with its state durable up to `upto`.
    ///
    /// The age of the entries before is unknown. They count as old, or else each restart would renew them. They stay
    /// for one whole step or period, which gives lagging followers the time to request them.
    pub(super) fn on_recovered(&mut self, group: GroupId, upto: Index) {
        let history = self.groups.entry(group).or_default();
        history.durable[..STEPS - 1].fill(upto);
        history.durable_before_period = upto;
    }

    /// The group's state is durable up to `upto`, so only followers need the entries before.
    pub(super) fn on_durable(&mut self, group: GroupId, upto: Index) {
        self.groups.entry(group).or_default().durable[0] = upto;
    }

    pub(super) fn durable(&self, group: GroupId) -> Index {
        self.groups.get(&group).map_or(Index::ZERO, |history| history.durable[0])
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.groups.remove(&group);
    }

    /// A follower needs the entries after `index`. The replica has read them from the disk, or a part of the snapshot
    /// that ends there.
    pub(super) fn on_catch_up(&mut self, group: GroupId, index: Index) {
        let history = self.groups.entry(group).or_default();
        for lowest in [&mut history.follower_in_step[0], &mut history.follower_in_period] {
            *lowest = Some(lowest.unwrap_or(index).min(index));
        }
    }

    /// If the period is over, begins the next one, and returns the index up to which each group's entries are too old.
    pub(super) fn end_period(&mut self, now: Nanos) -> Option<Vec<(GroupId, Index)>> {
        if now < *self.period_end.get_or_insert(now.after(self.period)) {
            return None;
        }
        self.period_end = Some(now.after(self.period));
        let mut expired = Vec::new();
        for (group, history) in &mut self.groups {
            // A follower that installs a snapshot needs the entries after it, however long the transfer takes.
            let follower = history.follower_in_period.take();
            expired.push((*group, follower.into_iter().fold(history.durable_before_period, Index::min)));
            history.durable_before_period = history.durable[0];
        }
        Some(expired.into_iter().map(|(group, upto)| (group, self.archived_of(group, upto))).collect())
    }

    /// Counts applied entries. At each step, calls `release` with the index up to which each group's entries are too old.
    pub(super) fn on_applied(&mut self, entries: &[Entry], mut release: impl FnMut(GroupId, Index)) {
        self.applied_bytes +=
            entries.iter().map(|entry| (entry.payload_bytes() + ENTRY_OVERHEAD_BYTES) as u64).sum::<u64>();
        if self.applied_bytes < self.step_bytes {
            return;
        }
        // The excess is dropped: a call makes at most one step, however much it applies.
        self.applied_bytes = 0;
        for (group, History { durable, follower_in_step, .. }) in &mut self.groups {
            let unneeded = follower_in_step.iter().flatten().copied().fold(durable[STEPS - 1], Index::min);
            release(*group, unneeded.max(durable[CATCH_UP_STEPS - 1]));
            // Every recorded index becomes one step older.
            durable.copy_within(..CATCH_UP_STEPS - 1, 1);
            follower_in_step.copy_within(..STEPS - 1, 1);
            follower_in_step[0] = None;
        }
    }
}

/// The age at which entries are compacted.
const STEPS: usize = 8;
/// The age at which entries are compacted although a follower is catching up on them.
const CATCH_UP_STEPS: usize = 4 * STEPS;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_after_a_whole_period_in_which_no_follower_has_needed_them() {
        let mut retention = Retention::new(u64::MAX, Nanos(10));
        let expired = |upto| Some(vec![(GroupId(1), Index(upto))]);
        assert_eq!(retention.end_period(Nanos(0)), None);
        retention.on_durable(GroupId(1), Index(5));
        assert_eq!(retention.end_period(Nanos(10)), expired(0));
        retention.on_durable(GroupId(1), Index(9));
        assert_eq!(retention.end_period(Nanos(19)), None);
        assert_eq!(retention.end_period(Nanos(20)), expired(5));
        retention.on_catch_up(GroupId(1), Index(7));
        retention.on_catch_up(GroupId(1), Index(8));
        assert_eq!(retention.end_period(Nanos(30)), expired(7));
        assert_eq!(retention.end_period(Nanos(40)), expired(9));
    }

    #[test]
    fn recovered_entries_expire_after_one_whole_step_or_period_unless_a_follower_needs_them() {
        for (follower, expired) in [(None, Index(9)), (Some(Index(7)), Index(7))] {
            let mut retention = Retention::new(STEPS as u64, Nanos(10));
            retention.on_recovered(GroupId(1), Index(9));
            assert_eq!(retention.end_period(Nanos(0)), None);
            retention.on_durable(GroupId(1), Index(12));
            if let Some(index) = follower {
                retention.on_catch_up(GroupId(1), index);
            }
            let mut released = Vec::new();
            for _ in 0..2 {
                retention.on_applied(&[Entry { head: "x".into(), ..Entry::default() }], |_, upto| released.push(upto));
            }
            assert_eq!(released, [Index::ZERO, expired]);
            assert_eq!(retention.end_period(Nanos(10)), Some(vec![(GroupId(1), expired)]));
        }
    }

    /// Takes 100 steps of one entry each, and returns how many entries are kept. `follower` gives the index from which a
    /// follower catches up in each step.
    fn entries_kept(follower: impl Fn(u64) -> Option<u64>) -> usize {
        let mut retention = Retention::new(STEPS as u64, Nanos::MAX);
        let mut released = Index::ZERO;
        for step in 1..=100 {
            retention.on_durable(GroupId(1), Index(step));
            if let Some(index) = follower(step) {
                retention.on_catch_up(GroupId(1), Index(index));
            }
            retention.on_applied(&[Entry { head: "x".into(), ..Entry::default() }], |_, upto| released = upto);
        }
        101 - released.0 as usize
    }

    #[test]
    fn a_follower_that_keeps_catching_up_holds_the_log_only_so_long() {
        assert_eq!(entries_kept(|_| None), STEPS);
        assert_eq!(entries_kept(|_| Some(0)), CATCH_UP_STEPS);
    }

    #[test]
    fn followers_that_often_miss_a_few_entries_hold_no_older_ones() {
        assert_eq!(entries_kept(|step| Some(step - 1)), STEPS + 1);
    }
}
