//! Sends a transaction's batches and offsets to a group other than its coordinator's.
//!
//! That group accepts them only after they have joined the transaction. Older clients ask the coordinator for that
//! themselves. In version 2 of the protocol (KIP-890) the API does it, as a Kafka broker does.

use std::collections::BTreeSet;

use triune_member::api::{Call, Refusal};
use triune_transport::GroupId;

use super::errors::{Kind, Results, all_refused, merge};
use super::routing::by_topic;
use super::transactions::transaction_answer;
use super::{HOLD_MAX, KafkaApi};
use crate::store::{self as mq, MqStore};
use crate::transaction::{Action, Answer, Op, Producer, Query, Sender};
use crate::wire::ErrorCode;
use crate::{Append, Appended};

impl KafkaApi {
    pub(super) async fn append_to_branch(
        &self,
        group: GroupId,
        sender: &Sender,
        appends: Vec<Append>,
    ) -> Results<Appended> {
        let Some(producer) = appends.iter().find_map(|append| Producer::of(&append.batch)) else {
            return self.append(group, None, appends).await;
        };
        let action = Action::AddPartitions(by_topic(&appends, |it| (&it.topic, it.partition)));
        let join = Op { transactional_id: sender.transactional_id.clone(), producer, v2: sender.v2, action };
        let topics = match self.join(group, &join).await {
            Err(refusal @ (Refusal::NoSpace | Refusal::Corrupt)) => {
                return all_refused(appends.len(), &refusal, Kind::Produce);
            }
            answer => match transaction_answer(answer) {
                Answer::Failed(code) => return vec![Err(for_produce(code).into()); appends.len()],
                Answer::Partitions(topics) => topics,
                _ => Vec::new(),
            },
        };
        let unknown: BTreeSet<_> = topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |one| (topic.name.as_str(), one)))
            .filter(|(_, one)| one.error_code == UNKNOWN)
            .map(|(name, one)| (name, one.partition_index))
            .collect();
        // The coordinator adds all partitions or none, so the known ones join again.
        if !unknown.is_empty() {
            let is_known = |append: &Append| !unknown.contains(&(append.topic.as_str(), append.partition));
            let checks = appends.iter().map(|it| if is_known(it) { Ok(()) } else { Err(UNKNOWN.into()) }).collect();
            let known = appends.into_iter().filter(is_known).collect();
            return merge(checks, Box::pin(self.append_to_branch(group, sender, known)).await).collect();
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
        if let Answer::Failed(code) = transaction_answer(self.join(group, &join).await) {
            return Answer::Failed(code);
        }
        match self.log(op).await {
            Answer::Failed(NOT_JOINED) => Answer::Failed(self.explain(join).await),
            answer => answer,
        }
    }

    /// The local replica may lag. It then causes a needless join, or skips one for a transaction that has ended.
    async fn join(&self, group: GroupId, op: &Op) -> Result<mq::Answer, Refusal> {
        let joined = || Call::read::<MqStore>(mq::Query::Transaction(Query::Joined(op.clone().into())), false);
        if !op.v2 || matches!(transaction_answer(self.call_in(group, joined(), HOLD_MAX).await), Answer::Producer(_)) {
            return Ok(mq::Answer::Transaction(Answer::Producer(op.producer)));
        }
        self.write(mq::Op::Transaction(op.clone().into())).await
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
        ErrorCode::NOT_COORDINATOR => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        ErrorCode::COORDINATOR_LOAD_IN_PROGRESS => ErrorCode::KAFKA_STORAGE_ERROR,
        code => code,
    }
}

const UNKNOWN: ErrorCode = ErrorCode::UNKNOWN_TOPIC_OR_PARTITION;
const NOT_JOINED: ErrorCode = ErrorCode::INVALID_TXN_STATE;
