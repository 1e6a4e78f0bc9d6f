//! Connects the process's tasks to the member: gives each call an ID and wakes the task when its reply arrives.
//!
//! The APIs are asynchronous tasks, and the member is a state machine without channels. A call goes in through the
//! [`Port`], and the host passes every output to [`MemberClient::deliver`].
//!
//! 1. Each call gets one response, or its future fails because the member stopped.
//! 2. Dropping a call's future cancels the call.
//! 3. A write is resent only while its client is still connected.
//! 4. Observers get all other outputs, in order, before any later response is delivered.
//!
//! Before the member sends a delayed write to the leader, it checks here that the client is still waiting
//! (`Output::Resend`).

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{oneshot, watch};
use triune_consensus::driver::DriverStats;
use triune_storage::{StateFile, StoreError};
use triune_transport::{GroupId, Nanos, NodeId, Transport};

use super::catch_up::CatchUp;
use super::clock::{SharedClock, boot_time};
use super::disconnect::{Client, DisconnectSignal};
use super::files::{FileJob, FileJobs, View};
use super::gauges::Gauges;
use super::plain::PlainStores;
use super::response_pool::ResponsePool;
use super::stopwatch::Stopwatch;
use super::watchdog::Watchdog;
use crate::api::{Header, Output, Reply, Request, RequestError, RequestId, Resend, Status, Timeline, WaitPolicy};
use crate::handle::calls::{self, TypedCall};
use crate::limits::LimitValues;
use crate::limits::RESPONSE_BYTES;
use crate::placement::{Placement, is_data_group};
use crate::system::MemberRecord;

/// A component that subscribes to the member's outputs, such as the events of its store.
///
/// It runs inside the member's turn, so it must not block.
pub trait Observer: Send + Sync + 'static {
    /// Inspects an output, and returns it unless it is meant for this observer alone. Replies are not observed.
    fn observe(&self, output: Output) -> Option<Output>;

    /// The member is not ready as long as this is false.
    fn is_ready(&self) -> bool {
        true
    }

    /// The member has stopped. No output follows.
    fn closed(&self) {}
}

/// The member's input queue.
pub trait Port: Send + Sync + 'static {
    /// Queues a request and returns immediately.
    ///
    /// # Errors
    /// [`PortError`]; the request was not accepted.
    fn request(&self, request: Request) -> Result<(), PortError>;

    /// Queues a request, and blocks the thread while the queue is full. Do not call it from an async task.
    ///
    /// # Errors
    /// [`PortError::Stopped`] only.
    fn request_wait(&self, request: Request) -> Result<(), PortError>;

    /// The stats of the log, if there is one.
    fn stats(&self) -> Option<DriverStats> {
        None
    }
}

/// Why the member did not accept a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// The member's input queue is full. Retry later.
    #[error("too many requests")]
    Busy,
    /// The member is still forming or joining its cluster. Retry later.
    #[error("no leader")]
    NotStarted,
    /// The member has stopped. Try another member.
    #[error("member stopped")]
    Stopped,
}

/// The result of a failed call.
#[derive(Clone, Debug, PartialEq)]
pub struct CallError {
    /// The header, if the member produced one.
    pub header: Header,
    /// The API maps this to its protocol's error.
    pub rejection: RequestError,
}

impl From<RequestError> for CallError {
    fn from(rejection: RequestError) -> Self {
        Self { header: Header::default(), rejection }
    }
}

/// The member's reply to a call.
#[derive(Debug)]
struct CallResult {
    header: Header,
    result: Result<Reply, RequestError>,
    timeline: Timeline,
    replied_at: Nanos,
}

/// The cluster as this member sees it. It is empty until the member runs.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// A hash of the member list that the cluster was formed from.
    pub cluster_id: u64,
    /// This member's disk ID.
    pub node: NodeId,
    /// The member table, by ordinal.
    pub members: Vec<MemberRecord>,
    /// The leader of group 0, if one is known.
    pub leader: Option<NodeId>,
    /// The epoch of this member's replica of group 0.
    pub epoch: u64,
    /// The members that fall behind for lack of disk space or memory, or because their disks hang. Send no clients to
    /// them.
    pub stuck: Vec<NodeId>,
    /// The members that are much slower than the others. They serve, but clients should prefer other members.
    pub slow: Vec<NodeId>,
    /// The peers that are shutting down, or wait for a snapshot to replace a corrupt state.
    pub out_of_service: Vec<NodeId>,
    /// The peers that have [diverged](Output::Diverged) in any group, and have not begun their repair.
    pub diverged: Vec<NodeId>,
    /// The peers whose election priority is lower than this member's.
    pub lower_priority: Vec<NodeId>,
    /// The leaders of the data groups, as this member's replicas know them. Use [`Topology::leader_of`].
    pub other_leaders: HashMap<GroupId, Option<NodeId>>,
    /// The groups whose logs this member [does not follow](Output::Following).
    pub not_following: BTreeSet<GroupId>,
    /// The placement table.
    pub placement: Arc<Placement>,
    /// The data groups whose leaders reject the writes that need spare space.
    pub short: BTreeSet<GroupId>,
    /// The data groups that this member serves.
    pub hosted: BTreeSet<GroupId>,
    /// The leaders of data groups according to gossip. [`Topology::leader_of`] uses them if no local replica knows.
    pub gossiped_leaders: HashMap<GroupId, Option<NodeId>>,
}

