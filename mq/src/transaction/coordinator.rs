//! The replicated state of all transactional ids: checks requests, keeps the limits, and removes unused ids.
//!
//! Group 0 coordinates all ids. `state.rs` has the rules for one id. The participants of a
//! transaction are its partitions, its consumer groups, and the data groups that have some of those partitions. Such a group
//! accepts the transaction's writes through a branch (`branches.rs`), which a join message creates. The limits are
//! counted by name family.
//!
//! The queue's store calls it for each log entry and each read. `LocalState` lends it this group's partitions and
//! consumer groups, and the log time of the entry (`stamp_ms`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::branches::{self, Branches};
use super::op::{Action, Op, Query, Sender, TransactionReply};
use super::participants::LocalState;
use super::state::{Scope, Transaction};
use crate::branch::{Branch, Participant, Producer};
use crate::queue::groups::message::Message;
use crate::wire::{
    DecodeError, DescribedTransaction, ErrorCode, ListedTransaction, OffsetCommitRequest, TopicPartitions, from_stored,
    to_stored,
};
use crate::{Append, Appended, Queue, QueueError, SharedLimits, UsageByFamily, consumer_group, family};

/// The transactions of one group. Replicas that apply the same operations in the same order are equal.
#[derive(Debug, Default, PartialEq)]
pub struct Coordinator {
    pub(super) by_id: BTreeMap<String, Transaction>,
    pub(crate) branches: Branches,
    /// The ids without an ongoing transaction, by the time of their last use.
    idle: BTreeSet<(u64, String)>,
    pub(crate) limits: SharedLimits,
    /// The weight of the ids, by their family.
    pub(crate) ids: UsageByFamily,
    /// The number of participants, by the family of their transactional id.
    pub(crate) participants: UsageByFamily,
    digest: u64,
    /// The ids whose rows the next flush writes or deletes.
    dirty: BTreeSet<String>,
}

impl Coordinator {
    /// Applies a logged operation. The leader's timers must follow it afterwards.
    pub fn apply(&mut self, local: &mut LocalState<'_>, op: &Op) -> TransactionReply {
        self.try_apply(local, op).unwrap_or_else(TransactionReply::Failed)
    }

    /// Appends a batch of a request with a transactional id. The leader's timers must follow this too.
    ///
    /// # Errors
    /// As [`Queue::append`](crate::Queue::append), or if the batch is not part of the id's ongoing transaction.
    pub(crate) fn append(
        &mut self,
        local: &mut LocalState<'_>,
        sender: &Sender,
        append: &Append,
    ) -> Result<Appended, QueueError> {
        let Some(producer) = Producer::of(&append.batch) else { return local.queue.append(append, local.stamp_ms) };
        local.queue.check_local(&append.topic, append.partition)?;

        let id = &sender.transactional_id;
        let partition = Participant::Partition(append.topic.clone(), append.partition);
        let admitted = if local.is_coordinator() {
            self.check(id, producer).and_then(|()| self.admit_write(id, partition, sender.v2, local.stamp_ms))
        } else {
            self.branches.check(id, producer, &[partition])
        };

        admitted.map_err(|code| match code {
            ErrorCode::PRODUCER_FENCED => QueueError::StaleProducerEpoch,
            AT_CAPACITY => QueueError::TooManyParticipants,
            code => QueueError::Transaction(code),
        })?;
        // In version 2, each transaction has its own epoch and begins at sequence number 0. So this batch has overtaken
        // one that was rejected, for example at the limit on participants. Kafka has the same check.
        if sender.v2 && local.queue.lacks_predecessor(append) {
            return Err(QueueError::SequenceGap);
        }
        local.queue.append_admitted(append, local.stamp_ms)
    }

    /// Before an abort, sends its subjects to the other groups of the transaction. A sequence number makes a group
    /// reject the producer's older requests that arrive late. A batch or an offset that is still in flight could
    /// otherwise enter the next transaction.
    pub(crate) fn sequence_in_branches(&self, queue: &mut Queue, op: &Op, subjects: &[u64]) {
        let Some(transaction) = self.by_id.get(&op.transactional_id) else { return };
        if !op.aborts() || transaction.producer != op.producer {
            return;
        }
        // Groups sort after all other participants.
        for participant in transaction.participants.range(Participant::Group(0)..) {
            if let Participant::Group(group) = participant {
                queue.send(*group, &Message::Sequence(subjects.to_vec()));
            }
        }
    }

