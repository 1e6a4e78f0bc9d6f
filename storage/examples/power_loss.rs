//! A synced write survives a power loss, and an unsynced one is discarded.
//!
//! `cargo run -p triune-storage --features examples --example power_loss`
#![allow(clippy::print_stdout, reason = "an example prints its result")]

use std::error::Error;
use std::sync::Arc;

use triune_storage::{Entry, Fate, Index, IoSeq, MemDisk, Position, StreamBatch, StreamId, Wal, WalConfig};

const STREAM: StreamId = StreamId(0);

/// The `n`-th write of the stream, with one entry.
fn write(n: u64, command: &'static str) -> StreamBatch {
    let entry = Entry { position: Position::new(1, n), head: command.into(), ..Entry::default() };
    StreamBatch { stream: STREAM, seq: IoSeq(n), entries: vec![entry], ..StreamBatch::default() }
}

fn main() -> Result<(), Box<dyn Error>> {
    let disk = Arc::new(MemDisk::new());
    let (mut wal, _) = Wal::open(disk.clone(), "wal", WalConfig::default())?;
    wal.append(&[write(1, "put a 1")])?;
    wal.sync()?; // Only now may the write be acknowledged.
    wal.append(&[write(2, "put b 2")])?;

    // The power fails, and everything that was not synced is lost.
    let disk = Arc::new(disk.power_loss(&mut |_| Fate::Lost));
    let (wal, recovered) = Wal::open(disk, "wal", WalConfig::default())?;
    let stream = recovered.streams.get(&STREAM).ok_or("the stream is missing")?;
    assert_eq!((stream.last, stream.is_faulty()), (Position::new(1, 1), false));
    for entry in wal.reader().read(STREAM, Index(1)..=stream.last.index, 1024)? {
        println!("recovered {:?}: {:?}", entry.position, entry.head);
    }
    Ok(())
}
