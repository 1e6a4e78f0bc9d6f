//! Copies an owner's values to the member that is about to get the leadership.
//!
//! ```text
//! Input::HandOver ─ copy, while serving ─ freeze ─ fences lifted ─ the rest ─ receipt ─ Effect::HandedOver
//! ```
//! The successor retains them until it leads. A frozen owner never serves again: if the transfer of the
//! leadership fails, it asks for another.

use triune_transport::{GroupId, Nanos, NodeId};

use super::STALL_TIMEOUT;
use super::parcel::{Address, ChunkMessage, Sender, State};
use crate::partition::Phase;
use crate::server::owner::Stage;
use crate::server::shard::Shard;
use crate::server::{Departure, Effect, Server};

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

impl Server {
    /// Tells a member that is stopping what it still has to wait for.
    pub fn departure(&self) -> Departure {
        let shards = || self.groups().map(|group| &self.shards[group]);
        let has_failed = |shard: &Shard| matches!(shard.succession.handed_over, Some((_, false)));
        // The successor may need this member's vote to commit its claim. It then refuses the retained values.
        let is_needed = |Shard { succession, owner, .. }: &Shard| match succession.handed_over {
            Some((at, true)) if self.time.now.since(at) < STALL_TIMEOUT => {
                owner.is_some() || succession.retained.is_some()
            }
            Some((_, false)) => false,
            _ => succession.handover.is_some(),
        };
        if shards().any(is_needed) {
            Departure::Busy
        } else if shards().any(has_failed) && shards().all(|shard| shard.owner.is_none() || has_failed(shard)) {
            Departure::Stranded
        } else {
            Departure::Idle
        }
    }

    pub(in crate::server) fn begin_stop(&mut self) {
        self.transfers.is_stopping = true;
        self.groups().for_each(|group| _ = self.shards[group].succession.handed_over.take_if(|(_, found)| !*found));
    }

    pub(in crate::server) fn begin_handover(&mut self, group: GroupId, epoch: u64, candidates: Vec<NodeId>) {
        if self.shards.has(group) && self.shards[group].epoch == epoch && self.shards[group].owner.is_some() {
            self.shards[group].succession.handover =
                Some(Handover { candidates, requested_at: self.time.now, sender: None });
        } else {
            self.effects.push(Effect::HandedOver(group, epoch, candidates.first().copied()));
        }
    }

    pub(super) fn advance_handover(&mut self, group: GroupId) {
        let Some(mut handover) = self.shards[group].succession.handover.take() else { return };
        let now = self.time.now;
        if handover.sender.take_if(|sender| sender.state == State::Failed || sender.has_stalled(now)).is_some() {
            handover.candidates.remove(0);
            self.with_owner(group, |owner, _| owner.values().into_iter().for_each(|values| values.end_export()));
        }
        let successor = handover.candidates.first().copied();
        if handover.sender.is_some() || !self.must_wait(group, now.since(handover.requested_at)) {
            let is_copying = successor.and_then(|node| self.copy_to_successor(group, node, &mut handover.sender));
            if is_copying != Some(true) {
                self.shards[group].succession.handed_over = Some((now, successor.is_some()));
                return self.effects.push(Effect::HandedOver(group, self.shards[group].epoch, successor));
            }
        }
        self.shards[group].succession.handover = Some(handover);
    }

    /// Whether values are on their way to or from this owner.
    fn must_wait(&self, group: GroupId, waited: Nanos) -> bool {
        let Shard { owner: Some(owner), succession, .. } = &self.shards[group] else { return false };
        let transfer = &owner.transfer;
        let is_importing = transfer.layout.phase() == Phase::Importing
            && (transfer.has_received
                || succession.imported_at.is_some_and(|at| self.time.now.since(at) < STALL_TIMEOUT));
        let is_releasing =
            self.transfers.mover.as_ref().is_some_and(|mover| mover.is_releasing(group, &self.transfers.layout));
        let is_starting = succession.start.as_ref().is_some_and(|start| start.retry_at.is_none());
        waited < PATIENCE && (is_importing || is_releasing || is_starting || transfer.owes_values)
    }

    /// Returns whether the copy goes on, or `None` if this owner never had values.
    fn copy_to_successor(&mut self, group: GroupId, node: NodeId, sender: &mut Option<Sender>) -> Option<bool> {
        if sender.as_ref().is_some_and(|sender| sender.state == State::Confirmed && sender.message.chunk.has_caught_up)
        {
            self.with_owner(group, |owner, time| owner.freeze(time));
        }
        let is_frozen = self.shards[group].owner.as_ref()?.transfer.stage == Stage::Frozen;
        if is_frozen {
            self.note_unanswered(group);
        }
        let (to, stream) = (Address { node, group, epoch: self.shards[group].epoch }, self.new_stream());
        let owner = self.shards[group].owner.as_mut().filter(|owner| owner.transfer.stage != Stage::Starting)?;
        let owner_number = owner.transfer.owner_number?;
        let ending = (is_frozen && !owner.has_fences()).then(|| owner.transfer.unanswered.clone());
        let Some(values) = owner.values() else {
            return Some(!(self.transfers.is_stopping && owner.has_busy_script()));
        };
        let sender = sender
            .get_or_insert_with(|| Sender::new(self.time.now, to, ChunkMessage::of_all(stream, values, owner_number)));
        sender.fill(&self.time, values, ending.as_ref());
        self.transmit(sender);
        Some(sender.state != State::Complete)
    }
}

/// How long a handover waits for a move or an inheritance.
const PATIENCE: Nanos = Nanos::from_secs(20);
