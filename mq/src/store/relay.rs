//! Carries the queue's messages between groups. A group keeps what it has sent in its replicated outbox. `Deliver` logs
//! messages in the receiver, and `Trim` removes them from the outbox once receipts show that the receiver has applied
//! them.
//!
//! ```text
//! group A applies an entry ─▶ A's outbox ─▶ A's leader offers Deliver to B's leader ─▶ B applies the messages
//!                            A's leader proposes Trim, and the member that the client called replies ◀──┘
//! ```
//! B's leader may have no replica of A, so A's leader carries the messages. The leader of a data group tells all members
//! how many messages it has received. Every member can see that for group 0 in its own replica.
//!
//! At the end of a turn with work, the member calls [`run`] with the stores of all its groups.
//!
//! Nothing here is durable: after a crash or an election, the next leader finds the same messages.

use std::collections::BTreeMap;

use triune_member::api::FIRST_GROUP;
use triune_member::placement::{DATA_GROUPS_MAX, FIRST_DATA_GROUP};
use triune_member::store::Groups;
use triune_transport::{GroupId, Nanos};

use super::{MqStore, Op};
use crate::Positions;
use crate::queue::groups::outbox::TOPICS;

const _: () = assert!(FIRST_DATA_GROUP.0 == crate::FIRST_DATA_GROUP && DATA_GROUPS_MAX == crate::DATA_GROUPS_MAX);

/// What this member remembers between two rounds. The store of group 0 keeps it.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// The recent proposals, which are not retried yet.
    proposed: BTreeMap<Route, Attempt>,
    /// What each data group has received, according to its leader.
    pub(super) reported: BTreeMap<GroupId, Positions>,
}

/// A sender and a receiver. A group's proposals about its own outbox have its number twice.
type Route = (GroupId, GroupId);

/// The last proposal on a route.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// The time for another proposal, unless `progress` changes first.
    retry_at: Nanos,
    /// How many messages the receiver had when it was made.
    progress: u64,
}

/// One call of [`run`] while it reads the stores. It collects what must be done afterwards.
struct Round<'a, G> {
    groups: &'a G,
    relay: &'a Relay,
    now: Nanos,
    findings: Findings,
}

#[derive(Default)]
struct Findings {
    /// Each operation with the group whose log it is for.
    proposals: Vec<(GroupId, Op)>,
    attempts: BTreeMap<Route, Attempt>,
    receipts: Vec<Receipts>,
}

/// How far the messages of a group have arrived, for its responses that wait.
struct Receipts {
    sender: GroupId,
    positions: Positions,
    /// How many topic changes have arrived, in each group that a waiting topic change must reach.
    topics: BTreeMap<u32, u64>,
}

impl Relay {
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.proposed.values().map(|attempt| attempt.retry_at).min()
    }
}

/// Proposes what this member can for each outbox, and responds to the clients whose messages have arrived.
pub(super) fn run(groups: &mut impl Groups<MqStore>) {
    let Some(first) = groups.get(FIRST_GROUP) else { return };
    let now = groups.now();
    let hosted: Vec<_> = groups.hosted_data_groups().collect();

    let mut round = Round { groups: &*groups, relay: &first.relay, now, findings: Findings::default() };
    if groups.leads(FIRST_GROUP) {
        round.add_groups(first);
    }
    for sender in [FIRST_GROUP].into_iter().chain(hosted.iter().copied()) {
        if let Some(store) = groups.get(sender) {
            round.visit_outbox(sender, store);
        }
    }
    let Findings { proposals, attempts, receipts } = round.findings;

    let has_expired_attempts = first.relay.next_deadline().is_some_and(|retry_at| retry_at <= now);
    if !attempts.is_empty() || has_expired_attempts {
        groups.update(FIRST_GROUP, |first, _| {
            first.relay.proposed.retain(|_, attempt| attempt.retry_at > now);
            first.relay.proposed.extend(attempts);
        });
    }
    // The data groups of a member share its memory, and no store can count them by itself.
    for &group in &hosted {
        if groups.get(group).is_some_and(|store| store.cross_group.hosted != hosted.len()) {
            groups.update(group, |store, _| store.cross_group.hosted = hosted.len());
        }
    }
    for (group, op) in proposals {
        if groups.leads(group) { groups.propose(group, op) } else { groups.offer(group, op) }
    }
    for Receipts { sender, positions, topics } in receipts {
        groups.update(sender, |store, cx| store.on_receipts(cx, &positions, &topics));
    }
}

