//! Produce and InitProducerId.
//!
//! Regardless of `acks`, a request completes when a quorum has synced its batches. A pipeline has one entry in flight
//! in each group. The next pipeline of its connection need not wait for that entry: see `pipeline_order.rs`.
//!
//! `connection.rs` passes each pipeline to `produce`, which checks and parses the batches, and divides them by group.
//! `append` then validates each batch against its topic's settings, and logs it.

mod admission;
mod branches;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;
use triune_listener::requests::Recorder;
use triune_member::api::RequestError;
use triune_member::placement::is_data_group;
use triune_member::{DisconnectSignal, MemberClient};
use triune_transport::GroupId;

use self::admission::TopicSettings;
use super::catalog::find_topics;
use super::cluster::Cluster;
use super::errors::{Kind, Rejection, Results, all_rejected, check_writable, code_of, merge, without_storage_error};
use super::frames::Closed;
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::pipeline_order::PipelineOrder;
use super::routing::Router;
use super::topic_ids::{name_topics, unnamed};
use super::{LEADER_WAIT_MAX, Shared, recording};
use crate::store::requests;
use crate::tasks::reads::blocking;
use crate::transaction::Sender;
use crate::wire::{
    BatchIndexAndErrorMessage, ErrorCode, InitProducerIdResponse, PartitionProduceResponse, ProduceRequest,
    ProduceResponse, RequestHeader, TopicProduceResponse, Writer,
};
use crate::{Append, Appended, Batch, BatchError, Compression, QueueError, check_topic_name};

/// Checks the batches of producers, and logs them in their groups.
#[derive(Debug)]
pub(super) struct ProduceHandler {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    recorder: Recorder,
    topic_settings: Arc<TopicSettings>,
}

