//! Adjusts the committed offsets that clients read to the [gaps](crate::gaps::Gaps) of their partitions.
//!
//! Tools compute lag as the end offset minus the committed one. A consumer that commits after each record
//! stops at the start of a gap, and would seem to lag by all of it. So an offset in a gap is reported as the gap's end.
//!
//! The stored offset does not change. Its coordinator may be in another group than the partition, and consumers still
//! commit such offsets long after the rewind.
//!
//! If a partition's group does not respond, the client gets the stored offset. An error would also stop its other
//! partitions. Only a client that would otherwise skip records is told to retry.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use triune_member::api::FIRST_GROUP;
use triune_member::placement::is_data_group;
use triune_transport::GroupId;

use super::routing::Router;
use crate::consumer_group::Commit;
use crate::store::PartitionRange;
use crate::store::requests::{self, QueueCall};
use crate::wire::{ErrorCode, OffsetFetchResponseTopic, TopicPartitions};

/// The partitions that have been through a rewind.
#[derive(Default)]
struct RewoundPartitions {
    /// By topic and index.
    ranges: BTreeMap<String, BTreeMap<i32, PartitionRange>>,
    /// Whether a group has not responded, so that partitions may be missing.
    is_incomplete: bool,
}

impl RewoundPartitions {
    fn get(&self, topic: &str, index: i32) -> Option<&PartitionRange> {
        self.ranges.get(topic)?.get(&index)
    }

    /// Returns the offset to report instead of the `stored` one, which is -1 if there is none. `was_interrupted` says
    /// whether the consumer group was reading the topic at the rewind, if that is known.
    fn adjust(&self, topic: &str, index: i32, stored: i64, was_interrupted: Option<bool>) -> Result<i64, ErrorCode> {
        let range = self.get(topic, index);
        if stored >= 0 {
            return Ok(range.map_or(stored, |range| range.gaps.skip(stored)));
        }
        let may_start_after_rewind = range.map_or(self.is_incomplete, PartitionRange::starts_after_rewind);
        if !may_start_after_rewind || was_interrupted == Some(false) {
            return Ok(stored);
        }
        // Without an offset, a consumer with `auto.offset.reset=latest` would skip all records since the rewind.
        let start = range.filter(|_| was_interrupted == Some(true)).map(|range| range.start);
        start.ok_or(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS)
    }
}

/// Adjusts the response to an OffsetFetch. It also fills in the offsets that `consumer_group/interruption.rs`
/// describes, and fails with a retriable code if one of those cannot be determined.
pub(super) async fn adjust_offsets(
    router: &Router,
    group_id: &str,
    topics: &mut [OffsetFetchResponseTopic],
) -> Result<(), ErrorCode> {
    let mut wanted = BTreeMap::new();
    for topic in &*topics {
        wanted.insert(topic.name.clone(), topic.partitions.iter().map(|it| it.partition_index).collect());
    }
    let rewound = rewound_partitions(router, wanted).await;
    if rewound.ranges.is_empty() && !rewound.is_incomplete {
        return Ok(());
    }

    let call = requests::interrupted_topics(group_id.into()).local();
    let interrupted = try_call(router, FIRST_GROUP, call).await;
    for OffsetFetchResponseTopic { name, partitions, .. } in topics {
        let was_interrupted = interrupted.as_ref().map(|names| names.binary_search(name).is_ok());
        for partition in partitions.iter_mut().filter(|it| it.error_code == ErrorCode::NONE) {
            partition.committed_offset =
                rewound.adjust(name, partition.partition_index, partition.committed_offset, was_interrupted)?;
        }
    }
    Ok(())
}

/// Adjusts the records of `__consumer_offsets`.
pub(super) async fn adjust_commits(router: &Router, commits: &mut [Commit]) {
    let mut wanted = BTreeMap::<String, Vec<i32>>::new();
    for Commit { key, .. } in &*commits {
        wanted.entry(key.topic.clone()).or_default().push(key.partition);
    }
    let rewound = rewound_partitions(router, wanted).await;
    for Commit { key, value, .. } in commits {
        if let Some((offset, ..)) = value
            && let Some(range) = rewound.get(&key.topic, key.partition)
        {
            *offset = range.gaps.skip(*offset);
        }
    }
}

/// Looks up partitions in their groups. In a cluster without a rewind, that takes one local read.
async fn rewound_partitions(router: &Router, mut wanted: BTreeMap<String, Vec<i32>>) -> RewoundPartitions {
    let mut found = RewoundPartitions::default();
    if wanted.is_empty() {
        return found;
    }

    let call = requests::rewound_topics(wanted.keys().cloned().collect()).local();
    let topics = try_call(router, FIRST_GROUP, call).await;
    found.is_incomplete = topics.is_none();
    let mut by_group = BTreeMap::<u32, Vec<TopicPartitions>>::new();
    for topic in topics.into_iter().flatten() {
        let indexes = wanted.remove(&topic.name).unwrap_or_default();
        for index in indexes.into_iter().filter(|index| (0..topic.partitions).contains(index)) {
            let topics = by_group.entry(topic.placement.group_of(index)).or_default();
            match topics.last_mut().filter(|last| last.name == topic.name) {
                Some(last) => last.partitions.push(index),
                None => topics.push(TopicPartitions { name: topic.name.clone(), partitions: vec![index] }),
            }
        }
    }

    let mut reads = Vec::new();
    for (group, topics) in by_group {
        let group = GroupId(group);
        let call = if is_data_group(group) {
            requests::partition_ranges_from_leader(topics)
        } else {
            requests::partition_ranges(topics).local()
        };
        reads.push(try_call(router, group, call));
    }
    let replies = join_all(reads).await;
    found.is_incomplete |= replies.iter().any(Option::is_none);
    for topic in replies.into_iter().flatten().flatten() {
        found.ranges.entry(topic.name).or_default().extend(topic.partitions.into_iter().map(|it| (it.index, it)));
    }
    found
}

async fn try_call<T>(router: &Router, group: GroupId, call: QueueCall<Vec<T>>) -> Option<Vec<T>> {
    // A local read has no time limit of its own, and waits until its group has been through the rewind.
    timeout(WAIT_MAX, router.call_in(group, call, WAIT_MAX)).await.ok()?.ok()
}

/// Long enough for an election, and far shorter than the timeouts of clients.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_lookup_is_an_error_only_for_a_consumer_that_could_skip_records() {
        const RETRY: Result<i64, ErrorCode> = Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);
        let mut range = PartitionRange::default();
        range.start = 100;
        range.gaps.push(0..100);
        let ranges = [("t".into(), [(0, range)].into())].into();
        let mut rewound = RewoundPartitions { ranges, is_incomplete: true };
        assert_eq!(rewound.adjust("t", 0, 0, None), Ok(100));
        assert_eq!(rewound.adjust("t", 0, -1, Some(true)), Ok(100));
        assert_eq!(rewound.adjust("t", 0, -1, Some(false)), Ok(-1));
        assert_eq!(rewound.adjust("t", 0, -1, None), RETRY);

        // The group of partition 1 has not responded.
        assert_eq!(rewound.adjust("t", 1, 7, Some(true)), Ok(7));
        assert_eq!(rewound.adjust("t", 1, -1, Some(false)), Ok(-1));
        assert_eq!(rewound.adjust("t", 1, -1, Some(true)), RETRY);
        rewound.is_incomplete = false;
        assert_eq!(rewound.adjust("t", 1, -1, None), Ok(-1));
    }
}
