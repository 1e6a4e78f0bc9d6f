//! The backup file: its header, and how it is verified and restored. `writer.rs` produces it.
//!
//! ```text
//! │ header │ snapshot of group 0 │ its length │ … the same for each data group … │ SHA-256 │
//! ```
//! A [snapshot] is the stream of rows that also brings a lagging member up to date. Each length follows its snapshot, so
//! a reader finds a group by stepping back from the end. `member/docs/backup-format.md` describes the bytes.

use std::io::{BufRead as _, BufReader, Read as _, SeekFrom};
use std::ops::Range;

use bytes::{Buf as _, Bytes};
use triune_storage::{OrderedStore, StoreBatch, Table};
use triune_transport::{ClusterId, GroupId};

use super::checksum::{BUFFER_BYTES, Checksum, ReadSeek, TRAILER_BYTES, Verifier};
use super::error::FileError;
use crate::format::snapshot;
use crate::ids::{DATA_GROUPS_MAX, FIRST_DATA_GROUP, FIRST_GROUP, is_data_group};
use crate::recovery::restore::{Destination, Origin, RestoreError};
use crate::store::list::StoreList;

/// Describes a backup file whose checksum matches. Pass that same file to its methods, which block their thread.
#[derive(Clone, Copy, Debug)]
pub struct BackupFile {
    /// Where and when the backup was taken.
    pub header: Header,
    /// The digest of the whole file, including its trailer.
    pub checksum: Checksum,
}

impl BackupFile {
    /// Reads the whole file once.
    ///
    /// # Errors
    /// Unless it is a complete and intact backup.
    pub fn verify(file: &mut dyn ReadSeek) -> Result<Self, FileError> {
        let mut start = Vec::new();
        file.rewind()?;
        file.take(Header::BYTES as u64).read_to_end(&mut start)?;
        let header = Header::decode(&start)?;
        Ok(Self { header, checksum: Verifier::check_file(file, header.file_bytes)? })
    }

    /// Fills the data directory of one member of a new cluster, and returns the revision. Restore the same file for
    /// each initial member.
    ///
    /// # Errors
    /// As [`Destination::fill`], or if the backup has rows of a store that the destination lacks.
    pub fn restore(&self, file: &mut dyn ReadSeek, destination: Destination<'_>) -> Result<i64, RestoreError> {
        destination.fill(&self.origin(), |files| {
            for group in self.header.all_groups().into_iter().filter(|group| destination.scope.has(*group)) {
                self.import(file, destination.stores, group, &*files.rows(group)?)?;
            }
            Ok(())
        })
    }

    /// Describes the rows that come from this file.
    pub fn origin(&self) -> Origin {
        Origin {
            name: format!("sha256 {}", self.checksum),
            cluster: Some(self.header.cluster),
            data_groups: self.header.all_groups().into_iter().filter(|group| is_data_group(*group)).collect(),
            cut_log_ms: 0,
        }
    }

    /// Writes the rows of one of its groups to an empty store. [`Origin::detach`] is the next step.
    ///
    /// # Errors
    /// As [`Self::read_rows`], or if the store fails. Discard the store then.
    pub fn import(
        &self,
        file: &mut dyn ReadSeek,
        stores: &StoreList,
        group: GroupId,
        store: &dyn OrderedStore,
    ) -> Result<(), FileError> {
        let mut importer = Importer::new(store);
        self.read_rows(file, stores, group, &mut |row| importer.push(row))?;
        importer.commit()
    }

    /// Passes each row of one of its groups to `visit`.
    ///
    /// # Errors
    /// If the file or `visit` fails, or a row belongs to none of the `stores`.
    pub fn read_rows(
        &self,
        file: &mut dyn ReadSeek,
        stores: &StoreList,
        group: GroupId,
        visit: &mut dyn FnMut(Row) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let place = locate(&self.header, file, group)?;
        file.seek(SeekFrom::Start(place.start))?;
        let mut pieces = BufReader::with_capacity(BUFFER_BYTES, file.take(place.end.saturating_sub(place.start)));

        let mut reader = snapshot::Reader::new(stores.state_tables());
        let mut rows = StoreBatch::default();
        while let len @ 1.. = pieces.fill_buf()?.len() {
            reader.push(pieces.buffer(), &mut rows)?;
            pieces.consume(len);
            for row in rows.ops.drain(..) {
                visit(row)?;
            }
        }
        Ok(reader.finish()?)
    }
}

/// The first [`Header::BYTES`] of a backup. They describe it without reading its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The length of the file, including this header and the trailer.
    pub file_bytes: u64,
    /// The cluster that the backup was taken from.
    pub cluster: ClusterId,
    /// The last entry of group 0's log that the rows include.
    pub index: u64,
    /// The [revision](crate::store::Engine::revision) at `index`.
    pub revision: i64,
    /// The number of data groups, at most [`DATA_GROUPS_MAX`].
    pub data_groups: u32,
    /// The cluster's wall-clock time after the views were taken, as Unix time in ms.
    pub taken_ms: u64,
}

