//! The store thread: commits flushes and installs snapshots, off the member's thread.
//!
//! The member's outputs arrive here as jobs, and each result goes back as a `Request`.
//!
//! One thread does flushes and installs, in order, so an install never overlaps a flush of the state that it replaces.
//! For a snapshot to send, it only opens a view after the earlier flushes. The thread of `snapshot_sender` reads that
//! view.
//!
//! ```text
//! groups/<id>/state              the store
//! groups/<id>/state.new          a snapshot that is being received; renamed over `state` when whole
//! groups/<id>/state.defrag       the copy that a defragmentation makes; renamed over `state` when complete
//! groups/shared                  the store of the groups other than 0
//! ```
//! Between jobs it also returns unused space to the disk, and from time to time purges all deleted data.
//!
//! 1. `state` is replaced by rename only, when the new one is complete, checked and synced.
//! 2. A partial snapshot does not survive a start: it can be requested again.
//! 3. An install ends a running defragmentation or purge first. Otherwise the copy of the old state could replace the
//!    new one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use triune_consensus::{SnapshotEvent, SnapshotMeta, SnapshotOp};
use triune_storage::StoreError;
use triune_transport::GroupId;

use super::defrag::{Caller, Defragmenter};
use super::end::{End, Shutdown, state_failed};
use super::memory;
use super::metrics::Metrics;
use super::purge::Purger;
use super::scrub::Scrub;
use super::settings::Settings;
use super::snapshot_receiver::SnapshotReceiver;
use super::snapshot_sender::{self, SnapshotSender};
use crate::api::{FIRST_GROUP, Flush, PlannedFlush, Request, StoreFile};
use crate::error::StateError;
use crate::handle::clock::wall_ms;
use crate::handle::{FileJob, FileJobs, Port, View};
use crate::limits::memory::MemoryBudget;
use crate::state_files::StateFiles;
use crate::store::list::StoredState;

/// Jobs that may wait before snapshot chunks are dropped; a sender's window is far smaller.
const JOBS_MAX: usize = 4_096;
/// Jobs that may wait before the stores' own work is dropped. It is lower, so that this work cannot displace chunks.
const WORK_JOBS_MAX: usize = 256;
/// How often stalled and paused snapshots are checked.
const TICK: Duration = Duration::from_millis(200);

/// Work for the store thread.
#[derive(Debug)]
pub(super) enum Job {
    Flush(PlannedFlush),
    /// Take, read, write, install or drop a snapshot.
    Snapshot {
        group: GroupId,
        op: SnapshotOp,
    },
    /// Open a data group's rows, and read them.
    Open(GroupId),
    /// Delete a data group's rows.
    Delete(GroupId),
    /// Defragment the store of group 0.
    Defragment(Caller),
    /// A view of the state files, or a store's own work on them.
    Files(FileJob),
}

/// Owns the store thread and the snapshot thread.
#[derive(Debug)]
pub(super) struct StoreThread {
    /// The queues of the threads, or `None` after [`Self::stop`].
    jobs: Option<Arc<Jobs>>,
    /// Makes the store thread exit without running the queued jobs.
    abandon: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

/// The queues of both threads. The threads end when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct Jobs {
    jobs: Sender<Job>,
    /// The queue of the snapshot thread.
    snapshot_jobs: Sender<(GroupId, snapshot_sender::Job)>,
    /// The number of jobs in the store thread's queue.
    waiting: Arc<AtomicUsize>,
}

