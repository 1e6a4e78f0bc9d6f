//! The reads and writes of one client's stream, which need not be TCP. It knows nothing about commands.
//!
//! A connection reaches its stream through [`Socket`]: directly, or through a [relay](super::relay) on another thread.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use triune_listener::ConnectionSlot;

use crate::Splices;

/// A client's stream, as its connection uses it. Dropping it closes the stream.
///
/// Unlike `AsyncWrite`, it takes over the output, so that another thread can write it without a copy.
pub(super) trait Socket {
    /// Whether the stream was closed by another task. If not, the calling task is woken when that happens.
    fn is_closed(&self, cx: &Context<'_>) -> bool;

    /// Passes up to about [`READ_BYTES`] of input to `consume`. An empty slice is the end of the input.
    fn poll_receive<T>(&mut self, cx: &mut Context<'_>, consume: impl FnOnce(&[u8]) -> T) -> Poll<io::Result<T>>;

    /// Starts to write `output`. [`Self::poll_sent`] must have been ready since the last call.
    fn send(&mut self, output: Output);

    /// Ready when the output is written and freed.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Ends the output in the orderly way, which TLS has a message for.
    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Keeps the listener from closing the stream to make space for a new one.
    fn log_in(&self);
}

/// Replies that were taken from the server.
#[derive(Default)]
pub(super) struct Output {
    pub(super) buffer: Vec<u8>,
    /// The large strings that `buffer` leaves out.
    pub(super) splices: Splices,
}

/// A [`Socket`] that makes its system calls on the calling thread.
pub(super) struct DirectSocket<S> {
    stream: S,
    /// The connection's entry in the listener's table, which limits the number of connections.
    slot: ConnectionSlot,
    output: Output,
    /// How much of `output` the stream has accepted.
    written: usize,
}

impl<S: AsyncWrite + Unpin> DirectSocket<S> {
    pub(super) fn new(stream: S, slot: ConnectionSlot) -> Self {
        Self { stream, slot, output: Output::default(), written: 0 }
    }

    /// Writes the remaining output, and returns how many bytes the stream accepted.
    fn poll_write_some(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Output { buffer, splices } = &self.output;
        let stream = Pin::new(&mut self.stream);
        if splices.bytes() == 0 {
            return stream.poll_write(cx, buffer.split_at(self.written).1);
        }
        let mut slices: Vec<_> = splices.chunks(buffer).map(IoSlice::new).collect();
        let mut rest = slices.as_mut_slice();
        IoSlice::advance_slices(&mut rest, self.written);
        stream.poll_write_vectored(cx, rest)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket for DirectSocket<S> {
    fn is_closed(&self, _: &Context<'_>) -> bool {
        false
    }

    fn poll_receive<T>(&mut self, cx: &mut Context<'_>, consume: impl FnOnce(&[u8]) -> T) -> Poll<io::Result<T>> {
        READ_BUFFER.with_borrow_mut(|buffer| {
            let mut buffer = ReadBuf::new(buffer);
            Pin::new(&mut self.stream).poll_read(cx, &mut buffer).map_ok(|()| consume(buffer.filled()))
        })
    }

    fn send(&mut self, output: Output) {
        self.output = output;
    }

    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.output.buffer.len() + self.output.splices.bytes() {
            match ready!(self.poll_write_some(cx))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.written = 0;
        self.output = Output::default();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn log_in(&self) {
        self.slot.log_in();
    }
}

thread_local! {
    /// One buffer for all streams of a thread, so that an idle connection needs little memory.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// The most that one system call reads.
pub(super) const READ_BYTES: usize = 64 << 10;
