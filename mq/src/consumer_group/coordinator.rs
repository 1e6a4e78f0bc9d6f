//! The replicated state of all consumer groups: creates them, passes operations to them, and removes unused ones.
//!
//! The queue's store calls it for each log entry and each read. Every change also goes into [`Rows`], from which the
//! store writes the state file.
//!
//! A group's `topics` are `Some` exactly if it uses the protocol of KIP-848.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::classic::ConsumerGroup;
use super::commits::{CommitKey, Slot, TOMBSTONES_MAX};
use super::interruption::Interruption;
use super::offsets::{Committed, Sent, key_of, skip_positions};
use super::op::{ConsumerGroupReply, Entry, Op, Query, Wait};
use super::rows::{Budget, Key, Rows};
use crate::Marker;
use crate::names::TopicPartition;
use crate::wire::{
    DecodeError, DescribedGroup, ErrorCode, ListedGroup, OffsetCommitRequest, OffsetCommitResponseTopic,
    TopicPartitions, from_stored,
};

/// All consumer groups of one log. Replicas that apply the same operations in the same order are equal.
#[derive(Debug, Default, PartialEq)]
pub struct Coordinator {
    pub(super) groups: BTreeMap<String, ConsumerGroup>,
    /// The groups without members, by the log time at which they are removed.
    unused: BTreeSet<(u64, String)>,
    pub(crate) rows: Rows,
}

/// What the debug log says about a group. Each step of a rebalance changes one of these.
#[derive(PartialEq)]
struct Summary {
    state: String,
    generation: i32,
    members: usize,
}

impl Coordinator {
    /// Applies a logged operation. The store then wakes the waiters and, at the leader, updates the timers.
    pub fn apply(&mut self, entry: Entry<'_>, op: &Op) -> ConsumerGroupReply {
        let id = op.group_id();
        let stamp_ms = entry.stamp_ms;
        let before = tracing::enabled!(tracing::Level::DEBUG).then(|| self.summary(id));
        let reply = match op {
            Op::Delete(id) => self.delete(id).map(|()| DONE),
            Op::Join(join) => self.change(id, stamp_ms, |group, rows| group.join(rows, join, entry)),
            Op::Heartbeat(request) => self.change(id, stamp_ms, |group, rows| group.heartbeat(rows, entry, request)),
            Op::Sync(request) => self.change(id, stamp_ms, |group, rows| group.sync(rows, request)),
            Op::Leave(request) => self.change(id, stamp_ms, |group, rows| group.leave(rows, &request.members)),
            Op::Commit(request) => self.change(id, stamp_ms, |group, rows| {
                group.check_commit(request)?;
                // A negative time selects the default retention.
                let requested_ms = u64::try_from(request.retention_time_ms).unwrap_or(0);
                group.header.retention_ms = group.header.retention_ms.max(requested_ms);
                let exists =
                    |name: &str, index| (entry.topic)(name).is_some_and(|it| (0..it.partitions).contains(&index));
                let sent = Sent { stamp_ms, producer_id: None };
                Ok(ConsumerGroupReply::Committed(group.offsets.commit(rows, request, sent, &exists)))
            }),
            Op::DeleteOffsets(_) if !self.groups.contains_key(id) => Err(ErrorCode::GROUP_ID_NOT_FOUND),
            Op::DeleteOffsets(request) => {
                self.change(id, stamp_ms, |group, rows| group.delete_offsets(rows, entry, &request.topics))
            }
            Op::Expire(expire) => self.change(id, stamp_ms, |group, rows| {
                group.expire(rows, expire);
                Ok(DONE)
            }),
        };

        if let Some(before) = before {
            self.log_change(op, before);
        }
        self.remove_one_unused(stamp_ms);
        reply.unwrap_or_else(ConsumerGroupReply::Code)
    }

    /// Logs a step of a rebalance, if `op` has caused one.
    fn log_change(&self, op: &Op, before: Option<Summary>) {
        let id = op.group_id();
        let now = self.summary(id);
        if now != before
            && let Some(Summary { state, generation, members }) = now
        {
            tracing::debug!(group = id, state, generation, members, cause = cause(op), "consumer group state changed");
        }
    }

