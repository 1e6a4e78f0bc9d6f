//! Lets a connection on the server's thread use a stream whose system calls and TLS run on another thread.
//!
//! ```text
//!  a worker of the main runtime       │          the server's thread
//!  stream ◀─▶ Relay ── input ─────▶ Pipe ─────▶ RelayedSocket ◀─▶ connection ◀─▶ Server
//!                   ◀───────────────      ◀── output ──
//! ```
//!
//! 1. The pipe's lock is never held during a system call or a command, so neither side waits for the other.
//! 2. The pipe has at most [`READ_AHEAD_BYTES`] and one more read of input. The rest waits in the stream.
//! 3. There is one output at a time. It counts as sent only when the stream has accepted all of it.
//! 4. Dropping either end closes the other. Input that the connection has not taken by then never runs.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::{io, mem};

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};
use triune_listener::ConnectionSlot;

use super::socket::{DirectSocket, Output, READ_BYTES, Socket};
use super::wake_queue::WakeQueue;

/// The queues through which the two ends of all relays of a port wake each other.
#[derive(Clone, Default)]
pub(super) struct WakeQueues {
    pub(super) connections: Arc<WakeQueue>,
    pub(super) relays: Arc<WakeQueue>,
}

/// Returns the two ends for `stream`. Each must stay in the task that first polls it.
pub(super) fn split<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    slot: ConnectionSlot,
    queues: WakeQueues,
) -> (Relay<DirectSocket<S>>, RelayedSocket) {
    let socket = DirectSocket::new(stream, slot.clone());
    let pipe = Arc::new(Pipe { state: Mutex::new(State { slot, ..State::default() }), queues });
    (Relay { socket, pipe: Arc::clone(&pipe), is_sending: false, input_ended: false }, RelayedSocket { pipe })
}

/// The connection's end.
pub(super) struct RelayedSocket {
    pipe: Arc<Pipe>,
}

impl RelayedSocket {
    /// Locks the state. The relay's next change of it wakes the calling task.
    fn watch(&self, cx: &Context<'_>) -> MutexGuard<'_, State> {
        let mut state = self.pipe.state.lock();
        state.connection.get_or_insert_with(|| cx.waker().clone());
        state
    }

    /// Changes the state, and wakes the relay.
    fn request(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.pipe.state.lock();
        change(&mut state);
        let relay = state.relay.take();
        drop(state);
        if let Some(relay) = relay {
            self.pipe.queues.relays.push(relay);
        }
    }
}

impl Socket for RelayedSocket {
    fn is_closed(&self, cx: &Context<'_>) -> bool {
        self.watch(cx).phase == Phase::Closed
    }

    fn poll_receive<T>(&mut self, cx: &mut Context<'_>, consume: impl FnOnce(&[u8]) -> T) -> Poll<io::Result<T>> {
        let mut state = self.watch(cx);
        let input = mem::take(&mut state.input);
        if input.is_empty() {
            let Some(end) = state.end_of_input.take() else { return Poll::Pending };
            end?;
        }
        drop(state);

        let has_relay_paused = input.len() >= READ_AHEAD_BYTES;
        if has_relay_paused {
            self.request(|_| {});
        }
        Poll::Ready(Ok(consume(&input)))
    }

    fn send(&mut self, output: Output) {
        self.request(|state| {
            state.output = Some(output);
            state.is_sending = true;
        });
    }

    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.watch(cx).is_sending { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection stays until the relay is done. Otherwise nothing could close a TLS client that does not read.
        let phase = self.watch(cx).phase;
        match phase {
            Phase::Open => self.request(|state| state.phase = state.phase.max(Phase::ShuttingDown)),
            Phase::ShuttingDown => {}
            Phase::Closed => return Poll::Ready(Ok(())),
        }
        Poll::Pending
    }

