//! Topic ids in requests (KIP-516). They become names before a handler runs, and ids again in its response.
//!
//! An unknown id gets a name that no topic can have, so the handler fails its partitions and changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use triune_member::api::FIRST_GROUP;

use super::errors::{Kind, Results, topics_of};
use super::routing::Router;
use crate::TopicDescription;
use crate::store::requests;
use crate::wire::{ErrorCode, FetchResponse, OffsetCommitResponseTopic};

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

/// Fills in the names of the topics that [`unnamed`] has selected.
pub(super) async fn name_topics(router: &Router, topics: Vec<(u128, &mut String)>) -> TopicIds {
    if topics.is_empty() {
        return TopicIds::default();
    }
    let found = topics_by_id(router, &topics.iter().map(|(id, _)| *id).collect::<Vec<_>>()).await;
    let mut ids = BTreeMap::new();
    for ((id, name), found) in topics.into_iter().zip(found) {
        *name = found.map_or_else(|_| format!("{UNKNOWN}{id:x}"), |topic| topic.name);
        ids.insert(name.clone(), id);
    }
    TopicIds(ids)
}

pub(super) async fn topics_by_id(router: &Router, ids: &[u128]) -> Results<TopicDescription> {
    let query = || requests::describe_topics_by_id(ids.to_vec());
    let found = topics_of(router.read_local(query()).await, ids.len(), Kind::Read);
    // This replica may lag, so a linearizable read confirms an unknown id. It waits only briefly: clients retry
    // after UNKNOWN_TOPIC_ID, and the request's other topics must not wait for an election.
    if found.iter().any(Result::is_err)
        && let Ok(reply) = router.call_in(FIRST_GROUP, query().linearizable(), CONFIRM_WAIT_MAX).await
    {
        return topics_of(Ok(reply), ids.len(), Kind::Read);
    }
    found
}

/// Selects the topics that have an id. For a version with names it allocates nothing.
pub(super) fn unnamed<'a>(topics: impl Iterator<Item = (u128, &'a mut String)>) -> Vec<(u128, &'a mut String)> {
    topics.filter(|(id, _)| *id != 0).collect()
}

/// Starts the name that represents an unknown id. No topic's name can contain it.
const UNKNOWN: char = '#';
/// How long a request waits for the leader to confirm that an id is unknown.
const CONFIRM_WAIT_MAX: Duration = Duration::from_millis(300);
