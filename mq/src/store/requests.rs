//! The queue's queries and operations, each with the type of its response.
//!
//! The member carries every response as a [`QueueReply`]. This module pairs each request with its variant, so that no
//! caller has to match on one.
//!
//! ```no_run
//! # async fn example(member: &triune_mq::member::MemberClient) -> Result<(), triune_mq::member::api::RequestError> {
//! use triune_mq::internal::NewTopic;
//! use triune_mq::internal::store::requests;
//!
//! requests::create_topics(vec![NewTopic::new("orders", 3)]).send(member).await?;
//! for topic in requests::list_topics().linearizable().send(member).await? {
//!     println!("{} has {} partitions", topic.name, topic.partitions);
//! }
//! # Ok(())
//! # }
//! ```

use std::ops::Range;

use triune_member::MemberClient;
use triune_member::api::{Call, Consistency, RequestError, Time};
use triune_transport::GroupId;

use super::remote::RemoteQuery;
use super::{MqStore, Op, Query, QueueReply, ShareQuery, TopicRanges};
use crate::consumer_group::{self, CommitPage, CommitsFrom, ConsumerGroupLag, ConsumerGroupReply};
use crate::share::{self, Availability, CopyPlan, GroupSettings, Partition, Poll, ShareReply};
use crate::transaction::{self, Sender, TransactionReply};
use crate::wire::{
    DescribedShareGroup, DescribedTransaction, ErrorCode, HeartbeatRequest, ListedGroup, ListedTransaction,
    ShareOffsetsTopic, TopicPartitions, TopicProducers, to_stored,
};
use crate::{
    Append, Appended, BrokerChange, BrokerSettings, Cleaner, Cleanup, DeleteRecords, Due, Fetch, FetchPlan,
    GroupLayout, NewTopic, OffsetQuery, OffsetsPlan, QueueError, QuotaChange, Quotas, Release, TopicChange,
    TopicDescription, tier,
};

/// A call to the queue whose response is a `T`.
#[derive(Clone, Debug)]
#[must_use]
pub struct QueueCall<T> {
    /// The call as the member takes it.
    pub call: Call,
    /// Extracts the response from the reply to `call`. It panics on the reply to another kind of call.
    pub response: fn(QueueReply) -> T,
}

/// A query whose response is a `T`. Choosing its consistency makes it a [`QueueCall`].
#[derive(Clone, Debug)]
#[must_use]
pub struct QueueRead<T> {
    query: Query,
    response: fn(QueueReply) -> T,
}

/// One result for each item of a request, in order.
pub type ItemResults<T> = Vec<Result<T, QueueError>>;

/// The offsets of the records of a cross-store transaction. A record whose topic was deleted has none.
pub type RecordOffsets = Vec<Option<i64>>;

impl<T> QueueCall<T> {
    fn write(op: Op, response: fn(QueueReply) -> T) -> Self {
        Self { call: Call::write(op), response }
    }

    /// Addresses the call to `group`.
    pub fn in_group(self, group: GroupId) -> Self {
        Self { call: self.call.in_group(group), response: self.response }
    }

    /// Sends the call, and waits for its response.
    ///
    /// # Errors
    /// If the member rejects the call.
    pub async fn send(self, member: &MemberClient) -> Result<T, RequestError> {
        let reply = member.execute(self.call).await?;
        Ok((self.response)(reply.downcast().expect("the queue responds to its own calls")))
    }
}

impl<T> QueueRead<T> {
    fn new(query: Query, response: fn(QueueReply) -> T) -> Self {
        Self { query, response }
    }

    /// Reads the member's own replica, which needs no leader and may be stale.
    pub fn local(self) -> QueueCall<T> {
        self.with_consistency(Consistency::Local)
    }

    /// Reads a state that includes every write that was acknowledged before.
    pub fn linearizable(self) -> QueueCall<T> {
        self.with_consistency(Consistency::Linearizable)
    }

    /// Reads with a consistency that is chosen at run time.
    pub fn with_consistency(self, consistency: Consistency) -> QueueCall<T> {
        QueueCall { call: Call::read_with::<MqStore>(self.query, consistency), response: self.response }
    }
}

/// Matches a reply against the variants that its request can have. Any other is a bug in the store.
macro_rules! unpack {
    ($reply:expr, $($variant:pat => $response:expr),+) => {
        match $reply {
            $($variant => $response,)+
            other => unreachable!("the reply does not match the request: {other:?}"),
        }
    };
}

