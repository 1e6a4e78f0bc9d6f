//! The writer's unused segment files: spares for reuse, and one reserve for a full disk.
//!
//! The log's writer calls `take` when it begins a segment, and `recycle_freed` with the segments that it has freed: those
//! whose entries are no longer needed. The reserve is used only on a full disk, for the writes that free space.
//!
//! ```text
//! in use ──freed──▶ unread?   ──▶ reserve missing: wal/reserve
//!                                 else if needed:  wal/spare-<n>  ──taken──▶ in use
//!                                 else:            removed
//! ```
//! These renames are not synced. After a power loss a freed segment may have its old name again, which is harmless: the
//! log records the first segment that it needs, and `open` removes all older ones.

use std::sync::Arc;

use super::index::Segment;
use super::recovery::segment_seq;
use super::types::WalConfig;
use crate::{Disk, DiskError, DiskFile, OpenMode};

/// Whether a write may take the reserved segment when the disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reserve {
    Keep,
    MayUse,
}

#[derive(Debug)]
pub(super) struct Pool {
    disk: Arc<dyn Disk>,
    dir: String,
    segment_bytes: u64,
    spares_max: usize,
    wants_reserve: bool,
    has_reserve: bool,
    spares: Vec<String>,
    next_spare: u64,
    /// The segments up to this number do not become spares.
    reuse_above: u64,
    /// Freed segments that readers still use.
    still_read: Vec<Arc<Segment>>,
}

