//! A conformance suite for [`Transport`] implementations.
//!
//! Implement [`World`] and run each case through [`transport_contract!`](crate::transport_contract). A case is
//! runtime-agnostic: it awaits [`Transport::recv`] and [`World::pause`], so a real network runs it under a runtime and
//! a simulated one under a poll-only executor in virtual time.
//!
//! For a [`Network`](crate::Network), also implement [`Hosts`] and run [`network_contract!`](crate::network_contract).
//!
//! 1. No case depends on a clock. It polls for its condition at most 20,000 times.
//! 2. All events pass through one checker, which verifies the order of sessions and frames.
//! 3. A case panics at the first violation.
//!
//! The comments refer to endpoints by their IDs: 1, 2 and 3.
#![allow(clippy::panic, reason = "a test suite reports failures by panicking")]

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use async_trait::async_trait;
use bytes::{BufMut, Bytes, BytesMut};

use crate::{Channel, Event, Lane, LinkSession, NodeId, SendError, Transport};

mod network;

pub use self::network::{
    Host, Hosts, a_full_sink_gets_every_frame_after_resume, a_link_needs_the_same_cluster_and_the_expected_node,
    a_peer_is_linked_from_set_peer_until_remove_peer, an_address_can_be_bound_again_after_shutdown,
    an_exchange_needs_only_an_address, an_exchange_without_a_reply_fails,
};

/// How many times a case polls a condition before it fails.
const PAUSES_MAX: usize = 20_000;

/// The network under test. Each call of [`World::ends`] begins a new one.
#[async_trait(?Send)]
pub trait World {
    /// One member's endpoint.
    type End: Transport;

    /// Creates a fault-free network with endpoints 1 to `n`, which connect to each other.
    async fn ends(&mut self, n: u64) -> Vec<Self::End>;

    /// Disconnects two endpoints in both directions until [`World::heal`].
    async fn cut(&mut self, ends: &[Self::End], a: NodeId, b: NodeId);

    /// Lets the two endpoints reconnect.
    async fn heal(&mut self, ends: &[Self::End], a: NodeId, b: NodeId);

    /// Lets the network run for about a millisecond.
    async fn pause(&mut self);

    /// The size of the largest frame that the endpoints accept.
    fn frame_bytes_max(&self) -> usize;
}

/// Generates one `#[test]` for each case: `transport_contract!(run)`, where `run!(case)` is a macro whose expansion,
/// given the path of a case, creates a [`World`](crate::contract::World) and runs the case on it to completion.
#[macro_export]
macro_rules! transport_contract {
    ($run:ident) => {
        $crate::transport_contract! { @cases $run
            frames_arrive_in_order_once_without_gap
            every_channel_carries_frames_of_any_size
            sessions_rise_across_cuts
            a_full_queue_hands_the_frame_back_and_loses_nothing
            a_full_log_queue_does_not_block_heartbeats
            a_blocked_peer_does_not_block_another
            links_come_back_after_a_cut
            an_end_that_shuts_down_delivers_what_it_accepted
            a_shut_down_end_takes_and_gives_nothing
            the_unknown_and_the_self_are_rejected
            too_large_a_frame_is_rejected_alone
            a_cancelled_receive_loses_nothing
        }
    };
    (@cases $run:ident $($case:ident)*) => {
        $(
            #[test]
            fn $case() {
                $run!($crate::contract::$case);
            }
        )*
    };
}

/// 1 sends numbered frames on three channels concurrently, and 2 receives them.
pub async fn frames_arrive_in_order_once_without_gap<W: World>(world: &mut W) {
    const FRAMES: u64 = 1_000;
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut checker = EventChecker::default();
    let mut next = BTreeMap::from([(Channel::Heartbeat, 0), (Channel::Log, 0), (Channel::Forward, 0)]);
    let mut tries = 0;
    while next.values().any(|n| *n < FRAMES) {
        let mut accepted = 0;
        for (channel, n) in &mut next {
            while *n < FRAMES && a.send(b.local(), *channel, numbered(*n, 8)).is_ok() {
                *n += 1;
                accepted += 1;
            }
        }
        if accepted > 0 {
            tries = 0;
        } else if let Some(event) = polled_once(b.recv()).await {
            checker.on_some(b, event);
        } else {
            // Not connected yet, or all frames are in flight.
            tries += 1;
            assert!(tries < PAUSES_MAX, "no frame is accepted");
            world.pause().await;
        }
    }

    for channel in next.into_keys() {
        checker.await_frames(b, a.local(), channel, FRAMES).await;
    }
    assert_eq!(checker.ups, 1, "an undisturbed link has one session");
    close(ends).await;
}

