//! The admin requests that describe brokers, partitions and log directories.
//!
//! A partition stays in its group, and the groups elect their own leaders. So no election is ever needed, and no
//! reassignment is ever in progress.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_storage::layout;
use triune_transport::GroupId;

use super::frames::Closed;
use super::permissions::{AclOperation, Permissions};
use super::session::Session;
use super::{KafkaApi, LEADER_WAIT_MAX};
use crate::TopicDescription;
use crate::store::requests;
use crate::wire::{
    ConfigResource, DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, DescribeQuorumRequest, DescribeQuorumResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, DescribedPartition, DescribedTopic, ElectLeadersRequest, ElectLeadersResponse,
    ErrorCode, ListConfigResourcesRequest, ListConfigResourcesResponse, ListPartitionReassignmentsResponse, LogDir,
    LogDirPartition, LogDirTopic, MetadataResponseBroker, MetadataResponsePartition, PartitionCursor,
    PartitionElection, QuorumPartition, QuorumRequestPartition, QuorumTopic, RESOURCE_BROKER, RESOURCE_GROUP,
    RESOURCE_TOPIC, ReplicaState, TopicElection,
};

impl KafkaApi {
    pub(super) async fn describe_cluster(
        &self,
        permissions: &Permissions,
        request: DescribeClusterRequest,
        session: &Session<'_>,
    ) -> Result<DescribeClusterResponse, Closed> {
        let mut response = DescribeClusterResponse::default();
        // The default type is that of brokers. There are no separate controllers to describe.
        if request.endpoint_type != response.endpoint_type {
            let (error_code, error_message) = self.outcome::<()>(Err(ErrorCode::MISMATCHED_ENDPOINT_TYPE.into()));
            return Ok(DescribeClusterResponse { error_code, error_message, ..response });
        }

        let brokers = self.brokers_for(session).await.ok_or(Closed::NoCluster)?;
        let with_fenced = |is_fenced| {
            move |MetadataResponseBroker { node_id, host, port, rack }| DescribeClusterBroker {
                broker_id: node_id,
                host,
                port,
                rack,
                is_fenced,
            }
        };
        response.brokers.extend(brokers.all.into_iter().map(with_fenced(false)));
        if request.include_fenced_brokers {
            response.brokers.extend(brokers.dead.into_iter().map(with_fenced(true)));
        }
        if request.include_cluster_authorized_operations {
            response.cluster_authorized_operations = permissions.cluster_operations();
        }
        Ok(DescribeClusterResponse {
            cluster_id: brokers.cluster_id,
            controller_id: brokers.preferred.node_id,
            ..response
        })
    }

    /// Returns one page of partitions, ordered by the names of their topics (KIP-966).
    pub(super) async fn describe_partitions(
        &self,
        permissions: &Permissions,
        request: DescribeTopicPartitionsRequest,
    ) -> Result<DescribeTopicPartitionsResponse, Closed> {
        let brokers = self.brokers().await.ok_or(Closed::NoCluster)?;
        let describer = self.describer(&brokers);
        let cursor = request.cursor.unwrap_or_default();
        let mut names: BTreeSet<_> = request.topics.into_iter().map(|topic| topic.name).collect();
        if names.is_empty() {
            names.extend(self.topic_names(permissions).await?);
        }
        let names = Vec::from_iter(names.split_off(&cursor.topic_name));

        let mut response = DescribeTopicPartitionsResponse::default();
        let mut left = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX);
        let found = self.find_topics(permissions, &names).await;
        for (found, name) in found.into_iter().zip(names) {
            let mut described = DescribedTopic {
                name: Some(name.clone()),
                topic_authorized_operations: permissions.topic_operations(&name),
                ..Default::default()
            };
            match found {
                Ok(_) if left == 0 => {
                    response.next_cursor = Some(PartitionCursor { topic_name: name, partition_index: 0 });
                    break;
                }
                Ok(topic) => {
                    let first =
                        if name == cursor.topic_name { cursor.partition_index.clamp(0, topic.partitions) } else { 0 };
                    let end = topic.partitions.min(first + left);
                    let mut all = describer.describe(&topic);
                    described.topic_id = all.topic_id;
                    described.is_internal = all.is_internal;
                    described.partitions.extend(all.partitions.drain(first as usize..end as usize).map(to_described));
                    left -= end - first;
                    response.next_cursor =
                        (end < topic.partitions).then_some(PartitionCursor { topic_name: name, partition_index: end });
                }
                Err(rejection) => described.error_code = self.metrics.count(rejection.code),
            }
            response.topics.push(described);
            if response.next_cursor.is_some() {
                break;
            }
        }
        Ok(response)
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
        let mut topics = self.all_topics(permissions).await?;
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

