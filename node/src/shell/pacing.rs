//! Paces the input of one connection, so that a burst delays only the client that sent it.
//!
//! The HTTP/2 library parses everything the socket holds before it starts a call or lets another task run. A
//! [`Pacer`] gives it the input in slices. The rest waits in the socket, where TCP slows the sender down.
//!
//! 1. A connection reads at most [`SLICE_BYTES`] before it yields to other tasks.
//! 2. The next slice is granted only after every call of the previous one has started. A call that is already
//!    cancelled ends when it starts, so cancelled calls do not accumulate.
//! 3. No slice is granted while the client accepts no output, because input causes output that would have to be queued.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;

/// Two full HTTP/2 frames, or a few hundred small calls.
pub(super) const SLICE_BYTES: usize = 32 << 10;

/// The state shared by a connection's task, its socket and its calls.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// Bytes read of the current slice.
    read_bytes: AtomicUsize,
    unstarted_calls: AtomicUsize,
    /// Whether the most recent write found the socket full.
    write_blocked: AtomicBool,
    /// Whether any write succeeded during the current slice. A slow link is often full, but it makes progress.
    wrote: AtomicBool,
}

impl Pacer {
    /// Wraps the connection's socket. Only the future passed to [`Pacer::drive`] may read it.
    pub(super) fn socket<T>(self: &Arc<Self>, inner: T) -> PacedSocket<T> {
        PacedSocket { inner, pacer: Arc::clone(self) }
    }

    /// Counts a call as unstarted until the returned guard is dropped.
    pub(super) fn admit(self: &Arc<Self>) -> UnstartedCall {
        self.unstarted_calls.fetch_add(1, Relaxed);
        UnstartedCall(Arc::clone(self))
    }

    /// Runs `connection` to its end and grants it one slice after another.
    pub(super) async fn drive<F: Future>(&self, connection: F) -> F::Output {
        let mut connection = pin!(connection);
        loop {
            let slice = poll_fn(|cx| match connection.as_mut().poll(cx) {
                Poll::Pending if self.is_slice_due() => Poll::Ready(None),
                other => other.map(Some),
            });
            if let Some(output) = slice.await {
                return output;
            }
            yield_now().await;
            // These calls wait only for the scheduler, so the loop is short.
            while self.unstarted_calls.load(Relaxed) > 0 {
                yield_now().await;
            }
            self.read_bytes.store(0, Relaxed);
            self.wrote.store(false, Relaxed);
        }
    }

    fn is_slice_due(&self) -> bool {
        self.read_bytes.load(Relaxed) == SLICE_BYTES && (self.wrote.load(Relaxed) || !self.write_blocked.load(Relaxed))
    }

    fn record_write<T>(&self, result: Poll<T>) -> Poll<T> {
        self.write_blocked.store(result.is_pending(), Relaxed);
        if result.is_ready() {
            self.wrote.store(true, Relaxed);
        }
        result
    }
}

/// A call whose task has not run yet.
pub(super) struct UnstartedCall(Arc<Pacer>);

impl Drop for UnstartedCall {
    fn drop(&mut self) {
        self.0.unstarted_calls.fetch_sub(1, Relaxed);
    }
}

/// A socket that appears empty once the current slice has been read.
pub(super) struct PacedSocket<T> {
    inner: T,
    pacer: Arc<Pacer>,
}

impl<T: AsyncRead + Unpin> AsyncRead for PacedSocket<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let left = SLICE_BYTES - self.pacer.read_bytes.load(Relaxed);
        if left == 0 {
            // No waker is needed: `drive` polls again when it grants the next slice.
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let limited = tokio::io::AsyncReadExt::take(&mut self.inner, left as u64);
        ready!(pin!(limited).poll_read(cx, buf))?;
        self.pacer.read_bytes.fetch_add(buf.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for PacedSocket<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.inner).poll_write(cx, buf);
        self.pacer.record_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        self.pacer.record_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, duplex, repeat, sink, split};
    use tokio::time::timeout;

    use super::*;

    /// The clock is virtual: the timeout expires only when no task can make progress.
    #[tokio::test(start_paused = true)]
    async fn input_pauses_while_the_client_accepts_no_output() {
        let (client, server) = duplex(1_024);
        tokio::spawn(async move {
            let pacer = Arc::new(Pacer::default());
            let (mut input, mut output) = split(pacer.socket(server));
            let (mut discard, mut answers) = (sink(), repeat(0).take(1 << 20));
            pacer.drive(async { tokio::join!(copy(&mut input, &mut discard), copy(&mut answers, &mut output)) }).await
        });
        let (mut answers, mut requests) = split(client);
        let bytes = vec![0; 3 * SLICE_BYTES];
        let mut sending = pin!(requests.write_all(&bytes));
        assert!(timeout(Duration::from_secs(1), sending.as_mut()).await.is_err());
        tokio::spawn(async move { copy(&mut answers, &mut sink()).await });
        timeout(Duration::from_secs(1), sending).await.unwrap().unwrap();
    }
}
