//! Carries the queue's messages between groups, and adds up its figures. See `triune_mq::Shard`.
//!
//! ```text
//! group A applies an entry ─▶ A's outbox, on every member ─▶ B's leader proposes Deliver ─▶ B applies the messages
//!                             A's leader proposes Trim, and the member that the client called answers ◀──┘
//! ```
//! Every member has a replica of every group, so a leader finds the messages for its group in its own memory. Nothing
//! here is durable: after a crash or an election, the next leader finds the same messages.

use std::collections::BTreeMap;

use triune_mq::{Positions, Queue, SHARDS_MAX};
use triune_transport::{GroupId, Nanos};

use super::State;
use super::group::Group;
use crate::member::api::FIRST_GROUP;
use crate::member::queues::{ToLane, Turn};
use crate::member::stores::mq::{MqStore, Op};

#[derive(Debug, Default)]
pub(super) struct Relay {
    /// By sender and receiver: the time for another proposal, unless the receiver's count of messages changes first.
    /// A group's proposals about its own outbox have its number twice.
    proposed: BTreeMap<(GroupId, GroupId), (Nanos, u64)>,
    quota_bytes: u64,
    was_over_quota: bool,
}

impl Relay {
    pub(super) fn new(quota_bytes: u64) -> Self {
        Self { quota_bytes, ..Self::default() }
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.proposed.values().map(|(again_at, _)| *again_at).min()
    }

    /// Proposes what this member can for one group's outbox. Returns the receipts, if a client waits for them.
    fn serve(&mut self, turn: &mut Turn<'_>, from: &Group, groups: &[Group]) -> Option<Positions> {
        let queues: Vec<&Queue> = shards(groups).map(|group| store(group).queue()).collect();
        let sender = store(from).queue();
        for to in shards(groups).filter(|to| to.id != from.id) {
            self.propose(turn, from.id, to, || sender.delivery_for(to.id.0, store(to).queue()).map(Op::Deliver));
        }
        let receipts = sender.receipts(&queues);
        self.propose(turn, from.id, from, || sender.can_trim(&receipts).then(|| Op::Trim(receipts.clone())));
        store(from).awaits_receipts().then_some(receipts)
    }

    fn propose(&mut self, turn: &mut Turn<'_>, from: GroupId, to: &Group, op: impl FnOnce() -> Option<Op>) {
        let received = store(to).queue().received_from(from.0);
        if to.established
            && self.proposed.get(&(from, to.id)).is_none_or(|(_, before)| *before != received)
            && let Some(op) = op()
        {
            self.proposed.insert((from, to.id), (turn.now.after(PROPOSE_EVERY), received));
            turn.push_lane(to.id, ToLane::Propose { epoch: to.role.epoch, op: op.into() });
        }
    }
}

impl State {
    /// Runs at the end of each turn, if there are several groups.
    pub(super) fn relay(&mut self, turn: &mut Turn<'_>) {
        // Until the cluster has formed, the number of groups is only this member's setting.
        let count = self.system().tables.groups.min(SHARDS_MAX);
        self.relay.proposed.retain(|_, (again_at, _)| *again_at > turn.now);
        if let Some(first) = self.groups.first().filter(|first| count > 1 && store(first).shard().is_none()) {
            self.relay.propose(turn, FIRST_GROUP, first, || Some(Op::Spread(count)));
        }
        let senders = shards(&self.groups).filter(|it| store(it).queue().has_messages() || store(it).awaits_receipts());
        let awaited = senders.filter_map(|from| Some((from.id, self.relay.serve(turn, from, &self.groups)?)));
        for (id, receipts) in awaited.collect::<Vec<_>>() {
            self.run(turn, id, |group, _| group.with_store(|store, cx| MqStore::on_receipts(store, cx, &receipts)));
        }
        if self.relay.was_over_quota != self.is_queue_over_quota() {
            self.report_progress(turn);
        }
    }

    /// Returns whether the queue is over its quota, and notes that the edge is about to learn it.
    pub(super) fn publish_quota(&mut self) -> bool {
        self.relay.was_over_quota = self.is_queue_over_quota();
        self.relay.was_over_quota
    }

    fn is_queue_over_quota(&self) -> bool {
        shards(&self.groups).map(|group| store(group).queue().stats().stored_bytes).sum::<u64>()
            >= self.relay.quota_bytes
    }
}

fn shards(groups: &[Group]) -> impl Iterator<Item = &Group> {
    groups.iter().take(SHARDS_MAX as usize)
}

fn store(group: &Group) -> &MqStore {
    group.stores.get().expect("every group has the queue")
}

/// The time after which a delivery counts as lost, and between two trims.
const PROPOSE_EVERY: Nanos = Nanos::from_millis(250);
