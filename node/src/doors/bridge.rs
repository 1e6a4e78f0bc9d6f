//! Connects the doors' tasks to the member: gives each call an ID and wakes the task when its reply arrives.
//!
//! 1. Each call is answered once, or its waiter learns that the member ended.
//! 2. Dropping a waiter removes it from the table and cancels its call.
//! 3. Watch responses of a stream arrive in order; the bytes on their way are bounded by the member's credit.
//! 4. Returned credit and stream closures are retried while the member is busy. Otherwise a stream would stall or leak.
//! 5. A write is sent again only while its client is still there.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use triune_storage::StoreError;
use triune_transport::{GroupId, Nanos, NodeId};
use triune_txn::mvcc;

use super::Gauges;
use super::auth::{self, AuthSettings, Logins};
use super::catch_up::CatchUp;
use super::clock::SharedClock;
use super::kafka;
use super::presence::Presence;
use super::views::{View, ViewSource};
use crate::member::api::{Call, Header, Output, Refusal, Reply, Request, RequestId, Resend, StreamId};
use crate::member::limits::LimitValues;
use crate::member::stores::auth::Accounts;
use crate::member::stores::kv::WatchRequest;
use crate::member::stores::{Event, kv, system};

/// The member's input queue.
pub trait Port: Send + Sync + 'static {
    /// Queues a request and returns at once.
    ///
    /// # Errors
    /// [`PortError`]; the request was not taken.
    fn request(&self, request: Request) -> Result<(), PortError>;

    /// Hands a request over, waiting while the queue is full. Not for a task: it may block its thread.
    ///
    /// # Errors
    /// [`PortError::Stopped`] only.
    fn request_wait(&self, request: Request) -> Result<(), PortError>;
}

/// Why the member did not take a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// Its input queue is full. Try again later.
    #[error("too many requests")]
    Busy,
    /// The member has stopped. Try another member.
    #[error("member stopped")]
    Stopped,
}

/// The result of a failed call.
#[derive(Clone, Debug, PartialEq)]
pub struct CallError {
    /// The header, if the member made one.
    pub header: Header,
    /// The door maps this to its protocol's error.
    pub refusal: Refusal,
}

impl From<Refusal> for CallError {
    fn from(refusal: Refusal) -> Self {
        Self { header: Header::default(), refusal }
    }
}

type Answer = (Header, Result<Reply, Refusal>);

/// What a watch stream's task receives.
#[derive(Debug)]
pub enum WatchItem {
    /// Write these, then give the bytes back with [`WatchStream::taken`].
    Responses {
        /// The header of all these responses.
        header: Header,
        /// Must be sent in this order.
        responses: Vec<mvcc::WatchResponse>,
        /// The credit that these responses consumed.
        bytes: usize,
    },
    /// The stream ends with this error.
    End(Refusal),
}

/// The cluster as this member sees it. It is blank until the member runs.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// As in [`Header::cluster_id`].
    pub cluster_id: u64,
    /// This member's disk id.
    pub node: NodeId,
    /// The member table, by ordinal.
    pub members: Vec<system::MemberRecord>,
    /// The leader of group 0, if one is known.
    pub leader: Option<NodeId>,
    /// The epoch of this member's replica of group 0.
    pub epoch: u64,
    /// See [`Output::Stuck`].
    pub stuck: Vec<NodeId>,
    /// See [`Topology::leader_of`].
    pub other_leaders: HashMap<GroupId, Option<NodeId>>,
}

impl Topology {
    /// Returns the leader of any group, if one is known.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        if group.0 == 0 { self.leader } else { self.other_leaders.get(&group).copied().flatten() }
    }
}

/// Joins doors to one member. Shared behind an `Arc`.
pub struct Bridge {
    port: OnceLock<Box<dyn Port>>,
    views: OnceLock<ViewSource>,
    next: AtomicU64,
    pub(super) auth: auth::State,
    pub(super) catch_up: CatchUp,
    pub(super) progress: kafka::Progress,
    pub(crate) clock: Arc<SharedClock>,
    gauges: Gauges,
    topology: watch::Sender<Topology>,
    calls: Mutex<HashMap<u64, (oneshot::Sender<Answer>, Presence)>>,
    streams: Mutex<HashMap<u64, mpsc::UnboundedSender<WatchItem>>>,
    /// Closed streams that the member was too busy to learn about. Retried with the next request.
    gone: Mutex<Vec<StreamId>>,
    /// Lets a request skip the lock while that list is empty.
    some_gone: AtomicBool,
}

