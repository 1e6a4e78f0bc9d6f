//! Shows the queue to a person, with the rights of the Kafka port. The web console uses it.
//!
//! The console calls an `Inspector` with the *visitor*, its logged-in user. The inspector checks that user's rights,
//! and reads through a `Monitor`. That asks another member if this one has no replica of a partition's *group*, that is
//! its replicated log.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::{Mutex, Semaphore};
use triune_listener::http::Visitor;
use triune_member::host::Host;
use triune_transport::{Channel, ServiceId};

use super::monitor::{Monitor, RECORD_BYTES_MAX, Response};
use super::rights::{Need, Rights};
use crate::consumer_group::LagReport;
use crate::store::{Query, QueueReply};
use crate::tasks::reads::blocking;
use crate::{Batch, BatchError, CommittedFilter, Countback, QueueError, Record, TopicDescription};

/// Reads the queue on behalf of users, from this member's replicas or else from another's. It needs no leader, so it
/// may see old state.
///
/// The role `monitor` sees all names and offsets, as it does in the metrics. Records need the right to read their
/// topic.
#[derive(Debug)]
pub struct Inspector {
    monitor: Monitor,
    /// The last report and its time. A report takes milliseconds of the member's thread, so all users share one.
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
    /// Start the members that have the partition's group.
    #[error("no replica of a partition answers; `triune group list` shows their members")]
    NoReplica,
    /// The offset does not exist, or its records are damaged. The text is from the member that has them.
    #[error("{0}")]
    Unreadable(String),
    /// The topic or the partition does not exist.
    #[error(transparent)]
    Queue(#[from] QueueError),
    /// A batch cannot be decoded. Continue after it.
    #[error(transparent)]
    Batch(#[from] BatchError),
}

impl Inspector {
    /// The most headers that [`Self::records`] returns of each record.
    pub const HEADERS_MAX: usize = 20;

    /// Adds an inspector to `host`, which must have the queue. Every member needs one, because it answers the others.
    ///
    /// Call the methods only while the member's [users are current](triune_listener::login::Logins::is_ready).
    pub fn add(host: &mut Host) -> Self {
        Self { monitor: Monitor::add(host, SERVICE), last_report: Mutex::default() }
    }

    /// Lists the topics and consumer groups that the user may describe. The list may be a second old.
    ///
    /// # Errors
    /// [`InspectError::Unavailable`].
    pub async fn lag(&self, visitor: &Visitor) -> Result<LagReport, InspectError> {
        let all = self.shared_report().await?;
        let rights = rights_to_describe(visitor);
        let filter = move || {
            let mut report = (*all).clone();
            let is_visible = |topic: &str| rights.topic(Need::Describe, topic).is_ok();
            report.topics.retain(|(topic, _)| is_visible(topic));
            report.groups.retain(|consumer_group| rights.consumer_group(Need::Describe, &consumer_group.id).is_ok());
            for consumer_group in &mut report.groups {
                consumer_group.topics.retain(|(topic, _)| is_visible(topic));
            }
            report
        };
        Ok(blocking(&THREADS, filter).await)
    }

    /// Describes a topic, and returns the range of offsets in each of its partitions.
    ///
    /// # Errors
    /// If the topic does not exist, or the user may not describe it.
    pub async fn topic(
        &self,
        visitor: &Visitor,
        name: &str,
    ) -> Result<(TopicDescription, Vec<Range<i64>>), InspectError> {
        rights_to_describe(visitor).topic(Need::Describe, name).or(Err(InspectError::Denied))?;
        let Some(QueueReply::Topics(mut topics)) = self.monitor.ask_first(Query::Topics(Some(vec![name.into()]))).await
        else {
            return Err(InspectError::Unavailable);
        };
        let topic = topics.pop().ok_or(InspectError::Unavailable)??;

        let mut offsets = vec![0..0; topic.partitions as usize];
        for answer in join_all(topic.groups().map(|group| self.monitor.ranges(group, Some(name.into())))).await {
            for found in answer.ok_or(InspectError::NoReplica)? {
                found.copy_to(&mut offsets);
            }
        }
        Ok((topic, offsets))
    }

    /// Returns committed records with these offsets, and the offset to continue at. It ends early after about 1 MiB. The
    /// gap of a restore does not count, so the offsets end that much later.
    ///
    /// # Errors
    /// If the partition does not have the first offset, or the user may not read the topic.
    pub async fn records(
        &self,
        visitor: &Visitor,
        topic: &TopicDescription,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<(Vec<Record>, i64), InspectError> {
        let fetched = self.fetch(visitor, topic, partition, offsets.start).await?;
        Ok(blocking(&THREADS, move || decode(fetched, offsets)).await?)
    }

    /// Finishes a [`Countback`] in a partition, and returns its offset.
    ///
    /// # Errors
    /// As [`Self::records`].
    pub async fn count_back(
        &self,
        visitor: &Visitor,
        topic: &TopicDescription,
        partition: i32,
        mut countback: Countback,
    ) -> Result<i64, InspectError> {
        loop {
            let fetched = self.fetch(visitor, topic, partition, countback.offset()).await?;
            let first = fetched.records.into_iter().flat_map(Batch::split).next();
            if !first.is_some_and(|first| countback.skip_gap(&first)) {
                return Ok(countback.offset());
            }
        }
    }

    async fn fetch(
        &self,
        visitor: &Visitor,
        topic: &TopicDescription,
        partition: i32,
        offset: i64,
    ) -> Result<Response, InspectError> {
        rights(visitor).topic(Need::Read, &topic.name).or(Err(InspectError::Denied))?;
        let read = self.monitor.records(topic.placement.group_of(partition), &topic.name, partition, offset);
        match read.await.ok_or(InspectError::NoReplica)? {
            Response { failure: Some(reason), .. } => Err(InspectError::Unreadable(reason)),
            fetched => Ok(fetched),
        }
    }

    async fn shared_report(&self) -> Result<Arc<LagReport>, InspectError> {
        let mut last = self.last_report.lock().await;
        if let Some((_, report)) = last.as_ref().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return Ok(Arc::clone(report));
        }
        let reports = self.monitor.lag().await.ok_or(InspectError::Unavailable)?;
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

/// Returns the committed records with `offsets` in `fetched`, and the offset to continue at.
fn decode(fetched: Response, mut offsets: Range<i64>) -> Result<(Vec<Record>, i64), BatchError> {
    let mut filter = CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)));
    let mut records = Vec::new();
    let mut next = offsets.start;
    let mut bytes = 0;
    for batch in fetched.records.into_iter().flat_map(Batch::split) {
        // A record keeps its whole batch in memory, and a compressed one may be far larger than it was in the fetch.
        if next >= offsets.end || bytes >= RECORD_BYTES_MAX {
            break;
        }
        if let Some(gap) = batch.gap() {
            offsets.end = offsets.end.saturating_add(gap.end - next);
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

/// Limits the threads for decoding and filtering. Only people wait for this work, so one is enough.
static THREADS: Semaphore = Semaphore::const_new(1);
/// The service between inspectors. It uses the bulk channel because one batch can have 32 MiB.
const SERVICE: ServiceId = ServiceId { number: 0x111, channel: Channel::Bulk };
const SHARED_FOR: Duration = Duration::from_secs(1);
