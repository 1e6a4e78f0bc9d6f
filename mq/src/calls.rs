//! Builds a client's requests, and reads its fetches. The typed client and the `triune` commands share this, and differ
//! in how they reach a member.

use bytes::Bytes;

use crate::names::{check_topic_name, retry_topic};
use crate::wire::{
    AlterableConfig, Api, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, DeleteRecordsPartition,
    DeleteRecordsRequest, DeleteRecordsTopic, FetchPartitionResponse, FetchRequest, FetchTopic,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, ListOffsetsPartition, ListOffsetsRequest,
    ListOffsetsTopic, MetadataRequest, MetadataRequestTopic, PartitionProduceData, ProduceRequest, TopicProduceData,
    Writer,
};
use crate::{BATCH_BYTES_DEFAULT, Batch, CommittedFilter, RawRecord, Sequence, Setting};

/// What a lookup does about a topic that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfMissing {
    /// Report that it is unknown.
    Fail,
    /// Create it, if the member's settings allow that.
    Create,
}

/// Encodes a request with its size, for a connection that has one request in flight at a time.
pub fn encode<A: Api>(request: &A, version: i16) -> Bytes {
    let mut writer = Writer::default();
    writer.request(version, 0, CLIENT_ID, request);
    writer.to_bytes()
}

/// Looks up one topic.
pub fn metadata(topic: &str, if_missing: IfMissing) -> MetadataRequest {
    let topics = Some(vec![MetadataRequestTopic { topic_id: 0, name: Some(topic.into()) }]);
    MetadataRequest { topics, allow_auto_topic_creation: if_missing == IfMissing::Create, ..Default::default() }
}

/// Finds the first offset from this time on in each partition, up to the oldest open transaction.
pub fn list_offsets(topic: &str, partitions: impl IntoIterator<Item = i32>, timestamp: i64) -> ListOffsetsRequest {
    let wanted = |partition_index| ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
    let topics =
        vec![ListOffsetsTopic { name: topic.into(), partitions: partitions.into_iter().map(wanted).collect() }];
    ListOffsetsRequest { timeout_ms: 0, replica_id: -1, isolation_level: READ_COMMITTED, topics }
}

/// Builds an idempotent producer's next batch for a partition, and moves `next` past it.
///
/// # Panics
/// If there are no records.
pub fn next_batch(partition: i32, records: &[RawRecord], next: &mut Sequence) -> PartitionProduceData {
    let batch = Batch::build(records, Some(*next));
    // Sequence numbers wrap around to 0.
    next.first = next.first.wrapping_add(records.len() as i32) & i32::MAX;
    PartitionProduceData { index: partition, records: batch.bytes().clone() }
}

/// Appends batches to one topic, with `acks=all`.
pub fn produce(topic: &str, partition_data: Vec<PartitionProduceData>) -> ProduceRequest {
    let topic_data = vec![TopicProduceData { topic_id: 0, name: topic.into(), partition_data }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 10_000, topic_data }
}

/// Returns an upper bound on the size of a record, wherever it is in its batch.
pub fn encoded_bytes_max(record: &RawRecord) -> usize {
    record.encoded_len() + DELTAS_BYTES_MAX
}

/// Reads with `read_committed`, and waits for the first record.
pub fn fetch(topics: Vec<FetchTopic>, max_wait_ms: i32) -> FetchRequest {
    FetchRequest { max_wait_ms, min_bytes: 1, isolation_level: READ_COMMITTED, topics, ..Default::default() }
}

/// Returns the batches of a [`fetch`] without markers and aborted ones, and moves `next_offset` past all of them. The
/// first batch may begin before the offset that was requested.
pub fn committed_batches(fetched: FetchPartitionResponse, next_offset: &mut i64) -> Vec<Batch> {
    let aborted = fetched.aborted_transactions.into_iter().flatten();
    let mut filter = CommittedFilter::new(aborted.map(|it| (it.producer_id, it.first_offset)));
    let mut batches = Vec::new();
    for batch in fetched.records.0.into_iter().flat_map(Batch::split) {
        *next_offset = batch.end_offset();
        if filter.accepts(&batch) {
            batches.push(batch);
        }
    }
    batches
}

/// Changes settings of one topic or group, either all or none.
pub fn alter_settings(resource_type: i8, name: &str, configs: Vec<AlterableConfig>) -> IncrementalAlterConfigsRequest {
    let resources = vec![IncrementalAlterConfigsResource { resource_type, resource_name: name.into(), configs }];
    IncrementalAlterConfigsRequest { resources, validate_only: false }
}

