//! Matches clients' regular expressions, on threads that may block.
//!
//! A consumer sends its pattern once. Each heartbeat matches it again, so it follows new topics and changed
//! permissions.
//!
//! The handler of ConsumerGroupHeartbeat calls `subscription`, and logs the resulting `Matches` with the heartbeat.
//! ListTransactions uses `select`.

use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::catalog::all_topics;
use super::errors::consumer_group_result;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use crate::Pattern;
use crate::consumer_group::{ConsumerGroupReply, Matches, Query};
use crate::store::requests;
use crate::tasks::reads::blocking;
use crate::wire::{ConsumerGroupHeartbeatRequest, ErrorCode};

/// Checks the permissions for a heartbeat, and returns the topics that the consumer's pattern matches.
///
/// The result is empty if the consumer has no pattern, or if the coordinator already knows these matches.
pub(super) async fn subscription(
    router: &Router,
    permissions: &Permissions,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<Matches, ErrorCode> {
    permissions.consumer_group(AclOperation::Read, &request.group_id)?;
    request
        .subscribed_topic_names
        .iter()
        .flatten()
        .try_for_each(|name| permissions.topic(AclOperation::Describe, name))?;
    if let Some(pattern) = &request.subscribed_topic_regex {
        return match_topics(router, permissions, pattern).await;
    }
    let query = Query::Matches(request.group_id.clone(), request.member_id.clone());
    let ConsumerGroupReply::Matches(known) =
        consumer_group_result(router.read_local(requests::read_consumer_group(query)).await)
    else {
        return Err(ErrorCode::NOT_COORDINATOR);
    };
    Ok(if_changed(&known, match_topics(router, permissions, &known.pattern)).await)
}

async fn match_topics(router: &Router, permissions: &Permissions, pattern: &str) -> Result<Matches, ErrorCode> {
    if pattern.is_empty() {
        return Ok(Matches::default());
    }
    let all = all_topics(router, permissions).await.or(Err(ErrorCode::NOT_COORDINATOR))?;
    let topics = select(pattern.into(), all, |topic| &topic.name).await?;
    Ok(Matches { pattern: pattern.into(), topics: topics.into_iter().map(|topic| topic.name).collect() })
}

/// Keeps the items whose names match `pattern`. It fails if that takes longer than [`MATCH_TIME_MAX`].
pub(super) async fn select<T: Send + 'static>(
    pattern: String,
    mut items: Vec<T>,
    name: fn(&T) -> &str,
) -> Result<Vec<T>, ErrorCode> {
    let work = move || {
        let pattern = Pattern::new(&pattern)?;
        let began = Instant::now();
        let has_time = || began.elapsed() < MATCH_TIME_MAX;
        items.retain(|item| has_time() && pattern.matches(name(item)));
        if has_time() { Ok(items) } else { Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS) }
    };
    blocking(&MATCHERS, work).await
}

/// Returns the new matches if they differ from `known` and are found in time, and otherwise empty ones.
///
/// The limit includes the wait for a thread, so that the patterns of other clients cannot make a session expire.
async fn if_changed(known: &Matches, matching: impl Future<Output = Result<Matches, ErrorCode>>) -> Matches {
    match timeout(MATCH_TIME_MAX, matching).await {
        Ok(Ok(found)) if found != *known => found,
        _ => Matches::default(),
    }
}

static MATCHERS: Semaphore = Semaphore::const_new(2);
const MATCH_TIME_MAX: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_keeps_its_topics_while_all_matchers_are_busy() {
        let _busy = MATCHERS.acquire_many(2).await;
        let matching = async {
            let topics = select("t".into(), vec!["t".to_owned()], String::as_str).await?;
            Ok(Matches { pattern: "t".into(), topics })
        };
        let began = tokio::time::Instant::now();
        assert_eq!(
            timeout(2 * MATCH_TIME_MAX, if_changed(&Matches::default(), matching)).await,
            Ok(Matches::default())
        );
        assert_eq!(began.elapsed().as_secs(), 2);
    }
}