    fn summary(&self, id: &str) -> Option<Summary> {
        let group = self.groups.get(id)?;
        let members = group.members.len() + group.consumers.len();
        Some(Summary { state: group.state(), generation: group.header.generation, members })
    }

    /// Removes all offsets for a deleted topic, so that a new topic of that name is read from its start.
    pub(crate) fn topic_deleted(&mut self, topic: &str) {
        let mut tombstones_left = TOMBSTONES_MAX;
        for (id, group) in &mut self.groups {
            group.offsets.remove_topic(&mut self.rows, id, topic, &mut tombstones_left);
        }
    }

    /// Gives each group that is reading topics an [`Interruption`]. Call it before [`Self::rewind`].
    pub(crate) fn record_interruptions(&mut self) {
        for (id, group) in &mut self.groups {
            let Some(topics) = group.subscribed_topics().filter(|topics| !topics.is_empty()) else { continue };
            let interruption = Interruption { topics, ends_ms: 0 };
            self.rows.put(id, Key::Interruption, &interruption);
            group.interruption = Some(interruption);
        }
    }

    /// Removes all members after entries were lost. They rejoin and continue from the committed offsets, and so
    /// reprocess the records whose effects were also lost. `ahead_of` returns where the positions of commits continue.
    pub(crate) fn rewind(&mut self, ahead_of: &dyn Fn(i64) -> i64, stamp_ms: u64) {
        let in_use: Vec<_> = self.groups.values().filter(|it| !it.is_empty()).map(|it| it.id.clone()).collect();
        for id in in_use {
            let evict_all = |group: &mut ConsumerGroup, rows: &mut Rows| {
                let members: Vec<_> = group.members.keys().chain(group.consumers.keys()).cloned().collect();
                group.evict(rows, &members);
                Ok(())
            };
            self.change(&id, stamp_ms, evict_all).expect("the id of an existing group is valid");
        }
        skip_positions(&mut self.rows, ahead_of);
    }

    /// Serves a query. After [`ConsumerGroupReply::Wait`], the store keeps the request among its waiters.
    pub fn read(&self, query: Query) -> ConsumerGroupReply {
        match query {
            Query::Offsets(request) => {
                let unknown = ConsumerGroup::default();
                let group = self.groups.get(&request.group_id).unwrap_or(&unknown);
                // Tools, and consumers that assign partitions by hand, have no epoch.
                if let Some(asker) = request.groups.first().filter(|it| it.member_epoch > 0 && group.topics.is_some())
                    && let Some(id) = &asker.member_id
                    && let Err(code) = group.check_consumer_epoch(id, asker.member_epoch)
                {
                    return ConsumerGroupReply::Code(code);
                }
                ConsumerGroupReply::Offsets(group.offsets.fetch(request.topics.as_deref(), request.require_stable))
            }
            Query::List => {
                let listed = self.groups.values().map(|group| ListedGroup {
                    group_id: group.id.clone(),
                    protocol_type: group.header.protocol_type.clone(),
                    group_state: group.state(),
                    group_type: if group.topics.is_some() { "consumer" } else { "classic" }.into(),
                });
                ConsumerGroupReply::Listed(listed.collect())
            }
            Query::Describe(group_id) => ConsumerGroupReply::Described(match self.groups.get(&group_id) {
                Some(group) => group.describe(),
                None => DescribedGroup { group_id, group_state: "Dead".into(), ..Default::default() },
            }),
            Query::DescribeConsumers(id) => {
                let described = self.groups.get(&id).and_then(ConsumerGroup::describe_consumers);
                described.map_or(ConsumerGroupReply::Code(ErrorCode::GROUP_ID_NOT_FOUND), ConsumerGroupReply::Consumers)
            }
            Query::Matches(group_id, id) => {
                let consumer = self.groups.get(&group_id).and_then(|group| group.consumers.get(&id));
                ConsumerGroupReply::Matches(
                    consumer.and_then(|it| Some(it.extras()?.matches.clone())).unwrap_or_default(),
                )
            }
            Query::InterruptedTopics(id) => {
                let interruption = self.groups.get(&id).and_then(|group| group.interruption.as_ref());
                let topics = interruption.into_iter().flat_map(|it| &it.topics);
                ConsumerGroupReply::InterruptedTopics(topics.cloned().collect())
            }
            Query::Commits { from, bytes_max } => {
                let value_of = |key: &CommitKey| {
                    let found = self.groups.get(&key.group_id)?.offsets.get(&key.topic, key.partition)?;
                    Some((found.offset, found.leader_epoch, found.metadata.clone()))
                };
                ConsumerGroupReply::Commits(self.rows.commits.page(from, bytes_max, value_of))
            }
            Query::Wait(wait) => self.outcome(&wait).unwrap_or(ConsumerGroupReply::Wait(wait)),
        }
    }

