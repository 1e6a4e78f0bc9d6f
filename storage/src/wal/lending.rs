//! Lets a state file keep large sections where the log has written them, instead of writing them again.
//!
//! A *section* is a payload of a log entry, such as a batch of the queue's records. A *flush* writes applied entries to
//! the *state file*, which stores such a payload as a *chunk*. The state file is the *borrower* below.
//!
//! ```text
//! wal/…2a.seg  │ entry │ large section │ entry │ large section │ …        one file,
//! mq/…7.log            └───────────────┘       └───────────────┘          two names
//! ```
//! The log *lends* a range of a segment, and the borrower gives the file a second name. That keeps the whole file, so a
//! segment is lent only while borrowers ask for most of the log's bytes. Each byte that they ask for adds to a *credit*,
//! and each new segment is *paid* from it. The member's flush uses [`LoggedSections`], and the writer [`Lending`].
//!
//! 1. A lent range is durable, and the log never changes it: a file with a second name is not reused.
//! 2. A range is lent at most once, so its borrower may punch a hole there once the log's own name is gone. A restart
//!    applies entries again, so only the segments that this opening has begun are lent.
//! 3. A segment is lent only after borrowers have asked for three quarters of its size. That bounds the dead space.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::WalReader;
use super::index::Segment;
use crate::{CHUNK_HEAD_BYTES, Entry, LogRange, StreamId};

/// The size from which a section can be lent, in bytes. A hole frees only whole blocks.
pub const LENT_BYTES_MIN: usize = if cfg!(test) { 1 << 10 } else { 64 << 10 };

/// The large sections of the entries that one flush covers.
#[derive(Debug)]
pub struct LoggedSections<'a> {
    log: &'a WalReader,
    /// The sections by their *body*: their bytes after the first [`CHUNK_HEAD_BYTES`]. A store may change those first
    /// bytes when it makes a chunk, so only the body identifies the section.
    by_body: BTreeMap<&'a [u8], Vec<Place<'a>>>,
}

/// Where a section is in the log.
#[derive(Debug)]
struct Place<'a> {
    stream: StreamId,
    entry: &'a Entry,
    /// The section's offset in the entry's payload.
    offset: usize,
}

impl<'a> LoggedSections<'a> {
    /// Collects the large sections of `entries`. Pass each entry at most once while the log is open. Entries that the
    /// log does not have, or has not synced, do no harm.
    pub fn new(log: &'a WalReader, entries: impl IntoIterator<Item = (StreamId, &'a Entry)>) -> Self {
        let mut by_body = BTreeMap::<_, Vec<_>>::new();
        for (stream, entry) in entries {
            let mut offset = entry.head.len();
            for section in &entry.sections {
                if let Some(body) = body(section) {
                    by_body.entry(body).or_default().push(Place { stream, entry, offset });
                }
                offset += section.len();
            }
        }
        Self { log, by_body }
    }

    /// Whether waiting for the log would save copies. A quorum can commit an entry before this log has synced it.
    pub fn is_log_behind(&self) -> bool {
        let is_lending = self.log.shared.read().segments.last_key_value().is_some_and(|(_, segment)| segment.is_lent);
        let is_missing = |place: &Place<'_>| self.durable_place(place.stream, place.entry).is_none();
        is_lending && self.by_body.values().flatten().any(is_missing)
    }

    /// Returns for each chunk where the log has its bytes, if they can be lent. This implements
    /// [`FindInLog`](crate::FindInLog).
    pub fn find(&mut self, chunks: &[&Bytes]) -> Vec<Option<LogRange>> {
        let large_bytes: usize = chunks.iter().filter_map(|chunk| body(chunk)).map(<[u8]>::len).sum();
        if large_bytes < LINK_BYTES_MIN {
            return vec![None; chunks.len()];
        }
        let mut ranges = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            ranges.push(self.lend(chunk));
        }
        ranges
    }

    /// Takes one section with the body of `chunk`. It adds to the credit even if its segment is not lent, because
    /// otherwise lending could never begin.
    fn lend(&mut self, chunk: &[u8]) -> Option<LogRange> {
        let Place { stream, entry, offset } = self.by_body.get_mut(body(chunk)?)?.pop()?;
        self.log.shared.lending.credit.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        let (segment, payload_at) = self.durable_place(stream, entry)?;
        segment.is_lent.then(|| LogRange { path: segment.path.clone(), position: payload_at + offset as u64 })
    }

    /// The segment and the offset of an entry's payload, if the log has synced exactly this entry.
    fn durable_place(&self, stream: StreamId, entry: &Entry) -> Option<(Arc<Segment>, u64)> {
        let index = self.log.shared.read();
        let log = index.streams.get(&stream)?;
        let slot = log.slot(entry.position.index)?;
        let segment = index.segments.get(&slot.segment.into())?;
        // An entry can be applied while this log still has an uncommitted one in its place.
        let is_same =
            log.position(entry.position.index) == entry.position && slot.len as usize == entry.payload_bytes();
        let durable_end = self.log.shared.lending.durable_end.load(Ordering::Acquire);
        // The position is packed like `durable_end`, so one comparison orders by segment and then by offset.
        let is_durable = (segment.seq << 32 | u64::from(slot.data)) < durable_end;
        (is_same && is_durable).then(|| (Arc::clone(segment), slot.data.into()))
    }
}

