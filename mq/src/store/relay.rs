//! Carries the queue's messages between groups. See [`Shard`](crate::Shard).
//!
//! ```text
//! group A applies an entry ─▶ A's outbox, on every member ─▶ B's leader proposes Deliver ─▶ B applies the messages
//!                             A's leader proposes Trim, and the member that the client called answers ◀──┘
//! ```
//! Every member has a replica of every group, so a leader finds the messages for its group in its own memory. Nothing
//! here is durable: after a crash or an election, the next leader finds the same messages.

use std::collections::BTreeMap;

use triune_member::api::FIRST_GROUP;
use triune_member::store::Groups;
use triune_transport::{GroupId, Nanos};

use super::{MqStore, Op};
use crate::{Queue, SHARDS_MAX};

/// By sender and receiver: the time for another proposal, unless the receiver's count of messages changes first.
/// A group's proposals about its own outbox have its number twice.
#[derive(Debug, Default)]
pub(super) struct Relay(BTreeMap<(GroupId, GroupId), (Nanos, u64)>);

impl Relay {
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.0.values().map(|(again_at, _)| *again_at).min()
    }
}

/// Proposes what this member can for each outbox, and answers the clients whose messages have arrived.
pub(super) fn run(groups: &mut impl Groups<MqStore>) {
    let Some(first) = groups.get(FIRST_GROUP) else { return };
    let (now, count) = (groups.now(), groups.count().min(SHARDS_MAX));
    let (mut proposals, mut awaited, mut sent) = (Vec::new(), Vec::new(), BTreeMap::new());
    let mut propose = |from: GroupId, (to, store): (GroupId, &MqStore), op: &dyn Fn() -> Option<Op>| {
        let received = store.queue.received_from(from.0);
        let last =
            sent.get(&(from, to)).or_else(|| first.relay.0.get(&(from, to)).filter(|(again_at, _)| *again_at > now));
        if groups.leads(to)
            && last.is_none_or(|(_, before)| *before != received)
            && let Some(op) = op()
        {
            sent.insert((from, to), (now.after(PROPOSE_EVERY), received));
            proposals.push((to, op));
        }
    };
    if count > 1 && first.shard().is_none() {
        propose(FIRST_GROUP, (FIRST_GROUP, first), &|| Some(Op::Spread(count)));
    }
    let shards = || (0..SHARDS_MAX).map(GroupId).map_while(|id| Some((id, groups.get(id)?)));
    for (from, store) in shards().filter(|(_, store)| store.queue.has_messages() || store.awaits_receipts()) {
        let (sender, queues): (_, Vec<&Queue>) = (&store.queue, shards().map(|(_, store)| &store.queue).collect());
        for (to, receiver) in shards().filter(|(to, _)| *to != from) {
            propose(from, (to, receiver), &|| sender.delivery_for(to.0, &receiver.queue).map(Op::Deliver));
        }
        let receipts = sender.receipts(&queues);
        propose(from, (from, store), &|| sender.can_trim(&receipts).then(|| Op::Trim(receipts.clone())));
        awaited.extend(store.awaits_receipts().then_some((from, receipts)));
    }
    if !sent.is_empty() || first.relay.next_deadline().is_some_and(|again_at| again_at <= now) {
        groups.update(FIRST_GROUP, |first, _| {
            first.relay.0.retain(|_, (again_at, _)| *again_at > now);
            first.relay.0.extend(sent);
        });
    }
    proposals.into_iter().for_each(|(group, op)| groups.propose(group, op));
    awaited
        .into_iter()
        .for_each(|(group, receipts)| groups.update(group, |store, cx| store.on_receipts(cx, &receipts)));
}

/// The time after which a delivery counts as lost, and between two trims.
const PROPOSE_EVERY: Nanos = Nanos::from_millis(250);