    /// Returns the rows that changed since the last call. `None` deletes a row. A later row replaces an earlier one.
    pub fn take_rows(&mut self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> + use<> {
        let deleted = std::mem::take(&mut self.rows.deleted);
        let changed = std::mem::take(&mut self.rows.changed);
        deleted.into_iter().map(|key| (key, None)).chain(changed)
    }

    /// Adds a stored row to a new coordinator. Rows may come in any order.
    ///
    /// # Errors
    /// If the row is corrupt or was written by a newer version.
    pub fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let (id, key) = Key::decode(key)?;
        let value = Bytes::copy_from_slice(value);
        self.rows.count(id, key, &value);
        // The group of a tombstone may be gone, and must not come back.
        if let Key::Tombstone(position) = key {
            self.rows.commits.load_tombstone(position, from_stored(value)?);
            return Ok(());
        }
        let group = self.groups.entry(id.to_owned()).or_insert_with(|| ConsumerGroup::new(id));
        match key {
            Key::Header => {
                group.header = from_stored(value)?;
                // 0 means that the group has members, and so is not removed.
                if group.header.expires_ms != 0 {
                    self.unused.insert((group.header.expires_ms, id.to_owned()));
                }
            }
            Key::Settings | Key::Tombstone(_) => return Err(DecodeError::Malformed("not a consumer group's row")),
            Key::Delay => group.delay_ms = Some(from_stored(value)?),
            Key::Interruption => group.interruption = Some(from_stored(value)?),
            Key::Topics => group.topics = Some(from_stored(value)?),
            Key::Consumer(id) => {
                group.consumers.insert(id.to_owned(), from_stored(value)?);
            }
            Key::Member(id) => {
                group.members.insert(id.to_owned(), from_stored(value)?);
            }
            Key::Pending(topic, index) => {
                group.offsets.pending.insert(TopicPartition::new(topic, index), from_stored(value)?);
            }
            Key::Offset(topic, partition) => {
                let committed: Committed = from_stored(value)?;
                let slot = Slot { key: key_of(id, topic, partition), time_ms: committed.time_ms };
                self.rows.commits.load_commit(committed.position, slot);
                group.offsets.insert(topic, partition, committed);
            }
        }
        Ok(())
    }

    /// Returns whether a consumer group has this id. A share group must not use it then.
    pub(crate) fn has_consumer_group(&self, id: &str) -> bool {
        self.groups.contains_key(id)
    }

    /// Returns a checksum of the whole state, which is 0 without groups.
    pub(crate) const fn digest(&self) -> u64 {
        self.rows.digest
    }

    /// Stores the offsets of a Kafka transaction as pending. The caller guarantees that a marker will follow, which
    /// commits or drops them.
    pub(crate) fn commit_pending(
        &mut self,
        stamp_ms: u64,
        request: &OffsetCommitRequest,
        producer_id: i64,
        partition_exists: &dyn Fn(&str, i32) -> bool,
    ) -> Vec<OffsetCommitResponseTopic> {
        let results = self.change(&request.group_id, stamp_ms, |group, rows| {
            group.check_transactional_commit(request)?;
            Ok(group.offsets.commit(rows, request, Sent { stamp_ms, producer_id: Some(producer_id) }, partition_exists))
        });
        self.remove_one_unused(stamp_ms);
        results.unwrap_or_else(|code| request.results(|_, _| code))
    }

