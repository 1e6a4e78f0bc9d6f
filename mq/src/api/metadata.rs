//! Metadata, FindCoordinator, DescribeCluster and DescribeTopicPartitions: the requests that tell a client where to go.
//!
//! `brokers.rs` chooses the leaders, and `listing.rs` the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_transport::GroupId;

use super::Shared;
use super::assignments::Capacity;
use super::brokers::{BrokerDirectory, Brokers};
use super::catalog::{all_topics_and_view, distinct, find_or_create_topics, find_topics, topic_names};
use super::cluster::Cluster;
use super::errors::Rejection;
use super::frames::Closed;
use super::listing::{ReplicaHosts, Replicas};
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use super::session::Session;
use crate::wire::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, DescribedPartition, DescribedTopic, ErrorCode, FindCoordinatorRequest,
    FindCoordinatorResponse, FoundCoordinator, MetadataRequest, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic, PartitionCursor,
};
use crate::{Replication, TopicDescription};

/// Describes the brokers, and which of them serve each partition and coordinator.
#[derive(Debug)]
pub(super) struct MetadataHandler {
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    brokers: Arc<BrokerDirectory>,
    metrics: Arc<KafkaMetrics>,
    auto_create_topics: bool,
}

/// Describes topics with the state of the cluster at one moment.
struct Describer {
    replica_hosts: BTreeMap<GroupId, ReplicaHosts>,
    capacity: Capacity,
}

impl MetadataHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            brokers: Arc::clone(&shared.brokers),
            metrics: Arc::clone(&shared.metrics),
            auto_create_topics: shared.settings.auto_create_topics,
        }
    }

    pub(super) async fn metadata(
        &self,
        permissions: &Permissions,
        request: MetadataRequest,
        version: i16,
        session: &Session<'_>,
    ) -> Result<MetadataResponse, Closed> {
        let Session { is_librdkafka, merges_brokers, .. } = *session;
        // `brokers` makes a linearizable read to probe the leader. If that succeeds, the local replica is up to date
        // for the reads below.
        let brokers = self.brokers.brokers_for(session).await.ok_or(Closed::NoCluster)?;

        // Brokers that are down or removed are normally omitted. But librdkafka looks for a new coordinator for a
        // transaction's offsets only while it still knows the old one, so they are listed for it. Requests without
        // topics get only the live brokers, because admin clients then query each of them.
        let keeps_dead = is_librdkafka && request.topics.as_ref().is_some_and(|topics| !topics.is_empty());
        // librdkafka sends an empty list of topics when its new coordinator is a broker that it does not know yet.
        let keeps_removed = keeps_dead || (is_librdkafka && request.topics.is_some() && brokers.all.len() > 1);
        // A removed broker is listed with the address of a live one. librdkafka before 2.10 would merge the two.
        let removed =
            if keeps_removed && !merges_brokers { self.brokers.removed_brokers(&brokers).await } else { Vec::new() };

        let describer = self.describer(&brokers);
        let describe = |topic: &TopicDescription| MetadataResponseTopic {
            topic_authorized_operations: if request.include_topic_authorized_operations {
                permissions.topic_operations(&topic.name)
            } else {
                i32::MIN
            },
            ..describer.describe(topic)
        };
        let failed = |name, topic_id, code| MetadataResponseTopic {
            error_code: self.metrics.count(code),
            name,
            topic_id,
            ..Default::default()
        };

        // Version 0 has no null, and uses the empty list for "all topics".
        let topics = match request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
            None => all_topics_and_view(&self.router, permissions).await?.iter().map(describe).collect(),
            Some(topics) if topics.iter().any(|topic| topic.topic_id != 0) => {
                let all = all_topics_and_view(&self.router, permissions).await?;
                let by_id: BTreeMap<_, _> = all.iter().map(|topic| (u128::from_be_bytes(topic.id), topic)).collect();
                let ids: BTreeSet<_> = topics.iter().map(|topic| topic.topic_id).filter(|id| *id != 0).collect();
                // A topic's name can be null only from version 12 on.
                let unknown = |id| failed((version < 12).then(String::new), id, ErrorCode::UNKNOWN_TOPIC_ID);
                ids.into_iter().map(|id| by_id.get(&id).copied().map_or_else(|| unknown(id), describe)).collect()
            }
            Some(topics) => {
                let names = distinct(topics.into_iter().filter_map(|topic| topic.name));
                let creates = request.allow_auto_topic_creation && self.auto_create_topics;
                let create_with = creates.then(|| Replication::of_factor(describer.capacity.default_factor() as u32));
                let found = find_or_create_topics(&self.router, permissions, &names, create_with).await;
                let topics = names.into_iter().zip(found).map(|(name, found)| match found {
                    Ok(topic) => describe(&topic),
                    Err(rejection) => failed(Some(name), 0, rejection.code),
                });
                topics.collect()
            }
        };

        Ok(MetadataResponse {
            controller_id: brokers.preferred.node_id,
            cluster_id: Some(brokers.cluster_id),
            brokers: [brokers.all, if keeps_dead { brokers.dead } else { Vec::new() }, removed].concat(),
            topics,
            cluster_authorized_operations: if request.include_cluster_authorized_operations {
                permissions.cluster_operations()
            } else {
                i32::MIN
            },
            ..Default::default()
        })
    }

    pub(super) async fn find_coordinator(
        &self,
        permissions: &Permissions,
        request: FindCoordinatorRequest,
        session: &Session<'_>,
    ) -> FindCoordinatorResponse {
        let brokers = self.brokers.brokers_for(session).await;
        let broker = |key: &str| {
            match request.key_type {
                CONSUMER_GROUP => permissions.consumer_group(AclOperation::Describe, key)?,
                TRANSACTION => permissions.transactional_id(AclOperation::Describe, key)?,
                _ => return Err(ErrorCode::INVALID_REQUEST.into()),
            }
            let brokers = brokers.as_ref().ok_or(ErrorCode::COORDINATOR_NOT_AVAILABLE)?;
            Ok(brokers.preferred.clone())
        };
        let find = |key: String| match broker(&key) {
            Ok(MetadataResponseBroker { node_id, host, port, .. }) => {
                FoundCoordinator { key, node_id, host, port, ..Default::default() }
            }
            Err(Rejection { code, message }) => FoundCoordinator {
                key,
                node_id: -1,
                port: -1,
                error_code: self.metrics.count(code),
                error_message: Some(message),
                ..Default::default()
            },
        };

        // The version decides whether the list or the single fields are sent.
        let coordinators: Vec<_> = request.coordinator_keys.into_iter().map(find).collect();
        let single = coordinators.first().cloned().unwrap_or_else(|| find(request.key));
        let FoundCoordinator { node_id, host, port, error_code, error_message, .. } = single;
        FindCoordinatorResponse { throttle_time_ms: 0, error_code, error_message, node_id, host, port, coordinators }
    }

    pub(super) async fn describe_cluster(
        &self,
        permissions: &Permissions,
        request: DescribeClusterRequest,
        session: &Session<'_>,
    ) -> Result<DescribeClusterResponse, Closed> {
        let mut response = DescribeClusterResponse::default();
        // The default type is that of brokers. There are no separate controllers to describe.
        if request.endpoint_type != response.endpoint_type {
            let (error_code, error_message) =
                self.metrics.outcome::<()>(Err(ErrorCode::MISMATCHED_ENDPOINT_TYPE.into()));
            return Ok(DescribeClusterResponse { error_code, error_message, ..response });
        }

        let brokers = self.brokers.brokers_for(session).await.ok_or(Closed::NoCluster)?;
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
        let brokers = self.brokers.brokers().await.ok_or(Closed::NoCluster)?;
        let describer = self.describer(&brokers);
        let cursor = request.cursor.unwrap_or_default();
        let mut names: BTreeSet<_> = request.topics.into_iter().map(|topic| topic.name).collect();
        if names.is_empty() {
            names.extend(topic_names(&self.router, permissions).await?);
        }
        let names = Vec::from_iter(names.split_off(&cursor.topic_name));

        let mut response = DescribeTopicPartitionsResponse::default();
        let mut left = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX);
        let found = find_topics(&self.router, permissions, &names).await;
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

    fn describer(&self, brokers: &Brokers) -> Describer {
        Describer { replica_hosts: self.brokers.all_replica_hosts(brokers), capacity: self.cluster.capacity() }
    }
}

