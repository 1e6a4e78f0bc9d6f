//! What a replica checks in the bucket, and what follows from the result.
//!
//! When the local retention has passed an extent, a member reads it back, and compares it with the checksums in the
//! rows. Only then is the local copy released. An extent that fails the check is withdrawn, so that its records are
//! uploaded again.
//!
//! The audit cycles through all objects in use, and checks that each exists and has its full length.

use std::collections::BTreeSet;
use std::ops::Range;

use prost::Message;

use super::manifest::Extent;
use super::{Keys, PrefixOwnership};
use crate::Setting;
use crate::queue::Queue;
use crate::queue::rows::PartitionId;

/// Which checks a member requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckQuery {
    /// The log time.
    pub now_ms: u64,
    /// The member's ordinal, if the group has other members. It then does not read back its own uploads.
    pub reader: Option<u32>,
    /// The position of the member's audit, or `None` for no audit.
    pub audit: Option<Audit>,
}

/// The progress of one member's audit of one group. The default is its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    /// The lowest key that is yet to be audited.
    pub from: String,
    /// The key of an object that the audit has found lost, and checks again each time.
    pub lost: Option<String>,
}

/// What one member has to check. It does not borrow the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checks {
    /// The group's prefix.
    pub ownership: PrefixOwnership,
    /// Whether objects of that prefix are in use, so that the bucket must have its token.
    pub expects_token: bool,
    /// Objects of earlier prefixes whose local copies are due for deletion. Another cluster may delete these objects at
    /// any time, so log [`Op::Withdraw`](super::Op::Withdraw) for them.
    pub inherited: Keys,
    /// Some of the ranges whose local copies are due for deletion.
    pub read_backs: Vec<ReadBack>,
    /// The next few objects in use, in the order of their keys, each with its length.
    pub audits: Vec<(String, u64)>,
    /// [`Audit::lost`] with its length, if that object is still in use.
    pub recheck: Option<(String, u64)>,
    /// The key of that object, if none of its records are local. Withdrawing it has no effect.
    pub irreparable: Option<String>,
}

/// Adjacent extents of one object, which are read with one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBack {
    /// The key of the object.
    pub key: String,
    /// Where the extents are in the object.
    pub bytes: Range<u64>,
    topic_number: u64,
    extents: Vec<Extent>,
}

/// Extents that a member has just found intact in the bucket.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Verified {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(uint64, tag = "2")]
    topic_number: u64,
    #[prost(int32, repeated, tag = "3")]
    partitions: Vec<i32>,
}

impl ReadBack {
    /// Compares the bytes of the range with the checksums. Returns the proof for [`Op::Release`](super::Op::Release) if
    /// they match.
    pub fn verify(&self, mut bytes: &[u8]) -> Option<Verified> {
        for block in self.extents.iter().flat_map(|extent| &extent.blocks) {
            if crc32c::crc32c(bytes.split_off(..block.len as usize)?) != block.crc {
                return None;
            }
        }
        let partitions = self.extents.iter().map(|extent| extent.partition).collect();
        Some(Verified { key: self.key.clone(), topic_number: self.topic_number, partitions })
    }
}

impl Queue {
    /// Finds a member's checks, in time linear in the number of topics and tiered partitions. Returns `None` if the
    /// group does not use the bucket.
    pub(crate) fn tier_checks(&self, query: &CheckQuery) -> Option<Checks> {
        let manifest = &self.manifest;
        if manifest.is_empty() && !self.topics.iter().any(|topic| topic.settings.is_tiered()) {
            return None;
        }
        let ownership = manifest.ownership();
        let wall_time_ms = self.wall_time_ms(query.now_ms).cast_signed();
        let mut inherited = BTreeSet::new();
        let mut due = Vec::new();
        for (id, _) in manifest.partitions() {
            let Some(extent) = self.locally_expired(id, wall_time_ms) else { continue };
            if !ownership.owns(&extent.key) {
                inherited.insert(&extent.key);
            } else if manifest.uploader(&extent.key) != query.reader {
                due.push((id, extent));
            }
        }
        let audited = query.audit.iter().flat_map(|audit| manifest.in_use_from(&audit.from));
        let audits: Vec<_> = audited.take(AUDITS_MAX).map(|(key, bytes)| (key.clone(), bytes)).collect();
        let lost = query.audit.as_ref().and_then(|audit| audit.lost.as_ref());
        let recheck = lost.and_then(|lost| manifest.in_use_from(lost).next().filter(|&(key, _)| key == lost));
        let irreparable = recheck.map(|(key, _)| key).filter(|key| !self.has_local_copy(key)).cloned();
        Some(Checks {
            ownership: ownership.clone(),
            expects_token: manifest
                .partitions()
                .flat_map(|(id, _)| manifest.last(id))
                .any(|it| ownership.owns(&it.key)),
            inherited: Keys(inherited.into_iter().take(KEYS_MAX).cloned().collect()),
            read_backs: join_adjacent(due),
            audits,
            recheck: recheck.map(|(key, bytes)| (key.clone(), bytes)),
            irreparable,
        })
    }

