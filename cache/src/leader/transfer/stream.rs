//! Carries a stream of memory-class keys to another member, one chunk at a time.
//!
//! Keys are streamed when slots move to another group, and when the leadership changes. The user of a `Sender` calls
//! `fill` and `transmit` after each event. The receiver's `on_chunk` responds with a `ChunkAck`, which names the chunk
//! to send next.
//!
//! Chunks bypass the links, so that commands do not queue behind them. A stream is addressed to one term of one group.

use triune_transport::{GroupId, Nanos, NodeId};

use super::{STALL_TIMEOUT, Transfers};
use crate::Keyspace;
use crate::leader::owner::{Effect, RetainedValues, Unanswered};
use crate::leader::router::{Frame, Router};
use crate::messages::{ChunkAck, ChunkMessage, ChunkProbe, Reading, TICK};
use crate::model::keyspace::ExportPhase;
use crate::model::partition::StepResult;

/// The receiver of a stream: a member, in one term of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    pub(super) epoch: u64,
}

/// The sending end of a stream. It has one chunk in flight, and retransmits it if a [`ChunkProbe`] returns before its
/// ack.
#[derive(Debug)]
pub(super) struct Sender {
    pub(super) to: Address,
    /// The newest chunk.
    pub(super) message: ChunkMessage,
    pub(super) state: State,
    /// When the chunk was last sent. `None` if it is due immediately.
    sent_at: Option<Nanos>,
    /// When the next probe is due, unless the ack arrives.
    probe_at: Nanos,
    transmissions: u64,
    last_received_at: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The chunk has no ack yet.
    InFlight,
    /// The next chunk may follow.
    Confirmed,
    /// The last chunk has its ack.
    Complete,
    /// The receiver has rejected the stream or is down, or the keyspace has cancelled the export.
    Failed,
}

impl ChunkMessage {
    /// Begins a stream with all values of an owner.
    pub(super) fn of_all(stream: u64, keyspace: &mut Keyspace, owner_number: u64) -> Self {
        Self {
            chunk: keyspace.begin_export(stream, keyspace.slots()),
            owner_number,
            seed: keyspace.hash_seed(),
            ..Self::default()
        }
    }

    /// Begins a stream with the values that a member has retained.
    pub(super) fn of_retained(stream: u64, retained: &mut RetainedValues) -> Self {
        let message = Self::of_all(stream, &mut retained.keyspace, retained.owner_number);
        Self { unserved_epochs: retained.unserved_epochs.clone(), ..message }
    }
}

impl Sender {
    pub(super) fn new(now: Nanos, to: Address, message: ChunkMessage) -> Self {
        Self {
            to,
            message,
            state: State::InFlight,
            sent_at: None,
            probe_at: now,
            transmissions: 0,
            last_received_at: now,
        }
    }

    pub(super) fn has_stalled(&self, now: Nanos) -> bool {
        now.since(self.last_received_at) >= STALL_TIMEOUT
    }

    pub(super) fn fail(&mut self) {
        self.state = State::Failed;
    }

    pub(super) fn on_ack(&mut self, now: Nanos, ack: &ChunkAck) {
        let chunk = &self.message.chunk;
        if ack.stream != chunk.stream || self.state != State::InFlight {
            return;
        }
        self.last_received_at = now;
        match ack.next {
            None => self.fail(),
            // The receiver is still deleting its old keys of these slots, and requests the first chunk again.
            Some(0) if chunk.number == 0 => self.sent_at = None,
            Some(next) if next > chunk.number => {
                self.state = if chunk.is_last { State::Complete } else { State::Confirmed }
            }
            // A late ack for an earlier chunk, or a request to retransmit this one, which the next probe causes anyway.
            Some(_) => {}
        }
    }

    /// Fills the next chunk, if it is due. `ending` is set once no command uses the keys any more, and allows the last
    /// chunk. It has the calls whose replies may be lost, which the receiver must not run again.
    pub(super) fn fill(&mut self, time: &Reading, keyspace: &mut Keyspace, ending: Option<&Unanswered>) {
        // While no key has changed, one empty chunk per tick is enough to keep the stream alive.
        let is_idle = ending.is_none() && keyspace.is_exported() && !self.is_due(time.now);
        if self.state != State::Confirmed || is_idle {
            return;
        }
        let phase = if ending.is_some() { ExportPhase::Final } else { ExportPhase::Live };
        // A keyspace has one export at a time. `None` means that this one has failed or was replaced.
        let Some(chunk) = keyspace.export(self.message.chunk.stream, time.unix_ms, phase) else {
            return self.fail();
        };
        self.message.unanswered = ending.filter(|_| chunk.is_last).map(Unanswered::encode).unwrap_or_default();
        self.message.chunk = chunk;
        self.state = State::InFlight;
        self.sent_at = None;
        self.last_received_at = time.now;
    }

