//! Produce and InitProducerId.
//!
//! Whatever `acks` says, a request ends when a quorum has synced its batches. Only one entry per connection is in
//! flight, because two could change places when they are sent again after an election.

use triune_mq::wire::{
    ErrorCode, InitProducerIdRequest, InitProducerIdResponse, PartitionProduceData, PartitionProduceResponse,
    ProduceRequest, ProduceResponse, RequestHeader, TopicProduceResponse, Writer,
};
use triune_mq::{Append, Appended, Batch, QueueError, check_topic_name};

use super::errors::{Kind, Rejection, Results, all_refused, code_of, merge};
use super::frames::Closed;
use super::rights::{Need, Rights};
use super::{KafkaDoor, unexpected};
use crate::member::api::Refusal;
use crate::member::stores::mq::{Answer, Op};

impl KafkaDoor {
    /// Appends the batches of all requests in order, and writes a response for each request that wants one.
    pub(super) async fn produce(
        &self,
        rights: &Rights,
        run: Vec<(RequestHeader, ProduceRequest)>,
        out: &mut Writer,
    ) -> Result<(), Closed> {
        let (mut appends, mut checks) = (Vec::with_capacity(run.len()), Vec::with_capacity(run.len()));
        for (_, request) in &run {
            for topic in &request.topic_data {
                let allowed = rights.topic(Need::Write, &topic.name);
                for partition in &topic.partition_data {
                    let valid =
                        allowed.map_err(Rejection::from).and_then(|()| validate(request, &topic.name, partition));
                    checks.push(valid.map(|append| appends.push(append)));
                    if partition.records.len() > YIELD_AFTER_BYTES {
                        tokio::task::yield_now().await;
                    }
                }
            }
        }
        let mut results = merge(checks, self.append(appends).await);
        let mut outcome = Ok(());
        for (header, request) in run {
            let mut failed = false;
            let topics = request.topic_data.into_iter().map(|topic| {
                let partitions = topic.partition_data.iter().zip(&mut results).map(|(partition, result)| {
                    failed |= result.is_err();
                    self.partition_response(partition.index, result)
                });
                TopicProduceResponse { partition_responses: partitions.collect(), name: topic.name }
            });
            let response = ProduceResponse { responses: topics.collect(), throttle_time_ms: 0 };
            if request.acks != 0 {
                out.response(&header, &response);
            } else if failed {
                // Closing is the only way to tell this client. Kafka does the same.
                outcome = Err(Closed::UnacknowledgedFailure);
            }
        }
        outcome
    }

    pub(super) async fn init_producer_id(
        &self,
        rights: &Rights,
        request: InitProducerIdRequest,
    ) -> InitProducerIdResponse {
        let code = if request.transactional_id.is_some() {
            Rejection::no_transactions().code
        } else if let Err(code) = rights.producer_id() {
            code
        } else {
            match self.write(Op::InitProducer).await {
                Ok(Answer::Producer(producer_id)) => {
                    return InitProducerIdResponse { producer_id, ..Default::default() };
                }
                Ok(other) => unexpected(&other),
                Err(refusal) => code_of(&refusal, Kind::ProducerId),
            }
        };
        InitProducerIdResponse { error_code: self.metrics.count(code), producer_epoch: -1, ..Default::default() }
    }

    /// Logs the batches in as few entries as their size allows. After a refusal, later entries are not tried.
    async fn append(&self, mut appends: Vec<Append>) -> Results<Appended> {
        let mut results = Vec::with_capacity(appends.len());
        while !appends.is_empty() {
            let mut bytes = 0;
            let fitting = appends.iter().take(ENTRY_BATCHES_MAX).take_while(|append| {
                bytes += append.batch.bytes().len();
                bytes <= ENTRY_BYTES_MAX
            });
            let count = fitting.count();
            let rest = appends.split_off(count);
            match self.write(Op::Produce(std::mem::replace(&mut appends, rest))).await {
                Ok(Answer::Produce(appended)) => results.extend(appended.into_iter().map(|result| Ok(result?))),
                Ok(other) => unexpected(&other),
                Err(refusal) => {
                    results.extend(all_refused(count, &refusal, Kind::Produce));
                    results.extend(all_refused(appends.len(), &Refusal::NeverProposed, Kind::Produce));
                    break;
                }
            }
        }
        results
    }

    fn partition_response(&self, index: i32, result: Result<Appended, Rejection>) -> PartitionProduceResponse {
        match result {
            Ok(Appended { base_offset, log_start_offset, .. }) => {
                PartitionProduceResponse { index, base_offset, log_start_offset, ..Default::default() }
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

fn validate(request: &ProduceRequest, topic: &str, partition: &PartitionProduceData) -> Result<Append, Rejection> {
    if !matches!(request.acks, -1..=1) {
        return Err(ErrorCode::INVALID_REQUIRED_ACKS.into());
    }
    check_topic_name(topic).or(Err(QueueError::UnknownTopicOrPartition))?;
    Ok(Append { topic: topic.to_owned(), partition: partition.index, batch: Batch::parse(partition.records.clone())? })
}

/// Larger entries would delay the other clients of the log.
const ENTRY_BYTES_MAX: usize = 2 * triune_mq::BATCH_BYTES_MAX;
const ENTRY_BATCHES_MAX: usize = 4096;
/// Checking a batch reads all its bytes, and a request may hold 100 MiB.
const YIELD_AFTER_BYTES: usize = 128 << 10;
