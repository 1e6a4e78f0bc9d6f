//! Reads the log back for `Wal::open`, and classifies each batch as intact, torn or faulty. It writes nothing.
//!
//! The scan walks each segment batch by batch. A batch must continue the chain: the next number, the checksum of the
//! batch before it, and no lower boot. Where that fails, after batch `n`, is a break. The rest of the segment is then
//! searched for proof, the highest batch number that is known to have been durable. Four things give proof:
//!
//! - the watermark of any intact header or commit frame after the break;
//! - the file `watermark`;
//! - a later segment, because a roll syncs the old segment before the new one gets its name;
//! - the segment's own name, which it gets only after its checkpoint is durable.
//!
//! ```text
//!          n          break                      proof ≤ n: torn. Nothing was acknowledged, so the log ends here.
//! ──┬──────┬──────┬─ ? ? ? ? ─┬──────┬           proof > n: faulty. Batches n+1 ..= proof existed. Keep their intact
//!   │  ok  │  ok  │           │ w=42 │           records, record the lost entries as holes, and continue after them.
//! ```
//!
//! 1. Truncated data never reappears. Each open writes a batch with a new boot number at the truncation point, so stale
//!    bytes do not chain and their watermarks are too low.
//! 2. A stream that may have lost an entire write is in doubt, until its write counter shows that none is missing.
//! 3. Corruption before the first needed segment is ignored, because later tables and bases supersede it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::format::{
    BATCH_HEADER, BLOCK, BatchHeader, Body, COMMIT, CommitFrame, DATA_START, EntryRecord, Extent, FLAG_CHECKPOINT,
    FLAG_CLEAN, FLAG_DOUBT, NewerVersion, Record, Salt, SegmentHeader, TableRecord, VERSION, WriteRecord, segment_salt,
};
use super::index::{Segment, Slot, StreamLog};
use super::types::{OpenError, Recovered, RecoveredStream, RecoveryStats};
use crate::{Disk, DiskFile, Epoch, Index, IoSeq, OpenMode, StreamId};

/// The state of the scan. At its end, everything that `Wal::open` needs to continue writing.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) streams: BTreeMap<StreamId, StreamReplay>,
    pub(super) segments: BTreeMap<u64, Arc<Segment>>,
    /// The last accepted batch.
    pub(super) seq: u64,
    /// The commit checksum of the last batch. `None` if corruption hides it, so that any batch may follow.
    pub(super) chain: Option<u32>,
    pub(super) boot: u64,
    /// The oldest segment still needed.
    pub(super) first_segment: u64,
    pub(super) last_segment: u64,
    /// Where writing continues; `None` when the last segment is unusable.
    pub(super) end: Option<LastSegment>,
    /// A lost batch may have held the only writes of an unknown stream.
    pub(super) doubt: bool,
    /// Whether the last batch was written by a clean shutdown.
    clean: bool,
    /// The highest watermark so far. Batches above it may not be durable yet.
    watermark: u64,
    stats: RecoveryStats,
    /// The number of faulty batches in each segment.
    faulty_in: BTreeMap<u64, u64>,
    /// The write whose entries are being read: its stream, and the last index that its record announces.
    open_write: Option<(StreamId, Index)>,
}

/// The end of the last segment.
#[derive(Debug)]
pub(super) struct LastSegment {
    pub(super) segment: Arc<Segment>,
    /// The offset after the last batch.
    pub(super) position: u64,
    /// The offset and the bytes of the batches that no watermark proves. They may be only in the page cache, so they
    /// are written again before anything follows them.
    pub(super) unproven: Option<(u64, Vec<u8>)>,
    /// All bytes of the segment, if no batch follows its checkpoint. Nothing then proves that its name is durable.
    pub(super) unproven_file: Option<Vec<u8>>,
}

