//! Shows the queue to a person, with the rights of the Kafka port.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Semaphore};
use triune_listener::http::Visitor;
use triune_member::Bridge;

use super::queue_metrics::{ask, read_lag};
use super::rights::{Need, Rights};
use crate::group::LagReport;
use crate::store::{Query, QueueReply};
use crate::tasks::reads::{blocking, finish};
use crate::{
    BatchError, CommittedFilter, Fetch, FetchPartition, Fetched, OffsetQuery, OffsetTarget, QueueError, Record,
    TopicDescription,
};

/// Reads this member's replicas on behalf of users. It needs no leader, so it may see old state.
///
/// The role `monitor` sees all names and offsets, as it does in the metrics. Records need the right to read their topic.
#[derive(Debug)]
pub struct Inspector {
    bridge: Arc<Bridge>,
    /// A report takes milliseconds of the member's turn, so all users share one for a while.
    last_report: Mutex<Option<(Instant, Arc<LagReport>)>>,
}

/// Why an [`Inspector`] has no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// Grant the right. This does not tell whether the topic exists.
    #[error("the user may not read this topic")]
    Denied,
    /// Try again, or at another member.
    #[error("the member does not answer")]
    Unavailable,
    /// The topic, the partition or the offset does not exist, or its records are damaged.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// A batch cannot be decoded. Continue after it.
    #[error(transparent)]
    Batch(#[from] BatchError),
}

impl Inspector {
    /// The most headers that [`Self::records`] returns of each record.
    pub const HEADERS_MAX: usize = 20;

    /// The member must have the queue. Call the methods only while its
    /// [users are current](triune_listener::login::Logins::is_ready).
    pub fn new(bridge: Arc<Bridge>) -> Self {
        Self { bridge, last_report: Mutex::default() }
    }

    /// Lists the topics and consumer groups that the user may describe. The list may be a second old.
    ///
    /// # Errors
    /// [`InspectError::Unavailable`].
    pub async fn lag(&self, visitor: &Visitor) -> Result<LagReport, InspectError> {
        let (all, rights) = (self.shared_report().await?, rights_to_describe(visitor));
        let filter = move || {
            let (mut report, is_visible) = ((*all).clone(), |topic: &str| rights.topic(Need::Describe, topic).is_ok());
            report.topics.retain(|(topic, _)| is_visible(topic));
            report.groups.retain(|group| rights.group(Need::Describe, &group.id).is_ok());
            report.groups.iter_mut().for_each(|group| group.topics.retain(|(topic, _)| is_visible(topic)));
            report
        };
        Ok(blocking(&THREADS, filter).await)
    }

    /// Describes a topic, and returns the offsets that each of its partitions holds.
    ///
    /// # Errors
    /// If the topic does not exist, or the user may not describe it.
    pub async fn topic(
        &self,
        visitor: &Visitor,
        name: &str,
    ) -> Result<(TopicDescription, Vec<Range<i64>>), InspectError> {
        rights_to_describe(visitor).topic(Need::Describe, name).or(Err(InspectError::Denied))?;
        let Some(QueueReply::Topics(mut topics)) = ask(&self.bridge, 0, Query::Topics(Some(vec![name.into()]))).await
        else {
            return Err(InspectError::Unavailable);
        };
        let topic = topics.pop().ok_or(InspectError::Unavailable)??;
        let (mut by_shard, mut offsets) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        (0..topic.partitions)
            .for_each(|index| by_shard.entry(topic.placement.shard_of(index)).or_default().push(index));
        for (shard, partitions) in by_shard {
            let queries = partitions.iter().flat_map(|&partition| {
                [OffsetTarget::Earliest, OffsetTarget::Latest].map(|target| OffsetQuery {
                    topic: name.into(),
                    partition,
                    target,
                })
            });
            let Some(QueueReply::Offsets(plan)) = ask(&self.bridge, shard, Query::Offsets(queries.collect())).await
            else {
                return Err(InspectError::Unavailable);
            };
            let found = finish(plan).await.into_iter().collect::<Result<Vec<_>, _>>()?;
            let ranges = found.as_chunks().0.iter().map(|[start, end]| start.offset..end.offset);
            offsets.extend(partitions.into_iter().zip(ranges));
        }
        Ok((topic, offsets.into_values().collect()))
    }

    /// Returns committed records with these offsets, and the offset to continue at. It ends early after about 1 MiB.
    ///
    /// # Errors
    /// If the partition does not hold the first offset, or the user may not read the topic.
    pub async fn records(
        &self,
        visitor: &Visitor,
        topic: &TopicDescription,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<(Vec<Record>, i64), InspectError> {
        rights(visitor).topic(Need::Read, &topic.name).or(Err(InspectError::Denied))?;
        let wanted =
            FetchPartition { topic: topic.name.clone(), partition, offset: offsets.start, bytes_max: BYTES_MAX };
        let fetch = Fetch { partitions: vec![wanted], bytes_max: BYTES_MAX, read_committed: true, ..Fetch::default() };
        let shard = topic.placement.shard_of(partition);
        let Some(QueueReply::Fetch(plan)) = ask(&self.bridge, shard, Query::Fetch(fetch)).await else {
            return Err(InspectError::Unavailable);
        };
        let fetched = finish(plan).await.pop().ok_or(InspectError::Unavailable)??;
        Ok(blocking(&THREADS, move || decode(&fetched, offsets)).await?)
    }

    async fn shared_report(&self) -> Result<Arc<LagReport>, InspectError> {
        let mut last = self.last_report.lock().await;
        if let Some((_, report)) = last.as_ref().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return Ok(Arc::clone(report));
        }
        let reports = read_lag(&self.bridge).await.ok_or(InspectError::Unavailable)?;
        let report = blocking(&THREADS, move || Arc::new(LagReport::merge(reports))).await;
        *last = Some((Instant::now(), Arc::clone(&report)));
        Ok(report)
    }
}

fn rights(visitor: &Visitor) -> Rights {
    visitor.account.clone().filter(|account| !account.is_root()).map_or(Rights::All, Rights::Of)
}

fn rights_to_describe(visitor: &Visitor) -> Rights {
    if visitor.may_monitor() { Rights::All } else { rights(visitor) }
}

fn decode(fetched: &Fetched, offsets: Range<i64>) -> Result<(Vec<Record>, i64), BatchError> {
    let mut filter = CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
    let (mut records, mut next, mut bytes) = (Vec::new(), offsets.start, 0);
    for batch in fetched.batches() {
        // A record keeps its whole batch in memory, and a compressed one may be far larger than it was in the fetch.
        if next >= offsets.end || bytes >= BYTES_MAX {
            break;
        }
        next = batch.end_offset().min(offsets.end);
        if filter.accepts(&batch) {
            let (wanted, size) = batch.some_records(|offset| offsets.contains(&offset), Inspector::HEADERS_MAX)?;
            records.extend(wanted);
            bytes += size;
        }
    }
    Ok((records, next))
}

/// People wait for these reads, so one at a time is enough.
static THREADS: Semaphore = Semaphore::const_new(1);
const BYTES_MAX: usize = 1 << 20;
const SHARED_FOR: Duration = Duration::from_secs(1);
