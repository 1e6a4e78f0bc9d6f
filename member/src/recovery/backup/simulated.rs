//! Runs one member's backups without a runtime. The simulator decides when each of their requests completes, and with
//! what result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use triune_storage::Disk;
use triune_transport::{GroupId, Nanos, NodeId};

use super::error::{BackupError, failed};
use super::io::{BackupIo, Io};
use super::source::OpenSources;
use super::writer::{Backup, Chunk, Freshness};
use crate::api::{Call, Reply, RequestError, WaitPolicy};
use crate::handle::{Topology, View};
use crate::store::list::StoreList;

/// The backups of one run of a member, and its part in those of others. They make progress only in [`Self::resume`].
/// Dropping it simulates a crash.
pub struct SimBackups {
    io: Arc<SimIo>,
    sources: Arc<OpenSources>,
    tasks: Vec<LocalBoxFuture<'static, ()>>,
    is_woken: Arc<WakeFlag>,
}

/// What a [`SimBackups`] sees while it runs.
#[derive(Default)]
pub struct BackupContext {
    /// The monotonic time.
    pub now: Nanos,
    /// The cluster as the member sees it.
    pub topology: Topology,
    /// The peers that it has a connection to.
    pub connected: Vec<NodeId>,
    /// How long a new freeze lasts. Any value above 0 must be safe.
    pub freeze_ms: u64,
}

/// What a [`SimBackups`] waits for. Dropping a request makes it fail.
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum BackupRequest {
    /// A timer.
    Sleep { duration: Duration, responder: oneshot::Sender<()> },
    /// A call to the member.
    Call { call: Box<Call>, wait: WaitPolicy, responder: oneshot::Sender<Result<Reply, RequestError>> },
    /// A view of the member's flushed rows.
    View { groups: Vec<GroupId>, responder: oneshot::Sender<View> },
    /// A request for [`SimBackups::serve`] on another member.
    Peer { peer: NodeId, request: Bytes, responder: oneshot::Sender<Bytes> },
}

struct SimIo {
    stores: StoreList,
    context: Mutex<BackupContext>,
    requests: Mutex<Vec<BackupRequest>>,
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl SimBackups {
    /// Creates the state of a member that has just started.
    pub fn new(stores: StoreList, disk: Arc<dyn Disk>) -> Self {
        let io = Arc::new(SimIo { stores, context: Mutex::default(), requests: Mutex::default() });
        let shared: Io = io.clone();
        let sources = OpenSources::new(&shared, disk);
        let expiring = Arc::clone(&sources).expire();
        let mut backups = Self { io, sources, tasks: Vec::new(), is_woken: Arc::default() };
        backups.spawn(expiring);
        backups
    }

    /// Begins a backup. The result is its file.
    pub fn begin(&mut self, seed: u64) -> oneshot::Receiver<Result<Vec<u8>, BackupError>> {
        let (responder, result) = oneshot::channel();
        let file = take_backup(self.io.clone(), seed);
        self.spawn(async move {
            let _abandoned = responder.send(file.await);
        });
        result
    }

    /// Begins to serve a [`BackupRequest::Peer`] of another member.
    pub fn serve(&mut self, request: Bytes, responder: oneshot::Sender<Bytes>) {
        let response = Arc::clone(&self.sources).serve(request);
        self.spawn(async move {
            let _abandoned = responder.send(response.await);
        });
    }

    /// Whether [`Self::resume`] has anything to do.
    pub fn is_ready(&self) -> bool {
        self.is_woken.0.load(Ordering::Relaxed)
    }

    /// Runs until all tasks wait. Returns their new requests.
    pub fn resume(&mut self, context: BackupContext) -> Vec<BackupRequest> {
        *self.io.context.lock() = context;
        let waker = Waker::from(Arc::clone(&self.is_woken));
        while self.is_woken.0.swap(false, Ordering::Relaxed) {
            self.tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        std::mem::take(&mut *self.io.requests.lock())
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.push(Box::pin(task));
        self.is_woken.0.store(true, Ordering::Relaxed);
    }
}

async fn take_backup(io: Io, seed: u64) -> Result<Vec<u8>, BackupError> {
    let backup = Backup::prepare(io, Freshness::Linearizable, seed).await?;
    let (sender, mut chunks) = mpsc::channel::<Chunk>(2);
    let collect = async {
        let mut file = Vec::new();
        while let Some(chunk) = chunks.recv().await {
            file.extend_from_slice(&chunk.bytes);
        }
        file
    };
    let (sent, file) = tokio::join!(backup.send(sender), collect);
    sent.map(|()| file)
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl SimIo {
    /// Hands a request to the caller of [`SimBackups::resume`].
    fn request<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> BackupRequest) -> oneshot::Receiver<T> {
        let (responder, result) = oneshot::channel();
        self.requests.lock().push(request(responder));
        result
    }
}

#[async_trait]
impl BackupIo for SimIo {
    fn stores(&self) -> &StoreList {
        &self.stores
    }

    fn freeze_ms(&self) -> u64 {
        self.context.lock().freeze_ms
    }

    fn now(&self) -> Duration {
        self.context.lock().now.into()
    }

    /// It only goes into the header.
    fn wall_time_ms(&self) -> u64 {
        0
    }

    fn topology(&self) -> Topology {
        self.context.lock().topology.clone()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.context.lock().connected.contains(&peer)
    }

    async fn sleep(&self, duration: Duration) {
        let _expired_early = self.request(|responder| BackupRequest::Sleep { duration, responder }).await;
    }

    async fn call(&self, call: Call, wait: WaitPolicy) -> Result<Reply, RequestError> {
        let reply = self.request(|responder| BackupRequest::Call { call: Box::new(call), wait, responder });
        reply.await.unwrap_or(Err(RequestError::Unknown))
    }

    async fn view(&self, groups: Vec<GroupId>) -> Result<View, BackupError> {
        let view = self.request(|responder| BackupRequest::View { groups, responder });
        view.await.map_err(|_| failed("it has no view"))
    }

    async fn call_peer(&self, peer: NodeId, request: Bytes, _: Duration) -> Option<Bytes> {
        self.request(|responder| BackupRequest::Peer { peer, request, responder }).await.ok()
    }

    fn notify_peer(&self, peer: NodeId, request: Bytes) {
        drop(self.request(|responder| BackupRequest::Peer { peer, request, responder }));
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}
