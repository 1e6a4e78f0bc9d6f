//! Why the queue rejects a batch, an operation or a read.
//!
//! The message of a variant says what happened, and its documentation says what the caller can do next.
//! The enums are exhaustive so that the compiler checks their mapping to a protocol's error codes.

use crate::wire::ErrorCode;
use crate::{BATCH_BYTES_MAX, INFLATED_BYTES_MAX, TOPIC_PARTITIONS_MAX};

/// Why bytes are not an acceptable record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch may have been corrupted in transit. Resend it.
    #[error("the record batch is truncated or fails its checksum")]
    Corrupt,
    /// Send the records in smaller batches.
    #[error("the record batch has {bytes} bytes; the limit is {BATCH_BYTES_MAX}")]
    TooLarge {
        /// The size of the batch, including the header.
        bytes: usize,
    },
    /// The batch breaks a rule of the format. Do not retry.
    #[error("invalid record batch: {0}")]
    Invalid(&'static str),
    /// Send the records in smaller batches.
    #[error("the records of the batch exceed {INFLATED_BYTES_MAX} bytes when decompressed")]
    InflatesTooFar,
    /// Send the batch in another request.
    #[error("the batches of the request are too large when decompressed; send fewer in one request")]
    RequestInflatesTooFar,
}

/// Why an operation on one topic or partition failed. It changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    /// Create the topic, or look up its partitions again.
    #[error("the topic or partition does not exist")]
    UnknownTopicOrPartition,
    /// Look up the topic's [`Placement`](crate::Placement) again.
    #[error("the partition is in another group")]
    OtherGroup,
    /// Choose a lower number.
    #[error("triune.group must be below the number of groups, or name an existing data group")]
    NoSuchGroup,
    /// Create another topic.
    #[error("triune.group cannot be changed after the topic is created")]
    PlacementFixed,
    /// Retry after deleting topics.
    #[error("there are too many topics; delete unused ones or raise the limit mq.topic_copies_max")]
    TooManyTopics,
    /// Continue at the partition's earliest or latest offset.
    #[error("the offset is out of range")]
    OffsetOutOfRange,
    /// Choose another name.
    #[error("a topic name must have 1 to 249 ASCII letters, digits, '.', '_' or '-', and must not be '.' or '..'")]
    InvalidTopic,
    /// Use the existing topic, or delete it first.
    #[error("the topic already exists")]
    TopicExists,
    /// Choose another number.
    #[error("a topic must have 1 to {TOPIC_PARTITIONS_MAX} partitions")]
    InvalidPartitions,
    /// Retry after deleting topics.
    #[error("there are too many partitions; delete unused topics or raise --mq-partitions-max")]
    TooManyPartitions,
    /// Retry when other transactions have ended.
    #[error("the open transactions have too many partitions; raise the limit mq.transaction_partitions_max")]
    TooManyParticipants,
    /// Do not retry.
    #[error("the record batch exceeds the topic's max.message.bytes, which can be raised to {BATCH_BYTES_MAX}")]
    RecordTooLarge,
    /// Do not retry.
    #[error("a compressed record exceeds the topic's max.decompressed.message.bytes")]
    DecompressedTooLarge,
    /// Send the missing batches first, and then this one again, all in the same epoch.
    #[error("an earlier batch of this producer has not arrived yet")]
    SequenceGap,
    /// Start a new epoch.
    #[error("the batch has an out-of-order sequence number")]
    OutOfOrderSequence,
    /// The batch is obsolete. Do not retry.
    #[error("the producer has already used a newer epoch")]
    StaleProducerEpoch,
    /// The batch does not fit its producer's Kafka transaction. Abort the transaction.
    #[error(transparent)]
    Transaction(ErrorCode),
    /// Ask for more partitions than the topic has.
    #[error("the number of partitions can only be increased")]
    PartitionsNotIncreased,
    /// Give every record a key.
    #[error("a compacted topic accepts only records with a key")]
    KeyRequired,
    /// Correct the producer's clock.
    #[error("the timestamp of a record is further ahead than the topic's message.timestamp.after.max.ms")]
    TimestampTooNew,
    /// Correct the producer's clock, or raise the limit to import old records.
    #[error("the timestamp of a record is older than the topic's message.timestamp.before.max.ms")]
    TimestampTooOld,
    /// Add `delete` to the topic's policy first.
    #[error("records cannot be deleted from a topic with cleanup.policy=compact")]
    OnlyCompacted,
    /// Create the target first.
    #[error("triune.delay.target must name an existing topic that is not a delay topic itself")]
    NoDelayTarget,
    /// Create another topic.
    #[error("triune.delay.target cannot be changed after the topic is created")]
    DelayTargetFixed,
    /// Leave these settings out.
    #[error("a delay topic keeps each record until it is due, so it cannot have retention limits or compaction")]
    DelayWithCleanup,
    /// Use fewer partitions.
    #[error("the delay topics have too many partitions; delete unused ones or raise the limit mq.delay_partitions_max")]
    TooManyDelayPartitions,
    /// Retry, if possible at another replica. The cause is logged.
    #[error("failed to read records from disk")]
    Storage,
    /// Omit one of these settings.
    #[error("remote.storage.enable cannot be combined with compaction or triune.delay.target")]
    CannotBeTiered,
    /// Set one of the two settings.
    #[error(
        "disabling remote.storage.enable deletes the records that are only in the bucket; confirm it with \
         remote.log.delete.on.disable=true, or stop only the uploads with remote.log.copy.disable=true"
    )]
    StillTiered,
    /// Configure a bucket first.
    #[error("remote.storage.enable needs a bucket; start every member with --mq-bucket")]
    NoBucket,
    /// Retry. The cause is logged.
    #[error("the bucket timed out, is unreachable or rejected the request; see the member's log for the cause")]
    BucketUnavailable,
    /// Restore the object, or delete its records.
    #[error("the object with these records is missing from the bucket or corrupt; see the member's log for its key")]
    ObjectLost,
}

