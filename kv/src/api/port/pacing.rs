//! Paces the input of one connection, so that a burst delays only the client that sent it, and batches its output.
//!
//! The HTTP/2 library parses everything the socket holds before it starts a call or lets another task run. A
//! [`Pacer`] gives it the input in slices. The rest waits in the socket, where TCP slows the sender down.
//!
//! 1. A connection reads at most [`SLICE_BYTES`] before it yields to other tasks.
//! 2. The next slice is granted only after every call of the previous one has started. A call that is already
//!    cancelled ends when it starts, so cancelled calls do not accumulate.
//! 3. No slice is granted while the client accepts no output, because input causes output that would have to be queued.
//! 4. Output is collected, and written when the connection has nothing more to do or [`OUTPUT_BYTES_MAX`] are waiting.
//!    The library itself makes a system call for every message of 256 bytes or more.
//! 5. A client that accepts no output for [`STALL_MAX`] is disconnected. The library would wait to send `GOAWAY`.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};

use super::calls::Calls;

/// Two full HTTP/2 frames, or a few hundred small calls.
pub(super) const SLICE_BYTES: usize = 32 << 10;
const OUTPUT_BYTES_MAX: usize = 64 << 10;
const STALL_MAX: Duration = Duration::from_secs(60);

/// Drives one connection. The lock is never contended: the pacer and its socket are used by the same task.
pub(super) struct Pacer<T>(Arc<Mutex<State<T>>>);

/// A socket that appears empty once the current slice has been read, and that only its [`Pacer`] flushes.
pub(super) struct PacedSocket<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    socket: T,
    output: BytesMut,
    /// Bytes read of the current slice.
    read_bytes: usize,
    /// Whether any write succeeded during the current slice. A slow link is often full, but it makes progress.
    wrote: bool,
    /// Runs while output waits and no write succeeds.
    stall: Option<Pin<Box<Sleep>>>,
}

impl<T: AsyncWrite + Unpin> Pacer<T> {
    /// Wraps a socket. Only the future passed to [`Pacer::drive`] may use the result.
    pub(super) fn wrap(socket: T) -> (Self, PacedSocket<T>) {
        let state =
            Arc::new(Mutex::new(State { socket, output: BytesMut::new(), read_bytes: 0, wrote: false, stall: None }));
        (Self(Arc::clone(&state)), PacedSocket(state))
    }

    /// Runs `connection` and its calls, one slice after another, until it ends or a write fails.
    pub(super) async fn drive<F: Future>(self, connection: F, mut calls: Calls) -> io::Result<F::Output> {
        let mut connection = pin!(connection);
        loop {
            if let Some(output) = poll_fn(|cx| self.poll_slice(cx, connection.as_mut(), &mut calls)).await? {
                return Ok(output);
            }
            yield_now().await;
        }
    }

    /// Ready with the connection's result, or with `None` when the next slice has been granted.
    fn poll_slice<F: Future>(
        &self,
        cx: &mut Context<'_>,
        connection: Pin<&mut F>,
        calls: &mut Calls,
    ) -> Poll<io::Result<Option<F::Output>>> {
        // Responses first, so that the connection finds them. Then the calls that the connection has just accepted.
        calls.poll(cx);
        let ended = connection.poll(cx);
        calls.poll(cx);

        let mut state = self.0.lock();
        let drained = state.poll_drain(cx)?.is_ready();
        if drained {
            state.stall = None;
        } else {
            let stall = state.stall.get_or_insert_with(|| Box::pin(sleep(STALL_MAX)));
            if stall.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }

        let is_slice_read = ended.is_pending() && state.read_bytes == SLICE_BYTES;
        let accepts_output = drained || state.wrote;
        if is_slice_read && calls.all_started() && accepts_output {
            state.read_bytes = 0;
            state.wrote = false;
            return Poll::Ready(Ok(None));
        }
        ended.map(|output| Ok(Some(output)))
    }
}

impl<T: AsyncWrite + Unpin> State<T> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.advance(written),
            }
            self.wrote = true;
            self.stall = None;
        }
        // An idle connection keeps no buffer.
        self.output = BytesMut::new();
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for PacedSocket<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        let left = SLICE_BYTES - state.read_bytes;
        if left == 0 {
            // No waker is needed: `drive` polls again when it grants the next slice.
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let limited = tokio::io::AsyncReadExt::take(&mut state.socket, left as u64);
        ready!(pin!(limited).poll_read(cx, buf))?;
        state.read_bytes += buf.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for PacedSocket<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.output.len() == OUTPUT_BYTES_MAX {
            ready!(state.poll_drain(cx))?;
        }
        let before = state.output.len();
        for buf in bufs {
            let room = OUTPUT_BYTES_MAX - state.output.len();
            state.output.extend_from_slice(buf.get(..room).unwrap_or(buf));
        }
        Poll::Ready(Ok(state.output.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_drain(cx))?;
        Pin::new(&mut state.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, duplex, repeat, sink, split};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn output_is_held_until_the_connection_waits_and_is_complete_at_shutdown() {
        let (mut client, server) = duplex(1_024);
        let (pacer, mut socket) = Pacer::wrap(server);
        let large: Vec<u8> = (0..251).cycle().take(3 * OUTPUT_BYTES_MAX + 2_000).collect();
        let connection = async {
            socket.write_u8(7).await.unwrap();
            socket.flush().await.unwrap();
            assert!(futures_util::FutureExt::now_or_never(client.read_u8()).is_none());
            assert_eq!(client.read_u8().await.unwrap(), 7);
            let mut received = Vec::new();
            let send = async { socket.write_all(&large).await.and(socket.shutdown().await) };
            tokio::try_join!(send, client.read_to_end(&mut received)).unwrap();
            received
        };
        assert!(pacer.drive(connection, Calls::default()).await.unwrap() == large);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_accepts_no_output_is_disconnected() {
        let (_client, server) = duplex(1);
        let (pacer, mut socket) = Pacer::wrap(server);
        let connection = async { socket.write_u16(7).await.and(socket.shutdown().await) };
        let result = timeout(2 * STALL_MAX, pacer.drive(connection, Calls::default())).await.unwrap();
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    /// The clock is virtual: the timeout expires only when no task can make progress.
    #[tokio::test(start_paused = true)]
    async fn input_pauses_while_the_client_accepts_no_output() {
        let (client, server) = duplex(1_024);
        tokio::spawn(async move {
            let (pacer, socket) = Pacer::wrap(server);
            let (mut input, mut output) = split(socket);
            let mut discard = sink();
            let mut answers = repeat(0).take(1 << 20);
            let connection = async { tokio::join!(copy(&mut input, &mut discard), copy(&mut answers, &mut output)) };
            pacer.drive(connection, Calls::default()).await
        });
        let (mut answers, mut requests) = split(client);
        let bytes = vec![0; 3 * SLICE_BYTES];
        let mut sending = pin!(requests.write_all(&bytes));
        assert!(timeout(Duration::from_secs(1), sending.as_mut()).await.is_err());
        tokio::spawn(async move { copy(&mut answers, &mut sink()).await });
        timeout(Duration::from_secs(1), sending).await.unwrap().unwrap();
    }
}
