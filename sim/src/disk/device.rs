//! The device of a simulated disk: a disk image, the faults that it draws, and the files that are open on it.
//!
//! `SimDisk` calls it under a lock. A fault happens at random ([`DiskFaults`]) or at a scheduled operation
//! ([`DiskOp`]). Each kill or crash begins a new generation, and a file from an earlier one returns only errors. A kill
//! terminates the process and keeps the page cache. A crash is a power loss, which keeps or loses each unsynced change:
//! one sector of a write, one change of length, or one directory entry.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::testing::{CrashReport, DiskImage, Inode, SECTOR_BYTES};
use triune_storage::{DiskError, Fate, OpenMode};

use crate::{Ppm, Rng};

/// The probability of each fault, per operation. All are off by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// A read fails with EIO.
    pub read_error: Ppm,
    /// A read returns fewer bytes than there are. This breaks the contract of `DiskFile::read_at` on purpose.
    pub short_read: Ppm,
    /// A write fails with EIO after a random part of it.
    pub write_error: Ppm,
    /// A write lands at another sector of its file; reads before the next crash do not show it.
    pub misdirected_write: Ppm,
    /// A sync of a file or directory fails with EIO; a random part of what it covered becomes durable, the rest never.
    pub sync_error: Ppm,
    /// A sync returns `Ok` and does nothing, like a disk with a volatile cache.
    pub lying_sync: bool,
}

/// The operations that can be made to fail by number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum DiskOp {
    /// `read_at`.
    Read,
    /// `write_at`, `set_len` and `allocate`.
    Write,
    /// `sync` of a file.
    Sync,
    /// `sync_dir`.
    SyncDir,
}

/// How many operations and faults a disk saw.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Reads requested.
    pub reads: u64,
    /// Writes requested.
    pub writes: u64,
    /// Syncs of files requested.
    pub syncs: u64,
    /// Syncs of directories requested.
    pub dir_syncs: u64,
    /// Operations that failed with EIO.
    pub errors: u64,
    /// Operations rejected for lack of space.
    pub no_space: u64,
    /// Reads cut short.
    pub short_reads: u64,
    /// Writes that landed elsewhere.
    pub misdirected: u64,
    /// Bits flipped.
    pub flips: u64,
    /// Power cuts.
    pub crashes: u64,
    /// Writes torn by power cuts.
    pub torn_writes: u64,
    /// Unsynced sectors and names lost in power cuts.
    pub lost: u64,
}

#[derive(Debug)]
pub(super) struct Device {
    pub(super) image: DiskImage,
    pub(super) faults: DiskFaults,
    pub(super) stats: DiskStats,
    pub(super) capacity_bytes: Option<u64>,
    /// Whether the next write is misdirected.
    pub(super) misdirect_next: bool,
    rng: Rng,
    /// The number of operations of each kind up to the one that fails. 1 is the next.
    countdown: BTreeMap<DiskOp, u64>,
    /// Counts the kills and crashes. A file from an earlier generation belongs to a dead process.
    generation: u64,
    /// How often each file is open. An open file keeps its bytes after it loses its name.
    open: BTreeMap<Inode, u32>,
}

/// The device's view of one open file.
#[derive(Clone, Debug)]
pub(super) struct OpenFile {
    pub(super) path: String,
    inode: Inode,
    generation: u64,
    is_writable: bool,
}

impl Device {
    pub(super) fn new(image: DiskImage, seed: &Rng) -> Self {
        Self {
            image,
            faults: DiskFaults::default(),
            stats: DiskStats::default(),
            capacity_bytes: None,
            misdirect_next: false,
            rng: seed.fork("disk"),
            countdown: BTreeMap::new(),
            generation: 0,
            open: BTreeMap::new(),
        }
    }

    pub(super) fn fail_nth(&mut self, op: DiskOp, n: u64) {
        self.countdown.insert(op, n);
    }

    /// Terminates the process: all open files become invalid.
    pub(super) fn kill(&mut self) {
        self.generation += 1;
        self.open.clear();
        self.image.drop_unnamed(&BTreeSet::new());
    }

