//! Read-only access to the queue for the web console, with the permissions of the Kafka port.
//!
//! An `Inspector` checks the permissions of the logged-in user, and reads through a `Monitor`, which queries another
//! member if this one has no replica of a partition's group.
//!
//! This file has the names, offsets and sizes. `records.rs` reads one partition, and `search.rs` searches all of them.

mod rates;
mod records;
mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::{Mutex, Semaphore};
use triune_listener::http::Visitor;
use triune_member::host::Host;
use triune_transport::{Channel, ServiceId};

use self::rates::Reports;
pub use self::records::{PageAt, RecordPage};
pub use self::search::{Cursor, Findings, Search};
use super::monitor::{Monitor, Sizes};
use super::permissions::{AclOperation, Permissions};
use crate::consumer_group::{ConsumerGroupDescription, LagReport};
use crate::store::permissions::ResourceType;
use crate::store::requests;
use crate::tasks::reads::blocking;
use crate::{BatchError, QueueError, TopicDescription};

/// Reads the queue on behalf of users, from this member's replicas or else from another's. It needs no leader, so it
/// may see old state.
///
/// The role `monitor` sees all names and offsets, as it does in the metrics. Records need permission to read their
/// topic.
#[derive(Debug)]
pub struct Inspector {
    monitor: Monitor,
    /// A report takes milliseconds of the member's thread, so all users share it.
    reports: Mutex<Reports>,
    /// Held for each read of a search, and for the pause after it.
    search_turn: Mutex<()>,
}

