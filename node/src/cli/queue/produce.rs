//! `triune produce`: appends the lines of stdin to a topic. It is idempotent, so a failover stores no line twice.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Read};
use std::ops::Range;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Args;
use clap::builder::{NonEmptyStringValueParser, TypedValueParser as _};
use indicatif::ProgressBar;
use triune_mq::internal::calls::{self, PRODUCE_BYTES_MAX};
use triune_mq::wire::{ErrorCode, InitProducerIdRequest, PartitionProduceData};
use triune_mq::{RawRecord, Sequence, partition_for_key};
use triune_storage::text;

use super::client::{Brokers, Client, Partition, Rejected, check, select_partitions};
use super::json;
use super::lines::{Line, Lines};
use crate::progress::{self, Unit};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The topic, which is created if it does not exist
    topic: String,
    /// Write to this partition [default: chosen by key, or round-robin]
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u16>,
    /// Split each line into key and value at the first occurrence of this text; \t is a tab. A line without it has no key
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new().map(super::with_tabs))]
    key_separator: Option<String>,
    /// Add this header to each record. Without "=", its value is null. Can be repeated
    #[arg(short = 'H', long, value_name = "NAME=VALUE", value_parser = NonEmptyStringValueParser::new())]
    header: Vec<String>,
    /// Parse each line in the format of `triune consume --json`, preserving partition, timestamp, key and headers.
    /// Use it for binary values
    #[arg(long, conflicts_with_all = ["partition", "key_separator", "header"])]
    json: bool,
    #[command(flatten)]
    brokers: Brokers,
}

struct Producer {
    client: Client,
    topic: String,
    /// The partitions to write to: the chosen one, or all.
    partitions: Range<i32>,
    /// The producer ID. With the sequence numbers, it lets a member discard a duplicate batch.
    id: i64,
    next_sequences: BTreeMap<i32, Sequence>,
    /// Selects the partition of the next record without a key.
    turn: i32,
    /// The records that are not sent yet, by partition.
    pending: BTreeMap<i32, Vec<RawRecord>>,
    pending_bytes: usize,
    /// Counts the acknowledged records, even while the bar is hidden.
    bar: ProgressBar,
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let mut client = Client::new(options.brokers)?;
    let partitions = select_partitions(&client.topic_or_create(&options.topic)?, options.partition)?;
    let identity = client.call(&InitProducerIdRequest::default())?;
    identity.error_code.into_result().context("cannot get a producer id")?;
    let interactive = io::stdin().is_terminal();
    if interactive {
        eprintln!("Type one record per line. End with Ctrl-D.");
    }
    let mut producer = Producer {
        client,
        topic: options.topic,
        partitions,
        id: identity.producer_id,
        next_sequences: BTreeMap::new(),
        turn: 0,
        pending: BTreeMap::new(),
        pending_bytes: 0,
        bar: if interactive { ProgressBar::hidden() } else { progress::bar("producing", Unit::Count("records"), None) },
    };
    let headers = Vec::from_iter(options.header.iter().map(|header| to_header(header)));
    // The decoder waits for three bytes to look for a byte order mark, which nobody types.
    let input: Box<dyn Read> = if interactive { Box::new(io::stdin()) } else { Box::new(text::decode(io::stdin())) };
    let result = producer.send_lines(Lines::new(input), |line| {
        if options.json {
            return if line.trim_ascii().is_empty() { Ok(None) } else { json::decode(&line, now_ms()).map(Some) };
        }
        Ok(Some((RawRecord { headers: headers.clone(), ..to_record(line, options.key_separator.as_deref()) }, None)))
    });
    result.with_context(|| format!("stopped after {} acknowledged records", producer.bar.position()))
}

impl Producer {
    /// `parse` returns the record of a line if it has one, and its partition if the line names one. After a bad line,
    /// all earlier ones are stored.
    fn send_lines(
        &mut self,
        mut lines: Lines<impl Read>,
        parse: impl Fn(Bytes) -> anyhow::Result<Option<(RawRecord, Option<i32>)>>,
    ) -> anyhow::Result<()> {
        loop {
            // The lines so far must not wait for more input.
            if lines.may_block() {
                self.flush()?;
            }
            let placed = match lines.next() {
                Ok(None) => return self.flush(),
                Ok(Some(Line::Text(line))) => parse(line).and_then(|it| it.map(|it| self.place(it)).transpose()),
                Ok(Some(Line::Withheld)) => continue,
                Err(error) => Err(error),
            };
            match placed {
                Ok(Some((partition, record))) => self.push(partition, record)?,
                Ok(None) => {}
                Err(error) => {
                    self.flush()?;
                    return Err(error.context(format!("line {}", lines.number)));
                }
            }
        }
    }