impl fmt::Debug for Bridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bridge").field("calls", &self.calls.lock().len()).finish_non_exhaustive()
    }
}

impl Default for Bridge {
    fn default() -> Self {
        Self::new()
    }
}

impl Bridge {
    /// A bridge to no member yet: calls are refused with [`Refusal::Stopped`] until [`Bridge::connect`].
    pub fn new() -> Self {
        Self::with_settings(AuthSettings::default(), LimitValues::default())
    }

    /// Like [`Bridge::new`], with other settings for logins and other limits.
    pub fn with_settings(settings: AuthSettings, limits: LimitValues) -> Self {
        Self {
            auth: auth::State::new(settings, &limits),
            catch_up: CatchUp::default(),
            progress: kafka::Progress::default(),
            clock: Arc::default(),
            gauges: Gauges::new(limits),
            port: OnceLock::new(),
            views: OnceLock::new(),
            next: AtomicU64::new(1),
            topology: watch::Sender::default(),
            calls: Mutex::new(HashMap::new()),
            streams: Mutex::new(HashMap::new()),
            gone: Mutex::new(Vec::new()),
            some_gone: AtomicBool::new(false),
        }
    }

    /// The member's limits, and their use by the doors.
    pub const fn gauges(&self) -> &Gauges {
        &self.gauges
    }

    /// Connects the bridge to its member. Later calls have no effect.
    pub fn connect(&self, port: Box<dyn Port>) {
        let _ = self.port.set(port);
    }

    pub(crate) fn connect_views(&self, source: ViewSource) {
        let _ = self.views.set(source);
    }

    /// Asks for the flushed rows of the first groups. The channel closes if the member is not running.
    pub(super) fn view(&self, groups: usize) -> oneshot::Receiver<Result<View, StoreError>> {
        let (sender, receiver) = oneshot::channel();
        if let Some(source) = self.views.get() {
            source(groups, sender);
        }
        receiver
    }

    /// Subscribes to the members and the leader.
    pub fn topology(&self) -> watch::Receiver<Topology> {
        self.topology.subscribe()
    }

    /// Subscribes to the users and roles.
    pub fn accounts(&self) -> watch::Receiver<Arc<Accounts>> {
        self.auth.accounts.subscribe()
    }