impl<G: Groups<MqStore>> Round<'_, G> {
    /// Proposes that the queue uses the data groups that were added to the cluster.
    fn add_groups(&mut self, first: &MqStore) {
        let data_count = self.groups.data_group_count();
        if first.queue.can_grow_to(data_count) {
            self.propose(FIRST_GROUP, FIRST_GROUP, |_| Some(Op::Grow(data_count)));
        }
    }

    /// Proposes the deliveries and the trim of one group's outbox if this member leads it, and collects its receipts.
    fn visit_outbox(&mut self, from: GroupId, store: &MqStore) {
        let sender = &store.queue;
        if !sender.has_messages() && !store.awaits_receipts() {
            return;
        }

        let positions = sender.receipts(|group, stream| self.received(group, stream));
        if self.groups.leads(from) {
            for to in sender.layout().others().filter(|to| sender.has_messages_for(*to)) {
                self.propose(from, GroupId(to), |round| {
                    sender.delivery_for(to, |stream| round.received(to, stream)).map(Op::Deliver)
                });
            }
            self.propose(from, from, |_| sender.can_trim(&positions).then(|| Op::Trim(positions.clone())));
        }
        if store.awaits_receipts() {
            let topics = store.concerned_groups().map(|group| (group, self.received(group, TOPICS))).collect();
            self.findings.receipts.push(Receipts { sender: from, positions, topics });
        }
    }

    /// Adds the operation that `make` returns, unless an earlier proposal on this route may still be in flight.
    fn propose(&mut self, from: GroupId, to: GroupId, make: impl FnOnce(&Self) -> Option<Op>) {
        let route = (from, to);
        // `progress` rises when a proposal has taken effect, and the next one may then follow immediately. A delivery
        // can also carry topic changes. A route from a group to itself represents a trim, or a change of the layout.
        let topic_changes = if from == to { 0 } else { self.received(to.0, TOPICS) };
        let progress = self.received(to.0, from.0) + topic_changes;
        let earlier = || self.relay.proposed.get(&route).filter(|attempt| attempt.retry_at > self.now);
        let last = self.findings.attempts.get(&route).or_else(earlier);
        if last.is_some_and(|attempt| attempt.progress == progress) {
            return;
        }

        let Some(op) = make(self) else { return };
        self.findings.attempts.insert(route, Attempt { retry_at: self.now.after(retry_interval(&op)), progress });
        self.findings.proposals.push((to, op));
    }

    /// Returns how many messages of a stream `group` has applied, as far as this member knows.
    fn received(&self, group: u32, stream: u32) -> u64 {
        let group = GroupId(group);
        // A local replica of a data group may be far behind, but a leader's is never.
        let reported = self.relay.reported.get(&group).filter(|_| !self.groups.leads(group));
        let own = self.groups.get(group).map_or(0, |store| store.queue.received(stream));
        own.max(reported.map_or(0, |reported| reported.get(stream)))
    }
}

/// A large delivery waits longer, because its copies would otherwise fill a slow link.
fn retry_interval(op: &Op) -> Nanos {
    let Op::Deliver(delivery) = op else { return PROPOSE_EVERY };
    PROPOSE_EVERY.after(Nanos(delivery.bytes() as u64 * NANOS_PER_BYTE))
}

/// The transfer time at 4 Mbit/s.
const NANOS_PER_BYTE: u64 = 2_000;
/// The time after which a small delivery counts as lost, and between two trims.
const PROPOSE_EVERY: Nanos = Nanos::from_millis(250);
