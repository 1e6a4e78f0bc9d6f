//! Tiered storage: copies records to a bucket, and then removes them from the replicas.
//!
//! ```text
//! ── removed ──┬── only in the bucket ──┬── in both ──┬── only local ──┐
//!         trimmed_end              local_start   last extent          end
//!
//! an object:  Reserve ─▶ put ─▶ Commit ─▶ in use ─ last extent trimmed ─▶ Expire ─▶ retired ─ delay, delete ─▶ Forget
//!                └───────────── the upload fails, or its leader does ───────▲
//! ```
//! The embedder asks for the [`Work`], does it, and logs each [`Op`].
//!
//! 1. An object has its row before it is put, and until it is deleted. So the bucket is never listed.
//! 2. A key is reserved once, and gets one content.
//! 3. Only a retired object is deleted, and a retired object never comes into use. So any replica may do the work,
//!    however far it lags, and several may do it at once.
//! 4. A partition's extents have no gaps, and cover all offsets from `trimmed_end` to `local_start`.
//! 5. A partition with extents is not compacted.

mod manifest;
#[cfg(test)]
mod tests;
mod upload;

use bytes::Bytes;
use prost::Message;

use self::manifest::Extent;
pub(super) use self::manifest::{Extents, Manifest};
pub use self::upload::{Upload, Uploaded};
use super::Queue;
use super::rows::{self, PartitionId};
use crate::Setting;

/// A step of tiered storage in the log.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Op {
    /// Makes the row for a new object, whose key begins with this text.
    #[prost(string, tag = "1")]
    Reserve(String),
    /// The object is in the bucket. Each extent is skipped if it is outdated.
    #[prost(message, tag = "2")]
    Commit(Uploaded),
    /// Applies the local retention, and retires all objects that are not in use. An upload that is under way then fails.
    #[prost(message, tag = "3")]
    Expire(()),
    /// Removes the rows of retired objects.
    #[prost(message, tag = "4")]
    Forget(Keys),
}

/// The names of some objects.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Keys(#[prost(string, repeated, tag = "1")] pub Vec<String>);

#[derive(Message)]
struct Logged(#[prost(oneof = "Op", tags = "1, 2, 3, 4")] Option<Op>);

/// What one group has to do. It does not borrow the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Work {
    /// At most one for each topic.
    pub uploads: Vec<Upload>,
    /// Whether [`Op::Expire`] would have an effect.
    pub needs_expire: bool,
    /// Some of the objects that were retired at least the delay ago. Delete them, and then log [`Op::Forget`].
    pub garbage: Vec<String>,
}

impl Op {
    /// Encodes it for the log.
    pub fn to_bytes(&self) -> Bytes {
        rows::encode(&Logged(Some(self.clone())))
    }

    /// Returns `None` if the bytes are malformed.
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        Logged::decode(bytes).ok()?.0
    }
}

/// Finds the work, in time linear in the number of topics, tiered partitions and unused objects.
pub fn work(queue: &Queue, now_ms: u64, delete_delay_ms: u64) -> Work {
    let day_ms = queue.day_ms(now_ms).cast_signed();
    let is_garbage = |retired_ms: u64| retired_ms.saturating_add(delete_delay_ms) <= now_ms;
    let garbage = queue.manifest.unused().filter(|(_, retired_ms)| retired_ms.is_some_and(is_garbage));
    Work {
        uploads: queue.topics.iter().filter_map(|topic| Upload::if_due(queue, topic, day_ms)).collect(),
        needs_expire: queue.manifest.unused().any(|(_, retired_ms)| retired_ms.is_none())
            || locally_expired(queue, day_ms).next().is_some(),
        garbage: garbage.take(GARBAGE_MAX).map(|(key, _)| key.clone()).collect(),
    }
}

