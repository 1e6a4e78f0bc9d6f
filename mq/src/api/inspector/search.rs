//! Searches all partitions of a topic for records with a key, a text or a time.
//!
//! There is no index, so a search reads the records: one partition at a time, each from old to new. It runs in steps.
//! Each returns what it has found, and a [`Cursor`] for the next.
//!
//! 1. A step begins no further read after [`STEP_BYTES_MAX`], [`STEP_TIME_MAX`] or [`STEP_MATCHES_MAX`].
//! 2. A member keeps nothing between steps. To cancel a search, drop the step or do not request the next.
//! 3. The searches of a member take turns, a read at a time, and pause after each for as long as it took. Together they
//!    use at most half a CPU core, and one of the threads that read segment files.
//! 4. Records are decoded and compared off the member's thread.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memchr::memmem::Finder;
use triune_listener::http::Visitor;

use super::super::monitor::{RECORD_BYTES_MAX, Response, Start};
use super::records::committed_filter;
use super::{InspectError, Inspector, THREADS};
use crate::batch::record::RecordView;
use crate::names::is_view;
use crate::tasks::reads::blocking;
use crate::{Batch, BatchError, RawRecord};

/// The search criteria. The default matches every committed record.
#[derive(Clone, Debug, Default)]
pub struct Search {
    /// The whole key.
    pub key: Option<Bytes>,
    /// A part of the key, of the value, or of a header's name or value.
    pub text: Option<Bytes>,
    /// The lowest timestamp, as Unix time in ms.
    pub from_ms: Option<i64>,
    /// The highest timestamp. The search leaves a partition after a whole read, 512 KiB or more, of later records.
    pub until_ms: Option<i64>,
}

/// Where a search continues. The default is the beginning of the topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// All lower partitions have been searched.
    pub partition: i32,
    /// The next offset in that partition.
    pub offset: i64,
}

/// The result of one step of a search.
#[derive(Debug, Default)]
pub struct Findings {
    /// The matching records, each with its partition.
    pub matches: Vec<(i32, RawRecord)>,
    /// The number of records that the step has compared.
    pub compared: u64,
    /// The number of partitions in the topic.
    pub partitions: i32,
    /// The number of partitions that the step has left at an open transaction. The records behind one cannot be read yet.
    pub blocked: u64,
    /// Where the next step begins, or `None` if the search is complete.
    pub next: Option<Cursor>,
}

impl Inspector {
    /// Runs one step of a search, which takes about a second at most.
    ///
    /// # Errors
    /// If the topic does not exist or cannot be read, or the user may not read it.
    ///
    /// # Cancel safety
    /// Dropping the future ends the search after the current read.
    pub async fn search(
        &self,
        visitor: &Visitor,
        name: &str,
        search: &Search,
        mut cursor: Cursor,
    ) -> Result<Findings, InspectError> {
        if !Self::may_read(visitor, name) {
            return Err(InspectError::Denied);
        }
        if is_view(name) {
            return Err(InspectError::Unreadable(format!("{name} is a view; read it with `triune consume`")));
        }
        let (topic, stored) = self.topic(visitor, name).await?;
        let began = Instant::now();
        let mut findings = Findings { partitions: topic.partitions, ..Findings::default() };
        let mut bytes = 0;
        while let Some(&Range { start, end }) = stored.get(cursor.partition as usize) {
            let partition = cursor.partition;
            if cursor.offset.max(start) >= end {
                cursor = Cursor { partition: partition + 1, offset: 0 };
                continue;
            }
            let capacity = STEP_MATCHES_MAX - findings.matches.len();
            if capacity == 0 || bytes >= STEP_BYTES_MAX || began.elapsed() >= STEP_TIME_MAX {
                findings.next = Some(cursor);
                break;
            }

            // Only the first read of a partition can skip records by their time.
            let time_ms = search.from_ms.filter(|_| cursor.offset <= start);
            let start = Start { topic: &topic, partition, offset: cursor.offset.max(start), time_ms };
            let scan = self.scan_in_turn(visitor, start, search.clone(), capacity).await?;
            findings.matches.extend(scan.matches.into_iter().map(|record| (partition, record)));
            findings.compared += scan.compared;
            findings.blocked += u64::from(scan.is_blocked);
            bytes += scan.bytes;
            cursor.offset = scan.next.unwrap_or(end);
        }
        Ok(findings)
    }

