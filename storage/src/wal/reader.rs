//! [`WalReader`]: reads entries while the log is written.
//!
//! A reader looks up the entries' locations in the index under a short lock, and reads the disk without it. It keeps
//! the segments open meanwhile, so the writer does not reuse them. Adjacent entries form a span, which takes one or two
//! reads: a batch has all its records first, and then all payloads. Every checksum is verified.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use super::Shared;
use super::format::{Body, EntryRecord, Extent, Record, entry_record_len};
use super::index::{LogIndex, Segment, Slot, StreamLog};
use super::types::ReadError;
use crate::{Entry, Index, Position, StreamId};

/// Reads entries, appended or synced, from any thread. Cheap to clone.
#[derive(Clone)]
pub struct WalReader {
    pub(super) shared: Arc<Shared>,
}

/// Entries whose records, and whose payloads, are contiguous in one segment.
struct Span {
    segment: Arc<Segment>,
    first: Index,
    slots: Vec<Slot>,
}

impl WalReader {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Reads entries from `range`, up to `bytes_max` of payload but at least one. Stops before a hole, which is an
    /// entry lost to corruption. Costs two disk reads per group commit; payloads share the read buffers.
    ///
    /// # Errors
    /// Any [`ReadError`] for the first entry; [`ReadError::Disk`] or [`ReadError::Faulty`] for a later one.
    pub fn read(
        &self,
        stream: StreamId,
        range: RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ReadError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let spans = self.spans(stream, &range, bytes_max)?;
        let mut entries = Vec::with_capacity(spans.iter().map(|span| span.slots.len()).sum());
        for span in &spans {
            span.read(stream, &mut entries)?;
        }
        Ok(entries)
    }

    /// Groups the entries to read into spans.
    fn spans(&self, stream: StreamId, range: &RangeInclusive<Index>, bytes_max: usize) -> Result<Vec<Span>, ReadError> {
        let shared = self.shared.read();
        let mut index = *range.start();
        // Only the error matters here: it says why the first entry cannot be read.
        live_slot(&shared, stream, index)?;
        let Some(log) = shared.streams.get(&stream) else { return Ok(Vec::new()) };
        let mut spans: Vec<Span> = Vec::new();
        let mut bytes = 0;
        for slot in log.slots_from(index) {
            bytes += slot.len as usize;
            // The first entry is returned whatever its size.
            let is_full = bytes > bytes_max && index != *range.start();
            if index > *range.end() || is_full {
                break;
            }
            match spans.last_mut() {
                Some(span) if span.continues(slot) => span.slots.push(*slot),
                _ => {
                    let segment = segment_of(&shared, stream, index, slot)?;
                    spans.push(Span { segment, first: index, slots: vec![*slot] });
                }
            }
            index = index.next();
        }
        Ok(spans)
    }
}

impl fmt::Debug for WalReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WalReader").finish_non_exhaustive()
    }
}

impl Span {
    /// Whether both the record and the payload of `next` directly follow those of the span.
    fn continues(&self, next: &Slot) -> bool {
        self.slots.last().is_some_and(|last| {
            last.segment == next.segment
                && u64::from(last.data) + u64::from(last.len) == u64::from(next.data)
                && last.record as usize + entry_record_len(last.sections.into()) == next.record as usize
        })
    }

