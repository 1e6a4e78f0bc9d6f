//! CreateTopics and DeleteTopics. The topic table is in group 0.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Shared;
use super::assignments::Capacity;
use super::catalog::{distinct, find_topics};
use super::cluster::Cluster;
use super::configs::{self, require_bucket};
use super::errors::{Kind, Rejection, Results, check_writable, lookup_name, merge, passed, topics_of};
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use crate::store::requests;
use crate::wire::{
    CreatableTopic, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult,
    DeleteTopicsRequest, DeleteTopicsResponse, ErrorCode,
};
use crate::{NewTopic, QueueError, Setting, TopicDescription, check_topic_name};

/// Creates and deletes topics.
#[derive(Debug)]
pub(super) struct TopicsHandler {
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    settings: Arc<crate::config::Settings>,
}

impl TopicsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            settings: Arc::clone(&shared.settings),
        }
    }

    pub(super) async fn create_topics(
        &self,
        permissions: &Permissions,
        request: CreateTopicsRequest,
    ) -> CreateTopicsResponse {
        let capacity = self.cluster.capacity();
        let mut by_name = BTreeMap::new();
        for topic in &request.topics {
            let checked = if by_name.contains_key(&topic.name) {
                Err(Rejection::new(ErrorCode::INVALID_REQUEST, "duplicate topic in request"))
            } else {
                validate(permissions, topic, self.cluster.majority(), &capacity)
            };
            by_name.insert(topic.name.clone(), checked);
        }
        let (names, mut topics): (Vec<_>, Vec<_>) = by_name.into_iter().unzip();
        self.check_tiered_topics(&mut topics).await;
        let (checks, valid) = passed(topics);

        let reply = if request.validate_only {
            self.router.read(requests::validate_topics(valid)).await
        } else {
            self.router.write(requests::create_topics(valid)).await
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

    /// Serves DeleteTopics. From version 6 on, it gives a name or an id for each topic.
    pub(super) async fn delete_topics(
        &self,
        permissions: &Permissions,
        request: DeleteTopicsRequest,
    ) -> DeleteTopicsResponse {
        let mut names = request.topic_names;
        let mut ids = Vec::new();
        let mut failures = Vec::new();
        let failure = |name, topic_id, code| DeletableTopicResult {
            name,
            topic_id,
            error_code: self.metrics.count(code),
            error_message: None,
        };
        for topic in request.topics {
            match (topic.name, topic.topic_id) {
                (Some(name), 0) => names.push(name),
                (None, id @ 1..) => ids.push(id),
                (name, id) => failures.push(failure(name, id, ErrorCode::INVALID_REQUEST)),
            }
        }

        let mut by_name = BTreeMap::new();
        if !ids.is_empty() {
            let reply = self.router.read(requests::describe_topics_by_id(ids.clone())).await;
            for (found, id) in topics_of(reply, ids.len(), Kind::Admin).into_iter().zip(ids) {
                match found
                    .and_then(|topic| Ok(permissions.topic(AclOperation::Delete, &topic.name).and(Ok(topic.name))?))
                {
                    Ok(name) => {
                        by_name.insert(name, id);
                    }
                    Err(Rejection { code: ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, .. }) => {
                        failures.push(failure(None, id, ErrorCode::UNKNOWN_TOPIC_ID));
                    }
                    Err(Rejection { code, .. }) => failures.push(failure(None, id, code)),
                }
            }
        }

        names.extend(by_name.keys().cloned());
        let mut responses = self.delete_named(permissions, names).await;
        for result in &mut responses {
            result.topic_id = result.name.as_ref().and_then(|name| by_name.get(name)).copied().unwrap_or(0);
        }
        responses.extend(failures);
        DeleteTopicsResponse { throttle_time_ms: 0, responses }
    }

    /// Rejects new tiered topics if there is no bucket, or if their settings conflict with the defaults.
    ///
    /// The local retention of a tiered topic must not exceed its total retention, which may come from the defaults.
    async fn check_tiered_topics(&self, topics: &mut Results<NewTopic>) {
        if !topics.iter().flatten().any(|topic| topic.settings.is_tiered()) {
            return;
        }
        let brokers = match require_bucket(&self.settings) {
            Ok(()) => self.router.read(requests::broker_settings()).await.map_err(Rejection::from),
            Err(rejection) => Err(rejection),
        };

        for result in topics {
            let Some(topic) = result.as_ref().ok().filter(|topic| topic.settings.is_tiered()) else { continue };
            let settings = topic.settings.clone().with_defaults(self.settings.topic_defaults());
            let checked = match &brokers {
                Ok(brokers) => brokers.for_new_topic(settings).check().map_err(Rejection::from),
                Err(rejection) => Err(rejection.clone()),
            };
            if let Err(rejection) = checked {
                *result = Err(rejection);
            }
        }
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
            let found = find_topics(&self.router, &Permissions::All, &names).await;
            for (slot, found) in slots.into_iter().zip(found) {
                if found.is_ok() {
                    *slot = Err(QueueError::TopicExists.into());
                }
            }
        }
    }

    async fn delete_named(&self, permissions: &Permissions, names: Vec<String>) -> Vec<DeletableTopicResult> {
        let names = distinct(names);
        let check = |name: &String| -> Result<String, Rejection> {
            permissions.topic(AclOperation::Delete, name)?;
            check_writable(name)?;
            Ok(lookup_name(name).into())
        };
        let (checks, allowed) = passed(names.iter().map(check).collect());

        let mut deleted = Vec::new();
        for part in allowed.chunks(DELETIONS_PER_ENTRY) {
            let reply = self.router.write(requests::delete_topics(part.to_vec())).await;
            deleted.extend(topics_of(reply, part.len(), Kind::Admin));
        }
        let results = merge(checks, deleted);
        let responses = names.into_iter().zip(results).map(|(name, result)| {
            let (error_code, error_message) = self.metrics.outcome(result);
            DeletableTopicResult { name: Some(name), topic_id: 0, error_code, error_message }
        });
        responses.collect()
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
