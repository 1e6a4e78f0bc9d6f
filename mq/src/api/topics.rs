//! Metadata, CreateTopics and DeleteTopics, and the lookup of topics for the other handlers.
//!
//! The topic table is in group 0. `topic_ids.rs` resolves the ids in DeleteTopics, `brokers.rs` chooses the leaders,
//! and `listing.rs` the replicas.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::GroupId;

use super::assignments::{Capacity, DEFAULT};
use super::brokers::Brokers;
use super::errors::{Kind, Rejection, Results, check_writable, lookup_name, merge, passed, topics_of};
use super::frames::Closed;
use super::listing::{ReplicaHosts, Replicas};
use super::permissions::{AclOperation, Permissions};
use super::session::Session;
use super::{KafkaApi, configs, recording};
use crate::calls::IfMissing;
use crate::store::requests;
use crate::wire::{
    CreatableTopic, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult, ErrorCode,
    MetadataRequest, MetadataResponse, MetadataResponsePartition, MetadataResponseTopic,
};
use crate::{
    AUDIT_TOPIC, NewTopic, OFFSETS_TOPIC, QueueError, Replication, Setting, TopicDescription, check_topic_name,
};

/// Describes topics with the state of the cluster at one moment.
pub(super) struct Describer {
    replica_hosts: BTreeMap<GroupId, ReplicaHosts>,
    capacity: Capacity,
}

