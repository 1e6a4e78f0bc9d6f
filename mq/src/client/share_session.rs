//! A worker's share session (KIP-932) for the partitions of one replicated group.
//!
//! It is opened again after any failure. Locks belong to the member id, so they are valid in the next session too, also
//! at another member.

use std::sync::Arc;
use std::time::Duration;

use triune_member::Error;
use triune_transport::GroupId;

use super::context::{Connection, LONG_POLL, Subscription};
use super::errors::{check, code_of, only};
use super::membership::{millis, new_member_id};
use crate::share::AcknowledgeType;
use crate::wire::{
    AcknowledgementBatch, ErrorCode, ShareAcknowledgeRequest, ShareFetchRequest, ShareFetchResponse, SharePartition,
    ShareTopic,
};

/// The partitions of a worker's topic that are in one replicated group.
pub(super) struct Shard {
    pub(super) subscription: Arc<Subscription>,
    pub(super) topic_id: u128,
    pub(super) group: GroupId,
    pub(super) partitions: Vec<i32>,
}

pub(super) struct ShareSession {
    pub(super) shard: Arc<Shard>,
    /// How long a lock lasts, according to the last response.
    pub(super) lock_duration: Duration,
    /// A member has one session for each id, and may serve several shards. So each session has its own.
    member_id: String,
    /// The epoch of the next request.
    epoch: i32,
    connection: Connection,
}

impl ShareSession {
    pub(super) fn new(shard: Arc<Shard>) -> Self {
        let connection = shard.subscription.context.connect();
        Self { shard, lock_duration: Duration::ZERO, member_id: new_member_id(), epoch: OPEN, connection }
    }

    /// Acquires one record, if one is available now.
    pub(super) async fn acquire(&mut self) -> Result<ShareFetchResponse, Error> {
        self.fetch(ShareFetchRequest { max_records: 1, share_acquire_mode: RECORD_LIMIT, ..Default::default() }).await
    }

    /// Returns when a record is available, or after [`LONG_POLL`]. It acquires none.
    pub(super) async fn wait(&mut self) -> Result<(), Error> {
        self.fetch(ShareFetchRequest { max_wait_ms: LONG_POLL.as_millis() as i32, ..Default::default() })
            .await
            .map(drop)
    }

    /// Acknowledges ascending offsets of one partition, either all or none.
    pub(super) async fn acknowledge(
        &mut self,
        partition: i32,
        offsets: &[i64],
        kind: AcknowledgeType,
    ) -> Result<(), Error> {
        match self.try_acknowledge(partition, offsets, kind).await {
            // The connection is new, because the group has moved.
            Err(error) if code_of(&error) == Some(ErrorCode::SHARE_SESSION_NOT_FOUND) => {
                self.try_acknowledge(partition, offsets, kind).await
            }
            result => result,
        }
    }

    async fn try_acknowledge(
        &mut self,
        partition_index: i32,
        offsets: &[i64],
        kind: AcknowledgeType,
    ) -> Result<(), Error> {
        // Only a ShareFetch opens a session.
        if self.epoch == OPEN {
            self.fetch(ShareFetchRequest::default()).await?;
        }
        let acknowledgement_batches = Vec::from_iter(offsets.iter().map(|offset| AcknowledgementBatch {
            first_offset: *offset,
            last_offset: *offset,
            acknowledge_types: vec![kind as i8],
        }));
        let partitions = vec![SharePartition { partition_index, acknowledgement_batches }];
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.shard.subscription.group.clone()),
            member_id: Some(self.member_id.clone()),
            share_session_epoch: std::mem::replace(&mut self.epoch, OPEN),
            is_renew_ack: kind == AcknowledgeType::Renew,
            topics: vec![ShareTopic { topic_id: self.shard.topic_id, partitions }],
        };
        let response = self.connection.call_in(self.shard.group, &request).await?;
        check(&self.shard.subscription.group, response.error_code, response.error_message)?;
        self.advance(request.share_session_epoch, response.acquisition_lock_timeout_ms);
        let result = only(only(response.responses)?.partitions)?;
        check(&self.shard.subscription.topic, result.error_code, result.error_message)
    }

    async fn fetch(&mut self, mut request: ShareFetchRequest) -> Result<ShareFetchResponse, Error> {
        if self.epoch == OPEN {
            let named = |index: &i32| SharePartition { partition_index: *index, ..Default::default() };
            let partitions = self.shard.partitions.iter().map(named).collect();
            request.topics = vec![ShareTopic { topic_id: self.shard.topic_id, partitions }];
        }
        request.group_id = Some(self.shard.subscription.group.clone());
        request.member_id = Some(self.member_id.clone());
        request.share_session_epoch = std::mem::replace(&mut self.epoch, OPEN);
        let mut response = self.connection.call_in(self.shard.group, &request).await?;
        check(&self.shard.subscription.group, response.error_code, response.error_message.take())?;
        self.advance(request.share_session_epoch, response.acquisition_lock_timeout_ms);

        // A record that is locked must reach the worker, even if another partition has failed.
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        if partitions.clone().all(|partition| partition.acquired_records.is_empty()) {
            for partition in partitions {
                check(&self.shard.subscription.topic, partition.error_code, partition.error_message.clone())?;
            }
        }
        Ok(response)
    }

    fn advance(&mut self, epoch: i32, lock_ms: i32) {
        self.epoch = epoch.checked_add(1).unwrap_or(1);
        self.lock_duration = millis(lock_ms);
    }
}

/// The epoch of the request that opens a session.
const OPEN: i32 = 0;
/// The acquire mode in which `max_records` is exact (KIP-1206).
const RECORD_LIMIT: i8 = 1;