    /// Checks passwords and changes the user table.
    pub const fn logins(&self) -> Logins<'_> {
        Logins(self)
    }

    pub(crate) fn update_topology(&self, update: impl FnOnce(&mut Topology)) {
        self.topology.send_modify(update);
    }

    /// Queues a one-way request for the member.
    ///
    /// # Errors
    /// [`Refusal::Busy`] or [`Refusal::Stopped`]. The request is dropped.
    pub fn request(&self, request: Request) -> Result<(), Refusal> {
        let port = self.port.get().ok_or(Refusal::Stopped)?;
        port.request(request).map_err(|e| match e {
            PortError::Busy => Refusal::Busy,
            PortError::Stopped => Refusal::Stopped,
        })?;
        if self.some_gone.load(Ordering::Acquire) {
            self.report_closed(&**port);
        }
        Ok(())
    }

    /// Like [`Self::request`], but retries while the member is busy.
    pub(crate) async fn tell(&self, request: impl Fn() -> Request) {
        while self.request(request()) == Err(Refusal::Busy) {
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }

    /// Reports closed streams until the member's queue is full.
    fn report_closed(&self, port: &dyn Port) {
        let mut gone = self.gone.lock();
        while let Some(stream) = gone.pop() {
            if port.request(Request::watch(stream, WatchRequest::Close)) == Err(PortError::Busy) {
                return gone.push(stream);
            }
        }
        self.some_gone.store(false, Ordering::Release);
    }

    /// Asks the member and waits for its answer.
    ///
    /// # Errors
    /// The member's refusal; [`Refusal::Unknown`] if it ended before it answered.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the wait. A command that was already proposed may still be applied.
    pub async fn call(
        &self,
        call: Call,
        within: Option<Nanos>,
        needs_leader: bool,
    ) -> Result<(Header, Reply), CallError> {
        self.start(call, within, needs_leader).await
    }

    /// A [`Bridge::call`] with the default deadline, for callers that need only the reply or the reason.
    pub(crate) async fn ask(&self, call: Call) -> Result<Reply, Refusal> {
        self.call(call, None, false).await.map(|(_, reply)| reply).map_err(|error| error.refusal)
    }

    /// Like [`Bridge::call`], but queues the call before it returns. Calls reach the member in the order started.
    pub fn start(
        &self,
        call: Call,
        within: Option<Nanos>,
        needs_leader: bool,
    ) -> impl Future<Output = Result<(Header, Reply), CallError>> + '_ {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (answer, waiter) = oneshot::channel();
        self.calls.lock().insert(id, (answer, Presence::current()));
        let place = WaiterGuard { bridge: self, id };
        let queued = self.request(Request::Call { id: RequestId(id), within, needs_leader, call });
        async move {
            queued?;
            let answer = waiter.await;
            // The sender was removed from the table, so there is nothing to cancel.
            std::mem::forget(place);
            let (header, result) = answer.map_err(|_| Refusal::Unknown)?;
            result.map(|reply| (header, reply)).map_err(|refusal| CallError { header, refusal })
        }
    }

    /// Opens a watch stream.
    ///
    /// # Errors
    /// When the member does not take it.
    pub fn watch(self: &Arc<Self>, needs_leader: bool) -> Result<WatchStream, Refusal> {
        let id = StreamId(self.next.fetch_add(1, Ordering::Relaxed));
        // Bounded by the member's credit per stream, not by the channel.
        let (sender, items) = mpsc::unbounded_channel();
        self.streams.lock().insert(id.0, sender);
        let stream = WatchStream { bridge: Arc::clone(self), id, items };
        stream.send(WatchRequest::Open { needs_leader })?;
        Ok(stream)
    }

    /// Delivers an output that is meant for a door, and returns any other.
    pub fn deliver(&self, output: Output) -> Option<Output> {
        self.progress.follow(&output);
        match output {
            Output::Store { event: Event::Mq(_), .. } => None,
            Output::Reply { id, header, result } => {
                if let Some((waiter, _)) = self.calls.lock().remove(&id.0) {
                    let _ = waiter.send((header, result));
                }
                None
            }
            Output::Resend(resend) => {
                self.confirm(resend);
                None
            }
            Output::Store { header, event: Event::Kv(kv::Event::Responses { stream, responses, bytes }), .. } => {
                self.push(stream, WatchItem::Responses { header, responses, bytes });
                None
            }
            Output::Store { event: Event::Kv(kv::Event::End { stream, refusal }), .. } => {
                self.push(stream, WatchItem::End(refusal));
                None
            }
            Output::Store { event: Event::Auth(event), .. } => {
                self.auth.deliver(event);
                None
            }
            Output::Clock(clock) => {
                self.clock.set(clock);
                None
            }
            other => Some(other),
        }
    }

    /// The member ended: every waiter learns that its outcome is unknown, every stream ends.
    pub fn close(&self) {
        self.calls.lock().clear();
        self.streams.lock().clear();
    }

    /// Lets the member send the writes whose clients still wait. The others end with an unknown outcome.
    fn confirm(&self, mut resend: Resend) {
        resend.retain(|id| {
            let presence = self.calls.lock().get(&id.0).map(|(_, presence)| presence.clone());
            let waits = presence.map_or(Some(false), |presence| presence.waits());
            if waits == Some(false) {
                self.calls.lock().remove(&id.0);
                let _asked_again_if_lost = self.request(Request::Cancel(id));
            }
            waits == Some(true)
        });
        let _asked_again_if_lost = self.request(Request::Resend(resend));
    }

    fn push(&self, stream: StreamId, item: WatchItem) {
        if let Some(sender) = self.streams.lock().get(&stream.0) {
            let _ = sender.send(item);
        }
    }
}

