//! The store as one shard among several: the operations that must wait, and the answers that wait for other groups.

use std::collections::{BTreeMap, BTreeSet};

use triune_member::api::{FIRST_GROUP, Refusal};
use triune_member::store::{Context, Origin, Setup, Step, Ticket};

use super::{MqStore, Op, QueueReply};
use crate::transaction::{Action, Participants};
use crate::{Delivery, Positions, SHARDS_MAX, Shard, group};

#[derive(Debug)]
pub(super) struct Shards {
    pub(super) is_first: bool,
    /// What the cluster's number of groups asks for. The queue learns it through the log.
    pub(super) count: u32,
    /// Each answer with what had been sent when its operation was applied.
    undelivered: BTreeMap<Ticket, (Positions, QueueReply)>,
    /// The position that each [`Query::Arrival`](super::Query::Arrival) waits for.
    arrivals: BTreeMap<Ticket, u64>,
}

impl Shards {
    pub(super) fn new(setup: &Setup) -> Self {
        Self {
            is_first: setup.group == FIRST_GROUP,
            count: setup.groups.min(SHARDS_MAX),
            undelivered: BTreeMap::new(),
            arrivals: BTreeMap::new(),
        }
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.undelivered.retain(|ticket, _| !tickets.contains(ticket));
        self.arrivals.retain(|ticket, _| !tickets.contains(ticket));
    }
}

impl MqStore {
    /// Returns `None` until the queue knows of the other shards.
    pub(crate) fn shard(&self) -> Option<Shard> {
        Some(self.queue.shard()).filter(|shard| shard.count == self.shards.count)
    }

    pub(crate) fn awaits_receipts(&self) -> bool {
        !self.shards.undelivered.is_empty()
    }

    pub(crate) fn on_receipts(&mut self, cx: &mut Context<Self>, receipts: &Positions) {
        for (ticket, (_, answer)) in self.shards.undelivered.extract_if(.., |_, (sent, _)| receipts.cover(sent)) {
            cx.answer(ticket, Ok(answer));
        }
    }

    pub(super) fn await_flush(&mut self, ticket: Ticket) -> Option<QueueReply> {
        if !self.queue.has_messages() {
            return Some(QueueReply::Flushed);
        }
        self.shards.undelivered.insert(ticket, (self.queue.sent(), QueueReply::Flushed));
        None
    }

    pub(super) fn await_arrival(&mut self, ticket: Ticket, position: u64) -> Option<QueueReply> {
        let offsets = self.queue.arrival(position);
        if offsets.is_none() {
            self.shards.arrivals.insert(ticket, position);
        }
        offsets.map(QueueReply::Arrival)
    }

    pub(super) fn answer_arrivals(&mut self, cx: &mut Context<Self>) {
        self.shards.arrivals.retain(|ticket, position| {
            self.queue.arrival(*position).map(|offsets| cx.answer(*ticket, Ok(QueueReply::Arrival(offsets)))).is_none()
        });
    }

    /// This member was made a cluster of its own, so its groups may lack different entries.
    pub(crate) fn on_forced_recovery(&mut self, stamp_ms: u64) {
        let mut all = Participants { queue: &mut self.queue, groups: &mut self.groups.coordinator, stamp_ms };
        all.resynchronize(&mut self.transactions.coordinator);
    }

    /// The Kafka API repeats an operation that is refused as `Busy`.
    pub(super) fn check_shard(&self, origin: &Origin, op: &Op) -> Result<(), Refusal> {
        let (queue, is_first) = (&self.queue, self.shards.is_first);
        let must_wait = match op {
            Op::CreateTopics(_) | Op::AlterTopics(_) | Op::DeleteTopics(_) | Op::Txn(_) | Op::Spread(_)
                if !is_first =>
            {
                return Err(Refusal::Invalid("only group 0 changes topics".into()));
            }
            // `check_txn` decides for a transaction, because it depends on the branch.
            Op::Produce(_) | Op::ProduceAs(..) | Op::Txn(_) | Op::Clean(_) | Op::Hold { .. } => false,
            Op::Tier(_) => false,
            _ if queue.is_held(origin.stamp_ms) => true,
            Op::Deliver(_) => false,
            _ if !is_first && queue.shard().count == 1 => true,
            Op::CreateTopics(topics) => queue.outbox_is_full() || queue.is_deleting(topics),
            Op::AlterTopics(_) | Op::DeleteTopics(_) | Op::Release(_) => queue.outbox_is_full(),
            Op::Share(op) => queue.outbox_is_full() && op.may_send(),
            Op::Group(op) => {
                queue.outbox_is_full() && matches!(&**op, group::Op::Delete(id) if queue.has_share_group(id))
            }
            Op::Transaction(op) => {
                queue.outbox_is_full() && matches!(op.action, Action::AddPartitions(_) | Action::AddGroup(_))
            }
            _ => false,
        };
        if must_wait { Err(Refusal::Busy) } else { Ok(()) }
    }

    /// Holds the answer until the other groups have applied all messages so far. Earlier messages count too, because
    /// the operation may repeat one whose answer was lost.
    pub(super) fn after_delivery(&mut self, origin: &Origin, answer: QueueReply) -> Step<QueueReply> {
        let Some(ticket) = origin.ticket.filter(|_| self.queue.has_messages()) else { return Step::Done(answer) };
        self.shards.undelivered.insert(ticket, (self.queue.sent(), answer));
        Step::Deferred
    }

    pub(super) fn spread(&mut self, count: u32, seed: u64) -> QueueReply {
        let has_names = self.groups.coordinator.digest() != 0 || self.transactions.coordinator.digest() != 0;
        self.queue.spread(count, has_names || self.queue.has_shares(), seed);
        QueueReply::Shard(self.shard())
    }

    pub(super) fn deliver(&mut self, delivery: &Delivery, stamp_ms: u64) -> QueueReply {
        let mut all = Participants { queue: &mut self.queue, groups: &mut self.groups.coordinator, stamp_ms };
        delivery.apply(&mut all, &mut self.transactions.coordinator).iter().for_each(|topic| self.topic_deleted(topic));
        QueueReply::Shard(self.shard())
    }

    pub(super) fn trim(&mut self, receipts: &Positions) -> QueueReply {
        self.queue.trim(receipts);
        QueueReply::Shard(self.shard())
    }
}
