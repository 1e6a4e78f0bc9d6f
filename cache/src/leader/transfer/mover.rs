//! Drives slot migration from a source group to a target group.
//!
//! Keys of the durable class are copied from log to log. Keys of the memory class go directly to the target's owner.
//! Both copies run in chunks while the source still serves, and send the rest, the keys that changed meanwhile, after
//! it has stopped. Garbage collection then deletes the source's durable keys. `Transfers::advance` calls this file
//! after each event. A handover can run concurrently.
//!
//! The owner of group 0 plans the move, and the owner of the source does the rest. Each step is a new [`Layout`] in a
//! log, whose phase goes from `Planned` through `Importing`, `Released` and `Acquired` back to `Settled`.
//!
//! ```text
//! durable class   copy ───────────────┬─ Released ─┬─ the rest ──────────┬─ last chunk: Acquired ─ GC ─ Settled
//! memory class          └─ copy ──────┘            └─ the rest ─ ack ────┘
//! ```
//! 1. The source's owner serves the memory class until it applies `Released`, and the target's owner from the last
//!    chunk on. The pause is one message, with no write to a log.
//! 2. The last chunk is sent under the source's lease, and `Acquired` follows its ack. So no owner of the source still
//!    serves the slots when any owner of the target begins to.
//! 3. The values are transferred once. The target may have changed them and crashed, so a further stream is empty.
//! 4. Before the release, the copy of the memory class pauses after each chunk, unless the clients' writes outrun it.

use tracing::debug;
use triune_transport::{GroupId, Nanos};

use super::Transfers;
use super::stream::{Sender, State, leader_address, new_stream};
use crate::leader::owner::Stage;
use crate::leader::router::Router;
use crate::messages::{ChunkMessage, DurableRequest, FIRST_GROUP, TICK};
use crate::model::partition::{Chunk, Export, Import, Layout, Phase, Span, Step, StepResult};

/// What one owner knows about its attempt at one move.
#[derive(Debug, Default)]
pub(super) struct Mover {
    id: MoveId,
    /// The step in flight, with the number of its call.
    call: Option<(u64, PendingStep)>,
    /// When the next step may be taken after a failure.
    resume_at: Nanos,
    /// The newest layout that this mover has written. The server may not have seen it yet.
    written_version: u64,
    /// Whether the source has deleted the durable keys that it transferred.
    orphans_deleted: bool,

    /// The ID of the stream of the durable class. `None` makes the next export start a new one.
    stream: Option<u64>,
    /// The durable chunk that the source has exported and the target has not imported yet.
    chunk: Option<Chunk>,
    /// Whether the last durable chunk left nothing to copy.
    has_caught_up: bool,
    copied_at: Nanos,
    /// The stream of the memory class.
    pub(super) sender: Option<Sender>,
    /// The end of the pause that `sender` takes after a chunk, to leave the CPU to the clients (invariant 4).
    pub(super) paused_until: Option<Nanos>,
}

/// Identifies one owner's attempt at one move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MoveId {
    number: u64,
    /// The group and the term of the owner.
    group: GroupId,
    epoch: u64,
}

/// A step to take through a group's log.
struct NextStep {
    group: GroupId,
    step: Step,
    pending: PendingStep,
}

/// What a step achieves once the log has applied it.
#[derive(Clone, Copy, Debug)]
enum PendingStep {
    /// Writes the layout with this version.
    Layout(u64),
    /// Exports or imports a durable chunk.
    Copy,
    /// Deletes durable keys at the source.
    DeleteOrphans,
}

impl PendingStep {
    /// Why this step follows in a phase.
    fn reason(self, phase: Phase) -> &'static str {
        match (self, phase) {
            (Self::DeleteOrphans, _) => "the source must delete the migrated keys",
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
        let is_writing =
            matches!(self.call, Some((_, PendingStep::Layout(_)))) || self.written_version > layout.version;
        let is_ending = |sender: &Sender| sender.message.chunk.is_last && sender.state == State::InFlight;
        self.id.group == group && (is_writing || self.sender.as_ref().is_some_and(is_ending))
    }

    pub(super) fn waits_for(&self, call: u64) -> bool {
        self.call.is_some_and(|(id, _)| id == call)
    }

    /// Handles the result of a call, which may not be this mover's.
    pub(super) fn on_result(&mut self, now: Nanos, call: u64, result: StepResult) {
        let Some((_, pending)) = self.call.take_if(|(id, _)| *id == call) else { return };
        match (pending, result) {
            // The step is not finished. Nothing changes here, so `next_step` chooses it again.
            (_, StepResult::Again) => {}
            (PendingStep::Layout(version), StepResult::Done) => self.written_version = version,
            (PendingStep::DeleteOrphans, StepResult::Done) => self.orphans_deleted = true,
            (PendingStep::Copy, StepResult::Chunk(chunk)) => self.chunk = Some(chunk),
            (PendingStep::Copy, StepResult::Done) => {
                self.has_caught_up = self.chunk.take().is_some_and(|chunk| chunk.has_caught_up);
                self.copied_at = now;
            }
            _ => {
                debug!(
                    move_number = self.id.number,
                    ?pending,
                    "slot migration step failed; restarting the durable copy"
                );
                self.stream = None;
                self.chunk = None;
                self.has_caught_up = false;
                self.resume_at = now.after(TICK);
            }
        }
    }
}