/// Deletes the records of a partition below `offset`.
pub fn delete_records(topic: &str, partition_index: i32, offset: i64) -> DeleteRecordsRequest {
    let partitions = vec![DeleteRecordsPartition { partition_index, offset }];
    DeleteRecordsRequest { topics: vec![DeleteRecordsTopic { name: topic.into(), partitions }], timeout_ms: 10_000 }
}

/// Turns a dead letter back into its record, and returns the retry topic through which its share group gets it again.
/// A record that is no dead letter or has no copy stays as it is, and the result is `None`.
pub fn restore_dead_letter(letter: &mut RawRecord) -> Option<String> {
    // The record may have had such headers too. Those of the letter come last.
    let header = |name: &str| {
        let (_, value) = letter.headers.iter().rfind(|(found, _)| found == name.as_bytes())?;
        str::from_utf8(value.as_deref()?).ok()
    };
    let topic = retry_topic(header("__dlq.errors.topic")?, header("__dlq.errors.group")?);
    // Anyone who may write to the topic can produce a letter. An invalid name must not block the letters after it.
    check_topic_name(&topic).ok()?;
    let is_copied = |(name, _): &(Bytes, _)| !name.starts_with(b"__dlq.errors.");
    if letter.key.is_none() && letter.value.is_none() && !letter.headers.iter().any(is_copied) {
        return None;
    }
    letter.headers.retain(is_copied);
    Some(topic)
}

/// Creates a retry topic that accepts and keeps each restored dead letter, whatever the defaults of the brokers are.
/// Compaction would reject jobs without a key, and remove those that share one. Retention could not wait for a share
/// group that has not found the topic yet.
pub fn create_retry_topic(name: &str) -> CreateTopicsRequest {
    let values = [
        (Setting::CleanupPolicy, "delete".into()),
        (Setting::RetentionMs, "-1".into()),
        (Setting::MaxMessageBytes, (2 * BATCH_BYTES_DEFAULT).to_string()),
    ];
    let configs = values.map(|(setting, text)| CreatableTopicConfig { name: setting.name().into(), value: Some(text) });
    let topic = CreatableTopic {
        name: name.into(),
        num_partitions: 1,
        replication_factor: -1,
        configs: configs.into(),
        ..Default::default()
    };
    CreateTopicsRequest { topics: vec![topic], ..Default::default() }
}

/// The timestamp with which [`list_offsets`] finds a partition's first offset.
pub const EARLIEST: i64 = -2;
/// The timestamp with which [`list_offsets`] finds a partition's end.
pub const LATEST: i64 = -1;
/// The maximum number of bytes of records in one Produce. It leaves headroom below the default limit of a batch. A
/// larger record is sent alone.
pub const PRODUCE_BYTES_MAX: usize = 1_000_000;
/// The `client.id`, by which a quota can select these clients.
const CLIENT_ID: &str = "triune";
const READ_COMMITTED: i8 = 1;
/// How much the varints of a record's timestamp, offset and length can grow if it is not the first of its batch.
const DELTAS_BYTES_MAX: usize = 9 + 4 + 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &'static str, value: &'static str) -> (Bytes, Option<Bytes>) {
        (name.into(), Some(value.into()))
    }

    fn letter_without_copy(topic: &'static str) -> RawRecord {
        let headers = vec![header("__dlq.errors.topic", topic), header("__dlq.errors.group", "workers")];
        RawRecord { headers, ..RawRecord::default() }
    }

    #[test]
    fn a_job_that_has_only_headers_is_restored() {
        let mut letter = letter_without_copy("jobs");
        assert_eq!(restore_dead_letter(&mut letter), None);

        letter.headers.insert(0, header("order", "42"));
        assert_eq!(restore_dead_letter(&mut letter).as_deref(), Some("jobs.retry.workers"));
        assert_eq!(letter.headers, [header("order", "42")]);
    }

    #[test]
    fn a_redriven_job_keeps_its_identity_and_never_expires() {
        let mut letter = RawRecord { value: Some("job".into()), ..letter_without_copy("jobs") };
        letter.headers.insert(0, header("triune-id", "7"));
        let topic = restore_dead_letter(&mut letter).unwrap();
        assert_eq!(letter.headers, [header("triune-id", "7")]);

        let configs = create_retry_topic(&topic).topics.remove(0).configs;
        assert!(configs.iter().any(|it| it.name == "retention.ms" && it.value.as_deref() == Some("-1")));
    }

    #[test]
    fn a_letter_that_names_an_invalid_topic_stays_as_it_is() {
        let original = RawRecord { value: Some("job".into()), ..letter_without_copy("not a topic") };
        let mut letter = original.clone();
        assert_eq!(restore_dead_letter(&mut letter), None);
        assert_eq!(letter, original);
    }
}
