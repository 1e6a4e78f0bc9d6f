//! Topic ids in requests (KIP-516). They become names before a handler runs, and ids again in its response.
//!
//! An unknown id gets a name that no topic can have, so the handler fails its partitions and changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use triune_member::api::FIRST_GROUP;

use super::KafkaApi;
use super::errors::{Kind, Rejection, Results, topics_of};
use super::permissions::{AclOperation, Permissions};
use crate::TopicDescription;
use crate::store::requests;
use crate::wire::{
    DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse, ErrorCode, FetchResponse,
    OffsetCommitResponseTopic,
};

/// The ids of one request, by the names that represent them. It is empty for a version with names.
#[derive(Default)]
pub(super) struct TopicIds(BTreeMap<String, u128>);

impl TopicIds {
    /// Returns the id for the response, or 0 if the request has used a name. If the id is unknown, replaces the codes
    /// of the topic's partitions.
    pub(super) fn restore<'a>(&self, name: &str, codes: impl Iterator<Item = &'a mut ErrorCode>) -> u128 {
        let Some(id) = self.0.get(name) else { return 0 };
        if name.starts_with(UNKNOWN) {
            for code in codes {
                *code = ErrorCode::UNKNOWN_TOPIC_ID;
            }
        }
        *id
    }

    pub(super) fn restore_fetched(&self, response: &mut FetchResponse) {
        for topic in &mut response.responses {
            topic.topic_id = self.restore(&topic.topic, topic.partitions.iter_mut().map(|it| &mut it.error_code));
        }
    }

    pub(super) fn restore_committed(&self, topics: &mut [OffsetCommitResponseTopic]) {
        for topic in topics {
            topic.topic_id = self.restore(&topic.name, topic.partitions.iter_mut().map(|it| &mut it.error_code));
        }
    }
}

impl KafkaApi {
    /// Fills in the names of the topics that [`unnamed`] has selected.
    pub(super) async fn name_topics(&self, topics: Vec<(u128, &mut String)>) -> TopicIds {
        if topics.is_empty() {
            return TopicIds::default();
        }
        let found = self.topics_by_id(&topics.iter().map(|(id, _)| *id).collect::<Vec<_>>()).await;
        let mut ids = BTreeMap::new();
        for ((id, name), found) in topics.into_iter().zip(found) {
            *name = found.map_or_else(|_| format!("{UNKNOWN}{id:x}"), |topic| topic.name);
            ids.insert(name.clone(), id);
        }
        TopicIds(ids)
    }

    pub(super) async fn topics_by_id(&self, ids: &[u128]) -> Results<TopicDescription> {
        let query = || requests::describe_topics_by_id(ids.to_vec());
        let found = topics_of(self.read_local(query()).await, ids.len(), Kind::Read);
        // This replica may lag, so a linearizable read confirms an unknown id. It waits only briefly: clients retry
        // after UNKNOWN_TOPIC_ID, and the request's other topics must not wait for an election.
        if found.iter().any(Result::is_err)
            && let Ok(reply) = self.call_in(FIRST_GROUP, query().linearizable(), CONFIRM_WAIT_MAX).await
        {
            return topics_of(Ok(reply), ids.len(), Kind::Read);
        }
        found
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
            let reply = self.read(requests::describe_topics_by_id(ids.clone())).await;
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
}

/// Selects the topics that have an id. For a version with names it allocates nothing.
pub(super) fn unnamed<'a>(topics: impl Iterator<Item = (u128, &'a mut String)>) -> Vec<(u128, &'a mut String)> {
    topics.filter(|(id, _)| *id != 0).collect()
}

/// Starts the name that represents an unknown id. No topic's name can contain it.
const UNKNOWN: char = '#';
/// How long a request waits for the leader to confirm that an id is unknown.
const CONFIRM_WAIT_MAX: Duration = Duration::from_millis(300);
