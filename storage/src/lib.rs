//! A segmented write-ahead log that distinguishes torn writes from corruption, an ordered store, and a disk
//! abstraction.
//!
//! A [`Wal`] appends entries on a [`Disk`], and recovers them after a restart:
//!
//! ```
//! use std::sync::Arc;
//! use triune_storage::{Entry, Index, IoSeq, MemDisk, Position, StreamBatch, StreamId, Wal, WalConfig};
//!
//! let disk = Arc::new(MemDisk::new());
//! let (mut wal, recovered) = Wal::open(disk.clone(), "wal", WalConfig::default())?;
//! assert!(recovered.streams.is_empty());
//! let entry = Entry { position: Position::new(1, 1), head: "put a 1".into(), ..Entry::default() };
//! let batch = StreamBatch { stream: StreamId(0), seq: IoSeq(1), entries: vec![entry], ..StreamBatch::default() };
//! wal.append(&[batch])?; // many streams, one write
//! wal.sync()?; // only now may the write be acknowledged
//! drop(wal);
//!
//! let (wal, recovered) = Wal::open(disk, "wal", WalConfig::default())?;
//! let stream = recovered.streams.get(&StreamId(0)).ok_or("lost")?;
//! assert_eq!((stream.last, stream.is_faulty()), (Position::new(1, 1), false));
//! assert_eq!(wal.reader().read(StreamId(0), Index(1)..=Index(1), 1024)?.len(), 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Replicated systems lose acknowledged writes when a log treats a flipped bit as its end, retries a failed fsync, or
//! lets an empty disk vote under its old identity. This crate is designed to prevent these failures.
//!
//! The log multiplexes many streams, each the log of one replica, so that they share one sync. After a crash, an
//! invalid write is torn if nothing shows that it was synced, and is truncated. It is faulty if a later write proves
//! that it was synced. Faulty entries may have been acknowledged, so they are reported, and a lost range is a [`Hole`].
//!
//! An [`OrderedStore`] holds the state that results from applying the log, and [`LsmStore`] makes scattered writes to
//! one cheap. A [`StateFile`] is such a store that can also be copied for a snapshot, and replaced by one. [`Identity`]
//! is the file that ties a data directory to one voter. The crate has no consensus, replication or query language.
//!
//! # What the application must do
//! 1. Give each member its own directory and open it once. The `LOCK` file enforces this.
//! 2. Act on a write only after its `sync` returned.
//! 3. After any error of a write or sync: stop, and recover by reopening. Never retry.
//! 4. Treat faulty entries as having existed. Do not vote as if they were missing.
//!
//! # Guarantees
//! Synced data is recovered or reported as faulty. Truncated data never reappears. A batch is atomic across its
//! streams.
//!
//! # Limits
//! Corruption in the last batch before a power loss is treated as a torn write, because no later batch proves that it
//! was synced. A disk that falsely reports a successful `sync` is not detected.
//!
//! # Features
//! | feature | adds |
//! |---|---|
//! | `file` | [`FileDisk`], the real disk, and one that loses unsynced writes when its process dies |
//! | `redb` | [`RedbStore`], an ordered store on a disk |
//! | `s3` | a [bucket] in an S3-compatible service |
//! | `conformance` | [`conformance`], the suite that an implementation of [`Disk`] or [`OrderedStore`] should pass |
//! | `testing` | support for simulators and fuzzers |

#![cfg_attr(
    not(all(feature = "conformance", feature = "file", feature = "redb")),
    allow(rustdoc::broken_intra_doc_links, reason = "links to optional modules")
)]

pub mod bucket;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "file")]
mod direct;
mod disk;
mod entry;
#[cfg(feature = "file")]
mod file;
#[cfg(feature = "file")]
mod freeing;
#[cfg(any(feature = "file", feature = "redb"))]
mod guarded;
#[cfg(feature = "file")]
mod headroom;
mod identity;
mod ids;
mod image;
pub mod layout;
#[cfg(feature = "file")]
mod lossy;
mod lsm;
mod mem;
#[cfg(feature = "file")]
mod os;
#[cfg(feature = "file")]
mod private;
#[cfg(feature = "redb")]
mod redb_store;
mod state_file;
mod store;
mod store_mem;
#[cfg(all(test, feature = "file"))]
mod testdir;
#[cfg(feature = "text")]
pub mod text;
mod wal;

pub use disk::{DirectWriter, Disk, DiskError, DiskFile, DiskSpace, OpenMode, PAGE_BYTES};
pub use entry::{Entry, EpochRange, StreamBatch};
#[cfg(feature = "file")]
pub use file::{FileDisk, LockError};
pub use identity::{Forcing, Identity, IdentityError, ListedMember};
pub use ids::{Epoch, Index, IoSeq, Position, StreamId};
pub use image::Fate;
#[cfg(feature = "file")]
pub use lossy::{DiskMode, DiskModeError};
pub use lsm::{LsmConfig, LsmStore};
pub use mem::MemDisk;
#[cfg(feature = "redb")]
pub use redb_store::{Defragmentation, RedbConfig, RedbStore, ScrubCursor};
pub use state_file::{ChunkSummary, Finish, KeptChunks, PlainFile, Staged, StateFile, StateView};
pub use store::{Direction, KeyRange, OrderedStore, StoreBatch, StoreError, StoreView, Table};
pub use store_mem::MemStore;
pub use wal::{
    Appended, Hole, OpenError, ReadError, Recovered, RecoveredStream, RecoveryStats, Wal, WalConfig, WalError,
    WalReader,
};

/// Support for simulators, fuzzers and tests: the disk model under [`MemDisk`], an in-memory bucket, and log
/// inspection.
#[cfg(feature = "testing")]
pub mod testing {
    pub use crate::bucket::mem::MemObjects;
    pub use crate::image::{CrashReport, DiskImage, Inode, SECTOR_BYTES};
    pub use crate::wal::{Location, Pin, Section};
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