/// One stream while it is read back.
#[derive(Debug, Default)]
pub(super) struct StreamReplay {
    pub(super) log: StreamLog,
    pub(super) seq: IoSeq,
    pub(super) epoch: Epoch,
    /// The number of the stream's writes, according to the last one that was read.
    pub(super) count: u32,
    pub(super) state: Option<Bytes>,
    pub(super) state_faulty: bool,
    doubt: Option<Doubt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doubt {
    /// A corrupt region may have contained a write of this stream. Its next write or table record will tell.
    Suspect,
    /// A write was lost, so entries up to this index may be stale.
    Tainted(Index),
}

/// A batch whose header or commit frame was found after a break. `start` and `end` are offsets in the segment.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    start: usize,
    end: usize,
    seq: u64,
    watermark: u64,
    header: Option<BatchHeader>,
}

struct OpenedFile {
    seq: u64,
    path: String,
    file: Arc<dyn DiskFile>,
    /// `None` if both copies are corrupt, or belong to another segment or another log.
    header: Option<SegmentHeader>,
}

/// Reads the log in `dir`. All batches up to `watermark` are known to have been durable.
pub(super) fn recover(disk: &dyn Disk, dir: &str, log_salt: u64, watermark: u64) -> Result<Replay, OpenError> {
    let mut files = Vec::new();
    for name in disk.list(dir)? {
        if let Some(seq) = segment_seq(&name) {
            files.push(open_file(disk, log_salt, seq, format!("{dir}/{name}"))?);
        }
    }
    let replay = replay_from(&files, 0, watermark)?;
    let stale_corruption = replay.faulty_in.keys().any(|segment| *segment < replay.first_segment);
    if stale_corruption {
        // The corruption is in a segment that is no longer needed, so replay without it.
        return replay_from(&files, replay.first_segment, watermark);
    }
    Ok(replay)
}

/// Reads the segments from number `from` on.
fn replay_from(files: &[OpenedFile], from: u64, watermark: u64) -> Result<Replay, OpenError> {
    let mut replay = Replay { last_segment: from.saturating_sub(1), ..Replay::default() };
    let files: Vec<&OpenedFile> = files.iter().filter(|f| f.seq >= from).collect();
    for (i, opened) in files.iter().enumerate() {
        // A segment begins only after all earlier batches are synced, so the next intact header proves them.
        let next = files.iter().skip(i + 1).find_map(|f| f.header);
        let proven = next.map_or(watermark, |h| h.first_batch.saturating_sub(1));
        let is_first = i == 0;
        let is_last = i + 1 == files.len();
        replay.read_segment(opened, proven, is_first, is_last)?;
    }
    if files.is_empty() && watermark > 0 {
        replay.record_loss(from, watermark);
    }
    Ok(replay)
}

/// The number in a segment's file name.
pub(super) fn segment_seq(name: &str) -> Option<u64> {
    let hex = name.strip_suffix(".seg")?;
    if hex.len() == 16 { u64::from_str_radix(hex, 16).ok() } else { None }
}

fn open_file(disk: &dyn Disk, log_salt: u64, seq: u64, path: String) -> Result<OpenedFile, OpenError> {
    let file = disk.open(&path, OpenMode::Write)?;
    let mut head = vec![0; DATA_START as usize + BATCH_HEADER];
    let got = file.read_at(0, &mut head)?;
    head.truncate(got);
    match SegmentHeader::decode(&head) {
        Ok(header) => Ok(OpenedFile {
            seq,
            path,
            file,
            header: header.filter(|h| h.seq == seq && !is_foreign(h, &head, log_salt)),
        }),
        Err(NewerVersion(found)) => Err(OpenError::Version { path, found, supported: VERSION }),
    }
}

/// Whether the segment that begins with `head` was written by another log, such as another member's.
fn is_foreign(header: &SegmentHeader, head: &[u8], log_salt: u64) -> bool {
    let checkpoint =
        head.get(DATA_START as usize..).and_then(|bytes| BatchHeader::decode(bytes, Salt::new(header.salt)));
    checkpoint.is_some_and(|checkpoint| header.salt != segment_salt(log_salt, header.seq, checkpoint.boot))
}

