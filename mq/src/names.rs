//! Topic name validation, and the names of the internal topics and of those that a share group gets.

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

/// Returns the name of the dead-letter topic that typed workers use by default.
pub fn dead_letter_topic(group_id: &str) -> String {
    format!("dlq.{}", group_part(group_id))
}

/// Returns the name of the topic through which the dead letters of `topic` return to one share group. Sending them to
/// `topic` would repeat them for all its other readers. A retry topic is its own retry topic.
pub(crate) fn retry_topic(topic: &str, group_id: &str) -> String {
    let suffix = format!(".retry.{}", group_part(group_id));
    if topic.ends_with(&suffix) {
        return topic.into();
    }
    let prefix = if topic.len() <= TOPIC_PART_BYTES_MAX { topic.into() } else { abbreviate(topic) };
    prefix + &suffix
}

/// Turns any group id into a part of a topic's name. It has no dot, so that the name is unambiguous.
fn group_part(id: &str) -> String {
    if id.len() <= GROUP_PART_BYTES_MAX && id.chars().all(is_plain) { id.into() } else { abbreviate(id) }
}

/// Returns the beginning of `text` in plain characters, with a checksum of all of it.
fn abbreviate(text: &str) -> String {
    let plain = text.chars().take(GROUP_PART_BYTES_MAX).map(|it| if is_plain(it) { it } else { '_' });
    format!("{}-{:08x}", String::from_iter(plain), crc32c::crc32c(text.as_bytes()))
}

const fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

const GROUP_PART_BYTES_MAX: usize = 64;
/// Leaves room for the longest suffix of a retry topic.
const TOPIC_PART_BYTES_MAX: usize = 160;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_share_group_gets_valid_topics_of_its_own() {
        let groups = ["a", "a.b", "a_b", "a b", "é", &"g".repeat(64), &"g".repeat(65), &"g".repeat(255)];
        let mut names = BTreeSet::new();
        for group in groups {
            assert!(names.insert(dead_letter_topic(group)));
            for topic in ["t", "t.a", &"t".repeat(160), &"t".repeat(248), &"t".repeat(249)] {
                let retry = retry_topic(topic, group);
                assert_eq!(retry_topic(&retry, group), retry);
                assert!(names.insert(retry));
            }
        }
        assert!(names.iter().all(|name| check_topic_name(name).is_ok()));
        assert!(names.contains("dlq.a") && names.contains("t.retry.a"));
    }
}