    /// Cuts the power, and keeps a random choice of the unsynced changes: none, all, a prefix or a subset.
    pub(super) fn crash(&mut self, rng: &mut Rng) -> CrashReport {
        match rng.below(4) {
            0 => self.crash_keeping(&mut |_| false),
            1 => self.crash_keeping(&mut |_| true),
            2 => {
                let kept = rng.range(0, self.image.pending_units() as u64);
                self.crash_keeping(&mut |piece| (piece as u64) < kept)
            }
            _ => {
                let chance = Ppm::percent(rng.range(5, 95) as u32);
                self.crash_keeping(&mut |_| rng.chance(chance))
            }
        }
    }

    /// Cuts the power, and keeps the unsynced changes whose numbers `keep` accepts.
    pub(super) fn crash_keeping(&mut self, keep: &mut dyn FnMut(usize) -> bool) -> CrashReport {
        let mut asked = 0;
        let report = self.image.lose_power(&mut || {
            asked += 1;
            kept_if(keep(asked - 1))
        });
        self.stats.crashes += 1;
        self.stats.torn_writes += report.torn_writes;
        self.stats.lost += report.lost + report.names_lost;
        self.kill();
        report
    }

    /// Flips one durable bit. Returns `false` if there is no such byte.
    pub(super) fn flip(&mut self, path: &str, offset: u64, bit: u8) -> bool {
        let flipped = self.image.flip(path, offset, 1 << (bit % 8));
        self.stats.flips += u64::from(flipped);
        flipped
    }

    pub(super) fn open(&mut self, path: &str, mode: OpenMode) -> Result<OpenFile, DiskError> {
        let inode = self.image.open(path, mode)?;
        *self.open.entry(inode).or_insert(0) += 1;
        Ok(OpenFile { path: path.into(), inode, generation: self.generation, is_writable: mode != OpenMode::Read })
    }

    pub(super) fn close(&mut self, file: &OpenFile) {
        if file.generation != self.generation {
            return;
        }
        if let Some(count) = self.open.get_mut(&file.inode) {
            *count -= 1;
            if *count == 0 {
                self.open.remove(&file.inode);
            }
        }
    }

    pub(super) fn len(&self, file: &OpenFile) -> Result<u64, DiskError> {
        self.check_alive(file, "len")?;
        Ok(self.image.file_len(file.inode))
    }

    pub(super) fn read(&mut self, file: &OpenFile, offset: u64, buf: &mut [u8]) -> Result<usize, DiskError> {
        self.check_alive(file, "read")?;
        self.stats.reads += 1;
        if self.draw_failure(DiskOp::Read, self.faults.read_error) {
            return Err(io_error(&file.path, "read", EIO));
        }
        let mut n = self.image.read(file.inode, offset, buf);
        if n > 1 && self.rng.chance(self.faults.short_read) {
            self.stats.short_reads += 1;
            n = self.rng.range(1, n as u64 - 1) as usize;
        }
        Ok(n)
    }

    pub(super) fn write(&mut self, file: &OpenFile, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.check_writable(file, "write")?;
        self.stats.writes += 1;
        if self.draw_failure(DiskOp::Write, self.faults.write_error) {
            let part = self.rng.range(0, data.len() as u64) as usize;
            let written = data.get(..part).unwrap_or_default();
            if self.check_space(file, offset + part as u64).is_ok() {
                self.image.write(file.inode, offset, written, offset);
            }
            return Err(io_error(&file.path, "write", EIO));
        }
        self.check_space(file, offset + data.len() as u64)?;
        let lands_at = self.draw_landing(file, offset);
        self.image.write(file.inode, offset, data, lands_at);
        Ok(())
    }

    pub(super) fn set_len(&mut self, file: &OpenFile, len: u64) -> Result<(), DiskError> {
        self.check_writable(file, "set_len")?;
        if self.draw_failure(DiskOp::Write, self.faults.write_error) {
            return Err(io_error(&file.path, "set_len", EIO));
        }
        self.image.set_len(file.inode, len);
        Ok(())
    }

