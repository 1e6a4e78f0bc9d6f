//! Takes the steps of a move. The owner of group 0 plans it, and the owner of the source does the rest.
//!
//! ```text
//! durable class   copy ───────────────┬─ Released ─┬─ the rest ──────────┬─ last chunk: Acquired ─ sweep ─ Settled
//! memory class          └─ copy ──────┘            └─ the rest ─ receipt ┘
//! ```
//! 1. The source's owner serves the memory class until it applies `Released`, and the target's owner from the last
//!    chunk on. The pause is one message, with no write to a log.
//! 2. The last chunk leaves under the source's lease, and `Acquired` follows its receipt. So no owner of the source
//!    still serves the slots when any owner of the target begins to.
//! 3. The values are given away once. The target may have changed them and crashed, so a further stream is empty.
//! 4. Before the release, the copy of the memory class rests after each chunk, unless the clients' writes outrun it.

use tracing::debug;
use triune_transport::{GroupId, Nanos};

use super::Transfers;
use super::stream::{Sender, State, leader_address, new_stream};
use crate::memory::messages::{ChunkMessage, DurableRequest, FIRST, TICK};
use crate::memory::owner::{Effect, Stage};
use crate::memory::router::Router;
use crate::model::partition::{Chunk, Export, Import, Layout, Phase, Span, Step, StepResult};

/// What one owner knows about its attempt at one move.
#[derive(Debug, Default)]
pub(super) struct Mover {
    /// The move's number, and the owner's group and term.
    id: (u64, GroupId, u64),
    call: Option<(u64, Pending)>,
    resume_at: Nanos,
    /// The newest layout that this mover has written. The server may not have heard of it yet.
    written_version: u64,
    is_swept: bool,

    /// The stream of the durable class, and its chunk between export and import.
    stream: Option<u64>,
    chunk: Option<Chunk>,
    has_caught_up: bool,
    copied_at: Nanos,
    /// The stream of the memory class.
    pub(super) sender: Option<Sender>,
    /// Set while that stream leaves the processor to the clients.
    pub(super) rests_until: Option<Nanos>,
}

#[derive(Clone, Copy, Debug)]
enum Pending {
    Layout(u64),
    Copy,
    Sweep,
}

impl Pending {
    /// Why this step follows in a phase.
    fn reason(self, phase: Phase) -> &'static str {
        match (self, phase) {
            (Self::Sweep, _) => "the source must delete the keys that it has given away",
            (_, Phase::Settled) => "the slots differ from the goal",
            (_, Phase::Planned) => "the target must accept keys before they are copied",
            (_, Phase::Importing) => "the copies have caught up, so the source can release the slots",
            (_, Phase::Released) => "the target has all other keys, so it can acquire the slots",
            (_, Phase::Acquired) => "the source has deleted its keys, so the move can end",
        }
    }
}

impl Mover {
    /// Whether a change of the group's leader now could lose memory-class values.
    pub(super) fn is_releasing(&self, group: GroupId, layout: &Layout) -> bool {
        let is_writing = matches!(self.call, Some((_, Pending::Layout(_)))) || self.written_version > layout.version;
        let is_ending = |sender: &Sender| sender.message.chunk.is_last && sender.state == State::InFlight;
        self.id.1 == group && (is_writing || self.sender.as_ref().is_some_and(is_ending))
    }

    pub(super) fn on_result(&mut self, now: Nanos, call: u64, result: StepResult) {
        let Some((_, pending)) = self.call.take_if(|(id, _)| *id == call) else { return };
        match (pending, result) {
            (_, StepResult::Again) => {}
            (Pending::Layout(version), StepResult::Done) => self.written_version = version,
            (Pending::Sweep, StepResult::Done) => self.is_swept = true,
            (Pending::Copy, StepResult::Chunk(chunk)) => self.chunk = Some(chunk),
            (Pending::Copy, StepResult::Done) => {
                self.has_caught_up = self.chunk.take().is_some_and(|chunk| chunk.has_caught_up);
                self.copied_at = now;
            }
            _ => {
                debug!(
                    move_number = self.id.0,
                    ?pending,
                    "a step of a slot move has failed; the durable copy starts again"
                );
                (self.stream, self.chunk, self.has_caught_up, self.resume_at) = (None, None, false, now.after(TICK));
            }
        }
    }
}

