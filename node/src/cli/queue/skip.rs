//! `triune consumer-group skip`: moves the record at which a consumer group is stuck to its dead-letter topic.
//!
//! The Kafka port serves the record. One etcd transaction then appends the letter and commits the next offset, if the
//! offset is still the one that was read. So the group may have members, and a letter never exists without its skip.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use triune_kv::internal::store::{OFFSET_PREFIX, QUEUE_PREFIX};
use triune_kv::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::request_op::Request;
use triune_kv::pb::etcdserverpb::response_op::Response;
use triune_kv::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use triune_mq::RawRecord;
use triune_mq::internal::{Setting, calls, dead_letter_topic};
use triune_mq::wire::{CreatableTopicConfig, ErrorCode};

use super::client::{Client, Partition, check, select_partitions};
use super::redrive;
use crate::cli::client::Target;

#[derive(Debug, Args)]
pub(super) struct Options {
    pub(super) group: String,
    /// The topic of the record
    #[arg(long)]
    topic: String,
    /// The partition in which the group is stuck
    #[arg(long, value_name = "NUMBER")]
    partition: u16,
    /// Fail unless the group's next record has this offset. Required if the group has no offset in the partition
    #[arg(long)]
    offset: Option<i64>,
}

pub(super) fn run(client: &mut Client, etcd: &Target, options: Options) -> anyhow::Result<String> {
    let Options { group, topic, partition, offset: wanted } = options;
    let index = select_partitions(&client.topic(&topic)?, Some(partition))?.start;
    let offset_key = Bytes::from(format!("{OFFSET_PREFIX}{group}/{topic}/{index}"));
    let committed = committed_offset(etcd, &offset_key).context("cannot read the group's offset")?;
    let Some(mut record) = first_record(client, &(topic.clone(), index), committed.unwrap_or(0))? else {
        bail!("the group {group} has no record left to read in partition {index} of {topic}");
    };
    let offset = record.offset;
    ensure!(wanted.is_none_or(|wanted| wanted == offset), "the next record of the group {group} has offset {offset}");
    // A mistyped group or topic has no offset either.
    ensure!(
        committed.is_some() || wanted.is_some(),
        "the group {group} has no offset in partition {index} of {topic}; to skip the first record, pass --offset {offset}"
    );
    let letters = dead_letter_topic(&group);
    create_dead_letter_topic(client, &letters)?;

    let next = offset + 1;
    let headers = [
        ("__dlq.errors.topic", topic.clone()),
        ("__dlq.errors.partition", index.to_string()),
        ("__dlq.errors.offset", offset.to_string()),
        ("__dlq.errors.group", group.clone()),
        // A consumer group does not count deliveries.
        ("__dlq.errors.delivery.count", "1".to_owned()),
        ("__dlq.errors.message", "Skipped with triune consumer-group skip.".to_owned()),
    ];
    record.headers.extend(headers.map(|(name, value)| (Bytes::from(name), Some(Bytes::from(value)))));
    let commit = PutRequest { key: offset_key.clone(), value: next.to_string().into(), ..Default::default() };
    let success = vec![step(append(&letters, record)), step(Request::RequestPut(commit))];
    let request = TxnRequest { compare: vec![offset_is(offset_key, committed)], success, failure: Vec::new() };
    let response = transact(etcd, request)
        .with_context(|| format!("cannot confirm the skip; before you retry, check that the offset is not {next}"))?;
    ensure!(response.succeeded, "the group {group} has moved meanwhile; nothing was changed");
    Ok(format!(
        "moved offset {offset} of partition {index} of {topic} to {letters}; group {group} continues at offset {next}\n\
         restart the partition's running consumer, unless it guards its commits with MQ.COMMIT ... IF"
    ))
}

