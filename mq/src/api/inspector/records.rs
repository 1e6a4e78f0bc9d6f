//! Reads the records of one partition, a page at a time, and counts its offsets.
//!
//! A restore leaves a gap of offsets that no record has ever had. Neither a page nor a count includes it.

use std::ops::Range;

use triune_listener::http::Visitor;

use super::super::monitor::{RECORD_BYTES_MAX, Response, Start};
use super::super::permissions::AclOperation;
use super::{InspectError, Inspector, THREADS, permissions_to_describe};
use crate::store::requests;
use crate::tasks::reads::blocking;
use crate::{Batch, BatchError, CommittedFilter, Countback, OffsetCount, RawRecord, TopicDescription};

/// Which page of a partition to read.
#[derive(Clone, Debug)]
pub enum PageAt {
    /// The first one within these offsets.
    StartOf(Range<i64>),
    /// The last one within these offsets.
    EndOf(Range<i64>),
}

/// The committed records among some consecutive offsets.
#[derive(Debug)]
pub struct RecordPage {
    /// The offsets that were read. The next page begins at their end.
    pub offsets: Range<i64>,
    /// The records, oldest first.
    pub records: Vec<RawRecord>,
}

impl Inspector {
    /// Returns a page of 20 offsets, which ends early after about 1 MiB. It usually takes one fetch.
    ///
    /// # Errors
    /// If the partition does not have the first offset, or the user may not read the topic.
    pub async fn records(
        &self,
        visitor: &Visitor,
        topic: &TopicDescription,
        partition: i32,
        at: PageAt,
    ) -> Result<RecordPage, InspectError> {
        let start = |offset| Start { topic, partition, offset, time_ms: None };
        let (offsets, mut fetched) = match at {
            PageAt::StartOf(offsets) => {
                let fetched = self.fetch(visitor, start(offsets.start)).await?;
                (offsets, fetched)
            }
            PageAt::EndOf(offsets) => {
                let end = offsets.end;
                let mut countback = Countback::new(offsets, PAGE_OFFSETS.unsigned_abs());
                loop {
                    let offset = countback.offset();
                    let fetched = self.fetch(visitor, start(offset)).await?;
                    if !first_batch(&fetched).is_some_and(|first| countback.skip_gap(&first)) {
                        break (offset..end, fetched);
                    }
                }
            }
        };

        let mut reader = PageReader::new(offsets);
        loop {
            let offset = reader.page.offsets.end;
            reader = blocking(&THREADS, move || reader.read(fetched)).await?;
            if reader.is_full() || reader.page.offsets.end == offset {
                return Ok(reader.page);
            }
            // A fetch from the disk ends where the records in memory begin.
            fetched = self.fetch(visitor, start(reader.page.offsets.end)).await?;
        }
    }

    /// Counts the `offsets` of a partition without the gaps. It reads only from a partition that has been restored.
    ///
    /// # Errors
    /// If the partition cannot be read, or the user may not describe the topic.
    pub async fn count_offsets(
        &self,
        visitor: &Visitor,
        topic: &TopicDescription,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<i64, InspectError> {
        permissions_to_describe(visitor).topic(AclOperation::Describe, &topic.name).or(Err(InspectError::Denied))?;
        let mut count = OffsetCount::new(offsets);
        while let Some(offset) = count.next_probe() {
            let fetched = readable(self.monitor.probe(Start { topic, partition, offset, time_ms: None }).await)?;
            count.on_probe(first_batch(&fetched).as_ref());
        }
        Ok(count.total())
    }

    /// Returns the age in ms of the first record from `offset` on. It is `None` if that has no timestamp or cannot be
    /// read, or if the user may not describe the topic.
    pub async fn age_ms(&self, visitor: &Visitor, topic: &str, partition: i32, offset: i64) -> Option<u64> {
        permissions_to_describe(visitor).topic(AclOperation::Describe, topic).ok()?;
        let topic = self.monitor.query_first_group(requests::describe_topics(vec![topic.into()])).await?.pop()?.ok()?;
        let fetched = self.monitor.probe(Start { topic: &topic, partition, offset, time_ms: None }).await?;
        let batch = first_batch(&fetched)?;
        let time_ms = blocking(&THREADS, move || first_time_ms(&batch, offset)).await?;
        Some(self.monitor.wall_time_ms().saturating_sub(time_ms.try_into().ok()?))
    }

    pub(super) async fn fetch(&self, visitor: &Visitor, start: Start<'_>) -> Result<Response, InspectError> {
        if !Self::may_read(visitor, &start.topic.name) {
            return Err(InspectError::Denied);
        }
        readable(self.monitor.records(start).await)
    }
}

fn readable(response: Option<Response>) -> Result<Response, InspectError> {
    match response.ok_or(InspectError::NoReplica)? {
        Response { failure: Some(reason), .. } => Err(InspectError::Unreadable(reason)),
        fetched => Ok(fetched),
    }
}

fn first_batch(fetched: &Response) -> Option<Batch> {
    fetched.records.iter().cloned().flat_map(Batch::split).next()
}

/// Returns the timestamp of the first record from `offset` on, or that of the batch if compaction has removed them.
fn first_time_ms(batch: &Batch, offset: i64) -> Option<i64> {
    let mut is_first = true;
    let (records, _) = batch.some_records(|it| it.offset >= offset && std::mem::take(&mut is_first), 0).ok()?;
    records.first().map(|record| record.timestamp_ms).or_else(|| batch.view().time_ms())
}

pub(super) fn committed_filter(fetched: &Response) -> CommittedFilter {
    CommittedFilter::new(fetched.aborted.iter().map(|it| (it.producer_id, it.first_offset)))
}

/// Fills a page from consecutive fetches.
struct PageReader {
    page: RecordPage,
    /// Where the page has all its offsets. A gap moves this by its length.
    full_at: i64,
    /// The page never goes beyond this offset.
    limit: i64,
    /// The size of the batches that the records keep in memory. A compressed one is larger than it was in the fetch.
    bytes: usize,
}

impl PageReader {
    const fn new(Range { start, end }: Range<i64>) -> Self {
        let page = RecordPage { offsets: start..start, records: Vec::new() };
        Self { page, full_at: start.saturating_add(PAGE_OFFSETS), limit: end, bytes: 0 }
    }

    fn end(&self) -> i64 {
        self.full_at.min(self.limit)
    }

    fn is_full(&self) -> bool {
        self.page.offsets.end >= self.end() || self.bytes >= RECORD_BYTES_MAX
    }

    /// Adds the committed records of a fetch that begins at the end of the page.
    fn read(mut self, fetched: Response) -> Result<Self, BatchError> {
        let mut filter = committed_filter(&fetched);
        for batch in fetched.records.into_iter().flat_map(Batch::split) {
            if self.is_full() {
                break;
            }
            let next = self.page.offsets.end;
            if let Some(gap) = batch.gap() {
                self.full_at = self.full_at.saturating_add(gap.end - next);
            }
            let wanted = next..batch.end_offset().min(self.end());
            if filter.accepts(&batch) {
                let (records, bytes) = batch.some_records(|it| wanted.contains(&it.offset), Inspector::HEADERS_MAX)?;
                self.page.records.extend(records);
                self.bytes += bytes;
            }
            self.page.offsets.end = wanted.end;
        }
        Ok(self)
    }
}

const PAGE_OFFSETS: i64 = 20;