// Topics and settings

/// Reads how the queue is sharded across the groups.
pub fn layout() -> QueueRead<GroupLayout> {
    QueueRead::new(Query::Layout, |reply| unpack!(reply, QueueReply::Layout(layout) => layout))
}

/// Describes all topics except the views, such as [`OFFSETS_TOPIC`](crate::OFFSETS_TOPIC).
pub fn list_topics() -> QueueRead<Vec<TopicDescription>> {
    QueueRead::new(Query::Topics(None), |reply| topic_results(reply).into_iter().flatten().collect())
}

/// Describes the topics with these names.
pub fn describe_topics(names: Vec<String>) -> QueueRead<ItemResults<TopicDescription>> {
    QueueRead::new(Query::Topics(Some(names)), topic_results)
}

pub(crate) fn describe_topics_by_id(ids: Vec<u128>) -> QueueRead<ItemResults<TopicDescription>> {
    QueueRead::new(Query::TopicsById(ids), topic_results)
}

pub(crate) fn stranded_delay_topics() -> QueueRead<Vec<TopicDescription>> {
    QueueRead::new(Query::StrandedDelayTopics, |reply| topic_results(reply).into_iter().flatten().collect())
}

pub(crate) fn rewound_topics(names: Vec<String>) -> QueueRead<Vec<TopicDescription>> {
    QueueRead::new(Query::RewoundTopics(names), |reply| topic_results(reply).into_iter().flatten().collect())
}

pub(crate) fn validate_topics(topics: Vec<NewTopic>) -> QueueRead<ItemResults<TopicDescription>> {
    QueueRead::new(Query::ValidateTopics(topics), topic_results)
}

/// Creates topics. One with -1 partitions gets the member's default.
pub fn create_topics(topics: Vec<NewTopic>) -> QueueCall<ItemResults<TopicDescription>> {
    QueueCall::write(Op::CreateTopics(topics), topic_results)
}

pub(crate) fn validate_changes(changes: Vec<TopicChange>) -> QueueRead<ItemResults<TopicDescription>> {
    QueueRead::new(Query::ValidateChanges(changes), topic_results)
}

/// Changes the settings of topics, or adds partitions.
pub fn alter_topics(changes: Vec<TopicChange>) -> QueueCall<ItemResults<TopicDescription>> {
    QueueCall::write(Op::AlterTopics(changes), topic_results)
}

/// Deletes topics and their records.
pub fn delete_topics(names: Vec<String>) -> QueueCall<ItemResults<TopicDescription>> {
    QueueCall::write(Op::DeleteTopics(names), topic_results)
}

pub(crate) fn quotas() -> QueueRead<Quotas> {
    QueueRead::new(Query::Quotas, |reply| unpack!(reply, QueueReply::Quotas(Some(quotas)) => quotas))
}

/// The response has all quotas, or is `None` if the change would exceed the limit on their number.
pub(crate) fn alter_quotas(changes: Vec<QuotaChange>) -> QueueCall<Option<Quotas>> {
    QueueCall::write(Op::AlterQuotas(changes), |reply| unpack!(reply, QueueReply::Quotas(quotas) => quotas))
}

pub(crate) fn broker_settings() -> QueueRead<BrokerSettings> {
    QueueRead::new(Query::BrokerSettings, |reply| unpack!(reply, QueueReply::BrokerSettings(settings) => *settings))
}

pub(crate) fn alter_brokers(change: BrokerChange) -> QueueCall<()> {
    QueueCall::write(Op::AlterBrokers(change), drop)
}

// Records

/// Issues an id for an idempotent producer.
pub fn init_producer() -> QueueCall<i64> {
    QueueCall::write(Op::InitProducer, |reply| unpack!(reply, QueueReply::Producer(id) => id))
}

/// Appends batches in this order. Each succeeds or fails on its own.
pub fn produce(appends: Vec<Append>) -> QueueCall<ItemResults<Appended>> {
    QueueCall::write(Op::Produce(appends), append_results)
}

pub(crate) fn produce_as(sender: Sender, appends: Vec<Append>) -> QueueCall<ItemResults<Appended>> {
    QueueCall::write(Op::ProduceAs(sender.into(), appends), append_results)
}

