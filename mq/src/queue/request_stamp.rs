//! Rejects a request that a later one of the same client may have overtaken.
//!
//! In Kafka only the coordinator serves a request, so one that is stuck at a former coordinator fails. Here any member
//! forwards it, however late. So requests name their subjects, such as one producer's transaction, and leave sequence
//! numbers on them. A request also says which number was the latest at some moment before its client could have
//! abandoned it. Whatever that client did next has a higher number, and the request is rejected if it finds one.
//!
//! A `RequestStamp` travels with the request through the log. Every replica calls `is_overtaken` before it applies the
//! request, and `sequence_request` if it does apply it.
//!
//! ```text
//! member A:  sees seq 7   ─ abort arrives ─ paused ······················ forwards it: seq 9 > 7, rejected
//! member B:                                    abort: seq 8 ─ next transaction begins: seq 9
//! ```
//! 1. A rejection changes nothing. A client that still waits retries the request, which has then seen the sequence
//!    number.
//! 2. The requests of one connection reach the log in order, so they do not reject each other.
//! 3. The oldest sequence numbers are evicted. A request that is older than all remaining ones is then rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};

use bytes::Bytes;
use prost::Message;
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::{Queue, rows};
use crate::tables;

/// Accompanies a client's request through the log. Subjects are hashes that the caller chooses.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RequestStamp {
    /// The latest sequence number at a moment when the client had not abandoned the request.
    #[prost(uint64, tag = "1")]
    pub seen: u64,
    /// A random number for the client's connection. Requests may share it only if each was applied or rejected before
    /// the next was sent.
    #[prost(fixed64, tag = "2")]
    pub connection: u64,
    /// The request is rejected if one of these subjects has a sequence number that it has not seen.
    #[prost(fixed64, repeated, tag = "3")]
    pub checked: Vec<u64>,
    /// The subjects that the request sequences unless it is rejected, whatever its result.
    #[prost(fixed64, repeated, tag = "4")]
    pub sequenced: Vec<u64>,
}

/// The last sequence number of each subject.
#[derive(Debug, Default)]
pub(super) struct RequestSeqs {
    by_subject: BTreeMap<u64, RequestSeq>,
    /// The subject of each sequence number, oldest first.
    by_number: BTreeMap<u64, u64>,
    dirty: BTreeSet<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct RequestSeq {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(fixed64, tag = "2")]
    connection: u64,
}

impl Queue {
    /// Returns the latest sequence number of this group.
    pub(crate) fn last_request_seq(&self) -> u64 {
        self.request_seqs.by_number.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// Returns whether the request must be rejected, because a later one may have been applied.
    pub(crate) fn is_overtaken(&self, stamp: &RequestStamp) -> bool {
        let RequestSeqs { by_subject, by_number, .. } = &self.request_seqs;
        // Only a full table has forgotten sequence numbers. They were all lower than its oldest one.
        let oldest = by_number.keys().next().filter(|_| by_number.len() >= SUBJECTS_MAX);
        stamp.checked.iter().any(|subject| match by_subject.get(subject) {
            Some(seq) => seq.number > stamp.seen && seq.connection != stamp.connection,
            // The subject may have had a sequence number that is forgotten. It was below `oldest`.
            None => oldest.is_some_and(|oldest| oldest - 1 > stamp.seen),
        })
    }

    /// Sets the sequence numbers of a request that is applied.
    pub(crate) fn sequence_request(&mut self, subjects: &[u64], connection: u64) {
        for &subject in subjects {
            let number = self.last_request_seq() + 1;
            self.add_to_digest([subject]);
            let RequestSeqs { by_subject, by_number, dirty } = &mut self.request_seqs;
            if let Some(old) = by_subject.insert(subject, RequestSeq { number, connection }) {
                by_number.remove(&old.number);
            }
            by_number.insert(number, subject);
            dirty.insert(subject);
            if by_number.len() > SUBJECTS_MAX
                && let Some((_, oldest)) = by_number.pop_first()
            {
                by_subject.remove(&oldest);
                dirty.insert(oldest);
            }
        }
    }
}

impl RequestSeqs {
    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = Self::default();
        let mut valid = true;
        view.scan(tables::TOTALS, (Included(&[KEY_PREFIX]), Excluded(&[KEY_PREFIX + 1])), &mut |key, row| {
            let subject = key.last_chunk().copied().map(u64::from_be_bytes);
            match subject.zip(RequestSeq::decode(row).ok()) {
                Some((subject, seq)) if seq.number > 0 => {
                    all.by_subject.insert(subject, seq);
                    all.by_number.insert(seq.number, subject);
                }
                _ => valid = false,
            }
            valid
        })?;
        if valid { Ok(all) } else { Err(rows::corrupt(tables::TOTALS)) }
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for subject in std::mem::take(&mut self.dirty) {
            let key = Bytes::from([&[KEY_PREFIX][..], &subject.to_be_bytes()].concat());
            batch.ops.push((tables::TOTALS, key, self.by_subject.get(&subject).map(rows::encode)));
        }
    }
}

const KEY_PREFIX: u8 = b'm';
/// The maximum number of sequence numbers that are remembered, in about 5 MB. It decides the result of entries, so it
/// is part of the log's format.
const SUBJECTS_MAX: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use triune_storage::{MemStore, OrderedStore as _};

    use super::*;

    #[test]
    fn an_unseen_seq_of_another_connection_rejects_a_request_even_after_it_is_forgotten() {
        let store = Arc::new(MemStore::new());
        let reload = |mut queue: Queue| {
            let mut batch = StoreBatch::default();
            queue.take_rows(&mut batch);
            store.commit(batch).unwrap();
            Queue::load(store.clone()).unwrap()
        };
        let rejects = |queue: &Queue, subject, seen, connection| {
            queue.is_overtaken(&RequestStamp { seen, connection, checked: vec![subject], sequenced: Vec::new() })
        };
        let mut queue = Queue::load(store.clone()).unwrap();
        queue.sequence_request(&[10, 11, 10], 1);
        queue = reload(queue);
        assert!(rejects(&queue, 10, 2, 2));
        for (subject, seen, connection) in [(10, 3, 2), (10, 0, 1), (11, 2, 2), (12, 0, 2)] {
            assert!(!rejects(&queue, subject, seen, connection));
        }
        queue.sequence_request(&(100..).take(SUBJECTS_MAX).collect::<Vec<_>>(), 1);
        queue = reload(queue);
        assert_eq!(
            (queue.last_request_seq(), queue.request_seqs.by_subject.len()),
            (SUBJECTS_MAX as u64 + 3, SUBJECTS_MAX)
        );
        assert!(rejects(&queue, 10, 2, 2) && !rejects(&queue, 10, 3, 2));
    }
}