/// Where the batches of an entry come from.
#[derive(Clone, Copy)]
enum BatchSource<'a> {
    /// A pipeline without transactions. Earlier pipelines of its connection may still be in flight.
    Chained(&'a PipelineOrder),
    /// A pipeline whose earlier pipelines have ended, with its transaction if it has one.
    Alone(Option<&'a Sender>),
}

impl ProduceHandler {
    pub(super) fn new(shared: &Shared, recorder: Recorder) -> Self {
        let topic_settings = Arc::new(TopicSettings::default());
        shared.member_client.observe(topic_settings.clone());
        Self {
            member_client: Arc::clone(&shared.member_client),
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            recorder,
            topic_settings,
        }
    }

    /// Appends the batches of all requests in order, and writes a response for each request that wants one.
    pub(super) async fn produce(
        &self,
        permissions: &Permissions,
        mut pipeline: Vec<(RequestHeader, ProduceRequest)>,
        order: &PipelineOrder,
        throttle_time_ms: i32,
        out: &mut Writer,
    ) -> Result<(), Closed> {
        let by_id = unnamed(
            pipeline.iter_mut().flat_map(|(_, request)| &mut request.topic_data).map(|it| (it.topic_id, &mut it.name)),
        );
        let ids = name_topics(&self.router, by_id).await;
        for topic in pipeline.iter().flat_map(|(_, request)| &request.topic_data) {
            let bytes = topic.partition_data.iter().map(|partition| partition.records.len()).sum();
            recording::record_topic(&self.recorder, &topic.name, bytes);
        }
        let mut results = Vec::with_capacity(pipeline.len());
        // An entry names one sender, and the version tells which transaction protocol that sender uses.
        let is_same_sender = |(a, first): &(RequestHeader, ProduceRequest),
                              (b, second): &(RequestHeader, ProduceRequest)| {
            a.version == b.version && first.transactional_id == second.transactional_id && first.acks == second.acks
        };
        // A transaction may need entries of its coordinator first, and several senders need an entry each.
        let is_plain = pipeline.chunk_by(is_same_sender).count() == 1
            && pipeline.iter().all(|(_, request)| request.transactional_id.as_deref().is_none_or(str::is_empty));
        if !is_plain {
            order.wait_until_first().await;
            // The producer may have disconnected meanwhile, and have sent newer batches to another member.
            if DisconnectSignal::current().has_hung_up() {
                return Err(Closed::ByClient);
            }
        }
        for requests in pipeline.chunk_by(is_same_sender) {
            results.extend(self.produce_as_one_sender(permissions, requests, is_plain.then_some(order)).await);
        }

        let mut results = results.into_iter();
        let mut outcome = Ok(());
        let mut errors_left = RECORD_ERRORS_MAX;
        for (header, request) in pipeline {
            let mut failed = false;
            let mut responses = Vec::with_capacity(request.topic_data.len());
            for topic in request.topic_data {
                let mut partition_responses = Vec::with_capacity(topic.partition_data.len());
                for (partition, result) in topic.partition_data.into_iter().zip(&mut results) {
                    let result = order.gaps.review(&topic.name, partition.index, &partition.records, result);
                    failed |= result.is_err();
                    let lacks_keys = result.as_ref().is_err_and(|error| *error == QueueError::KeyRequired.into());
                    let mut response = self.partition_response(partition.index, result);
                    let blames_records = lacks_keys || response.error_code == ErrorCode::INVALID_TIMESTAMP;
                    if blames_records && errors_left > 0 {
                        response.record_errors =
                            Box::pin(self.record_errors(&topic.name, partition.records, lacks_keys, errors_left)).await;
                        errors_left -= response.record_errors.len();
                    } else if header.version < 4 {
                        // These versions do not know KAFKA_STORAGE_ERROR, and would not retry it.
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
                // Closing is the only way to notify this client. Kafka does the same.
                outcome = Err(Closed::UnacknowledgedFailure);
            }
        }
        outcome
    }

    /// Assigns a producer id to an idempotent, non-transactional producer.
    pub(super) async fn init_producer_id(&self, permissions: &Permissions) -> InitProducerIdResponse {
        let code = if let Err(code) = permissions.producer_id() {
            code
        } else {
            match self.router.write(requests::init_producer()).await {
                Ok(producer_id) => {
                    return InitProducerIdResponse { producer_id, ..Default::default() };
                }
                Err(error) => code_of(&error, Kind::ProducerId),
            }
        };
        InitProducerIdResponse { error_code: self.metrics.count(code), producer_epoch: -1, ..Default::default() }
    }

    /// Checks and appends the batches of requests that have the same transactional id, version and `acks`. Without an
    /// `order`, the earlier pipelines have ended.
    async fn produce_as_one_sender(
        &self,
        permissions: &Permissions,
        pipeline: &[(RequestHeader, ProduceRequest)],
        order: Option<&PipelineOrder>,
    ) -> Results<Appended> {
        // `v2` is the second transaction protocol (KIP-890), in which a Produce adds its partitions to the transaction.
        let sender = pipeline.first().and_then(|(header, request)| {
            Some(Sender { transactional_id: request.transactional_id.clone()?, v2: header.version >= 12 })
        });
        // No transaction has an empty id.
        let sender = sender.filter(|sender| !sender.transactional_id.is_empty());
        let may_send = sender
            .as_ref()
            .map_or(Ok(()), |it| permissions.transactional_id(AclOperation::Write, &it.transactional_id));

        let mut appends = Vec::with_capacity(pipeline.len());
        let mut checks = Vec::with_capacity(pipeline.len());
        for (header, request) in pipeline {
            // All batches of one request share this limit on their decompressed size.
            let mut budget_bytes = REQUEST_INFLATED_BYTES_MAX;
            for topic in &request.topic_data {
                let allowed = may_send.and(permissions.topic(AclOperation::Write, &topic.name));
                for partition in &topic.partition_data {
                    let batch = match allowed.map_err(Rejection::from).and_then(|()| validate(request, &topic.name)) {
                        Ok(()) => parse(&partition.records, &mut budget_bytes).await.map_err(Rejection::from),
                        Err(rejection) => Err(rejection),
                    };
                    match batch.and_then(|batch| check_as_sent(batch, header.version)) {
                        Ok(batch) => {
                            appends.push(Append { topic: topic.name.clone(), partition: partition.index, batch });
                            checks.push(Ok(()));
                        }
                        Err(rejection) => checks.push(Err(rejection)),
                    }
                    if partition.records.len() > YIELD_AFTER_BYTES {
                        tokio::task::yield_now().await;
                    }
                }
            }
        }

        let sender = sender.as_ref();
        let wants_all = pipeline.first().is_some_and(|(_, request)| request.acks == -1);
        let append = |group: GroupId, mut appends: Vec<Append>| async move {
            let checks: Results<()> = if wants_all {
                self.topic_settings.check_replicas(&self.router, &self.cluster, group, &appends).await
            } else {
                vec![Ok(()); appends.len()]
            };
            let mut verdicts = checks.iter();
            appends.retain(|_| matches!(verdicts.next(), Some(Ok(()))));

            // A transaction's batches for a data group must first be added to the transaction's branch in that group.
            let results = match sender.filter(|_| is_data_group(group)) {
                Some(_) if appends.is_empty() => Vec::new(),
                Some(sender) => Box::pin(self.append_to_branch(group, sender, appends)).await,
                None => {
                    self.append(group, order.map_or(BatchSource::Alone(sender), BatchSource::Chained), appends).await
                }
            };
            merge(checks, results).collect::<Results<Appended>>()
        };
        merge(checks, self.router.scatter(appends, |it| (&it.topic, it.partition), append).await).collect()
    }

    /// Logs the batches in as few entries as their size allows. After a rejection, later entries are not tried.
    async fn append(&self, group: GroupId, author: BatchSource<'_>, appends: Vec<Append>) -> Results<Appended> {
        let total = appends.len();
        let mut admitter = self.topic_settings.admitter(&self.router, &self.member_client, &appends).await;
        let mut results = Vec::with_capacity(total);
        let mut appends = appends.into_iter();
        // The batch that did not fit into the previous entry. It is already admitted.
        let mut overflow = None;
        while results.len() < total {
            let mut entry = Vec::from_iter(overflow.take());
            let mut bytes = entry.first().map_or(0, |append: &Append| append.batch.bytes().len());
            for mut append in appends.by_ref() {
                if let Some(admitter) = &mut admitter {
                    Box::pin(admitter.admit(&mut append)).await;
                }
                bytes += append.batch.bytes().len();
                let is_full = entry.len() == ENTRY_BATCHES_MAX || (bytes > ENTRY_BYTES_MAX && !entry.is_empty());
                if is_full {
                    overflow = Some(append);
                    break;
                }
                entry.push(append);
            }

            let count = entry.len();
            let result = match author {
                BatchSource::Chained(order) => {
                    order.produce(&self.member_client, &self.cluster, group, entry, overflow.is_none()).await
                }
                BatchSource::Alone(None) => self.router.call_in(group, requests::produce(entry), LEADER_WAIT_MAX).await,
                BatchSource::Alone(Some(sender)) => {
                    self.router.call_in(group, requests::produce_as(sender.clone(), entry), LEADER_WAIT_MAX).await
                }
            };
            match result {
                Ok(appended) => results.extend(appended.into_iter().map(|result| Ok(result?))),
                Err(error) => {
                    results.extend(all_rejected(count, &error, Kind::Produce));
                    results.extend(all_rejected(total - results.len(), &RequestError::NeverProposed, Kind::Produce));
                }
            }
        }
        results
    }

    /// Reports which records caused their batch to be rejected (KIP-467).
    async fn record_errors(
        &self,
        topic: &str,
        records: Bytes,
        lacks_keys: bool,
        count_max: usize,
    ) -> Vec<BatchIndexAndErrorMessage> {
        let Some(Ok(topic)) = find_topics(&self.router, &Permissions::All, &[topic.into()]).await.pop() else {
            return Vec::new();
        };

        let now_ms = self.member_client.clock.now().wall_time_ms();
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
    check_writable(topic)
}

/// Validates a batch. One that is slow to parse runs on another thread, and its inflated size counts against
/// `budget_bytes`.
async fn parse(records: &Bytes, budget_bytes: &mut usize) -> Result<Batch, BatchError> {
    let records = records.clone();
    if !Batch::is_slow_to_parse(&records) {
        return Batch::parse(records);
    }
    let mut left = *budget_bytes;
    let work = move || {
        let batch = Batch::parse_within(records, &mut left);
        (batch, left)
    };
    let (batch, left) = blocking(&DECODERS, work).await;
    *budget_bytes = left;
    batch
}

/// Checks the rules that apply to a producer's batch, but not to a stored one.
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
/// The maximum number of record errors in all responses of one pipeline.
const RECORD_ERRORS_MAX: usize = 10_000;
/// The maximum number of bytes of batches in an entry, so that it does not delay other clients. A larger batch gets its
/// own entry.
const ENTRY_BYTES_MAX: usize = 2 * crate::BATCH_BYTES_DEFAULT;
const ENTRY_BATCHES_MAX: usize = 4096;
/// The task yields after a batch of this size. Checking a batch reads all its bytes, and a request may have 100 MiB.
const YIELD_AFTER_BYTES: usize = 128 << 10;