impl Jobs {
    /// Queues a job without blocking. If too many wait, it drops chunks of snapshots and the stores' own work, which
    /// are retried like a lost message. A snapshot's last chunk is kept, because only a later write reveals a gap. The
    /// member has only one job of any other kind outstanding, so that is never dropped.
    pub(super) fn push(&self, job: Job) {
        if let Job::Snapshot { group, op: op @ SnapshotOp::Read { .. } } = job {
            let _ended = self.snapshot_jobs.send((group, snapshot_sender::Job::Use(op)));
            return;
        }
        if matches!(job, Job::Files(FileJob::Run(_))) && self.waiting.load(Ordering::Relaxed) >= WORK_JOBS_MAX {
            return tracing::debug!("store thread is behind, dropping a store's background job");
        }
        if let Job::Snapshot { op: SnapshotOp::Write { meta, offset, data }, .. } = &job
            && offset + (data.len() as u64) < meta.bytes
            && self.waiting.load(Ordering::Relaxed) >= JOBS_MAX
        {
            return tracing::warn!("store thread is behind, dropping a snapshot chunk");
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _ended = self.jobs.send(job);
    }
}

impl StoreThread {
    /// Starts the thread. Its responses go to `port`. If a background read finds corruption, the group goes to
    /// `corrupt`.
    ///
    /// # Errors
    /// When the thread cannot be spawned, or the disk fails.
    pub(super) fn spawn(
        settings: &Settings,
        files: StateFiles,
        port: Arc<dyn Port>,
        metrics: Arc<Metrics>,
        corrupt: watch::Sender<Option<GroupId>>,
    ) -> anyhow::Result<Self> {
        let name = &settings.name;
        let purge_interval = settings.storage.purge_interval;
        metrics.store_bytes.store(files.first_rows.inner().bytes()?, Ordering::Relaxed);
        files.remove_successor_file()?;
        let (jobs, inbox) = channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let abandon = Arc::new(AtomicBool::new(false));
        let (snapshot_jobs, snapshot_inbox) = channel();
        let snapshots = SnapshotSender::new(files.stores.state_tables(), Arc::clone(&metrics), corrupt.clone());
        let answers = Arc::clone(&port);
        let send = move || snapshots.run(&snapshot_inbox, |answer| answers.request_wait(answer).is_ok());
        let worker = Worker {
            scrub: Scrub::new(settings.storage.scrub_interval, corrupt),
            purger: Purger::new(&*files.disk, purge_interval, wall_ms()),
            files,
            snapshot_jobs: snapshot_jobs.clone(),
            receiver: SnapshotReceiver::default(),
            defragmenter: Defragmenter::default(),
            postponed: Vec::new(),
            viewed: Vec::new(),
            flush_errors: [None, None],
            memory: settings.memory,
            metrics,
            port: Arc::clone(&port),
            abandon: Arc::clone(&abandon),
            waiting: Arc::clone(&waiting),
        };
        let threads = vec![
            spawn_thread(format!("{name}-snapshot"), Arc::clone(&port), send)?,
            spawn_thread(format!("{name}-store"), port, move || worker.run(&inbox))?,
        ];
        Ok(Self { jobs: Some(Arc::new(Jobs { jobs, snapshot_jobs, waiting })), abandon, threads })
    }

    /// Returns the queue for jobs.
    ///
    /// # Panics
    /// After [`StoreThread::stop`].
    pub(super) fn jobs(&self) -> Jobs {
        self.jobs.as_deref().cloned().expect("it was not stopped")
    }

    /// Returns a queue for the member client. Unlike [`Jobs`], it does not keep the threads running.
    pub(super) fn file_jobs(&self) -> FileJobs {
        let jobs = self.jobs.as_ref().map(Arc::downgrade).unwrap_or_default();
        Box::new(move |job| {
            if let Some(jobs) = jobs.upgrade() {
                jobs.push(Job::Files(job));
            }
        })
    }

    /// Waits for both threads to exit. Even an abort finishes the current job. Drop every [`Jobs`] before.
    pub(super) fn stop(&mut self, shutdown: Shutdown) {
        self.jobs = None;
        self.abandon.store(shutdown == Shutdown::Abort, Ordering::Release);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("the store thread panicked");
            }
        }
    }
}

/// Starts a thread whose panic stops the member.
fn spawn_thread(
    name: String,
    port: Arc<dyn Port>,
    work: impl FnOnce() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name).spawn(move || {
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            let _ended = port.request_wait(Request::StoreFailed { group: FIRST_GROUP, corrupt: false });
        }
    })
}