impl Topology {
    /// Returns the leader of any group, if one is known.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let own = if group.0 == 0 { self.leader } else { self.other_leaders.get(&group).copied().flatten() };
        // The replica of a group that has moved away may never learn of later leaders.
        if own.is_some() && self.hosts(group) { own } else { self.gossiped_leaders.get(&group).copied().flatten() }
    }

    /// Whether this member serves the group's writes and reads. Any member forwards requests to its leader.
    pub fn hosts(&self, group: GroupId) -> bool {
        !is_data_group(group) || self.hosted.contains(&group)
    }

    /// Lists the groups that this member leads.
    pub fn led(&self) -> BTreeSet<GroupId> {
        let groups = self.other_leaders.keys().copied().chain([GroupId(0)]);
        groups.filter(|group| self.leader_of(*group) == Some(self.node)).collect()
    }

    /// Whether `member` is a peer that is in service, and whose state is not known to be wrong.
    pub(crate) fn is_sound_peer(&self, member: NodeId) -> bool {
        member != self.node && !self.out_of_service.contains(&member) && !self.diverged.contains(&member)
    }

    /// Whether the peers can replace the state file that contains `group`, and none of them is being repaired.
    ///
    /// The data groups share a file, so each needs a copy elsewhere. A diverged peer does not count. Its snapshot would
    /// give its wrong state a majority.
    pub fn can_replace_state(&self, group: GroupId, is_connected: impl Fn(NodeId) -> bool) -> bool {
        let serves = |peer| self.is_sound_peer(peer) && is_connected(peer);
        let has_other_copies = !is_data_group(group)
            || self.placement.data_rows().all(|(_, row)| !row.names(self.node) || row.voters().any(serves));
        has_other_copies && self.leader.is_some_and(serves) && self.out_of_service.is_empty()
    }
}

/// The in-process client of a member and its stores. Share it behind an `Arc`.
pub struct MemberClient {
    /// The cluster's time.
    pub clock: Arc<SharedClock>,
    port: OnceLock<Box<dyn Port>>,
    /// The job queue of the store thread.
    files: OnceLock<FileJobs>,
    /// Weak, because the transport's services may hold the member client.
    transport: OnceLock<Weak<dyn Transport>>,
    /// The ID of the next call.
    next: AtomicU64,
    /// The groups in which the member has not caught up since its start.
    pub(super) catch_up: CatchUp,
    is_closing: AtomicBool,
    /// Set by the archiver.
    pub(crate) is_paused: AtomicBool,
    pub(crate) plain: PlainStores,
    gauges: Gauges,
    responses: ResponsePool,
    watchdog: Watchdog,
    /// When each kind of background work last failed.
    failures: Mutex<BTreeMap<&'static str, Instant>>,
    topology: watch::Sender<Topology>,
    /// The calls without a response, by ID, each with its client.
    calls: Mutex<HashMap<u64, (oneshot::Sender<CallResult>, DisconnectSignal)>>,
    observers: RwLock<Vec<Arc<dyn Observer>>>,
    extensions: RwLock<Vec<Box<dyn Any + Send + Sync>>>,
}

impl fmt::Debug for MemberClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberClient").field("calls", &self.calls.lock().len()).finish_non_exhaustive()
    }
}

impl Default for MemberClient {
    fn default() -> Self {
        Self::new(LimitValues::default())
    }
}

