//! Sends a transaction's batches and offsets to a group other than its coordinator's. [`Join`] decides the steps.

use triune_member::api::Refusal;
use triune_transport::GroupId;

use super::LEADER_WAIT_MAX;
use super::errors::{Kind, Results, all_refused, merge};
use super::transactions::{TransactionApi, transaction_answer};
use crate::store::routing::{Join, JoinStep, NOT_JOINED};
use crate::transaction::{Op, Sender, TransactionReply};
use crate::wire::ErrorCode;
use crate::{Append, Appended, store as mq};

impl TransactionApi<'_> {
    pub(super) async fn append_to_branch(
        self,
        group: GroupId,
        sender: &Sender,
        appends: Vec<Append>,
    ) -> Results<Appended> {
        // Otherwise the coordinator would log a join that is of no use here, and wait for its delivery.
        if let Err(refusal) = self.kafka.check_data_group(group) {
            return all_refused(appends.len(), &refusal, Kind::Produce);
        }
        let Some(mut join) = Join::of_appends(self.kafka.layout(), group, sender, &appends) else {
            return self.kafka.append(group, None, appends).await;
        };
        match self.join(&mut join).await {
            JoinStep::Joined => {}
            JoinStep::Refused(refusal @ (Refusal::NoSpace | Refusal::Corrupt)) => {
                return all_refused(appends.len(), &refusal, Kind::Produce);
            }
            JoinStep::Unknown(unknown) => {
                let is_known = |append: &Append| !unknown.contains(&(append.topic.clone(), append.partition));
                let checks = appends.iter().map(|it| if is_known(it) { Ok(()) } else { Err(UNKNOWN.into()) }).collect();
                let known = appends.into_iter().filter(is_known).collect();
                return merge(checks, Box::pin(self.append_to_branch(group, sender, known)).await).collect();
            }
            failure => return vec![Err(for_produce(code_of(failure)).into()); appends.len()],
        }
        let mut results = self.kafka.append(group, Some(sender), appends).await;
        let refused = results.iter_mut().filter_map(|result| result.as_mut().err());
        let refused: Vec<_> = refused.filter(|rejection| rejection.code == NOT_JOINED).collect();
        if !refused.is_empty() {
            let code = for_produce(self.explain(join).await);
            refused.into_iter().for_each(|rejection| *rejection = code.into());
        }
        results
    }

    pub(super) async fn write_transaction(self, op: Op) -> TransactionReply {
        let Some(mut join) = Join::of_op(self.kafka.layout(), &op) else { return self.log(op).await };
        match self.join(&mut join).await {
            JoinStep::Joined => match self.log(op).await {
                TransactionReply::Failed(NOT_JOINED) => TransactionReply::Failed(self.explain(join).await),
                answer => answer,
            },
            failure => TransactionReply::Failed(code_of(failure)),
        }
    }

    /// Returns the first step that is no call.
    async fn join(self, join: &mut Join) -> JoinStep {
        let mut step = join.start();
        while let JoinStep::Ask(group, call) = step {
            step = join.answered(self.kafka.call_in(group, call, LEADER_WAIT_MAX).await);
        }
        step
    }

    async fn explain(self, join: Join) -> ErrorCode {
        let (group, call) = join.explain();
        failure_of(self.kafka.call_in(group, call, LEADER_WAIT_MAX).await)
    }

    async fn log(self, op: Op) -> TransactionReply {
        transaction_answer(self.kafka.write(mq::Op::Transaction(op.into())).await)
    }
}

fn code_of(failure: JoinStep) -> ErrorCode {
    match failure {
        JoinStep::Failed(code) => code,
        JoinStep::Refused(refusal) => failure_of(Err(refusal)),
        _ => NOT_JOINED,
    }
}

fn failure_of(result: Result<mq::QueueReply, Refusal>) -> ErrorCode {
    if let TransactionReply::Failed(code) = transaction_answer(result) { code } else { NOT_JOINED }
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
