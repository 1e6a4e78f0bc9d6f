//! Copies memory-class values from one owner to another.
//!
//! Values change owner in two ways. In a slot migration (`mover`), some slots move to another group. The operator sets
//! the desired slot map, the goal, in the log of group 0. Each move towards it has five phases, and each phase is
//! logged as a `Layout`.
//!
//! In a succession, all values pass to the group's next leader. Before a planned leadership transfer, the owner copies
//! them to its successor (`handover`). A member whose term has ended retains them, and offers them to the next leader
//! (`retained`). Both send chunks of keys, and each chunk is acknowledged by a `ChunkAck` (`stream`).
//!
//! The server calls `Transfers::advance` after each event. All work is derived from the current state, so a lost
//! message or a crash needs no path of its own.

mod handover;
mod mover;
mod retained;
mod stream;

use triune_transport::{GroupId, Nanos, NodeId};

use self::handover::Handover;
use self::mover::Mover;
use self::retained::{Arrival, Start};
use self::stream::{Address, Sender};
use crate::leader::owner::RetainedValues;
#[cfg(feature = "testing")]
use crate::leader::owner::Stage;
use crate::leader::router::{GroupState, PerGroup, Router};
use crate::messages::{ChunkAck, ChunkMessage, DurableRequest, DurableResult, FIRST_GROUP};
use crate::model::partition::{Layout, Ownership, Step, StepResult};

/// The values in transit to or from this member's owners.
#[derive(Debug)]
pub(crate) struct Transfers {
    successions: PerGroup<Succession>,
    /// How often an owner on this member has begun without the previous owner's values. It is reported as
    /// [`Counters::memory_losses`](crate::api::server::Counters::memory_losses).
    pub(crate) memory_losses: u64,
    /// Whether this member is shutting down. It then rejects handovers from others, and its own do not wait for a busy
    /// script.
    is_stopping: bool,
    /// The layout that begins the next move. `None` if the slots match the goal, or a move is in progress.
    plan: Option<Layout>,
    /// Set while an owner on this member drives a move.
    mover: Option<Mover>,
    /// The response to a chunk for this member itself. It waits for the next wake-up, so that clients get their turn.
    local_ack: Option<ChunkAck>,
    /// A chunk of moving slots that the owner could not accept yet, with its sender.
    postponed: Option<(Address, ChunkMessage)>,
}

/// How one group's values pass from one leader to the next, as far as this member takes part.
#[derive(Debug, Default)]
struct Succession {
    /// Set while this member's new owner waits to serve.
    start: Option<Start>,
    /// Set while this member's owner copies its values to a successor.
    handover: Option<Handover>,
    /// How the last handover ended.
    handed_over: Option<HandoverEnd>,
    /// The values of an earlier owner, kept for the next one.
    retained: Option<RetainedValues>,
    /// Sends `retained` to the leader.
    offer: Option<Sender>,
    /// Values that another member is sending here.
    arrival: Option<Arrival>,
    /// When the owner last accepted a chunk of moving slots.
    imported_at: Option<Nanos>,
    /// The call that logs a layout which the group has missed.
    repair_call: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct HandoverEnd {
    at: Nanos,
    /// False if no candidate accepted the values.
    has_successor: bool,
}

impl Transfers {
    pub(crate) fn new() -> Self {
        Self {
            successions: PerGroup::default(),
            memory_losses: 0,
            is_stopping: false,
            plan: None,
            mover: None,
            local_ack: None,
            postponed: None,
        }
    }

    pub(crate) fn add_group(&mut self, group: GroupId) {
        self.successions.add(group);
    }

    /// Drops the values of a group that has become inactive. It has no slots, so they are only orphans.
    pub(crate) fn forget_group(&mut self, group: GroupId) {
        self.successions[group] = Succession::default();
    }

    pub(crate) fn next_deadline(&self) -> Nanos {
        // A move pauses between its chunks to leave time for clients, and needs a wake-up to continue.
        let pause_ends = self.mover.as_ref().and_then(|mover| mover.paused_until);
        // `Nanos::ZERO` means immediately, and `Nanos::MAX` never.
        if self.local_ack.is_some() { Nanos::ZERO } else { pause_ends.unwrap_or(Nanos::MAX) }
    }

    /// Plans the next move from the current layout towards the goal. The argument is the state of group 0, because only
    /// its log has the goal.
    pub(crate) fn plan_move(&mut self, Ownership { layout, goal, .. }: &Ownership) {
        self.plan = layout.plan(goal);
    }

