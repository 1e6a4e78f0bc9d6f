//! Reads offsets and records of any group for people and for metrics, from this member's replica or from another's.
//!
//! These reads pass beside the log and need no leader. So they wake no group, and may see old state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use prost::Message;
use tokio::time::{sleep, timeout};
use triune_member::Bridge;
use triune_member::api::Call;
use triune_member::host::{Host, Relay};
use triune_transport::{GroupId, NodeId, ServiceId};

use crate::consumer_group::LagReport;
use crate::store::{MqStore, Query, QueueReply, TopicRanges};
use crate::tasks::reads::finish;
use crate::{FIRST_DATA_GROUP, Fetch, FetchPartition};

#[derive(Debug)]
pub(super) struct Monitor {
    bridge: Arc<Bridge>,
    relay: Arc<Relay>,
}

#[derive(Clone, Message)]
struct Request {
    #[prost(uint32, tag = "1")]
    group: u32,
    /// `None` stands for all.
    #[prost(string, optional, tag = "2")]
    topic: Option<String>,
    /// Asks for the records of this partition from `offset` on, instead of the ranges.
    #[prost(int32, optional, tag = "3")]
    partition: Option<i32>,
    #[prost(int64, tag = "4")]
    offset: i64,
}

#[derive(Clone, Message)]
pub(super) struct Response {
    /// False if the member has no replica, or is too busy.
    #[prost(bool, tag = "1")]
    is_served: bool,
    #[prost(message, repeated, tag = "2")]
    ranges: Vec<TopicRanges>,
    /// As in [`Fetched`](crate::Fetched).
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(super) records: Vec<Bytes>,
    /// The producer and the first offset of each aborted transaction.
    #[prost(message, repeated, tag = "4")]
    pub(super) aborted: Vec<Aborted>,
    /// Why the records cannot be read.
    #[prost(string, optional, tag = "5")]
    pub(super) failure: Option<String>,
}

