//! Reads one partition for a consumer, from the committed offset on. It is at most one response ahead of the stream.

use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;
use triune_member::Error;
use triune_transport::GroupId;

use super::claim::Claim;
use super::context::{Connection, LONG_POLL, ScopedTask};
use super::errors::{Backoff, check, needs_attention, only};
use crate::tasks::reads::blocking;
use crate::wire::{ErrorCode, FetchPartition, FetchTopic, OffsetFetchRequest, OffsetFetchRequestTopic};
use crate::{Batch, RawRecord, TopicDescription, calls};

/// The records of one batch that the stream has not yielded yet.
pub(super) struct Decoded {
    pub(super) claim: Arc<Claim>,
    pub(super) records: std::vec::IntoIter<RawRecord>,
}

pub(super) type Output = mpsc::Sender<Result<Decoded, Error>>;

struct Fetcher {
    claim: Arc<Claim>,
    group: GroupId,
    bytes_max: i32,
    connection: Connection,
    position: Position,
    output: Output,
}

/// Where the next fetch begins.
#[derive(Clone, Copy)]
pub(super) enum Position {
    Committed,
    Earliest,
    At(i64),
}

impl Position {
    /// Begins at a committed offset, or without one at the earliest record.
    pub(super) fn begin_at(claim: &Claim, stored: Option<i64>) -> Self {
        claim.begin_at(stored);
        stored.map_or(Self::Earliest, Self::At)
    }
}

pub(super) fn spawn(claim: &Arc<Claim>, topic: &TopicDescription, position: Position, output: Output) -> ScopedTask {
    let context = &claim.subscription.context;
    let fetcher = Fetcher {
        claim: Arc::clone(claim),
        group: GroupId(topic.placement.group_of(claim.partition.1)),
        bytes_max: (TOPIC_BYTES_MAX / topic.partitions).min(PARTITION_BYTES_MAX),
        connection: context.connect(),
        position,
        output,
    };
    ScopedTask(context.endpoint.spawn(fetcher.run()))
}

/// Decodes a batch. A compressed or large one runs on another thread.
pub(super) async fn decode(topic: &str, partition: i32, batch: &Batch) -> Result<Vec<RawRecord>, Error> {
    let records = if Batch::is_slow_to_parse(batch.bytes()) {
        let batch = batch.clone();
        blocking(&DECODERS, move || batch.records()).await
    } else {
        batch.records()
    };
    records.map_err(|error| {
        Error::decode(format!("{topic}/{partition}@{}", batch.base_offset()), batch.bytes().clone(), error.into())
    })
}

impl Fetcher {
    async fn run(mut self) {
        let mut backoff = Backoff::default();
        while !self.output.is_closed() {
            let Err(error) = self.advance().await else {
                backoff = Backoff::default();
                continue;
            };
            let pause = backoff.after(&error);
            if needs_attention(&error) {
                _ = self.output.send(Err(error)).await;
            }
            sleep(pause).await;
        }
    }

    async fn advance(&mut self) -> Result<(), Error> {
        self.position = match self.position {
            Position::Committed => self.find_committed().await?,
            Position::Earliest => self.find_earliest().await?,
            Position::At(offset) => self.fetch(offset).await?,
        };
        Ok(())
    }

    async fn find_committed(&mut self) -> Result<Position, Error> {
        let subscription = &self.claim.subscription;
        let name = subscription.topic.to_string();
        let topic = OffsetFetchRequestTopic { name, topic_id: 0, partition_indexes: vec![self.claim.partition.1] };
        let request = OffsetFetchRequest {
            group_id: subscription.group.clone(),
            topics: Some(vec![topic]),
            groups: Vec::new(),
            require_stable: true,
        };
        let response = self.connection.call(&request).await?;
        check(&subscription.group, response.error_code, None)?;
        let found = only(only(response.topics)?.partitions)?;
        check(&subscription.topic, found.error_code, None)?;
        Ok(Position::begin_at(&self.claim, Some(found.committed_offset).filter(|offset| *offset >= 0)))
    }

    async fn find_earliest(&mut self) -> Result<Position, Error> {
        let topic = &self.claim.subscription.topic;
        let request = calls::list_offsets(topic, [self.claim.partition.1], calls::EARLIEST);
        let response = self.connection.call_in(self.group, &request).await?;
        let found = only(only(response.topics)?.partitions)?;
        check(topic, found.error_code, None)?;
        Ok(Position::At(found.offset))
    }

    async fn fetch(&mut self, fetch_offset: i64) -> Result<Position, Error> {
        let topic: &str = &self.claim.subscription.topic;
        let partition = self.claim.partition.1;
        let wanted =
            FetchPartition { partition, fetch_offset, partition_max_bytes: self.bytes_max, ..Default::default() };
        let topics =
            vec![FetchTopic { topic: String::new(), topic_id: self.claim.partition.0, partitions: vec![wanted] }];
        let response = self.connection.call_in(self.group, &calls::fetch(topics, LONG_POLL.as_millis() as i32)).await?;
        check(topic, response.error_code, None)?;
        let fetched = only(only(response.responses)?.partitions)?;
        if fetched.error_code == ErrorCode::OFFSET_OUT_OF_RANGE {
            tracing::warn!(
                topic,
                partition,
                fetch_offset,
                "a consumer's offset is out of range; reading from the earliest"
            );
            return Ok(Position::Earliest);
        }
        check(topic, fetched.error_code, None)?;

        let mut next_offset = fetch_offset;
        for batch in calls::committed_batches(fetched, &mut next_offset) {
            // Decoded records can be far larger than their batch, so only those in the channel exist.
            let Ok(permit) = self.output.reserve().await else { break };
            let records = decode(topic, partition, &batch).await;
            permit.send(records.map(|mut records| {
                records.retain(|record| record.offset >= fetch_offset);
                Decoded { claim: Arc::clone(&self.claim), records: records.into_iter() }
            }));
        }
        Ok(Position::At(next_offset))
    }
}

/// Bounds the threads that decompress for consumers and workers.
static DECODERS: Semaphore = Semaphore::const_new(4);
/// How much a consumer fetches ahead in all partitions together. Each may exceed its part by one batch.
const TOPIC_BYTES_MAX: i32 = 16 << 20;
const PARTITION_BYTES_MAX: i32 = 1 << 20;