    pub(super) fn allocate(&mut self, file: &OpenFile, len: u64) -> Result<(), DiskError> {
        self.check_writable(file, "allocate")?;
        if self.draw_failure(DiskOp::Write, self.faults.write_error) {
            return Err(io_error(&file.path, "allocate", EIO));
        }
        self.check_space(file, len)?;
        self.image.allocate(file.inode, len);
        Ok(())
    }

    pub(super) fn sync(&mut self, file: &OpenFile) -> Result<(), DiskError> {
        self.check_alive(file, "sync")?;
        self.stats.syncs += 1;
        if self.draw_failure(DiskOp::Sync, self.faults.sync_error) {
            self.image.sync_partly(file.inode, &mut || kept_if(self.rng.coin()));
            return Err(io_error(&file.path, "sync", EIO));
        }
        if !self.faults.lying_sync {
            self.image.sync(file.inode);
        }
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, dir: &str) -> Result<(), DiskError> {
        self.stats.dir_syncs += 1;
        if self.draw_failure(DiskOp::SyncDir, self.faults.sync_error) {
            self.image.sync_dir(dir, &mut || kept_if(self.rng.coin()))?;
            return Err(io_error(dir, "sync_dir", EIO));
        }
        if !self.faults.lying_sync {
            self.image.sync_dir(dir, &mut || Fate::Kept)?;
            let open = self.open.keys().copied().collect();
            self.image.drop_unnamed(&open);
        }
        Ok(())
    }

    fn check_alive(&self, file: &OpenFile, op: &'static str) -> Result<(), DiskError> {
        if file.generation == self.generation { Ok(()) } else { Err(io_error(&file.path, op, GONE)) }
    }

    fn check_writable(&self, file: &OpenFile, op: &'static str) -> Result<(), DiskError> {
        self.check_alive(file, op)?;
        if file.is_writable { Ok(()) } else { Err(io_error(&file.path, op, "the file is read-only")) }
    }

    /// Decides whether this operation fails, as scheduled or at random.
    fn draw_failure(&mut self, op: DiskOp, by_chance: Ppm) -> bool {
        let mut is_scheduled = false;
        if let Some(left) = self.countdown.get_mut(&op) {
            *left -= 1;
            if *left == 0 {
                self.countdown.remove(&op);
                is_scheduled = true;
            }
        }
        let fails = is_scheduled || self.rng.chance(by_chance);
        self.stats.errors += u64::from(fails);
        fails
    }

    /// Fails if the file cannot grow to `end` bytes.
    fn check_space(&mut self, file: &OpenFile, end: u64) -> Result<(), DiskError> {
        let Some(capacity) = self.capacity_bytes else { return Ok(()) };
        let growth = self.image.space_needed(file.inode, end);
        if growth > 0 && self.image.reserved_bytes() + growth > capacity {
            self.stats.no_space += 1;
            return Err(DiskError::NoSpace { path: file.path.clone() });
        }
        Ok(())
    }

    /// Draws where a write lands on the device: at `offset`, or if misdirected in another sector of the file.
    fn draw_landing(&mut self, file: &OpenFile, offset: u64) -> u64 {
        let once = std::mem::take(&mut self.misdirect_next);
        if !self.rng.chance(self.faults.misdirected_write) && !once {
            return offset;
        }
        let file_sectors = self.image.file_len(file.inode) / SECTOR_BYTES;
        let sector = self.rng.below(file_sectors);
        let lands_at = sector * SECTOR_BYTES + offset % SECTOR_BYTES;
        self.stats.misdirected += u64::from(lands_at != offset);
        lands_at
    }
}

const fn kept_if(is_kept: bool) -> Fate {
    if is_kept { Fate::Kept } else { Fate::Lost }
}

pub(super) fn io_error(path: &str, op: &'static str, reason: &str) -> DiskError {
    DiskError::Io { path: path.into(), op, reason: reason.into() }
}

const EIO: &str = "input/output error (simulated)";
const GONE: &str = "the process that opened the file has crashed";
