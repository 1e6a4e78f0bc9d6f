//! `triune consume`: prints the records of topics. It joins no consumer group and commits nothing.
//!
//! It reads with `read_committed`, so it skips aborted transactions and stops at the oldest open one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, StdoutLock, Write};
use std::ops::Range;

use anyhow::Context as _;
use clap::Args;
use clap::builder::{StringValueParser, TypedValueParser as _};
use indicatif::ProgressBar;
use rustix::fs::{FileType, fstat};
use triune_mq::internal::calls;
use triune_mq::wire::{FetchPartition, FetchTopic};
use triune_mq::{Batch, RawRecord};

use super::client::{Brokers, Client, Partition, Rejected, may_succeed_elsewhere, select_partitions};
use super::json;
use crate::progress::{self, Unit};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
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
    #[command(flatten)]
    layout: Layout,
    #[command(flatten)]
    brokers: Brokers,
}

#[derive(Debug, Args)]
struct Layout {
    /// Print each record's key and this text before its value; \t is a tab
    #[arg(long, value_name = "TEXT", value_parser = StringValueParser::new().map(super::with_tabs))]
    key_separator: Option<String>,
    /// Begin each line with the record's headers, as NAME=VALUE,NAME=VALUE, and a tab
    #[arg(long)]
    headers: bool,
    /// Print each record as one line of JSON, with its position, timestamp, key, value and headers
    #[arg(long, conflicts_with_all = ["key_separator", "headers"])]
    json: bool,
}

struct Consumer {
    client: Client,
    cursors: Cursors,
    printer: Printer,
    /// Whether the last fetches found nothing new.
    is_idle: bool,
}

/// The position in each partition. A partition is removed when all its records are printed.
type Cursors = BTreeMap<Partition, Cursor>;

struct Cursor {
    /// The offsets to print.
    wanted: Range<i64>,
    /// The offset at which the next fetch begins.
    fetched_end: i64,
    /// The batches that are fetched, but not printed yet.
    batches: Vec<Batch>,
}

struct Printer {
    output: BufWriter<StdoutLock<'static>>,
    layout: Layout,
    /// Counts the printed records, even while the bar is hidden.
    bar: ProgressBar,
    records_max: u64,
}

pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    let Options { topics, partition, offset, follow, count, layout, brokers } = options;
    let mut client = Client::new(brokers)?;
    let mut cursors = BTreeMap::new();
    let mut available = if follow { u64::MAX } else { 0 };
    for topic in BTreeSet::from_iter(topics) {
        let partitions = select_partitions(&client.topic(&topic)?, partition)?;
        for (index, stored) in partitions.clone().zip(client.offsets(&topic, partitions)?) {
            let name = (topic.clone(), index);
            let start = client.resolve(&name, stored.clone(), offset)?;
            let wanted = start..if follow { i64::MAX } else { stored.end };
            if !follow {
                available = available.saturating_add(client.count_offsets(&name, wanted.clone())?.unsigned_abs());
            }
            cursors.insert(name, Cursor { wanted, fetched_end: start, batches: Vec::new() });
        }
    }

    let records_max = count.map_or(available, |count| count.min(available));
    // The bar is shown only if stdout is a file. The reader of a pipe may print to the terminal that has the bar.
    let is_to_file = fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file());
    let total = (!follow).then_some(records_max);
    let bar =
        if is_to_file { progress::bar("consuming", Unit::Count("records"), total) } else { ProgressBar::hidden() };
    let printer = Printer { output: BufWriter::new(io::stdout().lock()), layout, bar, records_max };
    Consumer { client, cursors, printer, is_idle: false }.run()
}

impl Consumer {
    fn run(mut self) -> anyhow::Result<()> {
        loop {
            self.cursors.retain(|_, cursor| cursor.fetched_end < cursor.wanted.end);
            // `records_max` counts offsets. In a compacted topic some have no record, so the cursors can end first.
            if self.cursors.is_empty() || self.printer.is_done() {
                return Ok(());
            }
            self.fetch()?;
            for (name, cursor) in &mut self.cursors {
                cursor.print(name, &mut self.printer)?;
            }
            self.printer.output.flush()?;
        }
    }

