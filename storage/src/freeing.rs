//! The thread that frees the space of a [`FileDisk`](crate::FileDisk)'s removed files.
//!
//! A file system frees a file's blocks in the call that drops its last name or its last descriptor. That takes time in
//! proportion to the size, and can be seconds for one file. So the file is kept open while its name is removed, and
//! this thread then truncates it. Redis' `bg_unlink` and RocksDB's `DeleteScheduler` do the same.
//!
//! ```text
//! named ── last name removed ──▶ held ── last Hold dropped ──▶ queued ── truncated in steps ──▶ closed
//! ```
//! 1. A file is truncated only if it has no name and no [`Hold`]. Every handle of every `FileDisk` in this process has a
//!    hold, so its reads continue. Other processes are not seen: they must not read a directory that is locked.
//! 2. A crash leaves nothing behind, because the name is gone. Nor does it bring back a name with a truncated file: the
//!    removal and the truncation change the same inode, and a journal keeps them in order.
//! 3. The space of queued files counts as free, and an operation that needs it waits for it. The space of held files
//!    does not, and nothing waits for them, because a reader may keep a file for any time.
//! 4. Each queued file takes a descriptor. Beyond [`queued_files_max`], and after the thread has ended, a file is freed
//!    by the thread that closes it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use rustix::process::{Resource, getrlimit};

/// The removed files of one disk that nobody reads any more.
#[derive(Debug, Default)]
pub(crate) struct FreeQueue {
    state: Mutex<State>,
    /// Signals a new file, a finished step and the end.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Each with the space that it takes.
    waiting: VecDeque<(File, u64)>,
    /// The space that the file which the thread has taken still takes.
    current_bytes: Option<u64>,
    /// The number of finished steps.
    steps: u64,
    is_closed: bool,
}

impl FreeQueue {
    /// Runs `unlink`, which removes or replaces the name `path`. If that was a file's last name, the file is queued
    /// when its last [`Hold`] is dropped.
    pub(crate) fn unlink(self: &Arc<Self>, path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // What cannot be opened is left to `unlink`, which frees it or reports the error.
        let is_file = path.symlink_metadata().is_ok_and(|metadata| metadata.is_file());
        let opened = if is_file { Hold::open(OpenOptions::new().write(true), path).ok() } else { None };
        unlink()?;
        if let Some((file, hold)) = opened
            && file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
        {
            hold.queue_after_last(file, Arc::clone(self));
        }
        Ok(())
    }

    /// Runs `operation`. While it finds the disk full and files are queued, repeats it after each step.
    pub(crate) fn retry_while_full<T>(&self, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            // A step that ends during the operation may have come too late for it.
            let steps = self.lock().steps;
            let result = operation();
            if !result.as_ref().is_err_and(is_full) {
                return result;
            }
            let state = self.wait_while(|state| state.steps == steps && state.has_files());
            if state.steps == steps {
                return result;
            }
        }
    }

    /// The space that the queued files take. A step is subtracted after it has ended.
    pub(crate) fn bytes(&self) -> u64 {
        let state = self.lock();
        state.waiting.iter().map(|(_, bytes)| bytes).chain(&state.current_bytes).sum()
    }

    fn push(&self, file: File, files_max: u64) {
        let bytes = taken_bytes(&file);
        let mut state = self.lock();
        if state.is_closed || state.waiting.len() as u64 >= files_max {
            // Closing the file frees it (rule 4), and nobody must wait for the lock meanwhile.
            drop(state);
            drop(file);
            return;
        }
        state.waiting.push_back((file, bytes));
        self.changed.notify_all();
    }

    /// Frees files until the queue is closed and empty.
    fn run(&self) {
        while let Some(file) = self.next_file() {
            self.free(file);
        }
    }

    fn next_file(&self) -> Option<File> {
        let mut state = self.wait_while(|state| state.waiting.is_empty() && !state.is_closed);
        let (file, bytes) = state.waiting.pop_front()?;
        state.current_bytes = Some(bytes);
        Some(file)
    }

    fn free(&self, file: File) {
        // Closing the file frees the rest: after an error, and once the disk has no users that a long step could delay.
        while !self.lock().is_closed && truncate_step(&file).is_ok_and(|len| len > 0) {
            self.finish_step(Some(taken_bytes(&file)));
        }
        drop(file);
        self.finish_step(None);
    }

    fn finish_step(&self, bytes_left: Option<u64>) {
        let mut state = self.lock();
        state.current_bytes = bytes_left;
        state.steps += 1;
        self.changed.notify_all();
    }

    fn wait_while(&self, condition: impl FnMut(&mut State) -> bool) -> MutexGuard<'_, State> {
        self.changed.wait_while(self.lock(), condition).unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn has_files(&self) -> bool {
        self.current_bytes.is_some() || !self.waiting.is_empty()
    }
}

