//! Runs the archive's coordinator without a runtime. The simulator decides when each of its requests completes, and
//! with what result. Dropping it simulates a crash or the end of a term.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use triune_sim::{Executor, SimIo};
use triune_transport::{ClusterId, GroupId, Nanos, NodeId};

use super::coordinator::Coordinator;
use super::io::CoordinatorIo;
use super::settings::ArchiveSettings;
use super::status::SharedStatus;
use crate::api::RequestError;
use crate::format::cut::{CutOutcome, Fence};
use crate::format::time::Time;
use crate::handle::Topology;
use crate::recovery::archive::{
    Archive, ArchiveError, Base, BaseRequest, ClusterRole, CutKey, EntriesObject, EntryRange, Manifest,
};

/// The archive's coordinator for one term. It makes progress only in [`Self::resume`].
///
/// It reads the bucket directly, and deletes nothing, so that a simulator can check all cuts at its end.
pub struct SimArchiver {
    executor: Executor<'static, State, ArchiverRequest>,
    status: Arc<SharedStatus>,
}

/// What a [`SimArchiver`] waits for.
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum ArchiverRequest {
    /// A timer, which may expire at any time.
    Sleep(Responder<()>),
    /// The member's reply to [`Call::Cut`](crate::api::Call::Cut).
    Cut { unless_at: BTreeMap<GroupId, u64>, responder: Responder<Result<CutOutcome, RequestError>> },
    /// The upload of those `entries` that `member` has applied, for the cut at `log_ms`.
    PutEntries {
        member: NodeId,
        log_ms: u64,
        entries: Vec<EntryRange>,
        recipients: String,
        responder: Responder<Result<Vec<EntriesObject>, String>>,
    },
    /// The upload of a base snapshot by `member`.
    PutBase { member: NodeId, request: BaseRequest, recipients: String, responder: Responder<Result<Base, String>> },
    /// A test of whether `member` can write to the bucket.
    Probe { member: NodeId, responder: Responder<Result<(), String>> },
    /// The transfer of group 0's leadership to `member`.
    Transfer { member: NodeId, responder: Responder<Result<(), RequestError>> },
    /// The upload of a manifest.
    PutManifest { manifest: Manifest, responder: Responder<Result<(), ArchiveError>> },
}

/// Completes one [`ArchiverRequest`].
pub struct Responder<T>(oneshot::Sender<T>);

struct State {
    archive: Archive,
    now: Cell<Duration>,
    topology: RefCell<Topology>,
}

impl SimArchiver {
    /// Creates the coordinator of a member that has just started, and leads group 0.
    pub fn new(settings: ArchiveSettings, cluster: ClusterId) -> Self {
        let archive = Archive::new(Arc::clone(&settings.store), cluster);
        let mut executor = Executor::new(State { archive, now: Cell::default(), topology: RefCell::default() });
        let status = Arc::new(SharedStatus::default());
        let coordinator = Coordinator::new(Arc::clone(&executor.io), settings, Arc::clone(&status));
        executor.spawn(async move { coordinator.coordinate().await });
        Self { executor, status }
    }

    /// Runs the coordinator until all its tasks wait. Returns their new requests.
    ///
    /// # Panics
    /// If an earlier request was dropped without a response.
    pub fn resume(&mut self, now: Nanos, topology: Topology) -> Vec<ArchiverRequest> {
        self.executor.io.state.now.set(now.into());
        *self.executor.io.state.topology.borrow_mut() = topology;
        let requests = self.executor.poll();
        assert!(!self.executor.is_empty(), "the coordinator runs until it is dropped");
        requests
    }

    /// Returns the newest cut that the coordinator has reported as archived.
    pub fn last_cut(&self) -> Option<CutKey> {
        self.status.get()?.last_cut
    }

    /// Returns the fence that the coordinator has reported.
    pub fn fence(&self) -> Option<Fence> {
        self.status.fence()
    }

    /// Returns what the coordinator has reported about the current cluster.
    pub fn role(&self) -> Option<ClusterRole> {
        self.status.get()?.role
    }

    /// Returns the last entry of each group that the coordinator has reported as archived.
    pub fn indexes(&self) -> BTreeMap<GroupId, u64> {
        self.status.get().unwrap_or_default().archived_indexes()
    }
}

impl<T> Responder<T> {
    /// Sets the result, which the coordinator sees when it resumes.
    pub fn send(self, result: T) {
        let _term_has_ended = self.0.send(result).is_err();
    }
}

/// Hands a request to the caller of [`SimArchiver::resume`], and waits for its result.
async fn ask<T>(io: &SimIo<State, ArchiverRequest>, request: impl FnOnce(Responder<T>) -> ArchiverRequest) -> T {
    let (sender, result) = oneshot::channel();
    io.submit(request(Responder(sender)));
    result.await.expect("the simulator keeps each request until it responds")
}

impl CoordinatorIo for Arc<SimIo<State, ArchiverRequest>> {
    fn now(&self) -> Duration {
        self.state.now.get()
    }

    /// The log time stands still, so no object expires.
    fn time(&self) -> Option<Time> {
        Some(Time { log_ms: 0, wall_offset_ms: self.state.now.get().as_millis() as i64 })
    }

    fn topology(&self) -> Topology {
        self.state.topology.borrow().clone()
    }

    /// A member that is down fails its upload instead.
    fn is_connected(&self, _: NodeId) -> bool {
        true
    }

    fn record_failure(&self, _: &'static str) {}

    async fn sleep(&self, _: Duration) {
        ask(self, ArchiverRequest::Sleep).await;
    }

    async fn cut(&self, unless_at: BTreeMap<GroupId, u64>) -> Result<CutOutcome, RequestError> {
        ask(self, |responder| ArchiverRequest::Cut { unless_at, responder }).await
    }

    async fn put_entries(
        &self,
        member: NodeId,
        log_ms: u64,
        entries: Vec<EntryRange>,
        recipients: String,
    ) -> Result<Vec<EntriesObject>, String> {
        ask(self, |responder| ArchiverRequest::PutEntries { member, log_ms, entries, recipients, responder }).await
    }

    async fn put_base(&self, member: NodeId, request: BaseRequest, recipients: String) -> Result<Base, String> {
        ask(self, |responder| ArchiverRequest::PutBase { member, request, recipients, responder }).await
    }

    async fn probe(&self, member: NodeId) -> Result<(), String> {
        ask(self, |responder| ArchiverRequest::Probe { member, responder }).await
    }

    async fn transfer_leadership(&self, member: NodeId) -> Result<(), RequestError> {
        ask(self, |responder| ArchiverRequest::Transfer { member, responder }).await
    }

    async fn put_manifest(&self, manifest: Manifest) -> Result<(), ArchiveError> {
        ask(self, |responder| ArchiverRequest::PutManifest { manifest, responder }).await
    }

    async fn on_archive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Archive) -> Result<T, ArchiveError> + Send + 'static,
    ) -> Result<T, ArchiveError> {
        work(&self.state.archive)
    }
}
