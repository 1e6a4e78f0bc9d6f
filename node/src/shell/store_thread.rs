//! The store thread: commits flushes and installs snapshots, off the member's thread.
//!
//! One thread does both, in order, so an install never meets a flush of the state that it replaces. For a snapshot to
//! send, it only opens a view behind the earlier flushes. The thread of `snapshot_sender` reads that view.
//!
//! ```text
//! groups/<id>/state              the store
//! groups/<id>/state.new          a snapshot that is being received; renamed over `state` when whole
//! groups/<id>/state.defrag       the copy that a defragmentation makes; renamed over `state` when complete
//! groups/light                   the store of the groups beside 0
//! mq/                            the queue's segment files; `state` lists the valid ones
//! mq/<id>/                       the same for the other groups
//! ```
//! Between jobs it also shrinks, scrubs and repairs the segment files.
//!
//! 1. `state` is replaced by rename only, when the new one is complete, checked and synced.
//! 2. A partial snapshot does not survive a start: it can be asked for again.
//! 3. An install ends a running defragmentation first. Otherwise the copy of the old state could replace the new one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use triune_consensus::{SnapshotEvent, SnapshotMeta, SnapshotOp};
use triune_storage::{DiskError, StoreError, layout};
use triune_transport::{GroupId, Nanos, NodeId};

use super::data_dir::GROUP;
use super::defrag::{Caller, Defragmenter};
use super::metrics::Metrics;
use super::queue_repair::QueueRepair;
use super::snapshot_receiver::SnapshotReceiver;
use super::snapshot_sender::{self, SnapshotSender};
use super::stores::Stores;
use crate::doors::Port;
use crate::doors::views::{self, ViewSender, ViewSource};
use crate::member::StoredState;
use crate::member::api::{Flush, Request, StoreFile};

/// Jobs that may wait before snapshot chunks are dropped; a sender's window is far smaller.
const JOBS_MAX: usize = 4_096;
/// The same for repair messages. It is lower, so that they cannot displace snapshot chunks.
const REPAIR_JOBS_MAX: usize = 256;

#[derive(Debug)]
pub(super) enum Job {
    Flush(Flush),
    /// Do something with snapshots.
    Snapshot {
        group: GroupId,
        op: SnapshotOp,
    },
    /// Defragment the store of group 0.
    Defragment(Caller),
    /// Hand out the rows of this many groups for a backup.
    View(usize, ViewSender),
    /// Answer a request for records, or repair some with the answer to one.
    Repair {
        peer: NodeId,
        body: Bytes,
    },
}

/// The thread, and the way to it.
#[derive(Debug)]
pub(super) struct StoreThread {
    jobs: Option<Arc<Jobs>>,
    abandon: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

/// The way to the thread. It ends when the last of them is dropped.
#[derive(Clone, Debug)]
pub(super) struct Jobs {
    jobs: Sender<Job>,
    sender: Sender<(GroupId, snapshot_sender::Job)>,
    waiting: Arc<AtomicUsize>,
}

impl Jobs {
    /// Queues a job; never waits. When the disk stands still and too many wait, chunks of snapshots and repair
    /// messages are dropped: they are asked for again, like a lost message. A flush, an install, a snapshot to take are
    /// asked for once at a time and never dropped.
    pub(super) fn push(&self, job: Job) {
        if let Job::Snapshot { group, op: op @ SnapshotOp::Read { .. } } = job {
            let _ended = self.sender.send((group, snapshot_sender::Job::Use(op)));
            return;
        }
        let is_repair = matches!(job, Job::Repair { .. });
        if is_repair && self.waiting.load(Ordering::Relaxed) >= REPAIR_JOBS_MAX {
            return tracing::debug!("store thread is behind, a repair message is dropped");
        }
        let again = matches!(&job, Job::Snapshot { op: SnapshotOp::Write { .. }, .. });
        if again && self.waiting.load(Ordering::Relaxed) >= JOBS_MAX {
            return tracing::warn!("store thread is behind, a snapshot chunk is dropped");
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _ended = self.jobs.send(job);
    }
}

impl StoreThread {
    /// Starts the thread. Its answers go to `port`.
    ///
    /// # Errors
    /// When the thread cannot be spawned, or the disk fails.
    pub(super) fn spawn(
        name: &str,
        stores: Stores,
        port: Arc<dyn Port>,
        metrics: Arc<Metrics>,
        repair: QueueRepair,
    ) -> anyhow::Result<Self> {
        metrics.store_bytes.store(stores.main.inner().bytes()?, Ordering::Relaxed);
        stores.remove_successor_file()?;
        // Earlier versions received snapshots there.
        stores.disk.remove_dir_all(&format!("{}/snap", layout::group_dir(GROUP.0)))?;
        let (jobs, inbox) = channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let abandon = Arc::new(AtomicBool::new(false));
        let (sender, sender_inbox) = channel();
        let (snapshots, answers) = (SnapshotSender::new(Arc::clone(&metrics)), Arc::clone(&port));
        let send = move || snapshots.run(&sender_inbox, |answer| answers.request_wait(answer).is_ok());
        let worker = Worker {
            stores,
            sender: sender.clone(),
            receiver: SnapshotReceiver::default(),
            defragmenter: Defragmenter::default(),
            repair,
            flush_errors: [None, None],
            metrics,
            port: Arc::clone(&port),
            abandon: Arc::clone(&abandon),
            waiting: Arc::clone(&waiting),
        };
        let threads = vec![
            spawn_thread(format!("{name}-snapshot"), Arc::clone(&port), send)?,
            spawn_thread(format!("{name}-store"), port, move || worker.run(&inbox))?,
        ];
        Ok(Self { jobs: Some(Arc::new(Jobs { jobs, sender, waiting })), abandon, threads })
    }