impl Replay {
    /// Reads one segment. All batches up to the number `proven` are known to have been durable.
    fn read_segment(
        &mut self,
        opened: &OpenedFile,
        proven: u64,
        is_first: bool,
        is_last: bool,
    ) -> Result<(), OpenError> {
        // `last_segment` is 0 before the first segment of a scan from the start, which may have any number.
        let follows_missing_segment = self.last_segment != 0 && opened.seq != self.last_segment + 1;
        if follows_missing_segment {
            self.record_loss(self.last_segment + 1, 1);
        }
        self.last_segment = opened.seq;
        self.end = None;
        let Some(header) = opened.header else {
            tracing::warn!(segment = opened.seq, "log segment header is corrupt");
            self.record_loss(opened.seq, 1);
            return Ok(());
        };

        // The header says which batch came before it. If the scan has not reached that one, batches are missing.
        let before = header.first_batch.saturating_sub(1);
        // That is normal for the first segment, whose predecessors were freed.
        if !is_first && before > self.seq {
            self.record_loss(opened.seq, before - self.seq);
        }
        self.seq = before;
        self.chain = Some(header.chain);

        let segment = Arc::new(Segment {
            seq: opened.seq,
            path: opened.path.clone(),
            file: Arc::clone(&opened.file),
            size: header.size,
            salt: Salt::new(header.salt),
        });
        let bytes = read_all(&*opened.file, header.size)?;
        // A segment gets its name after its checkpoint is durable: the name proves it.
        let (end, unproven) = self.walk(&segment, &bytes, proven.max(header.first_batch));
        if is_last && (bytes.len() as u64) < header.size {
            // A segment has its full size before it gets its name, so no crash shortens it. Only a later segment could
            // tell how many batches were lost.
            tracing::warn!(
                segment = opened.seq,
                bytes = bytes.len(),
                expected = header.size,
                "log segment is truncated"
            );
            self.record_loss(opened.seq, 1);
        } else if is_last {
            let unproven = unproven.and_then(|start| Some((start as u64, bytes.get(start..end)?.to_vec())));
            let unproven_file =
                if self.seq <= header.first_batch { bytes.get(..end).map(<[u8]>::to_vec) } else { None };
            self.end =
                Some(LastSegment { segment: Arc::clone(&segment), position: end as u64, unproven, unproven_file });
        }
        self.segments.insert(opened.seq, segment);
        Ok(())
    }

    /// Reads batch after batch. Returns where the log ends, and where its first unproven batch starts.
    fn walk(&mut self, segment: &Segment, bytes: &[u8], proven: u64) -> (usize, Option<usize>) {
        let mut at = DATA_START as usize;
        // The number and the offset of each batch since the last corruption.
        let mut starts: Vec<(u64, usize)> = Vec::new();
        loop {
            if let Some(header) = self.next_header(bytes, at, segment.salt)
                && let Some(crc) = verify(bytes, at, &header, segment.salt)
            {
                starts.push((header.seq, at));
                self.accept(segment, bytes, at, &header, crc);
                at += header.total as usize;
            } else if let Some(next) = self.cross_break(segment, bytes, at, proven) {
                starts.clear();
                at = next;
            } else {
                break;
            }
        }
        let unproven = starts.iter().find(|(seq, _)| *seq > self.watermark).map(|(_, start)| *start);
        (at, unproven)
    }

    /// The header at `at`, if it continues the chain.
    fn next_header(&self, bytes: &[u8], at: usize, salt: Salt) -> Option<BatchHeader> {
        let header = BatchHeader::decode(bytes.get(at..at + BATCH_HEADER)?, salt)?;
        let chained = self.chain.is_none_or(|chain| chain == header.chain);
        let fits = at + header.total as usize <= bytes.len();
        (header.seq == self.seq + 1 && chained && header.boot >= self.boot && fits).then_some(header)
    }

    /// Applies the intact batch at offset `at`, whose commit checksum is `crc`.
    fn accept(&mut self, segment: &Segment, bytes: &[u8], at: usize, header: &BatchHeader, crc: u32) {
        self.stats.batches_ok += 1;
        self.adopt_header(header);
        self.chain = Some(crc);
        let directory = at + BATCH_HEADER..at + BATCH_HEADER + header.directory as usize;
        let tags = header.seq - 1..header.seq;
        self.apply_records(segment, bytes, directory, &tags);
    }

