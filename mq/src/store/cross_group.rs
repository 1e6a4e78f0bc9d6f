//! The store as one group among several: the operations that must wait, and the answers that wait for other groups.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use triune_member::api::{FIRST_GROUP, Refusal};
use triune_member::placement::is_data_group;
use triune_member::store::{Context, Origin, Setup, Step, Ticket};
use triune_transport::Nanos;

use super::{MqStore, Op, QueueReply};
use crate::queue::groups::outbox::TOPICS;
use crate::transaction::{Action, Participants};
use crate::{Delivery, GLOBAL_GROUPS_MAX, GroupLayout, Positions, consumer_group};

#[derive(Debug)]
pub(super) struct CrossGroup {
    pub(super) is_first: bool,
    pub(super) is_data: bool,
    /// Not in the global groups beyond [`GLOBAL_GROUPS_MAX`].
    pub(super) has_queue: bool,
    /// How many data groups share this member's memory with this one, including itself.
    pub(super) hosted: usize,
    /// What the cluster's number of groups asks for. The queue learns it through the log.
    pub(super) count: u32,
    /// Each answer with what had been sent when its operation was applied.
    undelivered: BTreeMap<Ticket, (Positions, QueueReply)>,
    /// The changes of topics among them, in a queue with data groups.
    topic_changes: BTreeMap<Ticket, TopicWait>,
    /// The position that each [`Query::Arrival`](super::Query::Arrival) waits for.
    arrivals: BTreeMap<Ticket, u64>,
}

/// A data group without a quorum must hold up only the changes of the topics that it has.
#[derive(Debug)]
struct TopicWait {
    /// Until then, the answer waits for all groups. Any of them may have to send dead letters to the topic.
    all_until: Option<Nanos>,
    concerned: BTreeSet<u32>,
}

