//! Tiered storage: copies records to a bucket, and then removes them from the replicas.
//!
//! ```text
//! ── removed ──┬── only in the bucket ──┬── in both ──┬── only local ──┐
//!         trimmed_end              local_start   last extent          end
//!
//! an object:  Reserve ─▶ put ─▶ Commit ─▶ in use ─ last extent gone ─▶ Retire ─▶ retired ─ delay, delete ─▶ Forget
//!                └───────────── the upload fails, or its leader does ─────▲
//! an extent:  in both ─ local retention, read back ─▶ Release ─▶ only in the bucket ─ retention ─▶ gone
//!                └─ lost, or of an earlier prefix ─▶ Withdraw ─▶ gone, and its records are only local again
//! ```
//! The caller reads the [`Work`] and the [`Checks`], performs them, and logs each [`Op`]. An object has batches of one
//! topic, and an extent is its part for one partition. The [`PrefixOwnership`] says which objects belong to the group.
//!
//! 1. An object has its row before it is uploaded, and until it is deleted. So the bucket is never listed.
//! 2. A key is reserved once, and its content never changes.
//! 3. Only a retired object of the current prefix, or one that it has inherited, is deleted. A retired object never
//!    comes into use. So any replica may do the work, however far it lags, and several may do it concurrently.
//! 4. A partition's extents have no gaps, and cover all offsets from `trimmed_end` to `local_start`.
//! 5. A partition with extents is not compacted.
//! 6. `local_start` passes only an extent of the current prefix that has just been read back. The reader is not the
//!    member that has uploaded it, unless the group has no other.

mod check;
mod manifest;
mod ownership;
#[cfg(test)]
mod tests;
mod upload;

use bytes::Bytes;
use prost::Message;

pub use self::check::{Audit, CheckQuery, Checks, ReadBack, Verified};
use self::manifest::Extent;
pub(super) use self::manifest::{Extents, Manifest};
pub use self::manifest::{OBJECTS_TABLE, objects_in_use};
pub use self::ownership::{PrefixOwnership, Registration, Renewal};
pub use self::upload::{Upload, Uploaded};
use super::Queue;
use super::rows;

/// A step of tiered storage in the log. Some steps return a string.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Op {
    /// Creates the row for a new object, and returns its key.
    #[prost(message, tag = "1")]
    Reserve(Reservation),
    /// The object is in the bucket. Each extent is skipped if it is outdated. Returns the key if the object is now in
    /// use.
    #[prost(message, tag = "2")]
    Commit(Uploaded),
    /// Retires all objects that are not in use. An upload that is in progress then fails.
    #[prost(message, tag = "3")]
    Retire(()),
    /// Removes the rows of retired objects.
    #[prost(message, tag = "4")]
    Forget(Keys),
    /// Drops the local copies of extents that were read back. Returns an empty string if there were any.
    #[prost(message, tag = "5")]
    Release(Verified),
    /// Drops the extents of these objects that still have a local copy, so that their records are uploaded again.
    #[prost(message, tag = "6")]
    Withdraw(Keys),
    /// Records where a member runs, and creates a prefix if there is none. Returns the name of the old prefix if
    /// the cluster turns out to be a copy.
    #[prost(message, tag = "7")]
    Register(Registration),
    /// Issues a new token for the prefix, and returns it.
    #[prost(message, tag = "8")]
    Renew(Renewal),
    /// Abandons the prefix with this name.
    #[prost(string, tag = "9")]
    Abandon(String),
    /// A second member has found the token of the prefix with this name.
    #[prost(string, tag = "10")]
    Confirm(String),
}

/// A request for the key of a new object.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reservation {
    /// The start of the key.
    #[prost(string, tag = "1")]
    pub prefix: String,
    /// The ordinal of the member that uploads the object.
    #[prost(uint32, tag = "2")]
    pub uploader: u32,
}

/// The names of some objects.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Keys(#[prost(string, repeated, tag = "1")] pub Vec<String>);

#[derive(Message)]
struct Logged(#[prost(oneof = "Op", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")] Option<Op>);

/// What the leader of one group has to do. It does not borrow the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// The group's prefix.
    pub ownership: PrefixOwnership,
    /// Whether an object of that prefix has the only copy of some records.
    pub is_relied_on: bool,
    /// Whether the group has any objects, in use or not.
    pub has_objects: bool,
    /// The objects to build and upload, at most one for each topic.
    pub uploads: Vec<Upload>,
    /// Whether [`Op::Retire`] would have an effect.
    pub needs_retire: bool,
    /// Some of the objects that were retired at least the delay ago. Delete those that the group owns, and then log
    /// [`Op::Forget`].
    pub garbage: Vec<String>,
}

