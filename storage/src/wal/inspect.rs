//! Log inspection for tests and fuzzers: where an entry's bytes are, and which segments exist.
//!
//! A [`Pin`] keeps segments open as a slow reader would, so that a test can check that they are not reused meanwhile.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

use super::format::entry_record_len;
use super::index::Segment;
use super::reader::{WalReader, entry_at, live_slot, read_exact, segment_of};
use super::types::ReadError;
use crate::{Index, Position, StreamId};

/// Where a part of an entry is stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The segment's sequence number.
    pub segment: u64,
    /// The offset in the segment's file, in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: u32,
    /// The CRC32C of the bytes.
    pub crc: u32,
}

/// Selects a part of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    /// The bytes of [`Entry::head`](crate::Entry::head).
    Head,
    /// A payload section, from 0.
    Payload(u16),
}

/// Keeps the segments of some entries from being reused, so that their [`Location`]s stay valid after a release.
pub struct Pin {
    segments: Vec<Arc<Segment>>,
}

impl WalReader {
    /// Finds where a part of an entry is stored, with one small disk read. `None` if there is no such section.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn locate(&self, stream: StreamId, index: Index, section: Section) -> Result<Option<Location>, ReadError> {
        let shared = self.shared.read();
        let slot = *live_slot(&shared, stream, index)?;
        let segment = segment_of(&shared, stream, index, &slot)?;
        drop(shared);

        let record = read_exact(&segment, slot.record, entry_record_len(slot.sections.into()), stream, index)?;
        let entry = entry_at(&segment, &record, 0, stream, index)?;
        let nth = match section {
            Section::Head => 0,
            Section::Payload(n) => usize::from(n) + 1,
        };
        let Some(extent) = entry.extents().nth(nth) else { return Ok(None) };
        Ok(Some(Location { segment: segment.seq, offset: extent.offset.into(), len: extent.len, crc: extent.crc }))
    }

    /// Keeps the segments of `range` readable until the pin is dropped.
    ///
    /// # Errors
    /// See [`ReadError`]. Every entry of the range must be intact.
    pub fn pin(&self, stream: StreamId, range: RangeInclusive<Index>) -> Result<Pin, ReadError> {
        let shared = self.shared.read();
        let mut segments: Vec<Arc<Segment>> = Vec::new();
        for index in (range.start().0..=range.end().0).map(Index) {
            let slot = live_slot(&shared, stream, index)?;
            if segments.last().is_none_or(|last| last.seq != u64::from(slot.segment)) {
                segments.push(segment_of(&shared, stream, index, slot)?);
            }
        }
        Ok(Pin { segments })
    }

    /// The base and the last position of `stream`, or `None` if it is unknown.
    pub fn bounds(&self, stream: StreamId) -> Option<(Position, Position)> {
        self.shared.read().streams.get(&stream).map(|log| (log.base, log.last()))
    }

    /// The number and the path of each segment in use, oldest first.
    pub fn segments(&self) -> Vec<(u64, String)> {
        self.shared.read().segments.values().map(|segment| (segment.seq, segment.path.clone())).collect()
    }
}

impl Pin {
    /// Reads and verifies the bytes at `location`.
    ///
    /// # Errors
    /// [`ReadError::Disk`], or [`ReadError::Faulty`] with stream and index 0 if the location is not in a pinned segment
    /// or its bytes fail their checksum.
    pub fn read(&self, location: Location) -> Result<Bytes, ReadError> {
        let lost = || ReadError::Faulty { stream: StreamId::default(), index: Index::ZERO };
        let segment = self.segments.iter().find(|segment| segment.seq == location.segment).ok_or_else(lost)?;
        let offset = u32::try_from(location.offset).map_err(|_| lost())?;
        let bytes = read_exact(segment, offset, location.len as usize, StreamId::default(), Index::ZERO)?;
        if crc32c::crc32c(&bytes) == location.crc { Ok(bytes) } else { Err(lost()) }
    }
}

impl fmt::Debug for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.segments.iter().map(|segment| segment.seq)).finish()
    }
}
