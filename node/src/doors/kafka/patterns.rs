//! Matches clients' regular expressions, on threads that may block.
//!
//! A consumer sends its pattern once. Each heartbeat matches it again, so it follows new topics and changed rights.

use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use triune_mq::Pattern;
use triune_mq::group::{Answer, Matches, Query};
use triune_mq::wire::{ConsumerGroupHeartbeatRequest, ErrorCode};

use super::KafkaDoor;
use super::groups::group_answer;
use super::rights::{Need, Rights};
use crate::doors::segments::blocking;
use crate::member::stores::mq;

impl KafkaDoor {
    /// Checks the rights for a heartbeat. Returns what its pattern matches, or nothing if the coordinator knows that.
    pub(super) async fn subscription(
        &self,
        rights: &Rights,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<Matches, ErrorCode> {
        rights.group(Need::Read, &request.group_id)?;
        request.subscribed_topic_names.iter().flatten().try_for_each(|name| rights.topic(Need::Describe, name))?;
        if let Some(pattern) = &request.subscribed_topic_regex {
            return self.match_topics(rights, pattern).await;
        }
        let query = Query::Matches(request.group_id.clone(), request.member_id.clone());
        let Answer::Matches(known) = group_answer(self.read_local(mq::Query::Group(query.into())).await) else {
            return Err(ErrorCode::NOT_COORDINATOR);
        };
        Ok(self.match_topics(rights, &known.pattern).await.ok().filter(|found| *found != known).unwrap_or_default())
    }

    async fn match_topics(&self, rights: &Rights, pattern: &str) -> Result<Matches, ErrorCode> {
        if pattern.is_empty() {
            return Ok(Matches::default());
        }
        let all = self.all_topics(rights).await.or(Err(ErrorCode::NOT_COORDINATOR))?;
        let topics = select(pattern.into(), all, |topic| &topic.name).await?;
        Ok(Matches { pattern: pattern.into(), topics: topics.into_iter().map(|topic| topic.name).collect() })
    }
}

/// Keeps the items whose names match.
pub(super) async fn select<T: Send + 'static>(
    pattern: String,
    mut items: Vec<T>,
    name: fn(&T) -> &str,
) -> Result<Vec<T>, ErrorCode> {
    static MATCHERS: Semaphore = Semaphore::const_new(2);
    let work = move || {
        let (pattern, began) = (Pattern::new(&pattern)?, Instant::now());
        let has_time = || began.elapsed() < MATCH_TIME_MAX;
        items.retain(|item| has_time() && pattern.matches(name(item)));
        if has_time() { Ok(items) } else { Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS) }
    };
    blocking(&MATCHERS, work).await
}

const MATCH_TIME_MAX: Duration = Duration::from_secs(2);
