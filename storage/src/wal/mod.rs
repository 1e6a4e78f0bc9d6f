//! The write-ahead log of one member: many streams in one sequence of files, and one sync for all pending writes.
//!
//! Entries are opaque to the log, and it starts no thread. The owner of the [`Wal`] calls `append` and `sync`. Any
//! number of [`WalReader`]s can read concurrently, including unsynced entries.
//!
//! ```text
//! append(batches) ─▶ one write ─▶ readable ─▶ sync() ─▶ durable ─▶ act on it
//!      │                                        │
//!      └─ NoSpace: nothing happened             └─ error: poisoned, open again (never retried)
//! ```
//!
//! | term | meaning |
//! |---|---|
//! | stream | the log of one replica. Its base is the position up to which its entries are released |
//! | batch | one write to a segment, with a sequence number. It contains the [`StreamBatch`]es of one `append` |
//! | segment | one file. To roll is to begin the next one, whose first batch is a checkpoint of all streams |
//! | chain | each batch repeats the checksum of the one before it, so stale bytes cannot continue the log |
//! | boot | a counter that increases each time the log is opened |
//! | watermark | the last durable batch when a batch was written. It proves to recovery that those were synced |
//! | torn, faulty | invalid and not proven, so never acknowledged; invalid although proven |
//! | doubt | a corrupt batch may have contained a whole write of a stream |
//! | hard state | what a replica stores besides its entries, such as its term and vote |
//! | reserve | a spare segment for the writes that free space on a full disk |
//!
//! 1. A batch is recovered whole or not at all, or it is reported as faulty.
//! 2. A synced batch is recovered or reported as faulty. The exception is corruption at the end of the log after a power
//!    loss, if no surviving watermark proves it. That is treated as a torn write.
//! 3. A batch truncated during recovery never reappears.
//! 4. A segment is freed only when no reader uses it and a durable batch records that no stream needs it.
//! 5. An entry's bytes leave the disk at the latest with the second `purge` after it was written, provided that each
//!    purge finds the entries from before the previous one released.
//!
//! This file is the writer. `format` defines the bytes, `recovery` reads them back, `index` finds entries, `pool`
//! recycles files, `pages` shapes the writes for a fast sync, and `watermark` records where the log ends.

mod format;
mod index;
#[cfg(feature = "testing")]
mod inspect;
mod pages;
mod pool;
mod reader;
mod recovery;
mod types;
mod watermark;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use self::format::{
    BATCH_HEADER, BatchHeader, COMMIT, CommitFrame, DATA_START, Extent, FLAG_CHECKPOINT, FLAG_CLEAN, FLAG_DOUBT,
    FLAG_OPEN, RecordWriter, Salt, SegmentHeader, TableRecord, WriteRecord,
};
use self::index::{LogIndex, Segment, Slot, StreamLog};
#[cfg(feature = "testing")]
pub use self::inspect::{Location, Pin, Section};
use self::pages::PageWriter;
use self::pool::{Pool, Reserve};
pub use self::reader::WalReader;
use self::recovery::Replay;
pub use self::types::{
    Appended, Hole, OpenError, ReadError, Recovered, RecoveredStream, RecoveryStats, WalConfig, WalError,
};
use self::watermark::Watermark;
use crate::{Disk, DiskError, Epoch, Index, IoSeq, Position, StreamBatch, StreamId};

/// The log's one writer.
///
/// Batches are atomic. After [`sync`](Self::sync), a batch is recovered or reported as faulty, except that corruption
/// in the last batches before a power loss can pass as a torn write. A batch truncated during recovery never reappears.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: String,
    config: WalConfig,
    shared: Arc<Shared>,
    pool: Pool,
    /// The segment that is being written. `None` until the first one is created, or if the last one is unusable.
    segment: Option<Arc<Segment>>,
    /// The offset in `segment` at which the next batch goes.
    position: u64,
    /// Writes the batches after the checkpoint of `segment`. `None` while there is no segment.
    pages: Option<PageWriter>,
    /// The highest segment number so far.
    last_segment: u64,
    /// The last two segments that a purge closed before they were full, the older one first.
    ended_early: [u64; 2],
    /// The number of the next batch.
    next_seq: u64,
    /// The commit checksum of the last batch, which the next one repeats.
    chain: u32,
    /// The number of this opening.
    boot: u64,
    /// The number of the first batch of this opening.
    boot_first: u64,
    /// Every batch up to this number is durable. It is less than `next_seq`.
    durable: u64,
    watermark: Watermark,
    tails: BTreeMap<StreamId, StreamTail>,
    /// The streams whose base has moved since the last batch. The next batch records their bases.
    released: BTreeSet<StreamId>,
    /// The oldest segment that is still needed, according to the last batch. Older ones are freed once that batch is
    /// durable.
    first_segment: u64,
    /// Writes of unknown streams may be lost (see [`Recovered::doubt`]); every checkpoint repeats the flag.
    doubt: bool,
    /// Whether a write or sync failed. Nothing is written afterwards.
    poisoned: bool,
    /// Scratch space for one batch: header, directory, small payloads and commit frame. It is kept to save allocations.
    buf: Vec<u8>,
    /// Scratch space for one batch: where its entries are.
    slots: Vec<Slot>,
    /// Scratch space for one batch: the base and the last index of the streams that it writes.
    batch_bounds: BTreeMap<StreamId, (Index, Index)>,
}

