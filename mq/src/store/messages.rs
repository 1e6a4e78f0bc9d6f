//! The queries that an API sends to [`MqStore`](super::MqStore), the store's replies and events, and its local
//! settings.
//!
//! Each query goes to one group.
//!
//! Writes are in [`Op`](super::Op). A list of results is in the order of the request. A plan is a read whose records
//! may still be on disk: the caller finishes it on another thread.

use std::convert::Infallible;
use std::sync::Arc;

use triune_member::api::Time;

use super::{ShareQuery, TopicRanges};
use crate::wire::{TopicPartitions, TopicProducers};
use crate::{
    Appended, BrokerSettings, Bucket, Cleaner, Decided, Due, Fetch, FetchPlan, GroupLayout, NewTopic, OffsetQuery,
    OffsetsPlan, QueueError, Quotas, TopicChange, TopicDefaults, TopicDescription, consumer_group, share, tier,
    transaction,
};

/// A read. Unless it is linearizable, a lagging member may report an existing topic or offset as unknown.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// Reads how the queue is sharded across the groups.
    Layout,
    /// Describes the named topics, or all but the views, such as [`OFFSETS_TOPIC`](crate::OFFSETS_TOPIC).
    Topics(Option<Vec<String>>),
    /// Describes the topics with these ids.
    TopicsById(Vec<u128>),
    /// Measures the partitions of these topics.
    Sizes(Vec<String>),
    /// Lists the offsets that this group's partitions of a topic hold.
    Ranges(String),
    /// Like [`Query::Ranges`], for one page of topics from this name on.
    RangesFrom(String),
    /// Like [`Query::Ranges`], for these partitions.
    PartitionRanges(Vec<TopicPartitions>),
    /// Describes those of the named topics in which a rewind can have left gaps.
    RewoundTopics(Vec<String>),
    /// Reads the client quotas.
    Quotas,
    /// Reads the defaults for new topics, and the other settings of brokers.
    BrokerSettings,
    /// Checks whether each of these topics could be created.
    ValidateTopics(Vec<NewTopic>),
    /// Checks whether each of these changes could be made.
    ValidateChanges(Vec<TopicChange>),
    /// Finds work for retention and compaction.
    Cleaner {
        /// The topic to begin with. Earlier names are skipped.
        first_topic: String,
        /// The current log time and wall-clock time.
        time: Time,
    },
    /// Finds the delayed records that are new or due.
    Due {
        /// The wall-clock time.
        now_ms: u64,
    },
    /// Finds the work for tiered storage.
    Tier {
        /// The log time.
        now_ms: u64,
        /// How long a retired object stays in the bucket.
        delete_delay_ms: u64,
    },
    /// Finds what a member has to check in the bucket of tiered storage.
    TierChecks(tier::CheckQuery),
    /// Describes the delay topics whose target does not exist.
    StrandedDelayTopics,
    /// Lists one page of topics from this name on, each with its number of partitions.
    PartitionCounts(String),
    /// Lists the committed offsets of one page of consumer groups, from this id on.
    CommittedOffsets(String),
    /// Reads records, and waits for them up to the requested time.
    Fetch(Fetch),
    /// Finds the ends of partitions, or offsets by time.
    Offsets(Vec<OffsetQuery>),
    /// Reads consumer groups or their offsets, or waits for a rebalance.
    ConsumerGroup(Box<consumer_group::Query>),
    /// Reads share groups, or the records for their consumers.
    Share(Box<ShareQuery>),
    /// Describes or lists Kafka transactions.
    Transaction(transaction::Query),
    /// Lists the producers that these partitions remember.
    Producers(Vec<TopicPartitions>),
    /// Waits until this group has applied its steps of a cross-store transaction, without a time limit. The number is
    /// their position among the messages from group 0, as [`Decided::awaited`] returns it.
    Arrival(u64),
    /// Waits until the other groups have applied all that this one has sent so far, without a time limit.
    AwaitDeliveries,
    /// Like [`Query::AwaitDeliveries`], for one message. It serves a member that has no replica of the receiving group.
    AwaitDelivery {
        /// The receiver, from [`Decided::awaited`].
        group: u32,
        /// The position of the message, from [`Decided::awaited`].
        position: u64,
    },
}