/// What the log's writer shares with borrowers.
#[derive(Debug, Default)]
pub(super) struct Lending {
    /// The bytes that borrowers have asked for, lent or not, less the price of each segment since.
    credit: AtomicU64,
    /// The end of the synced part of the log: the segment in the upper 32 bits, and the offset in the lower ones.
    durable_end: AtomicU64,
}

impl Lending {
    pub(super) fn set_durable_end(&self, segment: u64, position: u64) {
        self.durable_end.store(segment << 32 | position, Ordering::Release);
    }

    /// Whether the credit suffices to lend a segment of this size. A size of 0 means that lending is off.
    pub(super) fn can_pay(&self, segment_bytes: u64) -> bool {
        segment_bytes > 0 && self.credit.load(Ordering::Relaxed) >= price(segment_bytes)
    }

    /// Charges a new segment. The remaining credit is limited to two lent segments, so that lending ends soon after the
    /// load changes.
    pub(super) fn pay(&self, segment_bytes: u64, lent_segment_bytes: u64) {
        let rest = |credit: u64| Some(credit.saturating_sub(price(segment_bytes)).min(2 * price(lent_segment_bytes)));
        let _always_set = self.credit.fetch_update(Ordering::Relaxed, Ordering::Relaxed, rest);
    }
}

/// The credit that a segment costs: three quarters of its size.
const fn price(segment_bytes: u64) -> u64 {
    segment_bytes / 4 * 3
}

/// The part of a section that its chunk must share. `None` for bytes that are too short to be lent.
fn body(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(CHUNK_HEAD_BYTES..).filter(|_| bytes.len() >= LENT_BYTES_MIN)
}

