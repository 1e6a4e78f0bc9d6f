//! Copies an owner's values to the member that is about to become leader.
//!
//! The owner copies them in chunks while it continues serving. When the copy has caught up, the owner freezes: it stops
//! serving. The last chunk follows once no transaction has keys locked. `Transfers::advance` takes these steps after
//! each event.
//!
//! ```text
//! Input::HandOver ─ copy, while serving ─ freeze ─ keys unlocked ─ the rest ─ ack ─ drain ─ Effect::HandedOver
//! ```
//! Draining waits until the members have the owner's last publications and replies, so that their clients stay
//! connected.
//!
//! The successor keeps the values, as retained values, until it leads. A frozen owner never serves again: if the
//! leadership transfer fails, it requests another.
//!
//! A member is its own successor if it is about to lead a new term. It then only freezes and drains.

use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use super::stream::{Address, Sender, State, new_stream};
use super::{HandoverEnd, STALL_TIMEOUT, Transfers};
use crate::leader::owner::{Effect, Owner, Stage};
use crate::leader::router::Router;
use crate::messages::{ChunkMessage, Departure};
use crate::model::partition::Phase;

/// A handover in progress, on the outgoing owner.
#[derive(Debug)]
pub(super) struct Handover {
    /// The members that may receive the values. The first is being tried.
    candidates: Vec<NodeId>,
    requested_at: Nanos,
    /// When the successor had all values.
    copied_at: Option<Nanos>,
    pub(super) sender: Option<Sender>,
}

/// The progress of the copy to a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Copying {
    GoesOn,
    Complete,
    /// The owner never had values.
    NoValues,
    /// This member is stopping, and a busy script holds the values.
    BusyScript,
}

impl Handover {
    /// Restarts the copy, because the owner's slots have changed.
    pub(super) fn restart(&mut self) {
        self.sender = None;
    }
}

impl Transfers {
    /// What a member that is stopping still has to wait for. It is `Stranded` if all groups that it still leads have
    /// found no successor, so that it must save their values to a file.
    pub(crate) fn departure(&self, router: &Router) -> Departure {
        let has_owner = |group| has_owner_in_use(router, group);
        let has_failed =
            |group| matches!(self.successions[group].handed_over, Some(HandoverEnd { has_successor: false, .. }));
        // After a handover, the successor must commit one log entry before it serves, and may need this member's vote
        // for that. So this member stays until the successor has begun. It finds that out from its own retained values:
        // it offers them to the successor, which rejects them once it has begun, and they are then dropped.
        let is_needed = |group| match self.successions[group].handed_over {
            Some(HandoverEnd { at, has_successor: true }) if router.time.now.since(at) < STALL_TIMEOUT => {
                has_owner(group) || self.successions[group].retained.is_some()
            }
            Some(HandoverEnd { has_successor: false, .. }) => false,
            _ => self.successions[group].handover.is_some(),
        };
        let has_only_failed_owners = router.groups().all(|group| !has_owner(group) || has_failed(group));
        if router.groups().any(is_needed) {
            Departure::Busy
        } else if router.groups().any(has_failed) && has_only_failed_owners {
            Departure::Stranded
        } else {
            Departure::Idle
        }
    }

    /// Records that this member is stopping. Handovers that failed earlier say nothing about the coming ones.
    pub(crate) fn begin_stop(&mut self) {
        self.is_stopping = true;
        for succession in self.successions.iter_mut() {
            if matches!(succession.handed_over, Some(HandoverEnd { has_successor: false, .. })) {
                succession.handed_over = None;
            }
        }
    }

    /// Starts to copy the values of term `epoch`. Without an owner in that term there are none, and it is done
    /// immediately.
    pub(crate) fn begin_handover(&mut self, router: &mut Router, group: GroupId, epoch: u64, candidates: Vec<NodeId>) {
        if has_owner_in_use(router, group) && router.by_group[group].epoch == epoch {
            debug!(
                node = router.settings.node.0,
                group = group.0,
                epoch,
                ?candidates,
                "handing the cache over before the term ends"
            );
            self.successions[group].handover =
                Some(Handover { candidates, requested_at: router.time.now, copied_at: None, sender: None });
        } else {
            router.effects.push(Effect::HandedOver(group, epoch, candidates.first().copied()));
        }
    }

    /// Takes the next step of the group's handover, if it has one.
    pub(super) fn advance_handover(&mut self, router: &mut Router, group: GroupId) {
        let Some(mut handover) = self.successions[group].handover.take() else { return };
        let now = router.time.now;
        if handover.sender.as_ref().is_some_and(|sender| sender.state == State::Failed || sender.has_stalled(now)) {
            handover.sender = None;
            let candidate = handover.candidates.remove(0).0;
            debug!(
                node = router.settings.node.0,
                group = group.0,
                candidate,
                "skipping a successor that rejected the values or timed out"
            );
            if let Some(values) = router.by_group[group].owner.as_mut().and_then(Owner::values) {
                values.end_export();
            }
        }

        let successor = handover.candidates.first().copied();
        let must_wait = handover.sender.is_none() && self.must_wait(router, group, now.since(handover.requested_at));
        let reason_to_end = match successor {
            _ if must_wait => None,
            None => Some("no candidate is left"),
            Some(node) => match self.copy_to_successor(router, group, node, &mut handover.sender) {
                Copying::GoesOn => None,
                Copying::Complete if router.is_drained(group) => Some("the successor has all values"),
                Copying::Complete => {
                    let copied_at = *handover.copied_at.get_or_insert(now);
                    (now.since(copied_at) >= DRAIN_TIMEOUT)
                        .then_some("the last publications were not delivered in time")
                }
                Copying::NoValues => Some("this owner never had values"),
                Copying::BusyScript => Some("a busy script has the values"),
            },
        };
        let Some(reason) = reason_to_end else {
            self.successions[group].handover = Some(handover);
            return;
        };

        debug!(
            node = router.settings.node.0,
            group = group.0,
            successor = successor.map(|node| node.0),
            reason,
            "cache handover finished"
        );
        self.successions[group].handed_over = Some(HandoverEnd { at: now, has_successor: successor.is_some() });
        router.effects.push(Effect::HandedOver(group, router.by_group[group].epoch, successor));
    }