/// The empty frame, a small one and the largest, on each channel.
pub async fn every_channel_carries_frames_of_any_size<W: World>(world: &mut W) {
    let max = world.frame_bytes_max();
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut checker = EventChecker::default();
    for channel in Channel::ALL {
        for bytes in [0, 1, max] {
            let frame = Bytes::from(vec![channel as u8; bytes]);
            send(world, a, b.local(), channel, frame.clone()).await;
            let got = checker.raw_frame(b).await;
            assert!(got == (a.local(), channel, frame), "{bytes} bytes on {channel:?} arrive as they were sent");
        }
    }
    close(ends).await;
}

/// Each disconnect ends the session, and each reconnect begins one with a higher number.
pub async fn sessions_rise_across_cuts<W: World>(world: &mut W) {
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut checker = EventChecker::default();
    for round in 0..3 {
        checker.await_up(b, a.local()).await;
        send(world, a, b.local(), Channel::Log, numbered(round, 8)).await;
        checker.await_frames(b, a.local(), Channel::Log, round + 1).await;
        world.cut(&ends, a.local(), b.local()).await;
        checker.await_down(b, a.local()).await;
        world.heal(&ends, a.local(), b.local()).await;
    }
    close(ends).await;
}

/// 1 sends until the queue is full. 2 then receives every accepted frame.
pub async fn a_full_queue_hands_the_frame_back_and_loses_nothing<W: World>(world: &mut W) {
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let accepted = fill_queue(world, a, b.local()).await;
    let frame = numbered(accepted, FILL_BYTES);
    assert_eq!(a.send(b.local(), Channel::Log, frame.clone()), Err(SendError::Full(frame)), "the frame comes back");
    let mut checker = EventChecker::default();
    checker.await_frames(b, a.local(), Channel::Log, accepted).await;
    send(world, a, b.local(), Channel::Log, numbered(accepted, FILL_BYTES)).await;
    checker.await_frames(b, a.local(), Channel::Log, accepted + 1).await;
    assert_eq!(checker.ups, 1, "a full queue ends no session");
    close(ends).await;
}

/// While the log queue is full, heartbeats and votes are still accepted, and arrive.
pub async fn a_full_log_queue_does_not_block_heartbeats<W: World>(world: &mut W) {
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let logs = fill_queue(world, a, b.local()).await;
    for channel in [Channel::Heartbeat, Channel::Vote, Channel::Forward] {
        assert_eq!(a.send(b.local(), channel, numbered(0, 8)), Ok(()), "{channel:?} despite a full log queue");
    }
    let mut checker = EventChecker::default();
    for channel in [Channel::Heartbeat, Channel::Vote, Channel::Forward] {
        checker.await_frames(b, a.local(), channel, 1).await;
    }
    checker.await_frames(b, a.local(), Channel::Log, logs).await;
    close(ends).await;
}

/// 2 does not receive and its queue is full, but 1 and 3 can still communicate.
pub async fn a_blocked_peer_does_not_block_another<W: World>(world: &mut W) {
    let ends = world.ends(3).await;
    let [a, b, c] = &ends[..] else { panic!("expected three endpoints") };
    let stuffed = fill_queue(world, a, b.local()).await;
    let mut at_a = EventChecker::default();
    let mut at_b = EventChecker::default();
    let mut at_c = EventChecker::default();
    for n in 0..100 {
        send(world, a, c.local(), Channel::Log, numbered(n, 8)).await;
        at_c.await_frames(c, a.local(), Channel::Log, n + 1).await;
        send(world, c, a.local(), Channel::Log, numbered(n, 8)).await;
        at_a.await_frames(a, c.local(), Channel::Log, n + 1).await;
    }
    at_b.await_frames(b, a.local(), Channel::Log, stuffed).await;
    close(ends).await;
}

/// During a partition sends are rejected; after it frames flow again, both ways, under new sessions.
pub async fn links_come_back_after_a_cut<W: World>(world: &mut W) {
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut at_a = EventChecker::default();
    let mut at_b = EventChecker::default();
    for n in 0..2 {
        send(world, a, b.local(), Channel::Vote, numbered(n, 8)).await;
        at_b.await_frames(b, a.local(), Channel::Vote, n + 1).await;
        send(world, b, a.local(), Channel::Vote, numbered(n, 8)).await;
        at_a.await_frames(a, b.local(), Channel::Vote, n + 1).await;
        // The second round has shown that the links are back.
        if n > 0 {
            break;
        }
        world.cut(&ends, a.local(), b.local()).await;
        at_b.await_down(b, a.local()).await;
        at_a.await_down(a, b.local()).await;
        let frame = Bytes::from_static(b"into the void");
        match a.send(b.local(), Channel::Vote, frame.clone()) {
            Err(SendError::NotConnected(back) | SendError::Unknown(back)) => assert_eq!(back, frame),
            other => panic!("a send across a cut gave {other:?}"),
        }
        world.heal(&ends, a.local(), b.local()).await;
    }
    assert_eq!((at_a.ups, at_b.ups), (2, 2));
    close(ends).await;
}