    /// Reports that no partition needs an election. As in Kafka, a request for all partitions leaves those out.
    pub(super) async fn elect_leaders(
        &self,
        permissions: &Permissions,
        request: ElectLeadersRequest,
    ) -> ElectLeadersResponse {
        if let Err(code) = permissions.cluster(AclOperation::Alter) {
            return ElectLeadersResponse { error_code: self.metrics.count(code), ..Default::default() };
        }
        let topics = request.topic_partitions.unwrap_or_default();
        let names: Vec<_> = topics.iter().map(|topic| topic.name.clone()).collect();
        let found = self.find_topics(permissions, &names).await;
        let results = found.into_iter().zip(topics).map(|(found, topic)| {
            let partitions = topic.partitions.into_iter().map(|partition_id| {
                let error_code = match &found {
                    Ok(found) if (0..found.partitions).contains(&partition_id) => ErrorCode::ELECTION_NOT_NEEDED,
                    Ok(_) => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
                    Err(rejection) => rejection.code,
                };
                PartitionElection { partition_id, error_code, error_message: None }
            });
            TopicElection { topic: topic.name, partition_result: partitions.collect() }
        });
        ElectLeadersResponse { replica_election_results: results.collect(), ..Default::default() }
    }

    /// Lists the config resources. Version 0 lists only client metrics subscriptions, and there are none.
    pub(super) async fn list_config_resources(
        &self,
        permissions: &Permissions,
        request: ListConfigResourcesRequest,
        version: i16,
    ) -> Result<ListConfigResourcesResponse, Closed> {
        let mut response = ListConfigResourcesResponse {
            error_code: self.metrics.count(permissions.cluster(AclOperation::DescribeConfigs).into()),
            ..Default::default()
        };
        if version == 0 || response.error_code != ErrorCode::NONE {
            return Ok(response);
        }

        let brokers = self.brokers().await.ok_or(Closed::NoCluster)?;
        let brokers: Vec<_> = brokers.all.iter().map(|broker| broker.node_id.to_string()).collect();
        let share_groups = match self.group_config_names().await {
            Ok(names) => names,
            Err(code) => {
                response.error_code = self.metrics.count(code);
                Vec::new()
            }
        };
        let topics = self.topic_names(permissions).await?;

        for (resource_type, names) in
            [(RESOURCE_BROKER, brokers), (RESOURCE_TOPIC, topics), (RESOURCE_GROUP, share_groups)]
        {
            if request.resource_types.is_empty() || request.resource_types.contains(&resource_type) {
                let resources = names.into_iter().map(|resource_name| ConfigResource { resource_name, resource_type });
                response.config_resources.extend(resources);
            }
        }
        Ok(response)
    }

    pub(super) fn list_reassignments(&self, permissions: &Permissions) -> ListPartitionReassignmentsResponse {
        ListPartitionReassignmentsResponse {
            error_code: self.metrics.count(permissions.cluster(AclOperation::Describe).into()),
            ..Default::default()
        }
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

    async fn topic_names(&self, permissions: &Permissions) -> Result<Vec<String>, Closed> {
        Ok(self.all_topics_and_view(permissions).await?.into_iter().map(|topic| topic.name).collect())
    }

    /// Returns the sizes of each topic's partitions, for those that have a replica here.
    async fn partition_sizes(&self, topics: &[TopicDescription]) -> Result<Vec<BTreeMap<i32, u64>>, Closed> {
        let mut all = vec![BTreeMap::new(); topics.len()];
        let names = topics.iter().map(|topic| topic.name.clone());
        let groups: BTreeSet<_> = topics.iter().flat_map(TopicDescription::groups).map(GroupId).collect();
        for group in groups.into_iter().filter(|group| self.hosts(*group)) {
            let call = requests::partition_sizes(names.clone().collect()).local();
            let found = match self.call_in(group, call, LEADER_WAIT_MAX).await {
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

fn to_described(partition: MetadataResponsePartition) -> DescribedPartition {
    let MetadataResponsePartition {
        error_code,
        partition_index,
        leader_id,
        replica_nodes,
        isr_nodes,
        offline_replicas,
        ..
    } = partition;
    DescribedPartition {
        error_code,
        partition_index,
        leader_id,
        replica_nodes,
        isr_nodes,
        offline_replicas,
        ..Default::default()
    }
}

/// Kafka's default for `max.request.partition.size.limit`.
const PAGE_PARTITIONS_MAX: i32 = 2_000;
/// Kafka's name for the KRaft metadata log.
const METADATA_TOPIC: &str = "__cluster_metadata";
