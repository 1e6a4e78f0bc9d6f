//! Purges: they bound the time for which deleted data stays in the state files and in the stores' own files.
//!
//! Ordinarily, space is reclaimed only when enough of it is unused, and a freed page keeps its bytes until it is
//! reused. A purge removes all that was deleted before it began. It runs on the store thread, interleaved with other
//! jobs.
//!
//! ```text
//! waiting ─ due ─▶ merge all sorted runs, and empty the files with deleted chunks ─▶ rewrite each state file
//!    ▲─────────────────────────── done, or failed and retried sooner ◀──────────────────────┘
//! ```
//! A file records when the last complete purge began, so that restarts do not postpone the next one. The log purges
//! itself, much more often (`machine/replicator/retention.rs`).

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use triune_storage::{Defragmentation, Disk, DiskError, OpenMode, RedbStore, layout};

use crate::random::random_id;
use crate::state_files::StateFiles;

/// The schedule of a member's purges, and the one that runs. Times are Unix times in ms.
pub(super) struct Purger {
    interval_ms: u64,
    /// When the last complete purge began.
    purged_ms: u64,
    /// When the last purge began, whether complete or not, and how long after that the next one is due.
    attempted_ms: u64,
    pause_ms: u64,
    run: Option<Purge>,
}

struct Purge {
    /// The state files whose rewrite has not begun.
    waiting: Vec<Arc<RedbStore>>,
    rewrite: Option<Defragmentation>,
    /// The free space at which the current rewrite is abandoned.
    reserved_bytes: u64,
    /// Why a rewrite failed. The other files are still rewritten, and then the purge fails.
    failure: Option<anyhow::Error>,
}

impl Purger {
    /// Continues the schedule that `disk` records. A new data directory counts as purged now.
    pub(super) fn new(disk: &dyn Disk, interval: Duration, now_ms: u64) -> Self {
        let mut purger =
            Self { interval_ms: interval.as_millis() as u64, purged_ms: 0, attempted_ms: 0, pause_ms: 0, run: None };
        match read_time(disk) {
            Some(purged_ms) => purger.schedule_after(purged_ms),
            None => purger.record(disk, now_ms),
        }
        purger
    }

    pub(super) const fn is_running(&self) -> bool {
        self.run.is_some()
    }

    /// Whether a state file is being copied. A defragmentation cannot begin then.
    pub(super) fn is_rewriting(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.rewrite.is_some())
    }

    /// Returns how long the purge is overdue.
    pub(super) const fn overdue(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.purged_ms).saturating_sub(self.interval_ms))
    }

    pub(super) fn begin_if_due(&mut self, files: &StateFiles, now_ms: u64) {
        // A clock that was set back must not postpone the purge.
        if self.is_running() || now_ms.abs_diff(self.attempted_ms) < self.pause_ms {
            return;
        }
        self.attempted_ms = now_ms;
        self.pause_ms = self.interval_ms / ATTEMPTS_PER_INTERVAL;
        for rows in files.row_stores() {
            rows.request_full_merge();
        }
        let waiting = files.row_stores().map(|rows| Arc::clone(rows.inner())).collect();
        self.run = Some(Purge { waiting, rewrite: None, reserved_bytes: 0, failure: None });
        if let Err(error) = files.iter().try_for_each(|file| file.begin_purge()) {
            self.fail(&error.to_string());
        }
    }

    /// Advances the purge, if one runs. `is_reclaiming` indicates whether `StateFiles::reclaim` still has work.
    pub(super) fn step(&mut self, files: &StateFiles, is_reclaiming: bool) {
        let Some(run) = &mut self.run else { return };
        match run.step(files, is_reclaiming) {
            Ok(true) => {}
            Ok(false) => {
                self.run = None;
                self.record(&*files.disk, self.attempted_ms);
                tracing::info!("purged deleted data from the disk");
            }
            Err(error) => self.fail(&error.to_string()),
        }
    }

    /// Abandons the purge, if one runs, and frees the space of its copy.
    pub(super) fn fail(&mut self, reason: &str) {
        if self.run.take().is_some() {
            tracing::warn!(reason, "cannot purge deleted data from the disk; retrying later");
        }
    }

    fn record(&mut self, disk: &dyn Disk, purged_ms: u64) {
        self.schedule_after(purged_ms);
        if let Err(error) = write_time(disk, purged_ms) {
            tracing::warn!(%error, "cannot record the time of the last purge");
        }
    }

    /// Leaves the next purge an eighth of the interval to finish. Jitter keeps the members from purging together.
    fn schedule_after(&mut self, purged_ms: u64) {
        let eighth = self.interval_ms / 8;
        self.purged_ms = purged_ms;
        self.attempted_ms = purged_ms;
        self.pause_ms = 6 * eighth + random_id().unwrap_or(0) % (eighth + 1);
    }
}

