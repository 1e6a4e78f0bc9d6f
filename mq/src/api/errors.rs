//! Maps the errors of the member and of the queue to Kafka's codes.
//!
//! A `RequestError` is the member's error for a whole call, such as a missing leader. A `QueueError` is the queue's error
//! for one item. Both become a `Rejection`, which has Kafka's code.
//!
//! Most requests name many topics or partitions, and each gets a result of its own. A handler first makes its own
//! checks, passes the remaining items to the store, and then [`merge`]s both lists.

use triune_member::api::RequestError;

use crate::consumer_group::ConsumerGroupReply;
use crate::store::requests::ItemResults;
use crate::wire::ErrorCode;
use crate::{BatchError, QueueError, SettingError, TopicDescription};

/// An error for one topic or partition. Newer versions of some responses carry the message.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rejection {
    pub(super) code: ErrorCode,
    pub(super) message: String,
}

/// The kind of request that has failed. Clients treat the same code differently in different responses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Produce,
    /// Fetch and ListOffsets.
    Read,
    Metadata,
    Admin,
    /// A request to a coordinator. All of them are safe to retry.
    ConsumerGroup,
    ProducerId,
}

/// Returns the code for a request error. An unknown outcome never becomes a code that says that nothing happened.
pub(super) const fn code_of(error: &RequestError, kind: Kind) -> ErrorCode {
    use RequestError::{
        Busy, Corrupt, Exhausted, Invalid, Late, NeverProposed, NoLeader, NoMemory, NoSpace, NotHosted, NotLeader,
        Stopped, TooLarge,
    };
    match (kind, error) {
        (_, RequestError::Auth(_)) => ErrorCode::CLUSTER_AUTHORIZATION_FAILED,
        // Producers retry InitProducerId after this code. Some of them treat the other coordinator errors as fatal.
        (Kind::ProducerId, _) => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
        (Kind::Metadata, _) => ErrorCode::LEADER_NOT_AVAILABLE,
        (Kind::Produce, TooLarge { .. }) => ErrorCode::MESSAGE_TOO_LARGE,
        (_, TooLarge { .. } | Invalid(_)) => ErrorCode::INVALID_REQUEST,
        (Kind::ConsumerGroup, _) => ErrorCode::NOT_COORDINATOR,
        (_, NoSpace | NoMemory | Corrupt) => ErrorCode::KAFKA_STORAGE_ERROR,
        // Consumers pass a timeout on to the application, but handle this code themselves.
        (Kind::Read, _) => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        (_, Exhausted(_)) => ErrorCode::POLICY_VIOLATION,
        (Kind::Produce, Busy | NeverProposed | NoLeader | NotHosted(_) | NotLeader | Late | Stopped) => {
            ErrorCode::NOT_LEADER_OR_FOLLOWER
        }
        (Kind::Admin, Busy | NeverProposed | NoLeader | NotLeader | Late | Stopped) => ErrorCode::NOT_CONTROLLER,
        (Kind::Produce | Kind::Admin, _) => ErrorCode::REQUEST_TIMED_OUT,
    }
}

/// Replaces `KAFKA_STORAGE_ERROR` for a client from before that code existed, which would not retry it.
pub(super) fn without_storage_error(code: ErrorCode) -> ErrorCode {
    if code == ErrorCode::KAFKA_STORAGE_ERROR { ErrorCode::NOT_LEADER_OR_FOLLOWER } else { code }
}

impl Rejection {
    pub(super) fn new(code: ErrorCode, message: impl ToString) -> Self {
        Self { code, message: message.to_string() }
    }

    pub(super) fn rejected(error: &RequestError, kind: Kind) -> Self {
        Self::new(code_of(error, kind), error)
    }
}

impl From<RequestError> for Rejection {
    fn from(error: RequestError) -> Self {
        Self::rejected(&error, Kind::Admin)
    }
}

impl From<ErrorCode> for Rejection {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code)
    }
}

impl From<BatchError> for Rejection {
    fn from(error: BatchError) -> Self {
        let code = match error {
            BatchError::Corrupt => ErrorCode::CORRUPT_MESSAGE,
            BatchError::TooLarge { .. } | BatchError::InflatesTooFar | BatchError::RequestInflatesTooFar => {
                ErrorCode::MESSAGE_TOO_LARGE
            }
            BatchError::Invalid(_) => ErrorCode::INVALID_RECORD,
        };
        Self::new(code, error)
    }
}

impl From<SettingError> for Rejection {
    fn from(error: SettingError) -> Self {
        Self::new(ErrorCode::INVALID_CONFIG, error)
    }
}

