//! The sending half. One task per peer and lane connects, performs the handshake, writes batches and reconnects.
//!
//! 1. A lane has one connection at a time. Its frames are sent in the order of [`LaneQueue::fill`].
//! 2. The writer also reads, because EOF is the only way to detect that the peer closed it.
//! 3. A draining lane dials only for frames that it already accepted. It writes them, closes its half, and waits for
//!    the peer to close, which shows that the peer has read everything.
//!
//! The main lane always dials, and the bulk lane only when a frame waits. A lane drains at shutdown. Senders write
//! small frames to the socket themselves while this task is idle, and leave it the rest of a frame that the socket has
//! accepted only in part.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::Shared;
use super::carrier::Pipe;
use super::dial::{DialError, handshake};
use super::frame::{FRAME_HEADER_BYTES, Fragment};
use super::hello::{Hello, Open};
use super::queue::{LaneQueue, Phase};
use super::socket::SharedSocket;
use crate::{FrameParts, Lane, NodeId};

/// Frames and parts of frames below this are copied next to their headers; larger ones are written without copying.
const COPY_BYTES_MAX: usize = 4 << 10;
/// The number of consecutive failures that a starting peer may cause before a warning is logged.
const FORMING_FAILURES: u32 = 8;
/// The maximum number of slices per system call.
const SLICES_MAX: usize = 64;

/// One known peer, shared by the senders and its two lane tasks.
pub(super) struct Peer {
    pub(super) id: NodeId,
    pub(super) control: watch::Sender<LaneControl>,
    pub(super) main: LaneQueue,
    pub(super) bulk: LaneQueue,
    /// The peer's reply to the last successful handshake.
    pub(super) last_hello: Mutex<Option<Hello>>,
    pub(super) last_error: Mutex<Option<Arc<DialError>>>,
    pub(super) sends_failed: AtomicU64,
}

/// The transport's instructions to a peer's two lane tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LaneControl {
    pub(super) addr: String,
    pub(super) stop: Stop,
}

/// Whether and when the lane tasks must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    No,
    /// After the accepted frames are written.
    Drained,
    Now,
}

/// Why a connection, or the attempt to open one, has ended.
enum End {
    /// The peer closed the connection, or the dial failed.
    Closed,
    Io(io::Error),
    /// The peer read nothing for `stall_ms`.
    Stalled,
    /// Everything accepted was written and the peer has read it.
    Drained,
    /// The [`LaneControl`] has changed.
    Interrupted,
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("closed by the peer"),
            Self::Io(error) => error.fmt(f),
            Self::Stalled => f.write_str("write timed out: the peer is not reading"),
            Self::Drained => f.write_str("drained"),
            Self::Interrupted => f.write_str("peer moved, removed, or shutting down"),
        }
    }
}

impl Peer {
    pub(super) fn queue(&self, lane: Lane) -> &LaneQueue {
        match lane {
            Lane::Main => &self.main,
            Lane::Bulk => &self.bulk,
        }
    }

    /// Records the result of a dial.
    fn record_dial(&self, met: Result<Hello, Arc<DialError>>) {
        match met {
            Ok(hello) => {
                *self.last_hello.lock().unwrap_or_else(PoisonError::into_inner) = Some(hello);
                *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = None;
            }
            Err(error) => *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error),
        }
    }
}

/// The task of one lane.
pub(super) struct LaneTask {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    lane: Lane,
    control: watch::Receiver<LaneControl>,
    jitter: Jitter,
    /// The number of consecutive failed dials. It sets the backoff.
    failures: u32,
    /// The label of the last failure that was logged as a warning. Repeats of it are logged at `debug`.
    warned: Option<&'static str>,
}

impl LaneTask {
    pub(super) fn new(shared: Arc<Shared>, peer: Arc<Peer>, lane: Lane) -> Self {
        let control = peer.control.subscribe();
        let jitter = Jitter(shared.config.seed ^ peer.id.0.rotate_left(17) ^ (lane as u64));
        Self { shared, peer, lane, control, jitter, failures: 0, warned: None }
    }

