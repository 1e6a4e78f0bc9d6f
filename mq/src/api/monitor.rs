//! Reads offsets and records of any group for the console and for metrics, from this member's replica or from
//! another's.
//!
//! The inspector and the queue's metrics each have a [`Monitor`]. Its reads bypass the log and need no leader. So they
//! do not wake a quiescent group, and may see old state. For a data group without a local replica, it queries that
//! group's voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use prost::Message;
use tokio::time::{sleep, timeout};
use triune_member::MemberClient;
use triune_member::host::{Host, Relay};
use triune_transport::{GroupId, NodeId, ServiceId};

use crate::consumer_group::{self, Backlog, ConsumerGroupReply, LagReport, Paged, next_page};
use crate::store::TopicRanges;
use crate::store::requests::{self, QueueCall, QueueRead};
use crate::tasks::reads::finish;
use crate::wire::{DescribedGroup, DescribedShareGroup};
use crate::{Fetch, FetchPartition, OffsetQuery, OffsetTarget, TopicDescription};

/// Reads any group, and serves the monitors of other members.
#[derive(Debug)]
pub(super) struct Monitor {
    member_client: Arc<MemberClient>,
    relay: Arc<Relay>,
}

/// A request from one monitor to another.
#[derive(Clone, Message)]
struct Request {
    #[prost(uint32, tag = "1")]
    group: u32,
    /// The topic to read. `None` requests the ranges of one page of topics.
    #[prost(string, optional, tag = "2")]
    topic: Option<String>,
    /// Requests the records of this partition from `offset` on, instead of the ranges.
    #[prost(int32, optional, tag = "3")]
    partition: Option<i32>,
    #[prost(int64, tag = "4")]
    offset: i64,
    /// See [`Start::time_ms`].
    #[prost(int64, optional, tag = "5")]
    time_ms: Option<i64>,
    /// Requests only the first batch.
    #[prost(bool, tag = "6")]
    is_probe: bool,
    /// Requests the sizes of these topics, instead of anything else.
    #[prost(string, repeated, tag = "7")]
    sized_topics: Vec<String>,
    /// Where the page of topics begins.
    #[prost(string, tag = "8")]
    first_topic: String,
    /// Requests one page of share groups from this id on, instead of anything else.
    #[prost(string, optional, tag = "9")]
    first_share_group: Option<String>,
}

/// Where a read of records begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start<'a> {
    pub(super) topic: &'a TopicDescription,
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// Skips to the first record with at least this timestamp, if that comes after `offset`.
    pub(super) time_ms: Option<i64>,
}

/// The size of each partition of a topic in one group. Those of other groups are 0.
#[derive(Clone, Message)]
pub(super) struct Sizes(#[prost(uint64, repeated, tag = "1")] pub(super) Vec<u64>);

#[derive(Clone, Message)]
pub(super) struct Response {
    /// False if the member has no replica, or is too busy.
    #[prost(bool, tag = "1")]
    is_served: bool,
    #[prost(message, repeated, tag = "2")]
    ranges: Vec<TopicRanges>,
    /// The record batches, as in [`Fetched`](crate::Fetched).
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(super) records: Vec<Bytes>,
    /// The producer and the first offset of each aborted transaction.
    #[prost(message, repeated, tag = "4")]
    pub(super) aborted: Vec<Aborted>,
    /// Why the records cannot be read.
    #[prost(string, optional, tag = "5")]
    pub(super) failure: Option<String>,
    /// In the order of the request's topics.
    #[prost(message, repeated, tag = "6")]
    sizes: Vec<Sizes>,
    /// The first offset of the oldest open transaction, if the partition has one. A fetch returns nothing from there on.
    #[prost(int64, optional, tag = "7")]
    pub(super) open_from: Option<i64>,
    #[prost(message, repeated, tag = "8")]
    backlogs: Vec<Backlog>,
}

#[derive(Clone, Message)]
pub(super) struct Aborted {
    #[prost(int64, tag = "1")]
    pub(super) producer_id: i64,
    #[prost(int64, tag = "2")]
    pub(super) first_offset: i64,
}

impl Start<'_> {
    fn to_request(self) -> Request {
        let Self { topic, partition, offset, time_ms } = self;
        let group = topic.placement.group_of(partition);
        Request {
            group,
            topic: Some(topic.name.clone()),
            partition: Some(partition),
            offset,
            time_ms,
            ..Request::default()
        }
    }
}

