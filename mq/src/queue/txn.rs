//! The queue's part of a transaction over several stores: records that are appended all together or not at all.
//!
//! This is not a Kafka transaction. Each record becomes an ordinary batch, and there are no markers.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::{Appended, Queue};
use crate::batch::HEADER_BYTES;
use crate::{Batch, NewTopic, QueueError, Record, Setting, Settings, TxnError};

/// Two lists of records, of which the transaction's compares select one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Txn {
    /// Appended if the compares hold.
    #[prost(message, repeated, tag = "1")]
    pub success: Vec<Publish>,
    /// Appended otherwise.
    #[prost(message, repeated, tag = "2")]
    pub failure: Vec<Publish>,
    /// The number of partitions for each topic that the transaction creates.
    #[prost(int32, tag = "3")]
    pub partitions_default: i32,
    /// For the same topics. See [`Settings::with_retention_default`].
    #[prost(sint64, optional, tag = "4")]
    pub retention_ms_default: Option<i64>,
}

/// One record of a [`Txn`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Publish {
    /// It is created if it does not exist.
    #[prost(string, tag = "1")]
    pub topic: String,
    /// If `None`, the key's hash decides, and records without a key take turns.
    #[prost(int32, optional, tag = "2")]
    pub partition: Option<i32>,
    /// `None` is Kafka's null key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub key: Option<Bytes>,
    /// Together with the key it must fit into one batch.
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
}

impl Queue {
    /// Checks that the branch selected by `held` can run.
    ///
    /// # Errors
    /// If a topic cannot be created, a partition does not exist or its topic rejects a record.
    pub fn check_txn(&self, txn: &Txn, held: bool) -> Result<(), TxnError> {
        let mut created = BTreeSet::new();
        txn.branch(held).iter().try_for_each(|step| {
            let checked = self.check_step(step, txn.partitions_default, &mut created);
            checked.map_err(|error| TxnError { topic: step.topic.clone(), error })
        })
    }

    /// Appends the branch's records with the time of day at `now_ms`. `seed` is for [`Queue::create_topic`].
    ///
    /// # Panics
    /// May panic if [`Queue::check_txn`] rejects the branch.
    pub fn execute_txn(&mut self, txn: &Txn, held: bool, now_ms: u64, seed: u64) -> Vec<Appended> {
        let day_ms = self.day_ms(now_ms);
        let publish = |step| self.publish(step, txn, day_ms, seed).expect("the branch was checked");
        txn.branch(held).iter().map(publish).collect()
    }

    fn check_step<'a>(
        &self,
        step: &'a Publish,
        partitions_default: i32,
        created: &mut BTreeSet<&'a str>,
    ) -> Result<(), QueueError> {
        let existing = self.topics.get(&step.topic).map(|topic| topic.partitions);
        let defaults = Settings::default();
        let settings = self.topics.get(&step.topic).map_or(&defaults, |topic| &topic.settings);
        let target = self.topics.get(&step.topic).and_then(|topic| self.topics.target_of(topic));
        let settings = [settings, target.map_or(settings, |target| &target.settings)];
        let bytes = (HEADER_BYTES + step.record(0).encoded_len()) as i64;
        let reserved = created.len() as i32 * partitions_default;
        if existing.is_none() && created.insert(&step.topic) {
            self.topics.check_new(&step.topic, partitions_default, reserved)?;
            self.check_copies(&step.topic, created.len())?;
        }
        if step.partition.is_some_and(|index| !(0..existing.unwrap_or(partitions_default)).contains(&index)) {
            Err(QueueError::UnknownTopicOrPartition)
        } else if !self.holds(step) {
            Err(QueueError::OutsideFirstShard)
        } else if settings.iter().any(|settings| bytes > settings.get(Setting::MaxMessageBytes)) {
            Err(QueueError::RecordTooLarge)
        } else if step.key.is_none() && settings.iter().any(|settings| settings.compacts()) {
            Err(QueueError::KeyRequired)
        } else {
            Ok(())
        }
    }

    /// A step without a partition needs all of them, so that success does not depend on its key.
    fn holds(&self, step: &Publish) -> bool {
        // The first two partitions of a spread topic are in different shards.
        let partitions = step.partition.map_or([0, 1], |index| [index; 2]);
        partitions.iter().all(|index| self.check_held(&step.topic, *index) != Err(QueueError::OtherShard))
    }

    fn publish(&mut self, step: &Publish, txn: &Txn, now_ms: u64, seed: u64) -> Result<Appended, QueueError> {
        if self.topics.get(&step.topic).is_none() {
            let mut topic = NewTopic::new(&step.topic, txn.partitions_default);
            topic.settings = topic.settings.with_retention_default(txn.retention_ms_default);
            if let Some(shard) = self.totals.shard {
                topic.settings = topic.settings.pinned(shard.index.into());
            }
            self.create_topic(&topic, seed)?;
        }
        let index = match step.partition {
            Some(index) => index,
            None => self.topics.choose_partition(&step.topic, step.key.as_deref())?,
        };
        let id = self.topics.partition(&step.topic, index)?;
        let append_time_ms = self.topics.get(&step.topic).and_then(|topic| topic.settings.append_time(now_ms));
        Ok(self.push_at(id, Batch::build(&[step.record(now_ms.cast_signed())], None).view(), append_time_ms))
    }
}

impl Txn {
    fn branch(&self, held: bool) -> &[Publish] {
        if held { &self.success } else { &self.failure }
    }
}

impl Publish {
    fn record(&self, timestamp_ms: i64) -> Record {
        Record { timestamp_ms, key: self.key.clone(), value: Some(self.value.clone()), ..Record::default() }
    }
}
