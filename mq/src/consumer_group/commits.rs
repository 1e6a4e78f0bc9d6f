//! The commits of all consumer groups of one log in their order, which Kafka clients read as `__consumer_offsets`.
//!
//! Every commit and every deletion of an offset gets the next position, and a commit vacates the position of the one
//! that it replaces. That is a fully compacted topic. Nothing is stored twice: the position is part of the offset's
//! row, and the index here is rebuilt from the rows. Only a deletion has a row of its own, its tombstone.
//!
//! 1. The record with the highest position is always kept, so no position is issued twice.
//! 2. Times never decrease with the position.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::RawRecord;
use crate::wire::{messages, to_versioned};

/// The index of the commits and the tombstones, by position.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CommitIndex {
    slots: BTreeMap<i64, Slot>,
    tombstones: BTreeSet<i64>,
}

messages! {
    /// The offset that a position belongs to. It is also the value of a tombstone's row.
    pub(super) struct Slot {
        key: CommitKey,
        /// The log time.
        time_ms: u64,
    }

    /// Kafka's `OffsetCommitKey`.
    pub struct CommitKey {
        group_id: String,
        topic: String,
        partition: i32,
    }

    /// Kafka's `OffsetCommitValue`.
    struct CommitValue {
        offset: i64,
        leader_epoch: i32,
        metadata: String,
        commit_timestamp: i64,
    }
}

/// The last commit of a consumer group in one partition, or the deletion of that offset.
#[derive(Clone, Debug, PartialEq)]
pub struct Commit {
    /// The position among the commits of its log, which readers see as the record's offset.
    pub position: i64,
    /// The consumer group and partition of the offset.
    pub key: CommitKey,
    /// The log time of the commit. A deletion has the time of the record before it.
    pub time_ms: u64,
    /// The offset, its leader epoch and its metadata. `None` if it was deleted.
    pub value: Option<(i64, i32, String)>,
}

/// Consecutive commits of one log.
#[derive(Clone, Debug, PartialEq)]
pub struct CommitPage {
    /// The commits, by position.
    pub commits: Vec<Commit>,
    /// The position that the next commit gets.
    pub end: i64,
}

/// Where a [`CommitPage`] begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitsFrom {
    /// At this position, or the next that is in use.
    Position(i64),
    /// At the first record with at least this log time.
    Time(u64),
    /// At the first record with the highest time.
    LastTime,
}

impl CommitIndex {
    pub(super) fn end(&self) -> i64 {
        self.slots.last_key_value().map_or(0, |(last, _)| last.saturating_add(1))
    }

    /// Gives `key` the next position in place of the `replaced` one. Returns the position, and the time that it got.
    pub(super) fn append(&mut self, key: CommitKey, time_ms: u64, replaced: Option<i64>) -> (i64, u64) {
        let position = self.end();
        // An offset of a transaction has the time at which it was sent, and gets its position at the commit.
        let time_ms = time_ms.max(self.last_time_ms());
        if let Some(replaced) = replaced {
            self.slots.remove(&replaced);
        }
        self.slots.insert(position, Slot { key, time_ms });
        (position, time_ms)
    }

    /// Replaces the commit at `replaced` by a tombstone, and returns that with its position.
    pub(super) fn delete(&mut self, key: CommitKey, replaced: i64) -> (i64, Slot) {
        let (position, time_ms) = self.append(key.clone(), 0, Some(replaced));
        self.tombstones.insert(position);
        (position, Slot { key, time_ms })
    }

    /// Continues after `position`, which must not be below the end. Returns the tombstone that takes it (rule 1).
    pub(super) fn skip_to(&mut self, position: i64, key: CommitKey) -> Slot {
        let slot = Slot { key, time_ms: self.last_time_ms() };
        self.load_tombstone(position, slot.clone());
        slot
    }

    /// Removes the commit at `position` without a tombstone. A later record must exist (rule 1).
    pub(super) fn forget(&mut self, position: i64) {
        debug_assert!(position + 1 < self.end());
        self.slots.remove(&position);
    }

    /// Removes and returns the oldest tombstone, if there are too many.
    pub(super) fn pop_excess(&mut self) -> Option<(i64, Slot)> {
        if self.tombstones.len() <= TOMBSTONES_MAX {
            return None;
        }
        self.slots.remove_entry(&self.tombstones.pop_first()?)
    }

    pub(super) fn load_commit(&mut self, position: i64, slot: Slot) {
        self.slots.insert(position, slot);
    }

    pub(super) fn load_tombstone(&mut self, position: i64, slot: Slot) {
        self.slots.insert(position, slot);
        self.tombstones.insert(position);
    }

    /// Reads about `bytes_max` of records, and at least one. `value_of` looks up an offset that exists.
    pub(super) fn page(
        &self,
        from: CommitsFrom,
        bytes_max: usize,
        value_of: impl Fn(&CommitKey) -> Option<(i64, i32, String)>,
    ) -> CommitPage {
        let first = match from {
            CommitsFrom::Position(position) => position,
            CommitsFrom::Time(time_ms) => self.first_since(time_ms),
            CommitsFrom::LastTime => self.first_since(self.last_time_ms()),
        };
        let mut commits = Vec::new();
        let mut bytes = 0;
        for (&position, Slot { key, time_ms }) in self.slots.range(first..) {
            // The offset of an old tombstone may have been committed again.
            let value = if self.tombstones.contains(&position) { None } else { value_of(key) };
            let metadata_bytes = value.as_ref().map_or(0, |(_, _, metadata)| metadata.len());
            bytes += RECORD_OVERHEAD_BYTES + key.group_id.len() + key.topic.len() + metadata_bytes;
            if bytes > bytes_max && !commits.is_empty() {
                break;
            }
            commits.push(Commit { position, key: key.clone(), time_ms: *time_ms, value });
        }
        CommitPage { commits, end: self.end() }
    }

    fn last_time_ms(&self) -> u64 {
        self.slots.last_key_value().map_or(0, |(_, slot)| slot.time_ms)
    }

    /// Finds by binary search a position that has only older records below it, and none of them from it on.
    fn first_since(&self, time_ms: u64) -> i64 {
        let mut low = 0;
        let mut high = self.end();
        while low < high {
            let middle = low.midpoint(high);
            if self.slots.range(middle..).next().is_some_and(|(_, slot)| slot.time_ms < time_ms) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

impl Commit {
    /// Encodes the commit as Apache Kafka does. `wall_offset_ms` is the wall-clock time minus the log time.
    pub fn to_record(&self, wall_offset_ms: i64) -> RawRecord {
        let timestamp_ms = self.time_ms.cast_signed().saturating_add(wall_offset_ms);
        let encode = |(offset, leader_epoch, metadata)| -> Bytes {
            to_versioned(VALUE_VERSION, &CommitValue { offset, leader_epoch, metadata, commit_timestamp: timestamp_ms })
        };
        RawRecord {
            offset: self.position,
            timestamp_ms,
            key: Some(to_versioned(KEY_VERSION, &self.key)),
            value: self.value.clone().map(encode),
            headers: Vec::new(),
        }
    }
}

/// How many deletions a log remembers. A reader that is further behind misses some, as it does in a compacted topic.
pub(super) const TOMBSTONES_MAX: usize = 10_000;
/// At least the size of a batch with one commit, without its three strings.
const RECORD_OVERHEAD_BYTES: usize = 112;
const KEY_VERSION: i16 = 1;
/// The last version without tagged fields, which every reader knows.
const VALUE_VERSION: i16 = 3;
