//! `triune topic redrive`: sends dead letters back to their share groups, as the typed client's `redrive` does.
//!
//! A letter is deleted only after its record is stored again. So an interrupted run can repeat a job, but cannot lose
//! one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context as _, ensure};
use triune_mq::internal::Setting;
use triune_mq::internal::calls::{self, PRODUCE_BYTES_MAX};
use triune_mq::wire::{ErrorCode, PartitionProduceData, RESOURCE_TOPIC};
use triune_mq::{Batch, RawRecord};

use super::client::{Client, Partition, check, select_partitions};
use super::{produce, settings};

/// How many letters were sent again, and how many had no copy of their record.
#[derive(Default)]
struct Totals {
    sent: usize,
    kept: usize,
    retry_topics: BTreeSet<String>,
}

pub(super) fn run(client: &mut Client, topic: &str) -> anyhow::Result<String> {
    let partitions = select_partitions(&client.topic(topic)?, None)?;
    check_dead_letter_topic(client, topic)?;

    let mut totals = Totals::default();
    for (index, stored) in partitions.clone().zip(client.offsets(topic, partitions)?) {
        redrive(client, &(topic.into(), index), stored, &mut totals)
            .with_context(|| format!("stopped after {} dead letters; run the command again", totals.sent))?;
    }
    let kept = if totals.kept == 0 { String::new() } else { format!("; kept without a copy: {}", totals.kept) };
    let mut lines = vec![format!("dead letters sent again: {}{kept}", totals.sent)];
    lines
        .extend(totals.retry_topics.iter().map(|it| format!("they wait in {it}; a Kafka client must subscribe to it")));
    Ok(lines.join("\n"))
}

/// Fails unless the topic exists and is enabled for dead letters.
pub(super) fn check_dead_letter_topic(client: &mut Client, topic: &str) -> anyhow::Result<()> {
    let configs = settings::read(client, RESOURCE_TOPIC, topic).with_context(|| format!("topic {topic}"))?;
    let is_enabled = configs.iter().find(|it| it.name == Setting::TakesDeadLetters.name());
    ensure!(is_enabled.is_some_and(|it| it.value.as_deref() == Some("true")), "{topic} is not a dead-letter topic");
    Ok(())
}

fn redrive(
    client: &mut Client,
    partition: &Partition,
    mut unread: Range<i64>,
    totals: &mut Totals,
) -> anyhow::Result<()> {
    let (topic, index) = partition;
    while !unread.is_empty() {
        let mut next_offset = unread.start;
        let fetched = client.fetch_committed(partition, unread.start)?;
        let mut by_target = BTreeMap::<_, Vec<_>>::new();
        for batch in calls::committed_batches(fetched, &mut next_offset) {
            for mut letter in batch.records()?.into_iter().filter(|letter| unread.contains(&letter.offset)) {
                letter.timestamp_ms = produce::now_ms();
                by_target.entry(calls::restore_dead_letter(&mut letter)).or_default().push(letter);
            }
        }
        // Compaction has removed the last records.
        if next_offset == unread.start {
            break;
        }
        for (retry_topic, records) in by_target {
            // Only a prefix can be deleted, so a letter that cannot be restored is appended again.
            append(client, retry_topic.as_deref().unwrap_or(topic), &records)?;
            let total = if retry_topic.is_some() { &mut totals.sent } else { &mut totals.kept };
            *total += records.len();
            totals.retry_topics.extend(retry_topic);
        }

        unread.start = next_offset.min(unread.end);
        let response = client.call(&calls::delete_records(topic, *index, unread.start))?;
        for result in response.topics.iter().flat_map(|topic| &topic.partitions) {
            result.error_code.into_result().with_context(|| format!("cannot delete records of {topic}"))?;
        }
    }
    Ok(())
}

/// Appends to the first partition. Jobs have no order, and any number of workers can share a partition.
fn append(client: &mut Client, topic: &str, records: &[RawRecord]) -> anyhow::Result<()> {
    if client.topic(topic).is_err() {
        let results = client.call(&calls::create_retry_topic(topic))?.topics;
        for result in results.into_iter().filter(|result| result.error_code != ErrorCode::TOPIC_ALREADY_EXISTS) {
            check(result.error_code, result.error_message).with_context(|| format!("cannot create topic {topic}"))?;
        }
    }
    let largest = records.iter().map(calls::encoded_bytes_max).max().unwrap_or(1);
    for records in records.chunks((PRODUCE_BYTES_MAX / largest).max(1)) {
        let batch = PartitionProduceData { index: 0, records: Batch::build(records, None).bytes().clone() };
        let batches = BTreeMap::from([(0, batch)]);
        client
            .at_replicas(vec![(topic.into(), 0)], |client, wanted| produce::send(client, topic, &batches, wanted))
            .with_context(|| format!("cannot write to {topic}"))?;
    }
    Ok(())
}
