//! Topic name validation, and the names of the internal topics.

use crate::QueueError;

/// A partition, identified by its topic's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicPartition {
    pub(crate) topic: String,
    pub(crate) index: i32,
}

impl TopicPartition {
    pub(crate) fn new(topic: impl Into<String>, index: i32) -> Self {
        Self { topic: topic.into(), index }
    }
}

/// The name of the read-only topic in which Kafka clients see the commits of consumer groups. It always exists.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The name of the read-only topic in which Kafka clients see the audit log. It always exists.
pub const AUDIT_TOPIC: &str = "__triune_audit";

/// Whether the topic is a read-only view, whose records are not in the queue.
pub(crate) fn is_view(name: &str) -> bool {
    name == OFFSETS_TOPIC || name == AUDIT_TOPIC
}

/// Applies Kafka's rules for topic names.
///
/// # Errors
/// [`QueueError::InvalidTopic`], whose message states the rules.
pub fn check_topic_name(name: &str) -> Result<(), QueueError> {
    let valid = (1..=249).contains(&name.len())
        && !matches!(name, "." | "..")
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if valid { Ok(()) } else { Err(QueueError::InvalidTopic) }
}
