//! The frames that wait to be written on one lane: a bounded queue for each channel, drained in batches. Senders push
//! frames from any thread, and the lane's task in `outbound`, the writer, takes them.
//!
//! ```text
//! Down ── dial ──► Dialing ── handshake ──► Open ── connection ends ──► Down      (main)
//! Parked ─ first frame ─► Dialing ─────────► Open ── connection ends ─► Down ─ pause ─► Parked   (bulk)
//! ```
//! 1. Frames are accepted while `Open`, and by the bulk lane also while `Parked` or `Dialing`.
//! 2. A batch takes from every channel that has frames, in the order of the channels' numbers, up to a share each: an
//!    urgent frame goes first in the next batch, and no channel starves. A large frame takes several batches.
//! 3. While the writer is idle, the queue is empty and no frame is partly written. The sender then writes a small frame
//!    directly, which avoids a thread switch.
//! 4. Only the first queued frame wakes the writer.
//! 5. Frames still queued when the connection closes are dropped: the session is over, and its receiver is notified.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use super::frame::{FRAGMENT_BYTES, FRAME_HEADER_BYTES, Fragment, encode_header};
use super::socket::SharedSocket;
use crate::{Channel, FrameParts, Lane, SendError};

/// A channel adds no further fragment to a batch once it has added this many bytes.
const SHARE_BYTES: usize = FRAGMENT_BYTES;
/// The largest frame that a sender writes to the socket itself. Copying it takes a few microseconds.
const DIRECT_BYTES_MAX: usize = 16 << 10;

pub(super) struct LaneQueue {
    lane: Lane,
    frames_max: usize,
    bytes_max: usize,
    state: Mutex<State>,
    /// Wakes the writer.
    pub(super) ready: Notify,
}

/// The state of a lane's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Down,
    /// The bulk lane has no connection, and dials when a frame arrives.
    Parked,
    Dialing,
    Open,
}

struct State {
    phase: Phase,
    /// Whether the writer has found nothing to write, and waits for `ready`.
    idle: bool,
    /// The open connection, for frames that find the writer idle.
    socket: Option<Arc<SharedSocket>>,
    /// The unwritten end of a directly written frame, which must go out before anything else. Never set while `idle`.
    rest: Option<Bytes>,
    waiting: [Waiting; Channel::ALL.len()],
}

#[derive(Default)]
struct Waiting {
    frames: VecDeque<FrameParts>,
    bytes: usize,
}

impl LaneQueue {
    pub(super) fn new(lane: Lane, frames_max: usize, bytes_max: usize) -> Self {
        let phase = match lane {
            Lane::Main => Phase::Down,
            Lane::Bulk => Phase::Parked,
        };
        let state = Mutex::new(State { phase, idle: true, socket: None, rest: None, waiting: Default::default() });
        Self { lane, frames_max, bytes_max, state, ready: Notify::new() }
    }

    pub(super) fn is_open(&self) -> bool {
        self.state().phase == Phase::Open
    }

    /// Enters [`Phase::Open`]: frames may go straight to `socket`.
    pub(super) fn open(&self, socket: &Arc<SharedSocket>) {
        let mut state = self.state();
        state.phase = Phase::Open;
        state.socket = Some(Arc::clone(socket));
    }

    /// Ends direct writes, so that the writer can close the socket.
    pub(super) fn stop_direct_writes(&self) {
        self.state().socket = None;
    }

    /// Queues a frame or writes it directly. Returns the number of bytes if all were written directly.
    pub(super) fn push(&self, channel: Channel, frame: impl Into<FrameParts>) -> Result<Option<usize>, SendError> {
        let mut frame = frame.into();
        let mut state = self.state();
        let accepts_frames = match state.phase {
            Phase::Open => true,
            Phase::Parked | Phase::Dialing => self.lane == Lane::Bulk,
            Phase::Down => false,
        };
        if !accepts_frames {
            return Err(SendError::NotConnected(frame.into_bytes()));
        }

        if state.idle
            && frame.len() <= DIRECT_BYTES_MAX
            && let Some(socket) = &state.socket
        {
            let whole = frame.into_bytes();
            match write_now(socket, channel, &whole) {
                Written::Whole(bytes) => return Ok(Some(bytes)),
                Written::Part(rest) => {
                    state.rest = Some(rest);
                    state.idle = false;
                    drop(state);
                    self.ready.notify_one();
                    return Ok(None);
                }
                Written::Nothing => frame = whole.into(),
            }
        }

        // Every channel has a queue, so this never fails.
        let Some(waiting) = state.waiting.get_mut(channel as usize) else {
            return Err(SendError::NotConnected(frame.into_bytes()));
        };
        // An empty queue accepts a frame of any size. Otherwise one above `bytes_max` could never be sent.
        let exceeds_bytes = !waiting.frames.is_empty() && waiting.bytes + frame.len() > self.bytes_max;
        if exceeds_bytes || waiting.frames.len() >= self.frames_max {
            return Err(SendError::Full(frame.into_bytes()));
        }

        waiting.bytes += frame.len();
        waiting.frames.push_back(frame);
        let wake = std::mem::take(&mut state.idle);
        drop(state);
        if wake {
            self.ready.notify_one();
        }
        Ok(None)
    }

