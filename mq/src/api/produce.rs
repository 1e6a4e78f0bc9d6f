//! Produce and InitProducerId.
//!
//! Whatever `acks` says, a request ends when a quorum has synced its batches. Only one entry per connection and
//! group is in flight, because two could change places when they are sent again after an election. Meanwhile the
//! connection reads the requests for the next entry.

use bytes::Bytes;
use tokio::sync::Semaphore;
use triune_member::api::{Call, Refusal};
use triune_transport::GroupId;

use super::errors::{Kind, Rejection, Results, all_refused, code_of, merge, without_storage_error};
use super::frames::Closed;
use super::rights::{Need, Rights};
use super::topic_ids::unnamed;
use super::{KafkaApi, LEADER_WAIT_MAX, unexpected};
use crate::store::{Op, QueueReply};
use crate::tasks::reads::blocking;
use crate::transaction::Sender;
use crate::wire::{
    BatchIndexAndErrorMessage, ErrorCode, InitProducerIdResponse, PartitionProduceResponse, ProduceRequest,
    ProduceResponse, RequestHeader, TopicProduceResponse, Writer,
};
use crate::{Append, Appended, Batch, BatchError, Compression, QueueError, check_topic_name};

impl KafkaApi {
    /// Appends the batches of all requests in order, and writes a response for each request that wants one.
    pub(super) async fn produce(
        &self,
        rights: &Rights,
        mut run: Vec<(RequestHeader, ProduceRequest)>,
        throttle_time_ms: i32,
        out: &mut Writer,
    ) -> Result<(), Closed> {
        let by_id = unnamed(
            run.iter_mut().flat_map(|(_, request)| &mut request.topic_data).map(|it| (it.topic_id, &mut it.name)),
        );
        let ids = self.name_topics(by_id).await;
        let mut results = Vec::with_capacity(run.len());
        for requests in
            run.chunk_by(|a, b| (a.0.version, &a.1.transactional_id) == (b.0.version, &b.1.transactional_id))
        {
            results.extend(self.produce_as_one_sender(rights, requests).await);
        }
        let mut results = results.into_iter();
        let (mut outcome, mut errors_left) = (Ok(()), RECORD_ERRORS_MAX);
        for (header, request) in run {
            let (mut failed, mut responses) = (false, Vec::with_capacity(request.topic_data.len()));
            for topic in request.topic_data {
                let mut partition_responses = Vec::with_capacity(topic.partition_data.len());
                for (partition, result) in topic.partition_data.into_iter().zip(&mut results) {
                    failed |= result.is_err();
                    let lacks_keys = result.as_ref().is_err_and(|error| *error == QueueError::KeyRequired.into());
                    let mut response = self.partition_response(partition.index, result);
                    if (lacks_keys || response.error_code == ErrorCode::INVALID_TIMESTAMP) && errors_left > 0 {
                        response.record_errors =
                            Box::pin(self.record_errors(&topic.name, partition.records, lacks_keys, errors_left)).await;
                        errors_left -= response.record_errors.len();
                    } else if header.version < 4 {
                        response.error_code = without_storage_error(response.error_code);
                    }
                    partition_responses.push(response);
                }
                let topic_id = ids.restore(&topic.name, partition_responses.iter_mut().map(|it| &mut it.error_code));
                responses.push(TopicProduceResponse { name: topic.name, topic_id, partition_responses });
            }
            let response = ProduceResponse { responses, throttle_time_ms };
            if request.acks != 0 {
                out.response(&header, &response);
            } else if failed {
                // Closing is the only way to tell this client. Kafka does the same.
                outcome = Err(Closed::UnacknowledgedFailure);
            }
        }
        outcome
    }