impl Pool {
    /// Scans `dir`, and removes segments older than `first_segment`.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: &str,
        config: &WalConfig,
        first_segment: u64,
    ) -> Result<Self, DiskError> {
        let mut pool = Self {
            disk,
            dir: dir.to_owned(),
            segment_bytes: config.segment_bytes,
            spares_max: config.spare_segments_max,
            wants_reserve: config.reserve,
            has_reserve: false,
            spares: Vec::new(),
            next_spare: 0,
            reuse_above: 0,
            still_read: Vec::new(),
        };
        for name in pool.disk.list(dir)? {
            let path = format!("{dir}/{name}");
            if segment_seq(&name).is_some_and(|seq| seq < first_segment) {
                pool.disk.remove(&path)?;
            } else if name == RESERVE {
                pool.has_reserve = pool.is_full_size(&path)? && pool.wants_reserve;
                if !pool.has_reserve {
                    pool.disk.remove(&path)?;
                }
            } else if let Some(number) = name.strip_prefix(SPARE) {
                if pool.is_full_size(&path)? && pool.spares.len() < pool.spares_max {
                    pool.next_spare = pool.next_spare.max(number.parse().unwrap_or(0) + 1);
                    pool.spares.push(path);
                } else {
                    pool.disk.remove(&path)?;
                }
            }
        }
        Ok(pool)
    }

    /// Whether the file has the configured size of a segment. A crash or a changed setting can leave another size.
    fn is_full_size(&self, path: &str) -> Result<bool, DiskError> {
        Ok(self.disk.open(path, OpenMode::Read)?.len()? == self.segment_bytes)
    }

    /// Whether [`Self::take`] would return a spare.
    pub(super) const fn has_spare(&self, size: u64) -> bool {
        size == self.segment_bytes && !self.spares.is_empty()
    }

    /// Returns a file of `size` bytes and its temporary path: a spare, a new file, or on a full disk the reserve.
    pub(super) fn take(&mut self, size: u64, reserve: Reserve) -> Result<(String, Arc<dyn DiskFile>), DiskError> {
        if size == self.segment_bytes
            && let Some(path) = self.spares.last()
        {
            let file = self.disk.open(path, OpenMode::Write)?;
            return Ok((self.spares.pop().unwrap_or_default(), file));
        }
        match self.make(size) {
            Err(DiskError::NoSpace { .. })
                if reserve == Reserve::MayUse && self.has_reserve && size == self.segment_bytes =>
            {
                let path = format!("{}/{RESERVE}", self.dir);
                let file = self.disk.open(&path, OpenMode::Write)?;
                self.has_reserve = false;
                Ok((path, file))
            }
            other => other,
        }
    }

    /// Creates a new file of `size` bytes, and returns it with its temporary path.
    fn make(&mut self, size: u64) -> Result<(String, Arc<dyn DiskFile>), DiskError> {
        let path = format!("{}/{SPARE}{}", self.dir, self.next_spare);
        self.next_spare += 1;
        self.allocate(&path, size).map(|file| (path, file))
    }

    /// Creates a file and reserves its space. A file that does not fit is removed again.
    fn allocate(&self, path: &str, size: u64) -> Result<Arc<dyn DiskFile>, DiskError> {
        let file = self.disk.open(path, OpenMode::Create)?;
        if let Err(error) = file.allocate(size) {
            if matches!(error, DiskError::NoSpace { .. }) {
                self.disk.remove(path)?;
            }
            return Err(error);
        }
        Ok(file)
    }

    /// Creates the reserve if it is enabled, missing, and fits.
    pub(super) fn fill_reserve(&mut self) -> Result<(), DiskError> {
        if !self.is_reserve_missing() {
            return Ok(());
        }
        let path = format!("{}/{RESERVE}", self.dir);
        match self.allocate(&path, self.segment_bytes) {
            Ok(_) => self.has_reserve = true,
            Err(DiskError::NoSpace { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes the spares, and stops recycling the segments up to `last_segment`. A reused file keeps its old bytes
    /// until they are overwritten.
    pub(super) fn end_reuse(&mut self, last_segment: u64) -> Result<(), DiskError> {
        self.reuse_above = last_segment;
        while let Some(path) = self.spares.pop() {
            self.disk.remove(&path)?;
        }
        Ok(())
    }

    /// Replaces the reserve, which may be a freed segment, with a blank file. It stays if both do not fit.
    pub(super) fn renew_reserve(&mut self) -> Result<(), DiskError> {
        if !self.has_reserve {
            return Ok(());
        }
        match self.make(self.segment_bytes) {
            Ok((path, _)) => self.disk.rename(&path, &format!("{}/{RESERVE}", self.dir)),
            Err(DiskError::NoSpace { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Whether the reserve is enabled but missing, because it is in use or has never fitted.
    pub(super) fn is_reserve_missing(&self) -> bool {
        self.wants_reserve && !self.has_reserve
    }

    /// Recycles freed segments once no reader holds them.
    pub(super) fn recycle_freed(&mut self, freed: impl Iterator<Item = Arc<Segment>>) -> Result<(), DiskError> {
        self.still_read.extend(freed);
        let mut i = 0;
        while let Some(segment) = self.still_read.get(i) {
            // Any other reference is a reader's. Reusing the file now would overwrite the entries that it reads.
            if Arc::strong_count(segment) > 1 {
                i += 1;
                continue;
            }
            let segment = self.still_read.remove(i);
            self.recycle(&segment)?;
        }
        Ok(())
    }

    /// Turns a freed segment into the reserve or a spare, or removes it.
    fn recycle(&mut self, segment: &Segment) -> Result<(), DiskError> {
        let is_reusable = segment.size == self.segment_bytes;
        if is_reusable && self.is_reserve_missing() {
            self.disk.rename(&segment.path, &format!("{}/{RESERVE}", self.dir))?;
            self.has_reserve = true;
        } else if is_reusable && segment.seq > self.reuse_above && self.spares.len() < self.spares_max {
            let path = format!("{}/{SPARE}{}", self.dir, self.next_spare);
            self.next_spare += 1;
            self.disk.rename(&segment.path, &path)?;
            self.spares.push(path);
        } else {
            self.disk.remove(&segment.path)?;
            // The space that has just become free may be enough for a missing reserve.
            self.fill_reserve()?;
        }
        Ok(())
    }
}

const RESERVE: &str = "reserve";
const SPARE: &str = "spare-";