    /// Whether the handover must not begin yet, because values are in transit to or from this owner: in a slot
    /// migration, or from the previous owner. After `TIMEOUT` it begins anyway.
    fn must_wait(&self, router: &Router, group: GroupId, waited: Nanos) -> bool {
        let Some(owner) = &router.by_group[group].owner else { return false };
        let transfer = &owner.transfer;
        let succession = &self.successions[group];
        let is_importing = transfer.layout.phase() == Phase::Importing
            && (transfer.has_received
                || succession.imported_at.is_some_and(|at| router.time.now.since(at) < STALL_TIMEOUT));
        let is_releasing = self.mover.as_ref().is_some_and(|mover| mover.is_releasing(group, &router.layout));
        // A new owner may still get the values of the previous one. `retry_at` is set if the log has rejected a step of
        // its start, and the handover does not wait for that.
        let is_starting = succession.start.as_ref().is_some_and(|start| start.retry_at.is_none());
        waited < TIMEOUT && (is_importing || is_releasing || is_starting || transfer.owes_values)
    }

    /// Starts the stream to `node`, or sends its next chunk. Freezes the owner once the stream has caught up.
    fn copy_to_successor(
        &mut self,
        router: &mut Router,
        group: GroupId,
        node: NodeId,
        sender: &mut Option<Sender>,
    ) -> Copying {
        if node == router.settings.node {
            return self.freeze_in_place(router, group);
        }
        let has_caught_up = |sender: &Sender| sender.state == State::Confirmed && sender.message.chunk.has_caught_up;
        if sender.as_ref().is_some_and(has_caught_up) {
            router.with_owner(group, |owner, time| owner.freeze(time));
        }
        let Some(owner) = &router.by_group[group].owner else { return Copying::NoValues };
        let is_frozen = owner.transfer.stage == Stage::Frozen;
        if is_frozen {
            router.record_unanswered(group);
        }

        let to = Address { node, group, epoch: router.by_group[group].epoch };
        let stream = new_stream(router);
        let Some(owner) = &mut router.by_group[group].owner else { return Copying::NoValues };
        let owner_number = match owner.transfer.owner_number {
            Some(owner_number) if owner.transfer.stage != Stage::Starting => owner_number,
            _ => return Copying::NoValues,
        };
        // `Some` allows the last chunk, and has the calls whose replies may be lost. A transaction that has locked keys
        // may still change them, so the last chunk waits for it.
        let ending = (is_frozen && !owner.has_key_locks()).then(|| owner.transfer.unanswered.clone());
        // Running scripts have borrowed the values. The copy continues when they end.
        let Some(values) = owner.values() else {
            return if self.is_stopping && owner.has_busy_script() { Copying::BusyScript } else { Copying::GoesOn };
        };

        let sender = sender.get_or_insert_with(|| {
            Sender::new(router.time.now, to, ChunkMessage::of_all(stream, values, owner_number))
        });
        sender.fill(&router.time, values, ending.as_ref());
        self.transmit(router, sender);
        if sender.state == State::Complete { Copying::Complete } else { Copying::GoesOn }
    }

    /// Freezes an owner whose member is its own successor. The end of the term would lose the values that scripts have
    /// borrowed, and the keys that transactions have locked, so it waits for both.
    fn freeze_in_place(&self, router: &mut Router, group: GroupId) -> Copying {
        if router.by_group[group].owner.as_ref().is_none_or(|owner| owner.transfer.stage == Stage::Starting) {
            return Copying::NoValues;
        }
        router.with_owner(group, |owner, time| owner.freeze(time));
        let Some(owner) = &mut router.by_group[group].owner else { return Copying::NoValues };
        if owner.values().is_none() {
            return if self.is_stopping && owner.has_busy_script() { Copying::BusyScript } else { Copying::GoesOn };
        }
        if owner.has_key_locks() { Copying::GoesOn } else { Copying::Complete }
    }
}

/// Whether this member owns the group, and the group has slots or takes part in a move. The other members have no links to
/// any other owner.
fn has_owner_in_use(router: &Router, group: GroupId) -> bool {
    router.is_active(group) && router.by_group[group].owner.is_some() && router.by_group[group].unused_since.is_none()
}

/// How long a handover waits for a move or an inheritance.
const TIMEOUT: Nanos = Nanos::from_secs(20);
/// The longest wait for the last publications. The owner serves no commands meanwhile.
const DRAIN_TIMEOUT: Nanos = Nanos::from_secs(1);
