//! Imports keys from a Redis or Valkey server, the source, and exports them. Both are ordinary blocking clients of a
//! Redis port.
//!
//! [`Import::load`] reads an RDB file. [`Import::follow`] is a replica of a running server until it is told to switch over.
//! [`export`] writes an RDB file.
//!
//! ```text
//! file, or a snapshot   ──► rdb/file/   ──► values.rs ──┐
//! the source's commands ──► replica.rs ──► commands.rs ─┴─► split.rs ──► pipeline.rs ──► Triune
//!                                                                             └─ replies ─► losses.rs
//! ```
//!
//! # Expiry during a live import
//!
//! The commands of the source arrive late. If a key expired here in the meantime, the `INCR` or `PERSIST` that found it
//! at the source would silently miss it. So, as on a real replica, only the source's own `DEL` may remove a key. The
//! import therefore adds 17 × 10¹² ms, about 539 years, to every deadline, and subtracts that when it switches over.
//! This needs no state in the cluster, and leaves the keys of other databases alone.
//!
//! # Large commands
//!
//! A command with many elements is split. One such as `ZUNIONSTORE` cannot be, and its result cannot be fetched from the source,
//! whose keys have moved on since. So the import's connections are exempt from `--cache-work-max`. Every command then runs in
//! its place in the stream, and later ones find the keys that they found at the source.

mod commands;
mod connection;
mod databases;
mod expiry_pause;
mod export;
pub(crate) mod import;
mod losses;
mod pipeline;
mod replica;
mod split;
mod values;

use std::io;
use std::time::Duration;

pub use connection::Server;
pub use databases::Existing;
pub use export::export;
pub use import::{Import, Summary};

pub use crate::model::rdb::{APPEND_ONLY, FileError, Product};

/// What an import or an export reports while it runs.
#[derive(Debug)]
pub enum Event<'a> {
    /// Keys are being copied. It is reported before the first, and then about once a second.
    Copying {
        /// How many are done.
        keys: u64,
        /// How much of the RDB file is done.
        bytes: u64,
        /// The length of the file, if it is known.
        total_bytes: Option<u64>,
    },
    /// The snapshot is loaded, and the commands of the source are being applied. It is reported about once a second,
    /// even while the import waits for Triune.
    Following {
        /// The bytes from the point up to which Triune has all commands to the end of the source's replication stream.
        lag_bytes: u64,
    },
    /// The source cannot be reached. The import keeps retrying.
    Disconnected(&'a Error),
    /// All commands are applied, and keys get their true deadlines.
    Switching,
    /// All keys have their true deadlines.
    Switched,
    /// A key is missing from Triune, or has missed a change. It is reported once for each key.
    Skipped {
        /// Triune's number of the database.
        database: u8,
        /// The key, or the name of a command that has none.
        key: &'a [u8],
        /// Why Triune cannot accept it.
        reason: &'a str,
    },
}

/// Why an import or an export failed. Once the cause is fixed, an import can be retried with [`Existing::Replace`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The RDB file is corrupt, is not a whole snapshot, or has something that cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The export cannot write its file.
    #[error("cannot write the file: {0}")]
    Write(io::Error),
    /// A server cannot be reached, or does not speak Redis' protocol.
    #[error("the connection to {addr} failed: {cause}")]
    Connection {
        /// The server's host and port.
        addr: String,
        /// What happened.
        cause: io::Error,
    },
    /// A server replied with an error, such as that its memory or its disk is full.
    #[error("{addr} rejected {request}: {reply}")]
    Rejected {
        /// The server's host and port.
        addr: String,
        /// The command or the key.
        request: String,
        /// The server's text.
        reply: String,
    },
    /// Choose another database, or another [`Existing`].
    #[error("target database {0} is not empty; choose --replace or --merge, or another database with --database")]
    NotEmpty(u8),
    /// Name the database in [`Import::databases`].
    #[error("Triune has no database {0}; specify a destination for its keys, as in --database {0}=1")]
    NoSuchDatabase(u64),
    /// [`Import::databases`] is wrong.
    #[error("database {0} cannot be a destination: each must be from 0 to 15, and be named only once")]
    Destination(u8),
    /// The file has keys only in these databases, none of which [`Import::databases`] names.
    #[error("the file has no keys in the databases that --database chooses, only in {0:?}")]
    NothingChosen(Vec<u64>),
    /// The source has done something that would harm keys from elsewhere.
    #[error("the import cannot replicate {0}")]
    NotReplicable(String),
    /// The source can only send a new snapshot.
    #[error(
        "the source no longer has the commands after offset {0}: it has restarted or failed over, or its \
         repl-backlog-size or client-output-buffer-limit is too small"
    )]
    Gap(u64),
    /// Clients still write to the source.
    #[error(
        "the source accepted {0} writes after the switch began, which Triune does not have; stop its clients first"
    )]
    LateWrites(u64),
    /// A key that is evicted and then changed has a wrong value.
    #[error("Triune has evicted keys during the import, so values may be incomplete; raise --maxmemory")]
    Evicted,
    /// The import was stopped before the snapshot was loaded.
    #[error("stopped before all keys were copied")]
    Stopped,
}

/// Receives the commands for Triune.
trait Sink {
    /// Sends a command to a database. `key` names it in a report.
    fn send(&mut self, database: u8, key: &[u8], args: &[&[u8]]) -> Result<(), Error>;

    /// Reports that a key or a change of it cannot be sent.
    fn skip(&mut self, database: u8, key: &[u8], reason: &str);
}

/// How often progress is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for the source or for Triune without an acknowledgement to the source. The source only begins to send
/// commands after an acknowledgement, and may miss the first.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
