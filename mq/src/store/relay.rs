//! Carries the queue's messages between groups. See [`GroupLayout`](crate::GroupLayout).
//!
//! ```text
//! group A applies an entry ─▶ A's outbox ─▶ B's leader proposes Deliver ─▶ B applies the messages
//!          A's leader proposes Trim, and the member that the client called answers ◀──┘
//! ```
//! Every member has the global groups, so B's leader finds their messages in its own memory. The leader of a data group
//! offers its messages to B's leader instead, and publishes what it has received, because few members can see that.
//!
//! Nothing here is durable: after a crash or an election, the next leader finds the same messages.

use std::collections::BTreeMap;

use triune_member::api::FIRST_GROUP;
use triune_member::placement::{DATA_GROUPS_MAX, FIRST_DATA_GROUP, is_data_group};
use triune_member::store::Groups;
use triune_transport::{GroupId, Nanos};

use super::{MqStore, Op};
use crate::queue::groups::outbox::TOPICS;
use crate::{GLOBAL_GROUPS_MAX, Positions};

const _: () = assert!(FIRST_DATA_GROUP.0 == crate::FIRST_DATA_GROUP && DATA_GROUPS_MAX == crate::DATA_GROUPS_MAX);

#[derive(Debug, Default)]
pub(super) struct Relay {
    /// By sender and receiver: the time for another proposal, unless the receiver's count of messages changes first.
    /// A group's proposals about its own outbox have its number twice.
    proposed: BTreeMap<(GroupId, GroupId), (Nanos, u64)>,
    /// What each data group has received, according to its leader.
    pub(super) heard: BTreeMap<GroupId, Positions>,
}

impl Relay {
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.proposed.values().map(|(again_at, _)| *again_at).min()
    }
}

/// Proposes what this member can for each outbox, and answers the clients whose messages have arrived.
pub(super) fn run(groups: &mut impl Groups<MqStore>) {
    let Some(first) = groups.get(FIRST_GROUP) else { return };
    let (now, count, data_count) = (groups.now(), groups.count().min(GLOBAL_GROUPS_MAX), groups.data_groups());
    // A local replica of a data group may be far behind, but a leader's is never.
    let received = |group: u32, stream| {
        let heard = first.relay.heard.get(&GroupId(group)).filter(|_| !groups.leads(GroupId(group)));
        let own = groups.get(GroupId(group)).map_or(0, |store| store.queue.received(stream));
        own.max(heard.map_or(0, |heard| heard.get(stream)))
    };
    let (mut proposals, mut awaited, mut sent) = (Vec::new(), Vec::new(), BTreeMap::new());
    let mut propose = |from: GroupId, to: GroupId, op: &dyn Fn() -> Option<Op>| {
        let progress = received(to.0, from.0) + if from == to { 0 } else { received(to.0, TOPICS) };
        let earlier = || first.relay.proposed.get(&(from, to)).filter(|(again_at, _)| *again_at > now);
        if sent.get(&(from, to)).or_else(earlier).is_none_or(|(_, before)| *before != progress)
            && let Some(op) = op()
        {
            sent.insert((from, to), (now.after(PROPOSE_EVERY), progress));
            proposals.push((to, op));
        }
    };
    if groups.leads(FIRST_GROUP) {
        if count > 1 && first.layout().is_none() {
            propose(FIRST_GROUP, FIRST_GROUP, &|| Some(Op::Spread(count)));
        } else if first.queue.can_grow_to(data_count) {
            propose(FIRST_GROUP, FIRST_GROUP, &|| Some(Op::Grow(data_count)));
        }
    }
    let hosted = Vec::from_iter(groups.hosted_data_groups());
    let stores = (0..count).map(GroupId).chain(hosted.iter().copied()).filter_map(|id| Some((id, groups.get(id)?)));
    for (from, store) in stores.filter(|(_, store)| store.queue.has_messages() || store.awaits_receipts()) {
        let sender = &store.queue;
        for to in sender.layout().others().map(GroupId).filter(|to| sender.has_messages_for(to.0)) {
            if groups.leads(if is_data_group(from) { from } else { to }) {
                propose(from, to, &|| sender.delivery_for(to.0, |stream| received(to.0, stream)).map(Op::Deliver));
            }
        }
        let receipts = sender.receipts(received);
        if groups.leads(from) {
            propose(from, from, &|| sender.can_trim(&receipts).then(|| Op::Trim(receipts.clone())));
        }
        let topics = BTreeMap::from_iter(store.concerned_groups().map(|group| (group, received(group, TOPICS))));
        awaited.extend(store.awaits_receipts().then_some((from, receipts, topics)));
    }
    if !sent.is_empty() || first.relay.next_deadline().is_some_and(|again_at| again_at <= now) {
        groups.update(FIRST_GROUP, |first, _| {
            first.relay.proposed.retain(|_, (again_at, _)| *again_at > now);
            first.relay.proposed.extend(sent);
        });
    }
    for &group in &hosted {
        if groups.get(group).is_some_and(|store| store.cross_group.hosted != hosted.len()) {
            groups.update(group, |store, _| store.cross_group.hosted = hosted.len());
        }
    }
    for (group, op) in proposals {
        if groups.leads(group) { groups.propose(group, op) } else { groups.offer(group, op) }
    }
    awaited.into_iter().for_each(|(group, receipts, topics)| {
        groups.update(group, |store, cx| store.on_receipts(cx, &receipts, &topics))
    });
}

/// The time after which a delivery counts as lost, and between two trims.
const PROPOSE_EVERY: Nanos = Nanos::from_millis(250);
