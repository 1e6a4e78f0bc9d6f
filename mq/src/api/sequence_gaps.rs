//! Tells a producer's passing gap in its sequence numbers from a permanent one, on one connection.
//!
//! A batch that is ahead usually follows one that has failed in a failover, and that its producer will resend. After
//! `OUT_OF_ORDER_SEQUENCE_NUMBER`, librdkafka would resend both in a new epoch, where the queue cannot recognise a copy
//! that it has stored meanwhile. So the batch gets an error that clients retry in the same epoch.
//!
//! A producer that has lost the earlier batch would retry until its timeout. So a batch is out of order once it has met
//! a gap [`RETRIES_MAX`] times in a row, without an earlier batch in between.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use super::errors::Rejection;
use crate::{Appended, QueueError, Sequence};

/// For each topic, partition and producer id, the earliest batch that waits behind a gap.
#[derive(Default)]
pub(super) struct SequenceGaps(Mutex<BTreeMap<(String, i32, i64), Waiting>>);

struct Waiting {
    sequence: Sequence,
    rejections: u8,
}

impl SequenceGaps {
    /// Notes the result of a batch, and returns the result for its producer.
    pub(super) fn review(
        &self,
        topic: &str,
        partition: i32,
        records: &[u8],
        result: Result<Appended, Rejection>,
    ) -> Result<Appended, Rejection> {
        let is_gap = result.as_ref().is_err_and(|error| *error == QueueError::SequenceGap.into());
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_gap && all.is_empty() {
            return result;
        }
        let Some(sequence) = Sequence::of_unchecked_batch(records) else { return result };
        let key = (topic.to_owned(), partition, sequence.producer_id);
        let rejections = match all.get(&key) {
            // A later batch waits for the same gap, and says nothing about it.
            Some(it)
                if result.is_err() && it.sequence.epoch == sequence.epoch && it.sequence.first < sequence.first =>
            {
                return result;
            }
            Some(it) if it.sequence == sequence => it.rejections,
            _ => 0,
        };
        if is_gap && rejections == RETRIES_MAX {
            return Err(QueueError::OutOfOrderSequence.into());
        }
        all.remove(&key);
        if is_gap {
            if all.len() == WAITING_MAX {
                all.pop_last();
            }
            all.insert(key, Waiting { sequence, rejections: rejections + 1 });
        }
        result
    }
}

/// How often a batch gets the error that clients retry.
const RETRIES_MAX: u8 = 5;
/// Bounds a connection's memory. A batch that is forgotten starts its count again.
const WAITING_MAX: usize = 256;
