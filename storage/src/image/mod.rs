//! The model of a disk: what an application reads, and what would survive a power loss.
//!
//! [`DiskImage`] is a plain value without locks, faults or randomness. `MemDisk` wraps it with faults that a test
//! chooses, and the simulator's `SimDisk` with faults that a seed chooses.
//!
//! Each file has live bytes (the page cache, which reads return), durable bytes (the device), and a list of pending
//! changes that are in the first but not yet in the second. Directories work the same way for names. A power loss keeps
//! or loses each unit independently: one sector of a write, one change of length, or one name.
//!
//! ```text
//! write ──▶ live ──▶ pending ─┬─ sync ─────────────────────────▶ durable
//!                             ├─ failed sync: some units ──────▶ durable; the rest stays live, and is never durable
//!                             └─ power loss: some units ───────▶ durable; then live is reset to durable
//! ```
//!
//! 1. What was synced survives every power loss, unless a byte was corrupted or a write misdirected on request.
//! 2. Units are independent: of two unsynced writes or names, the later may survive without the earlier.
//! 3. A rename is one unit, so it never loses both names.
//! 4. A directory is a name in its parent. If that name is lost, so are the synced files in the directory.
//!
//! Source: Pillai et al., "All file systems are not created equal" (OSDI 2014); Rebello et al., "Can applications
//! recover from fsync failures?" (ATC 2020).
#![cfg_attr(
    not(feature = "testing"),
    allow(unreachable_pub, dead_code, reason = "only the feature `testing` exports the model to the simulator")
)]

mod content;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::content::Content;
use crate::{DiskError, OpenMode};

/// The bytes that a device writes or loses together.
pub const SECTOR_BYTES: u64 = 512;

/// Everything on one disk, and which part of it is durable. A clone is a cheap snapshot, because it shares all pages.
#[derive(Clone, Debug)]
pub struct DiskImage {
    files: BTreeMap<Inode, Arc<File>>,
    /// The directories as an application sees them.
    live: BTreeMap<Inode, Dir>,
    /// The directories as stored on the device.
    durable: BTreeMap<Inode, Dir>,
    /// Changes of names that no directory sync has covered yet, oldest first.
    pending_names: Vec<NameChange>,
    last_inode: u64,
}

/// What a power loss does to one unsynced sector, change of length, or change of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The change never reached the device.
    Lost,
    /// The change reached the device completely.
    Kept,
    /// Only the first half of the sector's new bytes was written. For lengths and names, the same as `Kept`.
    Torn,
}

/// What a power loss kept and lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashReport {
    /// Unsynced sectors and lengths that survived, at least in part.
    pub kept: u64,
    /// Unsynced sectors and lengths that were lost.
    pub lost: u64,
    /// Writes of which some sectors survived and some were lost.
    pub torn_writes: u64,
    /// Unsynced changes of names that were lost.
    pub names_lost: u64,
}

/// Identifies a file or directory of a [`DiskImage`], whatever its names are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Inode(u64);

const ROOT: Inode = Inode(0);

type Dir = BTreeMap<String, Inode>;

#[derive(Clone, Debug, Default)]
struct File {
    live: Content,
    durable: Content,
    pending: Vec<FileChange>,
    /// The highest offset that was written or allocated. Growing a file with `set_len` reserves nothing.
    reserved_bytes: u64,
}

#[derive(Clone, Debug)]
enum FileChange {
    Write {
        offset: u64,
        bytes: Vec<u8>,
    },
    SetLen(u64),
    /// Raises the length to at least this.
    Grow(u64),
}

#[derive(Clone, Debug)]
enum NameChange {
    Link { at: Name, inode: Inode },
    Unlink { at: Name },
    Move { from: Name, to: Name, inode: Inode },
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    dir: Inode,
    name: String,
}

impl Default for DiskImage {
    fn default() -> Self {
        let dirs = BTreeMap::from([(ROOT, Dir::new())]);
        Self { files: BTreeMap::new(), live: dirs.clone(), durable: dirs, pending_names: Vec::new(), last_inode: 0 }
    }
}

