//! The requests of transactional producers, and those that describe them. The rules are in [`crate::transaction`].
//!
//! A transaction's coordinator is in group 0. `produce/branches.rs` writes to the data groups.
//!
//! `v2` marks a request that uses transaction protocol version 2 (KIP-890).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use triune_member::MemberClient;
use triune_member::api::RequestError;
use triune_transport::GroupId;

use super::brokers::BrokerDirectory;
use super::catalog::distinct;
use super::consumer_groups::take_denied;
use super::errors::{Kind, Results, all_rejected, code_of};
use super::metrics::KafkaMetrics;
use super::patterns::select;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use super::topic_ids::{name_topics, unnamed};
use super::{LEADER_WAIT_MAX, Shared, unexpected};
use crate::check_topic_name;
use crate::store::requests;
use crate::store::routing::by_topic;
use crate::transaction::{Action, Op, Producer, TransactionReply};
use crate::wire::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, DescribeProducersRequest,
    DescribeProducersResponse, DescribeTransactionsRequest, DescribeTransactionsResponse, DescribedTransaction,
    EndTxnRequest, EndTxnResponse, ErrorCode, InitProducerIdRequest, InitProducerIdResponse, ListTransactionsRequest,
    ListTransactionsResponse, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    PartitionProducers, TopicPartitions, TopicProducers, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
    TxnOffsetCommitResponseTopic, TxnPartitionsResponse,
};

/// Passes the requests about transactions to their coordinator.
#[derive(Debug)]
pub(super) struct TransactionsHandler {
    member_client: Arc<MemberClient>,
    router: Arc<Router>,
    brokers: Arc<BrokerDirectory>,
    metrics: Arc<KafkaMetrics>,
    /// The longest timeout that a producer may choose for its transactions.
    timeout_max: Duration,
}