    fn log_in(&self) {
        self.pipe.state.lock().slot.log_in();
    }
}

impl Drop for RelayedSocket {
    fn drop(&mut self) {
        self.request(|state| state.phase = Phase::Closed);
    }
}

/// The stream's end.
pub(super) struct Relay<S: Socket> {
    socket: S,
    pipe: Arc<Pipe>,
    /// Whether `socket` has an output whose end is not reported yet.
    is_sending: bool,
    input_ended: bool,
}

impl<S: Socket> Relay<S> {
    /// Moves bytes until the connection closes.
    ///
    /// # Errors
    /// If a write fails. The error of a read goes to the connection, after the input before it.
    pub(super) async fn run(mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.pipe.state.lock();
        state.relay.get_or_insert_with(|| cx.waker().clone());
        let output = state.output.take();
        let phase = state.phase;
        let mut unread_bytes = state.input.len();
        drop(state);

        if let Some(output) = output {
            self.socket.send(output);
            self.is_sending = true;
        }
        let is_sent = self.socket.poll_sent(cx)?.is_ready();
        match phase {
            Phase::Open => {}
            Phase::ShuttingDown => return self.socket.poll_shutdown(cx),
            Phase::Closed => return Poll::Ready(Ok(())),
        }
        if self.is_sending && is_sent {
            self.is_sending = false;
            self.pipe.report(|state| state.is_sending = false);
        }

        while !self.input_ended && unread_bytes < READ_AHEAD_BYTES {
            match ready!(self.socket.poll_receive(cx, |bytes| self.pipe.add_input(bytes))) {
                Ok(Some(total)) => unread_bytes = total,
                end => {
                    self.input_ended = true;
                    self.pipe.report(|state| state.end_of_input = Some(end.map(drop)));
                }
            }
        }
        Poll::Pending
    }
}

/// The task can be cancelled, as when the listener replaces its connection with another, or the service stops.
impl<S: Socket> Drop for Relay<S> {
    fn drop(&mut self) {
        // The replies to finished commands get one attempt, as they would without a relay.
        let output = self.pipe.state.lock().output.take();
        if let Some(output) = output {
            self.socket.send(output);
            let _best_effort = self.socket.poll_sent(&mut Context::from_waker(Waker::noop()));
        }
        self.pipe.report(|state| {
            state.slot = ConnectionSlot::default();
            state.phase = Phase::Closed;
            state.input = Vec::new();
            state.relay = None;
        });
    }
}

struct Pipe {
    state: Mutex<State>,
    queues: WakeQueues,
}

impl Pipe {
    /// Returns how much input the connection has not taken, or `None` if `bytes` is the end of the input.
    fn add_input(&self, bytes: &[u8]) -> Option<usize> {
        if bytes.is_empty() {
            return None;
        }
        self.report(|state| {
            state.input.extend_from_slice(bytes);
            Some(state.input.len())
        })
    }

    /// Changes the state, and wakes the connection.
    fn report<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let connection = state.connection.take();
        drop(state);
        if let Some(connection) = connection {
            self.queues.connections.push(connection);
        }
        result
    }
}

#[derive(Default)]
struct State {
    phase: Phase,
    input: Vec<u8>,
    /// What follows `input`: the client's half-close, or an error.
    end_of_input: Option<io::Result<()>>,
    /// The output that the relay has not taken yet.
    output: Option<Output>,
    /// Whether an output is here or at the relay.
    is_sending: bool,
    /// The relay takes it back when it ends, so that the listener need not wait for the server's thread.
    slot: ConnectionSlot,
    /// The wakers of the two tasks. One is missing while its wake-up is on the way.
    connection: Option<Waker>,
    relay: Option<Waker>,
}

/// It only moves forward. The connection starts a shutdown, and either end closes by being dropped.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Open,
    ShuttingDown,
    Closed,
}

