//! Backups, in two kinds of file: Triune's own ([`native`]), which holds every store, and etcd's snapshot ([`etcd`]).
//!
//! Those two modules convert between files and rows. [`serve`] streams a file from a running member, and [`restore`]
//! makes a data directory from one. `bucket` keeps a file in a bucket, and [`tiered`] checks the queue's objects
//! that a file refers to. `docs/internals/formats-backup.md` describes the bytes.
//!
//! 1. Both kinds end with a trailer, the SHA-256 of all earlier bytes. No row is imported before that has been checked.
//! 2. Memory use depends on the largest row and on the user table, not on the size of the file.

pub(crate) mod archive;
pub(crate) mod bbolt;
#[cfg(feature = "cli")]
pub(crate) mod bucket;
mod checksum;
pub(crate) mod etcd;
pub(crate) mod native;
pub(crate) mod phase;
pub(crate) mod restore;
pub(crate) mod serve;
#[cfg(test)]
mod tests;
pub(crate) mod tiered;

use std::fmt;
use std::io::{self, Read, Seek};

use bytes::Bytes;
use triune_kv::mvcc::MetaRow;
use triune_member::StoreList;
use triune_member::format::snapshot;
use triune_member::placement::is_data_group;
use triune_member::store::StateError;
use triune_storage::{OrderedStore, StoreBatch, StoreError, StoreView, Table};
use triune_transport::GroupId;

pub(crate) use checksum::{Checksum, ChecksumWriter, TRAILER_BYTES, Verifier};

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum Error {
    /// The file or the connection failed. Remove the cause and retry.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The rows cannot be read or written. Use another member or another disk.
    #[error(transparent)]
    State(#[from] StateError),
    /// The file is not a backup. Check its name.
    #[error("the file is neither a Triune backup nor an etcd snapshot")]
    Unrecognized,
    /// The file has a format from before the oldest that this build reads.
    #[error(
        "the backup was written by an earlier build of Triune, in a format that this build cannot read; it was not \
         changed. Restore it with that build, export the data, and import it into a new cluster"
    )]
    Older,
    /// The file is intact, but this release cannot restore it.
    #[error("{0}")]
    Unsupported(String),
    /// Copy the file again, or use another backup.
    #[error("the file is incomplete: it has {found} of {expected} bytes")]
    Incomplete { found: u64, expected: u64 },
    /// Use another backup.
    #[error("the file is corrupt: {0}")]
    Corrupt(&'static str),
}

/// A file that can be read more than once.
pub(crate) trait ReadSeek: Read + Seek {}

impl<T: Read + Seek> ReadSeek for T {}

/// A file whose checksum matches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verified {
    /// The header of Triune's backup, or `None` for an etcd snapshot.
    pub(crate) header: Option<native::Header>,
    /// The digest of the whole file, including its trailer.
    pub(crate) checksum: Checksum,
}

impl Verified {
    /// Reads the whole file once, and fails unless it is a complete and intact backup.
    pub(crate) fn check(file: &mut dyn ReadSeek) -> Result<Self, Error> {
        let mut start = Vec::new();
        file.rewind()?;
        file.take(native::HEADER_BYTES as u64).read_to_end(&mut start)?;
        let header = Self::recognize(&start)?;

        // A truncated download would fail the checksum too, but the lengths tell the operator what happened.
        let expected = match header {
            Some(header) => header.file_bytes,
            None => bbolt::stated_len(file)?.saturating_add(TRAILER_BYTES as u64),
        };
        let found = file.seek(io::SeekFrom::End(0))?;
        if found < expected {
            return Err(Error::Incomplete { found, expected });
        }

        file.rewind()?;
        let mut verifier = Verifier::default();
        io::copy(&mut io::BufReader::with_capacity(READ_BYTES, file), &mut verifier)?;
        Ok(Self { header, checksum: verifier.finish()? })
    }

    /// Fails unless a backup can begin with these bytes. Returns its header, or `None` for an etcd snapshot.
    pub(crate) fn recognize(start: &[u8]) -> Result<Option<native::Header>, Error> {
        if bbolt::has_magic(start) { Ok(None) } else { native::Header::decode(start).map(Some) }
    }

    /// Returns how many global groups the file holds.
    pub(crate) fn groups(&self) -> u32 {
        self.header.map_or(1, |header| header.groups)
    }

    /// Lists the data groups that the file holds.
    pub(crate) fn data_groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.header.into_iter().flat_map(native::Header::all_groups).filter(|group| is_data_group(*group))
    }

    /// Writes the rows of one group to an empty store. [`restore::detach`] is the next step. After a failure, discard the
    /// store.
    pub(crate) fn import(
        &self,
        file: &mut dyn ReadSeek,
        stores: &StoreList,
        group: GroupId,
        store: &dyn OrderedStore,
    ) -> Result<(), Error> {
        match &self.header {
            Some(header) => native::import(header, file, stores, group, store),
            None => etcd::import(file, store),
        }
    }
}

impl fmt::Display for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.header {
            Some(header) => write!(f, "{header}")?,
            None => f.write_str("an etcd snapshot, without cache or queue")?,
        }
        write!(f, "\nsha256 {}", self.checksum)
    }
}

/// Reads the key-value store's row of metadata: its applied log index, its revision and its compaction.
fn kv_metadata(view: &dyn StoreView) -> Result<MetaRow, StateError> {
    MetaRow::read(view, triune_kv::store::TABLES).map_err(StateError::invalid)
}

/// Commits rows in batches of a bounded size.
struct Importer<'a> {
    store: &'a dyn OrderedStore,
    batch: StoreBatch,
    bytes: usize,
}

/// A table, a key, and its value.
type Row = (Table, Bytes, Option<Bytes>);

impl<'a> Importer<'a> {
    fn new(store: &'a dyn OrderedStore) -> Self {
        Self { store, batch: StoreBatch::default(), bytes: 0 }
    }

    fn push(&mut self, row: Row) -> Result<(), Error> {
        self.bytes += size_of::<Row>() + row.1.len() + row.2.as_ref().map_or(0, Bytes::len);
        self.batch.ops.push(row);
        if self.bytes >= BATCH_BYTES { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.bytes = 0;
        Ok(self.store.commit(std::mem::take(&mut self.batch))?)
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        Self::State(error.into())
    }
}

impl From<prost::DecodeError> for Error {
    fn from(_: prost::DecodeError) -> Self {
        Self::Corrupt("a record cannot be decoded")
    }
}

impl From<snapshot::ReadError> for Error {
    fn from(error: snapshot::ReadError) -> Self {
        match error {
            snapshot::ReadError::Older(_) => Self::Older,
            snapshot::ReadError::UnknownTable(table) => Self::Unsupported(format!(
                "the backup has rows of a store that this program lacks (table {table}). Restore it with the \
                 application that has this store, or with a newer release"
            )),
            _ => Self::Unsupported(format!("{error}; a newer release may have written the file")),
        }
    }
}

const BATCH_BYTES: usize = 16 << 20;
const READ_BYTES: usize = 64 << 10;
