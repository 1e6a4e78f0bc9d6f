//! An outbound connection, shared by the lane's task and the senders that write small frames directly.
//!
//! 1. The lock is kept for one non-blocking call, and no other lock is taken under it.
//! 2. Senders write only while the task is idle, so they never replace the waker of a pending write.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use super::carrier::Pipe;

pub(super) struct SharedSocket(Mutex<Box<dyn Pipe>>);

impl SharedSocket {
    pub(super) fn new(stream: Box<dyn Pipe>) -> Self {
        Self(Mutex::new(stream))
    }

    /// Returns the number of bytes accepted, and whether they have all reached the kernel.
    pub(super) fn try_write(&self, pieces: &[IoSlice<'_>]) -> io::Result<(usize, bool)> {
        let mut stream = self.lock();
        let written = stream.try_write(pieces)?;
        let flushed = stream.as_mut().poll_flush(&mut Context::from_waker(Waker::noop()));
        Ok((written, matches!(flushed, Poll::Ready(Ok(())))))
    }

    pub(super) async fn write(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        poll_fn(|cx| self.lock().as_mut().poll_write_vectored(cx, pieces)).await
    }

    pub(super) async fn flush(&self) -> io::Result<()> {
        poll_fn(|cx| self.lock().as_mut().poll_flush(cx)).await
    }

    /// Closes this direction and waits for the peer to close the other.
    pub(super) async fn close(&self) -> io::Result<()> {
        poll_fn(|cx| self.lock().as_mut().poll_shutdown(cx)).await?;
        self.closed().await
    }

    /// Returns when the peer closes the connection. The peer sends nothing after its hello, so any input ends it too.
    /// Cancel safe.
    pub(super) async fn closed(&self) -> io::Result<()> {
        poll_fn(|cx| self.lock().as_mut().poll_read(cx, &mut ReadBuf::new(&mut [0]))).await
    }

    fn lock(&self) -> Pin<MutexGuard<'_, Box<dyn Pipe>>> {
        Pin::new(self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