    pub(super) async fn init_producer_id(&self, rights: &Rights) -> InitProducerIdResponse {
        let code = if let Err(code) = rights.producer_id() {
            code
        } else {
            match self.write(Op::InitProducer).await {
                Ok(QueueReply::Producer(producer_id)) => {
                    return InitProducerIdResponse { producer_id, ..Default::default() };
                }
                Ok(other) => unexpected(&other),
                Err(refusal) => code_of(&refusal, Kind::ProducerId),
            }
        };
        InitProducerIdResponse { error_code: self.metrics.count(code), producer_epoch: -1, ..Default::default() }
    }

    async fn produce_as_one_sender(
        &self,
        rights: &Rights,
        run: &[(RequestHeader, ProduceRequest)],
    ) -> Results<Appended> {
        let sender = run.first().and_then(|(header, request)| {
            Some(Sender { transactional_id: request.transactional_id.clone()?, v2: header.version >= 12 })
        });
        // No transaction has an empty id.
        let sender = sender.filter(|sender| !sender.transactional_id.is_empty());
        let may_send =
            sender.iter().try_for_each(|sender| rights.transactional_id(Need::Write, &sender.transactional_id));
        let (mut appends, mut checks) = (Vec::with_capacity(run.len()), Vec::with_capacity(run.len()));
        for (header, request) in run {
            let mut budget_bytes = REQUEST_INFLATED_BYTES_MAX;
            for topic in &request.topic_data {
                let allowed = may_send.and(rights.topic(Need::Write, &topic.name));
                for partition in &topic.partition_data {
                    let batch = match allowed.map_err(Rejection::from).and_then(|()| validate(request, &topic.name)) {
                        Ok(()) => parse(&partition.records, &mut budget_bytes).await.map_err(Rejection::from),
                        Err(rejection) => Err(rejection),
                    };
                    let batch = batch.and_then(|batch| check_as_sent(batch, header.version));
                    let append = |batch| Append { topic: topic.name.clone(), partition: partition.index, batch };
                    checks.push(batch.map(|batch| appends.push(append(batch))));
                    if partition.records.len() > YIELD_AFTER_BYTES {
                        tokio::task::yield_now().await;
                    }
                }
            }
        }
        let sender = sender.as_ref();
        let append = |group, appends| async move {
            match sender.filter(|sender| self.group_of_name(&sender.transactional_id) != group) {
                Some(sender) => Box::pin(self.transaction_api().append_to_branch(group, sender, appends)).await,
                None => self.append(group, sender, appends).await,
            }
        };
        merge(checks, self.scatter(appends, |it| (&it.topic, it.partition), append).await).collect()
    }

    /// Logs the batches in as few entries as their size allows. After a refusal, later entries are not tried.
    pub(super) async fn append(
        &self,
        group: GroupId,
        sender: Option<&Sender>,
        appends: Vec<Append>,
    ) -> Results<Appended> {
        let (total, mut admitter) = (appends.len(), self.admitter(&appends).await);
        let (mut results, mut appends, mut next) = (Vec::with_capacity(total), appends.into_iter(), None);
        while results.len() < total {
            let mut entry = Vec::from_iter(next.take());
            let mut bytes = entry.first().map_or(0, |append: &Append| append.batch.bytes().len());
            for mut append in appends.by_ref() {
                if let Some(admitter) = &mut admitter {
                    Box::pin(admitter.admit(&mut append)).await;
                }
                bytes += append.batch.bytes().len();
                if entry.len() == ENTRY_BATCHES_MAX || (bytes > ENTRY_BYTES_MAX && !entry.is_empty()) {
                    next = Some(append);
                    break;
                }
                entry.push(append);
            }
            let count = entry.len();
            let op = match sender.cloned() {
                Some(sender) => Op::ProduceAs(sender.into(), entry),
                None => Op::Produce(entry),
            };
            match self.call_in(group, Call::write(op), LEADER_WAIT_MAX).await {
                Ok(QueueReply::Produce(appended)) => results.extend(appended.into_iter().map(|result| Ok(result?))),
                Ok(other) => unexpected(&other),
                Err(refusal) => {
                    results.extend(all_refused(count, &refusal, Kind::Produce));
                    results.extend(all_refused(total - results.len(), &Refusal::NeverProposed, Kind::Produce));
                }
            }
        }
        results
    }

