//! DescribeLogDirs and DescribeQuorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use tokio::time::Instant;
use triune_member::MemberClient;
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_storage::{Disk, layout};
use triune_transport::GroupId;

use super::catalog::all_topics;
use super::cluster::Cluster;
use super::frames::Closed;
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::progress::Progress;
use super::routing::Router;
use super::{LEADER_WAIT_MAX, Shared};
use crate::TopicDescription;
use crate::store::requests;
use crate::wire::{
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeQuorumRequest, DescribeQuorumResponse, ErrorCode, LogDir,
    LogDirPartition, LogDirTopic, QuorumPartition, QuorumRequestPartition, QuorumTopic, ReplicaState,
};

/// Describes this member's storage, and the log of group 0.
#[derive(Debug)]
pub(super) struct DescribeHandler {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    replica_progress: Arc<Progress>,
    /// The data directory. It is weak because the disk keeps the directory locked.
    disk: Option<Weak<dyn Disk>>,
}

impl DescribeHandler {
    pub(super) fn new(shared: &Shared, disk: Option<Weak<dyn Disk>>) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            replica_progress: Arc::clone(&shared.replica_progress),
            disk,
        }
    }

    pub(super) async fn describe_log_dirs(
        &self,
        permissions: &Permissions,
        request: DescribeLogDirsRequest,
    ) -> Result<DescribeLogDirsResponse, Closed> {
        if let Err(code) = permissions.cluster(AclOperation::Describe) {
            return Ok(DescribeLogDirsResponse { error_code: self.metrics.count(code), ..Default::default() });
        }

        let wanted: Option<BTreeMap<_, _>> = request
            .topics
            .map(|topics| topics.into_iter().map(|it| (it.name, BTreeSet::from_iter(it.partitions))).collect());
        let mut topics = all_topics(&self.router, permissions).await?;
        topics.retain(|topic| wanted.as_ref().is_none_or(|wanted| wanted.contains_key(&topic.name)));
        let sizes = self.partition_sizes(&topics).await?;
        let mut dir = LogDir { log_dir: layout::MQ.into(), ..Default::default() };
        for (TopicDescription { name, .. }, sizes) in topics.into_iter().zip(sizes) {
            let indexes = wanted.as_ref().and_then(|wanted| wanted.get(&name));
            let sizes = sizes.into_iter().filter(|(index, _)| indexes.is_none_or(|indexes| indexes.contains(index)));
            let partitions = sizes.map(|(partition_index, partition_size)| LogDirPartition {
                partition_index,
                partition_size,
                ..Default::default()
            });
            dir.topics.push(LogDirTopic { name, partitions: partitions.collect() });
        }
        if let Some(space) = self.disk.as_ref().and_then(|disk| disk.upgrade()?.space().ok()?) {
            dir.total_bytes = space.total.cast_signed();
            dir.usable_bytes = space.free.cast_signed();
        }
        Ok(DescribeLogDirsResponse { results: vec![dir], ..Default::default() })
    }

    /// Describes the log of group 0, which has the topics. The offset of a replica is what it has last reported.
    pub(super) async fn describe_quorum(
        &self,
        permissions: &Permissions,
        request: DescribeQuorumRequest,
    ) -> DescribeQuorumResponse {
        let is_known = matches!(&request.topics[..], [topic] if topic.topic_name == METADATA_TOPIC
            && topic.partitions == [QuorumRequestPartition::default()]);
        let known = if is_known { Ok(()) } else { Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) };
        let allowed = permissions.cluster(AclOperation::Describe).and(known);
        let status = if allowed.is_ok() { self.member_client.status().await } else { None };
        let Some((header, status)) = status.filter(|(_, status)| status.has_leader) else {
            let code = allowed.err().unwrap_or(ErrorCode::LEADER_NOT_AVAILABLE);
            return DescribeQuorumResponse { error_code: self.metrics.count(code), topics: Vec::new() };
        };

        let topology = self.member_client.topology().borrow().clone();
        let reported = |node| self.replica_progress.replica(node, FIRST_GROUP);
        // This member may be behind the others.
        let applied = topology.members.iter().filter_map(|member| Some(reported(member.node())?.applied));
        let high_watermark = applied.fold(status.commit, u64::max).cast_signed();
        let now_ms = self.member_client.clock.now().wall_time_ms().cast_signed();
        let to_ms = |at: Instant| now_ms - at.elapsed().as_millis() as i64;
        let leader_epoch = header.raft_term.try_into().unwrap_or(i32::MAX);
        let mut quorum = QuorumPartition { leader_epoch, high_watermark, ..Default::default() };
        for member in &topology.members {
            let replica_id = member.ordinal.cast_signed();
            let leads = topology.leader == Some(member.node());
            let mut state = ReplicaState { replica_id, ..Default::default() };
            if let Some(replica) = reported(member.node()) {
                state.log_end_offset = replica.applied.cast_signed();
                state.last_fetch_timestamp = to_ms(replica.reported_at);
                state.last_caught_up_timestamp = replica.caught_up_at.map_or(-1, to_ms);
            }
            // The leader has every committed entry, and tools measure the lag of the others against it.
            if leads {
                quorum.leader_id = replica_id;
                state.log_end_offset = high_watermark;
                state.last_fetch_timestamp = now_ms;
                state.last_caught_up_timestamp = now_ms;
            }
            let list = if member.learner { &mut quorum.observers } else { &mut quorum.current_voters };
            list.push(state);
        }
        let topics = vec![QuorumTopic { topic_name: METADATA_TOPIC.into(), partitions: vec![quorum] }];
        DescribeQuorumResponse { error_code: ErrorCode::NONE, topics }
    }

    /// Returns the sizes of each topic's partitions, for those that have a replica here.
    async fn partition_sizes(&self, topics: &[TopicDescription]) -> Result<Vec<BTreeMap<i32, u64>>, Closed> {
        let mut all = vec![BTreeMap::new(); topics.len()];
        let names = topics.iter().map(|topic| topic.name.clone());
        let groups: BTreeSet<_> = topics.iter().flat_map(TopicDescription::groups).map(GroupId).collect();
        for group in groups.into_iter().filter(|group| self.cluster.hosts(*group)) {
            let call = requests::partition_sizes(names.clone().collect()).local();
            let found = match self.router.call_in(group, call, LEADER_WAIT_MAX).await {
                Ok(found) => found,
                // The group's replica has left this member since the check above.
                Err(RequestError::NotHosted(_)) => continue,
                Err(error) => return Err(Closed::Rejected(error)),
            };
            for ((known, topic), sizes) in all.iter_mut().zip(topics).zip(found) {
                // A group reports a size for every partition of the topic. Only those that are placed in it count.
                known.extend((0..).zip(sizes).filter(|(index, _)| topic.placement.group_of(*index) == group.0));
            }
        }
        Ok(all)
    }
}

/// Kafka's name for the KRaft metadata log.
const METADATA_TOPIC: &str = "__cluster_metadata";