/// The relay pauses at this much input, which does not count against `maxmemory` yet. Below it, the connection takes
/// the input without waking the relay.
const READ_AHEAD_BYTES: usize = READ_BYTES / 4;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    /// Returns the client's stream and both ends. The tests poll the ends by hand.
    fn connect(stream_bytes: usize) -> (DuplexStream, Relay<DirectSocket<DuplexStream>>, RelayedSocket) {
        let (client, stream) = duplex(stream_bytes);
        let (relay, socket) = split(stream, ConnectionSlot::default(), WakeQueues::default());
        (client, relay, socket)
    }

    fn cx() -> Context<'static> {
        Context::from_waker(Waker::noop())
    }

    fn receive(socket: &mut RelayedSocket) -> Poll<Vec<u8>> {
        socket.poll_receive(&mut cx(), <[u8]>::to_vec).map(Result::unwrap)
    }

    #[test]
    fn input_that_the_connection_does_not_take_stays_in_the_stream() {
        let (mut client, mut relay, mut socket) = connect(1 << 20);
        client.write_all(&vec![7; 1 << 20]).now_or_never().unwrap().unwrap();
        for _ in 0..10 {
            assert!(relay.poll(&mut cx()).is_pending());
        }
        assert_eq!(receive(&mut socket).map(|input| input.len()), Poll::Ready(READ_BYTES));
        assert!(socket.pipe.state.lock().relay.is_none(), "the relay is not woken to read on");
    }

    #[test]
    fn the_end_of_the_input_follows_the_input_and_leaves_the_output_open() {
        let (mut client, mut relay, mut socket) = connect(100);
        client.write_all(b"PING\r\n").now_or_never().unwrap().unwrap();
        client.shutdown().now_or_never().unwrap().unwrap();
        assert!(relay.poll(&mut cx()).is_pending());
        assert_eq!(receive(&mut socket), Poll::Ready(b"PING\r\n".to_vec()));
        assert_eq!(receive(&mut socket), Poll::Ready(Vec::new()));

        socket.send(Output { buffer: b"+".to_vec(), ..Output::default() });
        assert!(relay.poll(&mut cx()).is_pending());
        assert_eq!(client.read_u8().now_or_never().unwrap().unwrap(), b'+');
    }

    #[test]
    fn output_is_not_sent_until_the_stream_has_accepted_all_of_it() {
        let (mut client, mut relay, mut socket) = connect(100);
        socket.send(Output { buffer: vec![7; 150], ..Output::default() });
        assert!(relay.poll(&mut cx()).is_pending());
        assert!(socket.poll_sent(&mut cx()).is_pending());

        client.read_exact(&mut [0; 100]).now_or_never().unwrap().unwrap();
        assert!(relay.poll(&mut cx()).is_pending());
        assert!(socket.poll_sent(&mut cx()).is_ready());
    }

    #[test]
    fn a_dropped_connection_ends_a_relay_whose_client_does_not_read() {
        let (_client, mut relay, mut socket) = connect(100);
        socket.send(Output { buffer: vec![7; 150], ..Output::default() });
        assert!(relay.poll(&mut cx()).is_pending());
        drop(socket);
        assert!(relay.poll(&mut cx()).is_ready());
    }

    #[test]
    fn a_cancelled_relay_writes_the_replies_that_it_was_given() {
        let (mut client, relay, mut socket) = connect(100);
        socket.send(Output { buffer: b"+".to_vec(), ..Output::default() });
        drop(relay);
        assert_eq!(client.read_u8().now_or_never().unwrap().unwrap(), b'+');
    }

    #[test]
    fn the_input_of_a_cancelled_relay_never_reaches_the_connection() {
        let (mut client, mut relay, mut socket) = connect(100);
        client.write_all(b"DEL a\r\n").now_or_never().unwrap().unwrap();
        assert!(relay.poll(&mut cx()).is_pending());
        drop(relay);
        assert!(socket.is_closed(&cx()));
        assert!(receive(&mut socket).is_pending());
    }
}