    /// Stores an offset that a cross-store transaction has decided. Neither members nor limits can reject it.
    pub(crate) fn commit_decided(&mut self, stamp_ms: u64, id: &str, topic: &str, partition: i32, offset: i64) {
        // It fails only for an invalid id, which the transaction's check has ruled out.
        _ = self.change(id, stamp_ms, |group, rows| {
            group.offsets.set(rows, id, TopicPartition::new(topic, partition), offset, stamp_ms);
            Ok(())
        });
        self.remove_one_unused(stamp_ms);
    }

    /// Returns a committed offset. A negative one, which Kafka's clients may commit, counts as none.
    pub(crate) fn committed_offset(&self, id: &str, topic: &str, partition: i32) -> Option<i64> {
        let committed = self.groups.get(id)?.offsets.get(topic, partition)?;
        Some(committed.offset).filter(|offset| *offset >= 0)
    }

    /// Keeps the group's offsets until they are deleted, however long it has no members.
    pub(crate) fn retain_offsets(&mut self, stamp_ms: u64, id: &str) {
        if self.groups.get(id).is_some_and(|group| group.header.retention_ms != u64::MAX) {
            _ = self.change(id, stamp_ms, |group, _| {
                group.header.retention_ms = u64::MAX;
                Ok(())
            });
        }
    }

    /// Returns whether the limits allow the group an offset for this partition.
    pub(crate) fn has_capacity(&self, id: &str, topic: &str, partition: i32) -> bool {
        self.has_offset(id, topic, partition) || !self.rows.are_full(id, Budget::Offsets)
    }

    fn has_offset(&self, id: &str, topic: &str, partition: i32) -> bool {
        self.groups.get(id).is_some_and(|group| group.offsets.get(topic, partition).is_some())
    }

    /// Commits or drops the pending offsets of the marker's transaction.
    pub(crate) fn write_marker(&mut self, id: &str, marker: Marker) {
        if let Some(group) = self.groups.get_mut(id) {
            group.offsets.write_marker(&mut self.rows, id, marker);
        }
    }

    /// Returns the response to a waiting JoinGroup or SyncGroup, or `None` if it must wait longer.
    pub(super) fn outcome(&self, wait: &Wait) -> Option<ConsumerGroupReply> {
        let gone = Some(ConsumerGroupReply::Code(ErrorCode::UNKNOWN_MEMBER_ID));
        self.groups.get(&wait.group_id).map_or(gone, |group| group.outcome(wait))
    }

    /// Runs `change` on a group, and then updates its header and its time of removal. A missing group is created only
    /// if `change` leaves something in it.
    fn change<T>(
        &mut self,
        id: &str,
        stamp_ms: u64,
        change: impl FnOnce(&mut ConsumerGroup, &mut Rows) -> Result<T, ErrorCode>,
    ) -> Result<T, ErrorCode> {
        check_id(id)?;
        let is_new = !self.groups.contains_key(id);
        let group = self.groups.entry(id.to_owned()).or_insert_with(|| ConsumerGroup::new(id));
        let before = group.header.clone();
        let reply = change(group, &mut self.rows);
        if is_new && group.is_empty() && group.offsets.is_empty() {
            self.groups.remove(id);
            return reply;
        }
        // An error skips the update of the header, so `change` must return one only if it has changed nothing.
        let reply = reply?;

        group.review_interruption(&mut self.rows, stamp_ms);
        self.unused.remove(&(before.expires_ms, id.to_owned()));
        group.header.expires_ms = 0;
        if group.is_empty() {
            let offsets_ms = group.header.retention_ms.max(OFFSETS_RETENTION_MS);
            let has_progress = !group.offsets.is_empty() || group.interruption.is_some();
            let retention_ms = if has_progress { offsets_ms } else { EMPTY_RETENTION_MS };
            group.header.expires_ms = stamp_ms.saturating_add(retention_ms);
            self.unused.insert((group.header.expires_ms, id.to_owned()));
        }
        if is_new || group.header != before {
            self.rows.put(id, Key::Header, &group.header);
        }
        Ok(reply)
    }

