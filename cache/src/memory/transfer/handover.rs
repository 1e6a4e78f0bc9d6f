//! Copies an owner's values to the member that is about to get the leadership.
//!
//! ```text
//! Input::HandOver ─ copy, while serving ─ freeze ─ fences lifted ─ the rest ─ receipt ─ Effect::HandedOver
//! ```
//! The successor retains them until it leads. A frozen owner never serves again: if the transfer of the
//! leadership fails, it asks for another.

use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use super::stream::{Address, Sender, State, new_stream};
use super::{STALL_TIMEOUT, Transfers};
use crate::memory::messages::{ChunkMessage, Departure};
use crate::memory::owner::{Effect, Stage};
use crate::memory::router::Router;
use crate::model::partition::Phase;

#[derive(Debug)]
pub(super) struct Handover {
    /// The first is being tried.
    candidates: Vec<NodeId>,
    requested_at: Nanos,
    pub(super) sender: Option<Sender>,
}

impl Handover {
    /// The owner's slots have changed.
    pub(super) fn restart(&mut self) {
        self.sender = None;
    }
}

impl Transfers {
    pub(crate) fn departure(&self, router: &Router) -> Departure {
        let has_owner = |group| router.shards[group].owner.is_some();
        let has_failed = |group| matches!(self.successions[group].handed_over, Some((_, false)));
        // The successor may need this member's vote to commit its claim. It then refuses the retained values.
        let is_needed = |group| match self.successions[group].handed_over {
            Some((at, true)) if router.time.now.since(at) < STALL_TIMEOUT => {
                has_owner(group) || self.successions[group].retained.is_some()
            }
            Some((_, false)) => false,
            _ => self.successions[group].handover.is_some(),
        };
        if router.groups().any(is_needed) {
            Departure::Busy
        } else if router.groups().any(has_failed) && router.groups().all(|group| !has_owner(group) || has_failed(group))
        {
            Departure::Stranded
        } else {
            Departure::Idle
        }
    }

    pub(crate) fn begin_stop(&mut self) {
        self.is_stopping = true;
        self.successions.iter_mut().for_each(|succession| _ = succession.handed_over.take_if(|(_, found)| !*found));
    }

    pub(crate) fn begin_handover(&mut self, router: &mut Router, group: GroupId, epoch: u64, candidates: Vec<NodeId>) {
        if router.shards.has(group) && router.shards[group].epoch == epoch && router.shards[group].owner.is_some() {
            debug!(
                node = router.settings.node.0,
                group = group.0,
                epoch,
                ?candidates,
                "copying the cache to a successor, because the leadership is to be transferred"
            );
            self.successions[group].handover =
                Some(Handover { candidates, requested_at: router.time.now, sender: None });
        } else {
            router.effects.push(Effect::HandedOver(group, epoch, candidates.first().copied()));
        }
    }

    pub(super) fn advance_handover(&mut self, router: &mut Router, group: GroupId) {
        let Some(mut handover) = self.successions[group].handover.take() else { return };
        let now = router.time.now;
        if handover.sender.take_if(|sender| sender.state == State::Failed || sender.has_stalled(now)).is_some() {
            let candidate = handover.candidates.remove(0).0;
            debug!(
                node = router.settings.node.0,
                group = group.0,
                candidate,
                "giving up on a successor, because it has refused the values or is silent"
            );
            router.with_owner(group, |owner, _| owner.values().into_iter().for_each(|values| values.end_export()));
        }
        let successor = handover.candidates.first().copied();
        if handover.sender.is_some() || !self.must_wait(router, group, now.since(handover.requested_at)) {
            let is_copying =
                successor.and_then(|node| self.copy_to_successor(router, group, node, &mut handover.sender));
            if is_copying != Some(true) {
                let reason = match (successor, is_copying, &handover.sender) {
                    (None, ..) => "no candidate is left",
                    (_, None, _) => "this owner never had values",
                    (.., Some(Sender { state: State::Complete, .. })) => "the successor has all values",
                    _ => "a busy script has the values",
                };
                debug!(
                    node = router.settings.node.0,
                    group = group.0,
                    successor = successor.map(|node| node.0),
                    reason,
                    "the handover of the cache has ended"
                );
                self.successions[group].handed_over = Some((now, successor.is_some()));
                return router.effects.push(Effect::HandedOver(group, router.shards[group].epoch, successor));
            }
        }
        self.successions[group].handover = Some(handover);
    }

    /// Whether values are on their way to or from this owner.
    fn must_wait(&self, router: &Router, group: GroupId, waited: Nanos) -> bool {
        let Some(owner) = &router.shards[group].owner else { return false };
        let (transfer, succession) = (&owner.transfer, &self.successions[group]);
        let is_importing = transfer.layout.phase() == Phase::Importing
            && (transfer.has_received
                || succession.imported_at.is_some_and(|at| router.time.now.since(at) < STALL_TIMEOUT));
        let is_releasing = self.mover.as_ref().is_some_and(|mover| mover.is_releasing(group, &router.layout));
        let is_starting = succession.start.as_ref().is_some_and(|start| start.retry_at.is_none());
        waited < PATIENCE && (is_importing || is_releasing || is_starting || transfer.owes_values)
    }

    /// Returns whether the copy goes on, or `None` if this owner never had values.
    fn copy_to_successor(
        &mut self,
        router: &mut Router,
        group: GroupId,
        node: NodeId,
        sender: &mut Option<Sender>,
    ) -> Option<bool> {
        if sender.as_ref().is_some_and(|sender| sender.state == State::Confirmed && sender.message.chunk.has_caught_up)
        {
            router.with_owner(group, |owner, time| owner.freeze(time));
        }
        let is_frozen = router.shards[group].owner.as_ref()?.transfer.stage == Stage::Frozen;
        if is_frozen {
            router.note_unanswered(group);
        }
        let (to, stream) = (Address { node, group, epoch: router.shards[group].epoch }, new_stream(router));
        let owner = router.shards[group].owner.as_mut().filter(|owner| owner.transfer.stage != Stage::Starting)?;
        let owner_number = owner.transfer.owner_number?;
        let ending = (is_frozen && !owner.has_fences()).then(|| owner.transfer.unanswered.clone());
        let Some(values) = owner.values() else {
            return Some(!(self.is_stopping && owner.has_busy_script()));
        };
        let sender = sender.get_or_insert_with(|| {
            Sender::new(router.time.now, to, ChunkMessage::of_all(stream, values, owner_number))
        });
        sender.fill(&router.time, values, ending.as_ref());
        self.transmit(router, sender);
        Some(sender.state != State::Complete)
    }
}

/// How long a handover waits for a move or an inheritance.
const PATIENCE: Nanos = Nanos::from_secs(20);