/// The least amount that is lent at once. Fewer bytes are not worth a name in a directory.
const LINK_BYTES_MIN: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, Epoch, Index, MemDisk, OpenMode, Position, StreamBatch, Wal, WalConfig};

    const STREAM: StreamId = StreamId(0);

    fn open(disk: &MemDisk) -> Wal {
        let config = WalConfig { segment_bytes: 16 << 10, lent_segment_bytes: 16 << 10, ..WalConfig::default() };
        Wal::open(Arc::new(disk.clone()), "wal", config).unwrap().0
    }

    fn append(wal: &mut Wal) -> Entry {
        let index = wal.reader().bounds(STREAM).map_or(Index(1), |(_, last)| last.index.next());
        let sections = vec![index.0.to_le_bytes().repeat(400).into()];
        let entry =
            Entry { position: Position { epoch: Epoch(1), index }, head: "head".into(), sections, ..Entry::default() };
        wal.append(&[StreamBatch { stream: STREAM, entries: vec![entry.clone()], ..StreamBatch::default() }]).unwrap();
        entry
    }

    fn borrow(wal: &Wal, entry: &Entry) -> Option<LogRange> {
        LoggedSections::new(&wal.reader(), [(STREAM, entry)]).find(&[&entry.sections[0]]).pop().unwrap()
    }

    fn write_and_borrow(wal: &mut Wal) -> (Entry, Option<LogRange>) {
        let entry = append(wal);
        wal.sync().unwrap();
        let range = borrow(wal, &entry);
        (entry, range)
    }

    fn lending_log(disk: &MemDisk) -> Wal {
        let mut wal = open(disk);
        assert!((0..50).any(|_| write_and_borrow(&mut wal).1.is_some()));
        wal
    }

    #[test]
    fn lent_bytes_outlive_the_reuse_of_segments_and_restarts() {
        let disk = MemDisk::new();
        let (mut wal, mut lent) = (lending_log(&disk), Vec::new());
        for round in 0..200 {
            let (entry, range) = write_and_borrow(&mut wal);
            if let Some(range) = range {
                disk.link(&range.path, &round.to_string()).unwrap();
                lent.push((round.to_string(), range.position, entry.sections[0].clone()));
            }
            wal.release(STREAM, entry.position.index);
            if round % 70 == 69 {
                wal = open(&disk);
            }
        }
        assert!(lent.len() > 100, "{}", lent.len());
        for (name, position, section) in lent {
            assert!(
                disk.open(&name, OpenMode::Read).unwrap().read_bulk_at(position, section.len()).unwrap() == section
            );
        }
    }

    #[test]
    fn only_the_same_entry_is_lent_once_it_is_durable_and_not_after_a_restart() {
        let disk = MemDisk::new();
        let mut wal = lending_log(&disk);
        let entry = append(&mut wal);
        let is_behind = |wal: &Wal| LoggedSections::new(&wal.reader(), [(STREAM, &entry)]).is_log_behind();
        assert_eq!((borrow(&wal, &entry), is_behind(&wal)), (None, true));
        wal.sync().unwrap();
        assert!(!is_behind(&wal));
        let successor = Entry { position: Position { epoch: Epoch(2), ..entry.position }, ..entry.clone() };
        assert_eq!(borrow(&wal, &successor), None);

        let (reader, section) = (wal.reader(), &entry.sections[0]);
        let changed_at = |at: usize| Bytes::from([&section[..at], b"x", &section[at + 1..]].concat());
        let chunks = [&changed_at(CHUNK_HEAD_BYTES), &changed_at(CHUNK_HEAD_BYTES - 1), section];
        let found = LoggedSections::new(&reader, [(STREAM, &entry)]).find(&chunks);
        assert!(found.iter().map(Option::is_some).eq([false, true, false]), "{found:?}");
        assert_eq!(borrow(&open(&disk), &entry), None);
    }

    #[test]
    fn a_damaged_last_batch_is_cut_off_but_not_overwritten() {
        let disk = MemDisk::new();
        let (_, range) = write_and_borrow(&mut lending_log(&disk));
        let LogRange { path, position } = range.unwrap();
        disk.link(&path, "link").unwrap();
        assert!(disk.flip("link", position as usize, 1));
        let read = || disk.open("link", OpenMode::Read).unwrap().read_bulk_at(0, 1 << 20).unwrap();
        let before = read();
        write_and_borrow(&mut open(&disk));
        assert!(read() == before);
    }

    #[test]
    fn lending_ends_when_half_of_the_log_is_unwanted() {
        let mut wal = lending_log(&MemDisk::new());
        let is_lent = [(); 100].map(|()| {
            append(&mut wal);
            write_and_borrow(&mut wal).1.is_some()
        });
        assert!(!is_lent[30..].contains(&true));
    }
}
