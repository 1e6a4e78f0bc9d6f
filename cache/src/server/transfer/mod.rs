//! Takes values from one owner to another: with their slots (`mover`), or with the leadership (`handover`, `retained`).
//!
//! All work is derived from the current state after each event, so a lost message or a crash needs no path of its own.

mod handover;
#[path = "retained.rs"]
mod legacy;
mod mover;
#[path = "stream.rs"]
mod parcel;

use triune_transport::{GroupId, Nanos, NodeId};

use self::handover::Handover;
pub(super) use self::legacy::RetainedValues;
use self::legacy::{Arrival, Start};
use self::mover::Mover;
use self::parcel::{Address, Sender};
pub(super) use self::parcel::{ChunkMessage, Receipt};
use super::shard::{FIRST, Shard};
use super::{DurableRequest, DurableResult, Effect, Server};
use crate::partition::{Layout, Ownership, Phase, StepResult};

/// The part that concerns all groups.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// The newest in any group's log on this member.
    pub(super) layout: Layout,
    /// Rises whenever this member learns something about slots.
    pub(super) updates: u64,
    pub(super) is_stopping: bool,
    /// The first layout of the next move.
    plan: Option<Layout>,
    mover: Option<Mover>,
    /// The answer to a chunk for this member itself. It waits for the next wake-up, so that clients get their turn.
    local_receipt: Option<Receipt>,
    /// A chunk of moving slots that the owner could not take yet, with its sender.
    postponed: Option<(Address, ChunkMessage)>,
}

/// The part that concerns one group.
#[derive(Debug, Default)]
pub(super) struct Succession {
    ownership: Ownership,
    start: Option<Start>,
    handover: Option<Handover>,
    /// When the last handover ended, and whether it found a successor.
    handed_over: Option<(Nanos, bool)>,
    retained: Option<RetainedValues>,
    /// Sends `retained` to the leader.
    offer: Option<Sender>,
    arrival: Option<Arrival>,
    /// When the owner last took a chunk of moving slots.
    imported_at: Option<Nanos>,
    /// This group's weight when memory is divided.
    weight: u64,
}

impl Transfers {
    pub(super) fn next_deadline(&self) -> Nanos {
        let rest_ends = self.mover.as_ref().and_then(|mover| mover.rests_until);
        if self.local_receipt.is_some() { Nanos::ZERO } else { rest_ends.unwrap_or(Nanos::MAX) }
    }
}

impl Server {
    pub(super) fn set_ownership(&mut self, group: GroupId, ownership: Ownership) {
        let known = &mut self.shards[group].succession.ownership;
        let has_new_layout = known.layout.version != ownership.layout.version;
        if ownership.layout.version > self.transfers.layout.version {
            self.map.clone_from(&ownership.layout.map);
            self.transfers.layout.clone_from(&ownership.layout);
        }
        *known = ownership;
        let Ownership { layout, goal, .. } = &self.shards[FIRST].succession.ownership;
        self.transfers.plan = layout.plan(goal);
        self.transfers.updates += 1;
        self.retry_unsent_calls();
        if has_new_layout {
            self.share_memory();
            self.on_durable_ready(None);
        }
    }

    /// The source has applied this layout. If it is `Released`, commands need not wait until this member has it on
    /// disk.
    pub(super) fn infer_release(&mut self, version: u64) {
        let Transfers { layout, updates, .. } = &mut self.transfers;
        if version == layout.version + 1 && layout.phase() == Phase::Importing {
            *layout = layout.next();
            *updates += 1;
            self.map.clone_from(&layout.map);
        }
    }

    /// The first owner chooses the classes, so no command can be routed before it.
    pub(super) fn awaits_first_owner(&self) -> bool {
        self.settings.keeps_values && self.shards[FIRST].succession.ownership.owner_number == 0
    }

    pub(super) fn advance_transfers(&mut self) {
        for group in self.groups() {
            let Shard { owner, succession, .. } = &mut self.shards[group];
            if let Some(owner) = owner
                && owner.transfer.layout.version < succession.ownership.layout.version
                && owner.values().is_some()
            {
                owner.follow(&succession.ownership.layout);
                succession.handover.iter_mut().for_each(Handover::restart);
            }
            self.advance_start(group);
            self.advance_handover(group);
            self.advance_offer(group);
        }
        if let Some((from, message)) = self.transfers.postponed.take()
            && from.epoch == self.shards[from.group].epoch
        {
            self.on_chunk(from.group, from.node, &message);
        }
        self.advance_move();
    }