    async fn scan_in_turn(
        &self,
        visitor: &Visitor,
        start: Start<'_>,
        search: Search,
        matches_max: usize,
    ) -> Result<Scan, InspectError> {
        let _turn = self.search_turn.lock().await;
        let began = Instant::now();
        let fetched = self.fetch(visitor, start).await?;
        let offset = start.offset;
        let scan = blocking(&THREADS, move || search.scan(fetched, offset, matches_max)).await?;
        tokio::time::sleep(began.elapsed()).await;
        Ok(scan)
    }
}

/// What a search has found in one read.
#[derive(Default)]
struct Scan {
    matches: Vec<RawRecord>,
    compared: u64,
    /// The size of the batches, after decompression.
    bytes: usize,
    /// The offset of the next read, or `None` if the partition has nothing more to find.
    next: Option<i64>,
    /// Whether the read has found nothing, because a transaction is open.
    is_blocked: bool,
}

impl Search {
    /// Compares the committed records from `offset` on, until it has `matches_max` matches.
    fn scan(&self, fetched: Response, offset: i64, matches_max: usize) -> Result<Scan, BatchError> {
        let finder = self.text.as_ref().map(Finder::new);
        let mut filter = committed_filter(&fetched);
        let mut scan = Scan::default();
        let mut earliest_ms = i64::MAX;
        let has_open_transaction = fetched.open_from.is_some();
        for batch in fetched.records.into_iter().flat_map(Batch::split) {
            // A compressed batch may be far larger than it was in the fetch.
            if scan.bytes >= RECORD_BYTES_MAX {
                break;
            }
            scan.next = Some(batch.end_offset());
            if !filter.accepts(&batch) {
                scan.bytes += batch.bytes().len();
                continue;
            }

            let mut capacity = matches_max - scan.matches.len();
            let is_wanted = |record: &RecordView<'_>| {
                if record.offset < offset || capacity == 0 {
                    return false;
                }
                scan.compared += 1;
                earliest_ms = earliest_ms.min(record.timestamp_ms);
                let is_match = self.matches(record, finder.as_ref());
                capacity -= usize::from(is_match);
                is_match
            };
            let (matches, bytes) = batch.some_records(is_wanted, Inspector::HEADERS_MAX)?;
            scan.matches.extend(matches);
            scan.bytes += bytes;
            if capacity == 0 {
                scan.next = scan.matches.last().map(|last| last.offset + 1);
                break;
            }
        }

        scan.is_blocked = has_open_transaction && scan.next.is_none();

        // Timestamps come from producers, and are only roughly in order. A short read of late records must not end the
        // search.
        if scan.compared > 0
            && scan.bytes >= RECORD_BYTES_MAX / 2
            && self.until_ms.is_some_and(|until_ms| earliest_ms > until_ms)
        {
            scan.next = None;
        }
        Ok(scan)
    }

    /// `finder` looks for [`Self::text`].
    fn matches(&self, record: &RecordView<'_>, finder: Option<&Finder<'_>>) -> bool {
        let has_text = |finder: &Finder<'_>| {
            let headers = record.headers().flat_map(|(name, value)| [Some(name), value]);
            [record.key, record.value].into_iter().chain(headers).flatten().any(|part| finder.find(part).is_some())
        };
        self.from_ms.is_none_or(|from_ms| record.timestamp_ms >= from_ms)
            && self.until_ms.is_none_or(|until_ms| record.timestamp_ms <= until_ms)
            && self.key.as_deref().is_none_or(|key| record.key == Some(key))
            && finder.is_none_or(has_text)
    }
}

const STEP_BYTES_MAX: usize = 16 << 20;
const STEP_TIME_MAX: Duration = Duration::from_secs(1);
const STEP_MATCHES_MAX: usize = 50;
