//! The store thread: commits flushes and installs snapshots, off the member's thread.
//!
//! One thread does both, in order, so an install never meets a flush of the state that it replaces. For a snapshot to
//! send, it only opens a view behind the earlier flushes. The thread of `snapshot_sender` reads that view.
//!
//! ```text
//! groups/<id>/state              the store
//! groups/<id>/state.new          a snapshot being installed; renamed over `state` when whole
//! groups/<id>/state.defrag       the copy that a defragmentation makes; renamed over `state` when complete
//! groups/<id>/snap/incoming      a snapshot that is being received
//! groups/light                   the store of the groups beside 0
//! mq/                            the queue's segment files; `state` lists the valid ones
//! mq/<id>/                       the same for the other groups
//! ```
//! Between jobs it also shrinks, scrubs and repairs the segment files.
//!
//! 1. `state` is replaced by rename only, when the new one is complete, checked and synced.
//! 2. Nothing in `snap/` survives a start: all of it can be made or asked for again.
//! 3. An install ends a running defragmentation first. Otherwise the copy of the old state could replace the new one.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use triune_consensus::{SnapshotEvent, SnapshotMeta, SnapshotOp};
use triune_mq::{AnySegmentStore, PinnedView, SHARDS_MAX};
use triune_storage::{Disk, DiskError, DiskFile, OpenMode, OrderedStore, StoreBatch, StoreError, layout};
use triune_transport::{GroupId, NodeId};

use super::data_dir::{GROUP, MainStore, open_main_store, open_store};
use super::defrag::{Caller, Defragmenter};
use super::group_stores::GroupStores;
use super::metrics::Metrics;
use super::queue_repair::QueueRepair;
use super::snapshot_sender::{self, SnapshotSender};
use crate::doors::Port;
use crate::doors::views::{self, ViewSender, ViewSource};
use crate::member::api::{Flush, Request, StoreFile};
use crate::member::{StoredState, snapshot};

/// Jobs that may wait before snapshot chunks are dropped; a sender's window is far smaller.
const JOBS_MAX: usize = 4_096;
/// The same for repair messages. It is lower, so that they cannot displace snapshot chunks.
const REPAIR_JOBS_MAX: usize = 256;
/// Rows of a snapshot committed at once while it is installed, in bytes.
const INSTALL_BATCH_BYTES: usize = 4 << 20;
/// Bytes of a snapshot read at once while it is installed.
const READ_BYTES: usize = 256 << 10;

/// The open stores of a member, and the disk they are on.
pub(super) struct Stores {
    pub(super) disk: Arc<dyn Disk>,
    /// The store of group 0.
    pub(super) main: Arc<MainStore>,
    /// The stores of the other groups, if there are any.
    pub(super) shared: Option<GroupStores>,
}

impl Stores {
    fn shared(&self) -> &GroupStores {
        self.shared.as_ref().expect("a member with several groups has the shared file")
    }

    fn rows(&self, group: GroupId) -> Arc<dyn OrderedStore> {
        if group == GROUP { self.main.clone() } else { self.shared().get(group).clone() }
    }

    fn view(&self, group: GroupId) -> Result<Box<PinnedView>, StoreError> {
        if group == GROUP { self.main.pinned_view() } else { self.shared().get(group).pinned_view() }
    }

    /// The stores of the groups that can hold records, in order.
    fn shards(&self) -> Vec<&AnySegmentStore> {
        let others = self.shared.iter().flat_map(GroupStores::iter).map(|store| &**store as &AnySegmentStore);
        [&*self.main as &AnySegmentStore].into_iter().chain(others).take(SHARDS_MAX as usize).collect()
    }

    /// Takes one step in the first group that has unused space, and returns whether there was one.
    fn reclaim(&self) -> Result<bool, StoreError> {
        let mut others = self.shared.iter().flat_map(GroupStores::iter);
        others.try_fold(self.main.reclaim()?, |stepped, store| Ok(stepped || store.reclaim()?))
    }

