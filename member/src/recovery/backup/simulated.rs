//! Runs one member's backups without a runtime. The simulator decides when each of their requests completes, and with
//! what result.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::sync::oneshot::{self, Receiver, Sender};
use triune_sim::{Executor, SimIo};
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
    executor: Executor<'static, State, BackupRequest>,
    sources: Arc<OpenSources>,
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
    Sleep { duration: Duration, responder: Sender<()> },
    /// A call to the member.
    Call { call: Box<Call>, wait: WaitPolicy, responder: Sender<Result<Reply, RequestError>> },
    /// A view of the member's flushed rows.
    View { groups: Vec<GroupId>, responder: Sender<View> },
    /// A request for [`SimBackups::serve`] on another member.
    Peer { peer: NodeId, request: Bytes, responder: Sender<Bytes> },
}

struct State {
    stores: StoreList,
    context: Mutex<BackupContext>,
}

impl SimBackups {
    /// Creates the state of a member that has just started.
    pub fn new(stores: StoreList, disk: Arc<dyn Disk>) -> Self {
        let mut executor = Executor::new(State { stores, context: Mutex::default() });
        let io: Io = executor.io.clone();
        let sources = OpenSources::new(&io, disk);
        executor.spawn(Arc::clone(&sources).expire());
        Self { executor, sources }
    }

    /// Begins a backup. The result is its file.
    pub fn begin(&mut self, seed: u64) -> Receiver<Result<Vec<u8>, BackupError>> {
        let (responder, result) = oneshot::channel();
        let file = take_backup(self.executor.io.clone(), seed);
        self.executor.spawn(async move {
            let _abandoned = responder.send(file.await);
        });
        result
    }

    /// Begins to serve a [`BackupRequest::Peer`] of another member.
    pub fn serve(&mut self, request: Bytes, responder: Sender<Bytes>) {
        let response = Arc::clone(&self.sources).serve(request);
        self.executor.spawn(async move {
            let _abandoned = responder.send(response.await);
        });
    }

    /// Whether [`Self::resume`] has anything to do.
    pub fn is_ready(&self) -> bool {
        self.executor.is_woken()
    }

    /// Runs until all tasks wait. Returns their new requests.
    pub fn resume(&mut self, context: BackupContext) -> Vec<BackupRequest> {
        *self.executor.io.state.context.lock() = context;
        let mut requests = Vec::new();
        while self.executor.is_woken() {
            requests.extend(self.executor.poll());
        }
        requests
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

/// Hands a request to the caller of [`SimBackups::resume`].
fn ask<T>(io: &SimIo<State, BackupRequest>, request: impl FnOnce(Sender<T>) -> BackupRequest) -> Receiver<T> {
    let (responder, result) = oneshot::channel();
    io.submit(request(responder));
    result
}

#[async_trait]
impl BackupIo for SimIo<State, BackupRequest> {
    fn stores(&self) -> &StoreList {
        &self.state.stores
    }

    fn freeze_ms(&self) -> u64 {
        self.state.context.lock().freeze_ms
    }

    fn now(&self) -> Duration {
        self.state.context.lock().now.into()
    }

    /// It only goes into the header.
    fn wall_time_ms(&self) -> u64 {
        0
    }

    fn topology(&self) -> Topology {
        self.state.context.lock().topology.clone()
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.state.context.lock().connected.contains(&peer)
    }

    async fn sleep(&self, duration: Duration) {
        let _expired_early = ask(self, |responder| BackupRequest::Sleep { duration, responder }).await;
    }

    async fn call(&self, call: Call, wait: WaitPolicy) -> Result<Reply, RequestError> {
        let reply = ask(self, |responder| BackupRequest::Call { call: Box::new(call), wait, responder });
        reply.await.unwrap_or(Err(RequestError::Unknown))
    }

    async fn view(&self, groups: Vec<GroupId>) -> Result<View, BackupError> {
        let view = ask(self, |responder| BackupRequest::View { groups, responder });
        view.await.map_err(|_| failed("it has no view"))
    }

    async fn call_peer(&self, peer: NodeId, request: Bytes, _: Duration) -> Option<Bytes> {
        ask(self, |responder| BackupRequest::Peer { peer, request, responder }).await.ok()
    }

    fn notify_peer(&self, peer: NodeId, request: Bytes) {
        drop(ask(self, |responder| BackupRequest::Peer { peer, request, responder }));
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}
