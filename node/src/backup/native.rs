//! Triune's backup file: a header, the [snapshot] of group 0, and the trailer.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, SeekFrom, Write};

use bytes::Buf as _;
use triune_mq::PinnedView;
use triune_storage::{OrderedStore, StoreBatch, StoreView};
use triune_transport::ClusterId;

use super::{Error, Importer, READ_BYTES, Source, TRAILER_BYTES};
use crate::member::restore::kv_mark;
use crate::member::snapshot::{self, WriteError};

/// The magic number and four integers.
pub const HEADER_BYTES: usize = 40;

/// Describes a backup without reading its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Includes this header and the trailer.
    pub file_bytes: u64,
    /// The cluster that the backup was taken from.
    pub cluster: ClusterId,
    /// The last log entry that the rows include.
    pub index: u64,
    /// The key-value store's revision at that entry.
    pub revision: i64,
}

impl Header {
    /// Measures the backup of `view`. It visits every row, but reads no segment file.
    ///
    /// # Errors
    /// If the rows cannot be read.
    pub fn of(view: &PinnedView, cluster: ClusterId) -> Result<Self, Error> {
        let (mark, file_bytes) = (kv_mark(view)?, snapshot::length(view)? + (HEADER_BYTES + TRAILER_BYTES) as u64);
        Ok(Self { file_bytes, cluster, index: mark.applied, revision: mark.revision })
    }

    /// Decodes the first bytes of a file.
    ///
    /// # Errors
    /// If they are not a header of a known version.
    pub fn decode(start: &[u8]) -> Result<Self, Error> {
        let mut fields =
            start.get(..HEADER_BYTES).and_then(|all| all.strip_prefix(MAGIC)).ok_or(Error::Unrecognized)?;
        if fields.get_u8() != VERSION {
            return Err(Error::Unsupported("the file has an unknown format version; use a newer release".into()));
        }
        Ok(Self {
            file_bytes: fields.get_u64_le(),
            cluster: ClusterId(fields.get_u64_le()),
            index: fields.get_u64_le(),
            revision: fields.get_i64_le(),
        })
    }
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a backup of cluster {} at log index {}, revision {}", self.cluster, self.index, self.revision)
    }
}

/// Writes the file up to its trailer.
///
/// # Errors
/// If the rows cannot be read, or the output fails.
pub fn write(header: &Header, view: &dyn StoreView, out: &mut dyn Write) -> Result<(), Error> {
    let fields = [header.file_bytes, header.cluster.0, header.index, header.revision.cast_unsigned()];
    out.write_all(&[MAGIC, &[VERSION], fields.map(u64::to_le_bytes).as_flattened()].concat())?;
    snapshot::write(view, |piece| out.write_all(&piece)).map(drop).map_err(|error| match error {
        WriteError::State(error) => error.into(),
        WriteError::Sink(error) => error.into(),
        WriteError::Blank => Error::Unsupported(error.to_string()),
    })
}

pub(super) fn import(file: &mut dyn Source, store: &dyn OrderedStore) -> Result<(), Error> {
    let snapshot_bytes = file.seek(SeekFrom::End(0))?.saturating_sub((HEADER_BYTES + TRAILER_BYTES) as u64);
    file.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
    let mut pieces = BufReader::with_capacity(READ_BYTES, file.take(snapshot_bytes));
    let (mut reader, mut rows, mut importer) = (snapshot::Reader::new(), StoreBatch::default(), Importer::new(store));
    while let len @ 1.. = pieces.fill_buf()?.len() {
        reader.push(pieces.buffer(), &mut rows)?;
        pieces.consume(len);
        rows.ops.drain(..).try_for_each(|row| importer.push(row))?;
    }
    reader.finish()?;
    importer.commit()
}

pub(crate) const MAGIC: &[u8] = b"TRIUNEB";
const VERSION: u8 = b'1';