impl MemberClient {
    /// Creates an unconnected client. Calls fail with [`RequestError::Stopped`] until [`MemberClient::connect`].
    pub(crate) fn new(limits: LimitValues) -> Self {
        let gauges = Gauges::new(limits);
        let responses = ResponsePool::new(gauges.max(RESPONSE_BYTES));
        let measured = responses.clone();
        gauges.measure(RESPONSE_BYTES, move || measured.used_bytes() as u64);
        Self {
            clock: Arc::default(),
            port: OnceLock::new(),
            files: OnceLock::new(),
            transport: OnceLock::new(),
            next: AtomicU64::new(1),
            catch_up: CatchUp::default(),
            is_closing: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            plain: PlainStores::default(),
            gauges,
            responses,
            watchdog: Watchdog::default(),
            failures: Mutex::default(),
            topology: watch::Sender::default(),
            calls: Mutex::default(),
            observers: RwLock::default(),
            extensions: RwLock::default(),
        }
    }

    /// Records that a store's background work has failed. `what` is a sentence for operators, without its full stop.
    pub fn record_failure(&self, what: &'static str) {
        self.failures.lock().insert(what, Instant::now());
    }

    /// Lists what has failed in the last two minutes.
    pub fn recent_failures(&self) -> Vec<&'static str> {
        self.failures.lock().iter().filter(|(_, at)| at.elapsed().as_secs() < 120).map(|(what, _)| *what).collect()
    }

    /// The member's limits, and their use by the APIs.
    pub const fn gauges(&self) -> &Gauges {
        &self.gauges
    }

    /// The memory that the responses of all ports share.
    pub const fn responses(&self) -> &ResponsePool {
        &self.responses
    }

    /// Returns the watchdog, from which the health checks learn whether the member and its ports are running.
    pub const fn watchdog(&self) -> &Watchdog {
        &self.watchdog
    }

    /// Connects the client to its member. Later calls have no effect.
    pub fn connect(&self, port: Box<dyn Port>) {
        let _ = self.port.set(port);
    }

    /// Adds an observer after the others. To see all outputs, add it before the member starts.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        self.observers.write().push(observer);
    }

    /// Shares a store's local state with code that has only this client, such as the store's part of a transaction.
    pub fn add_extension<T: Any + Send + Sync>(&self, extension: T) {
        self.extensions.write().push(Box::new(extension));
    }

    /// Returns the first [extension](Self::add_extension) of this type.
    pub fn extension<T: Any + Clone>(&self) -> Option<T> {
        self.extensions.read().iter().find_map(|extension| extension.downcast_ref::<T>()).cloned()
    }

    pub(crate) fn connect_files(&self, jobs: FileJobs) {
        let _ = self.files.set(jobs);
    }

    pub(crate) fn connect_transport(&self, transport: &Arc<dyn Transport>) {
        let _ = self.transport.set(Arc::downgrade(transport));
    }

    /// Returns the network between the members, while it is open.
    pub fn transport(&self) -> Option<Arc<dyn Transport>> {
        self.transport.get()?.upgrade()
    }

    /// Returns the stats of the log, once the member runs.
    pub fn driver_stats(&self) -> Option<DriverStats> {
        self.port.get()?.stats()
    }

    /// Requests the flushed rows of these groups. The channel closes if the member is not running, or lacks one.
    ///
    /// It also expedites the next flush, for a caller that finds the rows too old and retries.
    pub fn view(&self, groups: Vec<GroupId>) -> oneshot::Receiver<Result<View, StoreError>> {
        let _only_later_if_lost = self.request(Request::Flush);
        let (sender, receiver) = oneshot::channel();
        if let Some(queue) = self.files.get() {
            queue(FileJob::View(groups, sender));
        }
        receiver
    }

    /// Runs `work` between two flushes, on the state files of all groups that are open here. It delays the next flush.
    ///
    /// It is dropped instead if the member is not running, or if the disk is far behind.
    pub fn with_files(&self, work: impl FnOnce(&BTreeMap<GroupId, &dyn StateFile>) + Send + 'static) {
        if let Some(queue) = self.files.get() {
            queue(FileJob::Run(Box::new(work)));
        }
    }

    /// Requests the member's status. Returns `None` if it does not respond within two seconds.
    pub async fn status(&self) -> Option<(Header, Box<Status>)> {
        let call = self.call(calls::status()).timeout(STATUS_TIMEOUT);
        tokio::time::timeout(STATUS_TIMEOUT, call).await.ok()?.ok()
    }

    /// Returns why this member is not ready for clients. `None` means that it is ready: its disk works, it has a
    /// leader, has caught up, and its member table is [complete](Status::is_announced).
    pub async fn not_ready(&self) -> Option<&'static str> {
        let Some((_, status)) = self.status().await else { return Some("the member is not responding") };
        let has_caught_up = status.leader != 0 && status.caught_up && self.lagging_group().is_none();
        if status.health.is_disk_stuck() {
            Some("the disk is stalled")
        } else if status.groups_repairing > 0 {
            Some("waiting for a snapshot to replace a corrupt state file")
        } else if status.digests.groups_diverged > 0 {
            Some("the state differs from that of a majority")
        } else if !status.has_leader {
            Some("no leader")
        } else if !has_caught_up || !self.observers.read().iter().all(|observer| observer.is_ready()) {
            Some("catching up")
        } else if !self.is_following(GroupId(0)) {
            Some("not following the log")
        } else if self.is_closing.load(Ordering::Acquire) {
            Some("shutting down")
        } else if !status.is_announced {
            Some("waiting for the members' addresses")
        } else {
            None
        }
    }

    /// Whether this member knows of an unfinished promotion, during which the cluster rejects clients.
    pub fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_closing(&self) {
        self.is_closing.store(true, Ordering::Release);
        self.watchdog.disarm();
    }

    /// Subscribes to the members and the leader.
    pub fn topology(&self) -> watch::Receiver<Topology> {
        self.topology.subscribe()
    }

    /// Whether this member [follows](Output::Following) the group's log.
    pub fn is_following(&self, group: GroupId) -> bool {
        !self.topology.borrow().not_following.contains(&group)
    }

    /// Runs `wait`, which waits for a change in the group.
    ///
    /// # Errors
    /// Those of `wait`, or [`RequestError::NoLeader`] as soon as this member does not follow the group's log.
    pub async fn while_following<T>(
        &self,
        group: GroupId,
        wait: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let mut topology = self.topology();
        tokio::select! {
            biased;
            result = wait => result,
            _ = topology.wait_for(|topology| topology.not_following.contains(&group)) => Err(RequestError::NoLeader),
        }
    }

    pub(crate) fn update_topology(&self, update: impl FnOnce(&mut Topology)) {
        self.topology.send_modify(update);
    }

    /// Queues a one-way request for the member.
    ///
    /// # Errors
    /// [`RequestError::Busy`], [`RequestError::NoLeader`] before the member runs, or [`RequestError::Stopped`]. The
    /// request is dropped.
    pub fn request(&self, request: Request) -> Result<(), RequestError> {
        let port = self.port.get().ok_or(RequestError::Stopped)?;
        port.request(request).map_err(|error| match error {
            PortError::Busy => RequestError::Busy,
            PortError::NotStarted => RequestError::NoLeader,
            PortError::Stopped => RequestError::Stopped,
        })
    }

    /// Like [`Self::request`], but retries while the member is busy.
    pub async fn request_with_retry(&self, request: impl Fn() -> Request) {
        while self.request(request()) == Err(RequestError::Busy) {
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }

    /// Prepares a call. Await it for the reply, after setting any options of [`CallBuilder`].
    ///
    /// # Errors
    /// The member's error, or [`RequestError::Unknown`] if it stopped before responding.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the wait. A command that was already proposed may still be applied.
    pub fn call<T>(&self, call: impl Into<TypedCall<T>>) -> CallBuilder<'_, T> {
        CallBuilder { client: self, call: call.into(), wait: WaitPolicy::default() }
    }

    /// A [`MemberClient::call`] with the default deadline, for callers that need only the reply or the reason.
    ///
    /// # Errors
    /// As [`MemberClient::call`].
    pub async fn execute<T>(&self, call: impl Into<TypedCall<T>>) -> Result<T, RequestError> {
        self.call(call).await.map(|(_, reply)| reply).map_err(|error| error.rejection)
    }

    /// Delivers an output to its caller or to the observers. Returns it if it is meant for the host.
    pub fn deliver(&self, output: Output) -> Option<Output> {
        match output {
            Output::Reply { id, header, result, timeline } => {
                if let Some((waiter, _)) = self.calls.lock().remove(&id.0) {
                    let _ = waiter.send(CallResult { header, result, timeline, replied_at: boot_time() });
                }
            }
            Output::Resend(resend) => self.confirm(resend),
            Output::Clock(clock) => self.clock.set(clock),
            mut other => {
                for observer in self.observers.read().iter() {
                    other = observer.observe(other)?;
                }
                return Some(other);
            }
        }
        None
    }

    /// Fails all pending calls with an unknown outcome, because the member has stopped.
    pub(crate) fn close(&self) {
        self.calls.lock().clear();
        let mut observers = self.observers.write();
        for observer in &std::mem::take(&mut *observers) {
            observer.closed();
        }
    }

    /// Lets the member send the writes whose clients still wait. The others fail with an unknown outcome.
    fn confirm(&self, mut resend: Resend) {
        resend.retain(|id| {
            let disconnect = self.calls.lock().get(&id.0).map(|(_, disconnect)| disconnect.clone());
            let client = disconnect.map_or(Client::Gone, |disconnect| disconnect.client());
            if client == Client::Gone {
                self.calls.lock().remove(&id.0);
                let _asked_again_if_lost = self.request(Request::Cancel(id));
            }
            // A client that may have cancelled is neither confirmed nor dropped. The member checks again at its next
            // tick.
            client == Client::Waits
        });
        let _asked_again_if_lost = self.request(Request::Resend(resend));
    }
}