impl Transfers {
    pub(super) fn advance_move(&mut self, router: &mut Router) {
        let layout = &router.layout;
        let (moving, group) = (layout.moving, if layout.moving.is_some() { layout.source() } else { FIRST });
        let id = (layout.move_number(), group, router.shards[group].epoch);
        let is_serving =
            router.shards[group].owner.as_ref().is_some_and(|owner| owner.transfer.stage == Stage::Serving);
        let is_needed = is_serving && (moving.is_some() || self.plan.is_some());
        if let Some(old) = self.mover.take_if(|mover| mover.id != id || !is_needed) {
            let reason = if old.id.0 != id.0 || is_serving && !is_needed {
                "it is complete"
            } else {
                "another owner takes its next step"
            };
            debug!(node = router.settings.node.0, move_number = old.id.0, reason, "no longer driving a slot move");
            router.effects.extend(old.call.map(|(call, _)| Effect::Cancel(call)));
        }
        if !is_needed {
            return;
        }
        let mut mover = self.mover.take().unwrap_or_else(|| Mover { id, ..Mover::default() });
        mover.rests_until = None;
        if let (Some(span), Phase::Importing | Phase::Released) = (moving, layout.phase()) {
            self.copy_memory(router, &mut mover, span);
        }
        if mover.call.is_none()
            && mover.resume_at <= router.time.now
            && mover.written_version <= router.layout.version
            && let Some((group, step, pending)) = self.next_step(router, &mut mover)
        {
            // Chunks of the durable class are too many to report one by one.
            if !matches!(pending, Pending::Copy) {
                let (phase, reason) = (router.layout.phase(), pending.reason(router.layout.phase()));
                debug!(
                    node = router.settings.node.0,
                    move_number = id.0,
                    group = group.0,
                    ?phase,
                    reason,
                    "taking the next step of a slot move"
                );
            }
            mover.call = Some((router.request(group, DurableRequest::Step(step)), pending));
        }
        self.mover = Some(mover);
    }

    pub(super) fn import_slots(
        &mut self,
        router: &mut Router,
        group: GroupId,
        move_number: u64,
        message: &ChunkMessage,
    ) -> Option<StepResult> {
        let (owner, succession) = (router.shards[group].owner.as_mut()?, &mut self.successions[group]);
        if owner.transfer.layout.move_number() > move_number
            || owner.transfer.layout.is_at(move_number, Phase::Acquired)
        {
            return Some(StepResult::Refused);
        }
        // A handover lets an open stream finish. A new one must go to the successor.
        let is_leaving =
            succession.handover.as_ref().is_some_and(|handover| message.chunk.number == 0 || handover.sender.is_some());
        if is_leaving && !owner.transfer.has_received {
            return None;
        }
        let result = owner.import(move_number, &message.chunk)?;
        owner.transfer.unanswered.merge(&message.unanswered);
        succession.imported_at = Some(router.time.now);
        Some(result)
    }

    fn next_step(&mut self, router: &mut Router, mover: &mut Mover) -> Option<(GroupId, Step, Pending)> {
        let advance = |next: Layout| (next.home(), Step::Advance(next.clone()), Pending::Layout(next.version));
        let (layout, (move_number, source, _)) = (&router.layout, mover.id);
        let is_leaving = self.successions[source].handover.is_some();
        let is_copied = |sender: &Sender| sender.message.chunk.has_caught_up && !sender.has_stalled(router.time.now);
        match layout.phase() {
            _ if is_leaving && layout.phase() != Phase::Released => None,
            Phase::Settled => self.plan.clone().map(advance),
            Phase::Acquired if !mover.is_swept => Some((source, Step::Sweep(move_number), Pending::Sweep)),
            Phase::Planned | Phase::Acquired => Some(advance(layout.next())),
            Phase::Importing if mover.has_caught_up && mover.sender.as_ref().is_some_and(is_copied) => {
                Some(advance(layout.next()))
            }
            Phase::Importing if mover.has_caught_up && router.time.now.since(mover.copied_at) < CATCH_UP_PAUSE => None,
            Phase::Importing | Phase::Released => self.copy_durable(router, mover),
        }
    }