#[derive(Clone, Message)]
pub(super) struct Aborted(#[prost(int64, tag = "1")] pub(super) i64, #[prost(int64, tag = "2")] pub(super) i64);

impl Monitor {
    /// Also answers the monitors that other members have added with this `service`.
    pub(super) fn add(host: &mut Host, service: ServiceId) -> Self {
        let (bridge, relay) = (Arc::clone(host.bridge()), Relay::add(host, service));
        let shared = Arc::clone(&bridge);
        host.spawn(Arc::clone(&relay).serve(move |body| serve(Arc::clone(&shared), body)));
        Self { bridge, relay }
    }

    /// Reads this member's replica of group 0.
    pub(super) async fn ask_first(&self, query: Query) -> Option<QueueReply> {
        ask(&self.bridge, 0, query).await
    }

    /// Returns the input of [`LagReport::merge`]. It lacks the topics of a data group whose replicas are all down.
    pub(super) async fn lag(&self) -> Option<Vec<LagReport>> {
        let QueueReply::Layout(Some(layout)) = self.ask_first(Query::Layout).await? else { return None };
        let mut reports = Vec::new();
        for group in 0..layout.count {
            let QueueReply::Lag(report) = ask(&self.bridge, group, Query::Lag).await? else { return None };
            reports.push(*report);
        }
        let groups = FIRST_DATA_GROUP..FIRST_DATA_GROUP + layout.data_count;
        let answers = join_all(groups.clone().map(|group| self.ranges(group, None))).await;
        let silent: BTreeSet<_> = groups.zip(&answers).filter(|(_, it)| it.is_none()).map(|(group, _)| group).collect();
        let mut topics: BTreeMap<_, _> = reports.first_mut()?.topics.iter_mut().map(|it| (&it.0, &mut it.1)).collect();
        for found in answers.into_iter().flatten().flatten() {
            topics.get_mut(&found.name).into_iter().for_each(|offsets| found.copy_to(offsets));
        }
        if !silent.is_empty() {
            let QueueReply::Topics(topics) = self.ask_first(Query::Topics(None)).await? else { return None };
            let unknown = topics.into_iter().flatten().filter(|it| it.groups().any(|group| silent.contains(&group)));
            let unknown: BTreeSet<_> = unknown.map(|topic| topic.name).collect();
            for report in &mut reports {
                report.topics.retain(|(name, _)| !unknown.contains(name));
                report.is_truncated |= !unknown.is_empty();
            }
        }
        Some(reports)
    }

    /// Returns the offsets that a group holds of one topic, or of all.
    pub(super) async fn ranges(&self, group: u32, topic: Option<String>) -> Option<Vec<TopicRanges>> {
        Some(self.read(Request { group, topic, ..Request::default() }).await?.ranges)
    }

    /// Returns about [`RECORD_BYTES_MAX`] of committed records.
    pub(super) async fn records(&self, group: u32, topic: &str, partition: i32, offset: i64) -> Option<Response> {
        self.read(Request { group, topic: Some(topic.into()), partition: Some(partition), offset }).await
    }

    async fn read(&self, request: Request) -> Option<Response> {
        let group = GroupId(request.group);
        if self.bridge.topology().borrow().hosts(group) {
            return respond(&self.bridge, request).await;
        }
        let body = &Bytes::from(request.encode_to_vec());
        let attempts = (0..).zip(self.running_voters(group)).map(|(place, voter)| {
            Box::pin(async move {
                sleep(place * NEXT_VOTER_AFTER).await;
                Response::decode(self.relay.ask(voter, body.clone()).await).ok().filter(|it| it.is_served).ok_or(())
            })
        });
        let attempts = Some(Vec::from_iter(attempts)).filter(|attempts| !attempts.is_empty())?;
        Some(timeout(READ_TIMEOUT, select_ok(attempts)).await.ok()?.ok()?.0)
    }

    /// The leader comes first, because it does not lag.
    fn running_voters(&self, group: GroupId) -> Vec<NodeId> {
        let (topology, transport) = (self.bridge.topology(), self.bridge.transport());
        let topology = topology.borrow();
        let (leader, row) = (topology.leader_of(group), topology.placement.rows.get(&group));
        let others = row.into_iter().flat_map(|row| row.voters()).filter(|voter| Some(*voter) != leader);
        leader
            .into_iter()
            .chain(others)
            .filter(|it| transport.as_ref().is_some_and(|all| all.is_connected(*it)))
            .collect()
    }
}

async fn serve(bridge: Arc<Bridge>, body: Bytes) -> Bytes {
    let response = async { respond(&bridge, Request::decode(body).ok()?).await };
    response.await.unwrap_or_default().encode_to_vec().into()
}

async fn respond(bridge: &Bridge, Request { group, topic, partition, offset }: Request) -> Option<Response> {
    let served = Response { is_served: true, ..Response::default() };
    let Some(partition) = partition else {
        let QueueReply::Ranges(ranges) = ask(bridge, group, Query::Ranges(topic)).await? else { return None };
        return Some(Response { ranges, ..served });
    };
    let partitions = vec![FetchPartition { topic: topic?, partition, offset, bytes_max: RECORD_BYTES_MAX }];
    let fetch = Fetch { partitions, bytes_max: RECORD_BYTES_MAX, read_committed: true, ..Fetch::default() };
    let QueueReply::Fetch(plan) = ask(bridge, group, Query::Fetch(fetch)).await? else { return None };
    Some(match finish(plan).await.pop()? {
        Ok(fetched) => {
            let aborted = fetched.aborted.iter().map(|it| Aborted(it.producer_id, it.first_offset)).collect();
            Response { records: fetched.records, aborted, ..served }
        }
        Err(error) => Response { failure: Some(error.to_string()), ..served },
    })
}

async fn ask(bridge: &Bridge, group: u32, query: Query) -> Option<QueueReply> {
    let call =
        bridge.call(Call::read::<MqStore>(query, false).in_group(GroupId(group)), Some(READ_TIMEOUT.into()), false);
    timeout(READ_TIMEOUT, call).await.ok()?.ok()?.1.answer()
}

pub(super) const RECORD_BYTES_MAX: usize = 1 << 20;
/// A scrape is answered without the lag after this.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A voter can be connected and still not answer.
const NEXT_VOTER_AFTER: Duration = Duration::from_millis(300);