    /// Moves the next batch into `batch`, and returns the rest of a frame that must be written before it. If there is
    /// neither, marks the writer as idle, and it must await `ready`.
    #[must_use]
    pub(super) fn fill(&self, batch: &mut Vec<Fragment>) -> Option<Bytes> {
        let mut state = self.state();
        let rest = state.rest.take();
        for (channel, waiting) in Channel::ALL.into_iter().zip(&mut state.waiting) {
            let mut share = 0;
            while share < SHARE_BYTES
                && let Some(frame) = waiting.frames.front_mut()
            {
                let fragment = Fragment::take(channel, frame);
                if fragment.is_last() {
                    waiting.frames.pop_front();
                }
                waiting.bytes -= fragment.payload.len();
                // The header counts too, so that even empty frames use up the share.
                share += fragment.payload.len() + FRAME_HEADER_BYTES;
                batch.push(fragment);
            }
        }
        state.idle = batch.is_empty() && rest.is_none();
        rest
    }

    /// Whether anything waits. If not, marks the writer as idle, so that the next frame wakes it.
    pub(super) fn has_frames(&self) -> bool {
        let mut state = self.state();
        let has_frames = state.rest.is_some() || state.waiting.iter().any(|w| !w.frames.is_empty());
        state.idle = !has_frames;
        has_frames
    }

    /// Enters a phase. [`Phase::Down`] drops the waiting frames. Returns how many were dropped.
    pub(super) fn enter(&self, phase: Phase) -> usize {
        let mut state = self.state();
        state.phase = phase;
        if phase != Phase::Down {
            return 0;
        }
        state.socket = None;
        let mut dropped = usize::from(state.rest.take().is_some());
        for waiting in &mut state.waiting {
            dropped += waiting.frames.len();
            *waiting = Waiting::default();
        }
        dropped
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of a direct write.
enum Written {
    /// The kernel has all of the frame, with this many bytes.
    Whole(usize),
    /// These bytes are left. They are empty if TLS accepted the whole frame but still needs a flush.
    Part(Bytes),
    /// The socket is full or broken. The writer will find out which.
    Nothing,
}

fn write_now(socket: &SharedSocket, channel: Channel, frame: &Bytes) -> Written {
    let header = encode_header(channel, frame);
    let whole = FRAME_HEADER_BYTES + frame.len();
    match socket.try_write(&[IoSlice::new(&header), IoSlice::new(frame)]) {
        Ok((written, is_flushed)) if is_flushed && written == whole => Written::Whole(whole),
        Ok((0, _)) | Err(_) => Written::Nothing,
        Ok((written, _)) => {
            let mut rest = BytesMut::with_capacity(whole);
            rest.extend_from_slice(&header);
            rest.extend_from_slice(frame);
            Written::Part(rest.split_off(written).freeze())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(frames_max: usize, bytes_max: usize) -> LaneQueue {
        let queue = LaneQueue::new(Lane::Main, frames_max, bytes_max);
        queue.enter(Phase::Open);
        queue
    }

    fn fill(queue: &LaneQueue) -> Vec<Fragment> {
        let mut batch = Vec::new();
        assert_eq!(queue.fill(&mut batch), None, "nothing was half written");
        batch
    }

    #[test]
    fn limits_bind_in_frames_and_in_bytes_for_each_channel_alone() {
        for queue in [open(2, 1 << 20), open(100, 20)] {
            let frame = Bytes::from_static(b"0123456789");
            queue.push(Channel::Log, frame.clone()).unwrap();
            queue.push(Channel::Log, frame.clone()).unwrap();
            assert_eq!(queue.push(Channel::Log, frame.clone()), Err(SendError::Full(frame.clone())));
            assert_eq!(queue.push(Channel::Heartbeat, frame), Ok(None));
        }
    }

    #[test]
    fn an_empty_queue_takes_a_frame_above_its_byte_limit() {
        let queue = open(10, 4);
        assert_eq!(queue.push(Channel::Log, Bytes::from_static(b"larger")), Ok(None));
        assert!(matches!(queue.push(Channel::Log, Bytes::from_static(b"x")), Err(SendError::Full(_))));
    }

    #[test]
    fn urgent_frames_overtake_and_no_channel_starves() {
        let queue = open(1000, 1 << 30);
        let large = Bytes::from(vec![0; SHARE_BYTES / 2]);
        for _ in 0..8 {
            queue.push(Channel::Forward, large.clone()).unwrap();
            queue.push(Channel::Log, large.clone()).unwrap();
        }
        queue.push(Channel::Heartbeat, Bytes::new()).unwrap();
        let channels: Vec<_> = fill(&queue).into_iter().map(|fragment| fragment.channel as u8).collect();
        assert_eq!(channels, [0, 2, 2, 3, 3]);
        queue.push(Channel::Vote, Bytes::new()).unwrap();
        assert_eq!(fill(&queue).first().map(|fragment| fragment.channel), Some(Channel::Vote));
    }

    #[test]
    fn a_heartbeat_overtakes_a_large_frame_that_has_begun() {
        let queue = open(10, 1 << 30);
        queue.push(Channel::Log, Bytes::from(vec![0; FRAGMENT_BYTES + 1])).unwrap();
        let next_batch = || Vec::from_iter(fill(&queue).iter().map(|it| (it.channel, it.payload.len())));
        assert_eq!(next_batch(), [(Channel::Log, FRAGMENT_BYTES)]);
        queue.push(Channel::Heartbeat, Bytes::new()).unwrap();
        assert_eq!(next_batch(), [(Channel::Heartbeat, 0), (Channel::Log, 1)]);
        assert!(!queue.has_frames());
    }

    #[test]
    fn going_down_drops_and_rejects() {
        let queue = open(10, 100);
        queue.push(Channel::Log, Bytes::from_static(b"x")).unwrap();
        assert_eq!(queue.enter(Phase::Down), 1);
        assert!(matches!(queue.push(Channel::Log, Bytes::new()), Err(SendError::NotConnected(_))));
        assert!(fill(&queue).is_empty());
    }
}