    /// Makes the batch of `header` the last one read.
    fn adopt_header(&mut self, header: &BatchHeader) {
        self.seq = header.seq;
        self.boot = header.boot;
        self.watermark = self.watermark.max(header.watermark);
        self.first_segment = self.first_segment.max(header.first_segment);
        self.clean = header.flags & FLAG_CLEAN != 0;
        if header.flags & FLAG_CHECKPOINT != 0 {
            // A checkpoint lists every stream that its writer knew, so earlier corruption can no longer hide one. Its
            // flag says whether that writer was in doubt itself.
            self.doubt = header.flags & FLAG_DOUBT != 0;
        }
    }

    /// Classifies the break at `at`. Returns where to continue after corruption, or `None` if the log ends here.
    fn cross_break(&mut self, segment: &Segment, bytes: &[u8], at: usize, proven: u64) -> Option<usize> {
        let last_intact = self.seq;
        let candidates = self.candidates(bytes, at, segment.salt);
        let proof = candidates.iter().map(|c| c.watermark).max().unwrap_or(0).max(proven);
        if proof <= last_intact {
            self.stats.batches_torn += candidates.len() as u64;
            return None;
        }

        self.clean = false;
        // An intact header says how long the corrupt batch is.
        if let Some(header) = self.next_header(bytes, at, segment.salt) {
            return Some(self.salvage_batch(segment, bytes, at, &header));
        }

        // Otherwise find the last batch in the corrupt region (`upto`), and the offset at which the region ends.
        let next = next_whole(bytes, &candidates, last_intact, proof, segment.salt);
        // The last batch that is proven itself, or whose watermark proves the corruption. It need not be intact.
        let evidence = candidates.iter().filter(|c| c.seq <= proof || c.watermark > last_intact).max_by_key(|c| c.seq);
        let (upto, end) = match (next, evidence) {
            (Some(next), _) => (next.seq - 1, next.start),
            // Nothing intact follows, and the proof comes from a segment's name. So the rest of this segment is lost.
            (None, _) if proven > last_intact => (proven, bytes.len()),
            (None, Some(evidence)) => (evidence.seq, evidence.end),
            (None, None) => (proof, bytes.len()),
        };
        self.record_loss(segment.seq, upto.saturating_sub(last_intact).max(1));
        self.apply_records(segment, bytes, at..end, &(last_intact..upto));
        self.seq = upto;
        self.chain = None;
        // No intact batch follows, so the boot, the watermark and the first needed segment come from the last intact
        // header. `adopt_header` also sets `seq`, which must stay at the end of the corruption.
        if let (None, Some(header)) = (next, evidence.and_then(|e| e.header)) {
            self.adopt_header(&header);
            self.seq = upto;
        }
        Some(end)
    }

    /// Keeps the intact records of a proven batch that is corrupt outside its header.
    fn salvage_batch(&mut self, segment: &Segment, bytes: &[u8], at: usize, header: &BatchHeader) -> usize {
        let end = at + header.total as usize;
        self.count_faulty(segment.seq, 1);
        self.adopt_header(header);
        self.clean = false;
        let directory = at + BATCH_HEADER..at + BATCH_HEADER + header.directory as usize;
        // A skipped record may have been a write of any stream.
        let is_whole = self.apply_records(segment, bytes, directory, &(header.seq - 1..header.seq));
        if !is_whole {
            self.suspect_all();
        }
        let frame = bytes.get(end - COMMIT..end).and_then(|b| CommitFrame::decode(b, segment.salt));
        self.chain = frame.filter(|f| f.seq == header.seq).map(|f| f.crc);
        tracing::warn!(segment = segment.seq, batch = header.seq, "log batch is corrupt");
        end
    }

    /// Records the loss of batches whose streams are unknown.
    fn record_loss(&mut self, segment: u64, batches: u64) {
        tracing::warn!(segment, batches, "log batches are corrupt");
        self.count_faulty(segment, batches);
        self.clean = false;
        self.suspect_all();
    }

