//! The replicated state of all transactional ids: checks requests, keeps the limits, and removes unused ids.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::op::{Action, Answer, Op, Producer, Query, Sender};
use super::participants::{Participant, Participants};
use super::state::Transaction;
use crate::wire::{
    DecodeError, DescribedTransaction, ErrorCode, ListedTransaction, OffsetCommitRequest, TopicPartitions, from_stored,
    to_stored,
};
use crate::{Append, Appended, QueueError, group};

/// Holds the transactions. Replicas that apply the same operations in the same order are equal.
#[derive(Debug, Default, PartialEq)]
pub struct Coordinator {
    pub(super) by_id: BTreeMap<String, Transaction>,
    /// The ids without an ongoing transaction, by the time of their last use.
    idle: BTreeSet<(u64, String)>,
    participants: usize,
    digest: u64,
    dirty: BTreeSet<String>,
}

impl Coordinator {
    /// Applies a logged operation. At the leader, call [`Timers::follow`](super::Timers::follow) afterwards.
    pub fn apply(&mut self, all: &mut Participants<'_>, op: &Op) -> Answer {
        self.try_apply(all, op).unwrap_or_else(Answer::Failed)
    }

    /// Appends a batch of a request with a transactional id. The leader's timers must follow this too.
    ///
    /// # Errors
    /// As [`Queue::append`](crate::Queue::append), or if the batch is not part of the id's ongoing transaction.
    pub fn append(
        &mut self,
        all: &mut Participants<'_>,
        sender: &Sender,
        append: &Append,
    ) -> Result<Appended, QueueError> {
        let Some(sequence) = append.batch.transaction() else { return all.queue.append(append, all.stamp_ms) };
        if !all.queue.has_partition(&append.topic, append.partition) {
            return Err(QueueError::UnknownTopicOrPartition);
        }
        let (id, producer) = (&sender.transactional_id, Producer { id: sequence.producer_id, epoch: sequence.epoch });
        let partition = Participant::Partition(append.topic.clone(), append.partition);
        let admitted =
            self.check(id, producer).and_then(|()| self.include(id, vec![partition], sender.v2, all.stamp_ms));
        admitted.map_err(|code| match code {
            ErrorCode::PRODUCER_FENCED => QueueError::StaleProducerEpoch,
            code => QueueError::Transaction(code),
        })?;
        all.queue.append_admitted(append, all.stamp_ms)
    }

    /// Takes time in proportion to the answer, or to all ids for [`Query::List`].
    pub fn read(&self, query: Query) -> Answer {
        match query {
            Query::Describe(ids) => {
                let error_code = ErrorCode::TRANSACTIONAL_ID_NOT_FOUND;
                let described = ids.into_iter().map(|transactional_id| match self.by_id.get(&transactional_id) {
                    Some(transaction) => transaction.describe(transactional_id),
                    None => DescribedTransaction { error_code, transactional_id, ..Default::default() },
                });
                Answer::Described(described.collect())
            }
            Query::List(before_ms) => {
                let selected = self.by_id.iter().filter(|(_, transaction)| transaction.started_ms < before_ms);
                let listed = selected.map(|(id, transaction)| ListedTransaction {
                    transactional_id: id.clone(),
                    producer_id: transaction.producer.id,
                    transaction_state: format!("{:?}", transaction.state),
                });
                Answer::Listed(listed.collect())
            }
        }
    }

    /// Returns the rows that changed since the last call. `None` deletes a row.
    pub fn take_rows(&mut self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        std::mem::take(&mut self.dirty).into_iter().map(|id| {
            let row = self.by_id.get(&id).map(to_stored);
            (id.into(), row)
        })
    }

