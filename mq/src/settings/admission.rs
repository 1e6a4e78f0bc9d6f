//! Applies the topic settings that take too long for the state machine, because they decompress or compress records.
//!
//! The Kafka port does this on another thread, before it logs a producer's batch.

use super::{Setting, Settings};
use crate::batch::Rejected;
use crate::{Batch, Compression, INFLATED_BYTES_MAX};

/// Applies a topic's `compression.type`, `message.timestamp.before.max.ms` and `max.decompressed.message.bytes`.
///
/// [`Queue::append`](crate::Queue::append) applies the other settings. It never looks inside a compressed batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admission<'a> {
    /// The settings of the batch's topic.
    pub settings: &'a Settings,
    /// The wall-clock time.
    pub now_ms: u64,
}

impl Admission<'_> {
    /// Returns false if [`Admission::admit`] would return the batch unchanged. It takes constant time.
    pub(crate) fn concerns(self, batch: &Batch) -> bool {
        self.is_too_large(batch) || self.other_codec(batch).is_some() || self.limits_records(batch)
    }

    /// Returns the batch to append in place of a producer's.
    ///
    /// If the settings reject it, that is only its header. Append it anyway: it may be a duplicate of a stored batch,
    /// and then its producer must learn that instead of the error.
    pub(crate) fn admit(self, batch: &Batch) -> Batch {
        self.try_admit(batch).unwrap_or_else(|reason| batch.rejected(reason))
    }

    fn try_admit(self, batch: &Batch) -> Result<Batch, Rejected> {
        let codec = self.other_codec(batch);
        if self.is_too_large(batch) {
            return Err(Rejected::TooLarge);
        } else if codec.is_none() && !self.limits_records(batch) {
            return Ok(batch.clone());
        }

        // Parsing has decompressed the batch before, so only its size can make this fail.
        let inflated = batch.view().inflate().or(Err(Rejected::TooLarge))?;
        for record in inflated.records().flatten() {
            if record.encoded.len() > self.record_bytes_max(batch) {
                return Err(Rejected::RecordTooLarge);
            } else if self.settings.timestamp_fault(record.timestamp_ms, self.now_ms) == Some(Rejected::TooOld.error())
            {
                return Err(Rejected::TooOld);
            }
        }

        let batch = codec.map_or_else(|| batch.clone(), |codec| inflated.recompress(codec, self.level(codec)));
        if self.is_too_large(&batch) { Err(Rejected::TooLarge) } else { Ok(batch) }
    }

    /// Whether the batch exceeds `max.message.bytes`. The queue checks that too, but only after the batch is in the
    /// log.
    fn is_too_large(self, batch: &Batch) -> bool {
        batch.bytes().len() as i64 > self.settings.get(Setting::MaxMessageBytes)
    }

    /// Returns the codec that the topic demands, unless the batch has it. The setting's value 0 keeps the producer's.
    fn other_codec(self, batch: &Batch) -> Option<Compression> {
        let index = self.settings.get(Setting::CompressionType);
        Compression::ALL.into_iter().find(|codec| *codec as i64 + 1 == index && *codec != batch.compression())
    }

    /// Whether a setting can reject a single record, so that the records must be read.
    fn limits_records(self, batch: &Batch) -> bool {
        self.settings.get(Setting::TimestampBeforeMaxMs) < i64::MAX || self.record_bytes_max(batch) < INFLATED_BYTES_MAX
    }

    fn record_bytes_max(self, batch: &Batch) -> usize {
        match batch.compression() {
            Compression::None => usize::MAX,
            _ => self.settings.get(Setting::MaxDecompressedBytes) as usize,
        }
    }

    /// Returns the level of compression, or `None` for the codec's default.
    fn level(self, codec: Compression) -> Option<i32> {
        match codec {
            // -1 selects the default.
            Compression::Gzip => Some(self.settings.get(Setting::GzipLevel) as i32).filter(|level| *level > 0),
            // Higher levels take seconds for a large batch.
            Compression::Zstd => Some(self.settings.get(Setting::ZstdLevel).min(12) as i32),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use triune_storage::MemStore;

    use super::*;
    use crate::{Append, NewTopic, Queue, QueueError, RawRecord, Sequence};

    fn settings(values: &[(Setting, &str)]) -> Settings {
        Settings::default().with(&Vec::from_iter(values.iter().map(|(setting, text)| setting.set(text).unwrap())))
    }

    /// Two records of 1,000 bytes with keys, of which the second has this timestamp.
    fn batch(first: i32, timestamp_ms: i64, codec: Compression) -> Batch {
        let record = |timestamp_ms| RawRecord { timestamp_ms, key: Some("k".into()), ..RawRecord::new(vec![7; 1_000]) };
        let sequence = Some(Sequence { producer_id: 0, epoch: 0, first });
        Batch::build(&[record(10_000), record(timestamp_ms)], sequence).compress(codec).unwrap()
    }

    /// Returns the result of appending each batch to a new topic, at its time.
    fn append<const N: usize>(settings: &Settings, batches: [(Batch, u64); N]) -> [Result<i64, QueueError>; N] {
        let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
        queue.create_topic(&NewTopic { settings: settings.clone(), ..NewTopic::new("t", 1) }, 0).unwrap();
        queue.init_producer();
        batches.map(|(batch, now_ms)| {
            let admission = Admission { settings, now_ms };
            assert!(admission.concerns(&batch) || admission.admit(&batch) == batch);
            let append = Append { topic: "t".into(), partition: 0, batch: admission.admit(&batch) };
            Ok(queue.append(&append, now_ms)?.base_offset)
        })
    }

    #[test]
    fn any_codec_becomes_the_topics_and_keeps_its_records_and_sequence() {
        for (name, wanted) in ["uncompressed", "gzip", "snappy", "lz4", "zstd"].into_iter().zip(Compression::ALL) {
            let settings = &settings(&[(Setting::CompressionType, name), (Setting::CleanupPolicy, "compact")]);
            for sent in Compression::ALL.map(|codec| batch(0, 5, codec)) {
                let stored = Admission { settings, now_ms: 0 }.admit(&sent);
                assert_eq!((stored.compression(), stored.records()), (wanted, sent.records()));
                assert!(Batch::parse(stored.bytes().clone()).is_ok());
                assert_eq!(append(settings, [(sent.clone(), 0), (sent, 0)]), [Ok(0), Ok(0)]);
            }
        }
    }

    #[test]
    fn an_old_record_is_rejected_unless_its_batch_is_already_stored() {
        let settings = &settings(&[(Setting::TimestampBeforeMaxMs, "1000")]);
        let at = |first, timestamp_ms| batch(first, timestamp_ms, Compression::Lz4);
        let batches = [(at(0, 8_999), 10_000), (at(0, 9_000), 10_000), (at(0, 9_000), 99_000), (at(2, -1), 10_000)];
        assert_eq!(append(settings, batches), [Err(QueueError::TimestampTooOld), Ok(0), Ok(0), Ok(2)]);
    }

    #[test]
    fn sizes_are_limited_before_and_after_compression() {
        let outcome = |values: &[(Setting, &str)], codec| append(&settings(values), [(batch(0, 5, codec), 0)])[0];
        let small = (Setting::MaxMessageBytes, "1000");
        let too_large = Err(QueueError::RecordTooLarge);
        assert_eq!(outcome(&[small], Compression::Gzip), Ok(0));
        let changes =
            [[small, (Setting::CompressionType, "uncompressed")], [small, (Setting::CompressionType, "gzip")]];
        assert_eq!(outcome(&changes[0], Compression::Gzip), too_large);
        assert_eq!(outcome(&changes[1], Compression::None), too_large);
        let record_limit = &[(Setting::MaxDecompressedBytes, "1000")];
        assert_eq!(outcome(record_limit, Compression::None), Ok(0));
        assert_eq!(outcome(record_limit, Compression::Gzip), Err(QueueError::DecompressedTooLarge));
    }
}