    fn count_faulty(&mut self, segment: u64, batches: u64) {
        let count = self.faulty_in.entry(segment).or_default();
        *count = count.saturating_add(batches);
    }

    /// Puts every stream in doubt, because the corruption does not say whose writes it hides.
    fn suspect_all(&mut self) {
        self.doubt = true;
        for stream in self.streams.values_mut() {
            stream.doubt.get_or_insert(Doubt::Suspect);
        }
    }

    /// Finds the later batches after a break that have an intact header or commit frame, in the order of their offsets.
    fn candidates(&self, bytes: &[u8], at: usize, salt: Salt) -> Vec<Candidate> {
        let mut found: BTreeMap<usize, Candidate> = BTreeMap::new();
        for start in (at..bytes.len()).step_by(BLOCK) {
            let header = bytes.get(start..start + BATCH_HEADER).and_then(|b| BatchHeader::decode(b, salt));
            if let Some(h) = header.filter(|h| h.seq > self.seq && h.boot >= self.boot) {
                let end = start + h.total as usize;
                found.insert(start, Candidate { start, end, seq: h.seq, watermark: h.watermark, header: Some(h) });
            }

            // A commit frame ends a block, and stands in for its batch's header if that is corrupt.
            let end = start + BLOCK;
            let frame = bytes.get(end - COMMIT..end).and_then(|b| CommitFrame::decode(b, salt));
            let Some(frame) = frame.filter(|f| f.seq > self.seq) else { continue };
            let Some(start) = end.checked_sub(frame.total as usize).filter(|start| *start >= at) else { continue };
            let CommitFrame { seq, watermark, .. } = frame;
            found.entry(start).or_insert(Candidate { start, end, seq, watermark, header: None });
        }
        found.into_values().collect()
    }

    /// Applies the intact records in `range` that belong to the batches after `tags.start`, up to and including
    /// `tags.end`. Returns `false` if it had to skip something.
    fn apply_records(&mut self, segment: &Segment, bytes: &[u8], range: Range<usize>, tags: &Range<u64>) -> bool {
        let mut at = range.start;
        let mut is_whole = true;
        // The range can come from a header that claims more bytes than the file has.
        while at < range.end.min(bytes.len()) {
            let record = bytes.get(at..range.end).and_then(|b| Record::decode(b, segment.salt));
            // A tag is only the low half of a batch's number, so the comparison wraps.
            let is_expected = |tag: u32| u64::from(tag.wrapping_sub((tags.start + 1) as u32)) < tags.end - tags.start;
            if let Some(record) = record.filter(|record| is_expected(record.tag)) {
                self.on_record(segment, bytes, at, &record);
                at += record.len;
            } else {
                is_whole = false;
                // Records are aligned to 8 bytes, so the next intact one is found this way.
                at += 8;
            }
        }
        self.finish_write();
        is_whole
    }

    fn on_record(&mut self, segment: &Segment, bytes: &[u8], at: usize, record: &Record<'_>) {
        match record.body {
            Body::Write(write) => {
                self.finish_write();
                let stream = self.streams.entry(record.stream).or_default();
                stream.on_write(&write, bytes);
                if write.entries > 0 {
                    self.open_write = Some((record.stream, Index(write.first.0 + u64::from(write.entries) - 1)));
                }
            }
            Body::Entry(entry) => {
                let stream = self.streams.entry(record.stream).or_default();
                stream.on_entry(segment, bytes, at, &entry);
            }
            Body::Base(base) => self.streams.entry(record.stream).or_default().log.release(base),
            Body::Table(table) => {
                let is_known = self.streams.contains_key(&record.stream);
                self.streams.entry(record.stream).or_default().on_table(&table, is_known, bytes);
            }
        }
    }

    /// Records as holes the entries that the current write announced and that were not found.
    fn finish_write(&mut self) {
        if let Some((id, last)) = self.open_write.take()
            && let Some(stream) = self.streams.get_mut(&id)
        {
            stream.log.push_holes(last);
        }
    }