    /// Serves a query. It takes time in proportion to the response, or to all ids for [`Query::List`].
    pub(crate) fn read(&self, query: Query) -> TransactionReply {
        match query {
            Query::Check(id, sender) => {
                self.check(&id, sender).map_or_else(TransactionReply::Failed, |()| TransactionReply::Producer(sender))
            }
            Query::Joined(op) => {
                let wanted = match op.action {
                    Action::AddPartitions(topics) => Participant::partitions(&topics),
                    _ => Vec::new(),
                };
                let joined = self.branches.check(&op.transactional_id, op.producer, &wanted);
                joined.map_or_else(TransactionReply::Failed, |()| TransactionReply::Producer(op.producer))
            }
            Query::Describe(ids) => {
                let error_code = ErrorCode::TRANSACTIONAL_ID_NOT_FOUND;
                let described = ids.into_iter().map(|transactional_id| match self.by_id.get(&transactional_id) {
                    Some(transaction) => transaction.describe(transactional_id),
                    None => DescribedTransaction { error_code, transactional_id, ..Default::default() },
                });
                TransactionReply::Described(described.collect())
            }
            Query::List(before_ms) => {
                let selected = self.by_id.iter().filter(|(_, transaction)| transaction.started_ms < before_ms);
                let listed = selected.map(|(id, transaction)| ListedTransaction {
                    transactional_id: id.clone(),
                    producer_id: transaction.producer.id,
                    transaction_state: format!("{:?}", transaction.state),
                });
                TransactionReply::Listed(listed.collect())
            }
        }
    }

    /// Returns the rows that changed since the last call. `None` deletes a row.
    pub fn take_rows(&mut self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        let own = std::mem::take(&mut self.dirty).into_iter().map(|id| {
            let row = self.by_id.get(&id).map(to_stored);
            (id.into(), row)
        });
        own.chain(self.branches.take_rows())
    }

