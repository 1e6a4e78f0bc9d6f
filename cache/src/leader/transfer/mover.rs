//! Drives slot migration from a source group to a target group.
//!
//! Keys are copied from log to log, in chunks, while the source still serves them. The rest, the keys that changed
//! meanwhile, follows after it has stopped. Garbage collection then deletes the source's keys. `Transfers::advance`
//! calls this file after each event.
//!
//! The leader of group 0 plans the move, and the leader of the source does the rest. Each step is a new [`Layout`] in a
//! log:
//!
//! ```text
//! Planned ─ Importing ─ copy ─ Released ─ the rest ─ last chunk: Acquired ─ GC ─ Settled
//! ```

use tracing::debug;
use triune_transport::{GroupId, Nanos};

use super::Transfers;
use crate::leader::local::Stage;
use crate::leader::router::Router;
use crate::messages::{DurableRequest, FIRST_GROUP, TICK};
use crate::model::partition::{Chunk, Export, Import, Layout, Phase, Step, StepResult};

/// What one leader knows about its attempt at one move.
#[derive(Debug, Default)]
pub(super) struct Mover {
    id: MoveId,
    /// The step in flight, with the number of its call.
    call: Option<(u64, PendingStep)>,
    /// When the next step may be taken after a failure.
    resume_at: Nanos,
    /// The newest layout that this mover has written. The server may not have seen it yet.
    written_version: u64,
    /// Whether the source has deleted the keys that it transferred.
    orphans_deleted: bool,

    /// The ID of the stream. `None` makes the next export start a new one.
    stream: Option<u64>,
    /// The chunk that the source has exported and the target has not imported yet.
    chunk: Option<Chunk>,
    /// Whether the last chunk left nothing to copy.
    has_caught_up: bool,
}

/// Identifies one leader's attempt at one move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MoveId {
    number: u64,
    /// The group and the term of the leader.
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
    /// Exports or imports a chunk.
    Copy,
    /// Deletes keys at the source.
    DeleteOrphans,
}

impl PendingStep {
    /// Why this step follows in a phase.
    fn reason(self, phase: Phase) -> &'static str {
        match (self, phase) {
            (Self::DeleteOrphans, _) => "the source must delete the migrated keys",
            (_, Phase::Settled) => "the slots differ from the goal",
            (_, Phase::Planned) => "the target must accept keys before they are copied",
            (_, Phase::Importing) => "the copy has caught up, so the source can release the slots",
            (_, Phase::Released) => "the target has all other keys, so it can acquire the slots",
            (_, Phase::Acquired) => "the source has deleted its keys, so the move can end",
        }
    }
}

impl Mover {
    /// Whether the group has released slots whose keys have not all arrived, or may be about to.
    pub(super) fn is_releasing(&self, group: GroupId, layout: &Layout) -> bool {
        let is_writing =
            matches!(self.call, Some((_, PendingStep::Layout(_)))) || self.written_version > layout.version;
        self.id.group == group && (is_writing || layout.phase() == Phase::Released)
    }

    pub(super) fn waits_for(&self, call: u64) -> bool {
        self.call.is_some_and(|(id, _)| id == call)
    }

    /// The next step of the copy, which alternates between an export at the source and an import at the target.
    fn copy(&mut self, router: &mut Router) -> Option<NextStep> {
        let layout = &router.layout;
        let MoveId { number: move_number, group: source, .. } = self.id;
        let span = layout.moving?;
        // After the release the slots are unavailable, so the log must accept the chunks even if its disks are nearly
        // full.
        let is_urgent = layout.phase() == Phase::Released;
        let version = layout.version;

        let Some(chunk) = self.chunk.clone() else {
            // Only the first export of a stream names the slots. `None` continues the stream.
            let slots = self.stream.is_none().then_some(span);
            if slots.is_some() {
                debug!(node = router.settings.node.0, move_number, ?span, "copying keys to the target");
            }
            let stream = *self.stream.get_or_insert_with(|| new_stream(router));
            let step = Step::Export(Export { stream, slots, move_number });
            return Some(NextStep { group: source, step, pending: PendingStep::Copy });
        };
        // Importing the last chunk acquires the slots.
        let pending = if chunk.is_last { PendingStep::Layout(version + 1) } else { PendingStep::Copy };
        Some(NextStep { group: span.group(), step: Step::Import(Import { move_number, chunk, is_urgent }), pending })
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
            }
            _ => {
                debug!(move_number = self.id.number, ?pending, "slot migration step failed; restarting the copy");
                self.stream = None;
                self.chunk = None;
                self.has_caught_up = false;
                self.resume_at = now.after(TICK);
            }
        }
    }
}

/// Returns a stream ID that is unique in the cluster.
fn new_stream(router: &mut Router) -> u64 {
    router.settings.seed.wrapping_add(router.next_number()) ^ router.settings.node.0.rotate_left(32)
}

impl Transfers {
    /// Takes the next step of the current move, if this member's leader is the one to take it.
    pub(super) fn advance_move(&mut self, router: &mut Router) {
        let layout = &router.layout;
        let moving = layout.moving;
        // The source drives a move that has begun, and group 0 begins the next one.
        let group = if layout.moving.is_some() { layout.source() } else { FIRST_GROUP };
        let id = MoveId { number: layout.move_number(), group, epoch: router.by_group[group].epoch };
        let is_serving =
            router.by_group[group].local_leader.as_ref().is_some_and(|leader| leader.stage == Stage::Serving);
        let is_needed = is_serving && (moving.is_some() || self.plan.is_some());

        if let Some(old) = self.mover.take_if(|mover| mover.id != id || !is_needed) {
            let is_complete = old.id.number != id.number || (is_serving && !is_needed);
            let reason = if is_complete { "it is complete" } else { "another leader takes its next step" };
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

        // The next step follows from the layout, so the server must first have seen the last one.
        let is_due = mover.call.is_none()
            && mover.resume_at <= router.time.now
            && mover.written_version <= router.layout.version;
        if is_due
            && let Some(NextStep { group, step, pending }) = self.next_step(router, &mut mover)
            && (group == FIRST_GROUP || router.reachable_leader(group).is_some())
        {
            // Chunks are too many to report individually.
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

    /// The step that the current phase needs, or `None` if the mover has to wait.
    fn next_step(&self, router: &mut Router, mover: &mut Mover) -> Option<NextStep> {
        let advance = |next: Layout| NextStep {
            // Each phase is logged in one group: group 0, the source or the target. `home` says in which.
            group: next.home(),
            pending: PendingStep::Layout(next.version),
            step: Step::Advance(next),
        };
        let layout = &router.layout;
        let MoveId { number: move_number, group: source, .. } = mover.id;
        let is_leaving = self.successions[source].handover.is_some();
        match layout.phase() {
            // The source's leader is about to hand over. Slots that it has released must arrive first, so the handover
            // waits and the move continues. In any other phase, the move waits for the next leader.
            _ if is_leaving && layout.phase() != Phase::Released => None,
            Phase::Settled => self.plan.clone().map(advance),
            Phase::Acquired if !mover.orphans_deleted => Some(NextStep {
                group: source,
                step: Step::DeleteOrphans(move_number),
                pending: PendingStep::DeleteOrphans,
            }),
            Phase::Planned | Phase::Acquired => Some(advance(layout.next())),
            Phase::Importing if mover.has_caught_up => Some(advance(layout.next())),
            Phase::Importing | Phase::Released => mover.copy(router),
        }
    }
}
