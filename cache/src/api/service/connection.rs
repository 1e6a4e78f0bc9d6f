//! Moves bytes between one client's [`Socket`] and the server.
//!
//! A task reads once and then yields before it writes. No client can monopolize the thread, and as in Redis, all ready
//! clients are read before any is answered. Reading continues while a command waits, so that a disconnect is noticed.
//!
//! Each client has a task for `serve`, on the server's thread. A stall is a second or more in which that thread did not
//! run, as in a paused process, or the workers that have the sockets did not.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use tokio::sync::{Notify, watch};
use triune_listener::{Client, User};
use triune_member::users::SUBJECT_PREFIX;
use triune_member::{DisconnectSignal, Topology};
use triune_transport::Nanos;
use triune_transport::tcp::starts_tls;

use super::handle::Shared;
use super::socket::{Output, Socket};
use super::users::{UserFeed, subject_of};
use crate::api::server::{self, Clock, ConnectionId, Flow, Input, Server, Settings};
use crate::messages::{ClientKind, Mode};

/// What the tasks of the service's thread share.
pub(super) struct Redis {
    pub(super) server: RefCell<Server>,
    /// Wakes the event loop.
    pub(super) has_effects: Notify,
    clock: Arc<Shared>,
    users: RefCell<UserFeed>,
    /// The waker and the disconnect signal of each connection.
    wakers: RefCell<HashMap<ConnectionId, (Waker, DisconnectSignal)>>,
    /// When the thread last ran. The server's tick wakes it several times a second.
    ran_at: Cell<Option<Nanos>>,
    /// Until this time, connections and input may be left over from a stall.
    backlog_until: Cell<Nanos>,
    topology: watch::Receiver<Topology>,
}

impl Redis {
    pub(super) fn new(
        settings: Settings,
        clock: Arc<Shared>,
        users: UserFeed,
        topology: watch::Receiver<Topology>,
    ) -> Self {
        Self {
            server: RefCell::new(Server::new(settings, &*clock)),
            has_effects: Notify::new(),
            clock,
            users: RefCell::new(users),
            wakers: RefCell::default(),
            ran_at: Cell::new(None),
            backlog_until: Cell::new(Nanos::ZERO),
            topology,
        }
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.clock
    }

    pub(super) fn wake(&self, id: ConnectionId) {
        if let Some((waker, _)) = self.wakers.borrow().get(&id) {
            waker.wake_by_ref();
        }
    }

    /// The disconnect signal of the clients that wait for `call`. The member stops retrying a write once one of them
    /// disconnects.
    pub(super) fn disconnect_signal_of(&self, call: u64) -> DisconnectSignal {
        let server = self.server.borrow();
        let wakers = self.wakers.borrow();
        DisconnectSignal::of_all(
            server.callers_of(call).filter_map(|id| wakers.get(&id)).map(|(_, disconnect)| disconnect),
        )
    }

    /// Calls [`Self::on_stall`] if the thread has not run for a while. Returns whether a stall has just ended: a
    /// disconnect behind unread input, or in the listener's queue, shows only a moment later.
    pub(super) fn detect_stall(&self) -> bool {
        let now = (self.clock.now)();
        if self.ran_at.replace(Some(now)).is_some_and(|at| now.since(at) >= STALL_MIN) {
            self.on_stall();
        }
        now < self.backlog_until.get()
    }

    /// Drops the clients that disconnected during a stall, and with them their commands.
    ///
    /// A command that is followed by the end of the input normally runs, as `nc` expects. But after a stall it is more
    /// likely from a client that has timed out, and has since written newer values through another member, if there is
    /// one.
    pub(super) fn on_stall(&self) {
        if self.topology.borrow().members.len() < 2 {
            return;
        }
        let now = (self.clock.now)();
        let is_same_stall = now < self.backlog_until.replace(now.after(BACKLOG_TIME));
        if !is_same_stall {
            tracing::warn!("the Redis port stalled for a second or more; dropping the commands of closed connections");
        }
        for (id, _) in self.wakers.borrow().iter().filter(|(_, (_, disconnect))| disconnect.has_hung_up()) {
            self.drive(|server, clock| server.step(clock, Input::Closed(*id)));
        }
    }