impl Monitor {
    /// Adds a monitor to `host`. It also serves those that other members have added with the same `service`.
    pub(super) fn add(host: &mut Host, service: ServiceId) -> Self {
        let member_client = Arc::clone(host.member_client());
        let relay = host.add_relay(service);
        let shared = Arc::clone(&member_client);
        host.spawn(Arc::clone(&relay).serve(move |body| serve(Arc::clone(&shared), body)));
        Self { member_client, relay }
    }

    /// Reads this member's replica of group 0.
    pub(super) async fn query_first_group<T>(&self, query: QueueRead<T>) -> Option<T> {
        ask(&self.member_client, 0, query).await
    }

    /// Returns the input of [`LagReport::complete`]. It lacks the topics of a data group whose replicas are all down.
    pub(super) async fn lag(&self) -> Option<LagReport> {
        let layout = self.query_first_group(requests::layout()).await?;
        // The ends of the partitions are read last, so that a commit in between cannot hide lag.
        let consumer_groups = all_pages(|first| self.query_first_group(requests::committed_offsets(first))).await?;
        let counts = all_pages(|first| self.query_first_group(requests::partition_counts(first))).await?;
        let topics = counts.into_iter().map(|(name, count)| (name, vec![0..0; count as usize])).collect();
        let mut report = LagReport { topics, groups: consumer_groups, ..LagReport::default() };

        let groups = Vec::from_iter(std::iter::once(0).chain(layout.others()));
        let replies = join_all(groups.iter().map(|&group| self.backlogs_and_ranges(group))).await;
        let silent: BTreeSet<_> =
            groups.into_iter().zip(&replies).filter(|(_, it)| it.is_none()).map(|(group, _)| group).collect();

        let (backlogs, ranges): (Vec<_>, Vec<_>) = replies.into_iter().flatten().unzip();
        report.add_share_groups(backlogs.into_iter().flatten());
        let mut topics: BTreeMap<_, _> = report.topics.iter_mut().map(|it| (&it.0, &mut it.1)).collect();
        for found in ranges.into_iter().flatten() {
            if let Some(offsets) = topics.get_mut(&found.name) {
                found.copy_to(offsets);
            }
            for partition in &found.partitions {
                report.gaps.insert(&found.name, partition.index, &partition.gaps);
            }
        }
        // A topic with unknown offsets would show a wrong lag, so it is omitted.
        if !silent.is_empty() {
            let topics = self.query_first_group(requests::list_topics()).await?;
            let unknown = topics.into_iter().filter(|it| it.groups().any(|group| silent.contains(&group)));
            let unknown: BTreeSet<_> = unknown.map(|topic| topic.name).collect();
            report.topics.retain(|(name, _)| !unknown.contains(name));
            report.is_truncated |= !unknown.is_empty();
        }
        Some(report)
    }

    /// Returns the offsets of a topic in `group`.
    pub(super) async fn ranges(&self, group: u32, topic: String) -> Option<Vec<TopicRanges>> {
        Some(self.read(Request { group, topic: Some(topic), ..Request::default() }).await?.ranges)
    }

    /// Returns what `group` knows of all share groups, and the offsets of all its partitions.
    async fn backlogs_and_ranges(&self, group: u32) -> Option<(Vec<Backlog>, Vec<TopicRanges>)> {
        let backlogs = all_pages(|first| self.backlogs_from(group, first)).await?;
        let ranges = all_pages(|first| self.ranges_from(group, first)).await?;
        Some((backlogs, ranges))
    }