impl Transfers {
    /// Takes the next step of the current move, if this member's owner is the one to take it.
    pub(super) fn advance_move(&mut self, router: &mut Router) {
        let layout = &router.layout;
        let moving = layout.moving;
        // The source drives a move that has begun, and group 0 begins the next one.
        let group = if layout.moving.is_some() { layout.source() } else { FIRST_GROUP };
        let id = MoveId { number: layout.move_number(), group, epoch: router.by_group[group].epoch };
        let is_serving =
            router.by_group[group].owner.as_ref().is_some_and(|owner| owner.transfer.stage == Stage::Serving);
        let is_needed = is_serving && (moving.is_some() || self.plan.is_some());

        if let Some(old) = self.mover.take_if(|mover| mover.id != id || !is_needed) {
            let is_complete = old.id.number != id.number || (is_serving && !is_needed);
            let reason = if is_complete { "it is complete" } else { "another owner takes its next step" };
            debug!(
                node = router.settings.node.0,
                move_number = old.id.number,
                reason,
                "no longer driving a slot migration"
            );
            if let Some((call, _)) = old.call {
                router.cancel(call);
            }
        }
        if !is_needed {
            return;
        }

        let mut mover = self.mover.take().unwrap_or_else(|| Mover { id, ..Mover::default() });
        mover.paused_until = None;
        if let (Some(span), Phase::Importing | Phase::Released) = (moving, router.layout.phase()) {
            self.copy_memory(router, &mut mover, span);
        }

        // The next step follows from the layout, so the server must first have seen the last one.
        let is_due = mover.call.is_none()
            && mover.resume_at <= router.time.now
            && mover.written_version <= router.layout.version;
        if is_due
            && let Some(NextStep { group, step, pending }) = self.next_step(router, &mut mover)
            && (group == FIRST_GROUP || router.reachable_leader(group).is_some())
        {
            // Chunks of the durable class are too many to report individually.
            if !matches!(pending, PendingStep::Copy) {
                let phase = router.layout.phase();
                let reason = pending.reason(phase);
                debug!(
                    node = router.settings.node.0,
                    move_number = id.number,
                    group = group.0,
                    ?phase,
                    reason,
                    "taking the next step of a slot migration"
                );
            }
            mover.call = Some((router.request(group, DurableRequest::Step(step)), pending));
        }
        self.mover = Some(mover);
    }