impl Describer {
    /// Describes a topic for Metadata. The leader epoch stays -1: clients use it to detect truncation, and records that
    /// were served are never truncated.
    fn describe(&self, topic: &TopicDescription) -> MetadataResponseTopic {
        let factor = self.capacity.factor_of(topic);
        let assigned = topic.replication.assigned();
        // The topic can be newer than this view of the groups.
        let unknown = ReplicaHosts::default();
        let partitions = (0..topic.partitions).map(|partition_index| {
            let replica_hosts =
                self.replica_hosts.get(&GroupId(topic.placement.group_of(partition_index))).unwrap_or(&unknown);
            let Replicas { leader, all, in_sync, offline } = replica_hosts.list(factor, assigned.get(&partition_index));
            MetadataResponsePartition {
                error_code: if leader.is_some() { ErrorCode::NONE } else { ErrorCode::LEADER_NOT_AVAILABLE },
                partition_index,
                leader_id: leader.unwrap_or(-1),
                replica_nodes: all,
                isr_nodes: in_sync,
                offline_replicas: offline,
                ..Default::default()
            }
        });
        MetadataResponseTopic {
            name: Some(topic.name.clone()),
            topic_id: u128::from_be_bytes(topic.id),
            is_internal: crate::names::is_view(&topic.name),
            partitions: partitions.collect(),
            ..Default::default()
        }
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
// The key types of FindCoordinator.
const CONSUMER_GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