    /// Adds a stored row to a new coordinator.
    ///
    /// # Errors
    /// If the row is damaged or was written by a newer version.
    pub fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let id = str::from_utf8(key).or(Err(DecodeError::Malformed("not a transactional id")))?;
        self.insert(id, from_stored(Bytes::copy_from_slice(value))?);
        Ok(())
    }

    /// Returns a checksum of the state, which is 0 without transactional ids.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    fn try_apply(&mut self, all: &mut Participants<'_>, op: &Op) -> Result<Answer, ErrorCode> {
        let (id, sender, stamp_ms) = (&op.transactional_id, op.producer, all.stamp_ms);
        match &op.action {
            Action::Init { timeout_ms } => {
                self.create(id, *timeout_ms, stamp_ms)?;
                self.change(id, stamp_ms, |transaction| transaction.init(all, sender, *timeout_ms))
            }
            Action::AddPartitions(topics) => self.add_partitions(all, op, topics),
            Action::AddGroup(group_id) => {
                self.include_group(op, group_id, true, stamp_ms).map(|()| Answer::Producer(sender))
            }
            Action::CommitOffsets(request) => self.commit_offsets(all, op, request),
            Action::End { commit } => {
                self.change(id, stamp_ms, |transaction| transaction.end(all, sender, *commit, op.v2))
            }
            Action::Expire { number } => self.change(id, stamp_ms, |transaction| transaction.expire(all, *number)),
        }
    }

    /// Creates the id unless it exists. Removing up to two unused ids keeps up with that, so it needs no timer.
    fn create(&mut self, id: &str, timeout_ms: i32, stamp_ms: u64) -> Result<(), ErrorCode> {
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(ErrorCode::INVALID_REQUEST);
        } else if !(1..=TIMEOUT_MS_MAX).contains(&timeout_ms) {
            return Err(ErrorCode::INVALID_TRANSACTION_TIMEOUT);
        } else if self.by_id.contains_key(id) {
            return Ok(());
        }
        for (used_ms, oldest) in self.idle.iter().take(2).cloned().collect::<Vec<_>>() {
            // Even a full table keeps the ids of producers that are at work.
            let idle_ms_max = if self.by_id.len() >= IDS_MAX { TIMEOUT_MS_MAX as u64 } else { IDLE_MS_MAX };
            if stamp_ms.saturating_sub(used_ms) >= idle_ms_max {
                self.remove(&oldest);
                self.dirty.insert(oldest);
            }
        }
        if self.by_id.len() >= IDS_MAX {
            return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE);
        }
        self.insert(id, Transaction::default());
        Ok(())
    }

    fn add_partitions(
        &mut self,
        all: &Participants<'_>,
        op: &Op,
        topics: &[TopicPartitions],
    ) -> Result<Answer, ErrorCode> {
        let named = || topics.iter().flat_map(|topic| topic.partitions.iter().map(|index| (&topic.name, *index)));
        let code = if named().all(|(topic, index)| all.queue.has_partition(topic, index)) {
            self.check(&op.transactional_id, op.producer)?;
            let partitions = named().map(|(topic, index)| Participant::Partition(topic.clone(), index));
            self.include(&op.transactional_id, partitions.collect(), true, all.stamp_ms)?;
            ErrorCode::NONE
        } else {
            ErrorCode::OPERATION_NOT_ATTEMPTED
        };
        let outcome = |topic: &str, index| {
            if all.queue.has_partition(topic, index) { code } else { ErrorCode::UNKNOWN_TOPIC_OR_PARTITION }
        };
        Ok(Answer::Partitions(TopicPartitions::results(topics, outcome)))
    }

    fn commit_offsets(
        &mut self,
        all: &mut Participants<'_>,
        op: &Op,
        request: &OffsetCommitRequest,
    ) -> Result<Answer, ErrorCode> {
        self.include_group(op, &request.group_id, op.v2, all.stamp_ms)?;
        let exists = |topic: &str, index| all.queue.has_partition(topic, index);
        Ok(Answer::Partitions(all.groups.commit_pending(all.stamp_ms, request, op.producer.id, &exists)))
    }

    fn include_group(&mut self, op: &Op, group_id: &str, may_add: bool, stamp_ms: u64) -> Result<(), ErrorCode> {
        group::check_id(group_id)?;
        self.check(&op.transactional_id, op.producer)?;
        self.include(&op.transactional_id, vec![Participant::Group(group_id.into())], may_add, stamp_ms)
    }

    /// Succeeds if all of `wanted` are participants afterwards.
    fn include(
        &mut self,
        id: &str,
        mut wanted: Vec<Participant>,
        may_add: bool,
        stamp_ms: u64,
    ) -> Result<(), ErrorCode> {
        let present = &self.by_id.get(id).ok_or(UNKNOWN_ID)?.participants;
        wanted.retain(|participant| !present.contains(participant));
        // A quarter of all places is reserved for small transactions.
        let reserved = if present.len() + wanted.len() > PARTICIPANTS_MAX / 100 { ALL_PARTICIPANTS_MAX / 4 } else { 0 };
        if wanted.is_empty() {
            return Ok(());
        } else if !may_add {
            return Err(ErrorCode::INVALID_TXN_STATE);
        } else if present.len() + wanted.len() > PARTICIPANTS_MAX
            || self.participants + wanted.len() + reserved > ALL_PARTICIPANTS_MAX
        {
            return Err(ErrorCode::POLICY_VIOLATION);
        }
        let add = |transaction: &mut Transaction| {
            wanted.into_iter().for_each(|participant| transaction.add(participant, stamp_ms));
            Ok(())
        };
        self.change(id, stamp_ms, add).map(drop)
    }

    fn check(&self, id: &str, sender: Producer) -> Result<(), ErrorCode> {
        self.by_id.get(id).ok_or(UNKNOWN_ID)?.check(sender)
    }

    fn change(
        &mut self,
        id: &str,
        stamp_ms: u64,
        change: impl FnOnce(&mut Transaction) -> Result<(), ErrorCode>,
    ) -> Result<Answer, ErrorCode> {
        let mut transaction = self.remove(id).ok_or(UNKNOWN_ID)?;
        let answer = change(&mut transaction).map(|()| Answer::Producer(transaction.producer));
        if answer.is_ok() {
            transaction.used_ms = stamp_ms;
            self.dirty.insert(id.to_owned());
        }
        self.insert(id, transaction);
        answer
    }

    fn insert(&mut self, id: &str, transaction: Transaction) {
        self.digest = self.digest.wrapping_add(transaction.hash(id));
        self.participants += transaction.participants.len();
        if !transaction.is_ongoing() {
            self.idle.insert((transaction.used_ms, id.to_owned()));
        }
        self.by_id.insert(id.to_owned(), transaction);
    }

    fn remove(&mut self, id: &str) -> Option<Transaction> {
        let (id, transaction) = self.by_id.remove_entry(id)?;
        self.digest = self.digest.wrapping_sub(transaction.hash(&id));
        self.participants -= transaction.participants.len();
        self.idle.remove(&(transaction.used_ms, id));
        Some(transaction)
    }
}

const UNKNOWN_ID: ErrorCode = ErrorCode::INVALID_PRODUCER_ID_MAPPING;
/// Kafka's default for `transaction.max.timeout.ms`.
const TIMEOUT_MS_MAX: i32 = 900_000;
/// Kafka's default for `transactional.id.expiration.ms`.
pub(super) const IDLE_MS_MAX: u64 = 7 * 24 * 3_600_000;
const ID_BYTES_MAX: usize = 1024;
const IDS_MAX: usize = 100_000;
/// One entry writes all markers of a transaction.
const PARTICIPANTS_MAX: usize = 10_000;
const ALL_PARTICIPANTS_MAX: usize = 250_000;