    /// Dials, writes and dials again, until the transport stops the lane.
    pub(super) async fn run(mut self) {
        loop {
            let control = self.control.borrow_and_update().clone();
            let must_stop = match control.stop {
                Stop::No => false,
                Stop::Drained => !self.queue().has_frames(),
                Stop::Now => true,
            };
            if must_stop {
                break;
            }
            if self.lane == Lane::Bulk && !self.wait_for_frame(&control.addr).await {
                continue;
            }
            let end = self.dial_and_write(&control.addr).await;
            let dropped = self.queue().enter(Phase::Down);
            self.shared.stats.frames_dropped.add(dropped);
            match end {
                // New instructions take effect without a backoff.
                End::Interrupted | End::Drained => {}
                _ => self.pause(&control.addr).await,
            }
            if self.lane == Lane::Bulk {
                // After the pause, the bulk lane accepts frames again, and the first one makes it dial.
                self.queue().enter(Phase::Parked);
            }
        }
        let dropped = self.queue().enter(Phase::Down);
        self.shared.stats.frames_dropped.add(dropped);
    }

    fn queue(&self) -> &LaneQueue {
        self.peer.queue(self.lane)
    }

    /// Waits for the bulk lane's first frame. Returns false if the instructions change before it comes.
    async fn wait_for_frame(&mut self, addr: &str) -> bool {
        while !self.queue().has_frames() {
            let queue = self.peer.queue(self.lane);
            tokio::select! {
                () = queue.ready.notified() => {}
                () = interrupted(&mut self.control, addr, StopOn::DrainOrNow) => return false,
            }
        }
        self.queue().enter(Phase::Dialing);
        true
    }

    async fn dial_and_write(&mut self, addr: &str) -> End {
        // A drain cancels only the main lane's dial. The bulk lane dials for frames that it has already accepted.
        let dialled = tokio::select! {
            dialled = dial(&self.shared, self.peer.id, self.lane, addr) => dialled,
            () = interrupted(&mut self.control, addr, match self.lane {
                Lane::Main => StopOn::DrainOrNow,
                Lane::Bulk => StopOn::NowOnly,
            }) => return End::Interrupted,
        };
        let stream = match dialled {
            Ok((stream, hello)) => {
                self.peer.record_dial(Ok(hello));
                stream
            }
            Err(error) => {
                self.on_failure(addr, error);
                return End::Closed;
            }
        };
        info!(peer = %self.peer.id, lane = ?self.lane, addr, "link to peer up");
        self.shared.stats.connects.add(1);
        self.failures = 0;
        self.warned = None;
        let end = self.write_until_end(stream, addr).await;
        info!(peer = %self.peer.id, lane = ?self.lane, addr, reason = %end, "link to peer down");
        end
    }

    fn on_failure(&mut self, addr: &str, error: DialError) {
        self.failures = self.failures.saturating_add(1);
        self.shared.stats.dial_failures.add(error.label());
        let error = Arc::new(error);
        let cause = std::error::Error::source(&*error).map(ToString::to_string).unwrap_or_default();
        // A peer that is bootstrapping, joining or rejoining under a new ID is briefly unavailable.
        let is_expected = self.failures <= FORMING_FAILURES && matches!(error.label(), "no_cluster" | "wrong_node");
        if is_expected || self.warned == Some(error.label()) {
            debug!(peer = %self.peer.id, addr, %error, cause, "peer still unreachable");
        } else {
            warn!(peer = %self.peer.id, addr, %error, cause, "cannot reach peer; retrying");
            self.warned = Some(error.label());
        }
        self.peer.record_dial(Err(error));
    }

    /// Writes batches from the queue until the connection ends.
    async fn write_until_end(&mut self, stream: Box<dyn Pipe>, addr: &str) -> End {
        let stall = Duration::from_millis(self.shared.config.stall_ms);
        let socket = Arc::new(SharedSocket::new(stream));
        self.queue().open(&socket);
        let mut taken = Vec::new();
        let mut batch = Batch::default();
        loop {
            let queue = self.peer.queue(self.lane);
            let rest = queue.fill(&mut taken);
            if taken.is_empty() && rest.is_none() {
                if self.control.borrow().stop == Stop::Drained {
                    queue.stop_direct_writes();
                    return socket.close().await.map_or_else(End::Io, |()| End::Drained);
                }
                tokio::select! {
                    () = queue.ready.notified() => {}
                    closed = socket.closed() => return closed.map_or_else(End::Io, |()| End::Closed),
                    () = interrupted(&mut self.control, addr, StopOn::DrainOrNow) => {
                        // A drain goes round the loop, to write what is still queued and then close the connection.
                        if self.control.borrow().stop != Stop::Drained {
                            return End::Interrupted;
                        }
                    }
                }
                continue;
            }
            // A directly written frame is counted only once it is complete, so its rest counts as a frame here.
            let frames = taken.iter().filter(|fragment| fragment.is_last()).count() + usize::from(rest.is_some());
            batch.load(rest, &mut taken);
            let bytes = batch.remaining();
            tokio::select! {
                biased;
                written = write(&socket, &mut batch, stall) => if let Err(end) = written {
                    self.shared.stats.frames_dropped.add(frames);
                    return end;
                },
                // A drain lets the batch finish.
                () = interrupted(&mut self.control, addr, StopOn::NowOnly) => {
                    self.shared.stats.frames_dropped.add(frames);
                    return End::Interrupted;
                }
            }
            self.shared.stats.batches_sent.add(1);
            self.shared.stats.frames_sent.add(frames);
            self.shared.stats.bytes_sent.add(bytes);
        }
    }