/// Why the queue rejects its part of a cross-store transaction. It changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields hold what the step has named")]
pub enum TxnError {
    /// A record cannot be appended. `error` says what to do.
    #[error("cannot publish to topic \"{topic:.249}\": {error}")]
    Publish { topic: String, error: QueueError },
    /// Correct the name, or create the topic.
    #[error("cannot publish to topic \"{topic:.249}\": it does not exist, and --mq-auto-create-topics is off")]
    NoTopic { topic: String },
    /// Skip the record.
    #[error("cannot consume the record: its topic was deleted")]
    ConsumedTopicDeleted,
    /// Do not retry.
    #[error("cannot commit an offset of consumer group \"{consumer_group:.249}\" for topic \"{topic:.249}\": {error}")]
    Commit { consumer_group: String, topic: String, error: QueueError },
    /// Do not retry.
    #[error("cannot commit an offset: the name of a consumer group must have 1 to 1024 bytes")]
    InvalidConsumerGroup,
    /// Retry after offsets have been deleted or the limit has been raised.
    #[error(
        "offset storage is full for consumer group \"{consumer_group:.249}\"; raise the limit mq.offsets_bytes_max"
    )]
    TooManyOffsets { consumer_group: String },
    /// Retry when the other groups have caught up.
    #[error("too many records are awaiting delivery to their groups; retry, and check that every group has a leader")]
    OutboxFull,
    /// Retry shortly, when the backup or the deletion has completed.
    #[error("the transaction must wait for a backup, or for the deletion of a topic that it recreates")]
    Paused,
}

/// A value that a [`Setting`](crate::Setting) does not accept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} must be {expected}")]
pub struct SettingError {
    pub(crate) name: &'static str,
    pub(crate) expected: String,
}