/// The writer's state for a stream, apart from the index.
#[derive(Clone, Debug, Default)]
struct StreamTail {
    base: Position,
    last: Index,
    /// The number and the epoch of the stream's last write, as its replica gave them.
    seq: IoSeq,
    epoch: Epoch,
    /// The number of the stream's writes. Recovery notices a lost write by a gap in this count.
    count: u32,
    /// The newest hard state, which every checkpoint repeats.
    state: Option<Bytes>,
    /// Whether the newest hard state was lost to corruption. The next write of a hard state clears it.
    state_faulty: bool,
    /// Whether a whole write of this stream may have been lost to corruption. A reset of the stream clears it.
    doubt: bool,
}

/// What the writer and its readers share.
#[derive(Debug, Default)]
struct Shared {
    index: RwLock<LogIndex>,
}

impl Shared {
    fn read(&self) -> RwLockReadGuard<'_, LogIndex> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, LogIndex> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The sizes of a batch's parts, in bytes.
#[derive(Clone, Copy, Debug)]
struct BatchSize {
    directory: u64,
    payload: u64,
}

impl BatchSize {
    fn total(self) -> u64 {
        format::batch_total(self.directory, self.payload)
    }
}

/// What goes into one batch.
#[derive(Clone, Copy)]
struct Content<'a> {
    flags: u16,
    /// The writes of streams. It is empty in a checkpoint, and in a batch that only records bases, an opening or a
    /// shutdown.
    batches: &'a [StreamBatch],
    /// Whether to record the base of each stream in `released`.
    bases: bool,
    /// Whether to record the whole state of every stream, as a checkpoint does.
    tables: bool,
}

impl Wal {
    /// Whether `dir` contains any part of a log. True after the first [`open`](Self::open).
    ///
    /// # Errors
    /// If the disk fails.
    pub fn exists(disk: &dyn Disk, dir: &str) -> Result<bool, DiskError> {
        match disk.list(dir) {
            Ok(names) => Ok(names.iter().any(|name| recovery::segment_seq(name).is_some())),
            Err(DiskError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Opens or creates the log in `dir` and returns the recovered state.
    ///
    /// All that it reports is durable and covered by a watermark. It reads every segment once.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(disk: Arc<dyn Disk>, dir: &str, config: WalConfig) -> Result<(Self, Recovered), OpenError> {
        validate(&config)?;
        disk.create_dir_all(dir)?;
        let watermark = Watermark::open(&*disk, dir, config.salt)?;
        let replay = recovery::recover(&*disk, dir, config.salt, watermark.read()?)?;
        let recovered = replay.recovered();

        // Recovered data may be only in the page cache. Sync the names, then the batches that no watermark proves.
        for dir in dir_and_ancestors(dir) {
            disk.sync_dir(dir)?;
        }
        if let Some(end) = &replay.end {
            // After a failed sync the cache may count these pages as clean, so a sync alone would not write them.
            if let Some((start, bytes)) = &end.unproven {
                end.segment.file.write_at(*start, bytes)?;
            }
            end.segment.file.sync()?;
        }

        let mut wal = Self::from_replay(disk, dir, config, watermark, &replay)?;
        if let Some(end) = &replay.end
            && let Some(bytes) = &end.unproven_file
        {
            wal.rewrite_segment(&end.segment, bytes)?;
            // The segment's name is durable now, so the pool may remove the older segments that `from_replay` kept.
            wal.pool = Pool::open(Arc::clone(&wal.disk), dir, &wal.config, replay.first_segment)?;
        }

        // Nothing records whether the last segment's file has been written before, so it counts as new.
        wal.open_pages()?;
        wal.write_open_marker()?;
        wal.pool.fill_reserve()?;
        Ok((wal, recovered))
    }

    fn from_replay(
        disk: Arc<dyn Disk>,
        dir: &str,
        config: WalConfig,
        watermark: Watermark,
        replay: &Replay,
    ) -> Result<Self, OpenError> {
        let mut index = LogIndex::default();
        let mut tails = BTreeMap::new();
        for (id, stream) in &replay.streams {
            let doubt = stream.in_doubt();
            let tail = StreamTail {
                base: stream.log.base,
                last: stream.log.last_index(),
                seq: stream.seq,
                epoch: stream.epoch,
                // A stream in doubt skips a count. Otherwise its next write would get the count of the one that may be
                // lost, and a later recovery would see no gap.
                count: stream.count.wrapping_add(u32::from(doubt)),
                state: stream.state.clone().filter(|_| !stream.state_faulty),
                state_faulty: stream.state_faulty,
                doubt,
            };
            tails.insert(*id, tail);
            index.streams.insert(*id, stream.log.clone());
        }
        index.segments = replay.segments.range(replay.first_segment..).map(|(k, v)| (*k, Arc::clone(v))).collect();
        let end = replay.end.as_ref();
        // If the last segment's name is lost after all, the older segments are needed again. So they stay for now.
        let is_name_unproven = end.is_some_and(|end| end.unproven_file.is_some());
        // With 0, the pool removes no segment.
        let free_below = if is_name_unproven { 0 } else { replay.first_segment };
        let pool = Pool::open(Arc::clone(&disk), dir, &config, free_below)?;
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            shared: Arc::new(Shared { index: RwLock::new(index) }),
            pool,
            segment: end.map(|end| Arc::clone(&end.segment)),
            position: end.map_or(0, |end| end.position),
            pages: None,
            last_segment: replay.last_segment,
            ended_early: [0; 2],
            next_seq: replay.seq + 1,
            chain: replay.chain.unwrap_or(0),
            boot: replay.boot + 1,
            boot_first: replay.seq + 1,
            durable: replay.seq,
            watermark,
            tails,
            released: BTreeSet::new(),
            first_segment: replay.first_segment,
            doubt: replay.doubt,
            poisoned: false,
            buf: Vec::new(),
            slots: Vec::new(),
            batch_bounds: BTreeMap::new(),
            config,
        })
    }