fn committed_offset(etcd: &Target, key: &Bytes) -> anyhow::Result<Option<i64>> {
    let get = step(Request::RequestRange(RangeRequest { key: key.clone(), ..Default::default() }));
    let mut response = transact(etcd, TxnRequest { success: vec![get], ..Default::default() })?;
    let Some(Response::ResponseRange(found)) = response.responses.pop().and_then(|it| it.response) else {
        bail!("the response is missing the offset");
    };
    let Some(pair) = found.kvs.first() else { return Ok(None) };
    Ok(Some(str::from_utf8(&pair.value)?.parse()?))
}

/// Returns the first record from `offset` on that a `read_committed` consumer gets.
fn first_record(client: &mut Client, partition: &Partition, offset: i64) -> anyhow::Result<Option<RawRecord>> {
    let (topic, index) = partition;
    let mut unread = client.offsets(topic, *index..index + 1)?.pop().context("the response is missing a partition")?;
    unread.start = unread.start.max(offset);
    while !unread.is_empty() {
        let mut next_offset = unread.start;
        let fetched = client.fetch_committed(partition, unread.start)?;
        for batch in calls::committed_batches(fetched, &mut next_offset) {
            if let Some(record) = batch.records()?.into_iter().find(|record| record.offset >= unread.start) {
                return Ok(Some(record));
            }
        }
        // Compaction has removed the last records.
        if next_offset <= unread.start {
            break;
        }
        unread.start = next_offset;
    }
    Ok(None)
}

/// Creates the topic with the settings that it gets for a share group, or checks the existing one.
fn create_dead_letter_topic(client: &mut Client, name: &str) -> anyhow::Result<()> {
    let setting = Setting::TakesDeadLetters.name();
    if client.topic(name).is_ok() {
        return redrive::check_dead_letter_topic(client, name)
            .with_context(|| format!("cannot use {name}, which needs {setting}=true"));
    }
    let mut request = calls::create_retry_topic(name);
    for topic in &mut request.topics {
        topic.configs.push(CreatableTopicConfig { name: setting.into(), value: Some("true".into()) });
    }
    let results = client.call(&request)?.topics;
    for result in results.into_iter().filter(|result| result.error_code != ErrorCode::TOPIC_ALREADY_EXISTS) {
        check(result.error_code, result.error_message).with_context(|| format!("cannot create topic {name}"))?;
    }
    Ok(())
}

/// Builds the step that appends `record`. A reserved key cannot express a header without a name, an empty record key,
/// or a tombstone without a key. The first two are left out, and the last gets an empty value.
fn append(topic: &str, record: RawRecord) -> Request {
    let mut path = format!("{QUEUE_PREFIX}{topic}/");
    for (name, value) in record.headers.iter().filter(|(name, _)| !name.is_empty()) {
        path.push(';');
        path.extend(percent_encode(name, NON_ALPHANUMERIC));
        if let Some(value) = value {
            path.push('=');
            path.extend(percent_encode(value, NON_ALPHANUMERIC));
        }
    }
    path.push('/');
    let record_key = record.key.unwrap_or_default();
    let key = Bytes::from([path.as_bytes(), record_key.as_ref()].concat());
    if record.value.is_none() && !record_key.is_empty() {
        return Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() });
    }
    Request::RequestPut(PutRequest { key, value: record.value.unwrap_or_default(), ..Default::default() })
}

fn offset_is(key: Bytes, offset: Option<i64>) -> Compare {
    let (target, operand) = match offset {
        Some(offset) => (CompareTarget::Value, TargetUnion::Value(offset.to_string().into())),
        None => (CompareTarget::Version, TargetUnion::Version(0)),
    };
    let result = CompareResult::Equal.into();
    Compare { result, target: target.into(), key, range_end: Bytes::new(), target_union: Some(operand) }
}

const fn step(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Sends a transaction once, to the first member that is reachable.
fn transact(etcd: &Target, request: TxnRequest) -> anyhow::Result<TxnResponse> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (endpoint, channel) = etcd.connect_any().await?;
        match KvClient::new(channel).txn(request).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => bail!("{endpoint} returned {:?}: {}", status.code(), status.message()),
        }
    })
}