/// The error of an [`Inspector`] call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// Grant the permission. This does not reveal whether the topic exists.
    #[error("the user may not read this topic")]
    Denied,
    /// Grant the permission. This does not reveal whether the consumer group exists.
    #[error("the user may not describe this consumer group")]
    ConsumerGroupDenied,
    /// Retry, possibly on another member.
    #[error("the member is not responding")]
    Unavailable,
    /// Start the members that have the partition's group.
    #[error("no replica of a partition is responding; `triune group list` shows their members")]
    NoReplica,
    /// The offset does not exist, or its records are corrupt. The text is from the member that has them.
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
    /// The maximum number of headers that an inspector returns of each record.
    pub const HEADERS_MAX: usize = 20;

    /// Adds an inspector to `host`, which must have the queue. Every member needs one, because it serves the other
    /// members' requests.
    ///
    /// Call the methods only while the member's [users are current](triune_listener::login::Logins::is_ready).
    pub fn add(host: &mut Host) -> Self {
        Self { monitor: Monitor::add(host, SERVICE), reports: Mutex::default(), search_turn: Mutex::default() }
    }

    /// Lists the topics and consumer groups that the user may describe. The list may be a second old.
    ///
    /// # Errors
    /// [`InspectError::Unavailable`].
    pub async fn lag(&self, visitor: &Visitor) -> Result<LagReport, InspectError> {
        let all = self.shared_report().await?;
        let permissions = permissions_to_describe(visitor);
        let filter = move || {
            let mut report = (*all).clone();
            let is_visible = |topic: &str| permissions.topic(AclOperation::Describe, topic).is_ok();
            report.topics.retain(|(topic, _)| is_visible(topic));
            report.groups.retain(|consumer_group| {
                permissions.consumer_group(AclOperation::Describe, &consumer_group.id).is_ok()
            });
            for consumer_group in &mut report.groups {
                consumer_group.topics.retain(|topic| is_visible(&topic.name));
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
        permissions_to_describe(visitor).topic(AclOperation::Describe, name).or(Err(InspectError::Denied))?;
        let mut topics = self
            .monitor
            .query_first_group(requests::describe_topics(vec![name.into()]))
            .await
            .ok_or(InspectError::Unavailable)?;
        let topic = topics.pop().ok_or(InspectError::Unavailable)??;

        let mut offsets = vec![0..0; topic.partitions as usize];
        for reply in join_all(topic.groups().map(|group| self.monitor.ranges(group, name.into()))).await {
            for found in reply.ok_or(InspectError::NoReplica)? {
                found.copy_to(&mut offsets);
            }
        }
        Ok((topic, offsets))
    }

    /// Returns the bytes that one replica of each partition has on disk, by topic. It omits the topics that do not
    /// exist, or that the user may not describe.
    ///
    /// # Errors
    /// If no replica of one of the partitions responds.
    pub async fn sizes(
        &self,
        visitor: &Visitor,
        mut names: Vec<String>,
    ) -> Result<BTreeMap<String, Vec<u64>>, InspectError> {
        let permissions = permissions_to_describe(visitor);
        names.retain(|name| permissions.topic(AclOperation::Describe, name).is_ok());
        let topics =
            self.monitor.query_first_group(requests::describe_topics(names)).await.ok_or(InspectError::Unavailable)?;
        let topics = Vec::from_iter(topics.into_iter().flatten());
        let names = Vec::from_iter(topics.iter().map(|topic| topic.name.clone()));
        let groups = BTreeSet::from_iter(topics.iter().flat_map(TopicDescription::groups));

        let mut sums = Vec::from_iter(topics.iter().map(|topic| vec![0; topic.partitions as usize]));
        for reply in join_all(groups.into_iter().map(|group| self.monitor.sizes(group, names.clone()))).await {
            for (sums, Sizes(sizes)) in sums.iter_mut().zip(reply.ok_or(InspectError::NoReplica)?) {
                for (sum, size) in sums.iter_mut().zip(sizes) {
                    *sum += size;
                }
            }
        }
        Ok(names.into_iter().zip(sums).collect())
    }

    /// Returns the offsets that a topic has gained per second, between the recent calls of [`Self::lag`]. That is
    /// `None` after the first call, and if the user may not describe the topic.
    pub async fn rate(&self, visitor: &Visitor, topic: &str) -> Option<f64> {
        permissions_to_describe(visitor).topic(AclOperation::Describe, topic).ok()?;
        self.reports.lock().await.rate(topic)
    }

    /// Lists the members of a consumer group or a share group, with their partitions of the topics that the user may
    /// describe.
    ///
    /// # Errors
    /// If the user may not describe the consumer group. The role `monitor` is not enough, because the list has hosts.
    pub async fn describe_consumer_group(
        &self,
        visitor: &Visitor,
        id: &str,
    ) -> Result<ConsumerGroupDescription, InspectError> {
        let permissions = permissions(visitor);
        permissions.consumer_group(AclOperation::Describe, id).or(Err(InspectError::ConsumerGroupDenied))?;
        let described = self.monitor.consumer_group(id).await.ok_or(InspectError::Unavailable)?;
        let share_group = self.monitor.share_group(id).await;
        let decode = move || {
            let mut description = match share_group {
                Some(share_group) => ConsumerGroupDescription::of_share_group(share_group),
                None => ConsumerGroupDescription::new(described),
            };
            for member in &mut description.members {
                member.assignment.retain(|(topic, _)| permissions.topic(AclOperation::Describe, topic).is_ok());
            }
            description
        };
        Ok(blocking(&THREADS, decode).await)
    }

    /// Lists the delay topics whose target does not exist, each with the name of that target. The caller checks
    /// permissions.
    pub async fn stranded_delay_topics(&self) -> Option<Vec<(String, String)>> {
        let topics = self.monitor.query_first_group(requests::stranded_delay_topics()).await?;
        topics.iter().map(|topic| Some((topic.name.clone(), topic.settings.delay_target()?.to_owned()))).collect()
    }

    /// Whether the user may describe any topic.
    pub fn may_see_topics(visitor: &Visitor) -> bool {
        permissions_to_describe(visitor).covers_any(ResourceType::Topic)
    }

    /// Whether the user may describe any consumer group.
    pub fn may_see_consumer_groups(visitor: &Visitor) -> bool {
        permissions_to_describe(visitor).covers_any(ResourceType::Group)
    }

    /// Whether the user may read the records of a topic.
    pub fn may_read(visitor: &Visitor, topic: &str) -> bool {
        permissions(visitor).topic(AclOperation::Read, topic).is_ok()
    }

    /// Whether the user may see the settings of a topic.
    pub fn may_see_settings(visitor: &Visitor, topic: &str) -> bool {
        permissions_to_describe(visitor).topic(AclOperation::DescribeConfigs, topic).is_ok()
    }

    async fn shared_report(&self) -> Result<Arc<LagReport>, InspectError> {
        let mut reports = self.reports.lock().await;
        if let Some((_, report)) = reports.latest().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return Ok(Arc::clone(report));
        }
        let report = self.monitor.lag().await.ok_or(InspectError::Unavailable)?;
        let report = blocking(&THREADS, move || Arc::new(report.complete())).await;
        reports.add(Instant::now(), Arc::clone(&report));
        Ok(report)
    }
}

fn permissions(visitor: &Visitor) -> Permissions {
    visitor.account.clone().filter(|account| !account.is_root()).map_or(Permissions::All, Permissions::Of)
}

fn permissions_to_describe(visitor: &Visitor) -> Permissions {
    if visitor.may_monitor() { Permissions::All } else { permissions(visitor) }
}

/// Limits the threads for decoding and filtering. Only console users wait for this work, so one is enough.
static THREADS: Semaphore = Semaphore::const_new(1);
/// The service between inspectors. It uses the bulk channel because one batch can have 32 MiB.
const SERVICE: ServiceId = ServiceId { number: 0x111, channel: Channel::Bulk };
const SHARED_FOR: Duration = Duration::from_secs(1);