/// Plans a read of records, and waits for them as long as `fetch` asks.
pub fn fetch(fetch: Fetch) -> QueueRead<FetchPlan> {
    QueueRead::new(Query::Fetch(fetch), |reply| unpack!(reply, QueueReply::Fetch(plan) => plan))
}

/// Plans a search for the ends of partitions, or for offsets by time.
pub fn list_offsets(queries: Vec<OffsetQuery>) -> QueueRead<OffsetsPlan> {
    QueueRead::new(Query::Offsets(queries), |reply| unpack!(reply, QueueReply::Offsets(plan) => plan))
}

/// Deletes the oldest records of partitions. The response has their new start offsets.
pub fn delete_records(deletions: Vec<DeleteRecords>) -> QueueCall<ItemResults<i64>> {
    QueueCall::write(Op::DeleteRecords(deletions), |reply| unpack!(reply, QueueReply::StartOffsets(offsets) => offsets))
}

/// The response has the size in bytes of each partition of each topic.
pub(crate) fn partition_sizes(topics: Vec<String>) -> QueueRead<Vec<Vec<u64>>> {
    QueueRead::new(Query::Sizes(topics), |reply| unpack!(reply, QueueReply::Sizes(sizes) => sizes))
}

/// Lists the offsets in the group's partitions of one topic, or of all.
pub(crate) fn offset_ranges(topic: String) -> QueueRead<Vec<TopicRanges>> {
    QueueRead::new(Query::Ranges(topic), |reply| unpack!(reply, QueueReply::Ranges(ranges) => ranges))
}

pub(crate) fn partition_ranges(topics: Vec<TopicPartitions>) -> QueueRead<Vec<TopicRanges>> {
    QueueRead::new(Query::PartitionRanges(topics), |reply| unpack!(reply, QueueReply::Ranges(ranges) => ranges))
}

/// Like [`partition_ranges`], for a member that may have no replica of the group. The response is empty if the leader's
/// is malformed.
pub(crate) fn partition_ranges_from_leader(topics: Vec<TopicPartitions>) -> QueueCall<Vec<TopicRanges>> {
    QueueCall {
        call: Call::leader_request::<MqStore>(&super::consumer_groups::Request::from(RemoteQuery::PartitionRanges(
            to_stored(&topics),
        ))),
        response: |reply| if let QueueReply::Ranges(ranges) = reply { ranges } else { Vec::new() },
    }
}

pub(crate) fn describe_producers(topics: Vec<TopicPartitions>) -> QueueRead<Vec<TopicProducers>> {
    QueueRead::new(Query::Producers(topics), |reply| unpack!(reply, QueueReply::Producers(topics) => topics))
}

// Consumer groups

pub(crate) fn change_consumer_group(op: consumer_group::Op) -> QueueCall<ConsumerGroupReply> {
    QueueCall::write(Op::from(op), consumer_group_reply)
}

pub(crate) fn read_consumer_group(query: consumer_group::Query) -> QueueRead<ConsumerGroupReply> {
    QueueRead::new(Query::ConsumerGroup(query.into()), consumer_group_reply)
}

pub(crate) fn heartbeat(request: HeartbeatRequest) -> QueueCall<ConsumerGroupReply> {
    QueueCall {
        call: Call::leader_request::<MqStore>(&super::consumer_groups::Request::from(request)),
        response: consumer_group_reply,
    }
}

pub(crate) fn list_consumer_groups() -> QueueRead<Vec<ListedGroup>> {
    QueueRead::new(
        Query::ConsumerGroup(consumer_group::Query::List.into()),
        |reply| unpack!(consumer_group_reply(reply), ConsumerGroupReply::Listed(groups) => groups),
    )
}

pub(crate) fn interrupted_topics(group_id: String) -> QueueRead<Vec<String>> {
    QueueRead::new(
        Query::ConsumerGroup(consumer_group::Query::InterruptedTopics(group_id).into()),
        |reply| unpack!(consumer_group_reply(reply), ConsumerGroupReply::InterruptedTopics(names) => names),
    )
}

pub(crate) fn commit_page(from: CommitsFrom, bytes_max: usize) -> QueueRead<CommitPage> {
    QueueRead::new(
        Query::ConsumerGroup(consumer_group::Query::Commits { from, bytes_max }.into()),
        |reply| unpack!(consumer_group_reply(reply), ConsumerGroupReply::Commits(page) => page),
    )
}

