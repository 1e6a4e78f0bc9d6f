//! Adjusts the committed offsets that clients read to the [gaps](crate::gaps::Gaps) of their partitions.
//!
//! Tools compute lag as the end offset minus the committed one. A consumer that commits after each record
//! stops at the start of a gap, and would seem to lag by all of it. So an offset in a gap is reported as the gap's end.
//!
//! The stored offset does not change. Its coordinator may be in another group than the partition, and consumers still
//! commit such offsets long after the rewind.
//!
//! If a partition's group does not respond, the client gets the stored offset. An error would also stop its other
//! partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use triune_member::api::FIRST_GROUP;
use triune_member::placement::is_data_group;
use triune_transport::GroupId;

use super::KafkaApi;
use crate::consumer_group::Commit;
use crate::store::PartitionRange;
use crate::store::requests::{self, QueueCall};
use crate::wire::{ErrorCode, OffsetFetchResponseTopic, TopicPartitions};

/// The partitions that have been through a rewind, by topic and index.
type RewoundPartitions = BTreeMap<String, BTreeMap<i32, PartitionRange>>;

impl KafkaApi {
    /// Adjusts the response to an OffsetFetch. It also fills in the offsets that `consumer_group/interruption.rs`
    /// describes.
    pub(super) async fn adjust_offsets(&self, group_id: &str, topics: &mut [OffsetFetchResponseTopic]) {
        let mut wanted = BTreeMap::new();
        for topic in &*topics {
            wanted.insert(topic.name.clone(), topic.partitions.iter().map(|it| it.partition_index).collect());
        }
        let rewound = self.rewound_partitions(wanted).await;
        if rewound.is_empty() {
            return;
        }

        let call = requests::interrupted_topics(group_id.into()).local();
        let interrupted = self.call_or_empty(self.group_of_name(group_id), call).await;
        for topic in topics {
            let Some(ranges) = rewound.get(&topic.name) else { continue };
            let was_interrupted = interrupted.binary_search(&topic.name).is_ok();
            for partition in topic.partitions.iter_mut().filter(|it| it.error_code == ErrorCode::NONE) {
                let Some(range) = ranges.get(&partition.partition_index) else { continue };
                if partition.committed_offset >= 0 {
                    partition.committed_offset = range.gaps.skip(partition.committed_offset);
                } else if was_interrupted && range.starts_after_rewind() {
                    partition.committed_offset = range.start;
                }
            }
        }
    }

    /// Adjusts the records of `__consumer_offsets`.
    pub(super) async fn adjust_commits(&self, commits: &mut [Commit]) {
        let mut wanted = BTreeMap::<String, Vec<i32>>::new();
        for Commit { key, .. } in &*commits {
            wanted.entry(key.topic.clone()).or_default().push(key.partition);
        }
        let rewound = self.rewound_partitions(wanted).await;
        for Commit { key, value, .. } in commits {
            if let Some((offset, ..)) = value
                && let Some(range) = rewound.get(&key.topic).and_then(|ranges| ranges.get(&key.partition))
            {
                *offset = range.gaps.skip(*offset);
            }
        }
    }

    /// Looks up partitions in their groups. In a cluster without a rewind, that takes one local read.
    async fn rewound_partitions(&self, mut wanted: BTreeMap<String, Vec<i32>>) -> RewoundPartitions {
        let mut found = RewoundPartitions::new();
        if wanted.is_empty() {
            return found;
        }

        let call = requests::rewound_topics(wanted.keys().cloned().collect()).local();
        let mut by_group = BTreeMap::<u32, Vec<TopicPartitions>>::new();
        for topic in self.call_or_empty(FIRST_GROUP, call).await {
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
            reads.push(self.call_or_empty(group, call));
        }
        let replies = join_all(reads).await;
        for topic in replies.into_iter().flatten() {
            found.entry(topic.name).or_default().extend(topic.partitions.into_iter().map(|it| (it.index, it)));
        }
        found
    }

    async fn call_or_empty<T>(&self, group: GroupId, call: QueueCall<Vec<T>>) -> Vec<T> {
        // A local read has no time limit of its own, and waits until its group has been through the rewind.
        match timeout(WAIT_MAX, self.call_in(group, call, WAIT_MAX)).await {
            Ok(Ok(items)) => items,
            _ => Vec::new(),
        }
    }
}

/// Long enough for an election, and far shorter than the timeouts of clients.
const WAIT_MAX: Duration = Duration::from_secs(3);
