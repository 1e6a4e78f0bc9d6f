//! Sends a transaction's batches to a data group. [`Join`] decides the steps.
//!
//! The group accepts the transaction's writes only after it has learned that the coordinator has joined its branch.
//!
//! `mod.rs` calls `append_to_branch`. A group rejects a write to a branch that it does not know with `NOT_JOINED`. It
//! cannot tell whether the producer is fenced, so the coordinator is then asked for the reason.

use triune_member::api::{FIRST_GROUP, RequestError};
use triune_transport::GroupId;

use super::{BatchSource, ProduceHandler};
use crate::api::LEADER_WAIT_MAX;
use crate::api::errors::{Kind, Results, all_rejected, merge};
use crate::api::transactions::transaction_result;
use crate::store::routing::{Join, JoinStep, NOT_JOINED};
use crate::transaction::{Sender, TransactionReply};
use crate::wire::ErrorCode;
use crate::{Append, Appended};

impl ProduceHandler {
    /// Joins the branch in `group` if necessary, and appends the batches there.
    pub(super) async fn append_to_branch(
        &self,
        group: GroupId,
        sender: &Sender,
        appends: Vec<Append>,
    ) -> Results<Appended> {
        // Fail immediately if this member lacks the group, or the group lacks a leader. The coordinator would otherwise
        // log a join for a write that cannot succeed here, and wait for its delivery.
        if let Err(error) = self.cluster.check_data_group(group) {
            return all_rejected(appends.len(), &error, Kind::Produce);
        }
        // There is no join if none of the batches is transactional. They are then appended without a sender.
        let Some(mut join) = Join::of_appends(group, sender, &appends) else {
            return self.append(group, BatchSource::Alone(None), appends).await;
        };

        match self.join_branch(&mut join).await {
            JoinStep::Joined => {}
            // These are reported as for any Produce. As a coordinator's error, they would hide the cause.
            JoinStep::Rejected(error @ (RequestError::NoSpace | RequestError::NoMemory | RequestError::Corrupt)) => {
                return all_rejected(appends.len(), &error, Kind::Produce);
            }
            // Only the batches for partitions that do not exist fail. The others start again.
            JoinStep::Unknown(unknown) => {
                let is_known = |append: &Append| !unknown.contains(&(append.topic.clone(), append.partition));
                let checks = appends.iter().map(|it| if is_known(it) { Ok(()) } else { Err(UNKNOWN.into()) }).collect();
                let known = appends.into_iter().filter(is_known).collect();
                return merge(checks, Box::pin(self.append_to_branch(group, sender, known)).await).collect();
            }
            failure => return vec![Err(for_produce(code_of(failure)).into()); appends.len()],
        }

        let mut results = self.append(group, BatchSource::Alone(Some(sender)), appends).await;
        let rejected = results.iter_mut().filter_map(|result| result.as_mut().err());
        let rejected: Vec<_> = rejected.filter(|rejection| rejection.code == NOT_JOINED).collect();
        if !rejected.is_empty() {
            let code = for_produce(self.explain_not_joined(join).await);
            for rejection in rejected {
                *rejection = code.into();
            }
        }
        results
    }

    /// Makes the calls that `join` requires, and returns its first step that is not a call.
    async fn join_branch(&self, join: &mut Join) -> JoinStep {
        let mut step = join.start();
        while let JoinStep::Call(group, call) = step {
            step = join.on_response(self.router.call_in(group, call, LEADER_WAIT_MAX).await);
        }
        step
    }

    /// Asks the coordinator why a branch that was joined has rejected a write.
    async fn explain_not_joined(&self, join: Join) -> ErrorCode {
        failure_of(self.router.call_in(FIRST_GROUP, join.explain(), LEADER_WAIT_MAX).await)
    }
}

/// Returns the code for a join that has ended without success.
fn code_of(failure: JoinStep) -> ErrorCode {
    match failure {
        JoinStep::Failed(code) => code,
        JoinStep::Rejected(error) => failure_of(Err(error)),
        _ => NOT_JOINED,
    }
}

/// Returns the error in the coordinator's response. If it has none, the producer is valid and has only failed to join.
fn failure_of(result: Result<TransactionReply, RequestError>) -> ErrorCode {
    if let TransactionReply::Failed(code) = transaction_result(result) { code } else { NOT_JOINED }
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