/// The thread of a [`FreeQueue`]. Dropping it waits until the queued files are freed.
#[derive(Debug)]
pub(crate) struct FreeThread {
    queue: Arc<FreeQueue>,
    thread: Option<JoinHandle<()>>,
}

impl FreeThread {
    pub(crate) fn spawn(queue: &Arc<FreeQueue>) -> io::Result<Self> {
        let own = Arc::clone(queue);
        let thread = thread::Builder::new().name("free-space".into()).spawn(move || own.run())?;
        Ok(Self { queue: Arc::clone(queue), thread: Some(thread) })
    }
}

impl Drop for FreeThread {
    fn drop(&mut self) {
        self.queue.lock().is_closed = true;
        self.queue.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            let _panic_is_printed = thread.join();
        }
    }
}

/// Keeps an open file from being truncated after its removal. Drop it after the descriptors that it stands for.
#[derive(Debug)]
pub(crate) struct Hold(FileId);

/// The numbers of a device and of an inode.
type FileId = (u64, u64);

#[derive(Default)]
struct Held {
    holds: usize,
    /// A writable descriptor and its destination, once the file has no name.
    removed: Option<(File, Arc<FreeQueue>)>,
}

impl Hold {
    /// Opens a file, and holds it.
    pub(crate) fn open(options: &OpenOptions, path: &Path) -> io::Result<(File, Self)> {
        loop {
            let file = options.open(path)?;
            let metadata = file.metadata()?;
            let hold = Self::new((metadata.dev(), metadata.ino()));
            // A file that has lost its name before the hold began may be truncated already. The path then names another
            // file, or none.
            if file.metadata()?.nlink() > 0 {
                return Ok((file, hold));
            }
        }
    }

    fn new(id: FileId) -> Self {
        lock_held().entry(id).or_default().holds += 1;
        Self(id)
    }

    fn queue_after_last(self, file: File, queue: Arc<FreeQueue>) {
        lock_held().entry(self.0).or_default().removed = Some((file, queue));
    }
}

impl Clone for Hold {
    fn clone(&self) -> Self {
        Self::new(self.0)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut held = lock_held();
        let Entry::Occupied(mut entry) = held.entry(self.0) else { return };
        entry.get_mut().holds -= 1;
        if entry.get().holds > 0 {
            return;
        }
        let removed = entry.remove().removed;
        drop(held);
        if let Some((file, queue)) = removed {
            queue.push(file, queued_files_max());
        }
    }
}

/// The files with a hold. The table belongs to the process, because a handle can outlive its disk, and the directory can
/// then be opened again.
fn lock_held() -> MutexGuard<'static, BTreeMap<FileId, Held>> {
    static HELD: Mutex<BTreeMap<FileId, Held>> = Mutex::new(BTreeMap::new());
    HELD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of files that may wait in one queue: 1/32 of the process's limit on open files.
pub(crate) fn queued_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u32::MAX.into()) / 32
}

/// Whether the error means that the disk, or this user's quota on it, is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Shortens `file` by one step, and returns its new length.
fn truncate_step(file: &File) -> io::Result<u64> {
    let bytes_before = taken_bytes(file);
    let len = file.metadata()?.len().saturating_sub(STEP_BYTES);
    file.set_len(len)?;
    // A journal frees and discards blocks when it commits. Without a sync, the steps would add up in one commit, which
    // the log's next sync would wait for. Small files and holes are not worth a commit.
    if bytes_before.saturating_sub(taken_bytes(file)) >= STEP_BYTES / 4 {
        file.sync_data()?;
    }
    Ok(len)
}