impl From<QueueError> for Rejection {
    fn from(error: QueueError) -> Self {
        let code = match error {
            QueueError::UnknownTopicOrPartition => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
            QueueError::OtherGroup => ErrorCode::NOT_LEADER_OR_FOLLOWER,
            QueueError::NoSuchGroup | QueueError::PlacementFixed => ErrorCode::INVALID_CONFIG,
            QueueError::NoDelayTarget | QueueError::DelayTargetFixed | QueueError::DelayWithCleanup => {
                ErrorCode::INVALID_CONFIG
            }
            QueueError::CannotBeTiered | QueueError::StillTiered | QueueError::NoBucket => ErrorCode::INVALID_CONFIG,
            QueueError::BucketUnavailable | QueueError::ObjectLost => ErrorCode::KAFKA_STORAGE_ERROR,
            QueueError::TooManyDelayPartitions => ErrorCode::POLICY_VIOLATION,
            QueueError::TooManyTopics => ErrorCode::POLICY_VIOLATION,
            QueueError::OffsetOutOfRange => ErrorCode::OFFSET_OUT_OF_RANGE,
            QueueError::InvalidTopic => ErrorCode::INVALID_TOPIC_EXCEPTION,
            QueueError::TopicExists => ErrorCode::TOPIC_ALREADY_EXISTS,
            QueueError::InvalidPartitions | QueueError::PartitionsNotIncreased => ErrorCode::INVALID_PARTITIONS,
            QueueError::KeyRequired | QueueError::DecompressedTooLarge => ErrorCode::INVALID_RECORD,
            QueueError::TooManyPartitions | QueueError::OnlyCompacted => ErrorCode::POLICY_VIOLATION,
            QueueError::TimestampTooNew | QueueError::TimestampTooOld => ErrorCode::INVALID_TIMESTAMP,
            QueueError::RecordTooLarge => ErrorCode::MESSAGE_TOO_LARGE,
            // Producers retry this code in the same epoch: see `sequence_gaps.rs`.
            QueueError::SequenceGap => ErrorCode::NOT_LEADER_OR_FOLLOWER,
            QueueError::OutOfOrderSequence => ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER,
            QueueError::StaleProducerEpoch => ErrorCode::INVALID_PRODUCER_EPOCH,
            QueueError::Transaction(code) => code,
            // Every producer retries this code, and knows that nothing was stored.
            QueueError::Storage | QueueError::TooManyParticipants => ErrorCode::KAFKA_STORAGE_ERROR,
        };
        Self::new(code, error)
    }
}

/// One result for each topic or partition of a call, in order.
pub(super) type Results<T> = Vec<Result<T, Rejection>>;

/// Converts the queue's errors.
pub(super) fn each<T>(results: Vec<Result<T, QueueError>>) -> Results<T> {
    results.into_iter().map(|result| Ok(result?)).collect()
}

pub(super) fn all_rejected<T: Clone>(count: usize, error: &RequestError, kind: Kind) -> Results<T> {
    vec![Err(Rejection::rejected(error, kind)); count]
}

/// Separates the items that have passed the API's own checks. [`merge`] puts their results back in place.
pub(super) fn passed<T>(items: Results<T>) -> (Results<()>, Vec<T>) {
    let mut checks = Vec::with_capacity(items.len());
    let mut valid = Vec::new();
    for item in items {
        match item {
            Ok(item) => {
                checks.push(Ok(()));
                valid.push(item);
            }
            Err(rejection) => checks.push(Err(rejection)),
        }
    }
    (checks, valid)
}

/// Combines the API's own checks with the results of the items that passed them.
pub(super) fn merge<T>(checks: Results<()>, results: Results<T>) -> impl Iterator<Item = Result<T, Rejection>> {
    let mut results = results.into_iter();
    checks
        .into_iter()
        .map(move |check| check.and_then(|()| results.next().expect("the store returns a result for every item")))
}

/// Returns the name to look up: an empty one for a name that cannot exist. A name is copied for each partition, so
/// a very long one would multiply the size of a request.
pub(super) fn lookup_name(topic: &str) -> &str {
    if crate::check_topic_name(topic).is_ok() { topic } else { "" }
}

/// Rejects writes and changes to a view, such as `__consumer_offsets`.
pub(super) fn check_writable(topic: &str) -> Result<(), Rejection> {
    if crate::names::is_view(topic) {
        return Err(Rejection::new(ErrorCode::INVALID_TOPIC_EXCEPTION, format!("the topic {topic} is read-only")));
    }
    Ok(())
}

/// Converts the errors of a call about `count` topics.
pub(super) fn topics_of(
    reply: Result<ItemResults<TopicDescription>, RequestError>,
    count: usize,
    kind: Kind,
) -> Results<TopicDescription> {
    match reply {
        Ok(topics) => each(topics),
        Err(error) => all_rejected(count, &error, kind),
    }
}

pub(super) fn consumer_group_result(reply: Result<ConsumerGroupReply, RequestError>) -> ConsumerGroupReply {
    reply.unwrap_or_else(|error| ConsumerGroupReply::Code(code_of(&error, Kind::ConsumerGroup)))
}
