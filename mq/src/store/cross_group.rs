//! Delays the operations and responses of one `MqStore` that depend on the queue's other groups.
//!
//! Group 0 changes topics, and sends each change to all others. The store calls `check_in_group` before it applies an
//! operation, and one of the `after_` methods afterwards.
//!
//! An operation can send messages to other groups through the queue's outbox, and `relay` carries them. A client must
//! find the effect of its request in every group, so its response waits here until the receipts cover what was sent.
//!
//! Nothing in this file is replicated. Only the member that the client called has a ticket for an entry.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_member::store::{Context, Origin, Setup, Step, Ticket};
use triune_transport::Nanos;

use super::{MqStore, Op, QueueReply};
use crate::queue::groups::outbox::TOPICS;
use crate::transaction::{Action, LocalState};
use crate::{Delivery, Positions, consumer_group};

/// The role of one store among the groups, and its responses that wait for other groups.
#[derive(Debug)]
pub(super) struct CrossGroup {
    /// Whether this is group 0, which changes topics and has the coordinators. A data group has only partitions.
    pub(super) is_first: bool,
    /// How many data groups share this member's memory with this one, including itself.
    pub(super) hosted: usize,
    /// Each waiting response, with what had been sent when its operation was applied.
    undelivered: BTreeMap<Ticket, (Positions, QueueReply)>,
    /// The tickets in `undelivered` that have changed topics.
    topic_changes: BTreeMap<Ticket, TopicWait>,
    /// The position that each [`Query::Arrival`](super::Query::Arrival) waits for.
    arrivals: BTreeMap<Ticket, u64>,
}

/// Lets a topic change complete before all groups have it. A data group without a quorum must delay only the changes of
/// its own topics.
#[derive(Debug)]
struct TopicWait {
    /// Until this time, the response waits for all groups, because any of them may have to send dead letters to the
    /// topic. `None` once the time has passed.
    all_until: Option<Nanos>,
    /// The groups that the response waits for in any case: those with a partition of the topics.
    concerned: BTreeSet<u32>,
}

impl CrossGroup {
    pub(super) fn new(setup: &Setup) -> Self {
        Self {
            is_first: setup.group == FIRST_GROUP,
            hosted: 0,
            undelivered: BTreeMap::new(),
            topic_changes: BTreeMap::new(),
            arrivals: BTreeMap::new(),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.topic_changes.values().filter_map(|wait| wait.all_until).min()
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.undelivered.retain(|ticket, _| !tickets.contains(ticket));
        self.topic_changes.retain(|ticket, _| !tickets.contains(ticket));
        self.arrivals.retain(|ticket, _| !tickets.contains(ticket));
    }
}

impl MqStore {
    pub(crate) fn awaits_receipts(&self) -> bool {
        !self.cross_group.undelivered.is_empty()
    }

    /// Lists the groups that the waiting topic changes concern.
    pub(super) fn concerned_groups(&self) -> impl Iterator<Item = u32> {
        self.cross_group.topic_changes.values().flat_map(|wait| wait.concerned.iter().copied())
    }

    /// Sends the responses whose messages have arrived.
    ///
    /// `topics` says how many topic changes each [concerned group](Self::concerned_groups) has received.
    pub(crate) fn on_receipts(&mut self, cx: &mut Context<Self>, receipts: &Positions, topics: &BTreeMap<u32, u64>) {
        let CrossGroup { undelivered, topic_changes, .. } = &mut self.cross_group;
        for wait in topic_changes.values_mut() {
            if wait.all_until.is_some_and(|until| until <= cx.now) {
                wait.all_until = None;
            }
        }

        // A response is due when all its messages have arrived. After the wait for all groups, a topic change is also
        // due when the groups that it concerns have it.
        let is_due = |ticket: &Ticket, (sent, _): &mut (Positions, QueueReply)| {
            let has_arrived = |group: &u32| topics.get(group).is_some_and(|count| *count >= sent.get(TOPICS));
            let is_enough = |wait: &TopicWait| wait.all_until.is_none() && wait.concerned.iter().all(has_arrived);
            receipts.cover(sent) || topic_changes.get(ticket).is_some_and(is_enough)
        };
        let due: Vec<_> = undelivered.extract_if(.., is_due).collect();
        for (ticket, (_, reply)) in due {
            topic_changes.remove(&ticket);
            cx.reply(ticket, Ok(reply));
        }
    }

    /// Completes a query that waits for the messages up to `sent`, or returns `None` and completes it later.
    pub(super) fn await_receipts(&mut self, ticket: Ticket, sent: Positions) -> Option<QueueReply> {
        // Messages leave the outbox only after they have arrived, so an empty one leaves nothing to wait for.
        if !self.queue.has_messages() {
            return Some(QueueReply::Delivered);
        }
        self.cross_group.undelivered.insert(ticket, (sent, QueueReply::Delivered));
        None
    }

    /// Completes a query for the subtransaction at `position` in the stream from group 0. If that has not arrived,
    /// returns `None` and responds later.
    pub(super) fn await_arrival(&mut self, ticket: Ticket, position: u64) -> Option<QueueReply> {
        let offsets = self.queue.arrival(position);
        if offsets.is_none() {
            self.cross_group.arrivals.insert(ticket, position);
        }
        offsets.map(QueueReply::Arrival)
    }