// Power loss and corruption.
impl DiskImage {
    /// The number of unsynced units: sectors, changes of length, and changes of names.
    pub fn pending_units(&self) -> usize {
        let changes = self.files.values().flat_map(|file| &file.pending);
        changes.map(FileChange::units).sum::<usize>() + self.pending_names.len()
    }

    /// Cuts the power. `fate` is called once for each unsynced unit: file by file in write order, and then the names.
    pub fn lose_power(&mut self, fate: &mut dyn FnMut() -> Fate) -> CrashReport {
        let mut report = CrashReport::default();
        for file in self.files.values_mut() {
            // After a failed sync or a misdirected write, the two differ although nothing is pending.
            if file.pending.is_empty() && file.live == file.durable {
                continue;
            }
            let file = Arc::make_mut(file);
            file.persist_some(fate, &mut report);
            file.live = file.durable.clone();
        }

        for change in std::mem::take(&mut self.pending_names) {
            if fate() == Fate::Lost {
                report.names_lost += 1;
            } else {
                change.apply(&mut self.durable);
            }
        }
        self.live = self.durable.clone();
        self.drop_unnamed(&BTreeSet::new());
        report
    }

    /// Flips the bits of `mask` in a durable byte. Reads see that too, unless an unsynced write covers the byte.
    /// Returns `false` if there is no such durable byte.
    pub fn flip(&mut self, path: &str, offset: u64, mask: u8) -> bool {
        let Some(file) = self.lookup(path).and_then(|inode| self.file_mut(inode)) else { return false };
        if !file.durable.flip(offset, mask) {
            return false;
        }
        if !file.pending.iter().any(|change| change.covers(offset)) {
            file.live.flip(offset, mask);
        }
        true
    }

    /// The path and the durable length of every file, directory by directory in the order of names.
    pub fn durable_lengths(&self) -> Vec<(String, u64)> {
        let mut found = Vec::new();
        self.collect_lengths(ROOT, "", &mut found);
        found
    }

    fn collect_lengths(&self, dir: Inode, prefix: &str, found: &mut Vec<(String, u64)>) {
        for (name, inode) in self.live.get(&dir).into_iter().flatten() {
            match self.files.get(inode) {
                Some(file) => found.push((format!("{prefix}{name}"), file.durable.len())),
                None => self.collect_lengths(*inode, &format!("{prefix}{name}/"), found),
            }
        }
    }
}

// The bytes of files. An inode that is not a file reads as empty and ignores changes.
impl DiskImage {
    /// The live length of a file, in bytes.
    pub fn file_len(&self, inode: Inode) -> u64 {
        self.files.get(&inode).map_or(0, |file| file.live.len())
    }

    /// Reads live bytes, as [`DiskFile::read_at`](crate::DiskFile::read_at) does.
    pub fn read(&self, inode: Inode, offset: u64, buf: &mut [u8]) -> usize {
        self.files.get(&inode).map_or(0, |file| file.live.read(offset, buf))
    }

    /// Writes live bytes at `offset`. On the device they go to `lands_at`, which differs for a misdirected write.
    pub fn write(&mut self, inode: Inode, offset: u64, bytes: &[u8], lands_at: u64) {
        let Some(file) = self.file_mut(inode) else { return };
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len() as u64;
        if end > file.live.len() {
            file.pending.push(FileChange::Grow(end));
        }
        file.live.write(offset, bytes);
        file.reserved_bytes = file.reserved_bytes.max(end);
        file.pending.push(FileChange::Write { offset: lands_at, bytes: bytes.to_vec() });
    }

    /// Truncates a file, or extends it with a hole.
    pub fn set_len(&mut self, inode: Inode, len: u64) {
        let Some(file) = self.file_mut(inode) else { return };
        file.live.set_len(len);
        file.reserved_bytes = file.reserved_bytes.min(len);
        file.pending.push(FileChange::SetLen(len));
    }

    /// Reserves the first `len` bytes of a file, and extends it if it is shorter.
    pub fn allocate(&mut self, inode: Inode, len: u64) {
        let Some(file) = self.file_mut(inode) else { return };
        file.reserved_bytes = file.reserved_bytes.max(len);
        if len > file.live.len() {
            file.live.grow(len);
            file.pending.push(FileChange::Grow(len));
        }
    }