impl Header {
    /// The length of an encoded header.
    pub const BYTES: usize = 52;
    /// The first bytes of a backup of any version.
    pub const MAGIC: &'static [u8] = b"TRIUNEB";

    /// Lists the groups in the order of the file.
    pub fn all_groups(self) -> Vec<GroupId> {
        let data_groups = (FIRST_DATA_GROUP.0..FIRST_DATA_GROUP.0 + self.data_groups).map(GroupId);
        std::iter::once(FIRST_GROUP).chain(data_groups).collect()
    }

    /// Decodes the first bytes of a file.
    ///
    /// # Errors
    /// Unless they are the header of a backup that this release can read.
    pub fn decode(start: &[u8]) -> Result<Self, FileError> {
        let fields = start.get(..Self::BYTES).and_then(|header| header.strip_prefix(Self::MAGIC));
        let mut fields = fields.ok_or(FileError::Unrecognized)?;
        match fields.get_u8() {
            VERSION => {}
            b'1'..VERSION => return Err(FileError::Older),
            _ => {
                return Err(FileError::Unsupported(
                    "the file has an unknown format version; use a newer release".into(),
                ));
            }
        }

        let header = Self {
            file_bytes: fields.get_u64_le(),
            cluster: ClusterId(fields.get_u64_le()),
            index: fields.get_u64_le(),
            revision: fields.get_i64_le(),
            data_groups: fields.get_u32_le(),
            taken_ms: fields.get_u64_le(),
        };
        if header.data_groups > DATA_GROUPS_MAX {
            return Err(FileError::Corrupt("its number of groups is invalid"));
        }
        Ok(header)
    }

    /// Returns the first bytes of the file.
    pub fn encode(&self) -> Vec<u8> {
        let fields: [&[u8]; _] = [
            Self::MAGIC,
            &[VERSION],
            &self.file_bytes.to_le_bytes(),
            &self.cluster.0.to_le_bytes(),
            &self.index.to_le_bytes(),
            &self.revision.to_le_bytes(),
            &self.data_groups.to_le_bytes(),
            &self.taken_ms.to_le_bytes(),
        ];
        fields.concat()
    }
}

/// A table, a key, and its value.
pub type Row = (Table, Bytes, Option<Bytes>);

/// Commits rows in batches of a bounded size.
///
/// # Errors
/// Each method fails if the store does.
#[derive(Debug)]
pub struct Importer<'a> {
    store: &'a dyn OrderedStore,
    batch: StoreBatch,
    bytes: usize,
}

impl<'a> Importer<'a> {
    /// Begins with an empty batch.
    pub fn new(store: &'a dyn OrderedStore) -> Self {
        Self { store, batch: StoreBatch::default(), bytes: 0 }
    }

    /// Adds a row, and commits the batch if it is full.
    pub fn push(&mut self, row: Row) -> Result<(), FileError> {
        self.bytes += size_of::<Row>() + row.1.len() + row.2.as_ref().map_or(0, Bytes::len);
        self.batch.ops.push(row);
        if self.bytes >= BATCH_BYTES { self.commit() } else { Ok(()) }
    }

    /// Commits the rows so far. Call it after the last one.
    pub fn commit(&mut self) -> Result<(), FileError> {
        self.bytes = 0;
        Ok(self.store.commit(std::mem::take(&mut self.batch))?)
    }
}

/// Returns the length of a file with snapshots of these lengths.
pub(super) fn file_bytes(lengths: &[u64]) -> u64 {
    let framing_bytes = Header::BYTES + lengths.len() * LENGTH_BYTES + TRAILER_BYTES;
    lengths.iter().sum::<u64>() + framing_bytes as u64
}

/// Returns the offsets of a group's snapshot in the file.
fn locate(header: &Header, file: &mut dyn ReadSeek, group: GroupId) -> Result<Range<u64>, FileError> {
    let trailer_at = file.seek(SeekFrom::End(0))?.saturating_sub(TRAILER_BYTES as u64);
    let steps_back = header.all_groups().into_iter().filter(|other| *other >= group).count();

    let mut snapshot = trailer_at..trailer_at;
    for _ in 0..steps_back {
        let end = snapshot.start.saturating_sub(LENGTH_BYTES as u64);
        let mut length = [0; LENGTH_BYTES];
        file.seek(SeekFrom::Start(end))?;
        file.read_exact(&mut length)?;
        let start = end.checked_sub(u64::from_le_bytes(length)).filter(|start| *start >= Header::BYTES as u64);
        snapshot = start.ok_or(FileError::Corrupt("the length of a group is wrong"))?..end;
    }
    Ok(snapshot)
}

const BATCH_BYTES: usize = 16 << 20;
/// The character after [`Header::MAGIC`]. A file with a lower digit is rejected.
const VERSION: u8 = b'8';
const LENGTH_BYTES: usize = 8;