/// Frames accepted just before a shutdown arrive, and then the session ends.
pub async fn an_end_that_shuts_down_delivers_what_it_accepted<W: World>(world: &mut W) {
    const FRAMES: u64 = 50;
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    for n in 0..FRAMES {
        send(world, a, b.local(), Channel::Log, numbered(n, 256)).await;
    }
    a.shutdown(60_000).await;
    let mut checker = EventChecker::default();
    checker.await_frames(b, a.local(), Channel::Log, FRAMES).await;
    checker.await_down(b, a.local()).await;
    close(ends).await;
}

/// After its shutdown an endpoint rejects frames as closed, and its receiver ends.
pub async fn a_shut_down_end_takes_and_gives_nothing<W: World>(world: &mut W) {
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut checker = EventChecker::default();
    send(world, b, a.local(), Channel::Log, numbered(0, 8)).await;
    checker.await_frames(a, b.local(), Channel::Log, 1).await;
    a.shutdown(60_000).await;
    let frame = numbered(0, 8);
    assert_eq!(a.send(b.local(), Channel::Log, frame.clone()), Err(SendError::Closed(frame)));
    while let Some(event) = a.recv().await {
        checker.on(event);
    }
    assert_eq!(a.recv().await, None, "a closed receiver stays closed");
    assert_eq!(a.recv_many(&mut Vec::new(), 8).await, 0, "recv_many behaves like recv");
    a.shutdown(0).await;
    close(ends).await;
}

/// A frame for an unknown peer or the local id is rejected.
pub async fn the_unknown_and_the_self_are_rejected<W: World>(world: &mut W) {
    let ends = world.ends(2).await;
    let (a, _) = pair(&ends);
    for to in [NodeId(999), a.local(), NodeId(0)] {
        let frame = numbered(0, 8);
        assert_eq!(a.send(to, Channel::Log, frame.clone()), Err(SendError::Unknown(frame)), "to {to}");
    }
    close(ends).await;
}

/// A frame one byte above the limit is returned, and the session is unaffected.
pub async fn too_large_a_frame_is_rejected_alone<W: World>(world: &mut W) {
    let large = Bytes::from(vec![0; world.frame_bytes_max() + 1]);
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut checker = EventChecker::default();
    send(world, a, b.local(), Channel::Log, numbered(0, 8)).await;
    assert_eq!(a.send(b.local(), Channel::Log, large.clone()), Err(SendError::TooLarge(large)));
    send(world, a, b.local(), Channel::Log, numbered(1, 8)).await;
    checker.await_frames(b, a.local(), Channel::Log, 2).await;
    assert_eq!(checker.ups, 1);
    close(ends).await;
}

/// Receives that are dropped after one poll lose no events.
pub async fn a_cancelled_receive_loses_nothing<W: World>(world: &mut W) {
    const FRAMES: u64 = 200;
    let ends = world.ends(2).await;
    let (a, b) = pair(&ends);
    let mut checker = EventChecker::default();
    for n in 0..FRAMES {
        send(world, a, b.local(), Channel::Log, numbered(n, 8)).await;
        if let Some(event) = polled_once(b.recv()).await.flatten() {
            checker.on(event);
        }
    }
    checker.await_frames(b, a.local(), Channel::Log, FRAMES).await;
    close(ends).await;
}

/// Checks one endpoint's events against the guarantees of [`Transport`].
#[derive(Debug, Default)]
struct EventChecker {
    /// Sessions that began on main lanes.
    ups: usize,
    open: BTreeMap<(NodeId, Lane), LinkSession>,
    newest: BTreeMap<(NodeId, Lane), LinkSession>,
    /// How many frames have arrived from each sender on each channel, which is the number that the next must carry.
    frames: BTreeMap<(NodeId, Channel), u64>,
}

impl EventChecker {
    /// Checks an event against earlier ones. The caller checks frame payloads.
    ///
    /// # Panics
    /// If the event violates a guarantee.
    fn on_link(&mut self, event: &Event) {
        match event {
            Event::Up { peer, lane, session } => {
                let newest = self.newest.insert((*peer, *lane), *session).unwrap_or_default();
                assert!(*session > newest, "session {session:?} of {peer} after {newest:?}");
                let open = self.open.insert((*peer, *lane), *session);
                assert_eq!(open, None, "the session before {session:?} of {peer} was not ended");
                self.ups += usize::from(*lane == Lane::Main);
            }
            Event::Down { peer, lane, session } => {
                let open = self.open.remove(&(*peer, *lane));
                assert_eq!(open, Some(*session), "the session that ended is the one that was open");
            }
            Event::CrashHint { peer } => {
                assert_eq!(self.open.get(&(*peer, Lane::Main)), None, "a crash hint follows the end of the session");
            }
            Event::Frame { from, session, channel, .. } => {
                let open = self.open.get(&(*from, channel.lane()));
                assert_eq!(open, Some(session), "a frame belongs to the open session");
            }
        }
    }