    /// Makes a file's pending changes durable.
    pub fn sync(&mut self, inode: Inode) {
        let Some(file) = self.file_mut(inode) else { return };
        for change in std::mem::take(&mut file.pending) {
            change.apply(&mut file.durable);
        }
    }

    /// Models a failed sync, in which `fate` decides each unit. Lost units stay readable, but never become durable.
    pub fn sync_partly(&mut self, inode: Inode, fate: &mut dyn FnMut() -> Fate) {
        if let Some(file) = self.file_mut(inode) {
            file.persist_some(fate, &mut CrashReport::default());
        }
    }

    /// The additional space that a file needs for a write or an allocation up to `end`, in bytes.
    pub fn space_needed(&self, inode: Inode, end: u64) -> u64 {
        self.files.get(&inode).map_or(0, |file| end.saturating_sub(file.reserved_bytes))
    }

    /// The space that all named files take, in bytes. A hole at the end of a file takes none.
    pub fn reserved_bytes(&self) -> u64 {
        self.named_files().map(|file| file.reserved_bytes).sum()
    }

    /// The sum of the lengths of all named files, in bytes.
    pub(crate) fn length_bytes(&self) -> u64 {
        self.named_files().map(|file| file.live.len()).sum()
    }

    /// Each file that has a live name, once.
    fn named_files(&self) -> impl Iterator<Item = &File> {
        let inodes: BTreeSet<_> = self.live.values().flat_map(BTreeMap::values).collect();
        inodes.into_iter().filter_map(|inode| self.files.get(inode)).map(Arc::as_ref)
    }

    fn file_mut(&mut self, inode: Inode) -> Option<&mut File> {
        self.files.get_mut(&inode).map(Arc::make_mut)
    }
}

// Names. The methods fail as those of `Disk` with the same names do.
impl DiskImage {
    /// Finds or creates a file.
    ///
    /// # Errors
    /// If `mode` does not allow the outcome, the path names a directory, or its parent is missing.
    pub fn open(&mut self, path: &str, mode: OpenMode) -> Result<Inode, DiskError> {
        match (self.lookup(path), mode) {
            (Some(_), OpenMode::CreateNew) => Err(DiskError::Exists { path: path.into() }),
            (Some(inode), _) if self.files.contains_key(&inode) => Ok(inode),
            (Some(_), _) => Err(io_error(path, "open", "is a directory")),
            (None, OpenMode::Read | OpenMode::Write) => Err(DiskError::NotFound { path: path.into() }),
            (None, OpenMode::Create | OpenMode::CreateNew) => {
                let at = self.name_of(path)?;
                let inode = self.new_inode();
                self.files.insert(inode, Arc::default());
                self.change_name(NameChange::Link { at, inode });
                Ok(inode)
            }
        }
    }

    /// The sorted names in a directory. An absent directory is empty.
    pub fn list(&self, dir: &str) -> Vec<String> {
        let names = self.lookup(dir).and_then(|inode| self.live.get(&inode));
        names.map(|names| names.keys().cloned().collect()).unwrap_or_default()
    }

    /// Creates a directory and its parents. Each is durable only after a sync of its own parent.
    ///
    /// # Errors
    /// If a part of the path is a file.
    pub fn create_dir_all(&mut self, dir: &str) -> Result<(), DiskError> {
        let mut parent = ROOT;
        for name in components(dir) {
            parent = match self.child(parent, name) {
                Some(inode) if self.is_dir(inode) => inode,
                Some(_) => return Err(io_error(dir, "create_dir_all", "a path component is not a directory")),
                None => {
                    let inode = self.new_inode();
                    self.live.insert(inode, Dir::new());
                    self.durable.insert(inode, Dir::new());
                    self.change_name(NameChange::Link { at: Name { dir: parent, name: name.into() }, inode });
                    inode
                }
            };
        }
        Ok(())
    }