    async fn backlogs_from(&self, group: u32, first_id: String) -> Option<Vec<Backlog>> {
        Some(self.read(Request { group, first_share_group: Some(first_id), ..Request::default() }).await?.backlogs)
    }

    /// Like [`Self::ranges`], for one page of topics.
    async fn ranges_from(&self, group: u32, first_topic: String) -> Option<Vec<TopicRanges>> {
        Some(self.read(Request { group, first_topic, ..Request::default() }).await?.ranges)
    }

    /// Returns the size of each of these topics in `group`.
    pub(super) async fn sizes(&self, group: u32, sized_topics: Vec<String>) -> Option<Vec<Sizes>> {
        Some(self.read(Request { group, sized_topics, ..Request::default() }).await?.sizes)
    }

    /// Returns about [`RECORD_BYTES_MAX`] of committed records.
    pub(super) async fn records(&self, start: Start<'_>) -> Option<Response> {
        self.read(start.to_request()).await
    }

    /// Like [`Self::records`], for only the first batch.
    pub(super) async fn probe(&self, start: Start<'_>) -> Option<Response> {
        self.read(Request { is_probe: true, ..start.to_request() }).await
    }

    /// Describes a consumer group. An unknown one has the state `Dead`.
    pub(super) async fn consumer_group(&self, id: &str) -> Option<DescribedGroup> {
        let query = requests::read_consumer_group(consumer_group::Query::Describe(id.into()));
        let reply = self.query_first_group(query).await?;
        let ConsumerGroupReply::Described(group) = reply else { return None };
        Some(group)
    }

    /// Describes a share group, if it exists.
    pub(super) async fn share_group(&self, id: &str) -> Option<DescribedShareGroup> {
        let query = requests::describe_share_group(id.into(), self.member_client.clock.now().log_ms);
        self.query_first_group(query).await?.ok()
    }

    /// Returns the cluster's wall-clock time, as Unix time in ms.
    pub(super) fn wall_time_ms(&self) -> u64 {
        self.member_client.clock.now().wall_time_ms()
    }

    async fn read(&self, request: Request) -> Option<Response> {
        let group = GroupId(request.group);
        if self.member_client.topology().borrow().hosts(group) {
            return respond(&self.member_client, request).await;
        }
        // Hedged requests: each voter is queried after a delay, without cancelling the earlier requests. The first
        // response wins.
        let body = &Bytes::from(request.encode_to_vec());
        let attempts = (0..).zip(self.running_voters(group)).map(|(place, voter)| {
            Box::pin(async move {
                sleep(place * NEXT_VOTER_AFTER).await;
                Response::decode(self.relay.call(voter, body.clone()).await).ok().filter(|it| it.is_served).ok_or(())
            })
        });
        let attempts = Vec::from_iter(attempts);
        if attempts.is_empty() {
            return None;
        }
        let (response, _) = timeout(READ_TIMEOUT, select_ok(attempts)).await.ok()?.ok()?;
        Some(response)
    }

    /// Lists the connected voters of `group`. The leader comes first, because it does not lag.
    fn running_voters(&self, group: GroupId) -> Vec<NodeId> {
        let topology = self.member_client.topology();
        let transport = self.member_client.transport();
        let topology = topology.borrow();
        let leader = topology.leader_of(group);
        let row = topology.placement.rows.get(&group);
        let others = row.into_iter().flat_map(|row| row.voters()).filter(|voter| Some(*voter) != leader);
        let is_connected = |node: &NodeId| transport.as_ref().is_some_and(|peers| peers.is_connected(*node));
        leader.into_iter().chain(others).filter(is_connected).collect()
    }
}