    /// Builds the report for the application.
    pub(super) fn recovered(&self) -> Recovered {
        let mut stats = self.stats;
        stats.batches_faulty = self.faulty_in.range(self.first_segment..).fold(0, |sum, (_, n)| n.saturating_add(sum));
        let streams: BTreeMap<StreamId, RecoveredStream> =
            self.streams.iter().map(|(id, stream)| (*id, stream.recovered())).collect();
        for stream in self.streams.values() {
            stats.entries_faulty = stats.entries_faulty.saturating_add(stream.log.hole_count());
            stats.entries_ok += stream.log.intact_count() as u64;
        }
        let clean = self.clean && stats.batches_faulty == 0;
        Recovered { streams, doubt: self.doubt, stats, clean, boot: self.boot + 1 }
    }
}

impl StreamReplay {
    fn on_write(&mut self, write: &WriteRecord, bytes: &[u8]) {
        // Each write of a stream carries a count that increases by one.
        let has_lost_write = write.count != self.count.wrapping_add(1);
        // The count has no gap, so the corruption contained no write of this stream.
        if !has_lost_write && self.doubt == Some(Doubt::Suspect) {
            self.doubt = None;
        }
        if let Some(base) = write.reset {
            self.log.reset(base);
        }
        if let Some(index) = write.truncate_from {
            self.log.truncate_from(index);
            // The entries that were truncated can no longer be stale.
            if let Some(Doubt::Tainted(upto)) = &mut self.doubt {
                *upto = index.prev().min(*upto);
            }
        }
        // The write's entries replace those from its first index on. Any missing before that index were lost.
        if write.entries > 0 {
            self.log.truncate_from(write.first);
            self.log.push_holes(write.first.prev());
        }

        // The lost write may have changed the hard state, or replaced any entry.
        if has_lost_write {
            self.state_faulty = true;
            self.doubt = Some(Doubt::Tainted(self.log.last_index()));
        }
        // After a reset, no earlier entry matters.
        if write.reset.is_some() {
            self.doubt = None;
        }
        if let Some(extent) = write.state {
            self.take_state(Some(extent), bytes);
        }
        self.seq = write.seq;
        self.epoch = write.epoch;
        self.count = write.count;
    }

    fn on_entry(&mut self, segment: &Segment, bytes: &[u8], at: usize, entry: &EntryRecord<'_>) {
        // The entry is already released.
        if entry.index <= self.log.base.index {
            return;
        }
        self.log.truncate_from(entry.index);
        self.log.push_holes(entry.index.prev());
        // The record is intact but its payload is corrupt, so the entry becomes a hole.
        if !entry.extents().all(|extent| extent_bytes(bytes, &extent).is_some()) {
            self.log.push_holes(entry.index);
            return;
        }
        let slot = Slot {
            segment: segment.seq as u32,
            record: at as u32,
            data: entry.data,
            len: u32::try_from(entry.payload_len()).unwrap_or(u32::MAX),
            sections: entry.sections() as u16,
        };
        self.log.push(entry.epoch, slot);
    }

    /// Applies a checkpoint's record. `is_known` says whether earlier records of the stream were read.
    fn on_table(&mut self, table: &TableRecord, is_known: bool, bytes: &[u8]) {
        if !is_known {
            self.log.reset(table.base);
        } else if table.base.index > self.log.base.index {
            self.log.release(table.base);
        }
        // Make the stream end where the checkpoint says. Entries that the scan has not found become holes.
        self.log.truncate_from(table.last.index.next());
        self.log.push_holes(table.last.index);
        let has_lost_write = is_known && table.count != self.count;
        if has_lost_write || table.doubt {
            self.doubt = Some(Doubt::Tainted(table.last.index));
        } else if self.doubt == Some(Doubt::Suspect) {
            self.doubt = None;
        }
        self.take_state(table.state, bytes);
        self.state_faulty |= table.state_faulty;
        self.seq = table.seq;
        self.epoch = table.epoch;
        self.count = table.count;
    }

    /// Replaces the hard state with the one at `extent`, or marks it as faulty if that is corrupt.
    fn take_state(&mut self, extent: Option<Extent>, bytes: &[u8]) {
        let intact = extent.and_then(|extent| extent_bytes(bytes, &extent));
        self.state = intact.map(Bytes::copy_from_slice);
        self.state_faulty = extent.is_some() && self.state.is_none();
    }