    /// Renames a file or directory, and replaces a file at `to`.
    ///
    /// # Errors
    /// If `from` or the parent of `to` is missing, or `to` is another directory.
    pub fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        let inode = self.require(from)?;
        let old_name = self.name_of(from)?;
        let new_name = self.name_of(to)?;
        if self.lookup(to).is_some_and(|target| target != inode && self.is_dir(target)) {
            return Err(io_error(to, "rename", "is a directory"));
        }
        if old_name != new_name {
            self.change_name(NameChange::Move { from: old_name, to: new_name, inode });
        }
        Ok(())
    }

    /// Removes a file's name. The file stays readable through its inode.
    ///
    /// # Errors
    /// If the path is missing or names a directory.
    pub fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        if self.is_dir(self.require(path)?) {
            return Err(io_error(path, "remove", "is a directory"));
        }
        let at = self.name_of(path)?;
        self.change_name(NameChange::Unlink { at });
        Ok(())
    }

    /// Removes a directory, if it exists, and its contents. Each name is a separate unit.
    ///
    /// # Errors
    /// If the path names a file or the root.
    pub fn remove_dir_all(&mut self, dir: &str) -> Result<(), DiskError> {
        let Some(inode) = self.lookup(dir) else { return Ok(()) };
        if inode == ROOT {
            return Err(io_error(dir, "remove_dir_all", "is the data directory itself"));
        }
        if !self.is_dir(inode) {
            return Err(io_error(dir, "remove_dir_all", "is a file"));
        }

        for name in self.list(dir) {
            let path = format!("{dir}/{name}");
            if self.is_dir(self.require(&path)?) {
                self.remove_dir_all(&path)?;
            } else {
                self.remove(&path)?;
            }
        }
        let at = self.name_of(dir)?;
        self.change_name(NameChange::Unlink { at });
        Ok(())
    }

    /// Syncs the names in `dir`. `fate` decides each change: all are kept in a successful sync. A lost change stays
    /// visible, but never becomes durable.
    ///
    /// # Errors
    /// If the directory is missing.
    pub fn sync_dir(&mut self, dir: &str, fate: &mut dyn FnMut() -> Fate) -> Result<(), DiskError> {
        let dir = self.require_dir(dir)?;

        // A rename has a name in another directory too. Earlier changes of that name must be synced with it, or they
        // would later be applied after the rename. So walk backwards, and collect the names that are involved.
        let mut involved = BTreeSet::new();
        let mut is_covered = vec![false; self.pending_names.len()];
        for (change, is_covered) in self.pending_names.iter().zip(&mut is_covered).rev() {
            if change.names().any(|name| name.dir == dir || involved.contains(name)) {
                *is_covered = true;
                involved.extend(change.names().cloned());
            }
        }

        for (change, is_covered) in std::mem::take(&mut self.pending_names).into_iter().zip(is_covered) {
            if !is_covered {
                self.pending_names.push(change);
            } else if fate() != Fate::Lost {
                change.apply(&mut self.durable);
            }
        }
        Ok(())
    }

    /// Frees the memory of the files and directories that are not `open` and have no live, durable or pending name.
    pub fn drop_unnamed(&mut self, open: &BTreeSet<Inode>) {
        let mut used = open.clone();
        used.insert(ROOT);
        used.extend(self.live.values().chain(self.durable.values()).flat_map(BTreeMap::values));
        used.extend(self.pending_names.iter().filter_map(NameChange::inode));

        self.files.retain(|inode, _| used.contains(inode));
        self.live.retain(|inode, _| used.contains(inode));
        self.durable.retain(|inode, _| used.contains(inode));
    }

    /// The file or directory that has this live path.
    pub(crate) fn lookup(&self, path: &str) -> Option<Inode> {
        components(path).try_fold(ROOT, |dir, name| self.child(dir, name))
    }

    fn require(&self, path: &str) -> Result<Inode, DiskError> {
        self.lookup(path).ok_or_else(|| DiskError::NotFound { path: path.into() })
    }

    fn require_dir(&self, path: &str) -> Result<Inode, DiskError> {
        let dir = self.lookup(path).filter(|inode| self.is_dir(*inode));
        dir.ok_or_else(|| DiskError::NotFound { path: path.into() })
    }

    /// The directory entry that `path` refers to. Only its directory has to exist.
    fn name_of(&self, path: &str) -> Result<Name, DiskError> {
        let path = path.trim_matches('/');
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok(Name { dir: self.require_dir(dir)?, name: name.into() })
    }

    fn child(&self, dir: Inode, name: &str) -> Option<Inode> {
        self.live.get(&dir)?.get(name).copied()
    }

    fn is_dir(&self, inode: Inode) -> bool {
        self.live.contains_key(&inode)
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.live);
        self.pending_names.push(change);
    }

    const fn new_inode(&mut self) -> Inode {
        self.last_inode += 1;
        Inode(self.last_inode)
    }
}