impl Purge {
    /// Does the next step of work, and returns whether any is left.
    fn step(&mut self, files: &StateFiles, is_reclaiming: bool) -> anyhow::Result<bool> {
        if let Some(rewrite) = self.rewrite.take() {
            if let Err(error) = self.continue_rewrite(rewrite, &*files.disk) {
                self.failure = Some(error);
            }
            return Ok(true);
        }
        // A rewrite copies the dead rows of sorted runs like any others, so the merges must end first.
        if is_reclaiming {
            return Ok(true);
        }
        let Some(store) = self.waiting.pop() else {
            if let Some(error) = self.failure.take() {
                return Err(error);
            }
            ensure!(
                !files.iter().any(|file| file.is_purging()),
                "records could not be moved, because of a running snapshot or backup, corruption, or too little disk space"
            );
            return Ok(false);
        };
        if let Err(error) = self.begin_rewrite(store, &files.disk) {
            self.failure = Some(error);
        }
        Ok(true)
    }

    fn begin_rewrite(&mut self, store: Arc<RedbStore>, disk: &Arc<dyn Disk>) -> anyhow::Result<()> {
        // A purge is background work, so it must not take the space that writes need. The file's length does not
        // predict the size of the copy, because it includes the free pages. So the free space is watched instead.
        self.reserved_bytes = free_bytes(&**disk)? / 2;
        self.check_space(&**disk)?;
        self.rewrite = Some(Defragmentation::rewrite(store, Arc::clone(disk))?);
        Ok(())
    }

    /// Takes one step, and keeps `rewrite` if it has more. Dropping it removes an unfinished copy.
    fn continue_rewrite(&mut self, mut rewrite: Defragmentation, disk: &dyn Disk) -> anyhow::Result<()> {
        self.check_space(disk)?;
        if rewrite.step()? {
            self.rewrite = Some(rewrite);
        }
        Ok(())
    }

    fn check_space(&self, disk: &dyn Disk) -> anyhow::Result<()> {
        let has_space = free_bytes(disk)? > self.reserved_bytes;
        ensure!(has_space, "a copy of the state file needs more than half of the free space");
        Ok(())
    }
}

fn free_bytes(disk: &dyn Disk) -> anyhow::Result<u64> {
    Ok(disk.space()?.map_or(u64::MAX, |space| space.free))
}

fn read_time(disk: &dyn Disk) -> Option<u64> {
    let bytes = disk.open(layout::PURGED, OpenMode::Read).ok()?.read_bytes_at(0, size_of::<u64>()).ok()?;
    Some(u64::from_le_bytes(bytes.as_ref().try_into().ok()?))
}

/// The file is not synced. Losing the write at worst postpones one purge.
fn write_time(disk: &dyn Disk, time_ms: u64) -> Result<(), DiskError> {
    disk.open(layout::PURGED, OpenMode::Create)?.write_at(0, &time_ms.to_le_bytes())
}

/// How often a purge that keeps failing is tried: by default every hour.
const ATTEMPTS_PER_INTERVAL: u64 = 24;

#[cfg(test)]
mod tests {
    use triune_storage::MemDisk;

    use super::*;
    use crate::store::list::StoreList;

    const INTERVAL: Duration = Duration::from_secs(24);

    /// Returns whether a purge was due.
    fn purge(purger: &mut Purger, files: &StateFiles, now_ms: u64) -> bool {
        purger.begin_if_due(files, now_ms);
        let was_due = purger.is_running();
        while purger.is_running() {
            purger.step(files, files.reclaim().unwrap());
        }
        was_due
    }

    #[test]
    fn neither_restarts_nor_a_full_disk_make_a_member_skip_its_purge() {
        let disk = MemDisk::new();
        let mut files = StateFiles::open(&(Arc::new(disk.clone()) as _), &StoreList::default()).unwrap();
        files.add(crate::ids::FIRST_DATA_GROUP).unwrap();
        assert!(!purge(&mut Purger::new(&disk, INTERVAL, 0), &files, 17_000));

        let mut restarted = Purger::new(&disk, INTERVAL, 30_000);
        disk.set_capacity(Some(disk.used()));
        assert!(purge(&mut restarted, &files, 30_000));
        assert_eq!(restarted.overdue(30_000), Duration::from_secs(6));
        disk.set_capacity(None);
        assert!(!purge(&mut restarted, &files, 30_500));
        assert!(purge(&mut restarted, &files, 31_000));
        assert_eq!(restarted.overdue(31_000), Duration::ZERO);
        assert!(!purge(&mut Purger::new(&disk, INTERVAL, 40_000), &files, 40_000));
    }
}
