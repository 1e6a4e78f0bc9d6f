//! A reliable, ordered stream of messages over frames that may be lost, duplicated or reordered (go-back-N).
//!
//! A link connects a member to a leader. It carries jobs in one direction, and replies and publications in the other.
//! The router calls `send` and `next_frame` to write, `receive` for each frame, and `tick` every 100 ms.
//!
//! The peer transport drops frames when a connection breaks or a queue is full. The leader may survive that, so a member
//! cannot just resend a job: `INCR` would count twice.
//!
//! 1. Each message is delivered at most once and in order.
//! 2. At most [`WINDOW_BYTES`] are in flight, so a large value cannot crowd out the consensus protocol.
//! 3. Bytes are resent only when the receiver reports a gap. A late acknowledgement may just mean a busy network, so it
//!    causes an empty frame, which reveals a gap at the end of the stream.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use triune_transport::{GroupId, Nanos};

use crate::messages::{Envelope, Status, ToClients};

/// What the servers of two members send each other: a part of a link's stream.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Frame {
    /// The term of the leader.
    #[prost(uint64, tag = "1")]
    pub(crate) epoch: u64,
    /// The ID of the link.
    #[prost(fixed64, tag = "2")]
    pub(crate) link: u64,
    /// The position of `bytes` in the sender's stream.
    #[prost(uint64, tag = "3")]
    offset: u64,
    /// How much of the opposite stream the sender has received.
    #[prost(uint64, tag = "4")]
    received: u64,
    #[prost(bytes = "bytes", tag = "5")]
    bytes: Bytes,
    /// Requests a frame in return.
    #[prost(bool, tag = "6")]
    probe: bool,
    /// The leader has closed this link.
    #[prost(bool, tag = "7")]
    pub(crate) closed: bool,
    /// How often the sender has rewound its stream.
    #[prost(uint64, tag = "8")]
    pass: u64,
    /// The `pass` of a received frame that followed a gap.
    #[prost(uint64, optional, tag = "9")]
    gap_in_pass: Option<u64>,
    #[prost(uint32, tag = "10")]
    pub(crate) group: u32,
}

impl Frame {
    /// The response to this frame if its link is closed.
    pub(crate) fn rejection(&self) -> Self {
        Self { group: self.group, epoch: self.epoch, link: self.link, closed: true, ..Self::default() }
    }
}

/// One end of the connection between a member and a leader, for one term.
#[derive(Debug, Default)]
pub(crate) struct Link {
    pub(crate) id: u64,
    /// When the last frame arrived.
    pub(crate) last_received_at: Nanos,
    group: GroupId,
    epoch: u64,

    /// The outgoing stream from position `acknowledged` on. The first `in_flight` bytes have been sent.
    outgoing: BytesMut,
    acknowledged: u64,
    in_flight: usize,
    /// How often this end has rewound. All frames behind a gap report it, but only the first report counts.
    pass: u64,
    /// Ticks with bytes in flight and no acknowledgement.
    stalled_ticks: u32,
    /// The end position and the size of each publication in `outgoing`. Other messages that can pile up without a
    /// limit, such as invalidations, count as publications too.
    publications: VecDeque<(u64, usize)>,
    /// The sum of the sizes in `publications`.
    pub(super) publication_bytes: usize,
    /// The end position of the last reply whose commands have run.
    reply_end: u64,

    /// Received bytes that are not a whole message yet.
    incoming: BytesMut,
    /// The length of the incoming stream so far.
    received: u64,
    /// The value of `received` in the last frame sent.
    reported: u64,
    /// The gap that the next frame reports.
    gap_in_pass: Option<u64>,
    /// Whether to send a frame even without bytes, as an acknowledgement.
    owes_frame: bool,
    /// Whether the next frame requests one in return.
    probe: bool,
}

impl Link {
    pub(crate) fn new(group: GroupId, epoch: u64, id: u64, now: Nanos) -> Self {
        Self { group, epoch, id, last_received_at: now, ..Self::default() }
    }