    /// Fetches the next batches of each partition.
    fn fetch(&mut self) -> anyhow::Result<()> {
        let wanted = Vec::from_iter(self.cursors.keys().cloned());
        let ends = |cursors: &Cursors| Vec::from_iter(cursors.values().map(|cursor| cursor.fetched_end));
        let count = wanted.len();
        let before = ends(&self.cursors);
        self.client.at_replicas(wanted, |client, partitions| {
            // If one member serves all wanted partitions, the fetch waits there for records. With several members, such
            // a wait would delay the records of the others, so only an idle consumer waits, and briefly.
            let wait_ms = if partitions.len() == count {
                2_000
            } else if self.is_idle {
                50
            } else {
                0
            };
            fetch(client, &mut self.cursors, partitions, wait_ms)
        })?;
        self.is_idle = ends(&self.cursors) == before;
        Ok(())
    }
}

/// Fetches `wanted` from the member in use, and adds the committed batches to their cursors.
fn fetch(
    client: &mut Client,
    cursors: &mut Cursors,
    wanted: &[Partition],
    max_wait_ms: i32,
) -> anyhow::Result<Rejected> {
    let partition_max_bytes = (BUFFERED_BYTES_MAX / cursors.len()).min(1 << 20) as i32;
    let mut topics = Vec::<FetchTopic>::new();
    for ((topic, partition), cursor) in wanted.iter().filter_map(|name| cursors.get_key_value(name)) {
        let partition = *partition;
        let fetch_offset = cursor.fetched_end;
        let wanted = FetchPartition { partition, fetch_offset, partition_max_bytes, ..Default::default() };
        match topics.last_mut().filter(|last| last.topic == *topic) {
            Some(last) => last.partitions.push(wanted),
            None => topics.push(FetchTopic { topic_id: 0, topic: topic.clone(), partitions: vec![wanted] }),
        }
    }
    let response = client.call(&calls::fetch(topics, max_wait_ms))?;
    response.error_code.into_result()?;
    let mut rejected = Rejected::new();
    for response in response.responses {
        for fetched in response.partitions {
            let name = (response.topic.clone(), fetched.partition_index);
            let cursor = cursors.get_mut(&name).context(UNEXPECTED_PARTITION)?;
            let place = || format!("cannot read offset {} of partition {} of {}", cursor.fetched_end, name.1, name.0);
            match fetched.error_code.into_result().with_context(place) {
                Err(error) if may_succeed_elsewhere(fetched.error_code) => rejected.push((name, error)),
                result => result?,
            }
            cursor.batches.extend(calls::committed_batches(fetched, &mut cursor.fetched_end));
        }
    }
    Ok(rejected)
}

impl Cursor {
    /// Prints the batches that are fetched.
    fn print(&mut self, name: &Partition, printer: &mut Printer) -> anyhow::Result<()> {
        for batch in self.batches.drain(..) {
            let hint = || format!("cannot print offset {} of partition {} of {}", batch.base_offset(), name.1, name.0);
            let mut records = batch.records().with_context(hint)?;
            records.retain(|record| self.wanted.contains(&record.offset));
            for record in records {
                printer.print(name, &record)?;
            }
        }
        Ok(())
    }
}

impl Printer {
    fn is_done(&self) -> bool {
        self.bar.position() >= self.records_max
    }

    fn print(&mut self, name: &Partition, record: &RawRecord) -> io::Result<()> {
        if self.is_done() {
            return Ok(());
        }
        self.bar.inc(1);
        if self.layout.json {
            return writeln!(self.output, "{}", json::encode(name, record));
        }
        if self.layout.headers {
            let headers = record.headers.iter().map(|(name, value)| match value {
                Some(value) => [name.as_ref(), value.as_ref()].join(&b'='),
                None => name.to_vec(),
            });
            self.output.write_all(&Vec::from_iter(headers).join(&b','))?;
            self.output.write_all(b"\t")?;
        }
        if let (Some(key), Some(separator)) = (&record.key, &self.layout.key_separator) {
            self.output.write_all(key)?;
            self.output.write_all(separator.as_bytes())?;
        }
        self.output.write_all(record.value.as_deref().unwrap_or_default())?;
        self.output.write_all(b"\n")
    }
}

/// The maximum number of bytes to fetch ahead, for all partitions together. Each may exceed its part by one batch.
const BUFFERED_BYTES_MAX: usize = 256 << 20;
const UNEXPECTED_PARTITION: &str = "the response has an unexpected partition";