    /// Recreates `segment` from `bytes`, because its name may not be durable. Its directory sync may have failed, and a
    /// later successful sync proves nothing about that name. Only a batch after the checkpoint does.
    fn rewrite_segment(&mut self, segment: &Segment, bytes: &[u8]) -> Result<(), DiskError> {
        let (path, file) = self.pool.take(segment.size, Reserve::MayUse)?;
        file.write_at(0, bytes)?;
        let Segment { seq, size, salt, .. } = *segment;
        let segment = Arc::new(Segment { seq, path: segment.path.clone(), file, size, salt });
        self.publish(&path, &segment)?;
        self.shared.write().segments.insert(seq, Arc::clone(&segment));
        self.segment = Some(segment);
        Ok(())
    }

    /// Writes and syncs an empty batch with the new boot number, at the recovered end of the log. Batches that recovery
    /// truncated may still lie after it. They do not repeat its checksum, so no later recovery accepts them.
    fn write_open_marker(&mut self) -> Result<(), OpenError> {
        let content = Content { flags: FLAG_OPEN, batches: &[], bases: false, tables: false };
        let written = self.put(content, Reserve::MayUse).and_then(|_| self.sync());
        written.map_err(|error| match error {
            WalError::Disk(error) => OpenError::Disk(error),
            _ => OpenError::Disk(DiskError::NoSpace { path: self.dir.clone() }),
        })
    }

    /// Writes `batches` as one atomic group commit. It is readable immediately and durable after [`sync`](Self::sync).
    /// An empty call writes only pending [`release`](Self::release) records.
    ///
    /// # Errors
    /// See [`WalError`]. After `NoSpace`, `TooLarge` and `Gap` nothing has changed.
    pub fn append(&mut self, batches: &[StreamBatch]) -> Result<Appended, WalError> {
        self.append_with(batches, Reserve::Keep)
    }

