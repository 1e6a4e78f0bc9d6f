//! Routes a transactional write to a data group. The Kafka API and the simulator make the calls; this file only decides
//! them.
//!
//! Such a group is a branch of the Kafka transaction. It accepts batches only after their partitions have joined the
//! transaction. Older clients ask the coordinator for that themselves. In version 2 of the protocol (KIP-890) the
//! member does it, as a Kafka broker does.
//!
//! ```text
//! joined already? (local read) ─ no ─▶ join at the coordinator ─▶ write ─ NOT_JOINED ─▶ ask the coordinator why
//!                              └─ yes ────────────────────────────┘
//! ```

use std::collections::BTreeSet;

use triune_member::api::{FIRST_GROUP, RequestError};
use triune_transport::GroupId;

use super::requests::{self, QueueCall};
use crate::Append;
use crate::transaction::{self, Action, Producer, Sender, TransactionReply};
use crate::wire::{ErrorCode, TopicPartitions};

/// How a group rejects a write that has not joined its transaction.
pub const NOT_JOINED: ErrorCode = ErrorCode::INVALID_TXN_STATE;

/// Makes one group a branch of a transaction, before a write to it.
#[derive(Clone, Debug)]
pub struct Join {
    branch: GroupId,

    /// The operation that joins the partitions.
    op: transaction::Op,
    /// Whether `op` was sent to the coordinator. Before that, a response is that of the local read.
    is_logged: bool,
}

/// What follows in a [`Join`].
#[derive(Debug)]
pub enum JoinStep {
    /// Make this call in this group, and pass its result to [`Join::on_response`].
    Call(GroupId, QueueCall<TransactionReply>),
    /// The write may go ahead. If it fails with [`NOT_JOINED`], only the coordinator can tell why.
    Joined,
    /// Nothing has joined, because these partitions do not exist. The others can join without them.
    Unknown(BTreeSet<(String, i32)>),
    /// The coordinator rejected the join.
    Failed(ErrorCode),
    /// Group 0 rejected the call, or did not respond.
    Rejected(RequestError),
}

impl Join {
    /// Creates the join for batches that all belong to `branch`. Returns `None` if none of them is transactional.
    pub fn of_appends(branch: GroupId, sender: &Sender, appends: &[Append]) -> Option<Self> {
        let producer = appends.iter().find_map(|append| Producer::of(&append.batch))?;
        let action = Action::AddPartitions(by_topic(appends, |it| (&it.topic, it.partition)));
        let transactional_id = sender.transactional_id.clone();
        Some(Self {
            branch,
            op: transaction::Op { transactional_id, producer, v2: sender.v2, action },
            is_logged: false,
        })
    }

    /// Returns the first step.
    ///
    /// A client before version 2 has joined by itself. For a newer one, the step asks the local replica whether the
    /// write has joined already. That replica may lag, which causes a needless join, or skips one for a transaction
    /// that has ended.
    pub fn start(&self) -> JoinStep {
        if !self.op.v2 {
            return JoinStep::Joined;
        }
        let query = transaction::Query::Joined(self.op.clone().into());
        JoinStep::Call(self.branch, requests::read_transaction(query).local())
    }

    /// Takes the result of the last [`JoinStep::Call`], and returns the next step.
    pub fn on_response(&mut self, result: Result<TransactionReply, RequestError>) -> JoinStep {
        match result {
            Ok(TransactionReply::Producer(_)) => JoinStep::Joined,
            // Whatever else the local read has returned, the coordinator decides.
            _ if !self.is_logged => {
                self.is_logged = true;
                JoinStep::Call(FIRST_GROUP, requests::change_transaction(self.op.clone()))
            }
            Ok(TransactionReply::Failed(code)) => JoinStep::Failed(code),
            Ok(TransactionReply::Partitions(topics)) => {
                let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (&topic.name, one)));
                let unknown = all.filter(|(_, one)| one.error_code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
                let unknown: BTreeSet<_> = unknown.map(|(name, one)| (name.clone(), one.partition_index)).collect();
                if unknown.is_empty() { JoinStep::Joined } else { JoinStep::Unknown(unknown) }
            }
            Ok(other) => unreachable!("a join was answered with {other:?}"),
            Err(error) => JoinStep::Rejected(error),
        }
    }

    /// Returns the call that fails if the producer is fenced, and succeeds if it has only failed to join.
    pub(crate) fn explain(self) -> QueueCall<TransactionReply> {
        let check = transaction::Query::Check(self.op.transactional_id, self.op.producer);
        // A lagging replica may not know that the producer is fenced.
        requests::read_transaction(check).linearizable()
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