impl CrossGroup {
    pub(super) fn new(setup: &Setup) -> Self {
        Self {
            is_first: setup.group == FIRST_GROUP,
            is_data: is_data_group(setup.group),
            has_queue: is_data_group(setup.group) || setup.group.0 < GLOBAL_GROUPS_MAX,
            hosted: 0,
            count: setup.groups.min(GLOBAL_GROUPS_MAX),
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
    /// Returns `None` until the queue knows of the other groups.
    pub(crate) fn layout(&self) -> Option<GroupLayout> {
        Some(self.queue.layout()).filter(|layout| layout.count == self.cross_group.count)
    }

    pub(crate) fn awaits_receipts(&self) -> bool {
        !self.cross_group.undelivered.is_empty()
    }

    /// Lists the groups that the waiting changes of topics concern.
    pub(super) fn concerned_groups(&self) -> impl Iterator<Item = u32> {
        self.cross_group.topic_changes.values().flat_map(|wait| wait.concerned.iter().copied())
    }

    /// `topics` tells how many changes of topics each [concerned group](Self::concerned_groups) has received.
    pub(crate) fn on_receipts(&mut self, cx: &mut Context<Self>, receipts: &Positions, topics: &BTreeMap<u32, u64>) {
        let (CrossGroup { undelivered, topic_changes, .. }, now) = (&mut self.cross_group, cx.now);
        topic_changes.values_mut().for_each(|wait| _ = wait.all_until.take_if(|until| *until <= now));
        let is_due = |ticket: &Ticket, (sent, _): &mut (Positions, QueueReply)| {
            let has_arrived = |group: &u32| topics.get(group).is_some_and(|count| *count >= sent.get(TOPICS));
            let is_enough = |wait: &TopicWait| wait.all_until.is_none() && wait.concerned.iter().all(has_arrived);
            receipts.cover(sent) || topic_changes.get(ticket).is_some_and(is_enough)
        };
        for (ticket, (_, answer)) in Vec::from_iter(undelivered.extract_if(.., is_due)) {
            topic_changes.remove(&ticket);
            cx.answer(ticket, Ok(answer));
        }
    }

    pub(super) fn await_receipts(&mut self, ticket: Ticket, sent: Positions) -> Option<QueueReply> {
        if !self.queue.has_messages() {
            return Some(QueueReply::Flushed);
        }
        self.cross_group.undelivered.insert(ticket, (sent, QueueReply::Flushed));
        None
    }

    pub(super) fn await_arrival(&mut self, ticket: Ticket, position: u64) -> Option<QueueReply> {
        let offsets = self.queue.arrival(position);
        if offsets.is_none() {
            self.cross_group.arrivals.insert(ticket, position);
        }
        offsets.map(QueueReply::Arrival)
    }

    pub(super) fn answer_arrivals(&mut self, cx: &mut Context<Self>) {
        self.cross_group.arrivals.retain(|ticket, position| {
            self.queue.arrival(*position).map(|offsets| cx.answer(*ticket, Ok(QueueReply::Arrival(offsets)))).is_none()
        });
    }

    /// This member was made a cluster of its own, so its groups may lack different entries.
    pub(crate) fn on_forced_recovery(&mut self, stamp_ms: u64) {
        let mut all =
            Participants { queue: &mut self.queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
        all.resynchronize(&mut self.transactions.coordinator);
    }

    pub(super) fn on_group_recovered(&mut self, group: u32, stamp_ms: u64) {
        let mut all =
            Participants { queue: &mut self.queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
        all.resynchronize_data_group(&mut self.transactions.coordinator, group);
    }

    /// The Kafka API repeats an operation that is refused as `Busy`.
    pub(super) fn check_in_group(&self, origin: &Origin, op: &Op) -> Result<(), Refusal> {
        let (queue, is_first) = (&self.queue, self.cross_group.is_first);
        let must_wait = match op {
            Op::CreateTopics(_)
            | Op::AlterTopics(_)
            | Op::DeleteTopics(_)
            | Op::Txn(_)
            | Op::Spread(_)
            | Op::Grow(_)
                if !is_first =>
            {
                return Err(Refusal::Invalid("only group 0 changes topics".into()));
            }
            // `check_txn` decides for a transaction, because it depends on the branch.
            Op::Produce(_) | Op::ProduceAs(..) | Op::Txn(_) | Op::Clean(_) | Op::Freeze { .. } => false,
            Op::Tier(_) => false,
            _ if queue.is_frozen(origin.stamp_ms) => true,
            Op::Deliver(_) => false,
            _ if !is_first && !queue.is_spread() => true,
            Op::CreateTopics(topics) => queue.outbox_is_full() || queue.is_deleting(topics),
            Op::AlterTopics(_) | Op::DeleteTopics(_) | Op::Release(_) => queue.outbox_is_full(),
            Op::Share(op) => queue.outbox_is_full() && op.may_send(),
            Op::ConsumerGroup(op) => {
                queue.outbox_is_full() && matches!(&**op, consumer_group::Op::Delete(id) if queue.has_share_group(id))
            }
            Op::Transaction(op) => {
                queue.outbox_is_full() && matches!(op.action, Action::AddPartitions(_) | Action::AddConsumerGroup(_))
            }
            _ => false,
        };
        if must_wait { Err(Refusal::Busy) } else { Ok(()) }
    }

    /// Holds the answer until the other groups have applied all messages so far. Earlier messages count too, because
    /// the operation may repeat one whose answer was lost.
    pub(super) fn after_delivery(&mut self, origin: &Origin, answer: QueueReply) -> Step<QueueReply> {
        self.after_receipts(origin, self.queue.sent(), answer)
    }

    /// Like [`Self::after_delivery`], for an operation that has changed the topics with these names, or tried to.
    pub(super) fn after_topic_change(
        &mut self,
        now: Nanos,
        origin: &Origin,
        names: &[String],
        answer: QueueReply,
    ) -> Step<QueueReply> {
        let layout = self.queue.layout();
        if let (Some(ticket), QueueReply::Topics(results)) = (origin.ticket, &answer)
            && layout.data_count > 0
            && self.queue.has_messages()
        {
            let topics = results.iter().flatten().cloned().chain(names.iter().filter_map(|it| self.queue.topic(it)));
            let concerned =
                topics.flat_map(|topic| topic.groups()).chain(0..layout.count).filter(|it| *it != 0).collect();
            let all_until = Some(now.after(UNCONCERNED_WAIT_MAX));
            self.cross_group.topic_changes.insert(ticket, TopicWait { all_until, concerned });
        }
        self.after_delivery(origin, answer)
    }

    /// Holds the answer until the other groups have applied these messages.
    pub(super) fn after_receipts(&mut self, origin: &Origin, sent: Positions, answer: QueueReply) -> Step<QueueReply> {
        let Some(ticket) = origin.ticket.filter(|_| !sent.is_empty()) else { return Step::Done(answer) };
        self.cross_group.undelivered.insert(ticket, (sent, answer));
        Step::Deferred
    }

    /// Tells the members without a replica what this data group has received.
    pub(super) fn publish_receipts(&self, cx: &mut Context<Self>) {
        if self.cross_group.is_data {
            cx.publish(self.queue.all_received().encode_to_vec().into());
        }
    }

    pub(super) fn spread(&mut self, count: u32, seed: u64) -> QueueReply {
        let has_names = self.consumer_groups.coordinator.digest() != 0 || self.transactions.coordinator.digest() != 0;
        self.queue.spread(count, has_names || self.queue.has_shares(), seed);
        QueueReply::Layout(self.layout())
    }

    pub(super) fn deliver(&mut self, delivery: &Delivery, stamp_ms: u64) -> QueueReply {
        let mut all =
            Participants { queue: &mut self.queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
        delivery.apply(&mut all, &mut self.transactions.coordinator).iter().for_each(|topic| self.topic_deleted(topic));
        QueueReply::Layout(self.layout())
    }

    pub(super) fn trim(&mut self, receipts: &Positions) -> QueueReply {
        self.queue.trim(receipts);
        QueueReply::Layout(self.layout())
    }
}

/// Far longer than a delivery to a group that has a leader.
const UNCONCERNED_WAIT_MAX: Nanos = Nanos::from_secs(1);
