//! The encoding of a [`Txn`], the queue's part of a cross-store transaction, as a protobuf message in the log.
//!
//! `op` calls it for `Op::Txn`. The messages are separate types because protobuf needs a tag for each field, and a
//! flat message in place of the enum [`Step`].

use bytes::Bytes;
use prost::Message;

use crate::{CommitOffset, GroupPartition, OffsetCompare, Publish, Step, TopicDefaults, Txn};

/// A [`Txn`] with its [`TopicDefaults`] as separate fields.
#[derive(Message)]
pub(super) struct LoggedTxn {
    #[prost(message, repeated, tag = "1")]
    success: Vec<LoggedStep>,
    #[prost(message, repeated, tag = "2")]
    failure: Vec<LoggedStep>,
    #[prost(int32, tag = "3")]
    partitions_default: i32,
    #[prost(sint64, optional, tag = "4")]
    retention_ms: Option<i64>,
    #[prost(bool, tag = "5")]
    requires_topics: bool,
    #[prost(sint64, optional, tag = "6")]
    timestamp_after_max_ms: Option<i64>,
    #[prost(uint32, tag = "7")]
    replication_factor: u32,
    #[prost(message, repeated, tag = "8")]
    consumed_topics: Vec<TopicId>,
    #[prost(message, repeated, tag = "9")]
    compares: Vec<LoggedCompare>,
}

#[derive(Message)]
struct LoggedCompare {
    #[prost(string, tag = "1")]
    consumer_group: String,
    #[prost(string, tag = "2")]
    topic: String,
    #[prost(int32, tag = "3")]
    partition: i32,
    #[prost(int64, optional, tag = "4")]
    expected: Option<i64>,
}

#[derive(Message)]
struct TopicId {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

/// A [`CommitOffset`] or the read of an offset if it has a consumer group, and otherwise a [`Publish`].
#[derive(Message)]
struct LoggedStep {
    #[prost(string, tag = "1")]
    topic: String,
    #[prost(int32, optional, tag = "2")]
    partition: Option<i32>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    key: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    value: Option<Bytes>,
    #[prost(message, repeated, tag = "5")]
    headers: Vec<Header>,
    #[prost(string, optional, tag = "6")]
    consumer_group: Option<String>,
    #[prost(int64, tag = "7")]
    offset: i64,
    #[prost(uint64, optional, tag = "8")]
    timestamp_ms: Option<u64>,
    #[prost(bool, tag = "9")]
    is_read: bool,
}

/// One header of a record.
#[derive(Message)]
struct Header {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
}

impl LoggedTxn {
    pub(super) fn new(txn: Txn) -> Self {
        Self {
            compares: txn.compares.into_iter().map(LoggedCompare::new).collect(),
            success: txn.success.into_iter().map(LoggedStep::new).collect(),
            failure: txn.failure.into_iter().map(LoggedStep::new).collect(),
            partitions_default: txn.partitions_default,
            retention_ms: txn.topic_defaults.retention_ms,
            requires_topics: txn.requires_topics,
            timestamp_after_max_ms: txn.topic_defaults.timestamp_after_max_ms,
            replication_factor: txn.replication_factor,
            consumed_topics: txn.consumed_topics.into_iter().map(TopicId::new).collect(),
        }
    }

    pub(super) fn into_txn(self) -> Txn {
        Txn {
            compares: self.compares.into_iter().map(LoggedCompare::into_compare).collect(),
            success: self.success.into_iter().map(LoggedStep::into_step).collect(),
            failure: self.failure.into_iter().map(LoggedStep::into_step).collect(),
            requires_topics: self.requires_topics,
            partitions_default: self.partitions_default,
            replication_factor: self.replication_factor,
            consumed_topics: self.consumed_topics.into_iter().map(TopicId::into_u128).collect(),
            topic_defaults: TopicDefaults {
                retention_ms: self.retention_ms,
                timestamp_after_max_ms: self.timestamp_after_max_ms,
            },
        }
    }
}

impl LoggedCompare {
    fn new(OffsetCompare { of, expected }: OffsetCompare) -> Self {
        Self { consumer_group: of.consumer_group, topic: of.topic, partition: of.partition, expected }
    }

    fn into_compare(self) -> OffsetCompare {
        let Self { consumer_group, topic, partition, expected } = self;
        OffsetCompare { of: GroupPartition { consumer_group, topic, partition }, expected }
    }
}

impl TopicId {
    const fn new(id: u128) -> Self {
        Self { high: (id >> 64) as u64, low: id as u64 }
    }

    fn into_u128(self) -> u128 {
        (u128::from(self.high) << 64) | u128::from(self.low)
    }
}

impl LoggedStep {
    fn new(step: Step) -> Self {
        match step {
            Step::Publish(Publish { topic, partition, key, value, headers, timestamp_ms }) => {
                let headers = headers.into_iter().map(|(name, value)| Header { name, value }).collect();
                Self { topic, partition, key, value, headers, timestamp_ms, ..Self::default() }
            }
            Step::Commit(CommitOffset { consumer_group, topic, partition, offset }) => Self {
                topic,
                partition: Some(partition),
                consumer_group: Some(consumer_group),
                offset,
                ..Self::default()
            },
            Step::ReadOffset(of) => Self { is_read: true, ..Self::new(of.commit(0).into()) },
        }
    }

    fn into_step(self) -> Step {
        let Self { topic, partition, key, value, headers, consumer_group, offset, timestamp_ms, is_read } = self;
        match consumer_group {
            Some(consumer_group) => {
                let of = GroupPartition { consumer_group, topic, partition: partition.unwrap_or(0) };
                if is_read { Step::ReadOffset(of) } else { of.commit(offset).into() }
            }
            None => {
                let headers = headers.into_iter().map(|header| (header.name, header.value)).collect();
                Step::Publish(Publish { topic, partition, key, value, headers, timestamp_ms })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_value_and_the_timestamp_zero_differ_from_none() {
        let empty = Publish { timestamp_ms: Some(0), ..Publish::new("t", "") };
        let tombstone = Publish { value: None, timestamp_ms: None, ..empty.clone() };
        let txn = Txn { success: vec![empty.into(), tombstone.into()], ..Txn::default() };
        let bytes = LoggedTxn::new(txn.clone()).encode_to_vec();
        assert_eq!(LoggedTxn::decode(&*bytes).unwrap().into_txn(), txn);
    }
}
