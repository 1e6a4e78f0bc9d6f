//! Tiered storage: copies records to a bucket, and then removes them from the replicas.
//!
//! ```text
//! ── removed ──┬── only in the bucket ──┬── in both ──┬── only local ──┐
//!         trimmed_end              local_start   last extent          end
//!
//! an object:  Reserve ─▶ put ─▶ Commit ─▶ in use ─ last extent trimmed ─▶ Expire ─▶ retired ─ delay, delete ─▶ Forget
//!                └───────────── the upload fails, or its leader does ───────▲
//! ```
//! The embedder asks for the [`Work`], does it, and logs each [`Op`]. An *object* in the bucket has batches of one
//! topic, and an *extent* is its part for one partition. Retention has removed the records below `trimmed_end`, and
//! those below `local_start` have no local copy. An object without extents is *retired*, and deleted after a delay.
//! `now_ms` is the time in the log entry, and `day_ms` the time of day.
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
    /// Applies the local retention, and retires all objects that are not in use. An upload that is under way then
    /// fails.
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
    /// The objects to build and put, at most one for each topic.
    pub uploads: Vec<Upload>,
    /// Whether [`Op::Expire`] would have an effect.
    pub needs_expire: bool,
    /// Some of the objects that were retired at least the delay ago. Delete them, and then log [`Op::Forget`].
    pub garbage: Vec<String>,
}

impl Op {
    /// Encodes the operation for the log.
    pub(crate) fn to_bytes(&self) -> Bytes {
        rows::encode(&Logged(Some(self.clone())))
    }

    /// Reverses [`Op::to_bytes`]. Returns `None` if the bytes are malformed.
    pub(crate) fn from_bytes(bytes: Bytes) -> Option<Self> {
        Logged::decode(bytes).ok()?.0
    }
}

impl Queue {
    /// Finds the work for tiered storage, in time linear in the number of topics, tiered partitions and unused objects.
    pub(crate) fn tier_work(&self, now_ms: u64, delete_delay_ms: u64) -> Work {
        let day_ms = self.day_ms(now_ms).cast_signed();
        let is_garbage = |retired_ms: u64| retired_ms.saturating_add(delete_delay_ms) <= now_ms;
        let garbage = self.manifest.unused().filter(|(_, retired_ms)| retired_ms.is_some_and(is_garbage));
        Work {
            uploads: self.topics.iter().filter_map(|topic| Upload::if_due(self, topic, day_ms)).collect(),
            needs_expire: self.manifest.unused().any(|(_, retired_ms)| retired_ms.is_none())
                || self.locally_expired(day_ms).next().is_some(),
            garbage: garbage.take(GARBAGE_MAX).map(|(key, _)| key.clone()).collect(),
        }
    }

    /// Applies a step of tiered storage. Returns the key for [`Op::Reserve`], and for [`Op::Commit`] if the object is
    /// now in use.
    ///
    /// `now_ms` and the random `seed` must be equal on all replicas.
    pub(crate) fn apply_tier(&mut self, op: &Op, now_ms: u64, seed: u64) -> Option<String> {
        self.add_to_digest([crc32c::crc32c(&op.to_bytes()).into(), now_ms]);
        match op {
            Op::Reserve(prefix) => {
                let key = format!("{prefix}{now_ms}-{seed:016x}");
                let is_reserved = self.manifest.reserve(&key);
                is_reserved.then_some(key)
            }
            Op::Commit(uploaded) => {
                let is_used = self.commit_object(uploaded);
                is_used.then(|| uploaded.key.clone())
            }
            Op::Expire(()) => {
                self.drop_local_copies(now_ms);
                self.manifest.retire_unused(now_ms);
                None
            }
            Op::Forget(Keys(keys)) => {
                for key in keys {
                    self.manifest.forget(key);
                }
                None
            }
        }
    }

    pub(super) fn check_tier_invariants(&self) {
        self.manifest.check_invariants();
        for (id, extents) in self.manifest.partitions() {
            assert!(self.topics.by_number(id.topic).is_some(), "an extent has outlived its topic");
            let first = extents.above(0).next();
            let trimmed_end = self.partitions.get(id).progress().trimmed_end;
            assert!(
                first.is_some_and(|first| (first.start_offset..first.end_offset()).contains(&trimmed_end)),
                "the extents do not begin with the partition"
            );
        }
        for id in self.topics.iter().flat_map(|topic| (0..topic.partitions).flat_map(|index| topic.partition(index))) {
            let progress = self.partitions.get(id).progress();
            let uploaded_end = self.manifest.last(id).map_or(progress.trimmed_end, Extent::end_offset);
            assert!(progress.local_start <= uploaded_end, "records are neither local nor in the bucket");
        }
    }

    /// Adds each extent of an uploaded object that continues its partition. Returns whether there was one.
    fn commit_object(&mut self, uploaded: &Uploaded) -> bool {
        let Some(topic) = self.topics.by_number(uploaded.topic_number) else { return false };
        // A change of the settings may have allowed a compaction since the batches were read.
        if topic.version != uploaded.topic_version {
            return false;
        }

        let mut is_used = false;
        for extent in &uploaded.extents {
            let Ok(id) = topic.partition(extent.partition) else { continue };
            let trimmed_end = self.partitions.get(id).progress().trimmed_end;
            let follows = match self.manifest.last(id) {
                Some(last) => last.end_offset() == extent.start_offset,
                // A first extent must contain the oldest record. Retention may have advanced during the upload.
                None => (extent.start_offset..extent.end_offset()).contains(&trimmed_end),
            };
            if follows {
                is_used |= self.manifest.add(id, Extent { key: uploaded.key.clone(), ..extent.clone() });
            }
        }
        is_used
    }

    /// Applies the local retention: raises `local_start`, below which the sweep removes the chunks.
    fn drop_local_copies(&mut self, now_ms: u64) {
        let expired = self.locally_expired(self.day_ms(now_ms).cast_signed());
        let expired: Vec<_> = expired.map(|(id, extent)| (id, extent.end_offset(), extent.end_bytes)).collect();
        for (id, offset, bytes) in expired {
            let progress = self.partitions.get(id).progress().with_local_start(offset, bytes);
            self.partitions.set_progress(id, progress);
            self.add_to_digest([id.topic, id.index as u64, offset.cast_unsigned()]);
        }
    }

    /// Finds the last extent of each partition whose local copy is too old, or beyond the size limit.
    fn locally_expired(&self, day_ms: i64) -> impl Iterator<Item = (PartitionId, &Extent)> {
        self.manifest.partitions().filter_map(move |(id, extents)| {
            let settings = &self.topics.by_number(id.topic)?.settings;
            let bytes_max = settings.local_retention(Setting::LocalRetentionBytes);
            let age_ms_max = settings.local_retention(Setting::LocalRetentionMs);
            let partition = self.partitions.get(id);
            let is_expired = |extent: &&Extent| {
                let later_bytes = partition.total_bytes().saturating_sub(extent.end_bytes);
                bytes_max.is_some_and(|bytes| later_bytes >= bytes.cast_unsigned())
                    || age_ms_max.is_some_and(|ms| day_ms.saturating_sub(extent.time_ms) > ms)
            };
            Some((id, extents.above(partition.progress().local_start).take_while(is_expired).last()?))
        })
    }
}

/// The most objects to delete in one [`Work`].
const GARBAGE_MAX: usize = 100;
