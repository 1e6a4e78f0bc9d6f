//! A [`Txn`] as a protobuf message in the log. Old entries have the same fields, without those that came later.

use bytes::Bytes;
use prost::Message;

use crate::{CommitOffset, Publish, Step, TopicDefaults, Txn};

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
}

/// A commit if it has a group, and otherwise a record.
#[derive(Message)]
struct LoggedStep {
    #[prost(string, tag = "1")]
    topic: String,
    #[prost(int32, optional, tag = "2")]
    partition: Option<i32>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    key: Option<Bytes>,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    /// Old entries leave out an empty value, so its absence cannot mean null.
    #[prost(bool, tag = "5")]
    is_tombstone: bool,
    #[prost(message, repeated, tag = "6")]
    headers: Vec<Header>,
    #[prost(string, optional, tag = "7")]
    consumer_group: Option<String>,
    #[prost(int64, tag = "8")]
    offset: i64,
}

#[derive(Message)]
struct Header(#[prost(bytes = "bytes", tag = "1")] Bytes, #[prost(bytes = "bytes", optional, tag = "2")] Option<Bytes>);

impl LoggedTxn {
    pub(super) fn new(txn: Txn) -> Self {
        let Txn { success, failure, requires_topics, partitions_default, topic_defaults, .. } = txn;
        let TopicDefaults { retention_ms, timestamp_after_max_ms } = topic_defaults;
        let [success, failure] = [success, failure].map(|steps| steps.into_iter().map(LoggedStep::new).collect());
        Self { success, failure, partitions_default, retention_ms, requires_topics, timestamp_after_max_ms }
    }

    /// The number of the operation tells whether it `is_first_group_only`.
    pub(super) fn into_txn(self, is_first_group_only: bool) -> Txn {
        let Self { success, failure, partitions_default, retention_ms, requires_topics, timestamp_after_max_ms } = self;
        let [success, failure] = [success, failure].map(|steps| steps.into_iter().map(LoggedStep::into_step).collect());
        let topic_defaults = TopicDefaults { retention_ms, timestamp_after_max_ms };
        Txn { success, failure, requires_topics, partitions_default, topic_defaults, is_first_group_only }
    }
}

impl LoggedStep {
    fn new(step: Step) -> Self {
        match step {
            Step::Publish(Publish { topic, partition, key, value, headers }) => Self {
                topic,
                partition,
                key,
                is_tombstone: value.is_none(),
                value: value.unwrap_or_default(),
                headers: headers.into_iter().map(|(name, value)| Header(name, value)).collect(),
                ..Self::default()
            },
            Step::Commit(CommitOffset { consumer_group, topic, partition, offset }) => Self {
                topic,
                partition: Some(partition),
                consumer_group: Some(consumer_group),
                offset,
                ..Self::default()
            },
        }
    }

    fn into_step(self) -> Step {
        let Self { topic, partition, key, value, is_tombstone, headers, consumer_group, offset } = self;
        match consumer_group {
            Some(consumer_group) => {
                CommitOffset { consumer_group, topic, partition: partition.unwrap_or(0), offset }.into()
            }
            None => {
                let headers = headers.into_iter().map(|Header(name, value)| (name, value)).collect();
                Publish { topic, partition, key, value: (!is_tombstone).then_some(value), headers }.into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use triune_member::store::Operation;

    use super::*;
    use crate::store::Op;

    #[test]
    fn an_old_entry_without_a_value_is_no_tombstone() {
        let field = Bytes::from_static(b"\x0a\x03\x0a\x01t\x18\x01");
        let success = vec![Publish::new("t", "").into()];
        let expected = Txn { success, partitions_default: 1, is_first_group_only: true, ..Txn::default() };
        assert_eq!(Op::decode(100, field, &mut Vec::new().into_iter()).unwrap(), Op::Txn(expected));
    }
}
