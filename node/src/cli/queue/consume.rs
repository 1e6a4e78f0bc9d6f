//! `triune consume`: prints the records of a topic. It joins no group and commits nothing.
//!
//! It reads with `read_committed`, so it skips aborted transactions and stops at the oldest open one.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::ops::Range;

use anyhow::Context as _;
use clap::Args;
use triune_mq::wire::{FetchPartition, FetchRequest, FetchTopic};
use triune_mq::{Batch, CommittedFilter, Record};

use super::client::{Brokers, Client, READ_COMMITTED, select_partitions};
use super::progress::Progress;

#[derive(Debug, Args)]
pub(crate) struct Options {
    topic: String,
    /// Read only this partition
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u16>,
    /// Start at this offset in each partition. A negative number counts back from the end
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    offset: i64,
    /// Wait for new records instead of stopping at the end
    #[arg(short, long)]
    follow: bool,
    /// Stop after this many records
    #[arg(long)]
    count: Option<u64>,
    /// Print each record's key and this text before its value
    #[arg(long, value_name = "TEXT")]
    key_separator: Option<String>,
    #[command(flatten)]
    brokers: Brokers,
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let Options { topic, partition, offset, follow, count, key_separator, brokers } = options;
    let mut client = Client::new(brokers);
    let partitions = select_partitions(&client.topic(&topic, false)?, partition)?;
    let ranges = client.offsets(&topic, partitions.clone())?.into_iter().map(|stored| {
        let start = if offset < 0 { stored.end + offset } else { offset };
        start.max(stored.start).min(stored.end)..if follow { i64::MAX } else { stored.end }
    });
    let mut unread: BTreeMap<_, _> = partitions.zip(ranges).collect();
    let available = unread.values().map(|range| range.end.abs_diff(range.start)).fold(0, u64::saturating_add);
    let wanted = count.map_or(available, |count| count.min(available));
    let mut progress = Progress::new(!follow && !io::stdout().is_terminal(), Some(wanted));
    let mut output = BufWriter::new(io::stdout().lock());
    while progress.records < wanted {
        unread.retain(|_, range| !range.is_empty());
        // In a compacted topic, some offsets have no record.
        if unread.is_empty() {
            break;
        }
        for (partition, batch, is_visible) in fetch(&mut client, &topic, &unread)? {
            let range = unread.get_mut(&partition).context("the response has an unexpected partition")?;
            let hint = || format!("cannot print offset {} of partition {partition}", range.start);
            for record in if is_visible { batch.records().with_context(hint)? } else { Vec::new() } {
                if range.contains(&record.offset) && progress.records < wanted {
                    progress.add(1, print(&mut output, record, key_separator.as_deref())?);
                }
            }
            range.start = batch.end_offset();
        }
        output.flush()?;
    }
    Ok(())
}

fn fetch(
    client: &mut Client,
    topic: &str,
    unread: &BTreeMap<i32, Range<i64>>,
) -> anyhow::Result<Vec<(i32, Batch, bool)>> {
    let partitions = unread.iter().map(|(&partition, range)| FetchPartition {
        partition,
        fetch_offset: range.start,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    });
    let topics = vec![FetchTopic { topic_id: 0, topic: topic.into(), partitions: partitions.collect() }];
    let response = client.call(&FetchRequest {
        max_wait_ms: 2_000,
        min_bytes: 1,
        isolation_level: READ_COMMITTED,
        topics,
        ..Default::default()
    })?;
    response.error_code.into_result()?;
    let mut batches = Vec::new();
    for fetched in response.responses.into_iter().flat_map(|topic| topic.partitions) {
        let partition = fetched.partition_index;
        fetched.error_code.into_result().with_context(|| format!("partition {partition} of topic {topic}"))?;
        let aborted = fetched.aborted_transactions.into_iter().flatten();
        let mut filter = CommittedFilter::new(aborted.map(|aborted| (aborted.producer_id, aborted.first_offset)));
        for batch in fetched.records.0.into_iter().flat_map(Batch::split) {
            let is_visible = filter.accepts(&batch);
            batches.push((partition, batch, is_visible));
        }
    }
    Ok(batches)
}

/// Returns the size of the value.
fn print(output: &mut impl Write, record: Record, separator: Option<&str>) -> io::Result<usize> {
    if let (Some(key), Some(separator)) = (record.key, separator) {
        output.write_all(&key)?;
        output.write_all(separator.as_bytes())?;
    }
    let value = record.value.unwrap_or_default();
    output.write_all(&value)?;
    output.write_all(b"\n")?;
    Ok(value.len())
}