    /// Raises `local_start` over the verified extents, so that garbage collection removes their chunks. Returns whether
    /// it did.
    pub(super) fn release_local_copies(&mut self, verified: &Verified, now_ms: u64) -> bool {
        // The prefix or the retention may have changed since the read, or another member may have been faster.
        if !self.manifest.ownership().owns(&verified.key) {
            return false;
        }
        let wall_time_ms = self.wall_time_ms(now_ms).cast_signed();
        let mut has_released = false;
        for &index in &verified.partitions {
            let id = PartitionId { topic: verified.topic_number, index };
            let Some(extent) = self.locally_expired(id, wall_time_ms).filter(|it| it.key == verified.key) else {
                continue;
            };
            let offset = extent.end_offset();
            let progress = self.partitions.get(id).progress().with_local_start(offset, extent.end_bytes);
            self.partitions.set_progress(id, progress);
            self.add_to_digest([id.topic, id.index as u64, offset.cast_unsigned()]);
            has_released = true;
        }
        has_released
    }

    /// Drops the extents of these objects that still have a local copy. The later extents of their partitions are
    /// dropped too, because there must be no gap.
    pub(super) fn withdraw(&mut self, Keys(keys): &Keys) {
        let first_withdrawn = self.manifest.partitions().filter_map(|(id, extents)| {
            let local_start = self.partitions.get(id).progress().local_start;
            Some((id, extents.above(local_start).find(|extent| keys.contains(&extent.key))?.start_offset))
        });
        for (id, offset) in first_withdrawn.collect::<Vec<_>>() {
            self.manifest.truncate(id, offset);
        }
    }

    /// Whether any extent of the object still has a local copy.
    fn has_local_copy(&self, key: &str) -> bool {
        self.manifest.partitions().any(|(id, extents)| {
            let local_start = self.partitions.get(id).progress().local_start;
            extents.above(local_start).any(|extent| extent.key == key)
        })
    }

    /// Returns a partition's first extent that has a local copy, if that is too old or beyond the size limit.
    fn locally_expired(&self, id: PartitionId, wall_time_ms: i64) -> Option<&Extent> {
        let settings = &self.topics.by_number(id.topic)?.settings;
        let bytes_max = settings.local_retention(Setting::LocalRetentionBytes);
        let age_ms_max = settings.local_retention(Setting::LocalRetentionMs);
        let partition = self.partitions.get(id);
        let extent = self.manifest.first_above(id, partition.progress().local_start)?;
        let later_bytes = partition.total_bytes().saturating_sub(extent.end_bytes);
        let is_expired = bytes_max.is_some_and(|bytes| later_bytes >= bytes.cast_unsigned())
            || age_ms_max.is_some_and(|ms| wall_time_ms.saturating_sub(extent.time_ms) > ms);
        is_expired.then_some(extent)
    }
}

/// Merges adjacent extents in one object, up to the limits for one [`Checks`].
fn join_adjacent(mut due: Vec<(PartitionId, &Extent)>) -> Vec<ReadBack> {
    due.sort_by_key(|&(_, extent)| (&extent.key, extent.position));
    let are_adjacent = |a: &Extent, b: &Extent| a.key == b.key && a.end_position() == b.position;
    let mut read_backs = Vec::new();
    let mut total_bytes = 0;
    for run in due.chunk_by(|a, b| are_adjacent(a.1, b.1)).take(KEYS_MAX) {
        let Some(&(id, first)) = run.first().filter(|_| total_bytes < READ_BACK_BYTES) else { break };
        let extents: Vec<_> = run.iter().map(|&(_, extent)| extent.clone()).collect();
        let len: u64 = extents.iter().map(Extent::bytes).sum();
        let bytes = first.position..first.position + len;
        read_backs.push(ReadBack { key: first.key.clone(), bytes, topic_number: id.topic, extents });
        total_bytes += len;
    }
    read_backs
}

/// The maximum number of objects to withdraw, and of ranges to read back, in one [`Checks`].
const KEYS_MAX: usize = 100;
/// One [`Checks`] gets no more ranges once it has this much to read.
const READ_BACK_BYTES: u64 = 256 << 20;
/// The objects that a member audits in one round. Each costs a request.
const AUDITS_MAX: usize = 16;