    pub(crate) fn send(&mut self, envelope: &Envelope) {
        envelope.encode_length_delimited(&mut self.outgoing).expect("the buffer grows");
        if envelope.to_clients.as_ref().is_some_and(ToClients::can_pile_up) {
            let size = envelope.encoded_len();
            self.publications.push_back((self.acknowledged + self.outgoing.len() as u64, size));
            self.publication_bytes += size;
        } else if let Some(ToClients::Reply(reply)) = &envelope.to_clients
            && matches!(reply.status(), Status::Done | Status::Unknown)
        {
            self.reply_end = self.acknowledged + self.outgoing.len() as u64;
        }
    }

    /// Whether the other end has not acknowledged the reply to a job that has run.
    pub(super) fn has_unacknowledged_reply(&self) -> bool {
        self.acknowledged < self.reply_end
    }

    pub(super) fn probe(&mut self) {
        self.probe = true;
    }

    pub(crate) fn backlog_bytes(&self) -> usize {
        self.outgoing.len()
    }

    /// Whether the acknowledgement of sent bytes is overdue.
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled_ticks >= STALL_TICKS
    }

    /// The backlog without publications, which have a limit of their own.
    pub(super) fn call_bytes(&self) -> usize {
        self.outgoing.len().saturating_sub(self.publication_bytes)
    }

    pub(crate) fn buffered_bytes(&self) -> u64 {
        (self.outgoing.len() + self.incoming.len()) as u64
    }

    /// Returns the next frame to send, if there is one and the window allows it.
    pub(super) fn next_frame(&mut self) -> Option<Bytes> {
        let end = self.outgoing.len().min(WINDOW_BYTES).min(self.in_flight + FRAME_BYTES_MAX);
        let bytes = self.outgoing.get(self.in_flight..end).unwrap_or_default();
        if bytes.is_empty() && !self.owes_frame && !self.probe {
            return None;
        }
        let frame = Frame {
            epoch: self.epoch,
            link: self.id,
            offset: self.acknowledged + self.in_flight as u64,
            received: self.received,
            bytes: Bytes::copy_from_slice(bytes),
            probe: self.probe,
            pass: self.pass,
            gap_in_pass: self.gap_in_pass.take(),
            group: self.group.0,
            ..Frame::default()
        };
        self.in_flight += bytes.len();
        self.reported = self.received;
        self.owes_frame = false;
        self.probe = false;
        Some(frame.encode_to_vec().into())
    }

    /// Returns the messages that the frame completes.
    pub(crate) fn receive(&mut self, now: Nanos, frame: &Frame) -> Vec<Envelope> {
        self.last_received_at = now;
        self.acknowledge(frame.received);
        if frame.gap_in_pass == Some(self.pass) {
            self.pass += 1;
            self.in_flight = 0;
        }
        if frame.offset > self.received {
            self.gap_in_pass = Some(frame.pass);
        }

        // Only the part that continues the stream is accepted. What follows a gap is dropped, and will be
        // retransmitted.
        let known = self.received.checked_sub(frame.offset);
        let fresh = known.and_then(|known| frame.bytes.get(known as usize..)).unwrap_or_default();
        self.incoming.extend_from_slice(fresh);
        self.received += fresh.len() as u64;

        // An acknowledgement is normally piggybacked on the next message or tick. It gets a frame immediately after a
        // probe, after a gap or a duplicate, and when much is unacknowledged.
        let has_dropped_bytes = fresh.len() < frame.bytes.len();
        let has_much_unreported = self.received - self.reported >= FRAME_BYTES_MAX as u64;
        self.owes_frame |= frame.probe || has_dropped_bytes || has_much_unreported;

        let mut messages = Vec::new();
        while let Some(message) = self.next_message() {
            messages.push(message);
        }
        messages
    }

    /// Acknowledges what has arrived, and probes the peer if its acknowledgement is overdue.
    pub(crate) fn tick(&mut self) {
        self.owes_frame |= self.received > self.reported;
        if self.in_flight > 0 {
            self.stalled_ticks += 1;
            self.probe |= self.is_stalled();
        }
        // Release the memory that a large value needed.
        for buffer in [&mut self.outgoing, &mut self.incoming].into_iter().filter(|buffer| buffer.is_empty()) {
            *buffer = BytesMut::new();
        }
    }

    fn acknowledge(&mut self, received: u64) {
        let count = (received.saturating_sub(self.acknowledged) as usize).min(self.outgoing.len());
        if count > 0 {
            self.outgoing.advance(count);
            self.acknowledged += count as u64;
            self.in_flight = self.in_flight.saturating_sub(count);
            self.stalled_ticks = 0;
        }
        while let Some((_, size)) = self.publications.pop_front_if(|(end, _)| *end <= self.acknowledged) {
            self.publication_bytes -= size;
        }
    }

    fn next_message(&mut self) -> Option<Envelope> {
        let mut rest = &*self.incoming;
        let length = prost::decode_length_delimiter(&mut rest).ok().filter(|length| *length <= rest.len())?;
        self.incoming.advance(self.incoming.len() - rest.len());
        // A malformed message is ignored, like one of an unknown kind.
        Some(Envelope::decode(self.incoming.split_to(length).freeze()).unwrap_or_default())
    }
}