fn taken_bytes(file: &File) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.blocks() * 512)
}

/// What a sync of the log, or a write to a full disk, may have to wait for.
const STEP_BYTES: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs;
    use std::path::PathBuf;

    use super::*;
    use crate::testdir::TestDir;
    use crate::{Disk, FileDisk, OpenMode};

    const FILE_BYTES: u64 = 2 * STEP_BYTES + 1;

    /// Returns the path of a new file of [`FILE_BYTES`].
    fn new_file(dir: &TestDir, name: &str) -> PathBuf {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, vec![7; FILE_BYTES as usize]).unwrap();
        path
    }

    fn remove(queue: &Arc<FreeQueue>, path: &Path) {
        queue.unlink(path, || fs::remove_file(path)).unwrap();
    }

    fn len(file: &File) -> u64 {
        file.metadata().unwrap().len()
    }

    /// Waits until `witness`, a descriptor without a hold, is empty. Only the thread truncates a removed file.
    fn await_truncation(witness: &File) {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while len(witness) > 0 {
            assert!(std::time::Instant::now() < deadline, "the file is not freed");
            thread::yield_now();
        }
    }

    /// Returns once the thread of `disk` has freed all files that are queued now.
    fn await_queue(disk: &FileDisk) {
        disk.open("last", OpenMode::CreateNew).unwrap().write_at(0, b"1").unwrap();
        let witness = File::open(disk.root().join("last")).unwrap();
        disk.remove("last").unwrap();
        await_truncation(&witness);
    }

    #[test]
    fn a_removal_frees_nothing_and_the_thread_frees_in_steps() {
        let dir = TestDir::new("steps");
        let path = new_file(&dir, "f");
        let queue = Arc::default();
        remove(&queue, &path);
        assert!(!path.exists() && queue.bytes() >= FILE_BYTES);

        let file = queue.next_file().unwrap();
        assert!(len(&file) == FILE_BYTES && queue.bytes() >= FILE_BYTES);
        queue.free(file);
        assert_eq!(queue.lock().steps, 3);
        assert_eq!(queue.bytes(), 0);
    }

    #[test]
    fn every_way_to_drop_a_name_hands_the_file_to_the_thread() {
        let dir = TestDir::new("ways");
        let disk = FileDisk::open(dir.path()).unwrap();
        let witnesses = ["removed", "replaced", "dir/sub/f"].map(|name| File::open(new_file(&dir, name)).unwrap());
        new_file(&dir, "new");
        disk.remove("removed").unwrap();
        disk.rename("new", "replaced").unwrap();
        disk.remove_dir_all("dir").unwrap();
        witnesses.iter().for_each(await_truncation);
        assert_eq!(disk.list("").unwrap(), ["LOCK", "replaced"]);
        assert_eq!(disk.open("replaced", OpenMode::Read).unwrap().len(), Ok(FILE_BYTES));
    }

    #[test]
    fn a_file_is_freed_only_after_its_last_handle() {
        let dir = TestDir::new("handles");
        let witness = File::open(new_file(&dir, "f")).unwrap();
        let of_earlier_disk = FileDisk::open(dir.path()).unwrap().open("f", OpenMode::Read).unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        let writer = disk.open("f", OpenMode::Write).unwrap();
        disk.remove("f").unwrap();
        writer.set_len(0).unwrap();
        drop(writer);
        await_queue(&disk);
        assert_eq!(of_earlier_disk.read_bytes_at(FILE_BYTES - 1, 1).unwrap(), [7].as_slice());
        drop(of_earlier_disk);
        await_truncation(&witness);
    }

    #[test]
    fn a_direct_writer_holds_its_file() {
        let dir = TestDir::new("direct-hold");
        let witness = File::open(new_file(&dir, "f")).unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        let Some(writer) = disk.open("f", OpenMode::Write).unwrap().open_direct() else { return };
        disk.remove("f").unwrap();
        await_queue(&disk);
        assert_eq!(len(&witness), FILE_BYTES);
        drop(writer);
        await_truncation(&witness);
    }

    #[test]
    fn a_file_that_keeps_a_name_keeps_its_data() {
        let dir = TestDir::new("links");
        let disk = FileDisk::open(dir.path()).unwrap();
        let kept = new_file(&dir, "kept/f");
        disk.create_dir_all("dir").unwrap();
        for name in ["removed", "replaced", "dir/hard"] {
            fs::hard_link(&kept, dir.path().join(name)).unwrap();
        }
        for (target, name) in [("f", "to-file"), ("", "to-dir"), ("", "dir/to-dir")] {
            std::os::unix::fs::symlink(kept.with_file_name(target), dir.path().join(name)).unwrap();
        }
        disk.open("new", OpenMode::CreateNew).unwrap();

        disk.remove("removed").unwrap();
        disk.remove("to-file").unwrap();
        disk.rename("new", "replaced").unwrap();
        disk.remove_dir_all("to-dir").unwrap();
        disk.remove_dir_all("dir").unwrap();
        disk.rename("kept/f", "kept/f").unwrap();
        disk.rename("absent", "kept/f").unwrap_err();
        await_queue(&disk);
        assert_eq!(kept.metadata().unwrap().len(), FILE_BYTES);
    }

    #[test]
    fn an_open_that_races_with_a_replacement_gets_a_whole_file() {
        let dir = TestDir::new("race");
        let disk = FileDisk::open(dir.path()).unwrap();
        let replace = || {
            disk.open("new", OpenMode::CreateNew).unwrap().write_at(0, b"1").unwrap();
            disk.rename("new", "f").unwrap();
        };
        replace();
        thread::scope(|scope| {
            let writer = scope.spawn(|| (0..500).for_each(|_| replace()));
            while !writer.is_finished() {
                assert_eq!(disk.open("f", OpenMode::Read).unwrap().len(), Ok(1));
            }
        });
    }

    #[test]
    fn a_full_disk_waits_for_queued_files_but_not_for_held_ones() {
        let dir = TestDir::new("full");
        let queue = Arc::default();
        let held = new_file(&dir, "held");
        let _reader = Hold::open(OpenOptions::new().read(true), &held).unwrap();
        remove(&queue, &held);
        assert_eq!(queue.bytes(), 0);
        remove(&queue, &new_file(&dir, "queued"));

        // The thread starts during the first attempt, which has therefore found all of the space taken.
        let mut thread = None;
        let needs_all = || {
            let is_free = queue.bytes() == 0;
            thread.get_or_insert_with(|| FreeThread::spawn(&queue).unwrap());
            if is_free { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        };
        queue.retry_while_full(needs_all).unwrap();

        let attempts = Cell::new(0);
        let never_fits = || -> io::Result<()> {
            attempts.set(attempts.get() + 1);
            Err(io::ErrorKind::StorageFull.into())
        };
        assert!(queue.retry_while_full(never_fits).is_err());
        assert_eq!(attempts.get(), 1);
    }

    #[test]
    fn the_queue_keeps_a_bounded_number_of_descriptors() {
        let dir = TestDir::new("bound");
        let path = new_file(&dir, "f");
        let queue = FreeQueue::default();
        for _ in 0..3 {
            queue.push(File::open(&path).unwrap(), 2);
        }
        assert_eq!(queue.lock().waiting.len(), 2);
    }

    #[test]
    fn the_end_of_the_thread_leaves_no_file_queued() {
        let dir = TestDir::new("end");
        let queue = Arc::default();
        remove(&queue, &new_file(&dir, "before"));
        drop(FreeThread::spawn(&queue).unwrap());
        remove(&queue, &new_file(&dir, "after"));
        assert!(!queue.lock().has_files());
        assert_eq!(Arc::strong_count(&queue), 1);
    }
}