/// Reads a whole list. `read` returns the page that begins at a name.
async fn all_pages<T: Paged, F: Future<Output = Option<Vec<T>>>>(read: impl Fn(String) -> F) -> Option<Vec<T>> {
    let mut all = Vec::new();
    let mut next = Some(String::new());
    while let Some(first) = next {
        let page = read(first).await?;
        next = next_page(&page);
        all.extend(page);
    }
    Some(all)
}

/// Serves another member's monitor.
async fn serve(member_client: Arc<MemberClient>, body: Bytes) -> Bytes {
    let response = async { respond(&member_client, Request::decode(body).ok()?).await };
    // The default response has `is_served` false, so the other monitor asks the next voter.
    response.await.unwrap_or_default().encode_to_vec().into()
}

/// Serves a request from this member's replica.
async fn respond(member_client: &MemberClient, request: Request) -> Option<Response> {
    let Request {
        group,
        topic,
        partition,
        mut offset,
        time_ms,
        is_probe,
        sized_topics,
        first_topic,
        first_share_group,
    } = request;
    let served = Response { is_served: true, ..Response::default() };
    if let Some(first_id) = first_share_group {
        let query = requests::share_backlogs(first_id, member_client.clock.now().log_ms);
        return Some(Response { backlogs: ask(member_client, group, query).await?, ..served });
    }
    if !sized_topics.is_empty() {
        let sizes = ask(member_client, group, requests::partition_sizes(sized_topics)).await?;
        return Some(Response { sizes: sizes.into_iter().map(Sizes).collect(), ..served });
    }
    let Some(partition) = partition else {
        let query = topic.map_or_else(|| requests::offset_ranges_from(first_topic), requests::offset_ranges);
        let ranges = ask(member_client, group, query).await?;
        return Some(Response { ranges, ..served });
    };

    let topic = topic?;
    if let Some(time_ms) = time_ms {
        let query = OffsetQuery { topic: topic.clone(), partition, target: OffsetTarget::Time(time_ms) };
        let plan = ask(member_client, group, requests::list_offsets(vec![query])).await?;
        match finish(plan).await.pop()? {
            // No record is that late.
            Ok(found) if found.offset < 0 => return Some(served),
            Ok(found) => offset = offset.max(found.offset),
            Err(error) => return Some(Response { failure: Some(error.to_string()), ..served }),
        }
    }

    // A fetch returns its first batch, however large that is.
    let bytes_max = if is_probe { 1 } else { RECORD_BYTES_MAX };
    let partitions = vec![FetchPartition { topic, partition, offset, bytes_max }];
    let fetch = Fetch { partitions, bytes_max, read_committed: true, ..Fetch::default() };
    let plan = ask(member_client, group, requests::fetch(fetch)).await?;
    Some(match finish(plan).await.pop()? {
        Ok(fetched) => {
            let aborted = fetched.aborted.iter();
            let aborted =
                aborted.map(|it| Aborted { producer_id: it.producer_id, first_offset: it.first_offset }).collect();
            let open_from = Some(fetched.last_stable_offset).filter(|stable| *stable < fetched.high_watermark);
            Response { records: fetched.records, aborted, open_from, ..served }
        }
        Err(error) => Response { failure: Some(error.to_string()), ..served },
    })
}

async fn ask<T>(member_client: &MemberClient, group: u32, query: QueueRead<T>) -> Option<T> {
    let QueueCall { call: read, response } = query.local().in_group(GroupId(group));
    let call = member_client.call(read).timeout(READ_TIMEOUT);
    let (_, reply) = timeout(READ_TIMEOUT, call).await.ok()?.ok()?;
    reply.downcast().map(response)
}

pub(super) const RECORD_BYTES_MAX: usize = 1 << 20;
/// The time limit of a read. After it, a scrape completes without the lag.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before the next voter is queried too. A voter can be connected but unresponsive.
const NEXT_VOTER_AFTER: Duration = Duration::from_millis(300);
