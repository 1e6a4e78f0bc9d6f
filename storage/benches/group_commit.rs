//! Measures the log's overhead in group commit: appenders that wait for their entry to be durable, and one committing
//! thread that takes one entry from each, writes them as one and syncs once (fdatasync, before any appender is
//! notified: `fsync = always`). It waits for all of them, so that both sides sync the same batches, whatever the
//! scheduler does. It writes through the log, or, as the ceiling, the same number of bytes in one bare write on a
//! preallocated file. Rounds of both alternate in one run; the table gives medians.
//! `cargo bench -p triune-storage --bench group_commit`
#![allow(clippy::unwrap_used, clippy::print_stdout, missing_docs, reason = "a bench fails by panicking and prints")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use bytes::Bytes;
use triune_storage::{
    Disk, DiskFile, Entry, Epoch, FileDisk, Index, IoSeq, MemDisk, OpenMode, Position, StreamBatch, StreamId, Wal,
    WalConfig,
};

const APPENDERS: [usize; 4] = [1, 16, 64, 256];
const ENTRY_BYTES: [usize; 3] = [128, 1 << 10, 16 << 10];
const ROUNDS: usize = 7;
const ROUND: Duration = Duration::from_millis(250);
/// The default of a member's log.
const SEGMENT_BYTES: u64 = 64 << 20;

/// Makes the pending entries durable.
trait Commit {
    fn commit(&mut self, entries: usize, payload: &Bytes);
}

struct Logged {
    wal: Wal,
    last: u64,
    seq: u64,
}

impl Logged {
    fn append(&mut self, entries: usize, payload: &Bytes) -> u64 {
        let entry = |n| Entry { position: Position::new(1, self.last + n), head: payload.clone(), ..Entry::default() };
        let entries: Vec<Entry> = (1..=entries as u64).map(entry).collect();
        (self.last, self.seq) = (self.last + entries.len() as u64, self.seq + 1);
        let (stream, seq, epoch) = (StreamId(0), IoSeq(self.seq), Epoch(1));
        self.wal.append(&[StreamBatch { stream, seq, epoch, entries, ..StreamBatch::default() }]).unwrap().bytes
    }
}

impl Commit for Logged {
    fn commit(&mut self, entries: usize, payload: &Bytes) {
        self.append(entries, payload);
        self.wal.sync().unwrap();
        // Segments are recycled, as in steady state.
        if self.seq.is_multiple_of(16) {
            self.wal.release(StreamId(0), Index(self.last.saturating_sub(1_000)));
        }
    }
}

struct Bare {
    file: Arc<dyn DiskFile>,
    at: u64,
    data: Vec<u8>,
    /// What the log writes for this round's batch.
    bytes: usize,
}

impl Commit for Bare {
    fn commit(&mut self, entries: usize, payload: &Bytes) {
        let bytes = self.bytes;
        assert!(bytes >= entries * payload.len(), "as many bytes as the log writes for them");
        if self.at + bytes as u64 > SEGMENT_BYTES {
            self.at = 0;
        }
        self.data.resize(bytes.max(self.data.len()), 7);
        self.file.write_at(self.at, self.data.get(..bytes).unwrap()).unwrap();
        self.file.sync().unwrap();
        self.at += bytes as u64;
    }
}

/// Entries made durable in a second by this many appenders.
fn round(committer: &mut dyn Commit, appenders: usize, payload: &Bytes) -> f64 {
    let (ask, asked) = channel::<SyncSender<()>>();
    let begin = Arc::new(Barrier::new(appenders + 1));
    let over = Arc::new(AtomicBool::new(false));
    let threads: Vec<_> = (0..appenders)
        .map(|_| {
            let (ask, begin, over) = (ask.clone(), Arc::clone(&begin), Arc::clone(&over));
            std::thread::spawn(move || {
                let (done, durable) = sync_channel(1);
                begin.wait();
                while !over.load(Ordering::Relaxed) {
                    ask.send(done.clone()).unwrap();
                    durable.recv().unwrap();
                }
            })
        })
        .collect();
    drop(ask);
    begin.wait();
    let rate = serve(committer, &asked, appenders, payload);
    over.store(true, Ordering::Relaxed);
    // Release the remaining appenders. The loop ends with the last one.
    asked.iter().for_each(|done| done.send(()).unwrap());
    for thread in threads {
        thread.join().unwrap();
    }
    rate
}

fn serve(committer: &mut dyn Commit, asked: &Receiver<SyncSender<()>>, appenders: usize, payload: &Bytes) -> f64 {
    let began = Instant::now();
    let mut waiting = Vec::new();
    let mut entries = 0;
    while began.elapsed() < ROUND
        && let Ok(first) = asked.recv()
    {
        waiting.push(first);
        waiting.extend(asked.iter().take(appenders - 1));
        committer.commit(waiting.len(), payload);
        entries += waiting.len();
        waiting.drain(..).for_each(|done| done.send(()).unwrap());
    }
    entries as f64 / began.elapsed().as_secs_f64()
}

fn logged_bytes(entries: usize, payload: &Bytes) -> usize {
    let mut log = open(Arc::new(MemDisk::new()));
    usize::try_from(log.append(entries, payload)).unwrap()
}

fn open(disk: Arc<dyn Disk>) -> Logged {
    let config = WalConfig { segment_bytes: SEGMENT_BYTES, ..WalConfig::default() };
    Logged { wal: Wal::open(disk, "wal", config).unwrap().0, last: 0, seq: 0 }
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates.get(rates.len() / 2).copied().unwrap()
}

fn main() {
    let dir = std::env::temp_dir().join(format!("triune-bench-commit-{}", std::process::id()));
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(&dir).unwrap());
    let mut logged = open(Arc::clone(&disk));
    let file = disk.open("bare", OpenMode::Create).unwrap();
    file.allocate(SEGMENT_BYTES).unwrap();
    file.sync().unwrap();
    let mut bare = Bare { file, at: 0, data: Vec::new(), bytes: 0 };
    println!("| entry | appenders | bare write and fdatasync, entries/s | log, entries/s | ratio |");
    println!("|---|---|---|---|---|");
    for bytes in ENTRY_BYTES {
        let payload = Bytes::from(vec![7; bytes]);
        for appenders in APPENDERS {
            bare.bytes = logged_bytes(appenders, &payload);
            // Blocks of both files are written once before they count.
            round(&mut bare, appenders, &payload);
            round(&mut logged, appenders, &payload);
            let mut rates = (Vec::new(), Vec::new());
            for _ in 0..ROUNDS {
                rates.0.push(round(&mut bare, appenders, &payload));
                rates.1.push(round(&mut logged, appenders, &payload));
            }
            let (ceiling, log) = (median(rates.0), median(rates.1));
            println!("| {bytes} B | {appenders} | {ceiling:.0} | {log:.0} | {:.2} × |", log / ceiling);
        }
    }
    drop((logged, bare, disk));
    std::fs::remove_dir_all(dir).unwrap();
}
