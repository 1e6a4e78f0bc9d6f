//! One transactional id: its producer, and that producer's current or last transaction.
//!
//! `mod.rs` draws the states. A producer is an id with an epoch, and bumping the epoch fences the requests that still
//! have the old one. `v2` is version 2 of the protocol (KIP-890), in which every transaction bumps it.
//!
//! `coordinator.rs` calls it for each operation.

use std::collections::{BTreeMap, BTreeSet};

use super::participants::LocalState;
use crate::Marker;
use crate::branch::{Participant, Producer};
use crate::wire::{DecodeError, DescribedTransaction, ErrorCode, Reader, TopicPartitions, Wire, Writer, messages};

messages! {
    /// The row of one transactional id.
    pub(super) struct Transaction {
        producer: Producer,
        /// The producer id and epoch that this client had before the last new epoch, as long as it may not have learned
        /// of that epoch.
        previous: Producer,
        state: State,
        timeout_ms: i32,
        /// Counts the transactions of this id.
        number: u64,
        /// The log time at which the current or last transaction began, or -1 if there was none since `init`.
        started_ms: i64 = -1,
        /// The log time of the last change. An id that is unused for long is removed.
        used_ms: u64,
        /// Empty unless the transaction is ongoing.
        participants: BTreeSet<Participant>,
    }
}

/// What a transaction needs to send its markers.
pub(super) struct Scope<'a, 'b> {
    pub(super) id: &'a str,
    /// The partitions and consumer groups of this group, and its messages to the other groups.
    pub(super) local: &'a mut LocalState<'b>,
}

/// The state of a transaction. Clients see the names of the variants, which are Kafka's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Empty = 0,
    Ongoing = 1,
    CompleteCommit = 2,
    CompleteAbort = 3,
}

/// What the end of a transaction does to the producer's epoch.
#[derive(Clone, Copy, PartialEq)]
enum Epoch {
    Kept,
    Raised,
}

impl State {
    const fn complete(commit: bool) -> Self {
        if commit { Self::CompleteCommit } else { Self::CompleteAbort }
    }
}

impl Transaction {
    pub(super) fn is_ongoing(&self) -> bool {
        self.state == State::Ongoing
    }

    pub(super) const fn check(&self, sender: Producer) -> Result<(), ErrorCode> {
        if sender.id != self.producer.id {
            Err(ErrorCode::INVALID_PRODUCER_ID_MAPPING)
        } else if sender.epoch != self.producer.epoch {
            Err(ErrorCode::PRODUCER_FENCED)
        } else {
            Ok(())
        }
    }

    /// Aborts any open transaction and fences its producer.
    ///
    /// A new client sends no identity. A running one sends its own to recover from an error (KIP-360).
    pub(super) fn init(
        &mut self,
        scope: &mut Scope<'_, '_>,
        sender: Producer,
        timeout_ms: i32,
    ) -> Result<(), ErrorCode> {
        // A sender with the previous identity retries this request, or its transaction has timed out. The epoch was
        // bumped for it already, so it is not bumped again.
        if !self.is_previous(sender) {
            // An id of -1 means none: the client is new, or the transactional id is.
            let both_have_ids = sender.id >= 0 && self.producer.id >= 0;
            if both_have_ids && sender != self.producer {
                return Err(ErrorCode::PRODUCER_FENCED);
            }
            self.abort(scope, Epoch::Raised);
            self.previous = sender;
        }
        self.state = State::Empty;
        self.timeout_ms = timeout_ms;
        self.started_ms = -1;
        Ok(())
    }

    /// Adds a participant. The first one begins a transaction.
    pub(super) fn add(&mut self, participant: Participant, stamp_ms: u64) {
        if !self.is_ongoing() {
            self.state = State::Ongoing;
            self.started_ms = stamp_ms.cast_signed();
            self.previous = Producer::default();
            self.number += 1;
        }
        self.participants.insert(participant);
    }