    pub(super) fn wake_transfers(&mut self) {
        if let Some(receipt) = self.transfers.local_receipt.take() {
            self.on_receipt(&receipt);
        }
    }

    /// Takes the result of a request that no connection has made.
    pub(super) fn on_own_result(&mut self, call: u64, result: DurableResult) {
        let result = if let DurableResult::Step(result) = result { result } else { StepResult::Refused };
        self.groups().for_each(|group| self.on_succession_result(group, call, &result));
        if let Some(mover) = &mut self.transfers.mover {
            mover.on_result(self.time.now, call, result);
        }
    }

    pub(super) fn on_receipt(&mut self, receipt: &Receipt) {
        let now = self.time.now;
        self.for_each_sender(|sender| sender.on_receipt(now, receipt));
    }

    /// A member that is stopping must not wait for a successor that has stopped too.
    pub(super) fn on_successor_down(&mut self, group: GroupId, node: NodeId) {
        let sender = self.shards[group].succession.handover.as_mut().and_then(|handover| handover.sender.as_mut());
        sender.into_iter().filter(|sender| sender.to.node == node).for_each(Sender::fail);
    }

    /// Divides `maxmemory` among the owners on this member.
    pub(super) fn share_memory(&mut self) {
        for group in self.groups() {
            let incoming = self.transfers.layout.moving.filter(|span| span.group() == group);
            let slots = incoming
                .map_or_else(|| self.map.slots_of(group), |span| self.map.with(span).slots_of(group))
                .count() as u64;
            self.shards[group].succession.weight = if slots == 0 { 0 } else { slots + BASE_WEIGHT };
        }
        self.configure_owners();
    }

    /// Returns the group's part of `maxmemory` in the durable class, or 0 for no limit.
    ///
    /// # Panics
    /// If the group cannot hold slots.
    pub fn durable_bytes_max(&self, group: GroupId) -> u64 {
        self.memory_share(group, |_| true)
    }

    /// The group's part of `maxmemory`, if it is divided among the groups that `shares`.
    pub(super) fn memory_share(&self, group: GroupId, shares: fn(&Shard) -> bool) -> u64 {
        let weight = self.shards[group].succession.weight;
        let others = self.groups().filter(|other| *other != group).map(|other| &self.shards[other]);
        let others: u64 = others.filter(|shard| shares(shard)).map(|shard| shard.succession.weight).sum();
        if weight == 0 || others == 0 {
            self.settings.maxmemory
        } else {
            self.settings.maxmemory.div_ceil(weight + others) * weight
        }
    }

    /// Records the replies that the members have not confirmed. Call it before values leave the owner.
    pub(super) fn note_unanswered(&mut self, group: GroupId) {
        let Shard { owner: Some(owner), downlinks, .. } = &mut self.shards[group] else { return };
        let sent = downlinks.iter().flat_map(|(node, link)| link.unconfirmed_calls().map(|call| (*node, call)));
        owner.note_unanswered(&self.time, sent);
    }

    fn request(&mut self, group: GroupId, request: DurableRequest) -> u64 {
        self.sequence += 1;
        self.effects.push(Effect::Durable(self.sequence, group, request));
        self.sequence
    }

    fn new_stream(&mut self) -> u64 {
        self.sequence += 1;
        self.settings.seed.wrapping_add(self.sequence) ^ self.settings.node.0.rotate_left(32)
    }

    fn for_each_sender(&mut self, mut work: impl FnMut(&mut Sender)) {
        self.transfers.mover.iter_mut().flat_map(|mover| &mut mover.sender).for_each(&mut work);
        for group in self.groups() {
            let Succession { handover, offer, .. } = &mut self.shards[group].succession;
            handover.iter_mut().flat_map(|handover| &mut handover.sender).chain(offer).for_each(&mut work);
        }
    }
}

/// Added to a group's number of slots, so that a group with a single busy slot has room for it.
const BASE_WEIGHT: u64 = 1024;
/// The silence after which the other end of a stream is presumed gone.
const STALL_TIMEOUT: Nanos = Nanos::from_secs(3);
