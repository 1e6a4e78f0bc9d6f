//! Moves bytes between one client's stream and the server. The stream need not be TCP.
//!
//! A task reads once and then yields before it writes. No client can monopolize the thread, and as in Redis, all ready
//! clients are read before any is answered. Reading continues while a command waits, so that a disconnect is noticed.
//!
//! The event loop spawns `serve` for each client, on the server's thread. A stall is a second or more in which that
//! thread did not run, as in a paused process.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::HashMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, watch};
use triune_listener::{Client, ConnectionSlot, User};
use triune_member::users::SUBJECT_PREFIX;
use triune_member::{DisconnectSignal, Topology};
use triune_transport::Nanos;
use triune_transport::tcp::starts_tls;

use super::handle::Shared;
use super::users::{UserFeed, subject_of};
use crate::Splices;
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
    /// One buffer for all connections, so that an idle connection needs little memory.
    read_buffer: RefCell<Vec<u8>>,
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
            read_buffer: RefCell::new(vec![0; READ_BYTES]),
        }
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

    /// Drops the clients that disconnected while the thread did not run, and with them their commands. Returns whether
    /// a stall has just ended: a disconnect behind unread input, or in the listener's queue, shows only a moment later.
    ///
    /// A command that is followed by the end of the input normally runs, as `nc` expects. But after a stall it is more
    /// likely from a client that has timed out, and has since written newer values through another member, if there is
    /// one.
    pub(super) fn detect_stall(&self) -> bool {
        let now = (self.clock.now)();
        let last_run = self.ran_at.replace(Some(now));
        if last_run.is_none_or(|at| now.since(at) < STALL_MIN) {
            return now < self.backlog_until.get();
        }
        if self.topology.borrow().members.len() < 2 {
            return false;
        }

        tracing::warn!("the Redis port stalled for a second or more; dropping the commands of closed connections");
        self.backlog_until.set(now.after(BACKLOG_TIME));
        for (id, _) in self.wakers.borrow().iter().filter(|(_, (_, disconnect))| disconnect.has_hung_up()) {
            self.drive(|server, clock| server.step(clock, Input::Closed(*id)));
        }
        true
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
pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    redis: &Redis,
    stream: S,
    client: &Client,
    description: server::Client,
) {
    let id = redis.current_server().connect(description);
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    redis.wakers.borrow_mut().insert(id, (waker, DisconnectSignal::current()));

    let mut connection = Connection {
        redis,
        id,
        slot: &client.slot,
        stream,
        output: Vec::new(),
        splices: Splices::default(),
        written: 0,
        input_began: false,
        input_ended: false,
    };
    if let Err(error) = poll_fn(|cx| connection.poll(cx)).await {
        tracing::debug!(addr = %client.remote, %error, "Redis connection failed");
    }
}

struct Connection<'a, S> {
    redis: &'a Redis,
    id: ConnectionId,
    /// The connection's entry in the listener's table, which limits the number of connections.
    slot: &'a ConnectionSlot,
    stream: S,
    output: Vec<u8>,
    /// The large strings that `output` leaves out.
    splices: Splices,
    /// How much of `output` and its splices the stream has accepted.
    written: usize,
    input_began: bool,
    input_ended: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<'_, S> {
    /// Writes pending output and reads at most once. Ready when the connection has closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The client has disconnected during a stall, so its unread commands must not run.
        if self.redis.detect_stall() && DisconnectSignal::current().has_hung_up() {
            return Poll::Ready(Ok(()));
        }

        let had_unsent_output = !self.output.is_empty();
        let flow = self.redis.server.borrow_mut().take_spliced_output(self.id, &mut self.output, &mut self.splices);
        if flow == Flow::Abort {
            return Poll::Ready(Ok(()));
        }
        let flushed = self.poll_write(cx)?.is_ready();
        match flow {
            Flow::Finish if flushed => return Pin::new(&mut self.stream).poll_shutdown(cx),
            Flow::Resume => self.redis.drive(|server, clock| server.receive(clock, self.id, &[])),
            _ => {}
        }

        let has_read = !self.input_ended && flow != Flow::Pause && self.poll_read(cx)?.is_ready();
        // At its limit, the listener may close a connection without a login to make space for a new one. Once the
        // client has sent something and has a login, `log_in` exempts its connection from that.
        if !self.slot.has_logged_in() && self.input_began && self.redis.server.borrow().has_login(self.id) {
            self.slot.log_in();
        }
        // After a read or a finished write there may be more output, and nothing else would wake this task for it.
        let may_have_more = had_unsent_output || flow == Flow::Resume;
        if has_read || (flushed && may_have_more) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.output.len() + self.splices.bytes() {
            match ready!(self.poll_write_some(cx))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.written = 0;
        let had_buffer = self.output.capacity() > 0;
        self.output = Vec::new();
        self.splices = Splices::default();
        if had_buffer {
            self.redis.server.borrow_mut().output_sent(self.id);
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the remaining output, and returns how many bytes the stream accepted.
    fn poll_write_some(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        if self.splices.bytes() == 0 {
            return stream.poll_write(cx, self.output.split_at(self.written).1);
        }
        let mut slices: Vec<_> = self.splices.chunks(&self.output).map(IoSlice::new).collect();
        let mut rest = slices.as_mut_slice();
        IoSlice::advance_slices(&mut rest, self.written);
        stream.poll_write_vectored(cx, rest)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.redis.read_buffer.borrow_mut();
        let mut buffer = ReadBuf::new(&mut buffer);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
        let is_first_read = !self.input_began;
        self.input_began = true;
        // Otherwise both sides would wait: the client for the handshake, and the server for the end of a command.
        if is_first_read && starts_tls(buffer.filled()) {
            return Poll::Ready(Err(io::Error::other("the client uses TLS, but this port does not")));
        }

        self.input_ended = buffer.filled().is_empty();
        self.redis.drive(|server, clock| match buffer.filled() {
            [] => server.step(clock, Input::EndOfInput(self.id)),
            bytes => server.receive(clock, self.id, bytes),
        });
        Poll::Ready(Ok(()))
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

const READ_BYTES: usize = 64 << 10;
/// A pause of the thread that counts as a stall: the shortest default election timeout. Few clients time out sooner.
const STALL_MIN: Nanos = Nanos::from_secs(1);
/// How long after a stall each connection is checked for a disconnect before it is served.
const BACKLOG_TIME: Nanos = Nanos::from_millis(500);

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use crate::api::service::CacheService;

    #[tokio::test]
    async fn a_client_may_write_its_whole_pipeline_to_a_narrow_stream_before_it_reads() {
        let clock = CacheService::new(|| Nanos::ZERO, Arc::default()).1.shared;
        let member_client = Arc::<triune_member::MemberClient>::default();
        let redis = Redis::new(
            Settings::default(),
            clock,
            UserFeed::new(triune_listener::login::Logins::new(Arc::clone(&member_client), Default::default())),
            member_client.topology(),
        );
        let addr = ([127, 0, 0, 1], 1).into();
        let client = Client { user: User::Anonymous, remote: addr, local: addr, slot: ConnectionSlot::default() };
        let ((mut near, far), mut replies) = (duplex(100), String::new());
        tokio::join!(serve(&redis, far, &client, describe(&client, Mode::Standalone)), async {
            near.write_all(&b"PING\r\n".repeat(30_000)).await.unwrap();
            near.shutdown().await.unwrap();
            near.read_to_string(&mut replies).await.unwrap();
        });
        assert!(replies == "+PONG\r\n".repeat(30_000));
    }
}
