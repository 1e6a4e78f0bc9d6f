//! Connects the coordinator of Kafka transactions (`crate::transaction`) to the member. Each `MqStore` has one, for the
//! transactional ids that hash to its group.
//!
//! Every replica applies the operations. Only the leader has timers, and proposes the abort of a transaction that has
//! timed out. `LocalState` lends the coordinator the queue and the consumer groups, in which it writes its markers.

use triune_member::store::Context;
use triune_storage::StoreBatch;
use triune_transport::Nanos;

use super::{MqStore, Op, QueueReply};
use crate::transaction::{self, Coordinator, LocalState, Sender, Timers};
use crate::{Append, tables};

/// The transactional ids that one group coordinates.
#[derive(Debug)]
pub(super) struct Transactions {
    pub(super) coordinator: Coordinator,
    /// Set while this member leads.
    pub(super) timers: Option<Timers>,
}

impl Transactions {
    /// Replaces the state with that of a snapshot.
    pub(super) fn install(&mut self, now: Nanos, coordinator: Coordinator) {
        if self.timers.is_some() {
            self.timers = Some(Timers::new(now, &coordinator));
        }
        self.coordinator = coordinator;
    }

    pub(super) fn apply(&mut self, now: Nanos, mut local: LocalState<'_>, op: &transaction::Op) -> QueueReply {
        let reply = self.coordinator.apply(&mut local, op);
        self.follow(now, &op.transactional_id);
        QueueReply::Transaction(reply)
    }

    /// Appends the batches of a producer that has a transactional id. This can begin a transaction.
    pub(super) fn produce(
        &mut self,
        now: Nanos,
        mut local: LocalState<'_>,
        sender: &Sender,
        appends: &[Append],
    ) -> QueueReply {
        let results = appends.iter().map(|append| self.coordinator.append(&mut local, sender, append)).collect();
        self.follow(now, &sender.transactional_id);
        QueueReply::Produce(results)
    }

    pub(super) fn stalled(&mut self, span: Nanos) {
        if let Some(timers) = &mut self.timers {
            timers.extend(span);
        }
    }

    /// Proposes the abort of each transaction that has timed out.
    pub(super) fn tick(&mut self, cx: &mut Context<MqStore>) {
        let Some(timers) = &mut self.timers else { return };
        timers.tick(cx.now, |op| {
            tracing::info!(id = op.transactional_id, "aborting a Kafka transaction that timed out");
            cx.propose(Op::Transaction(op.into()));
        });
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        batch.ops.extend(self.coordinator.take_rows().map(|(key, value)| (tables::TRANSACTIONS, key, value)));
    }

    /// Starts or stops the timer of a transactional id whose state may have changed.
    fn follow(&mut self, now: Nanos, id: &str) {
        if let Some(timers) = &mut self.timers {
            timers.follow(now, &self.coordinator, id);
        }
    }
}
