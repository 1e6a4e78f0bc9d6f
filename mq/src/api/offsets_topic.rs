//! Serves Fetch and ListOffsets for `__consumer_offsets`, a read-only view of the commits of consumer groups.
//!
//! Its one partition has all commits. The coordinator numbers them (`consumer_group/commits.rs`), so
//! a record has the same offset on every member. A reader gets only the commits whose consumer group and topic it may
//! describe.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use triune_member::MemberClient;
use triune_member::api::{Consistency, FIRST_GROUP, RequestError};

use super::errors::{Kind, Rejection};
use super::fetch::fetched;
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::rewind::adjust_commits;
use super::routing::Router;
use super::{LEADER_WAIT_MAX, Shared};
use crate::consumer_group::{Commit, CommitPage, CommitsFrom};
use crate::store::requests;
use crate::wire::{ErrorCode, FetchPartition, FetchRequest, FetchResponse, FetchTopic, FetchableTopicResponse};
use crate::{Batch, Fetched, FoundOffset, OFFSETS_TOPIC, OffsetTarget, QueueError};

/// Reads the commits of consumer groups as the records of a topic.
#[derive(Debug)]
pub(super) struct OffsetsTopic {
    member_client: Arc<MemberClient>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
}

/// The part of a Fetch that reads a view: this one, or that of the audit log.
pub(super) struct ViewFetch {
    pub(super) topic: FetchTopic,
    pub(super) bytes_max: usize,
    /// How long to wait if there is nothing new.
    pub(super) wait: Duration,
}

impl ViewFetch {
    /// Takes the view `name` out of `request`. A view wakes no waiting Fetch, so the request then waits only briefly.
    pub(super) fn take(request: &mut FetchRequest, name: &str) -> Option<Self> {
        let mut all = request.topics.extract_if(.., |topic| topic.topic == name);
        let mut topic = all.next()?;
        topic.partitions.extend(all.flat_map(|repeated| repeated.partitions));
        let mut seen = BTreeSet::new();
        // No budget counts this part of the request, so it keeps only a few partitions.
        topic.partitions.retain(|wanted| seen.len() < PARTITIONS_MAX && seen.insert(wanted.partition));
        topic.partitions.shrink_to_fit();
        request.topics.shrink_to_fit();

        request.max_wait_ms = request.max_wait_ms.clamp(0, WAIT_MS_MAX);
        // If the request has other topics, it has waited for those.
        let wait_ms = if request.topics.is_empty() { request.max_wait_ms } else { 0 };
        let bytes_max = usize::try_from(request.max_bytes).unwrap_or(0).min(RESPONSE_BYTES_MAX);
        Some(Self { topic, bytes_max, wait: Duration::from_millis(wait_ms as u64) })
    }
}