    /// Whether the client of the running task has disconnected during a stall, so that its commands must not run.
    fn has_client_left(&self) -> bool {
        self.detect_stall() && DisconnectSignal::current().has_hung_up()
    }

    pub(super) fn clients(&self) -> usize {
        self.wakers.borrow().len()
    }

    /// Borrows the server. A change of users that this member has acknowledged applies to whatever it does next.
    pub(super) fn current_server(&self) -> RefMut<'_, Server> {
        let mut server = self.server.borrow_mut();
        if let Some(users) = self.users.borrow_mut().poll() {
            server.step(&*self.clock, Input::Users(users));
            self.has_effects.notify_one();
        }
        server
    }

    /// Runs `work` on the server, and wakes the event loop if that has caused effects.
    fn drive(&self, work: impl FnOnce(&mut Server, &dyn Clock)) {
        let mut server = self.current_server();
        work(&mut server, &*self.clock);
        if server.has_effects() {
            self.has_effects.notify_one();
        }
    }
}

/// Translates the listener's description of a client into the server's.
pub(super) fn describe(client: &Client, mode: Mode) -> server::Client {
    let (user, subject) = match &client.user {
        User::Anonymous => (None, None),
        // Only a token logs in under such a name.
        User::Certificate(name) if name.starts_with(SUBJECT_PREFIX) => (None, None),
        User::Certificate(name) => (Some(name.to_string()), None),
        User::Subject(principal) => (None, subject_of(principal)),
    };
    let remote = client.remote.to_string();
    let local = client.local.to_string();
    server::Client { mode, user, subject, remote, local, kind: ClientKind::Port }
}

/// Serves the client until either side closes the connection.
pub(super) async fn serve(redis: &Redis, socket: impl Socket, description: server::Client) {
    let addr = description.remote.clone();
    let id = redis.current_server().connect(description);
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    redis.wakers.borrow_mut().insert(id, (waker, DisconnectSignal::current()));

    let mut connection =
        Connection { redis, id, socket, is_sending: false, input: InputPhase::Expected, has_login: false };
    if let Err(error) = poll_fn(|cx| connection.poll(cx)).await {
        tracing::debug!(%addr, %error, "Redis connection failed");
    }
}

struct Connection<'a, S> {
    redis: &'a Redis,
    id: ConnectionId,
    socket: S,
    /// Whether the server counts an output that is at the socket.
    is_sending: bool,
    input: InputPhase,
    /// Whether the socket has been told of a login.
    has_login: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InputPhase {
    Expected,
    Begun,
    Ended,
}