/// A call that has not been sent yet. Awaiting it sends it.
#[derive(Debug)]
#[must_use = "a call is sent only when it is awaited or started"]
pub struct CallBuilder<'a, T> {
    client: &'a MemberClient,
    call: TypedCall<T>,
    wait: WaitPolicy,
}

impl<'a, T> CallBuilder<'a, T> {
    /// Shortens the member's own timeout.
    pub fn timeout(mut self, timeout: impl Into<Nanos>) -> Self {
        self.wait.timeout = Some(timeout.into());
        self
    }

    /// Fails with [`RequestError::NoLeader`] instead of waiting for an election.
    pub const fn require_leader(mut self) -> Self {
        self.wait.require_leader = true;
        self
    }

    /// Replaces all options, for example with those of a client's request.
    pub const fn wait_policy(mut self, wait: WaitPolicy) -> Self {
        self.wait = wait;
        self
    }

    /// Sends the call immediately. Calls reach the member in the order in which they are started, but only
    /// [`Call::WriteAfter`](crate::api::Call::WriteAfter) keeps that order in the log.
    pub fn start(self) -> PendingCall<'a, T> {
        let Self { client, call: TypedCall { call, response }, wait } = self;
        let id = RequestId(client.next.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        client.calls.lock().insert(id.0, (sender, DisconnectSignal::current()));
        let state = match client.request(Request::Call { id, wait, call }) {
            Ok(()) => CallState::Queued(receiver),
            Err(error) => CallState::Rejected(error),
        };
        PendingCall { client, id, state, response }
    }
}

