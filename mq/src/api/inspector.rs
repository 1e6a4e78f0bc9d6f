//! Shows the queue to a person, with the rights of the Kafka port.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio::sync::Semaphore;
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

/// Reads this member's replicas for one user. It needs no leader, so it may see old state.
///
/// The role `monitor` sees all names and offsets, as it does in the metrics. Records need the right to read their topic.
#[derive(Debug)]
pub struct Inspector<'a> {
    bridge: &'a Bridge,
    to_describe: Rights,
    to_read: Rights,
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

impl<'a> Inspector<'a> {
    /// The member behind `bridge` must have the queue, and its [users must be current](triune_listener::login::Logins::is_ready).
    pub fn new(bridge: &'a Bridge, visitor: &Visitor) -> Self {
        let to_read = visitor.account.clone().filter(|account| !account.is_root()).map_or(Rights::All, Rights::Of);
        Self { bridge, to_describe: if visitor.may_monitor() { Rights::All } else { to_read.clone() }, to_read }
    }

    /// Lists the topics and consumer groups that the user may describe.
    ///
    /// # Errors
    /// [`InspectError::Unavailable`].
    pub async fn lag(&self) -> Result<LagReport, InspectError> {
        let (reports, rights) =
            (read_lag(self.bridge).await.ok_or(InspectError::Unavailable)?, self.to_describe.clone());
        let filter = move || {
            let mut report = LagReport::merge(reports);
            let is_visible = |topic: &str| rights.topic(Need::Describe, topic).is_ok();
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
    pub async fn topic(&self, name: &str) -> Result<(TopicDescription, Vec<Range<i64>>), InspectError> {
        self.to_describe.topic(Need::Describe, name).or(Err(InspectError::Denied))?;
        let Some(QueueReply::Topics(mut topics)) = ask(self.bridge, 0, Query::Topics(Some(vec![name.into()]))).await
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
            let Some(QueueReply::Offsets(plan)) = ask(self.bridge, shard, Query::Offsets(queries.collect())).await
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
        topic: &TopicDescription,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<(Vec<Record>, i64), InspectError> {
        self.to_read.topic(Need::Read, &topic.name).or(Err(InspectError::Denied))?;
        let wanted =
            FetchPartition { topic: topic.name.clone(), partition, offset: offsets.start, bytes_max: BYTES_MAX };
        let fetch = Fetch { partitions: vec![wanted], bytes_max: BYTES_MAX, read_committed: true, ..Fetch::default() };
        let shard = topic.placement.shard_of(partition);
        let Some(QueueReply::Fetch(plan)) = ask(self.bridge, shard, Query::Fetch(fetch)).await else {
            return Err(InspectError::Unavailable);
        };
        let fetched = finish(plan).await.pop().ok_or(InspectError::Unavailable)??;
        Ok(blocking(&THREADS, move || decode(&fetched, offsets)).await?)
    }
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
            let all = batch.records()?;
            bytes += all.iter().map(Record::encoded_len).sum::<usize>();
            records.extend(all.into_iter().filter(|record| offsets.contains(&record.offset)));
        }
    }
    Ok((records, next))
}

/// People wait for these reads, so one at a time is enough.
static THREADS: Semaphore = Semaphore::const_new(1);
const BYTES_MAX: usize = 1 << 20;