    /// As [`EventChecker::on_link`], and a frame's number must be the next of its (sender, channel).
    ///
    /// # Panics
    /// If the event violates a guarantee.
    fn on(&mut self, event: Event) {
        self.on_link(&event);
        if let Event::Frame { from, channel, frame, .. } = event {
            let next = self.frames.entry((from, channel)).or_default();
            let number = frame.first_chunk::<8>().map(|n| u64::from_le_bytes(*n));
            assert_eq!(number, Some(*next), "the next frame from {from} on {channel:?}");
            *next += 1;
        }
    }

    async fn next<T: Transport>(&mut self, at: &T) {
        let event = at.recv().await;
        self.on_some(at, event);
    }

    fn on_some<T: Transport>(&mut self, at: &T, event: Option<Event>) {
        let Some(event) = event else { panic!("the receiver of {} ended early", at.local()) };
        self.on(event);
    }

    async fn await_frames<T: Transport>(&mut self, at: &T, from: NodeId, channel: Channel, count: u64) {
        while self.frames.get(&(from, channel)).is_none_or(|n| *n < count) {
            self.next(at).await;
        }
        assert_eq!(self.frames.get(&(from, channel)), Some(&count), "no frame arrives twice");
    }

    async fn await_up<T: Transport>(&mut self, at: &T, peer: NodeId) {
        while !self.open.contains_key(&(peer, Lane::Main)) {
            self.next(at).await;
        }
    }

    async fn await_down<T: Transport>(&mut self, at: &T, peer: NodeId) {
        while self.open.contains_key(&(peer, Lane::Main)) {
            self.next(at).await;
        }
    }

    async fn raw_frame<T: Transport>(&mut self, at: &T) -> (NodeId, Channel, Bytes) {
        loop {
            let Some(event) = at.recv().await else { panic!("the receiver of {} ended early", at.local()) };
            self.on_link(&event);
            if let Event::Frame { from, channel, frame, .. } = event {
                return (from, channel, frame);
            }
        }
    }
}

fn pair<T>(ends: &[T]) -> (&T, &T) {
    let [a, b] = ends else { panic!("expected two endpoints, got {}", ends.len()) };
    (a, b)
}

/// A frame of at least 8 bytes that begins with its number.
fn numbered(n: u64, bytes: usize) -> Bytes {
    let mut frame = BytesMut::with_capacity(bytes.max(8));
    frame.put_u64_le(n);
    frame.resize(bytes.max(8), 0x5a);
    frame.freeze()
}

/// Sends, retrying while the link is down or its queue is full.
async fn send<W: World>(world: &mut W, from: &W::End, to: NodeId, channel: Channel, mut frame: Bytes) {
    for _ in 0..PAUSES_MAX {
        match from.send(to, channel, frame) {
            Ok(()) => return,
            Err(SendError::Full(back) | SendError::NotConnected(back)) => frame = back,
            Err(other) => panic!("from {} to {to}: {other}", from.local()),
        }
        world.pause().await;
    }
    panic!("{} could not send to {to}", from.local());
}

const FILL_BYTES: usize = 4 << 10;
/// Beyond what any queue and the sockets under it may hold.
const FILL_FRAMES_MAX: u64 = 64 << 10;

/// Fills the log queue from `from` to an endpoint that does not receive, until it stays full. Returns the number of
/// accepted frames.
async fn fill_queue<W: World>(world: &mut W, from: &W::End, to: NodeId) -> u64 {
    let mut accepted = 0;
    let mut full = 0;
    let mut unlinked = 0;
    // The queue may still drain into socket buffers. It counts as full after 50 consecutive rejections.
    while full < 50 {
        match from.send(to, Channel::Log, numbered(accepted, FILL_BYTES)) {
            Ok(()) => {
                accepted += 1;
                full = 0;
                assert!(accepted < FILL_FRAMES_MAX, "a queue without a limit");
                continue;
            }
            Err(SendError::Full(_)) => full += 1,
            Err(SendError::NotConnected(_)) => unlinked += 1,
            Err(other) => panic!("from {} to {to}: {other}", from.local()),
        }
        assert!(unlinked < PAUSES_MAX, "{} never connected to {to}", from.local());
        world.pause().await;
    }
    assert!(accepted > 0);
    accepted
}

async fn polled_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

async fn close<T: Transport>(ends: Vec<T>) {
    for end in &ends {
        end.shutdown(0).await;
    }
}
