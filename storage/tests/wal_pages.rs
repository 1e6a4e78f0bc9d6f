//! The log's writes of whole pages: how many zeros it writes, and that direct and cached writes of a real file agree.
//! `attack_wal.rs` has its power failures.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use triune_storage::{
    Disk, Entry, FileDisk, Index, IoSeq, MemDisk, OpenMode, PAGE_BYTES, Position, StreamBatch, StreamId, Wal, WalConfig,
};

const STREAM: StreamId = StreamId(0);
const PAGE: u64 = PAGE_BYTES as u64;
const SEGMENT_BYTES: u64 = 256 * PAGE;
/// Marks the bytes that no write has reached.
const UNWRITTEN: u8 = 0xFF;
/// Leaves space for the headers in a batch of one entry.
const HEADER_BYTES: u64 = 300;

struct Log {
    disk: Arc<dyn Disk>,
    wal: Wal,
    last: u64,
}

impl Log {
    fn open(disk: Arc<dyn Disk>, segment_bytes: u64) -> Self {
        let config = WalConfig { segment_bytes, ..WalConfig::default() };
        let (wal, found) = Wal::open(Arc::clone(&disk), "wal", config).unwrap();
        assert!(!found.is_faulty());
        Self { disk, wal, last: found.streams.get(&STREAM).map_or(0, |stream| stream.last.index.0) }
    }

    fn in_memory() -> Self {
        Self::open(Arc::new(MemDisk::new()), SEGMENT_BYTES)
    }

    /// Writes and syncs a batch of this size, and returns its entry.
    fn append(&mut self, batch_bytes: u64) -> Entry {
        self.last += 1;
        let head: Vec<u8> = (HEADER_BYTES..batch_bytes).map(|at| ((self.last + at) % 251) as u8).collect();
        let entry = Entry { position: Position::new(1, self.last), head: head.into(), ..Entry::default() };
        let entries = vec![entry.clone()];
        let batch = StreamBatch { stream: STREAM, seq: IoSeq(self.last), entries, ..StreamBatch::default() };
        self.wal.append(&[batch]).unwrap();
        self.wal.sync().unwrap();
        entry
    }

    fn newest_segment(&self) -> String {
        let names = self.disk.list("wal").unwrap();
        format!("wal/{}", names.iter().rfind(|name| name.ends_with("seg")).unwrap())
    }

    /// Appends `count` batches to a segment of which at most two pages are written. Returns how many of them have reached
    /// unwritten pages, and how many pages are written then.
    fn extensions(&mut self, batch_bytes: u64, count: usize) -> (usize, u64) {
        let file = self.disk.open(&self.newest_segment(), OpenMode::Write).unwrap();
        let mut pages = 2;
        file.write_at(pages * PAGE, &vec![UNWRITTEN; (SEGMENT_BYTES - pages * PAGE) as usize]).unwrap();
        let is_written = |page: u64| file.read_bytes_at(page * PAGE, 8).unwrap().iter().any(|byte| *byte != UNWRITTEN);
        let mut extensions = 0;
        for _ in 0..count {
            self.append(batch_bytes);
            extensions += usize::from(is_written(pages));
            while is_written(pages) {
                pages += 1;
            }
        }
        (extensions, pages)
    }
}

#[test]
fn few_small_batches_reach_new_blocks() {
    let (extensions, pages) = Log::in_memory().extensions(PAGE, 250);
    assert!(extensions <= 12 && pages == 256, "{extensions} batches, {pages} pages");
}

#[test]
fn a_quiet_log_writes_few_zeros_and_a_bulk_load_none() {
    assert_eq!(Log::in_memory().extensions(512, 16).1, 3);
    assert_eq!(Log::in_memory().extensions(8 * PAGE, 10).1, 81);
}

#[test]
fn a_reused_segment_gets_no_zeros() {
    let mut log = Log::in_memory();
    // The first segment is freed while the second is written, and becomes the third.
    while !log.newest_segment().ends_with("3.seg") {
        log.wal.release(STREAM, Index(log.last));
        log.append(PAGE);
    }
    assert_eq!(log.extensions(PAGE, 100), (100, 102));
}

#[test]
fn a_reader_and_a_recovery_see_each_batch_of_a_real_file_whether_it_was_cached_or_not() {
    let dir = std::env::temp_dir().join(format!("triune-wal-pages-{}", std::process::id()));
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(&dir).unwrap());
    let mut written = Vec::new();
    for _ in 0..3 {
        // Such a segment ends inside a page.
        let mut log = Log::open(Arc::clone(&disk), 64 * PAGE + 512);
        for sectors in [1, 4, 8, 1, 200, 3, 33, 1].repeat(3) {
            written.push(log.append(512 * sectors));
            let found = log.wal.reader().read(STREAM, Index(1)..=Index(log.last), usize::MAX).unwrap();
            assert!(found == written, "after entry {}", log.last);
        }
    }
    std::fs::remove_dir_all(dir).unwrap();
}
