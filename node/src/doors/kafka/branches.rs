//! Sends a transaction's batches and offsets to a group other than its coordinator's.
//!
//! That group accepts them only after they have joined the transaction. Older clients ask the coordinator for that
//! themselves. In version 2 of the protocol (KIP-890) the door does it, as a Kafka broker does.

use triune_mq::transaction::{Action, Answer, Op, Producer, Query, Sender};
use triune_mq::wire::{ErrorCode, TopicPartitions};
use triune_mq::{Append, Appended};
use triune_transport::GroupId;

use super::errors::Results;
use super::transactions::transaction_answer;
use super::{HOLD_MAX, KafkaDoor};
use crate::member::api::Call;
use crate::member::stores::mq;

impl KafkaDoor {
    pub(super) async fn append_to_branch(
        &self,
        group: GroupId,
        sender: &Sender,
        appends: Vec<Append>,
    ) -> Results<Appended> {
        let Some(producer) = appends.iter().find_map(|append| Producer::of(&append.batch)) else {
            return self.append(group, None, appends).await;
        };
        let topics = appends.chunk_by(|a, b| a.topic == b.topic).filter_map(|run| {
            let partitions = run.iter().map(|append| append.partition).collect();
            Some(TopicPartitions { name: run.first()?.topic.clone(), partitions })
        });
        let action = Action::AddPartitions(topics.collect());
        let join = Op { transactional_id: sender.transactional_id.clone(), producer, v2: sender.v2, action };
        if let Err(code) = self.join(group, &join).await {
            return vec![Err(for_produce(code).into()); appends.len()];
        }
        let mut results = self.append(group, Some(sender), appends).await;
        let refused = results.iter_mut().filter_map(|result| result.as_mut().err());
        let refused: Vec<_> = refused.filter(|rejection| rejection.code == NOT_JOINED).collect();
        if !refused.is_empty() {
            let code = for_produce(self.explain(join).await);
            refused.into_iter().for_each(|rejection| *rejection = code.into());
        }
        results
    }

    pub(super) async fn write_transaction(&self, op: Op) -> Answer {
        let group = self.group_of_name(op.routing_name());
        if group == self.group_of_name(&op.transactional_id) {
            return self.log(op).await;
        }
        let (transactional_id, action) = (op.transactional_id.clone(), Action::AddGroup(op.routing_name().into()));
        let join = Op { transactional_id, action, ..op };
        if let Err(code) = self.join(group, &join).await {
            return Answer::Failed(code);
        }
        match self.log(op).await {
            Answer::Failed(NOT_JOINED) => Answer::Failed(self.explain(join).await),
            answer => answer,
        }
    }

    /// The local replica may lag. It then causes a needless join, or skips one for a transaction that has ended.
    async fn join(&self, group: GroupId, op: &Op) -> Result<(), ErrorCode> {
        if !op.v2 {
            return Ok(());
        }
        let joined = Call::read(mq::Query::Transaction(Query::Joined(op.clone().into())), false);
        if let Answer::Producer(_) = transaction_answer(self.call_in(group, joined, HOLD_MAX).await) {
            return Ok(());
        }
        match self.log(op.clone()).await {
            Answer::Failed(code) => Err(code),
            Answer::Partitions(topics) => {
                topics.iter().flat_map(|topic| &topic.partitions).try_for_each(|one| one.error_code.into_result())
            }
            _ => Ok(()),
        }
    }

    /// Asks the coordinator whether the producer is fenced, or has only failed to join.
    async fn explain(&self, op: Op) -> ErrorCode {
        let check = mq::Query::Transaction(Query::Check(op.transactional_id, op.producer));
        if let Answer::Failed(code) = transaction_answer(self.read(check).await) { code } else { NOT_JOINED }
    }

    async fn log(&self, op: Op) -> Answer {
        transaction_answer(self.write(mq::Op::Transaction(op.into())).await)
    }
}

/// Producers do not expect a coordinator's errors in a Produce response.
const fn for_produce(code: ErrorCode) -> ErrorCode {
    match code {
        ErrorCode::PRODUCER_FENCED => ErrorCode::INVALID_PRODUCER_EPOCH,
        ErrorCode::NOT_COORDINATOR | ErrorCode::OPERATION_NOT_ATTEMPTED | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => {
            ErrorCode::NOT_LEADER_OR_FOLLOWER
        }
        code => code,
    }
}

const NOT_JOINED: ErrorCode = ErrorCode::INVALID_TXN_STATE;