/// Removes a waiter from the table on drop.
struct WaiterGuard<'a> {
    bridge: &'a Bridge,
    id: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        if self.bridge.calls.lock().remove(&self.id).is_some() {
            let _ = self.bridge.request(Request::Cancel(RequestId(self.id)));
        }
    }
}

/// One watch stream of a client. Dropping it ends its watches.
#[derive(Debug)]
pub struct WatchStream {
    bridge: Arc<Bridge>,
    id: StreamId,
    items: mpsc::UnboundedReceiver<WatchItem>,
}

impl WatchStream {
    /// Sends a request on this stream to the member.
    ///
    /// # Errors
    /// When the member does not take it.
    pub fn send(&self, event: WatchRequest) -> Result<(), Refusal> {
        self.bridge.request(Request::watch(self.id, event))
    }

    /// The next item; `None` when the member ended.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<WatchItem> {
        self.items.recv().await
    }

    /// Gives back the bytes of an item that was written, however busy the member is.
    ///
    /// # Cancel safety
    /// Not cancel safe: the bytes may stay owed, so drop the stream too.
    pub async fn taken(&self, bytes: usize) {
        while self.send(WatchRequest::Taken { bytes }) == Err(Refusal::Busy) {
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.bridge.streams.lock().remove(&self.id.0);
        if self.send(WatchRequest::Close) == Err(Refusal::Busy) {
            let mut gone = self.bridge.gone.lock();
            gone.push(self.id);
            self.bridge.some_gone.store(true, Ordering::Release);
        }
    }
}

/// The delay before credit is offered to a busy member again.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    /// A port that takes nothing while it is busy.
    #[derive(Default)]
    struct Door {
        busy: AtomicBool,
        told: Mutex<Vec<(u64, WatchRequest)>>,
    }

    impl Port for Arc<Door> {
        fn request(&self, request: Request) -> Result<(), PortError> {
            if self.busy.load(Ordering::Acquire) {
                return Err(PortError::Busy);
            }
            if let Request::Store {
                input: crate::member::stores::Input::Kv(kv::Input { stream, request: event }),
                ..
            } = request
            {
                self.told.lock().push((stream.0, event));
            }
            Ok(())
        }

        fn request_wait(&self, request: Request) -> Result<(), PortError> {
            self.request(request)
        }
    }

    fn bridge() -> (Arc<Bridge>, Arc<Door>) {
        let (bridge, door) = (Arc::new(Bridge::new()), Arc::new(Door::default()));
        bridge.connect(Box::new(Arc::clone(&door)));
        (bridge, door)
    }

    #[tokio::test]
    async fn credit_is_given_back_to_a_member_that_was_too_busy_to_take_it() {
        let (bridge, door) = bridge();
        let stream = bridge.watch(false).unwrap();
        door.busy.store(true, Ordering::Release);
        let taken = async { stream.taken(7).await };
        let free = async { door.busy.store(false, Ordering::Release) };
        tokio::join!(taken, free);
        assert_eq!(door.told.lock().last(), Some(&(stream.id.0, WatchRequest::Taken { bytes: 7 })));
    }

    #[test]
    fn a_stream_closure_is_retried_with_the_next_request() {
        let (bridge, door) = bridge();
        let (first, second) = (bridge.watch(false).unwrap(), bridge.watch(false).unwrap());
        let id = first.id.0;
        door.busy.store(true, Ordering::Release);
        drop(first);
        assert_eq!(second.send(WatchRequest::Progress), Err(Refusal::Busy));
        door.busy.store(false, Ordering::Release);
        assert_eq!(second.send(WatchRequest::Progress), Ok(()));
        assert_eq!(second.send(WatchRequest::Progress), Ok(()));
        let told = door.told.lock();
        let closed: Vec<u64> =
            told.iter().filter(|(_, event)| *event == WatchRequest::Close).map(|(id, _)| *id).collect();
        assert_eq!(closed, [id], "once");
    }
}
