//! Splits a byte stream into frames and writes responses to it, within limits of memory and time.
//!
//! A frame is a 32-bit size followed by one request. Each `Connection` has one [`Frames`].
//!
//! 1. The buffer grows with the bytes that have arrived, never with the size that a frame announces.
//! 2. Beyond [`READ_AHEAD_BYTES`], a frame needs a reservation in a budget that all connections share.
//! 3. A client that does not read its responses stops being read.
//! 4. While a request runs, at most [`READ_AHEAD_BYTES`] of the next ones are read. An end of the stream that is found
//!    then is reported after them.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::unconstrained;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use triune_member::DisconnectSignal;
use triune_member::api::RequestError;
use triune_transport::tcp::Unread;

use crate::wire::{ApiKey, DecodeError, ErrorCode, Writer};

/// The size that an HTTP `GET` request announces when it is read as a frame.
pub(super) const HTTP_GET: usize = u32::from_be_bytes(*b"GET ") as usize;

/// Why a connection is closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Closed {
    #[error("the client disconnected")]
    ByClient,
    #[error("the member is stopping")]
    Stopping,
    #[error("this member is not part of a cluster")]
    NoCluster,
    #[error("failed to list topics: {0}")]
    Rejected(RequestError),
    #[error("a Produce with acks=0 failed")]
    UnacknowledgedFailure,
    #[error("the client sent {0:?} without a login that allows it")]
    Unauthorized(ApiKey),
    #[error("the login failed: {0}")]
    LoginFailed(ErrorCode),
    #[error("the client's token expired without re-authentication")]
    TokenExpired,
    #[error("a request timed out waiting for the client's quota")]
    OverQuota,
    #[error("the client was idle for too long")]
    TimedOut(#[from] Elapsed),
    #[error("the client stopped reading a response, and others need its memory")]
    Stalled,
    #[error("a request announces {0} bytes; the limit is {1}")]
    Oversized(usize, usize),
    #[error("{0:?} version {1} is not supported, only {versions:?}", versions = .0.versions())]
    UnsupportedVersion(ApiKey, i16),
    #[error(transparent)]
    Undecodable(#[from] DecodeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Closed {
    pub(super) const fn is_bad_request(&self) -> bool {
        matches!(self, Self::Oversized(..) | Self::UnsupportedVersion(..) | Self::Undecodable(_))
    }
}

/// One client's stream, with the bytes that were read from it but not yet handled.
pub(super) struct Frames<'a, S> {
    stream: S,
    /// Whole frames that were read ahead. They precede the buffer, and are not copied when it grows.
    ahead: VecDeque<Bytes>,
    buffer: BytesMut,
    /// The error that ended the stream while reading ahead. It is reported after the buffered frames.
    ended: Option<Closed>,
    /// The free capacity to offer the next read. It follows the traffic, so that quiet connections stay small.
    read_bytes: usize,
    /// The size of the last frame, as a guess at the next one.
    frame_bytes: usize,
    /// The memory that all connections share for large frames. A permit is a byte.
    budget: &'a Semaphore,
    /// This connection's share of `budget`, while it has a large frame.
    reserved: Option<SemaphorePermit<'a>>,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Frames<'a, S> {
    pub(super) fn new(stream: S, budget: &'a Semaphore) -> Self {
        Self {
            stream,
            ahead: VecDeque::new(),
            buffer: BytesMut::new(),
            ended: None,
            read_bytes: READ_BYTES_MIN,
            frame_bytes: 0,
            budget,
            reserved: None,
        }
    }

    /// Waits for the next frame and returns it without its size.
    pub(super) async fn next(&mut self, bytes_max: usize) -> Result<Bytes, Closed> {
        if self.peek_large(bytes_max).await?.is_some() {
            let size = self.announced().unwrap_or(0);
            self.reserved = self.budget.acquire_many(size as u32).await.ok();
            timeout(STALL_MAX, self.fill(SIZE_BYTES + size)).await??;
        }
        Ok(self.next_buffered(|_| true).expect("the whole frame has arrived"))
    }

    /// Reads as much of the next frame as needs no reservation in the budget. Returns `None` if the whole frame has
    /// arrived. Otherwise the frame is large, and the result is its beginning, which has the request's header.
    pub(super) async fn peek_large(&mut self, bytes_max: usize) -> Result<Option<&[u8]>, Closed> {
        if self.reserved.is_some() {
            self.reserved = None;
            // Frees the allocation of the previous, large frame.
            self.buffer = BytesMut::from(self.buffer.as_ref());
        }
        loop {
            let size = self.ahead.front().map(Bytes::len).or(self.announced()).unwrap_or(0);
            if size > bytes_max {
                return Err(Closed::Oversized(size, bytes_max));
            } else if !self.ahead.is_empty() || self.buffer.len() >= SIZE_BYTES + size {
                return Ok(None);
            } else if self.buffer.len() >= READ_AHEAD_BYTES {
                return Ok(self.buffer.get(SIZE_BYTES..));
            }
            let wait_max = if self.buffer.is_empty() { IDLE_MAX } else { STALL_MAX };
            timeout(wait_max, self.read()).await??;
        }
    }

    /// Returns the next frame if it has arrived completely and `wanted` accepts it.
    pub(super) fn next_buffered(&mut self, wanted: impl FnOnce(&[u8]) -> bool) -> Option<Bytes> {
        let Some(frame) = self.ahead.front() else { return self.split_frame(wanted) };
        if wanted(frame) { self.ahead.pop_front() } else { None }
    }

    /// Reads the next frames while the caller waits for something else. Cancel safe.
    pub(super) async fn read_ahead(&mut self) -> Infallible {
        self.read_frames(AHEAD_FRAMES_MAX).await;
        std::future::pending().await
    }

    /// Like [`Self::read_ahead`], but returns once [`Self::next_buffered`] has a frame that `wanted` accepts.
    pub(super) async fn read_ahead_until(&mut self, wanted: impl FnOnce(&[u8]) -> bool) {
        self.read_frames(1).await;
        if !self.ahead.front().is_some_and(|frame| wanted(frame)) {
            match self.read_ahead().await {}
        }
    }

    /// Reads until `count` frames are ahead, or until no more may be read.
    async fn read_frames(&mut self, count: usize) {
        let mut ahead_bytes = self.ahead_bytes();
        // After a large frame, the next ones would keep its allocation alive outside the budget.
        while self.reserved.is_none() && self.ended.is_none() && self.ahead.len() < count {
            if let Some(frame) = self.split_frame(|_| true) {
                ahead_bytes += frame.len();
                self.ahead.push_back(frame);
            } else if ahead_bytes + self.buffer.len() < READ_AHEAD_BYTES {
                self.ended = self.read().await.err();
            } else {
                break;
            }
        }
    }

    /// Whether the client has sent nothing beyond the frames that were returned. `DisconnectSignal` inspects the socket
    /// of this task's connection, without reading from it.
    pub(super) fn is_quiet(&mut self) -> bool {
        let has_no_input = self.ahead.is_empty() && self.buffer.is_empty() && self.ended.is_none();
        if !has_no_input || DisconnectSignal::current().unread() != Unread::Nothing {
            return false;
        }
        // TLS may have decrypted bytes, which only a read shows.
        let read = unconstrained(self.stream.read_buf(&mut self.buffer)).now_or_never();
        read.is_none()
    }

    /// Reads ahead and returns if the client disconnects. Cancel safe.
    pub(super) async fn disconnected(&mut self) -> Closed {
        if let Err(closed) = self.fill(READ_AHEAD_BYTES.saturating_sub(self.ahead_bytes())).await {
            return closed;
        }
        // A disconnect cannot be seen behind unread requests, so only a time limit frees the connection.
        let Err(elapsed) = timeout(IDLE_MAX, std::future::pending::<Infallible>()).await;
        elapsed.into()
    }

    /// Writes `output`, and returns its size. Each wait for the client ends early if a future from `stalled` completes.
    pub(super) async fn write<F: Future<Output = ()>>(
        &mut self,
        output: &Writer,
        stalled: impl Fn() -> F,
    ) -> Result<usize, Closed> {
        let mut slices: Vec<_> = output.slices().into_iter().map(IoSlice::new).collect();
        let mut rest = slices.as_mut_slice();
        let mut total = 0;
        while !rest.is_empty() {
            let written = unless_stalled(self.stream.write_vectored(rest), stalled()).await?;
            if written == 0 {
                return Err(Closed::ByClient);
            }
            IoSlice::advance_slices(&mut rest, written);
            total += written;
        }
        unless_stalled(self.stream.flush(), stalled()).await?;
        Ok(total)
    }

    /// Reads the buffered input as an HTTP request without a body, and sends the status that `serve` returns.
    pub(super) async fn serve_http(&mut self, serve: impl FnOnce(&str) -> &'static str) -> Result<(), Closed> {
        let exchange = async {
            while !self.buffer.ends_with(b"\r\n\r\n") && self.buffer.len() < READ_AHEAD_BYTES {
                self.read().await?;
            }
            let status = serve(&String::from_utf8_lossy(&self.buffer));
            let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            self.stream.write_all(response.as_bytes()).await?;
            Ok(self.stream.flush().await?)
        };
        timeout(STALL_MAX, exchange).await?
    }

    /// Sends TLS's `close_notify`. Without it, librdkafka reports a TLS error instead of a disconnect.
    pub(super) async fn close(&mut self) {
        let _best_effort = timeout(Duration::ZERO, self.stream.shutdown()).await;
    }

    fn split_frame(&mut self, wanted: impl FnOnce(&[u8]) -> bool) -> Option<Bytes> {
        let size = self.announced()?;
        let frame = self.buffer.get(SIZE_BYTES..)?.get(..size)?;
        if !wanted(frame) {
            return None;
        }
        self.frame_bytes = SIZE_BYTES + size;
        self.buffer.advance(SIZE_BYTES);
        Some(self.buffer.split_to(size).freeze())
    }

    fn ahead_bytes(&self) -> usize {
        self.ahead.iter().map(Bytes::len).sum()
    }

    /// Returns the size that the buffer's first frame announces. A negative size reads as a huge one.
    fn announced(&self) -> Option<usize> {
        self.buffer.first_chunk().map(|size| u32::from_be_bytes(*size) as usize)
    }

    async fn fill(&mut self, len: usize) -> Result<(), Closed> {
        while self.buffer.len() < len {
            self.read().await?;
        }
        Ok(())
    }

    /// Reads from the stream once.
    async fn read(&mut self) -> Result<(), Closed> {
        if let Some(closed) = self.ended.take() {
            return Err(closed);
        }
        if self.buffer.capacity() - self.buffer.len() < self.capacity_needed().min(self.read_bytes) {
            self.buffer.reserve(self.read_bytes);
        }

        // If the next large frame began far into the buffer, it would not fit, and its beginning would be copied.
        let is_large = self.frame_bytes.max(self.announced().unwrap_or(0)) >= LARGE_FRAME_BYTES_MIN;
        let limit = if is_large && self.missing() > 0 { self.missing() + READ_BYTES_MIN } else { usize::MAX };
        let count = self.stream.read_buf(&mut (&mut self.buffer).limit(limit)).await?;
        // The next read gets four times the bytes that this one used. That size shrinks by at most an eighth each time.
        self.read_bytes = (4 * count).max(self.read_bytes / 8 * 7).clamp(READ_BYTES_MIN, READ_AHEAD_BYTES / 2);
        if count == 0 { Err(Closed::ByClient) } else { Ok(()) }
    }

    /// Returns the free capacity that the next read should find in the buffer.
    ///
    /// Growing the buffer copies it. So it grows before a large frame begins, and afterwards only if that does not fit.
    fn capacity_needed(&self) -> usize {
        match self.missing() {
            missing @ 1.. if self.buffer.len() > CHEAP_COPY_BYTES_MAX => missing,
            // Only an earlier large frame makes the announced size credible.
            missing if self.frame_bytes >= LARGE_FRAME_BYTES_MIN => missing.max(self.frame_bytes),
            _ => self.frame_bytes.max(self.read_bytes / 2),
        }
    }

    /// The bytes up to the end of the buffer's first frame, or of its size.
    fn missing(&self) -> usize {
        (SIZE_BYTES + self.announced().unwrap_or(0)).saturating_sub(self.buffer.len())
    }
}

async fn unless_stalled<T>(
    write: impl Future<Output = io::Result<T>>,
    stalled: impl Future<Output = ()>,
) -> Result<T, Closed> {
    tokio::select! {
        biased;
        result = timeout(IDLE_MAX, write) => Ok(result??),
        () = stalled => Err(Closed::Stalled),
    }
}

/// The size limit of a frame. One that exceeds the whole shared budget would wait forever.
pub(super) fn frame_bytes_max(budget_bytes: usize) -> usize {
    budget_bytes.clamp(READ_AHEAD_BYTES - SIZE_BYTES, FRAME_BYTES_MAX)
}

const SIZE_BYTES: usize = 4;
/// Kafka's default for `socket.request.max.bytes`.
pub(super) const FRAME_BYTES_MAX: usize = 100 << 20;
/// The maximum size that needs no reservation in the shared budget. Most clients limit their requests to 1 MiB.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// The maximum number of frames that are read ahead. A tiny frame takes more memory in the list than on the wire.
const AHEAD_FRAMES_MAX: usize = 1024;
const READ_BYTES_MIN: usize = 4 << 10;
/// From this size on, a system call for each frame costs less than copying.
const LARGE_FRAME_BYTES_MIN: usize = 64 << 10;
const CHEAP_COPY_BYTES_MAX: usize = 16 << 10;
/// Kafka's default for `connections.max.idle.ms`.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The longest pause within a frame, and the time for a frame that occupies the shared budget.
const STALL_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_write_of_an_unread_response_ends_when_others_need_its_memory() {
        let budget = Semaphore::new(1);
        let (_client, server) = duplex(1);
        let mut output = Writer::default();
        crate::wire::Wire::encode(&0_i32, &mut output);
        let mut frames = Frames::new(server, &budget);
        let began = Instant::now();
        let written = timeout(2 * STALL_MAX, frames.write(&output, || tokio::time::sleep(STALL_MAX))).await;
        assert!(matches!(written, Ok(Err(Closed::Stalled))));
        assert_eq!(began.elapsed().as_secs(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_may_pause_for_10_minutes_between_frames_and_for_30_seconds_within_one() {
        for (sent_bytes, seconds) in [(0, 600), (1, 30)] {
            let budget = Semaphore::new(0);
            let (mut client, server) = duplex(64);
            client.write_all(&vec![0; sent_bytes]).await.unwrap();
            let mut frames = Frames::new(server, &budget);
            let began = Instant::now();
            assert!(matches!(frames.next(FRAME_BYTES_MAX).await, Err(Closed::TimedOut(_))));
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_sent_frame_times_out_and_takes_only_the_memory_that_arrived() {
        let budget = Semaphore::new(0);
        let (mut client, server) = duplex(64);
        client.write_all(&(FRAME_BYTES_MAX as u32).to_be_bytes()).await.unwrap();
        let mut frames = Frames::new(server, &budget);
        assert!(matches!(timeout(2 * STALL_MAX, frames.next(FRAME_BYTES_MAX)).await, Ok(Err(Closed::TimedOut(_)))));
        assert!(frames.buffer.capacity() <= READ_BYTES_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn the_frames_of_a_busy_producer_stay_where_they_arrive() {
        const SIZE: usize = 900_000;
        let budget = Semaphore::new(0);
        let (mut client, server) = duplex(2 * SIZE);
        let wire = [&(SIZE as u32).to_be_bytes()[..], &vec![0; SIZE]].concat();
        let mut frames = Frames::new(server, &budget);
        let mut logged = Vec::new();
        for round in 0..4 {
            let (start, rest) = wire.split_at(SIZE / 4);
            client.write_all(start).await.unwrap();
            assert!(timeout(STALL_MAX / 2, frames.next(FRAME_BYTES_MAX)).await.is_err());
            let first_address = frames.buffer[SIZE_BYTES..].as_ptr();
            let (middle, end) = rest.split_at(SIZE / 2);
            client.write_all(middle).await.unwrap();
            assert!(timeout(STALL_MAX / 2, frames.next(FRAME_BYTES_MAX)).await.is_err());
            client.write_all(end).await.unwrap();
            logged.push(frames.next(FRAME_BYTES_MAX).await.unwrap());
            assert!(round == 0 || logged[round].as_ptr() == first_address, "frame {round} was copied");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn little_of_a_stream_of_large_frames_is_copied() {
        for size in [20_000, 150_000, 600_000, 1_000_000] {
            let wire = [&(size as u32).to_be_bytes()[..], &vec![0; size]].concat().repeat(20_000_000 / size);
            let budget = Semaphore::new(0);
            let (mut client, server) = duplex(wire.len());
            client.write_all(&wire).await.unwrap();
            let mut frames = Frames::new(server, &budget);
            let mut logged = Vec::new();
            let mut copied = 0;
            while logged.len() < wire.len() / (SIZE_BYTES + size) {
                let address = frames.buffer.as_ptr();
                let len = frames.buffer.len();
                frames.read().await.unwrap();
                copied += if frames.buffer.as_ptr() == address { 0 } else { len };
                logged.extend(std::iter::from_fn(|| frames.next_buffered(|_| true)));
            }
            assert!(copied < wire.len() / 10, "{copied} bytes of frames of {size}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reading_ahead_is_bounded_and_keeps_the_order_of_frames_and_of_the_end() {
        for (size, count) in [(300_000, 20), (2, 5_000), (100, 3)] {
            let budget = Semaphore::new(0);
            let (mut client, server) = duplex(64 << 10);
            let body = move |number: usize| vec![number as u8; size];
            let wire: Vec<_> = (0..count).map(|n| [&(size as u32).to_be_bytes()[..], &body(n)].concat()).collect();
            tokio::spawn(async move { client.write_all(&wire.concat()).await });
            let mut frames = Frames::new(server, &budget);
            for number in 0..count {
                if number % 7 == 0 {
                    let Err(_) = timeout(STALL_MAX, frames.read_ahead()).await;
                    let fitting = (count - number).min(READ_AHEAD_BYTES / size).min(AHEAD_FRAMES_MAX);
                    assert!((fitting..=fitting + 1).contains(&frames.ahead.len()), "frames of {size} bytes");
                    assert!(!frames.is_quiet() && frames.next_buffered(|_| false).is_none());
                }
                assert!(frames.next(FRAME_BYTES_MAX).await.unwrap() == body(number));
            }
            assert!(matches!(frames.next(FRAME_BYTES_MAX).await, Err(Closed::ByClient)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_frame_waits_for_the_budget_and_gives_it_back() {
        const SIZE: usize = 3 * READ_AHEAD_BYTES;
        let budget = Semaphore::new(SIZE - 1);
        let (mut client, server) = duplex(64 << 10);
        let wire = [&(SIZE as u32).to_be_bytes()[..], &vec![0; SIZE], b"\0\0\0\x01x"].concat();
        tokio::spawn(async move { client.write_all(&wire).await });
        let mut frames = Frames::new(server, &budget);
        assert!(timeout(STALL_MAX, frames.next(FRAME_BYTES_MAX)).await.is_err());
        budget.add_permits(1);
        assert_eq!(frames.next(FRAME_BYTES_MAX).await.unwrap().len(), SIZE);
        assert_eq!((frames.next(FRAME_BYTES_MAX).await.unwrap(), budget.available_permits()), ("x".into(), SIZE));
    }
}