    /// Takes the next step of every transfer. The server calls it after each event.
    pub(crate) fn advance(&mut self, router: &mut Router) {
        for group in router.owned_groups() {
            let GroupState { owner, ownership, .. } = &mut router.by_group[group];
            // The group's log has a newer layout than the owner serves. The owner can adopt it only while it has its
            // keyspace: not before it has applied the earlier terms, and not while scripts have borrowed it.
            if let Some(owner) = owner
                && owner.transfer.layout.version < ownership.layout.version
                && owner.values().is_some()
            {
                owner.adopt_layout(&ownership.layout);
                // The owner's slots may have changed, and a stream covers the slots that it began with.
                if let Some(handover) = &mut self.successions[group].handover {
                    handover.restart();
                }
            }
            self.advance_start(router, group);
            self.advance_handover(router, group);
        }
        for group in router.groups() {
            self.advance_offer(router, group);
        }

        // A postponed chunk was addressed to the owner of one term, and is dropped if that term has ended. The sender
        // starts a new stream to the next owner.
        if let Some((from, message)) = self.postponed.take()
            && from.epoch == router.by_group[from.group].epoch
        {
            self.on_chunk(router, from.group, from.node, &message);
        }
        self.advance_move(router);
    }

    /// Gives the data groups that this member leads their slots back, if a forced recovery has lost the entries about them.
    pub(crate) fn repair_layouts(&mut self, router: &mut Router) {
        for group in router.owned_groups().filter(|group| *group != FIRST_GROUP) {
            let GroupState { has_begun, ownership, .. } = &router.by_group[group];
            if *has_begun
                && self.successions[group].repair_call.is_none()
                && let Some(layout) = router.layout.missed_by(group, &ownership.layout)
            {
                self.successions[group].repair_call =
                    Some(router.request(group, DurableRequest::Step(Step::Advance(layout))));
            }
        }
    }

    pub(crate) fn wake(&mut self, now: Nanos) {
        if let Some(ack) = self.local_ack.take() {
            self.on_ack(now, &ack);
        }
    }

    /// Handles the result of a request that a transfer has made: a step of a move or of an owner's start, or a
    /// successor's read to catch up. Each part ignores a `call` that is not its own.
    pub(crate) fn on_result(&mut self, router: &mut Router, call: u64, result: DurableResult) {
        let result = match result {
            DurableResult::Step(result) => result,
            DurableResult::NotRun if self.mover.as_ref().is_some_and(|mover| mover.waits_for(call)) => {
                StepResult::Again
            }
            // An error and an unknown outcome both count as a rejection, because a step is idempotent.
            _ => StepResult::Rejected,
        };
        for group in router.groups() {
            self.successions[group].repair_call.take_if(|repair| *repair == call);
            self.on_succession_result(router, group, call, &result);
        }
        if let Some(mover) = &mut self.mover {
            mover.on_result(router.time.now, call, result);
        }
    }

    pub(crate) fn on_ack(&mut self, now: Nanos, ack: &ChunkAck) {
        self.for_each_sender(|sender| sender.on_ack(now, ack));
    }

    /// Fails a handover to `node`. A member that is stopping must not wait for a successor that has stopped too.
    pub(crate) fn on_successor_down(&mut self, group: GroupId, node: NodeId) {
        if let Some(handover) = &mut self.successions[group].handover
            && let Some(sender) = &mut handover.sender
            && sender.to.node == node
        {
            sender.fail();
        }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self, router: &Router) {
        for group in router.groups() {
            let Succession { start, handover, retained, .. } = &self.successions[group];
            let state = &router.by_group[group];
            let stage = state.owner.as_ref().map(|owner| owner.transfer.stage);
            assert_eq!(start.is_some(), stage == Some(Stage::Starting), "an owner starts outside its succession");
            assert!(handover.is_none() || stage.is_some(), "a handover has outlived its owner");
            // Once an owner has served, retained values are older than its own. No later owner may get them.
            let has_served = stage.is_some_and(|stage| stage != Stage::Starting);
            assert!(!has_served || retained.is_none(), "values that an owner has overtaken could still be inherited");
        }
    }

    fn for_each_sender(&mut self, mut work: impl FnMut(&mut Sender)) {
        if let Some(Mover { sender: Some(sender), .. }) = &mut self.mover {
            work(sender);
        }
        for succession in self.successions.iter_mut() {
            if let Some(Handover { sender: Some(sender), .. }) = &mut succession.handover {
                work(sender);
            }
            if let Some(offer) = &mut succession.offer {
                work(offer);
            }
        }
    }
}

/// The timeout after which the other end of a stream is presumed dead.
const STALL_TIMEOUT: Nanos = Nanos::from_secs(3);