    fn commit(&self, flush: &Flush) -> Result<(), StoreError> {
        match flush.file {
            StoreFile::First => flush.batches.iter().try_for_each(|(_, batch)| self.main.commit(batch.clone())),
            StoreFile::Shared => self.shared().commit(&flush.batches),
        }
    }

    /// Lets `fill` write a blank store, which then replaces the group's rows atomically.
    fn replace(
        &mut self,
        group: GroupId,
        fill: impl FnOnce(&dyn OrderedStore) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if let Some(shared) = self.shared.as_mut().filter(|_| group != GROUP) {
            return shared.replace(group, |blank| fill(blank));
        }
        let path = layout::group_state(GROUP.0);
        let new_path = format!("{path}.new");
        match self.disk.remove(&new_path) {
            Ok(()) | Err(DiskError::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let filled = fill(&self.main.successor(open_store(&self.disk, &new_path)?)?);
        if filled.is_err() {
            self.disk.remove(&new_path)?;
            self.main.clean_up()?;
            return filled;
        }
        // If a later step fails, it is unknown which store a restart finds. The next flush then stops the member.
        self.main.poison();
        self.disk.rename(&new_path, &path)?;
        self.disk.sync_dir(&layout::group_dir(GROUP.0))?;
        self.main = open_main_store(&self.disk)?;
        Ok(())
    }
}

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
        let Stores { disk, main, .. } = &stores;
        metrics.store_bytes.store(main.inner().bytes()?, Ordering::Relaxed);
        for name in disk.list(layout::GROUPS)? {
            if let Ok(group) = name.parse() {
                disk.remove_dir_all(&layout::group_snapshots(group))?;
            }
        }
        let (jobs, inbox) = channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let abandon = Arc::new(AtomicBool::new(false));
        let (sender, sender_inbox) = channel();
        let (snapshots, answers) = (SnapshotSender::new(Arc::clone(&metrics)), Arc::clone(&port));
        let send = move || snapshots.run(&sender_inbox, |answer| answers.request_wait(answer).is_ok());
        let worker = Worker {
            stores,
            sender: sender.clone(),
            snapshots: BTreeMap::new(),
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
    snapshots: BTreeMap<GroupId, Snapshots>,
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
        let mut reclaiming = false;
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
                let stats = self.repair.tick(&self.stores.shards());
                *self.metrics.repair.lock() = stats;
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
            // A refused flush raises the alarm for the whole cluster, so the copy gives up its space first.
            Err(StoreError::Disk(DiskError::NoSpace { .. })) if self.defragmenter.is_running() => {
                self.defragmenter.fail("the disk has no room for both the copy and new writes");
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
            SnapshotOp::Take { at_least } => snapshot_sender::Job::Take { view: self.stores.view(group), at_least },
            SnapshotOp::Drop { .. } => snapshot_sender::Job::Use(op),
            _ => return self.receive(group, op),
        };
        let _ended = self.sender.send((group, job));
        None
    }

    fn receive(&mut self, group: GroupId, op: SnapshotOp) -> Option<Request> {
        if group == GROUP && matches!(op, SnapshotOp::Install { .. }) {
            self.defragmenter.fail("the store is being replaced by a snapshot from the leader");
        }
        let snapshots = self.snapshots.entry(group).or_insert_with(|| Snapshots::new(group, &self.stores.disk));
        let event = snapshots.execute(&mut self.stores, op)?;
        if !matches!(event, SnapshotEvent::Installed(_)) {
            return Some(Request::Snapshot { group, event, state: None });
        }
        Some(match StoredState::read(group, self.stores.rows(group)) {
            Ok(read) => Request::Snapshot { group, event, state: Some(Box::new(read)) },
            Err(error) => {
                tracing::error!(%group, %error, "an installed snapshot cannot be read");
                Request::StoreFailed { group, corrupt: true }
            }
        })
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

/// A snapshot on its way in.
struct Incoming {
    meta: SnapshotMeta,
    file: Arc<dyn DiskFile>,
    upto: u64,
}

/// Receives one group's snapshots.
struct Snapshots {
    group: GroupId,
    disk: Arc<dyn Disk>,
    /// Created on first use.
    dir: String,
    incoming: Option<Incoming>,
}

impl Snapshots {
    fn new(group: GroupId, disk: &Arc<dyn Disk>) -> Self {
        let dir = layout::group_snapshots(group.0);
        Self { group, disk: Arc::clone(disk), dir, incoming: None }
    }

    fn execute(&mut self, stores: &mut Stores, op: SnapshotOp) -> Option<SnapshotEvent> {
        match op {
            SnapshotOp::Write { meta, offset, data } => {
                let position = meta.mark.position;
                Some(match self.write(meta, offset, &data) {
                    Ok(upto) => SnapshotEvent::Written { position, upto },
                    Err(error) => {
                        tracing::warn!(%error, "a snapshot chunk could not be kept");
                        self.discard_incoming();
                        SnapshotEvent::Failed { position }
                    }
                })
            }
            SnapshotOp::Install { meta } => {
                let position = meta.mark.position;
                Some(match self.install(stores, &meta) {
                    Ok(()) => SnapshotEvent::Installed(meta.mark),
                    Err(error) => {
                        tracing::warn!(error = %format!("{error:#}"), "a snapshot could not be installed");
                        self.discard_incoming();
                        SnapshotEvent::Failed { position }
                    }
                })
            }
            _ => None,
        }
    }

    /// Keeps a chunk that continues what is kept; says how far that goes.
    fn write(&mut self, meta: SnapshotMeta, offset: u64, data: &[u8]) -> Result<u64, DiskError> {
        let known = self.incoming.as_ref().is_some_and(|incoming| incoming.meta == meta);
        if !known {
            if offset != 0 {
                return Ok(0);
            }
            self.disk.create_dir_all(&self.dir)?;
            let file = self.disk.open(&format!("{}/incoming", self.dir), OpenMode::Create)?;
            file.set_len(0)?;
            self.incoming = Some(Incoming { meta, file, upto: 0 });
        }
        let Some(incoming) = &mut self.incoming else { return Ok(0) };
        let end = offset + data.len() as u64;
        if offset == incoming.upto && end <= incoming.meta.bytes {
            incoming.file.write_at(offset, data)?;
            incoming.upto = end;
        }
        Ok(incoming.upto)
    }

    /// Checks the received bytes into a new store, and puts it in the old one's place.
    fn install(&mut self, stores: &mut Stores, meta: &SnapshotMeta) -> anyhow::Result<()> {
        let incoming = self.incoming.take().filter(|i| i.meta == *meta && i.upto == meta.bytes);
        let incoming = incoming.ok_or_else(|| anyhow::anyhow!("its bytes are not all here"))?;
        stores.replace(self.group, |blank| import(&*incoming.file, meta, blank))?;
        self.discard_incoming();
        Ok(())
    }

    fn discard_incoming(&mut self) {
        self.incoming = None;
        let _ = self.disk.remove(&format!("{}/incoming", self.dir));
    }
}

/// Reads a snapshot file into a blank store.
fn import(file: &dyn DiskFile, meta: &SnapshotMeta, store: &dyn OrderedStore) -> anyhow::Result<()> {
    let mut reader = snapshot::Reader::new();
    let mut batch = StoreBatch::default();
    let mut pending = 0;
    let mut crc = 0;
    let mut at = 0;
    let mut buf = vec![0; READ_BYTES];
    while at < meta.bytes {
        let len = file.read_at(at, &mut buf)?;
        anyhow::ensure!(len > 0, "its file is shorter than it should be");
        let piece = buf.get(..len).unwrap_or_default();
        crc = crc32c::crc32c_append(crc, piece);
        reader.push(piece, &mut batch)?;
        at += len as u64;
        pending += len;
        if pending >= INSTALL_BATCH_BYTES {
            store.commit(std::mem::take(&mut batch))?;
            pending = 0;
        }
    }
    reader.finish()?;
    anyhow::ensure!(crc == meta.crc, "its checksum does not match");
    store.commit(batch)?;
    anyhow::ensure!(snapshot::is_whole(&*store.view()?, &meta.mark)?, "its contents do not match its position");
    Ok(())
}

#[cfg(test)]
mod tests;