    /// Commits or aborts. A retried request succeeds if it has the same outcome.
    pub(super) fn end(
        &mut self,
        scope: &mut Scope<'_, '_>,
        sender: Producer,
        commit: bool,
        v2: bool,
    ) -> Result<(), ErrorCode> {
        let is_repeated = v2 && self.is_previous(sender);
        if !is_repeated {
            self.check(sender)?;
            // In version 2, an abort needs no ongoing transaction: the client cannot know whether a Produce that failed
            // has begun one.
            if self.is_ongoing() || (v2 && !commit) {
                self.decide(scope, State::complete(commit), if v2 { Epoch::Raised } else { Epoch::Kept });
            } else if v2 {
                return Err(ErrorCode::INVALID_TXN_STATE);
            }
        }
        if self.state == State::complete(commit) { Ok(()) } else { Err(ErrorCode::INVALID_TXN_STATE) }
    }

    /// Aborts, and also succeeds if no transaction is ongoing or if it has timed out.
    pub(super) fn cancel(&mut self, scope: &mut Scope<'_, '_>, sender: Producer) -> Result<(), ErrorCode> {
        // After a timeout, the producer requests the new epoch with `init`.
        let has_timed_out = self.is_previous(sender) && self.state == State::CompleteAbort;
        if !has_timed_out {
            self.check(sender)?;
            self.abort(scope, Epoch::Kept);
        }
        Ok(())
    }

    /// Aborts the transaction `number` after its timeout. The new epoch keeps the producer from committing the rest of
    /// it as a new one.
    pub(super) fn expire(&mut self, scope: &mut Scope<'_, '_>, number: u64) -> Result<(), ErrorCode> {
        if !self.is_ongoing() || number != self.number {
            return Err(ErrorCode::INVALID_TXN_STATE);
        }
        self.abort(scope, Epoch::Raised);
        Ok(())
    }

    pub(super) fn describe(&self, transactional_id: String) -> DescribedTransaction {
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for participant in &self.participants {
            if let Participant::Partition(topic, index) = participant {
                topics.entry(topic).or_default().push(*index);
            }
        }
        DescribedTransaction {
            error_code: ErrorCode::NONE,
            transactional_id,
            transaction_state: format!("{:?}", self.state),
            transaction_timeout_ms: self.timeout_ms,
            transaction_start_time_ms: self.started_ms,
            producer_id: self.producer.id,
            producer_epoch: self.producer.epoch,
            topics: topics
                .into_iter()
                .map(|(name, partitions)| TopicPartitions { name: name.clone(), partitions })
                .collect(),
        }
    }

    /// Returns the row's part of the digest. Participants are only counted, to take constant time: their markers enter
    /// the queue's digest.
    pub(super) fn hash(&self, id: &str) -> u64 {
        let Producer { id: producer_id, epoch } = self.producer;
        let words = [
            producer_id as u64,
            epoch as u64,
            self.state as u64,
            self.number,
            self.used_ms,
            self.participants.len() as u64,
        ];
        crc32c::crc32c_append(crc32c::crc32c(id.as_bytes()), words.map(u64::to_be_bytes).as_flattened()).into()
    }

    /// Whether the sender still has the identity from before the last new epoch.
    fn is_previous(&self, sender: Producer) -> bool {
        sender.id >= 0 && sender == self.previous
    }

    fn abort(&mut self, scope: &mut Scope<'_, '_>, epoch: Epoch) {
        self.decide(scope, State::CompleteAbort, epoch);
    }

    /// Ends the transaction in the state `outcome`, and writes the marker to all its participants.
    fn decide(&mut self, scope: &mut Scope<'_, '_>, outcome: State, epoch: Epoch) {
        self.state = outcome;
        if epoch == Epoch::Raised {
            self.previous = self.producer;
            self.producer.epoch += 1;
        }
        let commit = self.state == State::CompleteCommit;
        let marker = Marker { producer_id: self.producer.id, epoch: self.producer.epoch, commit };
        scope.local.write_markers(scope.id, marker, std::mem::take(&mut self.participants));

        // A new transactional id has no producer id yet (-1). An old one needs another when its epochs run out: the
        // highest is reserved for the last marker of a producer id.
        if self.producer.id < 0 || self.producer.epoch == i16::MAX {
            self.producer = Producer { id: scope.local.queue.init_producer(), epoch: 0 };
        }
    }
}

impl Wire for State {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let number: i8 = reader.read()?;
        let all = [Self::Empty, Self::Ongoing, Self::CompleteCommit, Self::CompleteAbort];
        all.into_iter().find(|state| *state as i8 == number).ok_or(DecodeError::Malformed("unknown transaction state"))
    }

    fn encode(&self, writer: &mut Writer) {
        (*self as i8).encode(writer);
    }
}