impl<S: Socket> Connection<'_, S> {
    /// Writes pending output and reads at most once. Ready when the connection has closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.redis.has_client_left() || self.socket.is_closed(cx) {
            return Poll::Ready(Ok(()));
        }

        let flow = self.write(cx)?;
        match flow {
            Flow::Abort => return Poll::Ready(Ok(())),
            Flow::Finish if !self.is_sending => return self.socket.poll_shutdown(cx),
            Flow::Resume => self.redis.drive(|server, clock| server.receive(clock, self.id, &[])),
            _ => {}
        }

        let has_read = self.input != InputPhase::Ended && flow != Flow::Pause && self.poll_read(cx)?.is_ready();
        // At its limit, the listener may close a connection without a login to make space for a new one. Once the
        // client has sent something and has a login, `log_in` exempts its connection from that.
        if !self.has_login && self.input != InputPhase::Expected && self.redis.server.borrow().has_login(self.id) {
            self.has_login = true;
            self.socket.log_in();
        }
        // Commands have run, so there may be more output. Only the end of a write would wake this task for it.
        if has_read || (flow == Flow::Resume && !self.is_sending) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Continues the last write, and starts the next one if that has ended. Returns what the server wants next.
    fn write(&mut self, cx: &mut Context<'_>) -> io::Result<Flow> {
        if self.poll_sent(cx)?.is_pending() {
            return Ok(self.redis.server.borrow().flow_while_sending(self.id));
        }

        let mut output = Output::default();
        let flow = self.redis.server.borrow_mut().take_spliced_output(self.id, &mut output.buffer, &mut output.splices);
        // The server counts what is allocated, so even an empty buffer must be reported as sent.
        if flow != Flow::Abort && output.buffer.capacity() > 0 {
            self.socket.send(output);
            self.is_sending = true;
            let _woken_if_pending = self.poll_sent(cx)?;
        }
        Ok(flow)
    }

    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.socket.poll_sent(cx))?;
        if self.is_sending {
            self.is_sending = false;
            self.redis.server.borrow_mut().output_sent(self.id);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let consume = |bytes: &[u8]| {
            // Otherwise both sides would wait: the client for the handshake, and the server for the end of a command.
            if self.input == InputPhase::Expected && starts_tls(bytes) {
                return Err(io::Error::other("the client uses TLS, but this port does not"));
            }
            // A relay may have read these bytes since the last check, while they still hid the disconnect.
            if self.redis.has_client_left() {
                return Err(io::Error::other("the client disconnected during a stall"));
            }
            self.input = if bytes.is_empty() { InputPhase::Ended } else { InputPhase::Begun };
            self.redis.drive(|server, clock| match bytes {
                [] => server.step(clock, Input::HalfClosed(self.id)),
                bytes => server.receive(clock, self.id, bytes),
            });
            Ok(())
        };
        self.socket.poll_receive(cx, consume)?
    }
}

/// Notifies the server that the connection is gone. This is in `drop` because the task can be cancelled, as when the
/// listener replaces its connection with another.
impl<S> Drop for Connection<'_, S> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.redis.wakers.borrow_mut().remove(&self.id);
            self.redis.drive(|server, clock| server.step(clock, Input::Closed(self.id)));
        }
    }
}

/// A pause of the thread that counts as a stall: the shortest default election timeout. Few clients time out sooner.
pub(super) const STALL_MIN: Nanos = Nanos::from_secs(1);
/// How long after a stall each connection is checked for a disconnect before it is served.
const BACKLOG_TIME: Nanos = Nanos::from_millis(500);

#[cfg(test)]
pub(super) mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use triune_listener::ConnectionSlot;
    use triune_listener::login::Logins;
    use triune_member::clock::boot_time;

    use super::*;
    use crate::api::service::CacheService;
    use crate::api::service::socket::DirectSocket;

    /// A server that knows no leader, in a cluster of `members`.
    pub(in crate::api::service) fn redis(members: usize) -> Redis {
        let clock = CacheService::new(boot_time, Arc::default(), 0).1.shared;
        let users = UserFeed::new(Logins::new(Arc::default(), Default::default()));
        let topology = Topology { members: vec![Default::default(); members], ..Topology::default() };
        Redis::new(Settings::default(), clock, users, watch::channel(topology).1)
    }

    #[tokio::test]
    async fn a_client_may_write_its_whole_pipeline_to_a_narrow_stream_before_it_reads() {
        let redis = redis(1);
        let addr = ([127, 0, 0, 1], 1).into();
        let client = Client { user: User::Anonymous, remote: addr, local: addr, slot: ConnectionSlot::default() };
        let ((mut near, far), mut replies) = (duplex(100), String::new());
        let socket = DirectSocket::new(far, ConnectionSlot::default());
        tokio::join!(serve(&redis, socket, describe(&client, Mode::Standalone)), async {
            near.write_all(&b"PING\r\n".repeat(30_000)).await.unwrap();
            near.shutdown().await.unwrap();
            near.read_to_string(&mut replies).await.unwrap();
        });
        assert!(replies == "+PONG\r\n".repeat(30_000));
    }
}