    /// Waits for the exponential backoff, or until the instructions change.
    async fn pause(&mut self, addr: &str) {
        let config = &self.shared.config;
        let doubled = config.backoff_ms_min.saturating_mul(1 << self.failures.saturating_sub(1).min(20));
        let pause = self.jitter.shorten(doubled.min(config.backoff_ms_max));
        tokio::select! {
            () = sleep(Duration::from_millis(pause)) => {}
            () = interrupted(&mut self.control, addr, StopOn::DrainOrNow) => {}
        }
    }
}

async fn dial(shared: &Shared, peer: NodeId, lane: Lane, addr: &str) -> Result<(Box<dyn Pipe>, Hello), DialError> {
    let mut stream = shared.connect(addr, Duration::from_millis(shared.config.connect_ms)).await?;
    let hello = shared.hello(peer);
    let within = Duration::from_millis(shared.config.handshake_ms);
    let theirs = timeout(within, handshake(&mut stream, &hello, Open::Link(lane))).await;
    let theirs = theirs.unwrap_or(Err(DialError::Timeout))?;
    Ok((stream, theirs))
}

/// Makes the kernel close a connection whose peer acknowledges nothing for `within`. With its default of about fifteen
/// minutes, a healed partition would be noticed only at the next of ever rarer retransmissions.
pub(super) fn set_tcp_timeouts(stream: &TcpStream, within: Duration) {
    let socket = SockRef::from(stream);
    let probing = socket2::TcpKeepalive::new().with_time(within).with_interval(within);
    // Either may be missing on some system; the connection then only dies later.
    if let Err(error) = socket.set_tcp_keepalive(&probing) {
        debug!(%error, "cannot enable TCP keepalive");
    }
    #[cfg(target_os = "linux")]
    if let Err(error) = socket.set_tcp_user_timeout(Some(within)) {
        debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
}

/// Keeps the backlog in the lane's queue, where a heartbeat can overtake it. The kernel would otherwise buffer several
/// MiB that it has not sent yet. Bytes in flight are not limited, so a distant peer gets the full bandwidth.
#[cfg(target_os = "linux")]
pub(super) fn limit_unsent_bytes(stream: &TcpStream) {
    const UNSENT_BYTES_MAX: u32 = 256 << 10;
    if let Err(error) = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn limit_unsent_bytes(_stream: &TcpStream) {}

/// Which kinds of [`Stop`] interrupt a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopOn {
    DrainOrNow,
    NowOnly,
}

/// Returns when the lane must stop, or the peer's address is no longer `addr`. Cancel safe.
async fn interrupted(control: &mut watch::Receiver<LaneControl>, addr: &str, stop_on: StopOn) {
    loop {
        {
            let control = control.borrow_and_update();
            let stop = match control.stop {
                Stop::No => false,
                Stop::Drained => stop_on == StopOn::DrainOrNow,
                Stop::Now => true,
            };
            if stop || control.addr != addr {
                return;
            }
        }
        if control.changed().await.is_err() {
            return;
        }
    }
}

async fn write(socket: &SharedSocket, batch: &mut Batch, stall: Duration) -> Result<(), End> {
    while batch.has_remaining() {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let filled = batch.chunks_vectored(&mut slices);
        let written = timeout(stall, socket.write(slices.get(..filled).unwrap_or_default())).await;
        match written.map_err(|_| End::Stalled)?.map_err(End::Io)? {
            0 => return Err(End::Io(io::ErrorKind::WriteZero.into())),
            written => batch.advance(written),
        }
    }
    timeout(stall, socket.flush()).await.map_err(|_| End::Stalled)?.map_err(End::Io)
}

/// The slices of a vectored write. Headers and small payloads are copied together, and large payloads are shared.
#[derive(Default)]
struct Batch {
    chunks: VecDeque<Bytes>,
    /// Reused once the chunks split off it are written.
    copied: BytesMut,
}

impl Batch {
    /// Fills the empty batch with the `rest` of a partly written frame, then with fragments.
    fn load(&mut self, rest: Option<Bytes>, fragments: &mut Vec<Fragment>) {
        debug_assert!(self.chunks.is_empty());
        if let Some(rest) = rest.filter(|rest| !rest.is_empty()) {
            self.chunks.push_back(rest);
        }

        let copy =
            |frame: &FrameParts| frame.slices().map(<[u8]>::len).filter(|len| *len < COPY_BYTES_MAX).sum::<usize>();
        self.copied.reserve(fragments.iter().map(|fragment| FRAME_HEADER_BYTES + copy(&fragment.payload)).sum());
        for fragment in fragments.drain(..) {
            self.copied.extend_from_slice(&fragment.header());
            fragment.payload.split(|slice| {
                if slice.len() < COPY_BYTES_MAX {
                    self.copied.extend_from_slice(&slice);
                    return;
                }
                // Two large payloads can be adjacent, with nothing copied between them. An empty chunk is left out,
                // because a write of 0 bytes counts as a broken connection.
                if !self.copied.is_empty() {
                    self.chunks.push_back(self.copied.split().freeze());
                }
                self.chunks.push_back(slice);
            });
        }

        if !self.copied.is_empty() {
            self.chunks.push_back(self.copied.split().freeze());
        }
    }
}

impl Buf for Batch {
    fn remaining(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| chunk)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for (slice, chunk) in slices.iter_mut().zip(&self.chunks) {
            *slice = IoSlice::new(chunk);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(chunk) = self.chunks.front_mut() {
            if count < chunk.len() {
                chunk.advance(count);
                return;
            }
            count -= chunk.len();
            self.chunks.pop_front();
        }
        assert!(count == 0, "advanced past the end of a batch");
    }
}

/// A seeded source of jitter (splitmix64).
struct Jitter(u64);

impl Jitter {
    /// Returns a random span between half of `ms` and all of it.
    fn shorten(&mut self, ms: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;
        ms / 2 + z % (ms / 2 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Channel;
    use crate::tcp::frame::encode_header;

    #[test]
    fn the_large_parts_of_a_frame_are_written_from_where_they_are() {
        let large = Bytes::from(vec![7; COPY_BYTES_MAX]);
        let mut frame = FrameParts::new("head, tail".into(), vec![(5, large.clone()), (5, large.clone())]);
        let (whole, mut batch) = (frame.clone().into_bytes(), Batch::default());
        batch.load(None, &mut vec![Fragment::take(Channel::Log, &mut frame)]);
        assert!(batch.chunks.iter().map(|chunk| chunk.as_ptr() == large.as_ptr()).eq([false, true, true, false]));
        assert!(batch.copy_to_bytes(batch.remaining()) == [&encode_header(Channel::Log, &whole)[..], &whole].concat());
    }

    #[test]
    fn a_batch_reads_the_same_however_it_is_advanced() {
        let frames = [5, 0, COPY_BYTES_MAX, 17, COPY_BYTES_MAX * 2].map(|n| Bytes::from(vec![n as u8; n]));
        let mut expected = Vec::new();
        for frame in &frames {
            expected.extend_from_slice(&encode_header(Channel::Log, frame));
            expected.extend_from_slice(frame);
        }
        for step in [1, 13, 4096, expected.len()] {
            let mut batch = Batch::default();
            batch.load(None, &mut frames.iter().map(|f| Fragment::take(Channel::Log, &mut f.clone().into())).collect());
            assert_eq!(batch.remaining(), expected.len());
            let mut got = Vec::new();
            while batch.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 4];
                let filled = batch.chunks_vectored(&mut slices);
                let all: Vec<u8> = slices[..filled].iter().flat_map(|s| s.iter().copied()).collect();
                let taken = step.min(all.len());
                got.extend_from_slice(&all[..taken]);
                batch.advance(taken);
            }
            assert_eq!(got, expected, "advanced by {step}");
        }
    }

    #[test]
    fn jitter_stays_within_half_and_whole_and_follows_its_seed() {
        let draw = |seed| {
            let mut jitter = Jitter(seed);
            (0..100).map(|_| jitter.shorten(1000)).collect::<Vec<_>>()
        };
        assert!(draw(1).iter().all(|ms| (500..=1000).contains(ms)));
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }
}