impl Op {
    /// Encodes the operation for the log.
    pub(crate) fn to_bytes(&self) -> Bytes {
        rows::encode(&Logged(Some(self.clone())))
    }

    /// The inverse of [`Op::to_bytes`]. Returns `None` if the bytes are malformed.
    pub(crate) fn from_bytes(bytes: Bytes) -> Option<Self> {
        Logged::decode(bytes).ok()?.0
    }
}

impl Queue {
    /// Finds the work for tiered storage, in time linear in the number of topics, tiered partitions and unused objects.
    pub(crate) fn tier_work(&self, now_ms: u64, delete_delay_ms: u64) -> Work {
        let wall_time_ms = self.wall_time_ms(now_ms).cast_signed();
        let is_garbage = |retired_ms: u64| retired_ms.saturating_add(delete_delay_ms) <= now_ms;
        let garbage = self.manifest.unused().filter(|(_, retired_ms)| retired_ms.is_some_and(is_garbage));
        let ownership = self.manifest.ownership();
        // The prefix's extents follow those of earlier prefixes, so the last one without a local copy decides.
        let mut last_released = self.manifest.partitions().filter_map(|(id, _)| {
            let local_start = self.partitions.get(id).progress().local_start;
            self.manifest.first_above(id, local_start - 1).filter(|extent| extent.end_offset() == local_start)
        });
        Work {
            ownership: ownership.clone(),
            is_relied_on: last_released.any(|extent| ownership.owns(&extent.key)),
            has_objects: !self.manifest.is_empty(),
            uploads: self.topics.iter().filter_map(|topic| Upload::if_due(self, topic, wall_time_ms)).collect(),
            needs_retire: self.manifest.unused().any(|(_, retired_ms)| retired_ms.is_none()),
            garbage: garbage.take(GARBAGE_MAX).map(|(key, _)| key.clone()).collect(),
        }
    }

    /// Applies a step of tiered storage, and returns its result.
    ///
    /// `now_ms` and the random `seed` must be equal on all replicas.
    pub(crate) fn apply_tier(&mut self, op: &Op, now_ms: u64, seed: u64) -> Option<String> {
        self.add_to_digest([crc32c::crc32c(&op.to_bytes()).into(), now_ms]);
        match op {
            Op::Reserve(Reservation { prefix, uploader }) => {
                let key = format!("{prefix}{now_ms}-{seed:016x}");
                let is_reserved = self.manifest.reserve(&key, *uploader);
                is_reserved.then_some(key)
            }
            Op::Commit(uploaded) => {
                let is_used = self.commit_object(uploaded);
                is_used.then(|| uploaded.key.clone())
            }
            Op::Retire(()) => {
                self.manifest.retire_unused(now_ms);
                None
            }
            Op::Forget(Keys(keys)) => {
                for key in keys {
                    self.manifest.forget(key);
                }
                None
            }
            Op::Release(verified) => {
                let has_released = self.release_local_copies(verified, now_ms);
                has_released.then(String::new)
            }
            Op::Withdraw(keys) => {
                self.withdraw(keys);
                None
            }
            Op::Register(member) => self.manifest.change_ownership(|ownership| ownership.register(member, seed)),
            Op::Renew(renewal) => self.manifest.change_ownership(|ownership| ownership.renew(renewal, seed)),
            Op::Abandon(name) => {
                self.manifest.change_ownership(|ownership| ownership.abandon(name));
                None
            }
            Op::Confirm(name) => {
                self.manifest.change_ownership(|ownership| ownership.confirm(name));
                None
            }
        }
    }

    /// Decides after a rewind whether the old cluster's objects are this group's to delete.
    pub(super) fn change_owner(&mut self, is_promotion: bool) {
        // A group without objects has nothing to inherit, and needs no row for that.
        if !self.manifest.is_empty() {
            self.manifest.change_ownership(if is_promotion {
                PrefixOwnership::inherit
            } else {
                PrefixOwnership::disown_pending
            });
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
}

/// The maximum number of objects to delete in one [`Work`].
const GARBAGE_MAX: usize = 100;