    fn copy_durable(&mut self, router: &mut Router, mover: &mut Mover) -> Option<(GroupId, Step, Pending)> {
        let (layout, (move_number, source, _)) = (&router.layout, mover.id);
        let (span, is_urgent, version) = (layout.moving?, layout.phase() == Phase::Released, layout.version);
        let Some(chunk) = mover.chunk.clone() else {
            let slots = mover.stream.is_none().then_some(span);
            if slots.is_some() {
                debug!(
                    node = router.settings.node.0,
                    move_number,
                    ?span,
                    "copying the durable keys, because the target accepts them"
                );
            }
            let stream = *mover.stream.get_or_insert_with(|| new_stream(router));
            return Some((source, Step::Export(Export { stream, slots, move_number }), Pending::Copy));
        };
        if chunk.is_last && mover.sender.as_ref()?.state != State::Complete {
            return None;
        }
        let pending = if chunk.is_last { Pending::Layout(version + 1) } else { Pending::Copy };
        Some((span.group(), Step::Import(Import { move_number, chunk, is_urgent }), pending))
    }

    fn copy_memory(&mut self, router: &mut Router, mover: &mut Mover, span: Span) -> Option<()> {
        let (move_number, source, _) = mover.id;
        let (to, stream) = (leader_address(router, span.group())?, new_stream(router));
        let is_released = router.shards[source].owner.as_ref()?.transfer.layout.is_at(move_number, Phase::Released);
        if is_released && mover.sender.as_ref().is_some_and(|sender| sender.state == State::Confirmed) {
            router.note_unanswered(source);
        }
        let (owner, succession) = (router.shards[source].owner.as_mut()?, &self.successions[source]);
        // A keyspace has one outgoing stream.
        if succession.handover.as_ref().is_some_and(|handover| handover.sender.is_some()) {
            mover.sender = None;
            return None;
        }
        owner.is_used = true;
        mover
            .sender
            .take_if(|sender| sender.state == State::Failed || sender.state != State::Complete && sender.to != to);
        let slots = owner.exportable(span.into());
        if mover.sender.is_none() && (is_released || mover.has_caught_up && slots.count() > 0) {
            let chunk = owner.values()?.begin_export(stream, slots);
            debug!(
                node = router.settings.node.0,
                move_number,
                to = to.node.0,
                is_released,
                "copying the memory keys, because the target's owner has no open stream"
            );
            let message = ChunkMessage { chunk, move_number: Some(move_number), ..ChunkMessage::default() };
            mover.sender = Some(Sender::new(router.time.now, to, message));
        }
        let sender = mover.sender.as_mut()?;
        let ending = (is_released && owner.serves(&router.time)).then(|| owner.transfer.unanswered.clone());
        // After the release, commands wait for the stream.
        let may_rest = !is_released && !owner.values()?.is_export_behind();
        mover.rests_until = sender.end_of_rest().filter(|end| may_rest && router.time.now < *end);
        if mover.rests_until.is_none() {
            sender.fill(&router.time, owner.values()?, ending.as_ref());
        }
        owner.transfer.owes_values &= !sender.message.chunk.is_last;
        self.transmit(router, sender);
        Some(())
    }
}

/// The interval at which the durable class is kept up to date while the memory class is copied.
const CATCH_UP_PAUSE: Nanos = Nanos::from_millis(20);