    /// Adds a stored row to a new coordinator.
    ///
    /// # Errors
    /// If the row is corrupt or was written by a newer version.
    pub fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let branch = key.strip_prefix(branches::KEY_PREFIX);
        let value = Bytes::copy_from_slice(value);
        let id = str::from_utf8(branch.unwrap_or(key)).or(Err(DecodeError::Malformed("not a transactional id")))?;
        if branch.is_some() {
            return self.branches.load_row(id, value);
        }
        self.insert(id, from_stored(value)?);
        Ok(())
    }

    /// Returns a checksum of the state, which is 0 without transactional ids.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    /// Aborts every ongoing transaction, as if it had timed out.
    pub(crate) fn abort_all(&mut self, local: &mut LocalState<'_>) {
        let ongoing = self.by_id.iter().filter(|(_, transaction)| transaction.is_ongoing());
        for (id, number) in ongoing.map(|(id, it)| (id.clone(), it.number)).collect::<Vec<_>>() {
            let stamp_ms = local.stamp_ms;
            let scope = &mut Scope { id: &id, local };
            self.change(&id, stamp_ms, |transaction| transaction.expire(scope, number)).expect("it is ongoing");
        }
    }

    /// Gives every id a new producer id, after this group has lost entries. No transaction may be ongoing.
    ///
    /// The producer in the row may have been replaced in those entries, and must not return. Other groups may also have
    /// batches of the lost epochs. Issuing such an epoch again would make new batches look like duplicates.
    pub(crate) fn replace_producers(&mut self, local: &mut LocalState<'_>) {
        for id in self.by_id.keys().cloned().collect::<Vec<_>>() {
            let producer = Producer { id: local.queue.init_producer(), epoch: 0 };
            let replace = |transaction: &mut Transaction| {
                transaction.producer = producer;
                transaction.previous = Producer::default();
                Ok(())
            };
            self.change(&id, local.stamp_ms, replace).expect("the id exists");
        }
    }

    fn try_apply(&mut self, local: &mut LocalState<'_>, op: &Op) -> Result<TransactionReply, ErrorCode> {
        let id = &op.transactional_id;
        let sender = op.producer;
        let stamp_ms = local.stamp_ms;
        if !local.is_coordinator() {
            return Err(ErrorCode::NOT_COORDINATOR);
        }
        let scope = &mut Scope { id, local };
        match &op.action {
            // The id may have been created in the lost entries. Its row then cannot tell which producer was the last.
            Action::Init { .. } if scope.local.queue.is_fenced(sender.id) => Err(ErrorCode::PRODUCER_FENCED),
            Action::Init { timeout_ms } => {
                self.create(id, *timeout_ms, stamp_ms)?;
                self.change(id, stamp_ms, |transaction| transaction.init(scope, sender, *timeout_ms))
            }
            Action::AddPartitions(topics) => self.add_partitions(local, op, topics),
            Action::AddConsumerGroup(group_id) => {
                consumer_group::check_id(group_id)?;
                self.add(local, op, vec![Participant::ConsumerGroup(group_id.clone())])?;
                Ok(TransactionReply::Producer(sender))
            }
            Action::CommitOffsets(request) => self.commit_offsets(local, op, request),
            Action::End { commit } => {
                self.change(id, stamp_ms, |transaction| transaction.end(scope, sender, *commit, op.v2))
            }
            Action::Cancel => self.change(id, stamp_ms, |transaction| transaction.cancel(scope, sender)),
            Action::Expire { number } => self.change(id, stamp_ms, |transaction| transaction.expire(scope, *number)),
        }
    }

    /// Creates the id unless it exists. Removing up to two unused ids keeps up with that, so it needs no timer.
    fn create(&mut self, id: &str, timeout_ms: i32, stamp_ms: u64) -> Result<(), ErrorCode> {
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(ErrorCode::INVALID_REQUEST);
        } else if timeout_ms < 1 {
            return Err(ErrorCode::INVALID_TRANSACTION_TIMEOUT);
        } else if self.by_id.contains_key(id) {
            return Ok(());
        }
        for (used_ms, oldest) in self.idle.iter().take(2).cloned().collect::<Vec<_>>() {
            if stamp_ms.saturating_sub(used_ms) >= IDLE_MS_MAX {
                self.remove(&oldest);
                self.dirty.insert(oldest);
            }
        }
        if !self.ids.has_capacity(family(id), weight(id), self.limits.transactional_ids) {
            return Err(AT_CAPACITY);
        }
        self.insert(id, Transaction::default());
        Ok(())
    }

    fn add_partitions(
        &mut self,
        local: &mut LocalState<'_>,
        op: &Op,
        topics: &[TopicPartitions],
    ) -> Result<TransactionReply, ErrorCode> {
        let named = || topics.iter().flat_map(|topic| topic.partitions.iter().map(|index| (&topic.name, *index)));
        let code = if named().all(|(topic, index)| local.queue.has_partition(topic, index)) {
            self.add(local, op, Participant::partitions(topics))?;
            ErrorCode::NONE
        } else {
            ErrorCode::OPERATION_NOT_ATTEMPTED
        };
        let outcome = |topic: &str, index| {
            if local.queue.has_partition(topic, index) { code } else { ErrorCode::UNKNOWN_TOPIC_OR_PARTITION }
        };
        Ok(TransactionReply::Partitions(TopicPartitions::results(topics, outcome)))
    }

    fn commit_offsets(
        &mut self,
        local: &mut LocalState<'_>,
        op: &Op,
        request: &OffsetCommitRequest,
    ) -> Result<TransactionReply, ErrorCode> {
        consumer_group::check_id(&request.group_id)?;
        let id = &op.transactional_id;
        let consumer_group = Participant::ConsumerGroup(request.group_id.clone());
        self.check(id, op.producer)?;
        self.admit_write(id, consumer_group, op.v2, local.stamp_ms)?;
        let exists = |topic: &str, index| local.queue.has_partition(topic, index);
        let results = local.consumer_groups.commit_pending(local.stamp_ms, request, op.producer.id, &exists);
        Ok(TransactionReply::Partitions(results))
    }

    /// Adds participants to the transaction, and sends a join to the other groups that have some of them.
    ///
    /// A join is sent even for known participants, because a topic may have been recreated in other groups.
    fn add(&mut self, local: &mut LocalState<'_>, op: &Op, mut wanted: Vec<Participant>) -> Result<(), ErrorCode> {
        let id = &op.transactional_id;
        let producer = op.producer;
        self.check(id, producer)?;

        let mut joins = BTreeMap::<_, BTreeSet<_>>::new();
        for participant in &wanted {
            if let Some(group) = local.other_group(participant) {
                joins.entry(group).or_default().insert(participant.clone());
            }
        }

        wanted.extend(joins.keys().copied().map(Participant::Group));
        self.include(id, wanted, local.stamp_ms)?;
        for (group, participants) in joins {
            local.queue.send(group, &Message::Join(id.clone(), Branch { producer, participants }));
        }
        Ok(())
    }

    /// Checks that a write's target takes part in the transaction. In version 2 of the protocol, the write adds it.
    /// Older clients must have added it before.
    fn admit_write(&mut self, id: &str, target: Participant, v2: bool, stamp_ms: u64) -> Result<(), ErrorCode> {
        if v2 {
            return self.include(id, vec![target], stamp_ms);
        }
        let present = &self.by_id.get(id).ok_or(UNKNOWN_ID)?.participants;
        if present.contains(&target) { Ok(()) } else { Err(ErrorCode::INVALID_TXN_STATE) }
    }

    /// Adds those of `wanted` that are not participants yet.
    fn include(&mut self, id: &str, mut wanted: Vec<Participant>, stamp_ms: u64) -> Result<(), ErrorCode> {
        let present = &self.by_id.get(id).ok_or(UNKNOWN_ID)?.participants;
        wanted.retain(|participant| !present.contains(participant));
        if wanted.is_empty() {
            return Ok(());
        } else if present.len() + wanted.len() > PARTICIPANTS_MAX {
            return Err(ErrorCode::POLICY_VIOLATION);
        } else if !self.participants.has_capacity(family(id), wanted.len(), self.limits.participants) {
            return Err(AT_CAPACITY);
        }
        let add = |transaction: &mut Transaction| {
            for participant in wanted {
                transaction.add(participant, stamp_ms);
            }
            Ok(())
        };
        self.change(id, stamp_ms, add).map(drop)
    }

    fn check(&self, id: &str, sender: Producer) -> Result<(), ErrorCode> {
        self.by_id.get(id).ok_or(UNKNOWN_ID)?.check(sender)
    }

    /// Runs `change` on a transaction, and keeps the digest, the counts and the list of idle ids in step with it.
    fn change(
        &mut self,
        id: &str,
        stamp_ms: u64,
        change: impl FnOnce(&mut Transaction) -> Result<(), ErrorCode>,
    ) -> Result<TransactionReply, ErrorCode> {
        let mut transaction = self.remove(id).ok_or(UNKNOWN_ID)?;
        let reply = change(&mut transaction).map(|()| TransactionReply::Producer(transaction.producer));
        if reply.is_ok() {
            transaction.used_ms = stamp_ms;
            self.dirty.insert(id.to_owned());
        }
        self.insert(id, transaction);
        reply
    }

    fn insert(&mut self, id: &str, transaction: Transaction) {
        self.digest = self.digest.wrapping_add(transaction.hash(id));
        self.ids.resize(family(id), 0, weight(id));
        self.participants.resize(family(id), 0, transaction.participants.len());
        if !transaction.is_ongoing() {
            self.idle.insert((transaction.used_ms, id.to_owned()));
        }
        self.by_id.insert(id.to_owned(), transaction);
    }

    fn remove(&mut self, id: &str) -> Option<Transaction> {
        let (id, transaction) = self.by_id.remove_entry(id)?;
        self.digest = self.digest.wrapping_sub(transaction.hash(&id));
        self.ids.resize(family(&id), weight(&id), 0);
        self.participants.resize(family(&id), transaction.participants.len(), 0);
        self.idle.remove(&(transaction.used_ms, id));
        Some(transaction)
    }
}

/// Returns how much an id counts against the limit. A long one counts as several, so that the limit bounds the memory.
const fn weight(id: &str) -> usize {
    1 + id.len() / 64
}

/// The code at a shared limit. Producers retry it.
const AT_CAPACITY: ErrorCode = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
const UNKNOWN_ID: ErrorCode = ErrorCode::INVALID_PRODUCER_ID_MAPPING;
/// Kafka's default for `transactional.id.expiration.ms`.
pub(super) const IDLE_MS_MAX: u64 = 7 * 24 * 3_600_000;
const ID_BYTES_MAX: usize = 1024;
/// The maximum number of participants of one transaction. One entry writes all their markers.
const PARTICIPANTS_MAX: usize = 10_000;