impl OffsetsTopic {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
        }
    }

    /// Adds the view's partitions to `response`.
    pub(super) async fn fetch_commits(
        &self,
        permissions: &Permissions,
        fetch: ViewFetch,
        response: &mut FetchResponse,
    ) {
        let ViewFetch { topic, bytes_max, wait } = fetch;
        let share = bytes_max / topic.partitions.len().max(1);
        let mut partitions = Vec::new();
        for wanted in &topic.partitions {
            partitions.push(fetched(
                &self.metrics,
                wanted.partition,
                self.read_commits(permissions, wanted, share).await,
            ));
        }
        if partitions.iter().all(|partition| partition.records.0.is_empty()) {
            sleep(wait).await;
        }
        response.responses.push(FetchableTopicResponse { topic: topic.topic, topic_id: topic.topic_id, partitions });
    }

    /// Looks up an offset of the view for ListOffsets.
    pub(super) async fn find_commit(
        &self,
        permissions: &Permissions,
        partition: i32,
        target: OffsetTarget,
    ) -> Result<FoundOffset, Rejection> {
        // A search by time covers all commits. Even the offset alone would reveal when a hidden one was made.
        if matches!(target, OffsetTarget::Time(_) | OffsetTarget::MaxTimestamp)
            && !matches!(permissions, Permissions::All)
        {
            return Err(ErrorCode::TOPIC_AUTHORIZATION_FAILED.into());
        }
        let wall_offset_ms = self.member_client.clock.now().wall_offset_ms;
        let from = match target {
            OffsetTarget::Time(wall_time_ms) => {
                CommitsFrom::Time(wall_time_ms.saturating_sub(wall_offset_ms).max(0).cast_unsigned())
            }
            _ => CommitsFrom::LastTime,
        };
        let page = self.commit_page(partition, from, 0, Consistency::Linearizable).await?;
        let without_time = |offset| FoundOffset { offset, timestamp_ms: -1 };
        Ok(match (target, page.commits.first()) {
            (OffsetTarget::Earliest | OffsetTarget::EarliestLocal, _) => without_time(0),
            (OffsetTarget::Latest | OffsetTarget::LastStable, _) => without_time(page.end),
            (OffsetTarget::Time(_) | OffsetTarget::MaxTimestamp, Some(commit)) => {
                FoundOffset { offset: commit.position, timestamp_ms: commit.to_record(wall_offset_ms).timestamp_ms }
            }
            _ => without_time(-1),
        })
    }

    async fn read_commits(
        &self,
        permissions: &Permissions,
        wanted: &FetchPartition,
        share: usize,
    ) -> Result<Fetched, Rejection> {
        permissions.topic(AclOperation::Read, OFFSETS_TOPIC)?;
        let from = CommitsFrom::Position(wanted.fetch_offset);
        let bytes_max = share.min(wanted.partition_max_bytes.try_into().unwrap_or(0));
        let read = |consistency| self.commit_page(wanted.partition, from, bytes_max, consistency);
        let mut page = read(Consistency::Local).await?;
        // This replica may lag behind the one that the client used before, so only a linearizable read can tell.
        if wanted.fetch_offset > page.end {
            page = read(Consistency::Linearizable).await?;
        }
        if !(0..=page.end).contains(&wanted.fetch_offset) {
            return Err(QueueError::OffsetOutOfRange.into());
        }
        // An empty response would keep the consumer on an isolated member.
        if page.commits.is_empty() && !self.member_client.is_following(FIRST_GROUP) {
            return Err(Rejection::rejected(&RequestError::NoLeader, Kind::Read));
        }

        adjust_commits(&self.router, &mut page.commits).await;
        let batches = to_batches(permissions, &page.commits, self.member_client.clock.now().wall_offset_ms);
        Ok(Fetched {
            high_watermark: page.end,
            last_stable_offset: page.end,
            aborted: Vec::new(),
            log_start_offset: 0,
            records: if batches.is_empty() { Vec::new() } else { vec![batches.into()] },
        })
    }

    async fn commit_page(
        &self,
        partition: i32,
        from: CommitsFrom,
        bytes_max: usize,
        consistency: Consistency,
    ) -> Result<CommitPage, Rejection> {
        if partition != 0 {
            return Err(QueueError::UnknownTopicOrPartition.into());
        }
        let call = requests::commit_page(from, bytes_max).with_consistency(consistency);
        self.router
            .call_in(FIRST_GROUP, call, LEADER_WAIT_MAX)
            .await
            .map_err(|error| Rejection::rejected(&error, Kind::Read))
    }
}

/// Encodes the commits that the reader may see, each as a batch of its own, because their offsets are far apart.
fn to_batches(permissions: &Permissions, commits: &[Commit], wall_offset_ms: i64) -> Vec<u8> {
    let is_visible = |Commit { key, .. }: &Commit| {
        permissions
            .consumer_group(AclOperation::Describe, &key.group_id)
            .and(permissions.topic(AclOperation::Describe, &key.topic))
            .is_ok()
    };
    let mut out = Vec::new();
    for commit in commits.iter().filter(|commit| is_visible(commit)) {
        Batch::build(&[commit.to_record(wall_offset_ms)], None).view().stamp(commit.position, &mut out);
    }
    // An empty batch, such as compaction leaves, moves the reader past the hidden commits. Without it, the reader would
    // ask for the same ones again, and never get to those behind them.
    if let Some(last) = commits.last().filter(|commit| !is_visible(commit)) {
        Batch::empty().view().stamp(last.position, &mut out);
    }
    out
}

/// The longest poll, and so the longest delay of a commit on its way to a reader.
const WAIT_MS_MAX: i32 = 250;
/// More than any view has, so that a request for a partition that does not exist gets its error.
const PARTITIONS_MAX: usize = 64;
/// The view's part of a response. It is small enough to need no reservation in the budget for responses.
const RESPONSE_BYTES_MAX: usize = 512 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_keeps_a_bounded_number_of_partitions() {
        let partitions = (0..1_000).map(|partition| FetchPartition { partition, ..Default::default() }).collect();
        let topic = FetchTopic { topic: OFFSETS_TOPIC.into(), topic_id: 0, partitions };
        let mut request = FetchRequest { topics: vec![topic], ..Default::default() };
        let view = ViewFetch::take(&mut request, OFFSETS_TOPIC).unwrap();
        assert_eq!(view.topic.partitions.len(), PARTITIONS_MAX);
    }
}