    /// The way to it.
    ///
    /// # Panics
    /// After [`StoreThread::stop`].
    pub(super) fn jobs(&self) -> Jobs {
        self.jobs.as_deref().cloned().expect("it was not stopped")
    }

    /// Unlike [`Jobs`], the result does not keep the thread running.
    pub(super) fn weak_jobs(&self) -> Weak<Jobs> {
        self.jobs.as_ref().map(Arc::downgrade).unwrap_or_default()
    }

    pub(super) fn views(&self) -> ViewSource {
        let jobs = self.weak_jobs();
        Box::new(move |groups, sender| {
            if let Some(jobs) = jobs.upgrade() {
                jobs.push(Job::View(groups, sender));
            }
        })
    }

    /// Lets it finish what was asked, or (not in good `order`) only what it is at, and waits for it. All other ways to
    /// it must be dropped before.
    pub(super) fn stop(&mut self, order: bool) {
        self.jobs = None;
        self.abandon.store(!order, Ordering::Release);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("the store thread panicked");
            }
        }
    }
}

/// A panic in `work` stops the member.
fn spawn_thread(
    name: String,
    port: Arc<dyn Port>,
    work: impl FnOnce() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name).spawn(move || {
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            let _ended = port.request_wait(Request::StoreFailed { group: GROUP, corrupt: false });
        }
    })
}

struct Worker {
    stores: Stores,
    sender: Sender<(GroupId, snapshot_sender::Job)>,
    receiver: SnapshotReceiver,
    defragmenter: Defragmenter,
    repair: QueueRepair,
    /// For each [`StoreFile`], why its last flush failed. That may have removed records, so the rows alone are not a
    /// consistent state.
    flush_errors: [Option<StoreError>; 2],
    metrics: Arc<Metrics>,
    port: Arc<dyn Port>,
    abandon: Arc<AtomicBool>,
    waiting: Arc<AtomicUsize>,
}

