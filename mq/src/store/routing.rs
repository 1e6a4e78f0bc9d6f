//! Finds the group for a call, and leads a transactional write into a group other than its coordinator's.
//!
//! That group accepts batches and offsets only after they have joined the transaction. Older clients ask the coordinator
//! for that themselves. In version 2 of the protocol (KIP-890) the member does it, as a Kafka broker does.
//!
//! ```text
//! joined already? (local read) ─ no ─▶ join at the coordinator ─▶ write ─ NOT_JOINED ─▶ ask the coordinator why
//!                              └─ yes ────────────────────────────┘
//! ```

use std::collections::BTreeSet;

use triune_member::api::{Call, FIRST_GROUP, Refusal};
use triune_member::store::Ops;
use triune_transport::GroupId;

use super::{MqStore, Op, Query, QueueReply};
use crate::transaction::{self, Action, Producer, Sender};
use crate::wire::{ErrorCode, TopicPartitions};
use crate::{Append, GroupLayout};

/// How a group refuses a write that has not joined its transaction.
pub const NOT_JOINED: ErrorCode = ErrorCode::INVALID_TXN_STATE;

/// Returns the group for a call that is not about partitions.
pub fn group_of(layout: GroupLayout, call: &Call) -> GroupId {
    name_of(call).map_or(FIRST_GROUP, |name| GroupId(layout.of_name(name)))
}

/// Makes one group a branch of a transaction, before a write to it.
#[derive(Clone, Debug)]
pub struct Join {
    branch: GroupId,
    coordinator: GroupId,
    op: transaction::Op,
    is_logged: bool,
}

/// What follows in a [`Join`].
#[derive(Debug)]
pub enum JoinStep {
    /// Make this call in this group, and pass its result to [`Join::answered`].
    Ask(GroupId, Call),
    /// Write. If that fails with [`NOT_JOINED`], [`Join::explain`] it.
    Joined,
    /// Nothing has joined, because these partitions do not exist. The others can join without them.
    Unknown(BTreeSet<(String, i32)>),
    /// The coordinator refuses.
    Failed(ErrorCode),
    /// The coordinator's group refuses, or has not answered.
    Refused(Refusal),
}

impl Join {
    /// For batches that all belong to `branch`. `None` if none of them is transactional.
    pub fn of_appends(layout: GroupLayout, branch: GroupId, sender: &Sender, appends: &[Append]) -> Option<Self> {
        let producer = appends.iter().find_map(|append| Producer::of(&append.batch))?;
        let action = Action::AddPartitions(by_topic(appends, |it| (&it.topic, it.partition)));
        let transactional_id = sender.transactional_id.clone();
        Some(Self::new(layout, branch, transaction::Op { transactional_id, producer, v2: sender.v2, action }))
    }

    /// `None` if `op` goes to its coordinator's group, as all but offsets do.
    pub fn of_op(layout: GroupLayout, op: &transaction::Op) -> Option<Self> {
        let (transactional_id, action) =
            (op.transactional_id.clone(), Action::AddConsumerGroup(op.routing_name().into()));
        let branch = GroupId(layout.of_name(op.routing_name()));
        Some(Self::new(layout, branch, transaction::Op { transactional_id, action, ..*op }))
            .filter(|join| join.branch != join.coordinator)
    }

    fn new(layout: GroupLayout, branch: GroupId, op: transaction::Op) -> Self {
        Self { branch, coordinator: GroupId(layout.of_name(&op.transactional_id)), op, is_logged: false }
    }

    /// Returns the first step.
    ///
    /// The local replica may lag. It then causes a needless join, or skips one for a transaction that has ended.
    pub fn start(&self) -> JoinStep {
        if !self.op.v2 {
            return JoinStep::Joined;
        }
        let query = Query::Transaction(transaction::Query::Joined(self.op.clone().into()));
        JoinStep::Ask(self.branch, Call::read::<MqStore>(query, false))
    }

    /// Returns the next step.
    pub fn answered(&mut self, result: Result<QueueReply, Refusal>) -> JoinStep {
        match result {
            Ok(QueueReply::Transaction(transaction::TransactionReply::Producer(_))) => JoinStep::Joined,
            _ if !std::mem::replace(&mut self.is_logged, true) => {
                JoinStep::Ask(self.coordinator, Call::write(Op::Transaction(self.op.clone().into())))
            }
            Ok(QueueReply::Transaction(transaction::TransactionReply::Failed(code))) => JoinStep::Failed(code),
            Ok(QueueReply::Transaction(transaction::TransactionReply::Partitions(topics))) => {
                let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (&topic.name, one)));
                let unknown = all.filter(|(_, one)| one.error_code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
                let unknown: BTreeSet<_> = unknown.map(|(name, one)| (name.clone(), one.partition_index)).collect();
                if unknown.is_empty() { JoinStep::Joined } else { JoinStep::Unknown(unknown) }
            }
            Ok(other) => unreachable!("a join was answered with {other:?}"),
            Err(refusal) => JoinStep::Refused(refusal),
        }
    }

    /// Returns the call that fails if the producer is fenced, and succeeds if it has only failed to join.
    pub fn explain(self) -> (GroupId, Call) {
        let check = transaction::Query::Check(self.op.transactional_id, self.op.producer);
        (self.coordinator, Call::read::<MqStore>(Query::Transaction(check), true))
    }
}

/// Names each topic once for a run of its partitions.
pub(crate) fn by_topic<T>(items: &[T], partition_of: fn(&T) -> (&str, i32)) -> Vec<TopicPartitions> {
    let topics = items.chunk_by(|a, b| partition_of(a).0 == partition_of(b).0).filter_map(|run| {
        let partitions = run.iter().map(|item| partition_of(item).1).collect();
        Some(TopicPartitions { name: partition_of(run.first()?).0.into(), partitions })
    });
    topics.collect()
}

fn name_of(call: &Call) -> Option<&str> {
    match call {
        Call::Write { ops: Ops::One(op), .. } => match op.get()? {
            Op::ConsumerGroup(op) => Some(op.group_id()),
            Op::Transaction(op) => Some(op.routing_name()),
            _ => None,
        },
        Call::Read { query, .. } => match query.get::<MqStore>()? {
            Query::ConsumerGroup(query) => query.group_id(),
            Query::Transaction(transaction::Query::Check(id, _)) => Some(id),
            _ => None,
        },
        _ => None,
    }
}