impl<'a, T> IntoFuture for CallBuilder<'a, T> {
    type Output = Result<(Header, T), CallError>;
    type IntoFuture = PendingCall<'a, T>;

    fn into_future(self) -> PendingCall<'a, T> {
        self.start()
    }
}

/// The future of a call that has been sent.
#[derive(Debug)]
#[must_use = "dropping a call cancels it"]
pub struct PendingCall<'a, T> {
    client: &'a MemberClient,
    id: RequestId,
    state: CallState,
    response: fn(Reply) -> T,
}

#[derive(Debug)]
enum CallState {
    Queued(oneshot::Receiver<CallResult>),
    /// The [`Port`] did not accept the call.
    Rejected(RequestError),
    /// The call has left the client's table, so there is nothing to cancel.
    Completed,
}

impl<T> PendingCall<'_, T> {
    /// Returns the ID by which a [`Call::WriteAfter`](crate::api::Call::WriteAfter) refers to this call.
    pub const fn id(&self) -> RequestId {
        self.id
    }
}

impl<T> Future for PendingCall<'_, T> {
    type Output = Result<(Header, T), CallError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let received = match &mut self.state {
            CallState::Queued(receiver) => ready!(Pin::new(receiver).poll(cx)),
            CallState::Rejected(rejection) => return Poll::Ready(Err(rejection.clone().into())),
            CallState::Completed => panic!("a call was polled after it completed"),
        };
        self.state = CallState::Completed;
        let CallResult { header, result, timeline, replied_at } = received.map_err(|_| RequestError::Unknown)?;
        Stopwatch::add_to_current(timeline, replied_at);
        let reply = result.map_err(|rejection| CallError { header, rejection })?;
        Poll::Ready(Ok((header, (self.response)(reply))))
    }
}

impl<T> Drop for PendingCall<'_, T> {
    fn drop(&mut self) {
        if matches!(self.state, CallState::Completed) {
            return;
        }
        if self.client.calls.lock().remove(&self.id.0).is_some() {
            let _ = self.client.request(Request::Cancel(self.id));
        }
    }
}

/// The delay before a request is offered to a busy member again.
const BUSY_PAUSE: Duration = Duration::from_millis(10);
/// How long [`MemberClient::status`] waits for the member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