    /// Completes the queries whose subtransactions have arrived by now.
    pub(super) fn complete_arrivals(&mut self, cx: &mut Context<Self>) {
        self.cross_group.arrivals.retain(|ticket, position| {
            let Some(offsets) = self.queue.arrival(*position) else { return true };
            cx.reply(*ticket, Ok(QueueReply::Arrival(offsets)));
            false
        });
    }

    /// Checks that this group can apply the operation now. The Kafka API retries one that is rejected as `Busy`.
    pub(super) fn check_in_group(&self, origin: &Origin, op: &Op) -> Result<(), RequestError> {
        let queue = &self.queue;
        let is_first = self.cross_group.is_first;
        // The order of the arms matters: each exempts its operations from the waits below it.
        let must_wait = match op {
            Op::CreateTopics(_) | Op::AlterTopics(_) | Op::DeleteTopics(_) | Op::Txn(_) | Op::Grow(_) if !is_first => {
                return Err(RequestError::Invalid("only group 0 changes topics".into()));
            }
            // A backup freezes the queue, so that its views of all groups are consistent. The operations in this arm
            // and the next continue meanwhile. For a cross-store transaction that depends on its steps, so `check_txn`
            // decides.
            Op::Produce(_) | Op::ProduceAs(..) | Op::Txn(_) | Op::Clean(_) | Op::Freeze { .. } => false,
            Op::Tier(_) => false,
            _ if queue.is_frozen(origin.stamp_ms) => true,
            // A data group learns its own number from the first messages that are delivered to it. All
            // other operations wait until then.
            Op::Deliver(_) => false,
            _ if !is_first && !queue.is_sharded() => true,
            // The remaining operations wait only if they would add to a full outbox.
            Op::CreateTopics(topics) => queue.outbox_is_full() || queue.is_deleting(topics),
            Op::AlterTopics(_) | Op::DeleteTopics(_) | Op::Release(_) => queue.outbox_is_full(),
            Op::Share(op) => queue.outbox_is_full() && op.may_send(),
            // Clients delete a share group with this operation, and that sends a message to every other group.
            Op::ConsumerGroup(op) => {
                queue.outbox_is_full() && matches!(&**op, consumer_group::Op::Delete(id) if queue.has_share_group(id))
            }
            Op::Transaction(op) => {
                queue.outbox_is_full() && matches!(op.action, Action::AddPartitions(_) | Action::AddConsumerGroup(_))
            }
            _ => false,
        };
        if must_wait { Err(RequestError::Busy) } else { Ok(()) }
    }

    /// Delays the response until the other groups have applied all messages so far. Earlier messages count too, because
    /// the operation may be a retry of one whose response was lost.
    pub(super) fn after_delivery(&mut self, origin: &Origin, reply: QueueReply) -> Step<QueueReply> {
        self.after_receipts(origin, self.queue.sent(), reply)
    }

    /// Like [`Self::after_delivery`], for an operation that has changed the topics with these names, or tried to.
    pub(super) fn after_topic_change(
        &mut self,
        now: Nanos,
        origin: &Origin,
        names: &[String],
        reply: QueueReply,
    ) -> Step<QueueReply> {
        if let (Some(ticket), QueueReply::Topics(results)) = (origin.ticket, &reply)
            && self.queue.has_messages()
        {
            // A deleted topic is only in the results, and one whose change has failed is only in the queue.
            let existing = names.iter().filter_map(|name| self.queue.topic(name));
            let topics = results.iter().flatten().cloned().chain(existing);
            let groups = topics.flat_map(|topic| topic.groups());
            // Group 0 is the sender, and has the change already.
            let concerned = groups.filter(|group| *group != 0).collect();
            let all_until = Some(now.after(UNCONCERNED_WAIT_MAX));
            self.cross_group.topic_changes.insert(ticket, TopicWait { all_until, concerned });
        }
        self.after_delivery(origin, reply)
    }

    /// Delays the response until the other groups have applied these messages.
    pub(super) fn after_receipts(&mut self, origin: &Origin, sent: Positions, reply: QueueReply) -> Step<QueueReply> {
        let Some(ticket) = origin.ticket.filter(|_| !sent.is_empty()) else { return Step::Done(reply) };
        self.cross_group.undelivered.insert(ticket, (sent, reply));
        Step::Deferred
    }

    /// Publishes to the members without a replica what this data group has received.
    pub(super) fn publish_receipts(&self, cx: &mut Context<Self>) {
        if !self.cross_group.is_first {
            cx.publish(self.queue.all_received().encode_to_vec().into());
        }
    }

    pub(super) fn deliver(&mut self, delivery: &Delivery, stamp_ms: u64) -> QueueReply {
        let mut local =
            LocalState { queue: &mut self.queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
        let deleted_topics = delivery.apply(&mut local, &mut self.transactions.coordinator);
        for topic in &deleted_topics {
            self.topic_deleted(topic);
        }
        QueueReply::Layout(self.queue.layout())
    }

    pub(super) fn trim(&mut self, receipts: &Positions) -> QueueReply {
        self.queue.trim(receipts);
        QueueReply::Layout(self.queue.layout())
    }
}

/// How long a topic change waits for the groups that it does not concern. A delivery to a group that has a leader takes
/// far less.
const UNCONCERNED_WAIT_MAX: Nanos = Nanos::from_secs(1);