    /// Imports a chunk of memory-class keys at the target. Returns `None` if it must be retried later.
    pub(super) fn import_slots(
        &mut self,
        router: &mut Router,
        group: GroupId,
        move_number: u64,
        message: &ChunkMessage,
    ) -> Option<StepResult> {
        // The source still serves the slots, so the move can wait for memory. After the release they would be
        // unavailable.
        if router.is_short_of_memory && router.layout.is_at(move_number, Phase::Importing) {
            return None;
        }
        let owner = router.by_group[group].owner.as_mut()?;
        let succession = &mut self.successions[group];
        // The chunk is late: this group has acquired the slots already, or a later move has begun.
        if owner.transfer.layout.move_number() > move_number
            || owner.transfer.layout.is_at(move_number, Phase::Acquired)
        {
            return Some(StepResult::Rejected);
        }
        // This owner is about to hand its values to a successor. A stream that is already open may finish, unless the
        // handover's copy has begun. Any other must go to the successor.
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

    /// The step that the current phase needs, or `None` if the mover has to wait.
    fn next_step(&mut self, router: &mut Router, mover: &mut Mover) -> Option<NextStep> {
        let advance = |next: Layout| NextStep {
            // Each phase is logged in one group: group 0, the source or the target. `home` says in which.
            group: next.home(),
            pending: PendingStep::Layout(next.version),
            step: Step::Advance(next),
        };
        let layout = &router.layout;
        let MoveId { number: move_number, group: source, .. } = mover.id;
        let is_leaving = self.successions[source].handover.is_some();
        let is_copied = |sender: &Sender| sender.message.chunk.has_caught_up && !sender.has_stalled(router.time.now);
        match layout.phase() {
            // The source's owner is about to hand over. Slots that it has released must arrive first, so the handover
            // waits and the move continues. In any other phase, the move waits for the next owner.
            _ if is_leaving && layout.phase() != Phase::Released => None,
            Phase::Settled => self.plan.clone().map(advance),
            Phase::Acquired if !mover.orphans_deleted => Some(NextStep {
                group: source,
                step: Step::DeleteOrphans(move_number),
                pending: PendingStep::DeleteOrphans,
            }),
            Phase::Planned | Phase::Acquired => Some(advance(layout.next())),
            Phase::Importing if mover.has_caught_up && mover.sender.as_ref().is_some_and(is_copied) => {
                Some(advance(layout.next()))
            }
            // The durable copy is ahead of that of the memory class, and only polls for changes.
            Phase::Importing if mover.has_caught_up && router.time.now.since(mover.copied_at) < CATCH_UP_PAUSE => None,
            Phase::Importing | Phase::Released => self.copy_durable(router, mover),
        }
    }

    /// The next step of the durable copy, which alternates between an export at the source and an import at the target.
    fn copy_durable(&mut self, router: &mut Router, mover: &mut Mover) -> Option<NextStep> {
        let layout = &router.layout;
        let MoveId { number: move_number, group: source, .. } = mover.id;
        let span = layout.moving?;
        // After the release the slots are unavailable, so the log must accept the chunks even if its disks are nearly
        // full.
        let is_urgent = layout.phase() == Phase::Released;
        let version = layout.version;
        let Some(chunk) = mover.chunk.clone() else {
            // Only the first export of a stream names the slots. `None` continues the stream.
            let slots = mover.stream.is_none().then_some(span);
            if slots.is_some() {
                debug!(node = router.settings.node.0, move_number, ?span, "copying durable keys to the target");
            }
            let stream = *mover.stream.get_or_insert_with(|| new_stream(router));
            let step = Step::Export(Export { stream, slots, move_number });
            return Some(NextStep { group: source, step, pending: PendingStep::Copy });
        };
        // Importing the last chunk acquires the slots, so the memory class must have arrived first (invariant 2).
        if chunk.is_last && mover.sender.as_ref()?.state != State::Complete {
            return None;
        }
        let pending = if chunk.is_last { PendingStep::Layout(version + 1) } else { PendingStep::Copy };
        Some(NextStep { group: span.group(), step: Step::Import(Import { move_number, chunk, is_urgent }), pending })
    }

    /// Starts the stream of the memory class to the target's owner, or sends its next chunk.
    fn copy_memory(&mut self, router: &mut Router, mover: &mut Mover, span: Span) {
        let MoveId { number: move_number, group: source, .. } = mover.id;
        let Some(to) = leader_address(router, span.group()) else { return };
        let stream = new_stream(router);
        let Some(owner) = &router.by_group[source].owner else { return };
        let is_released = owner.transfer.layout.is_at(move_number, Phase::Released);
        if is_released && mover.sender.as_ref().is_some_and(|sender| sender.state == State::Confirmed) {
            router.record_unanswered(source);
        }

        let Some(owner) = &mut router.by_group[source].owner else { return };
        // A keyspace has one outgoing stream, and a handover is using it.
        if self.successions[source].handover.as_ref().is_some_and(|handover| handover.sender.is_some()) {
            mover.sender = None;
            return;
        }
        // An idle group is quiescent and has no lease, but the last chunk needs one. This keeps the group active.
        owner.is_used = true;

        // An unfinished stream restarts if the target has a new owner.
        let is_broken =
            |sender: &Sender| sender.state == State::Failed || (sender.state != State::Complete && sender.to != to);
        if mover.sender.as_ref().is_some_and(is_broken) {
            mover.sender = None;
        }
        let slots = owner.exportable(span.into());
        // Before the release, this copy begins once the durable one has caught up. After the release a stream is needed
        // even without slots, because the target waits for its last chunk (invariant 3).
        let is_due = is_released || (mover.has_caught_up && slots.count() > 0);
        if mover.sender.is_none() && is_due {
            let Some(values) = owner.values() else { return };
            let chunk = values.begin_export(stream, slots);
            debug!(
                node = router.settings.node.0,
                move_number,
                to = to.node.0,
                is_released,
                "starting a stream of memory keys to the target's owner"
            );
            let message = ChunkMessage { chunk, move_number: Some(move_number), ..ChunkMessage::default() };
            mover.sender = Some(Sender::new(router.time.now, to, message));
        }

        let Some(sender) = &mut mover.sender else { return };
        // `Some` allows the last chunk (invariant 2), and has the calls whose replies may be lost.
        let ending = (is_released && owner.serves(&router.time)).then(|| owner.transfer.unanswered.clone());
        let Some(values) = owner.values() else { return };
        // After the release, commands on the moving slots wait for the stream, so it must not pause.
        let may_pause = !is_released && !values.is_export_behind();
        mover.paused_until = sender.end_of_pause().filter(|end| may_pause && router.time.now < *end);
        if mover.paused_until.is_none() {
            sender.fill(&router.time, values, ending.as_ref());
        }
        if sender.message.chunk.is_last {
            owner.transfer.owes_values = false;
        }
        self.transmit(router, sender);
    }
}

/// The interval at which the durable class is kept up to date while the memory class is copied.
const CATCH_UP_PAUSE: Nanos = Nanos::from_millis(20);