    fn delete(&mut self, id: &str) -> Result<(), ErrorCode> {
        if !self.groups.get(id).ok_or(ErrorCode::GROUP_ID_NOT_FOUND)?.is_empty() {
            return Err(ErrorCode::NON_EMPTY_GROUP);
        }
        self.remove(id);
        Ok(())
    }

    /// Removes one group whose retention has passed. An operation creates at most one, so this keeps up without a
    /// timer.
    fn remove_one_unused(&mut self, stamp_ms: u64) {
        if let Some((_, id)) = self.unused.first().filter(|(expires_ms, _)| *expires_ms <= stamp_ms).cloned() {
            self.remove(&id);
        }
    }

    fn remove(&mut self, id: &str) {
        let Some(mut group) = self.groups.remove(id) else { return };
        group.offsets.clear(&mut self.rows, id);
        self.rows.delete(id, Key::Header);
        self.rows.delete(id, Key::Topics);
        self.rows.delete(id, Key::Interruption);
        self.unused.remove(&(group.header.expires_ms, group.id));
    }
}

pub(crate) fn check_id(id: &str) -> Result<(), ErrorCode> {
    if (1..=GROUP_ID_BYTES_MAX).contains(&id.len()) { Ok(()) } else { Err(ErrorCode::INVALID_GROUP_ID) }
}

const DONE: ConsumerGroupReply = ConsumerGroupReply::Code(ErrorCode::NONE);
/// The longest id. It is part of the key of each of the group's rows.
const GROUP_ID_BYTES_MAX: usize = 1024;
/// Kafka's default for `offsets.retention.minutes`.
pub(super) const OFFSETS_RETENTION_MS: u64 = 7 * 24 * 3_600_000;
/// Kafka removes a group without members and offsets at its next cleanup, which runs this often.
const EMPTY_RETENTION_MS: u64 = 600_000;

/// Explains in a log line why a group has changed.
fn cause(op: &Op) -> String {
    match op {
        Op::Join(join) => format!("client {} joined as member {:?}", join.client_id, join.request.member_id),
        Op::Sync(request) => format!("member {} sent the assignment", request.member_id),
        Op::Heartbeat(it) => {
            format!("member {} sent a heartbeat with epoch {}", it.request.member_id, it.request.member_epoch)
        }
        Op::Leave(_) => "members left".into(),
        Op::Expire(expire) => format!("timeout elapsed; expired members: {:?}", expire.member_ids),
        Op::Commit(_) | Op::DeleteOffsets(_) | Op::Delete(_) => "offsets were committed or deleted".into(),
    }
}

impl ConsumerGroup {
    fn review_interruption(&mut self, rows: &mut Rows, stamp_ms: u64) {
        let has_members = !self.is_empty();
        let Some(interruption) = &mut self.interruption else { return };
        if interruption.has_ended(stamp_ms) {
            rows.delete(&self.id, Key::Interruption);
            self.interruption = None;
        } else if has_members {
            interruption.on_member_back(rows, &self.id, stamp_ms);
        }
    }

    /// Deletes committed offsets, except in the topics that a member subscribes to.
    pub(super) fn delete_offsets(
        &mut self,
        rows: &mut Rows,
        entry: Entry<'_>,
        topics: &[TopicPartitions],
    ) -> Result<ConsumerGroupReply, ErrorCode> {
        // If a subscription cannot be decoded, any topic may be in use.
        let subscribed = self.subscribed_topics().ok_or(ErrorCode::NON_EMPTY_GROUP)?;
        let results = TopicPartitions::results(topics, |name, index| match (entry.topic)(name) {
            Some(_) if subscribed.contains(name) => ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC,
            Some(topic) if (0..topic.partitions).contains(&index) => ErrorCode::NONE,
            _ => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        });
        for topic in &results {
            for result in topic.partitions.iter().filter(|result| result.error_code == ErrorCode::NONE) {
                self.offsets.remove(rows, &self.id, &topic.name, result.partition_index);
            }
        }
        Ok(ConsumerGroupReply::Committed(results))
    }
}