impl File {
    /// Drains the pending changes, and persists the units that `fate` keeps.
    fn persist_some(&mut self, fate: &mut dyn FnMut() -> Fate, report: &mut CrashReport) {
        for change in std::mem::take(&mut self.pending) {
            if let FileChange::Write { offset, bytes } = &change {
                self.persist_some_sectors(*offset, bytes, fate, report);
            } else if fate() == Fate::Lost {
                report.lost += 1;
            } else {
                change.apply(&mut self.durable);
                report.kept += 1;
            }
        }
    }

    fn persist_some_sectors(
        &mut self,
        offset: u64,
        bytes: &[u8],
        fate: &mut dyn FnMut() -> Fate,
        report: &mut CrashReport,
    ) {
        let before = *report;
        for (at, sector) in sectors(offset, bytes) {
            let written = match fate() {
                Fate::Kept => sector,
                Fate::Torn => sector.split_at(sector.len() / 2).0,
                Fate::Lost => {
                    report.lost += 1;
                    continue;
                }
            };
            self.durable.write(at, written);
            report.kept += 1;
        }
        if report.kept > before.kept && report.lost > before.lost {
            report.torn_writes += 1;
        }
    }
}

impl FileChange {
    fn apply(&self, content: &mut Content) {
        match self {
            Self::Write { offset, bytes } => content.write(*offset, bytes),
            Self::SetLen(len) => content.set_len(*len),
            Self::Grow(len) => content.grow(*len),
        }
    }

    fn units(&self) -> usize {
        match self {
            Self::Write { offset, bytes } => sectors(*offset, bytes).count(),
            Self::SetLen(_) | Self::Grow(_) => 1,
        }
    }

    /// Whether the change writes the byte at offset `at`.
    const fn covers(&self, at: u64) -> bool {
        match self {
            Self::Write { offset, bytes } => *offset <= at && at < *offset + bytes.len() as u64,
            Self::SetLen(_) | Self::Grow(_) => false,
        }
    }
}

impl NameChange {
    fn apply(&self, dirs: &mut BTreeMap<Inode, Dir>) {
        match self {
            Self::Link { at, inode } => {
                dirs.entry(at.dir).or_default().insert(at.name.clone(), *inode);
            }
            Self::Unlink { at } => {
                dirs.entry(at.dir).or_default().remove(&at.name);
            }
            Self::Move { from, to, inode } => {
                dirs.entry(to.dir).or_default().insert(to.name.clone(), *inode);
                // If an earlier change was lost, the old name may belong to another file.
                let old_dir = dirs.entry(from.dir).or_default();
                if old_dir.get(&from.name) == Some(inode) {
                    old_dir.remove(&from.name);
                }
            }
        }
    }

    /// The directory entries that the change touches.
    fn names(&self) -> impl Iterator<Item = &Name> {
        let names = match self {
            Self::Link { at, .. } | Self::Unlink { at } => [Some(at), None],
            Self::Move { from, to, .. } => [Some(from), Some(to)],
        };
        names.into_iter().flatten()
    }

    /// The file or directory to which the change gives a name.
    const fn inode(&self) -> Option<Inode> {
        match self {
            Self::Link { inode, .. } | Self::Move { inode, .. } => Some(*inode),
            Self::Unlink { .. } => None,
        }
    }
}

/// Splits a write at sector boundaries. Yields each part with its offset.
fn sectors(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let first_len = ((SECTOR_BYTES - offset % SECTOR_BYTES) as usize).min(bytes.len());
    let (first, rest) = bytes.split_at(first_len);
    let rest_offsets = (offset + first_len as u64..).step_by(SECTOR_BYTES as usize);
    std::iter::once((offset, first)).chain(rest_offsets.zip(rest.chunks(SECTOR_BYTES as usize)))
}

fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !name.is_empty() && *name != ".")
}

pub(crate) fn io_error(path: &str, op: &'static str, reason: &str) -> DiskError {
    DiskError::Io { path: path.into(), op, reason: reason.into() }
}