/// The state of the store thread.
struct Worker {
    files: StateFiles,
    /// The queue of the snapshot thread.
    snapshot_jobs: Sender<(GroupId, snapshot_sender::Job)>,
    receiver: SnapshotReceiver,
    defragmenter: Defragmenter,
    purger: Purger,
    scrub: Scrub,
    /// Jobs on data groups that found the disk full, or wait for a view. The member sends no other for such a group.
    postponed: Vec<Job>,
    /// The groups of each [`View`] that was handed out. The weak pointer indicates whether that view still exists.
    viewed: Vec<(Vec<GroupId>, Weak<()>)>,
    /// Why the last flush of group 0's file, and of the shared file, failed. A failed flush may have removed records
    /// that the rows still list, so no view is handed out until one succeeds.
    flush_errors: [Option<StoreError>; 2],
    memory: MemoryBudget,
    metrics: Arc<Metrics>,
    port: Arc<dyn Port>,
    abandon: Arc<AtomicBool>,
    waiting: Arc<AtomicUsize>,
}

impl Worker {
    fn run(mut self, jobs: &Receiver<Job>) {
        let mut tick_at = Instant::now();
        // Whether the last round freed some space, so that more may be left to free.
        let mut reclaiming = false;
        loop {
            // The steps of background work alternate with the jobs.
            let is_busy = reclaiming || self.defragmenter.is_running() || self.purger.is_running();
            let wait = if is_busy { Duration::ZERO } else { tick_at.saturating_duration_since(Instant::now()) };
            let job = jobs.recv_timeout(wait);
            if self.abandon.load(Ordering::Acquire) {
                return;
            }
            match job {
                Ok(job) => {
                    self.waiting.fetch_sub(1, Ordering::Relaxed);
                    let answer = self.execute(job);
                    self.publish_size();
                    if let Some(answer) = answer {
                        self.respond(answer);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if Instant::now() >= tick_at {
                self.tick();
                tick_at = Instant::now() + TICK;
            }
            // A failed commit also poisons the store, so the next flush stops the member.
            reclaiming = match self.reclaim() {
                Ok(has_stepped) => has_stepped,
                Err(error) => {
                    tracing::warn!(%error, "cannot return unused space to the disk");
                    false
                }
            };
            // A defragmentation copies the file, and must not copy dead rows. So it begins only when the merges have
            // removed them.
            if !reclaiming && !self.purger.is_rewriting() {
                self.defragmenter.begin(&self.files.first_rows, &self.files.disk);
            }
            if self.defragmenter.is_running() {
                self.defragmenter.step(&self.metrics.defragmentation);
                self.publish_size();
            } else if self.purger.is_running() {
                self.purger.step(&self.files, reclaiming);
                self.publish_size();
            }
        }
    }

    /// Takes one step to free unused space. Returns whether there was one.
    fn reclaim(&self) -> Result<bool, StoreError> {
        if self.files.reclaim()? {
            return Ok(true);
        }
        if self.defragmenter.is_running() || self.purger.is_rewriting() {
            return Ok(false);
        }
        self.files.merge_with_spare()
    }

    /// Aborts the snapshot transfers that have stalled or paused for long enough, retries the postponed jobs, advances
    /// the scrub, and begins a purge if one is due.
    fn tick(&mut self) {
        self.scrub.step(&self.files);
        self.purger.begin_if_due(&self.files, wall_ms());
        self.metrics.purge_overdue_s.store(self.purger.overdue(wall_ms()).as_secs(), Ordering::Relaxed);
        self.metrics.dead_bytes.store(self.files.iter().map(|file| file.dead_bytes()).sum(), Ordering::Relaxed);
        self.receiver.discard_stalled(&self.files, Instant::now());
        self.metrics.snapshot_lacks_space.store(self.receiver.lacks_space(Instant::now()), Ordering::Relaxed);
        for (group, event) in self.receiver.end_pauses(Instant::now()) {
            self.respond(Request::Snapshot { group, event, state: None });
        }
        for job in std::mem::take(&mut self.postponed) {
            if let Some(answer) = self.execute(job) {
                self.respond(answer);
            }
        }
    }

    /// Does a job, and returns the response for the member, if there is one yet.
    fn execute(&mut self, job: Job) -> Option<Request> {
        match job {
            Job::Flush(planned) => {
                let flush = planned.merge();
                Some(match self.commit(&flush) {
                    Ok(()) => Request::Flushed(flush.file),
                    Err(error) if error.is_full() => Request::FlushRejected(flush),
                    Err(error) => failed(flush.batches.first().map_or(FIRST_GROUP, |(group, _)| *group), &error),
                })
            }
            Job::Snapshot { group, op } => self.snapshot(group, op),
            Job::Open(group) => {
                let rows = self.files.add(group).cloned();
                let state = rows.and_then(|rows| StoredState::read(&self.files.stores, group, rows));
                self.conclude(group, job, state.map(|state| Request::GroupOpened { group, state: Box::new(state) }))
            }
            Job::Delete(group) if self.is_viewed(group) => {
                self.postponed.push(job);
                None
            }
            Job::Delete(group) => {
                self.receiver.abandon(&self.files, group);
                let _ended = self.snapshot_jobs.send((group, snapshot_sender::Job::Close));
                let removed = self.files.remove(group);
                self.conclude(group, job, removed.map(|()| Request::GroupDeleted(group)))
            }
            // Dropping the sender tells the caller that a group is not here.
            Job::Files(FileJob::View(wanted, _)) if !wanted.iter().all(|group| self.files.has(*group)) => None,
            Job::Files(FileJob::View(wanted, sender)) => {
                let _cancelled = sender.send(self.view(wanted));
                None
            }
            Job::Files(FileJob::Run(work)) => {
                work(&self.files.by_group().map(|(group, file)| (group, &**file)).collect());
                None
            }
            Job::Defragment(caller) => {
                // The merge removes the dead rows, and the copy begins after it.
                self.files.first_rows.request_full_merge();
                self.defragmenter.request(caller);
                None
            }
        }
    }

    /// Opens a view of these groups. Until it is dropped, none of them is deleted.
    fn view(&mut self, wanted: Vec<GroupId>) -> Result<View, StoreError> {
        let [first_error, shared_error] = &self.flush_errors;
        let error_of = |group: &GroupId| if *group == FIRST_GROUP { first_error } else { shared_error };
        if let Some(error) = wanted.iter().find_map(|group| error_of(group).as_ref()) {
            return Err(error.clone());
        }

        let groups = wanted.iter().map(|group| self.files.get(*group).pinned_view()).collect::<Result<_, _>>()?;
        let pin = Arc::new(());
        self.viewed.retain(|(_, pin)| pin.strong_count() > 0);
        self.viewed.push((wanted, Arc::downgrade(&pin)));
        Ok(View { groups, disk: Arc::clone(&self.files.disk), pin })
    }

    fn is_viewed(&self, group: GroupId) -> bool {
        self.viewed.iter().any(|(groups, pin)| pin.strong_count() > 0 && groups.contains(&group))
    }

    /// Completes the opening or deletion of a data group. If the disk was full, the job is retried at the next tick.
    fn conclude(&mut self, group: GroupId, job: Job, result: Result<Request, StateError>) -> Option<Request> {
        match result {
            Ok(answer) => Some(answer),
            Err(StateError::Store(error)) if error.is_full() => {
                self.postponed.push(job);
                None
            }
            Err(error) => {
                tracing::error!(%group, %error, "cannot open or delete a data group");
                let corrupt = matches!(state_failed(group, &error), End::CorruptState(..));
                Some(Request::StoreFailed { group, corrupt })
            }
        }
    }

    /// Commits a flush. If the disk is full, it retries after freeing what can be freed.
    fn commit(&mut self, flush: &Flush) -> Result<(), StoreError> {
        let began = Instant::now();
        let [first, shared] = &mut self.flush_errors;
        let last_error = if flush.file == StoreFile::First { first } else { shared };

        let mut result = self.files.commit(flush);
        if result.as_ref().is_err_and(StoreError::is_full) {
            // A rejected flush can stop writes, so a copy of a file or the arriving snapshots release their space.
            let has_freed = if self.defragmenter.is_running() {
                self.defragmenter.fail("not enough disk space for both the copy and new writes");
                true
            } else if self.purger.is_rewriting() {
                self.purger.fail("not enough disk space for both the copy and new writes");
                true
            } else {
                self.receiver.discard_all(&self.files)
            };
            // The first failure of a series invalidates all views, which frees the pages and files that a backup or a
            // snapshot kept. So it is worth a second attempt even if nothing was freed above.
            if has_freed || last_error.is_none() {
                result = self.files.commit(flush);
            }
        }
        if result.as_ref().is_err_and(StoreError::is_full) && deserves_spare(flush) {
            result = self.files.commit_with_spare(flush);
        }
        *last_error = result.clone().err();
        result?;
        self.metrics.store_commit.observe(began.elapsed().as_secs_f64());
        Ok(())
    }

    /// Writes or installs a snapshot here. Taking and dropping one is forwarded to the snapshot thread.
    fn snapshot(&mut self, group: GroupId, op: SnapshotOp) -> Option<Request> {
        let job = match op {
            SnapshotOp::Write { meta, offset, data } => {
                self.metrics.incoming_snapshot_bytes.store(meta.bytes, Ordering::Relaxed);
                self.metrics.incoming_snapshot_offset.store(offset, Ordering::Relaxed);
                let event = self.receiver.write(&self.files, group, meta, offset, &data)?;
                return Some(Request::Snapshot { group, event, state: None });
            }
            SnapshotOp::Install { meta } => {
                self.metrics.incoming_snapshot_bytes.store(0, Ordering::Relaxed);
                return Some(self.install(group, meta));
            }
            SnapshotOp::Take { at_least } => {
                snapshot_sender::Job::Take { view: self.files.get(group).pinned_view(), at_least }
            }
            SnapshotOp::Drop { position } => {
                self.metrics.incoming_snapshot_bytes.store(0, Ordering::Relaxed);
                self.receiver.discard(&self.files, group, position);
                snapshot_sender::Job::Use(op)
            }
            _ => return None,
        };
        let _ended = self.snapshot_jobs.send((group, job));
        None
    }

    fn install(&mut self, group: GroupId, meta: SnapshotMeta) -> Request {
        // The new state of any group can keep files with deleted chunks, of which the purge would know nothing.
        self.purger.fail("a group's state is being replaced by a snapshot");
        if group == FIRST_GROUP {
            self.defragmenter.fail("the store is being replaced by a snapshot from the leader");
        }
        let event = match self.receiver.install(&mut self.files, group, meta) {
            Ok(event @ SnapshotEvent::Installed(_)) => event,
            Ok(event) => return Request::Snapshot { group, event, state: None },
            Err(error) => {
                tracing::error!(%group, %error, "cannot install a snapshot, because the stored records are corrupt");
                return Request::StoreFailed { group, corrupt: true };
            }
        };
        // The member frees its old state several times faster than this thread reads the new one, so there is no need
        // to wait for it.
        if !memory::measure(self.memory).can_fit_copy() {
            self.respond(Request::Unload(group));
        }
        match StoredState::read(&self.files.stores, group, self.files.get(group).clone()) {
            Ok(read) => Request::Snapshot { group, event, state: Some(Box::new(read)) },
            Err(error) => {
                tracing::error!(%group, %error, "an installed snapshot cannot be read");
                Request::StoreFailed { group, corrupt: matches!(state_failed(group, &error), End::CorruptState(..)) }
            }
        }
    }

    fn publish_size(&self) {
        if let Ok(bytes) = self.files.first_rows.inner().bytes() {
            self.metrics.store_bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// Sends a response to the member. It must arrive, so this waits while the member's inbox is full.
    fn respond(&self, answer: Request) {
        if self.port.request_wait(answer).is_err() {
            tracing::debug!("the member stopped before the store thread responded");
        }
    }
}

/// Whether a flush deletes rows and adds little. Any other would use up the disk's spare space, and free nothing.
fn deserves_spare(flush: &Flush) -> bool {
    let values = || flush.batches.iter().flat_map(|(_, batch)| &batch.ops).map(|(_, _, value)| value);
    let added_bytes: usize = values().flatten().map(|value| value.len()).sum();
    values().any(Option::is_none) && added_bytes <= SPARE_FLUSH_BYTES_MAX
}

/// A small part of the spare space, because rows take more space in the file than their values, and merges need it too.
const SPARE_FLUSH_BYTES_MAX: usize = 256 << 10;

fn failed(group: GroupId, error: &StoreError) -> Request {
    tracing::error!(%group, %error, "flush failed");
    Request::StoreFailed { group, corrupt: matches!(error, StoreError::Corrupt { .. }) }
}

#[cfg(test)]
mod tests;