pub(crate) fn offset_ranges_from(first_topic: String) -> QueueRead<Vec<TopicRanges>> {
    QueueRead::new(Query::RangesFrom(first_topic), |reply| unpack!(reply, QueueReply::Ranges(ranges) => ranges))
}

pub(crate) fn partition_counts(first_topic: String) -> QueueRead<Vec<(String, i32)>> {
    QueueRead::new(Query::PartitionCounts(first_topic), |reply| unpack!(reply, QueueReply::PartitionCounts(all) => all))
}

pub(crate) fn committed_offsets(first_id: String) -> QueueRead<Vec<ConsumerGroupLag>> {
    QueueRead::new(Query::CommittedOffsets(first_id), |reply| unpack!(reply, QueueReply::CommittedOffsets(all) => all))
}

// Share groups

pub(crate) fn change_share_group(op: share::Op) -> QueueCall<ShareReply> {
    QueueCall::write(Op::from(op), share_reply)
}

pub(crate) fn describe_share_group(id: String, now_ms: u64) -> QueueRead<Result<DescribedShareGroup, ErrorCode>> {
    QueueRead::new(
        Query::Share(ShareQuery::State(share::Query::Describe(id, now_ms)).into()),
        |reply| unpack!(share_reply(reply), ShareReply::Described(group) => Ok(group), ShareReply::Code(code) => Err(code)),
    )
}

pub(crate) fn share_backlogs(first_id: String, now_ms: u64) -> QueueRead<Vec<consumer_group::Backlog>> {
    QueueRead::new(
        Query::Share(ShareQuery::State(share::Query::Backlogs(first_id, now_ms)).into()),
        |reply| unpack!(share_reply(reply), ShareReply::Backlogs(backlogs) => backlogs),
    )
}

pub(crate) fn list_share_groups(now_ms: u64) -> QueueRead<Vec<ListedGroup>> {
    QueueRead::new(
        Query::Share(ShareQuery::State(share::Query::List(now_ms)).into()),
        |reply| unpack!(share_reply(reply), ShareReply::Listed(groups) => groups),
    )
}

/// Lists the share groups, and the names that only have settings.
pub(crate) fn share_group_names() -> QueueRead<Vec<String>> {
    QueueRead::new(
        Query::Share(ShareQuery::State(share::Query::Names).into()),
        |reply| unpack!(share_reply(reply), ShareReply::Names(names) => names),
    )
}

/// The response also says whether the share group exists.
pub(crate) fn share_settings(id: String) -> QueueRead<(GroupSettings, bool)> {
    QueueRead::new(
        Query::Share(ShareQuery::State(share::Query::Settings(id)).into()),
        |reply| unpack!(share_reply(reply), ShareReply::Settings(settings, exists) => (settings, exists)),
    )
}

pub(crate) fn share_offsets(id: String) -> QueueRead<Result<Vec<ShareOffsetsTopic>, ErrorCode>> {
    QueueRead::new(Query::Share(ShareQuery::State(share::Query::Offsets(id)).into()), share_offsets_result)
}

/// Like [`share_offsets`], for a member that may have no replica of the group.
pub(crate) fn share_offsets_from_leader(id: String) -> QueueCall<Result<Vec<ShareOffsetsTopic>, ErrorCode>> {
    QueueCall {
        call: Call::leader_request::<MqStore>(&super::consumer_groups::Request::from(RemoteQuery::ShareOffsets(id))),
        response: share_offsets_result,
    }
}

pub(crate) fn share_availability(poll: Poll) -> QueueRead<Availability> {
    QueueRead::new(
        Query::Share(ShareQuery::Availability(poll).into()),
        |reply| unpack!(reply, QueueReply::Availability(availability) => *availability),
    )
}

pub(crate) fn share_copies(partition: Partition, offsets: Vec<Range<i64>>) -> QueueRead<CopyPlan> {
    QueueRead::new(
        Query::Share(ShareQuery::Copies(partition, offsets).into()),
        |reply| unpack!(reply, QueueReply::Copies(plan) => plan),
    )
}

// Kafka transactions

pub(crate) fn change_transaction(op: transaction::Op) -> QueueCall<TransactionReply> {
    QueueCall::write(Op::Transaction(op.into()), transaction_reply)
}

pub(crate) fn read_transaction(query: transaction::Query) -> QueueRead<TransactionReply> {
    QueueRead::new(Query::Transaction(query), transaction_reply)
}