    /// Like [`append`](Self::append), but may use the reserved segment when the disk is full. It is meant for writes
    /// that free space, such as deletions and compactions.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn append_reserved(&mut self, batches: &[StreamBatch]) -> Result<Appended, WalError> {
        self.append_with(batches, Reserve::MayUse)
    }

    /// Syncs the pending releases and tries to replace the reserve, so that an idle log notices free space.
    ///
    /// # Errors
    /// `NoSpace` while [`append`](Self::append) would return it for lack of a reserve. Otherwise as [`sync`](Self::sync).
    pub fn restore_reserve(&mut self) -> Result<(), WalError> {
        self.append_reserved(&[])?;
        self.sync()?;
        self.require_reserve()
    }

    fn append_with(&mut self, batches: &[StreamBatch], reserve: Reserve) -> Result<Appended, WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        if batches.is_empty() && self.released.is_empty() {
            return Ok(Appended { seq: self.next_seq - 1, bytes: 0 });
        }
        self.check_continuity(batches)?;
        if reserve == Reserve::Keep && !batches.is_empty() {
            self.require_reserve()?;
        }
        let content = Content { flags: 0, batches, bases: true, tables: false };
        match self.put(content, reserve) {
            // The disk is full, but writing a pending release may free a segment.
            Err(WalError::NoSpace) if reserve == Reserve::MayUse && !self.released.is_empty() => {
                self.put(Content { batches: &[], ..content }, reserve)?;
                self.sync()?;
                self.put(content, reserve)
            }
            done => done,
        }
    }

    /// Makes every appended batch durable, and frees the segments that are no longer needed.
    ///
    /// # Errors
    /// Any error poisons the log, and unsynced batches may be lost. Stop, and open the log again.
    pub fn sync(&mut self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        if self.has_unsynced_batch() {
            if let Some(segment) = &self.segment {
                segment.file.sync().map_err(|error| poison(&mut self.poisoned, error))?;
            }
            self.durable = self.next_seq - 1;
            self.watermark.write(self.durable).map_err(|error| poison(&mut self.poisoned, error))?;
        }
        self.free_segments()
    }

    /// Compacts `stream` by discarding its entries up to `upto`, or all that it has. They become unreadable
    /// immediately. The next synced batch makes that durable, and frees the space.
    pub fn release(&mut self, stream: StreamId, upto: Index) {
        let Some(tail) = self.tails.get_mut(&stream) else { return };
        let mut index = self.shared.write();
        let Some(log) = index.streams.get_mut(&stream) else { return };
        let base = log.position(upto.min(log.last_index()));
        if base.index > log.base.index {
            log.release(base);
            tail.base = base;
            self.released.insert(stream);
        }
    }

    /// Removes released entries from the disk, as far as they do not share a segment with others.
    ///
    /// Without it they can stay forever in an idle log: in the segment that is being written, and in the files that are
    /// kept for reuse. So it begins a new segment, and reuses none of the earlier files. On a full disk it only frees
    /// what it can. It includes a [`sync`](Self::sync).
    ///
    /// # Errors
    /// As for [`sync`](Self::sync).
    pub fn purge(&mut self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        self.pool.end_reuse(self.last_segment).map_err(|error| poison(&mut self.poisoned, error))?;
        self.end_segment_early()?;
        // If no checkpoint has recorded the releases, an empty batch does.
        match self.append_reserved(&[]) {
            Ok(_) | Err(WalError::NoSpace) => self.sync()?,
            Err(error) => return Err(error),
        }
        self.pool.renew_reserve().map_err(|error| poison(&mut self.poisoned, error))
    }

    /// Begins a new segment for a purge, if the disk has space.
    fn end_segment_early(&mut self) -> Result<(), WalError> {
        let [older, newer] = self.ended_early;
        let current = self.last_segment;
        // Segments are freed in order. While an old entry stays, each purge would add a nearly empty one after it.
        if self.needed_from(current) <= older {
            return Ok(());
        }
        match self.require_reserve().and_then(|()| self.roll(0, 0, Reserve::Keep)) {
            Ok(()) => self.ended_early = [newer, current],
            Err(WalError::NoSpace) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns a reader, which stays valid when the writer is poisoned or dropped.
    pub fn reader(&self) -> WalReader {
        WalReader::new(Arc::clone(&self.shared))
    }

    /// The total size of the segments in use, in bytes. Spares and the reserve do not count.
    pub fn bytes_used(&self) -> u64 {
        self.shared.read().segments.values().map(|segment| segment.size).sum()
    }

    /// Writes a clean-shutdown marker, syncs and closes the log.
    ///
    /// # Errors
    /// As for [`sync`](Self::sync).
    pub fn close(mut self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        let content = Content { flags: FLAG_CLEAN, batches: &[], bases: true, tables: false };
        match self.put(content, Reserve::MayUse) {
            // On a full disk the marker is left out. The next opening then recovers as after a crash.
            Ok(_) | Err(WalError::NoSpace) => self.sync()?,
            Err(error) => return Err(error),
        }
        self.watermark.sync().map_err(WalError::Disk)
    }

    /// Checks that the entries of `batches` continue their streams.
    fn check_continuity(&mut self, batches: &[StreamBatch]) -> Result<(), WalError> {
        self.batch_bounds.clear();
        for batch in batches {
            let stream = batch.stream;
            let tail = || self.tails.get(&stream).map(|tail| (tail.base.index, tail.last));
            let (mut base, mut last) = self.batch_bounds.get(&stream).copied().or_else(tail).unwrap_or_default();
            if let Some(reset) = batch.reset {
                base = reset.index;
                last = reset.index;
            }
            if let Some(index) = batch.truncate_from {
                if index <= base {
                    return Err(WalError::Gap { stream, expected: base.next(), got: index });
                }
                last = last.min(index.prev());
            }
            for entry in &batch.entries {
                let expected = last.next();
                let got = entry.position.index;
                if got != expected {
                    return Err(WalError::Gap { stream, expected, got });
                }
                last = got;
            }
            if last.0 > format::COUNTER_MAX {
                return Err(WalError::IndexTooLarge { stream, index: last });
            }
            self.batch_bounds.insert(stream, (base, last));
        }
        Ok(())
    }

    /// Fails unless the reserve exists or can be recreated. Once it is in use, its remaining space is only for writes
    /// that free space.
    fn require_reserve(&mut self) -> Result<(), WalError> {
        match self.pool.fill_reserve() {
            Ok(()) if self.pool.is_reserve_missing() => Err(WalError::NoSpace),
            Ok(()) => Ok(()),
            Err(error) => Err(poison(&mut self.poisoned, error)),
        }
    }

    /// Whether a batch was written since the last sync.
    const fn has_unsynced_batch(&self) -> bool {
        self.durable + 1 < self.next_seq
    }

    /// Encodes and writes one batch, in a new segment if need be.
    fn put(&mut self, mut content: Content<'_>, reserve: Reserve) -> Result<Appended, WalError> {
        let mut sizes = self.measure(content)?;
        // Writes of streams leave the end of the segment free. So a batch that only records a release, an opening or a
        // shutdown still fits when the disk has no space for a new segment.
        let kept_free = if content.batches.is_empty() { 0 } else { KEPT_FREE_BYTES };
        let end = self.position + sizes.total() + kept_free;
        let fits = self.segment.as_ref().is_some_and(|segment| end <= segment.size);
        if !fits {
            self.roll(content.flags & FLAG_OPEN, sizes.total(), reserve)?;
            if content.batches.is_empty() && content.flags & FLAG_CLEAN == 0 {
                // Without writes of streams, the batch would record only bases or an opening. The checkpoint has
                // recorded both.
                return Ok(Appended { seq: self.next_seq - 1, bytes: self.position });
            }
            // The checkpoint has recorded the bases.
            content.bases = false;
            sizes = self.measure(content)?;
        }

        let Some(segment) = self.segment.clone() else { return Err(WalError::NoSpace) };
        self.write_batch(&segment, self.position, content, sizes)?;
        self.apply(&segment, content.batches);
        if content.bases {
            self.released.clear();
        }
        self.position += sizes.total();
        Ok(Appended { seq: self.next_seq - 1, bytes: sizes.total() })
    }

    /// Computes the size of the batch for `content`, and checks it against the limits.
    fn measure(&self, content: Content<'_>) -> Result<BatchSize, WalError> {
        let bytes_max = self.config.batch_bytes_max;
        let mut sizes = BatchSize { directory: 0, payload: 0 };
        if content.bases {
            sizes.directory += (self.released.len() * format::BASE_RECORD) as u64;
        }
        if content.tables {
            sizes.directory += (self.tails.len() * format::TABLE_RECORD) as u64;
            sizes.payload += self.tails.values().filter_map(|t| t.state.as_ref()).map(|s| s.len() as u64).sum::<u64>();
        }
        for batch in content.batches {
            sizes.directory += format::WRITE_RECORD as u64;
            sizes.payload += batch.state.as_ref().map_or(0, |state| state.len() as u64);
            for entry in &batch.entries {
                if entry.sections.len() > format::SECTIONS_MAX {
                    let bytes = entry.sections.len() as u64;
                    return Err(WalError::TooLarge { bytes, bytes_max: format::SECTIONS_MAX as u64 });
                }
                sizes.directory += format::entry_record_len(entry.sections.len()) as u64;
                sizes.payload += entry.payload_bytes() as u64;
            }
        }
        // A checkpoint is exempt from the limit, because no segment can begin without one.
        if !content.tables && sizes.total() > bytes_max {
            return Err(WalError::TooLarge { bytes: sizes.total(), bytes_max });
        }
        Ok(sizes)
    }

    /// Encodes `content` for `position` of `segment` and writes it; on success the next batch chains to it.
    fn write_batch(
        &mut self,
        segment: &Segment,
        position: u64,
        content: Content<'_>,
        sizes: BatchSize,
    ) -> Result<(), WalError> {
        let first_segment = self.needed_from(segment.seq);
        let header = BatchHeader {
            flags: content.flags,
            seq: self.next_seq,
            watermark: self.durable,
            boot: self.boot,
            boot_first: self.boot_first,
            first_segment,
            directory: sizes.directory as u32,
            total: sizes.total() as u32,
            chain: self.chain,
        };

        let mut buf = std::mem::take(&mut self.buf);
        let mut slots = std::mem::take(&mut self.slots);
        let mut pages = self.pages.take();
        buf.clear();
        slots.clear();
        header.encode(segment.salt, &mut buf);
        let data = position as u32 + (BATCH_HEADER as u64 + sizes.directory) as u32;
        self.encode_directory(segment, &mut buf, &mut slots, content, position as u32, data);
        debug_assert_eq!(buf.len() as u64, BATCH_HEADER as u64 + sizes.directory, "`measure` counts every record");
        let crc = segment.salt.crc(&buf);

        // Small parts of the payload are copied into the buffer. Large ones are written without copying.
        let mut large_parts: Vec<(usize, &[u8])> = Vec::new();
        for extent in self.payload(content) {
            if extent.len() < COPY_BYTES_MAX {
                buf.extend_from_slice(extent);
            } else {
                large_parts.push((buf.len(), extent));
            }
        }
        let padding = sizes.total() - sizes.payload - sizes.directory - (BATCH_HEADER + COMMIT) as u64;
        buf.resize(buf.len() + padding as usize, 0);
        CommitFrame { crc, seq: header.seq, watermark: header.watermark, total: header.total }
            .encode(segment.salt, &mut buf);

        // A checkpoint goes to the next segment, which `pages` does not write yet.
        let written = write_parts(segment, position, pages.as_mut().filter(|_| !content.tables), &buf, &large_parts);
        drop(large_parts);
        self.pages = pages;
        self.buf = buf;
        self.slots = slots;
        written.map_err(|error| poison_unless_full(&mut self.poisoned, error))?;

        self.chain = crc;
        self.first_segment = first_segment;
        self.next_seq += 1;
        Ok(())
    }

    /// Appends the records of `content` to `buf`, and the locations of its entries to `slots`. The batch begins at the
    /// offset `position` of the segment, and its payload at the offset `data`.
    fn encode_directory(
        &self,
        segment: &Segment,
        buf: &mut Vec<u8>,
        slots: &mut Vec<Slot>,
        content: Content<'_>,
        position: u32,
        mut data: u32,
    ) {
        let mut records = RecordWriter { out: buf, salt: segment.salt, tag: self.next_seq as u32 };
        if content.bases {
            for stream in &self.released {
                records.base(*stream, self.tails.get(stream).map_or(Position::ZERO, |tail| tail.base));
            }
        }
        if content.tables {
            let index = self.shared.read();
            for (stream, tail) in &self.tails {
                let last = index.streams.get(stream).map_or(tail.base, StreamLog::last);
                let state = tail.state.as_ref().map(|state| extent(state, data));
                data += state.map_or(0, |extent| extent.len);
                records.table(*stream, &tail.record(last, state));
            }
        }
        for batch in content.batches {
            let payload: usize = batch.entries.iter().map(crate::Entry::payload_bytes).sum();
            let state = batch.state.as_ref().map(|state| extent(state, data + payload as u32));
            let count = self.tails.get(&batch.stream).map_or(0, |tail| tail.count);
            // `tails` is updated only after the write, so it lacks the stream's earlier writes in this batch.
            let earlier = content.batches.iter().take_while(|b| !std::ptr::eq(*b, batch));
            let earlier = earlier.filter(|b| b.stream == batch.stream).count() as u32;
            let write = WriteRecord {
                seq: batch.seq,
                epoch: batch.epoch,
                reset: batch.reset,
                truncate_from: batch.truncate_from,
                first: batch.entries.first().map_or(Index::ZERO, |entry| entry.position.index),
                entries: batch.entries.len() as u32,
                state,
                count: count.wrapping_add(1 + earlier),
            };
            records.write(batch.stream, &write);
            for entry in &batch.entries {
                let record = position + records.out.len() as u32;
                let len = records.entry(batch.stream, entry, data);
                let sections = entry.sections.len() as u16;
                slots.push(Slot { segment: segment.seq as u32, record, data, len, sections });
                data += len;
            }
            data += state.map_or(0, |extent| extent.len);
        }
    }

    /// Payload parts in record order, as the directory counted them.
    fn payload<'a>(&'a self, content: Content<'a>) -> impl Iterator<Item = &'a [u8]> {
        let tables = self.tails.values().filter(move |_| content.tables).filter_map(|tail| tail.state.as_deref());
        let batches = content.batches.iter().flat_map(|batch| {
            let entries = batch.entries.iter();
            let extents = entries.flat_map(|e| std::iter::once(&*e.head).chain(e.sections.iter().map(|s| &**s)));
            extents.chain(batch.state.as_deref())
        });
        tables.chain(batches)
    }

    /// Adds `batches` to the index, which makes them readable. `self.slots` says where their entries are.
    fn apply(&mut self, segment: &Segment, batches: &[StreamBatch]) {
        let mut index = self.shared.write();
        let mut slots = self.slots.iter();
        for batch in batches {
            let log = index.streams.entry(batch.stream).or_default();
            let tail = self.tails.entry(batch.stream).or_default();
            if let Some(base) = batch.reset {
                log.reset(base);
                tail.base = base;
                tail.doubt = false;
            }
            if let Some(from) = batch.truncate_from {
                log.truncate_from(from);
            }
            for (entry, slot) in batch.entries.iter().zip(&mut slots) {
                debug_assert_eq!(u64::from(slot.segment), segment.seq);
                log.push(entry.position.epoch, *slot);
            }
            if let Some(state) = &batch.state {
                tail.state = Some(state.clone());
                tail.state_faulty = false;
            }
            tail.last = log.last_index();
            tail.seq = batch.seq;
            tail.epoch = batch.epoch;
            tail.count = tail.count.wrapping_add(1);
        }
    }

    /// The oldest segment that any stream needs; `current` if none needs an older one.
    fn needed_from(&self, current: u64) -> u64 {
        // Only the current segment is in use, so the streams need not be searched.
        if self.released.is_empty() && self.first_segment == current {
            return current;
        }
        let index = self.shared.read();
        let oldest = index.streams.values().filter_map(StreamLog::first_segment).min();
        // Never move back, because segments declared free may be gone.
        oldest.unwrap_or(current).min(current).max(self.first_segment)
    }

    /// Closes the current segment durably and begins the next one with a checkpoint of every stream. The checkpoint
    /// gets `flags` too, and `needed` bytes fit after it.
    fn roll(&mut self, flags: u16, needed: u64, reserve: Reserve) -> Result<(), WalError> {
        // Recovery treats the existence of the next segment as proof that all batches before it are durable.
        if let Some(segment) = &self.segment
            && self.has_unsynced_batch()
        {
            segment.file.sync().map_err(|error| poison(&mut self.poisoned, error))?;
            self.durable = self.next_seq - 1;
        }

        let doubt = if self.doubt { FLAG_DOUBT } else { 0 };
        let flags = flags | FLAG_CHECKPOINT | doubt;
        let content = Content { flags, batches: &[], bases: false, tables: true };
        let sizes = self.measure(content)?;
        let size = self.config.segment_bytes.max(DATA_START + sizes.total() + needed + KEPT_FREE_BYTES);
        if size > SEGMENT_BYTES_MAX {
            return Err(WalError::TooLarge { bytes: size, bytes_max: SEGMENT_BYTES_MAX });
        }

        let is_reused = self.pool.has_spare(size);
        let taken = self.pool.take(size, reserve);
        let (path, file) = taken.map_err(|error| poison_unless_full(&mut self.poisoned, error))?;

        let seq = self.last_segment + 1;
        let salt = format::segment_salt(self.config.salt, seq, self.boot);
        let header = SegmentHeader { seq, salt, size, first_batch: self.next_seq, chain: self.chain };
        let name = format!("{}/{seq:016x}.seg", self.dir);
        let segment = Arc::new(Segment { seq, path: name, file, size, salt: Salt::new(salt) });
        segment.file.write_at(0, &header.encode()).map_err(|error| poison_unless_full(&mut self.poisoned, error))?;
        self.write_batch(&segment, DATA_START, content, sizes)?;
        // The checkpoint is durable before the segment has its name: a named segment is never empty.
        self.publish(&path, &segment).map_err(|error| poison(&mut self.poisoned, error))?;
        self.durable = self.next_seq - 1;
        // Without this, the older segments would pass as the whole log if the new one were deleted.
        self.watermark.write(self.durable).map_err(|error| poison(&mut self.poisoned, error))?;
        self.watermark.sync().map_err(|error| poison(&mut self.poisoned, error))?;
        self.last_segment = seq;
        self.position = DATA_START + sizes.total();
        self.released.clear();
        self.shared.write().segments.insert(seq, Arc::clone(&segment));
        self.segment = Some(segment);
        self.open_pages().map_err(|error| poison(&mut self.poisoned, error))?;
        if is_reused && let Some(pages) = &mut self.pages {
            pages.mark_reused();
        }
        Ok(())
    }

    /// Lets `pages` continue the current segment.
    fn open_pages(&mut self) -> Result<(), DiskError> {
        if let Some(segment) = &self.segment {
            self.pages = Some(PageWriter::open(Arc::clone(&segment.file), segment.size, self.position)?);
        }
        Ok(())
    }

    /// Syncs the file at the temporary `path`, and then durably gives it the segment's name.
    fn publish(&self, path: &str, segment: &Segment) -> Result<(), DiskError> {
        // A failed sync in an earlier run may have dropped the length of this file, and recovery relies on it.
        segment.file.set_len(segment.size)?;
        segment.file.sync()?;
        self.disk.rename(path, &segment.path)?;
        self.disk.sync_dir(&self.dir)
    }

    /// Frees the segments that a durable batch declared unneeded.
    fn free_segments(&mut self) -> Result<(), WalError> {
        let freed = {
            let mut index = self.shared.write();
            let kept = index.segments.split_off(&self.first_segment);
            std::mem::replace(&mut index.segments, kept)
        };
        self.pool.recycle_freed(freed.into_values()).map_err(|error| poison(&mut self.poisoned, error))
    }
}

impl StreamTail {
    fn record(&self, last: Position, state: Option<Extent>) -> TableRecord {
        TableRecord {
            seq: self.seq,
            epoch: self.epoch,
            base: self.base,
            last,
            count: self.count,
            doubt: self.doubt,
            state_faulty: self.state_faulty,
            state,
        }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("dir", &self.dir)
            .field("boot", &self.boot)
            .field("next_seq", &self.next_seq)
            .field("durable", &self.durable)
            .field("segment", &self.last_segment)
            .field("position", &self.position)
            .field("poisoned", &self.poisoned)
            .finish_non_exhaustive()
    }
}

/// Marks the log as unusable after `error`. It takes only the flag, so that callers can keep other fields borrowed.
fn poison(poisoned: &mut bool, error: DiskError) -> WalError {
    tracing::warn!(%error, "log poisoned");
    *poisoned = true;
    WalError::Disk(error)
}

/// Like [`poison`], but a full disk leaves the log usable.
fn poison_unless_full(poisoned: &mut bool, error: DiskError) -> WalError {
    match error {
        DiskError::NoSpace { .. } => WalError::NoSpace,
        error => poison(poisoned, error),
    }
}

/// Describes `bytes`, which will be stored at `offset` of the segment.
fn extent(bytes: &Bytes, offset: u32) -> Extent {
    Extent { offset, len: bytes.len() as u32, crc: crc32c::crc32c(bytes) }
}

/// Writes `buf` in one call, with each of `large_parts` inserted at its offset in `buf`.
fn write_parts(
    segment: &Segment,
    position: u64,
    pages: Option<&mut PageWriter>,
    buf: &[u8],
    large_parts: &[(usize, &[u8])],
) -> Result<(), DiskError> {
    debug_assert!(pages.as_ref().is_none_or(|pages| pages.position() == position));
    if large_parts.is_empty() {
        return match pages {
            Some(pages) => pages.append(&[buf]),
            None => segment.file.write_at(position, buf),
        };
    }
    let mut parts: Vec<&[u8]> = Vec::with_capacity(2 * large_parts.len() + 1);
    let mut from = 0;
    for (at, bytes) in large_parts {
        if from < *at {
            parts.push(buf.get(from..*at).unwrap_or_default());
        }
        parts.push(bytes);
        from = *at;
    }
    parts.push(buf.get(from..).unwrap_or_default());
    match pages {
        Some(pages) => pages.append(&parts),
        None => segment.file.write_vectored_at(position, &parts),
    }
}

fn validate(config: &WalConfig) -> Result<(), OpenError> {
    if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&config.segment_bytes) {
        return Err(OpenError::Config("segment_bytes must be between 8 KiB and 1 GiB"));
    }
    if !config.segment_bytes.is_multiple_of(format::BLOCK as u64) {
        return Err(OpenError::Config("segment_bytes must be a multiple of 512"));
    }
    if config.batch_bytes_max > SEGMENT_BYTES_MAX {
        return Err(OpenError::Config("batch_bytes_max must be at most 1 GiB"));
    }
    Ok(())
}

/// Yields the root (`""`), each directory above `dir`, and `dir` itself.
fn dir_and_ancestors(dir: &str) -> impl Iterator<Item = &str> {
    let ends = dir.match_indices('/').map(|(at, _)| at).chain([dir.len()]);
    std::iter::once("").chain(ends.filter_map(|end| dir.get(..end)).filter(|dir| !dir.is_empty()))
}

const SEGMENT_BYTES_MIN: u64 = 8 << 10;
/// Keeps offsets within 32 bits. It also bounds a segment that is enlarged to hold one large batch.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// The space at the end of a segment that is kept for releases and open markers. A completely full disk can then still
/// record the release that frees a segment.
const KEPT_FREE_BYTES: u64 = format::BLOCK as u64;
/// Payload parts below this size are copied next to their headers; larger ones are written without copying.
const COPY_BYTES_MAX: usize = 2048;

#[cfg(test)]
mod tests;