    fn read(&self, stream: StreamId, out: &mut Vec<Entry>) -> Result<(), ReadError> {
        let (Some(first), Some(last)) = (self.slots.first(), self.slots.last()) else { return Ok(()) };
        let records_len = (last.record - first.record) as usize + entry_record_len(last.sections.into());
        let payload_len = (last.data - first.data) as usize + last.len as usize;
        // The distance from the first record to the first payload. It includes the records of the span.
        let between = first.data.saturating_sub(first.record) as usize;
        if between < records_len {
            // The writer puts a batch's payload after its records, so these offsets come from a corrupt record.
            return Err(ReadError::Faulty { stream, index: self.first });
        }

        let (records, payload) = if between <= records_len + GAP_BYTES_MAX {
            let all = read_exact(&self.segment, first.record, between + payload_len, stream, self.first)?;
            (all.slice(..records_len), all.slice(between..))
        } else {
            let records = read_exact(&self.segment, first.record, records_len, stream, self.first)?;
            (records, read_exact(&self.segment, first.data, payload_len, stream, self.first)?)
        };

        let mut index = self.first;
        for slot in &self.slots {
            let record = entry_at(&self.segment, &records, (slot.record - first.record) as usize, stream, index)?;
            out.push(decode(&record, &payload, first.data, stream, index)?);
            index = index.next();
        }
        Ok(())
    }
}

/// The slot of an entry, or the reason why it has none.
pub(super) fn live_slot(shared: &LogIndex, stream: StreamId, index: Index) -> Result<&Slot, ReadError> {
    let log = shared.streams.get(&stream).ok_or(ReadError::Absent { stream, index, last: Index::ZERO })?;
    if index <= log.base.index {
        return Err(ReadError::Released { stream, base: log.base });
    }
    let last = StreamLog::last_index(log);
    if index > last {
        return Err(ReadError::Absent { stream, index, last });
    }
    log.slot(index).ok_or(ReadError::Faulty { stream, index })
}

pub(super) fn segment_of(
    shared: &LogIndex,
    stream: StreamId,
    index: Index,
    slot: &Slot,
) -> Result<Arc<Segment>, ReadError> {
    let segment = shared.segments.get(&u64::from(slot.segment));
    segment.cloned().ok_or(ReadError::Faulty { stream, index })
}

/// Reads `len` bytes. If the file is too short, the entry `index` of `stream` is reported as faulty.
pub(super) fn read_exact(
    segment: &Segment,
    offset: u32,
    len: usize,
    stream: StreamId,
    index: Index,
) -> Result<Bytes, ReadError> {
    let mut buf = vec![0; len];
    let got = segment.file.read_at(offset.into(), &mut buf)?;
    if got < len { Err(ReadError::Faulty { stream, index }) } else { Ok(buf.into()) }
}

/// Decodes the record at offset `at` of `records`, and checks that it belongs to the expected entry.
pub(super) fn entry_at<'b>(
    segment: &Segment,
    records: &'b [u8],
    at: usize,
    stream: StreamId,
    index: Index,
) -> Result<EntryRecord<'b>, ReadError> {
    let record = records.get(at..).and_then(|b| Record::decode(b, segment.salt));
    match record {
        Some(Record { stream: found, body: Body::Entry(entry), .. }) if found == stream && entry.index == index => {
            Ok(entry)
        }
        _ => Err(ReadError::Faulty { stream, index }),
    }
}

/// Builds an entry from its record and from `payload`, which begins at the offset `payload_at` of the segment.
fn decode(
    record: &EntryRecord<'_>,
    payload: &Bytes,
    payload_at: u32,
    stream: StreamId,
    index: Index,
) -> Result<Entry, ReadError> {
    let take = |extent: Extent| {
        let start = (extent.offset.checked_sub(payload_at)?) as usize;
        let end = start.checked_add(extent.len as usize)?;
        let bytes = payload.get(start..end)?;
        (crc32c::crc32c(bytes) == extent.crc).then(|| payload.slice(start..end))
    };
    let faulty = ReadError::Faulty { stream, index };
    let mut extents = record.extents();
    let head = extents.next().and_then(take).ok_or(faulty.clone())?;
    let sections = extents.map(take).collect::<Option<Vec<Bytes>>>().ok_or(faulty)?;
    Ok(Entry { position: Position { epoch: record.epoch, index }, kind: record.kind, head, sections })
}

/// The largest gap between a span's records and its payload that is read too, to save a second call.
const GAP_BYTES_MAX: usize = 16 << 10;