impl Worker {
    fn run(mut self, jobs: &Receiver<Job>) {
        let (started, mut reclaiming) = (Instant::now(), false);
        loop {
            // The steps of background work alternate with the jobs.
            let is_busy = reclaiming || self.defragmenter.is_running();
            let job = jobs.recv_timeout(if is_busy { Duration::ZERO } else { self.repair.until_tick() });
            if self.abandon.load(Ordering::Acquire) {
                return;
            }
            match job {
                Ok(job) => {
                    self.waiting.fetch_sub(1, Ordering::Relaxed);
                    let answer = self.execute(job);
                    self.publish_size();
                    if let Some(answer) = answer {
                        self.answer(answer);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if self.repair.until_tick().is_zero() {
                self.tick(started.elapsed().into());
            }
            // A failed commit also poisons the store, so the next flush stops the member.
            let reclaimed = self.stores.reclaim();
            reclaiming =
                reclaimed.inspect_err(|error| tracing::warn!(%error, "cannot shrink segment files")) == Ok(true);
            if self.defragmenter.is_running() {
                self.defragmenter.step(&self.metrics.defragmentation);
                self.publish_size();
            }
        }
    }

    fn tick(&mut self, uptime: Nanos) {
        let shards = self.stores.shards();
        let stats = self.repair.tick(uptime, &shards);
        *self.metrics.repair.lock() = stats;
        shards.iter().for_each(|store| store.free_idle_buffer(uptime));
        self.receiver.discard_stalled(&self.stores, Instant::now());
        self.metrics.snapshot_lacks_space.store(self.receiver.lacks_space(Instant::now()), Ordering::Relaxed);
        for (group, event) in self.receiver.end_pauses(Instant::now()) {
            self.answer(Request::Snapshot { group, event, state: None });
        }
    }

    fn execute(&mut self, job: Job) -> Option<Request> {
        match job {
            Job::Flush(flush) => Some(match self.commit(&flush) {
                Ok(()) => Request::Flushed(flush.file),
                Err(StoreError::Disk(DiskError::NoSpace { .. })) => Request::FlushRefused(flush),
                Err(error) => failed(flush.batches.first().map_or(GROUP, |(group, _)| *group), &error),
            }),
            Job::Snapshot { group, op } => self.snapshot(group, op),
            Job::View(count, sender) => {
                let views = || (0..count as u32).map(|group| self.stores.view(GroupId(group))).collect();
                let groups = self.flush_errors.iter().take(count).flatten().next().cloned().map_or_else(views, Err);
                let disk = Arc::clone(&self.stores.disk);
                let _cancelled = sender.send(groups.map(|groups| views::View { groups, disk }));
                None
            }
            Job::Repair { peer, body } => {
                self.repair.receive(&self.stores.shards(), peer, body);
                None
            }
            Job::Defragment(caller) => {
                self.defragmenter.request(caller, self.stores.main.inner(), &self.stores.disk);
                None
            }
        }
    }

    fn commit(&mut self, flush: &Flush) -> Result<(), StoreError> {
        let (began, [first, shared]) = (Instant::now(), &mut self.flush_errors);
        let last_error = if flush.file == StoreFile::First { first } else { shared };
        let result = match self.stores.commit(flush) {
            // A refused flush can stop writes, so the copy gives up its space first.
            Err(StoreError::Disk(DiskError::NoSpace { .. })) if self.defragmenter.is_running() => {
                self.defragmenter.fail("the disk has no room for both the copy and new writes");
                self.stores.commit(flush)
            }
            // So do the snapshots that are arriving.
            Err(StoreError::Disk(DiskError::NoSpace { .. })) if self.receiver.discard_all(&self.stores) => {
                self.stores.commit(flush)
            }
            // The failure has ended all views, which frees the pages and files that a backup or a snapshot kept.
            Err(StoreError::Disk(DiskError::NoSpace { .. })) if last_error.is_none() => self.stores.commit(flush),
            result => result,
        };
        *last_error = result.clone().err();
        result?;
        self.metrics.store_commit.observe(began.elapsed().as_secs_f64());
        Ok(())
    }

    fn snapshot(&mut self, group: GroupId, op: SnapshotOp) -> Option<Request> {
        let job = match op {
            SnapshotOp::Write { meta, offset, data } => {
                let event = self.receiver.write(&self.stores, group, meta, (offset, &data))?;
                return Some(Request::Snapshot { group, event, state: None });
            }
            SnapshotOp::Install { meta } => return Some(self.install(group, meta)),
            SnapshotOp::Take { at_least } => snapshot_sender::Job::Take { view: self.stores.view(group), at_least },
            SnapshotOp::Drop { position } => {
                self.receiver.discard(&self.stores, group, position);
                snapshot_sender::Job::Use(op)
            }
            _ => return None,
        };
        let _ended = self.sender.send((group, job));
        None
    }

    fn install(&mut self, group: GroupId, meta: SnapshotMeta) -> Request {
        if group == GROUP {
            self.defragmenter.fail("the store is being replaced by a snapshot from the leader");
        }
        let event = match self.receiver.install(&mut self.stores, group, meta) {
            Ok(event @ SnapshotEvent::Installed(_)) => event,
            Ok(event) => return Request::Snapshot { group, event, state: None },
            Err(error) => {
                tracing::error!(%group, %error, "cannot install a snapshot, because the stored records are damaged");
                return Request::StoreFailed { group, corrupt: true };
            }
        };
        match StoredState::read(group, self.stores.rows(group)) {
            Ok(read) => Request::Snapshot { group, event, state: Some(Box::new(read)) },
            Err(error) => {
                tracing::error!(%group, %error, "an installed snapshot cannot be read");
                Request::StoreFailed { group, corrupt: true }
            }
        }
    }

    fn publish_size(&self) {
        if let Ok(bytes) = self.stores.main.inner().bytes() {
            self.metrics.store_bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// Answers must arrive: a full inbox is waited for, an ended member is not.
    fn answer(&self, answer: Request) {
        if self.port.request_wait(answer).is_err() {
            tracing::debug!("the member ended before an answer of the store thread");
        }
    }
}

fn failed(group: GroupId, error: &StoreError) -> Request {
    tracing::error!(%group, %error, "flush failed");
    Request::StoreFailed { group, corrupt: matches!(error, StoreError::Corrupt { .. }) }
}

#[cfg(test)]
mod tests;