    /// Finds the partition of a record.
    fn place(&mut self, (record, partition): (RawRecord, Option<i32>)) -> anyhow::Result<(i32, RawRecord)> {
        let partition = partition.unwrap_or_else(|| self.choose_partition(&record));
        ensure!(
            self.partitions.contains(&partition),
            "the topic has no partition {partition}; create it with more partitions"
        );
        Ok((partition, record))
    }

    fn push(&mut self, partition: i32, record: RawRecord) -> anyhow::Result<()> {
        let bytes = calls::encoded_bytes_max(&record);
        if self.pending_bytes + bytes > PRODUCE_BYTES_MAX {
            self.flush()?;
        }
        self.pending_bytes += bytes;
        self.pending.entry(partition).or_default().push(record);
        Ok(())
    }

    fn choose_partition(&mut self, record: &RawRecord) -> i32 {
        let count = self.partitions.end - self.partitions.start;
        let choice = record.key.as_ref().map_or(self.turn, |key| partition_for_key(key, count));
        if record.key.is_none() {
            self.turn = (self.turn + 1) % count;
        }
        self.partitions.start + choice
    }

    /// Sends the pending records, and waits until all are acknowledged.
    fn flush(&mut self) -> anyhow::Result<()> {
        let count: usize = self.pending.values().map(Vec::len).sum();
        if count == 0 {
            return Ok(());
        }
        let mut batches = BTreeMap::new();
        for (index, records) in std::mem::take(&mut self.pending) {
            let next =
                self.next_sequences.entry(index).or_insert(Sequence { producer_id: self.id, epoch: 0, first: 0 });
            batches.insert(index, calls::next_batch(index, &records, next));
        }

        let partitions = batches.keys().map(|index| (self.topic.clone(), *index)).collect();
        self.client.at_replicas(partitions, |client, partitions| send(client, &self.topic, &batches, partitions))?;
        self.pending_bytes = 0;
        self.bar.inc(count as u64);
        Ok(())
    }
}

/// Sends the batches of `partitions` to the member in use.
pub(super) fn send(
    client: &mut Client,
    topic: &str,
    batches: &BTreeMap<i32, PartitionProduceData>,
    partitions: &[Partition],
) -> anyhow::Result<Rejected> {
    let partition_data = partitions.iter().filter_map(|(_, index)| batches.get(index).cloned()).collect();
    let request = calls::produce(topic, partition_data);
    let mut rejected = Rejected::new();
    for result in client.call(&request)?.responses.into_iter().flat_map(|topic| topic.partition_responses) {
        // The outcome is unknown if the partition has moved to other members meanwhile. The sequence numbers make a
        // retry safe.
        let is_retriable =
            matches!(result.error_code, ErrorCode::NOT_LEADER_OR_FOLLOWER | ErrorCode::REQUEST_TIMED_OUT);
        match check(result.error_code, result.error_message).with_context(|| format!("partition {}", result.index)) {
            Err(error) if is_retriable => rejected.push(((topic.into(), result.index), error)),
            result => result?,
        }
    }
    Ok(rejected)
}

/// Splits a line into key and value. A line without the separator has no key.
fn to_record(line: Bytes, separator: Option<&str>) -> RawRecord {
    let parts = separator.and_then(|separator| {
        let at = line.windows(separator.len()).position(|window| window == separator.as_bytes())?;
        Some((line.slice(..at), line.slice(at + separator.len()..)))
    });
    let (key, value) = parts.unzip();
    RawRecord { timestamp_ms: now_ms(), key, value: value.or(Some(line)), ..RawRecord::default() }
}

pub(super) fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as i64)
}

fn to_header(text: &str) -> (Bytes, Option<Bytes>) {
    let (name, value) = text.split_once('=').unzip();
    (name.unwrap_or(text).to_owned().into(), value.map(|value| value.to_owned().into()))
}