pub(crate) fn describe_transactions(ids: Vec<String>) -> QueueRead<Vec<DescribedTransaction>> {
    QueueRead::new(
        Query::Transaction(transaction::Query::Describe(ids)),
        |reply| unpack!(transaction_reply(reply), TransactionReply::Described(states) => states),
    )
}

pub(crate) fn list_transactions(before_ms: i64) -> QueueRead<Vec<ListedTransaction>> {
    QueueRead::new(
        Query::Transaction(transaction::Query::List(before_ms)),
        |reply| unpack!(transaction_reply(reply), TransactionReply::Listed(states) => states),
    )
}

// Cross-store transactions

pub(crate) fn await_delivery(group: u32, position: u64) -> QueueRead<()> {
    QueueRead::new(Query::AwaitDelivery { group, position }, drop)
}

pub(crate) fn arrival(position: u64) -> QueueRead<RecordOffsets> {
    QueueRead::new(Query::Arrival(position), |reply| unpack!(reply, QueueReply::Arrival(offsets) => offsets))
}

/// Like [`arrival`], for a member without a replica of the group. The response is `None` if the leader's is malformed.
pub(crate) fn arrival_from_leader(position: u64) -> QueueCall<Option<RecordOffsets>> {
    QueueCall {
        call: Call::leader_request::<MqStore>(&super::consumer_groups::Request::from(RemoteQuery::Arrival(position))),
        response: |reply| if let QueueReply::Arrival(offsets) = reply { Some(offsets) } else { None },
    }
}

// Background tasks

pub(crate) fn cleaner_page(first_topic: String, time: Time) -> QueueRead<Box<Cleaner>> {
    QueueRead::new(
        Query::Cleaner { first_topic, time },
        |reply| unpack!(reply, QueueReply::Cleaner(cleaner) => cleaner),
    )
}

/// The response says whether all cleanups were applied.
pub(crate) fn clean(cleanups: Vec<Cleanup>) -> QueueCall<bool> {
    QueueCall::write(Op::Clean(cleanups), |reply| unpack!(reply, QueueReply::Cleaned(is_applied) => is_applied))
}

pub(crate) fn due_records(now_ms: u64) -> QueueRead<Box<Due>> {
    QueueRead::new(Query::Due { now_ms }, |reply| unpack!(reply, QueueReply::Due(due) => due))
}

pub(crate) fn release(releases: Vec<Release>) -> QueueCall<()> {
    QueueCall::write(Op::Release(releases), drop)
}

pub(crate) fn tier_work(now_ms: u64, delete_delay_ms: u64) -> QueueRead<tier::Work> {
    QueueRead::new(Query::Tier { now_ms, delete_delay_ms }, |reply| unpack!(reply, QueueReply::TierWork(work) => *work))
}

/// The response is `None` if the group does not use the bucket.
pub(crate) fn tier_checks(query: tier::CheckQuery) -> QueueRead<Option<Box<tier::Checks>>> {
    QueueRead::new(Query::TierChecks(query), |reply| unpack!(reply, QueueReply::TierChecks(checks) => checks))
}

/// Each variant of [`tier::Op`] describes its response.
pub(crate) fn change_tier(op: tier::Op) -> QueueCall<Option<String>> {
    QueueCall::write(Op::Tier(op), |reply| unpack!(reply, QueueReply::Tiered(result) => result))
}

// Responses that several requests share

fn topic_results(reply: QueueReply) -> ItemResults<TopicDescription> {
    unpack!(reply, QueueReply::Topics(results) => results)
}

pub(crate) fn append_results(reply: QueueReply) -> ItemResults<Appended> {
    unpack!(reply, QueueReply::Produce(results) => results)
}

fn consumer_group_reply(reply: QueueReply) -> ConsumerGroupReply {
    unpack!(reply, QueueReply::ConsumerGroup(reply) => *reply)
}

fn share_reply(reply: QueueReply) -> ShareReply {
    unpack!(reply, QueueReply::Share(reply) => *reply)
}

fn share_offsets_result(reply: QueueReply) -> Result<Vec<ShareOffsetsTopic>, ErrorCode> {
    unpack!(share_reply(reply), ShareReply::Offsets(topics) => Ok(topics), ShareReply::Code(code) => Err(code))
}

fn transaction_reply(reply: QueueReply) -> TransactionReply {
    unpack!(reply, QueueReply::Transaction(reply) => reply)
}