impl KafkaApi {
    pub(super) fn describer(&self, brokers: &Brokers) -> Describer {
        Describer { replica_hosts: self.all_replica_hosts(brokers), capacity: self.capacity() }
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
        let brokers = self.brokers_for(session).await.ok_or(Closed::NoCluster)?;

        // Brokers that are down or removed are normally omitted. But librdkafka looks for a new coordinator for a
        // transaction's offsets only while it still knows the old one, so they are listed for it. Requests without
        // topics get only the live brokers, because admin clients then query each of them.
        let keeps_dead = is_librdkafka && request.topics.as_ref().is_some_and(|topics| !topics.is_empty());
        // librdkafka sends an empty list of topics when its new coordinator is a broker that it does not know yet.
        let keeps_removed = keeps_dead || (is_librdkafka && request.topics.is_some() && brokers.all.len() > 1);
        // A removed broker is listed with the address of a live one. librdkafka before 2.10 would merge the two.
        let removed = if keeps_removed && !merges_brokers { self.removed_brokers(&brokers).await } else { Vec::new() };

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
            None => self.all_topics_and_view(permissions).await?.iter().map(describe).collect(),
            Some(topics) if topics.iter().any(|topic| topic.topic_id != 0) => {
                let all = self.all_topics_and_view(permissions).await?;
                let by_id: BTreeMap<_, _> = all.iter().map(|topic| (u128::from_be_bytes(topic.id), topic)).collect();
                let ids: BTreeSet<_> = topics.iter().map(|topic| topic.topic_id).filter(|id| *id != 0).collect();
                // A topic's name can be null only from version 12 on.
                let unknown = |id| failed((version < 12).then(String::new), id, ErrorCode::UNKNOWN_TOPIC_ID);
                ids.into_iter().map(|id| by_id.get(&id).copied().map_or_else(|| unknown(id), describe)).collect()
            }
            Some(topics) => {
                let names = distinct(topics.into_iter().filter_map(|topic| topic.name));
                let if_missing = if request.allow_auto_topic_creation { IfMissing::Create } else { IfMissing::Fail };
                let found = self.find_or_create_topics(permissions, &names, if_missing).await;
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

    pub(super) async fn create_topics(
        &self,
        permissions: &Permissions,
        request: CreateTopicsRequest,
    ) -> CreateTopicsResponse {
        let capacity = self.capacity();
        let mut by_name = BTreeMap::new();
        for topic in &request.topics {
            let checked = if by_name.contains_key(&topic.name) {
                Err(Rejection::new(ErrorCode::INVALID_REQUEST, "duplicate topic in request"))
            } else {
                validate(permissions, topic, self.majority(), &capacity)
            };
            by_name.insert(topic.name.clone(), checked);
        }
        let (names, mut topics): (Vec<_>, Vec<_>) = by_name.into_iter().unzip();
        self.check_tiered_topics(&mut topics).await;
        let (checks, valid) = passed(topics);

        let reply = if request.validate_only {
            self.read(requests::validate_topics(valid)).await
        } else {
            self.write(requests::create_topics(valid)).await
        };
        let mut results: Vec<_> = merge(checks, topics_of(reply, names.len(), Kind::Admin)).collect();
        self.prefer_already_exists(&names, &mut results).await;

        let topics = names.into_iter().zip(results).map(|(name, result)| match result {
            Ok(topic) => CreatableTopicResult {
                name,
                topic_id: u128::from_be_bytes(topic.id),
                num_partitions: topic.partitions,
                replication_factor: capacity.factor_of(&topic) as i16,
                configs: Some(
                    permissions
                        .topic(AclOperation::DescribeConfigs, &topic.name)
                        .map(|()| configs::of_new_topic(&topic.settings))
                        .unwrap_or_default(),
                ),
                ..Default::default()
            },
            Err(Rejection { code, message }) => {
                let error_code = self.metrics.count(code);
                CreatableTopicResult { name, error_code, error_message: Some(message), ..Default::default() }
            }
        });
        CreateTopicsResponse { throttle_time_ms: 0, topics: topics.collect() }
    }

    /// Replaces invalid settings or replicas by "already exists" for the topics that do exist. Applications create
    /// their topics at each start, and ignore only that error.
    async fn prefer_already_exists(&self, names: &[String], results: &mut Results<TopicDescription>) {
        let codes =
            [ErrorCode::INVALID_CONFIG, ErrorCode::INVALID_REPLICATION_FACTOR, ErrorCode::INVALID_REPLICA_ASSIGNMENT];
        let is_invalid = |result: &Result<_, Rejection>| result.as_ref().is_err_and(|it| codes.contains(&it.code));
        let invalid = names.iter().zip(results).filter(|(_, result)| is_invalid(result));
        let (names, slots): (Vec<_>, Vec<_>) = invalid.map(|(name, slot)| (name.clone(), slot)).unzip();
        if !names.is_empty() {
            let found = self.find_topics(&Permissions::All, &names).await;
            for (slot, found) in slots.into_iter().zip(found) {
                if found.is_ok() {
                    *slot = Err(QueueError::TopicExists.into());
                }
            }
        }
    }

    pub(super) async fn delete_named(
        &self,
        permissions: &Permissions,
        names: Vec<String>,
    ) -> Vec<DeletableTopicResult> {
        let names = distinct(names);
        let check = |name: &String| -> Result<String, Rejection> {
            permissions.topic(AclOperation::Delete, name)?;
            check_writable(name)?;
            Ok(lookup_name(name).into())
        };
        let (checks, allowed) = passed(names.iter().map(check).collect());

        let mut deleted = Vec::new();
        for part in allowed.chunks(DELETIONS_PER_ENTRY) {
            let reply = self.write(requests::delete_topics(part.to_vec())).await;
            deleted.extend(topics_of(reply, part.len(), Kind::Admin));
        }
        let results = merge(checks, deleted);
        let responses = names.into_iter().zip(results).map(|(name, result)| {
            let (error_code, error_message) = self.outcome(result);
            DeletableTopicResult { name: Some(name), topic_id: 0, error_code, error_message }
        });
        responses.collect()
    }

    /// Looks topics up locally. A missing one is confirmed with a linearizable read, because this replica may lag.
    pub(super) async fn find_topics(&self, permissions: &Permissions, names: &[String]) -> Results<TopicDescription> {
        self.find_or_create_topics(permissions, names, IfMissing::Fail).await
    }

    /// Like [`Self::find_topics`], and may create the missing topics.
    async fn find_or_create_topics(
        &self,
        permissions: &Permissions,
        names: &[String],
        if_missing: IfMissing,
    ) -> Results<TopicDescription> {
        let query = |names: &[String]| requests::describe_topics(names.to_vec());
        let mut results = topics_of(self.read_local(query(names)).await, names.len(), Kind::Metadata);
        let mut missing = Vec::new();
        let mut slots = Vec::new();
        for (name, result) in names.iter().zip(&mut results) {
            if let Err(code) = permissions.topic(AclOperation::Describe, name) {
                recording::record_denied_topic(name);
                *result = Err(code.into());
            } else if let Err(error) = check_topic_name(name) {
                *result = Err(error.into());
            } else if result.is_err() {
                missing.push(name.clone());
                slots.push(result);
            }
        }

        if missing.is_empty() {
            return results;
        }
        let found = if if_missing == IfMissing::Create && self.settings.auto_create_topics {
            let replication = Replication::of_factor(self.capacity().default_factor() as u32);
            let to_new = |name: &String| -> Result<NewTopic, Rejection> {
                permissions.topic(AclOperation::Create, name)?;
                Ok(NewTopic { replication: replication.clone(), ..NewTopic::new(name, DEFAULT) })
            };
            let (checks, new) = passed(missing.iter().map(to_new).collect());
            let reply = self.write(requests::create_topics(new)).await;
            let created = merge(checks, topics_of(reply, missing.len(), Kind::Metadata));
            // Another client may have created a topic first.
            let found = topics_of(self.read_local(query(&missing)).await, missing.len(), Kind::Metadata);
            found.into_iter().zip(created).map(|(found, created)| found.or(created)).collect()
        } else {
            topics_of(self.read(query(&missing)).await, missing.len(), Kind::Metadata)
        };
        for (slot, found) in slots.into_iter().zip(found) {
            *slot = found;
        }
        results
    }

    /// Like [`Self::all_topics`], with the views at the end.
    pub(super) async fn all_topics_and_view(&self, permissions: &Permissions) -> Result<Vec<TopicDescription>, Closed> {
        let mut topics = self.all_topics(permissions).await?;
        if permissions.topic(AclOperation::Describe, OFFSETS_TOPIC).is_ok() {
            topics.push(TopicDescription::of_offsets());
        }
        // Superusers must request it by name, so that a tool that copies every topic skips it.
        if matches!(permissions, Permissions::Of(_)) && permissions.topic(AclOperation::Describe, AUDIT_TOPIC).is_ok() {
            topics.push(TopicDescription::of_audit_log());
        }
        Ok(topics)
    }

    /// Lists the stored topics that the user may describe.
    ///
    /// A failure closes the connection. Metadata has no field for that error, and an empty list would tell clients that
    /// their topics are gone.
    pub(super) async fn all_topics(&self, permissions: &Permissions) -> Result<Vec<TopicDescription>, Closed> {
        let mut topics = self.read_local(requests::list_topics()).await.map_err(Closed::Rejected)?;
        topics.retain(|topic| permissions.topic(AclOperation::Describe, &topic.name).is_ok());
        Ok(topics)
    }
}

/// Removes duplicate names, which would let a small request cause a huge response.
pub(super) fn distinct(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.into_iter().filter(|name| seen.insert(name.clone())).collect()
}

impl Describer {
    /// Describes a topic for Metadata. The leader epoch stays -1: clients use it to detect truncation, and records that
    /// were served are never truncated.
    pub(super) fn describe(&self, topic: &TopicDescription) -> MetadataResponseTopic {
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

/// Checks one topic of CreateTopics.
fn validate(
    permissions: &Permissions,
    topic: &CreatableTopic,
    majority: usize,
    capacity: &Capacity,
) -> Result<NewTopic, Rejection> {
    permissions.topic(AclOperation::Create, &topic.name)?;
    check_topic_name(&topic.name)?;
    let settings = configs::parse(&topic.configs, majority)?;
    if let Some(target) = settings.delay_target() {
        // The creator of a delay topic chooses its target, so permission to create must not be enough.
        permissions.topic(AclOperation::Read, &topic.name).and(permissions.topic(AclOperation::Write, target))?;
    }
    if settings.overrides(Setting::DelayTarget) && settings.delay_target().is_none() {
        return Err(QueueError::NoDelayTarget.into());
    }

    let assigned = topic.assignments.len() as i32;
    Ok(NewTopic {
        name: topic.name.clone(),
        partitions: if assigned > 0 { assigned } else { topic.num_partitions },
        settings,
        replication: capacity.replication_of(topic)?,
    })
}

/// The maximum number of topics that one entry deletes. Each visits every consumer group, and the log waits meanwhile.
const DELETIONS_PER_ENTRY: usize = 32;