    /// Whether a lost write may still matter. It no longer does once all entries that it could affect are released.
    pub(super) fn in_doubt(&self) -> bool {
        match self.doubt {
            None => false,
            Some(Doubt::Suspect) => true,
            Some(Doubt::Tainted(upto)) => upto > self.log.base.index,
        }
    }

    fn recovered(&self) -> RecoveredStream {
        RecoveredStream {
            state: self.state.clone().filter(|_| !self.state_faulty),
            state_faulty: self.state_faulty,
            base: self.log.base,
            last: self.log.last(),
            runs: self.log.runs().collect(),
            holes: self.log.holes(),
            payload_bytes: self.log.payload_bytes(),
            doubt: self.in_doubt(),
            last_seq: self.seq,
            epoch: self.epoch,
        }
    }
}

/// Finds the first intact batch after a break that is proven itself, or whose watermark proves the corruption.
fn next_whole(bytes: &[u8], candidates: &[Candidate], last_intact: u64, proof: u64, salt: Salt) -> Option<Candidate> {
    let headers = candidates.iter().filter_map(|c| c.header);
    // The header with the highest watermark gives the proof. Only batches of its history may continue the log.
    let best = headers.max_by_key(|h| (h.watermark, h.seq))?;
    candidates.iter().copied().find(|c| {
        let Some(h) = c.header else { return false };
        let covered = h.seq <= proof || h.watermark > last_intact;
        // A batch that an earlier recovery truncated can have a number that the next boot used again. So from
        // `boot_first` on, only the batches of the boot of `best` count.
        let same_history = h.boot <= best.boot && (h.seq < best.boot_first || h.boot == best.boot);
        covered && same_history && verify(bytes, c.start, &h, salt).is_some()
    })
}

/// The commit CRC of the batch at `at`, if all of it is intact: header, directory, payload, commit frame.
fn verify(bytes: &[u8], at: usize, header: &BatchHeader, salt: Salt) -> Option<u32> {
    let end = at.checked_add(header.total as usize)?;
    let frame = CommitFrame::decode(bytes.get(end - COMMIT..end)?, salt)?;
    let directory_end = at + BATCH_HEADER + header.directory as usize;
    let crc = salt.crc(bytes.get(at..directory_end)?);
    if frame.seq != header.seq || frame.crc != crc || frame.total != header.total {
        return None;
    }
    let mut record_at = at + BATCH_HEADER;
    while record_at < directory_end {
        let record = Record::decode(bytes.get(record_at..directory_end)?, salt)?;
        let intact = match record.body {
            Body::Entry(entry) => entry.extents().all(|extent| extent_bytes(bytes, &extent).is_some()),
            Body::Write(WriteRecord { state: Some(extent), .. })
            | Body::Table(TableRecord { state: Some(extent), .. }) => extent_bytes(bytes, &extent).is_some(),
            _ => true,
        };
        if !intact {
            return None;
        }
        record_at += record.len;
    }
    Some(crc)
}

/// The bytes of `extent`, if they match their checksum.
fn extent_bytes<'b>(bytes: &'b [u8], extent: &Extent) -> Option<&'b [u8]> {
    let start = extent.offset as usize;
    let found = bytes.get(start..start.checked_add(extent.len as usize)?)?;
    (crc32c::crc32c(found) == extent.crc).then_some(found)
}

/// Reads a segment's file, up to `size` bytes.
fn read_all(file: &dyn DiskFile, size: u64) -> Result<Vec<u8>, OpenError> {
    let len = file.len()?.min(size);
    let len = usize::try_from(len).map_err(|_| OpenError::Config("segment larger than memory"))?;
    let mut bytes = vec![0; len];
    let mut at = 0;
    while at < len {
        let Some(rest) = bytes.get_mut(at..) else { break };
        let got = file.read_at(at as u64, rest)?;
        if got == 0 {
            break;
        }
        at += got;
    }
    Ok(bytes)
}