/// Applies an operation. Returns the key for [`Op::Reserve`], and for [`Op::Commit`] if the object is now in use.
///
/// `now_ms` and the random `seed` must be equal on all replicas.
pub fn apply(queue: &mut Queue, op: &Op, now_ms: u64, seed: u64) -> Option<String> {
    queue.chain([crc32c::crc32c(&op.to_bytes()).into(), now_ms]);
    match op {
        Op::Reserve(prefix) => {
            return Some(format!("{prefix}{now_ms}-{seed:016x}")).filter(|key| queue.manifest.reserve(key));
        }
        Op::Commit(uploaded) => return commit(queue, uploaded),
        Op::Expire(()) => {
            let expired = locally_expired(queue, queue.day_ms(now_ms).cast_signed());
            for (id, offset, bytes) in Vec::from_iter(expired.map(|(id, it)| (id, it.end_offset(), it.end_bytes))) {
                queue.partitions.set_progress(id, queue.partitions.get(id).progress().with_local_start(offset, bytes));
                queue.chain([id.topic, id.index as u64, offset.cast_unsigned()]);
            }
            queue.manifest.retire_unused(now_ms);
        }
        Op::Forget(Keys(keys)) => keys.iter().for_each(|key| queue.manifest.forget(key)),
    }
    None
}

pub(super) fn check_invariants(queue: &Queue) {
    queue.manifest.check_invariants();
    for (id, extents) in queue.manifest.partitions() {
        assert!(queue.topics.by_number(id.topic).is_some(), "an extent has outlived its topic");
        let (first, trimmed_end) = (extents.above(0).next(), queue.partitions.get(id).progress().trimmed_end);
        assert!(
            first.is_some_and(|first| (first.start_offset..first.end_offset()).contains(&trimmed_end)),
            "the extents do not begin with the partition"
        );
    }
    for id in queue.topics.iter().flat_map(|topic| (0..topic.partitions).flat_map(|index| topic.partition(index))) {
        let progress = queue.partitions.get(id).progress();
        let uploaded_end = queue.manifest.last(id).map_or(progress.trimmed_end, Extent::end_offset);
        assert!(progress.local_start <= uploaded_end, "records are neither local nor in the bucket");
    }
}

fn commit(queue: &mut Queue, uploaded: &Uploaded) -> Option<String> {
    // A change of the settings may have allowed a compaction since the batches were read.
    let topic = queue.topics.by_number(uploaded.topic_number).filter(|it| it.version == uploaded.topic_version)?;
    let mut is_used = false;
    for extent in &uploaded.extents {
        let Ok(id) = topic.partition(extent.partition) else { continue };
        let follows = match queue.manifest.last(id) {
            Some(last) => last.end_offset() == extent.start_offset,
            None => {
                (extent.start_offset..extent.end_offset()).contains(&queue.partitions.get(id).progress().trimmed_end)
            }
        };
        is_used |= follows && queue.manifest.add(id, Extent { key: uploaded.key.clone(), ..extent.clone() }).is_some();
    }
    is_used.then(|| uploaded.key.clone())
}

/// Finds the last extent of each partition whose local copy is too old, or beyond the size limit.
fn locally_expired(queue: &Queue, day_ms: i64) -> impl Iterator<Item = (PartitionId, &Extent)> {
    queue.manifest.partitions().filter_map(move |(id, extents)| {
        let settings = &queue.topics.by_number(id.topic)?.settings;
        let (partition, limit) = (queue.partitions.get(id), |setting| settings.local_retention(setting));
        let is_expired = |extent: &&Extent| {
            let later_bytes = partition.total_bytes().saturating_sub(extent.end_bytes);
            limit(Setting::LocalRetentionBytes).is_some_and(|bytes| later_bytes >= bytes.cast_unsigned())
                || limit(Setting::LocalRetentionMs).is_some_and(|ms| day_ms.saturating_sub(extent.time_ms) > ms)
        };
        Some((id, extents.above(partition.progress().local_start).take_while(is_expired).last()?))
    })
}

const GARBAGE_MAX: usize = 100;