/// The result of an operation or a query. [`requests`](super::requests) has each request with its own response type.
#[derive(Clone, Debug, PartialEq)]
pub enum QueueReply {
    /// The groups that the queue uses. Only the number of data groups changes.
    Layout(GroupLayout),
    /// The response to `Op::Freeze`, which pauses the group for a backup. False if another backup has paused it, or if
    /// the pause to end has already expired.
    Frozen(bool),
    /// One result for each batch. Each succeeds or fails on its own.
    Produce(Vec<Result<Appended, QueueError>>),
    /// The topics that were described, validated, created, changed or deleted.
    Topics(Vec<Result<TopicDescription, QueueError>>),
    /// Where each partition begins after its records were deleted.
    StartOffsets(Vec<Result<i64, QueueError>>),
    /// The work for retention and compaction. The caller runs it and logs its steps.
    Cleaner(Box<Cleaner>),
    /// Whether all cleanups were applied, so that the cleaner may continue.
    Cleaned(bool),
    /// The delayed records that are new or due. The caller passes them to a scheduler and logs the releases.
    Due(Box<Due>),
    /// Each release was applied, or skipped as outdated.
    Released,
    /// The work for tiered storage. The caller does it and logs its steps.
    TierWork(Box<tier::Work>),
    /// What the member has to check in the bucket, or `None` if the group does not use it.
    TierChecks(Option<Box<tier::Checks>>),
    /// The result of a step of tiered storage. See [`tier::Op`].
    Tiered(Option<String>),
    /// Topics with their numbers of partitions.
    PartitionCounts(Vec<(String, i32)>),
    /// Consumer groups with their committed offsets, but without their lag.
    CommittedOffsets(Vec<consumer_group::ConsumerGroupLag>),
    /// The size in bytes of each partition of each topic.
    Sizes(Vec<Vec<u64>>),
    /// The offsets of the topics that have a partition in this group.
    Ranges(Vec<TopicRanges>),
    /// All client quotas, after a read or a change. `None` if the change would have made too many.
    Quotas(Option<Quotas>),
    /// The settings of brokers, after a read or a change.
    BrokerSettings(Box<BrokerSettings>),
    /// A new producer id.
    Producer(i64),
    /// The result of a cross-store transaction. Its steps for other groups may still be in flight.
    Txn(Decided),
    /// The offsets that this group has given the records of a cross-store transaction. `None` for a record whose topic
    /// was deleted. Pass them to [`Decided::arrived`].
    Arrival(Vec<Option<i64>>),
    /// The response to [`Query::AwaitDeliveries`] and [`Query::AwaitDelivery`].
    Delivered,
    /// The plan of a fetch. The API finishes it, so that the member never reads segment files.
    Fetch(FetchPlan),
    /// The plan of a search for offsets.
    Offsets(OffsetsPlan),
    /// The result of an operation, a query or a heartbeat of a consumer group.
    ConsumerGroup(Box<consumer_group::ConsumerGroupReply>),
    /// The result of an operation on a share group, or of [`ShareQuery::State`].
    Share(Box<share::ShareReply>),
    /// The response to [`ShareQuery::Availability`].
    Availability(Box<share::Availability>),
    /// The response to [`ShareQuery::Copies`].
    Copies(share::CopyPlan),
    /// The result of an operation or a query of a Kafka transaction.
    Transaction(transaction::TransactionReply),
    /// The response to [`Query::Producers`].
    Producers(Vec<TopicProducers>),
}

/// The queue accepts no one-way messages.
pub type Input = Infallible;

/// A one-way message from the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The latest sequence number. Applied requests get one, so that late ones can be rejected. The API puts it into
    /// each [`RequestStamp`](crate::RequestStamp). The event precedes the responses that depend on it.
    RequestSeq(u64),
    /// The settings of a topic may have changed, or it may be gone. It precedes the responses that depend on it.
    TopicsChanged,
}

/// The queue's local settings.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The partitions of a topic that is created without a number. Default 1, as in Kafka.
    pub partitions_default: i32,
    /// Whether a cross-store transaction creates missing topics. Default true.
    pub auto_create_topics: bool,
    /// The retention and the timestamp limit of new topics. By default there are none.
    pub topic_defaults: TopicDefaults,
    /// While more records than this wait for a flush, producers wait for their responses. Default 64 MiB.
    pub unwritten_bytes_max: usize,
    /// The newest records stay in memory up to this size, for consumers that keep up. Default 32 MiB.
    pub recent_bytes_max: usize,
    /// No records are accepted while all topics together hold this much. By default there is no limit.
    pub quota_bytes: u64,
    /// Where tiered records are read. By default there is none.
    pub bucket: Option<Arc<dyn Bucket>>,
}

impl Limits {
    /// Returns the settings for one of `groups` groups that share the memory.
    ///
    /// The limit on unwritten records is divided by at most 4, so that one busy group can still fill a flush. The
    /// member's flusher bounds what waits in all of them.
    pub(super) fn shared_by(mut self, groups: usize) -> Self {
        self.unwritten_bytes_max /= groups.min(4);
        self.recent_bytes_max /= groups;
        self
    }

    /// Completes new topics with this member's defaults. They travel in the log entry, so that members with different
    /// settings create the same topic.
    pub(super) fn fill_in_defaults(&self, topics: &mut [NewTopic]) {
        for topic in topics {
            // Kafka's value for "the broker's default".
            if topic.partitions == -1 {
                topic.partitions = self.partitions_default;
            }
            topic.settings = std::mem::take(&mut topic.settings).with_defaults(self.topic_defaults);
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            partitions_default: 1,
            auto_create_topics: true,
            topic_defaults: TopicDefaults::default(),
            unwritten_bytes_max: 64 << 20,
            recent_bytes_max: 32 << 20,
            quota_bytes: u64::MAX,
            bucket: None,
        }
    }
}