    /// Tells the producer which records have caused their batch to be rejected (KIP-467).
    async fn record_errors(
        &self,
        topic: &str,
        records: Bytes,
        lacks_keys: bool,
        count_max: usize,
    ) -> Vec<BatchIndexAndErrorMessage> {
        let Some(Ok(topic)) = self.find_topics(&Rights::All, &[topic.into()], false).await.pop() else {
            return Vec::new();
        };
        let now_ms = self.bridge.clock.now().day_ms();
        let fault = move |has_key: bool, timestamp_ms| {
            let key_fault = (lacks_keys && !has_key).then_some(QueueError::KeyRequired);
            topic.settings.timestamp_fault(timestamp_ms, now_ms).or(key_fault)
        };
        let find = move || {
            let faults = Batch::split(records).flat_map(|batch| batch.faults(count_max, &fault));
            let to_wire = |(batch_index, error): (i32, QueueError)| BatchIndexAndErrorMessage {
                batch_index,
                batch_index_error_message: Some(error.to_string()),
            };
            faults.map(to_wire).collect()
        };
        blocking(&DECODERS, find).await
    }

    fn partition_response(&self, index: i32, result: Result<Appended, Rejection>) -> PartitionProduceResponse {
        match result {
            Ok(Appended { base_offset, log_start_offset, append_time_ms, .. }) => {
                let log_append_time_ms = append_time_ms.unwrap_or(-1);
                PartitionProduceResponse {
                    index,
                    base_offset,
                    log_append_time_ms,
                    log_start_offset,
                    ..Default::default()
                }
            }
            Err(Rejection { code, message }) => PartitionProduceResponse {
                index,
                error_code: self.metrics.count(code),
                error_message: Some(message),
                base_offset: -1,
                ..Default::default()
            },
        }
    }
}

fn validate(request: &ProduceRequest, topic: &str) -> Result<(), Rejection> {
    if !matches!(request.acks, -1..=1) {
        return Err(ErrorCode::INVALID_REQUIRED_ACKS.into());
    }
    check_topic_name(topic).or(Err(QueueError::UnknownTopicOrPartition))?;
    Ok(())
}

async fn parse(records: &Bytes, budget_bytes: &mut usize) -> Result<Batch, BatchError> {
    let (records, mut left) = (records.clone(), *budget_bytes);
    if Batch::is_slow_to_parse(&records) {
        let batch;
        (batch, *budget_bytes) = blocking(&DECODERS, move || (Batch::parse_within(records, &mut left), left)).await;
        batch
    } else {
        Batch::parse(records)
    }
}

/// Applies the rules that hold for a producer's batch, but not for a stored one.
fn check_as_sent(batch: Batch, version: i16) -> Result<Batch, Rejection> {
    if batch.compression() == Compression::Zstd && version < 7 {
        Err(ErrorCode::UNSUPPORTED_COMPRESSION_TYPE.into())
    } else if batch.base_offset() != 0 {
        Err(BatchError::Invalid("the base offset must be 0").into())
    } else {
        Ok(batch)
    }
}

/// Bounds the threads and the memory that decompression takes.
pub(super) static DECODERS: Semaphore = Semaphore::const_new(4);
/// Bounds the decoders' work for one request. Most clients limit a request to 1 MiB before decompression.
const REQUEST_INFLATED_BYTES_MAX: usize = 512 << 20;
/// For all responses of one run of requests.
const RECORD_ERRORS_MAX: usize = 10_000;
/// Larger entries would delay the other clients of the log. A larger batch has an entry of its own.
const ENTRY_BYTES_MAX: usize = 2 * crate::BATCH_BYTES_DEFAULT;
const ENTRY_BATCHES_MAX: usize = 4096;
/// Checking a batch reads all its bytes, and a request may hold 100 MiB.
const YIELD_AFTER_BYTES: usize = 128 << 10;