    /// When the next chunk may follow, for a caller that pauses between chunks to leave time for clients. A slow ack
    /// means that either end is busy, so the pause grows with it. `None` unless the newest chunk is confirmed.
    pub(super) fn end_of_pause(&self) -> Option<Nanos> {
        let round_trip = self.last_received_at.since(self.sent_at.filter(|_| self.state == State::Confirmed)?);
        Some(self.last_received_at.after(Nanos(round_trip.0.saturating_mul(PAUSE_PER_ROUND_TRIP)).min(PAUSE_MAX)))
    }

    fn probe(&self) -> ChunkProbe {
        ChunkProbe { stream: self.message.chunk.stream, transmissions: self.transmissions, is_echo: false }
    }

    fn is_due(&self, now: Nanos) -> bool {
        self.sent_at.is_none_or(|at| now.since(at) >= TICK)
    }
}

impl Transfers {
    /// Sends the chunk if it is new or lost, and a probe if its ack is overdue.
    pub(super) fn transmit(&mut self, router: &mut Router, sender: &mut Sender) {
        let now = router.time.now;
        let is_sent = sender.sent_at.is_some();
        if sender.state != State::InFlight || (is_sent && now < sender.probe_at) {
            return;
        }
        sender.probe_at = now.after(TICK);
        let Address { node, group, epoch } = sender.to;
        let is_local = node == router.settings.node;
        if is_sent && !is_local {
            return router.effects.push(Effect::Send(node, Frame::with_chunk_probe(sender.probe())));
        }

        sender.sent_at = Some(now);
        sender.transmissions += 1;
        if is_local {
            return self.on_chunk(router, group, node, &sender.message);
        }
        router.effects.push(Effect::Send(node, Frame::with_chunk(group, epoch, sender.message.clone())));
    }

    /// Echoes a peer's probe, or handles the echo of a local one.
    pub(crate) fn on_probe(&mut self, router: &mut Router, from: NodeId, probe: ChunkProbe) {
        let echo_of = |probe| ChunkProbe { is_echo: true, ..probe };
        if !probe.is_echo {
            return router.effects.push(Effect::Send(from, Frame::with_chunk_probe(echo_of(probe))));
        }
        self.for_each_sender(|sender| {
            if sender.state == State::InFlight && probe == echo_of(sender.probe()) {
                sender.sent_at = None;
            }
        });
    }

    /// Handles a chunk from `from`, and responds with an ack. Without an ack, the chunk is retransmitted.
    pub(crate) fn on_chunk(&mut self, router: &mut Router, group: GroupId, from: NodeId, message: &ChunkMessage) {
        let result = match message.move_number {
            Some(move_number) => {
                self.postponed = None;
                self.import_slots(router, group, move_number, message)
            }
            None => self.import_retained(router, group, from, message),
        };
        let next = match result {
            // The owner cannot accept the chunk yet. It is retried after each event, which is sooner than a resend.
            None if message.move_number.is_some() => {
                self.postponed =
                    Some((Address { node: from, group, epoch: router.by_group[group].epoch }, message.clone()));
                return;
            }
            None => return,
            Some(StepResult::Done) => message.chunk.number.checked_add(1),
            Some(StepResult::Again) => Some(message.chunk.number),
            Some(_) => None,
        };
        self.send_ack(router, from, message.chunk.stream, next);
    }

    pub(super) fn send_ack(&mut self, router: &mut Router, to: NodeId, stream: u64, next: Option<u64>) {
        if to == router.settings.node {
            self.local_ack = Some(ChunkAck { stream, next });
            router.needs_flush = true;
        } else {
            router.effects.push(Effect::Send(to, Frame::with_ack(ChunkAck { stream, next })));
        }
    }
}

/// The group's leader in its current term.
pub(super) fn leader_address(router: &Router, group: GroupId) -> Option<Address> {
    Some(Address { node: router.by_group[group].leader?, group, epoch: router.by_group[group].epoch })
}

/// Returns a stream ID that is unique in the cluster.
pub(super) fn new_stream(router: &mut Router) -> u64 {
    router.settings.seed.wrapping_add(router.next_number()) ^ router.settings.node.0.rotate_left(32)
}

/// The pause after each chunk, in round trips.
const PAUSE_PER_ROUND_TRIP: u64 = 4;
/// The longest pause between two chunks. A longer round trip is caused by the network, not by a busy member.
const PAUSE_MAX: Nanos = Nanos::from_millis(10);
