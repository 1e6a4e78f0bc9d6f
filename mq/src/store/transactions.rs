//! Connects the coordinator of Kafka transactions (`crate::transaction`) to the member.

use triune_member::store::Context;
use triune_storage::StoreBatch;
use triune_transport::Nanos;

use super::{MqStore, Op, QueueReply};
use crate::transaction::{self, Coordinator, Participants, Sender, Timers};
use crate::{Append, tables};

#[derive(Debug)]
pub(super) struct Transactions {
    pub(super) coordinator: Coordinator,
    /// Set while this member leads.
    pub(super) timers: Option<Timers>,
}

impl Transactions {
    pub(super) fn install(&mut self, now: Nanos, coordinator: Coordinator) {
        self.timers = self.timers.take().map(|_| Timers::new(now, &coordinator));
        self.coordinator = coordinator;
    }

    pub(super) fn apply(&mut self, now: Nanos, mut all: Participants<'_>, op: &transaction::Op) -> QueueReply {
        let answer = self.coordinator.apply(&mut all, op);
        self.follow(now, &op.transactional_id);
        QueueReply::Transaction(answer)
    }

    pub(super) fn produce(
        &mut self,
        now: Nanos,
        mut all: Participants<'_>,
        sender: &Sender,
        appends: &[Append],
    ) -> QueueReply {
        let results = appends.iter().map(|append| self.coordinator.append(&mut all, sender, append)).collect();
        self.follow(now, &sender.transactional_id);
        QueueReply::Produce(results)
    }

    pub(super) fn tick(&mut self, cx: &mut Context<MqStore>) {
        let Some(timers) = &mut self.timers else { return };
        timers.tick(cx.now, |op| {
            tracing::info!(id = op.transactional_id, "aborting a Kafka transaction that has timed out");
            cx.propose(Op::Transaction(op.into()));
        });
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        batch.ops.extend(self.coordinator.take_rows().map(|(key, value)| (tables::TRANSACTIONS, key, value)));
    }

    fn follow(&mut self, now: Nanos, id: &str) {
        if let Some(timers) = &mut self.timers {
            timers.follow(now, &self.coordinator, id);
        }
    }
}