impl TransactionsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            router: Arc::clone(&shared.router),
            brokers: Arc::clone(&shared.brokers),
            metrics: Arc::clone(&shared.metrics),
            timeout_max: shared.settings.transaction_timeout_max,
        }
    }

    pub(super) async fn init_transactions(
        &self,
        permissions: &Permissions,
        request: InitProducerIdRequest,
        version: i16,
    ) -> InitProducerIdResponse {
        let InitProducerIdRequest { transactional_id, transaction_timeout_ms: timeout_ms, producer_id, producer_epoch } =
            request;
        // A timeout above the limit is not rejected here. It becomes 0, which the coordinator rejects, so that a
        // missing permission is reported first.
        let is_allowed = u128::from(timeout_ms.unsigned_abs()) <= self.timeout_max.as_millis();
        let timeout_ms = if is_allowed { timeout_ms } else { 0 };
        let op = op(transactional_id.unwrap_or_default(), producer_id, producer_epoch, Action::Init { timeout_ms });
        let reply = self.change_transaction(permissions, op).await;
        let (error_code, next) = self.code_and_producer(&reply, fenced_code(version >= 4));
        InitProducerIdResponse { throttle_time_ms: 0, error_code, producer_id: next.id, producer_epoch: next.epoch }
    }

    pub(super) async fn add_partitions_to_txn(
        &self,
        permissions: &Permissions,
        request: AddPartitionsToTxnRequest,
        version: i16,
    ) -> TxnPartitionsResponse {
        let AddPartitionsToTxnRequest { transactional_id, producer_id, producer_epoch, topics } = request;
        let denial = |topic: &str| permissions.topic(AclOperation::Write, topic).err();
        let op = op(transactional_id, producer_id, producer_epoch, Action::AddPartitions(topics.clone()));
        let code = if topics.iter().any(|topic| denial(&topic.name).is_some()) {
            ErrorCode::OPERATION_NOT_ATTEMPTED
        } else {
            match self.change_transaction(permissions, op).await {
                TransactionReply::Partitions(topics) => return TxnPartitionsResponse { throttle_time_ms: 0, topics },
                other => self.code_and_producer(&other, fenced_code(version >= 2)).0,
            }
        };
        let topics = TopicPartitions::results(&topics, |topic, _| denial(topic).unwrap_or(code));
        TxnPartitionsResponse { throttle_time_ms: 0, topics }
    }

    pub(super) async fn add_offsets_to_txn(
        &self,
        permissions: &Permissions,
        request: AddOffsetsToTxnRequest,
        version: i16,
    ) -> AddOffsetsToTxnResponse {
        let op = op(
            request.transactional_id,
            request.producer_id,
            request.producer_epoch,
            Action::AddConsumerGroup(request.group_id),
        );
        let reply = self.change_transaction(permissions, op).await;
        let (error_code, _) = self.code_and_producer(&reply, fenced_code(version >= 2));
        AddOffsetsToTxnResponse { throttle_time_ms: 0, error_code }
    }

    /// Commits offsets in a transaction. With `redirects`, the client may have come here for a
    /// [removed broker](BrokerDirectory::removed_brokers), and is told to look for the coordinator.
    pub(super) async fn txn_offset_commit(
        &self,
        permissions: &Permissions,
        mut request: TxnOffsetCommitRequest,
        version: i16,
        redirects: bool,
    ) -> TxnOffsetCommitResponse {
        let by_id = unnamed(request.topics.iter_mut().map(|it| (it.topic_id, &mut it.name)));
        let ids = name_topics(&self.router, by_id).await;
        let mut commit = to_commit(request.clone());
        let denied = take_denied(&self.metrics, permissions, &mut commit);
        let action = Action::CommitOffsets(commit.clone());
        let op = op(request.transactional_id, request.producer_id, request.producer_epoch, action);
        let reply = if redirects {
            TransactionReply::Failed(ErrorCode::NOT_COORDINATOR)
        } else {
            self.change_transaction(permissions, Op { v2: version >= 5, ..op }).await
        };
        let mut topics = match reply {
            TransactionReply::Partitions(topics) => topics,
            other => commit.results(|_, _| self.code_and_producer(&other, ErrorCode::INVALID_PRODUCER_EPOCH).0),
        };

        // Version 6 added this error (KIP-1319).
        for result in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if version < 6 && result.error_code == ErrorCode::STALE_MEMBER_EPOCH {
                result.error_code = ErrorCode::ILLEGAL_GENERATION;
            }
        }
        topics.extend(denied);
        ids.restore_committed(&mut topics);
        let topics = topics.into_iter().map(|it| TxnOffsetCommitResponseTopic {
            name: it.name,
            topic_id: it.topic_id,
            partitions: it.partitions,
        });
        TxnOffsetCommitResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    /// Commits or aborts a transaction. With `may_cancel`, an abort also succeeds if no transaction is open.
    ///
    /// librdkafka aborts even if it could not add a partition, and treats a failed abort as fatal. Other clients abort
    /// after a commit with an unknown outcome, and must not be told that this worked.
    pub(super) async fn end_txn(
        &self,
        permissions: &Permissions,
        request: EndTxnRequest,
        version: i16,
        may_cancel: bool,
    ) -> EndTxnResponse {
        let EndTxnRequest { transactional_id, producer_id, producer_epoch, committed: commit } = request;
        let v2 = version >= 5;
        let action = if may_cancel && !commit && !v2 { Action::Cancel } else { Action::End { commit } };
        let op = Op { v2, ..op(transactional_id, producer_id, producer_epoch, action) };
        let reply = self.change_transaction(permissions, op).await;
        let (error_code, next) = self.code_and_producer(&reply, fenced_code(version >= 2));
        EndTxnResponse { throttle_time_ms: 0, error_code, producer_id: next.id, producer_epoch: next.epoch }
    }

    pub(super) async fn describe_transactions(
        &self,
        permissions: &Permissions,
        request: DescribeTransactionsRequest,
    ) -> DescribeTransactionsResponse {
        let failed =
            |transactional_id, error_code| DescribedTransaction { transactional_id, error_code, ..Default::default() };
        let ids = distinct(request.transactional_ids);

        let mut transaction_states = match self.router.read(requests::describe_transactions(ids.clone())).await {
            Ok(states) => states,
            Err(error) => ids.into_iter().map(|id| failed(id, self.metrics.count(rejection_code(&error)))).collect(),
        };
        // The coordinator keeps log time, and clients expect the wall-clock time.
        let wall_offset_ms = self.member_client.clock.now().wall_offset_ms;
        for state in &mut transaction_states {
            if state.transaction_start_time_ms > 0 {
                state.transaction_start_time_ms += wall_offset_ms;
            }
            match permissions.transactional_id(AclOperation::Describe, &state.transactional_id) {
                Ok(()) => state.topics.retain(|topic| permissions.topic(AclOperation::Describe, &topic.name).is_ok()),
                Err(code) => *state = failed(state.transactional_id.clone(), self.metrics.count(code)),
            }
        }
        DescribeTransactionsResponse { throttle_time_ms: 0, transaction_states }
    }

    pub(super) async fn list_transactions(
        &self,
        permissions: &Permissions,
        request: ListTransactionsRequest,
    ) -> ListTransactionsResponse {
        let now_ms = self.member_client.clock.now().log_ms.cast_signed();
        let before_ms = if request.duration_filter < 0 { i64::MAX } else { now_ms - request.duration_filter };
        let mut transaction_states = match self.router.read(requests::list_transactions(before_ms)).await {
            // Clients query every broker and concatenate the lists, so only one broker returns any.
            Ok(states) if self.brokers.serves_lists().await => states,
            Ok(_) => Vec::new(),
            Err(error) => {
                return ListTransactionsResponse {
                    error_code: self.metrics.count(rejection_code(&error)),
                    ..Default::default()
                };
            }
        };

        let states = BTreeSet::from_iter(request.state_filters);
        let producers = BTreeSet::from_iter(request.producer_id_filters);
        transaction_states.retain(|found| {
            (states.is_empty() || states.contains(&found.transaction_state))
                && (producers.is_empty() || producers.contains(&found.producer_id))
                && permissions.transactional_id(AclOperation::Describe, &found.transactional_id).is_ok()
        });
        if let Some(pattern) = request.transactional_id_pattern.filter(|pattern| !pattern.is_empty()) {
            transaction_states = match select(pattern, transaction_states, |found| &found.transactional_id).await {
                Ok(selected) => selected,
                Err(error_code) => return ListTransactionsResponse { error_code, ..Default::default() },
            };
        }
        let unknown_state_filters = states.into_iter().filter(|state| !STATES.contains(&state.as_str())).collect();
        ListTransactionsResponse { unknown_state_filters, transaction_states, ..Default::default() }
    }

    pub(super) async fn describe_producers(
        &self,
        permissions: &Permissions,
        request: DescribeProducersRequest,
    ) -> DescribeProducersResponse {
        let failed = |partition_index, code| PartitionProducers {
            partition_index,
            error_code: self.metrics.count(code),
            ..Default::default()
        };
        let mut wanted = BTreeMap::<_, BTreeSet<_>>::new();
        let mut topics = Vec::new();
        for TopicPartitions { name, partitions } in request.topics {
            let is_valid = check_topic_name(&name).or(Err(ErrorCode::INVALID_TOPIC_EXCEPTION));
            if let Err(code) = is_valid.and_then(|()| permissions.topic(AclOperation::Read, &name)) {
                let partitions = partitions.into_iter().map(|index| failed(index, code)).collect();
                topics.push(TopicProducers { name, partitions });
            } else {
                wanted.entry(name).or_default().extend(partitions);
            }
        }

        let items = wanted.iter().flat_map(|(name, indexes)| indexes.iter().map(move |index| (name.clone(), *index)));
        let read = |group, items| self.read_producers(group, items);
        let mut results = self.router.scatter(items.collect(), |it| (&it.0, it.1), read).await.into_iter();
        for (name, indexes) in wanted {
            let found = indexes.into_iter().zip(&mut results);
            let partitions = found.map(|(index, result)| result.unwrap_or_else(|error| failed(index, error.code)));
            topics.push(TopicProducers { name, partitions: partitions.collect() });
        }
        DescribeProducersResponse { throttle_time_ms: 0, topics }
    }

    /// Describes the producers of `partitions`, which must be distinct.
    async fn read_producers(&self, group: GroupId, partitions: Vec<(String, i32)>) -> Results<PartitionProducers> {
        let query = requests::describe_producers(by_topic(&partitions, |it| (&it.0, it.1)));
        match self.router.call_in(group, query.linearizable(), LEADER_WAIT_MAX).await {
            Ok(topics) => topics.into_iter().flat_map(|it| it.partitions).map(Ok).collect(),
            Err(error) => all_rejected(partitions.len(), &error, Kind::Read),
        }
    }

    /// Checks the permissions on the transactional id, and to the consumer group if `op` names one. Then logs `op`.
    async fn change_transaction(&self, permissions: &Permissions, op: Op) -> TransactionReply {
        let group = match &op.action {
            Action::AddConsumerGroup(group_id) | Action::CommitOffsets(OffsetCommitRequest { group_id, .. }) => {
                permissions.consumer_group(AclOperation::Read, group_id)
            }
            _ => Ok(()),
        };
        match permissions.transactional_id(AclOperation::Write, &op.transactional_id).and(group) {
            Ok(()) => transaction_result(self.router.write(requests::change_transaction(op)).await),
            Err(code) => TransactionReply::Failed(code),
        }
    }

    /// Unpacks a reply, and counts its error. A fenced producer gets the code `fenced`.
    fn code_and_producer(&self, reply: &TransactionReply, fenced: ErrorCode) -> (ErrorCode, Producer) {
        let code = match reply {
            TransactionReply::Producer(producer) => return (ErrorCode::NONE, *producer),
            TransactionReply::Failed(ErrorCode::PRODUCER_FENCED) => fenced,
            TransactionReply::Failed(code) => *code,
            other => unexpected(other),
        };
        (self.metrics.count(code), Producer::default())
    }
}