const FRAME_BYTES_MAX: usize = 256 << 10;
const WINDOW_BYTES: usize = 4 << 20;
/// The ticks without an acknowledgement before it is overdue. One can be delayed by a tick of the peer, which is
/// up to two of ours.
const STALL_TICKS: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Reply;

    #[test]
    fn messages_larger_than_the_window_arrive_once_although_frames_are_lost_and_repeated() {
        let message =
            |size| Envelope { to_leader: None, to_clients: Some(ToClients::Reply(Reply::single(vec![7; size]))) };
        let sent = [1, WINDOW_BYTES + 5, 0, FRAME_BYTES_MAX].map(message);
        let mut sender = Link::default();
        let mut receiver = Link::default();
        sent.iter().for_each(|envelope| sender.send(envelope));
        let mut delivered = Vec::new();
        let mut copies = [1, 2, 1, 0, 1, 1, 1].into_iter().cycle();
        let mut carry = |from: &mut Link, to: &mut Link| {
            from.tick();
            while let Some(frame) = from.next_frame() {
                assert!(from.in_flight <= WINDOW_BYTES);
                for _ in 0..copies.next().unwrap() {
                    delivered.extend(to.receive(Nanos::ZERO, &Frame::decode(frame.clone()).unwrap()));
                }
            }
        };
        for _ in 0..200 {
            carry(&mut sender, &mut receiver);
            carry(&mut receiver, &mut sender);
        }
        assert!(delivered == sent);
        assert_eq!(sender.backlog_bytes(), 0);
    }

    #[test]
    fn bytes_are_sent_again_once_after_a_loss_and_never_after_a_delay() {
        for lost_frames in [0, 1] {
            let mut sender = Link::default();
            let mut receiver = Link::default();
            sender.send(&Envelope { to_leader: None, to_clients: Some(ToClients::Reply(Reply::single(vec![7; 100]))) });
            let mut frames = Vec::new();
            for _ in 0..20 {
                frames.extend(sender.next_frame());
                sender.tick();
            }
            for frame in frames.clone().into_iter().skip(lost_frames) {
                receiver.receive(Nanos::ZERO, &Frame::decode(frame).unwrap());
                if let Some(reply) = receiver.next_frame() {
                    sender.receive(Nanos::ZERO, &Frame::decode(reply).unwrap());
                }
                frames.extend(sender.next_frame());
            }
            assert_eq!(frames.iter().filter(|frame| frame.len() > 100).count(), 1 + lost_frames);
        }
    }
}
