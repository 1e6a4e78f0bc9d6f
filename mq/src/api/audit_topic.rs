//! Serves Fetch and ListOffsets for `__triune_audit`, a read-only view of the [audit log](AuditLog).
//!
//! The audit log is a separate store, so its entries do not count against the queue's limits. Each kind of entry is one
//! partition. A record has no key, and its value is the entry's JSON.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::sleep;
use triune_listener::requests::{AuditEntry, AuditFrom, AuditKind, AuditLog, AuditPage, AuditQuery};
use triune_member::MemberClient;
use triune_member::api::{Consistency, FIRST_GROUP, RequestError};

use super::Shared;
use super::errors::{Kind, Rejection};
use super::fetch::fetched;
use super::metrics::KafkaMetrics;
use super::offsets_topic::ViewFetch;
use super::permissions::{AclOperation, Permissions};
use crate::wire::{FetchPartition, FetchResponse, FetchableTopicResponse};
use crate::{AUDIT_TOPIC, Batch, Fetched, FoundOffset, OffsetTarget, QueueError, RawRecord};

/// Reads the entries of the audit log as the records of a topic.
#[derive(Debug)]
pub(super) struct AuditTopic {
    member_client: Arc<MemberClient>,
    metrics: Arc<KafkaMetrics>,
}

impl AuditTopic {
    pub(super) fn new(shared: &Shared) -> Self {
        Self { member_client: Arc::clone(&shared.member_client), metrics: Arc::clone(&shared.metrics) }
    }

    /// Adds the view's partitions to `response`.
    pub(super) async fn fetch_audit(&self, permissions: &Permissions, fetch: ViewFetch, response: &mut FetchResponse) {
        let ViewFetch { topic, bytes_max, wait } = fetch;
        let share = bytes_max / topic.partitions.len().max(1);
        let mut partitions = Vec::new();
        for wanted in &topic.partitions {
            partitions.push(fetched(
                &self.metrics,
                wanted.partition,
                self.read_audit(permissions, wanted, share).await,
            ));
        }
        if partitions.iter().all(|partition| partition.records.0.is_empty()) {
            sleep(wait).await;
        }
        response.responses.push(FetchableTopicResponse { topic: topic.topic, topic_id: topic.topic_id, partitions });
    }

    /// Looks up an offset of the view for ListOffsets. The caller has checked the permissions.
    pub(super) async fn find_audit_entry(
        &self,
        partition: i32,
        target: OffsetTarget,
    ) -> Result<FoundOffset, Rejection> {
        let from = match target {
            OffsetTarget::Time(ms) => AuditFrom::Time(ms.max(0).cast_unsigned()),
            _ => AuditFrom::Offset(u64::MAX),
        };
        let page = self.audit_page(partition, from, 0, Consistency::Linearizable).await?;
        let without_time = |offset| FoundOffset { offset, timestamp_ms: -1 };
        Ok(match (target, page.entries.first()) {
            (OffsetTarget::Earliest | OffsetTarget::EarliestLocal, _) => without_time(page.start.cast_signed()),
            (OffsetTarget::Latest | OffsetTarget::LastStable, _) => without_time(page.end.cast_signed()),
            (_, Some((offset, entry))) => {
                FoundOffset { offset: offset.cast_signed(), timestamp_ms: entry.time_ms.cast_signed() }
            }
            _ => without_time(-1),
        })
    }

    async fn read_audit(
        &self,
        permissions: &Permissions,
        wanted: &FetchPartition,
        share: usize,
    ) -> Result<Fetched, Rejection> {
        permissions.topic(AclOperation::Read, AUDIT_TOPIC)?;
        let offset = u64::try_from(wanted.fetch_offset).or(Err(QueueError::OffsetOutOfRange))?;
        let bytes_max = share.min(wanted.partition_max_bytes.try_into().unwrap_or(0));
        let read = |consistency| self.audit_page(wanted.partition, AuditFrom::Offset(offset), bytes_max, consistency);
        let mut page = read(Consistency::Local).await?;
        // This replica may lag behind the one that the client used before, so only a linearizable read can tell.
        if offset > page.end {
            page = read(Consistency::Linearizable).await?;
        }
        if !(page.start..=page.end).contains(&offset) {
            return Err(QueueError::OffsetOutOfRange.into());
        }
        // An empty response would keep the consumer on an isolated member.
        if page.entries.is_empty() && !self.member_client.is_following(FIRST_GROUP) {
            return Err(Rejection::rejected(&RequestError::NoLeader, Kind::Read));
        }

        // Evicted entries leave gaps, as in a compacted topic.
        let runs = page.entries.chunk_by(|(offset, _), (next, _)| offset + 1 == *next);
        Ok(Fetched {
            high_watermark: page.end.cast_signed(),
            last_stable_offset: page.end.cast_signed(),
            aborted: Vec::new(),
            log_start_offset: page.start.cast_signed(),
            records: runs.map(to_batch).collect(),
        })
    }

    async fn audit_page(
        &self,
        partition: i32,
        from: AuditFrom,
        bytes_max: usize,
        consistency: Consistency,
    ) -> Result<AuditPage, Rejection> {
        let kind = AuditKind::ALL.into_iter().find(|kind| *kind as i32 == partition);
        let query = AuditQuery { kind: kind.ok_or(QueueError::UnknownTopicOrPartition)?, from, bytes_max };
        let page = AuditLog::read(&self.member_client, query, consistency).await;
        page.map_err(|error| Rejection::rejected(&error, Kind::Read))
    }
}

/// Encodes entries that have consecutive offsets.
fn to_batch(entries: &[(u64, AuditEntry)]) -> Bytes {
    let first = entries.first().map_or(0, |(offset, _)| offset.cast_signed());
    let records = Vec::from_iter(entries.iter().map(|(_, entry)| to_record(entry)));
    let mut batch = Vec::new();
    Batch::build(&records, None).view().stamp(first, &mut batch);
    batch.into()
}

fn to_record(entry: &AuditEntry) -> RawRecord {
    RawRecord { timestamp_ms: entry.time_ms.cast_signed(), ..RawRecord::new(entry.json.clone()) }
}