const fn op(transactional_id: String, id: i64, epoch: i16, action: Action) -> Op {
    Op { transactional_id, producer: Producer { id, epoch }, v2: false, action }
}

fn to_commit(request: TxnOffsetCommitRequest) -> OffsetCommitRequest {
    let TxnOffsetCommitRequest { group_id, generation_id, member_id, group_instance_id, topics, .. } = request;
    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|sent| OffsetCommitRequestPartition {
            partition_index: sent.partition_index,
            committed_offset: sent.committed_offset,
            committed_leader_epoch: sent.committed_leader_epoch,
            committed_metadata: sent.committed_metadata,
        });
        OffsetCommitRequestTopic { topic_id: 0, name: topic.name, partitions: partitions.collect() }
    });
    let topics = topics.collect();
    OffsetCommitRequest { group_id, generation_id, member_id, group_instance_id, topics, ..Default::default() }
}

pub(super) fn transaction_result(reply: Result<TransactionReply, RequestError>) -> TransactionReply {
    reply.unwrap_or_else(|error| TransactionReply::Failed(rejection_code(&error)))
}

/// Returns the code for a fenced producer. Versions from before KIP-588 do not know PRODUCER_FENCED.
const fn fenced_code(has_kip_588: bool) -> ErrorCode {
    if has_kip_588 { ErrorCode::PRODUCER_FENCED } else { ErrorCode::INVALID_PRODUCER_EPOCH }
}

const fn rejection_code(error: &RequestError) -> ErrorCode {
    match error {
        // Only adding partitions needs space. With a coordinator's error, the producer would retry without a hint.
        RequestError::NoSpace | RequestError::NoMemory => ErrorCode::KAFKA_STORAGE_ERROR,
        _ => code_of(error, Kind::ConsumerGroup),
    }
}

/// All states that Kafka has. Only the first four occur here.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareCommit",
    "PrepareAbort",
    "PrepareEpochFence",
    "Dead",
];
